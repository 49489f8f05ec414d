"""The reports about jobs and queues that users see. Pure. Times are seconds since the epoch, or None."""

from typing import Any, Final, Literal

import msgspec

from zcluster.base.types import SECOND
from zcluster.errors import JobCancelled, JobFailed
from zcluster.jobs.model.records import AttemptRecord, JobRecord, State, StoredSchedule, awaits_retry, latest_error
from zcluster.jobs.model.schedule import NEVER, Schedule
from zcluster.jobs.values import shown, shown_arguments

HIDDEN: Final = "<hidden>"


class AttemptInfo(msgspec.Struct, frozen=True, kw_only=True):
    """An attempt that ended without a result. `error_type` is empty unless it raised an exception or timed out."""

    attempt: int
    started_at: float | None
    ended_at: float | None
    error: str
    error_type: str


class JobInfo(msgspec.Struct, frozen=True, kw_only=True):
    """A job at one moment. Values are plain data: a dataclass appears as a dict.

    Attributes:
        attempt: the number of the current or latest attempt; 0 before the first.
        failures: the attempts that raised an exception or timed out, since it was enqueued or retried by hand.
        started_at: the start of the latest run.
        due_at: the end of its delay, back-off, sleep or timeout.
        error: the latest exception, as "ValueError: text", or the reason for a cancellation; empty once it is done.
        error_type: the exception's class, as "builtins.ValueError".
        progress: the latest value of `Run.progress`.
        steps: the names of its stored steps, in order. `Job.steps` has their details.
        unreceived: name -> the values of `Job.send` that it has not received, in order.
        waiting_for: a sentence that says why it waits; empty in other states.
        parent, parent_queue: the id and queue of the job that has enqueued it as a child.
        awaits_retry: it waits after a failed attempt or try, or a `Retry`; `Job.retry(now=True)` ends its back-off.
        runner: the id of the job runner that runs it.
        attempts: the latest 20 attempts that ended without a result, oldest first.
        arguments_hidden: its function has `hide_arguments`, so only `Job.info(reveal=True)` has args and kwargs.
        undoing: "failed" or "cancelled" while it runs its compensations, after which it ends in that state.
        restarts: how often it has begun again with an empty history.
    """

    id: str
    queue: str
    function: str
    state: State
    priority: int
    key: str | None
    attempt: int
    failures: int
    enqueued_at: float
    first_started_at: float | None
    started_at: float | None
    ended_at: float | None
    due_at: float | None
    args: list[Any] = []
    kwargs: dict[str, Any] = {}
    result: Any = None
    error: str = ""
    error_type: str = ""
    traceback: str = ""
    progress: Any = None
    steps: list[str] = []
    waiting_for: str = ""
    parent: str | None = None
    runner: str | None = None
    metadata: dict[str, Any] = {}
    unique: str | None = None
    attempts: list[AttemptInfo] = []
    arguments_hidden: bool = False
    unreceived: dict[str, list[Any]] = {}
    parent_queue: str | None = None
    awaits_retry: bool = False
    undoing: State | None = None
    restarts: int = 0


class JobPage(msgspec.Struct, frozen=True, kw_only=True):
    """One page of `Jobs.search`.

    Attributes:
        total: the number of jobs that match, on all pages.
        next: the `after` of the next page; None on the last one.
    """

    jobs: list[JobInfo]
    total: int
    next: str | None


class StepInfo(msgspec.Struct, frozen=True, kw_only=True):
    """A step of a workflow. That of a child has the child's state, end and outcome.

    Attributes:
        kind: "step", "transaction", "sleep", "receive", "child" or "undo". A transaction that has failed is a "step".
        state: "done", "failed" or "waiting"; for a child, any state of a job, or "deleted". A compensation is
            "registered" until it runs, and "skipped" if it was given up before.
        started_at: when its function was called, or its child enqueued; None for other kinds.
        error: its latest exception, unless it has succeeded since.
        waiting_for: a sentence about the sleep or `receive` in which the workflow waits.
        child, child_queue: the child's id and queue.
    """

    name: str
    kind: str
    state: str
    started_at: float | None = None
    ended_at: float | None = None
    result: Any = None
    error: str = ""
    waiting_for: str = ""
    child: str | None = None
    child_queue: str | None = None


