"""The actors that a worker hosts: each is a runner of its own, beside the runners of tasks.

    HOST --> read the recipe --> a new runner, with one task --constructed--> SERVING --> the runner exits
                                     '--------------- every change is sent as HOSTED ---------------'

An actor's runner has a running-task record that no router reads. So the actor does not occupy the worker's capacity for
tasks, and the limits for tasks do not apply to it. The actor's output takes the same path as a task's output, to the
log and to the actor's creator. Calls to the actor do not pass through the worker. The router decides whether an actor
is constructed again.
"""

import os
import signal
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

import msgspec

from zcluster.base.types import NEVER, Nanoseconds
from zcluster.config import ClusterSpec
from zcluster.errors import StorageError
from zcluster.host.platform.clock import monotonic_ns
from zcluster.tasks import hosting
from zcluster.tasks import protocol as p
from zcluster.tasks.actor_hosting import records as a
from zcluster.tasks.actor_hosting.files import ActorFiles, Recipe
from zcluster.tasks.hosting import Hosted, Placement
from zcluster.tasks.running import RunningTask
from zcluster.tasks.worker.custody import HeldTask
from zcluster.tasks.worker.outbox import Frames, ResultBuffer
from zcluster.tasks.worker.output import OVER_OUTPUT, OutputRelay
from zcluster.tasks.worker.runner_process import Ending, RunnerProcess
from zcluster.tasks.worker.runners import FAILED_STARTS_MAX, Runners
from zcluster.transport.limits import SHORTAGES
from zcluster.transport.reactor import Reactor

EXCEPTION_BYTES_MAX: Final = 1 << 20
"""If a constructor's pickled exception is larger than this, only its text is reported."""


class _Incarnation:
    """One process of an actor.

    Attributes:
        report: the current report for the router.
        last_report: the report to send once the runner has exited. It is set when the worker begins to end the runner.
        is_loading: the disk thread is reading the recipe.
        label: the actor's name in the log.
        grace_ns: the time that the running calls get to finish when the worker stops. Only the replica of a service has
            such a grace period.
    """

    def __init__(self, placement: Placement) -> None:
        self.report = Hosted(placement.id, placement.incarnation)
        self.last_report: Hosted | None = None
        self.runner: RunnerProcess | None = None
        self.record: RunningTask | None = None
        self.starts = 0
        self.is_loading = False
        self.label = f"the actor {placement.id}"
        self.grace_ns: Nanoseconds | None = None

    def with_exit(self, phase: hosting.Phase, cause: str, exception: bytes = b"") -> Hosted:
        """Return a copy of `report` that describes an exit. The incarnation itself does not change."""
        return msgspec.structs.replace(self.report, phase=phase, cause=cause, exception=exception)


