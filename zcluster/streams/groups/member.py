"""One member of a group, as recipes (`coordination.steps`) that threads and event loops share.

    join --> refresh --> fetch --> hand out a batch --> commit, or count a failure --> ... --> leave
                ^  twice a second, between batches: balance, notice a seek, move past other partitions' records
                '- once neither the keys nor the stream have changed for a whole round: sleep until one does (`rest`)

A busy group is polled, because a watch would wake every member for every commit.

A member has at most one batch outstanding. In the background it only keeps its lease alive and reports a slow batch,
so that its other partitions need not wait.

A write is *fenced*: its transaction compares the stored positions of its partitions, so it fails once another member
has taken one of them. To *forget* a partition is to drop it from memory, whatever the store says about its holder.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from zcluster.base.wire import TTL_MS_MAX
from zcluster.client.kv.pipeline import PipelineResult
from zcluster.client.log import LOGGER
from zcluster.coordination.claims import holder_name
from zcluster.coordination.steps import CALL_S, POLL_S, Sleep, Steps, call_seconds, current_revision, is_outage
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
from zcluster.platform.clock import monotonic
from zcluster.streams.backend import StreamBackend
from zcluster.streams.groups import admin, letters, origins, restores
from zcluster.streams.groups.balance import Balancer
from zcluster.streams.groups.blame import Cause, Host, cause_of, reason_of
from zcluster.streams.groups.layout import (
    Doubt,
    GroupState,
    Holder,
    Keys,
    Position,
    Presence,
    Settings,
    SlowBatch,
    encode,
    split,
)
from zcluster.streams.groups.partition import UNKNOWN, Partition, backoff_s, pause_s
from zcluster.streams.groups.rest import Bell, Rest, ThreadBell
from zcluster.streams.groups.warnings import (
    LATE_TRANSACTION,
    MEMBER_LOST,
    SINGLE_RECORDS,
    describe_doubt,
    list_warnings,
)
from zcluster.streams.handle import StreamClient
from zcluster.streams.records import NewRecords, Record, compacted
from zcluster.text.escaping import escape

REFRESH_S: Final = 0.5
SLOW_S: Final = 1.0
"""Above REFRESH_S, so that a member learns after a slow batch which partitions it has left."""
PARTITIONS_AT_ONCE: Final = 16
"""Partitions in one transaction, on any backend. The lowest limit is etcd's 128 operations."""
PROBE_S: Final = 1.0
"""A cluster that takes longer to answer after a failed batch counts as the cause of the failure."""
ERROR_PAUSE_S_MAX: Final = 1.0
LETTERS_S: Final = 5.0
"""The interval at which a member looks for dead letters that another one has parked."""
TTL_GROWTH_MAX: Final = 8


class Options(NamedTuple):
    """The arguments of `Stream.group`."""

    partitions: int | None
    attempts: int
    dead_letters: str | None
    batch_size: int
    ttl: float
    backoff: float | None = None
    backoff_max: float | None = None


