"""The `jobs` commands: the overview, and those for single jobs. See also `jobs_controls` and `trend`.

QUEUE    WAITING  RUNNING  DONE   FAILED  CANCELLED  RUNNERS
default  12       3        1,204  1       0          1

MODULE     STATE    PID    DEPLOYED  RESTARTS  DIRECTORY
shop.jobs  running  41207  2h ago    0         /srv/shop
"""

from __future__ import annotations

import json
import shlex
import time
import warnings
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import click

from zcluster.admin.status import overview
from zcluster.admin.status.plain import plain
from zcluster.base.text.escaping import escape
from zcluster.base.text.formatting import count_text, plain_table, plural, shorten
from zcluster.cli.main import LITERAL, VerbGroup
from zcluster.cli.observe.status import job_lines
from zcluster.cli.shared.app import NOT_SWAPPED, TASK_RAISED, VERSION, App, json_line, pass_app
from zcluster.cli.shared.arguments import DURATION, MOMENT, time_text
from zcluster.cli.work.deploy import deploy, run
from zcluster.cli.work.jobs_controls import (
    COMMANDS,
    change_all,
    function_option,
    keyword_option,
    moment_text,
    parse_call,
    queue_option,
    relative_text,
    why_unserved,
)
from zcluster.cli.work.trend import queue_trends
from zcluster.cli.work.undeploy import undeploy
from zcluster.errors import NoQuorum, NotRunning, Timeout, UnknownJob
from zcluster.tasks.failures import headline

if TYPE_CHECKING:
    from zcluster.admin.status.replies import JobRunner
    from zcluster.api import Client
    from zcluster.jobs.client.blocking import Job
    from zcluster.jobs.model.info import JobInfo, QueueInfo, StepInfo
    from zcluster.jobs.model.records import State


NOTE_CHARACTERS_MAX: Final = 100
VALUE_CHARACTERS_MAX: Final = 2_000
SCHEDULES_SHOWN_MAX: Final = 50

argument_option = click.option(
    "--argument", metavar="TEXT", help="Only jobs with TEXT in an argument, or with exactly this NAME=VALUE."
)
error_option = click.option("--error", metavar="TEXT", help="Only jobs with TEXT in their latest error.")
wait_option = click.option("--wait", is_flag=True, help="Wait for the job and print its result; exit 10 if it fails.")
timeout_option = click.option(
    "--timeout", type=DURATION, metavar="TIME", help="With --wait: exit 7 after this time. The job stays."
)


@click.group("jobs", cls=VerbGroup, invoke_without_command=True)
@pass_app
@click.pass_context
def jobs(ctx: click.Context, app: App) -> None:
    """Show the queues of durable jobs, the deployed modules and the next scheduled runs."""
    if ctx.invoked_subcommand is not None:
        return
    if app.has_address:
        _show_queues(app)
        return
    from zcluster.admin.status.judge import BUSY_ADVICE, may_have_quorum
    from zcluster.base.problems import text

    cluster = app.running_cluster()
    status = cluster.describe()
    if status.shared_data is not None and status.shared_data.kv_error:
        raise NotRunning(f"the jobs cannot be read: {status.shared_data.kv_error}")
    if status.job_queues is None and status.quorum:  # an election is under way, or a node is starting
        cluster.wait_leader()
        status = cluster.describe()
    if status.job_queues is None and may_have_quorum(status):
        raise Timeout(f"the jobs could not be read in time, although enough nodes are running. {BUSY_ADVICE}")
    if status.job_queues is None:
        judged = status.summary
        raise NoQuorum(f"the jobs cannot be read: {text(judged, app.command) or 'no answer'}").because(judged)
    fields = ("cluster", "job_runners", "problems", "problem_details", "fix", "fix_details")
    app.emit(plain({"queues": status.job_queues} | {field: getattr(status, field) for field in fields}))
    advice = [f"Fix: {text(fix, app.command)}" for fix in status.summary.fixes]
    sections = [
        _queue_table(status.job_queues),
        _runner_table(status.job_runners),
        _schedule_table(status.job_queues),
        [escape(line) for line in job_lines(status) + advice],
    ]
    nothing = f"No jobs. Mark functions with @zcluster.job, then: {app.command} deploy MODULE"
    app.explain("\n\n".join("\n".join(lines) for lines in sections if lines) or nothing)


