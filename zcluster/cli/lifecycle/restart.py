"""The `restart` command, which restarts nodes one at a time."""

import click

from zcluster.base.text.escaping import escape
from zcluster.cli.main import verb
from zcluster.cli.shared.app import App, pass_app
from zcluster.cli.shared.arguments import DURATION, nodes_argument
from zcluster.cli.shared.environments import warn_of_temporary_environment
from zcluster.cli.shared.settings import warn_of_unused


@verb("restart")
@nodes_argument
@click.option(
    "-t",
    "--timeout",
    type=DURATION,
    metavar="TIME",
    help="Time for each node's clean stop before SIGKILL (default 10s, but no limit for a task that must not run "
    "twice).",
)
@pass_app
def restart(app: App, nodes: tuple[str, ...], timeout: float | None) -> None:
    """Restart nodes one at a time, all by default (a rolling restart). The cluster stays available.

    You can also name a worker, router, gateway, or jobs for the deployed modules. Each must work again before the next
    is restarted; if it cannot, the command fails with the cause.

    A worker first finishes a running task that must not run twice, such as a call of an Executor or a Pool.

    The command waits up to 30 s for each node to replay its log and sort its keys, unless a quorum is missing or a
    network fault is set. If that takes longer, it warns and goes on.
    """
    from zcluster.admin.unrepeatable import interruption_warnings, upgrade_warnings

    cluster = app.running_cluster()
    cluster.control.refuse_old_release()
    warn_of_unused(app)
    for warning in upgrade_warnings(cluster):
        app.say(escape(f"warning: {warning}"))

    def show(name: str, seconds: float | None) -> None:
        if seconds is None:
            for warning in interruption_warnings(cluster, name, of_tasks=timeout is not None):
                app.say(escape(f"warning: {warning}"))
            app.transient(f"   restarting {name} …")
        else:
            app.step(f"{name} restarted", "", seconds)

    def show_wait(work: str) -> None:
        app.say(escape(f"waiting, because {work}. To end it instead, press Ctrl-C and pass --timeout"))

    names = cluster.restart(",".join(nodes) or "all", timeout=timeout, progress=show, on_wait=show_wait)
    warn_of_temporary_environment(app, cluster.directory)
    app.emit({"cluster": cluster.name, "restarted": names})
