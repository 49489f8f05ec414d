"""Hand the exceptions of users' code to asyncio futures. StopIteration becomes RuntimeError, as in a coroutine.

In Python 3.11, a future that is given StopIteration stays pending for ever. It accepts a subclass, whose value then
passes for the result. So wherever a user's function may have raised, use these functions in place of asyncio's.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Generator
from concurrent.futures import Future
from typing import Any, TypeVar

T = TypeVar("T")


def for_future(error: BaseException, subject: str = "call") -> BaseException:
    """Return the exception to give to an asyncio future in place of `error`."""
    if not isinstance(error, StopIteration):
        return error
    replacement = RuntimeError(f"the {subject} raised StopIteration")
    replacement.__cause__ = error
    return replacement


class _Wrapper(asyncio.Future[T]):
    def set_exception(self, exception: BaseException, /) -> None:  # type: ignore[override]
        super().set_exception(for_future(exception))


class ThreadFuture(asyncio.Future[T]):
    """Stands in for a future of asyncio's own, so `exception` gives each error that such a future accepts."""

    def set_exception(self, exception: BaseException, /) -> None:  # type: ignore[override]
        super().set_exception(for_future(exception) if type(exception) is StopIteration else exception)

    def __await__(self) -> Generator[Any, None, T]:
        yield from super().__await__()
        return self.result()  # this generator turns a subclass of StopIteration into RuntimeError


def wrap_future(future: Future[T], wrapper: asyncio.Future[T] | None = None) -> asyncio.Future[T]:
    """Like `asyncio.wrap_future`. `wrapper` is a new future to use as the result."""
    wrapper = wrapper or _Wrapper()
    asyncio.futures._chain_future(future, wrapper)  # type: ignore[attr-defined]
    return wrapper


async def to_thread(function: Callable[[], T]) -> T:
    """Like `asyncio.to_thread`."""

    def call() -> T:
        try:
            return function()
        except StopIteration as error:
            raise for_future(error) from error

    return await asyncio.to_thread(call)