def _show_queues(app: App) -> None:
    """Show what the store alone knows. Deployed modules belong to a host."""
    with app.connect("the jobs") as client:
        queues = client.jobs.queues()
    problems = [problem for queue in queues for problem in queue.problems]
    app.emit(plain({"cluster": app.shown_name, "queues": queues, "problems": problems}))
    sections = [_queue_table(queues), _schedule_table(queues), [escape(f"Jobs: {problem}") for problem in problems]]
    app.explain("\n\n".join("\n".join(lines) for lines in sections if lines) or "No jobs")


def _queue_table(queues: Sequence[QueueInfo]) -> list[str]:
    rows = [
        [
            queue.name,
            *(count_text(queue.counts[state]) for state in overview.JOB_STATES),
            str(len(queue.runners)),
        ]
        for queue in queues
    ]
    header = ["QUEUE", *(state.upper() for state in overview.JOB_STATES), "RUNNERS"]
    estimated = [queue.name for queue in queues if not queue.exact and not queue.runners]
    notes = [escape(f"The counts of {name} are estimates until a job runner serves it") for name in estimated]
    return plain_table(header, rows) + notes if rows else []


def _runner_table(runners: Sequence[JobRunner]) -> list[str]:
    rows = [
        [
            runner.module or "-",
            "paused" if runner.paused else runner.state,
            str(runner.pid or "-"),
            relative_text(runner.deployed_ms / 1000) if runner.deployed_ms else "-",
            str(runner.restarts),
            runner.directory or "-",
        ]
        for runner in runners
    ]
    return plain_table(["MODULE", "STATE", "PID", "DEPLOYED", "RESTARTS", "DIRECTORY"], rows) if rows else []


def _schedule_table(queues: Sequence[QueueInfo]) -> list[str]:
    rows = [
        [
            *(schedule.function, schedule.schedule, schedule.timezone or "-"),
            *(moment_text(schedule.next_at), schedule.name or "-"),
        ]
        for queue in queues
        for schedule in queue.schedules
    ]
    header = ["FUNCTION", "SCHEDULE", "TIME ZONE", "NEXT RUN", "NAME"]
    more = [f"{len(rows) - SCHEDULES_SHOWN_MAX:,} more; see `jobs schedules`"] * (len(rows) > SCHEDULES_SHOWN_MAX)
    rows.sort(key=lambda row: row[-1] != "-")  # those that functions declare come first
    return plain_table(header, rows[:SCHEDULES_SHOWN_MAX]) + more if rows else []


for command in (deploy, undeploy, run, queue_trends, *COMMANDS):
    jobs.add_command(command)


# -- looking at jobs --------------------------------------------------------------------------------------------------
def _job_fields(info: JobInfo) -> dict[str, Any]:
    """Return a job for --json, where `error` is reserved for the failure of the command itself."""
    return {"last_error" if name == "error" else name: value for name, value in plain(info).items()}


