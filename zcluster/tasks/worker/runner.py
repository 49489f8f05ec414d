"""A home: the process in which the tasks of one program run, one after the other, for one worker.

    worker  --- link: tasks, a batch a message --->  home   (forked by `zygote`)
            <-- their results, when all have ended --
            <-- batch progress: results so far, in shared memory, for when one of a batch takes long
            --- definition cache: definitions and contexts, appended to a shared file, read when a batch says so
            <-- out, err: what tasks write
    program <-- a small answer that somebody waits for, at once (see `direct`)
            --- small tasks, while the worker is lent to it (see `loan`) --->

User code has this process to itself: no thread of ours, and nothing but the link and a socket for answers. Who runs
tasks for others may be killed at any time, with all that it started; the worker then knows from the running-task record
(`running`) what that was.

The link is a pair of sockets that keep messages apart. The worker holds a copy of the home's end too, so it can take
back batches that have not been read: each message has one reader. What a home has read but not begun is withdrawn on
the batch progress: a home writes down the task that it is about to run, then checks whether its batch is withdrawn. So
after a moment (WITHDRAW_S, for the processors' own queues of writes) the worker knows that everything behind that task
will not be run.

Large parts travel in a file in memory that is sent along, and arrive writable without another copy.

Not here: what a program's names mean (`namespace`), starting and ending homes (`zygote`, `worker`).
"""

from __future__ import annotations

import array
import atexit
import ctypes
import fcntl
import mmap
import os
import select
import signal
import socket
import sys
import termios
import time
from collections.abc import Sequence
from contextlib import suppress
from multiprocessing import process
from struct import Struct
from typing import TYPE_CHECKING, Any, Final, NoReturn

import msgspec

from zcluster import syscalls
from zcluster.tasks import interrupt
from zcluster.tasks.client.loan import MESSAGE_BYTES_MAX, decode_task
from zcluster.tasks.direct import Answers
from zcluster.tasks.failures import FailedRun, failed_run
from zcluster.tasks.protocol import (
    ANSWERED,
    DIRECT,
    RAISED,
    REGISTER,
    RETURNED,
    SHARED_FILES,
    Assignment,
    Context,
    Definition,
    Register,
    RunResult,
    TaskId,
    pack,
)
from zcluster.tasks.running import RunningTask, worker_of
from zcluster.tasks.shared_files import RunnerFiles, places, write_parts
from zcluster.tasks.shipping import log_channel
from zcluster.tasks.worker import startup
from zcluster.transport import liveness

if TYPE_CHECKING:
    from zcluster.tasks.shipping.namespace import Namespace

PREPARE_NS: Final = 60_000_000_000
"""Importing what a function needs may take this long beyond the time limit of its task."""
INLINE_MAX: Final = 72 << 10
"""A longer message goes through a file: sockets take some 200 KB in all."""
MESSAGE_MAX: Final = INLINE_MAX + 4096
_CLOEXEC: Final = int(socket.MSG_CMSG_CLOEXEC)  # combining members of an enumeration takes longer than the call
_FD_BYTES: Final = socket.CMSG_SPACE(array.array("i").itemsize)

inside = False
"""Whether this process is a home: who waits here for a task must not only wait (see `futures`)."""