class OutputLine(msgspec.Struct, frozen=True, kw_only=True):
    """A line that a job has printed or logged, without its newline."""

    at: float
    attempt: int
    text: str


class RunnerInfo(msgspec.Struct, frozen=True, kw_only=True):
    """A job runner, as listings show it.

    Attributes:
        state: "standby" if other job runners run all of its functions; "draining" if it only finishes its jobs.
        outdated: always false.
        local: False if it belongs to another of the hosts that share the store.
    """

    id: str
    pid: int
    host: str
    modules: list[str]
    functions: list[str]
    started_at: float
    state: Literal["active", "standby", "draining"]
    outdated: bool = False
    local: bool = True


class ScheduleInfo(msgspec.Struct, frozen=True, kw_only=True):
    """A function's schedule. `next_at` lies in the past while a job is overdue.

    Attributes:
        name: that of a schedule that was made at run time.
        held_by: the id of its previous job, if a run is overdue because that job has not ended.
    """

    function: str
    schedule: str
    timezone: str
    next_at: float | None
    name: str | None = None
    held_by: str | None = None


class StoredScheduleInfo(msgspec.Struct, frozen=True, kw_only=True):
    """A schedule that was made by `Jobs.schedule`. It has either `cron` and `timezone`, or `every` in seconds.

    Attributes:
        schedule: the cron line, or the interval, as text.
        job: the id of its latest job.
        arguments_hidden: its function has `hide_arguments`, so args and kwargs are empty.
    """

    name: str
    function: str
    queue: str
    priority: int
    args: list[Any]
    kwargs: dict[str, Any]
    arguments_hidden: bool
    schedule: str
    cron: str | None
    timezone: str | None
    every: float | None
    next_at: float | None
    job: str | None


class FunctionInfo(msgspec.Struct, frozen=True, kw_only=True):
    """The figures of one function's jobs in a queue, including those that are no longer kept.

    Attributes:
        ended: state -> the jobs that have ended in that state.
        retried: the attempts after which a job had to wait for another.
        run_counts, run_seconds: the runs by duration, in the buckets of `histogram.TASKS_MS`; their total duration.
        wait_counts, wait_seconds: the same for the time from when a job was due until its first start.
        oldest_due_at: as in QueueInfo.
    """

    ended: dict[str, int]
    retried: int
    run_counts: list[int]
    run_seconds: float
    wait_counts: list[int]
    wait_seconds: float
    oldest_due_at: float | None


class AwaitedModule(msgspec.Struct, frozen=True, kw_only=True):
    """A deployed module for whose start jobs of a queue wait.

    Attributes:
        state: "starting", or "failed" if its last start has failed.
        functions: those of the waiting jobs.
        waiting: the number of these jobs, including those whose run the end of its job runner has interrupted.
    """

    module: str
    state: Literal["starting", "failed"]
    functions: list[str]
    waiting: int


class QueueInfo(msgspec.Struct, frozen=True, kw_only=True):
    """A queue at one moment.

    Attributes:
        counts: the number of jobs in each of the five states.
        functions: the same for each function, without states that have no job.
        delayed: the waiting jobs that have a delay, a back-off or a sleep, or wait for a signal or a child.
        oldest_due_at: since when the oldest job that is due has waited. In a large queue, only the jobs that are next
            count.
        undeployed: function -> its waiting jobs, if no job runner has that function.
        undeployed_schedules: the declared and stored schedules whose function no job runner has.
        awaited_modules: the deployed modules that would run jobs of `undeployed`, but are starting or failed to.
        problems: a sentence for each reason why jobs cannot run.
        recent_failures: the ids of up to 20 failed jobs, newest first.
        totals: state -> the jobs that have ended so since the oldest job runner started.
        exact: False for a large queue. Its counts are then the job runner's, at most a second old, or an estimate if
            it has none.
        figures: by function.
        unstartable: function -> why its waiting jobs cannot be started.
        gives_way: within the last hour, ended jobs were deleted early because the store was nearly full.
        failing_undos: id -> the latest error, for up to 20 jobs whose compensations have failed three times or more.
    """

    name: str
    counts: dict[str, int]
    functions: dict[str, dict[str, int]]
    delayed: int
    oldest_due_at: float | None
    runners: list[RunnerInfo]
    schedules: list[ScheduleInfo]
    undeployed: dict[str, int]
    problems: list[str]
    recent_failures: list[str]
    totals: dict[str, int]
    exact: bool
    figures: dict[str, FunctionInfo] = {}
    unstartable: dict[str, str] = {}
    paused: bool = False
    gives_way: bool = False
    undeployed_schedules: list[ScheduleInfo] = []
    awaited_modules: list[AwaitedModule] = []
    failing_undos: dict[str, str] = {}


