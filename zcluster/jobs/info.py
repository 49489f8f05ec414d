"""An alias of `zcluster.jobs.model.info`, kept for programs and pickles that name this path."""

from zcluster.jobs.model.info import (
    AttemptInfo,
    FunctionInfo,
    JobInfo,
    JobPage,
    OutputLine,
    QueueInfo,
    RunnerInfo,
    ScheduleInfo,
    StepInfo,
    StoredScheduleInfo,
)

__all__ = [
    "AttemptInfo",
    "FunctionInfo",
    "JobInfo",
    "JobPage",
    "OutputLine",
    "QueueInfo",
    "RunnerInfo",
    "ScheduleInfo",
    "StepInfo",
    "StoredScheduleInfo",
]
