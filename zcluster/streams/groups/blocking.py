"""`Group` and `Batch`: a member of a consumer group, for a thread."""

from __future__ import annotations

import math
import threading
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Self, TypeVar, cast

from zcluster.client.kv.transaction import Transaction
from zcluster.client.shield import ThreadWakeup, reentered, shielded, shielded_with_undo
from zcluster.client.steps import Steps, run
from zcluster.coordination.arguments import checked_timeout
from zcluster.coordination.trend import DEFAULT_S, Trend, measure
from zcluster.errors import Closed, Compacted, Error, Timeout
from zcluster.host.platform.clock import monotonic
from zcluster.streams.groups import admin, lag
from zcluster.streams.groups.handle import BaseBatch, BaseGroup, Through, checked_target
from zcluster.streams.groups.info import GroupInfo
from zcluster.streams.groups.member import Member
from zcluster.streams.groups.replay import Replayed

if TYPE_CHECKING:
    from zcluster import Client
    from zcluster.client.kv.blocking import KV

T = TypeVar("T")


class Batch(BaseBatch["Group"]):
    """Records of one partition, in order. A batch is a sequence of `Record`, and is never empty.

    Commit it before you ask the group for the next one. Otherwise it counts as failed, and its records come again.
    """

    @property
    def client(self) -> Client:
        """The client of the batch's group."""
        return cast("Client", self._group._stream.client)

    @shielded
    def commit(self, timeout: float = 10, *, through: Through = ...) -> None:
        """Mark the records as processed. Does nothing if they are already committed.

        In a deployed consumer, it takes effect when the function returns. Elsewhere, inside a loop over the batch, only
        the call at its last record commits. In a loop over a copy, such as `list(batch)`, the first call commits all.

        Args:
            through: Commit only up to this record of the batch, including it, and at once. Further commits of the batch
                may follow. Records that none covers come again at once, and use no attempt unless an exception does.

        Raises:
            InvalidInput: `through` is not in this batch.
            WrongType: `through` is not a record, but None for example.
            LeaseExpired: Another member has taken the partition.
            Unknown, NoQuorum: As for `kv.put`. It is safe to call again.
        """
        if through is not ...:
            self._group._run(self._commit_through(through, timeout))
        elif self._is_commit_due():
            with self.transaction(timeout):
                pass

    @contextmanager
    def transaction(self, timeout: float = 10, *, through: Through = ...) -> Iterator[Transaction]:
        """Give a `with` block a transaction of the store that also commits this batch, when the block ends.

        Its writes are applied exactly once for these records. If the block raises an exception, nothing is written,
        unless the block has called the transaction's `commit` itself. A repeat of such a block writes nothing more.

        `through` is as for `commit`, and allows a transaction for each record inside a loop over the batch. If one
        fails with your own exception, a later one covers its record. After an outage, only its repeat is accepted.
        They must follow each other in the order of their records, since each commits all earlier records too.

        In a loop over a copy, such as `list(batch)`, the first transaction commits all records, and the second raises
        InvalidInput. Deployed consumers have their own rules; see `zcluster.consumer`.

        The errors of `commit` and `Transaction.commit` apply too.

        Raises:
            Conflict: A comparison that the block added does not hold.
            InvalidInput: The call is inside a loop over the batch, without `through`. The records then come again one
                at a time. Or the record `through` is already committed.
            LeaseExpired: Also if the record `through` was committed by a block that then raised an exception. All later
                transactions of the batch then raise it too.
        """
        if (kept := self._kept_offset(through)) is not None:
            with self._repeating(kept) as transaction:
                yield transaction
            return
        with self._transacting(timeout, through):
            if self._attempt is None:
                commit = self._begin(through)
            else:
                commit = self._group._run(self._begin_in(self._attempt, through))
            try:
                yield commit.transaction
            except BaseException:
                if commit.is_applied:
                    with suppress(Error):
                        self._group._run(self._keep(commit, timeout))
                raise
            self._group._run(self._finish(commit, timeout))


