"""Background work on a frozen state: checkpoints, and digests for comparing replicas. Pure.

    Checkpoints    when the next one is due, and who waits for it
    Digests        which ones are known, and who waits for one
    SnapshotPump   does the work of both, in slices between the turns of the loop

Not here: freezing the state (the machine), writing the file (`storage.checkpoint`), trimming the log.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterator, Sequence
from typing import Final

import msgspec

from zcluster.base.owned_files import OwnedFile
from zcluster.base.types import MS, NEVER, Index, Nanoseconds, SnapshotMeta
from zcluster.errors import StorageError
from zcluster.machines.api import Snapshot
from zcluster.node.requests import Waiter
from zcluster.storage.checkpoint import BackgroundCheckpoint

WAITERS_MAX: Final = 1_000
DIGESTS_MAX: Final = 16
REST: Final = 2
"""The pause after a slice, as a multiple of its duration. Without pauses a checkpoint doubles the 99th percentile of
writes.
"""
SPREAD_PER_BYTE: Final[Nanoseconds] = 150
SPREAD_LEAD: Final = 3
"""A checkpoint that no client waits for is slowed to 7 MB a second, or to this multiple of the log's growth."""
LOG_PER_CHECKPOINT: Final = 4
"""A checkpoint does not pause while the log has grown by more than this multiple of the bytes written so far.

Overwritten values stay in memory until the checkpoint is complete, and one turn may log far more than a slice holds.
"""
SPACING_PER_BYTE: Final[Nanoseconds] = 200
BUSY_FACTOR: Final = 4
"""For one second per 5 MB of the last checkpoint, the next one needs this multiple of `checkpoint_bytes` of log.

Otherwise a busy cluster would write checkpoints back to back, and give them half of its disk's time.
"""
RELEASE_SPACING: Final = 5
"""A checkpoint that frees less than its own size waits for this multiple of the spacing: 1 s per MB of the last one."""
RETRY_AFTER: Final[Nanoseconds] = 10_000 * MS
"""The wait after a failed checkpoint. The cause, usually a full disk, tends to last, and each attempt writes a lot."""
CHECK_SPACING: Final[Nanoseconds] = 1000 * MS
"""While transfers keep failing, a checkpoint is read again after this long, plus SPACING_PER_BYTE."""


class CheckpointPolicy(msgspec.Struct, frozen=True, kw_only=True):
    """When to write a checkpoint. An unchanged state is written again only to release files, or after damage.

    Attributes:
        checkpoint_bytes: After this many bytes of applied entries, or the size of the last checkpoint if that is
            larger.
        checkpoint_interval: Or this long after the last one. 0 turns the timer off.
        recovered_bytes: The size of the checkpoint that this incarnation started from.
    """

    checkpoint_bytes: int
    checkpoint_interval: Nanoseconds
    recovered_bytes: int = 0