@jobs.command("list")
@click.argument("state", type=click.Choice(overview.JOB_STATES), required=False, metavar="[STATE]")
@queue_option
@function_option
@argument_option
@error_option
@click.option("--newest", is_flag=True, help="List the newest jobs first.")
@click.option("--limit", type=click.IntRange(1), default=100, metavar="N", help="List at most N jobs (default 100).")
@click.option("--after", metavar="CURSOR", help="List the next page. The previous one has printed its CURSOR.")
@pass_app
def list_jobs(app: App, /, state: State | None, newest: bool, limit: int, after: str | None, **conditions: Any) -> None:
    """List or search jobs, oldest first. STATE is waiting, running, done, failed or cancelled (default: any).

    \b
    zcluster jobs list failed --argument customer=42 --error timeout
    """
    with app.connect("the jobs") as client:
        app.notice("Reading the jobs …")
        page = client.jobs.search(state, order="newest" if newest else "oldest", limit=limit, after=after, **conditions)
    app.clear_transient()
    infos = page.jobs
    extent = {"count": len(infos), "more": page.next is not None, "total": page.total, "next": page.next}
    app.emit(extent | {"jobs": [_job_fields(info) for info in infos]})
    rows = [
        [
            *(info.id, info.queue, info.function, info.state, str(info.attempt), relative_text(info.enqueued_at)),
            shorten(info.waiting_for or headline(info.error), NOTE_CHARACTERS_MAX),
        ]
        for info in infos
    ]
    if rows:
        app.show("\n".join(plain_table(["ID", "QUEUE", "FUNCTION", "STATE", "ATTEMPT", "ENQUEUED", "NOTE"], rows)))
    else:
        app.say(_no_jobs_text(state, conditions))
    if page.next is not None:
        advice = f"raise --limit {limit}, or add: --after {shlex.quote(page.next)}"
        app.say(escape(f"more jobs follow, of {page.total:,} in all; {advice}"))


def _no_jobs_text(state: str | None, conditions: dict[str, Any]) -> str:
    text = f"no {state} jobs" if state else "no jobs"
    if conditions["argument"]:
        return f"{text} match; hidden arguments are not searched"
    return f"{text} match" if conditions["error"] else text


@jobs.command("show", context_settings=LITERAL)
@click.argument("job_id", metavar="ID")
@queue_option
@click.option("--reveal", is_flag=True, help="Also show arguments that the job's function hides.")
@click.option("--follow", "-f", is_flag=True, help="First print each change of state or progress, until the job ends.")
@pass_app
def show(app: App, job_id: str, queue: str | None, reveal: bool, follow: bool) -> None:
    """Show one job: its state, arguments, steps, progress and earlier attempts, and its result or traceback."""
    with app.connect() as client:
        job = client.jobs.get(job_id, queue=queue)
        if follow:
            for update in job.updates():
                if not update.ended_at:
                    _show_update(app, update)
        info = job.info(reveal=reveal)
        steps = []
        with suppress(UnknownJob):  # with keep=0, it is deleted as soon as it has ended
            steps = job.steps(reveal=reveal)
    app.emit(_job_fields(info) | {"step_details": plain(steps)})
    fields = {
        "id": info.id,
        "function": info.function,
        "queue": info.queue,
        "state": f"{info.state}: {info.waiting_for}" if info.waiting_for else info.state,
        "enqueued": moment_text(info.enqueued_at),
        "due": info.due_at and moment_text(info.due_at),
        "started": info.started_at and moment_text(info.started_at),
        "ended": info.ended_at and moment_text(info.ended_at),
        **overview.job_values(info),
        "error": headline(info.error),
    }
    for label, value in fields.items():
        if value:
            app.show(f"{label:<10} {escape(shorten(str(value), VALUE_CHARACTERS_MAX))}")
    if steps:
        app.show("\n".join(["", *_step_table(steps)]))
    attempts = [
        [str(attempt.attempt), moment_text(attempt.ended_at), shorten(headline(attempt.error), NOTE_CHARACTERS_MAX)]
        for attempt in info.attempts
    ]
    if attempts:
        app.show("\n".join(["", *plain_table(["ATTEMPT", "ENDED", "ERROR"], attempts)]))
    if info.traceback:
        app.show(f"\n{info.traceback.rstrip()}")


def _step_table(steps: Sequence[StepInfo]) -> list[str]:
    rows = []
    for step in steps:
        kind = f"child {step.child}" if step.child else step.kind
        ended = time_text(step.ended_at) if step.ended_at else "-"
        outcome = shorten(overview.step_outcome_text(step), NOTE_CHARACTERS_MAX)
        rows.append([step.name, kind, step.state, ended, overview.step_duration_text(step), outcome])
    return plain_table(["STEP", "KIND", "STATE", "ENDED", "TOOK", "OUTCOME"], rows)


