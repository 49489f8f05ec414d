"""A released import path of `zcluster.jobs.model.info`."""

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