class Checkpoints:
    """When the next checkpoint is due, and who waits for it.

        idle ----- enough bytes applied, or time, or asked ----> capturing ---- durable ----> idle
          ^                                                          |
          +------------------ failed: not again for a while <--------+

    `index`: of the newest one that is complete. `bytes_since`: of entries applied since the last capture that became
    one. `capturing`: what is being written. `awaited`: a client or a peer waits for it.
    `due`: when `wanted` turns True by time alone. `repeat`: the next one is wanted even if nothing has changed.

    The newest file may be damaged after it was written. So it is checked when its transfer has failed, and before a
    client is answered with it. `check_due`: when the loop is to `begin_check`. `is_lost`: the check has failed, and a
    new checkpoint is wanted even if nothing has changed.
    """

    __slots__ = (
        "_captured",
        "_check_spaced_at",
        "_check_waiters",
        "_is_checking",
        "_policy",
        "_repeats",
        "_retry_at",
        "_size_bytes",
        "_spaced_at",
        "_waiters",
        "awaited",
        "bytes_since",
        "capturing",
        "check_due",
        "due",
        "index",
        "is_lost",
        "repeat",
    )

    def __init__(self, policy: CheckpointPolicy, index: Index, now: Nanoseconds) -> None:
        self.index = index
        self.bytes_since = 0
        self.awaited = self.repeat = False
        self.capturing: SnapshotMeta | None = None
        self.due: Nanoseconds = NEVER
        self._policy = policy
        self._captured = 0  # of `bytes_since`, those that the capture holds
        self._repeats = 0  # checkpoints written again at `index`
        self._size_bytes = policy.recovered_bytes
        self._retry_at: Nanoseconds = 0
        self._spaced_at: Nanoseconds = 0
        self._waiters: list[tuple[Waiter, Index]] = []
        self.check_due: Nanoseconds = NEVER
        self.is_lost = self._is_checking = False
        self._check_spaced_at: Nanoseconds = 0
        self._check_waiters: list[Waiter] = []
        self._arm(now)

    def ask(self, waiter: Waiter, covering: Index) -> bool:
        """Add a waiter for a checkpoint captured at `covering` or later. Return False if too many are waiting."""
        if len(self._waiters) + len(self._check_waiters) >= WAITERS_MAX:
            return False
        self._waiters.append((waiter, covering))
        self.awaited = True
        return True

    def release(self, held_bytes: int, now: Nanoseconds) -> None:
        """Make a checkpoint due now, so that the sweeper can delete files that the state has dropped.

        `held_bytes` is the size of the dropped files that only the kept checkpoints name. A node without a checkpoint
        passes 0 to get its first one, because it sweeps nothing until then. The request is ignored during a capture,
        soon after a failure, and when it would free too little this early (see RELEASE_SPACING).
        """
        is_spaced = now >= self._spaced_at + (RELEASE_SPACING - 1) * SPACING_PER_BYTE * self._size_bytes
        if self.capturing is None and now >= self._retry_at and (is_spaced or held_bytes >= self._size_bytes):
            self.due, self.repeat = now, self._repeats < 2  # two cannot push out a newer one that was received

    def doubt(self, now: Nanoseconds, waiters: Sequence[Waiter] = ()) -> None:
        """Have the newest checkpoint checked: at once if there are `waiters`, who are to be answered with it."""
        self._check_waiters += waiters
        if waiters and not self._is_checking:
            self.check_due = now
        elif self.index and not self._is_checking and not self.is_lost:
            self.check_due = min(self.check_due, max(now, self._check_spaced_at))

    def begin_check(self) -> None:
        self._is_checking, self.check_due = True, NEVER

    def end_check(self, now: Nanoseconds, *, is_intact: bool) -> list[Waiter]:
        """Return those who can be answered with the newest checkpoint. If it is lost, they wait for the next."""
        waiters, self._check_waiters = self._check_waiters, []
        self._is_checking = False
        self._check_spaced_at = now + CHECK_SPACING + SPACING_PER_BYTE * self._size_bytes
        if is_intact:
            return waiters
        self.is_lost = True
        self._waiters += [(waiter, self.index) for waiter in waiters]
        if self.capturing is None and now < self._retry_at:
            self.due = min(self.due, self._retry_at)
        return []

    def wanted(self, now: Nanoseconds, applied: Index, needed: Index = 0) -> bool:
        """Whether to begin a checkpoint. `needed`: another replica waits for one that covers this index."""
        if self.capturing is not None:
            return False
        if (self.is_lost or self.index < needed <= applied) and now >= self._retry_at:
            return True
        if now >= self.due or (self._waiters and min(covering for _, covering in self._waiters) <= applied):
            return True
        # Writing the state again must not cost more than writing the log did: a large state waits for as large a log.
        needed = self._policy.checkpoint_bytes * (BUSY_FACTOR if now < self._spaced_at else 1)
        return self.bytes_since >= needed and self.bytes_since >= self._size_bytes and now >= self._retry_at

    def begin(self, meta: SnapshotMeta) -> None:
        self.capturing = meta
        self.awaited = bool(self._waiters) or self.is_lost
        self._captured = self.bytes_since
        self.due = NEVER

    def complete(self, meta: SnapshotMeta) -> bool:
        """Record a durable checkpoint, written here or received. Return False unless it is newer than the last."""
        self.is_lost = self.is_lost and meta.index < self.index
        if meta.index <= self.index and self.index:
            self._repeats += meta.index == self.index
            return False
        self.index, self._repeats = meta.index, 0
        self.bytes_since -= self._captured
        self._captured = 0
        return True

    def replaced(self) -> None:
        """The state is another one now, a received checkpoint's; a capture of the old one counts for nothing."""
        self.bytes_since = self._captured = 0

    def end(self, now: Nanoseconds, index: Index, *, size_bytes: int = 0, failed: bool = False) -> list[Waiter]:
        """The capture at `index` was written, or failed, or there was nothing newer to write. Returns those who wait
        for that: all of them after a failure."""
        self.capturing, self.repeat = None, False
        if size_bytes:
            self._size_bytes = size_bytes
            self._spaced_at = now + SPACING_PER_BYTE * size_bytes
        self._arm(now)
        if failed:
            self._retry_at = now + RETRY_AFTER
            self.due = min(self.due, self._retry_at)
        answered = [waiter for waiter, covering in self._waiters if failed or covering <= index]
        self._waiters = [] if failed else [waiting for waiting in self._waiters if waiting[1] > index]
        return answered

    def _arm(self, now: Nanoseconds) -> None:
        interval = self._policy.checkpoint_interval
        self.due = now + interval if interval else NEVER


