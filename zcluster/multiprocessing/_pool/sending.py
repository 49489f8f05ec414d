"""A pool's calls as tasks of an executor's connection, and their outcomes as the standard pool would give them.

    send --> RouterConnection ... PoolTask.settle --> the receiver, at once for built-in values
                                                 `--> `deliver_all`, if unpickling may run the program's code

Each call of an `imap` is a task of its own. In a chunk like that of an executor's `map`, a finished result would wait
for the calls behind it, and die with them. The channel's lock guards the state.
"""

from collections import deque
from collections.abc import Callable
from concurrent.futures import CancelledError
from contextlib import suppress
from functools import partial
from multiprocessing import pool
from operator import call
from types import FunctionType, MethodType, SimpleNamespace
from typing import Any, Final

from zcluster.base.text.notices import notify
from zcluster.client.shield import ThreadWakeup, noting_handlers, shielded, witness
from zcluster.errors import Closed, InitializerFailed, Unpicklable, WorkerDied
from zcluster.multiprocessing._pool.results import CallResult
from zcluster.tasks import protocol as p
from zcluster.tasks.client.call import NOT_PREPARED
from zcluster.tasks.client.chunks import CHUNKS_PER_WORKER
from zcluster.tasks.client.connection import RouterConnection
from zcluster.tasks.client.futures import CANCEL_WAIT_S, cancel_calls
from zcluster.tasks.client.retirement import retire
from zcluster.tasks.shipping import payload
from zcluster.tasks.shipping.basic import BasicProgram, Compared
from zcluster.tasks.shipping.definitions import PreparedCall
from zcluster.tasks.shipping.payload import names_nothing
from zcluster.transport import liveness

TASK_BYTES: Final = 64
"""The overhead of a task, when the bytes in flight are counted."""
SMALL_MAP_CHUNKS: Final = 4
"""A map with at most this many chunks for each worker asks for loans."""


class PoolFunction:
    """The function of one request, which is pickled once."""

    prepared: PreparedCall | None = None
    compared: Compared | None = None

    def __init__(self, function: Callable[..., Any]) -> None:
        self.function = function


class PoolTask:
    """A `Call`. Its outcome goes to `receiver`, with `index`."""

    prepared: PreparedCall = NOT_PREPARED
    payload = b""
    buffers: p.Buffers = None
    number = size_bytes = 0
    sent = False
    is_unwanted = True  # a pool drops its unfinished calls without a notice
    on_reclaimed: Callable[[Any], None] | None = None
    kept: object = None  # keeps the arguments alive, because they may own a socket or a proxy

    def __init__(self, sender: PoolSender, receiver: Any, index: int, function: PoolFunction, flags: int) -> None:
        self.sender, self.receiver, self.index, self.function = sender, receiver, index, function
        self.flags = flags | p.POOLED | p.AT_MOST_ONCE
        self.trace = receiver.carrier

    def started(self) -> None:
        pass

    def done(self) -> bool:
        return self.prepared is NOT_PREPARED

    def settle(self, status: int, data: bytes, buffers: p.Buffers) -> None:
        self.sender.end(self, (status, data, buffers))

    def settle_error(self, error: BaseException) -> None:
        self.sender.end(self, error)

    def settle_cancelled(self) -> None:
        self.settle_error(CancelledError())

    def deliver(self, ending: Any) -> None:
        """Decode the task's result, or take the error in its place, and give it to the receiver."""
        self.receiver.receive(self.index, [_decode(*ending) if type(ending) is tuple else (False, ending)])


