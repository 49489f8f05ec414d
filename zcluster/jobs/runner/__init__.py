"""The job runner, which claims jobs, starts their runs, and stores their outcomes.

scheduler     decides what to write, start and stop. It is pure, as are its parts: `workload` (the current runs),
              `timetable` (schedules), `sweeper` (deletions), `sharing` (hosts) and `versions` (rolling deploys)
loop          the I/O around one scheduler; `arrival` orders the jobs of one key consistently across hosts
job_runner    `JobRunner`, with one loop for each queue
discovery     the thread that stores the functions' declarations, and looks in other queues for jobs to adopt
              (`adoption`). `neighbours` and `board` enforce limits and pauses across queues
launch        where a run goes: to a worker as a task, or to one of the job runner's own processes
"""

from typing import TYPE_CHECKING

from zcluster import _import_on_use

if TYPE_CHECKING:
    from zcluster.jobs.runner.job_runner import JobRunner

__all__ = ["JobRunner"]  # programs and pickles name them by this package

if not TYPE_CHECKING:
    __getattr__ = _import_on_use(__name__, dict.fromkeys(__all__, ".job_runner"))
