"""Running a nested task that no worker has started, for the task that waits for it (see `futures`).

Most run in the waiting process. A task with a time limit must be killable, and one with an initializer needs a process
of its own. For these the waiting process acts as a worker: it asks the node's zygote for an extra runner, gives it the
one task, and ends it. If the waiting process dies, so does the extra runner.
"""

from __future__ import annotations

import os
import select
import time
from contextlib import ExitStack, closing, suppress
from typing import TYPE_CHECKING, Final

from zcluster import syscalls
from zcluster.config import ClusterSpec, load_spec
from zcluster.tasks import interrupt
from zcluster.tasks import protocol as p
from zcluster.tasks.running import SIZE_BYTES, SUFFIX, RunningTask
from zcluster.tasks.shared_files import Lent
from zcluster.tasks.shipping import pickler as byvalue
from zcluster.tasks.shipping.program import Program, Ready
from zcluster.tasks.worker import startup, zygote
from zcluster.tasks.worker.loop import LEAVE_NS, RunnerProcess, Task, describe_exit, timeout_text, zygote_path
from zcluster.types import NEVER, Nanoseconds

if TYPE_CHECKING:
    from zcluster.tasks.shipping.payload import Segments

    Outcome = tuple[int, bytes, Segments]

_TASK_ID: Final = p.TaskId(1, 1)
_POLL_MS: Final = 10


def run(spec: ClusterSpec, ready: Ready, data: bytes, segments: Segments, flags: int) -> Outcome:
    """Run a call with its time limit and its retries. Returns: (status, payload, segments), as in `protocol`."""
    options = ready.context.wire.options
    retried = 0
    while True:
        if options.timeout_ns or _needs_initializer(ready):
            outcome = _run_in_extra_runner(spec, ready, data, segments, flags)
        else:
            outcome = Program.current().run_here(ready, data, segments, flags)
        if interrupt.requested:  # it was meant for the waiting task
            raise interrupt.Interrupted
        if outcome[0] in (p.RETURNED, p.UNPREPARED) or flags & p.NO_RERUN or retried >= options.retries:
            return outcome
        time.sleep(options.backoff_after(retried) / 1e9)
        retried += 1


def _needs_initializer(ready: Ready) -> bool:
    """An executor that was passed to its own task has prepared this process already."""
    return not startup.settings.keep and any(one.blob[0] == byvalue.INITIALIZER for one in ready.context.definitions)


def _run_in_extra_runner(spec: ClusterSpec, ready: Ready, data: bytes, segments: Segments, flags: int) -> Outcome:
    context = ready.context.wire
    definitions = {one.key: one for one in (*ready.context.definitions, ready.function)}
    if isinstance(segments, Lent):
        data, segments = b"", segments.read()
    try:
        with ExitStack() as opened:
            record = _new_record(opened)
            runner = opened.enter_context(closing(RunnerProcess(definitions[context.program])))
            with zygote.connect(zygote_path(load_spec(startup.directory), startup.worker_name)) as connection:
                runner.start(connection, record, {"ZCLUSTER_DIRECTORY": spec.directory, "ZCLUSTER_NAME": spec.name}, "")
            task = p.Assignment(_TASK_ID, ready.function.key, context.key, data, flags, len(segments or ()))
            runner.give([Task(task, segments)], {context.key: context}, definitions)
            return _supervise(runner, record, context.options.timeout_ns)
    except OSError as error:
        return p.LOST, f"{startup.worker_name} cannot start a process for it: {error}".encode(), None


def _new_record(opened: ExitStack) -> RunningTask:
    """Return a running-task record that no router reads, under the worker's name."""
    file = syscalls.memfd_create(f"/{startup.worker_name}{SUFFIX}")
    opened.callback(os.close, file)
    os.ftruncate(file, SIZE_BYTES)
    return RunningTask(file)


def _supervise(runner: RunnerProcess, record: RunningTask, timeout_ns: Nanoseconds) -> Outcome:
    """Pass on the runner's output until it has exited, and end it when it is overdue."""
    outcome: Outcome | None = None
    give_up = NEVER
    while runner.exit_code is None and not runner.never_came():
        watched = select.poll()
        for descriptor in runner.descriptors:
            watched.register(descriptor, select.POLLIN)
        readable = [descriptor for descriptor, _ in watched.poll(_POLL_MS)]
        now = time.monotonic_ns()
        for finished in runner.receive():
            outcome, give_up = (finished.result.status, finished.result.payload, finished.buffers), now + LEAVE_NS
            runner.leave()
        if now >= give_up or runner.parent in readable:
            runner.give_up()
        for stream, lines in runner.read_output(all_of_it=runner.exit_code is not None):
            with suppress(OSError):
                os.write(stream, lines)
        running, began = record.running_since()
        if timeout_ns and runner.held and runner.reason is None and running and now >= began + timeout_ns:
            runner.interrupt(p.TIMED_OUT, timeout_text(timeout_ns))
        runner.enforce(now)
    if outcome is not None:
        return outcome
    if runner.reason is not None:
        return runner.reason.status, runner.reason.text.encode(), None
    return p.LOST, f"the process that ran it died ({describe_exit(runner.exit_code or 0)})".encode(), None
