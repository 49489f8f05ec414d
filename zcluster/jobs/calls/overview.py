"""Reading queues: their names, their job runners, their summaries, and the reasons why jobs wait. As steps.

A small queue is counted from its records. For a large one, the senior job runner's summary stands in.
"""

import time
from collections import Counter
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from typing import Final, Literal

from msgspec.structs import replace

from zcluster.base.histogram import TASKS_MS
from zcluster.base.problems import MODULE_STATES
from zcluster.base.text.formatting import plural, span_text
from zcluster.base.types import SECOND
from zcluster.client.steps import Steps
from zcluster.coordination.trend import Reading
from zcluster.host.platform.clock import monotonic
from zcluster.jobs.model import records
from zcluster.jobs.model.backlog import Backlog
from zcluster.jobs.model.info import AwaitedModule, FunctionInfo, QueueInfo, RunnerInfo, ScheduleInfo, seconds
from zcluster.jobs.model.presence import Presence, site_of
from zcluster.jobs.model.records import (
    ENDED,
    FORMAT,
    ROOT,
    STATES,
    FunctionFigures,
    JobRecord,
    QueueKeys,
    RunnerRecord,
    SummaryRecord,
)
from zcluster.jobs.model.schedule import NEVER, Schedule
from zcluster.jobs.model.transitions import undo_signal
from zcluster.system import module_starts
from zcluster.system.module_starts import ModuleStart, ModuleStarts

EXACT_MAX: Final = 2_000
SAMPLE_JOBS: Final = 100
"""The jobs that are read to learn the functions of a large queue without a job runner."""
HELD: Final = "it waits for an abandoned step, which still runs on a thread"
SIGNALS_NAMED_MAX: Final = 3
DEPLOY: Final = "zcluster deploy MODULE"
OVERDUE: Final = 2 * SECOND
"""A schedule counts as held up once a run is this late."""
GAVE_WAY_RECENTLY: Final = 3_600 * SECOND
_NO_COUNTS: Final = [0] * (len(TASKS_MS) + 1)
_NO_FIGURES: Final = FunctionFigures({}, 0, _NO_COUNTS, 0, _NO_COUNTS, 0)

Runners = Mapping[str, RunnerRecord]


def read(key: str) -> Steps[bytes | None]:
    """Return the value of a key in the store, or None."""
    value: bytes | None = yield lambda kv, timeout: kv.get(key, timeout=timeout)
    return value


def confirm_read(key: str, value: bytes | None = None) -> Steps[bool]:
    """See `BaseBackend.confirm_read`."""
    return bool((yield lambda kv, timeout: kv.backend.confirm_read(key, value, timeout)))


def listing(prefix: str, after: str | None = None, limit: int | None = None) -> Steps[dict[str, bytes]]:
    """Return up to `limit` keys with this prefix and their values, in order, that follow the key `after`."""
    pairs: dict[str, bytes] = yield lambda kv, timeout: kv.list(prefix, after=after, limit=limit, timeout=timeout)
    return pairs


def queue_names() -> Steps[list[str]]:
    """Return the queues that have any key, with one small read for each."""
    names: list[str] = []
    after = None
    while first := (yield from listing(ROOT, after, 1)):
        name, slash, _ = next(iter(first))[len(ROOT) :].partition("/")
        after = ROOT + name
        if slash:
            after += "/\U0010ffff"  # after all keys of this queue
        if slash and name not in names:
            names.append(name)
    return sorted(names)


def live_runners(keys: QueueKeys, directory: str) -> Steps[dict[str, RunnerRecord]]:
    """Return the job runners of a queue by id, oldest first, without those that are proven dead."""
    stored = yield from listing(keys.runners)
    presence = None
    if directory and stored:
        presence = Presence.open(directory)
    runners = []
    for key, value in stored.items():
        runner_id = key[len(keys.runners) :]
        record = records.RUNNER.try_read(value)
        if record is not None and (presence is None or not presence.proves_dead(runner_id, record)):
            runners.append((record.started, runner_id, record))
    return {runner_id: record for _, runner_id, record in sorted(runners)}


def _deployed(runners: Runners, with_adopters: bool = True) -> set[str]:
    """Return the names of the functions that these job runners have, without counting those that are draining."""
    functions: set[str] = set()
    for record in runners.values():
        if not record.draining and (with_adopters or not record.adopts):
            functions.update(record.functions, record.adopts)
    return functions


