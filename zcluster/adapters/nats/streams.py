"""The operations on streams, as coroutines for the connection's loop. `StreamBackend` describes their contracts.

Each `deadline` is a time of `time.monotonic`.
"""

import asyncio
import time
import uuid
from contextlib import suppress
from datetime import datetime
from functools import partial
from typing import Any, Final, NamedTuple, TypeVar

import msgspec

from zcluster.adapters.nats import messages
from zcluster.adapters.nats.connection import ANSWER_S, RETRY_S, Connection, NoAnswer, NotDelivered
from zcluster.adapters.nats.history import History
from zcluster.adapters.nats.messages import NANOSECONDS, Code, Description, Reply, nats_name
from zcluster.base.backoff import backoff
from zcluster.errors import (
    Busy,
    Compacted,
    Conflict,
    Error,
    InvalidInput,
    LimitReached,
    NoQuorum,
    Timeout,
    TooLarge,
    Unknown,
)
from zcluster.host.platform.clock import monotonic
from zcluster.machines.streams.records import (
    NO_STREAM,
    Page,
    Record,
    RetentionChange,
    StreamInfo,
    compacted,
    milliseconds_of,
)

R = TypeVar("R", bound=Reply)

PAGE_BYTES: Final = 1 << 20
PAGE_RECORDS: Final = 512
READS_IN_FLIGHT: Final = 32
"""This many of the largest messages still fit into the server's buffer for a client (`max_pending`, 64 MiB)."""
BATCH_S: Final = 1.0
"""A reader asks for about as many bytes at once as arrive in this time. More would hold up pings and other calls."""
BATCH_BYTES_MIN: Final = 64 << 10
UNCLAIMED_S: Final = 30.0
"""A read that has outlasted its call goes on for this long, for the next call at the same offset."""
POLL_S: Final = 1.0
"""A waiting reader looks again after this long, in case the notice of an append was lost."""
POLL_S_MAX: Final = 10.0
"""For a sleeping reader, that interval doubles up to this one. Mostly a new subscription misses notices."""
OVERLOAD_PAUSE_S_MAX: Final = 0.5
REPLICAS: Final = 3


class _Position(NamedTuple):
    name: str
    stream_id: int
    offset: int
    losses: int


