"""The `stop` command, which stops single nodes cleanly."""

from __future__ import annotations

import click

from zcluster.cli.main import verb
from zcluster.cli.shared.app import App, pass_app
from zcluster.cli.shared.arguments import DURATION, nodes_argument


@verb("stop")
@nodes_argument
@click.option(
    "-t",
    "--timeout",
    type=DURATION,
    default=10.0,
    metavar="TIME",
    help="Time for a clean stop before SIGKILL (default 10s).",
)
@pass_app
def stop(app: App, nodes: tuple[str, ...], timeout: float) -> None:
    """Stop nodes cleanly, all by default; they stay down until `start`."""
    selector = ",".join(nodes) or "all"
    cluster = app.running_cluster(f"{selector} to stop")
    names = cluster.stop(selector, timeout=timeout)
    down = [name for name in names if name in cluster.nodes]  # the others are restarted at once
    message = f"stopped {' '.join(names)}"
    if down:
        message += f"; start again: {app.command} start"
        if len(down) != len(cluster.nodes):
            message += f" {' '.join(down)}"
    app.say(message)
    if any(name.startswith("jobs.") for name in names):
        app.say(f"the supervisor starts job runners again at once; to keep them stopped: {app.command} jobs undeploy")
    app.emit({"cluster": cluster.name, "stopped": names})
