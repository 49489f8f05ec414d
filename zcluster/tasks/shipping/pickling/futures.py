"""Pickle a future among a call's arguments as a gap that its result fills. The same for every backend.

    sender      with collecting() as futures:            futures == {a: 0, b: 1}
                    data = dumps((a, [b, a]))
    receiver    with providing([1, 2]):
                    loads(data)                          (1, [2, 1])

Futures are found while the arguments are pickled, so they may be anywhere in them, and a call without any pays nothing.
Outside `collecting`, a future refuses to be pickled, with an error that says what to do.

A `TaskFuture` reduces itself. For other futures, a pickler's `reducer_override` must call `reduce_future`.
"""

import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager
from typing import Any, Final

from zcluster.errors import Unpicklable

Futures = dict[Any, int]
"""The distinct futures in a pickle, in order, each with the index of its result."""

MISPLACED: Final = (
    "a future stands for its result only in the arguments of a task. Pass it as an argument, or use future.result()"
)


class _Current(threading.local):
    """The futures that this thread is collecting, and the results that it is providing."""

    futures: Futures | None = None
    results: Sequence[Any] | None = None


current: Final = _Current()


def is_future(value: object) -> bool:
    """Return whether the value is a future of `concurrent.futures` or of `asyncio`."""
    kind = type(value)
    return issubclass(kind, Future) or hasattr(kind, "_asyncio_future_blocking")


@contextmanager
def collecting() -> Iterator[Futures]:
    """Collect the futures in everything that this thread pickles inside the block."""
    before, current.futures = current.futures, {}
    try:
        yield current.futures
    finally:
        current.futures = before


def reduce_future(future: Any) -> tuple[Any, ...]:
    """Reduce a future to the gap for its result.

    Raises:
        Unpicklable: Raised outside `collecting`.
    """
    futures = current.futures
    if futures is None:
        raise Unpicklable(MISPLACED)
    return _result, (futures.setdefault(future, len(futures)),)


@contextmanager
def providing(results: Sequence[Any]) -> Iterator[None]:
    """Fill the gaps in everything that this thread unpickles inside the block."""
    before, current.results = current.results, results
    try:
        yield
    finally:
        current.results = before


def _result(index: int) -> Any:
    if current.results is None:  # an argument has pickled the future by itself, to unpickle it later
        raise Unpicklable(MISPLACED)
    return current.results[index]
