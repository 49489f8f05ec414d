"""Finding the queues that a job runner must visit, although none of its functions belongs there. As steps.

A job whose queue was not chosen may lie in the wrong one: it was enqueued by name before the first deploy, or a deploy
has changed its function's queue since. A job runner *adopts* such a job where it is, so its handles, data, parent and
children need no change. For that it joins the queue as an *adopter*, which claims no other jobs.

Two modules may give one function different queues, such as one for each tenant. Neither adopts the other's jobs.

A job runner is also an adopter wherever another one runs a function whose `concurrency` it must keep; see `neighbours`.

* An adopted job's `id`, `unique` and `key` apply only in the queue where it lies. A repeated request by name still
  finds its `id` or `unique` text from before the first deploy.
* It has its function's other options, but does not use the workers that are reserved for the function's queue. It waits
  while either queue is paused. Until the first deploy, nothing hides its arguments.
* Two job runners of the same module may each adopt while the other is down.
* The queues of one job runner share a function's `concurrency` by priority and age. The limit also holds across job
  runners, but a busy one can keep the others waiting.
"""

from collections.abc import Collection, Mapping
from typing import Final, NamedTuple

from zcluster.client.steps import Steps
from zcluster.jobs.calls import declarations
from zcluster.jobs.calls.overview import listing, live_runners, queue_names, stored_summary
from zcluster.jobs.calls.single_job import PAGE
from zcluster.jobs.model import records
from zcluster.jobs.model.definition import JobSpec
from zcluster.jobs.model.records import HOOK_PREFIX, QueueKeys, RunnerRecord

SEARCH_S: Final = 2.0
REST_PER_JOB_S: Final = 0.001
"""After a queue was listed, the finding stands for this long for each job. That bounds the cost of large queues."""


class Finding(NamedTuple):
    """The functions with adoptable jobs in a queue, and the monotonic time until which it is not listed again."""

    functions: set[str]
    until: float


class Search:
    """The repeated search of one job runner.

    Args:
        specs: its functions, by name.
        modules: the names of its modules.
        served: the queues that it serves anyway.
        directory: for marks of `presence`; empty if there are none.
    """

    def __init__(
        self, specs: Mapping[str, JobSpec], modules: Collection[str], served: Collection[str], directory: str
    ) -> None:
        self._specs = specs
        self._modules = modules
        self._limited = {name for name, spec in specs.items() if spec.concurrency}
        self._served = served
        self._directory = directory
        self._findings: dict[str, Finding] = {}

    def forget(self) -> None:
        """Make the next search list the queues again."""
        self._findings.clear()

    def queues_to_visit(self, now: float) -> Steps[dict[str, frozenset[str]]]:
        """Return the queues to be an adopter in, each with the functions to adopt. `now` is a monotonic time."""
        wanted = {}
        for queue in (yield from queue_names()):
            if queue in self._served:
                continue
            keys = QueueKeys(queue)
            runners = (yield from live_runners(keys, self._directory)).values()
            if any(self._limited & runner.functions.keys() for runner in runners):
                wanted[queue] = yield from self._adoptable_functions(queue)
            elif stranded := (yield from self._stranded_functions(keys, runners, now)):
                adoptable = yield from self._adoptable_functions(queue)
                if stranded & (adoptable | self._limited):  # another adopter claims only while this one watches
                    wanted[queue] = adoptable
        return wanted

    def _adoptable_functions(self, queue: str) -> Steps[frozenset[str]]:
        foreign = self._specs.keys() & (yield from declarations.placed_by_others(queue, self._modules))
        if foreign:  # a hook's job may be about one of their failures
            foreign.update(name for name in self._specs if name.startswith(HOOK_PREFIX))
        return frozenset(self._specs.keys() - foreign)

    def _stranded_functions(self, keys: QueueKeys, runners: Collection[RunnerRecord], now: float) -> Steps[set[str]]:
        """Return the functions that have adoptable jobs or schedules in a queue, and no job runner there."""
        # Listing a queue's jobs is slow. So each cheaper test comes first, and a listing's result is kept for a while.
        hosts = [runner for runner in runners if runner.functions and not runner.draining]
        unserved = set(self._specs).difference(*(host.functions for host in hosts))
        if not unserved:
            return set()
        found = yield from _scheduled_functions(keys)
        if not hosts or (yield from _has_unfinished_jobs(keys, unserved)):
            finding = self._findings.get(keys.queue)
            if finding is None or finding.until <= now:
                finding = self._findings[keys.queue] = yield from _list_jobs(keys, now)
            found |= finding.functions
        stranded = set()
        for function in found & unserved:
            declared = yield from declarations.load(function)
            if declared is None or declared.queue != keys.queue:  # or else newer code has moved the function there
                stranded.add(function)
        return stranded


def _has_unfinished_jobs(keys: QueueKeys, functions: set[str]) -> Steps[bool]:
    """Return whether the summary of a queue counts a waiting or running job of these functions."""
    summary = yield from stored_summary(keys)
    return any(summary.functions.get(function, {}).keys() - records.ENDED for function in functions)


def _scheduled_functions(keys: QueueKeys) -> Steps[set[str]]:
    """Return the functions of a queue's adoptable stored schedules."""
    values = (yield from listing(keys.stored_schedules)).values()
    schedules = map(records.STORED_SCHEDULE.try_read, values)
    return {schedule.function for schedule in schedules if schedule is not None and schedule.adoptable}


def _list_jobs(keys: QueueKeys, now: float) -> Steps[Finding]:
    """Find the adoptable jobs that have yet to be run or deleted."""
    functions = set()
    count = 0
    after = None
    while page := (yield from listing(keys.jobs, after, PAGE)):
        count += len(page)
        after = max(page)
        for record in map(records.JOB.try_read, page.values()):
            if record is not None and record.adoptable and (record.state != "failed" or record.keep_failed is not None):
                functions.add(record.function)
    return Finding(functions, now + count * REST_PER_JOB_S)
