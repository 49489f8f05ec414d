"""Send a pool's tasks in the order of their submission, and deliver their outcomes from one thread.

    PoolSubmitter.submit --> a request --put--> shares.Dealer --> RouterConnection ... PoolTask.settle
        --> deliver_all --> the result object, and its callback

A *request* represents one call of a method such as `map`. It is an iterator that usually sends one task at each step.
The calling thread normally runs these steps itself. It does not if an earlier request is still queued, if backpressure
applies (`has_room`), or if the request is *lazy*, which means that its input may block. The request is then queued for
the *input thread*. The channel's lock guards the state.

A loop of `apply` or `map` calls would spend much of its time waking threads. So if a caller waits for the pool's only
unfinished result, that result is called *lone* and takes a fast path: the caller drives the channel and receives the
outcomes itself, while the results thread sleeps. The fast path ends when another request is submitted. It also ends
when a task prints output, or when unpickling an outcome may run the program's code. Both would run the program's code
on the caller's thread, where a signal handler could interrupt it.
"""

from __future__ import annotations

import sys
import threading
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import CancelledError
from contextlib import suppress
from types import BuiltinFunctionType, FunctionType
from typing import Any, Final

from zcluster.base import tracing
from zcluster.base.text.notices import notify
from zcluster.base.types import Nanoseconds
from zcluster.client.shield import ThreadWakeup, shielded, start_thread, witness
from zcluster.config import BALANCERS
from zcluster.errors import Closed, Unpicklable, WorkerDied
from zcluster.host.platform.clock import monotonic
from zcluster.multiprocessing._pool.loops import Loop
from zcluster.multiprocessing._pool.outcomes import decode, decode_plain, standard_error
from zcluster.multiprocessing._pool.results import CallResult, Outcome
from zcluster.multiprocessing._pool.shares import Dealer
from zcluster.tasks import protocol as p
from zcluster.tasks.client.call import NOT_PREPARED
from zcluster.tasks.client.chunks import CHUNKS_PER_WORKER
from zcluster.tasks.client.connection import RouterConnection
from zcluster.tasks.client.futures import CANCEL_WAIT_S, cancel_calls
from zcluster.tasks.shipping import payload
from zcluster.tasks.shipping.basic import BasicProgram, Compared
from zcluster.tasks.shipping.definitions import PreparedCall

FLIGHT_BYTES: Final = 8 << 20
"""Once this many bytes are in flight, further calls are pickled only when the workers need more tasks."""
READ_AHEAD_BYTES: Final = 64 << 10
"""Replaces FLIGHT_BYTES for an input that is read lazily. It equals the capacity of the standard pool's pipe."""
TASK_BYTES: Final = 64
"""The overhead that is added to the size of each task's arguments when the bytes in flight are counted."""
FLUSH_S: Final = 0.001
INPUT_END_S: Final = 1.0
"""How long `terminate` waits for an input iterator that is in the middle of producing an item."""

Request = Iterator[BaseException | None]
"""An iterator that usually sends a task at each step. A step may yield an exception that a signal handler has raised.
`PoolSubmitter.submit` then raises that exception, and the input thread runs the remaining steps."""
Receiver = Callable[[int, Outcome], object]


class PoolFunction:
    """The function of one request, which is pickled at its first use."""

    def __init__(self, function: Callable[..., Any], program: BasicProgram) -> None:
        self.trace = tracing.current_carrier()
        self._function = function
        self._program = program
        self._prepared: PreparedCall | None = None
        self._compared: Compared | None = None

    def prepare(self) -> PreparedCall:
        if self._prepared is None:
            self._prepared = self._program.prepare(self._function)
        return self._prepared

    def is_same(self, function: Callable[..., Any]) -> bool:
        """Return whether a new call of `function` would pickle it by the same name, and belong to the same span."""
        return function is self._function and _has_own_name(function) and self.trace == tracing.current_carrier()

    def try_to_prepare(self) -> None:
        try:
            self.prepare()
        except Unpicklable:
            pass  # each call will fail with this error later

    def pickle(
        self, args: tuple[Any, ...], kwds: dict[str, Any], link: RouterConnection
    ) -> tuple[PreparedCall, bytes, p.Buffers]:
        """Pickle a call's arguments, and return the same tuple as `Program.add_arguments`."""
        if not kwds and (data := payload.dump_atoms(args)) is not None:
            return self.prepare(), data, None
        self._compared = self._compared or Compared()
        return self._program.add_arguments(self.prepare(), args, kwds, link.files, None, self._compared)


def _has_own_name(function: Any) -> bool:
    is_plain = type(function) is FunctionType or type(function) is BuiltinFunctionType
    return is_plain and getattr(sys.modules.get(function.__module__), function.__qualname__, None) is function


