"""Read an archive's objects, and check each one. Nothing here writes to a target.

A missing or damaged object raises a DamagedBackup that names it. Any other StorageError means that the target, or the
local disk, has failed, and says nothing about the archive.
"""

import re
import tempfile
from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Generator, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple

from msgspec.structs import replace

from zcluster.admin.archive.format import (
    CLUSTER_ID_PATTERN,
    LOG_BYTES,
    RUN_PATTERN,
    Base,
    Chain,
    Head,
    base_name,
    decode_head,
    decode_log,
    head_name,
    log_digest,
    log_name,
)
from zcluster.admin.archive.history import History
from zcluster.admin.archive.target import Target
from zcluster.base.text.formatting import size_text
from zcluster.base.types import Entry, Index
from zcluster.errors import DamagedBackup, FormatTooNew, InvalidInput
from zcluster.storage.backup_file import Backup, Manifest, open_backup, read_manifest
from zcluster.storage.disk import PosixDisk, storage_error

AHEAD_MAX: Final = 32
AHEAD_BYTES: Final = 2 * LOG_BYTES
"""Logs are fetched ahead up to this number, and up to this size if they are as large as the recent ones."""

Tell = Callable[[str], None]
"""Takes a line of progress, or a warning."""


def silent(line: str) -> None:
    pass


class _Fetched(NamedTuple):
    entries: list[Entry]
    previous: str
    digest: str
    size_bytes: int


# -- histories --------------------------------------------------------------------------------------------------------
def read_histories(target: Target, progress: Tell = silent) -> list[History]:
    """Return an archive's histories, oldest first, or raise InvalidInput if it has none."""
    if histories := find_histories(target, progress):
        return histories
    raise InvalidInput(f"{target.address} holds no archive; give the place that `up --archive` was given")


def find_histories(target: Target, progress: Tell = silent) -> list[History]:
    """Return the histories at a target, oldest first. There may be none."""
    histories = []
    for cluster_id in _matching(target, "", CLUSTER_ID_PATTERN):
        for run in _matching(target, cluster_id, RUN_PATTERN):
            if history := _read_history(target, f"{cluster_id}/{run}", progress):
                histories.append(history)
    continued = {name for history in histories for name in history.head.continues}
    return sorted((_as_ended(one) if one.name in continued else one for one in histories), key=History.times)


def _as_ended(history: History) -> History:
    """Do not miss the head of an emptied history that has only bases. One may have been under way at the time."""
    return history if history.head.chains or history.logs else history._replace(doubts=history.doubts[1:])


def _read_history(target: Target, name: str, progress: Tell) -> History | None:
    """Read a head, and add the objects that it does not name yet. If the head is lost, those are all objects."""
    doubts = []
    try:
        with checking(target, head_name(name)):
            head = decode_head(head_name(name), b"".join(target.read(head_name(name))))
    except DamagedBackup as damage:
        head = Head(history=name, cluster="")
        doubts.append(str(damage))
    logs, bases = log_indices(target, name), base_names(target, name)
    if doubts and not logs and not bases:
        return None
    newest = base_name(name, head.bases[-1]) if head.bases else ""
    for base in bases[bisect_right(bases, newest) :]:
        try:
            manifest = _read_manifest(target, base)
            head = replace(head, cluster=manifest.cluster, bases=(*head.bases, Base.of(manifest)))
        except DamagedBackup as damage:
            doubts.append(str(damage))
    return _with_later_logs(target, History(head, logs, doubts), progress)


def _with_later_logs(target: Target, history: History, progress: Tell) -> History:
    chains, doubts = list(history.head.chains), list(history.doubts)
    later = history.logs[bisect_right(history.logs, chains[-1].last_index if chains else 0) :]
    for first, fetching in _prefetched(target, history.name, later):
        progress(f"looking for the end of the log, at entry {first:,} of {later[-1]:,}")
        try:
            log = fetching.result()
        except DamagedBackup as damage:
            doubts.append(str(damage))
            continue
        if not chains or (first, log.previous) != (chains[-1].last_index + 1, chains[-1].digest):
            if chains and log.previous:
                doubts.append(str(missing(target, log_name(history.name, chains[-1].last_index + 1))))
            chains.append(Chain(first_index=first, last_index=first - 1))
        chains[-1] = chains[-1].extended(log.entries, log.digest)
    return History(replace(history.head, chains=tuple(chains)), history.logs, doubts)


def log_indices(target: Target, history: str) -> list[Index]:
    """Return the first index of each log that exists, in order."""
    return [int(name) for name in _matching(target, f"{history}/log", r"\d{20}")]


def base_names(target: Target, history: str) -> list[str]:
    """Return the name of each base that exists, in order."""
    return [f"{history}/base/{name}" for name in _matching(target, f"{history}/base", r"\d{20}-\d+\.zb")]


def _matching(target: Target, folder: str, pattern: str) -> list[str]:
    return [name for name in target.children(folder) if re.fullmatch(pattern, name)]


