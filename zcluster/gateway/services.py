"""The route of the services. Each request is one call of a handle, so replicas batch the calls of all requests."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from typing import Any, Final

import msgspec
from starlette.responses import Response

from zcluster import errors
from zcluster.actors.backend import ActorFuture
from zcluster.actors.connection import AS_JSON, AS_UPLOAD, CallContext
from zcluster.actors.items import Items
from zcluster.gateway import uploads
from zcluster.gateway.admission import LOGGER
from zcluster.gateway.events import HEARTBEAT, HEARTBEAT_S, event, send_events
from zcluster.gateway.exchange import BYTES, EVENTS, FORM, JSON, Exchange, Route, json_response
from zcluster.gateway.problems import Problem, invalid, public_text
from zcluster.gateway.values import Arguments, Input
from zcluster.services.http_calls import (
    JSON_BYTES_MAX,
    TEXT_LENGTH_MAX,
    CallFailed,
    Mismatched,
    describe,
    encode_result,
)
from zcluster.services.routing import RoutedCall
from zcluster.shipping.payload import RemoteTraceback
from zcluster.system.module_starts import ModuleStart


class CallQuery(Input):
    file: bool = False
    collect: bool = False


class Returned(msgspec.Struct):
    """The result of a call."""

    result: Any


async def call(exchange: Exchange) -> Response | None:
    """Call a method of a service. A generator answers with one event for each item, and then the event `end`."""
    name = exchange.names["name"]
    method = exchange.names["method"]
    exchange.caller.require_write(f"services/{name}")
    if method.startswith("_") and method != "__call__":
        raise _no_method(name, method)
    if exchange.header(b"last-event-id"):
        raise invalid("a generator cannot be resumed; call it again without Last-Event-ID")
    if uploads.is_upload(exchange):
        async with uploads.receive(exchange) as arguments:
            result = await _result(exchange, name, method, arguments)
    else:
        result = await _result(exchange, name, method, await uploads.read_arguments(exchange))
    if isinstance(result, bytes) and exchange.header(b"accept") == BYTES:
        return Response(result, media_type=BYTES)
    if not isinstance(result, Items):
        return json_response(Returned(_encodable(result, name, method)))
    try:
        if exchange.query.collect:
            async with exchange.waiting():
                return json_response(Returned(await _collect(exchange, result, name, method)))
        await send_events(exchange, _events(result, name, method))
    finally:
        result.close()
    return None


async def _result(exchange: Exchange, name: str, method: str, arguments: Arguments) -> Any:
    """Make the call, and wait for its result."""
    service = exchange.caller.services.get(name) or exchange.client.service(name).__service__
    context = CallContext(http=AS_UPLOAD if isinstance(arguments, uploads.Upload) else AS_JSON)
    async with exchange.waiting():
        future = service.call(method, tuple(arguments.args), arguments.kwargs, context)
        try:
            await _until_done(future)
        except BaseException:
            future.close()
            future.cancel(running=True)
            raise
    if future.cancelled():
        raise errors.Unknown("the call was cancelled")
    error = future.exception()
    if error is not None:
        has_run = isinstance(future, RoutedCall) and future.retried > 0
        start = service.backend.module_start(name) if isinstance(error, errors.Timeout) else None
        raise _problem(error, name, method, has_run=has_run, start=start)
    exchange.caller.services[name] = service
    result = future.result()
    if isinstance(result, CallFailed):  # a replica on Ray returns it
        raise _problem(result, name, method)
    return _report_mismatch(exchange, result)


def _report_mismatch(exchange: Exchange, result: Any) -> Any:
    """Return the value of a result. A warning that has come with it becomes a header."""
    if not isinstance(result, Mismatched):
        return result
    exchange.answer_headers.append((b"argument-mismatch", _warning_line(result)))
    return result.value


def _warning_line(result: Mismatched) -> bytes:
    """Return a warning in printable ASCII, and short enough for a proxy's buffer of headers."""
    return public_text(result.mismatch).encode("unicode_escape")[:TEXT_LENGTH_MAX].strip()


async def _until_done(future: ActorFuture[Any]) -> None:
    """Wait for a call without raising its exception. A method's SystemExit would end the gateway."""
    loop = asyncio.get_running_loop()
    done = loop.create_future()
    future.add_done_callback(lambda _: loop.call_soon_threadsafe(_wake, done))
    await done


def _wake(done: asyncio.Future[None]) -> None:
    if not done.done():
        done.set_result(None)


