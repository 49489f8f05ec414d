"""The futures of a cluster's tasks, and how to wait for them and cancel them.

`result` and `exception` need no condition variable (see `task_future`), because they drive the connection in the
calling thread.
"""

import threading
from collections import deque
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from functools import partial
from typing import Any, Final, TypeVar

from zcluster.base import tracing
from zcluster.base.types import NEVER, Nanoseconds
from zcluster.client.shield import interruptible, reentered, run_users_code, shielded
from zcluster.errors import Closed
from zcluster.host.platform.clock import monotonic_ns
from zcluster.tasks.client.backend import TaskBackend
from zcluster.tasks.client.call import NOT_PREPARED, Call
from zcluster.tasks.client.callbacks import Callbacks
from zcluster.tasks.client.connection import RouterConnection
from zcluster.tasks.client.task_future import CANCELLED, FINISHED, PENDING, TaskFuture
from zcluster.tasks.protocol import RETURNED, Buffers, TaskId
from zcluster.tasks.shared_files import Lent
from zcluster.tasks.shipping import payload
from zcluster.tasks.shipping.definitions import PreparedCall
from zcluster.tasks.shipping.traced import add_carrier
from zcluster.tasks.worker import runner, startup
from zcluster.transport import liveness

T = TypeVar("T")

CANCEL_WAIT_S = 2.0


class ClusterFuture(TaskFuture[T]):
    """The future of one task on a cluster. It also serves as the task's `Call` in the connection."""

    backend: TaskBackend | None
    """Keeps the backend, and so its connection, alive as long as the future."""
    arguments: Any
    """The call's function and arguments. As in `concurrent.futures`, they are kept alive until the task ends, because
    they may own a socket, a file or a proxy. A call that has `buffers` does not keep them, so that large data is not
    held twice."""
    on_reclaimed: Callable[[Any], None] | None = None

    _keeps_original = True

    def __init__(
        self, link: RouterConnection, prepared: PreparedCall, data: bytes, buffers: Buffers, flags: int
    ) -> None:
        TaskFuture.__init__(self)
        self._link = link
        self.prepared = prepared
        self.payload = data
        self.buffers = buffers
        self.flags = flags
        self.trace = tracing.current_carrier()
        self.number = 0
        self.sent = False
        self.backend = self.arguments = None
        self._dependants: list[Callable[[Any], None]] | None = None

    @property
    def callbacks(self) -> Callbacks:
        return self._link.callbacks

    @property
    def relays(self) -> Callbacks:
        return self._link.relays

    # -- completion, with the channel's lock held ---------------------------------------------------------------------
    def started(self) -> None:
        self.has_started = True

    def add_dependant(self, on_done: Callable[[Any], None]) -> None:
        """Call `on_done(self)`, with the channel's lock held, when this pending future completes."""
        if self._dependants is None:
            self._dependants = []
        self._dependants.append(on_done)

    def _finish(self, state: str, has_failed: bool) -> None:
        self.prepared, self.payload, self.buffers = NOT_PREPARED, b"", None
        self.arguments = None
        TaskFuture._finish(self, state, has_failed)
        if self._dependants is not None:
            dependants, self._dependants = self._dependants, None
            for on_done in dependants:
                on_done(self)

    # -- waiting, cancelling and showing ------------------------------------------------------------------------------
    def _wait(self, timeout: float | None) -> None:
        if not wait_for(self._link, self, timeout):
            raise TimeoutError()

    def _on_first_waiter(self) -> None:
        """If the caller is itself a task, reclaim this subtask and run it on its behalf, to prevent a deadlock."""
        if runner.inside and self._state is PENDING:
            # Use another thread, because the caller may hold the conditions of other futures.
            threading.Thread(target=reclaim_in_thread, args=(self._link, self), daemon=True).start()

    def _is_held_up_here(self) -> bool:
        return self._link.channel.is_entered()

    def encoded_outcome(self) -> tuple[int, bytes, Buffers] | None:
        """Return the task's outcome in the encoded form in which it arrived.

        Return None if the outcome is available only through `result` or `exception`.
        """
        encoded = self._outcome or self._original
        if encoded is None and self._state is FINISHED and self._result is None and self._exception is None:
            return RETURNED, payload.NONE, None
        return None if encoded is None or type(encoded[2]) is payload.Loaded else encoded

    def cancel(self, running: bool = False) -> bool:
        if self._state is PENDING:
            cancel_calls(self._link, [self], running)
        return self._state is CANCELLED

    def add_done_callback(self, fn: Callable[[Future[T]], object]) -> None:
        """Add the callback, and flush the outbox, since this future's call may still be buffered there."""
        super().add_done_callback(fn)
        if self._link.outbox and self._state is PENDING and not self._link.channel.is_entered():
            self._link.flush()

    def __repr__(self) -> str:
        state = self._state_word()
        if self._state is FINISHED:
            error = self.exception()
            state += f" returned {type(self._result).__name__}" if error is None else f" raised {type(error).__name__}"
        return f"<TaskFuture at {id(self):#x} state={state}>"

    def _repr_html_(self) -> str:
        from zcluster.base.text.notebook import future_form

        prepared = self.prepared  # another thread clears the attribute when the task ends
        if self._state is not FINISHED:
            state = self._state_word()
            return future_form(state, prepared.function.name if prepared is not NOT_PREPARED else "", "", None)
        error = self.exception()
        if error is not None:
            return future_form("raised", "", "", error)
        return future_form("finished", "", f"returned {type(self._result).__name__}", None)


