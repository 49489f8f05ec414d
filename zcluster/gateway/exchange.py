"""One request, as the routes see it: its decoded path and query, its bounded body, and its waits.

JSON is read in the `charset` of its `Content-Type`. Valid UTF-8 stays UTF-8 under a JSON type, and under the labels
ISO-8859-1, windows-1252 and US-ASCII. Values and records stay bytes.
"""

import asyncio
import codecs
import io
import re
import sys
from collections.abc import Awaitable, Callable, Hashable, Mapping
from functools import cache
from typing import Any, Final, NamedTuple, TypeVar, cast
from urllib.parse import parse_qsl, unquote

import msgspec
import msgspec.inspect
from starlette.requests import ClientDisconnect
from starlette.responses import Response
from starlette.types import Message, Receive, Scope, Send

from zcluster.actors.connection import AHEAD_BYTES
from zcluster.api import AsyncClient
from zcluster.base.media_types import decode_text, parse_content_type
from zcluster.gateway.admission import Caller, unauthorized
from zcluster.gateway.memory import SMALL_BYTES, Holding
from zcluster.gateway.problems import Problem, invalid
from zcluster.gateway.values import DEPTH_MAX, Input, decoded_bytes
from zcluster.services.http_calls import JSON_BYTES_MAX

T = TypeVar("T")
JSON: Final = "application/json"
BYTES: Final = "application/octet-stream"
EVENTS: Final = "text/event-stream"
FORM: Final = "multipart/form-data"
BODY_S: Final = 30.0
"""The longest pause within a request's body."""
HAS_ARRIVED: Final = "zcluster.has_arrived"
"""Our server adds this key to a scope once the whole request is there, which saves its reader the cost of a timer."""
WAITS_MAX: Final = 2_000
"""The event streams, waits for jobs or memory, and calls of services that one token may have open in one gateway."""
LISTEN_AFTER_S: Final = 0.05
"""A wait notices a disconnect only after this time, which saves quick calls the cost of a task."""

_STRAY_PERCENT: Final = re.compile(r"%(?![0-9A-Fa-f]{2})")
_NUMBER: Final = re.compile(r" *(?:\+|(-))?(?=\.?[0-9])0*+([0-9]*+)(?:\.([0-9]*+))?([eE][-+]?[0-9]+)? *")
_TRANSFORMATIONS: Final = frozenset({b"content-encoding", b"content-range", b"transfer-encoding"})
_ONLY_ONCE: Final = frozenset({b"authorization", b"idempotency-key", b"last-event-id", b"content-type"})
_SAFETY: Final = (
    (b"cache-control", b"no-store"),
    (b"x-content-type-options", b"nosniff"),
)


class NoQuery(Input):
    """The query of a route that has no parameters."""


class Route(NamedTuple):
    """One operation of the gateway. The application dispatches by these, and the OpenAPI document describes them.

    Attributes:
        path: `{name}` stands for one segment, and `{name:path}` for the rest.
        handle: Returns the answer, or None if it has sent events.
        answers: The media types of a successful answer, each with its type.
        bodies: The media types of the request's body, each with its type.
        headers: The optional request headers that it obeys.
    """

    method: str
    path: str
    handle: Callable[[Exchange], Awaitable[Response | None]]
    answers: Mapping[str, Any]
    status: int = 200
    query: type[Input] = NoQuery
    bodies: Mapping[str, Any] = {}
    headers: tuple[str, ...] = ()


