"""Rebuild the state at one moment: load the newest base before it, and apply the archived entries up to it.

The state at a time includes every entry whose time is not later. Memory holds the state and a few logs. The stream
segments that the entries create go to a scratch directory, and leave it when a later entry drops them.
"""

import tempfile
import warnings
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from zcluster.admin.archive.format import Base, Chain, base_name, time_after
from zcluster.admin.archive.history import (
    History,
    Moment,
    Range,
    choose_history,
    ranges_with,
    time_text,
    writes_after_gap,
)
from zcluster.admin.archive.place import open_named
from zcluster.admin.archive.reading import Tell, checking, open_base, read_entries, read_histories, silent
from zcluster.admin.archive.target import Target
from zcluster.base.owned_files import FileChanges, OwnedFile, ReadAt
from zcluster.base.types import Configuration, Index, SnapshotMeta
from zcluster.config import Settings, from_stored
from zcluster.errors import DamagedBackup
from zcluster.node.backup import SeedState, apply_whole, from_backup
from zcluster.node.replica import Applied
from zcluster.storage.backup_file import Backup, Manifest, file_reader
from zcluster.storage.disk import PosixDisk, storage_error
from zcluster.storage.files import file_name


class Source(NamedTuple):
    """A history to replay. `scratch` is a directory with room for a base and for the streams."""

    target: Target
    history: History
    scratch: Path
    progress: Tell


class Located(NamedTuple):
    """A moment's place in an archive. `histories` are all of the archive."""

    moment: Moment
    target: Target
    histories: list[History]
    history: History
    span: Range


class Replayed(NamedTuple):
    """A rebuilt state. `manifest` describes it as a backup's would; its `created_ms` is the last entry's time."""

    seed: SeedState
    manifest: Manifest


class Replay:
    """The state of a base, which `advance` moves along the log."""

    def __init__(self, source: Source, backup: Backup, segments: Path) -> None:
        manifest = backup.manifest
        self.machine = from_backup(backup, msgspec.convert(from_stored(manifest.settings), Settings)).machine
        meta = SnapshotMeta(manifest.index, manifest.epoch, Configuration(), manifest.log_time_ms)
        self._applied = Applied(self.machine, meta)
        self._entry_ms = manifest.log_time_ms
        self._source = source
        self._backup = backup
        self._segments = segments

    @property
    def index(self) -> Index:
        return self._applied.index

    @property
    def time_ms(self) -> int:
        return self._entry_ms or self._backup.manifest.created_ms

    def advance(
        self,
        chain: Chain,
        last_index: Index,
        is_wanted: Callable[[Index, int], bool] = lambda index, time_ms: True,
        after_entry: Callable[[], None] | None = None,
    ) -> None:
        """Apply the entries up to `last_index`, but stop before the first whose index and time are not wanted.

        Raises:
            DamagedBackup: A log is missing or damaged. The entries before it have been applied.
        """
        if self.index >= last_index:
            return
        source = self._source
        with closing(read_entries(source.target, source.history, chain, self.index)) as logs:
            for entries in logs:
                source.progress(f"replaying, at entry {self.index:,} of {last_index:,}, {time_text(self.time_ms)}")
                for entry in entries:
                    entry_ms = time_after(self._entry_ms, entry)
                    if not is_wanted(entry.index, entry_ms):
                        return
                    for changes in apply_whole(self._applied, entry):
                        self._spill(changes)
                    self._entry_ms = entry_ms
                    if after_entry is not None:
                        after_entry()
                    if entry.index == last_index:
                        return
                while self.machine.maintain():
                    pass

    def _spill(self, changes: FileChanges) -> None:
        """Keep new files on disk. They are not synced, and are checked when they are copied into a cluster."""
        try:
            for file, parts in changes.created:
                with open(self._segments / file_name(file), "wb") as spilled:
                    spilled.writelines(parts)
            for file in changes.dropped:
                (self._segments / file_name(file)).unlink(missing_ok=True)
        except OSError as error:
            raise storage_error("write a stream segment", self._segments, error) from error

    def _read_file(self, file: OwnedFile) -> ReadAt:
        path = self._segments / file_name(file)
        return file_reader(PosixDisk(), path, 0) if path.exists() else self._backup.read_file(file)

    def result(self, moment: Moment) -> Replayed:
        """Return the present state, with the settings and deployments of `moment`."""
        seed = SeedState(self.machine, self.index, self._applied.meta.log_time_ms, self._read_file)
        manifest = replace(
            self._backup.manifest,
            created_ms=self.time_ms,
            index=self.index,
            epoch=self._applied.epoch,
            revision=self.machine.kv.revision,
            keys=self.machine.figures().keys,
            log_time_ms=seed.log_time_ms,
            files=len(seed.files),
            files_bytes=sum(file.size_bytes for file in seed.files),
        )
        for setup in self._source.history.head.setups:
            if moment.is_latest or setup.time_ms <= (moment.at_ms or self.time_ms):
                manifest = replace(manifest, settings=setup.settings, deployments=setup.deployments)
        return Replayed(seed, manifest)


