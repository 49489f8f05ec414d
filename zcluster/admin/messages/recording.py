"""The reader's end of a recording: see `system.message_notes`.

A thread empties the pipe at intervals, since waking for each note would take the processor from the nodes.
"""

import secrets
import threading
from abc import ABC, abstractmethod
from collections import Counter
from contextlib import suppress
from operator import attrgetter
from typing import Any, ClassVar, Final, Self

import msgspec

from zcluster import config, events
from zcluster.admin.access import Access
from zcluster.admin.messages.drawing import Drawing
from zcluster.admin.messages.records import HEARTBEATS, Mark, Message
from zcluster.base.types import MS, NEVER, SECOND, Nanoseconds
from zcluster.errors import Conflict, NotRunning, StorageError
from zcluster.host import platform
from zcluster.host.guest.unfaked import os
from zcluster.host.platform.clock import monotonic_ns
from zcluster.system import outsiders

NOTES_MAX: Final = 100_000
"""Beyond this many notes, a recording keeps only the rare ones, and at most as many of those."""
PIPE_BYTES: Final = 1 << 20
READ_EVERY_S: Final = 0.01
ASK_EVERY_S: Final = 0.05

Events = list[dict[str, Any]]


class Messages(ABC):
    """The recording that `Cluster.messages` returns. It is filled when its `with` block ends.

    `print` shows its sequence diagram, and a notebook shows the picture.

    Attributes:
        messages: The messages, in the order of sending.
        marks: The syncs, commits, changes of role, checkpoints and faults, in order.
        counts: The number of messages of each kind, heartbeats included.
        syncs: The number of syncs of each node's log.
        warnings: What the recording lacks, in sentences. It is empty if the recording is complete.
    """

    _pipes: ClassVar[str]
    _note_type: ClassVar[Any]

    def __init__(self, cluster: Access, *, heartbeats: bool, settle: bool) -> None:
        self.messages: list[Message] = []
        self.marks: list[Mark] = []
        self.counts: Counter[str] = Counter()
        self.syncs: Counter[str] = Counter()
        self.warnings: list[str] = []
        self._cluster = cluster
        self._heartbeats = heartbeats
        self._settle = settle
        self._settings = cluster.spec.settings
        self._path = cluster.directory / self._pipes.replace("*", secrets.token_hex(6))
        self._data = bytearray()
        self._decode = msgspec.json.Decoder(self._note_type).decode
        self._rare: list[Any] = []  # the notes from after the recording was full
        self._stop = threading.Event()
        self._reader = threading.Thread(target=self._read, name="zcluster-messages", daemon=True)
        self._is_full = False
        self._cut_by = ""  # why the recording has ended early
        self._roles: dict[str, str] = {}  # of the recorded processes, at the beginning
        self._all: list[Message] = []

    def __enter__(self) -> Self:
        cluster = self._cluster
        command = config.command(cluster.directory)
        outsiders.require_owner(cluster.directory, "record its messages")
        if self._reader.ident is not None:
            raise Conflict("this recording has been used; call messages() again for a new one")
        if not cluster.running:
            raise NotRunning(f"cluster {cluster.name!r} is stopped; start it: {command} up")
        cluster.control.refuse_old_release()
        self._open()
        try:
            self._begin()
        except BaseException:
            self._close()
            raise
        self._earlier_event = events.recent(cluster.directory)[-1:]
        self._began = monotonic_ns()
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        ended = NEVER
        try:
            if self._settle and kind is None:
                self._wait_until_settled()
            ended = monotonic_ns()
            self._end()
        finally:
            self._close()
            self._assemble(min(ended, monotonic_ns()) - self._began)

    def svg(self) -> str:
        """Return the sequence diagram as the text of an SVG file."""
        return self._drawing().svg()

    def to_json(self) -> dict[str, Any]:
        """Return the fields that `zcluster messages --json` prints."""
        return {
            "engine": self._settings.engine,
            "durability": self._settings.durability,
            "nodes": list(self._roles),
            "messages": msgspec.to_builtins(self.messages),
            "marks": msgspec.to_builtins(self.marks),
            "counts": dict(self.counts),
            "syncs": dict(self.syncs),
            "warnings": self.warnings,
        }

    def __str__(self) -> str:
        return self._drawing().text()

    def _repr_svg_(self) -> str:
        return self.svg()

    # -- what differs between the recordings of `nodes` and of `tasks` ------------------------------------------------
    @abstractmethod
    def _begin(self) -> None:
        """Have the processes look for the pipe, and fill `_roles`."""

    @abstractmethod
    def _wait_until_settled(self) -> None:
        """Wait for what the block has set off."""

    @abstractmethod
    def _end(self) -> None:
        """Wait for the notes about the time so far."""

    @abstractmethod
    def _is_rare(self, note: Any) -> bool:
        """Return whether a full recording still keeps this note."""

    @abstractmethod
    def _find(self, notes: list[Any], happened: Events, noted: Nanoseconds) -> tuple[list[Message], list[Mark]]:
        """Return the messages and marks, in any order. After the time `noted`, there are only rare notes."""

    @abstractmethod
    def _drawing(self) -> Drawing:
        """Return the diagram."""

    # -- the pipe -----------------------------------------------------------------------------------------------------
    def _open(self) -> None:
        unseen = self._path.with_suffix(".new")  # a node would remove a pipe that has no reader yet
        try:
            os.mkfifo(unseen, 0o600)
            self._pipe = os.open(unseen, os.O_RDONLY | os.O_NONBLOCK)
            os.rename(unseen, self._path)
        except OSError as error:
            raise StorageError(f"a recording needs a named pipe in {unseen.parent}: {error.strerror}") from None
        platform.grow_pipe(self._pipe, PIPE_BYTES)
        self._reader.start()

    def _read(self) -> None:
        count, is_last = 0, False
        while not is_last and not self._cut_by:
            is_last = self._stop.wait(READ_EVERY_S)
            if not os.path.exists(self._path):
                self._cut_by = "the cluster was stopped, or it wrote faster than this process could read"
            with suppress(BlockingIOError):
                data = os.read(self._pipe, PIPE_BYTES)
                if self._is_full:
                    self._rare += filter(self._is_rare, map(self._decode, data.splitlines()))
                else:
                    self._data += data
                    count += data.count(b"\n")
            self._is_full = count >= NOTES_MAX
            if len(self._rare) >= NOTES_MAX:
                self._cut_by = "the recording was full"
        self._stop.set()
        with suppress(OSError):
            os.unlink(self._path)
        os.close(self._pipe)

    def _close(self) -> None:
        self._stop.set()
        self._reader.join()

    def _assemble(self, whole: Nanoseconds) -> None:
        """Fill the attributes, for a recording that has lasted this long."""
        notes = [self._decode(line) for line in self._data.split(b"\n")[:-1]]
        self._data.clear()
        last = max([self._began, *(note.at for note in notes)]) - self._began
        notes = [msgspec.structs.replace(note, at=note.at - self._began) for note in notes + self._rare]
        notes.sort(key=attrgetter("at"))
        noted = whole
        ending = []
        if self._is_full and last < whole:
            noted = last
            ending.append(self._warn_of_end(last, whole, "the recording was full", "rare messages and events"))
        if self._cut_by and (last := max(0, notes[-1].at) if notes else 0) < whole:
            noted = min(noted, last)
            ending.append(self._warn_of_end(last, whole, self._cut_by, "faults and other events"))
        happened = events.read(self._cluster.directory)
        if self._earlier_event and self._earlier_event[0] in happened:
            del happened[: happened.index(self._earlier_event[0])]
        messages, marks = self._find(notes, happened, noted)
        by_time = attrgetter("at_ms")
        self.marks = sorted((mark for mark in marks + ending if 0 <= mark.at_ms <= whole / MS), key=by_time)
        self._all = sorted((one for one in messages if 0 <= one.at_ms <= whole / MS), key=by_time)
        self.messages = [one for one in self._all if self._heartbeats or one.kind not in HEARTBEATS]
        self.counts = Counter(one.kind for one in self._all)
        self.syncs = Counter(mark.node for mark in self.marks if mark.kind == "sync" and mark.node)

    def _warn_of_end(self, at: Nanoseconds, whole: Nanoseconds, reason: str, kept: str) -> Mark:
        """Add a warning that the rest of the recording has only what is `kept`, and return the mark for its row."""
        left_out = f"The last {(whole - at) / SECOND:.2f} s of {whole / SECOND:.2f} s are left out"
        self.warnings.append(f"{left_out}: {reason}. They have only {kept}.")
        return Mark("recording_ended", None, round(at / MS, 3), detail=f"from here on, only {kept} are recorded")
