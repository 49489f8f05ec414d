"""How a member gives up a record that has no attempt left. `letters` keeps those that must wait for room."""

import math
from collections.abc import Callable
from typing import Any, Final

from zcluster.client.log import LOGGER
from zcluster.client.steps import CALL_S, Steps
from zcluster.errors import Conflict, LimitReached, NotSupported
from zcluster.machines.streams.records import NewRecords
from zcluster.streams.groups import letters, origins
from zcluster.streams.groups.blame import Host
from zcluster.streams.groups.held import HeldPartitions
from zcluster.streams.groups.layout import Keys
from zcluster.streams.groups.partition import Partition
from zcluster.streams.handle import StreamClient

LETTERS_S: Final = 5.0
"""The interval at which a member looks for dead letters that another one has parked."""


class DeadLetters:
    """One member's dead letters. `retry_s` is the interval of deliveries while a letter waits for room.

    Attributes:
        has_parked: A letter may be waiting in the store.
        due_at: The time of the next `deliver`.
    """

    def __init__(
        self,
        client: StreamClient,
        held: HeldPartitions,
        keys: Keys,
        host: Host,
        clock: Callable[[], float],
        retry_s: float,
    ) -> None:
        self.has_parked = False
        self.due_at = -math.inf
        self._client = client
        self._held = held
        self._keys = keys
        self._host = host
        self._clock = clock
        self._retry_s = retry_s

    def give_up(self, partition: Partition, stream: str) -> Steps[None]:
        """Give up a partition's next record: append it to `stream`, or park it in the store while that has no room."""
        yield from self._held.note_fetches([partition])
        if not self._held.holds(partition):
            return
        record = partition.pending[0]
        failed = partition.position
        letter = NewRecords(None if record.key is None else [record.key], [record.value])
        sent = yield from self._send_letter(partition, stream, letter)
        if sent is None:
            transaction = self._giving_up(partition, stream)
            value_bytes_max = self._client.kv.backend.settings.value_bytes_max
            letters.park(transaction, stream, letter, self._host.time_ms(), value_bytes_max, self._origin)
            self.has_parked = True
            self.due_at = -math.inf
            sent = yield from self._held.apply(transaction, {partition: partition.committed(1)})
        if sent:
            message = "%s: the record at offset %d %s %r after %d attempts: %r"
            verb = "waits in the store for room in" if self.has_parked else "went to"
            LOGGER.warning(message, self._keys, record.offset, verb, stream, failed.attempts, failed.error)

    def _send_letter(self, partition: Partition, stream: str, letter: NewRecords) -> Steps[bool | None]:
        """Append a letter and commit its record. Return whether that was accepted, or None if it must be parked."""
        if self.has_parked:  # letters keep their order
            return None
        transaction = self._giving_up(partition, stream)
        try:
            try:
                yield from origins.queue_letter(self._held.backend, transaction, stream, letter, self._origin)
            except NotSupported:  # a crash between the two writes leaves the letter twice, rather than not at all
                yield from self._held.backend.append(stream, letter, None, CALL_S)
            return (yield from self._held.apply(transaction, {partition: partition.committed(1)}))
        except Conflict:  # another group has appended a letter meanwhile
            return False
        except LimitReached:
            if not (yield from self._held.backend.info(self._keys.stream, CALL_S)).until_consumed:
                raise  # the commit would free no space
            return None

    @property
    def _origin(self) -> origins.Origin:
        keys = self._keys.owner or self._keys
        return origins.Origin(keys.stream, keys.group)

    def _giving_up(self, partition: Partition, stream: str) -> Any:
        """Start the transaction that gives a partition's next record up to this stream of dead letters."""
        transaction = self._held.fenced([partition])
        transaction.put((self._keys.owner or self._keys).letters(stream), b"")
        return transaction

    def deliver(self, stream: str | None) -> Steps[None]:
        """Move parked dead letters to their stream, and set the time of the next try."""
        if stream is not None:
            is_done = yield from letters.deliver(self._client.kv, self._held.backend, stream)
            self.has_parked = not is_done
        interval_s = self._retry_s if self.has_parked else LETTERS_S
        self.due_at = self._clock() + interval_s

    def postpone(self, now: float) -> None:
        """Skip one delivery, because no letter has been parked since the last."""
        self.due_at = now + LETTERS_S
