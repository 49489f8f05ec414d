"""`python -m zcluster.tasks.worker CLUSTER_DIRECTORY NAME`: one place where tasks run, one at a time.

    router --WORK--> worker: inbox --tasks of one program--> its home runs them --results, output--> worker --DONE-->

The worker keeps the place and the sockets; user code runs in homes, a process for each program (`HomeProcess`). One
thread, one loop; nothing here runs user code. A home that dies costs the task that it was running, and nothing else:
the worker says so and goes on with a new home. Results are kept until the router has acknowledged them; a new router
hears what is running and held, and gets those results again.

Exit codes: 0 asked to end (SIGTERM, `running.FINISH`); 73 the run directory takes no record of what is running (a full
disk?); 78 refused by the router.
"""

from __future__ import annotations

import array
import os
import select
import signal
import socket
import sys
import time
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable, Mapping
from contextlib import ExitStack, suppress
from datetime import datetime
from itertools import repeat
from types import FrameType
from typing import Final, NoReturn, cast

import msgspec
import zmq

from zcluster import syscalls
from zcluster.config import WORKER, ClusterSpec, command, ipc_endpoint, load_spec
from zcluster.tasks import interrupt
from zcluster.tasks import protocol as p
from zcluster.tasks.client import loan
from zcluster.tasks.direct import Answers
from zcluster.tasks.failures import FailedRun, Failure, failed_run, log_entry
from zcluster.tasks.running import FINISH, RunningTask
from zcluster.tasks.worker import runner, zygote
from zcluster.transport.liveness import exit_with_owner, start_ticks
from zcluster.transport.sockets import (
    SHARED_BYTES,
    Security,
    is_readable,
    make_socket,
    receive_multipart,
    send_multipart,
)
from zcluster.transport.waiting import Wakeup
from zcluster.types import MS, NEVER, Nanoseconds

EXIT_CANNOT_WRITE: Final = 73
EXIT_REFUSED: Final = 78
RUNNERS_MAX: Final = 32
"""With so many homes, a worker ends the one that has been idle the longest before it starts another. It never ends the
home of an executor that has set it up (`HomeProcess.keep`), so there may be more."""
FRUITLESS_MAX: Final = 5
"""After so many homes in a row that ended before they had begun a task, it is the task that is told so."""
KEPT_NS: Final = 60_000 * MS
"""How long the home of a shared program (`protocol.SHARED`) waits for the next one of its kind."""
RESULTS_PER_FRAME: Final = 32
RESULT_DELAY_NS: Final = 1 * MS
"""A finished task's result waits this long for company, and only while more tasks are at hand."""
OUTPUT_DELAY_NS: Final = 20 * MS
DRAIN_NS: Final = 2_000 * MS
"""How long a task that is running at SIGTERM may go on. After that it is run again elsewhere; one that must not be has
until SIGKILL, which comes when the time given to the stop is over. After FINISH it is the supervisor that counts."""
LEAVE_NS: Final = 2_000 * MS
"""Time for the task and the clean-up of a home whose program has gone. Until then there is no limit."""
FAREWELL_NS: Final = 1_000 * MS
PATIENT_FAREWELL_NS: Final = 10_000 * MS
"""After FINISH: a result that was waited for must not be lost because the router is being restarted."""
TIMEOUT_LOOK_NS: Final = 10 * MS
MEMORY_LOOK_NS: Final = 100 * MS
PROGRESS_POLL_NS: Final = 2 * MS
"""While a home runs a batch, whose results come together: has one of its tasks turned out to be long?"""
BATCH_MAX: Final = 64
BATCH_BYTES: Final = 48 << 10
TASK_BYTES: Final = 100
""" "About": what a task takes in a message beside its arguments."""

UNREGISTERED_MAX: Final = 16
CACHE_BYTES_KEPT: Final = 1 << 20
"""A library of this size is emptied when its home has nothing to do."""
NOTHING_READ: Final = (-1, 0)
OUTPUT_BYTES: Final = 64 << 10
STDOUT: Final = 1
STDERR: Final = 2


class Task(msgspec.Struct, frozen=True, gc=False):
    """A task that this worker holds: the router's assignment, and its buffers."""

    assignment: p.Assignment
    buffers: p.Buffers = None


class Outcome(msgspec.Struct, frozen=True, gc=False):
    """A result with its buffers."""

    result: p.RunResult
    buffers: runner.Buffers = None


class Finished(msgspec.Struct, frozen=True, gc=False):
    """A held task, and the result that its runner has sent."""

    task: Task
    result: p.RunResult
    buffers: runner.Buffers


class Ending(msgspec.Struct, frozen=True, gc=False):
    """Why a run ended without a result: a status of `protocol`, and the text for the client."""

    status: int
    text: str


class Sent(msgspec.Struct, frozen=True, gc=False):
    """A DONE message that the router has not acknowledged yet."""

    sequence: int
    frames: list[bytes | memoryview]


