"""One member of a group, as recipes (`client.steps`) that threads and event loops share.

    join --> refresh --> fetch --> hand out a batch --> commit, or count a failure --> ... --> leave
                ^  twice a second, between batches: balance, notice a seek, move past other partitions' records
                '- once neither the keys nor the stream have changed for a whole round: sleep until one does

A busy group is polled, because a watch would wake every member for every commit.

A member has at most one batch outstanding. In the background it only keeps its lease alive and reports a slow batch,
so that its other partitions need not wait.

`Member` orders the work of five parts: `held`, `membership`, `unconfirmed`, `dead_letters` and `absence`.
"""

import math
from bisect import bisect_right
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from operator import attrgetter
from typing import Any, Final, Literal, NamedTuple

from msgspec.structs import replace

from zcluster.base.text.notices import notify_once
from zcluster.client.kv.pipeline import PipelineResult
from zcluster.client.log import LOGGER
from zcluster.client.shield import ThreadWakeup
from zcluster.client.steps import CALL_S, POLL_S, Sleep, Steps, call_seconds, current_revision, is_outage
from zcluster.errors import (
    Closed,
    Compacted,
    Conflict,
    Error,
    InvalidInput,
    LeaseExpired,
    LimitReached,
    NotSupported,
    Timeout,
    Unknown,
)
from zcluster.host.platform.clock import monotonic
from zcluster.machines.streams.records import Record, compacted
from zcluster.streams.backend import StreamBackend
from zcluster.streams.groups import admin, letters, restores
from zcluster.streams.groups.absence import ABSENT_S, Absence
from zcluster.streams.groups.balance import Balancer
from zcluster.streams.groups.blame import Cause, Host, cause_of, reason_of
from zcluster.streams.groups.dead_letters import DeadLetters
from zcluster.streams.groups.held import HeldPartitions
from zcluster.streams.groups.layout import GroupState, Keys, Position, SlowBatch, encode, split
from zcluster.streams.groups.membership import GroupMembership
from zcluster.streams.groups.notices import AnyWakeup, IdleNotices
from zcluster.streams.groups.partition import Partition, backoff_s, pause_s
from zcluster.streams.groups.unconfirmed import UnconfirmedCommits
from zcluster.streams.groups.warnings import NOT_COMMITTED, NOTHING_COMMITTED, SINGLE_RECORDS
from zcluster.streams.handle import StreamClient

REFRESH_S: Final = 0.5
SLOW_S: Final = 1.0
"""Above REFRESH_S, so that a member learns after a slow batch which partitions it has left."""
PROBE_S: Final = 1.0
"""A cluster that takes longer to answer after a failed batch counts as the cause of the failure."""
ERROR_PAUSE_S_MAX: Final = 1.0
READ_AHEAD_BATCHES: Final = 4
"""The budget of a member that lingers is `linger_bytes`, or this many times its fullest partition if that is more.

Beyond it, the other partitions hand out what they have. Holding them back instead would make each of them read the
stream again. Nearly empty ones still linger, because partitions that are stuck may use up the budget for good.
"""
type Retry = Literal["single", "split"]


class Options(NamedTuple):
    """The arguments of `Stream.group`."""

    partitions: int | None
    attempts: int
    dead_letters: str | None
    batch_size: int
    ttl: float
    backoff: float | None = None
    backoff_max: float | None = None
    linger: float = 0
    retry: Retry = "single"
    linger_bytes: int | None = None


@dataclass
class Deploy:
    """The deploy that has started a member.

    Attributes:
        id: Empty if the member is not deployed.
        names_records: Its function has committed with `through`, in any member.
        follows_naming: The function of an earlier deploy has.
    """

    id: str = ""
    names_records: bool = False
    follows_naming: bool = False


@dataclass(eq=False)
class Delivery:
    """A batch that was handed out. After a commit of its first records, it stands for the rest.

    Attributes:
        member: The member that has handed it out.
        start: The partition's position at that time.
        attempt: 1, plus the failed attempts of its records.
        target: The partition's position once the batch is committed.
        began_at: The time at which it was handed out.
        slow_at: The time at which the batch counts as slow, or infinity once it has been reported.
        notice: The report, made while the partition's keys were known.
        refusals: The backend's count when it was handed out.
        error: The last exception in the batch's transaction or commit.
        lost: A commit has shown that the member lost the partition.
        met_outage: A commit has not reached the store.
        is_split: The consumer commits record by record. Unless the batch is committed, it comes again in single
            records, and uses no attempt.
        is_rest: Earlier records of the batch are committed. Without an error, these come again at once.
        is_excused: The latest transaction's block has raised after its commit, so an error does not concern the rest.
        is_shared: It is committed, and takes further transactions of its deployed function.
        is_put_off: That function has returned, which has committed nothing.
    """

    member: Member
    start: Position
    partition: Partition
    records: list[Record]
    attempt: int
    target: Position
    began_at: float
    slow_at: float
    notice: SlowBatch
    refusals: int
    error: BaseException | None = None
    committed: bool = False
    lost: bool = False
    met_outage: bool = False
    is_split: bool = False
    is_rest: bool = False
    is_excused: bool = False
    is_shared: bool = False
    is_put_off: bool = False


