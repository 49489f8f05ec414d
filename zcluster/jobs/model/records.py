"""The keys and the stored format of jobs. These are users' data: later releases must be able to read them.

    zcluster/jobs/QUEUE/job/ID               JobRecord
                        runner/ID            RunnerRecord, bound to its job runner's lease
                        schedule/FUNCTION    ScheduleRecord
                        stored-schedule/NAME StoredSchedule
                        paused               PauseRecord; no job is claimed while it exists
                        gave-way             GaveWayRecord
                        signal/REF/NAME      empty; the job REF has been sent a value, its child has ended, it has
                                             registered a compensation, or it is being deleted (see `retention`)
                        summary              SummaryRecord
                        turn                 changes with every claim that a limit or a key depends on
                        turn/FUNCTION        the same for a limit across queues; see `neighbours`
                        turn-BUCKET          the same for some of the keys, on several hosts; see `sharing`
    zcluster/job-data/QUEUE/REF/...          the parts of a job that job runners need not see; see `DataKeys`
    zcluster/job-unique/QUEUE/TEXT           the REF of the job that was enqueued with `unique=TEXT`, until it ends
    zcluster/job-hold/QUEUE/HASH/ID          a NoteRecord for the jobs of one `key`; has a lease or a ttl
    zcluster/job-outbox/NUMBER               OutboxRecord, until it becomes a job; see `outbox`
    zcluster/job-alias/QUEUE/ID              the id of the job that held the `unique` text of such a record; has a ttl
    zcluster/job-functions/FUNCTION          Declaration
    zcluster/job-rates/FUNCTION              the time of the function's latest start, as decimal text

REF names one life of a job: its creation time and its id. A job that reuses an id therefore inherits nothing.

A record is a MessagePack array of its fields, in the order of their declaration. The first field is the format. A
field may be appended, with a default, if older code can safely drop it; any other change needs a new format. Times
are nanoseconds since the epoch, and 0 stands for none.

This module defines format 1. A job runner leaves a job of a newer format alone, and reading it raises `FormatTooNew`.
"""

from collections.abc import Callable, Mapping
from functools import cached_property
from hashlib import blake2b
from typing import Final, Literal, NamedTuple, get_args

import msgspec

from zcluster.errors import FormatTooNew, StorageError

FORMAT: Final = 1
ROOT: Final = "zcluster/jobs/"
RATES: Final = "zcluster/job-rates/"
DECLARATIONS: Final = "zcluster/job-functions/"
OUTBOX: Final = "zcluster/job-outbox/"
LEVEL: Final = 1
"""Each job runner stores this. A process of 0.12.0 takes one without it to ignore pauses and stored schedules."""
INLINE_BYTES_MAX: Final = 1024
"""Larger arguments and results get a key of their own, so that records stay cheap to watch and to compare."""
RESERVE: Final = bytes(64)
"""The padding of a new job: enough for its claim and a small result."""
STEP_HEADER_BYTES: Final = 32
"""The most that a StepRecord adds to a result."""
ATTEMPTS_KEPT: Final = 20
HOOK_PREFIX: Final = "on_failure:"
"""Begins the name of the job function that calls an `on_failure` hook."""
UNDO_SIGNAL: Final = "undo"
"""The signal of a job that has registered a compensation."""
ABANDONED_STEP: Final = "(abandoned step)"
"""The name of the wait of compensations, or of a repeat, for a step that still runs."""
RENEWED: Final = "renewed"
"""The outcome of a restarted job that no longer has its old compensations."""
UNDO_OUTCOMES: Final = "undo "
UNDONE_OUTCOMES: Final = "undone "
"""Each is followed by the number of a compensation; see `compensations`."""
CHILD_SIGNALS: Final = "child/"
OLD_HISTORY: Final = b"old"
"""The value of `DataKeys.history` until a run has deleted the steps of the previous generation."""

State = Literal["waiting", "running", "done", "failed", "cancelled"]
STATES: Final[tuple[State, ...]] = get_args(State)
ENDED: Final = frozenset({"done", "failed", "cancelled"})