def start_of(function: str, starts: ModuleStarts) -> ModuleStart | None:
    """Return the module that will run a function's jobs, if it is starting or has failed to."""
    start = starts.of_function(function)
    if start is not None:
        return start
    # Deployments list no failure hooks, and those that an earlier release has stored list nothing at all.
    start = starts.of_module(function.removeprefix(records.HOOK_PREFIX).partition(":")[0])
    if start is not None and (function.startswith(records.HOOK_PREFIX) or not start.declared.functions):
        return start
    return None


def has_compensations(keys: QueueKeys, job_id: str, record: JobRecord) -> Steps[bool]:
    """Return whether a cancellation would leave a job compensations to run."""
    if (yield from read(undo_signal(keys, job_id, record))) is not None:
        return True
    data = keys.data(job_id, record)
    if not records.is_just_restarted(record) or not (yield from listing(data.inherited(record.generation), limit=1)):
        return False
    is_history_old = (yield from read(data.history)) == records.OLD_HISTORY
    return is_history_old or (yield from read(data.outcomes + records.RENEWED)) is None


def waiting_for(
    queue: str, record: JobRecord, runners: Runners, is_paused: bool = False, start: ModuleStart | None = None
) -> str:
    """Return a sentence that says why a job waits. `start`: the result of `start_of` for its function."""
    if record.state != "waiting":
        return ""
    deployed = _deployed(runners, with_adopters=record.adoptable)
    wait = record.wait
    if start is not None and record.function not in deployed:
        return start.reason()
    if not deployed:
        return f"queue {queue!r} has no job runner; start one: {DEPLOY}"
    if record.function not in deployed:
        return f"no job runner of queue {queue!r} has the function {record.function}; deploy its module: {DEPLOY}"
    is_delayed = record.due > time.time_ns()
    until = _until(record.due) if is_delayed else ""
    if wait is not None and wait.pending and (is_delayed or not record.due):
        backoff = wait.backoff
        if backoff is None:
            return _describe_wait(wait, until)
        cause = "" if record.undoing is None else f", after {backoff.error}"  # the job's `error` is its own then
        if records.retried_step(wait.step):
            return _describe_wait(wait, _until(backoff.until)) + cause
        return (
            f"{_describe_wait(wait, until)}, and waits to retry the step {backoff.step!r}{_until(backoff.until)}{cause}"
        )
    if record.undoing is not None and record.undoing.error:
        return f"a compensation has failed: {record.undoing.error}; it waits for another try{until}"
    if is_delayed and records.is_held(record):
        return HELD
    if is_delayed and record.failures:
        return f"it waits for a retry{until}"
    if is_delayed:
        return f"it is delayed{until}"
    if is_paused:
        return f"queue {queue!r} is paused; resume it: zcluster jobs resume {queue}"
    if record.undoing is not None:
        return f"it waits to run its compensations, and is then {record.undoing.state}"
    if record.error and not record.error_type:
        return record.error
    if record.key:
        return f"it waits for earlier jobs with the key {record.key!r}, a free worker or its function's limits"
    return "it waits for a free worker or its function's limits"


def _until(at: int) -> str:
    return f" until {datetime.fromtimestamp(at // SECOND, UTC):%Y-%m-%d %H:%M:%S} UTC"


def _describe_wait(wait: records.Wait, until: str) -> str:
    prefix = records.sent_signal("")
    names = [signal.removeprefix(prefix) for signal in wait.signals if signal.startswith(prefix)]
    others = "".join(f", or for the signal {name!r}" for name in names[:SIGNALS_NAMED_MAX])
    if len(wait.signals) > len(names[:SIGNALS_NAMED_MAX]):
        others += ", or for further children or signals"
    if wait.step == records.ABANDONED_STEP:
        return HELD
    if records.is_for_child(wait):
        return f"it waits for its child {wait.step!r}{until}{others}"
    if wait.signal:
        return f"it waits for the signal {wait.step!r}{until}{others}"
    if step := records.retried_step(wait.step):
        return f"it waits to retry the step {step!r}{until}{others}"
    return f"it sleeps in step {wait.step!r}{until}{others}"


def queues(directory: str) -> Steps[list[QueueInfo]]:
    """Describe each queue that has a job runner, a job or a schedule, or is paused."""
    starts = module_starts.read(directory)
    infos = []
    for name in (yield from queue_names()):
        info = yield from _queue_info(QueueKeys(name), directory, starts)
        if info.runners or any(info.counts.values()) or info.schedules or info.undeployed_schedules or info.paused:
            infos.append(info)
    return infos