@jobs.command("output", context_settings=LITERAL)
@click.argument("job_id", metavar="ID")
@queue_option
@click.option("--limit", type=click.IntRange(1), default=1000, metavar="N", help="The last N lines (default 1000).")
@pass_app
def output(app: App, job_id: str, queue: str | None, limit: int) -> None:
    """Show what a job has printed and logged on this host, with the time and attempt of each line."""
    with app.connect() as client:
        found = client.jobs.get(job_id, queue=queue).output(limit + 1)
        lines = found[-limit:]
        note = overview.output_note(client, len(lines), is_cut=len(found) > limit)
    app.emit({"lines": plain(lines), "note": note})
    for line in lines:
        app.show(escape(f"{time_text(line.at)} #{line.attempt} | {line.text}", keep="\t"))
    if note:
        app.say(note)


def _show_update(app: App, info: JobInfo) -> None:
    """Print one change of a job's state or progress, for `show --follow`."""
    if app.json:
        click.echo(json_line({"version": VERSION, **_job_fields(info)}))
    note = info.waiting_for or ("" if info.progress is None else repr(info.progress))
    app.show(escape(shorten(f"{time.strftime('%X')}  {info.state:<8} {note}".rstrip(), VALUE_CHARACTERS_MAX)))


# -- changing jobs ----------------------------------------------------------------------------------------------------
@jobs.command("enqueue", context_settings=LITERAL)
@click.argument("function", metavar="MODULE:FUNCTION")
@click.argument("arguments", nargs=-1, metavar="[ARGUMENT]...")
@keyword_option
@click.option("--id", metavar="ID", help="The job's id. While a job with this id is kept, no second one is made.")
@click.option("--unique", metavar="TEXT", help="While a job with this text waits or runs, no second one is made.")
@click.option(
    "--expires", type=DURATION, metavar="TIME", help="Cancel the job if it has not begun this long after it is due."
)
@click.option("--queue", metavar="NAME", help="The queue (default: that of the deployed function, else `default`).")
@click.option("--delay", type=DURATION, metavar="TIME", help="Start no earlier than this long from now.")
@click.option("--at", type=MOMENT, metavar="DATE", help="Start no earlier than this, such as 2030-01-31T09:00.")
@click.option("--priority", type=int, metavar="N", help="Higher priorities run first.")
@click.option("--key", metavar="KEY", help="Jobs with the same key run one at a time, in order.")
@wait_option
@timeout_option
@pass_app
@click.pass_context
def enqueue(
    ctx: click.Context,
    app: App,
    /,
    function: str,
    arguments: tuple[str, ...],
    keywords: tuple[str, ...],
    wait: bool,
    timeout: float | None,
    **options: Any,
) -> None:
    """Store a job and print its id. The function is not imported here.

    Each ARGUMENT and VALUE is parsed as JSON if possible. It stays a string otherwise, and if the parameter's
    annotation takes only the string, as `str` does.

    \b
    zcluster jobs enqueue shop.jobs:send ada '{"items": 3}' --delay 10m
    """
    from zcluster.jobs import IdTaken

    if timeout is not None and not wait:
        raise click.UsageError("--timeout requires --wait")
    args, kwargs = parse_call(arguments, keywords)
    chosen = {name: value for name, value in options.items() if value is not None}
    with app.connect() as client:
        with warnings.catch_warnings(record=True, action="always", category=IdTaken) as caught:
            job = client.jobs.options(**chosen).enqueue(function, *args, **kwargs)
        if any(warning.category is IdTaken for warning in caught):
            app.warn(
                escape(
                    f"nothing was enqueued, because a cancelled or failed job has the id {job.id}. "
                    f"Use --unique for --id, or run that job again: {app.command} jobs retry {shlex.quote(job.id)}"
                )
            )
        ctx.exit(_show_enqueued(app, client, job, function, wait, timeout))


