"""The `jobs` commands that act on queues and schedules: pause, resume, purge, schedule, unschedule and schedules."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

import click

from zcluster.admin.status import overview
from zcluster.admin.status.plain import plain
from zcluster.base.text.escaping import escape
from zcluster.base.text.formatting import age_text, plain_table, plural, shorten
from zcluster.cli.main import LITERAL, verb
from zcluster.cli.shared.app import NOT_FOUND, App, pass_app
from zcluster.cli.shared.arguments import DURATION, time_text

if TYPE_CHECKING:
    from zcluster.api import Client
    from zcluster.jobs.model.records import State

queue_option = click.option("--queue", metavar="NAME", help="Look only in this queue.")
function_option = click.option("--function", metavar="NAME", help="Only the jobs of this function, such as shop:send.")
keyword_option = click.option(
    "--keyword", "keywords", multiple=True, metavar="NAME=VALUE", help="A keyword argument. Repeatable."
)


# -- shared with the other `jobs` commands ----------------------------------------------------------------------------
def relative_text(epoch_seconds: float) -> str:
    """Format a time relative to now, such as "in 5m" or "2h ago"."""
    ahead_s = epoch_seconds - time.time()
    if ahead_s > 0:
        return f"in {age_text(ahead_s)}"
    return f"{age_text(-ahead_s)} ago"


def moment_text(epoch_seconds: float | None) -> str:
    """Format a time as a date, followed by its distance from now."""
    if epoch_seconds is None:
        return "-"
    return f"{time_text(epoch_seconds)} ({relative_text(epoch_seconds)})"


def parse_call(arguments: Sequence[str], keywords: Sequence[str]) -> tuple[list[Any], dict[str, Any]]:
    """Parse the arguments of a function that is not imported here. `shell_arguments.choose` settles their types."""
    pairs = [text.partition("=") for text in keywords]
    if not all(name.isidentifier() and equals for name, equals, _ in pairs):
        raise click.UsageError("--keyword takes NAME=VALUE")
    return list(map(_parse_one, arguments)), {name: _parse_one(value) for name, _, value in pairs}


def _parse_one(text: str) -> Any:
    """Parse an argument as JSON. A value that is not a string is wrapped together with the text that was typed."""
    from zcluster.cli.work.submit import parse_argument
    from zcluster.jobs.model.shell_arguments import ShellArgument

    value = parse_argument(text)
    if isinstance(value, str):
        return value
    return ShellArgument(value, text)


def why_unserved(app: App, client: Client, queue: str, function: str) -> str:
    """Say why no job runner of the queue takes the function's jobs, or return "" if one does."""
    from zcluster.jobs.calls.overview import start_of
    from zcluster.system import module_starts

    start = start_of(function, module_starts.read(client.systems.directory))
    runners = [runner for info in client.jobs.queues() if info.name == queue for runner in info.runners]
    if any(function in runner.functions and runner.state != "draining" for runner in runners):
        return ""
    if start is not None:
        return start.reason(app.command)
    return f"no job runner has {function}; see: {app.command} jobs"


def change_all(app: App, done: str, state: str, scope: dict[str, Any], change: Callable[..., int]) -> int:
    """Ask for confirmation, then purge or cancel many jobs and show the progress. Return the number of jobs.

    Args:
        done: the word for success, such as "purged".
        scope: the filters `queue`, `function` and `older_than`, which are passed to `change`.
    """
    where = ""
    if scope["queue"]:
        where += f" in queue {scope['queue']}"
    if scope["function"]:
        where += f" of {scope['function']}"
    if scope["older_than"]:
        where += f" that are older than {age_text(scope['older_than'])}"
    app.confirm(f"All {state} jobs{where} will be {done}. Go on?")
    count = change(**scope, progress=lambda count: app.transient(f"   {plural(count, 'job')} {done} …"))
    app.clear_transient()
    if count:
        app.say(escape(f"{done.capitalize()} {plural(count, 'job')}"))
    else:
        app.say(escape(f"no {state} jobs{where}"))
    return count


# -- queues -----------------------------------------------------------------------------------------------------------
@verb("pause")
@click.argument("queue", default="default")
@pass_app
def pause(app: App, queue: str) -> None:
    """Start no further job of QUEUE (default: `default`), also after a restart. Running jobs finish."""
    with app.connect() as client:
        known = [info.name for info in client.jobs.queues()]
        is_changed = client.jobs.pause(queue)
    app.emit({"queue": queue, "paused": True, "changed": is_changed})
    if is_changed:
        app.say(f"Paused {queue}; to go on: {app.command} jobs resume {queue}")
    else:
        app.say(f"{queue} was paused already")
    if queue not in known:
        app.say(f"warning: {queue} has no jobs and no job runner; the queues in use are: {', '.join(known) or 'none'}")


