"""The `messages` command, which records and draws what the nodes send each other."""

import os
from pathlib import Path
from typing import Any, Final

import click

from zcluster.cli.main import verb
from zcluster.cli.shared.app import INTERRUPTED, App, pass_app, pause
from zcluster.cli.shared.arguments import DURATION, STREAM, file_option, write_text
from zcluster.cli.shared.child_program import Program, choose_cluster
from zcluster.cli.shared.signals import on_termination
from zcluster.errors import InvalidInput

_RULES: Final = """\
Times count from the first row. A message stands in the row of its sending, or else says that only its receipt was
recorded. Its label also gives a delay of 20 ms or more. A message is lost if its receiver was down, or still lacked
it 100 ms after it was due. A question mark means that its receiver was paused or did not record. Clients share one
column, and their times are those at the node. A network fault stands where all nodes had been told of it, and a
heal or an allow where it began. The heading names faults that began earlier.

Heartbeats also tell followers of commits. They get one row where they fill a pause or confirm a read. Equal
messages between two nodes share the row of the first, which counts them. A batch of entries says how many writes it
carries.

A diagram of more than 100 rows (500 with --heartbeats) is folded. Faults, elections, changes of members,
checkpoints and discarded entries stay, with the rows around them. Each run of routine rows becomes one row that
counts its writes, syncs and messages. A write is drawn whole or folded whole, and so are writes that overlap. If the
rare rows alone are more than 500, their messages are folded first, with a warning. --json keeps every entry.

With --tasks, all times are the router's. Of more than four workers, three have their own columns: those that were
used first, above all if they had faults. Folding keeps faults, failures, loans and all rows of a task that runs
again. The rows are:

\b
Submit       A client sends tasks, which are numbered from 1 in each
             recording. One task of a map may make many calls.
Work         The router has chosen this worker. If that now holds several
             tasks, the row compares it with the others.
Done         A worker reports how its runs have ended.
Result       The router passes results on.
Recall, End  The router asks a worker for tasks that have not started, or to
             stop one. Reply is the worker's answer.
Cancel       A client takes tasks back. So does a task that runs its subtask
             itself, and a client that has a late answer under a loan.
Loan         The client may send further calls of this function straight to
             the worker. Those have no rows, and are counted at the end.
◆            The router queues tasks again, queues the calls that a slow task
             of a map has not begun, or drops tasks.
"""
"""The part of the help that follows the options."""


@verb("messages", epilog=_RULES, context_settings={"allow_interspersed_args": False})
@click.argument("command", nargs=-1, type=click.UNPROCESSED, metavar="[-- COMMAND...]")
@click.option("--for", "seconds", type=DURATION, help="Record for this long, in place of a command.")
@file_option("--svg", writes="svg", text="Also draw the diagram to FILE.")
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

    After COMMAND, the recording goes on until a leader serves and the nodes that it reaches have caught up and synced,
    for at most eight election timeouts. A warning names a node that is slower. With --tasks, it waits up to a second
    for the tasks to end. The recording holds no keys, values, arguments or results. The exit code is that of COMMAND,
    whose output goes to standard error with --json. After Ctrl-C, the part so far is drawn.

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