async def _events(items: Items[Any], name: str, method: str) -> AsyncGenerator[bytes]:
    yield b""  # sends the answer's head
    while True:
        pause = asyncio.timeout(HEARTBEAT_S)
        try:
            async with pause:
                item = await anext(items)
        except StopAsyncIteration:
            break
        except (Exception, SystemExit, KeyboardInterrupt) as error:
            if not pause.expired():
                raise _problem(error, name, method, has_run=True) from None
            yield HEARTBEAT
        else:
            if isinstance(item, Mismatched):  # the headers have been sent
                yield b": Argument-Mismatch: %b\n" % _warning_line(item)
                item = item.value
            yield event(_encodable(item, name, method))
    yield event(None, name="end")


async def _collect(exchange: Exchange, items: Items[Any], name: str, method: str) -> msgspec.Raw:
    """Return a generator's items as one list in JSON, for a client that cannot read events."""
    encoded = bytearray()
    while len(encoded) <= JSON_BYTES_MAX:
        try:
            item = await anext(items)
        except StopAsyncIteration:
            return msgspec.Raw(b"[" + encoded.removesuffix(b",") + b"]")
        except (Exception, SystemExit, KeyboardInterrupt) as error:
            raise _problem(error, name, method, has_run=True) from None
        encoded += b"%b," % _encodable(_report_mismatch(exchange, item), name, method)
    detail = f"the items of {name}.{method} exceed {JSON_BYTES_MAX:,} bytes; read them as events, without ?collect="
    raise Problem(400, "TooLarge", detail, "unknown")


def _encodable(value: Any, name: str, method: str) -> msgspec.Raw:
    if type(value) is msgspec.Raw:  # the replica has encoded it
        return value
    try:
        return encode_result(value)
    except CallFailed as failure:
        raise _problem(failure, name, method) from None


def _no_method(name: str, method: str) -> Problem:
    return Problem(404, "NotFound", f"the service {name!r} has no public method {method!r}")


def _problem(
    error: BaseException, name: str, method: str, *, has_run: bool = False, start: ModuleStart | None = None
) -> Exception:
    """Return the error that reports a failed call. What the method itself has raised says nothing about the cluster.

    Args:
        has_run: A replica has begun the call before, so it may have had an effect even if it is refused now.
        start: the service's module, if it is starting or has failed to.
    """
    if not _is_remote(error):
        if has_run and isinstance(error, errors.UnknownService | errors.Timeout | errors.Busy | errors.NotSupported):
            return Problem(504, "Unknown", f"the call was cut off, and no replica of {name!r} has ended it", "unknown")
        if isinstance(error, errors.UnknownService):  # its message names the other services
            return Problem(404, "UnknownService", f"no deployed module has a service {name!r}")
        if isinstance(error, errors.Timeout):
            message = f"the service {name!r} has had no replica in time; the call was not made"
            return Problem(503, "Timeout", message if start is None else f"{message}: {start.reason()}")
        if isinstance(error, errors.Busy | errors.NotSupported):
            return error
        if isinstance(error, errors.ActorDied):
            return Problem(502, "ActorDied", f"a replica of {name!r} has died during the call", "unknown")
    if isinstance(error, AttributeError) and f"has no method {method!r}" in str(error):
        return _no_method(name, method)
    failure = describe(error)
    text = public_text(failure.text)
    if failure.reason == "refused":
        return Problem(422, "WrongType", f"{name}.{method} was not called: {text}")
    if failure.reason == "unsendable":
        return Problem(502, "WrongType", f"the result of {name}.{method} cannot be sent as JSON: {text}", "applied")
    status = 500
    if failure.reason == "bad_input":
        status = 422
    elif not isinstance(error, CallFailed):  # no replica has logged it
        LOGGER.warning("the call of %r has failed", f"{name}.{method}", exc_info=error)
    problem = Problem(status, "ServiceFailed", f"{name}.{method} raised {failure.error_type}: {text}", "unknown")
    problem.body.error_type = failure.error_type
    return problem


def _is_remote(error: BaseException) -> bool:
    seen = set()
    while error.__cause__ is not None and id(error) not in seen:
        seen.add(id(error))
        error = error.__cause__
    return isinstance(error, RemoteTraceback)


ROUTES: Final = (
    Route(
        "POST",
        "/v1/services/{name}/{method}",
        call,
        {JSON: Returned, BYTES: bytes, EVENTS: str},
        query=CallQuery,
        bodies={JSON: Arguments, BYTES: bytes, FORM: dict},
    ),
)
