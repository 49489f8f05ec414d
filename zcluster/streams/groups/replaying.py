"""A member that also hands out the dead letters which `replay` has given back to its group.

While the group's replay stream has records, the member contains a second one for that stream. The second takes exactly
the partitions that the first holds, so that one key is never in the hands of two members. Their batches take turns.
"""

from collections.abc import Callable, Collection, Mapping, Sequence

from zcluster.client.log import LOGGER
from zcluster.client.steps import CALL_S, Steps
from zcluster.errors import Compacted
from zcluster.streams.groups import admin
from zcluster.streams.groups.balance import Balancer, Plan
from zcluster.streams.groups.layout import Replay, encode
from zcluster.streams.groups.member import Delivery, Member
from zcluster.streams.groups.partition import Partition


class _Follower(Balancer):
    """Plans to hold the partitions that `wanted` returns."""

    def __init__(self, wanted: Callable[[], Collection[int]]) -> None:
        super().__init__()
        self._wanted = wanted

    def plan(self, me: int, requests: Mapping[int, int], holders: Sequence[int | None], now: float) -> Plan:
        wanted = self._wanted()
        take = [number for number, holder in enumerate(holders) if holder is None and number in wanted]
        give_up = [number for number, holder in enumerate(holders) if holder == me and number not in wanted]
        return Plan(take, give_up, ask=False)


class _SecondMember(Member):
    """The member of the replay stream."""

    def __init__(self, first: Member) -> None:
        options = first._options._replace(partitions=first._held.settings.partitions, linger=0)
        super().__init__(first._client, first._keys.replays, options, first._clock, first._host)
        self.deploy = first.deploy
        self._allowed = first._held.partitions
        self._balancer = _Follower(self._allowed.keys)

    def _candidates(self, deadline: float) -> list[Partition]:
        return [held for held in super()._candidates(deadline) if held.number in self._allowed]


class ReplayingMember(Member):
    """The member behind a `Group` or an `AsyncGroup`."""

    _second: _SecondMember | None = None
    _replayed_last = False

    @property
    def _has_batch(self) -> bool:
        second = self._second
        return super()._has_batch or (second is not None and second._has_batch)

    def _turn(self, deadline: float) -> Steps[Delivery | None]:
        if self._second is not None:  # before this member may give up the partition
            yield from self._second._settle()
        return (yield from super()._turn(deadline))

    def _next_delivery(self, deadline: float) -> Steps[Delivery | None]:
        """Return the next batch. While a replay is pending, replayed and ordinary batches take turns."""
        assert self._held.state is not None
        if not self._held.state.replay.is_pending:
            yield from self._dismiss_second(None)
            return (yield from super()._next_delivery(deadline))
        delivery = None
        if self._replayed_last:
            self._replayed_last = False
            delivery = yield from super()._next_delivery(self._clock())
        if delivery is None:
            delivery = yield from self._next_replayed()
            self._replayed_last = delivery is not None
        if delivery is None:
            delivery = yield from super()._next_delivery(deadline)
        self._timer.is_quiet = False  # no notice tells of the second member's retries
        return delivery

    def _next_replayed(self) -> Steps[Delivery | None]:
        """Return a batch of replayed letters if one is ready, without waiting. Create the second member if needed."""
        if self._second is None:
            self._second = _SecondMember(self)
        if self._options.batch_size == 1:
            self._second._use_single_records()
        try:
            delivery = yield from self._second._turn(self._clock())
        except Compacted:
            LOGGER.warning("%s: replayed letters were removed from %r", self._keys, self._keys.replays.stream)
            yield from self._dismiss_second(None)
            yield from admin.skip_lost(self._backend, self._keys.replays)
            return None
        if delivery is None:
            yield from self._end_replay_if_done()
        return delivery

    def _end_replay_if_done(self) -> Steps[None]:
        """Mark the replay as no longer pending in the store, if the group has committed all of its replay stream."""
        state = yield from admin.read_state(self._keys)
        stream = yield from self._backend.info(self._keys.replays.stream, CALL_S)
        if not state.replay.is_pending or not state.replays.belongs_to(stream.id):
            return
        if state.replays.done - state.replays.doubted < stream.end:
            return
        transaction = self._held.fenced(())
        transaction.compare(self._keys.replay, state.values[self._keys.replay])
        transaction.put(self._keys.replay, encode(Replay(stream.end)))
        yield lambda kv, seconds: transaction.commit(seconds)
        self._held.forget(())  # read the keys again

    def _dismiss_second(self, error: BaseException | None) -> Steps[None]:
        second = self._second
        if second is not None:
            self._second = None
            yield from second.leave(error)

    def leave(self, error: BaseException | None) -> Steps[None]:
        yield from self._dismiss_second(error)
        yield from super().leave(error)
