"""The routes of the store: single keys, listings, transactions and watches."""

import re
from collections.abc import AsyncGenerator
from typing import Annotated, Any, Final, Literal

import msgspec
from msgspec import UNSET, Meta, UnsetType, field
from starlette.responses import Response

from zcluster.client.kv.aio import AsyncKV
from zcluster.client.kv.operations import list_page, take_page
from zcluster.client.kv.watch import AsyncWatch, Change
from zcluster.client.steps import CALL_S
from zcluster.errors import Compacted, Timeout
from zcluster.gateway import batches, receipts, transactions
from zcluster.gateway.admission import forbidden
from zcluster.gateway.events import CHUNK_BYTES, event, next_heartbeat, position, send_events
from zcluster.gateway.exchange import BYTES, EVENTS, JSON, BytesResponse, Exchange, Route, json_response
from zcluster.gateway.operations import Comparison, Condition, Delete, Natural, Operation, Put, Ttl, require_right
from zcluster.gateway.problems import Problem, invalid
from zcluster.gateway.tokens import RESERVED, Rights
from zcluster.gateway.transactions import Applied, Plan
from zcluster.gateway.values import Input, value_fields
from zcluster.host.platform.clock import monotonic

PAGE_BYTES: Final = 1 << 20
Limit = Annotated[int, Meta(ge=1, le=10_000)]
_CONDITIONS: Final = ("If-Match", "If-None-Match")
_ETAG: Final = re.compile(r'(W/)?"([^"]*)"|([0-9]+)')
_ETAGS: Final = re.compile(rf"(?:{_ETAG.pattern})(?:[ \t]*,[ \t]*(?:{_ETAG.pattern}))*")
_REVISION: Final = re.compile(r"[1-9][0-9]{0,17}")
_WATCH_ID: Final = re.compile(r"([0-9]{1,18})(?:\+([0-9]{1,9}))?")
_AFTER_RESERVED: Final = RESERVED + "\U0010ffff"


class ReadQuery(Input):
    consistency: Literal["cached", "linearizable", "lease", "eventual"] = "cached"


class PutQuery(Input):
    ttl: Ttl | None = None


class ListQuery(Input):
    prefix: str = ""
    after: str | None = None
    limit: Limit = 1_000


class WatchQuery(Input):
    prefix: str = ""
    since: Natural | None = None
    limit: Limit | None = None


class Written(msgspec.Struct):
    """The revision of a write, which is the key's new ETag."""

    revision: int


class Item(msgspec.Struct):
    """A key with either `value` or `value_base64`."""

    key: str
    value: str | UnsetType = UNSET
    value_base64: str | UnsetType = UNSET


class KeyPage(msgspec.Struct):
    """Keys in order. Unless `after` is null, pass it to get more. A watch `since` the `revision` misses no change."""

    items: list[Item]
    after: str | None
    revision: int


class Transaction(Input):
    """If all comparisons hold, the operations of `then` are applied atomically, and else those of `otherwise`."""

    compare: list[Comparison] = field(default_factory=list)
    then: list[Operation] = field(default_factory=list)
    otherwise: list[Operation] = field(default_factory=list)


# -- single keys ------------------------------------------------------------------------------------------------------
async def get_key(exchange: Exchange) -> Response:
    """Read a key. The ETag is its revision.

    The answer is the value's bytes. `consistency` is `cached` by default.
    """
    key = exchange.names["key"]
    exchange.caller.require_read(f"kv/{key}")
    conditions = _conditions(exchange, key)
    stored = await exchange.client.kv.get(key, meta=True, consistency=exchange.query.consistency)
    if stored.value is None:
        raise Problem(404, "NotFound", f"there is no key {key!r}")
    for header, condition in conditions.items():
        if condition.holds(stored):
            continue
        if header == b"if-match":
            raise _precondition_failed()
        return _with_etag(Response(status_code=304), stored.revision)
    return _with_etag(BytesResponse(stored.value, BYTES), stored.revision)


async def put_key(exchange: Exchange) -> Response:
    """Write a key. The body is its value.

    With `ttl`, the key expires after that many seconds. `If-Match: "7"` requires that revision, and `If-None-Match: *`
    requires that the key does not exist. If a condition fails, the answer is 412.
    """
    key = exchange.names["key"]
    exchange.caller.require_write(f"kv/{key}")
    kv = exchange.client.kv
    conditions = _conditions(exchange, key)
    bytes_max = kv.backend.settings.value_bytes_max
    if exchange.may_exceed(bytes_max):
        bytes_max = kv.backend.current_settings().value_bytes_max
    value = await exchange.read_body(bytes_max)
    if conditions or exchange.header(b"idempotency-key") is not None:
        plan = Plan(list(conditions.values()), [Put(key=key, value_base64=value, ttl=exchange.query.ttl)], [])
        applied = await transactions.apply(exchange, plan)
        if not applied.succeeded:
            raise _precondition_failed()
        revision = applied.results[0]["revision"]
    else:
        put = batches.Write(exchange.caller, lambda transaction: transaction.put(key, value, ttl=exchange.query.ttl))
        revision = await batches.write(exchange.client, put, len(value))
    return _with_etag(json_response(Written(revision)), revision)


