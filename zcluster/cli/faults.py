"""Commands that inject faults: kill, pause, resume; partition, slow, flaky, heal. (`chaos` is in `proof`.)"""

from __future__ import annotations

from typing import Any

import click

from zcluster.cli.app import App, pass_app
from zcluster.cli.arguments import DURATION, SHARE, complete_selector
from zcluster.cli.main import verb
from zcluster.text.formatting import seconds_text

selector_argument = click.argument(
    "selectors", nargs=-1, required=True, metavar="SELECTOR...", shell_complete=complete_selector
)


@verb("kill")
@selector_argument
@click.option(
    "--signal", "signal_name", default="KILL", metavar="NAME", help="Signal to send: KILL (default), TERM, HUP, ..."
)
@pass_app
def kill(app: App, selectors: tuple[str, ...], signal_name: str) -> None:
    """Kill nodes, workers, the router or job runners.

    SELECTOR is n1, leader, followers, random, all, a worker (n1.w1), router or jobs; you can give several. With Paxos,
    proposer and acceptors also work. A killed node stays down until `start`. The others are restarted immediately.
    """
    cluster = app.running_cluster()
    names = cluster.kill(",".join(selectors), signal_name)
    nodes = [name for name in names if name in cluster.nodes]
    name = signal_name.upper().removeprefix("SIG")
    app.say(f"{'killed' if name == 'KILL' else f'SIG{name} sent to'} {' '.join(names) or 'nothing'}")
    if nodes and name in ("KILL", "TERM", "INT"):
        app.say(f"start again: {app.command} start {' '.join(nodes)}")
    app.emit({"cluster": cluster.name, "killed": names, "signal": f"SIG{name}"})


@verb("pause")
@selector_argument
@pass_app
def pause(app: App, selectors: tuple[str, ...]) -> None:
    """Freeze nodes with SIGSTOP. Their processes stay alive but do not respond until `resume`."""
    cluster = app.running_cluster()
    names = cluster.pause(",".join(selectors))
    if names:
        app.say(f"paused {' '.join(names)}; to continue: {app.command} resume {' '.join(names)}")
    else:
        app.say(f"paused nothing: {','.join(selectors)} is down; see: {app.command} status")
    app.emit({"cluster": cluster.name, "paused": names})


@verb("resume")
@click.argument("selectors", nargs=-1, metavar="[SELECTOR]...", shell_complete=complete_selector)
@pass_app
def resume(app: App, selectors: tuple[str, ...]) -> None:
    """Resume paused nodes, all by default."""
    cluster = app.running_cluster()
    selector = ",".join(selectors) or "all"
    names = cluster.resume(selector)
    if names:
        app.say(f"running: {' '.join(names)}")
    else:
        app.say(f"nothing to resume: {selector} is down; see: {app.command} status")
    app.emit({"cluster": cluster.name, "resumed": names})


# -- the network among the replicas -----------------------------------------------------------------------------------


for_option = click.option(
    "--for",
    "seconds",
    type=DURATION,
    metavar="TIME",
    help="End the fault automatically after this time, even if this command has exited.",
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
@pass_app
def partition(
    app: App,
    sides: tuple[str, ...],
    isolate: tuple[str, ...],
    bridge: tuple[str, ...],
    direction: Any,
    seconds: float | None,
) -> None:
    r"""Cut the network between replicas. This replaces any earlier partition.

    SIDE is a comma-separated list of nodes (n1,n2), or leader, followers, random. The nodes that you do not name form
    one more side. Only traffic between replicas is cut, including checkpoint transfers. Clients, workers and the router
    still reach every node.

    A restarted node is fully connected again. A paused node can be partitioned too: its peers enforce the cut.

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
        done = cluster.isolate(isolate, direction=direction, seconds=seconds)
    else:
        done = cluster.partition(*sides, bridge=bridge, direction=direction, seconds=seconds)
    from zcluster.base.problems import text
    from zcluster.status.network import Network, explain_network

    for problem in explain_network(Network(cuts=[(a, b) for a, b in done["cuts"]]), list(cluster.nodes)):
        app.say(text(problem))
    if done["down"]:
        app.say(f"down, and fully connected once started: {' '.join(done['down'])}")
    if done["untold"]:
        app.say(f"could not be reached, so only their peers enforce the cut: {' '.join(done['untold'])}")
    _say_end(app, seconds)
    app.emit({"cluster": cluster.name, **done})


@verb("slow")
@click.argument("selector", shell_complete=complete_selector)
@click.argument("delay", type=DURATION, metavar="DELAY")
@for_option
@pass_app
def slow(app: App, selector: str, delay: float, seconds: float | None) -> None:
    """Delay the messages between these nodes and their peers by DELAY (such as 50ms) each way; 0 ends the fault.

    Only traffic between replicas is delayed. Clients notice it through slower responses.
    """
    cluster = app.running_cluster()
    done = cluster.slow(selector, delay * 1000, seconds=seconds)
    names = " ".join(done["nodes"])
    app.say(f"slow by {delay * 1000:g} ms each way: {names}" if delay else f"no longer slow: {names}")
    if delay:
        _say_end(app, seconds)
    app.emit({"cluster": cluster.name, **done})


@verb("flaky")
@click.argument("selector", shell_complete=complete_selector)
@click.argument("loss", type=SHARE, default=None, metavar="[LOSS]")
@click.option(
    "--duplicate", type=SHARE, metavar="SHARE", help="Fraction of messages to deliver twice; the copy arrives late."
)
@for_option
@pass_app
def flaky(app: App, selector: str, loss: float | None, duplicate: float | None, seconds: float | None) -> None:
    """Drop the fraction LOSS (such as 5%) of the messages between these nodes and their peers; 0 ends the fault.

    Only messages between replicas are dropped. Checkpoint transfers are not affected: they use a stream, on which the
    operating system would resend lost data.
    """
    if loss is None and duplicate is None:
        raise click.UsageError("give LOSS (such as 5%; 0 ends the fault) or --duplicate SHARE")
    loss, duplicate = loss or 0.0, duplicate or 0.0
    cluster = app.running_cluster()
    done = cluster.flaky(selector, loss, duplicate=duplicate, seconds=seconds)
    parts = [f"{100 * share:g}% {what}" for share, what in ((loss, "lost"), (duplicate, "twice")) if share]
    names = " ".join(done["nodes"])
    app.say(f"flaky, {', '.join(parts)}: {names}" if parts else f"no longer flaky: {names}")
    if parts:
        _say_end(app, seconds)
    app.emit({"cluster": cluster.name, **done})


@verb("heal")
@pass_app
def heal(app: App) -> None:
    """End all network faults: partition, slow, flaky."""
    cluster = app.running_cluster()
    done = cluster.heal()
    app.say(f"the network is healed: {' '.join(done['healed'])}")
    app.emit({"cluster": cluster.name, **done})


def _say_end(app: App, seconds: float | None) -> None:
    app.say(f"it heals automatically in {seconds_text(seconds)}" if seconds else f"end it: {app.command} heal")