def read_backlog(queue: str, directory: str) -> Steps[Reading]:
    return reading_of((yield from _queue_info(QueueKeys(queue), directory, module_starts.read(directory))))


def reading_of(queue: QueueInfo) -> Reading:
    """Return a queue's backlog for a `Trend`: the waiting jobs that are due."""
    ended = sum(sum(figures.ended.values()) for figures in queue.figures.values())
    return Reading(monotonic(), max(0, queue.counts["waiting"] - queue.delayed), ended, _backlog_reason(queue))


def _backlog_reason(queue: QueueInfo) -> str:
    """Return a queue's problems, or else describe the function whose job has been due for longest."""
    due_since = {name: figures.oldest_due_at for name, figures in queue.figures.items() if figures.oldest_due_at}
    if queue.problems or not due_since:
        return "; ".join(queue.problems)
    function = min(due_since, key=due_since.__getitem__)
    figures = queue.figures[function]
    reason = f"{function} has waited longest, with {plural(queue.counts['running'], 'job')} of the queue running"
    runs = sum(figures.run_counts)
    if runs:
        reason += f"; its runs take {span_text(figures.run_seconds / runs)} on average"
    return reason


def stored_summary(keys: QueueKeys) -> Steps[SummaryRecord]:
    """Return the summary that a job runner has last written, or else an empty one."""
    value = yield from read(keys.summary)
    if value is not None:
        summary = records.SUMMARY.try_read(value)
        if summary is not None:
            return summary
    return SummaryRecord(FORMAT, {}, 0, 0, [], {})


def _count_jobs(summary: SummaryRecord) -> int:
    return sum(sum(counts.values()) for counts in summary.functions.values())


def _queue_info(keys: QueueKeys, directory: str, starts: ModuleStarts) -> Steps[QueueInfo]:
    """Describe one queue. The counts come from its records if it is small, and else from the stored summary."""
    runners = yield from live_runners(keys, directory)
    stored = yield from stored_summary(keys)
    deployed = _deployed(runners)
    adopted = deployed - _deployed(runners, with_adopters=False)
    counted = None
    if not deployed or _count_jobs(stored) <= EXACT_MAX:
        counted = yield from _count_records(keys)
    is_exact = counted is not None
    summary = counted or stored
    counts = {state: sum(counts.get(state, 0) for counts in summary.functions.values()) for state in STATES}
    if not is_exact and not deployed:  # jobs that came after the last summary are waiting
        total: int = yield lambda kv, timeout: kv.count(keys.jobs, timeout=timeout)
        counts["waiting"] += max(0, total - _count_jobs(summary))
    waiting = {function: counts.get("waiting", 0) for function, counts in summary.functions.items()}
    undeployed = {function: count for function, count in waiting.items() if count and function not in deployed}
    undeployed |= {name: count for name, count in stored.unadopted.items() if name in adopted and waiting.get(name)}
    unstartable = {name: why for name, why in stored.unstartable.items() if waiting.get(name) and name in deployed}
    is_paused = (yield from read(keys.paused)) is not None
    unserved = counts["waiting"]
    unserved_by_function = dict(undeployed)
    if not runners:  # the running jobs were interrupted, and wait too
        unserved += counts["running"]
        for function, by_state in summary.functions.items():
            unserved_by_function[function] = waiting[function] + by_state.get("running", 0)
    if starts.starts and not is_exact and not deployed:
        unserved_by_function = yield from _with_uncounted(keys, unserved_by_function, unserved)
    awaited = _awaited_modules(unserved_by_function, starts)
    problems = _problems(keys.queue, unserved, undeployed, deployed, awaited)
    problems += [f"the jobs of {function} wait, because {why}" for function, why in unstartable.items()]
    if is_paused:
        problems.append(f"queue {keys.queue!r} is paused")
    schedules = yield from _schedules(keys, deployed)
    undeployed_schedules = [schedule for schedule in schedules if schedule.function not in deployed]
    undeployed_schedules += yield from _undeployed_declared_schedules(keys, runners)
    return QueueInfo(
        name=keys.queue,
        counts=dict(counts.items()),
        functions=summary.functions,
        delayed=summary.delayed,
        oldest_due_at=seconds(summary.oldest_due),
        runners=_runner_infos(runners, directory),
        schedules=schedules,
        undeployed_schedules=undeployed_schedules,
        undeployed=undeployed,
        problems=problems,
        recent_failures=summary.recent_failures,
        totals={state: stored.totals.get(state, 0) for state in STATES if state in ENDED},
        exact=is_exact,
        figures=_figures(keys.queue, stored, summary, runners),
        unstartable=unstartable,
        paused=is_paused,
        gives_way=(yield from _gives_way(keys)),
        awaited_modules=awaited,
        failing_undos=summary.failing_undos,
    )