def _with_etag(response: Response, revision: int) -> Response:
    response.raw_headers.append((b"etag", b'"%d"' % revision))
    return response


async def delete_key(exchange: Exchange) -> Response:
    """Delete a key, if it exists.

    `If-Match` requires that the key has this revision.
    """
    key = exchange.names["key"]
    exchange.caller.require_write(f"kv/{key}")
    plan = Plan(list(_conditions(exchange, key).values()), [Delete(key)], [])
    applied = await transactions.apply(exchange, plan)
    if not applied.succeeded:
        raise _precondition_failed()
    return Response(status_code=204)


def _conditions(exchange: Exchange, key: str) -> dict[bytes, Condition]:
    """Return the conditions of a request by header, in the order of RFC 9110, section 13.2.2."""
    conditions = {}
    for header in (b"if-match", b"if-none-match"):
        text = exchange.header(header)
        if text is None:
            continue
        must_match = header == b"if-match"
        if text == "*":
            conditions[header] = Condition(key, revisions=(0,), is_negated=must_match)
            continue
        if not _ETAGS.fullmatch(text):
            raise invalid(f'{header.decode()} takes * or ETags, such as "7" with its quotes')
        revisions = []
        for weak, quoted, bare in _ETAG.findall(text):
            if _REVISION.fullmatch(quoted or bare) and not (weak and must_match):
                revisions.append(int(quoted or bare))
        conditions[header] = Condition(key, revisions=tuple(revisions), is_negated=not must_match)
    return conditions


def _precondition_failed() -> Problem:
    return Problem(412, "Conflict", "the key does not meet If-Match or If-None-Match; read it again")


async def transact(exchange: Exchange) -> Response:
    """Compare keys, and change keys and streams atomically."""
    request = await exchange.read_json(Transaction)
    for comparison in request.compare:
        exchange.caller.require_read(f"kv/{comparison.key}")
    for operation in request.then + request.otherwise:
        require_right(exchange.caller, operation)
    if not request.compare and not request.then:
        raise invalid("a transaction needs a comparison in `compare`, or an operation in `then`")
    plan = Plan([comparison.condition() for comparison in request.compare], request.then, request.otherwise)
    return json_response(await transactions.apply(exchange, plan))


# -- listings ---------------------------------------------------------------------------------------------------------
def _readable_parts(exchange: Exchange) -> list[str]:
    parts = exchange.caller.readable.key_prefixes(exchange.query.prefix)
    if not parts:
        raise forbidden("read", f"kv/{exchange.query.prefix}")
    return parts


async def list_keys(exchange: Exchange) -> Response:
    """List one page of the keys with a prefix. Keys that the token may not read are left out.

    The page begins after the key in `after`. It has up to `limit` keys, and about 1 MiB at most.
    """
    parts = _readable_parts(exchange)
    kv = exchange.client.kv
    query: ListQuery = exchange.query
    page = KeyPage([], None, await kv.revision())
    size_bytes = 0
    for part in parts:
        async for key, value in _pairs(kv, part, query.after, query.limit + 1):
            if not exchange.caller.readable.allows(f"kv/{key}"):
                continue
            if len(page.items) == query.limit or size_bytes >= PAGE_BYTES:
                page.after = page.items[-1].key
                return json_response(page)
            page.items.append(Item(key, **value_fields(value)))
            size_bytes += len(key) + len(value)
    return json_response(page)


async def _pairs(kv: AsyncKV, prefix: str, after: str | None, count: int) -> AsyncGenerator[tuple[str, bytes]]:
    """Yield the keys and values of a prefix, and jump over most reserved ones.

    `kv.list` would bound only the number of keys. The backend's pages are also bounded in bytes.
    """
    while True:
        if after is not None and after.startswith(RESERVED):
            after = max(after, _AFTER_RESERVED)
        pairs: dict[str, bytes] = {}
        after = take_page(pairs, await kv.backend.read(list_page(prefix, after, count), "linearizable", CALL_S))
        for pair in pairs.items():
            yield pair
        if after is None:
            return


