"""Keeps urgent jobs from starving the jobs of other queues. Pure.

This is priority aging. The module counts the *turns* of jobs, that is, each assignment of a job or a batch of jobs to a
worker. A *round* consists of as many assignments as there are workers. If a job waits through a whole round and the
first assignment of the next, its priority is raised to the median priority of those assignments. Tasks that are not
jobs are never raised, and their assignments are not counted.

The router need not know which queue a job belongs to. Within one queue, the job runner itself takes back the jobs that
are ahead of a more urgent one.
"""

from zcluster.tasks.router.task import QUEUED, TaskRecord


class JobRounds:
    """Counts the assignments of jobs, in rounds. The caller adds each job that it queues to `waiting`."""

    def __init__(self) -> None:
        self.waiting: dict[TaskRecord, None] = {}
        self._passed_over: list[TaskRecord] = []  # the jobs that waited when this round began
        self._priorities: list[int] = []  # the priority of each assignment in this round

    def end_turn(self, priority: int, workers: int) -> dict[TaskRecord, int]:
        """Note an assignment of jobs of this priority. Return the starved jobs to raise, with their new priorities."""
        self._priorities.append(priority)
        if self._passed_over and len(self._priorities) <= workers:
            return {}
        median = sorted(self._priorities)[(len(self._priorities) - 1) // 2]
        rising = {job: median for job in self._passed_over if job.state is QUEUED and job.priority < median}
        self.sweep()
        self._passed_over = list(self.waiting)
        self._priorities = [priority]
        return rising

    def sweep(self) -> None:
        """Forget the jobs that no longer wait."""
        self.waiting = {job: None for job in self.waiting if job.state is QUEUED}