# -- bases ------------------------------------------------------------------------------------------------------------
@contextmanager
def open_base(target: Target, history: str, base: Base, scratch: Path, progress: Tell = silent) -> Iterator[Backup]:
    """Copy a base into the directory `scratch`, check all of it, and yield it."""
    name = base_name(history, base)

    def checked(done: int, size: int) -> None:
        progress(f"checking a base, {size_text(done)} of {size_text(size)}")

    with ExitStack() as stack:
        try:
            path = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=scratch))) / "base"
            with open(path, "wb") as copy, checking(target, name):
                for piece in target.read(name):
                    copy.write(piece)
                    progress(f"fetching a base, {size_text(copy.tell())}")
        except OSError as error:
            raise storage_error("store a copy of a base", scratch, error) from error
        with checking(target, name):
            try:
                backup = stack.enter_context(open_backup(PosixDisk(), path, checked))
            except FormatTooNew:  # a backup's format is read before its checksum
                raise ValueError("its format is unknown; if a newer zcluster wrote it, use that one") from None
            if Base.of(backup.manifest) != base:
                raise ValueError("it is another backup than the one that was archived")
        yield backup


def _read_manifest(target: Target, name: str) -> Manifest:
    with checking(target, name):
        start = b"".join(islice(target.read(name), 2))
        return read_manifest(Path(name), lambda size, offset: start[offset : offset + size])[0]


# -- logs -------------------------------------------------------------------------------------------------------------
def read_entries(target: Target, history: History, chain: Chain, after: Index) -> Generator[list[Entry]]:
    """Yield the entries of a chain after the index `after`, log by log, up to its end or to the first damage.

    A log is held back until the next one, or the head, has confirmed its digest, or has turned out to be lost.
    """
    if after >= chain.last_index:
        return
    held: list[Entry] = []
    digest, name = "", ""
    try:
        for log in _consecutive_logs(target, history, chain, after):
            earlier, name = name, log_name(history.name, log.entries[0].index)
            if digest and log.previous != digest:
                break
            yield held
            held, digest = [entry for entry in log.entries if entry.index > after], log.digest
        else:
            earlier, name = name, head_name(history.name)
    except DamagedBackup:
        yield held
        raise
    if digest != chain.digest:
        raise DamagedBackup(f"{target.address}/{earlier} is not the log that {name} refers to")
    yield held


def _consecutive_logs(target: Target, history: History, chain: Chain, after: Index) -> Iterator[_Fetched]:
    started = (first for first in history.logs if chain.first_index <= first <= after + 1)
    expected = max(started, default=chain.first_index)
    wanted = [first for first in history.logs if expected <= first <= chain.last_index]
    with closing(_prefetched(target, history.name, wanted)) as logs:
        for first, fetching in logs:
            if first == expected:
                log = fetching.result()
                yield log
                expected = log.entries[-1].index + 1
            elif first > expected:
                break
    if expected <= chain.last_index:
        raise missing(target, log_name(history.name, expected))


def _prefetched(target: Target, history: str, indices: Sequence[Index]) -> Generator[tuple[Index, Future[_Fetched]]]:
    """Yield the first index and the pending content of each log, while threads fetch the following ones."""
    recent_sizes: deque[int] = deque(maxlen=AHEAD_MAX)
    pending: deque[Future[_Fetched]] = deque()
    unasked = iter(indices)
    threads = ThreadPoolExecutor(AHEAD_MAX, thread_name_prefix="zcluster-archive")
    try:
        for first in indices:
            ahead = min(AHEAD_MAX, max(2, AHEAD_BYTES // max(recent_sizes, default=LOG_BYTES)))
            for index in islice(unasked, max(0, ahead - len(pending))):
                pending.append(threads.submit(_fetch_log, target, log_name(history, index)))
            fetching = pending.popleft()
            yield first, fetching
            if fetching.exception() is None:
                recent_sizes.append(fetching.result().size_bytes)
    finally:
        threads.shutdown(wait=False, cancel_futures=True)


def _fetch_log(target: Target, name: str) -> _Fetched:
    with checking(target, name):
        data = b"".join(target.read(name))
        log = decode_log(name, data)
    return _Fetched(log.entries, log.previous, log_digest(data), len(data))


# -- damage -----------------------------------------------------------------------------------------------------------
def missing(target: Target, name: str) -> DamagedBackup:
    return DamagedBackup(f"{target.address}/{name} is missing")


@contextmanager
def checking(target: Target, name: str) -> Iterator[None]:
    """Turn the errors of reading and decoding an object into a DamagedBackup that names it."""
    try:
        yield
    except FileNotFoundError:
        raise missing(target, name) from None
    except ValueError as error:
        raise DamagedBackup(f"{target.address}/{name} is damaged: {error}") from None
    except DamagedBackup as error:  # its text names the local copy
        raise DamagedBackup(f"{target.address}/{name} is damaged: it is not an intact backup") from error