class PoolTask:
    """A task of a pool, which implements `Call`. Its outcome is passed to `receiver`, together with `index`."""

    prepared: PreparedCall = NOT_PREPARED
    payload = b""
    buffers: p.Buffers = None
    number = 0
    turn = 0  # its place in the order of the pool's tasks
    size_bytes = 0
    sent = False
    may_share = False  # it is a call that may travel in a share
    is_unwanted = True  # a pool drops its unfinished calls without a notice
    on_reclaimed: Callable[[Any], None] | None = None
    kept: object = None  # keeps the arguments alive, because they may own a socket or a proxy

    def __init__(
        self, traffic: PoolSubmitter, function: PoolFunction, receiver: Receiver, index: int, flags: int
    ) -> None:
        self.traffic = traffic
        self.function = function
        self.receiver = receiver
        self.index = index
        self.flags = flags | p.POOLED | p.AT_MOST_ONCE
        self.trace = function.trace

    def started(self) -> None:
        pass

    def done(self) -> bool:
        return self.prepared is NOT_PREPARED

    def settle(self, status: int, data: bytes, buffers: p.Buffers) -> None:
        self.end((status, data, buffers))

    def settle_error(self, error: BaseException) -> None:
        self.end(error)

    def settle_cancelled(self) -> None:
        self.end(CancelledError())

    def end(self, ending: Any) -> None:
        self.finish(ending)
        self.traffic.dealer.on_task_end()

    def finish(self, ending: Any) -> None:
        """Release the task's data, and pass on the argument for its `deliver`."""
        self.prepared = NOT_PREPARED
        self.payload = b""
        self.buffers = None
        self.traffic.flight_bytes -= self.size_bytes
        self.traffic.arrive(self, ending)

    def deliver(self, ending: Any) -> None:
        self.receiver(self.index, self.traffic.decode(ending))


