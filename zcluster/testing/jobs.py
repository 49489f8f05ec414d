"""`JobsUnderTest`, the object of the fixture `zcluster_jobs`: jobs, services and consumers that end with the test."""

import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager
from types import ModuleType
from typing import Any

from zcluster.apps.application import Application
from zcluster.apps.contents import Contents, find_declarations
from zcluster.apps.parts import Declaration, declaration_of
from zcluster.base.internals import HidesInternals
from zcluster.base.text.escaping import escape_lines
from zcluster.base.text.formatting import plural
from zcluster.errors import InvalidInput
from zcluster.jobs.client.blocking import Job
from zcluster.jobs.model import definition
from zcluster.jobs.model.info import JobInfo
from zcluster.jobs.runner.job_runner import JobRunner
from zcluster.system import fence
from zcluster.testing import BEGAN_NS
from zcluster.testing.cluster import ClusterUnderTest, as_default
from zcluster.testing.consumers import ConsumersUnderTest
from zcluster.testing.job_report import describe_jobs, jobs_text


def _sort_sources(
    sources: Iterable[ModuleType | str | Callable[..., object]],
) -> tuple[list[ModuleType | Callable[..., object]], dict[Callable[..., object], Declaration]]:
    """Split the arguments of `JobsUnderTest.run` into sources of jobs, and declared services and consumers."""
    job_sources: list[ModuleType | Callable[..., object]] = []
    declarations: dict[Callable[..., object], Declaration] = {}
    for given in sources:
        source = definition.load_module(given) if isinstance(given, str) else given
        if isinstance(source, ModuleType):
            found = find_declarations(source)
            declarations |= found
            if not found or definition.find_jobs(source):
                job_sources.append(source)
            continue
        declaration = declaration_of(source)
        if declaration is None:
            job_sources.append(source)
        else:
            declarations[source] = declaration
    return job_sources, declarations


class JobsUnderTest(metaclass=HidesInternals):
    """Runs jobs, services and consumers on the test's cluster, in real processes.

    Attributes:
        cluster: the cluster, for faults.
        client: a recorded client of the cluster.
    """

    _INTERNAL = ("close", "report")

    def __init__(self, cluster: ClusterUnderTest, test_module: ModuleType) -> None:
        self.cluster = cluster
        self.client = cluster.connect()
        self._test_module = test_module
        self._runners: list[JobRunner] = []
        self._applications: list[Application] = []

    def run(self, *sources: ModuleType | str | Callable[..., object], skip_delays: bool = False) -> Any:
        """Run jobs, services and consumers until the test ends.

        Args:
            sources: modules, their names, or decorated functions and classes. By default the module of the test.
            skip_delays: do not wait for `delay`, `at`, `backoff` or `run.sleep`. Rates, schedules and the timeouts of
                `run.receive` keep their real times.

        Returns:
            The `JobRunner`, or None if there are no jobs.
        """
        job_sources, declarations = _sort_sources(sources or [self._test_module])
        if job_sources and not self.cluster.spec.settings.workers:
            raise InvalidInput("jobs need workers, and this test's cluster has none; remove workers=0 from its marker")
        for running in self._applications:
            declarations = {key: one for key, one in declarations.items() if key not in running.contents.declarations}
        if declarations:
            self._applications.append(Application(self.client, Contents(self._test_module, declarations)).launch())
        if not job_sources:
            return None
        self._runners.append(self.client.jobs.run(*job_sources, skip_delays=skip_delays))
        return self._runners[-1]

    def run_schedule(self, schedule: Callable[..., object] | str) -> Job[Any]:
        """Enqueue a job of a schedule now, as `Jobs.run_schedule` does. Call `wait` to let it run.

        Args:
            schedule: a function that declares a schedule, or the name of that function or of a stored schedule.
        """
        return self.client.jobs.run_schedule(schedule)

    def wait(self, timeout: float = 60, *, allow_failures: bool = False) -> list[JobInfo]:
        """Wait until no job runs or can start, and the consumers have caught up. Return all jobs, oldest first.

        Jobs that wait for a time or a signal do not count.

        Raises:
            AssertionError: Raised after `timeout` seconds; if a job waits for a function that `run` was not given; or
                if a job has failed or a record has used up its attempts, unless `allow_failures` is set.
        """
        __tracebackhide__ = True
        consumers = ConsumersUnderTest(self.client, self._applications, timeout)
        previous = None
        state = (consumers.wait_idle(), self._wait_idle(timeout))
        # One runner or consumer may make work for another, so repeat until nothing changes.
        while (len(self._runners) > 1 or self._applications) and state != previous:
            previous = state
            state = (consumers.wait_idle(), self._wait_idle(timeout))
        _, jobs = state
        problems: list[str] = []
        for queue in self.client.jobs.queues():
            problems += queue.problems
        if problems:
            raise AssertionError(f"{'; '.join(problems)}. Pass the module of the jobs to zcluster_jobs.run()")
        if allow_failures:
            return jobs
        failed = [job for job in jobs if job.state == "failed" or self._has_failing_compensation(job)]
        if failed:
            raise AssertionError(f"{plural(len(failed), 'job')} failed:\n{describe_jobs(self.client, failed)}")
        failures = list(consumers.failures())
        if failures:
            raise AssertionError(escape_lines("\n".join(failures)))
        return jobs

    def _has_failing_compensation(self, job: JobInfo) -> bool:
        """One whose step has further tries has not failed yet."""
        if not (job.undoing and job.awaits_retry):
            return False
        return all(
            step.kind != "sleep" or step.state != "waiting"
            for step in self.client.jobs.get(job.id, queue=job.queue).steps()
        )

    def _wait_idle(self, timeout: float) -> list[JobInfo]:
        """Wait up to `timeout` seconds for each job runner to be idle, and return the descriptions of all jobs."""
        __tracebackhide__ = True
        if not all(runner.wait_idle(timeout) for runner in self._runners):
            raise AssertionError(f"jobs are still running after {timeout:g} s:\n{self.report()}")
        return self.client.jobs.describe()

    def skip_delays(self) -> None:
        """End every delay, back-off, sleep and `receive` timeout that has begun, once the running jobs have paused."""
        __tracebackhide__ = True
        self._wait_idle(60)
        for runner in self._runners:
            runner.skip_delays()

    def report(self) -> str:
        """Describe the jobs that are not done."""
        return jobs_text(self.client) or "no job was enqueued"

    def close(self) -> None:
        with ExitStack() as stack:
            for application in self._applications:
                stack.callback(application.stop)
            for runner in self._runners:
                stack.callback(runner.stop)


@contextmanager
def jobs_under_test(**settings: Any) -> Iterator[JobsUnderTest]:
    """Provide the fixture `zcluster_jobs` without pytest, on a new cluster. `settings` are those of the marker.

    In `setUp` of unittest or Django, write `self.jobs = self.enterContext(jobs_under_test(database="default"))`.
    """
    with (
        fence.raised(BEGAN_NS),
        ClusterUnderTest(**settings) as cluster,
        as_default(cluster),
        closing(JobsUnderTest(cluster, sys.modules["__main__"])) as jobs,
    ):
        yield jobs