@jobs.command("run-schedule", context_settings=LITERAL)
@click.argument("name")
@wait_option
@timeout_option
@pass_app
@click.pass_context
def run_schedule(ctx: click.Context, app: App, name: str, wait: bool, timeout: float | None) -> None:
    """Enqueue a job of a schedule now, and print its id. The schedule keeps its times.

    NAME is that of a stored schedule, or MODULE:FUNCTION for a function that declares one. Exits 9 if there is none.
    """
    if timeout is not None and not wait:
        raise click.UsageError("--timeout requires --wait")
    with app.connect() as client:
        functions = {info.name: info.function for info in client.jobs.schedules()}
        job = client.jobs.run_schedule(name)
        ctx.exit(_show_enqueued(app, client, job, functions.get(name, name), wait, timeout))


def _show_enqueued(app: App, client: Client, job: Job[Any], function: str, wait: bool, timeout: float | None) -> int:
    """Print the id of a new job, or wait for its outcome and print that. Return the exit code."""
    if not wait:
        app.emit({"id": job.id, "queue": job.queue, "function": function})
        app.show(escape(job.id))
    if reason := why_unserved(app, client, job.queue, function):
        app.say(escape(f"The job waits, because {reason}"))
    elif any(info.paused for info in client.jobs.queues() if info.name == job.queue):
        app.say(f"The job waits, because its queue is paused; to go on: {app.command} jobs resume {job.queue}")
    if not wait:
        return 0
    app.say(escape(f"Waiting for job {job.id}"))
    return _show_outcome(app, job.wait(timeout))


def _show_outcome(app: App, info: JobInfo) -> int:
    """Print the result of a job that has ended, or its error. Return the exit code."""
    fields = _job_fields(info)
    if info.state == "done":
        app.emit(fields)
        result = fields["result"]
        if not app.json:
            app.show_value(f"{result if isinstance(result, str) else json.dumps(result)}\n".encode())
        return 0
    if info.state == "failed":
        kind = "JobFailed"
        reason = f"failed: {headline(info.error)}"
    else:
        kind = "JobCancelled"
        reason = "was cancelled"
    message = f"job {info.id} {reason}; see: {app.command} jobs show {shlex.quote(info.id)}"
    app.emit(fields | {"error": {"type": kind, "message": message}})
    if not app.json:
        app.error(message)
    return TASK_RAISED


@jobs.command("retry", context_settings=LITERAL)
@click.argument("ids", nargs=-1, metavar="[ID]...")
@click.option("--now", is_flag=True, help="End the back-off of a waiting job. With --all, take only such jobs.")
@click.option("--all", "every", is_flag=True, help="Retry all failed jobs, or those that the next options select.")
@function_option
@argument_option
@error_option
@queue_option
@pass_app
@click.pass_context
def retry(
    ctx: click.Context, app: App, /, ids: tuple[str, ...], now: bool, every: bool, queue: str | None, **conditions: Any
) -> None:
    """Run failed or cancelled jobs again. Exits 6 if a job is in another state.

    A workflow does not repeat its stored steps, and retries the children that have made it fail.
    """
    from zcluster.jobs.calls.bulk import children_first

    if every == bool(ids):
        raise click.UsageError("give the ids of jobs, or --all")
    if ids and any(text is not None for text in conditions.values()):
        raise click.UsageError("--function, --argument and --error require --all")
    with app.connect() as client:
        if every:
            _retry_all(app, client, now, conditions | {"queue": queue})
            return
        infos = [client.jobs.get(job_id, queue=queue).info() for job_id in ids]
        infos = children_first(infos, lambda info: info.parent)
        chosen = (client.jobs.get(info.id, queue=info.queue) for info in infos)
        ctx.exit(_change_each(app, chosen, lambda job: job.retry(now=now), "retried"))


