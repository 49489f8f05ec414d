"""Background work on a frozen state: checkpoints, and digests for comparing replicas. Pure.

    Checkpoints    when the next checkpoint is due, and which clients wait for it
    Digests        which digests are known, and which clients wait for a digest
    SnapshotPump   writes checkpoints and computes digests, in slices between loop iterations

The state machine freezes the state, `storage.checkpoint` writes the file, and the loop trims the log.
"""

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
"""The pause after a slice of work, as a multiple of the slice's duration.

Without pauses, a checkpoint doubles the 99th percentile of write latency.
"""
SPREAD_PER_BYTE: Final[Nanoseconds] = 150
SPREAD_LEAD: Final = 3
"""A checkpoint that no client waits for is throttled to 7 MB a second, or to this multiple of the log's growth.

The faster of the two rates applies.
"""
LOG_PER_CHECKPOINT: Final = 4
"""A checkpoint skips its pauses while the log has grown by more than this multiple of the checkpoint's size so far.

Overwritten values stay in memory until the checkpoint is complete, and one loop iteration may log far more bytes than a
slice holds.
"""
SPACING_PER_BYTE: Final[Nanoseconds] = 200
BUSY_FACTOR: Final = 4
"""Soon after a checkpoint, the log must grow by this multiple of `checkpoint_bytes` to trigger the next one.

This rule lasts one second per 5 MB of the last checkpoint (SPACING_PER_BYTE). Without it, a busy cluster would write
checkpoints back to back, and spend half of its disk's time on them.
"""
RELEASE_SPACING: Final = 5
"""A checkpoint is delayed if it is only meant to free files, and would free less than its own size.

The delay is this multiple of SPACING_PER_BYTE, which gives one second per MB of the last checkpoint.
"""
RETRY_AFTER: Final[Nanoseconds] = 10_000 * MS
"""The wait after a failed checkpoint. The cause, usually a full disk, tends to last, and each attempt writes a lot."""
CHECK_SPACING: Final[Nanoseconds] = 1000 * MS
"""While transfers keep failing, the checkpoint is verified again after this long, plus SPACING_PER_BYTE per byte."""


