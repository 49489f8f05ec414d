"""The one task of a job runner's own process: run the jobs that arrive on a socket. `processes` is the other side.

    job runner --[Start | Stop, ...]--> this process --Stack, Done, Settled--> job runner

With `overlap`, the main thread runs the event loop, plain functions get threads, and one more thread reads the socket,
so that it can describe a job that blocks the loop. Otherwise the main thread runs one job at a time, as in a worker.
This side keeps no time: the job runner decides when a run is stopped, and when the process is killed.
"""

from __future__ import annotations

import socket
import sys
import threading
from collections.abc import Iterator, Mapping
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import msgspec

from zcluster.host.platform import peers
from zcluster.jobs import execute
from zcluster.jobs.execute import JobTask, job_task
from zcluster.jobs.model import records
from zcluster.jobs.workflow import event_loop, retiring, stacks
from zcluster.tasks import interrupt
from zcluster.tasks.worker import runner_protocol as rp

if TYPE_CHECKING:
    import asyncio


class Start(msgspec.Struct, array_like=True, tag=0):
    function: str
    id: str
    claim: bytes


class Stop(msgspec.Struct, array_like=True, tag=1):
    """Asks for the `Stack` of an overlapping run, and cancels it if it is a coroutine. Ends a consumer's member."""

    id: str


class Stack(msgspec.Struct, array_like=True, tag=2):
    id: str
    stack: str


class Done(msgspec.Struct, array_like=True, tag=3):
    """`report` is for `execute.decode_report`. It is empty if the run was cancelled. `retires`: see `retiring`."""

    id: str
    report: bytes
    retires: bool = False


class Note(msgspec.Struct, array_like=True, tag=4):
    """News of a run that goes on. Only the members of consumers send it."""

    id: str
    data: bytes


class Settled(msgspec.Struct, array_like=True, tag=5):
    """Takes back the `retires` of one earlier `Done`, because the abandoned threads have ended."""


decode_requests: Final = msgspec.msgpack.Decoder(list[Start | Stop]).decode
decode_answer: Final = msgspec.msgpack.Decoder(Stack | Done | Note | Settled).decode


def serve(targets: Mapping[str, tuple[Any, ...]], overlap: int, address: str) -> None:
    """Set the process up, connect to the job runner, and run jobs until it hangs up.

    Args:
        targets: the fields of a `Target` for each function's name.
    """
    tasks = {name: job_task(fields) for name, fields in targets.items()}
    with peers.connect(address) as connection:
        if overlap > 1:
            _Overlapping(tasks, overlap, connection).run()
            return
        for request in requests(connection):
            if isinstance(request, Start):
                report = records.encode(tasks[request.function].run_guarded(request.id, request.claim))
                _send_done(connection, request.id, report)
        retiring.stay()


def _send_done(connection: socket.socket, job_id: str, report: bytes) -> None:
    """Send a run's report at once. If the process has retired, `Settled` may follow."""

    def settle() -> None:
        if retiring.settle():
            with suppress(OSError):  # the job runner has hung up
                rp.send(connection, rp.encode(Settled()), None)

    retires = bool(retiring.causes)
    with suppress(ConnectionError):  # the job runner has died
        rp.send(connection, rp.encode(Done(job_id, report, retires)), None)
    if retires:
        with suppress(RuntimeError):  # without a further thread, the process stays retired
            threading.Thread(target=settle, name="zcluster-jobs-settle", daemon=True).start()


def check_start(address: str) -> None:
    """Set a fork of the program up as for a job, and connect to the job runner."""
    execute.set_up_fork()
    with peers.connect(address) as connection:
        connection.recv(1)


def requests(connection: socket.socket) -> Iterator[Start | Stop]:
    """Yield the requests of the job runner until it hangs up."""
    with suppress(ConnectionError):
        while (message := rp.receive(connection))[0]:
            yield from decode_requests(message[1])