@shielded
def cancel_calls(link: RouterConnection, calls: Iterable[Call], running: bool = False) -> None:
    """Cancel the calls that have not started, or with `running` all of them.

    The callbacks of the calls that are taken back before this function returns run in this thread. In an event loop
    the function does not wait for the router, so a call that the router has is taken back only later.
    """
    if link.channel.postpones(cancel_calls, link, calls, running):
        return
    taken_back = link.cancel(calls, CANCEL_WAIT_S, running)
    if taken_back:
        callbacks: list[Callable[[], object]] = []
        with link.channel.lock:
            link.callbacks.here = callbacks
            try:
                for call in taken_back:
                    call.settle_cancelled()
                if link.waiting.due:  # the calls that depend on the cancelled ones
                    link.release_due()
                    link.flush()
            finally:
                link.callbacks.here = None
            link.channel.kick(recheck=True)
        _call_back(link, callbacks)


def _call_back(link: RouterConnection, callbacks: list[Callable[[], object]]) -> None:
    """Run callbacks in this thread. If a signal handler raises, pass the remaining ones to the callback thread."""
    remaining = deque(callbacks)

    def call_all() -> None:
        while remaining:
            callback = remaining.popleft()
            callback()

    try:
        run_users_code(call_all)
    finally:
        with link.channel.lock:
            for callback in remaining:
                link.callbacks.put(callback)


def stop_tasks(futures: Iterable[Future[Any]]) -> None:
    """Cancel the cluster tasks among `futures`, even running ones, with one message for each connection."""
    by_link: dict[RouterConnection, list[Call]] = {}
    for future in futures:
        if isinstance(future, ClusterFuture):
            by_link.setdefault(future._link, []).append(future)
    for link, calls in by_link.items():
        cancel_calls(link, calls, running=True)


def gather[T](futures: Iterable[Future[T]]) -> list[T]:
    """Return the results in order. Ctrl-C stops the tasks, to free their workers."""
    awaited = list(futures)
    try:
        return [future.result() for future in awaited]
    except KeyboardInterrupt:
        stop_tasks(awaited)
        raise


# -- waiting ----------------------------------------------------------------------------------------------------------
# A task that waits for another task blocks its worker, and the pool would deadlock once all workers wait. So a waiting
# task asks the router to hand the awaited task back:
#
#     not started --> the router hands it back, and the waiting task runs it
#     started     --> its result will arrive. The request is repeated, because the task is requeued if its worker dies
#
# A reclaimed task runs without the channel's lock, and on another thread if the wait has a time limit; see `nested`.
# If the awaited task is still waiting for its inputs, the waiting task first reclaims those inputs in the same way.
RECLAIM_INTERVAL_S: Final = 0.5


@shielded
def wait_for(
    link: RouterConnection, call: Call, timeout_s: float | None, done: Callable[[], bool] | None = None
) -> bool:
    """Block until the call is done or `timeout_s` has passed, and return whether it is done.

    Args:
        done: the condition to wait for instead of `call.done`, for a caller that also waits for other events.

    Raises:
        Closed: The connection is closed, or belongs to the process from which this one was forked.
    """
    if link.forks != liveness.forks:
        raise Closed("this future belongs to the parent process; wait for it there")
    if link.channel.is_entered():
        raise reentered("waiting for a task")
    if link.outbox:
        link.flush()
    if not runner.inside or not _may_block_workers(link):
        return link.channel.wait(done or call.done, timeout_s)
    deadline = NEVER if timeout_s is None else monotonic_ns() + int(timeout_s * 1e9)
    if call in link.waiting.calls and not _wait_for_inputs(link, call, deadline):
        return call.done()
    return _wait_and_reclaim(link, call, deadline, done or call.done)


