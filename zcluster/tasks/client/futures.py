"""Futures of tasks: real `concurrent.futures.Future`s that cost little.

The standard one makes a lock and a condition for every future, which takes longer than sending the task. Here they are
made when something first asks for them (`wait`, `as_completed`, callbacks). Why that is safe: a condition is made, and
the state of a future without one is changed, under one short lock; the state of a future with a condition is changed,
and those who wait for it are told, under that condition, as the standard library expects. The channel's lock is taken
before conditions, never after.

`result` and `exception` need none of that: they drive the connection in the calling thread.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import CancelledError, Future
from typing import Any, Final, TypeVar

from zcluster.errors import Closed
from zcluster.tasks.client.connection import NOT_READY, ROUTER_S, Call, Link
from zcluster.tasks.protocol import ENDED, RETURNED
from zcluster.tasks.shipping import payload
from zcluster.tasks.shipping.program import Ready
from zcluster.tasks.worker import runner, startup
from zcluster.transport import liveness
from zcluster.types import NEVER

T = TypeVar("T")

PENDING = "PENDING"
CANCELLED = "CANCELLED_AND_NOTIFIED"
FINISHED = "FINISHED"
CANCEL_WAIT_S = 2.0

_making = threading.Lock()
os.register_at_fork(after_in_child=_making._at_fork_reinit)  # type: ignore[attr-defined]


class TaskFuture(Future[T]):
    """The future of one task."""

    pool: Any = None
    """Whose it is: a pool lives as long as anybody waits for one of its futures."""
    arguments: Any = None
    """Kept alive until the task ends, as in `concurrent.futures`: they may own a socket, a file or a proxy."""
    number = 0
    sent = False
    claim: Callable[[Any], None] | None = None

    # What the standard constructor sets; the instance gets its own when they change.
    _state = PENDING
    _runs = False
    _result: Any = None
    _exception: BaseException | None = None
    _waiters: Any = ()
    _done_callbacks: Any = ()
    _outcome: tuple[int, bytes, payload.Segments] | None = None
    _made_condition: threading.Condition | None = None

    def __init__(self, link: Link, ready: Ready, data: bytes, segments: payload.Segments, flags: int) -> None:
        # The standard constructor is left out on purpose.
        self._link = link
        self.ready = ready
        self.payload = data
        self.segments = segments
        self.flags = flags

    @property
    def _condition(self) -> threading.Condition:  # type: ignore[override]
        condition = self._made_condition
        if condition is None:
            with _making:
                condition = self._made_condition
                if condition is None:
                    self._waiters, self._done_callbacks = [], []
                    condition = self._made_condition = threading.Condition()
            if runner.inside and self._state is PENDING:
                # In a thread of its own, since the asker may hold conditions while it looks at this one.
                threading.Thread(target=claim_in_thread, args=(self._link, self), daemon=True).start()
        return condition

    # -- the end of the task, with the channel's lock -----------------------------------------------------------------
    def settle(self, status: int, data: bytes, segments: payload.Segments) -> None:
        if status == ENDED:
            self.settle_cancelled()
        elif self._state is PENDING:
            self._outcome = (status, data, segments)
            self._finished(FINISHED, failed=status != RETURNED)

    def settle_error(self, error: BaseException) -> None:
        if self._state is PENDING:
            self._exception = error
            self._finished(FINISHED, failed=True)

    def started(self) -> None:
        self._runs = True

    def settle_cancelled(self) -> None:
        if self._state is PENDING:
            self._finished(CANCELLED)

    def _finished(self, state: str, failed: bool = False) -> None:
        self.ready, self.payload, self.segments = NOT_READY, b"", None
        self.arguments = None
        with _making:
            condition = self._made_condition
            if condition is None:
                self._state = state
                return
        with condition:
            self._state = state
            for waiter in self._waiters:
                if state is CANCELLED:
                    waiter.add_cancelled(self)
                elif failed:
                    waiter.add_exception(self)
                else:
                    waiter.add_result(self)
            condition.notify_all()
        if self._done_callbacks:
            self._link.callbacks.put(self._invoke_callbacks)  # type: ignore[attr-defined]

    # -- asking -------------------------------------------------------------------------------------------------------
    def done(self) -> bool:
        return self._state is not PENDING

    def cancelled(self) -> bool:
        return self._state is CANCELLED

    def running(self) -> bool:
        """Has a worker begun with it, as far as was heard?"""
        return self._runs and self._state is PENDING

    def result(self, timeout: float | None = None) -> T:
        """What the task returned. Raises: what it raised; WorkerDied; TimeoutError; CancelledError; Closed."""
        if self._state is PENDING and not wait_for(self._link, self, timeout):
            raise TimeoutError()
        if self._outcome is not None:
            self._decode()
        if self._exception is not None:
            try:
                raise self._exception
            finally:
                self = None  # type: ignore[assignment]  # noqa: PLW0642 or the traceback keeps us, and we keep it
        if self._state is CANCELLED:
            raise CancelledError()
        return self._result  # type: ignore[no-any-return]

    def exception(self, timeout: float | None = None) -> BaseException | None:
        if self._state is PENDING and not wait_for(self._link, self, timeout):
            raise TimeoutError()
        if self._state is CANCELLED:
            raise CancelledError()
        if self._outcome is not None:
            self._decode()
        return self._exception

    def _decode(self) -> None:
        found = self._outcome
        if found is not None:
            decoded = payload.outcome(*found)
            with _making:  # of several threads that ask at once the first decides: all get the same object
                if self._outcome is not None:
                    self._result, self._exception = decoded
                    self._outcome = None

    def _get_snapshot(self) -> tuple[bool, bool, Any, BaseException | None]:
        """(done, cancelled, result, exception): what asyncio asks for from Python 3.14 on."""
        if self._state is FINISHED:
            return True, False, self._result if self.exception() is None else None, self._exception
        return self.done(), self.cancelled(), None, None

    def cancel(self, running: bool = False) -> bool:
        """Cancel a task that has not been started; asks the router, and waits for its answer for a moment.

        Inside an event loop it does not wait: after False the future may still become a cancelled one.

        Args:
            running: end it also if it runs already. Nothing else is ended with it.
        """
        if self._state is PENDING:
            cancel_calls(self._link, [self], running)
        return self._state is CANCELLED

    def add_done_callback(self, fn: Callable[[Future[T]], object]) -> None:
        super().add_done_callback(fn)
        if self._link.outbox and self._state is PENDING:
            self._link.flush()

    def __repr__(self) -> str:
        state = "running" if self.running() else self._state.lower().split("_")[0]
        if self._state is FINISHED:
            error = self.exception()
            state += f" returned {type(self._result).__name__}" if error is None else f" raised {type(error).__name__}"
        return f"<TaskFuture at {id(self):#x} state={state}>"

    def _repr_html_(self) -> str:
        from zcluster.notebook import future_form

        ready = self.ready  # its end may take it away at any moment
        if self._state is not FINISHED:
            state = "running" if self.running() else self._state.lower().split("_")[0]
            return future_form(state, ready.function.name if ready is not NOT_READY else "", "", None)
        error = self.exception()
        if error is not None:
            return future_form("raised", "", "", error)
        return future_form("finished", "", f"returned {type(self._result).__name__}", None)


def cancel_calls(link: Link, calls: Iterable[Call], running: bool = False) -> None:
    """Cancel those that nobody has started, or with `running` all. Callbacks of the first have been called then."""
    taken_back = link.cancel(calls, CANCEL_WAIT_S, running)
    if taken_back:
        callbacks: list[Callable[[], object]] = []
        with link.channel.lock:
            link.callbacks.here = callbacks
            try:
                for call in taken_back:
                    call.settle_cancelled()
            finally:
                link.callbacks.here = None
            link.channel.kick(recheck=True)
        for call_back in callbacks:
            call_back()


def gather(futures: Iterable[Future[T]]) -> list[T]:
    """Results in order. Ctrl-C ends the tasks, so that their workers are free."""
    found = list(futures)
    try:
        return [future.result() for future in found]
    except KeyboardInterrupt:
        by_link: dict[Link, list[Call]] = {}
        for future in found:
            if isinstance(future, TaskFuture):
                by_link.setdefault(future._link, []).append(future)
        for link, calls in by_link.items():
            cancel_calls(link, calls, running=True)
        raise


# -- waiting ----------------------------------------------------------------------------------------------------------
# A worker that only waits is one worker less, and the last one would wait for ever. So inside a task the awaited one is
# claimed from the router (`Link.claim`), and what nobody has started is run by who waits:
#
#     not started yet --> given back, run by whoever waits, and settled
#     started         --> its result comes; claimed again now and then, for it is queued anew should its worker die
#
# What is run here is run without the channel's lock, and on another thread if the wait has a time limit; see `nested`.
CLAIM_AGAIN_S: Final = 0.5


def wait_for(link: Link, call: Call, timeout_s: float | None) -> bool:
    """Block until `call.done()`, which is returned; `timeout_s` None: no limit. Raises: Closed."""
    if link.forks != liveness.forks:
        raise Closed("this future belongs to the parent process")
    if link.outbox:
        link.flush()
    if not runner.inside or not _may_block_workers(link):
        return link.channel.wait(call.done, timeout_s)
    give_up = NEVER if timeout_s is None else time.monotonic_ns() + int(timeout_s * 1e9)
    given: list[Call] = []
    while not call.done():
        for part in getattr(call, "parts", ()) or (call,):
            link.claim(part, given.append)
        left_s = (give_up - time.monotonic_ns()) / 1e9
        link.channel.wait(lambda: bool(given) or call.done(), max(0.0, min(CLAIM_AGAIN_S, left_s)))
        if given and timeout_s is None:
            _run_here(link, given.pop())
        elif given:
            _run_in_thread(link, given.pop())
        elif left_s <= 0:
            return call.done()
    return True


def _may_block_workers(link: Link) -> bool:
    """False for a private cluster other than the task's own: waiting for it occupies none of its workers."""
    return link.spec.directory == startup.directory or not link.spec.ephemeral


def wait_for_memory(link: Link) -> None:
    """Block while much data is on the way. Raises: Closed; Timeout, without a router for ROUTER_S."""
    while link.is_loaded():
        if runner.inside:
            with link.channel.lock:
                oldest = next(iter(link.calls.values()), None)
            if oldest is not None:
                wait_for(link, oldest, None)
        elif not link.channel.wait(lambda: not link.is_loaded(), ROUTER_S) and link.router_lost():
            raise link.no_router()


def claim_in_thread(link: Link, call: Call) -> None:
    """The same for a task inside a task that something other than `wait_for` waits for."""
    if _may_block_workers(link):
        link.claim(call, lambda given: _run_in_thread(link, given))


def _run_in_thread(link: Link, call: Call) -> None:
    threading.Thread(target=_run_here, args=(link, call), daemon=True).start()


def _run_here(link: Link, call: Call) -> None:
    """Run a task that was given back as a worker would, in this thread, and settle it."""
    from zcluster.tasks.worker import nested  # only tasks need it

    outcome = nested.run(link.spec, call.ready, call.payload, call.segments, call.flags)
    with link.channel.lock:
        call.settle(*outcome)
        link.channel.kick(recheck=True)