@dataclass(eq=False)
class Delivery:
    """A batch that was handed out.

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


class Commit(NamedTuple):
    """A transaction that commits a batch. `receipt` is the result of the operation that stores `position`."""

    transaction: Any
    receipt: PipelineResult[int]
    position: Position


class Member:
    """A member of a group, which holds some partitions and hands out their records in batches.

    Not thread-safe: the group's handle runs one recipe at a time.

    Attributes:
        bell: Ends the member's sleep. It must suit the driver of the recipes; the default is for threads.
        rests: Counts the rests that have begun. There is no outstanding batch at the start of one.
        deploy_id: Names the deploy that has started this member, or is empty.
        on_warnings: Is called with the deploy's warnings whenever the member has read the group's keys.
    """

    def __init__(
        self,
        client: StreamClient,
        keys: Keys,
        options: Options,
        clock: Callable[[], float] = monotonic,
        host: Host | None = None,
        bell: Bell | None = None,
    ) -> None:
        self.bell = bell or ThreadBell()
        self.rests = 0
        self.deploy_id = ""
        self.on_warnings: Callable[[list[str]], None] = lambda warnings: None
        self._client = client
        self._keys = keys
        self._options = options
        self._clock = clock
        self._host = host or Host.of(client)
        self._ttl = options.ttl
        self._state: GroupState | None = None  # as last read; None until the group is opened
        self._lease: Any = None
        self._balancer = Balancer()
        self._held: dict[int, Partition] = {}
        self._last_turn = 0
        self._errors = 0  # raised by next_batch since the last commit
        self._has_parked = False
        self._letters_at = -math.inf
        self._serial = 0
        self._has_moved = False
        self._was_slow = False  # since the last refresh
        self._refresh_at = -math.inf
        self._is_quiet = False  # the last refresh has found no change, and no record has arrived since
        self._rest: Rest | None = None
        self._outstanding: Delivery | None = None
        self._late: deque[Delivery] = deque()  # see `report_late_transaction`

    @property
    def consumer(self) -> str:
        """The name under which the group's keys know this member; see `blame.Host`."""
        return self._host.consumer

    @property
    def _backend(self) -> StreamBackend:
        return self._client.stream_backend

    @property
    def _settings(self) -> Settings:
        assert self._state is not None
        return self._state.settings

    @property
    def has_adapter(self) -> bool:
        """Whether the keys or the streams are outside a cluster."""
        systems = getattr(self._client, "systems", None)
        return not self._backend.appends_in_transactions or (systems is not None and systems.store.spec is None)

    @property
    def is_replay(self) -> bool:
        """Whether this member reads a group's replay stream."""
        return self._keys.owner is not None

    def _pause_s(self, position: Position) -> float:
        return pause_s(position, self._options.backoff, self._options.backoff_max)

    def open(self) -> Steps[None]:
        """Create or repartition the group, without joining it."""
        if self._state is None:
            self._state = yield from admin.open_group(self._backend, self._keys, self._options.partitions)

    def seek(self, target: admin.SeekTarget) -> Steps[int]:
        """Move the group. This member then follows it, even to a new stream. May run beside the other recipes."""
        offset = yield from admin.seek(self._backend, self._keys, target, self._options.partitions)
        self._has_moved = True
        self.bell.ring()
        return offset

    # -- handing out batches ------------------------------------------------------------------------------------------
    def next_batch(self, timeout: float, stop: Callable[[], bool]) -> Steps[Delivery | None]:
        """Wait for a batch, also through outages. Return None once `stop()` is true, for which the bell must ring.

        Raises:
            Timeout: No batch has arrived within `timeout` seconds.
            Compacted: The requested changes or records are no longer kept.
        """
        deadline = self._clock() + timeout
        may_rest = timeout >= REFRESH_S  # a shorter call could end before the notice of an earlier append arrives
        while not stop():
            try:
                is_resting = False
                if may_rest and self._rest is not None:
                    is_resting = yield from self._sleep(self._rest, deadline, stop)
                if not is_resting:
                    delivery = yield from self._turn(deadline)
                    if delivery is not None:
                        return delivery
                    if may_rest and self._is_quiet and self._clock() >= self._refresh_at:
                        yield from self._begin_rest()
            except Error as error:
                self._is_quiet = False
                if not (is_outage(error) or isinstance(error, Unknown | LeaseExpired)):
                    yield from self._pause_before(error, deadline)
                    raise
                if self._clock() >= deadline:
                    raise Timeout(f"no batch of {self._keys} arrived within {timeout:g} s: {error}") from error
                yield Sleep(POLL_S)
            else:
                if self._clock() >= deadline:
                    raise Timeout(f"no batch of {self._keys} arrived within {timeout:g} s; the group is still open")
        return None

    def is_outstanding(self, delivery: Delivery) -> bool:
        """Return whether this is the latest batch, and the member still holds its partition."""
        return delivery is self._outstanding and not self._has_moved and self._holds(delivery.partition)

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
            self._forget(self._held.values())
            self._state = None
        yield from self._settle()
        yield from self.open()
        if self._lease is None or not self._lease.alive:
            yield from self._renew_lease()
        while self._clock() >= self._refresh_at:
            if (yield from self._refresh()):
                break
        if self._clock() >= self._letters_at:
            yield from self._deliver_letters()
        return (yield from self._next_delivery(deadline))

    def _next_delivery(self, deadline: float) -> Steps[Delivery | None]:
        """Fetch records if needed, and hand out a batch. Records without attempts left become dead letters."""
        ready = self._ready()
        if ready is None or ready.position.tries or ready.position.setbacks:  # retries must not starve the others
            yield from self._fetch(deadline)
        while self._lease.alive:
            partition = self._ready()
            if partition is None:
                break
            if self._is_from_before_restore(partition):
                self._forget(self._held.values())
                break
            if self._options.dead_letters is None or not partition.is_exhausted(self._options.attempts):
                return (yield from self._hand_out(partition))
            yield from self._dead_letter(partition, self._options.dead_letters)
        return None

    def _ready(self) -> Partition | None:
        """Return the partition that has waited longest for its turn, among those that have a batch."""
        return min(self._candidates(), key=lambda held: held.turn, default=None)

    def _candidates(self) -> list[Partition]:
        """Return the held partitions that have buffered records, and are not in a pause after a failure."""
        now = self._clock()
        return [held for held in self._held.values() if held.pending and held.retry_at <= now]

    def _hand_out(self, partition: Partition) -> Steps[Delivery | None]:
        """Make a partition's next records the outstanding batch. Return None if the partition turns out to be lost."""
        records = partition.next_records(self._options.batch_size)
        partition.turn = self._last_turn = self._last_turn + 1
        yield from self._note_fetches(held for held in self._held.values() if held.pending)
        trying = partition.trying(self._options.batch_size, self._options.attempts)
        if trying is not None:
            yield from self._store({partition: trying})
        if not self._holds(partition):
            return None
        attempt = 1 if trying is None else trying.attempts
        target = partition.committed(len(records))
        notice = SlowBatch(partition.number, partition.holder, partition.stored)
        now = self._clock()
        refusals = self._backend.refusals
        self._outstanding = Delivery(
            self, partition.position, partition, records, attempt, target, now, now + SLOW_S, notice, refusals
        )
        return self._outstanding

    def _fetch(self, deadline: float) -> Steps[None]:
        """Fetch a page for each partition with an empty buffer. Those at neighbouring offsets share a page."""
        retries = [held.retry_at for held in self._held.values() if held.pending]
        wait = max(0, min(deadline, self._refresh_at, *retries) - self._clock())
        unserved = sorted((held for held in self._held.values() if not held.pending), key=lambda held: held.cursor)
        if not unserved:
            yield Sleep(wait)
        elif unserved[0].cursor != unserved[-1].cursor:
            wait = 0
        assert self._state is not None
        yield from restores.check(self._backend, self._state, unserved, call_seconds(deadline))
        while unserved:
            first = unserved[0]
            settings = self._settings
            try:
                page = yield from self._backend.fetch(
                    self._keys.stream, first.cursor, settings.stream_id, wait, call_seconds(deadline)
                )
            except Compacted as error:
                yield from self._report_gap(first, error)
                return
            self._is_quiet &= not page.records
            records = split(page.records, settings)
            newest_ms = restores.newest_ms(self._backend, page)
            for held in unserved:
                held.accept(page, records[held.number], newest_ms)
            unserved = [held for held in unserved if held.cursor > page.start + len(page.records)]

    def _report_gap(self, partition: Partition, error: Compacted) -> Steps[None]:
        """Raise Compacted, unless a seek or the commits of the other members show that nothing is missing."""
        offset = partition.cursor
        if (yield from self._backend.info(self._keys.stream, CALL_S)).id != self._settings.stream_id:
            raise error
        yield from self._refresh()
        if self._held.get(partition.number) is partition and partition.cursor == offset:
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
        assert self._state is not None
        self._is_quiet = False
        revision = yield from current_revision()
        if (yield from admin.read_state(self._keys)).values != self._state.values:
            return
        yield from self._deliver_letters()
        if self._has_parked or self._has_moved or not self._lease.alive:  # room for letters is not announced
            return
        prefixes = [self._keys.prefix]
        if self._options.dead_letters is not None:
            prefixes.append(letters.prefix_of(self._options.dead_letters))
        rest = Rest(self.bell)
        for cursor in {held.cursor for held in self._held.values() if not held.pending}:
            if not self._backend.notify_of_record(self._keys.stream, cursor, self._settings.stream_id, rest):
                return
        rest.watch(self._client.kv.backend, prefixes, revision)
        self._rest = rest
        self.rests += 1

    def _sleep(self, rest: Rest, deadline: float, stop: Callable[[], bool]) -> Steps[bool]:
        """Go on with a rest, which may span calls. Return False if it is over, and True at the deadline or a stop."""
        retry_at = min((held.retry_at for held in self._held.values() if held.pending), default=math.inf)
        while True:
            self.bell.clear()
            now = self._clock()
            if rest.keys_have_changed or self._has_moved or self._late or not self._lease.alive or now >= retry_at:
                return False
            if rest.has_record:  # the keys are as they were, so the record need not wait for a refresh
                self._refresh_at = now + REFRESH_S
                self._letters_at = now + LETTERS_S
                return False
            if now >= deadline or stop():
                return True
            yield Sleep(min(deadline, retry_at) - now, self.bell)

    def _end_rest(self) -> None:
        rest, self._rest = self._rest, None
        if rest is not None:
            rest.close()

    # -- slow batches -------------------------------------------------------------------------------------------------
    def report_if_slow(self) -> Steps[float]:
        """Tell the other members if the outstanding batch is slow. Return the seconds until the next look.

        May run beside the other recipes.
        """
        delivery = self._outstanding
        lease = self._lease
        if delivery is None or lease is None:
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

    def _relieve_slow_members(self, state: GroupState) -> Steps[bool]:
        """Take the partitions that wait behind another member's slow batch. Return False if `state` is outdated."""
        for member_id in state.members.keys() - {self._lease.id}:
            batch = state.slow_batch(member_id)
            if batch is None:
                continue
            held = {number for number, holder in enumerate(state.holders) if holder == member_id}
            waiting = sorted(held - {batch.partition})
            if waiting:
                yield from self._take(state, waiting, batch)
                return False
        return True

    # -- membership ---------------------------------------------------------------------------------------------------
    def _renew_lease(self) -> Steps[None]:
        """Get a new lease, at the start or after the old one has expired. The member then holds no partition."""
        expired = self._lease
        if expired is not None:  # after an outage the cluster still has it
            yield from self._release_all(expired)
            yield lambda kv, seconds: expired.revoke(timeout=seconds)
        self._forget(self._held.values())
        self._host.show_life()
        self._lease = yield lambda kv, seconds: kv.lease(self._ttl, timeout=seconds)
        self._lease.on_lost(self.bell.ring)

    def _lengthen_lease(self, delivery: Delivery) -> None:
        """Raise the ttl after a batch has outlasted the lease. Otherwise one member after another would lose it."""
        seconds = self._clock() - delivery.began_at
        if self._lease is None or self._lease.alive or self._is_from_before_restore(delivery.partition):
            return
        if delivery.met_outage or cause_of(delivery.error) is Cause.CLUSTER:
            return  # the member was cut off, and a longer ttl would only delay the next takeover
        ttl = min(2 * seconds, TTL_GROWTH_MAX * self._ttl, TTL_MS_MAX / 1000)
        if ttl > self._ttl:
            if self._ttl % 1 == 0:  # etcd takes only whole seconds
                ttl = math.ceil(ttl)
            message = "%s: a batch of %.1f s has outlasted this member's lease, so its ttl is now %.1f s"
            LOGGER.warning(message, self._keys, seconds, ttl)
            self._ttl = ttl

    def _refresh(self) -> Steps[bool]:
        """Read the group's keys, and act on them. Return False if they should be read again at once."""
        state = yield from admin.read_state(self._keys)
        if not state.belongs_to(self._settings.stream_id):
            self._forget(self._held.values())
            raise (yield from self._deletion_error())
        is_unchanged = self._state is not None and state.values == self._state.values
        self._adopt(state)
        me = self._lease.id
        if me not in state.members:
            yield from self._announce(Presence(holder_name(None), consumer=self._host.consumer), joining=True)
            return False
        for held in self._held.values():
            held.skip_to(state.offsets[held.number], state.witness)
        if not self._was_slow and not (yield from self._relieve_slow_members(state)):
            return False
        requests = {member_id: member.requests for member_id, member in state.members.items()}
        plan = self._balancer.plan(me, requests, state.holders, self._clock())
        forgotten = [number for number, holder in enumerate(state.holders) if holder == me and number not in self._held]
        if not (yield from self._take(state, forgotten + plan.take)):
            return False
        if (yield from self._doubt_unconfirmed()) or (yield from self._doubt_late()):
            return False
        yield from self._release([self._held[number] for number in plan.give_up])
        yield from self._store(
            {held: held.current() for held in self._held.values() if held.current().offset > held.position.offset}
        )
        if plan.ask:
            yield from self._announce(replace(state.members[me], requests=requests[me] + 1))
        if forgotten:  # this member's notice of a slow batch may have counted until it took them again
            return False
        self._is_quiet = is_unchanged and not self._was_slow and None not in state.holders  # see `balance.GRACE_S`
        self._was_slow = False
        self._refresh_at = self._clock() + REFRESH_S
        return True

    def _adopt(self, state: GroupState) -> None:
        """Forget the partitions whose keys differ from what this member has written, and follow the warnings."""
        self._forget(held for held in self._held.values() if not self._is_intact(held, state))
        self._state = state
        if self.deploy_id:
            if state.has_single_records(self.deploy_id):
                self._use_single_records()
            self.on_warnings(list_warnings(state, self.deploy_id))

    def _deletion_error(self) -> Steps[Error]:
        """Return the error for a group that is gone: Compacted if its stream was deleted, and else Conflict."""
        stream = yield from self._backend.info(self._keys.stream, CALL_S)
        if stream.id != self._settings.stream_id:
            return compacted(stream.name, None, stream.first, stream.end, deleted=True)
        return Conflict(f"{self._keys} was deleted; open it again with stream.group() to read from the start")

    def _announce(self, presence: Presence, *, joining: bool = False) -> Steps[None]:
        """Write the key by which the other members know this one. It ends with the lease."""
        transaction = self._fenced(())
        transaction.put(self._keys.member(self._lease.id), encode(presence), lease=self._lease)
        if joining:
            transaction.put(self._keys.joined, encode(self._lease.id))
        yield lambda kv, seconds: transaction.commit(seconds)

    def _take(self, state: GroupState, numbers: list[int], behind: SlowBatch | None = None) -> Steps[bool]:
        """Become the holder of these partitions. Return False if another member was faster, or `behind` has ended."""
        for start in range(0, len(numbers), PARTITIONS_AT_ONCE):
            self._serial += 1
            holder = Holder(self._lease.id, self._serial, self._host.consumer)
            transaction = self._fenced(())
            if behind is not None:
                for key, value in behind.fence(self._keys).items():
                    transaction.compare(key, value)
            positions = {}
            for number in numbers[start : start + PARTITIONS_AT_ONCE]:
                for key in (self._keys.holder(number), self._keys.position(number)):
                    transaction.compare(key, state.values.get(key))
                transaction.put(self._keys.holder(number), encode(holder), lease=self._lease)
                partition = self._partition(state, number, holder)
                positions[partition] = partition.position
            if not (yield from self._apply(transaction, positions)):
                return False
            self._held.update({partition.number: partition for partition in positions})
        return True

    def _release(self, partitions: list[Partition]) -> Steps[bool]:
        """Give up partitions, storing their positions. Return whether the store has accepted that for all of them."""
        released = yield from self._store({partition: partition.released() for partition in partitions}, release=True)
        for partition in partitions:
            self._held.pop(partition.number, None)
        return released

    def _release_all(self, lease: Any) -> Steps[None]:
        """Release all that the store lists under this member, so that no record is suspected of killing it."""
        for _ in range(2):  # if the lease has ended, another member may take a partition meanwhile
            state = yield from admin.read_state(self._keys)
            if self._state is None or not state.belongs_to(self._settings.stream_id):
                return
            self._adopt(state)
            for number, position in enumerate(state.positions):
                is_mine = state.holders[number] == lease.id or (position.held and self._is_me(position.holder))
                if is_mine and number not in self._held:
                    self._serial += 1
                    holder = Holder(lease.id, self._serial, self._host.consumer)
                    self._held[number] = self._partition(state, number, holder)
                elif self._is_me(position.stalled):
                    yield from self._report_return(state, number)
            if (yield from self._release(list(self._held.values()))):
                return

    def _report_return(self, state: GroupState, number: int) -> Steps[None]:
        """Tell later holders of a partition that this member has survived its stall, and may end without blame."""
        transaction = self._fenced(())
        transaction.put(self._keys.returned(number), encode(state.positions[number].stalled))
        yield lambda kv, seconds: transaction.commit(seconds)

    def _is_me(self, holder: Holder | None) -> bool:
        return holder is not None and holder.consumer == self._host.consumer

    def leave(self, error: BaseException | None) -> Steps[None]:
        """Give up all partitions. `error` ended the consumer's work; it may count against the outstanding batch.

        If the cluster cannot be reached, the partitions become free when the lease expires.
        """
        lease, self._lease = self._lease, None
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
                    yield from self._release_all(lease)
                if self._has_parked:
                    yield from self._deliver_letters()
        finally:
            self._outstanding = self._state = None
            self._forget(self._held.values())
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
        position = position or delivery.target
        transaction = self._fenced([delivery.partition])
        return Commit(transaction, self._put_position(transaction, delivery.partition, position), position)

    def split(self, delivery: Delivery) -> None:
        """Hand out single records from now on, because the consumer treats a commit as that of one record."""
        delivery.is_split = True
        if self._options.batch_size > 1:
            self._use_single_records()
            LOGGER.warning(
                "%s: the consumer commits inside its loop over a batch, so this member now gives it one record at a "
                "time. Put the loop inside one batch.transaction(), or set batch_size=1",
                self._keys,
            )

    def _use_single_records(self) -> None:
        self._options = self._options._replace(batch_size=1)

    def _check_outstanding(self, delivery: Delivery) -> None:
        """Raise InvalidInput if a batch is committed or given up, and LeaseExpired if its partition is lost."""
        if delivery.committed:
            raise InvalidInput(
                f"this batch is already committed, with all its records from offset {delivery.records[0].offset} to "
                f"{delivery.records[-1].offset}; put all of its writes into one batch.transaction(), or set "
                "batch_size=1. To get records again, use group.seek()"
            )
        if delivery is not self._outstanding and not delivery.lost:
            raise InvalidInput(
                "this batch was given up when the next one was requested or the group was closed, and its records come "
                "again. Commit each batch before that; for parallel work, open the group in each thread or task"
            )
        if not self._holds(delivery.partition):
            raise self._lost(delivery)

    def finish(self, delivery: Delivery, commit: Commit, timeout: float) -> Steps[None]:
        """Commit a batch with `send`, and move on."""
        yield from self.send(delivery, commit, timeout)
        delivery.committed = True
        self._errors = 0
        delivery.partition.move_to(delivery.target, encode(delivery.target))
        if self._outstanding is delivery:
            self._outstanding = None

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
            applied = False
            with suppress(Error):
                applied = commit.receipt.result() > 0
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
        state = yield from admin.read_state(self._keys)
        stored = state.values.get(self._keys.position(partition.number))
        if stored == encode(commit.position) and stored != partition.stored:
            return
        if self._holds(partition) and state.matches(self._fence([partition])):
            raise Conflict(
                "a comparison in the batch's transaction does not hold, so nothing was changed and the batch is not "
                "committed; try another transaction, or batch.commit()"
            )
        self._forget([partition])
        raise self._lost(delivery)

    def _lost(self, delivery: Delivery) -> LeaseExpired:
        """Mark a batch as lost with its partition, and return the error for the consumer."""
        if not delivery.lost:
            self._lengthen_lease(delivery)
        delivery.lost = True
        return LeaseExpired(
            f"this member has lost partition {delivery.partition.number} of {self._keys}: its lease ran out, or the "
            "group was moved, deleted or restored. This commit changed nothing; go on with the next batch. If the "
            "program holds up the lease, with a long call into C or a blocked event loop, give the group a longer ttl"
        )

    def _settle(self) -> Steps[None]:
        """Store the failure or the setback of a batch that was not committed. This also fences a delayed commit."""
        delivery = self._outstanding
        if delivery is None or not self._holds(delivery.partition):
            self._outstanding = None
            return
        partition = delivery.partition
        if delivery.is_split:
            self._outstanding = None
            return
        cause = cause_of(delivery.error, has_adapter=self.has_adapter)
        reason = reason_of(delivery.error)
        if delivery.error is None and self._backend.refusals != delivery.refusals:
            if not self._backend.unsupported:
                cause, reason = Cause.CLUSTER, "an append was refused, and the batch was not committed"
            elif self.has_adapter:
                cause, reason = Cause.UNSUPPORTED, reason_of(NotSupported(self._backend.unsupported))
        if cause in (Cause.HANDLER, Cause.TIMEOUT) and not (yield from self._cluster_answers()):
            cause = Cause.CLUSTER
        self._outstanding = None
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
            if not (yield from self._store({partition: position})):
                self._lengthen_lease(delivery)
        except LimitReached:
            self._forget([partition])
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

    # -- unconfirmed commits; see `attempt` ---------------------------------------------------------------------------
    def take_back(self, delivery: Delivery) -> Steps[bool]:
        """Store the position before a batch, and give the whole group single records. Safe to repeat.

        Return whether the batch was certainly committed. A commit that is still under way can no longer apply.

        Raises:
            LeaseExpired: The member has lost the partition.
        """
        partition = delivery.partition
        turn = delivery.target.turn + 1  # makes the position differ from all that a commit has compared
        position = replace(delivery.start, offset=delivery.records[0].offset, turn=turn)
        committed = encode(delivery.target)
        notes = {}
        if self._options.batch_size > 1:
            notes[(self._keys.owner or self._keys).single] = encode(self.deploy_id)
        found = yield from self._swap(partition, [partition.stored, committed], position, notes)
        if found is None:
            raise self._lost(delivery)
        was_committed = delivery.committed or found == committed
        if delivery.committed:
            partition.pending[:0] = delivery.records
        partition.turn = turn
        self._last_turn = max(self._last_turn, turn)
        delivery.committed = False
        delivery.is_split = len(delivery.records) > 1
        self._outstanding = delivery
        if self._options.batch_size > 1:
            self._use_single_records()
            self._refresh_at = -math.inf
            LOGGER.warning("%s %s", self._keys, SINGLE_RECORDS)
        return was_committed

    def confirm(self, delivery: Delivery, reason_to_doubt: str) -> Steps[None]:
        """Store that the function of a committed batch has ended. Safe to repeat."""
        partition = delivery.partition
        if reason_to_doubt:
            doubt = Doubt(self.deploy_id, delivery.records[0].offset, delivery.records[-1].offset, reason_to_doubt)
            yield from self._store_doubt(partition, doubt)
        elif partition.position.unconfirmed is not None:
            yield from self._swap(partition, [partition.stored], replace(partition.position, unconfirmed=None), {})

    def _doubt_unconfirmed(self) -> Steps[bool]:
        """Store a doubt if a partition was taken with an unconfirmed commit. Return whether there was one."""
        for partition in self._held.values():
            offsets = partition.position.unconfirmed
            if offsets is not None:
                yield from self._store_doubt(partition, Doubt(self.deploy_id, *offsets, MEMBER_LOST))
                return True
        return False

    def report_late_transaction(self, delivery: Delivery) -> None:
        """Log a transaction that began after its function had returned, and have a doubt stored. For any thread."""
        LOGGER.warning(
            "%s refuses a transaction for offsets %d to %d of partition %d, because the function has returned. "
            "Let the function wait for its threads and tasks",
            self._keys,
            delivery.records[0].offset,
            delivery.records[-1].offset,
            delivery.partition.number,
        )
        self._late.append(delivery)
        self.bell.ring()

    def _doubt_late(self) -> Steps[bool]:
        """Store the doubt of one late transaction, unless its partition has moved on. Return whether there was one."""
        if not self._late:
            return False
        delivery = self._late[0]
        partition = self._held.get(delivery.partition.number)
        if delivery.committed and partition is not None:
            doubt = Doubt(self.deploy_id, delivery.records[0].offset, delivery.records[-1].offset, LATE_TRANSACTION)
            yield from self._store_doubt(partition, doubt)
        self._late.popleft()
        return True

    def _store_doubt(self, partition: Partition, doubt: Doubt) -> Steps[None]:
        assert self._state is not None
        LOGGER.warning("%s", escape(describe_doubt(self._keys, partition.number, doubt)))
        earlier = self._state.doubts(self.deploy_id).get(partition.number)
        notes = {self._keys.doubt(partition.number): encode(doubt.added_to(earlier))}
        self._refresh_at = -math.inf
        yield from self._swap(partition, [partition.stored], replace(partition.position, unconfirmed=None), notes)

    def _swap(
        self, partition: Partition, expected: list[bytes | None], position: Position, notes: dict[str, bytes]
    ) -> Steps[bytes | None]:
        """Replace a partition's position, and put `notes` with it unless the store is full.

        Unlike `_apply`, it keeps the partition after an error, because a repeat also accepts the new position.

        Args:
            expected: The values that the position may have, in the order in which they could follow each other.

        Returns:
            The value that was replaced, or None if the partition is lost.
        """

        def replace_value(old: bytes | None, puts: dict[str, bytes], kv: Any, seconds: float) -> Any:
            transaction = self._fenced(())
            transaction.compare(self._keys.position(partition.number), old)
            self._put_position(transaction, partition, position)
            for key, value in puts.items():
                transaction.put(key, value)
            return transaction.commit(seconds)

        for old in (*expected, encode(position)):
            if not self._holds(partition):
                break
            try:
                is_replaced = yield partial(replace_value, old, notes)
            except LimitReached:
                is_replaced = yield partial(replace_value, old, {})
            if is_replaced:
                partition.position = position
                partition.stored = encode(position)
                return old
        self._forget([partition])
        return None

    # -- dead letters -------------------------------------------------------------------------------------------------
    def _dead_letter(self, partition: Partition, stream: str) -> Steps[None]:
        """Give up a partition's next record: append it to `stream`, or park it in the store while that has no room."""
        yield from self._note_fetches([partition])
        if not self._holds(partition):
            return
        record = partition.pending[0]
        failed = partition.position
        letter = NewRecords(None if record.key is None else [record.key], [record.value])
        sent = yield from self._send_letter(partition, stream, letter)
        if sent is None:
            transaction = self._giving_up(partition, stream)
            value_bytes_max = self._client.kv.backend.settings.value_bytes_max
            letters.park(transaction, stream, letter, self._host.time_ms(), value_bytes_max, self._origin)
            self._has_parked = True
            self._letters_at = -math.inf
            sent = yield from self._apply(transaction, {partition: partition.committed(1)})
        if sent:
            message = "%s: the record at offset %d %s %r after %d attempts: %r"
            verb = "waits in the store for room in" if self._has_parked else "went to"
            LOGGER.warning(message, self._keys, record.offset, verb, stream, failed.attempts, failed.error)

    def _send_letter(self, partition: Partition, stream: str, letter: NewRecords) -> Steps[bool | None]:
        """Append a letter and commit its record. Return whether that was accepted, or None if it must be parked."""
        if self._has_parked:  # letters keep their order
            return None
        transaction = self._giving_up(partition, stream)
        try:
            try:
                yield from origins.queue_letter(self._backend, transaction, stream, letter, self._origin)
            except NotSupported:  # a crash between the two writes leaves the letter twice, rather than not at all
                yield from self._backend.append(stream, letter, None, CALL_S)
            return (yield from self._apply(transaction, {partition: partition.committed(1)}))
        except Conflict:  # another group has appended a letter meanwhile
            return False
        except LimitReached:
            if not (yield from self._backend.info(self._keys.stream, CALL_S)).until_consumed:
                raise  # the commit would free no space
            return None

    @property
    def _origin(self) -> origins.Origin:
        keys = self._keys.owner or self._keys
        return origins.Origin(keys.stream, keys.group)

    def _giving_up(self, partition: Partition, stream: str) -> Any:
        """Start the transaction that gives a partition's next record up to this stream of dead letters."""
        transaction = self._fenced([partition])
        transaction.put((self._keys.owner or self._keys).letters(stream), b"")
        return transaction

    def _deliver_letters(self) -> Steps[None]:
        """Move parked dead letters to their stream, and set the time of the next try."""
        if self._options.dead_letters is not None:
            is_done = yield from letters.deliver(self._client.kv, self._backend, self._options.dead_letters)
            self._has_parked = not is_done
        interval_s = REFRESH_S if self._has_parked else LETTERS_S
        self._letters_at = self._clock() + interval_s

    # -- fenced writes ------------------------------------------------------------------------------------------------
    def _fence(self, partitions: Iterable[Partition]) -> dict[str, bytes | None]:
        """The values that prove that no other member has taken these partitions, even if the lease has ended."""
        assert self._state is not None
        fence = {self._keys.settings: self._state.values.get(self._keys.settings)}
        for partition in partitions:
            fence[self._keys.position(partition.number)] = partition.stored
        return fence

    def _fenced(self, partitions: Iterable[Partition]) -> Any:
        """Start a transaction that applies only if the group's settings and these partitions are unchanged."""
        transaction = self._client.kv.transaction()
        for key, value in self._fence(partitions).items():
            transaction.compare(key, value)
        return transaction

    def _is_intact(self, partition: Partition, state: GroupState) -> bool:
        """Return whether a partition's keys still have the values that this member has written."""
        fence = self._fence([partition]) | {self._keys.holder(partition.number): partition.holder}
        return state.matches(fence) and not self._is_from_before_restore(partition)

    def _put_position(self, transaction: Any, partition: Partition, position: Position) -> PipelineResult[int]:
        """Add a partition's position to a transaction, and tell the stream's retention how far it has come."""
        keys = self._keys
        receipt: PipelineResult[int] = transaction.put(keys.position(partition.number), encode(position))
        stream_id = self._settings.stream_id
        needed_from = position.offset if position.unconfirmed is None else position.unconfirmed[0]
        self._backend.hold(transaction, keys.stream, stream_id, keys.group, partition.number, needed_from)
        return receipt

    def _note_fetches(self, partitions: Iterable[Partition]) -> Steps[None]:
        """Store in the positions how far these partitions have fetched. No position may move past that before."""
        yield from self._store({held: held.noted() for held in partitions if held.position.fetched < held.cursor})

    def _store(self, positions: dict[Partition, Position], *, release: bool = False) -> Steps[bool]:
        """Store the positions of held partitions, and return whether all were accepted."""
        unnoted = [held for held, position in positions.items() if position.offset > held.position.fetched]
        if unnoted:
            yield from self._note_fetches(unnoted)
        partitions = [partition for partition in positions if self._holds(partition)]
        accepted = len(partitions) == len(positions)
        for start in range(0, len(partitions), PARTITIONS_AT_ONCE):
            some = partitions[start : start + PARTITIONS_AT_ONCE]
            transaction = self._fenced(some)
            if release:
                for partition in some:
                    transaction.delete(self._keys.holder(partition.number))
            accepted &= yield from self._apply(transaction, {partition: positions[partition] for partition in some})
        return accepted

    def _apply(self, transaction: Any, positions: dict[Partition, Position]) -> Steps[bool]:
        """Commit a fenced transaction with these positions. Forget the partitions if their keys may differ now."""
        for partition, position in positions.items():
            self._put_position(transaction, partition, position)
        try:
            succeeded = bool((yield lambda kv, seconds: transaction.commit(seconds)))
        except LimitReached:
            raise
        except BaseException:
            self._forget(positions)
            raise
        if not succeeded:
            self._forget(positions)
            return False
        for partition, position in positions.items():
            partition.move_to(position, encode(position))
        return True

    def _holds(self, partition: Partition) -> bool:
        """Return whether this member still holds this very Partition, as far as its memory goes."""
        return self._held.get(partition.number) is partition and not self._is_from_before_restore(partition)

    def _is_from_before_restore(self, partition: Partition) -> bool:
        """Return whether a partition was taken before the cluster was restored.

        A restored cluster may have the partition's keys unchanged, but other records at the buffered offsets.
        """
        return partition.history_id != self._backend.history_id(self._keys.stream)

    def _forget(self, partitions: Iterable[Partition]) -> None:
        """Drop these partitions from memory. The next refresh takes again those that the store still lists as ours."""
        for partition in list(partitions):
            if self._held.get(partition.number) is partition:
                del self._held[partition.number]
        self._refresh_at = -math.inf
        self._is_quiet = False

    def _partition(self, state: GroupState, number: int, holder: Holder) -> Partition:
        """Make the holder's view of a partition that is free, already its own, or waiting behind a slow batch."""
        stalled, died = self._judge_holders(state, number)
        old = state.positions[number]
        stored = state.values.get(state.keys.position(number))
        # `fetched` describes the last holder only, and members of earlier releases do not store it.
        seen = UNKNOWN
        if old.stalled is None and old.holder is not None and old.holder.consumer:
            seen = old.fetched
        position = replace(old, stalled=stalled)
        partition = Partition(number, holder, position, stored, died=died, seen=seen)
        restores.begin(self._backend, partition, state)
        partition.retry_at = self._clock() + min(
            (position.retry_ms - self._host.time_ms()) / 1000, self._pause_s(position)
        )
        self._last_turn = max(self._last_turn, position.turn)
        return partition

    def _judge_holders(self, state: GroupState, number: int) -> tuple[Holder | None, bool]:
        """Return a partition's earlier holder that is still stalled, and whether one has died with it in hand."""
        position = state.positions[number]
        died = False
        stalled = position.stalled
        if self._is_me(stalled) or state.values.get(self._keys.returned(number)) == encode(stalled):
            stalled = None
        elif stalled is not None and not self._host.is_alive(stalled.consumer):
            stalled = None
            died = True
        if not position.held or state.holders[number] is not None or self._is_me(position.holder):
            return stalled, died
        if position.holder is None or not self._host.is_alive(position.holder.consumer):
            return stalled, True
        message = "%s: the member of partition %d lives but has lost its lease at offset %d; a longer ttl may help"
        LOGGER.warning(message, self._keys, number, position.offset)
        return stalled or position.holder, died
