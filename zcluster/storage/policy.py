"""The log writer's decisions: what goes into the next write, when to sync, what to acknowledge. Pure.

    mode          acknowledged              synced
    fsync         after the sync            after every write
    interval:MS   after write(2)            at most MS ms after the first unsynced write; writes wait for the sync
    buffered:MS   after write(2)            as often, in the background; writes wait if the sync is `LAG_MAX` late
    none          after write(2)            when a segment is full, after a zero fill, before trimming, at a clean stop

    In every mode, a batch is synced before it is acknowledged if it has a hard state, an incarnation, a repair flag, an
    installed snapshot or an entry that does not come from a client. That sync also covers all earlier batches.

Group commit: when the disk becomes free, all queued batches share one write and one sync, up to `GROUP_BYTES_MAX`. No
batch is delayed in order to wait for further batches. The module `writer` carries out these decisions, also on the
simulator's disk.
"""

from collections import deque
from typing import Final

import msgspec

from zcluster.base.types import KIND_FRAMES, MS, NEVER, Nanoseconds, WriteBatch
from zcluster.config import parse_durability

GROUP_BYTES_MAX: Final = 4 << 20
"""The most bytes of entries in one write, which bounds how long a hard state waits behind data.

A batch that is larger by itself gets a write of its own.
"""

LAG_MAX: Final[Nanoseconds] = 1000 * MS
"""New buffered writes wait once the background sync is this far behind its schedule."""

FSYNC: Final = "fsync"
BUFFERED: Final = "buffered"


class Durability(msgspec.Struct, frozen=True):
    """A parsed durability setting. `interval` is used only by the modes "buffered" and "interval"."""

    mode: str
    interval: Nanoseconds = 0

    @classmethod
    def parse(cls, text: str) -> Durability:
        """
        >>> Durability.parse("interval:20ms")
        Durability(mode='interval', interval=20000000)
        """
        mode, interval_ms = parse_durability(text)
        return cls(mode, interval_ms * MS)

    def __str__(self) -> str:
        return f"{self.mode}:{self.interval // MS}" if self.interval else self.mode


class _RunningSync(msgspec.Struct):
    """The writes that a background sync covers, and the time at which the sync was due.

    `next_since` is the time of the first write after the sync began, or 0 if there has been none.
    """

    seq: int
    size: int
    due: Nanoseconds
    next_since: Nanoseconds = 0


class WriterPolicy:
    """Decides what to write, sync and acknowledge. It never touches a disk or a clock.

    The caller queues batches with `submit`. For each write it calls `take`, then `written`, and then `synced` if it has
    synced the log. A background sync is reported by `sync_began` and `sync_ended` instead, and writes may come between
    these two calls.

    Attributes:
        submitted, acknowledged, durable: The `seq` of the last batch that has reached each of these stages.
        unsynced_since, unsynced_bytes: The time of the oldest write that is not yet durable, and the size of all such
            writes. Both include the writes that a running sync covers.
    """

    def __init__(self, durability: Durability) -> None:
        self.durability = durability
        self.is_buffered = durability.mode == BUFFERED
        self.submitted = -1
        self.acknowledged = 0
        self.durable = -1
        self.unsynced_since: Nanoseconds = 0
        self.unsynced_bytes = 0
        self._waiting: deque[WriteBatch] = deque()
        self._written = 0
        self._force_sync = False  # the last write is not acknowledged before it is synced
        self._due: Nanoseconds = NEVER  # the sync deadline of the writes that no running sync covers
        self._running: _RunningSync | None = None

    def submit(self, batch: WriteBatch) -> None:
        assert batch.seq > self.submitted, "seq grows with every batch"
        self.submitted = batch.seq
        self._waiting.append(batch)

    def waiting(self) -> bool:
        return bool(self._waiting)

    def holds_back(self, now: Nanoseconds) -> bool:
        """Whether buffered writes must wait. Only the end of a sync releases them."""
        due = min(self._due, self._running.due) if self._running else self._due
        return self._force_sync or now - due >= LAG_MAX

    def take(self) -> list[WriteBatch]:
        """Dequeue and return the batches of the next write, in order. The list is empty if no batch is queued."""
        group: list[WriteBatch] = []
        size = 0
        while self._waiting:
            batch = self._waiting[0]
            for entry in batch.entries:
                size += len(entry.data)
            if group and size > GROUP_BYTES_MAX:
                break
            group.append(self._waiting.popleft())
        return group

    def written(self, group: list[WriteBatch], size: int, now: Nanoseconds) -> bool:
        """Record that `group` was written, but not synced, at `now`. Return whether to sync at once."""
        self._written = group[-1].seq
        self.unsynced_bytes += size
        self.unsynced_since = self.unsynced_since or now
        if self.durability.mode == FSYNC:
            return True
        if self._running:
            self._running.next_since = self._running.next_since or now
        self._force_sync = any(map(_needs_sync, group))
        if self._force_sync:
            self._due = min(self._due, now)
            return True
        self.acknowledged = self._written
        if self.durability.interval:
            self._due = min(self._due, now + self.durability.interval)
        return self._due <= now

    def synced(self) -> None:
        """Record that everything written so far is durable."""
        self.acknowledged = self.durable = self._written
        self.unsynced_since = 0
        self.unsynced_bytes = 0
        self._force_sync = False
        self._due = NEVER

    def hurry(self, now: Nanoseconds) -> None:
        """Make the next sync due at once, if one is planned."""
        if self._due != NEVER:
            self._due = min(self._due, now)

    def sync_began(self) -> None:
        """Record that a background sync has begun. It covers everything written so far."""
        assert self._running is None, "of two syncs at once, only one would report a failure"
        self._running = _RunningSync(self._written, self.unsynced_bytes, self._due)
        self._due = NEVER

    def sync_ended(self) -> None:
        """Record that the background sync has succeeded."""
        ended, self._running = self._running, None
        assert ended is not None
        if ended.seq == self._written:
            self.synced()
        else:
            self.durable = ended.seq
            self.unsynced_since = ended.next_since
            self.unsynced_bytes -= ended.size

    def sync_deadline(self) -> Nanoseconds:
        """Return when the next sync is due, or NEVER if no sync is planned."""
        return self._due


def _needs_sync(batch: WriteBatch) -> bool:
    """Return whether a batch must be synced before it is acknowledged, in every durability mode.

    This holds for a vote, an incarnation, the repair flag, and the log's only reference to a snapshot. It also holds
    for a membership change and the no-op that seals it, or a power cut could bring back voters whose data was erased.
    """
    return (
        batch.hard_state is not None
        or batch.incarnation is not None
        or batch.repair is not None
        or batch.snapshot is not None
        or any(entry.kind != KIND_FRAMES for entry in batch.entries)
    )
