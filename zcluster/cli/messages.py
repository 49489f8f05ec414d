"""The `messages` command, which records and draws what the nodes send each other."""

from __future__ import annotations

import os
from pathlib import Path

import click

from zcluster.cli.main import verb
from zcluster.cli.run import choose_cluster
from zcluster.cli.shared.app import INTERRUPTED, App, pass_app, pause
from zcluster.cli.shared.arguments import DURATION, NEW_FILE, STREAM, take_output, write_text
from zcluster.cli.shared.child_program import Program
from zcluster.cli.shared.signals import on_termination
from zcluster.errors import InvalidInput


@verb("messages", context_settings={"allow_interspersed_args": False})
@click.argument("command", nargs=-1, type=click.UNPROCESSED, metavar="[-- COMMAND...]")
@click.option("--for", "seconds", type=DURATION, help="Record for this long, in place of a command.")
@click.option("--svg", type=NEW_FILE, callback=take_output, metavar="FILE", help="Also draw the diagram to FILE.")
@click.option("--heartbeats", is_flag=True, help="Show each heartbeat, instead of folding them.")
@pass_app
@click.pass_context
def messages(
    ctx: click.Context, app: App, command: tuple[str, ...], seconds: float | None, svg: Path | None, heartbeats: bool
) -> None:
    """Record the cluster's messages while COMMAND runs, and print them as a sequence diagram.

    The recording goes on until an election that COMMAND caused has ended. It holds no keys or values. The exit code is
    that of COMMAND, whose output goes to standard error with --json. After Ctrl-C, the part so far is drawn.

    \b
      zcluster messages -- zcluster put greeting hello
      zcluster messages --svg failover.svg -- zcluster kill leader
      zcluster messages --for 2s --heartbeats
    """
    if bool(command) == (seconds is not None):
        raise click.UsageError("give either a command after --, or a time such as --for 2s")
    cluster = app.running_cluster()
    environment = dict(os.environ)
    choose_cluster(environment, app, cluster)
    seen = None
    try:
        with on_termination(), cluster.messages(heartbeats=heartbeats, settle=bool(command)) as seen:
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
    app.emit({"cluster": cluster.name, "exit_code": app.outcome, **seen.to_json()})
    ctx.exit(app.outcome)


def _run(app: App, command: tuple[str, ...], environment: dict[str, str]) -> int:
    app.clear_transient()  # the terminal is the command's now
    try:
        with on_termination():  # which takes the signals back from the program at its end
            return Program(command, environment, output=2 if app.json or app.output_taken else None).wait()
    except OSError as error:
        raise InvalidInput(f"cannot run {command[0]!r}: {error.strerror}") from None