def _with_uncounted(keys: QueueKeys, counted: Mapping[str, int], total: int) -> Steps[dict[str, int]]:
    """Add the jobs that no summary has to the count of the most frequent function in a sample of the queue."""
    stored = yield from listing(keys.jobs, limit=SAMPLE_JOBS)
    sample = [record for record in map(records.JOB.try_read, stored.values()) if record is not None]
    waiting = [record for record in sample if record.state == "waiting"]
    counts = Counter(counted)
    for function, _ in Counter(record.function for record in waiting or sample).most_common(1):
        counts[function] += total - counts.total()
    return counts


def _awaited_modules(unserved: Mapping[str, int], starts: ModuleStarts) -> list[AwaitedModule]:
    """Group the jobs that no job runner can run, counted by function, by the module for whose start they wait."""
    awaited = []
    start_by_function = {function: start_of(function, starts) for function, count in unserved.items() if count > 0}
    for start in starts.starts:
        functions = sorted(function for function, found in start_by_function.items() if found is start)
        if functions:
            waiting = sum(unserved[function] for function in functions)
            awaited.append(AwaitedModule(module=start.module, state=start.state, functions=functions, waiting=waiting))
    return awaited


def _figures(queue: str, stored: SummaryRecord, current: SummaryRecord, runners: Runners) -> dict[str, FunctionInfo]:
    """Return the figures of each function of a queue.

    Deployed functions have figures before their first job, so that a metric's first increase is seen.
    """
    at_home = set()  # the functions whose own queue this is
    for runner in runners.values():
        for name, (home, _) in runner.functions.items():
            if home == queue:
                at_home.add(name)
    infos = {}
    for function in sorted({*at_home, *stored.figures, *current.functions}):
        figures = stored.figures.get(function, _NO_FIGURES)
        infos[function] = FunctionInfo(
            ended={state: figures.ended.get(state, 0) for state in STATES if state in ENDED},
            retried=figures.retried,
            run_counts=list(figures.run_counts),
            run_seconds=figures.run_sum / SECOND,
            wait_counts=list(figures.wait_counts),
            wait_seconds=figures.wait_sum / SECOND,
            oldest_due_at=seconds(current.figures.get(function, _NO_FIGURES).oldest_due),
        )
    return infos


def _gives_way(keys: QueueKeys) -> Steps[bool]:
    """Return whether ended jobs of this queue were recently deleted early, because the store was nearly full."""
    value = yield from read(keys.gave_way)
    if value is None:
        return False
    record = records.GAVE_WAY.try_read(value)
    return record is not None and abs(time.time_ns() - record.at) < GAVE_WAY_RECENTLY


def _count_records(keys: QueueKeys) -> Steps[SummaryRecord | None]:
    """Summarize a queue from its records. Return None if it has too many."""
    jobs = yield from listing(keys.jobs, limit=EXACT_MAX + 1)
    if len(jobs) > EXACT_MAX:
        return None
    backlog = Backlog()
    for key, value in jobs.items():
        record = records.JOB.try_read(value)
        if record is not None:
            backlog.put(key[len(keys.jobs) :], value, record)
    if any(entry.record.wait is not None for entry in backlog.jobs.values()):
        for key in (yield from listing(keys.signals, limit=EXACT_MAX)):
            ref, _, name = key[len(keys.signals) :].partition("/")
            backlog.set_signal(ref, name, exists=True)
    backlog.advance(time.time_ns())
    oldest: dict[str, int] = {}
    for entry in backlog.jobs.values():
        record = entry.record
        if record.state == "waiting" and not entry.delayed:
            oldest[record.function] = min(oldest.get(record.function, NEVER), _due_since(record))
    figures = {function: replace(_NO_FIGURES, oldest_due=since) for function, since in oldest.items()}
    return replace(backlog.summary(), oldest_due=min(oldest.values(), default=0), figures=figures)