class Digests:
    """Digests of the state at agreed indices, for finding out that replicas differ.

    A mark goes through the log like any write, and changes nothing. Where it is applied, at the same index on every
    replica, the state is frozen as for a checkpoint and its digest is computed in slices in the background. The result
    must be the same everywhere. The `status` and `verify` commands ask all replicas and compare.

        mark applied --+-- state is free ------------> running --> known[index] = digest
                       +-- a capture is under way ---> known[index] = None          (no answer; mark again)

    A leader marks by itself, every so often, if anything was written since the last mark.

    `known`: the last ones by index, oldest first. `running`: the index whose digest is being worked out.
    `due`: before it no mark is wanted. `waiters`: who wants the digest of which index.
    """

    def __init__(self, interval: Nanoseconds, now: Nanoseconds) -> None:
        """`interval`: between marks by a leader; 0: it makes none by itself."""
        self.known: OrderedDict[Index, str | None] = OrderedDict()
        self.running: Index | None = None
        self._interval = interval
        self.due = now + interval if interval else NEVER
        self._applied = 0
        self.waiters: list[tuple[Waiter, Index]] = []

    def marked(self, index: Index, *, free: bool) -> bool:
        """Record that a mark was applied at `index`. `free` says that no other capture is under way.

        Returns:
            Whether the state is to be frozen now.
        """
        if free and self.running is None:
            self.running = index
            return True
        self._learn(index, None)
        return False

    def done(self, index: Index, digest: str | None) -> None:
        """Record the digest at `index`, or None if it was abandoned."""
        if self.running == index:
            self.running = None
        self._learn(index, digest)

    def ask(self, waiter: Waiter, index: Index) -> bool:
        """Add a waiter for the digest at an index. Return False if too many are waiting."""
        if len(self.waiters) >= WAITERS_MAX:
            return False
        self.waiters.append((waiter, index))
        return True

    def answers(self, applied: Index) -> list[tuple[Waiter, Index, str | None]]:
        """Return the waiters that can be answered, with None for a digest that will never exist."""
        waiting, answers = [], []
        for waiter, index in self.waiters:
            if index in self.known or (index <= applied and index != self.running):
                answers.append((waiter, index, self.known.get(index)))
            else:
                waiting.append((waiter, index))
        self.waiters = waiting
        return answers

    # -- marks by a leader itself -------------------------------------------------------------------------------------
    def next_deadline(self, applied_total: int) -> Nanoseconds:
        """NEVER while nothing new was written: an idle cluster is not woken up."""
        return self.due if applied_total > self._applied else NEVER

    def wants_mark(self, applied_total: int, now: Nanoseconds) -> bool:
        """Return whether a mark is due, and if so start the next interval. `applied_total` counts marks too."""
        if now < self.next_deadline(applied_total):
            return False
        self.due = now + self._interval
        self._applied = applied_total + 1  # the mark itself is nothing new
        return True

    def _learn(self, index: Index, digest: str | None) -> None:
        self.known[index] = digest
        while len(self.known) > DIGESTS_MAX:
            self.known.popitem(last=False)