def _retry_all(app: App, client: Client, now: bool, conditions: dict[str, Any]) -> None:
    def show_progress(count: int) -> None:
        app.transient(f"   {plural(count, 'job')} retried …")

    retried = client.jobs.retry_all("waiting" if now else "failed", progress=show_progress, **conditions)
    app.clear_transient()
    for job in retried:
        app.show(escape(f"Retried {job.id}"))
    if not retried:
        app.say("no such job waits for a retry" if now else _no_jobs_text("failed", conditions))
    app.emit({"retried": [job.id for job in retried], "unchanged": {}})


@jobs.command("cancel", context_settings=LITERAL)
@click.argument("ids", nargs=-1, metavar="[ID]...")
@click.option("--all", "every", is_flag=True, help="Cancel all waiting jobs, or those that the next options select.")
@click.option("--state", type=click.Choice(["waiting", "running", "failed"]), help="With --all (default: waiting).")
@function_option
@click.option("--older-than", type=DURATION, metavar="TIME", help="Only jobs that are at least this old.")
@queue_option
@click.option("--running", is_flag=True, help="Also interrupt jobs that are running.")
@click.option("--no-undo", is_flag=True, help="Do not run the remaining compensations of these workflows.")
@pass_app
@click.pass_context
def cancel(
    ctx: click.Context,
    app: App,
    /,
    ids: tuple[str, ...],
    every: bool,
    state: State | None,
    running: bool,
    no_undo: bool,
    **scope: Any,
) -> None:
    """Cancel waiting jobs, or discard failed ones. Exits 6 if a job is in another state."""
    if every == bool(ids):
        raise click.UsageError("give the ids of jobs, or --all")
    if ids and (state or scope["function"] is not None or scope["older_than"] is not None):
        raise click.UsageError("--state, --function and --older-than require --all")
    if every and no_undo:
        raise click.UsageError("--no-undo requires the ids of jobs")
    with app.connect() as client:
        if every:
            states = " and ".join(dict.fromkeys([state or "waiting", *["running"] * running]))
            cancel_all = partial(client.jobs.cancel_all, state or "waiting", running=running)
            app.emit({"count": change_all(app, "cancelled", states, scope, cancel_all)})
            return
        chosen = [client.jobs.get(job_id, queue=scope["queue"]) for job_id in ids]
        ctx.exit(_change_each(app, chosen, lambda job: job.cancel(running=running, undo=not no_undo), "cancelled"))


def _undoing_note(job: Job[Any]) -> str:
    """Say what remains to be done for a job that has just been cancelled."""
    with suppress(UnknownJob):  # with keep=0, it is deleted at once
        undoing = job.info().undoing
        if undoing == "cancelled":
            return "; it ends when its compensations have run, unless you add --no-undo"
        if undoing == "failed":
            return "; it ends as failed, without its remaining compensations"
    return ""


def _change_each(app: App, chosen: Iterable[Job[Any]], change: Callable[[Job[Any]], bool], done: str) -> int:
    """Retry or cancel jobs, and report each. `done` is the word for success. Return the exit code."""
    changed = []
    unchanged = {}
    for job in chosen:
        if change(job):
            changed.append(job.id)
            app.explain(escape(f"{done.capitalize()} {job.id}{_undoing_note(job) if done == 'cancelled' else ''}"))
            continue
        info = job.info()
        state = info.state
        unchanged[job.id] = state
        if not app.json:
            hint = "; to interrupt it, add --running" if (done, state) == ("cancelled", "running") else ""
            if done == "retried" and info.awaits_retry:
                hint = "; to end its back-off, add --now"
            if done == "cancelled" and info.undoing:
                hint = ", for the compensations of its failure; to give them up, add --no-undo"
            app.error(escape(f"job {job.id} was not {done}: its state is {state}{hint}"))
    app.emit({done: changed, "unchanged": unchanged})
    if unchanged:
        return NOT_SWAPPED
    return 0
