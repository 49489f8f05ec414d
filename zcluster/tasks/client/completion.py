"""The `wait` and `as_completed` of `Client`, which give the same results as those of `concurrent.futures`.

The standard functions hold the condition locks of all futures in code that a signal handler can interrupt. A handler
that raised an exception there would leave a condition locked, and the connection would deadlock when it completed that
future.
"""

import concurrent.futures
import threading
from collections import deque
from collections.abc import Iterable, Iterator
from concurrent.futures import ALL_COMPLETED, FIRST_COMPLETED, FIRST_EXCEPTION, Future
from contextlib import suppress
from typing import Any, cast

from zcluster.client.channel import latest_condition
from zcluster.client.shield import ThreadWakeup, interruptible, reentered, shielded
from zcluster.errors import InvalidInput
from zcluster.host.platform.clock import monotonic
from zcluster.tasks.client.task_future import CANCELLED, FINISHED, TaskFuture
from zcluster.tasks.options import SECONDS_MAX


def _condition_of(future: Future[Any]) -> threading.Condition:
    """Return a future's condition, and record it so that a finalizer can check whether this thread holds it."""
    condition = future._condition
    if not latest_condition.is_held():
        latest_condition.is_held = cast("Any", condition)._is_owned
    return condition


class _Waiter:
    """Collects futures as they finish. Futures call its `add_...` methods, as they do with a standard waiter.

    Attributes:
        finished: The futures that are done, in the order in which they finished.
        has_failure: One of the futures has finished with an exception.
    """

    def __init__(self, futures: Iterable[Future[Any]], timeout: float | None) -> None:
        self.futures = dict.fromkeys(futures)
        self.finished: deque[Future[Any]] = deque()
        self.has_failure = False
        self.timeout = timeout
        self._needed = 1
        first = next(iter(self.futures), None)
        self._is_reentered = isinstance(first, TaskFuture) and first._is_held_up_here()
        self._wakeup = ThreadWakeup()
        self._deadline = None
        if timeout is not None:
            self._deadline = monotonic() + min(timeout, SECONDS_MAX)

    def add_result(self, future: Future[Any]) -> None:
        self.finished.append(future)
        if len(self.finished) >= self._needed:
            self._wakeup.set()

    add_cancelled = add_result

    def add_exception(self, future: Future[Any]) -> None:
        self.finished.append(future)
        self.has_failure = True
        self._wakeup.set()

    @shielded
    def attach(self) -> list[Future[Any]]:
        """Register this waiter with each unfinished future. Return the futures that are done already."""
        done = []
        for future in self.futures:
            with _condition_of(future):
                if future._state in (CANCELLED, FINISHED):
                    self.finished.append(future)
                    done.append(future)
                else:
                    future._waiters.append(cast("Any", self))
        return done

    @shielded
    def detach(self) -> None:
        try:
            for future in self.futures:
                self.detach_from(future)
        finally:
            if not self._is_reentered:
                # An exception that another thread raised in this one may have left the condition locked.
                latest_condition.is_held = bool

    def detach_from(self, future: Future[Any]) -> None:
        with _condition_of(future), suppress(ValueError):  # the future was done before `attach`
            future._waiters.remove(cast("Any", self))

    def sleep(self, needed: int, until_failure: bool = False) -> bool:
        """Wait until `needed` futures are in `finished`. Return False at the deadline."""
        self._needed = needed
        while True:
            self._wakeup.clear()
            if len(self.finished) >= needed or (until_failure and self.has_failure):
                return True
            seconds = self._left_s()
            if self._is_reentered and seconds != 0:
                raise reentered("waiting for a result")
            if not interruptible(self._wakeup.wait, seconds):
                return False

    def let_callbacks_finish(self, future: Future[Any]) -> None:
        if isinstance(future, TaskFuture) and future._calling_back is not None:
            future._let_callbacks_finish(self._left_s(), has_blocked=True)

    def _left_s(self) -> float | None:
        return None if self._deadline is None else max(0.0, self._deadline - monotonic())


def wait[F: Future[Any]](futures: Iterable[F], timeout: float | None, return_when: str) -> tuple[set[F], set[F]]:
    """Wait as `concurrent.futures.wait` does, and return the sets of finished and of unfinished futures.

    Raises:
        InvalidInput: `return_when` is none of the three constants of `concurrent.futures`.
    """
    if return_when not in (ALL_COMPLETED, FIRST_COMPLETED, FIRST_EXCEPTION):
        raise InvalidInput(f"return_when must be ALL_COMPLETED, FIRST_COMPLETED or FIRST_EXCEPTION: {return_when!r}")
    waiter = _Waiter(futures, timeout)
    needed = len(waiter.futures)
    if return_when == FIRST_COMPLETED:
        needed = min(needed, 1)
    until_failure = return_when == FIRST_EXCEPTION
    try:
        done_before = waiter.attach()
        if not (until_failure and any(map(_has_failed, done_before))):
            waiter.sleep(needed, until_failure)
    finally:
        waiter.detach()
    for future in waiter.finished:
        waiter.let_callbacks_finish(future)
    done = set(waiter.finished)
    result = concurrent.futures._base.DoneAndNotDoneFutures(done, waiter.futures.keys() - done)
    return cast("tuple[set[F], set[F]]", result)


def as_completed[F: Future[Any]](futures: Iterable[F], timeout: float | None) -> Iterator[F]:
    """Yield each future once, when it is done, and keep no reference to it afterwards.

    Raises:
        TimeoutError: Not all were done within `timeout` seconds.
    """
    waiter = _Waiter(futures, timeout)
    total = len(waiter.futures)
    try:
        waiter.attach()
        while waiter.futures:
            if not waiter.finished and not waiter.sleep(1):
                raise TimeoutError(f"{len(waiter.futures)} (of {total}) futures unfinished")
            waiter.let_callbacks_finish(waiter.finished[0])
            yield cast("F", _take_finished(waiter))
    finally:
        waiter.detach()


@shielded
def _take_finished(waiter: _Waiter) -> Future[Any]:
    future = waiter.finished.popleft()
    del waiter.futures[future]
    waiter.detach_from(future)
    return future


def _has_failed(future: Future[Any]) -> bool:
    return not future.cancelled() and future.exception() is not None