class JetStream:
    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._replicas = connection.address.replicas or REPLICAS
        self._batch_bytes = BATCH_BYTES_MIN
        self._unclaimed: dict[_Position, asyncio.Task[list[Record]]] = {}
        self.history = History(lambda name, offset: self._time_at(name, offset, monotonic() + UNCLAIMED_S))

    # -- streams ------------------------------------------------------------------------------------------------------
    async def info(self, name: str, deadline: float) -> StreamInfo:
        return _info(name, await self._describe(name, deadline))

    async def streams(self, deadline: float) -> list[StreamInfo]:
        descriptions: list[Description] = []
        while True:
            request = {"subject": messages.ALL_SUBJECTS, "offset": len(descriptions)}
            listing = _checked(await self._ask("LIST", request, messages.Listing, deadline))
            if listing.missing:
                raise Timeout(f"the NATS servers of {', '.join(listing.missing)} do not answer; try again")
            descriptions += listing.streams or []
            if not listing.streams or len(descriptions) >= listing.total:
                return sorted(filter(None, (each.info() for each in descriptions)))

    async def configure(self, name: str, change: RetentionChange, deadline: float) -> StreamInfo:
        description = await self._ensure(name, deadline, settings=messages.with_retention({}, change))
        verb, before = f"UPDATE.{nats_name(name)}", description.config
        if (config := messages.with_retention(before, change)) != before:
            description = await self._ask(verb, config, Description, deadline, changes=True)
        if description.code == Code.MAX_BYTES_REQUIRED and before["max_bytes"] > 0:
            config = messages.with_reservation(config, before["max_bytes"])
            description = await self._ask(verb, config, Description, deadline, changes=True)
        return _info(name, _checked(description))

    async def trim(self, name: str, before: int, stream_id: int, deadline: float) -> int:
        info = _info(name, await self._describe(name, deadline, stream_id))
        if before > info.end:
            raise InvalidInput(f"cannot trim stream {name!r} before offset {before}: its next offset is {info.end}")
        if before <= info.first:  # NATS 2.9 would take a purge below sequence number 1 for a purge of everything
            return info.first
        _checked(await self._ask(f"PURGE.{nats_name(name)}", {"seq": before + 1}, Reply, deadline, changes=True))
        return before

    async def delete(self, name: str, deadline: float) -> bool:
        if not (await self.info(name, deadline)).exists:
            return False
        self.history.tips.pop(name, None)
        _checked(await self._ask(f"DELETE.{nats_name(name)}", None, Reply, deadline, changes=True), Code.NO_STREAM)
        return True

    async def _describe(self, name: str, deadline: float, stream_id: int = NO_STREAM) -> Description:
        """Ask JetStream for its description of a stream.

        Raises:
            Conflict: `stream_id` is neither NO_STREAM nor the stream's id.
        """
        description = _checked(await self._ask(f"INFO.{nats_name(name)}", None, Description, deadline), Code.NO_STREAM)
        if stream_id not in (NO_STREAM, _info(name, description).id):
            raise Conflict(f"stream {name!r} has been deleted")
        return description

    async def _ensure(
        self, name: str, deadline: float, stream_id: int = NO_STREAM, settings: dict[str, Any] | None = None
    ) -> Description:
        """Describe a stream, after creating it with these further `settings` if it is missing."""
        chosen = self._connection.address.replicas
        replicas = self._replicas
        while not _info(name, description := await self._describe(name, deadline, stream_id)).exists:
            config = messages.new_config(name, time.time_ns() // 1000, replicas)
            created = await self._create(config | (settings or {}), deadline)
            if created.code == Code.NOT_CLUSTERED and chosen is None:
                replicas = 1
            elif created.lacks_servers:
                reason = (
                    f"the new stream {name!r} needs {replicas} running servers. Start the missing one, or ask for "
                    "fewer copies with ?replicas= in the address"
                )
                await self._pause(deadline, reason)
            elif _checked(created, Code.NAME_IN_USE).error:  # another client is creating it
                await self._pause(deadline, "the stream is not ready")
        return description

    async def _create(self, config: dict[str, Any], deadline: float) -> Reply:
        """Create a stream. If its account requires a size, reserve one that the account and the servers have free."""
        verb = f"CREATE.{config['name']}"
        created = await self._ask(verb, config, Reply, deadline)
        if created.code == Code.MAX_BYTES_REQUIRED:
            account = _checked(await self._call("INFO", None, messages.Account, deadline))
            size_bytes = account.reservation_bytes(config["num_replicas"])
            while True:
                created = await self._ask(verb, messages.with_reservation(config, size_bytes), Reply, deadline)
                size_bytes //= 16
                is_too_large = created.code in messages.LIMITS and not created.lacks_servers
                if not is_too_large or size_bytes < messages.RESERVATION_BYTES_MIN:
                    break
        return created

    # -- appending ----------------------------------------------------------------------------------------------------
    async def append(
        self, name: str, stream_id: int, key: str | None, value: bytes, expect: int | None, deadline: float
    ) -> int:
        headers = messages.append_headers(uuid.uuid4().hex, key, expect)
        self._checked_size(headers, value)
        reply = await self._publish(name, stream_id, value, headers, deadline)
        if reply.code == Code.WRONG_LAST_SEQUENCE:
            raise Conflict(f"the next offset of stream {name!r} is not {expect}; nothing was appended")
        return reply.seq - 1

    def _checked_size(self, headers: dict[str, str], value: bytes) -> int:
        size_bytes, size_bytes_max = messages.size_on_wire(headers, value), self._connection.payload_bytes_max
        if size_bytes > size_bytes_max:  # the server would close the connection
            raise TooLarge(
                f"this record takes {size_bytes:,} bytes with its headers, and NATS allows {size_bytes_max:,}; "
                "raise the server's max_payload"
            )
        return size_bytes

    async def check_end(self, name: str, stream_id: int, expect: int | None, deadline: float) -> int:
        """Return the stream's next offset.

        Raises:
            Conflict: It is not `expect`, or the stream is another.
        """
        end = _info(name, await self._describe(name, deadline, stream_id)).end
        if expect not in (None, end):
            raise Conflict(f"the next offset of stream {name!r} is {end}, not {expect}; nothing was appended")
        return end

    async def _publish(
        self, name: str, stream_id: int, value: bytes, headers: dict[str, str], deadline: float
    ) -> messages.Acknowledgement:
        """Send a message until it is acknowledged, but only while JetStream would recognize it as a duplicate."""
        unanswered_at: float | None = None
        code, pause_s = None, RETRY_S / 5
        try:
            while True:
                sent_at, code = monotonic(), None
                try:
                    subject = messages.subject(name, stream_id)
                    reply = await self._request(subject, value, messages.Acknowledgement, deadline, headers)
                    code = reply.code
                    if code == Code.DUPLICATE_IN_PROCESS:  # an earlier copy is being replicated
                        unanswered_at = unanswered_at or sent_at
                    elif code not in messages.TRY_AGAIN and (reply.error or reply.seq):
                        return _checked(reply, Code.WRONG_LAST_SEQUENCE)
                except NoAnswer:
                    unanswered_at = unanswered_at or sent_at
                except NotDelivered:
                    pass
                if code == Code.TOO_MANY_REQUESTS:
                    pause_s = min(2 * pause_s, OVERLOAD_PAUSE_S_MAX)
                await self._pause(deadline, messages.TRY_AGAIN.get(code, "the stream has no leader"), pause_s)
                if code == Code.TOO_MANY_REQUESTS and unanswered_at is None:
                    continue  # the stream exists, and its server needs no further request
                window_s = (await self._ensure(name, deadline, stream_id)).config["duplicate_window"] / NANOSECONDS
                if unanswered_at is not None and monotonic() + ANSWER_S > unanswered_at + window_s:
                    raise Timeout("NATS did not answer, and would not recognize the record if it were sent again")
        except Error as error:
            if unanswered_at is not None:
                raise Unknown(f"the record may or may not have been appended to stream {name!r}: {error}") from None
            if isinstance(error, Timeout):
                raise (Busy if code == Code.TOO_MANY_REQUESTS else NoQuorum)(f"{error}; nothing was appended") from None
            raise

    # -- reading ------------------------------------------------------------------------------------------------------
    async def fetch(self, name: str, start: int | datetime | None, stream_id: int, wait: float, timeout: float) -> Page:
        if not wait:
            return await self._page(name, start, stream_id, monotonic() + timeout)
        async with self._connection.signal(messages.appended_subjects(name)) as appended:
            page = await self._page(name, start, stream_id, monotonic() + timeout)
            if page.records:
                return page
            with suppress(TimeoutError):
                async with asyncio.timeout(min(wait, POLL_S)):
                    await appended.wait()
        if not appended.is_set():
            return page
        return await self._page(name, start, stream_id, monotonic() + timeout)

    async def await_record(self, name: str, offset: int, stream_id: int) -> None:
        """Return once a fetch at `offset` may return a record or fail. The errors are those of `info`."""
        looks = 0
        async with self._connection.signal(messages.appended_subjects(name)) as appended:
            while not appended.is_set():
                info = await self.info(name, monotonic() + ANSWER_S)
                if (info.id, info.end) != (stream_id, offset):
                    return
                with suppress(TimeoutError):
                    async with asyncio.timeout(backoff(POLL_S / 2, looks, POLL_S_MAX)):
                        await appended.wait()
                looks += 1

    async def _page(self, name: str, start: int | datetime | None, stream_id: int, deadline: float) -> Page:
        while True:
            description = await self._describe_for_reader(name, deadline)
            info, losses = _info(name, description), self.history.losses[name]
            if stream_id not in (NO_STREAM, info.id):
                raise compacted(name, start, info.first, info.end, deleted=True)
            if isinstance(start, datetime):
                offset = await self._offset_at(info, start, description.state.last_ts, deadline)
            else:
                offset = info.first if start is None else start
            if not info.first <= offset <= info.end:
                raise compacted(name, start, info.first, info.end)
            if offset == info.end:
                return Page(info.id, offset, [], info.end)
            records, latest = await self._read(info, offset, deadline)
            is_same = latest.id == info.id and self.history.losses[name] == losses
            if is_same and records:
                return Page(info.id, offset, records, latest.end)
            if is_same and latest.first <= offset:
                raise await self._gap(latest, offset, deadline)
            # The stream was trimmed, deleted or restored during the read. The next round reports that, or goes on.
            await self._pause(deadline, "the stream changes faster than it can be read", seconds=0)

    async def _describe_for_reader(self, name: str, deadline: float) -> Description:
        """Describe a stream, and find out whether it has lost records since the last time."""
        while True:
            asked_at = monotonic()
            description = await self._describe(name, deadline)
            last_time = description.state.last_ts
            last_ms = 0 if last_time is None else max(0, milliseconds_of(last_time))
            seconds = max(RETRY_S, deadline - monotonic())
            if await self.history.compare(_info(name, description), last_ms, asked_at, seconds):
                return description
            await self._pause(deadline, "the records have not arrived")

    async def time_before(self, name: str, offset: int, stream_id: int, deadline: float) -> int:
        info = _info(name, await self._describe_for_reader(name, deadline))
        if info.id != stream_id or offset <= info.first:
            return 0
        if offset > info.end:
            raise compacted(name, offset, info.first, info.end)
        return await self._time_at(name, offset - 1, deadline)

    async def _time_at(self, name: str, offset: int, deadline: float) -> int:
        record = await self._next_record(name, offset, deadline)
        return milliseconds_of(record.time) if record is not None and record.offset == offset else 0

    async def _read(self, info: StreamInfo, offset: int, deadline: float) -> tuple[list[Record], StreamInfo]:
        """Return records, and the stream's state after they were read.

        A call that runs out of time leaves its read to the next one, so short calls also get over a slow link.
        """
        position = _Position(info.name, info.id, offset, self.history.losses[info.name])
        reading = self._unclaimed.pop(position, None)
        if reading is None or (reading.done() and (reading.exception() or not reading.result())):
            reading = asyncio.create_task(self._records(info, offset, deadline))
        try:
            await asyncio.wait([reading], timeout=max(RETRY_S, deadline - monotonic()))
            if not reading.done():
                raise self._timeout("the records have not arrived")
            return reading.result(), _info(info.name, await self._describe_for_reader(info.name, deadline))
        except Timeout, asyncio.CancelledError:
            self._unclaimed[position] = reading
            reading.add_done_callback(partial(self._drop_later, position))
            raise

    def _drop_later(self, position: _Position, reading: asyncio.Task[list[Record]]) -> None:
        """Forget a finished read that no call claims: after UNCLAIMED_S, or at once if it has failed."""

        def drop() -> None:
            if self._unclaimed.get(position) is reading:
                del self._unclaimed[position]

        is_useful = not reading.cancelled() and reading.exception() is None
        asyncio.get_running_loop().call_later(UNCLAIMED_S if is_useful else 0, drop)

    async def _records(self, info: StreamInfo, start: int, deadline: float) -> list[Record]:
        """Read a page of consecutive records. It ends before the first offset that is missing."""
        records: list[Record] = []
        size_bytes, end = 0, min(info.end, start + PAGE_RECORDS)
        record_bytes = info.size_bytes // (info.end - info.first)
        while (first := start + len(records)) < end:
            count = max(1, min(READS_IN_FLIGHT, end - first, self._batch_bytes // max(1, record_bytes)))
            began, size_before = monotonic(), size_bytes
            reads = [self._next_record(info.name, first + each, deadline + UNCLAIMED_S) for each in range(count)]
            for offset, record in enumerate(await asyncio.gather(*reads, return_exceptions=True), first):
                if isinstance(record, BaseException):
                    raise record
                if record is None or record.offset != offset:
                    return records
                records.append(record)
                size_bytes += len(record.value)
            now, batch_bytes = monotonic(), size_bytes - size_before
            record_bytes = batch_bytes // count
            self._batch_bytes = max(BATCH_BYTES_MIN, int(batch_bytes * BATCH_S / (now - began)))
            if size_bytes >= PAGE_BYTES or now + ANSWER_S > deadline:
                break
        return records

    async def _next_record(self, name: str, offset: int, deadline: float) -> Record | None:
        """Return the first record at or after an offset."""
        request = {"seq": offset + 1, "next_by_subj": messages.subjects(name)}
        reply = await self._ask(f"MSG.GET.{nats_name(name)}", request, messages.MessageReply, deadline)
        message = _checked(reply, Code.NO_MESSAGE, Code.NO_STREAM).message
        return None if message is None else message.record()

    async def _gap(self, info: StreamInfo, offset: int, deadline: float) -> Compacted:
        """Make the error for a message that another program has deleted from the middle of a stream."""
        record = await self._next_record(info.name, offset, deadline)
        return compacted(info.name, offset, info.end if record is None else record.offset, info.end)

    async def _offset_at(self, info: StreamInfo, start: datetime, last_time: datetime | None, deadline: float) -> int:
        """Find the first record that is not older than `start`, by bisection.

        JetStream forgets the times of removed records. So unless an older record proves that all of them were older
        too, this raises Compacted.
        """
        wanted_ms = milliseconds_of(start)
        if last_time is not None and 0 < milliseconds_of(last_time) < wanted_ms:
            return info.end
        low, high = info.first, info.end
        while low < high:
            middle = (low + high) // 2
            record = await self._next_record(info.name, middle, deadline)
            if record is not None and milliseconds_of(record.time) < wanted_ms:
                low = record.offset + 1
            else:
                high = middle
        if low == info.first > 0:
            raise compacted(info.name, start, info.first, info.end)
        return min(low, info.end)

    # -- requests -----------------------------------------------------------------------------------------------------
    async def _ask(
        self, verb: str, request: dict[str, Any] | None, kind: type[R], deadline: float, *, changes: bool = False
    ) -> R:
        """`_call` the part of the API that is about streams."""
        return await self._call(f"STREAM.{verb}", request, kind, deadline, changes=changes)

    async def _call(
        self, verb: str, request: dict[str, Any] | None, kind: type[R], deadline: float, *, changes: bool = False
    ) -> R:
        """Call JetStream's API, and repeat the call during an outage or an overload.

        Args:
            changes: The call changes the stream. It is not repeated if it may have been carried out.

        Raises:
            Timeout: No usable answer has come by `deadline`.
            Unknown: A call that `changes` the stream was sent, but not answered.
        """
        payload = b"" if request is None else msgspec.json.encode(request)
        while True:
            try:
                reply = await self._request(f"$JS.API.{verb}", payload, kind, deadline)
            except (NotDelivered, NoAnswer) as error:
                if changes and isinstance(error, NoAnswer):
                    raise Unknown(f"NATS did not answer ({error}), so the stream may or may not have changed") from None
                await self._pause(deadline, str(error))
                continue
            if reply.code not in messages.TRY_AGAIN and not _has_no_leader(reply):
                return reply
            await self._pause(deadline, messages.TRY_AGAIN.get(reply.code, "JetStream has no leader"))

    async def _request(
        self, subject: str, payload: bytes, kind: type[R], deadline: float, headers: dict[str, str] | None = None
    ) -> R:
        """Send a request once, and tell the connection whether its server has served it."""
        sent_at = monotonic()
        try:
            reply = msgspec.json.decode(await self._connection.request(subject, payload, deadline, headers), type=kind)
        except NotDelivered, NoAnswer:
            self._connection.note_unserved(subject, sent_at)
            raise
        if _has_no_leader(reply) or reply.code == Code.DUPLICATE_IN_PROCESS:
            self._connection.note_unserved(subject, sent_at)
        else:
            self._connection.note_served(subject)
        return reply

    async def _pause(self, deadline: float, reason: str, seconds: float = RETRY_S) -> None:
        """Wait before another attempt.

        Raises:
            Timeout: The pause would last until `deadline` or beyond.
        """
        if monotonic() + seconds >= deadline:
            raise self._timeout(reason)
        await asyncio.sleep(seconds)

    def _timeout(self, reason: str) -> Timeout:
        return Timeout(f"NATS at {self._connection.address.shown} did not serve in time: {reason}")


def _has_no_leader(reply: Reply) -> bool:
    return reply.code in messages.NO_LEADER or (isinstance(reply, Description) and reply.leaderless)


def _info(name: str, description: Description) -> StreamInfo:
    if description.code == Code.NO_STREAM:
        return StreamInfo(name)
    info = description.info()
    if info is None:
        raise Conflict(f"the JetStream stream {nats_name(name)} was not created by zcluster; use another name")
    return info


def _checked[R: Reply](reply: R, *expected: Code) -> R:
    """Return a reply, unless it is an error other than those `expected`."""
    if reply.error is None or reply.code in expected:
        return reply
    text = f"NATS refuses: {reply.error.description}"
    if reply.code in (Code.MESSAGE_TOO_LARGE, Code.HEADERS_TOO_LARGE):
        raise TooLarge(text)
    if reply.code in messages.LIMITS:
        raise LimitReached(f"{text}. Trim or delete streams, or raise the limits of the stream or the servers")
    raise (Conflict if reply.code == Code.NO_STREAM else InvalidInput)(text)