def seconds(time: int) -> float | None:
    """Convert a stored time from nanoseconds to seconds. A stored 0 means "not set", and becomes None."""
    return time / SECOND if time else None


def job_info(queue: str, job_id: str, record: JobRecord, **further: Any) -> JobInfo:
    """Describe a job as far as its record goes. `further` replaces fields."""
    args: list[Any] = []
    kwargs: dict[str, Any] = {}
    if record.arguments and not record.hidden:
        args, kwargs = shown_arguments(record.arguments)
    metadata: Any = {}
    if record.metadata:
        metadata = shown(record.metadata)
    if not isinstance(metadata, dict):
        metadata = {"": metadata}
    runner = None
    if record.runner and not record.parked:
        runner = record.runner
    info = JobInfo(
        id=job_id,
        queue=queue,
        function=record.function,
        state=record.state,
        priority=record.priority,
        key=record.key or None,
        attempt=record.attempt,
        failures=record.failures,
        enqueued_at=record.created / SECOND,
        first_started_at=seconds(record.first_started),
        started_at=seconds(record.started),
        ended_at=seconds(record.ended),
        due_at=seconds(record.due) if record.state == "waiting" else None,
        args=args,
        kwargs=kwargs,
        result=shown(record.result) if record.result else None,
        error=latest_error(record).error,
        error_type=latest_error(record).error_type,
        parent=None if record.parent is None else record.parent.id,
        parent_queue=None if record.parent is None else record.parent.queue,
        awaits_retry=awaits_retry(record),
        undoing=None if record.undoing is None else record.undoing.state,
        restarts=record.generation,
        runner=runner,
        unique=record.unique or None,
        arguments_hidden=record.hidden,
        metadata=metadata,
    )
    if further:
        return msgspec.structs.replace(info, **further)
    return info


def attempt_info(record: AttemptRecord) -> AttemptInfo:
    return AttemptInfo(
        attempt=record.attempt,
        started_at=seconds(record.started),
        ended_at=seconds(record.ended),
        error=record.error,
        error_type=record.error_type,
    )


def stored_schedule_info(queue: str, name: str, record: StoredSchedule) -> StoredScheduleInfo:
    args: list[Any] = []
    kwargs: dict[str, Any] = {}
    if not record.hidden:
        args, kwargs = shown_arguments(record.arguments)
    return StoredScheduleInfo(
        name=name,
        function=record.function,
        queue=queue,
        priority=record.priority,
        args=args,
        kwargs=kwargs,
        arguments_hidden=record.hidden,
        schedule=Schedule(record.cron, record.timezone, record.every).text,
        cron=record.cron or None,
        timezone=record.timezone if record.cron else None,
        every=seconds(record.every),
        next_at=None if record.next == NEVER else seconds(record.next),
        job=record.job or None,
    )


def failure(info: JobInfo) -> JobFailed:
    """Return the error that stands for the result of a failed or cancelled job."""
    subject = f"job {info.id!r} ({info.function})"
    if info.state == "cancelled":
        message = f"{subject} was cancelled"
        if info.error and not info.error_type:  # an error without a type is the reason for the cancellation
            message += f": {info.error}"
        return JobCancelled(message, info)
    message = f"{subject} failed in attempt {info.attempt}: {info.error}"
    if info.traceback:
        message += f"\n\n{info.traceback.rstrip()}"
    return JobFailed(message, info)
