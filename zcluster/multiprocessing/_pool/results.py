"""The result objects of a pool. They derive from the standard ones only for `isinstance` and for type checkers.

Their outcomes are delivered by one thread at a time. An unfinished result keeps its pool alive, and is listed in the
pool's `_cache`.
"""

from __future__ import annotations

import multiprocessing.pool
import sys
import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Protocol, Self

from zcluster.client.shield import ThreadWakeup, wait_checking_signals
from zcluster.host.platform.clock import monotonic

if TYPE_CHECKING:
    from zcluster.multiprocessing._pool.traffic import PoolSubmitter

    _StandardIterator = multiprocessing.pool.IMapIterator[Any]
else:
    _StandardIterator = multiprocessing.pool.IMapIterator

Outcome = tuple[bool, Any]
"""(True, result) or (False, exception)."""
Callback = Callable[[Any], object] | None


class Owner(Protocol):
    _cache: dict[int, object]
    _traffic: PoolSubmitter


class _Pending:
    def __init__(self, pool: Owner) -> None:
        self._pool: Owner | None = pool
        pool._cache[id(self)] = self

    def _leave_pool(self) -> None:
        if self._pool is not None:
            del self._pool._cache[id(self)]
            self._pool = None


class CallResult(_Pending, multiprocessing.pool.AsyncResult[Any]):
    """The result of `apply_async`. It is ready once its callback has run."""

    _awaited: threading.Event | None = None

    def __init__(self, pool: Owner, callback: Callback, error_callback: Callback) -> None:
        super().__init__(pool)
        self._callback = callback
        self._error_callback = error_callback
        self._is_ready = False
        self._success = True
        self._value: Any = None

    def receive(self, index: int, outcome: Outcome) -> None:
        self._success, self._value = outcome
        try:
            if self._success and self._callback:
                self._callback(self._value)
            if not self._success and self._error_callback:
                self._error_callback(self._value)
        except BaseException:  # in the standard pool, an exception from a callback causes a hang
            threading.excepthook(threading.ExceptHookArgs((*sys.exc_info(), threading.current_thread())))
        self._become_ready()

    def _become_ready(self) -> None:
        self._leave_pool()
        self._is_ready = True
        if self._awaited is not None:
            self._awaited.set()

    @property
    def _event(self) -> threading.Event:
        """The event for waiting threads. It is created lazily, because that costs as much as submitting a call."""
        event: threading.Event = self._awaited or vars(self).setdefault("_awaited", threading.Event())
        if self._is_ready:  # the results thread may have checked for the event before it existed
            event.set()
        return event

    def is_lone(self) -> bool:
        """Return whether this is its pool's only unfinished result."""
        return self._pool is not None and len(self._pool._cache) == 1

    def ready(self) -> bool:
        """Return whether the result is ready. If it is not, the pool stops holding calls back; see `loops`."""
        if not self._is_ready and (pool := self._pool) is not None:
            pool._traffic.loop.end()
        return self._is_ready

    def successful(self) -> bool:
        if not self.ready():
            raise ValueError(f"{self!r} not ready")
        return self._success

    def wait(self, timeout: float | None = None) -> None:
        if not self.ready():
            wait_checking_signals(self._event.wait, timeout)

    def get(self, timeout: float | None = None) -> Any:
        if not self.ready() and not wait_checking_signals(self._event.wait, timeout):
            raise multiprocessing.TimeoutError
        if not self._success:
            raise self._value
        return self._value


class ChunkResults(CallResult, multiprocessing.pool.MapResult[Any]):
    """The result of `map_async`. It is ready when all chunks have ended, and raises the first failure to arrive.

    Programs read `_number_left` and `_chunksize` for their progress bars.
    """

    def __init__(self, pool: Owner, length: int, chunksize: int, callback: Callback, error_callback: Callback) -> None:
        super().__init__(pool, callback, error_callback)
        self._value = [None] * length
        self._chunksize = chunksize
        self._number_left = 0
        if chunksize > 0:
            self._number_left = -(-length // chunksize)
        if not self._number_left:  # the standard pool also calls no callback for an empty map
            self._become_ready()

    def receive(self, index: int, outcome: Outcome) -> None:
        if self._success and outcome[0]:
            start = index * self._chunksize
            self._value[start : start + self._chunksize] = outcome[1]
        elif self._success:
            self._success, self._value = outcome
        self._number_left -= 1
        if not self._number_left:
            super().receive(0, (self._success, self._value))


class ResultIterator(_Pending, _StandardIterator):
    """The results of `imap` or `imap_unordered`. Iteration can continue after a call's exception has been raised.

    Attributes:
        consumed: the number of results that have been taken.
        on_consumed: a function that is called once, after the next result has been taken.
    """

    def __init__(self, pool: Owner, is_ordered: bool) -> None:
        super().__init__(pool)
        self.consumed = 0
        self.on_consumed: Callable[[], None] | None = None
        self._is_ordered = is_ordered
        # Consumers never take this lock, since Ctrl-C or a signal handler could interrupt them while they hold it.
        self._receiving = threading.Lock()
        self._wakeup = ThreadWakeup()
        self._items: deque[Outcome] = deque()
        # Outcomes that arrived out of order, by the index of the first outcome of each tuple.
        self._early: dict[int, tuple[Outcome, ...]] = {}
        self._index = 0  # the number of outcomes that have entered `_items`
        self._length: int | None = None

    def receive(self, index: int, *outcomes: Outcome) -> None:
        """Accept the outcomes of consecutive calls, the first of which has this index."""
        with self._receiving:
            if not self._is_ordered:
                index = self._index
            self._early[index] = outcomes
            while due := self._early.pop(self._index, None):
                self._items += due
                self._index += len(due)
            self._announce()

    def end_at(self, length: int) -> None:
        with self._receiving:
            self._length = length
            self._announce()

    def _announce(self) -> None:
        if self._index == self._length:
            self._leave_pool()
        self._wake()

    def _wake(self) -> None:
        if not self._wakeup.is_set():
            self._wakeup.set()

    def __iter__(self) -> Self:
        return self

    def _wait_for_outcome(self, timeout: float | None) -> Outcome:
        deadline = monotonic() + (timeout or 0)
        try:
            while True:
                was_complete = self._pool is None
                with suppress(IndexError):
                    return self._items.popleft()
                if was_complete:
                    raise StopIteration
                if not self._wakeup.wait(None if timeout is None else max(0.0, deadline - monotonic())):
                    raise multiprocessing.TimeoutError
        finally:
            if self._items or self._pool is None:  # another consumer may be waiting
                self._wake()

    def next(self, timeout: float | None = None) -> Any:
        try:
            outcome = self._items.popleft()
        except IndexError:
            outcome = None
        is_success, value = outcome or self._wait_for_outcome(timeout)
        self.consumed += 1
        on_consumed = self.on_consumed
        if on_consumed is not None:
            self.on_consumed = None
            on_consumed()
        if not is_success:
            raise value
        return value

    __next__ = next
