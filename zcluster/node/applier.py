"""Applies committed entries to the state machine, or replaces its state with a checkpoint. Pure."""

from collections import deque
from collections.abc import Callable, Sequence
from typing import Final

import msgspec

from zcluster.base import wire
from zcluster.base.history import extended, history_of
from zcluster.base.types import (
    KIND_CONFIG,
    KIND_FRAMES,
    KIND_NOOP,
    MS,
    NEVER,
    Configuration,
    Entry,
    History,
    Index,
    Nanoseconds,
    SnapshotMeta,
    Term,
)
from zcluster.consensus.log import size_bytes
from zcluster.errors import FormatTooNew
from zcluster.machines.api import Machine, next_log_time
from zcluster.machines.service import Unfinished
from zcluster.node.effects import Effects
from zcluster.node.files.effects import UnwrittenFiles
from zcluster.node.snapshots import Checkpoints, Digests

APPLY_BYTES: Final = 1 << 20
APPLY_TURNS_AHEAD: Final = 4
"""A replica takes enough committed entries from the core for this many iterations. The rest stay in the log."""
APPLY_DELAY: Final[Nanoseconds] = 20 * MS
"""While entries keep arriving, a follower delays applying them by up to this long, to save an iteration per entry.

A heartbeat that commits more entries ends the delay, and so does any client request.
"""


class Applied:
    """The applied state of one replica: a state machine, and its position in the log.

    `apply` advances the state by one entry, and `replace` substitutes the state of a received checkpoint. `meta`
    describes a checkpoint of the current state: its index, epoch, configuration and log time.

    Every entry is applied once, in log order. Log time follows the clocks of the leaders (`next_log_time`). An entry
    that this version does not understand stops the node, because skipping it would make the state diverge. The same
    rules hold for a running replica and for reading a dead node's log (`backup.rebuild`).

    Attributes:
        machine: The state machine. Only `apply` and `replace` change it.
        index, epoch: The index and epoch of the last applied entry, or 0 if none was applied.
        configuration: The committed configuration as of that entry. Each change creates a new object.
        knows: The newest cluster version that can be applied here.
        on_noop: Called with the epoch of each no-op entry. A leader's own writes follow its first no-op.
    """

    __slots__ = ("_history", "_kind", "_log_time_ms", "configuration", "epoch", "index", "knows", "machine", "on_noop")

    def __init__(self, machine: Machine, meta: SnapshotMeta, knows: int = wire.VERSION) -> None:
        """`meta` describes the checkpoint that `machine` was restored from. Index 0 means no checkpoint."""
        self.knows = knows
        self.on_noop: Callable[[Term], None] = lambda epoch: None
        self.replace(machine, meta)

    def replace(self, machine: Machine, meta: SnapshotMeta) -> None:
        """Replace the whole state with that of a checkpoint."""
        self.machine = machine
        self.index: Index = meta.index
        self.epoch: Term = meta.epoch
        self.configuration: Configuration = meta.configuration
        self._log_time_ms = meta.log_time_ms
        self._history = history_of(meta)  # not updated for consecutive KIND_FRAMES entries, which need no checksum
        self._kind: int | None = None  # the kind of the last applied entry

    def apply(self, entry: Entry) -> Sequence[bytes]:
        """Apply the next log entry, and return the encoded result of each of its frames, if it has any.

        Raises:
            Unfinished: Call again with the same entry.
            FormatTooNew: The entry needs newer code. As with any exception, the position has not advanced.
        """
        assert entry.index == self.index + 1, f"entry {entry.index} after {self.index}"
        results: Sequence[bytes] = ()
        if entry.kind == KIND_FRAMES:
            results = self._apply_frames(entry)
        elif entry.kind == KIND_CONFIG:
            self.configuration = _decode_configuration(entry)
        elif entry.kind == KIND_NOOP:
            self.on_noop(entry.epoch)
        else:
            raise _too_new(entry, f"has kind {entry.kind}")
        if entry.kind != KIND_FRAMES or self._kind != KIND_FRAMES:
            self._history = extended(self.history, [entry])
            self._kind = entry.kind
        self.index = entry.index
        self.epoch = entry.epoch
        return results

    def _apply_frames(self, entry: Entry) -> list[bytes]:
        try:
            payload = wire.decode_payload(entry.data)
        except wire.DecodeError as error:
            raise _too_new(entry, f"cannot be read ({error})") from None
        if payload.group == wire.GROUP_VERSION:
            self._upgrade(entry, payload)
            return []
        if payload.group != wire.GROUP_FRAMES:
            raise _too_new(entry, f"is for group {payload.group}")
        self._log_time_ms = next_log_time(self._log_time_ms, payload.log_time_ms, self.machine.version)
        return self.machine.apply(entry.index, self._log_time_ms, payload.frames)

    def _upgrade(self, entry: Entry, payload: wire.Payload) -> None:
        version = wire.decode(payload.frames[0])
        if version > self.knows:
            raise _too_new(entry, f"begins cluster version {version}")
        self.machine.upgrade(version)

    @property
    def history(self) -> History:
        return History(self._history.first, self.index, self._history.checksums)

    @property
    def meta(self) -> SnapshotMeta:
        """The description of a checkpoint of the current state."""
        return SnapshotMeta(self.index, self.epoch, self.configuration, self._log_time_ms, self.history)


