"""The `pause` command, which freezes processes with SIGSTOP."""

from zcluster.cli.faults.kill import selector_argument
from zcluster.cli.main import verb
from zcluster.cli.shared.app import App, pass_app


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
