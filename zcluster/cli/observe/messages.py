"""The `messages` command, which records and draws what the nodes send each other."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import click

from zcluster.cli.main import verb
from zcluster.cli.shared.app import INTERRUPTED, App, pass_app, pause
from zcluster.cli.shared.arguments import DURATION, NEW_FILE, STREAM, take_output, write_text
from zcluster.cli.shared.child_program import Program, choose_cluster
from zcluster.cli.shared.signals import on_termination
from zcluster.errors import InvalidInput


@verb("messages", context_settings={"allow_interspersed_args": False})
@click.argument("command", nargs=-1, type=click.UNPROCESSED, metavar="[-- COMMAND...]")
@click.option("--for", "seconds", type=DURATION, help="Record for this long, in place of a command.")
@click.option("--svg", type=NEW_FILE, callback=take_output, metavar="FILE", help="Also draw the diagram to FILE.")
@click.option("--heartbeats", is_flag=True, help="Show each heartbeat, instead of folding them.")
@click.option("--tasks", is_flag=True, help="Record the router and the workers, instead of the nodes.")
@pass_app
@click.pass_context
def messages(
    ctx: click.Context,
    app: App,
    command: tuple[str, ...],
    seconds: float | None,
    svg: Path | None,
    heartbeats: bool,
    tasks: bool,
) -> None:
    """Record the cluster's messages while COMMAND runs, and print them as a sequence diagram.

    The recording goes on until an election that COMMAND caused has ended. It holds no keys, values, arguments or
    results. The exit code is that of COMMAND, whose output goes to standard error with --json. After Ctrl-C, the part
    so far is drawn.

    \b
      zcluster messages -- zcluster put greeting hello
      zcluster messages --svg failover.svg -- zcluster kill leader
      zcluster messages --for 2s --heartbeats
      zcluster messages --tasks -- python work.py
    """
    from zcluster.admin.messages.tasks import router_status

    if bool(command) == (seconds is not None):
        raise click.UsageError("give either a command after --, or a time such as --for 2s")
    if tasks and heartbeats:
        raise click.UsageError("a recording of tasks has no heartbeats; use either --tasks or --heartbeats")
    cluster = app.running_cluster()
    before = {} if tasks else router_status(cluster)
    environment = dict(os.environ)
    choose_cluster(environment, app, cluster)
    seen = None
    try:
        with on_termination(), cluster.messages(heartbeats=heartbeats, settle=bool(command), tasks=tasks) as seen:
            if seconds is None:
                app.outcome = _run(app, command, environment)
            app.notice("   recording …")
            if seconds is not None:
                pause(seconds)
    except KeyboardInterrupt:
        if seen is None:
            raise
        app.outcome = INTERRUPTED
    try:
        app.show(f"\n{seen}" if command else str(seen))
    finally:  # also after `| head`
        if svg is not None:
            write_text(svg, seen.svg())
    if svg not in (None, STREAM):
        app.say(f"wrote the diagram to {svg}")
    if before and _have_tasks_run(before, router_status(cluster)):
        app.say("Tasks ran meanwhile. To see them in place of the nodes, add --tasks")
    app.emit({"cluster": cluster.name, "exit_code": app.outcome, **seen.to_json()})
    ctx.exit(app.outcome)


def _have_tasks_run(before: dict[str, Any], after: dict[str, Any]) -> bool:
    """Compare two statuses of the router. A new router counts from 0."""
    earlier = before["done_total"] if before["pid"] == after.get("pid") else 0
    return bool(after) and (after["done_total"] > earlier or after["running"] > 0)


def _run(app: App, command: tuple[str, ...], environment: dict[str, str]) -> int:
    app.clear_transient()  # the terminal is the command's now
    try:
        with on_termination():  # which takes the signals back from the program at its end
            return Program(command, environment, output=2 if app.json or app.output_taken else None).wait()
    except OSError as error:
        raise InvalidInput(f"cannot run {command[0]!r}: {error.strerror}") from None
