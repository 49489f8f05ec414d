"""Running a nested task that no worker has started, on behalf of the task that waits for it (see `client.futures`).

Most nested tasks run in the waiting process itself. There are four exceptions: a task with a timeout must be killable,
a task of another cluster needs that cluster's variables, a task whose initializer has not run in the waiting process
needs a process of its own, and an actor's process runs no tasks. In these cases the waiting process acts as a worker:
it asks the node's zygote for an extra runner, gives that runner the one task, and then ends the runner. If the waiting
process dies, the extra runner is killed too.
"""

import os
import select
import time
from contextlib import ExitStack, closing, suppress
from typing import Final

from zcluster.base.types import NEVER, Nanoseconds
from zcluster.config import ClusterSpec, load_spec
from zcluster.host.platform.clock import monotonic_ns
from zcluster.tasks import interrupt
from zcluster.tasks import protocol as p
from zcluster.tasks.protocol import Buffers
from zcluster.tasks.running import RunningTask
from zcluster.tasks.shared_files import Lent
from zcluster.tasks.shipping.calls import Outcome
from zcluster.tasks.shipping.definitions import Kind, PreparedCall
from zcluster.tasks.shipping.program import Program
from zcluster.tasks.worker import startup, zygote
from zcluster.tasks.worker.custody import HeldTask
from zcluster.tasks.worker.limits import timed_out
from zcluster.tasks.worker.runner_process import RunnerProcess
from zcluster.tasks.worker.runners import LEAVE_NS

_POLL_MS: Final = 10


def run(
    spec: ClusterSpec, task_id: p.TaskId, prepared: PreparedCall, data: bytes, buffers: Buffers, flags: int
) -> Outcome:
    """Run a call with its timeout and its retries. If its process dies, rerun the call as the router would."""
    options = prepared.context.wire.options
    retried = deaths = 0
    pauses_ns = iter(p.SHORTAGE_PAUSES_NS)
    while True:
        is_foreign = startup.directory not in ("", spec.directory)
        if options.timeout_ns or startup.actor_id or is_foreign or _needs_initializer(prepared):
            outcome = _run_in_extra_runner(spec, task_id, prepared, data, buffers, flags)
        else:
            outcome = Program.current().run_here(prepared, data, buffers, flags)
        if interrupt.requested:  # the interrupt was meant for the waiting task, not for the nested task
            raise interrupt.Interrupted
        if outcome.status == p.LOST and outcome.data.startswith(p.NO_PROCESS.encode()):
            if (pause_ns := next(pauses_ns, None)) is not None:
                time.sleep(pause_ns / 1e9)
                continue
            if retried >= options.retries:
                return outcome
        if outcome.status in (p.RETURNED, p.UNPREPARED) or flags & p.NO_RERUN:
            return outcome
        deaths += outcome.status == p.LOST
        if retried < options.retries:
            time.sleep(options.backoff_after(retried) / 1e9)
            retried += 1
        elif outcome.status != p.LOST or deaths >= spec.settings.attempts_max:
            return outcome


def _needs_initializer(prepared: PreparedCall) -> bool:
    """Return whether the call has an initializer that has not run in this process.

    A runner that an executor has set up has already run the initializer.
    """
    return not startup.set_up_by_executor and any(
        definition.blob[0] == Kind.INITIALIZER for definition in prepared.context.definitions
    )


def _run_in_extra_runner(
    spec: ClusterSpec, task_id: p.TaskId, prepared: PreparedCall, data: bytes, buffers: Buffers, flags: int
) -> Outcome:
    context = prepared.context.wire
    definitions = {definition.key: definition for definition in (*prepared.context.definitions, prepared.function)}
    if isinstance(buffers, Lent):
        data, buffers = b"", buffers.read()
    try:
        with ExitStack() as opened:
            record = opened.enter_context(closing(RunningTask.in_memory(startup.worker_name)))
            runner = opened.enter_context(closing(RunnerProcess(definitions[context.program], record)))
            path = zygote.socket_path(load_spec(startup.directory), startup.worker_name)
            # Keep the connection open, because the zygote exits when its last connection closes.
            connection = opened.enter_context(zygote.connect(path))
            runner.start(connection, spec, "")
            task = p.Assignment(task_id, prepared.function.key, context.key, data, flags, len(buffers or ()))
            runner.give([HeldTask(task, buffers)], {context.key: context}, definitions)
            return _supervise(runner, record, context.options.timeout_ns)
    except OSError as error:
        return Outcome(p.LOST, f"{startup.worker_name} cannot start a process for the task: {error}".encode(), None)


def _supervise(runner: RunnerProcess, record: RunningTask, timeout_ns: Nanoseconds) -> Outcome:
    """Forward the runner's output until the runner exits, enforce the timeout, and return the task's outcome."""
    outcome: Outcome | None = None
    give_up_at = NEVER
    while runner.exit_code is None and not runner.failed_to_start():
        watched = select.poll()
        for descriptor in runner.descriptors:
            watched.register(descriptor, select.POLLIN)
        readable = [descriptor for descriptor, _ in watched.poll(_POLL_MS)]
        now = monotonic_ns()
        for reply in runner.receive():
            (result,) = reply.results
            outcome = Outcome(result.status, result.payload, reply.buffers)
            give_up_at = now + LEAVE_NS
            runner.leave()
        if now >= give_up_at or runner.parent in readable:
            runner.give_up()
        for stream, lines in runner.output.read(partial=runner.exit_code is not None):
            with suppress(OSError):
                written = 0
                while written < len(lines):  # a signal cuts a write that waits for the reader
                    written += os.write(stream, lines[written:])
        run = record.run()
        if timeout_ns and outcome is None and runner.ending is None and run and now >= run.began + timeout_ns:
            runner.interrupt(timed_out(timeout_ns))
        runner.kill_if_due(now)
    if outcome is not None:
        return outcome
    if shortage := runner.shortage():
        return Outcome(p.LOST, f"{p.NO_PROCESS}: {shortage}".encode(), None)
    if runner.ending is not None:
        return Outcome(runner.ending.status, runner.ending.text.encode(), None)
    return Outcome(p.LOST, f"the process that ran it {runner.describe_death()}".encode(), None)
