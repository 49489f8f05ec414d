"""A pool's calls as tasks of an executor's connection, and their outcomes as the standard pool would give them.

    send --> RouterConnection ... PoolTask.settle --> the receiver, at once for built-in values
                                                 `--> `deliver_all`, if unpickling may run the program's code

The quick calls of an `imap` wait in a queue while the workers have enough tasks, and then leave as a *batch*: a chunk
like that of an executor's `map`, which the router may split (`tasks.cuts`). The channel's lock guards the state.
"""

import pickle
from collections import deque
from collections.abc import Callable
from concurrent.futures import CancelledError
from contextlib import suppress
from copy import copy
from functools import partial
from multiprocessing import pool
from operator import call
from types import FunctionType, MethodType, SimpleNamespace
from typing import Any, Final, NoReturn

from zcluster.base.text.notices import notify
from zcluster.client.shield import ThreadWakeup, noting_handlers, shielded, witness
from zcluster.config import BALANCERS
from zcluster.errors import Closed, InitializerFailed, Unpicklable, WorkerDied
from zcluster.multiprocessing._pool.feeding import READ_AHEAD_BYTES
from zcluster.multiprocessing._pool.results import CallResult, ChunkResults
from zcluster.tasks import protocol as p
from zcluster.tasks.client.call import NOT_PREPARED
from zcluster.tasks.client.cancellation import CancelRequest
from zcluster.tasks.client.chunks import CHUNK_NS, CHUNKS_PER_WORKER, ITEMS_MAX, duration_in, size_for_duration
from zcluster.tasks.client.connection import RouterConnection
from zcluster.tasks.client.futures import CANCEL_WAIT_S, cancel_calls
from zcluster.tasks.client.retirement import retire
from zcluster.tasks.cuts import calls_of, start_of, with_calls
from zcluster.tasks.shipping import payload
from zcluster.tasks.shipping.basic import BasicProgram, Compared
from zcluster.tasks.shipping.definitions import PreparedCall
from zcluster.tasks.shipping.payload import names_nothing
from zcluster.transport import liveness

TASK_BYTES: Final = 64
"""The overhead of a task, when the bytes in flight are counted."""
RESULT_BYTES: Final = 32 << 10
"""A batch is sized so that its results have about this size, and fit into a message."""
SMALL_MAP_CHUNKS: Final = 4
"""A map with at most this many chunks for each worker asks for loans."""


class PoolFunction:
    """The function of one request, which is pickled once.

    Attributes:
        batch_size: the most calls in the next batch of an `imap`.
        was_large: a recent call had large arguments or a large result, which a batch would only copy more often.
    """

    prepared: PreparedCall | None = None
    compared: Compared | None = None
    batch_size = 1
    was_large = False

    def __init__(self, function: Callable[..., Any]) -> None:
        self.function = function


