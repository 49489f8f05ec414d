"""The `flaky` command, which drops or duplicates a node's messages."""

import click

from zcluster.cli.faults.partition import for_option, persist_option, say_end
from zcluster.cli.main import verb
from zcluster.cli.shared.app import App, pass_app
from zcluster.cli.shared.arguments import SHARE, complete_selector


@verb("flaky")
@click.argument("selector", shell_complete=complete_selector)
@click.argument("loss", type=SHARE, default=None, metavar="[LOSS]")
@click.option(
    "--duplicate", type=SHARE, metavar="SHARE", help="Fraction of messages to deliver twice; the copy arrives late."
)
@for_option
@persist_option
@pass_app
def flaky(
    app: App, selector: str, loss: float | None, duplicate: float | None, seconds: float | None, persist: bool
) -> None:
    """Drop the fraction LOSS (such as 5%) of the messages between these nodes and their peers; 0 ends the fault.

    Only messages between replicas are dropped. Checkpoint transfers are not affected: they use a stream, on which the
    operating system would resend lost data.
    """
    if loss is None and duplicate is None:
        raise click.UsageError("give LOSS (such as 5%; 0 ends the fault) or --duplicate SHARE")
    loss, duplicate = loss or 0.0, duplicate or 0.0
    cluster = app.running_cluster()
    done = cluster.flaky(selector, loss, duplicate=duplicate, seconds=seconds, persist=persist)
    parts = [f"{100 * share:g}% {what}" for share, what in ((loss, "lost"), (duplicate, "twice")) if share]
    names = " ".join(done["nodes"])
    app.say(f"flaky, {', '.join(parts)}: {names}" if parts else f"no longer flaky: {names}")
    if parts:
        say_end(app, seconds)
    app.emit({"cluster": cluster.name, **done})