class Group(BaseGroup):
    """A consumer group, from `Stream.group`. Iterating over it makes this object a member, and yields batches.

    >>> with orders.group("billing", partitions=4) as group:   # doctest: +SKIP
    ...     for batch in group:
    ...         with batch.transaction() as step:
    ...             step.increment("billed", len(batch))

    One thread at a time may consume; any thread may call `stop` or `close`. A pickled or forked copy is a new member.

    Members:

    * Partitions are served in turn, also by programs that leave after one batch. If a batch takes over a second,
      members that are not slow themselves take over its member's other partitions meanwhile.
    * A member that stops asking keeps its partitions, even if its thread has ended. After three seconds, or ten with a
      batch in hand, `trend` names it.
    * An idle member costs the renewal of its lease and one watch, or two with `dead_letters`.
    * If a member's lease ends, its batch can still be committed unless another member has taken it. A member that loses
      a batch in this way warns, and lengthens its `ttl` up to eightfold.
    * A restored backup includes the group's offsets, and running members go back to them. A commit of records that were
      fetched after the backup is refused.

    These failures use up an attempt:

    * an exception that ends the transaction or the group's `with` block, or asking for a batch without a commit;
    * the member's death, for any reason. It counts for the records that the member had fetched;
    * a cancellation, as by `asyncio.wait_for`, or `zcluster.Timeout`, from the second time in a row.

    These do not:

    * NoQuorum, Unknown, Busy, LimitReached, or an exception raised `from` one of them;
    * Ctrl-C, except in asyncio, where it is a cancellation;
    * NotSupported, or an exception raised `from` it, if the keys or streams are outside a cluster. The partition waits,
      and `info().blocked` has the error, with `attempts` 0;
    * any failure after which the cluster does not answer within a second;
    * a lease that ends while its process lives. But on etcd, a member on another machine or in another container takes
      that for a death.

    Outside its blocks, the group sees only refused appends of its own client. Attempts and pauses hold across programs,
    because the group's state is in keys below `zcluster/streams/`. The logger `zcluster` warns of every uncommitted
    batch.

    A dead letter is appended in the transaction that commits its record. If the streams are full, a dead letter from a
    stream with `until_consumed` waits in the store, below `zcluster/dead-letters/`, so that the stream can drain. A
    member with the same `dead_letters` appends it once there is room. On other streams, asking for the next batch
    raises LimitReached.
    """

    _wakeup_type = ThreadWakeup

    def _reset(self) -> None:
        super()._reset()
        self._lock = threading.RLock()
        self._is_running = False
        self._unseen: Batch | None = None  # was handed out, but a signal handler raised before the caller had it
        self._watcher_stop: threading.Event | None = None
        self._watched_rests = 0  # the member's count when the watcher of slow batches started

    @shielded
    def _run(self, steps: Steps[T], deadline: float = math.inf) -> T:
        """Carry out a recipe of the member."""
        with self._lock:
            if self._is_running:
                raise reentered("using this consumer group")
            self._is_running = True
            try:
                return run(self._stream.client.kv, steps, deadline)
            finally:
                self._is_running = False

    def __iter__(self) -> Self:
        return self

    def _put_back(self, batch: Batch) -> None:
        """Keep a batch for the next call, because a signal handler has raised before the caller had it."""
        self._unseen = batch

    @shielded_with_undo(_put_back)
    def __next__(self) -> Batch:
        if (batch := self._next(math.inf)) is None:
            raise StopIteration
        return batch

    @shielded_with_undo(_put_back)
    def next(self, timeout: float | None = None) -> Batch:
        """Return the next batch, waiting at most `timeout` seconds (None: no limit; 0: only what is there).

        The time limit also ends the wait for a fuller batch, under `linger`.

        Raises:
            Timeout: The time limit has passed. This leaves the group open.
            Closed: Raised after `stop` or `close`.
            Compacted: If the stream has dropped records that the group has not read, or was deleted; `skip_lost` or
                `seek` goes on.
        """
        if (batch := self._next(checked_timeout(timeout))) is None:
            raise self._stopped_error()
        return batch

    def _next(self, timeout: float) -> Batch | None:
        """Return the next batch. After `stop`, close and return None."""
        member = self._own_member()
        unseen = self._unseen
        self._unseen = None
        if unseen is not None and unseen._member.is_outstanding(unseen._delivery) and not self._is_stopped():
            return unseen
        try:
            delivery = self._run(member.next_batch(timeout, self._is_stopped), monotonic() + timeout)
        except Timeout, Compacted, KeyboardInterrupt:
            self._watch(member)
            raise
        if delivery is None:
            self.close()
            return None
        self._watch(member)
        return Batch(self, delivery)

    def _watch(self, member: Member) -> None:
        """Start the thread that reports a slow batch or an absent program, unless it runs."""
        if self._watcher_stop is None or self._watched_rests != member.rests:
            self._watcher_stop, self._watched_rests = threading.Event(), member.rests
            arguments = (weakref.ref(self), self._stream.client.kv, member, member.rests, self._watcher_stop)
            threading.Thread(target=_watch_batches, args=arguments, name="zcluster-group", daemon=True).start()

    def seek(self, target: admin.SeekTarget) -> int:
        """Move the whole group to an offset, a time, "start" or "end", and return the offset.

        Committed records from there on come again. Running members follow within a second, and the batches that they
        have in hand cannot be committed. A group that does not exist is created.

        Raises:
            Compacted: If the stream does not have that offset.
        """
        return run(self._stream.client.kv, self._own_member().seek(checked_target(target)))

    def skip_lost(self) -> int:
        """Go on after `Compacted`, without the records that the stream has dropped. Return how many they were.

        Only the partitions that have lost records move, so no committed record comes again. The call reads the stream
        up to the partition that is furthest ahead.
        """
        return run(self._stream.client.kv, admin.skip_lost(self._stream.backend, self._keys))

    def resume(self, partition: int, *, repeat: bool) -> int:
        """Let a partition go on that a deployed consumer has stopped. Return the number of records that were in doubt.

        `info().blocked` names the stopped partitions. For any other, the call does nothing and returns 0.

        Args:
            repeat: These records come again, so undo their writes first. With False, they count as processed.
        """
        return run(self._stream.client.kv, admin.resume(self._stream.backend, self._keys, partition, repeat))

    def replay_dead(self, source: str | None = None, *, progress: Callable[[int], object] | None = None) -> Replayed:
        """Give this group its dead letters again, each once, with new attempts. No other group gets them.

        The members may be running. After an error or an interruption, call it again for the remaining letters.

        The letters wait below `zcluster/replays/`, count as lag, and take turns with newer records. The stream of dead
        letters is trimmed up to the first letter that is not replayed, or that a group of that stream has not read.

        Args:
            source: A stream of dead letters. Its letters whose group is unknown are then replayed too.
            progress: Is called with the number of letters so far.

        Raises:
            Conflict: If the group does not exist.
            LimitReached: If the streams are full.
            NotSupported: If the streams are in another system than the keys.
        """
        return run(self._stream.client.kv, self._replay_dead(source, progress))

    def info(self) -> GroupInfo:
        """Describe the group: its lag, members, partitions, and the records that block it."""
        return run(self._stream.client.kv, admin.group_info(self._stream.backend, self._keys))

    def lag(self) -> int:
        """Return the number of records that the group has not committed."""
        return self.info().lag

    def trend(self, seconds: float = DEFAULT_S) -> Trend:
        """Watch the group's lag for `seconds`, and return whether it is catching up, and why it lags."""
        client = cast("Client", self._stream.client)
        read = partial(lag.read, self._stream.backend, self._keys, client.systems.tasks.spec)
        return run(client.kv, measure(read, seconds))

    def delete(self) -> bool:
        """Close this member, delete the group's offsets, and return whether the group existed.

        Raises:
            Conflict: If the group has other members.
        """
        self.close()
        return run(self._stream.client.kv, admin.delete(self._stream.backend, self._keys))

    def close(self) -> None:
        """Leave the group, so that other members get this one's partitions at once. Commits nothing. Idempotent.

        While the cluster is down, this can take 20 seconds. Closing only the client leaves the partitions held for the
        `ttl`.
        """
        self._close(None)

    @shielded
    def _close(self, error: BaseException | None) -> None:
        """Stop and leave the group. `error` has ended the `with` block, and may count against the batch in hand."""
        member = self._own_member()
        self.stop()
        with self._lock, suppress(Closed):
            if not self._is_running:  # a signal handler may have interrupted a recipe
                if self._watcher_stop is not None:
                    self._watcher_stop.set()
                    self._watcher_stop = None
                self._run(member.leave(error), monotonic() + self._options.ttl)

    def __enter__(self) -> Self:
        """Create the stream and the group if needed.

        Raises:
            Conflict: If a running group has other `partitions`.
        """
        self._run(self._reopen())
        return self

    @shielded
    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._close(error)


def _watch_batches(group: weakref.ref[Group], kv: KV, member: Member, rests: int, stop: threading.Event) -> None:
    """Report the member's slow batches, until its next rest or until its group is closed or dropped."""
    while group() is not None and member.rests == rests and not stop.is_set():
        stop.wait(run(kv, member.report_if_slow()))
