"""`Application`: runs the jobs, services and consumers of one module in this program, each on a thread of its own."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Collection
from concurrent.futures import FIRST_COMPLETED, Future, wait
from functools import partial
from types import ModuleType, TracebackType
from typing import TYPE_CHECKING, Final, Self

from zcluster.apps import limits
from zcluster.apps.consumer_part import ConsumerPart
from zcluster.apps.contents import Contents
from zcluster.apps.parts import Host, Part, on_thread
from zcluster.base.internals import HidesInternals
from zcluster.errors import Closed
from zcluster.host.platform.clock import monotonic
from zcluster.jobs import execute, hooks
from zcluster.jobs.model import definition
from zcluster.jobs.runner.job_runner import START_S, JobRunner
from zcluster.jobs.runner.launch import Fork
from zcluster.system.deployments import GRACE_S, ConsumerReport, Declared

if TYPE_CHECKING:
    from zcluster.api import Client

POLL_S: Final = 0.02
FORK_POLL_S: Final = 1.0


class Application(metaclass=HidesInternals):
    """The running parts of a module. As a context manager, it stops at the end of the block.

    It also stops when its client is closed.

    Attributes:
        jobs: the job runner, once it has started; None if the module has no jobs.

    Raises:
        NotSupported: A service or consumer needs something that the client's systems lack, such as a timeout.
    """

    _INTERNAL = ("backend_warnings", "consumers", "declared", "launch", "prepare", "start")

    def __init__(self, client: Client, contents: Contents, fork: Fork | None = None, *, skip_delays: bool = False):
        self.contents = contents
        self._client = client
        self._fork = fork
        self.jobs: JobRunner | None = None
        self._start_jobs = partial(JobRunner, client, [contents.module], (), skip_delays, fork)
        name = definition.module_name(contents.module.__name__)
        application_id = os.urandom(6).hex()
        if fork is None:
            host = Host(client, name, None, hooks.shipped_set_up(), GRACE_S, application_id)
        else:
            host = Host(client, name, fork.program, execute.set_up_fork, fork.grace_s, application_id)
        self.parts: list[Part] = [one.part(target, host) for target, one in contents.declarations.items()]
        self._runs: list[Future[None]] = []
        self._parts_may_run = threading.Event()

    def prepare(self, on_progress: Callable[[tuple[str, ...]], object] = lambda names: None) -> None:
        """Show that each service and consumer can run, without taking any work. The first error is passed on.

        Args:
            on_progress: gets those that are still starting, such as "service Embedder", whenever that changes.
        """
        names = (f"{one.kind} {one.name}" for one in self.contents.declarations.values())
        attempts = {on_thread(part.prepare): name for part, name in zip(self.parts, names, strict=True)}
        pending = set(attempts)
        try:
            while pending:
                on_progress(tuple(sorted(attempts[attempt] for attempt in pending)))
                done, pending = wait(pending, return_when=FIRST_COMPLETED)
                for attempt in done:
                    attempt.result()
        except BaseException:
            self.stop(wait=False)
            wait(attempts)
            for part in self.parts:
                part.close()
            raise

    def start(self) -> None:
        """Take over the work. If one part ends with an error, the others are stopped."""
        self._client.call_at_close(self.stop)
        if self._client.systems.store.spec is not None or self.contents.code is None:
            self._parts_may_run.set()
        self._runs = [on_thread(partial(self._run_part, part)) for part in self.parts]
        if self._fork is not None and self.parts:
            self._runs.append(on_thread(partial(_watch_fork, self._fork, tuple(self._runs))))
        if self.contents.code is not None:
            try:
                self.jobs = self._start_jobs()
                if self.parts and not self._parts_may_run.is_set():
                    self.jobs.ready.wait(START_S)  # other hosts must know of this code before its parts enqueue jobs
            except BaseException:
                self._parts_may_run.set()
                self.stop()
                raise
            self._parts_may_run.set()
            self._runs.append(on_thread(self.jobs.wait))
        for run in self._runs:
            run.add_done_callback(self._on_end_of_run)

    def launch(self) -> Self:
        """Prepare, start, and wait a short time for the takeover, which an outage delays."""
        self.prepare()
        self.start()
        try:
            self.wait_ready(START_S)
        except BaseException:
            self.stop()
            raise
        return self

    def _run_part(self, part: Part) -> None:
        try:
            self._parts_may_run.wait()
            part.run()
        finally:
            part.close()

    def _on_end_of_run(self, run: Future[None]) -> None:
        """Stop the application if a part has ended with an error. After the last part, detach it from the client."""
        if run.exception() is not None:
            self.stop(wait=False)
        if all(one.done() for one in self._runs):
            self._client.cancel_at_close(self.stop)

    def consumers(self) -> tuple[ConsumerReport, ...]:
        """Describe the consumers, in the order of their names."""
        reports = (part.report() for part in self.parts if isinstance(part, ConsumerPart))
        return tuple(sorted(reports, key=lambda report: report.name))

    def backend_warnings(self) -> list[str]:
        """Return what a deploy should say about the limits of the store and the streams."""
        consumers = [part.consumer for part in self.parts if isinstance(part, ConsumerPart)]
        return limits.backend_warnings(self._client, consumers)

    def declared(self) -> Declared:
        """Describe the jobs, services and consumers."""
        contents = self.contents
        return Declared(functions=contents.job_names(), services=contents.names("service"), consumers=self.consumers())

    def wait_ready(self, timeout: float | None = None) -> bool:
        """Wait until all parts get work, and return whether they do.

        Raises:
            Exception: The error that ended the application.
        """
        events = [*(part.serving for part in self.parts), *([] if self.jobs is None else [self.jobs.ready])]
        deadline = None if timeout is None else monotonic() + timeout
        for event in events:
            while not event.wait(POLL_S):
                if self.wait(0):
                    raise Closed(f"the application {self.contents.module.__name__} has ended")
                if deadline is not None and monotonic() >= deadline:
                    return False
        return True

    def drain(self) -> None:
        """Return once no service or consumer takes new work. The application ends when the work in hand is done."""
        if self.jobs is not None:
            self.jobs.drain()
        for draining in [on_thread(part.drain) for part in self.parts]:
            draining.result()

    def stop(self, wait: bool = True) -> None:
        """Interrupt the work in hand, and end within a few seconds.

        Args:
            wait: return only after the end.
        """
        if self.jobs is not None:
            self.jobs.stop(wait=False)
        for part in self.parts:
            part.stop()
        for run in self._runs if wait else ():
            run.exception()

    def wait(self, timeout: float | None = None) -> bool:
        """Wait until the application has ended, and return whether it has.

        Raises:
            Exception: The error that caused the end, if there was one.
        """
        if wait(self._runs, timeout).not_done:
            return False
        for run in self._runs:
            run.result()
        return True

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.stop()


def run(client: Client, module: ModuleType | str, *, skip_delays: bool = False) -> Application:
    """Run the jobs, services and consumers of a module in the background of this program, as a deployment would.

    This also works with the clients of other systems; see docs/several-hosts.md.

    Args:
        module: a module, its name, or the path of a .py file.
        skip_delays: see `Jobs.run`.

    Raises:
        InvalidInput: The module cannot be imported, or a part of it cannot start.
        Conflict: Two declarations have one name, jobs have no workers, or a running group has other partitions.
        NotSupported: A job, service or consumer needs something that the client's systems lack, such as a timeout.
    """
    contents = Contents(definition.load_module(module) if isinstance(module, str) else module)
    contents.require_complete()
    return Application(client, contents, skip_delays=skip_delays).launch()


def _watch_fork(fork: Fork, runs: Collection[Future[None]]) -> None:
    """Return when the runs have ended.

    Raises:
        Error: If they can start no more processes.
    """
    while wait(runs, FORK_POLL_S).not_done:
        fork.check_alive()
