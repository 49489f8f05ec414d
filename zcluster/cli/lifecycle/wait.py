"""The `wait` command, which waits for a leader, a node, or a healthy or settled cluster."""

import time

import click

from zcluster.cli.main import verb
from zcluster.cli.shared.app import App, pass_app
from zcluster.cli.shared.arguments import DURATION, complete_selector


@verb("wait")
@click.option(
    "--for",
    "condition",
    default="healthy",
    metavar="WHAT",
    help="leader (or proposer), healthy (default), settled, or the name of a node that must respond.",
    shell_complete=lambda c, p, i: [n for n in ("healthy", "settled", *complete_selector(c, p, i)) if n.startswith(i)],
)
@click.option(
    "-t", "--timeout", type=DURATION, default=30.0, metavar="TIME", help="Exit 7 after this time (default 30s)."
)
@pass_app
def wait(app: App, condition: str, timeout: float) -> None:
    """Wait until there is a leader, the cluster is healthy, or a node responds.

    After `zcluster stage hold-elections`, --for settled waits until nothing more changes without another step.
    """
    cluster = app.running_cluster({"healthy": "everything", "settled": "the nodes to settle"}.get(condition, condition))
    began = time.monotonic()
    cluster.wait(condition, timeout)
    seconds = time.monotonic() - began
    app.step(f"{condition}", "", seconds)
    app.emit({"cluster": cluster.name, "for": condition, "seconds": round(seconds, 3)})