class Exchange:
    """A request with a valid token.

    Attributes:
        names: The decoded parameters of the path.
        query: An instance of the route's `query`.
        body: The body, once it has been read.
        holding: Counts the memory of the body.
        unread: Counts the memory of the answer.
        lead_bytes: How far a generator may run ahead of the reader.
        room_s: The longest wait for room for the body, if there is a limit.
    """

    def __init__(
        self,
        client: AsyncClient,
        caller: Caller,
        scope: Scope,
        receive: Receive,
        send: Send,
        headers: dict[bytes, bytes],
    ) -> None:
        self.client = client
        self.caller = caller
        self.scope = scope
        self.send = send
        self._receive = receive
        self._headers = headers
        self.route_name = ""
        self.names: dict[str, str] = {}
        self.query: Any = None
        self.body = b""
        self.holding = Holding(caller.budget.bodies, caller.name)
        self.unread = Holding(caller.budget.answers, caller.name)
        self.lead_bytes = AHEAD_BYTES
        self.room_s: float | None = None
        self._has_waited = False

    def header(self, name: bytes) -> str | None:
        """Return the value of a header, whose name is given in lower case."""
        value = self._headers.get(name)
        if value is None:
            return None
        return value.decode("latin-1").strip(" \t")

    def media_type(self) -> str:
        """Return the Content-Type without its parameters, or an empty string."""
        return (self.header(b"content-type") or "").partition(";")[0].strip().lower()

    def announced_bytes(self) -> int | None:
        """Return the Content-Length, if there is one."""
        announced = self._headers.get(b"content-length", b"")
        if not announced.isdigit():
            return None
        if len(announced) > 18:
            return sys.maxsize
        return int(announced)

    async def read_body(self, bytes_max: int) -> bytes:
        """Read the whole body.

        Raises:
            Problem: It is too large, compressed, partial or too slow, it gets no room, or the token was removed.
            ClientDisconnect: It is incomplete.
        """
        if not _TRANSFORMATIONS.isdisjoint(self._headers):
            self._check_untransformed()
        announced = self.announced_bytes()
        if (announced or 0) > bytes_max:
            raise _too_large(bytes_max)
        if announced is not None and announced > SMALL_BYTES:  # once a part is taken, the server reads the next
            await self._grow(SMALL_BYTES + 1, announced)
        message = await (self._receive() if HAS_ARRIVED in self.scope else self._receive_in_time())
        body: bytes | None = message.get("body")
        if body is None or message.get("more_body") or len(body) > min(bytes_max, SMALL_BYTES):
            del body
            body = await self._read_counted(message, bytes_max, announced or bytes_max)
        if self.caller.is_removed:
            raise unauthorized()
        self.body = body
        return body

    async def _read_counted(self, message: Message, bytes_max: int, expected_bytes: int) -> bytes:
        """Read a body from its first message on, and count each part that arrives."""
        body = io.BytesIO()  # its value needs no copy
        while message["type"] != "http.disconnect":
            part_bytes = body.write(message.pop("body", b""))
            size_bytes = body.tell()
            if size_bytes > bytes_max:
                raise _too_large(bytes_max)
            if not message.get("more_body"):
                await self._grow(size_bytes)
                self.holding.hold(size_bytes)
                return body.getvalue()
            await self._grow(size_bytes, expected_bytes)
            self.holding.note_moved(part_bytes)
            message = await self._receive_in_time()
        raise ClientDisconnect

    async def _grow(self, size_bytes: int, expected_bytes: int = 0) -> None:
        """Wait for room for the body. `expected_bytes` is given while parts of it are still unread."""
        if self.holding.try_grow(size_bytes, expected_bytes):
            return
        try:
            async with self.queueing(has_unread_body=expected_bytes > 0), asyncio.timeout(self.room_s):
                await self.holding.grow(size_bytes, expected_bytes)
        except TimeoutError:
            detail = "other requests fill the gateway's memory; nothing was changed, try again"
            raise Problem(429, "Busy", detail) from None

    async def make_room(self, size_bytes: int) -> None:
        """Count this much for decoding the body. Only a large body waits for it."""
        if len(self.body) <= SMALL_BYTES:
            self.holding.hold(size_bytes)
        else:
            await self._grow(size_bytes)

    async def wait_for_readers(self) -> None:
        """Hold a call back while the unread answers of its method fill the budget. The body must still be unread."""
        answers = self.caller.budget.answers
        if answers.is_overdrawn(self.caller.name, self.unread.source):
            async with self.queueing(has_unread_body=True):
                await answers.hold_back(self.caller.name, self.unread.source)

    def queueing(self, *, has_unread_body: bool = False) -> Wait:
        """Return a context for a wait for memory. A disconnect shows only after the body."""
        return Wait(self.caller, None if has_unread_body else self._receive, is_call=False, is_first=True)

    def _check_untransformed(self) -> None:
        """Refuse a body that is only a part or an encoding of its content."""
        if b"content-range" in self._headers:  # RFC 9110, section 14.5
            raise invalid("the gateway takes no part of a body; send all of it, without a Content-Range")
        if self._codings(b"content-encoding"):
            problem = Problem(415, "NotSupported", "send the body without a Content-Encoding")
            problem.headers["accept-encoding"] = "identity"
            raise problem
        if self._codings(b"transfer-encoding") - {"chunked"}:  # RFC 9112, section 6.1
            raise Problem(501, "NotSupported", "the only Transfer-Encoding that the gateway takes is chunked")

    def _codings(self, name: bytes) -> set[str]:
        return {coding.strip() for coding in (self.header(name) or "").lower().split(",")} - {"", "identity"}

    async def _receive_in_time(self) -> Message:
        try:
            return await self.holding.transfer(self._receive(), BODY_S)
        except TimeoutError:
            detail = f"no part of the body has arrived for {BODY_S:g} s"
            if self.holding.is_evicted:
                detail = "the body has arrived too slowly while other requests waited for its memory; try again"
            raise Problem(408, "Timeout", detail) from None

    def drop_body(self, kept_bytes: int = 0) -> None:
        """Free the body. From now on, the request counts with the size of what it keeps."""
        self.body = b""
        self.holding.hold(kept_bytes)

    def may_exceed(self, bytes_max: int) -> bool:
        """Return whether the body may be larger than this. Only then is it worth a look whether a limit was raised."""
        announced = self.announced_bytes()
        return announced is None or announced > bytes_max

    async def read_json(self, kind: type[T], *, default: bytes = b"") -> T:
        """Read the body as JSON of this type, whatever its Content-Type. `default` replaces an empty body."""
        await self.read_body(JSON_BYTES_MAX)
        return await self.decode_json(kind, default=default)

    async def decode_json(self, kind: type[T], *, default: bytes = b"") -> T:
        """Like `read_json`, for a body that has been read. First wait for the room that the result takes."""
        text = self.body or default
        if not text.isascii() or b"\0" in text or b"\x1b" in text:  # else it means the same in every charset
            text = _as_utf8(text, self.header(b"content-type"))
        await self.make_room(len(self.body) + decoded_bytes(text))
        try:
            return msgspec.json.decode(text, type=kind)
        except RecursionError:
            raise invalid(f"the body is nested more than {DEPTH_MAX} levels deep") from None
        except (msgspec.MsgspecError, ValueError) as error:
            raise invalid(f"the body is not the JSON that this route takes: {error}") from None

    def waiting(self) -> Wait:
        """Return a context for a long wait. The body must have been read, if the route has one."""
        wait = Wait(self.caller, self._receive, is_call=self.scope["method"] == "POST", is_first=not self._has_waited)
        self._has_waited = True
        return wait


