"""The `jobs` commands: the overview, list, show, enqueue, run-schedule, retry and cancel. See also `jobs_controls`.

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
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import click

from zcluster.cli.deploy import deploy, run
from zcluster.cli.jobs_controls import (
    COMMANDS,
    change_all,
    function_option,
    is_deployed,
    keyword_option,
    moment_text,
    parse_call,
    queue_option,
    relative_text,
)
from zcluster.cli.main import LITERAL, VerbGroup
from zcluster.cli.shared.app import NOT_SWAPPED, TASK_RAISED, VERSION, App, json_line, pass_app
from zcluster.cli.shared.arguments import DURATION, MOMENT
from zcluster.cli.status import job_lines
from zcluster.cli.undeploy import undeploy
from zcluster.status import overview
from zcluster.status.plain import plain
from zcluster.text.escaping import escape
from zcluster.text.formatting import count_text, plain_table, shorten

if TYPE_CHECKING:
    from zcluster.api import Client
    from zcluster.jobs.client import Job
    from zcluster.jobs.info import JobInfo, QueueInfo
    from zcluster.jobs.records import State
    from zcluster.status.replies import JobRunner


NOTE_CHARACTERS_MAX: Final = 100
VALUE_CHARACTERS_MAX: Final = 2_000
SCHEDULES_SHOWN_MAX: Final = 50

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
    from zcluster.base.problems import text
    from zcluster.errors import NoQuorum, Timeout
    from zcluster.status.judge import BUSY_ADVICE, may_have_quorum

    cluster = app.running_cluster()
    status = cluster.describe()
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
    app.show("\n\n".join("\n".join(lines) for lines in sections if lines) or nothing)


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


for command in (deploy, undeploy, run, *COMMANDS):
    jobs.add_command(command)


# -- looking at jobs --------------------------------------------------------------------------------------------------
def _job_fields(info: JobInfo) -> dict[str, Any]:
    """Return a job for --json, where `error` is reserved for the failure of the command itself."""
    return {"last_error" if name == "error" else name: value for name, value in plain(info).items()}


@jobs.command("list")
@click.argument("state", type=click.Choice(overview.JOB_STATES), required=False, metavar="[STATE]")
@queue_option
@function_option
@click.option("--newest", is_flag=True, help="List the newest jobs first.")
@click.option("--limit", type=click.IntRange(1), default=100, metavar="N", help="List at most N jobs (default 100).")
@pass_app
def list_jobs(app: App, state: State | None, queue: str | None, function: str | None, newest: bool, limit: int) -> None:
    """List jobs, oldest first. STATE is waiting, running, done, failed or cancelled (default: any)."""
    with app.connect("the jobs") as client:
        infos = client.jobs.describe(state, queue=queue, function=function, limit=limit + 1, newest=newest)
    more = len(infos) > limit
    infos = infos[:limit]
    app.emit({"count": len(infos), "more": more, "jobs": [_job_fields(info) for info in infos]})
    rows = [
        [
            *(info.id, info.queue, info.function, info.state, str(info.attempt), relative_text(info.enqueued_at)),
            shorten(info.waiting_for or info.error or "", NOTE_CHARACTERS_MAX),
        ]
        for info in infos
    ]
    if rows:
        app.show("\n".join(plain_table(["ID", "QUEUE", "FUNCTION", "STATE", "ATTEMPT", "ENQUEUED", "NOTE"], rows)))
    else:
        app.say(f"no {state} jobs" if state else "no jobs")
    if more:
        app.say(f"more jobs follow; raise --limit {limit}")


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
    app.emit(_job_fields(info))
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
        "error": info.error,
    }
    for label, value in fields.items():
        if value:
            app.show(f"{label:<10} {escape(shorten(str(value), VALUE_CHARACTERS_MAX))}")
    attempts = [
        [str(attempt.attempt), moment_text(attempt.ended_at), shorten(attempt.error, NOTE_CHARACTERS_MAX)]
        for attempt in info.attempts
    ]
    if attempts:
        app.show("\n".join(["", *plain_table(["ATTEMPT", "ENDED", "ERROR"], attempts)]))
    if info.traceback:
        app.show(f"\n{info.traceback.rstrip()}")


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
            app.tell(
                escape(
                    f"warning: nothing was enqueued, because a cancelled or failed job has the id {job.id}. "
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
    if not is_deployed(client, job.queue, function):
        app.say(escape(f"The job waits, because no job runner has {function}; see: {app.command} jobs"))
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
        reason = f"failed: {info.error}"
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
@click.option("--all", "every", is_flag=True, help="Retry all failed jobs.")
@queue_option
@pass_app
@click.pass_context
def retry(ctx: click.Context, app: App, ids: tuple[str, ...], every: bool, queue: str | None) -> None:
    """Run failed or cancelled jobs again. Exits 6 if a job is in another state.

    A workflow does not repeat its stored steps, and retries the children that have made it fail.
    """
    if every == bool(ids):
        raise click.UsageError("give the ids of jobs, or --all")
    with app.connect() as client:
        if every:
            infos = client.jobs.describe("failed", queue=queue)
        else:
            infos = [client.jobs.get(job_id, queue=queue).info() for job_id in ids]
        chosen = (client.jobs.get(info.id, queue=info.queue) for info in _children_first(infos))
        ctx.exit(_change_each(app, chosen, lambda job: job.retry(), "retried"))


def _children_first(infos: Sequence[JobInfo]) -> list[JobInfo]:
    """Put children before their parents, so that a workflow does not wake to their old failures.

    The jobs of one generation keep their order, which matters to those with the same key.
    """
    parents = {info.id: info.parent for info in infos}

    def count_ancestors(info: JobInfo) -> int:
        ancestors = set()
        parent = info.parent
        while parent is not None and parent in parents and parent not in ancestors:  # ids can be used again
            ancestors.add(parent)
            parent = parents[parent]
        return len(ancestors)

    return sorted(infos, key=count_ancestors, reverse=True)


@jobs.command("cancel", context_settings=LITERAL)
@click.argument("ids", nargs=-1, metavar="[ID]...")
@click.option("--all", "every", is_flag=True, help="Cancel all waiting jobs, or those that the next options select.")
@click.option("--state", type=click.Choice(["waiting", "running", "failed"]), help="With --all (default: waiting).")
@function_option
@click.option("--older-than", type=DURATION, metavar="TIME", help="Only jobs that are at least this old.")
@queue_option
@click.option("--running", is_flag=True, help="Also interrupt jobs that are running.")
@pass_app
@click.pass_context
def cancel(
    ctx: click.Context, app: App, /, ids: tuple[str, ...], every: bool, state: State | None, running: bool, **scope: Any
) -> None:
    """Cancel waiting jobs, or discard failed ones. Exits 6 if a job is in another state."""
    if every == bool(ids):
        raise click.UsageError("give the ids of jobs, or --all")
    if ids and (state or scope["function"] is not None or scope["older_than"] is not None):
        raise click.UsageError("--state, --function and --older-than require --all")
    with app.connect() as client:
        if every:
            states = " and ".join(dict.fromkeys([state or "waiting", *["running"] * running]))
            cancel_all = partial(client.jobs.cancel_all, state or "waiting", running=running)
            app.emit({"count": change_all(app, "cancelled", states, scope, cancel_all)})
            return
        chosen = [client.jobs.get(job_id, queue=scope["queue"]) for job_id in ids]
        ctx.exit(_change_each(app, chosen, lambda job: job.cancel(running=running), "cancelled"))


def _change_each(app: App, chosen: Iterable[Job[Any]], change: Callable[[Job[Any]], bool], done: str) -> int:
    """Retry or cancel jobs, and report each. `done` is the word for success. Return the exit code."""
    changed = []
    unchanged = {}
    for job in chosen:
        if change(job):
            changed.append(job.id)
            app.show(escape(f"{done.capitalize()} {job.id}"))
            continue
        state = job.info().state
        unchanged[job.id] = state
        if not app.json:
            hint = "; to interrupt it, add --running" if (done, state) == ("cancelled", "running") else ""
            app.error(escape(f"job {job.id} was not {done}: its state is {state}{hint}"))
    if not changed and not unchanged:
        app.say("no failed jobs")
    app.emit({done: changed, "unchanged": unchanged})
    if unchanged:
        return NOT_SWAPPED
    return 0
