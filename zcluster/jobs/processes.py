"""A job runner's own processes: for `overlap`, reserved workers, runs that must be alone, and consumers' members.

They are runners like those of a worker, but they take no worker's slot, and the router does not know them. One thread
for each `OwnProcesses` does a worker's duties: it starts them, passes on their output and enforces the limits. They
die with the job runner, because their parent kills a runner whose connection is closed.

    starting --the host connects--> serving --idle, used up, or stopped--> leaving --> gone

A function with `overlap` gets at most one process for each worker, or for each reserved worker of its queue. These and
the processes of `--workers` are not listed by `zcluster tasks`, and end after a minute without work.
"""

import os
import socket
import threading
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import CancelledError
from contextlib import ExitStack, closing, suppress
from functools import partial
from typing import Final, NamedTuple

from zcluster.base.types import MS, NEVER, SECOND, Nanoseconds
from zcluster.config import ClusterSpec
from zcluster.errors import Error, OverMemory, TaskTimeout, WorkerDied
from zcluster.host.platform import Wakeup, peers
from zcluster.host.platform.clock import monotonic_ns
from zcluster.jobs import host
from zcluster.jobs.execute import has_leaked
from zcluster.jobs.workflow import retiring, stacks
from zcluster.jobs.workflow.journal import LOGGER
from zcluster.tasks import interrupt
from zcluster.tasks import protocol as p
from zcluster.tasks.client.backend import TaskFuture
from zcluster.tasks.client.printing import show_output
from zcluster.tasks.running import RunningTask
from zcluster.tasks.shipping.program import Program
from zcluster.tasks.worker import runner_protocol as rp
from zcluster.tasks.worker import zygote
from zcluster.tasks.worker.custody import HeldTask
from zcluster.tasks.worker.limits import MEMORY_POLL_NS, over_memory, timed_out
from zcluster.tasks.worker.runner_process import Ending, RunnerProcess
from zcluster.tasks.worker.runners import LEAVE_NS
from zcluster.transport.reactor import Reactor

NAME: Final = "jobs"
"""Stands where a worker's name would."""
IDLE: Final = 60 * SECOND
SEND_AGAIN: Final = 5 * MS
_STOPPED: Final = Ending(p.ENDED, "it was stopped")


class Displaced(Exception):
    """Ends a run whose process was lost while it had other runs. `is_suspect`: this run may have been the cause."""

    def __init__(self, reason: str, *, is_suspect: bool) -> None:
        super().__init__(reason)
        self.is_suspect = is_suspect


class NotReady(Error):
    """A process could not be set up, for example because a hook of `on_start` has raised."""

    def __init__(self, reason: str, traceback: str = "") -> None:
        super().__init__(reason)
        self.traceback = stacks.without_own_frames(traceback)


class Plan(NamedTuple):
    """The work and the size of a group of processes.

    Attributes:
        serve: the task of a process, which calls `host.serve` with the address that it is given.
        timeouts: by the name of the function; 0 means none.
        size: returns the number of processes that may serve at once.
        overlap: the runs of one process at a time.
        runs_max: the runs of one process in its life; 0 means any number.
    """

    serve: Callable[[str], None]
    timeouts: Mapping[str, Nanoseconds]
    size: Callable[[], int]
    overlap: int = 1
    runs_max: int = 0


