"""The routes of the streams: appending, reading a page, and following."""

import asyncio
import re
from collections.abc import AsyncGenerator, Iterator
from contextlib import suppress
from datetime import datetime
from functools import partial
from typing import Annotated, Any, Final, Literal

import msgspec
from msgspec import UNSET, Meta, UnsetType
from starlette.responses import Response

from zcluster.base.media_types import acceptance
from zcluster.client.steps import POLL_S, Steps, is_outage, run_async
from zcluster.errors import Error
from zcluster.gateway import batches, receipts, transactions
from zcluster.gateway.events import CHUNK_BYTES, event, next_heartbeat, position, send_events
from zcluster.gateway.exchange import BYTES, EVENTS, JSON, Exchange, Route, json_response
from zcluster.gateway.memory import Holding
from zcluster.gateway.operations import AppendRecords, Natural, NewRecord
from zcluster.gateway.problems import invalid
from zcluster.gateway.transactions import Plan
from zcluster.gateway.values import Input, value_fields
from zcluster.host.platform.clock import monotonic
from zcluster.machines.streams.jumps import Bookmark, Jumps
from zcluster.machines.streams.records import NO_STREAM, Page, Record
from zcluster.streams.aio import AsyncStream
from zcluster.streams.cluster import ClusterStreams
from zcluster.streams.handle import WAIT_S, lost_position

RECORDS: Final = "application/vnd.zcluster.records+json"
_RECORD_BYTES: Final = 200
"""The memory of a record's objects."""
_TIMEOUT_S: Final = 10.0
_OFFSET: Final = re.compile(r"-1|[0-9]{1,18}")


class AppendQuery(Input):
    key: str | None = None
    expect: Natural | None = None


class ReadQuery(Input):
    start: Natural | Literal["end"] | None = None
    limit: Annotated[int, Meta(ge=1, le=10_000)] | None = None
    stream_id: Natural = NO_STREAM
    after: str | None = None


class RecordList(Input):
    """Records to append atomically, for a client that cannot send the list alone."""

    records: Annotated[list[NewRecord], Meta(min_length=1)]


_RECORDS_BODY: Final[Any] = RecordList | list[NewRecord]


class Appended(msgspec.Struct):
    """The offset of the first appended record."""

    offset: int


class StoredRecord(msgspec.Struct):
    """A record with either `value` or `value_base64`."""

    offset: int
    key: str | None
    time: datetime
    value: str | UnsetType = UNSET
    value_base64: str | UnsetType = UNSET


class RecordPage(msgspec.Struct):
    """Consecutive records. Pass `position` as `after` to get more, until `next` equals `end`.

    That request fails if the stream has been deleted since, or a rollback has lost the last of these records. A request
    with `next` as `start` notices neither, and with this `stream_id` only the deletion.
    """

    records: list[StoredRecord]
    next: int
    end: int
    stream_id: int
    position: str


async def append_records(exchange: Exchange) -> Response:
    """Append the body as one record, or a list of records atomically.

    A list has the type `application/vnd.zcluster.records+json`, and may be wrapped in `{"records": [...]}`. `key` is
    the key of a single record. With `expect`, the append succeeds only if the first record gets that offset.
    """
    name = exchange.names["name"]
    exchange.caller.require_write(f"streams/{name}")
    stream = exchange.client.stream(name)
    query: AppendQuery = exchange.query
    if exchange.media_type() == RECORDS:
        if query.key is not None:
            raise invalid("in a list, each record has its own `key`; leave out ?key=")
        records = await exchange.read_json(_RECORDS_BODY)
        if isinstance(records, RecordList):
            records = records.records
        if not records:
            raise invalid("the list has no record")
        exchange.route_name += f" {RECORDS}"  # the same bytes are another request under this media type
    else:
        bytes_max = stream.backend.record_bytes_max
        if exchange.may_exceed(bytes_max):
            bytes_max = max(bytes_max, exchange.client.kv.backend.current_settings().record_bytes_max)
        value = await exchange.read_body(bytes_max)
        records = [NewRecord(key=query.key, value_base64=value)]
    operation = AppendRecords(name, records, query.expect)
    return json_response(Appended(await receipts.once(exchange, partial(_append, exchange, stream, operation))))


