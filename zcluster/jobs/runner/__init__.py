"""The job runner, which claims jobs, starts their runs, and stores their outcomes.

scheduler     its decisions: what to write, start and stop. Pure, like its parts: `workload` (its own runs),
              `timetable` (schedules), `sweeper` (deletions), `sharing` (hosts) and `versions` (rolling deploys)
loop          the I/O around one scheduler; `arrival` has the order of a key's jobs on several hosts
job_runner    `JobRunner`, with one loop for each queue
discovery     its work beyond its queues: it stores declarations, and finds jobs for `adoption`. `neighbours` and
              `board` keep limits and pauses across queues
launch        where a run goes: to a worker as a task, or to one of the job runner's own processes
"""

from typing import TYPE_CHECKING

from zcluster import _import_on_use

if TYPE_CHECKING:
    from zcluster.jobs.runner.job_runner import JobRunner

__all__ = ["JobRunner"]  # programs and pickles name them by this package

if not TYPE_CHECKING:
    __getattr__ = _import_on_use(__name__, dict.fromkeys(__all__, ".job_runner"))