class CheckpointPolicy(msgspec.Struct, frozen=True, kw_only=True):
    """When to write a checkpoint. An unchanged state is written again only to release files, or after damage.

    Attributes:
        checkpoint_bytes: A checkpoint is due after this many bytes of applied entries, or after the size of the last
            checkpoint if that is larger. Soon after a checkpoint, more bytes are needed (see BUSY_FACTOR).
        checkpoint_interval: A checkpoint is also due this long after the last checkpoint. 0 turns this timer off.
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

    The newest checkpoint file may be damaged after it was written. So the file is verified after a failed transfer, and
    before it serves as the answer to a client's later request for a checkpoint.

    Attributes:
        index: The index of the newest complete checkpoint.
        bytes_since: The size of the entries that were applied since that checkpoint was captured.
        capturing: The checkpoint that is being written, or None.
        awaited: Whether a client or a peer waits for the checkpoint.
        due: The time at which `wanted` becomes True regardless of the log's growth.
        repeat: Whether the next checkpoint is wanted even if nothing has changed.
        check_due: The time at which the loop must call `begin_check` and verify the newest checkpoint.
        is_lost: Whether that verification has failed. A new checkpoint is then wanted even if nothing has changed.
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
        self._captured = 0  # the part of `bytes_since` that the running capture covers
        self._repeats = 0  # how often the checkpoint at `index` was written again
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

        `held_bytes` is the size of the dropped files to which only the retained checkpoints still refer. A node without
        a checkpoint passes 0 to get its first checkpoint, because it deletes no files until it has one. The request is
        ignored during a capture and soon after a failure. It is also ignored if the last checkpoint is recent and a new
        one would free too little (see RELEASE_SPACING).
        """
        is_spaced = now >= self._spaced_at + (RELEASE_SPACING - 1) * SPACING_PER_BYTE * self._size_bytes
        if self.capturing is None and now >= self._retry_at and (is_spaced or held_bytes >= self._size_bytes):
            # Repeat at most twice, because repeats cannot displace a newer checkpoint that was received.
            self.due, self.repeat = now, self._repeats < 2

    def doubt(self, now: Nanoseconds, waiters: Sequence[Waiter] = ()) -> None:
        """Schedule a verification of the newest checkpoint, at once if `waiters` need that checkpoint as an answer."""
        self._check_waiters += waiters
        if waiters and not self._is_checking:
            self.check_due = now
        elif self.index and not self._is_checking and not self.is_lost:
            self.check_due = min(self.check_due, max(now, self._check_spaced_at))

    def begin_check(self) -> None:
        self._is_checking, self.check_due = True, NEVER

    def end_check(self, now: Nanoseconds, *, is_intact: bool) -> list[Waiter]:
        """End a verification, and return the waiters that can be answered with the newest checkpoint.

        If that checkpoint is not intact, the waiters wait for the next checkpoint instead.
        """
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
        """Return whether to begin a checkpoint. `needed` is an index that a checkpoint must cover, or 0."""
        if self.capturing is not None:
            return False
        if (self.is_lost or self.index < needed <= applied) and now >= self._retry_at:
            return True
        if now >= self.due or (self._waiters and min(covering for _, covering in self._waiters) <= applied):
            return True
        # Checkpoints must not write more bytes than the log does, so the log must first grow by the size of the last
        # checkpoint.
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
        """Reset the byte counts, because a received checkpoint has replaced the state that they refer to."""
        self.bytes_since = self._captured = 0

    def end(self, now: Nanoseconds, index: Index, *, size_bytes: int = 0, failed: bool = False) -> list[Waiter]:
        """Record that the checkpoint at `index` was written or has failed, or that there was nothing new to write.

        Return the waiters that `index` satisfies. After a failure, return all waiters.
        """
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
    """Digests of the state at agreed indices, which reveal whether the replicas' states differ.

    A *digest entry* (a "mark" in the code) goes through the log like any write, but changes nothing. Every replica
    applies it at the same index, freezes its state as for a checkpoint, and computes the state's digest in slices in
    the background. The result must be the same on all replicas. The `status` and `verify` commands ask all replicas and
    compare the digests.

        digest entry applied --+-- state is not frozen ------> running --> known[index] = digest
                               +-- state is already frozen --> known[index] = None     (a new digest entry is needed)

    A leader proposes a digest entry periodically, if anything was written since its last digest entry.

    Attributes:
        known: The latest digests by index, oldest first.
        running: The index whose digest is being computed, or None.
        due: The earliest time for the leader's next digest entry.
        waiters: The waiting clients, each with the index of the digest that it wants.
    """

    def __init__(self, interval: Nanoseconds, now: Nanoseconds) -> None:
        """`interval` is the time between a leader's periodic digest entries. 0 turns them off."""
        self.known: OrderedDict[Index, str | None] = OrderedDict()
        self.running: Index | None = None
        self._interval = interval
        self.due = now + interval if interval else NEVER
        self._applied = 0
        self.waiters: list[tuple[Waiter, Index]] = []

    def marked(self, index: Index, *, free: bool) -> bool:
        """Record that a digest entry was applied at `index`. `free` says that the state may be frozen now.

        Returns:
            Whether the caller must freeze the state and compute its digest.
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

    # -- a leader's periodic digest entries ----------------------------------------------------------------------------
    def next_deadline(self, applied_total: int) -> Nanoseconds:
        """Return when a digest entry is due, or NEVER if nothing was written, so that an idle cluster stays asleep."""
        return self.due if applied_total > self._applied else NEVER

    def wants_mark(self, applied_total: int, now: Nanoseconds) -> bool:
        """Return whether a digest entry is due, and if so start the next interval.

        `applied_total` is the number of applied frames, including those of digest entries.
        """
        if now < self.next_deadline(applied_total):
            return False
        self.due = now + self._interval
        self._applied = applied_total + 1  # the digest entry itself does not count as a new write
        return True

    def _learn(self, index: Index, digest: str | None) -> None:
        self.known[index] = digest
        while len(self.known) > DIGESTS_MAX:
            self.known.popitem(last=False)


class SnapshotPump:
    """Writes a checkpoint or computes a digest from a frozen state, in slices between loop iterations.

    A slice is normally followed by a pause of REST times its duration (for exceptions, see `pump`, SPREAD_LEAD and
    LOG_PER_CHECKPOINT). The replica has only one frozen state at a time, so a checkpoint and a digest never run
    together. `due` is the time of the next slice, or NEVER while the pump is idle or waits for the writing thread.

    Args:
        begin: Creates the thread that writes a checkpoint's file. That thread wakes the loop.
        written: Called for each checkpoint that is complete or has failed, with its size in bytes.
        digested: Called with each digest, or with None if the digest was abandoned.
        clock: Returns the monotonic time.
        logged: Returns the number of bytes written to the log so far.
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
        """Do one slice if it is due. `hurry` skips a checkpoint's pauses; `spread` throttles the checkpoint.

        Return True if the loop must not sleep, because more work is due or a result may have to be sent.
        """
        if self._capture is not None:
            return self._pump_checkpoint(hurry, spread)
        return self._digest is not None and self._pump_digest()

    def drop_digest(self, digest: str | None = None) -> None:
        """End the digest, whether it is complete or abandoned."""
        if self._digest is not None:
            index, _ = self._digest
            self._digest, self.due = None, NEVER  # dropping the iterator releases the frozen state
            self._digested(index, digest)

    def abort(self) -> None:
        """Abandon the checkpoint that is being written, without calling `written`. The server does this at shutdown."""
        if self._capture is not None:
            self._capture[2].abort()

    def _pump_checkpoint(self, hurry: bool, spread: bool) -> bool:
        """Feed the writing thread, or report its result once it has ended. Return True if the loop must not sleep."""
        assert self._capture is not None
        meta, chunks, background = self._capture
        error: Exception | None = None
        try:
            if not self._fed and background.room() > 0:
                return self._feed(chunks, background, hurry, spread)
            self.due = NEVER  # the writing thread wakes the loop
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
        """Pass the next chunks to the writing thread, except during a pause, and set `due`.

        Return True if the loop must not sleep.
        """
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