async def _append(
    exchange: Exchange, stream: AsyncStream, operation: AppendRecords, slot: receipts.ReceiptSlot | None
) -> int:
    """Append records, in a batch if possible, and return the first offset."""
    client = exchange.client
    records = operation.items()
    backend = stream.backend
    is_in_store = isinstance(backend, ClusterStreams) and backend.store.place == client.kv.backend.place
    if slot is None and not is_in_store:
        await exchange.caller.confirm()
        return (await stream.append_all(records, expect=operation.expect)).start
    if is_in_store and operation.expect is None:
        if slot is None:
            append = batches.Write(exchange.caller, lambda batch: stream.append_all(records, transaction=batch))
            offsets: range = await batches.write(client, append, len(exchange.body))
            return offsets.start
        offset = await batches.append_once(client, batches.KeyedAppend(slot, stream.name, records), len(exchange.body))
        if offset is not None:
            return offset
    applied = await transactions.apply_with(client, exchange.caller, Plan([], [operation], []), slot)
    return int(applied.results[0]["offset"])


async def read_records(exchange: Exchange) -> Response | None:
    """Read one page of records. With `Accept: text/event-stream`, follow the stream.

    `start` is an offset or `end`, and `limit` is the most records. The stream is followed if `Accept` gives
    `text/event-stream` a weight above 0, and no less than that of JSON. To resume, pass a page's `position` or an
    event's id as `after`. Both are an offset, a colon, and a text by which the gateway notices that the offset has come
    to mean another record, as after a deletion or a rollback.
    """
    name = exchange.names["name"]
    exchange.caller.require_read(f"streams/{name}")
    stream = exchange.client.stream(name)
    query: ReadQuery = exchange.query
    follows = _wants_events(exchange.header(b"accept"))
    last_id = exchange.header(b"last-event-id")
    start: int | Bookmark | None
    if follows and last_id:
        start = _after(last_id, "Last-Event-ID")
    elif query.after is not None:
        if query.start is not None:
            raise invalid("give `start` or `after`, not both")
        start = _after(query.after, "`after`")
    elif query.start == "end":
        start = (await stream.info()).end
    else:
        start = query.start
    if follows:
        await send_events(exchange, _follow(exchange.unread, stream, start, query.stream_id, query.limit), 0)
        return None
    page, jumps = await run_async(None, _fetch(stream, start, query.stream_id, 0))
    records = [_stored(record) for record in page.records[: query.limit or 1_000]]
    following = page.start + len(records)
    bookmark = Bookmark.before(following, page.stream_id, jumps)
    return json_response(RecordPage(records, following, page.end, page.stream_id, str(bookmark)))


def _after(text: str, parameter: str) -> int | Bookmark:
    """Return the start of a reader that has reached this position, or has had the record with this offset."""
    if _OFFSET.fullmatch(text):
        return int(text) + 1
    bookmark = Bookmark.parse(text)
    if bookmark is None:
        raise invalid(f"{parameter} must be the id of a stream's event, a page's position, or the offset of a record")
    return bookmark


def _wants_events(accept: str | None) -> bool:
    """Return whether a caller names events, and wants them at least as much as a page."""
    events = acceptance(accept, EVENTS)
    page = acceptance(accept, JSON)
    return events.precision == 2 and events.weight > 0 and events.weight >= page.weight


def _stored(record: Record) -> StoredRecord:
    return StoredRecord(record.offset, record.key, record.time, **value_fields(record.value))


def _fetch(stream: AsyncStream, start: int | Bookmark | None, stream_id: int, wait: float) -> Steps[tuple[Page, Jumps]]:
    """Fetch a page. Raise Compacted for a bookmark whose record is lost."""
    if not isinstance(start, Bookmark):
        return (yield from stream.backend.fetch_with_jumps(stream.name, start, stream_id, wait, _TIMEOUT_S))
    page, jumps = yield from _fetch(stream, start.offset + 1, start.stream_id or stream_id, wait)
    if start.is_lost(jumps):
        raise (yield from lost_position(stream, _TIMEOUT_S))
    return page, jumps


