"""Filling a new stream with the records of a backup, under the id and the offsets that they had there."""

import asyncio
from collections.abc import Sequence
from typing import Final

from zcluster.adapters.nats import messages
from zcluster.adapters.nats.streams import JetStream
from zcluster.errors import Conflict, LimitReached, TooLarge, Unknown
from zcluster.machines.streams.records import Record

FRAMING_BYTES: Final = 34
"""The overhead of a message in JetStream's files, beyond its subject, headers and data."""
HEADERS_BYTES_MAX: Final = 65_535
SAMPLE_ID: Final = "0" * 32


class Loader(JetStream):
    """The operations on streams, and those that only a restore needs."""

    def stored_bytes(self, name: str, stream_id: int, record: Record) -> int:
        """Return the most that a record counts toward `max_bytes`. Raise TooLarge if NATS would refuse it."""
        headers = messages.append_headers(SAMPLE_ID, record.key, record.offset)
        size_bytes = self._checked_size(headers, record.value)
        if size_bytes - len(record.value) > HEADERS_BYTES_MAX:
            raise TooLarge(f"its key does not fit into the {HEADERS_BYTES_MAX:,} bytes that NATS allows for headers")
        return FRAMING_BYTES + len(messages.subject(name, stream_id)) + size_bytes

    async def create(self, name: str, stream_id: int, first: int, size_bytes: int, deadline: float) -> None:
        """Create a stream unless it exists, and reserve room for it. NATS 2.9 ignores the offset `first`."""
        settings = messages.identity(name, stream_id)
        if first:
            settings["first_seq"] = first + 1
        account = await self._call("INFO", None, messages.Account, deadline)
        spare_bytes = 0
        if account.requires_max_bytes:  # the reservation will stay, so later records need room in it
            spare_bytes = account.reservation_bytes(self._replicas)
        while True:
            try:
                reserved = messages.with_reservation(settings, size_bytes + spare_bytes)
                await self._ensure(name, deadline, settings=reserved)
                return
            except LimitReached:
                if spare_bytes < messages.RESERVATION_BYTES_MIN:
                    raise
                spare_bytes //= 16

    async def append_at_offsets(self, name: str, stream_id: int, records: Sequence[Record], deadline: float) -> None:
        """Send consecutive records at once. Each expects its offset, so none is stored twice or out of order."""
        while records:
            appends = [self.append(name, stream_id, each.key, each.value, each.offset, deadline) for each in records]
            results = await asyncio.gather(*appends, return_exceptions=True)
            errors = [result for result in results if isinstance(result, BaseException)]
            if not errors:
                return
            if not isinstance(errors[0], Conflict | Unknown):
                raise errors[0]
            await self._pause(deadline, str(errors[0]))
            end = await self.check_end(name, stream_id, None, deadline)
            records = [record for record in records if record.offset >= end]
