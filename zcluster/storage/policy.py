"""What the writer decides: what goes into the next write, when to sync, what to acknowledge. Pure.

    mode          acknowledged              synced
    fsync         after the sync            after every write
    interval:MS   after write(2)            at most MS ms after the first unsynced write; writes wait meanwhile
    buffered:MS   after write(2)            as often, but in the background; writes wait only if it is `LAG_MAX` late
    none          after write(2)            when a segment is full, before trimming, at a clean stop

    In every mode a batch with a hard state, an incarnation, a repair flag, an installed snapshot or an entry that is no
    client's is synced before it is acknowledged, and so is whatever was queued in front of it.

Everything that waits when the disk is free goes into one write and one sync, up to `GROUP_BYTES_MAX`; nothing waits for
company. `writer` carries it out; so does the simulator, over its own disk.
"""

from __future__ import annotations

from collections import deque
from typing import Final

import msgspec

from zcluster.base.types import KIND_FRAMES, MS, NEVER, Nanoseconds, WriteBatch
from zcluster.config import parse_durability

GROUP_BYTES_MAX: Final = 4 << 20
"""Bytes of entries in one write: bounds how long a hard state waits behind data. A single larger batch goes alone."""

LAG_MAX: Final[Nanoseconds] = 1000 * MS
"""New buffered writes wait once the background sync is this far behind its schedule."""

FSYNC: Final = "fsync"
BUFFERED: Final = "buffered"


class Durability(msgspec.Struct, frozen=True):
    """A parsed durability setting. interval: only for the modes "buffered" and "interval"."""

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
    """What a background sync covers, and when it was due. next_since: when the first write after its start was made."""

    seq: int
    size: int
    due: Nanoseconds
    next_since: Nanoseconds = 0


class WriterPolicy:
    """Decides; never touches a disk or a clock.

    Calls come in the order submit* (take written synced?)* . A background sync is reported by `sync_began` and
    `sync_ended` instead, and writes may come between the two.

    Attributes:
        submitted, acknowledged, durable: The `seq` of the last such batch.
        unsynced_since, unsynced_bytes: What is written but not durable, including what a running sync covers.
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
        self._due: Nanoseconds = NEVER  # for the writes that no running sync covers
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
        """The batches of the next write, in order; empty if nothing waits."""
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
        """`group` was accepted by the operating system at `now`. Returns whether to sync at once."""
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
        """Everything written is durable."""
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
        """A background sync has begun. It covers what is written by now."""
        assert self._running is None, "of two syncs at once, only one would report a failure"
        self._running = _RunningSync(self._written, self.unsynced_bytes, self._due)
        self._due = NEVER

    def sync_ended(self) -> None:
        """The background sync has succeeded."""
        ended, self._running = self._running, None
        assert ended is not None
        if ended.seq == self._written:
            self.synced()
        else:
            self.durable = ended.seq
            self.unsynced_since = ended.next_since
            self.unsynced_bytes -= ended.size

    def sync_deadline(self) -> Nanoseconds:
        """When the next sync is due; NEVER if none is."""
        return self._due


def _needs_sync(batch: WriteBatch) -> bool:
    """Whether a batch must not be lost in any mode: a vote, an incarnation, the repair flag, the only pointer to a
    snapshot; a change of the members or the no-op that seals it, or a power cut could bring back erased voters."""
    return (
        batch.hard_state is not None
        or batch.incarnation is not None
        or batch.repair is not None
        or batch.snapshot is not None
        or any(entry.kind != KIND_FRAMES for entry in batch.entries)
    )