async def _fetch_counted(
    holding: Holding, stream: AsyncStream, start: int | Bookmark | None, stream_id: int, wait: float
) -> tuple[Page, Jumps]:
    """Fetch a page, and count its memory. Without room, wait without the page, and fetch it again."""
    page, jumps = await run_async(None, _fetch(stream, start, stream_id, wait))
    size_bytes = sum(_RECORD_BYTES + len(record.key or "") + len(record.value) for record in page.records)
    if holding.try_grow(size_bytes):
        return page, jumps
    del page
    await holding.grow(size_bytes)
    return await run_async(None, _fetch(stream, start, stream_id, wait))


def _chunks(records: list[Record], stream_id: int, jumps: Jumps) -> Iterator[bytes]:
    chunk = bytearray()
    for record in records:
        chunk += event(_stored(record), event_id=str(Bookmark.before(record.offset + 1, stream_id, jumps)))
        if len(chunk) >= CHUNK_BYTES or record is records[-1]:
            yield bytes(chunk)
            chunk.clear()


async def _follow(
    holding: Holding, stream: AsyncStream, start: int | Bookmark | None, stream_id: int, limit: int | None
) -> AsyncGenerator[bytes]:
    """Yield the records from `start` on, also through outages."""
    page, jumps = await _fetch_counted(holding, stream, start, stream_id, 0)
    yield position(str(Bookmark.before(page.start, page.stream_id, jumps)))
    remaining = limit
    while True:
        for chunk in _chunks(page.records[:remaining], page.stream_id, jumps):
            yield chunk
            del chunk  # the stream may be idle for long
        if remaining is not None:
            remaining -= len(page.records)
            if remaining <= 0:
                return
        page = page._replace(start=page.start + len(page.records), records=[])
        holding.hold(0)
        heartbeat_at = next_heartbeat()
        notice: _Notice | None = None
        while not page.records:
            bookmark = Bookmark.before(page.start, page.stream_id, jumps)
            if notice is None:
                notice = _notice_of_record(stream, page)
            if not await notice.arrives_by(heartbeat_at):
                yield position(str(bookmark))
                heartbeat_at = next_heartbeat()
                continue
            notice = None
            try:
                page, jumps = await _fetch_counted(holding, stream, bookmark, NO_STREAM, WAIT_S)
            except Error as error:
                if not is_outage(error):
                    raise
                await asyncio.sleep(POLL_S)


class _Notice:
    """Receives the notice of a new record, from any thread."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self.arrived = asyncio.Event()

    def receive(self, answer: object) -> None:
        with suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(self.arrived.set)

    async def arrives_by(self, deadline: float) -> bool:
        """Wait for the notice. Return False once this monotonic time has passed."""
        with suppress(TimeoutError):
            async with asyncio.timeout(deadline - monotonic()):
                await self.arrived.wait()
        return monotonic() < deadline and self.arrived.is_set()


def _notice_of_record(stream: AsyncStream, last: Page) -> _Notice:
    """Return the notice that a fetch at `last.start` is worth trying. Without standing requests, it always is."""
    notice = _Notice()
    if last.start != last.end or not stream.backend.notify_of_record(stream.name, last.start, last.stream_id, notice):
        notice.arrived.set()
    return notice


_PATH: Final = "/v1/streams/{name:path}"
ROUTES: Final = (
    Route(
        "POST",
        _PATH,
        append_records,
        {JSON: Appended},
        200,
        AppendQuery,
        {BYTES: bytes, RECORDS: _RECORDS_BODY},
        (receipts.HEADER,),
    ),
    Route("GET", _PATH, read_records, {JSON: RecordPage, EVENTS: str}, query=ReadQuery, headers=("Last-Event-ID",)),
)