class Wait:
    """A block that ends when the caller disconnects, its token is removed, or the gateway stops.

    It raises ClientDisconnect in the first case, and else a Problem.

    Args:
        receive: None if the block must not listen for a disconnect, which would discard the body.
        is_call: The block calls a service. It needs a token that is certain to exist, and gets a grace period at a
            stop. If it is interrupted, its outcome is unknown.
        is_first: False for the items of a generator, whose call has been admitted and made.
    """

    def __init__(self, caller: Caller, receive: Receive | None, *, is_call: bool, is_first: bool) -> None:
        self._is_call = is_call
        self._is_first = is_first
        self._open = caller.calls if is_call else caller.waits
        self._caller = caller
        self._receive = receive
        self._scope = asyncio.timeout(None)
        self._reason: Exception | None = None
        self._listener: asyncio.Task[None] | asyncio.TimerHandle | None = None

    async def __aenter__(self) -> None:
        if self._is_call and self._is_first:
            await self._caller.confirm()
        if self._caller.is_removed:
            raise unauthorized("not_applied" if self._is_first else "unknown")
        if self._is_first and len(self._caller.waits) + len(self._caller.calls) >= WAITS_MAX:
            detail = f"this token has {WAITS_MAX:,} event streams, waits and calls open, which is the limit"
            raise Problem(429, "LimitReached", detail)
        await self._scope.__aenter__()
        self._open.add(self._end)
        self._listener = asyncio.get_running_loop().call_later(LISTEN_AFTER_S, self._start_listening)

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: Any) -> None:
        assert self._listener is not None
        self._listener.cancel()
        self._listener = None  # a cancelled task keeps its frame, which refers to this wait
        self._open.discard(self._end)
        try:
            await self._scope.__aexit__(kind, error, trace)
        except TimeoutError:
            assert self._reason is not None
            raise self._reason from None

    def _start_listening(self) -> None:
        if self._receive is not None:
            self._listener = asyncio.create_task(self._listen(self._receive))

    async def _listen(self, receive: Receive) -> None:
        while (await receive())["type"] != "http.disconnect":
            pass
        self._end(ClientDisconnect())

    def _end(self, reason: Exception) -> None:
        if self._reason is None:
            self._reason = reason
            self._scope.reschedule(0)