class Actors:
    """All incarnations of one worker: the `WorkerActors` of its loop.

    Attributes:
        kill_at: when the loop must call `kill_overdue`.
    """

    def __init__(
        self,
        spec: ClusterSpec,
        worker: str,
        runners: Runners,
        relay: OutputRelay,
        outbox: ResultBuffer,
        reactor: Reactor,
        send: Callable[[Frames], None],
    ) -> None:
        self.kill_at: Nanoseconds = NEVER
        self._worker = worker
        self._files = ActorFiles(spec.path)
        self._runners = runners
        self._relay = relay
        self._outbox = outbox
        self._reactor = reactor
        self._send = send
        self._incarnations: dict[tuple[str, int], _Incarnation] = {}
        self._stopping = False

    # -- the router ---------------------------------------------------------------------------------------------------
    def host(self, placements: list[Placement]) -> None:
        """Handle HOST: start the new incarnations, and end those that have `end` set or are no longer listed."""
        wanted = {(placement.id, placement.incarnation): placement for placement in placements}
        for key, incarnation in list(self._incarnations.items()):
            if key not in wanted and incarnation.report.exited:
                del self._incarnations[key]
            elif key not in wanted or wanted[key].end:
                self._end(incarnation, hosting.DIED, "it was ended")
        new = [key for key in wanted if key not in self._incarnations]
        for key in new:
            incarnation = self._incarnations[key] = _Incarnation(wanted[key])
            if wanted[key].end or self._stopping:
                incarnation.report = incarnation.with_exit(hosting.EVICTED, "it was not started")
            else:
                self._start(incarnation)
        if new:
            self.report()

    def report(self) -> None:
        """Flush the collected output, and then send HOSTED."""
        if self._incarnations:
            self._outbox.flush()
            self._send([p.pack(p.HOSTED, [incarnation.report for incarnation in self._incarnations.values()])])

    # -- starting -----------------------------------------------------------------------------------------------------
    def _start(self, incarnation: _Incarnation) -> None:
        """Have the actor's recipe read, and then start a runner with it."""
        incarnation.starts += 1
        incarnation.is_loading = True
        self._relay.disk.submit(partial(self._load, incarnation), partial(self._on_loaded, incarnation))

    def _load(self, incarnation: _Incarnation) -> Recipe | OSError | ValueError:
        """Set the label, and return the recipe or the reason why it cannot be read. This runs in the disk thread."""
        with suppress(OSError):
            record = self._files.read(incarnation.report.id)
            if record is not None and record.service:
                incarnation.label = record.label
        try:
            return self._files.read_recipe(incarnation.report.id)
        except (OSError, ValueError) as error:
            return error

    def _on_loaded(self, incarnation: _Incarnation, recipe: Recipe | OSError | ValueError | StorageError) -> None:
        """Start a runner with the actor's recipe as its task. A failure becomes the incarnation's report."""
        if not incarnation.is_loading:
            return  # it was ended meanwhile
        incarnation.is_loading = False
        try:
            if not isinstance(recipe, Recipe):
                raise recipe
            context, definitions = recipe.context, {definition.key: definition for definition in recipe.definitions}
            if (grace_ns := context.options.get(p.GRACE)) is not None:
                incarnation.grace_ns = int(grace_ns)
            incarnation.record = RunningTask.in_memory(self._worker)
            runner = incarnation.runner = self._runners.launch(definitions[context.program], incarnation.record)
            for descriptor in runner.descriptors:
                self._reactor.watch(descriptor, partial(self._on_event, incarnation, runner))
            runner.output.client, runner.output.mode = recipe.task.id.client, context.options.output
            runner.give([HeldTask(recipe.task, recipe.buffers)], {context.key: context}, definitions)
        except (OSError, ValueError) as error:
            self._release(incarnation)
            cause = f"{self._worker} cannot start its process: {self._runners.explain_failed_launch(error)}"
            if isinstance(error, OSError) and error.errno in SHORTAGES:
                cause = f"{p.NO_PROCESS}: {SHORTAGES[error.errno]}"
            incarnation.report = incarnation.with_exit(hosting.DIED, cause)
            self.report()

    # -- the runners' events ------------------------------------------------------------------------------------------
    def _on_event(self, incarnation: _Incarnation, runner: RunnerProcess) -> None:
        """Handle whatever an actor's runner has sent: notices, output, or the exception of its task."""
        if runner.closed:
            return
        before = incarnation.report
        finished = runner.receive()
        if runner.pid != before.pid:
            incarnation.report = msgspec.structs.replace(before, pid=runner.pid)
            if runner.parent is None:
                runner.give_up()
            else:
                self._reactor.watch(runner.parent, partial(self._give_up, incarnation, runner))
        if runner.constructed and before.phase == hosting.CONSTRUCTING:
            incarnation.report = msgspec.structs.replace(incarnation.report, phase=hosting.SERVING)
        if self._relay.is_over_limit(runner.output):
            self._end(incarnation, hosting.DIED, f"it {OVER_OUTPUT}")
        has_ended = bool(finished) or runner.exit_code is not None
        on_event = partial(self._on_event, incarnation, runner)
        must_wait = not has_ended and self._relay.maybe_pause(runner.output, on_event, runner.ending is not None)
        if not must_wait and (output := runner.output.read(partial=has_ended)):
            self._relay.forward(runner.output, output, None)
            self._outbox.flush()  # replies to calls bypass the worker, and the output should not lag far behind them
        while runner.output.hung_up:
            self._reactor.unwatch(runner.output.hung_up[-1])
            os.close(runner.output.hung_up.pop())
        for reply in finished:
            self._on_finished(incarnation, runner, reply.results[0])
        if runner.exit_code is not None or runner.failed_to_start():
            self._on_exit(incarnation, runner)
        if incarnation.report != before:
            self.report()

    def _on_finished(self, incarnation: _Incarnation, runner: RunnerProcess, result: p.RunResult) -> None:
        """End a runner whose task has ended. An actor's task ends only by raising an exception."""
        text = "an exception"
        for failure in runner.failed:
            self._relay.report_failure(None, failure, f"of {incarnation.label}")
            text = failure.exception
        if runner.constructed:
            self._end(incarnation, hosting.DIED, f"it stopped taking calls after {text}", busy=False)
        else:
            exception = result.payload if len(result.payload) <= EXCEPTION_BYTES_MAX else b""
            self._end(incarnation, hosting.RAISED, f"its constructor raised {text}", exception, busy=False)

    def _on_exit(self, incarnation: _Incarnation, runner: RunnerProcess) -> None:
        """Release a runner that has exited, and set the final report.

        If the runner never started, and no system limit is the cause, try again, up to FAILED_STARTS_MAX starts in all.
        """
        self._release(incarnation)
        if incarnation.last_report is not None:
            incarnation.report = msgspec.structs.replace(incarnation.last_report, pid=runner.pid)
        elif runner.pid:
            cause = f"its process on {self._worker} {runner.describe_death()}"
            incarnation.report = incarnation.with_exit(hosting.DIED, cause)
        elif shortage := runner.shortage():
            incarnation.report = incarnation.with_exit(hosting.DIED, f"{p.NO_PROCESS}: {shortage}")
        elif incarnation.starts < FAILED_STARTS_MAX:  # the zygote or the template exited before it read the request
            self._start(incarnation)
        else:
            cause = f"no process could be started for it on {self._worker}; see that worker's log"
            incarnation.report = incarnation.with_exit(hosting.DIED, cause)

    def _release(self, incarnation: _Incarnation) -> None:
        if incarnation.runner is not None:
            for descriptor in incarnation.runner.descriptors:
                self._reactor.unwatch(descriptor)
            incarnation.runner.close()
        if incarnation.record is not None:
            incarnation.record.close()
        incarnation.runner = incarnation.record = None

    # -- ending -------------------------------------------------------------------------------------------------------
    def _end(
        self, incarnation: _Incarnation, phase: hosting.Phase, cause: str, exception: bytes = b"", *, busy: bool = True
    ) -> None:
        """Make a runner clean up and exit, unless it is already doing so. If `busy`, interrupt its running task."""
        if incarnation.is_loading:
            incarnation.is_loading = False
            incarnation.report = incarnation.with_exit(hosting.EVICTED, "it was not started")
            self.report()
        runner = incarnation.runner
        if runner is None or incarnation.last_report is not None:
            return
        incarnation.last_report = incarnation.with_exit(phase, cause, exception)
        if busy:
            runner.interrupt(Ending(p.ENDED, cause))
        runner.leave()
        if runner.pid and runner.exit_code is None:
            with suppress(ProcessLookupError, PermissionError):
                # Stopping a paused node resumes only its workers, not their actors.
                os.killpg(runner.pid, signal.SIGCONT)
        grace_ns = incarnation.grace_ns if phase == hosting.EVICTED and runner.constructed else None
        runner.kill_at = monotonic_ns() + (grace_ns or 0) + a.CLEANUP_NS
        self.kill_at = min(self.kill_at, runner.kill_at)

    def _give_up(self, incarnation: _Incarnation, runner: RunnerProcess) -> None:
        """Kill a runner whose time for cleaning up is over, or whose parent can no longer report its exit."""
        if not runner.closed:
            runner.give_up()
            self._on_event(incarnation, runner)

    def kill_overdue(self, now: Nanoseconds) -> None:
        """Kill the runners whose time for cleaning up is over, and set `kill_at` to the next such time."""
        self.kill_at = NEVER
        for incarnation in self._incarnations.values():
            runner = incarnation.runner
            if runner is not None and now >= runner.kill_at:
                self._give_up(incarnation, runner)
            elif runner is not None:
                self.kill_at = min(self.kill_at, runner.kill_at)

    def begin_stop(self) -> None:
        """Evict the actors that have a grace period, so that it runs concurrently with the tasks' grace period."""
        for incarnation in self._incarnations.values():
            if incarnation.grace_ns is not None:
                self._evict(incarnation)

    def evict_all(self) -> None:
        """End all actors, and start no more, because the worker is stopping."""
        self._stopping = True
        for incarnation in self._incarnations.values():
            self._evict(incarnation)

    def _evict(self, incarnation: _Incarnation) -> None:
        self._end(incarnation, hosting.EVICTED, f"its worker {self._worker} was stopped")

    def has_processes(self) -> bool:
        return any(incarnation.runner is not None for incarnation in self._incarnations.values())

    def has_unacknowledged(self) -> bool:
        """Return whether there is an incarnation whose exit the router has not confirmed."""
        return bool(self._incarnations)