@contextmanager
def replay_from(source: Source, base: Base) -> Iterator[Replay]:
    with (
        open_base(source.target, source.history.name, base, source.scratch, source.progress) as backup,
        tempfile.TemporaryDirectory(dir=source.scratch) as segments,
    ):
        source.progress("loading a base")
        with checking(source.target, base_name(source.history.name, base)):
            replay = Replay(source, backup, Path(segments))
        yield replay


@contextmanager
def replayed(moment: Moment, scratch: Path, progress: Tell = silent, warn: Tell = warnings.warn) -> Iterator[Replayed]:
    """Yield the state at a moment. Its files can be read until the block ends.

    Raises:
        InvalidInput: The archive does not hold that moment, or a history must be chosen.
        DamagedBackup: An object that the moment needs is missing or damaged, or the latest state lies after a gap.
        FormatTooNew: A newer release has written the archive.
        StorageError: The target or the disk of `scratch` has failed.
    """
    with replay_to(locate(moment, progress, warn), scratch, progress, warn) as result:
        yield result


@contextmanager
def replay_to(located: Located, scratch: Path, progress: Tell, warn: Tell) -> Iterator[Replayed]:
    """Yield the state at a moment that was located; see `replayed`."""
    moment, history, span = located.moment, located.history, located.span
    with ExitStack() as stack:
        replay = _start(stack, Source(located.target, history, scratch, progress), span, moment, warn)
        try:
            replay.advance(span.chain, moment.entry or span.last_index, partial(span.reaches, moment))
        except DamagedBackup as damage:
            if moment.at_ms != replay.time_ms or replay.index < span.first_index:
                raise DamagedBackup(damage_text(damage, history, moment, replay)) from None
            warn(f"{damage}. Any writes that it holds of the same millisecond are not restored")
        yield replay.result(moment)


def locate(moment: Moment, progress: Tell, warn: Tell) -> Located:
    """Find the history and the range of a moment, and warn of whatever may make them the wrong ones."""
    target = open_named(moment.address, moment.env_file, moment.cluster)
    histories = read_histories(target, progress)
    history = choose_history(histories, moment)
    if history.doubts:
        doubt = f"{history.doubts[0]}, so later writes, settings and deployments may be lost"
        last = history.ranges()[-1]
        if moment.is_latest or not history.holds(moment):
            raise DamagedBackup(f"{doubt}. {_last_restorable(history, moment, last.last_index, last.last_ms)}")
        warn(doubt)
    *others, span = ranges_with(history, moment)
    if others and moment.at_ms is not None:
        warn(f"the cluster's clock showed this time more than once; taking it from {span}. --index selects any entry")
    rivals = [] if moment.history else [other for other in histories if other is not history]
    for rival in rivals:
        if rival.doubts:
            warn(f"taking {history.title}, but history {rival.name} is damaged: {rival.doubts[0]}")
        elif rival.holds(moment) and not moment.is_latest:
            warn(f"taking {history.title}. {moment} is also in --history {rival.name}")
    if moment.is_latest:
        if lost := writes_after_gap(history, histories):
            command = moment.advice("--index", str(span.last_index))
            raise DamagedBackup(f"{lost}. To give them up, and restore the state before the gap:\n  {command}")
        for unusable in filter(None, map(History.without_base, rivals)):
            warn(unusable)
    return Located(moment, target, histories, history, span)


def _start(stack: ExitStack, source: Source, span: Range, moment: Moment, warn: Tell) -> Replay:
    """Load the newest intact base that is not later than a moment."""
    oldest, *newer = (base for base in span.bases if span.reaches(moment, base.index, base.time_ms))
    for base in reversed(newer):
        try:
            return stack.enter_context(replay_from(source, base))
        except DamagedBackup as damage:
            warn(f"{damage}. Replaying from an older base, which leads to the same state")
    try:
        return stack.enter_context(replay_from(source, oldest))
    except DamagedBackup as damage:
        raise DamagedBackup(damage_text(damage, source.history, moment, oldest)) from None


def damage_text(damage: DamagedBackup, history: History, moment: Moment, stopped: Replay | Base) -> str:
    """Say what can be restored despite damage. `stopped` is the replay that met it, or the unusable base of a range."""
    text = f"{damage}. "
    if later := [base for base in history.head.bases if base.index > stopped.index]:
        text += f"The times from {time_text(later[0].time_ms)} on start from a later base. "
    if isinstance(stopped, Replay):
        return text + _last_restorable(history, moment, stopped.index, stopped.time_ms)
    if earlier := [span for span in history.ranges() if span.last_index < stopped.index]:
        return text + _last_restorable(history, moment, earlier[-1].last_index, earlier[-1].last_ms)
    return text + ("No earlier time can be restored" if later else "No time can be restored without it")


def _last_restorable(history: History, moment: Moment, index: Index, time_ms: int) -> str:
    when = time_text(time_ms)
    is_unambiguous = sum(span.first_ms <= time_ms <= span.last_ms for span in history.ranges()) == 1
    command = moment.advice("--at", when) if is_unambiguous else moment.advice("--index", str(index))
    return f"The last time before the damage that can be restored is {when} (entry {index}):\n  {command}"
