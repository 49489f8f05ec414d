"""The unconfirmed commits of a deployed consumer: each is confirmed, taken back or doubted. `attempt` has the rules."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING

from msgspec.structs import replace

from zcluster.client.log import LOGGER
from zcluster.coordination.steps import Steps
from zcluster.streams.groups.held import HeldPartitions
from zcluster.streams.groups.layout import Doubt, Keys, encode
from zcluster.streams.groups.notices import AnyWakeup
from zcluster.streams.groups.partition import Partition
from zcluster.streams.groups.warnings import LATE_TRANSACTION, MEMBER_LOST, describe_doubt
from zcluster.text.escaping import escape

if TYPE_CHECKING:
    from zcluster.streams.groups.member import Delivery


class UnconfirmedCommits:
    """Stores what becomes of one member's commits. It calls `on_doubt` before it stores a doubt.

    Attributes:
        deploy_id: Names the deploy that has started the member, or is empty.
        late: The batches of late transactions whose doubts are still to be stored.
    """

    def __init__(self, held: HeldPartitions, keys: Keys, wakeup: AnyWakeup, on_doubt: Callable[[], None]) -> None:
        self.deploy_id = ""
        self.late: deque[Delivery] = deque()
        self._held = held
        self._keys = keys
        self._wakeup = wakeup
        self._on_doubt = on_doubt

    def take_back(self, delivery: Delivery, batch_size: int) -> Steps[bool | None]:
        """Do the writes of `Member.take_back`, and return its result, or None if the partition is lost."""
        partition = delivery.partition
        turn = delivery.target.turn + 1  # makes the position differ from all that a commit has compared
        position = replace(delivery.start, offset=delivery.records[0].offset, turn=turn)
        committed = encode(delivery.target)
        notes = {}
        if batch_size > 1:
            notes[(self._keys.owner or self._keys).single] = encode(self.deploy_id)
        found = yield from self._held.swap(partition, [partition.stored, committed], position, notes)
        if found is None:
            return None
        was_committed = delivery.committed or found == committed
        if delivery.committed:
            partition.pending[:0] = delivery.records
        partition.turn = turn
        self._held.note_turn(turn)
        delivery.committed = False
        delivery.is_split = len(delivery.records) > 1
        return was_committed

    def confirm(self, delivery: Delivery, reason_to_doubt: str) -> Steps[None]:
        """Store that the function of a committed batch has ended. Safe to repeat."""
        partition = delivery.partition
        if reason_to_doubt:
            doubt = Doubt(self.deploy_id, delivery.records[0].offset, delivery.records[-1].offset, reason_to_doubt)
            yield from self._store_doubt(partition, doubt)
        elif partition.position.unconfirmed is not None:
            yield from self._held.swap(partition, [partition.stored], replace(partition.position, unconfirmed=None), {})

    def store_next_doubt(self) -> Steps[bool]:
        """Store the doubt of an inherited commit or of a late transaction. Return whether there was one."""
        for partition in self._held.partitions.values():
            offsets = partition.position.unconfirmed
            if offsets is not None:
                yield from self._store_doubt(partition, Doubt(self.deploy_id, *offsets, MEMBER_LOST))
                return True
        return (yield from self._doubt_late())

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
        self.late.append(delivery)
        self._wakeup.set()

    def _doubt_late(self) -> Steps[bool]:
        """Store the doubt of one late transaction, unless its partition has moved on. Return whether there was one."""
        if not self.late:
            return False
        delivery = self.late[0]
        partition = self._held.partitions.get(delivery.partition.number)
        if delivery.committed and partition is not None:
            doubt = Doubt(self.deploy_id, delivery.records[0].offset, delivery.records[-1].offset, LATE_TRANSACTION)
            yield from self._store_doubt(partition, doubt)
        self.late.popleft()
        return True

    def _store_doubt(self, partition: Partition, doubt: Doubt) -> Steps[None]:
        assert self._held.state is not None
        LOGGER.warning("%s", escape(describe_doubt(self._keys, partition.number, doubt)))
        earlier = self._held.state.doubts(self.deploy_id).get(partition.number)
        notes = {self._keys.doubt(partition.number): encode(doubt.added_to(earlier))}
        self._on_doubt()
        yield from self._held.swap(partition, [partition.stored], replace(partition.position, unconfirmed=None), notes)