class OwnRun:
    """One run in a process. Without a request, it is a mere check.

    Attributes:
        future: has the result and the exceptions of a job's task.
        on_note: gets the data of each `host.Note`, on the thread of the processes.
        needs_stop: `ask_to_end` was called, and its request is not sent yet.
        ending: why the run is being stopped.
        deadline: the end of its timeout, and after that of its time to unwind.
    """

    def __init__(self, request: host.Start | None, wake: Callable[[], None]) -> None:
        self.request = request
        self.future: TaskFuture[bytes] = TaskFuture()
        self.future.on_unwanted = self._wake = wake
        self.on_note: Callable[[bytes], None] | None = None
        self.needs_stop = False
        self.ending: Ending | None = None
        self.deadline: Nanoseconds = NEVER
        self.stack = ""

    def ask_to_end(self) -> None:
        """Cancel a run that has not begun, or else send it a `host.Stop`, and leave the rest to it."""
        if not self.future.cancel():
            self.needs_stop = True
            self._wake()

    def fail(self, ending: Ending) -> None:
        """Give the future the exception that a task would have after this ending."""
        if ending.status == p.TIMED_OUT:
            self.future.set_exception(TaskTimeout(f"{ending.text}\n{self.stack}"))
        elif ending.status == p.OVER_MEMORY:
            self.future.set_exception(OverMemory(ending.text))
        else:
            self.future.set_exception(CancelledError() if ending.status == p.ENDED else WorkerDied(ending.text))


class _Process:
    """One process with its runs.

    Raises:
        OSError: A socket or file for the process cannot be opened, or the process cannot be started.
        Unpicklable: A value cannot be pickled or unpickled.
    """

    def __init__(self, spec: ClusterSpec, program: Program, serve: Callable[[str], None]) -> None:
        self.runs: dict[str, OwnRun] = {}
        self.runs_started = 0
        self.unsent: list[host.Start | host.Stop] = []
        self.connection: socket.socket | None = None
        self.watched: set[int] = set()
        self.is_retired = False  # it gets no further runs
        self.unsettled = 0  # its answers with `retires` that are not taken back. With any, it gets no runs
        self.retire_at: Nanoseconds = NEVER
        self.idle_since = monotonic_ns()
        self.give_up_at: Nanoseconds = NEVER
        self.first_memory_bytes = 0
        address = peers.new_address(NAME)
        prepared, data, _ = program.prepare_call(serve, (address,), {})
        context = prepared.context.wire
        definitions = {one.key: one for one in (*prepared.context.definitions, prepared.function)}
        with ExitStack() as opened:
            self.listener = opened.enter_context(peers.listen(address))
            record = opened.enter_context(closing(RunningTask.in_memory(NAME)))
            self.runner = opened.enter_context(closing(RunnerProcess(definitions[context.program], record)))
            parent = zygote.connect_fork_server(self.runner.program) or opened.enter_context(zygote.own(spec))
            self.runner.start(opened.enter_context(parent), spec, "")
            task = p.Assignment(p.TaskId(1, 1), prepared.function.key, context.key, data)
            self.runner.give([HeldTask(task)], {context.key: context}, definitions)
            self.opened = opened.pop_all()

    @property
    def is_serving(self) -> bool:
        return not self.is_retired and self.runner.ending is None

    def leave(self, now: Nanoseconds) -> None:
        """Let a process without runs clean up and exit."""
        self.is_retired, self.give_up_at = True, now + (retiring.STAY_S * SECOND if self.unsettled else LEAVE_NS)
        if self.connection is not None:
            with suppress(OSError):
                self.connection.shutdown(socket.SHUT_WR)
        elif not self.runner.is_used:  # it is still being set up
            self.runner.interrupt(_STOPPED)
        self.runner.leave()


