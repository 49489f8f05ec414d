"""The `resume` command, which continues paused processes."""

import click

from zcluster.cli.main import verb
from zcluster.cli.shared.app import App, pass_app
from zcluster.cli.shared.arguments import complete_selector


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