def _wait_and_reclaim(link: RouterConnection, call: Call, deadline: Nanoseconds, done: Callable[[], bool]) -> bool:
    """Wait until `done()`, and run the call if the router hands it back. Return False at the deadline."""
    reclaimed: list[Call] = []
    asking = True

    def take(part: Call) -> None:
        if asking:
            reclaimed.append(part)
        else:  # the reply came after the wait had ended
            _run_in_thread(link, part)

    try:
        while not done():
            for part in getattr(call, "parts", ()) or (call,):
                link.reclaim(part, take)
            left_s = (deadline - monotonic_ns()) / 1e9
            link.channel.wait(lambda: bool(reclaimed) or done(), max(0.0, min(RECLAIM_INTERVAL_S, left_s)))
            if reclaimed and deadline == NEVER:
                _run_here(link, reclaimed.pop())
            elif reclaimed:
                _run_in_thread(link, reclaimed.pop())
            elif left_s <= 0:
                return done()
        return True
    finally:
        with link.channel.lock:
            asking = False
        for part in reclaimed:
            _run_in_thread(link, part)


def _wait_for_inputs(link: RouterConnection, call: Call, deadline: Nanoseconds) -> bool:
    """Wait until a dependant is submitted or done, reclaiming its inputs depth first. Return False at the deadline."""
    waiting = link.waiting
    stack = [call]

    def is_over() -> bool:
        return call not in waiting.calls

    while not is_over():
        top = stack[-1]
        if top not in waiting.calls:
            in_time = _wait_and_reclaim(link, top, deadline, lambda: top.done() or is_over())  # noqa: B023
            stack.pop()
        elif inputs := _own_inputs(link, top):
            stack += reversed(inputs)
            continue
        else:  # the call is about to be released, or its inputs belong to another connection
            left_s = None if deadline == NEVER else max(0.0, (deadline - monotonic_ns()) / 1e9)
            in_time = link.channel.wait(lambda: top not in waiting.calls or is_over(), left_s)  # noqa: B023
        if not in_time:
            return False
    return True


def _own_inputs(link: RouterConnection, call: Call) -> list[Call]:
    """Return those unfinished inputs of a call that are tasks of this connection.

    An input from another connection is reclaimed separately, when its future gets its first waiter.
    """
    inputs = link.waiting.inputs_of(call)
    return [one for one in inputs if type(one) is ClusterFuture and one._link is link and not one.done()]


def _may_block_workers(link: RouterConnection) -> bool:
    """Return whether waiting for a task of `link` may occupy a worker that the awaited task needs.

    The answer is False only if `link` leads to a private cluster other than the one that runs the current task.
    """
    return link.spec.directory == startup.directory or not link.spec.ephemeral


@shielded
def wait_for_memory(link: RouterConnection, is_loaded: Callable[[], bool]) -> None:
    """Block while unfinished calls hold too much data.

    Raises:
        Closed: The client has been closed.
        Timeout: If there is no router.
    """
    while is_loaded():
        if runner.inside:
            with link.channel.lock:
                oldest = next(iter(link.calls.values()), None)
            if oldest is not None:
                wait_for(link, oldest, None)
        else:
            link.session.wait_to_submit(lambda: not is_loaded())


def reclaim_in_thread(link: RouterConnection, call: Call) -> None:
    """Reclaim a nested task and run it on a new thread, for waiters that do not go through `wait_for`."""
    if not _may_block_workers(link):
        return
    with link.channel.lock:
        calls = [call]
        while calls:
            one = calls.pop()
            dependant = link.waiting.calls.get(one)
            if dependant is None:
                link.reclaim(one, partial(_run_in_thread, link))
            elif dependant.on_release is None:
                dependant.on_release = partial(reclaim_in_thread, link)
                calls += _own_inputs(link, one)


def _run_in_thread(link: RouterConnection, call: Call) -> None:
    threading.Thread(target=_run_here, args=(link, call), daemon=True).start()


def _run_here(link: RouterConnection, call: Call) -> None:
    """Run a reclaimed task in this thread as a worker would, and complete its call."""
    from zcluster.tasks.worker import nested  # only tasks need it

    task_id = TaskId(link.id, call.number)
    data, buffers, flags = call.payload, call.buffers, call.flags
    if call.trace:
        if isinstance(buffers, Lent):
            data, buffers = b"", buffers.read()
        data, buffers, flags = add_carrier(data, buffers, flags, call.trace)
    outcome = interruptible(nested.run, link.spec, task_id, call.prepared, data, buffers, flags)
    with link.channel.lock:
        call.settle(*outcome)
        link.channel.kick(recheck=True)
