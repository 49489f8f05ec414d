"""Keeps urgent jobs from starving the jobs of other queues. Pure.

A round has one turn of a job for each worker. A job that waits through a whole round, and through the first turn of the
next, rises to the median priority of those turns. Other tasks neither rise nor make a job rise.

The router need not know the queues: within one, the job runner takes back the jobs that stand before a more urgent one.
"""

from __future__ import annotations

from zcluster.tasks.router.task import QUEUED, TaskRecord


class JobRounds:
    """Counts the turns of jobs. The caller adds each job that it queues to `waiting`."""

    def __init__(self) -> None:
        self.waiting: dict[TaskRecord, None] = {}
        self._passed_over: list[TaskRecord] = []  # the jobs that waited when this round began
        self._priorities: list[int] = []  # of this round's turns

    def end_turn(self, priority: int, workers: int) -> dict[TaskRecord, int]:
        """Note that jobs of this priority have had a turn. Return the jobs that rise, with their new priorities."""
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