class PoolSubmitter:
    """Sends the tasks of one pool, and delivers their outcomes.

    Args:
        tasks_max: limits the tasks in flight, for a pool that may use only some of a cluster's workers.

    Attributes:
        arrived: the tasks whose outcomes are still to be delivered, each with the argument for its `deliver`.
        may_share: the pool may use `shares`. A share would count as only one task towards `maxtasksperchild`.
        is_closed: no further request will be submitted.
        is_joined: the program is waiting in `join`, so `buffersize` no longer limits the reading of inputs.
        is_stopped: no further task is sent, and no further outcome is delivered.
    """

    def __init__(self, link: RouterConnection, program: BasicProgram, tasks_max: int | None) -> None:
        self.link = link
        self.program = program
        self.tasks_max = tasks_max
        self.flight_bytes = 0
        self.may_share = True
        self.dealer = Dealer(self)
        self.loop = Loop(self)
        self.arrived: deque[tuple[PoolTask, Any]] = deque()
        self.is_closed = self.is_joined = self.is_stopped = False
        # The queued requests, each with its `is_lazy`. The input thread is running the first one.
        self._line: deque[tuple[Request, bool]] = deque()
        self._readers: set[threading.Thread] = set()
        self._submitters = 0
        self._turns = 0
        self._last_function: p.Definition | None = None
        self._last_called: PoolFunction | None = None
        self._has_told_of_death = False
        self._lone: CallResult | None = None
        self._may_rest = False  # the results thread may sleep, because the latest task was for a lone result
        self._needed = ThreadWakeup()  # wakes the results thread from that sleep
        link.output.on_active = self._end_rest

    # -- sending ------------------------------------------------------------------------------------------------------
    def function_of_call(
        self, function: Callable[..., Any], wrap: Callable[[Callable[..., Any]], PoolFunction]
    ) -> PoolFunction:
        """Return `wrap(function)`, or the previous call's object if both calls send only the same name."""
        wrapped = self._last_called
        if wrapped is None or not wrapped.is_same(function):
            wrapped = wrap(function)
            if self.program.standard_pickler is not None and _has_own_name(function):
                self._last_called = wrapped
        return wrapped

    def is_free(self) -> bool:
        """Return whether the caller may `put` a task now, rather than queue a request.

        A finalizer that has interrupted the channel's code must always queue.
        """
        return not self._line and self.has_room(FLIGHT_BYTES) and not self.link.channel.is_entered()

    @shielded
    def submit(self, request: Request, is_lazy: bool = False) -> None:
        """Start a request in this thread, or queue it for the input thread. Never blocks.

        A lazy request must send each task at once, without `gather`, because its next step may block.
        """
        with self.link.channel.lock:
            self._submitters += 1
        try:
            try:
                has_ended = not is_lazy and self.is_free() and self._advance(request, FLIGHT_BYTES)
            except BaseException:
                self._join_line(request, is_lazy)
                raise
            if not has_ended:
                self._join_line(request, is_lazy)
        finally:
            with self.link.channel.lock:
                self._submitters -= 1
            if self.is_closed:
                self.wake()

    def _join_line(self, request: Request, is_lazy: bool) -> None:
        with self.link.channel.lock:
            self._line.append((request, is_lazy))
            if len(self._line) == 1:
                self.start_reader(self._serve_line)

    def _advance(self, request: Request, bytes_max: int) -> bool:
        """Run a request's steps until backpressure (`has_room`) stops it. Return whether the request has ended."""
        flush_at = monotonic() + FLUSH_S
        try:
            while not self.is_stopped and self.has_room(bytes_max):
                step = next(request, True)
                if isinstance(step, BaseException):
                    raise step
                if step:
                    return True
                if monotonic() >= flush_at:
                    self.link.flush()
                    flush_at = monotonic() + FLUSH_S
            return self.is_stopped
        finally:
            self.link.flush()

    def has_room(self, bytes_max: int) -> bool:
        link = self.link
        if self.tasks_max is not None:
            return len(link.calls) < self.tasks_max
        if self.flight_bytes < bytes_max:
            return True
        needs_tasks = not self.dealer.waiting and len(link.calls) < CHUNKS_PER_WORKER * link.sender.workers
        return needs_tasks and not link.is_loaded()

    def may_batch(self) -> bool:
        """Return whether calls may be batched, which requires that the router can split chunks over any workers."""
        return self.tasks_max is None and self.link.spec.settings.balance in BALANCERS

    def start_reader(self, read: Callable[[], None]) -> None:
        """Call `read` in a new input thread. The pool does not finish until that thread has ended."""

        def run() -> None:
            try:
                with suppress(Closed):
                    read()
            finally:
                self._readers.discard(thread)
                self.wake()

        thread = threading.Thread(target=run, name="zcluster-pool-input", daemon=True)
        self._readers.add(thread)
        start_thread(thread)

    def _serve_line(self) -> None:
        while True:
            self.complete(*self._line[0])
            with self.link.channel.lock:
                self._line.popleft()
                if not self._line:
                    return

    def complete(self, request: Request, is_lazy: bool) -> None:
        """Run all steps of a request, and wait between them whenever too much is in flight."""
        bytes_max = READ_AHEAD_BYTES if is_lazy else FLIGHT_BYTES
        while not self._advance(request, bytes_max):
            self.wait(lambda: self.has_room(bytes_max // 2))

    @shielded
    def put(self, task: PoolTask, args: Any, kwds: Any = (), gather: bool = False) -> None:
        """Pickle a task's arguments and send it.

        An error becomes the task's outcome, except that a signal handler's exception inside `noting_handlers` is
        raised.
        """
        if self.maybe_pickle(task, args, kwds):
            self.send(task, gather)

    def maybe_pickle(self, task: PoolTask, args: Any, kwds: Any = ()) -> bool:
        """Pickle a task's arguments, and return whether the task can be sent. The caller must be `@shielded`."""
        if self.is_stopped:
            return False
        try:
            args = tuple(args)
            kwds = dict(kwds)
            task.prepared, task.payload, task.buffers = task.function.pickle(args, kwds, self.link)
        except Exception as error:
            if error is witness.raised:
                raise
            self._fail(task, error)
            return False
        task.kept = args, kwds
        if kwds:
            task.flags |= p.KEYWORDS
        return True

    def send(self, task: PoolTask, gather: bool, hold_ns: Nanoseconds = 0) -> None:
        """Send a task that `maybe_pickle` has prepared; see `Dealer.add`. The caller must be `@shielded`."""
        try:
            with self.link.channel.lock:
                self.admit(task)
                if not self.is_stopped:
                    self.dealer.add(task, gather, hold_ns)
        except Exception as error:
            self._fail(task, error)

    def admit(self, task: PoolTask) -> None:
        """Give a task its turn, and count it as in flight. Needs the lock."""
        if self._may_rest and not self._is_for_lone(task):
            self._end_rest()
        task.turn = self._turns = self._turns + 1
        task.size_bytes = TASK_BYTES + len(task.payload) + getattr(task.buffers, "size_bytes", 0)
        if task.prepared.function is not self._last_function:
            self._last_function = task.prepared.function
            task.size_bytes += len(self._last_function.blob)
        self.flight_bytes += task.size_bytes

    def _fail(self, task: PoolTask, error: Exception) -> None:
        with self.link.channel.lock:
            task.end(standard_error(error))
        self.wake()

    # -- a lone result ------------------------------------------------------------------------------------------------
    def maybe_make_lone(self, result: CallResult) -> bool:
        """If `result` is the pool's only unfinished result, let its caller receive the outcomes (a *lone* result).

        Return whether the result is now lone. Call this before its tasks are sent, and call `attend` afterwards.
        """
        link = self.link
        with link.channel.lock:
            if link.calls or self.arrived or link.output.active or not result.is_lone():
                return False
            self._lone, self._may_rest = result, True
            link.loads_on_arrival = False  # the results thread is idle, so it can unpickle such results promptly
            return True

    def attend(self, result: CallResult) -> None:
        """Drive the channel in the calling thread as long as `result` is lone (see `maybe_make_lone`)."""
        channel = self.link.channel
        if self._lone is result and not channel.is_entered():
            try:
                channel.wait(lambda: self._lone is not result or self.is_stopped)
            except Closed:
                pass  # the results thread delivers the error

    def _is_for_lone(self, task: PoolTask) -> bool:
        return self._lone is not None and task.receiver == self._lone.receive

    def arrive(self, task: PoolTask, ending: Any) -> None:
        """Deliver a task's outcome at once, or queue it for the results thread. Needs the lock.

        It is delivered at once only if it belongs to the lone result, and unpickling it runs none of the program's
        code.
        """
        lone = self._lone
        if lone is not None and self._is_for_lone(task) and not self.is_stopped:
            outcome = decode_plain(*ending) if type(ending) is tuple else None
            if outcome is not None:
                lone.receive(task.index, outcome)
                if lone.ready():
                    self._lone = None
                    self.link.loads_on_arrival = True
                return
        self.arrived.append((task, ending))
        if self._may_rest:
            self._leave_to_thread()

    def _end_rest(self) -> None:
        self._may_rest = False
        self._leave_to_thread()

    def _leave_to_thread(self) -> None:
        self._lone = None
        self.link.loads_on_arrival = True
        self._needed.set()

    # -- waiting and delivering ---------------------------------------------------------------------------------------
    def wait(self, done: Callable[[], object]) -> None:
        """Block until `done()` is true or the pool is stopped.

        Code that makes `done()` true other than by handling a message must call `wake`.
        """
        self.link.channel.wait(lambda: self.is_stopped or bool(done()))

    @shielded
    def wake(self) -> None:
        if self.is_closed:
            self.loop.end()
        if not self._needed.is_set():
            self._needed.set()
        self.link.channel.kick(recheck=True)

    def _is_finished(self) -> bool:
        with self.link.channel.lock:
            has_tasks = self.link.calls or self.dealer.waiting or self.arrived
            return self.is_closed and not (self._submitters or self._readers or has_tasks)

    def _is_resting(self) -> bool:
        return self._may_rest and not (self.arrived or self.is_closed or self.is_stopped)

    def deliver_all(self) -> None:
        """Deliver the outcomes in their order of arrival, until the pool is stopped or has finished."""
        try:
            while not self.is_stopped and not self._is_finished():
                self._needed.clear()
                if self._is_resting():
                    self._needed.wait()
                    continue
                self.wait(lambda: self.arrived or self._is_resting() or (self.is_closed and self._is_finished()))
                self._deliver_arrived()
        except Closed:
            with self.link.channel.lock:
                self.dealer.advance()  # this fails the waiting tasks
            self._deliver_arrived()

    def _deliver_arrived(self) -> None:
        while self.arrived and not self.is_stopped:
            task, ending = self.arrived.popleft()
            task.deliver(ending)

    def decode(self, ending: Any) -> Outcome:
        """Decode a task's outcome: an error, a status with data and buffers, or a number or text that it has returned.

        The first WorkerDied also prints a notice, because many programs never read their results.
        """
        if type(ending) in payload.ATOMS:
            return True, ending
        if isinstance(ending, BaseException):
            outcome: Outcome = (False, ending)
        else:
            outcome = decode(*ending)
        if not outcome[0] and isinstance(outcome[1], WorkerDied) and not self._has_told_of_death:
            self._has_told_of_death = True
            notify(f"a call of the pool was lost, so its result raises WorkerDied: {outcome[1]}")
        return outcome

    @shielded
    def stop(self) -> bool:
        """End all tasks, also the running ones. Return whether the workers have confirmed that."""
        link = self.link
        with link.channel.lock:
            self.is_stopped = True
            self._leave_to_thread()
            unfinished = list(link.calls.values())
        self.wake()
        with suppress(Closed):
            cancel_calls(link, unfinished, running=True)
            return link.channel.wait(link.is_idle, CANCEL_WAIT_S)
        return False

    def join_readers(self) -> None:
        """After `stop`, wait briefly for the input threads, because the program may continue to use their iterators."""
        for reader in self._readers.copy():
            with suppress(RuntimeError):  # the reader is the current thread, or has not started
                reader.join(INPUT_END_S)