class PoolTask:
    """A `Call`, which is `Divisible` if it is a batch. Its outcomes go to `receiver`, from `index` on."""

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
        self.function.was_large = not calls_of(self.flags) and bool(buffers or self.buffers)
        if status == p.RETURNED and self.is_batch():
            calls = calls_of(self.flags) or 1
            call_ns = max(1, duration_in(buffers[0] if buffers else data) or CHUNK_NS) / calls
            size_max = min(ITEMS_MAX, RESULT_BYTES * calls // (len(data) or sum(map(len, buffers or ()))))
            self.function.batch_size = size_for_duration(CHUNK_NS, call_ns, self.function.batch_size, size_max)
        self.sender.end(self, (status, data, buffers))

    def settle_error(self, error: BaseException) -> None:
        self.sender.end(self, error)

    def settle_cancelled(self) -> None:
        self.settle_error(CancelledError())

    def is_batch(self) -> bool:
        return self.flags & (p.CHUNK | p.TOGETHER) == p.CHUNK

    def divide(self, cut: p.Cut) -> None:
        if cut.calls + sum(cut.lengths) != calls_of(self.flags):
            return  # the notice of an earlier split was lost, so the batch's result will be rejected too
        link, start, offset = self.sender.link, start_of(self.flags), cut.calls
        self.flags = with_calls(self.flags | p.PART, start, cut.calls)
        for length in cut.lengths:
            part = link.calls[self.number + offset] = copy(self)
            part.number, part.index, part.size_bytes = self.number + offset, self.index + offset, 0
            part.flags = with_calls(self.flags, start + offset, length)
            self.sender.unfinished.add(part)
            offset += length
            if self.sender.is_stopped:
                link.cancellations.reclaim(part, lambda call: call.settle_cancelled(), CancelRequest(running=True))

    def repeat_singly(self) -> None:
        self.settle_error(WorkerDied("the call's result was lost with the router; the call may have run"))

    def deliver(self, ending: Any) -> None:
        """Decode the task's result, or take the error in its place, and give the receiver each call's outcome."""
        is_success, value = _decode(*ending) if type(ending) is tuple else (False, ending)
        if is_success and self.is_batch():
            _, results, failures = value
            outcomes = [_decode(*one) if type(one) is tuple else (True, one) for one in results]
            for index, failure in failures.items():
                outcomes[index] = _decode(p.RAISED, failure, None)
        else:
            outcomes = [(is_success, value)] * (calls_of(self.flags) or 1)
        self.receiver.receive(self.index, outcomes)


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
        self.is_stopped = self._is_closed = self._is_batching = False
        self._program, self._count, self._is_limited, self._on_room = program, count, is_limited, on_room
        self._may_batch = not is_limited and link.spec.settings.balance in BALANCERS  # others split no batch
        self._flight_bytes = 0
        self._last_function: p.Definition | None = None
        self._arrived: deque[tuple[PoolTask, Any]] = deque()  # the first may be in the middle of its delivery
        self._wakeup = ThreadWakeup()
        self._queue: deque[tuple[Any, int, PoolFunction, Any]] = deque()  # of one `imap`: receiver, index, ..., item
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
        may_batch = receiver.may_batch and self._may_batch and not function.was_large
        if may_batch and self._maybe_queue(receiver, index, function, args):
            return
        is_bound = function.prepared is None and type(function.function) in (partial, MethodType)
        if is_bound and type(args) in (tuple, list) and type(receiver) is CallResult:
            function, args = PoolFunction(call), (function.function, *args)  # its data is sent faster as an argument
        flags = p.IN_ORDER if self.link.calls else p.IN_ORDER | p.WANTS_LOAN
        self._send(PoolTask(self, receiver, index, function, flags), args, keywords)

    @shielded
    def send_chunk(self, receiver: Any, index: int, function: Any, items: tuple[Any, ...], are_tuples: bool) -> None:
        is_small = receiver.may_batch and isinstance(receiver, ChunkResults)
        is_small = is_small and receiver.length <= SMALL_MAP_CHUNKS * self._count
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
                function.was_large |= task.buffers is not None and not task.flags & p.CHUNK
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
            if self._queue:
                self._send_batches(sends_all=True)  # they come first
            task.size_bytes = TASK_BYTES + len(task.payload) + getattr(task.buffers, "size_bytes", 0)
            if task.prepared.function is not self._last_function:
                self._last_function = task.prepared.function
                task.size_bytes += len(self._last_function.blob)
            self._flight_bytes += task.size_bytes
            try:
                is_in_loop = type(task.receiver) is CallResult and not task.receiver._has_callback
                if is_in_loop and len(self.link.calls) >= self._count:  # a wait for a result ends the burst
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

    # -- batches ------------------------------------------------------------------------------------------------------
    def _maybe_queue(self, receiver: Any, index: int, function: PoolFunction, args: tuple[Any]) -> bool:
        """Queue a call for a batch, unless its item is large or needs more than the standard pickler."""
        item: Any = args
        if type(args[0]) is not int and type(args[0]) is not float:
            try:
                item, views = payload.dump_parts(args, self._program.standard_pickler or _refuse, True)
            except Exception:
                return False
            if views is not None or payload.depends_on_runner(item):
                return False
        if function.prepared is None:  # not under the lock
            try:
                function.prepared = self._program.prepare(function.function)
            except Unpicklable:
                return False
        with self.link.channel.lock:
            if self._queue and self._queue[0][0] is not receiver:
                self._send_batches(sends_all=True)
            self._queue.append((receiver, index, function, item))
            self._flight_bytes += item.__sizeof__()
            if len(self.link.calls) < self.link.sender.workers or not self.has_room(READ_AHEAD_BYTES):
                self._send_batches(sends_all=False)
        return True

    def _send_batches(self, sends_all: bool) -> None:
        """Send all queued calls, or as many as keep the workers busy."""
        if self._is_batching:  # `_send` has called back
            return
        self._is_batching = True
        queue, link = self._queue, self.link
        while queue and (sends_all or len(link.calls) < CHUNKS_PER_WORKER * link.sender.workers):
            receiver, index, function, _ = queue[0]
            count = min(function.batch_size, len(queue))
            flags = with_calls(p.CHUNK, 0, count) if count > 1 else p.CHUNK | p.IN_ORDER
            task = PoolTask(self, receiver, index, function, flags)
            self.unfinished.add(task)  # before the queue is empty, which `deliver_all` reads without the lock
            items = [queue.popleft()[3] for _ in range(count)]
            self._flight_bytes -= sum([item.__sizeof__() for item in items])
            self._send(task, (payload.from_pickles(items),), (), gather=True)
        self._is_batching = False
        link.flush()

    # -- outcomes -----------------------------------------------------------------------------------------------------
    def end(self, task: PoolTask, ending: Any) -> None:
        """Free a task's data, and deliver its outcomes or leave that to `deliver_all`. Needs the lock."""
        task.prepared, task.payload, task.buffers = NOT_PREPARED, b"", None
        self._flight_bytes -= task.size_bytes
        if self._queue:
            self._send_batches(sends_all=False)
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
        while not self.is_stopped and (not self._is_closed or self._queue or self.unfinished):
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
            self._queue.clear()
            calls = list(link.calls.values())
        with suppress(Closed):
            cancel_calls(link, calls, running=True)
            is_idle = link.channel.wait(link.is_idle, CANCEL_WAIT_S)
        self.retire(is_graceful=False)
        return is_idle


def _refuse(*_: object) -> NoReturn:
    raise pickle.PicklingError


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