class OwnProcesses:
    """A group of processes, which start when there are runs for them. The public methods are for any thread."""

    def __init__(self, spec: ClusterSpec, program: Program, plan: Plan) -> None:
        self._spec = spec
        self._program = program
        self._plan = plan
        self._pending: deque[OwnRun] = deque()
        self._processes: list[_Process] = []
        self._reactor = Reactor(fork_safe=True)
        self._wakeup: Wakeup | None = None
        self._thread: threading.Thread | None = None
        self._memory_at: Nanoseconds = 0
        self._is_closing = False

    def submit(self, requests: Iterable[host.Start | None]) -> list[TaskFuture[bytes]]:
        """Queue runs. None stands for a check that a process can be set up. Only one thread may submit."""
        runs = [OwnRun(request, self._wake) for request in requests]
        self._queue(runs)
        return [run.future for run in runs]

    def submit_lasting(self, request: host.Start, on_note: Callable[[bytes], None]) -> OwnRun:
        """Like `submit`, for one run that sends notes and goes on until it is asked to end."""
        run = OwnRun(request, self._wake)
        run.on_note = on_note
        self._queue([run])
        return run

    def _queue(self, runs: list[OwnRun]) -> None:
        """Add runs to the pending ones, and wake the group's thread. The first call starts that thread."""
        if self._wakeup is None:
            self._wakeup = Wakeup()
            self._reactor.watch(self._wakeup.fd, self._wakeup.clear)
        if self._thread is None:  # also after the system has refused the thread
            thread = threading.Thread(target=self._run, name="zcluster-jobs-processes", daemon=True)
            thread.start()
            self._thread = thread
        self._pending += runs
        self._wake()

    def close(self) -> None:
        """Begin to stop the runs and end the processes."""
        self._is_closing = True
        self._wake()

    def wait_closed(self) -> None:
        if self._thread is not None:
            self._thread.join()
        if self._wakeup is not None:
            self._wakeup.close()

    def _wake(self) -> None:
        if self._wakeup is not None:
            self._wakeup.set()

    # -- the thread ---------------------------------------------------------------------------------------------------
    def _run(self) -> None:
        """Run `_serve` on the group's thread. After an error, fail all runs, end the processes, and go on."""
        while not self._is_closing or self._processes or self._pending:
            try:
                self._serve()
            except Exception as error:  # such as a lack of descriptors. No future may be left without an end
                LOGGER.exception("a job runner ends its own processes because of an error")
                self._refuse_pending(NotReady(f"no process can be started: {error}"))
                for process in list(self._processes):
                    process.runner.give_up()
                    self._remove(process, Ending(p.DIED, f"its process could not be supervised: {error}"))

    def _serve(self) -> None:
        """Enforce limits, hand out runs and handle events, until the group is closing and has no process left."""
        while True:
            now = monotonic_ns()
            for process in self._processes:
                self._enforce_limits(process, now)
            self._hand_out(now)
            deadline = min([now + IDLE, self._check_memory(now), *(self._tend(one, now) for one in self._processes)])
            for process in [one for one in self._processes if one.runner.exit_code is not None]:
                self._on_event(process)
                deadline = now
            if self._is_closing and not self._processes:
                return
            self._reactor.wait_until(deadline)

    def _hand_out(self, now: Nanoseconds) -> None:
        """Give the pending runs to processes, and start as many more as they need."""
        plan, pending = self._plan, self._pending
        while pending and (self._is_closing or pending[0].future.cancelled()):
            pending.popleft().future.cancel()
        for process in self._processes:
            if process.connection is None or any(run.ending is not None for run in process.runs.values()):
                continue
            while pending and process.is_serving and not process.unsettled and len(process.runs) < plan.overlap:
                self._give(process, pending.popleft(), now)
        if pending:
            starting = sum(process.connection is None and process.is_serving for process in self._processes)
            # A retired process with overlapping runs may take long to finish them, and has room that nothing can use.
            counted = sum(one.is_serving or (plan.overlap == 1 and bool(one.runs)) for one in self._processes)
            for _ in range(min(-(-len(pending) // plan.overlap) - starting, plan.size() - counted)):
                self._start_process()

    def _give(self, process: _Process, run: OwnRun, now: Nanoseconds) -> None:
        """Assign a run to a process and start its timeout; `_tend` sends the request. A check succeeds at once."""
        if not run.future.set_running_or_notify_cancel():
            return
        if run.request is None:
            run.future.set_result(b"")
            return
        if timeout := self._plan.timeouts[run.request.function]:
            run.deadline = now + timeout
        process.runs[run.request.id] = run
        process.unsent.append(run.request)
        process.runs_started += 1
        process.is_retired = process.runs_started == self._plan.runs_max

    def _start_process(self) -> None:
        try:
            process = _Process(self._spec, self._program, self._plan.serve)
        except Exception as error:
            self._refuse_pending(NotReady(f"no process can be started: {error}"))
            return
        self._processes.append(process)
        self._watch(process, process.listener.fileno(), self._accept)
        for descriptor in process.runner.descriptors:
            self._watch(process, descriptor, self._on_event)

    def _refuse_pending(self, error: NotReady) -> None:
        """Fail all runs that wait for a process with this error."""
        while self._pending:
            if (run := self._pending.popleft()).future.set_running_or_notify_cancel():
                run.future.set_exception(error)

    def _watch(self, process: _Process, descriptor: int, handle: Callable[[_Process], None]) -> None:
        process.watched.add(descriptor)
        self._reactor.watch(descriptor, partial(handle, process))

    def _unwatch(self, process: _Process, descriptor: int) -> None:
        process.watched.discard(descriptor)
        self._reactor.unwatch(descriptor)

    def _tend(self, process: _Process, now: Nanoseconds) -> Nanoseconds:
        """Send a process its requests, or end it if it is not needed. Return when to look at it again."""
        if process.unsent and process.connection is not None:
            with suppress(BlockingIOError, ConnectionError):
                rp.send(process.connection, rp.encode(process.unsent), None)
                process.unsent.clear()
        if process.runs or process.connection is None:
            process.idle_since = now
        is_spare = process.is_retired or self._is_closing or now >= process.idle_since + IDLE
        if is_spare and not process.runs and process.give_up_at == NEVER:
            process.leave(now)
        if self._is_closing and not process.runs and process.give_up_at > now + LEAVE_NS:
            process.give_up_at = now + LEAVE_NS
            process.runner.hurry()
        if now >= process.give_up_at:
            process.runner.give_up()
        process.runner.kill_if_due(now)
        soonest = now + SEND_AGAIN if process.unsent else min(process.give_up_at, process.runner.kill_at)
        return min([soonest, process.retire_at, *(run.deadline for run in process.runs.values())])

    # -- limits -------------------------------------------------------------------------------------------------------
    def _enforce_limits(self, process: _Process, now: Nanoseconds) -> None:
        """Stop the runs that are overdue or unwanted: an overlapping one alone if it can, else with its process."""
        if now >= process.retire_at:
            process.is_retired, process.retire_at = True, NEVER
        for job_id, run in process.runs.items():
            if run.needs_stop:
                run.needs_stop = False
                process.unsent.append(host.Stop(job_id))
            if run.ending is None and (now >= run.deadline or run.future.is_unwanted or self._is_closing):
                assert run.request is not None
                run.ending = timed_out(self._plan.timeouts[run.request.function]) if now >= run.deadline else _STOPPED
                run.deadline = now
                if self._plan.overlap > 1:
                    process.unsent.append(host.Stop(job_id))
                    run.deadline += interrupt.GRACE_NS
            if now >= run.deadline:
                run.deadline = NEVER
                if process.runner.ending is None:
                    process.runner.interrupt(_STOPPED)

    def _check_memory(self, now: Nanoseconds) -> Nanoseconds:
        """Kill a process that is over the limit, and retire one that nears it. Return when to check again."""
        limit = self._spec.settings.worker_memory_bytes
        busy = [process for process in self._processes if process.runs and process.runner.ending is None]
        if not limit or not busy:
            return NEVER
        if now >= self._memory_at:
            self._memory_at = now + MEMORY_POLL_NS
            for process in busy:
                used = process.runner.memory_bytes()
                process.first_memory_bytes = process.first_memory_bytes or used
                process.is_retired = process.is_retired or has_leaked(process.first_memory_bytes, used, limit)
                if used > limit:
                    process.runner.kill(over_memory(used, limit, self._spec, is_used=process.runs_started > 1))
        return self._memory_at

    # -- events -------------------------------------------------------------------------------------------------------
    def _accept(self, process: _Process) -> None:
        connection = peers.accept(process.listener)
        if connection is not None:
            self._unwatch(process, process.listener.fileno())
            process.connection = process.opened.enter_context(connection)
            connection.setblocking(False)
            self._watch(process, connection.fileno(), self._receive)

    def _receive(self, process: _Process) -> None:
        """Handle the answers that a process has sent. If it has hung up, it gets no further runs."""
        connection = process.connection
        if connection is None:
            return
        try:
            while (message := rp.receive(connection))[0]:
                self._on_answer(process, host.decode_answer(message[1]))
        except BlockingIOError:
            return
        except ConnectionError:
            pass
        self._unwatch(process, connection.fileno())
        process.is_retired = True

    def _on_answer(self, process: _Process, answer: host.Stack | host.Done | host.Note | host.Settled) -> None:
        if isinstance(answer, host.Settled):
            process.unsettled -= 1
            if not process.unsettled:
                process.retire_at = NEVER
            return
        run = process.runs.get(answer.id)
        if run is None:
            return
        if isinstance(answer, host.Stack):
            run.stack = answer.stack
            return
        if isinstance(answer, host.Note):
            if run.on_note is not None:
                run.on_note(answer.data)
            return
        del process.runs[answer.id]
        if answer.retires:
            process.unsettled += 1
            process.retire_at = min(process.retire_at, monotonic_ns() + round(retiring.SETTLE_S * SECOND))
        if run.ending is None and answer.report:
            run.future.set_result(answer.report)
        else:
            run.fail(run.ending or _STOPPED)

    def _on_event(self, process: _Process) -> None:
        """Handle what the runner has sent: its start, output, the end of its task, or its exit."""
        runner, had_started = process.runner, process.runner.pid
        if runner.receive():  # the host has ended
            process.is_retired = True
            runner.leave()
        if runner.pid and not had_started:
            if runner.parent is None:
                runner.give_up()
            else:
                self._watch(process, runner.parent, lambda orphan: orphan.runner.give_up())
        for stream, lines in runner.output.read(partial=runner.exit_code is not None):
            with suppress(OSError, ValueError):
                show_output(NAME, stream, lines)
        while runner.output.hung_up:
            self._unwatch(process, runner.output.hung_up[-1])
            os.close(runner.output.hung_up.pop())
        if runner.exit_code is not None or runner.failed_to_start():
            self._on_exit(process)

    def _on_exit(self, process: _Process) -> None:
        """Read the last answers of an ended process, and remove it. If it never connected, fail the pending runs."""
        runner = process.runner
        self._receive(process)
        ending = runner.ending or Ending(p.DIED, f"its process {runner.describe_death()}")
        if shortage := runner.shortage():
            ending = Ending(p.DIED, f"{p.NO_PROCESS}: {shortage}")
        if process.connection is None and not self._is_closing:
            failure = runner.failed[0] if runner.failed else None
            self._refuse_pending(NotReady(failure.exception, failure.traceback) if failure else NotReady(ending.text))
        self._remove(process, ending)

    def _remove(self, process: _Process, ending: Ending) -> None:
        """Close an ended process's descriptors, and fail its runs; with Displaced if another run may be the cause."""
        stack = process.runner.noted_stack()
        for descriptor in list(process.watched):
            self._unwatch(process, descriptor)
        process.opened.close()
        self._processes.remove(process)
        for run in process.runs.values():
            run.stack = run.stack or stack
            if run.ending is None and ending is _STOPPED:
                run.future.set_exception(Displaced("its process was ended for another run", is_suspect=False))
            elif run.ending is None and len(process.runs) > 1:
                run.future.set_exception(Displaced(ending.text, is_suspect=True))
            else:
                run.fail(run.ending or ending)
