"""The `stop` command, which stops single nodes cleanly."""

from typing import Final

import click

from zcluster.base.text.escaping import escape
from zcluster.cli.main import verb
from zcluster.cli.shared.app import App, pass_app
from zcluster.cli.shared.arguments import DURATION, nodes_argument

KEEP_STOPPED: Final = {
    "jobs": "jobs undeploy",
    "gateway": "config set gateway 0",
    "archiver": "config set archive ''",
    "router": "down",
}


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
    """Stop nodes cleanly, all by default; they stay down until `start`. Other processes start again at once."""
    from zcluster.admin.unrepeatable import interruption_warnings

    selector = ",".join(nodes) or "all"
    cluster = app.running_cluster(f"{selector} to stop")

    def warn(name: str) -> None:
        for warning in interruption_warnings(cluster, name):
            app.say(escape(f"warning: {warning}"))

    names = cluster.stop(selector, timeout=timeout, on_stop=warn)
    down = [name for name in names if name in cluster.nodes]
    if down:
        again = "start" if len(down) == len(cluster.nodes) else f"start {' '.join(down)}"
        app.say(f"stopped {' '.join(down)}; start again: {app.command} {again}")
    for name in names:
        owner = name.partition(".")[0]
        if owner in down:
            continue
        message = f"{name} was stopped, but only nodes stay down: the supervisor starts it again at once"
        remedy = f"stop {owner}" if owner in cluster.nodes else KEEP_STOPPED[owner]
        app.say(f"{message}. To keep it stopped: {app.command} {remedy}")
    app.emit({"cluster": cluster.name, "stopped": names})
