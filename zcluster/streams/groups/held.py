"""The partitions that one member holds, and the writes of their positions.

A write is *fenced*: its transaction compares the stored positions of its partitions, so it fails once another member
has taken one of them. To *forget* a partition is to drop it from memory, whatever the store says about its holder.
"""

from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Final, NamedTuple

from zcluster.client.kv.pipeline import PipelineResult
from zcluster.client.steps import EitherKV, Steps
from zcluster.errors import LimitReached
from zcluster.streams.backend import StreamBackend
from zcluster.streams.groups.layout import GroupState, Keys, Position, Settings, encode
from zcluster.streams.groups.partition import Partition
from zcluster.streams.handle import StreamClient

PARTITIONS_AT_ONCE: Final = 16
"""Partitions in one transaction, on any backend. The lowest limit is etcd's 128 operations."""


class QueuedPosition(NamedTuple):
    """The placeholders of a position's put, and of its `StreamBackend.hold`."""

    receipt: PipelineResult[int]
    hold: PipelineResult[object] | None


class HeldPartitions:
    """A member's view of its group. It calls `on_forget` when the group's keys must be read again.

    Attributes:
        state: The group's keys as last read; None until the group is opened.
        history_id: That of the stream when the keys were last found to be the group's.
        partitions: The held partitions, by number.
    """

    def __init__(self, client: StreamClient, keys: Keys, on_forget: Callable[[], None]) -> None:
        self.state: GroupState | None = None
        self.history_id = ""
        self.partitions: dict[int, Partition] = {}
        self._client = client
        self._keys = keys
        self._on_forget = on_forget
        self._last_turn = 0

    @property
    def backend(self) -> StreamBackend:
        return self._client.stream_backend

    @property
    def settings(self) -> Settings:
        assert self.state is not None
        return self.state.settings

    def holds(self, partition: Partition) -> bool:
        """Return whether this member still holds this very Partition, as far as its memory goes."""
        return self.partitions.get(partition.number) is partition and not self.is_from_before_restore(partition)

    def may_commit(self, partition: Partition) -> bool:
        """Like `holds`, for the batch that is handed out. After a rollback, the fence alone decides.

        The batch's position was stored after its records were fetched. A rollback loses only the end of the log, so the
        records have survived if that position has.
        """
        is_ours = self.partitions.get(partition.number) is partition
        return self.holds(partition) or (is_ours and self.backend.has_jumped(partition.history_id))

    def is_from_before_restore(self, partition: Partition) -> bool:
        """Return whether a partition was taken before the cluster was restored, or before it lost writes.

        Such a cluster may have the partition's keys unchanged, but other records at the buffered offsets.
        """
        return partition.history_id != self.backend.history_id(self._keys.stream)

    def add(self, partition: Partition) -> None:
        self.partitions[partition.number] = partition

    def adopt(self, state: GroupState) -> None:
        """Take newly read keys, and forget the partitions whose keys differ from what this member has written."""
        self.forget(held for held in self.partitions.values() if not self._is_intact(held, state))
        self.state = state
        self.history_id = self.backend.history_id(self._keys.stream)

    def _is_intact(self, partition: Partition, state: GroupState) -> bool:
        """Return whether a partition's keys still have the values that this member has written."""
        fence = self.fence([partition]) | {self._keys.holder(partition.number): partition.holder}
        return state.matches(fence) and not self.is_from_before_restore(partition)

    def forget(self, partitions: Iterable[Partition]) -> None:
        """Drop these partitions from memory. The next refresh takes again those that the store still lists as ours."""
        for partition in list(partitions):
            if self.partitions.get(partition.number) is partition:
                del self.partitions[partition.number]
        self._on_forget()

    def forget_all(self) -> None:
        self.forget(self.partitions.values())

    def reset(self) -> None:
        """Forget the partitions and the keys, so that the group must be opened again."""
        self.forget_all()
        self.state = None

    def next_turn(self) -> int:
        """Return a turn that is later than that of any partition."""
        self._last_turn += 1
        return self._last_turn

    def note_turn(self, turn: int) -> None:
        self._last_turn = max(self._last_turn, turn)

    # -- fenced writes ------------------------------------------------------------------------------------------------
    def fence(self, partitions: Iterable[Partition]) -> dict[str, bytes | None]:
        """The values that prove that no other member has taken these partitions, even if the lease has ended."""
        assert self.state is not None
        fence = {self._keys.settings: self.state.values.get(self._keys.settings)}
        for partition in partitions:
            fence[self._keys.position(partition.number)] = partition.stored
        return fence

    def fenced(self, partitions: Iterable[Partition]) -> Any:
        """Start a transaction that applies only if the group's settings and these partitions are unchanged."""
        transaction = self._client.kv.transaction()
        for key, value in self.fence(partitions).items():
            transaction.compare(key, value)
        return transaction

    def put_position(self, transaction: Any, partition: Partition, position: Position) -> QueuedPosition:
        """Add a partition's position to a transaction, and tell the stream's retention how far it has come."""
        keys = self._keys
        receipt: PipelineResult[int] = transaction.put(keys.position(partition.number), encode(position))
        stream_id = self.settings.stream_id
        needed_from = position.offset if position.unconfirmed is None else position.unconfirmed[0]
        hold = self.backend.hold(transaction, keys.stream, stream_id, keys.group, partition.number, needed_from)
        return QueuedPosition(receipt, hold)

    def note_fetches(self, partitions: Iterable[Partition]) -> Steps[None]:
        """Store in the positions how far these partitions have fetched. No position may move past that before."""
        yield from self.store({held: held.noted() for held in partitions if held.position.fetched < held.cursor})

    def store(self, positions: dict[Partition, Position], *, release: bool = False) -> Steps[bool]:
        """Store the positions of held partitions, and return whether all were accepted."""
        unnoted = [held for held, position in positions.items() if position.offset > held.position.fetched]
        if unnoted:
            yield from self.note_fetches(unnoted)
        partitions = [partition for partition in positions if self.holds(partition)]
        accepted = len(partitions) == len(positions)
        for start in range(0, len(partitions), PARTITIONS_AT_ONCE):
            some = partitions[start : start + PARTITIONS_AT_ONCE]
            transaction = self.fenced(some)
            if release:
                for partition in some:
                    transaction.delete(self._keys.holder(partition.number))
            accepted &= yield from self.apply(transaction, {partition: positions[partition] for partition in some})
        return accepted

    def release(self, partitions: list[Partition]) -> Steps[bool]:
        """Give up partitions, storing their positions. Return whether the store has accepted that for all of them."""
        released = yield from self.store({partition: partition.released() for partition in partitions}, release=True)
        for partition in partitions:
            self.partitions.pop(partition.number, None)
        return released

    def apply(self, transaction: Any, positions: dict[Partition, Position]) -> Steps[bool]:
        """Commit a fenced transaction with these positions. Forget the partitions if their keys may differ now."""
        holds = [self.put_position(transaction, partition, position).hold for partition, position in positions.items()]
        try:
            succeeded = bool((yield lambda kv, seconds: transaction.commit(seconds)))
        except LimitReached:
            raise
        except BaseException:
            self.forget(positions)
            raise
        if not succeeded:
            self.forget(positions)
            return False
        for hold in filter(None, holds):  # the records that these positions note may have been lost before
            self.backend.note_jump(hold.result())
        for partition, position in positions.items():
            partition.move_to(position, encode(position))
        return True

    def swap(self, partition: Partition, changes: dict[bytes | None, Position], notes: dict[str, bytes]) -> Steps[bool]:
        """Replace a partition's position, and put `notes` with it unless the store is full. False: it is lost.

        Unlike `apply`, it keeps the partition after an error, because a repeat also accepts the new position.

        Args:
            changes: The values that the position may have, in the order in which they could follow each other, each
                with the position that replaces it.
        """

        def replace_value(
            old: bytes | None, new: Position, puts: dict[str, bytes], kv: EitherKV, seconds: float
        ) -> object:
            transaction = self.fenced(())
            transaction.compare(self._keys.position(partition.number), old)
            self.put_position(transaction, partition, new)
            for key, value in puts.items():
                transaction.put(key, value)
            return transaction.commit(seconds)

        for old, new in (*changes.items(), *((encode(new), new) for new in changes.values())):
            if not self.holds(partition):
                break
            try:
                is_replaced = yield partial(replace_value, old, new, notes)
            except LimitReached:
                is_replaced = yield partial(replace_value, old, new, {})
            if is_replaced:
                partition.move_to(new, encode(new))
                return True
        self.forget([partition])
        return False
