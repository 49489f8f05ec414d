"""The `transfer` command, which hands the leadership to another node."""

import time

import click

from zcluster.cli.main import verb
from zcluster.cli.shared.app import App, pass_app
from zcluster.cli.shared.arguments import DURATION, complete_selector


@verb("transfer")
@click.argument("node", metavar="NODE", shell_complete=complete_selector)
@click.option(
    "-t", "--timeout", type=DURATION, default=10.0, metavar="TIME", help="Exit 7 after this time (default 10s)."
)
@pass_app
def transfer(app: App, node: str, timeout: float) -> None:
    """Transfer the leadership to NODE (n2, followers, random), and wait until it is the leader.

    No write is lost, and the cluster does not wait for an election timeout. To prefer a node permanently, run:
    zcluster config set preferred_leader NODE
    """
    cluster = app.running_cluster(f"{node} to become the leader")
    began = time.monotonic()
    leader = cluster.transfer(node, timeout)
    seconds = time.monotonic() - began
    app.emit({"cluster": cluster.name, "leader": leader.name, "seconds": round(seconds, 3)})
    app.step(f"{leader.name} is the {cluster.spec.leader_word}", "", seconds)
    preferred = cluster.spec.settings.preferred_leader
    if preferred not in ("", leader.name):
        app.say(f"{preferred} takes over again when it can: it is the preferred leader")