# -- watches ----------------------------------------------------------------------------------------------------------
async def watch(exchange: Exchange) -> None:
    """Follow the changes of the keys with a prefix, from now, or after the revision in Last-Event-ID or `since`.

    Each event has `key`, `value` and `revision`. `value` is null if the key was deleted. The changes of one transaction
    are separate events. With `limit`, the answer ends after that many events.
    """
    parts = _readable_parts(exchange)
    prefix = exchange.query.prefix
    if len(parts) == 1:
        prefix = parts[0]
    since = exchange.query.since
    seen = 0
    last_id = exchange.header(b"last-event-id")
    if last_id:
        match = _WATCH_ID.fullmatch(last_id)
        if match is None:
            raise invalid("Last-Event-ID must be the id of an event of a watch")
        since = int(match[1])
        seen = int(match[2] or 0)
    source = _changes(exchange.client.kv, exchange.caller.readable, prefix, since, seen, exchange.query.limit)
    await send_events(exchange, source, ahead_bytes=2 * PAGE_BYTES)  # a watch has one answer open, and awaits the next


class _ChangeEvents:
    """Turns changes into events.

    On etcd, the changes of a transaction share a revision. The id of its last change is that revision. An earlier one
    has the id "R+N", which stands for everything up to revision R, and N changes of the transaction that follows.
    """

    def __init__(self, rights: Rights, since: int, seen: int) -> None:
        self._rights = rights
        self._revision = since
        self._count = 0
        self._seen = seen
        self.sent = 0

    def encode(self, change: Change, following: Change | None) -> bytes:
        """Return the event of a change, or nothing if the reader may not see it or has had it."""
        self._count += 1
        is_repeat = self._count <= self._seen
        if following is not None and following.revision == change.revision:
            event_id = f"{change.revision - 1}+{self._count}"
        else:
            event_id = str(change.revision)
            self._revision = change.revision
            self._count = self._seen = 0
        if is_repeat or not self._rights.allows(f"kv/{change.key}"):
            return b""
        self.sent += 1
        data: dict[str, Any] = {"key": change.key, **value_fields(change.value), "revision": change.revision}
        return event(data, event_id=event_id)

    def position(self, received: int) -> bytes:
        """Return the reader's position, given that all changes up to the revision `received` have been encoded."""
        if self._seen:
            return position(f"{self._revision}+{self._seen}")
        return position(max(self._revision, received))


async def _changes(
    kv: AsyncKV, rights: Rights, prefix: str, since: int | None, seen: int, limit: int | None
) -> AsyncGenerator[bytes]:
    if since is None:
        since = await kv.revision()
    events = _ChangeEvents(rights, since, seen)
    async with kv.watch(prefix, since=since) as changes:
        current = await kv.revision()
        if since > current:
            raise Compacted(current, f"the store is only at revision {current}; list the keys, and watch from there")
        if since < current:
            # The answer's status must tell of a refusal. A leader sends that right after the answer to the read above.
            await kv.revision()
        change = await _next(changes, 0)
        yield events.position(since)
        chunk = bytearray()
        heartbeat_at = next_heartbeat()
        while True:
            if change is None:
                change = await _next(changes, max(0, heartbeat_at - monotonic()))
            if change is not None:
                following = await _next(changes, 0)
                chunk += events.encode(change, following)
                change = following
            if events.sent == limit:
                yield bytes(chunk)
                return
            if change is None and not chunk and monotonic() >= heartbeat_at:
                chunk += events.position(changes.revision)
            if len(chunk) >= CHUNK_BYTES or (chunk and change is None):
                yield bytes(chunk)
                chunk.clear()
                heartbeat_at = next_heartbeat()


async def _next(changes: AsyncWatch, timeout: float) -> Change | None:
    try:
        return await changes.next(timeout)
    except Timeout:
        return None


_WRITE_HEADERS: Final = (*_CONDITIONS, receipts.HEADER)
ROUTES: Final = (
    Route("GET", "/v1/kv/{key:path}", get_key, {BYTES: bytes}, query=ReadQuery, headers=_CONDITIONS),
    Route("PUT", "/v1/kv/{key:path}", put_key, {JSON: Written}, 200, PutQuery, {BYTES: bytes}, _WRITE_HEADERS),
    Route("DELETE", "/v1/kv/{key:path}", delete_key, {}, 204, headers=_WRITE_HEADERS),
    Route("GET", "/v1/kv", list_keys, {JSON: KeyPage}, query=ListQuery),
    Route(
        "POST", "/v1/transactions", transact, {JSON: Applied}, bodies={JSON: Transaction}, headers=(receipts.HEADER,)
    ),
    Route("GET", "/v1/watch", watch, {EVENTS: str}, query=WatchQuery, headers=("Last-Event-ID",)),
)
