"""The `down` command, which stops a whole cluster and can remove its data."""

from typing import Any

import click

from zcluster.cli.main import verb
from zcluster.cli.shared.app import App, pass_app
from zcluster.cli.shared.archiving import plan_stop
from zcluster.cli.shared.arguments import DURATION


@verb("down")
@click.option("--purge", is_flag=True, help="Also remove the cluster's data.")
@click.option("--accept-loss", is_flag=True, help="Succeed, and purge, even if the archive lacks some of the data.")
@click.option("--all", "every", is_flag=True, help="Stop all clusters; with --purge, also remove the stopped ones.")
@click.option(
    "-t",
    "--timeout",
    type=DURATION,
    default=10.0,
    metavar="TIME",
    help="Time for a clean stop before SIGKILL (default 10s).",
)
@pass_app
@click.pass_context
def down(ctx: click.Context, app: App, purge: bool, accept_loss: bool, every: bool, timeout: float) -> None:
    """Stop a cluster and keep its data. It is not an error if the cluster is not running.

    An archiver gets the same time again for the last writes. If it fails, the exit code is 4. --purge then removes
    nothing, and neither does it if the archive of a stopped cluster is incomplete, damaged or absent.
    """
    from zcluster.admin import lifecycle
    from zcluster.config import find_directory
    from zcluster.errors import Error, InvalidInput

    if every and app.cluster_given is not None:
        raise InvalidInput("--all and -c contradict each other")
    names = [app.name]
    if every:
        names = [c["cluster"] for c in lifecycle.clusters() if purge or c["running"]]
    doomed = [name for name in names if purge and find_directory(name).exists()]
    if doomed:
        data = "all data on this host" if any(map(_shares_data, doomed)) else "all data"
        app.confirm(f"Remove {', '.join(doomed)} and {data}?")
    done: list[dict[str, Any]] = []
    failed: Error | None = None
    for name in names:
        existed = find_directory(name).exists()
        shared = purge and _shares_data(name)
        app.transient(plan_stop(app, name, timeout, purge=purge))
        try:
            ran = lifecycle.down(name, timeout, purge=purge, accept_loss=accept_loss)
        except Error as error:
            if not every:
                raise
            app.clear_transient()
            app.error(f"{name}: {error}")  # and on to the others
            failed = failed or error
            done.append({"cluster": name, "error": {"type": type(error).__name__, "message": str(error)}})
            continue
        app.clear_transient()
        done.append({"cluster": name, "was_running": ran, "purged": purge and existed})
        removed = purge or not find_directory(name).exists()  # a private cluster removes its files when it stops
        app.say(f'Cluster "{name}" {_result_text(ran=ran, existed=existed, removed=removed, shared=shared)}')
    if every and not names:
        app.say("There is no cluster" if purge else "No cluster is running")
    app.emit({"clusters": done} if every else done[0])
    if failed is not None:
        ctx.exit(failed.exit_code)


def _shares_data(name: str) -> bool:
    from zcluster.config import find_directory, load_spec
    from zcluster.errors import Error

    try:
        return load_spec(find_directory(name)).shares_data
    except Error, OSError:  # a damaged cluster can still be purged
        return False


def _result_text(*, ran: bool, existed: bool, removed: bool, shared: bool) -> str:
    """Say what `down` has done to a cluster and its data."""
    if ran:
        text = "stopped"
    elif existed:
        text = "was not running"
    else:
        text = "does not exist"
    if removed and shared:
        return f"{text}; its files on this host were removed, and the shared data is kept"
    if removed and existed:
        return f"{text}; its data was removed"
    if ran:
        return f"{text}; its data is kept"
    return text