# -- a home ------------------------------------------------------------------------------------------------------------
class RunnerProcess:
    """A home as its worker sees it: started through the node's zygote, given tasks, read, and ended.

        starting --Started--> ready --Exited--> ended         a task given meanwhile waits in the link

    What it has not begun can be taken back (`take_back`), also after its death. What becomes of tasks is the worker's.

    Raises: OSError, where the system has no descriptor or no memory left.

    Attributes:
        held: tasks that were given and have no result, in order.
        dropped: tasks that the home has read and will not run, to be taken from here.
        last: it ends now, and takes no more.
        reader: the client whose task has written last; `output`: where that goes, see `protocol`.
        borrower: the client that it is lent to, until it has said that the loan has ended.
        loaned_kind: stands for all tasks of its last borrower.
        unregistered: results of loaned tasks, to be taken from here.
        closed: nothing of it is left here.
        parent: a pidfd of the process that tells its end.
        hung_up: descriptors that nobody writes to any more, to be watched no longer and closed.
        reason: set if the run of its task was ended on purpose.
        kill_at: the end of the grace period of a task that was interrupted.
        keep: it must not be ended to make room for another program's home.
    """

    def __init__(self, program: p.Definition) -> None:
        self.program = program
        self.held: OrderedDict[p.TaskId, Task] = OrderedDict()
        self.pid = 0
        self.exit_code: int | None = None
        self.reason: Ending | None = None
        self.dropped: list[Task] = []
        self.kill_at: Nanoseconds = NEVER
        self.keep = False
        self.last = False
        self.reader = 0
        self.output = p.OUTPUT_LOG
        self.borrower = 0
        self.loaned_kind: Task | None = None
        self.unregistered: list[Outcome] = []
        self.failed: list[tuple[Task | None, FailedRun]] = []  # not reported yet
        self._loan: socket.socket | None = None  # the borrower's tasks arrive there, at the home
        self._loan_number = 0
        self._registered: set[p.TaskId] = set()  # of `held`: the home has them from its borrower, if at all
        self._record: RunningTask | None = None
        self.closed = False
        self.parent: int | None = None
        self.hung_up: list[int] = []
        self._batches: OrderedDict[int, list[p.TaskId]] = OrderedDict()  # that have not ended
        self._last_batch = 0
        self._known: set[bytes] = set()
        self._generation = 0
        self._cache_bytes = 0
        self._read = NOTHING_READ  # generation and size of the library when the last task was given
        self._pending: dict[int, bytearray] = {}  # by stream: a line that has no end yet
        self._streams: dict[int, int] = {}  # descriptor -> stream
        self._written = select.poll()
        with ExitStack() as opened:
            self._cache = _memory("zcluster-library", opened)
            self._progress_file = _memory("zcluster-board", opened)
            os.ftruncate(self._progress_file, runner.PROGRESS_BYTES)
            self._progress = runner.BatchProgress(self._progress_file)
            opened.callback(self._progress.close)
            self.link, self._theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
            self.link.setblocking(False)
            self._opened = opened.pop_all()

    def start(self, connection: socket.socket, record: RunningTask, marks: dict[str, str], sockets: str) -> None:
        """Raises: OSError."""
        self._record = record
        program = syscalls.memfd_create("zcluster-program")
        passed = [program, self._theirs.fileno(), self._cache, self._progress_file, record.fd]
        opened = [program]
        try:
            _write(program, self.program.blob, 0)
            for stream in (STDOUT, STDERR):
                reading, writing = os.pipe2(os.O_CLOEXEC)
                os.set_blocking(reading, False)
                self._streams[reading] = stream
                self._written.register(reading, select.POLLIN)
                self._pending[stream] = bytearray()
                passed.append(writing)
                opened.append(writing)
            zygote.ask(connection, zygote.Request(self.program.key, marks, sockets), passed)
        finally:
            for descriptor in opened:
                os.close(descriptor)

    @property
    def at_work(self) -> bool:
        """Has it a batch that has not ended, or a borrower? Then it may write into the running-task record."""
        return bool(self._batches) or self.borrower != 0

    @property
    def descriptors(self) -> list[int]:
        """To be watched."""
        return [self.link.fileno(), *self._streams, *(() if self.parent is None else (self.parent,))]

    # -- tasks --------------------------------------------------------------------------------------------------------
    def give(
        self, tasks: list[Task], contexts: Mapping[bytes, p.Context], definitions: Mapping[bytes, p.Definition]
    ) -> bool:
        """One task, or several without buffers, to be run in this order.

        False: there is no room in the link now. Raises: OSError (it has ended).
        """
        assignments = [task.assignment for task in tasks]
        for task in assignments:
            if not (task.context in self._known and task.function in self._known):
                self._teach(contexts[task.context], task.function, definitions)
        number = self._last_batch + 1
        batch = runner.Batch(number, self._generation, self._cache_bytes, assignments)
        try:
            runner.send(self.link, runner.encode(batch), tasks[0].buffers)
        except BlockingIOError:
            return False
        self._last_batch = number
        self._read = (self._generation, self._cache_bytes)
        ids = [task.id for task in assignments]
        self._batches[number] = ids
        self.held.update(zip(ids, tasks, strict=True))
        return True

    def _teach(self, context: p.Context, function: bytes, definitions: Mapping[bytes, p.Definition]) -> None:
        new = [key for key in dict.fromkeys((*context.needs, function)) if key not in self._known]
        contexts = [] if context.key in self._known else [context]
        self._append(runner.Entry([definitions[key] for key in new if key in definitions], contexts, []))
        self._known.update(new, (context.key,))

    def forget(self, keys: Iterable[bytes]) -> None:
        known = [key for key in keys if key in self._known]
        if known:
            self._append(runner.Entry([], [], known))
            self._known.difference_update(known)

    def _append(self, entry: runner.Entry) -> None:
        """Write an entry behind the others; the home reads up to what the next task names."""
        all_read = not self.at_work and self._read == (self._generation, self._cache_bytes)
        if all_read and self._cache_bytes > CACHE_BYTES_KEPT:
            os.ftruncate(self._cache, 0)
            self._generation += 1
            self._cache_bytes = 0
        data = runner.encode(entry)
        _write(self._cache, len(data).to_bytes(8, "little") + data, self._cache_bytes)
        self._cache_bytes += 8 + len(data)

    # -- a loan --------------------------------------------------------------------------------------------------------
    def lend(self, wanted: p.Loan, path: str) -> bool:
        """Let a client submit tasks of a kind that is known here, at a socket of this name. False: not now.

        Raises: OSError (it has ended, or there can be no such socket).
        """
        if self.borrower or not {wanted.function, wanted.context} <= self._known:
            return False
        with suppress(FileNotFoundError):
            os.unlink(path)
        with ExitStack() as opened:
            listening = opened.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM))
            listening.bind(path)
            if not self._offer(wanted, listening.fileno()):
                return False
            opened.pop_all()
        self.borrower, self._loan = wanted.client, listening
        return True

    def _offer(self, wanted: p.Loan, listening: int) -> bool:
        """Hand the socket to the home."""
        number = self._last_batch + 1
        kind = p.Assignment(p.TaskId(wanted.client, 0), wanted.function, wanted.context, b"")
        message = runner.LOAN + runner.encode(runner.Batch(number, self._generation, self._cache_bytes, [kind]))
        rights = (socket.SOL_SOCKET, socket.SCM_RIGHTS, array.array("i", [listening]))
        try:
            self.link.sendmsg([message], [rights])
        except BlockingIOError:
            return False
        self._last_batch = self._loan_number = number
        self.loaned_kind = Task(kind)
        self._read = (self._generation, self._cache_bytes)
        return True

    def end_loan(self) -> None:
        """Its borrower can send nothing more. The home runs what has arrived, and says then that it is free."""
        if self._loan is not None:
            with suppress(OSError):  # usually the borrower has removed the name
                os.unlink(self._loan.getsockname())
            self._loan.shutdown(socket.SHUT_RDWR)
            self._loan.close()
            self._loan = None

    def register(self, task: Task) -> None:
        """It has this one from its borrower, or never got it. The loan has been ended."""
        self.held[task.assignment.id] = task
        self._registered.add(task.assignment.id)

    def _hear_loaned(self, results: runner.Results, buffers: runner.Buffers) -> list[Finished]:
        found: list[Finished] = []
        for result in results.results:
            self._registered.discard(result.id)
            if result.id in self.held and self._record is not None:
                self._add(found, [_uncount(self._record, result)], buffers)
            else:
                self.unregistered.append(Outcome(result, buffers))
        if results.ended:
            self.end_loan()
            self.borrower = 0
            self.dropped += self._drop(self._registered)
            self._registered.clear()
        return found

    # -- taking back --------------------------------------------------------------------------------------------------
    def take_back(self) -> list[Task]:
        """The tasks that the home has not begun, and will not begin any more."""
        found: list[Task] = []
        if self.exit_code is not None and self._registered and self._record is not None:
            found += self._drop(self._registered - {self._record.running()})
        leave = None
        while True:
            try:
                kind, body, unread = runner.receive(self._theirs, socket.MSG_DONTWAIT)
            except (BlockingIOError, ConnectionResetError):
                break
            if kind == runner.PLAIN:
                found += self._drop(self._batches.pop(runner.decode_batch(body).number))
                self._read = NOTHING_READ  # of what was appended for it
            elif kind == runner.LOAN and unread:
                os.close(unread[0])
                self.end_loan()
                self.borrower = 0
                found += self._drop(self._registered)
            elif kind == runner.LEAVE:
                leave = bytes(body)
        if leave is not None:
            self.leave(leave == runner.JOIN)
        if self._batches:  # what is left has been read: the home has got to the last one of them
            number, ids = next(reversed(self._batches.items()))
            if len(ids) > 1:
                found = self._withdraw(number, ids) + found
        return found

    def _withdraw(self, number: int, ids: list[p.TaskId]) -> list[Task]:
        """What stands in a batch behind the task that runs, or has killed the home."""
        assert self._record is not None
        if self.exit_code is None:
            self._progress.withdraw(number)
        running = self._record.running()  # before the results: what ends in between is in neither
        ended = {result.id for result in self._progress.read(number)}
        at = ids.index(running) if running is not None and running in ids else -1
        return self._drop(one for one in ids[at + 1 :] if one not in ended)

    def _drop(self, ids: Iterable[p.TaskId]) -> list[Task]:
        return [self.held.pop(task_id) for task_id in ids if task_id in self.held]

    # -- results ------------------------------------------------------------------------------------------------------
    def receive(self) -> list[Finished]:
        """Results that are here, each with its task. `pid`, `exit_code` and `last` are set on the way."""
        found: list[Finished] = []
        while True:
            try:
                kind, body, buffers = runner.receive(self.link)
            except BlockingIOError:
                return found
            if kind == runner.NOTICE:
                notice = runner.decode_notice(body)
                if isinstance(notice, runner.Started):
                    self.pid, self.keep = notice.pid, notice.keep
                    with suppress(ProcessLookupError):
                        self.parent = syscalls.pidfd_open(notice.parent)
                    if self.reason is not None:  # it was to be killed before we knew whom
                        self.kill(self.reason.status, self.reason.text)
                else:
                    self.exit_code = notice.code
            elif kind == runner.FAILED:
                run = runner.decode_failed_run(body)
                self.failed.append((self.held.get(p.TaskId(run.client, run.number), self.loaned_kind), run))
            elif kind == runner.PLAIN:
                results = runner.decode_results(body)
                self.last = results.last
                if results.batch == self._loan_number:
                    found += self._hear_loaned(results, buffers)
                    continue
                self._add(found, results.results, buffers)
                if results.ended:
                    self.dropped += self._drop(self._batches.pop(results.batch, ()))
                    if not self._batches and not results.last:
                        return found  # there is no more: do not ask

    def look(self) -> list[Finished]:
        """Results of a batch that takes long."""
        found: list[Finished] = []
        for number in list(self._batches)[:1]:
            self._add(found, self._progress.read(number), None)
        return found

    def _add(
        self,
        found: list[Finished],
        results: list[p.RunResult],
        buffers: runner.Buffers,
    ) -> None:
        for result in results:
            task = self.held.pop(result.id, None)
            if task is not None:  # else it was seen on the board
                found.append(Finished(task, result, buffers))

    def read_output(self, *, all_of_it: bool = False) -> list[tuple[int, bytes]]:
        """(stream, whole lines), as far as they are here; at the end of a task or a home also the beginning of one."""
        found = []
        for descriptor, events in self._written.poll(0):
            stream = self._streams[descriptor]
            pending = self._pending[stream]
            if events & select.POLLIN:
                self._progress.note_reading()
                with suppress(BlockingIOError):
                    pending += os.read(descriptor, OUTPUT_BYTES)
                self._progress.note_reading()
            else:
                self._written.unregister(descriptor)
                del self._streams[descriptor]
                self.hung_up.append(descriptor)
        for stream, pending in self._pending.items():
            end = len(pending) if all_of_it or len(pending) >= OUTPUT_BYTES else pending.rfind(b"\n") + 1
            if end:
                found.append((stream, bytes(pending[:end])))
                del pending[:end]
        return found

    def memory_bytes(self) -> int:
        """Of the home and all that it has started; what processes share is counted for each."""
        import psutil

        used = 0
        with suppress(psutil.Error):
            process = psutil.Process(self.pid)
            for one in (process, *process.children(recursive=True)):
                with suppress(psutil.Error):
                    used += one.memory_info().rss
        return used

    # -- the end ------------------------------------------------------------------------------------------------------
    def never_came(self) -> bool:
        """Whoever was to fork it has died meanwhile: nobody has the streams that it was to get."""
        return not self.pid and not self._streams

    def give_up(self) -> None:
        """End it without waiting for word of that: its parent is dead, and it as well, but not what it has started; or
        it was asked to leave, and has not."""
        if self.exit_code is None:
            self.exit_code = -signal.SIGKILL
            if self.pid:
                with suppress(ProcessLookupError, PermissionError):
                    os.killpg(self.pid, signal.SIGKILL)

    def kill(self, status: int, text: str) -> None:
        """End the run of its task, and with it the home and all that it has started."""
        self.reason, self.kill_at = Ending(status, text), NEVER
        if self.pid and self.exit_code is None:
            with suppress(ProcessLookupError):
                os.killpg(self.pid, signal.SIGKILL)

    def interrupt(self, status: int, text: str) -> None:
        """The same after a grace period for the task's `finally` blocks: call `enforce` at `kill_at`."""
        self.reason = Ending(status, text)
        if self.pid and self.exit_code is None:
            self.kill_at = time.monotonic_ns() + interrupt.GRACE_NS
            with suppress(ProcessLookupError):
                os.kill(self.pid, interrupt.SIGNAL)

    def enforce(self, now: Nanoseconds) -> None:
        """Kill the home if its grace period is over."""
        if now >= self.kill_at and self.reason is not None:
            self.kill(self.reason.status, self.reason.text)

    def leave(self, join_threads: bool = False) -> None:
        """Ask it to end when it has run what it holds."""
        with suppress(OSError):
            self.link.send(runner.LEAVE + runner.JOIN if join_threads else runner.LEAVE)

    def close(self) -> None:
        """A home that is still alive is killed by its parent."""
        self.closed = True
        self.end_loan()
        self.link.close()
        self._theirs.close()
        self._opened.close()
        parent = () if self.parent is None else (self.parent,)
        for descriptor in (*self._streams, *self.hung_up, *parent):
            os.close(descriptor)
        self._streams.clear()


