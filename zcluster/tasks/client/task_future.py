"""`TaskFuture`: the base of every future that zcluster returns, for tasks, actors and jobs on any backend.

The base keeps the state, unpickles the outcome for the first thread that asks for it, and notifies waiters. A subclass
says how to wait (`_wait`), how to cancel, and on which threads callbacks run:

    ClusterFuture   a task on a cluster                 tasks.client.futures
    ActorFuture     adds `await`, for calls of actors   actors.backend; on a cluster: actors.future
    ResultFuture    a result that Dask or Ray may keep  adapters.results

A connection completes a future with `settle`, `settle_error` or `settle_cancelled`, while it holds its channel's lock.
Other code uses the standard `set_result` and `set_exception`.

A standard future creates a lock and a condition, which takes longer than sending a task. A `TaskFuture` creates its
condition only when a standard method first needs it. `futures_lock` guards that creation, and the state of a future
that has no condition. Once a future has a condition, the condition guards the future's state and waiters, as the
standard library expects. A channel's lock is always taken before a condition.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import CancelledError, Future
from typing import TYPE_CHECKING, Any, ClassVar, Final, TypeVar

from zcluster.base.internals import HidesInternals
from zcluster.client.channel import futures_lock, holds_up_futures
from zcluster.client.shield import run_users_code, shielded
from zcluster.tasks.client.cancellation import in_event_loop
from zcluster.tasks.protocol import ENDED, RETURNED, Buffers
from zcluster.tasks.shipping import payload
from zcluster.tasks.shipping.pickling.futures import reduce_future

if TYPE_CHECKING:
    from zcluster.tasks.client.callbacks import Callbacks

T = TypeVar("T")

# The states of `concurrent.futures`.
PENDING: Final = "PENDING"
RUNNING: Final = "RUNNING"
CANCELLED: Final = "CANCELLED_AND_NOTIFIED"
FINISHED: Final = "FINISHED"
_CANCELLED_STATES: Final = frozenset({"CANCELLED", CANCELLED})
_DONE_STATES: Final = _CANCELLED_STATES | {FINISHED}


class TaskFuture(Future[T], metaclass=HidesInternals):
    """The future of a task: a `concurrent.futures.Future` that can also stop a running task.

    `result` raises the task's own exception, or WorkerDied, TaskTimeout, CancelledError or Closed.

    If the future is passed as an argument to another task, that task starts when the future is done, and receives its
    result. If the future fails or is cancelled, that task does not run, and ends in the same way.
    """

    _INTERNAL = (
        "callbacks",
        "has_started",
        "is_unwanted",
        "on_unwanted",
        "relays",
        "settle",
        "settle_cancelled",
        "settle_error",
    )

    has_started = False
    """The process that runs the call has reported its start."""
    is_unwanted = False
    on_unwanted: Callable[[], None] | None = None
    """`cancel(running=True)` sets `is_unwanted` and calls this function, if the future is running and its class does
    not override `cancel`."""

    _outcome: tuple[int, bytes, Buffers] | None = None
    """The arguments of `settle`, until they are decoded."""
    _keeps_original: ClassVar[bool] = False
    _original: tuple[int, bytes, Buffers] | None = None
    """If `_keeps_original` is set, this keeps the encoded outcome after it has been decoded, because the program may
    change the decoded value. It stays None for a simple immutable result, such as a number."""
    _before_use: tuple[Callable[[Any], None], ...] = ()
    """Functions that are called with the decoded result before the program can change it. They must not raise."""
    _made_condition: threading.Condition | None = None
    _calling_back: threading.Lock | None = None
    """A lock that is held from the future's completion until the `callbacks` thread has run its done-callbacks. It is
    None at all other times."""

    # Class-level defaults for the attributes that the standard constructor would set.
    _state = PENDING
    _result: Any = None
    _exception: BaseException | None = None
    _waiters: Any = ()
    _done_callbacks: Any = ()

    def __init__(self) -> None:
        """Skip the standard constructor, and set only the attributes that completion will change.

        This is only an optimization, so a subclass need not call it. CPython fixes the attribute layout of a class
        while it creates the first thirty instances. If those futures are all still pending, an attribute that is first
        set at completion makes every later future allocate a dictionary.
        """
        self._state = PENDING
        self._outcome = self._result = self._exception = self._made_condition = None

    def __reduce__(self) -> tuple[Any, ...]:
        return reduce_future(self)

    @property
    @shielded
    def _condition(self) -> threading.Condition:  # type: ignore[override]
        condition = self._made_condition
        if condition is None:
            with futures_lock:
                condition = self._made_condition
                if condition is None:
                    self._waiters, self._done_callbacks = [], []
                    condition = self._made_condition = threading.Condition()
            self._on_first_waiter()
        return condition

    # -- for subclasses to override -----------------------------------------------------------------------------------
    @property
    def callbacks(self) -> Callbacks | None:
        """The thread that runs the done-callbacks after `settle`. With None, the caller of `settle` runs them."""
        return None

    @property
    def relays(self) -> Callbacks | None:
        """The thread that passes the outcome to calls that depend on this future. With None, a done-callback does."""
        return None

    def _on_first_waiter(self) -> None:
        """React to the first use of the condition, by `wait`, `as_completed` or a callback."""

    def _load_outcome(self, status: int, data: bytes, buffers: Buffers) -> tuple[Any, BaseException | None]:
        """Return (result, None) or (None, exception) for the arguments of `settle`."""
        return payload.outcome(status, data, buffers)

    def _is_held_up_here(self) -> bool:
        """Return whether waiting for the future in this thread would deadlock.

        That is so if a finalizer or signal handler has interrupted code that must finish before the future can
        complete.
        """
        return holds_up_futures()

    def _wait(self, timeout: float | None) -> None:
        """Block until the future is done.

        Raises:
            TimeoutError: The timeout has passed.
            CancelledError: The future was cancelled. An override need not raise this.
        """
        super().exception(timeout)

    def cancel(self, running: bool = False) -> bool:
        """Cancel the task if it has not started, and return whether the future is cancelled.

        The call waits briefly for the router's answer. Inside an event loop it does not wait, so the future may still
        become cancelled after False was returned.

        Cancelling changes neither the order nor the attempts of other tasks. To save the round trips in a long loop of
        `cancel` calls, the router pauses this program's queued tasks for 5 ms at a time, or for up to 100 ms while the
        loop cancels tasks that workers already have. Other programs' tasks also wait while a paused task is the next to
        be assigned. If this program is stopped or holds the GIL during a pause, its tasks wait until it continues, and
        other programs' tasks overtake them after about a second.

        Args:
            running: also stop the task if it is running. No other task is interrupted. But on a cluster this ends the
                task's process, so any state that earlier tasks have left in that process is lost.

        Raises:
            NotSupported: The backend is Dask or Ray, and cannot cancel in this way.
        """
        if super().cancel():
            return True
        if running and self.on_unwanted is not None:
            self.is_unwanted = True
            self.on_unwanted()
        return False

    @shielded
    def add_done_callback(self, fn: Callable[[Future[T]], object]) -> None:
        """Call `fn(future)` when the future finishes, or at once if it is already done.

        On a cluster, the callbacks of a connection's futures run on one dedicated thread, in the order in which the
        futures finish. But if a task is cancelled before its start, its callbacks normally run in the
        thread that cancels it. `result`, `exception`, and a client's `wait` and `as_completed` wait for quick callbacks
        before they return, so that a progress counter that the callbacks update is up to date:

        * Such a call waits at most 50 ms, and not at all for a callback that has run longer than that.
        * No call waits while callbacks take more than 5% of the time, not counting the first 0.5 ms of each.
        * In an event loop, `result` and `exception` of a future that is already done do not wait.
        * The `wait` and `as_completed` of `concurrent.futures` do not wait for callbacks. `Executor.shutdown` waits for
          all callbacks.
        """
        with self._condition:
            if not self.done():
                super().add_done_callback(fn)
                return
        run_users_code(super().add_done_callback, fn)

    # -- completion, with the channel's lock held ---------------------------------------------------------------------
    def settle(self, status: int, data: bytes, buffers: list[Any] | None) -> None:
        """Complete the future with an encoded outcome. Like all `settle` methods, do nothing if it is already done."""
        if status == ENDED:
            self.settle_cancelled()
        elif self._state is PENDING:
            if data != payload.NONE or status != RETURNED:  # `_result` is None already
                self._outcome = (status, data, buffers)
            self._finish(FINISHED, status != RETURNED)

    def settle_error(self, error: BaseException) -> None:
        if self._state is PENDING:
            self._exception = error
            self._finish(FINISHED, True)

    def settle_cancelled(self) -> None:
        if self._state is PENDING:
            self._finish(CANCELLED, False)

    def _finish(self, state: str, has_failed: bool) -> None:
        """Set the final state, wake the waiters, and run or schedule the done-callbacks."""
        with futures_lock:
            condition = self._made_condition
            if condition is None:
                self._state = state
                return
        with condition:
            if self._done_callbacks and self.callbacks is not None:
                calling_back = threading.Lock()
                calling_back.acquire()
                self._calling_back = calling_back
            self._state = state
            for waiter in self._waiters:
                if state is CANCELLED:
                    waiter.add_cancelled(self)
                elif has_failed:
                    waiter.add_exception(self)
                else:
                    waiter.add_result(self)
            condition.notify_all()
        if self._done_callbacks:
            if (callbacks := self.callbacks) is None:
                self._call_back()
            else:
                callbacks.put(self._call_back)

    def _call_back(self) -> None:
        try:
            self._invoke_callbacks()  # type: ignore[attr-defined]
        finally:
            calling_back, self._calling_back = self._calling_back, None
            if calling_back is not None:
                calling_back.release()

    def _let_callbacks_finish(self, timeout: float | None, has_blocked: bool) -> None:
        """Wait briefly for the callbacks of a finished future.

        In an event loop, wait only if the caller has already blocked for the result (`has_blocked`).
        """
        calling_back, callbacks = self._calling_back, self.callbacks
        if calling_back and callbacks and not self._is_held_up_here() and (has_blocked or not in_event_loop()):
            callbacks.wait_if_quick(calling_back, timeout)

    # -- queries ------------------------------------------------------------------------------------------------------
    def done(self) -> bool:
        return self._state in _DONE_STATES

    def cancelled(self) -> bool:
        return self._state in _CANCELLED_STATES

    def running(self) -> bool:
        """Return whether the call is known to be running. Only calls that take long are reported as started."""
        return self._state is RUNNING or (self.has_started and self._state is PENDING)

    def result(self, timeout: float | None = None) -> T:
        """Return the task's result.

        Raises:
            Exception: The task's exception.
            WorkerDied: The task's process has died, and no further attempt is allowed.
            TimeoutError: The task is not done after `timeout` seconds. It is not cancelled.
            CancelledError: The call was cancelled.
            Closed: The client was closed before the result arrived.
        """
        if must_wait := self._state is not FINISHED:
            if self._state not in _DONE_STATES:
                self._wait(timeout)
            if self._state is not FINISHED:
                raise CancelledError()
        if self._calling_back is not None:
            self._let_callbacks_finish(timeout, must_wait)
        if self._outcome is not None:
            self._decode()
        if self._exception is not None:
            try:
                raise self._exception
            finally:
                del self  # breaks a cycle with the traceback
        return self._result  # type: ignore[no-any-return]

    def exception(self, timeout: float | None = None) -> BaseException | None:
        if must_wait := self._state not in _DONE_STATES:
            self._wait(timeout)
        if self._state is not FINISHED:
            raise CancelledError()
        if self._calling_back is not None:
            self._let_callbacks_finish(timeout, must_wait)
        if self._outcome is not None:
            self._decode()
        return self._exception

    @shielded
    def _decode(self) -> None:
        """Unpickle the outcome into the result or the exception, in the calling thread."""
        encoded = self._outcome
        if encoded is not None:
            status, data, buffers = encoded
            before_use = self._before_use
            if before_use and type(buffers) is list:
                # Two threads may decode at once. Copy the buffers, so that the slower thread does not read memory that
                # the program is already changing through the faster thread's result.
                buffers = list[Any](map(bytearray, buffers))
            decoded = run_users_code(self._load_outcome, status, data, buffers)
            if before_use and decoded[1] is None:
                for function in before_use:
                    run_users_code(function, decoded[0])
            with futures_lock:  # the first thread wins, so that all threads get the same object
                if self._outcome is not None:
                    self._result, self._exception = decoded
                    if self._keeps_original and (decoded[1] is not None or type(decoded[0]) not in payload.ATOMS):
                        self._original = encoded
                    self._outcome = None
                    if self._before_use:
                        self._before_use = ()

    def _get_snapshot(self) -> tuple[bool, bool, Any, BaseException | None]:
        """Return (done, cancelled, result, exception), which asyncio asks for from Python 3.14 on."""
        state = self._state
        if state is FINISHED:
            return True, False, self._result if self.exception() is None else None, self._exception
        return state in _DONE_STATES, state in _CANCELLED_STATES, None, None

    def _state_word(self) -> str:
        """Return "pending", "running", "cancelled" or "finished"."""
        return "running" if TaskFuture.running(self) else self._state.lower().split("_")[0]


def standard_traceback(text: str) -> BaseException:
    """Return the `__cause__` that `ProcessPoolExecutor` gives to an exception with this formatted traceback."""
    from concurrent.futures import process

    cause: BaseException = vars(process)["_RemoteTraceback"](f'\n"""\n{text}"""')
    return cause


def peek_error(future: TaskFuture[Any]) -> BaseException | None:
    """Return the error of a done future. This decodes no result, and the error does not count as retrieved."""
    encoded = future._outcome
    if encoded is None:
        return future._exception
    status, data, buffers = encoded
    if status == RETURNED:
        return None
    _, error = payload.outcome(status, data, buffers)
    return error
