"""Stored pickles name this module: a `JobInfo` in a `Dict` or in the result of a step, for example."""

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