class _Overlapping:
    """Runs several jobs at once in this process: coroutines on the event loop, and plain functions on threads."""

    def __init__(self, tasks: Mapping[str, JobTask], overlap: int, connection: socket.socket) -> None:
        from concurrent.futures import ThreadPoolExecutor

        self._tasks = tasks
        self._connection = connection
        self._loop = event_loop.get()
        self._context = copy_context()  # as the import and the hooks have left it
        self._new_executor = partial(ThreadPoolExecutor, overlap, "zcluster-job")
        self._executor = self._new_executor()
        self._coroutines: dict[str, asyncio.Task[None]] = {}
        self._threads: dict[str, int] = {}

    def run(self) -> None:
        """Start the thread that reads requests, and run the event loop until the job runner hangs up."""
        import asyncio

        loop = self._loop
        asyncio.set_event_loop(loop)
        loop.call_soon(self._start_reader, requests(self._connection))
        try:
            loop.run_forever()
        finally:  # after a signal, the `finally` blocks of the coroutines still run
            if unfinished := [task for task in self._coroutines.values() if event_loop.stop(task)]:
                loop.run_until_complete(asyncio.wait(unfinished))

    def _start_reader(self, unread: Iterator[Start | Stop]) -> None:
        """Start the reading thread. If the system refuses it, put the next run back, and try again."""
        try:
            threading.Thread(target=self._read, args=(unread,), name="zcluster-jobs-reader", daemon=True).start()
        except RuntimeError as error:
            if (request := next(unread, None)) is None:
                self._loop.stop()
            else:
                self._put_back(request.id, error)
                self._loop.call_soon(self._start_reader, unread)

    def _put_back(self, job_id: str, error: Exception) -> None:
        self._send(Done(job_id, records.encode((execute.unstartable(error), None))))

    def _read(self, unread: Iterator[Start | Stop]) -> None:
        """Start and stop runs as the job runner requests, and stop the loop when it hangs up. Runs on a thread."""
        loop = self._loop
        for request in unread:
            if isinstance(request, Stop):
                self._send(Stack(request.id, self._stack_of(request.id)))
                loop.call_soon_threadsafe(self._cancel, request.id)
            elif self._tasks[request.function].is_async:
                loop.call_soon_threadsafe(self._create_task, request)
            else:
                self._submit(request)
        retiring.stay()  # the threads may need the loop
        loop.call_soon_threadsafe(loop.stop)

    def _submit(self, request: Start) -> None:
        """Give a run a thread, or put it back. The executor keeps even a refused call, so a lock decides who has it."""
        taken = threading.Lock()
        try:
            self._executor.submit(self._context.copy().run, self._call, request, taken)
        except RuntimeError as error:
            if taken.acquire(blocking=False):
                self._put_back(request.id, error)
            self._executor.shutdown(wait=False)  # its count of idle threads is wrong now
            self._executor = self._new_executor()

    def _send(self, answer: Stack | Done) -> None:
        with suppress(ConnectionError):  # the job runner has died
            rp.send(self._connection, rp.encode(answer), None)

    def _stack_of(self, job_id: str) -> str:
        """Describe where a run is: its waiting coroutine, its thread, or else the main thread, which it may block."""
        import asyncio

        task, thread = self._coroutines.get(job_id), self._threads.get(job_id)
        if task is not None and task is not asyncio.current_task(self._loop):
            return stacks.of_task(task)
        return stacks.of_frame(sys._current_frames().get(thread or threading.main_thread().ident or 0))

    def _call(self, request: Start, taken: threading.Lock) -> None:
        """Run the job of a plain function on a thread of the executor, and send its report."""
        if not taken.acquire(blocking=False):
            return
        self._threads[request.id] = threading.get_ident()
        try:
            report = self._tasks[request.function].run_guarded(request.id, request.claim)
        finally:
            del self._threads[request.id]
        _send_done(self._connection, request.id, records.encode(report))

    def _create_task(self, request: Start) -> None:
        task = self._coroutines[request.id] = self._loop.create_task(self._await(request), context=self._context.copy())
        task.add_done_callback(partial(self._on_task_end, request.id))

    async def _await(self, request: Start) -> None:
        report = await self._tasks[request.function].run_async(request.id, request.claim)
        _send_done(self._connection, request.id, records.encode(report))

    def _cancel(self, job_id: str) -> None:
        """Cancel a run if it is a coroutine. A run on a thread cannot be cancelled."""
        if job_id in self._coroutines:
            event_loop.stop(self._coroutines[job_id])

    def _on_task_end(self, job_id: str, task: asyncio.Task[None]) -> None:
        """Forget an ended coroutine. For a cancelled one, send an empty report, unless the process is stopping."""
        if self._coroutines.get(job_id) is task:
            del self._coroutines[job_id]
        if task.cancelled() and not interrupt.requested:
            _send_done(self._connection, job_id, b"")
