"""The result objects of a pool. They derive from the standard ones only for `isinstance` and for type checkers.

An unfinished result keeps its pool alive, and is listed in the pool's `_cache`.
"""

from __future__ import annotations

import multiprocessing.pool
import queue
import sys
import threading
from contextlib import suppress
from functools import partial

from zcluster.base.text.notices import notify
from zcluster.host.guest.threads import wait_checking_signals
from zcluster.multiprocessing._direct.wire import current_carrier
from zcluster.multiprocessing._pool.line import Line

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from typing import Any, Self

    from zcluster.multiprocessing._pool import Pool

    Outcome = tuple[bool, Any]
    """(True, result) or (False, exception)."""
    Callback = Callable[[Any], object] | None
    _StandardIterator = multiprocessing.pool.IMapIterator[Any]
else:
    _StandardIterator = multiprocessing.pool.IMapIterator


class Callbacks(Line):
    """Runs a pool's callbacks. As in the standard pool, later outcomes wait for a callback, and calls do not."""

    is_stopped = False
    _has_told_of_death = False

    def tell_of_death(self, error: BaseException) -> None:
        """Print a notice at the first WorkerDied, because many programs never read their results."""
        died = getattr(sys.modules.get("zcluster.task_errors"), "WorkerDied", ())
        if not self._has_told_of_death and isinstance(error, died):
            self._has_told_of_death = True
            notify(f"a call of the pool was lost, so its result raises WorkerDied: {error}")


class Receiver:
    """Takes the outcomes of one request.

    Attributes:
        may_batch: it is a map whose chunks may be sent together, because `Backend.attend` follows them at once.
        carrier: of the span in which the request was made.
    """

    may_batch = False
    _has_callback = False

    def __init__(self, pool: Pool) -> None:
        self.carrier = current_carrier()
        self._pool: Pool | None = pool
        self._callbacks = pool._callbacks
        pool._cache[id(self)] = self

    def receive(self, index: int, outcomes: Sequence[Outcome]) -> None:
        """Take the outcomes of consecutive calls, from any thread. This neither blocks nor runs the program's code."""
        for is_success, value in outcomes:
            if not is_success:
                self._callbacks.tell_of_death(value)
        if self._has_callback or self._callbacks.jobs:
            self._callbacks.add(partial(self._accept_late, index, outcomes))
        else:
            self._accept(index, outcomes)

    def _accept_late(self, index: int, outcomes: Sequence[Outcome]) -> None:
        if not self._callbacks.is_stopped:
            self._accept(index, outcomes)

    def _accept(self, index: int, outcomes: Sequence[Outcome]) -> None:
        raise NotImplementedError

    def leave_pool(self) -> None:
        if (pool := self._pool) is not None:
            pool._cache.pop(id(self), None)
            self._pool = None


class CallResult(Receiver, multiprocessing.pool.AsyncResult["Any"]):
    """The result of `apply_async`. It is ready once its callback has run."""

    _awaited: threading.Event | None = None
    _is_ready = False
    _success = True
    _value: Any = None

    def __init__(self, pool: Pool, callback: Callback, error_callback: Callback) -> None:
        super().__init__(pool)
        self._callback, self._error_callback = callback, error_callback
        self._has_callback = callback is not None or error_callback is not None

    def _accept(self, index: int, outcomes: Sequence[Outcome]) -> None:
        self._success, self._value = outcomes[0]
        try:
            if callback := self._callback if self._success else self._error_callback:
                callback(self._value)
        except BaseException:  # in the standard pool, an exception from a callback causes a hang
            threading.excepthook(threading.ExceptHookArgs((*sys.exc_info(), threading.current_thread())))
        self._become_ready()

    def _become_ready(self) -> None:
        self.leave_pool()
        self._is_ready = True
        if self._awaited is not None:
            self._awaited.set()

    @property
    def _event(self) -> threading.Event:
        """The event for waiting threads. It is created lazily, because that costs as much as submitting a call."""
        event: threading.Event = self._awaited or vars(self).setdefault("_awaited", threading.Event())
        if self._is_ready:  # the delivering thread may have checked for the event before it existed
            event.set()
        return event

    def ready(self) -> bool:
        return self._is_ready

    def wait(self, timeout: float | None = None) -> None:
        if (pool := self._pool) is not None:
            is_brief = timeout is not None or self._has_callback  # only an outcome's arrival can end `attend`
            pool._feeder.backend.attend(lambda: is_brief or bool(self._callbacks.jobs) or self._is_ready)
        if not self._is_ready:
            wait_checking_signals(self._event.wait, timeout)