class PoolSender:
    """The sending half of a `Backend`, for a pool that runs `count` calls at once.

    Args:
        is_limited: the cluster has more workers than that.

    Attributes:
        unfinished: the tasks from their pickling until the delivery of their outcomes.
        is_stopped: no further task is sent, and no further outcome is delivered.
    """

    def __init__(
        self, link: RouterConnection, program: BasicProgram, count: int, is_limited: bool, on_room: Callable[[], None]
    ) -> None:
        self.link = link
        self.unfinished: set[PoolTask] = set()
        self.is_stopped = self._is_closed = False
        self._program, self._count, self._is_limited, self._on_room = program, count, is_limited, on_room
        self._flight_bytes = 0
        self._last_function: p.Definition | None = None
        self._arrived: deque[tuple[PoolTask, Any]] = deque()  # the first may be in the middle of its delivery
        self._wakeup = ThreadWakeup()
        link.loads_on_arrival = False  # no callback delays `deliver_all`

    # -- sending ------------------------------------------------------------------------------------------------------
    def prepare(self, function: Callable[..., Any]) -> Any:
        """Pickle a plain function now. Another callable may carry much data, so it waits like an argument."""
        wrapped = PoolFunction(function)
        if type(function) is FunctionType or self._program.tracks_changes:
            with suppress(Unpicklable):  # each call will fail with this error
                wrapped.prepared = self._program.prepare(function)
        return wrapped

    @shielded
    def send(self, receiver: Any, index: int, function: Any, args: Any, keywords: Any) -> None:
        is_bound = function.prepared is None and type(function.function) in (partial, MethodType)
        if is_bound and type(args) in (tuple, list) and type(receiver) is CallResult:
            function, args = PoolFunction(call), (function.function, *args)  # its data is sent faster as an argument
        flags = p.IN_ORDER if self.link.calls else p.IN_ORDER | p.WANTS_LOAN
        self._send(PoolTask(self, receiver, index, function, flags), args, keywords)

    @shielded
    def send_chunk(self, receiver: Any, index: int, function: Any, items: tuple[Any, ...], are_tuples: bool) -> None:
        is_small = receiver.may_batch and receiver.length <= SMALL_MAP_CHUNKS * self._count
        flags = p.CHUNK | p.TOGETHER | p.IN_ORDER | (p.WANTS_LOAN if is_small else 0)
        with noting_handlers():
            task = PoolTask(self, receiver, index, function, flags)
            try:
                self._send(task, (items, are_tuples), (), gather=is_small)
            except BaseException:
                if not task.number and task not in self.unfinished:  # the front may send it again
                    receiver.sent = index
                raise
        if task.buffers is not None:  # the next chunk may take long to pickle
            self.attend(lambda: True)

    @shielded
    def initialize(self, tells_of_failure: bool) -> None:
        """Give each worker an empty task, because a runner calls the initializer before its first task."""

        def receive(index: int, outcomes: list[tuple[bool, Any]]) -> None:
            if tells_of_failure and index == 0 and isinstance(error := outcomes[0][1], InitializerFailed):
                notify(f"the pool's calls will raise InitializerFailed, because {str(error).rstrip()}")

        receiver, function = SimpleNamespace(receive=receive, carrier=b""), PoolFunction(int)
        with self.link.channel.lock:  # send all in one message, or a quick worker could get two of the tasks
            for index in range(self._count):
                self._send(PoolTask(self, receiver, index, function, p.UNCOUNTED), (), (), gather=True)
            self.link.flush()

    def _send(self, task: PoolTask, args: Any, keywords: Any, gather: bool = False) -> None:
        """Pickle and send a task. An error becomes its outcome, unless `noting_handlers` has noted it."""
        function, link = task.function, self.link
        try:
            task.kept = args, keywords = tuple(args), dict(keywords)
            task.prepared = function.prepared = function.prepared or self._program.prepare(function.function)
            if not keywords and (data := payload.dump_atoms(args)) is not None:
                task.payload = data
            else:
                function.compared = function.compared or Compared()
                task.prepared, task.payload, task.buffers = self._program.add_arguments(
                    task.prepared, args, keywords, link.files, None, function.compared
                )
                task.flags |= p.KEYWORDS if keywords else 0
        except Exception as error:
            if error is witness.raised:
                raise
            self._fail(task, error.__cause__ or error if isinstance(error, Unpicklable) else error)
            return
        self.unfinished.add(task)
        if gather or not link.channel.postpones(self._put, task, False):
            self._put(task, gather)

    def _put(self, task: PoolTask, gather: bool) -> None:
        with self.link.channel.lock:
            task.size_bytes = TASK_BYTES + len(task.payload) + getattr(task.buffers, "size_bytes", 0)
            if task.prepared.function is not self._last_function:
                self._last_function = task.prepared.function
                task.size_bytes += len(self._last_function.blob)
            self._flight_bytes += task.size_bytes
            try:
                is_in_loop = not task.flags & p.CHUNK and not getattr(task.receiver, "_has_callback", True)
                if is_in_loop and len(self.link.calls) >= self._count:  # a timer or a wait for a result ends the burst
                    self.link.sender.expect_more()
                if not self.is_stopped:
                    self.link.put(task, gather)
            except Exception as error:
                self._fail(task, error)

    def _fail(self, task: PoolTask, error: BaseException) -> None:
        with self.link.channel.lock:
            self.unfinished.add(task)
            self.end(task, error)
            self.link.channel.kick(recheck=True)

    def has_room(self, bytes_max: int) -> bool:
        link = self.link
        if self._is_limited:
            return len(link.calls) < self._count
        needs_tasks = len(link.calls) < CHUNKS_PER_WORKER * link.sender.workers
        return self._flight_bytes < bytes_max or (needs_tasks and not link.is_loaded())

    # -- outcomes -----------------------------------------------------------------------------------------------------
    def end(self, task: PoolTask, ending: Any) -> None:
        """Free a task's data, and deliver its outcomes or leave that to `deliver_all`. Needs the lock."""
        task.prepared, task.payload, task.buffers = NOT_PREPARED, b"", None
        self._flight_bytes -= task.size_bytes
        is_plain = type(ending) is tuple and ending[0] == p.RETURNED and not ending[2] and names_nothing(ending[1])
        if is_plain and not (self._arrived or self._is_closed or self.is_stopped):
            self.unfinished.discard(task)
            task.deliver(ending)
        else:
            self._arrived.append((task, ending))
            self._wakeup.set()
        self._on_room()

    def deliver_all(self) -> None:
        """Deliver the other outcomes in their order of arrival, until the pool is stopped or has finished."""
        while not self.is_stopped and (not self._is_closed or self.unfinished):
            if not self._arrived:
                self._wakeup.wait()
                self._wakeup.clear()
                continue
            PoolTask.deliver(*self._arrived[0])
            self.unfinished.discard(self._arrived.popleft()[0])

    @shielded
    def attend(self, is_over: Callable[[], bool]) -> None:
        """Send the buffered tasks, and receive outcomes in this thread, which saves waking two others.

        That ends before the program's code would run here, to unpickle a result or to show output. A signal handler
        could interrupt that code.
        """
        link = self.link
        if link.forks == liveness.forks and not link.channel.is_entered():
            if link.outbox:
                link.flush()
            with suppress(Closed):
                link.channel.wait(lambda: bool(self._arrived) or link.output.active or self.is_stopped or is_over())

    # -- the end ------------------------------------------------------------------------------------------------------
    def close(self) -> None:
        self._is_closed = True
        self._wakeup.set()

    def abandon(self) -> None:
        self.is_stopped = True
        self._wakeup.set()

    def is_ending(self) -> bool:
        return self.is_stopped or (self._is_closed and self.link.is_idle())

    def retire(self, is_graceful: bool) -> None:
        retire(self.link, unlimited=is_graceful, briefly=not is_graceful)

    @shielded
    def stop(self) -> bool:
        """End all tasks, also running ones, and then the runners. Return whether the workers have confirmed that."""
        link, is_idle = self.link, False
        with link.channel.lock:
            self.abandon()
            calls = list(link.calls.values())
        with suppress(Closed):
            cancel_calls(link, calls, running=True)
            is_idle = link.channel.wait(link.is_idle, CANCEL_WAIT_S)
        self.retire(is_graceful=False)
        return is_idle


def _decode(status: int, data: bytes, buffers: p.Buffers) -> tuple[bool, Any]:
    """Unpickle an outcome. As in the standard pool, an exception's `__cause__` is the remote traceback as text."""
    value, error = payload.outcome(status, data, buffers)
    if error is None:
        return True, value
    if status == p.RAISED:
        shown, traceback = payload.exception_texts(data)
        encoding_error = vars(pool)["MaybeEncodingError"]
        if isinstance(error, encoding_error):
            error.__cause__ = error.__context__ = None
            return False, error
        # The call's own exception could not be pickled, and Unpicklable has replaced it.
        if type(error) is Unpicklable and not shown.startswith("Unpicklable("):
            error = encoding_error(error, shown)
        elif not isinstance(error, Exception):  # a SystemExit would end the program silently
            error = WorkerDied(f"the call raised {shown}, which ends a worker. Return, or raise an Exception instead")
        error.__cause__ = vars(pool)["RemoteTraceback"](f'\n"""\n{traceback}"""')
        error.__context__ = None
    return False, error
