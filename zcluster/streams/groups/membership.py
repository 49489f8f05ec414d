"""A member's place in its group: its lease, and the taking and releasing of partitions under that lease."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import replace

from zcluster.base.wire import TTL_MS_MAX
from zcluster.client.log import LOGGER
from zcluster.client.steps import Steps
from zcluster.coordination.claims import holder_name
from zcluster.streams.groups import admin, restores
from zcluster.streams.groups.blame import Cause, Host, cause_of
from zcluster.streams.groups.held import PARTITIONS_AT_ONCE, HeldPartitions
from zcluster.streams.groups.layout import GroupState, Holder, Keys, Position, Presence, SlowBatch, encode
from zcluster.streams.groups.partition import UNKNOWN, Partition

if TYPE_CHECKING:
    from zcluster.streams.groups.member import Delivery

TTL_GROWTH_MAX: Final = 8


class GroupMembership:
    """Adds partitions to `held`. `pause_s` returns the pause after a position's failures.

    `halves` is as for a Partition.

    Attributes:
        lease: Its id names the member in the group's keys. None before the member joins, and once it leaves.
    """

    def __init__(
        self,
        held: HeldPartitions,
        keys: Keys,
        host: Host,
        ttl: float,
        clock: Callable[[], float],
        pause_s: Callable[[Position], float],
        *,
        halves: bool,
    ) -> None:
        self.lease: Any = None
        self._held = held
        self._keys = keys
        self._host = host
        self._ttl = ttl
        self._clock = clock
        self._pause_s = pause_s
        self._halves = halves
        self._serial = 0

    def renew_lease(self, adopt: Callable[[GroupState], None]) -> Steps[None]:
        """Get a new lease, at the start or after the old one has expired. The member then holds no partition."""
        expired = self.lease
        if expired is not None:  # after an outage the cluster still has it
            yield from self.release_all(expired, adopt)
            yield lambda kv, seconds: expired.revoke(timeout=seconds)
        self._held.forget_all()
        self._host.show_life()
        self.lease = yield lambda kv, seconds: kv.lease(self._ttl, timeout=seconds)

    def lengthen_lease(self, delivery: Delivery) -> None:
        """Raise the ttl after a batch has outlasted the lease. Otherwise one member after another would lose it."""
        seconds = self._clock() - delivery.began_at
        if self.lease is None or self.lease.alive or self._held.is_from_before_restore(delivery.partition):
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

    def detach_lease(self) -> Any:
        """Stop using the lease, and return it for the caller to revoke."""
        lease = self.lease
        self.lease = None
        return lease

    def join(self) -> Steps[None]:
        presence = Presence(holder_name(None), consumer=self._host.consumer, joined_ms=self._host.time_ms())
        return self.announce(presence, joining=True)

    def announce(self, presence: Presence, *, joining: bool = False) -> Steps[None]:
        """Write the key by which the other members know this one. It ends with the lease."""
        transaction = self._held.fenced(())
        transaction.put(self._keys.member(self.lease.id), encode(presence), lease=self.lease)
        if joining:
            transaction.put(self._keys.joined, encode(self.lease.id))
        yield lambda kv, seconds: transaction.commit(seconds)

    def take(self, state: GroupState, numbers: list[int], behind: SlowBatch | None = None) -> Steps[bool]:
        """Become the holder of these partitions. Return False if another member was faster, or `behind` has ended."""
        for start in range(0, len(numbers), PARTITIONS_AT_ONCE):
            self._serial += 1
            holder = Holder(self.lease.id, self._serial, self._host.consumer)
            transaction = self._held.fenced(())
            if behind is not None:
                for key, value in behind.fence(self._keys).items():
                    transaction.compare(key, value)
            positions = {}
            for number in numbers[start : start + PARTITIONS_AT_ONCE]:
                for key in (self._keys.holder(number), self._keys.position(number)):
                    transaction.compare(key, state.values.get(key))
                transaction.put(self._keys.holder(number), encode(holder), lease=self.lease)
                partition = self._partition(state, number, holder)
                positions[partition] = partition.position
            if not (yield from self._held.apply(transaction, positions)):
                return False
            for partition in positions:
                self._held.add(partition)
        return True

    def relieve_slow_members(self, state: GroupState) -> Steps[bool]:
        """Take the partitions that wait behind another member's slow batch. Return False if `state` is outdated."""
        for member_id, batch in state.slow_batches.items():
            if member_id == self.lease.id:
                continue
            held = {number for number, holder in enumerate(state.holders) if holder == member_id}
            waiting = sorted(held - {batch.partition})
            if waiting:
                yield from self.take(state, waiting, batch)
                return False
        return True

    def release_all(self, lease: Any, adopt: Callable[[GroupState], None]) -> Steps[None]:
        """Release all that the store lists under this member, so that no record is suspected of killing it.

        `adopt` gets each reading of the group's keys, and must pass it to `HeldPartitions.adopt`.
        """
        for _ in range(2):  # if the lease has ended, another member may take a partition meanwhile
            state = yield from admin.read_state(self._keys)
            if self._held.state is None or not state.belongs_to(self._held.settings.stream_id):
                return
            adopt(state)
            for number, position in enumerate(state.positions):
                is_mine = state.holders[number] == lease.id or (position.held and self._is_me(position.holder))
                if is_mine and number not in self._held.partitions:
                    self._serial += 1
                    holder = Holder(lease.id, self._serial, self._host.consumer)
                    self._held.add(self._partition(state, number, holder))
                elif self._is_me(position.stalled):
                    yield from self._report_return(state, number)
            if (yield from self._held.release(list(self._held.partitions.values()))):
                return

    def _report_return(self, state: GroupState, number: int) -> Steps[None]:
        """Tell later holders of a partition that this member has survived its stall, and may end without blame."""
        transaction = self._held.fenced(())
        transaction.put(self._keys.returned(number), encode(state.positions[number].stalled))
        yield lambda kv, seconds: transaction.commit(seconds)

    def _is_me(self, holder: Holder | None) -> bool:
        return holder is not None and holder.consumer == self._host.consumer

    def _partition(self, state: GroupState, number: int, holder: Holder) -> Partition:
        """Make the holder's view of a partition that is free, already its own, or waiting behind a slow batch."""
        stalled, died = self._judge_holders(state, number)
        old = state.positions[number]
        if old.unconfirmed is not None and old.doubted != 0:  # a position of 0.12.0 has no count, and does not stop
            message = "%s may have handled only a part of offsets %d to %d of partition %d; check each of them"
            LOGGER.warning(message, self._keys, *old.unconfirmed, number)
        stored = state.values.get(state.keys.position(number))
        # `fetched` describes the last holder only, and the stored positions of earlier releases lack it.
        seen = UNKNOWN
        if old.stalled is None and old.holder is not None and old.holder.consumer:
            seen = old.fetched
        position = replace(old, stalled=stalled)
        partition = Partition(number, holder, position, stored, died=died, seen=seen, halves=self._halves)
        restores.begin(self._held.backend, partition, state)
        partition.retry_at = self._clock() + min(
            (position.retry_ms - self._host.time_ms()) / 1000, self._pause_s(position)
        )
        self._held.note_turn(position.turn)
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
