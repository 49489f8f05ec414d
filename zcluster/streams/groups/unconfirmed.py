"""The unconfirmed commits of a deployed consumer: each is confirmed, or stops its partition. See `attempt`."""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from zcluster.client.log import LOGGER
from zcluster.client.steps import Steps
from zcluster.streams.groups.held import HeldPartitions
from zcluster.streams.groups.layout import Keys, Position, encode
from zcluster.streams.groups.notices import AnyWakeup
from zcluster.streams.groups.partition import Partition

if TYPE_CHECKING:
    from zcluster.streams.groups.member import Delivery

LATE_TRANSACTION: Final = "a thread or task began a transaction after the function had returned"


def in_doubt(position: Position, delivery: Delivery) -> Position:
    """Return `position` with the records of this batch as doubted."""
    records = delivery.records
    return replace(position, unconfirmed=(records[0].offset, records[-1].offset), doubted=len(records))


class UnconfirmedCommits:
    """Stores what becomes of one member's commits.

    Attributes:
        late: The batches of late transactions whose partitions are still to be stopped.
    """

    def __init__(self, held: HeldPartitions, keys: Keys, wakeup: AnyWakeup) -> None:
        self.late: deque[Delivery] = deque()
        self._held = held
        self._keys = keys
        self._wakeup = wakeup

    def divide(self, delivery: Delivery, notes: dict[str, bytes]) -> Steps[bool]:
        """Do the write of `Member.divide`. Return False if the partition is lost."""
        partition = delivery.partition
        turn = delivery.target.turn + 1  # makes the position differ from all that a commit has compared
        doubted = in_doubt(replace(delivery.target, turn=turn), delivery)
        changes = {partition.stored: doubted}
        if not delivery.committed:
            fence = replace(delivery.start, offset=delivery.records[0].offset, turn=turn)
            changes = {partition.stored: fence, encode(delivery.target): doubted}
        if not (yield from self._held.swap(partition, changes, notes)):
            return False
        partition.turn = turn
        self._held.note_turn(turn)
        delivery.committed = delivery.is_shared = partition.position == doubted
        delivery.is_split = len(delivery.records) > 1
        return True

    def confirm(self, delivery: Delivery, reason_to_stop: str) -> Steps[None]:
        """Store that the function of a committed batch has ended. Safe to repeat."""
        partition = delivery.partition
        if reason_to_stop:
            yield from self._stop(partition, in_doubt(partition.position, delivery), reason_to_stop)
        elif partition.position.unconfirmed is not None:
            yield from self._held.swap(partition, {partition.stored: partition.position.confirmed()}, {})

    def report_late_transaction(self, delivery: Delivery) -> None:
        """Log a transaction that began after its function had returned, and stop its partition. For any thread."""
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

    def stop_doubted(self) -> Steps[None]:
        """Between batches, stop the partitions whose confirmation has failed, or that have had a late transaction.

        The latter doubts all that the partition has committed from that batch on.
        """
        for held in list(self._held.partitions.values()):
            if held.position.doubted and not held.position.is_stopped:
                self._held.forget([held])
        while self.late:
            delivery = self.late[0]
            partition = self._held.partitions.get(delivery.partition.number)
            if delivery.committed and partition is not None:
                old = partition.position
                count = old.done - delivery.start.done
                if old.generation == delivery.start.generation and count > (old.doubted or 0):
                    doubted = replace(old, unconfirmed=(delivery.records[0].offset, old.offset - 1), doubted=count)
                    yield from self._stop(partition, doubted, LATE_TRANSACTION)
            self.late.popleft()

    def _stop(self, partition: Partition, doubted: Position, reason: str) -> Steps[None]:
        yield from self._held.swap(partition, {partition.stored: replace(doubted, error=reason)}, {})
        self._held.forget([partition])  # it is taken again, without the records that it has fetched