class SnapshotPump:
    """Work on a frozen state, in slices between the turns of the loop: a checkpoint goes to its thread, a digest comes
    out.

    Each slice is followed by a pause of REST times its duration. The replica freezes the state only once at a time, so
    at most one of the two runs. `due` is the time of the next slice, or NEVER while the pump waits for other work.

    Args:
        begin: makes the thread that writes a checkpoint's file; it wakes the loop up.
        written: told of each checkpoint that is complete or has failed, with its size in bytes.
        digested: told of each digest; None: it was given up.
        clock: monotonic.
        logged: bytes written to the log so far.
    """

    def __init__(
        self,
        begin: Callable[[SnapshotMeta, Sequence[OwnedFile]], BackgroundCheckpoint],
        written: Callable[[SnapshotMeta, Exception | None, int], None],
        digested: Callable[[Index, str | None], None],
        clock: Callable[[], Nanoseconds],
        logged: Callable[[], int],
    ) -> None:
        self.due: Nanoseconds = NEVER
        self._begin = begin
        self._written = written
        self._digested = digested
        self._clock = clock
        self._logged = logged
        self._logged_before = 0
        self._rested_at = self._spread_at = 0
        self._capture: tuple[SnapshotMeta, Iterator[bytes], BackgroundCheckpoint] | None = None
        self._fed = False
        self._bytes = 0
        self._digest: tuple[Index, Iterator[str | None]] | None = None

    def checkpoint(self, meta: SnapshotMeta, snapshot: Snapshot) -> None:
        self._capture = (meta, snapshot.chunks(), self._begin(meta, snapshot.files))
        self._fed = False
        self._bytes = 0
        self._logged_before = self._logged()
        self.due = self._rested_at = self._spread_at = 0

    def digest(self, index: Index, snapshot: Snapshot) -> None:
        self._digest = (index, snapshot.digest())
        self.due = 0

    def pump(self, *, hurry: bool = False, spread: bool = False) -> bool:
        """Do one slice if it is due. `hurry` skips the pauses; `spread` says that no client waits for the checkpoint.

        Return True if the loop must not sleep, because more work is due or a result may have to be sent.
        """
        if self._capture is not None:
            return self._pump_checkpoint(hurry, spread)
        return self._digest is not None and self._pump_digest()

    def drop_digest(self, digest: str | None = None) -> None:
        """End the digest, whether it is complete or abandoned."""
        if self._digest is not None:
            index, _ = self._digest
            self._digest, self.due = None, NEVER  # the view goes with its iterator
            self._digested(index, digest)

    def abort(self) -> None:
        """Abandon the checkpoint that is being written, without calling `written`. The server does this at its end."""
        if self._capture is not None:
            self._capture[2].abort()

    def _pump_checkpoint(self, hurry: bool, spread: bool) -> bool:
        """Feed the writing thread, or report its result once it has ended. Return as `pump` does."""
        assert self._capture is not None
        meta, chunks, background = self._capture
        error: Exception | None = None
        try:
            if not self._fed and background.room() > 0:
                return self._feed(chunks, background, hurry, spread)
            self.due = NEVER  # its thread wakes us
            if background.result() is None:
                return False
        except StorageError as failed:
            error = failed
        close = getattr(chunks, "close", None)
        if close is not None:
            close()
        self._capture, self.due = None, NEVER
        self._written(meta, error, self._bytes)
        return True

    def _feed(self, chunks: Iterator[bytes], background: BackgroundCheckpoint, hurry: bool, spread: bool) -> bool:
        """Pass the next chunks to the writing thread except during a pause, and set `due`. Return as `pump` does."""
        began, before = self._clock(), self._bytes
        logged = self._logged() - self._logged_before
        owed = logged // LOG_PER_CHECKPOINT
        spread = spread and before >= SPREAD_LEAD * logged
        self.due = self._spread_at if spread else self._rested_at
        if began < self.due and not hurry and before >= owed:
            return False
        for _ in range(background.room()):
            chunk = next(chunks, None)
            if chunk is None:
                background.finish()
                self._fed = True
                return True
            background.put(chunk)
            self._bytes += len(chunk)
            if self._bytes >= owed:
                break
        self._rest(began)
        self._rested_at, self._spread_at = self.due, max(self.due, began + SPREAD_PER_BYTE * (self._bytes - before))
        if spread:
            self.due = self._spread_at
        return hurry

    def _pump_digest(self) -> bool:
        assert self._digest is not None
        began = self._clock()
        if began < self.due:
            return False
        digest = next(self._digest[1])
        self._rest(began)
        if digest is None:
            return False
        self.drop_digest(digest)
        return True

    def _rest(self, began: Nanoseconds) -> None:
        now = self._clock()
        self.due = now + REST * (now - began)
