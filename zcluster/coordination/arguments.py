"""Checks that refuse a wrong client or a meaningless argument before anything is sent."""

import inspect
import math
from typing import Any, Protocol

from zcluster.errors import InvalidInput, WrongType


class HasKV(Protocol):
    """A client with a key-value store, or its `aio`."""

    @property
    def kv(self) -> Any: ...


def check_client(client: Any, user: str, *, in_loop: bool = False, twin: str = "") -> None:
    """Check that `user`, a class or a call, got the kind of client that it needs. `twin` takes the other kind.

    Raises:
        WrongType: It is not a client, or is the wrong one of `client` and `client.aio`.
        Closed: The client has been closed.
        NotSupported: The client's adapter has no store.
    """
    wanted = "`client.aio`" if in_loop else "a client from zcluster.connect()"
    if not hasattr(client, "kv"):
        raise WrongType(f"{user} needs {wanted} as its first argument, not {type(client).__name__}")
    if inspect.iscoroutinefunction(client.kv.get) == in_loop:
        return
    if in_loop:
        raise WrongType(f"{user} needs `client.aio`, not the blocking client; outside an event loop use {twin}")
    advice = f"use {twin}" if twin else "call it through asyncio.to_thread"
    raise WrongType(f"{user} blocks and needs the client itself, not `client.aio`; in an event loop {advice}")


def checked_timeout(timeout: Any) -> float:
    """Return a timeout in seconds, infinite for None or from 1e9 on.

    Raises:
        WrongType: The timeout is neither a number nor None.
        InvalidInput: It is negative or NaN.
    """
    if timeout is None:
        return math.inf
    if isinstance(timeout, bool):
        raise WrongType(
            f"timeout: seconds or None, not {timeout}; to choose whether to wait, write acquire(blocking={timeout})"
        )
    if not isinstance(timeout, int | float):
        raise WrongType(f"timeout must be seconds or None, not {type(timeout).__name__}")
    if not timeout >= 0:
        raise InvalidInput(f"timeout must be 0 or more seconds, or None to wait without a limit; not {timeout!r}")
    return timeout if timeout < 1e9 else math.inf


def check_blocking(blocking: Any, timeout: Any) -> None:
    """Check that `blocking` is a truth value, and that False has no timeout."""
    if not isinstance(blocking, int) or blocking not in (0, 1):
        raise WrongType(f"blocking must be True or False, not {blocking!r}")
    if not blocking and timeout is not None:
        raise InvalidInput("acquire takes blocking=False or a timeout, not both")


def check_callback(callback: Any) -> None:
    """Check that `callback` is callable and not a coroutine function."""
    if not callable(callback):
        raise WrongType(f"on_lost needs a function without arguments, not {type(callback).__name__}")
    if inspect.iscoroutinefunction(callback):
        raise WrongType("on_lost does not await its callback; pass a plain function, such as `task.cancel`")
