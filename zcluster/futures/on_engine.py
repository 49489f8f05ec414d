"""A `ProcessPoolExecutor` on the direct engine: the death of a worker breaks it.

A call in flight counts as running, and cannot be cancelled. So only quick calls are sent far ahead, and they are taken
back if they turn slow.
"""

from __future__ import annotations

import concurrent.futures.process as standard
import os
import threading
import traceback
from concurrent.futures import Future, InvalidStateError
from concurrent.futures._base import PENDING
from concurrent.futures.process import BrokenProcessPool
from contextlib import suppress
from functools import partial

from zcluster.multiprocessing._direct import wire
from zcluster.multiprocessing._direct.engine import Engine

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from multiprocessing.process import BaseProcess
    from typing import Any

    from zcluster.multiprocessing._direct.engine import Call, Outcome, Place
    from zcluster.multiprocessing._direct.worker import Setup

WINDOW_MAX = 1024
PICKLED_BYTES_MAX = 128 << 20
"""`submit` waits while the unfinished calls are larger, because each has a copy of its arguments."""
# Programs compare these two texts of the standard pool.
LOST = "A process in the process pool was terminated abruptly while the future was running or pending."
REFUSED = "A child process terminated abruptly, the process pool is not usable anymore"


class EngineExecutor(Engine):
    """The target of a call is its future.

    Attributes:
        refusal: the text with which a broken pool refuses a submit.
    """

    is_executor = True
    wrap_error = vars(standard)["_ExceptionWithTraceback"]

    def __init__(self, count: int, context: Any, setup: Setup) -> None:
        super().__init__(count, context.Process, setup)
        self.window = self.window_min = 2 * count + standard.EXTRA_QUEUED_CALLS  # as many as the standard sends
        self.refusal: str | bool = False
        self._forks = context.get_start_method() == "fork"
        self._processes: dict[int | None, BaseProcess] = {}
        self._unused = self.places[::-1]
        self._results = self._reuses = 0  # as in the standard, each result lets one submit do without a new worker
        self._is_cancelling = self._is_killing = False
        self._submitting = threading.RLock()
        self._room = threading.Event()

    def submit(self, function: Callable[..., Any], /, *args: Any, **keywords: Any) -> Future[Any]:
        while not self.has_room(PICKLED_BYTES_MAX) and self.thread is not threading.current_thread():
            self._check_open()
            self._room.clear()
            self._room.wait(0.1)
        future: Future[Any] = Future()
        carrier = wire.current_carrier()
        call = self.pack(future, 0, function, args, keywords, carrier, _mapped_by(function) if carrier else None)
        with self._submitting:
            self._check_open()
            if self._unused:
                self._grow()
            if isinstance(call, BaseException):
                call.__cause__ = _as_cause("".join(traceback.format_exception(call)), '"""')
                future.set_exception(call)
            else:
                self.put(call)
        return future

    def _check_open(self) -> None:
        if self.refusal:
            raise BrokenProcessPool(self.refusal)
        if vars(standard)["_global_shutdown"]:
            raise RuntimeError("cannot schedule new futures after interpreter shutdown")
        if self.is_closed:
            raise RuntimeError("cannot schedule new futures after shutdown")

    def _grow(self) -> None:
        """Start a worker if none is idle. Forks all start at once, because they must precede the thread."""
        if self._reuses < self._results:
            self._reuses += 1
            return
        try:
            for _ in range(len(self._unused) if self._forks else 1):
                self._start(self._unused[-1])
                self._unused.pop()
        finally:
            if self.thread.ident is None and self._processes:
                self.thread.start()
                vars(standard)["_threads_wakeups"][self.thread] = self  # at exit it calls `wakeup`, and joins
            self.wake()

    def _start(self, place: Place) -> None:
        process = self.start_worker(place)
        self._processes[process.pid] = process

    def wakeup(self) -> None:
        if self._pid == os.getpid():  # in a fork, a thread that is gone may hold the lock
            self.shutdown(wait=False)

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        with self._submitting:
            self._is_cancelling |= cancel_futures
            self.close()
            if self.thread.ident is None and self.places:
                self.end()
        if wait and self.thread.ident is not None:
            self.thread.join()

    def end(self) -> None:
        super().end()
        self._processes = {}  # each holds descriptors
        vars(standard)["_threads_wakeups"].pop(self.thread, None)

    def processes(self) -> dict[int | None, BaseProcess]:
        return self._processes

    def end_workers(self, method: str) -> None:
        """After `shutdown`, call the method `terminate` or `kill` of each worker's `Process`."""
        with self._submitting:
            self._is_killing = True  # so that no replacement escapes
            for process in self._processes.copy().values():
                with suppress(ValueError):  # the program has closed the `Process`
                    getattr(process, method)()

    def may_start(self, call: Call) -> bool:
        return bool(call[0].set_running_or_notify_cancel())

    def on_return(self, calls: list[Call]) -> None:
        for future, *_ in calls:
            future._state = PENDING

    def on_turn(self, outcomes: int, is_quiet: bool) -> None:
        # More outcomes than workers since the last turn mean quick calls.
        if is_quiet or self._is_cancelling:
            self.window = self.window_min
        elif outcomes:
            wanted = max(self.window_min + 4 * (outcomes - self.count), self.window * 3 // 4)
            self.window = max(self.window_min, min(wanted, WINDOW_MAX))
        if len(self.flying) > self.window * (1 if is_quiet or self._is_cancelling else 4):
            self.take_back()
        if self._is_cancelling:
            self.fill()
            for future, *_ in self.pop_waiting():
                future.cancel()
                future.set_running_or_notify_cancel()  # tells `wait` and `as_completed`
        if not self._room.is_set():
            self._room.set()

    def finish(self, outcomes: list[Outcome]) -> None:
        self._results += len(outcomes)
        for call, is_success, value in outcomes:
            try:
                (call[0].set_result if is_success else call[0].set_exception)(value)
            except InvalidStateError:  # it was cancelled before the pool broke, or the program has set its result
                pass

    def on_unloadable(self, error: BaseException) -> BaseException:
        raise error

    def on_exit(self, place: Place, process: BaseProcess, code: int | None) -> None:
        with self._submitting:
            if place.cells[wire.PHASE] != wire.RETIRED or self._is_killing:
                raise _WorkerEnded(f"Process {process.pid} terminated abruptly with exit code {code}" if code else "")
            del self._processes[process.pid]
            self._start(place)

    def on_error(self, error: BaseException) -> None:
        with self._submitting:
            self.refusal = REFUSED
        cause = str(error) if isinstance(error, _WorkerEnded) else "".join(traceback.format_exception(error))
        for call in self.unfinished():
            broken = BrokenProcessPool(LOST)  # each its own, or they would share a traceback
            broken.__cause__ = _as_cause(cause, "'''") if cause else None
            self.finish([(call, False, broken)])


class _WorkerEnded(Exception):
    """Breaks the pool."""


def _mapped_by(function: Any) -> object:
    """Return the program's function, if this one runs a chunk of a `map`."""
    is_chunk = type(function) is partial and getattr(function.func, "__module__", "") == "zcluster.futures.process"
    return function.args[0] if is_chunk else None


def _as_cause(text: str, quotes: str) -> BaseException:
    cause: BaseException = vars(standard)["_RemoteTraceback"](f"\n{quotes}\n{text}{quotes}")
    return cause