def _decode_configuration(entry: Entry) -> Configuration:
    try:
        decoded = msgspec.msgpack.decode(entry.data, type=Configuration)
    except wire.DecodeError as error:
        raise _too_new(entry, f"cannot be read ({error})") from None
    return msgspec.structs.replace(decoded, index=entry.index)


def _too_new(entry: Entry, what: str) -> FormatTooNew:
    return FormatTooNew(f"entry {entry.index} {what}: written by a newer zcluster; upgrade zcluster")


class Applier:
    """Applies about `apply_bytes` of committed entries per iteration, so that a long replay delays no heartbeat.

    Attributes:
        committed: The entries that wait to be applied.
        has_room: Whether more entries may be added to `committed`.
        is_unfinished: Whether the first entry of `committed` is only partly applied.
        apply_at: The time until which a follower delays applying the entries.
        frame_count: The number of frames applied in this incarnation.
    """

    def __init__(self, applied: Applied, checkpoints: Checkpoints, digests: Digests, apply_bytes: int) -> None:
        self.committed: deque[Entry] = deque()
        self.has_room = True
        self.is_unfinished = False
        self.apply_at: Nanoseconds = 0
        self.frame_count = 0
        self.unwritten = UnwrittenFiles()
        self._applied, self._checkpoints, self._digests = applied, checkpoints, digests
        self._apply_bytes = apply_bytes
        self._bytes_left = 0  # the remaining budget of this iteration
        self._committed_bytes = 0

    def add(self, entries: Sequence[Entry], apply_at: Nanoseconds) -> None:
        """Queue committed entries. `apply_at` takes effect only if the queue was empty."""
        if apply_at and not self.committed:
            self.apply_at = apply_at
        self.committed += entries
        self._committed_bytes += sum(map(size_bytes, entries))
        self.has_room = self._committed_bytes < APPLY_TURNS_AHEAD * self._apply_bytes

    def end_delay(self) -> None:
        self.apply_at = 0

    def begin_turn(self, now: Nanoseconds, is_leader: bool) -> bool:
        """Reset the byte budget for a new loop iteration, and return whether entries are due to be applied."""
        self._bytes_left = self._apply_bytes
        return (is_leader or now >= self.apply_at) if self.committed else False

    def next_deadline(self, is_leader: bool) -> Nanoseconds:
        return self.apply_at if self.committed and not self._awaits_files(is_leader) else NEVER

    def apply(self, answer: Callable[[Entry, Sequence[bytes]], None], out: Effects, is_leader: bool) -> bool:
        """Apply entries, and pass each to `answer` with its results. Return False if files must be written first."""
        self.apply_at = 0
        if self.unwritten.is_behind and self._awaits_files(is_leader):
            return False
        while self.committed and self._bytes_left > 0:
            entry = self.committed[0]
            try:
                results = self._applied.apply(entry)
            except Unfinished:  # the next iteration continues with this entry
                self.is_unfinished = True
                self._bytes_left = 0
                break
            self.is_unfinished = False
            entry_bytes = size_bytes(self.committed.popleft())
            self._bytes_left -= entry_bytes
            self._committed_bytes -= entry_bytes
            if entry.kind == KIND_FRAMES:
                self.frame_count += len(results)
                self._checkpoints.bytes_since += entry_bytes
                if self._applied.machine.take_mark():
                    self._mark(entry.index, out)
            answer(entry, results)
        self.has_room = self._committed_bytes < APPLY_TURNS_AHEAD * self._apply_bytes
        for service in self._applied.machine.services.values():
            if service.files.changed:
                changes = service.files.take_changes()
                self.unwritten.add(changes.created)
                out.file_changes.append(changes)
        return True

    def replace(self, machine: Machine, meta: SnapshotMeta) -> None:
        """Replace the state with a received checkpoint, which the core accepts only if it covers the commit index."""
        assert meta.index > self._applied.index, "a checkpoint must not take the state back"
        self._applied.replace(machine, meta)
        self.committed.clear()
        self._committed_bytes = 0
        self.has_room, self.is_unfinished = True, False

    def _awaits_files(self, is_leader: bool) -> bool:
        """Return whether applying must wait until more files are written (see `UNWRITTEN_BYTES_MAX`)."""
        return self.unwritten.is_behind and (self.unwritten.is_full or not is_leader)

    def _mark(self, index: Index, out: Effects) -> None:
        """Freeze the state for a digest right now, even within a batch, because all replicas must use this index."""
        machine = self._applied.machine
        if self._digests.marked(index, free=self._checkpoints.capturing is None and not machine.is_merging):
            out.digest = (index, machine.capture())
