"""`JobsUnderTest`, the object of the fixture `zcluster_jobs`: job runners that end with the test."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack, suppress
from types import ModuleType
from typing import Final

from zcluster.errors import Error, InvalidInput
from zcluster.jobs.info import JobInfo
from zcluster.jobs.runner import JobRunner
from zcluster.testing.cluster import ClusterUnderTest
from zcluster.text.escaping import escape_lines
from zcluster.text.formatting import plural

JOBS_SHOWN: Final = 10


class JobsUnderTest:
    """Runs jobs on the test's cluster, in real worker processes.

    Attributes:
        cluster: the cluster, for faults.
        client: a recorded client of the cluster.
    """

    def __init__(self, cluster: ClusterUnderTest, test_module: ModuleType) -> None:
        self.cluster = cluster
        self.client = cluster.connect()
        self._test_module = test_module
        self._runners: list[JobRunner] = []

    def run(self, *sources: ModuleType | str | Callable[..., object], skip_delays: bool = False) -> JobRunner:
        """Run jobs until the test ends.

        Args:
            sources: modules, their names, or job functions. By default the module of the test.
            skip_delays: do not wait for `delay`, `at`, `backoff` or `run.sleep`. Rates, schedules and the timeouts of
                `run.receive` keep their real times.
        """
        if not self.cluster.spec.settings.workers:
            raise InvalidInput("jobs need workers, and this test's cluster has none; remove workers=0 from its marker")
        runner = self.client.jobs.run(*sources or [self._test_module], skip_delays=skip_delays)
        self._runners.append(runner)
        return runner

    def wait(self, timeout: float = 60, *, allow_failures: bool = False) -> list[JobInfo]:
        """Wait until no job runs and none can start, and return all jobs, oldest first.

        Jobs that wait for a time or a signal do not count.

        Raises: AssertionError, after `timeout` seconds; if a job waits for a function that `run` was not given; or if
            a job has failed, unless `allow_failures` is set.
        """
        __tracebackhide__ = True
        jobs, previous = self._wait_idle(timeout), None
        while len(self._runners) > 1 and jobs != previous:  # a job of one runner may have enqueued one for another
            jobs, previous = self._wait_idle(timeout), jobs
        if problems := [problem for queue in self.client.jobs.queues() for problem in queue.problems]:
            raise AssertionError(f"{'; '.join(problems)}. Pass the module of the jobs to zcluster_jobs.run()")
        if not allow_failures and (failed := [job for job in jobs if job.state == "failed"]):
            raise AssertionError(f"{plural(len(failed), 'job')} failed:\n{self._describe(failed)}")
        return jobs

    def _wait_idle(self, timeout: float) -> list[JobInfo]:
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
        with suppress(Error):
            return self._describe([job for job in self.client.jobs.describe() if job.state != "done"]) or "all are done"
        return "the cluster does not answer"

    def _describe(self, jobs: list[JobInfo]) -> str:
        lines = []
        for job in jobs[:JOBS_SHOWN]:
            lines.append(f"{job.function} {job.id}: {job.state}{f' ({job.waiting_for})' if job.waiting_for else ''}")
            if job.error:
                lines.append(self.client.jobs.get(job.id, job.queue).info().traceback or job.error)
        if len(jobs) > JOBS_SHOWN:
            lines.append(f"and {len(jobs) - JOBS_SHOWN} more")
        return escape_lines("\n".join(lines))

    def close(self) -> None:
        with ExitStack() as stack:
            for runner in self._runners:
                stack.callback(runner.stop)