class Batch(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """Worker to home. `cache_bytes`: the size of the definition cache at that moment; `generation` counts how
    often it was emptied."""

    number: int
    generation: int
    cache_bytes: int
    tasks: list[Assignment]


class Results(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """Home to worker. After the end of its last batch a home leaves the running-task record alone: it is another's."""

    batch: int
    ended: bool  # no more of this batch: what has no result was withdrawn, or is for the next home
    last: bool  # the home ends now and takes no more
    results: list[RunResult]


class Started(msgspec.Struct, array_like=True, frozen=True, tag=True):
    """Home to worker, first: it can be signalled from now on. `parent`: dies with it, or tells its end. `keep`:
    see `startup.Startup`."""

    pid: int
    parent: int
    keep: bool = False


class Exited(msgspec.Struct, array_like=True, frozen=True, tag=True):
    """Its parent's last word about it: the exit code, negative for a signal."""

    code: int


class Entry(msgspec.Struct, array_like=True, frozen=True):
    """What is appended to the library at a time."""

    definitions: list[Definition]
    contexts: list[Context]
    forgotten: list[bytes]


encode: Final = msgspec.msgpack.Encoder().encode
decode_batch: Final = msgspec.msgpack.Decoder(Batch).decode
decode_results: Final = msgspec.msgpack.Decoder(Results).decode
_decode_list: Final = msgspec.msgpack.Decoder(list[RunResult]).decode
decode_notice: Final = msgspec.msgpack.Decoder(Started | Exited).decode
decode_failed_run: Final = msgspec.msgpack.Decoder(FailedRun).decode
_decode_entry: Final = msgspec.msgpack.Decoder(Entry).decode
_decode_sizes: Final = msgspec.msgpack.Decoder(list[int]).decode

# -- messages on the link: a kind, then the body -----------------------------------------------------------------------
PLAIN: Final = b"p"  # a Batch, Results
FILED: Final = b"f"  # the sizes of such a body and of its buffers, which lie in the file that comes along
NOTICE: Final = b"n"  # Started, Exited
FAILED: Final = b"x"  # a FailedRun, before its result
LEAVE: Final = (
    b"l"  # to a home: end in order; with JOIN as the body, after the threads and processes that its tasks have started
)
JOIN: Final = b"j"
LOAN: Final = b"c"  # to a home: a Batch whose one task says for whom and of what kind; a socket comes along

Buffers = list[Any] | None


def send(link: socket.socket, data: bytes, buffers: Sequence[bytes | memoryview] | None, flags: int = 0) -> None:
    """Raises: BlockingIOError (with MSG_DONTWAIT), OSError (the other side is gone)."""
    if buffers is None and len(data) <= INLINE_MAX:
        link.send(PLAIN + data, flags)
        return
    file = syscalls.memfd_create("zcluster-task")
    try:
        sizes = write_parts(file, [data, *(buffers or ())])
        os.ftruncate(file, places(sizes)[-1])
        header = FILED + encode(sizes)
        link.sendmsg([header], [(socket.SOL_SOCKET, socket.SCM_RIGHTS, array.array("i", [file]))], flags)
    finally:
        os.close(file)


def receive(link: socket.socket, flags: int = 0) -> tuple[bytes, bytes | memoryview, Buffers]:
    """(kind, body, buffers); the kind is empty when the other side is gone. Raises: BlockingIOError, OSError."""
    message, ancillary, _, _ = link.recvmsg(MESSAGE_MAX, _FD_BYTES, flags | _CLOEXEC)
    kind = message[:1]
    if kind == LOAN:
        return kind, memoryview(message)[1:], [array.array("i", ancillary[0][2])[0]]
    if kind != FILED:
        return kind, memoryview(message)[1:], None
    file = array.array("i", ancillary[0][2])[0]
    try:
        sizes = _decode_sizes(memoryview(message)[1:])
        found = places(sizes)
        # Private: what a task changes in its arguments is its own.
        whole = memoryview(mmap.mmap(file, found[-1], mmap.MAP_PRIVATE, mmap.PROT_READ | mmap.PROT_WRITE))
    finally:
        os.close(file)
    parts = [whole[at : at + size] for at, size in zip(found, sizes, strict=False)]
    return PLAIN, parts[0], parts[1:] or None


PROGRESS_BYTES: Final = 64 << 10
WITHDRAW_S: Final = 0.0002
_WITHDRAWN: Final = Struct("<Q")
_WRITTEN: Final = Struct("<QII")
_WRITTEN_AT: Final = _WITHDRAWN.size
_READ: Final = Struct("<Q")
_READ_AT: Final = 24
_RESULTS_AT: Final = 32


class BatchProgress:
    """Shared memory of a worker and a home.

    0            8          16        20       24       32
    | withdrawn  | batch    | count   | bytes  | read   | results, one after the other
      worker       home: of what follows         worker: odd while it reads output, another number after that

    A result is written before it is counted, and a batch's number never comes again: who finds the same one before and
    after reading has read what belongs together. Only `count` and `bytes` may be of two moments; then they do not fit.
    """

    def __init__(self, file: int) -> None:
        self._map = mmap.mmap(file, PROGRESS_BYTES)
        self._batch = self._count = self._bytes = 0

    # -- a home's side ------------------------------------------------------------------------------------------------
    def begin(self, batch: int) -> None:
        self._batch, self._count, self._bytes = batch, 0, 0
        _WRITTEN.pack_into(self._map, _WRITTEN_AT, batch, 0, 0)

    def add(self, result: bytes) -> bool:
        """False: there is no room."""
        at = _RESULTS_AT + self._bytes
        end = at + len(result)
        if end > PROGRESS_BYTES:
            return False
        self._map[at:end] = result
        self._count += 1
        self._bytes += len(result)
        _WRITTEN.pack_into(self._map, _WRITTEN_AT, self._batch, self._count, self._bytes)
        return True

    def withdrawn(self) -> int:
        """The batch of which nothing more is to be begun."""
        number: int = _WITHDRAWN.unpack_from(self._map, 0)[0]
        return number

    def readings(self) -> int:
        """Of output, by the worker: odd while it is at one."""
        count: int = _READ.unpack_from(self._map, _READ_AT)[0]
        return count

    # -- a worker's side ----------------------------------------------------------------------------------------------
    def withdraw(self, batch: int) -> None:
        _WITHDRAWN.pack_into(self._map, 0, batch)
        time.sleep(WITHDRAW_S)

    def note_reading(self) -> None:
        """Before and after output is read."""
        _READ.pack_into(self._map, _READ_AT, self.readings() + 1)

    def read(self, batch: int) -> list[RunResult]:
        """Results of a batch so far."""
        found, count, size = _WRITTEN.unpack_from(self._map, _WRITTEN_AT)
        data = self._map[_RESULTS_AT : _RESULTS_AT + size]
        if found != batch or not count or _WRITTEN.unpack_from(self._map, _WRITTEN_AT)[0] != batch:
            return []
        try:
            return _decode_list(_array_head(count) + data)
        except msgspec.DecodeError:  # the home was just writing down how many there are: the next look finds them
            return []

    def close(self) -> None:
        self._map.close()


def _array_head(count: int) -> bytes:
    """Of a MessagePack array; its items follow as they are."""
    return b"\xdd" + count.to_bytes(4, "big")


class Borrower:
    """The client that the worker is lent to, as its home sees it. `last`: the result that it was sent last."""

    def __init__(self, loan: Batch, descriptor: int, link: socket.socket) -> None:
        self.number = loan.number
        (kind,) = loan.tasks
        self.client, self.function, self.context = kind.id.client, kind.function, kind.context
        self.socket = socket.socket(fileno=descriptor)
        self.last: list[RunResult] = []
        self._link = link.fileno()
        self._poll = select.poll()
        self._poll.register(link, select.POLLIN)
        self._poll.register(descriptor, select.POLLIN)

    def is_next(self) -> bool:
        """Wait for a task, or the end of the loan. False: the worker has something, which goes first."""
        return all(descriptor != self._link for descriptor, _ in self._poll.poll())


class Runner:
    """The loop of the process."""

    def __init__(
        self,
        link: socket.socket,
        cache: int,
        progress: BatchProgress,
        record: RunningTask,
        namespace: Namespace,
        answers: Answers | None,
        files: RunnerFiles,
    ) -> None:
        self._link = link
        self._cache = cache
        self._progress = progress
        self._record = record
        self._namespace = namespace
        namespace.on_prepare, namespace.on_ready = self._on_prepare, self._on_ready
        self._answers = answers
        self._files = files
        self._generation = 0
        self._read = 0  # of the cache
        self._borrower: Borrower | None = None

    def _on_prepare(self) -> None:
        """Imports and the initializer are no part of the task: it begins after them, at the latest after PREPARE_NS."""
        liveness.pool_task = None
        self._record.set_began(time.monotonic_ns() + PREPARE_NS)

    def _on_ready(self) -> None:
        liveness.pool_task = began = time.monotonic_ns()
        self._record.set_began(began)

    def run(self, keep: bool = False) -> bool:
        """Until the worker says so or is gone, or the program's pool wants a new process.

        Returns: whether the process is to wait for the threads and processes that tasks have started.
        """
        self._link.send(NOTICE + encode(Started(os.getpid(), os.getppid(), keep)))
        join_threads = True
        while not self._namespace.finished:
            if self._borrower is not None and self._borrower.is_next():
                self._run_loaned(self._borrower)
                continue
            kind, body, buffers = receive(self._link)
            if kind not in (PLAIN, LOAN):
                join_threads = body == JOIN
                break
            batch = decode_batch(body)
            if batch.cache_bytes != self._read or batch.generation != self._generation:
                self._learn(batch)
            if kind == LOAN and buffers:
                self._borrower = Borrower(batch, buffers[0], self._link)
            elif len(batch.tasks) > 1:
                self._run_all(batch)
            else:
                self._run_one(batch, buffers)
            if self._borrower is not None:  # then the worker leaves the record alone
                self._record.clear()
        if self._borrower is not None:
            self._end_loan(self._borrower)
        return join_threads

    def _run_one(self, batch: Batch, buffers: Buffers) -> None:
        result, parts = self._run(batch.tasks[0], buffers)
        send(self._link, encode(Results(batch.number, True, self._namespace.finished, [result])), parts)

    def _run_loaned(self, borrower: Borrower) -> None:
        """One task that the client has sent, or the end of the loan."""
        message = borrower.socket.recv(MESSAGE_BYTES_MAX)
        if not message:
            self._end_loan(borrower)
            return
        loaned = decode_task(message)
        if loaned.id.client != borrower.client:
            return  # the sender's own loan has ended; it will register the task with the router
        task = Assignment(loaned.id, borrower.function, borrower.context, loaned.arguments, loaned.flags)
        result, parts = self._run(task, None)
        if result.status & ANSWERED:
            borrower.last = [result]
            self._record.count_loaned(1, result.status != ANSWERED | RETURNED, result.duration_ns)
            self._record.clear()
            return
        borrower.last = []
        send(self._link, encode(Results(borrower.number, False, False, [result])), parts)
        assert self._answers is not None
        self._answers.tell(borrower.client, pack(REGISTER, Register(loaned.id.number)))

    def _end_loan(self, borrower: Borrower) -> None:
        """The last answer may have been lost, or be registered at this moment."""
        self._borrower = None
        borrower.socket.close()
        with suppress(OSError):  # the worker is gone
            send(self._link, encode(Results(borrower.number, True, self._namespace.finished, borrower.last)), None)

    def _run(self, task: Assignment, buffers: Buffers) -> tuple[RunResult, Buffers]:
        client, number, flags = task.id.client, task.id.number, task.flags
        namespace, began = self._namespace, time.monotonic_ns()
        readings = self._progress.readings()
        self._record.set(client, number, flags, began)
        files = self._files.of(client, number) if flags & SHARED_FILES else None
        liveness.pool_task = began
        status, payload, parts = namespace.run(task.function, task.context, task.arguments, buffers, flags, files)
        del buffers
        _after_task()
        took_ns = time.monotonic_ns() - began
        if status != RETURNED or namespace.chunk_failures:
            self._report_failure(task.id, status, payload)
        if flags & DIRECT and parts is None and self._answers is not None:
            # Before anything else: somebody waits for it. But what a task has written must not come after its result.
            quiet = not (readings % 2 or _unread(1) or _unread(2)) and self._progress.readings() == readings
            if quiet and self._answers.send(client, number, status, payload):
                status |= ANSWERED
        return RunResult(task.id, status, payload, took_ns, len(parts or ())), parts

    def _run_all(self, batch: Batch) -> None:
        """Short tasks, without buffers. Their results leave together, unless they are large."""
        record, progress, namespace, now_ns = self._record, self._progress, self._namespace, time.monotonic_ns
        progress.begin(batch.number)
        results: list[bytes] = []
        for task in batch.tasks:
            client, number, flags = task.id.client, task.id.number, task.flags
            began = now_ns()
            record.set(client, number, flags, began)
            if progress.withdrawn() == batch.number:
                break
            files = self._files.of(client, number) if flags & SHARED_FILES else None
            liveness.pool_task = began
            status, payload, parts = namespace.run(task.function, task.context, task.arguments, None, flags, files)
            _after_task()
            if status != RETURNED or namespace.chunk_failures:
                self._report_failure(task.id, status, payload)
            result = encode(RunResult(task.id, status, payload, now_ns() - began, len(parts or ())))
            if parts is None and progress.add(result):
                results.append(result)
            else:
                self._send_results(batch, False, results)
                results = []
                send(self._link, _results(batch.number, False, False, [result]), parts)
            if namespace.finished:
                break
        self._send_results(batch, True, results)

    def _report_failure(self, task_id: TaskId, status: int, payload: bytes) -> None:
        """Send the worker the exception and traceback as text; see `failures`."""
        from zcluster.tasks.shipping.payload import exception_texts

        client, number = task_id.client, task_id.number
        failed_calls = self._namespace.chunk_failures
        if status == RETURNED:
            run = failed_run(client, number, *exception_texts(failed_calls[0]), len(failed_calls))
        elif status == RAISED:
            run = failed_run(client, number, *exception_texts(payload))
        else:
            run = failed_run(client, number, payload.decode(errors="replace"))
        failed_calls.clear()
        self._link.send(FAILED + encode(run))

    def _send_results(self, batch: Batch, ended: bool, results: list[bytes]) -> None:
        if results or ended:
            send(self._link, _results(batch.number, ended, ended and self._namespace.finished, results), None)

    def _learn(self, batch: Batch) -> None:
        """Read what was appended to the library before the batch was sent."""
        if batch.generation != self._generation:
            self._generation, self._read = batch.generation, 0
        while self._read < batch.cache_bytes:
            head = os.pread(self._cache, 8, self._read)
            size = int.from_bytes(head, "little")
            data = bytearray(size)
            view = memoryview(data)
            done = 0
            while done < size:
                done += os.preadv(self._cache, [view[done:]], self._read + 8 + done)
            self._read += 8 + size
            entry = _decode_entry(data)
            for definition in entry.definitions:
                self._namespace.learn(definition)
            for context in entry.contexts:
                self._namespace.add_context(context)
            for key in entry.forgotten:
                self._namespace.forget(key)


def _results(batch: int, ended: bool, last: bool, results: list[bytes]) -> bytes:
    """`Results`, of results that are encoded already."""
    return b"\x94" + encode(batch) + encode(ended) + encode(last) + _array_head(len(results)) + b"".join(results)


def _unread(stream: int) -> int:
    """Bytes of output that the worker has not read."""
    count = bytearray(4)
    fcntl.ioctl(stream, termios.FIONREAD, count)
    return int.from_bytes(count, "little")


_libc: Final = ctypes.CDLL(None)
_c_flush: Final = _libc.fflush
_c_stdout: Final = ctypes.c_void_p.in_dll(_libc, "stdout")
_LINE_BUFFERED: Final = 1  # _IOLBF
_C_BUFFER_BYTES: Final = 8192
_replaced_streams: Final[list[object]] = []
"""Kept, since closing one of them may close its descriptor."""


def _after_task() -> None:
    """Send a task's output and records ahead of its result. Raises: Interrupted, if it was; it has no result then."""
    if interrupt.requested:
        raise interrupt.Interrupted
    liveness.pool_task = None
    if log_channel.unconfirmed:
        log_channel.flush()
    flush_output()


def flush_output() -> None:
    """Flush the standard streams of Python and of the C library."""
    for stream in (sys.stdout, sys.stderr):
        try:
            stream.flush()
        except (OSError, ValueError, AttributeError):
            pass  # closed, or replaced by something else: the task's own business
    _c_flush(_c_stdout)


def _open_streams() -> None:
    """Buffer the standard streams by lines: the parent's were for a file, say, and now there is a pipe."""
    for number, name in ((1, "stdout"), (2, "stderr")):
        _replaced_streams.extend((getattr(sys, name), getattr(sys, f"__{name}__")))
        stream = os.fdopen(number, "w", buffering=1, encoding="utf-8", errors="backslashreplace", closefd=False)
        setattr(sys, name, stream)
        setattr(sys, f"__{name}__", stream)
    # A stream that has been used changes its mode only with a new buffer, which is never freed.
    _libc.malloc.restype = ctypes.c_void_p
    buffer = ctypes.c_void_p(_libc.malloc(ctypes.c_size_t(_C_BUFFER_BYTES)))
    _libc.setvbuf(_c_stdout, buffer, _LINE_BUFFERED, ctypes.c_size_t(_C_BUFFER_BYTES))


def main(
    link: socket.socket,
    cache: int,
    progress: int,
    record: int,
    program: bytes,
    marks: dict[str, str],
    sockets: str,
) -> None:
    """Be a home, until it ends.

    Args:
        program: what the program told about itself; see `namespace`.
        marks: of the cluster that the process belongs to, for the environment.
        sockets: the cluster's directory of sockets, for answers; empty: there are none.
    """
    global inside
    inside = True
    settings = startup.read(program)
    if not settings.fork_address:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    _open_streams()
    from zcluster.tasks.shipping.namespace import Namespace

    namespace = Namespace(program)
    os.environ.update(marks)
    directory = marks["ZCLUSTER_DIRECTORY"]
    answers = Answers(sockets) if sockets else None
    runner = Runner(
        link, cache, BatchProgress(progress), RunningTask(record), namespace, answers, RunnerFiles(directory, sockets)
    )

    def loop() -> None:
        join_threads = False
        with suppress(interrupt.Interrupted):
            interrupt.install()
            join_threads = runner.run(settings.keep)
        if not join_threads:
            vars(process)["_children"].clear()  # not joined either: they die with the process group
            _exit(0)

    _exit(startup.run_as_worker_process(loop, settings, worker_of(record), directory))


def _exit(code: int) -> NoReturn:
    """Run the clean-up handlers that tasks have registered, flush their queues and their output, and exit."""
    from multiprocessing import util

    try:
        atexit._run_exitfuncs()
        util._exit_function()  # type: ignore[attr-defined]
        flush_output()
        _c_flush(None)
        log_channel.flush()
    finally:
        os._exit(code)