def _uncount(record: RunningTask, result: p.RunResult) -> p.RunResult:
    """A loaned task was answered, but its client has registered it meanwhile: now the router counts it."""
    if not result.status & p.ANSWERED:
        return result
    status = result.status & ~p.ANSWERED
    record.count_loaned(-1, -(status != p.RETURNED), -result.duration_ns)
    return msgspec.structs.replace(result, status=status)


def timeout_text(timeout_ns: Nanoseconds) -> str:
    return f"the task was ended after its timeout of {timeout_ns / 1e9:g} s"


def describe_exit(code: int) -> str:
    """Return an exit code, negative for a signal, in words."""
    if code >= 0:
        return f"exit code {code}"
    try:
        return signal.Signals(-code).name
    except ValueError:  # a real-time signal
        return f"signal {-code}"


def _memory(name: str, opened: ExitStack) -> int:
    """An empty file in memory."""
    file = syscalls.memfd_create(name)
    opened.callback(os.close, file)
    return file


def _write(file: int, data: bytes, at: int) -> None:
    view = memoryview(data)
    while view:
        written = os.pwrite(file, view, at)
        view, at = view[written:], at + written


# -- the worker --------------------------------------------------------------------------------------------------------
class Worker:
    """What one worker process knows."""

    def __init__(
        self, spec: ClusterSpec, name: str, record: RunningTask, connection: socket.socket | None = None
    ) -> None:
        self.spec = spec
        self.name = name
        self.record = record
        self._sockets = spec.socket_directory if spec.settings.transport == "ipc" else ""
        self._marks = {"ZCLUSTER_DIRECTORY": spec.directory, "ZCLUSTER_NAME": spec.name}
        self._inbox: OrderedDict[p.TaskId, Task] = OrderedDict()
        self._definitions: dict[bytes, p.Definition] = {}
        self._contexts: dict[bytes, p.Context] = {}
        self._timed: set[bytes] = set()  # contexts with a timeout
        self._runners: OrderedDict[bytes, RunnerProcess] = OrderedDict()  # by program, the last used one last
        self._unused: dict[
            RunnerProcess, Nanoseconds
        ] = {}  # of programs that are gone, but may come again -> until when
        self._leaving: dict[RunnerProcess, Nanoseconds] = {}  # asked to end -> when they are killed
        self._retiring: dict[int, bytes] = {}  # client -> the program whose homes it waits for
        self._current: RunnerProcess | None = None
        self._fruitless = 0  # homes that ended one after the other before they had begun a task
        self._wanted: p.Loan | None = None  # to be opened when there is nothing else to do
        self._answers = Answers(self._sockets) if self._sockets else None
        self._unregistered: OrderedDict[int, tuple[bytes, Outcome]] = (
            OrderedDict()
        )  # client -> program, its last result
        self._zygote_path = zygote_path(spec, name)
        self._zygote = connection
        self._results: list[p.RunResult] = []  # not sent yet
        self._buffers: list[bytes | memoryview] = []
        self._output: list[p.ClientOutput] = []
        self._recalled: list[p.RecallReply] = []
        self._failures: list[Failure] = []
        self._cancelled: set[p.TaskId] = set()  # their runs are to be ended
        self._flush_at: Nanoseconds = NEVER
        self._look_at: Nanoseconds = NEVER
        self._memory_at: Nanoseconds = NEVER
        self._cancel_at: Nanoseconds = NEVER
        self._sequence = 0
        self._unacknowledged: deque[Sent] = deque()
        self._connected = False
        self._sent = True  # since the socket was last seen empty
        self._stop: int | None = None  # exit code
        self._stop_at: Nanoseconds = NEVER  # the running task has until then
        self._stopping = 0  # signals that asked for it, and how many of them were heeded
        self._heeded = 0
        self._patient = False
        self._epoll = select.epoll()
        self._react: dict[int, Callable[[], None]] = {}
        self._wakeup = Wakeup()
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._socket = make_socket(
            self._context,
            zmq.DEALER,
            connect=spec.endpoint("router", WORKER),
            security=Security.load(spec),
            message_bytes_max=p.MESSAGE_BYTES_MAX,
            probe=True,
        )
        self._watch(cast(int, self._socket.get(zmq.FD)), self._receive)
        self._watch(self._wakeup.fd, self._wakeup.clear)
        if connection is not None:
            self._watch(connection.fileno(), self._zygote_gone)

    def _watch(self, descriptor: int, react: Callable[[], None]) -> None:
        self._react[descriptor] = react
        self._epoll.register(descriptor, select.EPOLLIN)

    def _unwatch(self, descriptor: int) -> None:
        del self._react[descriptor]
        self._epoll.unregister(descriptor)

    # -- the loop -----------------------------------------------------------------------------------------------------
    def run(self) -> int:
        """Until asked to stop, and done with what runs. Returns: the exit code."""
        while self._stop is None or any(found.held or found.borrower for found in self._all_runners()):
            self._turn(self._next_deadline())
        self._farewell()
        return self._stop

    def _turn(self, deadline: Nanoseconds) -> None:
        """Wait until something comes or is due, and deal with it."""
        # The descriptor of the socket tells news once: what a send may have used up is looked for here.
        if self._sent and is_readable(self._socket):
            self._receive()
        else:
            left_ns = deadline - time.monotonic_ns()
            self._sent = False
            for descriptor, _ in self._epoll.poll(max(0.0, left_ns / 1e9) if deadline < NEVER else None):
                react = self._react.get(descriptor)
                if react is not None:
                    react()
        if self._heeded != self._stopping:
            self._begin_stop()
        self._feed()
        if self._wanted is not None:
            self._lend(self._wanted)
        now = time.monotonic_ns()
        if now >= self._flush_at:
            self._flush()
        self._check_limits(now)
        if now >= self._look_at:
            self._look_at = NEVER
            if self._current is not None:
                self._pass_on(self._current, self._current.look())

    def _next_deadline(self) -> Nanoseconds:
        if self._look_at == NEVER and self._current is not None and len(self._current.held) > 1:
            self._look_at = time.monotonic_ns() + PROGRESS_POLL_NS
        if self._memory_at == NEVER and self.spec.settings.worker_memory_bytes and self._is_busy():
            self._memory_at = time.monotonic_ns() + MEMORY_LOOK_NS
        deadline = min(self._flush_at, self._stop_at, self._look_at, self._memory_at, self._cancel_at)
        deadline = min(deadline, *self._leaving.values(), *self._unused.values(), NEVER)
        if self._current is not None and self._current.reason is None and self._is_timed(self._current):
            deadline = min(deadline, self._timeout_at(time.monotonic_ns()))
        return deadline if self._current is None else min(deadline, self._current.kill_at)

    # -- messages -----------------------------------------------------------------------------------------------------
    def _receive(self) -> None:
        while (message := receive_multipart(self._socket)) is not None:
            self._on_message(message)

    def _on_message(self, parts: list[bytes]) -> None:
        try:
            kind, body = p.unpack(parts[0])
            buffers: Iterable[p.Buffers] = repeat(None)
            if kind == p.WORK and len(parts) > 1:
                buffers = p.split_buffers([task.buffer_count for task in body.tasks], parts[1:])
        except ValueError:
            return  # not from our router
        if kind == p.WORK:
            self._take(body, buffers)
        elif kind == p.RECALL:
            self._give_back(body)
        elif kind == p.END:
            self._end(body)
        elif kind == p.RETIRE_FOR:
            self._retire(body.client, body.program, body.join_threads)
        elif kind == p.PING:
            self._send([p.pack(p.PONG)])
        elif kind == p.WHO:
            self._report()
        elif kind == p.REFUSED:
            sys.stderr.write(f"{self.name}: refused by the router: {body.text}\n")
            self._stop = EXIT_REFUSED
            if body.protocol < p.PROTOCOL:
                self._replace_router()

    def _take(self, work: p.Work, buffers: Iterable[p.Buffers]) -> None:
        while self._unacknowledged and self._unacknowledged[0].sequence <= work.acknowledged:
            self._unacknowledged.popleft()
        if work.forgotten:
            self._forget(work.forgotten)
        for definition in work.definitions:
            self._definitions[definition.key] = definition
        for context in work.contexts:
            self._contexts[context.key] = context
            if context.options.timeout_ns:
                self._timed.add(context.key)
        if work.tasks or work.loan is not None:
            self._wanted = work.loan
        for task, own in zip(work.tasks, buffers, strict=False):
            if task.flags & p.LOANED:
                self._register_loaned(Task(task, own))
            else:
                self._inbox[task.id] = Task(task, own)
        if self._stop is not None:  # they were on their way when we said that we leave
            self._return_all()
        elif work.definitions and not self._inbox:
            self._get_ready(work.definitions[0])

    def _get_ready(self, program: p.Definition) -> None:
        """A program came without a task: the first one is to find a home."""
        if program.key not in self._runners and len(self._runners) < RUNNERS_MAX:
            self._start_runner(program)

    def _forget(self, keys: list[bytes]) -> None:
        for key in keys:
            self._definitions.pop(key, None)
            self._contexts.pop(key, None)
            self._timed.discard(key)
            found = self._runners.get(key)
            if found is not None and found.program.name == p.SHARED:
                self._unused[found] = time.monotonic_ns() + KEPT_NS
            elif found is not None:
                self._dismiss(found)
        for found in self._runners.values():
            found.forget(keys)
        for leaving, until in self._leaving.items():
            if leaving.program.key in keys:
                self._leaving[leaving] = min(until, time.monotonic_ns() + LEAVE_NS)
        for client, (program, _) in list(self._unregistered.items()):
            if program in keys:
                del self._unregistered[client]

    def _report(self) -> None:
        """Introduce ourselves to a router that does not know us, and repeat what it may have missed."""
        current = self.record.running()
        given = [task_id for found in self._all_runners() for task_id in found.held]
        finished = [result.id for sent in self._unacknowledged for result in p.unpack(bytes(sent.frames[0]))[1].results]
        report = p.Report(
            p.PROTOCOL,
            self.spec.cluster_id,
            self.name,
            p.PYTHON,
            os.getpid(),
            start_ticks(os.getpid()) or 0,
            current if current in given else None,
            [*finished, *(result.id for result in self._results), *given, *self._inbox],
            [*self._definitions, *self._contexts],
        )
        self._send([p.pack(p.REPORT, report)])
        for sent in self._unacknowledged:
            self._send(sent.frames)
        if self._stop is not None:
            self._say_leaving()

    def _send(self, message: list[bytes | memoryview]) -> None:
        # What is not sent needs no queue: when there is a router again, the report and the results go out anew.
        self._sent = True
        try:
            send_multipart(self._socket, message, SHARED_BYTES)
            self._connected = True
        except zmq.Again:
            self._connected = False

    def _flush(self) -> None:
        """Send the results and the output so far."""
        self._flush_at = NEVER
        if not self._results and not self._recalled and not self._output and not self._failures:
            return
        self._sequence += 1
        done = p.Done(self._sequence, self._results, self._recalled, self._output, self._failures)
        message = [p.pack(p.DONE, done), *self._buffers]
        self._results, self._buffers, self._recalled, self._output, self._failures = [], [], [], [], []
        self._unacknowledged.append(Sent(self._sequence, message))
        self._send(message)

    def _flush_within(self, delay_ns: Nanoseconds) -> None:
        self._flush_at = min(self._flush_at, time.monotonic_ns() + delay_ns)

    # -- tasks --------------------------------------------------------------------------------------------------------
    def _feed(self) -> None:
        """Give tasks to the home of their program; one program at a time."""
        while self._inbox:
            (task_id, task) = next(iter(self._inbox.items()))
            context = self._contexts.get(task.assignment.context)
            program = None if context is None else self._definitions.get(context.program)
            if context is None or program is None:
                del self._inbox[task_id]
                self._finish(task_id, p.LOST, "the task came without what it needs; submit it again")
                continue
            current, found = self._current, self._runners.get(program.key)
            if current is not None and current.reason is not None:
                return  # it is about to exit
            if current is not None and current is not found and current.at_work:
                current.end_loan()
                return
            if found is None:
                self._start_runner(program)
                continue
            # The record names the task that runs, and only that: one that must not run twice has the home for itself.
            if (
                found.held
                and (task.assignment.flags | next(reversed(found.held.values())).assignment.flags) & p.NO_RERUN
            ):
                return
            self._unused.pop(found, None)
            if self._current is not found:
                self._current = found
                self._runners.move_to_end(program.key)
                self.record.set_runner(found.pid)
            if not found.reader:  # its first output may come after its tasks, from a clean-up handler
                found.reader, found.output = task_id.client, context.options.output
            batch = self._next_batch(program.key)
            try:
                if not found.give(batch, self._contexts, self._definitions):
                    return
            except OSError as error:
                self._refuse(batch, f"{self.name} cannot hand it to its process: {error}")
            for _ in batch:
                self._inbox.popitem(last=False)

    def _next_batch(self, program: bytes) -> list[Task]:
        """What can go to a home in one message: from the front, of one program, neither large nor to be run once."""
        batch: list[Task] = []
        size = 0
        for task in self._inbox.values():
            assignment = task.assignment
            size += len(assignment.arguments) + TASK_BYTES
            alone = task.buffers is not None or assignment.flags & p.NO_RERUN
            if batch and (alone or size > BATCH_BYTES or len(batch) >= BATCH_MAX):
                break
            context = self._contexts.get(assignment.context)
            if context is None or context.program != program:
                break
            batch.append(task)
            if alone:
                break
        return batch

    def _finish(self, task_id: p.TaskId, status: int, text: str) -> None:
        """A result that is ours to tell."""
        self._results.append(p.RunResult(task_id, status, text.encode()))
        self._flush_within(0)

    def _refuse(self, tasks: Iterable[Task], text: str) -> None:
        """They cannot be run here now."""
        for task in tasks:
            self._finish(task.assignment.id, p.DIED, text)

    def _give_back(self, task_ids: list[p.TaskId]) -> None:
        """Tasks that somebody else should have, as far as they were not begun."""
        if any(task_id not in self._inbox for task_id in task_ids):
            self._take_back()
        for task_id in task_ids:
            self._recalled.append(p.RecallReply(task_id, self._inbox.pop(task_id, None) is not None))
        self._feed()
        self._flush()

    def _take_back(self) -> None:
        """What the home has not begun comes back into the inbox."""
        if self._current is not None:
            self._put_back(self._current.take_back())

    def _put_back(self, tasks: list[Task]) -> None:
        """To the front, in this order."""
        for task in reversed(tasks):
            task_id = task.assignment.id
            self._inbox[task_id] = task
            self._inbox.move_to_end(task_id, last=False)

    def _end(self, task_ids: list[p.TaskId]) -> None:
        """Tasks that somebody has cancelled, although they may have been begun."""
        self._cancelled.update(task_ids)
        self._end_cancelled()

    def _end_cancelled(self) -> None:
        """What a home has read, but not begun yet, is ended a little later."""
        self._cancel_at = NEVER
        self._take_back()
        self._recalled += [
            p.RecallReply(one, True) for one in self._cancelled if self._inbox.pop(one, None) is not None
        ]
        current = self._current
        self._cancelled.intersection_update(current.held if current is not None else ())
        if current is not None and current.reason is None and self.record.running() in self._cancelled:
            current.interrupt(p.ENDED, "the task was cancelled while it ran")
        elif self._cancelled:
            self._cancel_at = time.monotonic_ns() + TIMEOUT_LOOK_NS
        self._flush()

    # -- loans ---------------------------------------------------------------------------------------------------------
    def _lend(self, wanted: p.Loan) -> None:
        """Let a client submit to the home that has run its tasks, as the router wants; if that is not possible, nothing
        is lost."""
        found = self._current
        if found is not None and found.borrower:
            found.end_loan()  # the client has another kind of tasks now, or it is another client's turn
        if found is None or found.at_work or self._inbox or self._answers is None:
            return
        self._wanted = None
        context = self._contexts.get(wanted.context)
        if context is None or context.program != found.program.key or self._runners.get(context.program) is not found:
            return
        with suppress(OSError):
            if not found.lend(wanted, loan.socket_path(self._sockets, self.name)):
                return
            offer = p.pack(p.LOAN, p.LoanOffer(self.name, wanted.function, wanted.context))
            if not self._answers.tell(wanted.client, offer):
                found.end_loan()

    def _register_loaned(self, task: Task) -> None:
        """A loaned task that its client has submitted to the router as well: from now on it is one like every other."""
        task_id = task.assignment.id
        found = next((one for one in self._all_runners() if one.borrower == task_id.client), None)
        if found is not None:
            found.end_loan()
        _, outcome = self._unregistered.get(task_id.client, (b"", None))
        if outcome is not None and outcome.result.id == task_id:
            del self._unregistered[task_id.client]
            self._add_result(_uncount(self.record, outcome.result), outcome.buffers)
            self._flush_within(0)
        elif found is not None:
            found.register(task)
        else:
            self._inbox[task_id] = task

    def _keep_unregistered(self, found: RunnerProcess) -> None:
        """How loaned tasks have ended, for when they are registered. A client has one on the way."""
        if output := found.read_output(all_of_it=True):
            self._pass_output(found, output, found.loaned_kind)
        for outcome in found.unregistered:
            client = outcome.result.id.client
            self._unregistered.pop(client, None)
            self._unregistered[client] = (found.program.key, outcome)
        found.unregistered = []
        if len(self._unregistered) > UNREGISTERED_MAX:
            self._unregistered.popitem(last=False)

    def _add_result(self, result: p.RunResult, buffers: runner.Buffers) -> None:
        self._results.append(result)
        if buffers:
            self._buffers += buffers

    # -- homes --------------------------------------------------------------------------------------------------------
    def _all_runners(self) -> list[RunnerProcess]:
        return [*self._runners.values(), *self._leaving]

    def _start_runner(self, program: p.Definition) -> None:
        """Its tasks wait in the link until it is there. If there can be none now, all tasks are told so."""
        idle = [other for other in self._runners.values() if other.pid and not other.at_work and not other.keep]
        while len(self._runners) >= RUNNERS_MAX and idle:
            self._dismiss(idle.pop(0))
        try:
            try:
                found = self._request_runner(program)
            except ConnectionError:  # the zygote has died, and we had not heard of it yet
                self._zygote_gone()
                found = self._request_runner(program)
        except OSError as error:
            self._take_back()
            why = str(error)
            if not os.path.exists(sys.executable):
                why = (
                    f"its Python, {sys.executable}, is gone. This renews the workers: {command(self.spec.path)} status"
                )
            self._refuse(self._inbox.values(), f"{self.name} cannot start a process for it: {why}")
            self._inbox.clear()
            return
        self._runners[program.key] = found
        for descriptor in found.descriptors:
            self._watch(descriptor, lambda: self._hear(found))

    def _request_runner(self, program: p.Definition) -> RunnerProcess:
        """Raises: OSError."""
        if self._zygote is None:
            self._zygote = zygote.connect(self._zygote_path)
            self._watch(self._zygote.fileno(), self._zygote_gone)
        found = RunnerProcess(program)
        try:
            found.start(self._zygote, self.record, self._marks, self._sockets)
        except OSError:
            found.close()
            raise
        return found

    def _zygote_gone(self) -> None:
        """It was not needed for long, or was killed. The streams of a home that it had not forked yet hang up."""
        if self._zygote is not None:
            self._unwatch(self._zygote.fileno())
            self._zygote.close()
            self._zygote = None

    def _hear(self, found: RunnerProcess) -> None:
        """A home has something to say: that it is ready, results, output, its end."""
        if found.closed:
            return
        before = found.pid
        results = found.receive()
        if found.exit_code is not None:
            results += found.look()
        self._put_back(found.dropped)
        found.dropped = []
        if found.unregistered:
            self._keep_unregistered(found)
        if found.pid != before:
            if found is self._current:
                self.record.set_runner(found.pid)
            if found.parent is None:
                found.give_up()
            else:
                self._watch(found.parent, lambda: self._orphaned(found))
        self._pass_on(found, results)
        if found is self._current and not found.at_work:
            self.record.clear()  # its results are on their way, so nothing will be run twice
        while found.hung_up:
            self._unwatch(found.hung_up[-1])
            os.close(found.hung_up.pop())
        if found.exit_code is None and found.never_came():
            found.exit_code = 0
        if found.exit_code is not None:
            self._ended(found)
        elif found.last and found not in self._leaving:
            self._put_back(found.take_back())
            self._dismiss(found, wait=True)

    def _orphaned(self, found: RunnerProcess) -> None:
        """The process is gone that would tell us of the home's end."""
        if not found.closed:
            found.give_up()
            self._hear(found)

    def _pass_on(self, found: RunnerProcess, results: list[Finished]) -> None:
        """Results, and before them what was written until then."""
        ended = bool(results) or found.exit_code is not None
        answered = len(results) == 1 and results[0].result.status & p.ANSWERED  # then nothing was written before
        output = [] if answered else found.read_output(all_of_it=ended)
        if output:
            self._pass_output(found, output, results[-1].task if results else None)
        while found.failed:
            self._report_failure(*found.failed.pop(0))
        for finished in results:
            self._fruitless = 0
            self._add_result(finished.result, finished.buffers)
        if results:
            # Who has its answer does not wait, and the router gives short tasks to workers that are not idle, too.
            patient = found.held or (answered and results[0].result.duration_ns < RESULT_DELAY_NS // 2)
            if patient and len(self._results) < RESULTS_PER_FRAME:
                self._flush_within(RESULT_DELAY_NS)
            else:
                self._flush()

    def _pass_output(self, found: RunnerProcess, output: list[tuple[int, bytes]], finished: Task | None) -> None:
        """What tasks write: into our log, and to the program whose task `finished`, or else runs, or did so last."""
        # The record may name a task that has ended.
        running, loaned = self.record.running(), found.loaned_kind
        writer = finished
        if writer is None and running is not None:
            writer = found.held.get(running)
            if writer is None and loaned is not None and loaned.assignment.id.client == running.client:
                writer = loaned
        writer = writer or next(iter(found.held.values()), None)
        if writer is not None:
            context = self._contexts.get(writer.assignment.context)
            found.output = p.OUTPUT_LOG if context is None else context.options.output
            found.reader = writer.assignment.id.client
        for stream, lines in output:
            with suppress(OSError):
                os.write(stream, lines)
            if found.output != p.OUTPUT_LOG:
                if found.output == p.OUTPUT_PREFIX:
                    lines = b"".join(f"{self.name} | ".encode() + line for line in lines.splitlines(keepends=True))
                self._output.append(p.ClientOutput(found.reader, p.Output(self.name, stream, lines)))
                self._flush_within(OUTPUT_DELAY_NS)

    def _report_failure(self, task: Task | None, run: FailedRun) -> None:
        """Write a failed run to the log, and queue it for the router."""
        name = ""
        if task is not None:
            function = self._definitions.get(task.assignment.function)
            context = self._contexts.get(task.assignment.context)
            name = (context.options.name if context else "") or (function.name if function else "")
        failure = Failure(name, run)
        with suppress(OSError):
            os.write(STDERR, log_entry(failure, datetime.now().isoformat(timespec="milliseconds")))
        self._failures.append(failure)
        self._flush_within(OUTPUT_DELAY_NS)

    def _dismiss(self, process: RunnerProcess, *, wait: bool = False, join_threads: bool = False) -> None:
        """Ask a home to end. `wait`: its clean-up may take as long as its program is there."""
        self._unused.pop(process, None)
        self._runners.pop(process.program.key, None)
        unlimited = wait and process.program.key in self._definitions
        self._leaving[process] = NEVER if unlimited else time.monotonic_ns() + LEAVE_NS
        process.leave(join_threads)

    def _retire(self, client: int, program: bytes, join_threads: bool) -> None:
        """End the home of a client's program, and report when it has exited; see `retirement`."""
        process = self._runners.get(program)
        # The client may have a result that we have not read yet. It does not wait for the task of one that has gone.
        if process is not None and all(task_id.client == client for task_id in process.held):
            self._dismiss(process, wait=True, join_threads=join_threads)
        for leaving in self._leaving:
            if leaving.program.key == program:
                leaving.reader = client
        self._retiring[client] = program
        self._report_retired()
        self._flush()

    def _report_retired(self) -> None:
        for client, program in list(self._retiring.items()):
            if not any(leaving.program.key == program for leaving in self._leaving):
                del self._retiring[client]
                self._output.append(p.ClientOutput(client, p.Output(self.name, p.RETIRED, b"")))

    def _ended(self, found: RunnerProcess) -> None:
        """A home has exited. The task that it was running is told why; the others get another home."""
        if self._runners.get(found.program.key) is found:
            del self._runners[found.program.key]
        self._leaving.pop(found, None)
        self._unused.pop(found, None)
        running = self.record.running()
        ending = self._why(found)
        if found is self._current and running and running.client == found.borrower and running not in found.held:
            found.unregistered.append(Outcome(p.RunResult(running, ending.status, ending.text.encode())))
            self._keep_unregistered(found)
        waiting = found.take_back()
        self._fruitless = self._fruitless + 1 if waiting and not found.held else 0
        if self._fruitless >= FRUITLESS_MAX:
            self._refuse(waiting, ending.text)
        else:
            self._put_back(waiting)
        for task_id, task in list(found.held.items()):
            if ending.status != p.ENDED:
                self._report_failure(task, failed_run(task_id.client, task_id.number, ending.text))
            self._finish(task_id, ending.status, ending.text)
        if self._current is found:
            self._current = None
            self.record.clear()
            self.record.set_runner(0)
        for descriptor in found.descriptors:
            self._unwatch(descriptor)
        found.close()
        self._report_retired()
        self._flush()

    def _why(self, found: RunnerProcess) -> Ending:
        if found.reason is not None:
            return found.reason
        if not found.pid:
            return Ending(p.DIED, f"no process could be started for it on {self.name}, whose log may say why")
        return Ending(p.DIED, f"the process that ran it on {self.name} died ({describe_exit(found.exit_code or 0)})")

    def _is_busy(self) -> bool:
        return self._current is not None and bool(self._current.held)

    # -- limits -------------------------------------------------------------------------------------------------------
    def _is_timed(self, found: RunnerProcess) -> bool:
        return bool(self._timed) and any(task.assignment.context in self._timed for task in found.held.values())

    def _timeout_ns(self, task: Task) -> Nanoseconds:
        context = self._contexts.get(task.assignment.context)
        return 0 if context is None else context.options.timeout_ns

    def _running(self) -> tuple[Nanoseconds, Nanoseconds]:
        """(when the running task was begun, its timeout or 0)."""
        running, began = self.record.running_since()
        task = self._current.held.get(running) if self._current is not None and running is not None else None
        return began, 0 if task is None else self._timeout_ns(task)

    def _timeout_at(self, now: Nanoseconds) -> Nanoseconds:
        """When the running task has had its time, or when to look again."""
        began, timeout_ns = self._running()
        # While its home prepares it, `began` lies ahead, and may come nearer.
        return min(began, now) + timeout_ns if timeout_ns else now + TIMEOUT_LOOK_NS

    def _overdue(self, now: Nanoseconds) -> Nanoseconds:
        """The timeout of the running task, if it has had its time; else 0."""
        began, timeout_ns = self._running()
        return timeout_ns if now >= began + timeout_ns else 0

    def _check_limits(self, now: Nanoseconds) -> None:
        current = self._current
        if current is not None and current.held and current.reason is None and self._is_timed(current):
            if self._overdue(now):
                self._take_back()  # so that nothing else runs when it is killed
            if timeout_ns := self._overdue(now):
                current.interrupt(p.TIMED_OUT, timeout_text(timeout_ns))
        if current is not None:
            current.enforce(now)
        if now >= self._cancel_at:
            self._end_cancelled()
        if now >= self._memory_at:
            self._memory_at = NEVER
            self._check_memory()
        for found, until in list(self._unused.items()):
            if now >= until:
                self._dismiss(found)
        for found, give_up in list(self._leaving.items()):
            if now >= give_up:
                found.give_up()
                self._ended(found)
        if now >= self._stop_at:
            self._stop_at = NEVER
            self.record.clear()  # nobody is charged
            self._inbox.clear()
            for found in self._all_runners():
                found.held.clear()
                found.borrower = 0

    def _check_memory(self) -> None:
        """End the running task if its processes need more memory than a worker may."""
        limit, current = self.spec.settings.worker_memory_bytes, self._current
        if current is None or not current.held or current.reason is not None:
            return
        used = current.memory_bytes()
        if used > limit:
            text = f"the task was ended: it needed {used >> 20} MiB of memory, and a worker may have {limit >> 20} MiB"
            current.kill(p.OVER_MEMORY, f"{text}; the cluster's setting is worker_memory_bytes")

    def _replace_router(self) -> None:
        """The cluster is being upgraded, and its router is of the old version: the supervisor starts another one."""
        try:
            record = msgspec.json.decode((self.spec.path / "run" / "router.json").read_bytes())
            if start_ticks(record["pid"]) == record["start_ticks"]:
                sys.stderr.write(f"{self.name}: the router is of an older version; asking it to end\n")
                os.kill(record["pid"], signal.SIGTERM)
        except (OSError, msgspec.MsgspecError, KeyError, TypeError):
            pass  # it is gone already

    # -- the end ------------------------------------------------------------------------------------------------------
    def stop(self, patient: bool) -> None:
        """From a signal handler: take nothing more, let the running task end; in time, unless who asks is `patient`."""
        self._patient = patient
        self._stopping += 1
        self._wakeup.set()

    def _begin_stop(self) -> None:
        self._heeded = self._stopping
        self._stop = self._stop or 0
        self._wanted = None
        for found in self._all_runners():
            found.end_loan()
        self._take_back()
        self._return_all()
        self._say_leaving()
        once = any(task.assignment.flags & p.NO_RERUN for found in self._all_runners() for task in found.held.values())
        self._stop_at = NEVER if self._patient or once else time.monotonic_ns() + DRAIN_NS

    def _return_all(self) -> None:
        while self._inbox:
            task_id, _ = self._inbox.popitem(last=False)
            self._recalled.append(p.RecallReply(task_id, True))
        self._flush()

    def _say_leaving(self) -> None:
        held = next((task_id for found in self._all_runners() for task_id in found.held), None)
        self._send([p.pack(p.LEAVE, p.Leave(held))])

    def _farewell(self) -> None:
        """See that the results arrive, and that the homes end in order; bounded."""
        self._flush()
        now = time.monotonic_ns()
        for found in list(self._runners.values()):
            self._dismiss(found)
        give_up = now + (PATIENT_FAREWELL_NS if self._patient else FAREWELL_NS)
        while now < give_up:
            waits = self._unacknowledged and (self._connected or self._patient)
            if not waits and not (self._leaving and now < give_up):
                break
            self._turn(min(give_up, self._next_deadline()))
            now = time.monotonic_ns()
        for found in self._all_runners():
            found.close()
        self._socket.close()
        self._context.term()


def zygote_path(spec: ClusterSpec, worker: str) -> str:
    """Where the zygote of a worker's node listens. The name keeps zygotes of other protocols apart."""
    name = f"{worker.partition('.')[0]}.zygote{p.PROTOCOL}"
    return ipc_endpoint(spec.socket_directory, name).removeprefix("ipc://")


def main(arguments: list[str]) -> int:
    spec, name = load_spec(arguments[0]), arguments[1]
    early = None
    if spec.ephemeral and name == "n1.w1" and len(spec.nodes) == 1:  # an executor's cluster: the first task is near
        with suppress(OSError):
            early = zygote.fork_early(zygote_path(spec, name))
    for stream in (sys.stdout, sys.stderr):
        stream.reconfigure(line_buffering=True)  # type: ignore[union-attr]
    exit_with_owner()
    try:
        record = RunningTask.create(spec.path / "run", name)
    except OSError as error:
        refuse(f"{name} cannot say what it runs: {error}")
    worker = Worker(spec, name, record, early)

    def terminate(number: int, frame: FrameType | None) -> None:
        worker.stop(patient=number == FINISH)

    signal.signal(signal.SIGTERM, terminate)
    signal.signal(FINISH, terminate)
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # a zygote that we have started is nobody's to wait for
    return worker.run()


def refuse(text: str) -> NoReturn:
    """The exit code says it too: on a full disk there may be no room for the text, nor for a traceback about that."""
    with suppress(OSError):
        os.write(2, f"{text}\n".encode())
    os._exit(EXIT_CANNOT_WRITE)