def _due_since(record: JobRecord) -> int:
    """Return when a job that is not delayed became due. The time of a signal is not stored, so it counts as now."""
    now = time.time_ns()
    is_signalled = record.wait is not None and record.wait.pending and not 0 < record.due <= now
    if is_signalled:
        return now
    return max(record.queued, record.due, record.started + record.duration)


def _runner_infos(runners: Runners, directory: str) -> list[RunnerInfo]:
    infos = []
    active = {runner_id for ids in records.claimants(runners).values() for runner_id in ids}
    for runner_id, record in runners.items():
        state: Literal["active", "standby", "draining"]
        if record.draining:
            state = "draining"
        elif runner_id in active:
            state = "active"
        else:
            state = "standby"
        infos.append(
            RunnerInfo(
                id=runner_id,
                pid=record.pid,
                host=record.host,
                modules=list(record.modules),
                functions=sorted(record.functions or record.adopts),
                started_at=record.started / SECOND,
                state=state,
                local=not record.site or (bool(directory) and record.site == site_of(directory)),
            )
        )
    return infos


def _schedules(keys: QueueKeys, deployed: set[str]) -> Steps[list[ScheduleInfo]]:
    """Return the schedules of the deployed functions, and all that were made at run time."""
    found: list[tuple[ScheduleInfo, str]] = []  # each with the id of its latest job
    if deployed:
        for key, value in (yield from listing(keys.schedules)).items():
            function = key[len(keys.schedules) :]
            record = records.SCHEDULE.try_read(value)
            if record is not None and function in deployed:
                found.append((_schedule_info(function, record.text, record.timezone, record.next), record.job))
    for key, value in (yield from listing(keys.stored_schedules)).items():
        stored = records.STORED_SCHEDULE.try_read(value)
        if stored is not None:
            text = Schedule(stored.cron, stored.timezone, stored.every).text
            info = _schedule_info(stored.function, text, stored.timezone, stored.next)
            found.append((replace(info, name=key[len(keys.stored_schedules) :]), stored.job))
    infos = []
    overdue_before = (time.time_ns() - OVERDUE) / SECOND
    for info, job_id in found:
        is_overdue = info.function in deployed and info.next_at is not None and info.next_at < overdue_before
        if is_overdue and job_id and (yield from _is_unfinished(keys, job_id)):
            infos.append(replace(info, held_by=job_id))
        else:
            infos.append(info)
    return infos


def _undeployed_declared_schedules(keys: QueueKeys, runners: Runners) -> Steps[list[ScheduleInfo]]:
    """Return the schedules that functions have declared, if no job runner has their module any more.

    If a job runner has the module without the function, the code has dropped the schedule on purpose.
    """
    modules = {function.partition(":")[0] for function in _deployed(runners)}
    for runner in runners.values():
        if not runner.draining:
            modules.update(runner.modules)
    infos = []
    for key, value in (yield from listing(keys.schedules)).items():
        function = key[len(keys.schedules) :]
        record = records.SCHEDULE.try_read(value)
        if record is not None and function.partition(":")[0] not in modules:
            infos.append(_schedule_info(function, record.text, record.timezone, record.next))
    return infos


def _schedule_info(function: str, text: str, timezone: str, next_time: int) -> ScheduleInfo:
    next_at = None if next_time == NEVER else seconds(next_time)
    return ScheduleInfo(function=function, schedule=text, timezone=timezone, next_at=next_at)


def _is_unfinished(keys: QueueKeys, job_id: str) -> Steps[bool]:
    value = yield from read(keys.jobs + job_id)
    if value is None:
        return False
    record = records.JOB.try_read(value)
    return record is not None and (not record.ended or bool(record.runner))


def _problems(
    queue: str, unserved: int, undeployed: Mapping[str, int], deployed: set[str], awaited: Sequence[AwaitedModule]
) -> list[str]:
    """Return sentences about the jobs that no job runner can run. `unserved` counts them if none is deployed."""

    def wait(count: int) -> str:
        return f"{plural(count, 'job')} {'waits' if count == 1 else 'wait'} in queue {queue!r}"

    problems = []
    missing = dict(undeployed)
    for module in awaited:
        problems.append(f"{wait(module.waiting)} for the module {module.module}, which {MODULE_STATES[module.state]}")
        unserved -= module.waiting
        for function in module.functions:
            missing.pop(function, None)
    if deployed:
        problems += [f"{wait(count)} for {function}, which is not deployed" for function, count in missing.items()]
    elif unserved > 0:
        problems.append(f"{wait(unserved)}, which has no job runner")
    return problems
