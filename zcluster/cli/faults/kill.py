"""The `kill` command, which sends a signal to processes of the cluster."""

import click

from zcluster.cli.main import verb
from zcluster.cli.shared.app import App, pass_app
from zcluster.cli.shared.arguments import complete_selector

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
