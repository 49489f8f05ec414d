"""The counts and durations of each function's jobs, for the metrics. Pure.

They follow from the changes of the jobs' records, so the senior job runner also counts the work of the others.
"""

from collections import Counter, defaultdict
from collections.abc import Container, Mapping

from zcluster.base.histogram import TASKS_MS, Histogram
from zcluster.jobs.model.records import FunctionFigures, JobRecord


class _Tally:
    def __init__(self) -> None:
        self.ended: Counter[str] = Counter()
        self.retried = 0
        self.runs = Histogram(TASKS_MS)
        self.waits = Histogram(TASKS_MS)


class Figures:
    def __init__(self) -> None:
        self._tallies: defaultdict[str, _Tally] = defaultdict(_Tally)

    def count(self, old: JobRecord, new: JobRecord) -> None:
        """Count a change of a job's state. `Backlog.put` calls this unless the new state is "running".

        So the wait before a job's first run is counted only when that run ends.
        """
        tally = self._tallies[new.function]
        if new.ended:
            tally.ended[new.state] += 1
        if old.state != "running":
            return
        if new.duration and not new.runner:
            tally.runs.add(new.duration)
        if new.started and old.started == old.first_started:
            tally.waits.add(max(0, old.started - max(old.queued, old.due)))
        if new.state == "waiting" and new.started and not new.resumes:
            tally.retried += 1

    def adopt(self, stored: Mapping[str, FunctionFigures]) -> None:
        """Replace the figures with those of another job runner, so that a deploy does not reset them.

        The scheduler calls this whenever it sees a new summary of the queue that it did not write itself.
        """
        self._tallies.clear()
        for function, figures in stored.items():
            tally = self._tallies[function]
            tally.ended, tally.retried = Counter(figures.ended), figures.retried
            if len(figures.run_counts) == len(figures.wait_counts) == len(tally.runs.counts):
                tally.runs.counts, tally.runs.sum = list(figures.run_counts), figures.run_sum
                tally.waits.counts, tally.waits.sum = list(figures.wait_counts), figures.wait_sum

    def retain(self, *functions: Container[str]) -> None:
        """Forget the functions that are in none of these containers.

        Before it builds a summary, the scheduler passes the functions that have jobs and those of each job runner.
        """
        for name in [name for name in self._tallies if not any(name in names for names in functions)]:
            del self._tallies[name]

    def describe(self, oldest_due: Mapping[str, int]) -> dict[str, FunctionFigures]:
        """Return the figures in their stored form. `oldest_due` says since when each function's next job is due."""
        described = {}
        for function in sorted(self._tallies.keys() | oldest_due.keys()):
            tally = self._tallies[function]
            described[function] = FunctionFigures(
                dict(sorted(tally.ended.items())),
                tally.retried,
                list(tally.runs.counts),
                tally.runs.sum,
                list(tally.waits.counts),
                tally.waits.sum,
                oldest_due.get(function, 0),
            )
        return described