@verb("resume")
@click.argument("queue", default="default")
@pass_app
def resume(app: App, queue: str) -> None:
    """End the pause of QUEUE (default: `default`)."""
    with app.connect() as client:
        is_changed = client.jobs.resume(queue)
        others = [] if is_changed else [info.name for info in client.jobs.queues() if info.paused]
    app.emit({"queue": queue, "paused": False, "changed": is_changed})
    if is_changed:
        app.say(f"Resumed {queue}")
    elif others:
        app.say(f"{queue} was not paused; paused are: {', '.join(others)}")
    else:
        app.say(f"{queue} was not paused")


@verb("purge")
@click.argument("state", type=click.Choice(["done", "failed", "cancelled"]), metavar="STATE")
@queue_option
@function_option
@click.option("--older-than", type=DURATION, metavar="TIME", help="Only jobs that ended at least this long ago.")
@pass_app
def purge(app: App, /, state: State, **scope: Any) -> None:
    """Delete the jobs in STATE, which is done, failed or cancelled, with their results and steps."""
    with app.connect() as client:
        count = change_all(app, "purged", state, scope, lambda **chosen: client.jobs.purge(state, **chosen))
    app.emit({"state": state, "count": count})


# -- stored schedules -------------------------------------------------------------------------------------------------
@verb("schedule", context_settings=LITERAL)
@click.argument("name")
@click.argument("function", metavar="MODULE:FUNCTION")
@click.argument("arguments", nargs=-1, metavar="[ARGUMENT]...")
@keyword_option
@click.option("--cron", metavar="LINE", help='The times of its jobs, such as "30 2 * * *".')
@click.option("--timezone", metavar="ZONE", help="The time zone of --cron, such as Europe/Berlin (default UTC).")
@click.option("--every", type=DURATION, metavar="TIME", help="The interval of its jobs, instead of --cron.")
@click.option("--queue", metavar="NAME", help="The queue (default: that of the deployed function, else `default`).")
@click.option("--priority", type=int, metavar="N", help="Higher priorities run first.")
@pass_app
def schedule(
    app: App,
    /,
    name: str,
    function: str,
    arguments: tuple[str, ...],
    keywords: tuple[str, ...],
    queue: str | None,
    priority: int | None,
    **timing: Any,
) -> None:
    """Store the schedule NAME, or replace it. The arguments are parsed as for `enqueue`.

    \b
    zcluster jobs schedule report-ada shop.jobs:report ada --cron "0 7 * * 1"
    """
    args, kwargs = parse_call(arguments, keywords)
    if (timing["cron"] is None) == (timing["every"] is None):
        raise click.UsageError("give either --cron or --every")
    clashes = sorted(kwargs.keys() & timing.keys())
    if clashes:
        raise click.UsageError(f"a schedule cannot pass the keyword {clashes[0]}; give it as a positional argument")
    with app.connect() as client:
        jobs = client.jobs.options(queue=queue, priority=priority)
        info = jobs.schedule(name, function, *args, **timing, **kwargs)
        app.emit(plain(info))
        app.say(escape(f"Scheduled {name}; its next run is at {moment_text(info.next_at)}"))
        if reason := why_unserved(app, client, info.queue, function):
            app.say(escape(f"It makes no job for now, because {reason}"))


@verb("unschedule", context_settings=LITERAL)
@click.argument("name")
@pass_app
@click.pass_context
def unschedule(ctx: click.Context, app: App, name: str) -> None:
    """Delete the stored schedule NAME. The jobs that it has made stay. Exits 9 if there is none.

    NAME may also be a function with cron= or every= that is no longer deployed.
    """
    with app.connect() as client:
        is_deleted = client.jobs.unschedule(name)
    app.emit({"name": name, "deleted": is_deleted})
    if is_deleted:
        app.say(escape(f"Unscheduled {name}"))
        return
    if not app.json:
        app.error(escape(f"there is no stored schedule {name}; see: {app.command} jobs schedules"))
    ctx.exit(NOT_FOUND)


@verb("schedules")
@queue_option
@pass_app
def schedules(app: App, queue: str | None) -> None:
    """List the stored schedules. `jobs` also shows those that functions declare."""
    with app.connect("the schedules") as client:
        infos = client.jobs.schedules(queue)
    app.emit({"schedules": plain(infos)})
    rows = [
        [
            *(info.name, info.queue, info.function, info.schedule, info.timezone or "-", moment_text(info.next_at)),
            shorten(overview.arguments_text(info), 60),
        ]
        for info in infos
    ]
    if rows:
        header = ["NAME", "QUEUE", "FUNCTION", "SCHEDULE", "TIME ZONE", "NEXT RUN", "ARGUMENTS"]
        app.show("\n".join(plain_table(header, rows)))
    else:
        app.say(f"no stored schedules; for functions with cron= or every=, see: {app.command} jobs")


COMMANDS = (pause, resume, purge, schedule, unschedule, schedules)
