"""Wait for the futures among a call's arguments. Tasks and actors share this, on a cluster, on Dask and on Ray.

The futures are the call's *inputs*, and the call is their *dependant*. It is ready when every input has a result, or as
soon as one has failed or was cancelled. `shipping.pickling.futures` finds the inputs while the arguments are pickled.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from typing import Any, Final

from zcluster.errors import Unpicklable
from zcluster.shipping.calls import Outcome
from zcluster.tasks.client.task_future import TaskFuture
from zcluster.tasks.protocol import ENDED, RETURNED
from zcluster.transport import liveness

Ending = Outcome | BaseException
"""How an input has ended: with an exception, or with an outcome of any status that is still encoded."""

CANCELLED_INPUT: Final = Outcome(ENDED, b"", None)
_HAS_RESULT: Final = Outcome(RETURNED, b"", None)


def _check_for_exception(future: Any) -> Ending:
    error: BaseException | None = future.exception()
    return _HAS_RESULT if error is None else error


class Dependencies:
    """The inputs of one call. Safe for many threads.

    Args:
        on_ready: called at most once, with `failure`, by the thread that reports the deciding input.
        read: returns how a finished input has ended. The default leaves a result in its future.

    Attributes:
        unfinished: the inputs that have not been read, each with its position.
        results: what `read` has returned for the inputs with a result, by position.
        failure: how the first input without a result has ended; CANCELLED_INPUT if it was cancelled.
    """

    __slots__ = ("_forks", "_lock", "_on_ready", "_read", "failure", "results", "unfinished")

    def __init__(
        self,
        futures: Iterable[Any],
        on_ready: Callable[[Ending | None], None],
        read: Callable[[Any], Ending] = _check_for_exception,
    ) -> None:
        self.unfinished = {future: position for position, future in enumerate(futures)}
        self.results: list[Any] = [None] * len(self.unfinished)
        self.failure: Ending | None = None
        self._on_ready: Callable[[Ending | None], None] | None = on_ready
        self._read = read
        self._lock = threading.Lock()
        self._forks = liveness.forks

    def watch(self, futures: Iterable[Any], call_soon: Callable[..., None] | None = None) -> None:
        """Arrange for `on_done` to be called for each of these inputs; at once for those that are done.

        Args:
            call_soon: runs a function with its argument on another thread, so that a long chain cannot recurse.

        Raises:
            Unpicklable: Raised for an input that can never be done.
        """
        on_done = self.on_done if call_soon is None else partial(call_soon, self.on_done)
        for future in futures:
            _when_done(future, on_done)

    def on_done(self, future: Any) -> None:
        """Take an input that is done, and call `on_ready` if it was the deciding one."""
        on_ready = self._on_ready
        if on_ready is not None and self._forks == liveness.forks and self.take(future):
            on_ready(self.failure)

    def take(self, future: Any) -> bool:
        """Like `on_done`, but return whether the input was the deciding one, instead of calling `on_ready`."""
        if self._on_ready is None:
            return False
        try:
            ending = CANCELLED_INPUT if future.cancelled() else self._read(future)
        except Exception as error:  # a callback has no caller to tell
            ending = error
        with self._lock:
            if self._on_ready is None:
                return False
            position = self.unfinished.pop(future)
            if isinstance(ending, BaseException) or ending.status != RETURNED:
                self.failure = ending
            else:
                self.results[position] = ending
                if self.unfinished:
                    return False
            self._on_ready = None
            return True

    def abandon(self) -> None:
        """Stop waiting, and drop the inputs and their results. An unfinished input keeps this object alive."""
        with self._lock:
            self._on_ready = None
        self.unfinished, self.results, self._read = {}, [], _check_for_exception


class _Relay:
    """A waiter of a future, as `concurrent.futures.wait` installs one. It is notified with the channel's lock held."""

    def __init__(self, callback: Callable[[Any], object]) -> None:
        self._callback = callback

    def add_result(self, future: Any) -> None:
        future.relays.put(partial(self._callback, future))
        del self._callback  # the input must not keep its dependant alive

    add_exception = add_cancelled = add_result


def _when_done(future: Any, callback: Callable[[Any], object]) -> None:
    """Call `callback(future)` once a future of `concurrent.futures` or `asyncio` is done; at once if it is.

    A future with `relays` has it called there, because its done-callbacks may be waiting for the dependant.
    """
    if isinstance(future, TaskFuture) and future.relays is not None:
        with future._condition:
            if not future.done():
                future._waiters.append(_Relay(callback))
                return
        callback(future)
    elif isinstance(future, Future):
        Future.add_done_callback(future, callback)  # a subclass may take further locks
    elif future.done():
        callback(future)
    else:
        with suppress(RuntimeError):  # its loop is closed
            future.get_loop().call_soon_threadsafe(future.add_done_callback, callback)
            return
        raise Unpicklable("an asyncio future among the arguments will never be done, because its event loop is closed")


# Former name, kept for released programs.
Inputs = Dependencies