class Commit(NamedTuple):
    """A transaction that commits a batch. `receipt` is the result of the operation that stores `position`.

    `compared` is the stored position on which it relies. `through` is the offset of the last record that it commits, if
    the consumer has named one.
    """

    transaction: Any
    receipt: PipelineResult[int]
    position: Position
    compared: bytes | None
    through: int | None = None

    @property
    def is_applied(self) -> bool:
        """Whether the transaction is known to be applied. The consumer may have sent it inside its block."""
        with suppress(Error):
            return self.receipt.done and self.receipt.result() > 0
        return False


class _RefreshTimer:
    """When a member reads its group's keys again. Its parts call this, so that no cycle keeps the member alive."""

    def __init__(self) -> None:
        self.due_at = -math.inf
        self.is_quiet = False  # the last refresh has found no change, and no record has arrived since

    def make_due(self) -> None:
        self.due_at = -math.inf

    def note_change(self) -> None:
        self.make_due()
        self.is_quiet = False


class Member:
    """A member of a group, which holds some partitions and hands out their records in batches.

    Not thread-safe: the group's handle runs one recipe at a time.

    Attributes:
        wakeup: Ends the member's sleep. It must suit the driver of the recipes; the default is for threads.
        rests: Rises whenever `report_if_slow` is not needed until `next_batch` has returned again, as in a rest.
        unconfirmed: The commits that an `Attempt` has yet to confirm.
        on_warnings: Is called with the deploy's warnings whenever the member has read the group's keys.
        lingers_past_timeouts: The timeout of `next_batch` does not end the wait for a fuller batch.
    """

    def __init__(
        self,
        client: StreamClient,
        keys: Keys,
        options: Options,
        clock: Callable[[], float] = monotonic,
        host: Host | None = None,
        wakeup: AnyWakeup | None = None,
    ) -> None:
        self.wakeup: AnyWakeup = wakeup or ThreadWakeup()
        self.rests = 0
        self.lingers_past_timeouts = False
        self.deploy = Deploy()
        self.on_warnings: Callable[[list[str]], None] = lambda warnings: None
        self._client = client
        self._keys = keys
        self._options = options
        self._clock = clock
        self._host = host or Host.of(client)
        self._pause_s = partial(pause_s, first_s=options.backoff, limit_s=options.backoff_max)
        self._timer = _RefreshTimer()
        self._held = HeldPartitions(client, keys, self._timer.note_change)
        self._membership = GroupMembership(
            self._held, keys, self._host, options.ttl, clock, self._pause_s, halves=options.retry == "split"
        )
        self._letters = DeadLetters(client, self._held, keys, self._host, clock, REFRESH_S)
        self.unconfirmed = UnconfirmedCommits(self._held, keys, self.wakeup)
        self._absence = Absence(keys, clock)
        self._balancer = Balancer()
        self._errors = 0  # raised by next_batch since the last commit
        self._has_moved = False
        self._was_slow = False  # since the last refresh
        self._notices: IdleNotices | None = None
        self._outstanding: Delivery | None = None
        self._hurried: set[int] = set()  # the partitions that do not linger, because of the read-ahead's budget

    @property
    def consumer(self) -> str:
        """The name under which the group's keys know this member; see `blame.Host`."""
        return self._host.consumer

    @property
    def keys(self) -> Keys:
        return self._keys

    @property
    def _backend(self) -> StreamBackend:
        return self._client.stream_backend

    @property
    def has_adapter(self) -> bool:
        """Whether the keys or the streams are outside a cluster."""
        systems = getattr(self._client, "systems", None)
        return not self._backend.appends_in_transactions or (systems is not None and systems.store.spec is None)

    @property
    def is_replay(self) -> bool:
        """Whether this member reads a group's replay stream."""
        return self._keys.owner is not None

    def open(self) -> Steps[None]:
        """Create or repartition the group, without joining it."""
        if self._held.state is None:
            yield from self._backend.look_for_jump(self._keys.stream, CALL_S)
            state = yield from admin.open_group(self._backend, self._keys, self._options.partitions)
            self._held.adopt(state)

    def seek(self, target: admin.SeekTarget) -> Steps[int]:
        """Move the group. This member then follows it, even to a new stream. May run beside the other recipes."""
        offset = yield from admin.seek(self._backend, self._keys, target, self._options.partitions)
        self._has_moved = True
        self.wakeup.set()
        return offset

    # -- handing out batches ------------------------------------------------------------------------------------------
    def next_batch(self, timeout: float, stop: Callable[[], bool]) -> Steps[Delivery | None]:
        """Wait for a batch, also through outages. Return None once `stop()` is true and `wakeup` has been set.

        Raises:
            Timeout: No batch has arrived within `timeout` seconds.
            Compacted: The requested changes or records are no longer kept.
        """
        self._absence.end()
        if self._notices is not None and timeout > ABSENT_S:  # a rest goes on from an earlier call
            self.rests += 1
        try:
            return (yield from self._wait_for_batch(timeout, stop))
        finally:
            self._absence.begin()

    def _wait_for_batch(self, timeout: float, stop: Callable[[], bool]) -> Steps[Delivery | None]:
        deadline = self._clock() + timeout
        may_rest = timeout >= REFRESH_S  # a shorter call could end before the notice of an earlier append arrives
        while not stop():
            try:
                is_resting = False
                if may_rest and self._notices is not None:
                    is_resting = yield from self._sleep(self._notices, deadline, stop)
                if not is_resting:
                    delivery = yield from self._turn(deadline)
                    if delivery is not None:
                        return delivery
                    if may_rest and self._timer.is_quiet and self._clock() >= self._timer.due_at:
                        yield from self._begin_rest()
            except Error as error:
                self._timer.is_quiet = False
                if not (is_outage(error) or isinstance(error, Unknown | LeaseExpired)):
                    yield from self._pause_before(error, deadline)
                    raise
                if self._clock() >= deadline:
                    raise Timeout(f"no batch of {self._keys} arrived within {timeout:g} s: {error}") from error
                yield Sleep(POLL_S)
            else:
                if self._clock() >= deadline and not (self._options.linger and self._candidates(deadline)):
                    raise Timeout(f"no batch of {self._keys} arrived within {timeout:g} s; the group is still open")
        return None

    def is_outstanding(self, delivery: Delivery) -> bool:
        """Return whether this is the latest batch, and the member still holds its partition."""
        return delivery is self._outstanding and not self._has_moved and self._held.may_commit(delivery.partition)

    def _pause_before(self, error: Error, deadline: float) -> Steps[None]:
        """Slow down a consumer that logs each error and asks again at once."""
        self._errors += 1
        if not isinstance(error, Closed):
            yield Sleep(max(0, min(backoff_s(self._errors), ERROR_PAUSE_S_MAX, deadline - self._clock())))

    def _turn(self, deadline: float) -> Steps[Delivery | None]:
        """Settle the previous batch, bring the lease and the partitions up to date, and try for the next batch."""
        self._end_rest()
        if self._has_moved:
            self._has_moved = False
            self._held.reset()
        yield from self._settle()
        yield from self.unconfirmed.stop_doubted()
        yield from self.open()
        if self._membership.lease is None or not self._membership.lease.alive:
            yield from self._membership.renew_lease(self._adopt)
            self._membership.lease.on_lost(self.wakeup.set)
            yield from self._membership.join()
        while self._clock() >= self._timer.due_at:
            if (yield from self._refresh()):
                break
        if self._clock() >= self._letters.due_at:
            yield from self._letters.deliver(self._options.dead_letters)
        return (yield from self._next_delivery(deadline))

    def _next_delivery(self, deadline: float) -> Steps[Delivery | None]:
        """Fetch records if needed, and hand out a batch. Records without attempts left become dead letters."""
        self._check_budget()
        ready = self._ready(deadline)
        # Retries must not starve the others, and a batch that has lingered takes what has arrived meanwhile.
        if ready is None or ready.position.tries or ready.position.setbacks or self._needs_records(ready):
            yield from self._fetch(deadline)
        while self._membership.lease.alive:
            partition = self._ready(deadline)
            if partition is None:
                break
            if self._held.is_from_before_restore(partition):
                self._held.forget_all()
                break
            if self._options.dead_letters is None or not partition.is_exhausted(self._options.attempts):
                return (yield from self._hand_out(partition))
            yield from self._letters.give_up(partition, self._options.dead_letters)
        return None

    def _ready(self, deadline: float) -> Partition | None:
        """Return the partition that has waited longest for its turn, among those that have a batch."""
        return min(self._candidates(deadline), key=lambda held: held.turn, default=None)

    def _candidates(self, deadline: float) -> list[Partition]:
        """Return the held partitions that have buffered records, and neither pause after a failure nor linger."""
        now = self._clock()
        return [held for held in self._held.partitions.values() if self._due_at(held, deadline) <= now]

    def _ready_at(self, deadline: float) -> float:
        """Return when the first partition has a batch without a further fetch, or infinity."""
        return min((self._due_at(held, deadline) for held in self._held.partitions.values()), default=math.inf)

    def _due_at(self, partition: Partition, deadline: float) -> float:
        if not self._lingers(partition):
            deadline = -math.inf
        elif self.lingers_past_timeouts:
            deadline = math.inf
        return partition.ready_at(self._options.batch_size, deadline)

    def _needs_records(self, partition: Partition) -> bool:
        """Whether a partition has no records, or with `linger` no full batch. A stopped one fetches none."""
        if partition.position.is_stopped:
            return False
        if self._lingers(partition):
            return len(partition.pending) < self._options.batch_size
        return partition.lacks_records(self._options.batch_size)

    def _lingers(self, partition: Partition) -> bool:
        return self._options.linger > 0 and partition.number not in self._hurried

    def _check_budget(self) -> None:
        """While the fetched records are beyond the budget, let only the fullest and the nearly empty ones linger."""
        self._hurried = set()
        budget = self._options.linger_bytes
        if budget is not None and self._options.linger and self._held.partitions:
            sizes = {number: held.pending_bytes() for number, held in self._held.partitions.items()}
            if sum(sizes.values()) > max(budget, READ_AHEAD_BATCHES * max(sizes.values())):
                little = budget / (READ_AHEAD_BATCHES * len(sizes))
                self._hurried = {number for number, size in sizes.items() if size > little}
                self._hurried.discard(max(sizes, key=sizes.__getitem__))

    def _hand_out(self, partition: Partition) -> Steps[Delivery | None]:
        """Make a partition's next records the outstanding batch. Return None if the partition turns out to be lost."""
        records = partition.next_records(self._options.batch_size)
        partition.stop_filling(len(records))
        partition.turn = self._held.next_turn()
        yield from self._held.note_fetches(held for held in self._held.partitions.values() if held.pending)
        trying = partition.trying(self._options.batch_size, self._options.attempts)
        if trying is not None:
            yield from self._held.store({partition: trying})
        if not self._held.holds(partition):
            return None
        attempt = 1
        if trying is not None:
            attempt = trying.attempts + (not trying.running)  # a half is not counted in the position
        target = partition.committed(len(records))
        notice = SlowBatch(partition.number, partition.holder, partition.stored)
        now = self._clock()
        refusals = self._backend.refusals
        self._outstanding = Delivery(
            self, partition.position, partition, records, attempt, target, now, now + SLOW_S, notice, refusals
        )
        return self._outstanding

    def _fetch(self, deadline: float) -> Steps[None]:
        """Fetch a page for each partition that needs records. Those at neighbouring offsets share a page."""
        wait = max(0, min(deadline, self._timer.due_at, self._ready_at(deadline)) - self._clock())
        unserved = sorted(filter(self._needs_records, self._held.partitions.values()), key=lambda held: held.cursor)
        if not unserved:
            yield Sleep(wait)
        elif unserved[0].cursor != unserved[-1].cursor:
            wait = 0
        assert self._held.state is not None
        yield from restores.check(self._backend, self._held.state, unserved, call_seconds(deadline))
        while unserved:
            first = unserved[0]
            settings = self._held.settings
            try:
                page = yield from self._backend.fetch(
                    self._keys.stream, first.cursor, settings.stream_id, wait, call_seconds(deadline)
                )
            except Compacted as error:
                yield from self._report_gap(first, error)
                return
            self._timer.is_quiet &= not page.records
            records = split(page.records, settings)
            newest_ms = restores.newest_ms(self._backend, page)
            fill_at = self._clock() + self._options.linger
            for held in unserved:
                held.accept(page, records[held.number], newest_ms, fill_at)
            unserved = [held for held in unserved if held.cursor > page.start + len(page.records)]

    def _report_gap(self, partition: Partition, error: Compacted) -> Steps[None]:
        """Raise Compacted, unless a seek or the commits of the other members show that nothing is missing."""
        offset = partition.cursor
        if self._backend.has_jumped(partition.history_id):
            self._held.forget_all()
            return
        if (yield from self._backend.info(self._keys.stream, CALL_S)).id != self._held.settings.stream_id:
            raise error
        yield from self._refresh()
        if self._held.partitions.get(partition.number) is partition and partition.cursor == offset:
            if offset < error.first:
                advice = "To go on without the missing records, call group.skip_lost()"
            else:
                advice = "The stream has lost its newest records; choose the offset to go on from with group.seek()"
            raise Compacted(
                text=f"{self._keys} needs offset {offset}, but the stream begins at {error.first} and "
                f"ends before {error.end}. {advice}",
                first=error.first,
                end=error.end,
            ) from None

    # -- resting ------------------------------------------------------------------------------------------------------
    def _begin_rest(self) -> Steps[None]:
        """Ask for a notice of each event that needs this member, unless there has been one since the last refresh."""
        assert self._held.state is not None
        self._timer.is_quiet = False
        revision = yield from current_revision()
        if (yield from admin.read_state(self._keys)).values != self._held.state.values:
            return
        yield from self._letters.deliver(self._options.dead_letters)
        # Room for letters is not announced.
        if self._letters.has_parked or self._has_moved or not self._membership.lease.alive:
            return
        prefixes = [self._keys.prefix]
        if self._options.dead_letters is not None:
            prefixes.append(letters.prefix_of(self._options.dead_letters))
        notices = IdleNotices(self.wakeup)
        stream_id = self._held.settings.stream_id
        for cursor in {held.cursor for held in self._held.partitions.values() if self._needs_records(held)}:
            if not self._backend.notify_of_record(self._keys.stream, cursor, stream_id, notices):
                return
        notices.watch(self._client.kv.backend, prefixes, revision)
        self._notices = notices
        self.rests += 1

    def _sleep(self, notices: IdleNotices, deadline: float, stop: Callable[[], bool]) -> Steps[bool]:
        """Go on with a rest, which may span calls. Return False if it is over, and True at the deadline or a stop."""
        ready_at = self._ready_at(deadline)
        while True:
            self.wakeup.clear()
            now = self._clock()
            if notices.keys_have_changed or self._has_moved or self.unconfirmed.late:
                return False
            if not self._membership.lease.alive or now >= ready_at:
                return False
            if notices.has_record:  # the keys are as they were, so the record need not wait for a refresh
                self._timer.due_at = now + REFRESH_S
                self._letters.postpone(now)
                return False
            if now >= deadline or stop():
                return True
            yield Sleep(min(deadline, ready_at) - now, self.wakeup)

    def _end_rest(self) -> None:
        notices, self._notices = self._notices, None
        if notices is not None:
            notices.close()

    # -- slow batches -------------------------------------------------------------------------------------------------
    @property
    def _has_batch(self) -> bool:
        return self._outstanding is not None

    def report_if_slow(self) -> Steps[float]:
        """Tell the group if the outstanding batch is slow, or the program stays away. May run beside other recipes.

        Returns:
            The seconds until the next look.
        """
        lease = self._membership.lease
        if lease is not None:
            yield from self._absence.report_if_due(lease, has_batch=self._has_batch)
        delivery = self._outstanding
        if lease is None or not lease.alive or (delivery is None and self._absence.is_reported):
            self.rests += 1
            return 0
        if delivery is None:
            return SLOW_S
        remaining = delivery.slow_at - self._clock()
        if remaining > 0:
            return min(remaining, SLOW_S)
        self._was_slow = True
        key = self._keys.slow(lease.id)
        notice = encode(delivery.notice)
        with suppress(Error):  # the next look tries again
            yield lambda kv, seconds: kv.put(key, notice, lease=lease, timeout=seconds)
            delivery.slow_at = math.inf
        return SLOW_S

    # -- following the group -------------------------------------------------------------------------------------------
    def _refresh(self) -> Steps[bool]:
        """Read the group's keys, and act on them. Return False if they should be read again at once."""
        state = yield from admin.read_state(self._keys)
        if not state.belongs_to(self._held.settings.stream_id):
            self._held.forget_all()
            yield from self._backend.look_for_jump(self._keys.stream, CALL_S)
            if not self._backend.has_jumped(self._held.history_id):
                raise (yield from self._deletion_error())
            self._held.reset()  # a rollback has lost the group's creation
            yield from self.open()
            return False
        is_unchanged = self._held.state is not None and state.values == self._held.state.values
        self._adopt(state)
        me = self._membership.lease.id
        if me not in state.members:
            yield from self._membership.join()
            return False
        yield from self._absence.withdraw(state, me)
        partitions = self._held.partitions
        for held in partitions.values():
            held.skip_to(state.offsets[held.number], state.witness)
        if not self._was_slow and not (yield from self._membership.relieve_slow_members(state)):
            return False
        by_age = sorted(state.members.items(), key=lambda item: item[1].joined_ms)
        requests = {member_id: member.requests for member_id, member in by_age}
        plan = self._balancer.plan(me, requests, state.holders, self._clock())
        forgotten = [number for number, holder in enumerate(state.holders) if holder == me and number not in partitions]
        if not (yield from self._membership.take(state, forgotten + plan.take)):
            return False
        yield from self._held.release([partitions[number] for number in plan.give_up])
        yield from self._held.store(
            {held: held.current() for held in partitions.values() if held.current().offset > held.position.offset}
        )
        if plan.ask:
            yield from self._membership.announce(replace(state.members[me], requests=requests[me] + 1))
        if forgotten:  # this member's notice of a slow batch may have counted until it took them again
            return False
        # For free partitions, see `balance.GRACE_S`.
        self._timer.is_quiet = is_unchanged and not self._was_slow and None not in state.holders
        self._was_slow = False
        self._timer.due_at = self._clock() + REFRESH_S
        return True

    def _adopt(self, state: GroupState) -> None:
        """Forget the partitions whose keys differ from what this member has written, and follow the deploy."""
        self._held.adopt(state)
        if self.deploy.id and not self.is_replay:
            warnings = state.doubt_warnings(self.deploy.id)
            if state.has_single_records(self.deploy.id):
                self._use_single_records()
                warnings.append(f"{self._keys} {SINGLE_RECORDS}")
            self.on_warnings(warnings)
            self.deploy.names_records |= state.values.get(self._keys.through) == encode(self.deploy.id)
            self.deploy.follows_naming = self._keys.through in state.values

    def _deletion_error(self) -> Steps[Error]:
        """Return the error for a group that is gone: Compacted if its stream was deleted, and else Conflict."""
        stream = yield from self._backend.info(self._keys.stream, CALL_S)
        if stream.id != self._held.settings.stream_id:
            return compacted(stream.name, None, stream.first, stream.end, deleted=True)
        return Conflict(f"{self._keys} was deleted; open it again with stream.group() to read from the start")

    def leave(self, error: BaseException | None) -> Steps[None]:
        """Give up all partitions. `error` ended the consumer's work; it may count against the outstanding batch.

        If the cluster cannot be reached, the partitions become free when the lease expires.
        """
        lease = self._membership.detach_lease()
        self._end_rest()
        try:
            with suppress(Error):
                delivery = self._outstanding
                if delivery is not None:
                    delivery.error = delivery.error or error
                    has_failed = delivery.error is not None and cause_of(delivery.error) is not Cause.INTERRUPT
                    if has_failed:
                        with suppress(LimitReached):
                            yield from self._settle()
                if lease is not None:
                    yield from self._membership.release_all(lease, self._adopt)
                if self._letters.has_parked:
                    yield from self._letters.deliver(self._options.dead_letters)
        finally:
            self._outstanding = None
            self._held.reset()
        if lease is not None:
            with suppress(Error):
                yield lambda kv, seconds: lease.revoke(timeout=min(seconds, lease.ttl))

    # -- the outcome of a batch ---------------------------------------------------------------------------------------
    def begin(self, delivery: Delivery, position: Position | None = None) -> Commit:
        """Start a transaction that stores `position`. By default it commits the batch.

        Raises:
            InvalidInput: The batch is committed already, or was given up for the next one or by closing the group.
            LeaseExpired: The member has lost the batch's partition.
        """
        self._check_outstanding(delivery)
        delivery.is_excused = False
        position = position or delivery.target
        transaction = self._held.fenced([delivery.partition])
        receipt = self._held.put_position(transaction, delivery.partition, position).receipt
        return Commit(transaction, receipt, position, delivery.partition.stored)

    def begin_through(self, delivery: Delivery, offset: int) -> Commit:
        """Like `begin`, for the records up to the uncommitted one at `offset`."""
        self._check_outstanding(delivery)
        count = bisect_right(delivery.records, offset, key=attrgetter("offset"))
        return self.begin(delivery, delivery.partition.committed(count))._replace(through=offset)

    def note_naming(self) -> Steps[None]:
        """Tell the deploy's other and later members that its function commits with `through`."""
        if not self.deploy.names_records:
            transaction = self._held.fenced(())
            transaction.put((self._keys.owner or self._keys).through, encode(self.deploy.id))
            with suppress(LimitReached):  # a full store must still take commits
                yield lambda kv, seconds: transaction.commit(seconds)
            self.deploy.names_records = True

    def begin_void(self, delivery: Delivery) -> Any:
        """Start a transaction that never applies. No position is empty."""
        transaction = self._client.kv.transaction()
        transaction.compare(self._keys.position(delivery.partition.number), b"")
        return transaction

    def split(self, delivery: Delivery) -> None:
        """Hand out single records from now on, because the consumer treats a commit as that of one record."""
        delivery.is_split = True
        if self._options.batch_size > 1:
            self._use_single_records()
            LOGGER.warning(
                "%s: the consumer commits inside its loop over a batch, so this member now gives it one record at a "
                "time. Put the loop inside one batch.transaction(), pass through=record, or set batch_size=1",
                self._keys,
            )

    def _use_single_records(self) -> None:
        self._options = self._options._replace(batch_size=1)

    def _check_outstanding(self, delivery: Delivery) -> None:
        """Raise InvalidInput if a batch is committed or given up, and LeaseExpired if its partition is lost."""
        if delivery.committed and not delivery.is_shared:
            raise InvalidInput(
                f"this batch is already committed, with all its records from offset {delivery.records[0].offset} to "
                f"{delivery.records[-1].offset}; put all of its writes into one batch.transaction(), or set "
                "batch_size=1. To get records again, use group.seek()"
            )
        if delivery is not self._outstanding and not delivery.lost and not delivery.is_shared:
            raise InvalidInput(
                "this batch was given up when the next one was requested or the group was closed, and its records come "
                "again. Commit each batch before that. For larger batches, set linger; for parallel work, open the "
                "group in each thread or task"
            )
        if not self._held.may_commit(delivery.partition):
            raise self._lost(delivery)

    def finish(self, delivery: Delivery, commit: Commit, timeout: float) -> Steps[None]:
        """Commit a batch or its first records with `send`, and move on."""
        yield from self.send(delivery, commit, timeout)
        self._errors = 0
        self._absence.begin()
        partition = delivery.partition
        count = commit.position.done - partition.position.done
        partition.move_to(commit.position, encode(commit.position))
        if commit.through is not None and commit.through < delivery.records[-1].offset:
            self._keep_rest(delivery, count)
            return
        delivery.committed = True
        if self._outstanding is delivery:
            self._outstanding = None

    def _keep_rest(self, delivery: Delivery, count: int) -> None:
        """Let a batch stand for the records that follow its first `count`, which are committed."""
        partition = delivery.partition
        partition.fill_at = -math.inf
        delivery.records = delivery.records[count:]
        delivery.start = partition.position
        delivery.target = partition.committed(len(delivery.records))
        delivery.notice = SlowBatch(partition.number, partition.holder, partition.stored)
        delivery.slow_at = delivery.began_at + SLOW_S
        delivery.is_rest = True
        delivery.error = None

    def send(self, delivery: Delivery, commit: Commit, timeout: float) -> Steps[None]:
        """Send a transaction from `begin`, unless the consumer has done so.

        The errors of `Transaction.commit` are passed on.

        Raises:
            LeaseExpired: The member has lost the partition.
            Conflict: A comparison that the consumer has added does not hold.
        """
        if len(commit.transaction.otherwise):
            raise InvalidInput(
                "the transaction of a batch has no `otherwise`, which a member that lost its partition could still "
                "apply; catch Conflict instead"
            )
        if commit.receipt.done:
            applied = commit.is_applied
        else:
            self._check_outstanding(delivery)
            try:
                applied = bool((yield lambda kv, seconds: commit.transaction.commit(timeout)))
            except Error as error:
                delivery.met_outage |= cause_of(error) is Cause.CLUSTER
                raise
        if not applied:
            yield from self._explain_refusal(delivery, commit)

    def _explain_refusal(self, delivery: Delivery, commit: Commit) -> Steps[None]:
        """Raise the reason why a commit was not applied. Return if an earlier one, of unknown outcome, was."""
        partition = delivery.partition
        if delivery.is_rest and commit.compared != partition.stored:
            raise InvalidInput(
                "another call has committed records of this batch while this transaction was open, so it has written "
                "nothing. Let the transactions of a batch follow each other, in the order of their records"
            )
        state = yield from admin.read_state(self._keys)
        stored = state.values.get(self._keys.position(partition.number))
        if stored == encode(commit.position) and stored != partition.stored:
            return
        if self._held.may_commit(partition) and state.matches(self._held.fence([partition])):
            raise Conflict(
                "a comparison in the batch's transaction does not hold, so nothing was changed and the batch is not "
                "committed; try another transaction, or batch.commit()"
            )
        self._held.forget([partition])
        raise self._lost(delivery)

    def divide(self, delivery: Delivery) -> Steps[None]:
        """Doubt a batch if it is committed, and else fence its commit. Give the group single records. Safe to repeat.

        Raises:
            LeaseExpired: The member has lost the partition.
        """
        notes = {}
        if self._options.batch_size > 1:
            notes[(self._keys.owner or self._keys).single] = encode(self.deploy.id)
        if not (yield from self.unconfirmed.divide(delivery, notes)):
            raise self._lost(delivery)
        if delivery.committed:
            self._outstanding = None
        if notes:
            self._use_single_records()
            self._timer.make_due()
            LOGGER.warning("%s %s", self._keys, SINGLE_RECORDS)

    def _lost(self, delivery: Delivery) -> LeaseExpired:
        """Mark a batch as lost with its partition, and return the error for the consumer."""
        if not delivery.lost:
            self._membership.lengthen_lease(delivery)
        delivery.lost = True
        return LeaseExpired(
            f"this member has lost partition {delivery.partition.number} of {self._keys}: its lease ran out, or the "
            "group was moved, deleted or restored. This commit changed nothing; go on with the next batch. If the "
            "program holds up the lease, with a long call into C or a blocked event loop, give the group a longer ttl"
        )

    def _settle(self) -> Steps[None]:
        """Store the failure or the setback of a batch that was not committed. This also fences a delayed commit."""
        delivery = self._outstanding
        if delivery is None or not self._held.holds(delivery.partition):
            self._outstanding = None
            return
        partition = delivery.partition
        if delivery.is_split or (delivery.is_rest and (delivery.error is None or delivery.is_excused)):
            self._outstanding = None
            return
        cause = cause_of(delivery.error, has_adapter=self.has_adapter)
        reason = reason_of(delivery.error)
        if delivery.is_put_off:
            cause, reason = Cause.CLUSTER, NOTHING_COMMITTED
            if partition.position.setbacks + 1 >= self._options.attempts:
                cause = Cause.UNSUPPORTED  # shows the partition as blocked
        elif delivery.error is None and self._backend.refusals != delivery.refusals:
            if not self._backend.unsupported:
                cause, reason = Cause.CLUSTER, "an append was refused, and the batch was not committed"
            elif self.has_adapter:
                cause, reason = Cause.UNSUPPORTED, reason_of(NotSupported(self._backend.unsupported))
        if cause in (Cause.HANDLER, Cause.TIMEOUT) and not (yield from self._cluster_answers()):
            cause = Cause.CLUSTER
        self._outstanding = None
        if cause is Cause.HANDLER and delivery.error is None:
            notify_once(NOT_COMMITTED, group=self._keys)
        if cause is Cause.HANDLER:
            delivery.error = None  # its traceback leads back to the batch, and that cycle would keep the records
        counts = cause is Cause.HANDLER or (cause is Cause.TIMEOUT and partition.position.timed_out)
        outcome = "failed" if counts else "will come again, and has used no attempt"
        LOGGER.warning("%s: the batch at offset %d %s: %r", self._keys, delivery.records[0].offset, outcome, reason)
        if counts:
            position = partition.failed(len(delivery.records), reason, self._options.attempts)
        else:
            unsupported = reason if cause is Cause.UNSUPPORTED else ""
            position = partition.set_back(timed_out=cause is Cause.TIMEOUT, unsupported=unsupported)
        position = replace(position, retry_ms=self._host.time_ms() + round(1000 * self._pause_s(position)))
        try:
            if not (yield from self._held.store({partition: position})):
                self._membership.lengthen_lease(delivery)
        except LimitReached:
            self._held.forget([partition])
            raise
        if self._options.dead_letters is None or not partition.is_exhausted(self._options.attempts):
            partition.retry_at = self._clock() + self._pause_s(position)

    def _cluster_answers(self) -> Steps[bool]:
        """Whether the keys and the streams, which may be in different systems, answer at once."""
        try:
            yield lambda kv, seconds: kv.get(self._keys.settings, timeout=PROBE_S)
            yield from self._backend.info(self._keys.stream, PROBE_S)
        except Error as error:
            if not is_outage(error):
                raise
            return False
        return True