class StepBackoff(msgspec.Struct, frozen=True, array_like=True, order=True, gc=False):
    """The time of a step's next try, and the exception of its latest."""

    until: int
    step: str
    error: str
    error_type: str


class Wait(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The reason for which a workflow was suspended.

    Attributes:
        step: the name of the step that waits.
        signal: the signal that ends the wait; empty for a sleep.
        until: the end of a sleep or of a timeout.
        call: tells apart several waits for one child, or for values of one name.
        pending: the job has not been resumed yet.
        expired: the job was resumed because `until` had come.
        retried: when the child for which it waits was retried. A retry begins the timeout again.
        deadline: the end of the timeout, if `until` is only the next look at a job that sends no signal.
        signals: further signals that wake the job, for which other branches wait.
        is_awaited: the wait holds up no branch and no timer. An awaited sleep may lack this; see `deadlines`.
        backoff: the back-off of a step that ends first. It may be in another branch than this wait.
        ends_backoffs: a user has woken the job, to end the back-offs that have begun.
    """

    step: str
    signal: str = ""
    until: int = 0
    call: int = 0
    pending: bool = True
    expired: bool = False
    retried: int = 0
    deadline: int = 0
    signals: tuple[str, ...] = ()
    is_awaited: bool = False
    backoff: StepBackoff | None = None
    ends_backoffs: bool = False


class Parent(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The job that has enqueued a child, and the name of the step and the generation in which it did."""

    queue: str
    id: str
    created: int
    step: str
    generation: int = 0


class Undoing(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A job runs its compensations instead of its function. It is waiting or running until they have all run.

    Attributes:
        state: the state in which it then ends. Its record keeps the error or the reason meanwhile.
        failures: the runs of compensations that have failed.
        error: why the latest of those has failed.
        is_given_up: its next run calls none of them, and only lets the job runner end the job.
        inherits: it was cancelled before the first wait after a restart; see `compensations`.
    """

    state: Literal["failed", "cancelled"]
    failures: int = 0
    error: str = ""
    is_given_up: bool = False
    inherits: bool = False


class Routing(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Which of several hosts may run a job; see `versions`.

    Attributes:
        version: that of the job runner which has claimed it last; empty if the job need not stay with that.
        declined_by: the job runners whose code does not fit the job.
        may_decline: at the latest claim, another host with the job's function had not declined it.
        has_other_version: one of those hosts had another version.
    """

    version: str = ""
    declined_by: tuple[str, ...] = ()
    may_decline: bool = False
    has_other_version: bool = False


class JobRecord(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One job.

    Attributes:
        arguments: see `values`; empty if they are in a data key.
        keep: nanoseconds for which the job stays once it is done or cancelled.
        queued: its place in the order: the time of its creation, or of the latest `retry`.
        serial: the number of changes so far. No two versions of a record are equal.
        due: it does not start before this time.
        attempt: the number of the current or latest attempt.
        resumes: the next start continues that attempt.
        failures: attempts that raised an exception or timed out.
        deaths: attempts in a row whose process died.
        interruptions: attempts in a row whose job runner vanished.
        runner: the job runner that may have a process working on the job. It outlasts a cancellation until that process
            has ended.
        result: empty if there is none, or if it is in a data key.
        has_data: it may have data keys.
        reserve: padding. A job that grows into it can still be run when the store is full.
        unique: the text of its key in `QueueKeys.uniques`, which is deleted when the job ends.
        hidden: listings leave out its arguments.
        expires: nanoseconds within which it must begin once it is due; 0 leaves that to its function.
        keep_failed: nanoseconds for which it stays once it has failed; None for no limit.
        duration: the nanoseconds that its latest finished run took; 0 if the function was not called.
        deferrals: attempts that raised `Retry`.
        parked: it is waiting, although its `runner` has a task for it in line for a worker; see `transitions.park`.
        final: its latest failure is one that a retry cannot help, such as `Abort`.
        texts: the arguments as they were typed, if they are from a command line; see `shell_arguments`.
        adoptable: its queue was not chosen, so it follows its function; see `adoption`.
        lacks_priority: its priority was neither chosen nor known, so its job runner fills it in.
        due_set: the time from which `due` was counted; 0 if `due` was given as a date.
        parameters: the positional parameters of the function that was enqueued, with spaces between; see `parameters`.
        trace: the carrier of the span that created it; see `zcluster.base.tracing`.
        generation: the number of times that it has begun again with an empty history.
        is_undone: a compensation may have run, so a retry begins a new generation.
        undone_before: the work of the generations before this one may have been undone.
        routing: set by each claim if hosts can share the store.
        is_unfit: it has failed because its history, or a child's, does not fit the code. Its compensations are kept.
    """

    format: int
    function: str
    created: int
    queued: int
    arguments: bytes
    keep: int
    priority: int = 0
    key: str = ""
    replace: bool = False
    metadata: bytes = b""
    parent: Parent | None = None
    state: State = "waiting"
    serial: int = 0
    due: int = 0
    wait: Wait | None = None
    attempt: int = 0
    resumes: bool = False
    failures: int = 0
    deaths: int = 0
    interruptions: int = 0
    runner: str = ""
    first_started: int = 0
    started: int = 0
    ended: int = 0
    result: bytes = b""
    error: str = ""
    error_type: str = ""
    has_data: bool = False
    reserve: bytes = b""
    unique: str = ""
    hidden: bool = False
    expires: int = 0
    keep_failed: int | None = None
    duration: int = 0
    deferrals: int = 0
    parked: bool = False
    final: bool = False
    texts: bytes = b""
    adoptable: bool = False
    lacks_priority: bool = False
    due_set: int = 0
    parameters: str = ""
    trace: bytes = b""
    generation: int = 0
    undoing: Undoing | None = None
    is_undone: bool = False
    undone_before: int = 0
    routing: Routing | None = None
    is_unfit: bool = False


class OutboxRecord(msgspec.Struct, frozen=True, array_like=True):
    """A job from an application's transaction: its encoded JobRecord, and its data keys with their values."""

    format: int
    queue: str
    id: str
    record: bytes
    data: tuple[tuple[str, bytes | None], ...]


class AttemptRecord(msgspec.Struct, frozen=True, array_like=True):
    """An attempt that ended without a result. `error_type` is empty unless it raised an exception or timed out."""

    format: int
    attempt: int
    started: int
    ended: int
    error: str
    error_type: str


class RunnerRecord(msgspec.Struct, frozen=True, array_like=True):
    """A job runner, in one of its queues.

    Attributes:
        started: decides among job runners that have the same function; see `owners`.
        functions: name -> the queue and the priority that the function's definition gives.
        present: it holds a mark that proves it alive, in the directory of the store's cluster; see `presence`.
        serial: differs in each registration, and has a fixed size so that a full store accepts the next one.
        imported: those of its functions that are defined outside its modules.
        hidden: those of its functions that have `hide_arguments`.
        level: see LEVEL.
        limited: those of its functions that have `concurrency`.
        adopts: the functions that it may adopt in this queue; see `adoption`. An adopter has no `functions`.
        paced: those of its functions that have a `rate`.
        site: names its host's cluster if the store is elsewhere; see `presence.site_of`. Empty on Dask and Ray.
        version: a hash of its code; see `versions`. Empty if that is unknown.
    """

    format: int
    started: int
    pid: int
    host: str
    modules: tuple[str, ...]
    functions: dict[str, tuple[str, int]]
    present: bool
    draining: bool = False
    serial: bytes = b""
    imported: frozenset[str] = frozenset()
    hidden: frozenset[str] = frozenset()
    level: int = 0
    limited: frozenset[str] = frozenset()
    adopts: frozenset[str] = frozenset()
    paced: frozenset[str] = frozenset()
    site: str = ""
    version: str = ""


class Declaration(msgspec.Struct, frozen=True, array_like=True):
    """The options of a function for new jobs.

    Attributes:
        imported: the job runner that stored them only imports the function.
        modules: queue -> the modules of all job runners in which that was ever the function's queue; see `adoption`.
    """

    format: int
    queue: str
    priority: int
    hidden: bool
    keep: int
    imported: bool
    parameters: str = ""
    modules: dict[str, list[str]] = {}


def owners(runners: Mapping[str, RunnerRecord]) -> dict[str, str]:
    """Return the id of the job runner that runs each function. Draining job runners run none.

    The oldest job runner of the module that defines a function runs it. If all only import the function, the newest
    one does. Either way, a deploy never leaves a function to an older copy in the job runner of another module.
    An adopter runs only the functions that no other job runner has.
    """
    adopters = {runner_id: record for runner_id, record in runners.items() if record.adopts}
    hosts = {runner_id: record for runner_id, record in runners.items() if not record.adopts}
    return _owners_among(adopters) | _owners_among(hosts)


def _owners_among(runners: Mapping[str, RunnerRecord]) -> dict[str, str]:
    by_age = sorted((record.started, runner_id, record) for runner_id, record in runners.items() if not record.draining)
    importers: dict[str, str] = {}
    definers: dict[str, str] = {}
    for _, runner_id, record in by_age:
        for function in record.functions or record.adopts:
            if function in record.imported:
                importers[function] = runner_id
            else:
                definers.setdefault(function, runner_id)
    return importers | definers


def claimants(runners: Mapping[str, RunnerRecord]) -> dict[str, list[str]]:
    """Return the ids of the job runners that claim each function's jobs.

    Those are its owner, and the job runners that would own it on the other sites. The owner stays alone if it limits
    the function. It is not joined by one that has a limit, or a lesser right as an adopter or an importer.
    """
    found = {function: [owner] for function, owner in owners(runners).items()}
    for function, runner_ids in owners_by_site(runners).items():
        owner = found[function][0]
        for runner_id in runner_ids:
            if runner_id != owner and _can_share(function, runners[owner], runners[runner_id]):
                found[function].append(runner_id)
    return found


def owners_by_site(runners: Mapping[str, RunnerRecord]) -> dict[str, list[str]]:
    """Return for each function the id of the job runner that would own it on each site, if that site were alone."""
    found: dict[str, list[str]] = {}
    for site in sorted({record.site for record in runners.values()}):
        local = {runner_id: record for runner_id, record in runners.items() if record.site == site}
        for function, runner_id in owners(local).items():
            found.setdefault(function, []).append(runner_id)
    return found


def _can_share(function: str, owner: RunnerRecord, other: RunnerRecord) -> bool:
    if any(not one.site or function in one.limited or function in one.paced for one in (owner, other)):
        return False
    return bool(owner.adopts) == bool(other.adopts) and (function in owner.imported) == (function in other.imported)


class ScheduleRecord(msgspec.Struct, frozen=True, array_like=True):
    """The first time of a schedule for which no job has been made. `text` and `timezone` identify the schedule.

    Attributes:
        job: the id of its latest job, which holds the schedule up until it has ended.
        rewound_from: what `next` was before the clock was set back, until that time has come again.
    """

    format: int
    text: str
    timezone: str
    next: int
    job: str = ""
    rewound_from: int = 0


class StoredSchedule(msgspec.Struct, frozen=True, array_like=True):
    """A schedule that was made at run time. `cron`, `timezone` and `every` are those of a `schedule.Schedule`.

    Attributes:
        arguments, texts, adoptable, lacks_priority, parameters: those of each job.
        next, job, rewound_from: as in a ScheduleRecord.
    """

    format: int
    function: str
    arguments: bytes
    cron: str
    timezone: str
    every: int
    next: int
    job: str = ""
    priority: int = 0
    hidden: bool = False
    texts: bytes = b""
    adoptable: bool = False
    lacks_priority: bool = False
    rewound_from: int = 0
    parameters: str = ""


class PauseRecord(msgspec.Struct, frozen=True, array_like=True):
    format: int
    since: int


class GaveWayRecord(msgspec.Struct, frozen=True, array_like=True):
    """The last time that ended jobs were deleted before their `keep` was over, because the store was nearly full."""

    format: int
    at: int


class FunctionFigures(msgspec.Struct, array_like=True, gc=False):
    """The figures of one function's jobs. The counts are those of a `histogram.Histogram` of TASKS_MS.

    Attributes:
        ended: state -> the jobs that have ended so.
        retried: the attempts after which a job had to wait for another.
        run_counts, run_sum: the duration of each run.
        wait_counts, wait_sum: the time from when a job was due until its first start.
        oldest_due: since when its next job has been ready to start.
    """

    ended: dict[str, int]
    retried: int
    run_counts: list[int]
    run_sum: int
    wait_counts: list[int]
    wait_sum: int
    oldest_due: int = 0


class SummaryRecord(msgspec.Struct, frozen=True, array_like=True):
    """The counts of a queue, for readers that cannot afford to list it. See `info.QueueInfo` for most fields.

    Attributes:
        figures: by function. A new senior job runner adds to those of its predecessor.
        unstartable: function -> why its latest job could not be started.
        unadopted: function -> its waiting jobs that are not `adoptable`.
        failing_undos: the id of a job -> the latest error of its compensations.
    """

    format: int
    functions: dict[str, dict[str, int]]
    delayed: int
    oldest_due: int
    recent_failures: list[str]
    totals: dict[str, int]
    figures: dict[str, FunctionFigures] = {}
    unstartable: dict[str, str] = {}
    unadopted: dict[str, int] = {}
    failing_undos: dict[str, str] = {}


class StepRecord(msgspec.Struct, frozen=True, array_like=True):
    """A finished step of a workflow, or an outcome. A step's `kind` is the method of `Run` that has stored it.

    `began` is the time at which the function of a step was called.
    """

    format: int
    kind: str
    at: int
    value: bytes
    began: int = 0


class Compensation(msgspec.Struct, frozen=True, array_like=True):
    """A call of `Run.undo`.

    Attributes:
        step: the step in whose function it was registered, if any.
        epoch: that of the run that registered it; see `Journal.epoch`.
        call: a pickle of the function with its arguments.
    """

    name: str
    step: str
    epoch: str
    call: bytes


decode_compensation: Final = msgspec.msgpack.Decoder(Compensation).decode


class Owner(NamedTuple):
    """Identifies a process."""

    host: str
    pid: int
    start_ticks: int | None


class NoteRecord(msgspec.Struct, frozen=True, array_like=True):
    """The note of a run whose steps go on; see `workflow.threads`.

    Attributes:
        steps: in a saga, each outermost step that goes on -> the name of its function. A note that only holds the
            job's next run, which any job may have, gives empty names.
        held_at: when the job was first held for these steps.
    """

    owner: Owner
    steps: dict[str, str]
    held_at: int = 0


def decode_note(value: bytes) -> NoteRecord:
    return msgspec.msgpack.decode(value, type=NoteRecord)


def is_early_step(value: bytes) -> bool:
    """Return whether an encoded StepRecord has the form of release 0.5.0 and earlier ones, without `began`."""
    return value.startswith(b"\x94")  # MessagePack's header of an array with four items


encode: Final = msgspec.msgpack.Encoder().encode


class Reader[R: msgspec.Struct]:
    """Decodes the records of one type."""

    def __init__(self, kind: type[R]) -> None:
        self._kind = kind

    @cached_property
    def _decode(self) -> Callable[[bytes], R]:
        """Making a decoder takes about a millisecond, and most programs read few types."""
        return msgspec.msgpack.Decoder(self._kind).decode

    def read(self, key: str, value: bytes) -> R:
        """Decode the value of a key as a record.

        Raises:
            FormatTooNew: A later release has written the record.
            StorageError: The value is not a record.
        """
        record = self.try_read(value)
        if record is not None:
            return record
        stored_format = _format_of(value)
        if stored_format > FORMAT:
            raise FormatTooNew(f"{key!r} has job format {stored_format}, and this zcluster reads {FORMAT}; upgrade it")
        raise StorageError(f"the key {key!r} does not hold a record of zcluster's jobs; delete that key")

    def try_read(self, value: bytes) -> R | None:
        """Return the record, or None if this release cannot read it."""
        try:
            return self._decode(value) if _format_of(value) == FORMAT else None
        except msgspec.DecodeError, UnicodeDecodeError:
            return None


def _format_of(value: bytes) -> int:
    """Return the first item of a MessagePack array if it is a small number, or else 0."""
    if len(value) > 3 and value[0] == 0xDC:
        first = value[3]
    elif len(value) > 1 and 0x90 < value[0] <= 0x9F:
        first = value[1]
    else:
        return 0
    return first if first < 0x80 else 0


JOB: Final = Reader(JobRecord)
OUTBOX_ENTRY: Final = Reader(OutboxRecord)
RUNNER: Final = Reader(RunnerRecord)
DECLARATION: Final = Reader(Declaration)
SCHEDULE: Final = Reader(ScheduleRecord)
STORED_SCHEDULE: Final = Reader(StoredSchedule)
PAUSE: Final = Reader(PauseRecord)
GAVE_WAY: Final = Reader(GaveWayRecord)
ATTEMPT: Final = Reader(AttemptRecord)
SUMMARY: Final = Reader(SummaryRecord)
STEP: Final = Reader(StepRecord)


def reference(job_id: str, created: int) -> str:
    """Return the REF of a job. It contains no slash, so no job's keys lie below another's."""
    return f"{created:x}.{job_id.replace('%', '%25').replace('/', '%2F')}"


def id_of(ref: str) -> str:
    """Return the job id in a REF."""
    return ref.partition(".")[2].replace("%2F", "/").replace("%25", "%")


def schedule_key(function: str) -> str:
    """Return the `key` of the jobs of a function's own schedule, which keeps them from overlapping."""
    return f"schedule of {function}"


def stored_schedule_key(name: str) -> str:
    """Return the `key` option of a stored schedule's jobs, which keeps them from overlapping."""
    return f"schedule named {name}"


def step_backoff(record: JobRecord) -> StepBackoff | None:
    """Return the back-off of a step in which a job was suspended, unless it has been claimed since."""
    wait = record.wait
    if wait is None or not wait.pending:
        return None
    if wait.backoff is None and (step := retried_step(wait.step)):  # from release 0.7.0
        return StepBackoff(wait.deadline or wait.until, step, record.error, record.error_type)
    return wait.backoff


def latest_error(record: JobRecord) -> StepBackoff | JobRecord:
    """Return what has the `error` and `error_type` that users see."""
    if record.state != "waiting" or record.undoing is not None:
        return record
    return step_backoff(record) or record


def awaits_retry(record: JobRecord) -> bool:
    """Return whether a job or one of its steps was given a back-off, and the job has not been claimed since."""
    if step_backoff(record) is not None:
        return record.state == "waiting"
    if record.undoing is not None:
        return record.state == "waiting" and bool(record.due) and record.wait is None
    return record.state == "waiting" and bool(record.started and record.due) and not record.resumes


def waits_for_threads(record: JobRecord) -> bool:
    """Return whether a job's next run must come after the steps that its earlier runs have abandoned."""
    if record.undoing is not None:
        return not record.undoing.is_given_up
    return record.wait is not None and record.wait.step == ABANDONED_STEP


def is_held(record: JobRecord) -> bool:
    """Return whether a waiting saga is held for an abandoned step. Nothing else delays a run that has been woken."""
    is_woken = record.resumes and (record.wait is None or not record.wait.pending)
    return is_woken and bool(record.due) and record.undoing is None


def is_being_cancelled(record: JobRecord) -> bool:
    """Return whether a job was cancelled, and has yet to finish its compensations."""
    return record.undoing is not None and record.undoing.state == "cancelled"


def is_just_restarted(record: JobRecord) -> bool:
    """Return whether a job has called `Run.restart`, and has not waited since."""
    return record.generation > record.undone_before and record.wait is None


def hook_id(job_id: str, failed: JobRecord, number: int) -> str:
    """Return the id of the job that calls one `on_failure` hook for this failure."""
    return f"{job_id}@failure-{failed.ended:x}-{number}"


def hooked_id(job_id: str, record: JobRecord) -> str | None:
    """Return the id of the failed job, if this job calls an `on_failure` hook."""
    return job_id.rpartition("@")[0] if record.function.startswith(HOOK_PREFIX) else None


def sent_signal(name: str) -> str:
    """Return the name of the signal that `Job.send` sets for values of this name."""
    return f"sent/{name}"


def child_signal(step: str, generation: int) -> str:
    """Return the name of the signal that is set when the child of this step ends."""
    return f"{CHILD_SIGNALS}{step}\t{generation}" if generation else CHILD_SIGNALS + step


def is_for_child(wait: Wait) -> bool:
    return wait.signal.startswith(CHILD_SIGNALS)


def backoff_step(step: str, serial: str) -> str:
    """Return the name of the sleep between two tries of a step. No name of a user has a tab."""
    return f"{step}\tback-off {serial}"


def retried_step(sleep: str) -> str | None:
    """Return the name of the step whose back-off this sleep is, if it is one."""
    step, separator, _ = sleep.partition("\tback-off ")
    return step if separator else None


class QueueKeys:
    """The keys of one queue. The plural attributes are prefixes."""

    def __init__(self, queue: str) -> None:
        self.queue = queue
        self.prefix = prefix = f"{ROOT}{queue}/"
        self.jobs = prefix + "job/"
        self.runners = prefix + "runner/"
        self.schedules = prefix + "schedule/"
        self.stored_schedules = prefix + "stored-schedule/"
        self.signals = prefix + "signal/"
        self.uniques = f"zcluster/job-unique/{queue}/"
        self.all_holds = f"zcluster/job-hold/{queue}/"
        self.paused = prefix + "paused"
        self.gave_way = prefix + "gave-way"
        self.summary = prefix + "summary"
        self.turn = prefix + "turn"
        self.turns = prefix + "turn/"

    def alias(self, job_id: str) -> str:
        return f"zcluster/job-alias/{self.queue}/{job_id}"

    def holds(self, key: str) -> str:
        """Return the prefix of the notes that hold the jobs with this `key`; see `workflow.threads`."""
        return f"{self.all_holds}{blake2b(key.encode(), digest_size=16).hexdigest()}/"

    def signal(self, ref: str, name: str) -> str:
        return f"{self.signals}{ref}/{name}"

    def data(self, job_id: str, record: JobRecord) -> DataKeys:
        return DataKeys(self.queue, reference(job_id, record.created))


class DataKeys:
    """The data keys of one job. The plural attributes are prefixes, followed by a name.

    Attributes:
        arguments, result: if they are too large for the record.
        traceback: of the latest failure, as UTF-8.
        begun: exists from the start of a run with `rerun=False` until its outcome is stored.
        started: on Dask and Ray, the serial of the latest claim whose task has started, and a unique suffix.
        steps: a StepRecord each.
        outcomes: a StepRecord for each failure of a step that the job has seen, and each outcome of a child. See
            also `child_retries` and `compensations`.
        threads: the notes of runs whose steps go on; see `workflow.threads`.
        code: the version of the code that has run a workflow; see `workflow.deploys`.
        history: exists from the second generation on. See OLD_HISTORY.
        attempts: an AttemptRecord for each of the latest ATTEMPTS_KEPT attempts, in no order.
        messages, later_messages, first_sent, repeated, refused, message_ids: the values of `Job.send`; see `messages`.
    """

    def __init__(self, queue: str, ref: str) -> None:
        self.ref = ref
        self.prefix = prefix = f"zcluster/job-data/{queue}/{ref}/"
        self.arguments = prefix + "arguments"
        self.result = prefix + "result"
        self.traceback = prefix + "traceback"
        self.progress = prefix + "progress"
        self.begun = prefix + "begun"
        self.started = prefix + "started"
        self.code = prefix + "code"
        self.history = prefix + "history"
        self.steps = prefix + "step/"
        self.outcomes = prefix + "outcome/"
        self.threads = prefix + "thread/"
        self.attempts = prefix + "attempt/"
        self.messages = prefix + "message/"
        self.later_messages = prefix + "later-message/"
        self.first_sent = prefix + "first-sent/"
        self.repeated = prefix + "repeated/"
        self.refused = prefix + "refused/"
        self.message_ids = prefix + "message-id/"

    def inherited(self, generation: int) -> str:
        """Return the prefix of the compensations that a restart has handed on to this generation."""
        return f"{self.prefix}inherited/{generation}/"
