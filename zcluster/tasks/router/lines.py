"""The order of the QUEUED tasks: higher priorities first, and within a priority the programs in turns. Pure.

Each program has a line for each priority, in order of arrival. The turn goes to the line that has the fewest workers.
Among those, the line with the oldest task comes first, and then the one that has waited longest for a turn.

The oldest waiting task is overtaken only while its line has a worker with earlier tasks. So tasks that wait for earlier
ones never occupy all workers, provided that each worker holds its tasks in order; `Queue` ensures that.

A line with no more tasks than there are workers is never overtaken, since they may have to run together, as at a
barrier. Two such groups would otherwise hold some of the workers each, for ever.
"""

from __future__ import annotations

from bisect import insort
from collections import defaultdict, deque
from collections.abc import Hashable, Iterator, Mapping
from itertools import chain, zip_longest
from operator import attrgetter

from zcluster.base.types import NEVER
from zcluster.tasks.protocol import REPORT_DEATH
from zcluster.tasks.router.job_rounds import JobRounds
from zcluster.tasks.router.policy import LeastLoaded
from zcluster.tasks.router.task import QUEUED, TaskRecord, WorkerRecord

Line = deque[TaskRecord]
LineKey = tuple[int, Hashable]


class FairQueue:
    """The lines of all programs. A task that ends while it is here stays in its line, and is skipped by its state.

    Args:
        takes_turns: False puts all programs of a priority into one line, and ignores the priorities of jobs.

    Attributes:
        passed_over: the programs whose lines get no turn. Such a program has lines of its own even without turns.
    """

    def __init__(self, takes_turns: bool) -> None:
        self._takes_turns = takes_turns
        self.passed_over: set[Hashable] = set()
        self._lines: dict[int, dict[Hashable, Line]] = {}  # by priority and program; the latest turn last
        self._priorities: list[int] = []  # the keys of `_lines`, the highest last
        self._rounds = JobRounds()
        # A responsive worker serves the line of its last task. A line's workers are ordered by that task's arrival.
        self._served: dict[int, LineKey] = {}
        self._workers_of: defaultdict[LineKey, LeastLoaded] = defaultdict(LeastLoaded)

    def key_of(self, task: TaskRecord) -> LineKey:
        """Return the priority and the program of a task's line. A task without a client belongs to no program."""
        if task.client is None:
            return 0, None
        if self._takes_turns:
            return task.priority, task.client.process
        program = task.client.process
        return _priority_without_turns(task), program if program in self.passed_over else None

    def pass_over(self, programs: set[Hashable]) -> None:
        """Set `passed_over`. Without turns, their tasks leave the shared lines, and later return to their places."""
        has_changed = programs != self.passed_over
        self.passed_over = programs
        if has_changed and not self._takes_turns:
            tasks = sorted(self, key=attrgetter("arrival"))
            self._lines.clear()
            self._priorities.clear()
            for task in tasks:
                self.line_of(task).append(task)

    def line_of(self, task: TaskRecord) -> Line:
        priority, program = self.key_of(task)
        if priority not in self._lines:
            self._lines[priority] = {}
            insort(self._priorities, priority)
        return self._lines[priority].setdefault(program, deque())

    def insert(self, task: TaskRecord) -> None:
        """Put a task into its line, after those that arrived before it."""
        insort(self.line_of(task), task, key=attrgetter("arrival"))
        if task.flags & REPORT_DEATH:
            self.note_job(task)

    def note_job(self, job: TaskRecord) -> None:
        """Note that a job has been put into its line."""
        if self._takes_turns:
            self._rounds.waiting[job] = None

    def raise_starved_jobs(self, served: TaskRecord, workers: int) -> None:
        """Note that a job has had its turn, and move those that `job_rounds` raises to their new lines."""
        for job, priority in self._rounds.end_turn(served.priority, workers).items():
            self.line_of(job).remove(job)
            job.raised_by += priority - job.priority
            self.insert(job)

    def overtaken(self, running: list[TaskRecord]) -> Iterator[TaskRecord]:
        """Yield the first task of each line, if the order of arrival would have put it before a running one."""
        for lines in self._lines.values() if self._takes_turns else ():
            for line in lines.values():
                first = next((task for task in line if task.state is QUEUED), None)
                if first is not None and any(self._overtakes(task, first) for task in running):
                    yield first

    def _overtakes(self, task: TaskRecord, other: TaskRecord) -> bool:
        are_equals = _priority_without_turns(task) == _priority_without_turns(other)
        return are_equals and task.arrival > other.arrival and self.key_of(task) != self.key_of(other)

    def __iter__(self) -> Iterator[TaskRecord]:
        """Yield the tasks by priority, one of each program at a time."""
        for priority in reversed(self._priorities):
            entries = chain.from_iterable(zip_longest(*self._lines[priority].values()))
            yield from (task for task in entries if task is not None and task.state is QUEUED)

    def sweep(self) -> None:
        """Discard all stale entries."""
        self._rounds.sweep()
        for lines in self._lines.values():
            for program, line in lines.items():
                lines[program] = deque(task for task in line if task.state is QUEUED)

    def next_turn(self, workers: Mapping[int, WorkerRecord], changed: set[int]) -> tuple[Line | None, int]:
        """Return the line that has the turn, and the arrival of the oldest task in the other lines of its priority.

        Args:
            changed: ids of the workers that have changed or gone. Those that have been looked at are removed.
        """
        lines = self._most_urgent()
        if len(lines) > 1 or len(changed) > len(workers):  # one line needs no index, but `changed` needs a bound
            for worker_id in changed:
                self._index(worker_id, workers.get(worker_id))
            changed.clear()
        if len(lines) <= 1:
            return next(iter(lines), None), NEVER
        oldest, second, *_ = sorted(lines, key=lambda line: line[0].arrival)
        own_workers = self._workers_of.get(self.key_of(oldest[0]))
        kept = own_workers.pick() if own_workers else None
        if kept is None or workers[kept].last_task().arrival > oldest[0].arrival:
            return oldest, second[0].arrival
        first_group = min((line[0].arrival for line in lines if len(line) <= len(workers)), default=NEVER)
        candidates = [line for line in lines if line[0].arrival <= first_group]
        chosen = min((oldest, *candidates), key=lambda line: len(self._workers_of.get(self.key_of(line[0]), ())))
        rival = second if chosen is oldest else oldest
        return chosen, rival[0].arrival

    def _index(self, worker_id: int, worker: WorkerRecord | None) -> None:
        """Count a worker for the line that it serves now, if there is one."""
        line_key = self._served.pop(worker_id, None)
        if line_key is not None:
            self._workers_of[line_key].remove(worker_id)
            if not self._workers_of[line_key]:
                del self._workers_of[line_key]
        if worker is not None and worker.assigned and not worker.silent:
            last = worker.last_task()
            line_key = self._served[worker_id] = self.key_of(last)
            self._workers_of[line_key].add(worker_id, last.arrival)

    def end_turn(self, task: TaskRecord) -> None:
        """Note that the line of this task has had its turn."""
        priority, program = self.key_of(task)
        lines = self._lines[priority]
        lines[program] = lines.pop(program)

    def _most_urgent(self) -> list[Line]:
        """Return the lines of the highest priority that has a task. Each begins with a QUEUED task."""
        for index in reversed(range(len(self._priorities))):
            lines = self._lines[self._priorities[index]]
            for program, line in list(lines.items()):
                while line and line[0].state is not QUEUED:
                    line.popleft()
                if not line:
                    del lines[program]
            if not lines:
                del self._lines[self._priorities.pop(index)]
            elif not self.passed_over:
                return list(lines.values())
            elif others := [line for program, line in lines.items() if program not in self.passed_over]:
                return others
        return []


def _priority_without_turns(task: TaskRecord) -> int:
    is_job = task.flags & REPORT_DEATH
    return 0 if is_job else task.priority


# Former name, kept for released programs.
Lines = FairQueue
