"""The route of the services. Each request is one call of a handle, so replicas batch the calls of all requests."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from typing import Any, Final

import msgspec
from starlette.responses import Response

from zcluster import errors
from zcluster.actors.backend import ActorFuture
from zcluster.actors.items import Items
from zcluster.gateway.admission import LOGGER
from zcluster.gateway.events import HEARTBEAT, HEARTBEAT_S, event, send_events
from zcluster.gateway.exchange import EVENTS, JSON, Exchange, Route, json_response
from zcluster.gateway.problems import Problem, invalid, public_text
from zcluster.gateway.values import Arguments, check_plain, jsonable
from zcluster.shipping.payload import RemoteTraceback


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
    arguments = await exchange.read_json(Arguments, default=b"{}")
    check_plain(arguments.args, arguments.kwargs)
    function = getattr(exchange.client.service(name), method)
    async with exchange.waiting():
        future = function(*arguments.args, **arguments.kwargs)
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
        raise _problem(error, name, method)
    result = future.result()
    if not isinstance(result, Items):
        return json_response(Returned(_encodable(result, name, method)))
    try:
        await send_events(exchange, _events(result, name, method))
    finally:
        result.close()
    return None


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
    yield HEARTBEAT
    while True:
        pause = asyncio.timeout(HEARTBEAT_S)
        try:
            async with pause:
                item = await anext(items)
        except StopAsyncIteration:
            break
        except (Exception, SystemExit, KeyboardInterrupt) as error:
            if not pause.expired():
                raise _problem(error, name, method) from None
            yield HEARTBEAT
        else:
            yield event(_encodable(item, name, method))
    yield event(None, name="end")


def _encodable(value: Any, name: str, method: str) -> msgspec.Raw:
    try:
        return msgspec.Raw(msgspec.json.encode(jsonable(value)))
    except (TypeError, ValueError, OverflowError, RecursionError) as error:
        detail = f"the result of {name}.{method} cannot be sent as JSON: {public_text(error)}"
        raise Problem(502, "WrongType", detail, "applied") from None


def _no_method(name: str, method: str) -> Problem:
    return Problem(404, "NotFound", f"the service {name!r} has no public method {method!r}")


def _problem(error: BaseException, name: str, method: str) -> Exception:
    """Return the error that reports a failed call. What the method itself has raised says nothing about the cluster."""
    if not _is_remote(error):
        if isinstance(error, errors.UnknownService):  # its message names the other services
            return Problem(404, "UnknownService", f"no deployed module has a service {name!r}")
        if isinstance(error, errors.Timeout):
            return Problem(503, "Timeout", f"the service {name!r} has had no replica in time; the call was not made")
        if isinstance(error, errors.Busy):
            return error
        if isinstance(error, errors.ActorDied):
            return Problem(502, "ActorDied", f"a replica of {name!r} has died during the call", "unknown")
    if isinstance(error, AttributeError) and f"has no method {method!r}" in str(error):
        return _no_method(name, method)
    status = 500
    if isinstance(error, TypeError | ValueError) and not isinstance(error, errors.Unpicklable):
        status = 422
    else:
        LOGGER.warning("the call of %r has failed", f"{name}.{method}", exc_info=error)
    kind = type(error).__name__
    problem = Problem(status, "ServiceFailed", f"{name}.{method} raised {kind}: {public_text(error)}", "unknown")
    problem.body.error_type = kind
    return problem


def _is_remote(error: BaseException) -> bool:
    seen = set()
    while error.__cause__ is not None and id(error) not in seen:
        seen.add(id(error))
        error = error.__cause__
    return isinstance(error, RemoteTraceback)


ROUTES: Final = (
    Route("POST", "/v1/services/{name}/{method}", call, {JSON: Returned, EVENTS: str}, bodies={JSON: Arguments}),
)
