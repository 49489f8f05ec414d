"""The `partition` command, which cuts the network between nodes, and the options of all network faults."""

from typing import Any

import click

from zcluster.base.text.formatting import seconds_text
from zcluster.cli.main import verb
from zcluster.cli.shared.app import App, pass_app
from zcluster.cli.shared.arguments import DURATION, complete_selector

for_option = click.option(
    "--for",
    "seconds",
    type=DURATION,
    metavar="TIME",
    help="End the fault automatically after this time, even if this command has exited.",
)
persist_option = click.option(
    "--persist/--no-persist",
    default=True,
    help="The fault holds through restarts. With --no-persist, it ends for a node that exits.",
)


@verb("partition", short_help="Cut the network between nodes.")
@click.argument("sides", nargs=-1, metavar="[SIDE]...", shell_complete=complete_selector)
@click.option("--isolate", metavar="SELECTOR", help="Cut each of these nodes off from all others.", multiple=True)
@click.option("--bridge", metavar="SELECTOR", help="Nodes that stay connected to every side.", multiple=True)
@click.option(
    "--direction",
    type=click.Choice(["in", "out", "both"]),
    default="both",
    help="Cut only the messages that the first side (or the isolated node) receives (in) or sends (out).",
)
@for_option
@persist_option
@pass_app
def partition(
    app: App,
    sides: tuple[str, ...],
    isolate: tuple[str, ...],
    bridge: tuple[str, ...],
    direction: Any,
    seconds: float | None,
    persist: bool,
) -> None:
    """Cut the network between replicas. Sides replace all earlier cuts, while --isolate adds to them.

    SIDE is a comma-separated list of nodes (n1,n2), or leader, followers, random. The nodes that you do not name form
    one more side. Only traffic between replicas is cut, including checkpoint transfers. Clients, workers and the router
    still reach every node.

    Each cut keeps its own time, and holds through restarts. A node that `scale` adds joins the largest side.

    \b
      zcluster partition n1,n2 n3             two sides
      zcluster partition --isolate leader     the leader alone
      zcluster partition n1 --direction out   n1 receives messages, but cannot send any
      zcluster partition n1,n2 n4,n5 --bridge n3
    """
    if bool(sides) == bool(isolate):
        raise click.UsageError("name the sides (n1,n2 n3), or --isolate SELECTOR")
    if isolate and bridge:
        raise click.UsageError("--bridge requires sides; it cannot be used with --isolate")
    cluster = app.running_cluster()
    if isolate:
        done = cluster.isolate(isolate, direction=direction, seconds=seconds, persist=persist)
    else:
        done = cluster.partition(*sides, bridge=bridge, direction=direction, seconds=seconds, persist=persist)
    from zcluster.admin.status.network import Network, explain_network
    from zcluster.base.problems import text

    for problem in explain_network(Network(cuts=[(a, b) for a, b in done["cuts"]]), list(cluster.nodes)):
        app.say(text(problem))
    if done["untold"]:
        app.say(f"could not be reached, so only their peers enforce the cut: {' '.join(done['untold'])}")
    say_end(app, seconds)
    app.emit({"cluster": cluster.name, **done})


def say_end(app: App, seconds: float | None) -> None:
    """Tell the user when a network fault ends by itself, or else how to end it."""
    app.say(f"it heals automatically in {seconds_text(seconds)}" if seconds else f"end it: {app.command} heal")