class ChunkResults(CallResult, multiprocessing.pool.MapResult["Any"]):
    """The result of `map_async`. It is ready when all chunks have ended, and raises the first failure to arrive.

    Programs read `_number_left` and `_chunksize` for their progress bars.

    Attributes:
        length: the number of chunks.
        sent: so many of them may have been sent.
    """

    def __init__(self, pool: Pool, length: int, chunksize: int, callback: Callback, error_callback: Callback) -> None:
        super().__init__(pool, callback, error_callback)
        self._value = [None] * length
        self._chunksize = chunksize
        self.sent = 0
        self.length = self._number_left = -(-length // chunksize) if chunksize > 0 else 0
        self._accepting = threading.RLock()
        if not self._number_left:  # the standard pool also calls no callback for an empty map
            self._become_ready()

    def _accept(self, index: int, outcomes: Sequence[Outcome]) -> None:
        with self._accepting:
            for number, (is_success, value) in enumerate(outcomes, index):
                if self._success and is_success:
                    self._value[number * self._chunksize : (number + 1) * self._chunksize] = value
                elif self._success:
                    self._success, self._value = False, value
            self._number_left -= len(outcomes)
            if self._number_left:
                return
        super()._accept(0, [(self._success, self._value)])


class ResultIterator(Receiver, _StandardIterator):
    """The results of `imap` or `imap_unordered`. Iteration can continue after a call's exception has been raised.

    Attributes:
        consumed: the number of results that have been taken.
        on_consumed: a function that is called after each of them.
    """

    def __init__(self, pool: Pool, is_ordered: bool) -> None:
        super().__init__(pool)
        self.consumed = 0
        self.on_consumed: Callable[[], None] | None = None
        self._is_ordered = is_ordered
        # Consumers never take this lock, since Ctrl-C or a signal handler could interrupt them while they hold it.
        self._accepting = threading.Lock()
        self._due: queue.SimpleQueue[Outcome | None] = queue.SimpleQueue()  # None follows the last outcome
        self._early: dict[int, Sequence[Outcome]] = {}  # by the index of the first of each
        self._index = 0  # the number of outcomes that have entered `_due`
        self._length: int | None = None

    def _accept(self, index: int, outcomes: Sequence[Outcome]) -> None:
        with self._accepting:
            if self._is_ordered and index != self._index:
                self._early[index] = outcomes
                return
            while outcomes:
                for outcome in outcomes:
                    self._due.put(outcome)
                self._index += len(outcomes)
                outcomes = self._early.pop(self._index, ())
            if self._index == self._length:
                self._end()

    def end_at(self, length: int) -> None:
        with self._accepting:
            self._length = length
            if self._index == length:
                self._end()

    def _end(self) -> None:
        self.leave_pool()
        self._due.put(None)

    def __iter__(self) -> Self:
        return self

    def _take(self, taken: list[Outcome | None], timeout: float | None) -> bool:
        with suppress(queue.Empty):
            taken.append(self._due.get(True, timeout and max(0, timeout)))
        return bool(taken)

    def next(self, timeout: float | None = None) -> Any:
        try:
            outcome = self._due.get_nowait()
        except queue.Empty:
            taken: list[Outcome | None] = []
            if not wait_checking_signals(partial(self._take, taken), timeout):
                raise multiprocessing.TimeoutError from None
            outcome = taken[0]
        if outcome is None:
            self._due.put(None)  # for the next consumer
            raise StopIteration
        self.consumed += 1
        if self.on_consumed is not None:
            self.on_consumed()
        if not outcome[0]:
            raise outcome[1]
        return outcome[1]

    __next__ = next