def _as_utf8(body: bytes, content_type: str | None) -> bytes:
    """Return JSON in UTF-8, without a byte order mark.

    A type of JSON defines no charset (RFC 8259, section 11). There, the label counts only if the body is not UTF-8.
    """
    media_type, charset = parse_content_type(content_type)
    unlabelled = body.removeprefix(codecs.BOM_UTF8)
    if charset in ("", "utf-8"):
        return unlabelled
    is_utf8 = b"\0" not in body and b"\x1b" not in body and body.decode(errors="ignore").encode() == body
    if is_utf8 and media_type.endswith("json"):
        return unlabelled
    try:
        return decode_text(body, charset).encode()
    except (LookupError, UnicodeError) as error:
        if is_utf8:
            return unlabelled
        if isinstance(error, LookupError):
            raise Problem(415, "NotSupported", str(error)) from None
        raise invalid(f"the body is not text in its charset, {charset}") from None


def _too_large(bytes_max: int) -> Problem:
    return Problem(413, "TooLarge", f"the body of this request may have at most {bytes_max:,} bytes")


def read_headers(scope: Scope) -> dict[bytes, bytes]:
    """Return a request's headers, with repeated ones joined as a list.

    Raises:
        Problem: A header that may come only once is repeated.
    """
    headers = dict(scope["headers"])
    if len(headers) == len(scope["headers"]):
        return headers
    lists: dict[bytes, list[bytes]] = {}
    for name, value in scope["headers"]:
        lists.setdefault(name, []).append(value)
        if name in _ONLY_ONCE and len(lists[name]) > 1:
            raise invalid(f"the header {name.decode()} may be sent only once")
    return {name: b", ".join(values) for name, values in lists.items()}


def decode_name(text: str) -> str:
    """Decode the percent escapes in a part of a path.

    Raises:
        Problem: An escape is malformed, or the result is not UTF-8.
    """
    if "%" not in text:
        return text
    if _STRAY_PERCENT.search(text):
        raise invalid("the path has a % that begins no escape; write it as %25")
    try:
        return unquote(text, errors="strict")
    except UnicodeDecodeError:
        raise invalid("the path is not UTF-8 once its percent escapes are decoded") from None


def read_query[T](query_string: bytes, kind: type[T]) -> T:
    """Return a request's query as an instance of `kind`.

    Raises:
        Problem: The query is malformed, repeats a parameter, or does not fit `kind`.
    """
    if not query_string:
        return kind()
    try:
        text = query_string.decode()
        if _STRAY_PERCENT.search(text):
            raise ValueError("a % begins no escape; write it as %25")
        pairs = parse_qsl(text, keep_blank_values=True, errors="strict", max_num_fields=16)
        fields = dict(pairs)
        if len(fields) < len(pairs):
            raise ValueError("a parameter is repeated")
        for name in _non_text_fields(cast("Hashable", kind)).intersection(fields):
            fields[name] = _json_number(fields[name])
        return msgspec.convert(fields, kind, strict=False)
    except (msgspec.MsgspecError, ValueError) as error:
        raise invalid(f"the query is invalid: {error}") from None


@cache
def _non_text_fields(kind: Any) -> frozenset[str]:
    def takes_text(part: Any) -> bool:
        return isinstance(part, msgspec.inspect.StrType) or any(map(takes_text, getattr(part, "types", ())))

    struct: Any = msgspec.inspect.type_info(kind)
    return frozenset(field.name for field in struct.fields if not takes_text(field.type))


def _json_number(text: str) -> str:
    """Return a number as JSON writes it, and other text as it is. In a query, a plus sign arrives as a space.

    >>> [_json_number(text) for text in ("007", " 5", "-.5", "5.", "0", "1_0")]
    ['7', '5', '-0.5', '5', '0', '1_0']
    """
    match = _NUMBER.fullmatch(text)
    if match is None:
        return text
    sign, whole, fraction, exponent = match.groups("")
    return f"{sign}{whole or 0}.{fraction}".removesuffix(".") + exponent


class BytesResponse(Response):
    """An answer whose body is ready. Starlette's general constructor would take a tenth of a short request's time."""

    def __init__(self, body: bytes, media_type: str, status: int = 200) -> None:
        self.body = body
        self.status_code = status
        self.background = None
        self.raw_headers = [(b"content-length", b"%d" % len(body)), (b"content-type", media_type.encode())]


def json_response(content: Any, status: int = 200) -> Response:
    """Return an answer with this JSON as its body."""
    return BytesResponse(msgspec.json.encode(content), JSON, status)


def protected(response: Response) -> Response:
    """Add the headers that keep caches from storing an answer, and browsers from showing it as a page."""
    chosen = [header for header in response.raw_headers if header[0] == b"cache-control"]  # by a service's method
    response.raw_headers.extend([one for one in _SAFETY if one[0] != b"cache-control"] if chosen else _SAFETY)
    return response
