"""The `power-cut` command, which imitates a power failure."""

from zcluster.cli.main import verb
from zcluster.cli.shared.app import App, pass_app


@verb("power-cut")
@pass_app
def power_cut(app: App) -> None:
    """Kill all processes at once, and drop what each node has not synced. `up` starts the cluster again.

    Unless the durability is fsync, this destroys acknowledged writes. So it asks first, and needs --yes where it
    cannot ask.
    """
    from zcluster.admin.power_cut import check_power_cut
    from zcluster.errors import InvalidInput

    cluster = app.cluster()
    check_power_cut(cluster)
    if not (app.yes or app.can_ask):
        raise InvalidInput("a power cut can destroy acknowledged writes; confirm it with --yes")
    app.confirm(f"Cut the power of {cluster.name}, and lose the writes that are not synced?")
    lost = cluster.power_cut()
    sizes = ", ".join(f"{name} {size:,}" for name, size in lost.items())
    app.say(f"the power is cut; unsynced bytes lost: {sizes}")
    app.say(f"start again: {app.command} up")
    app.emit({"cluster": cluster.name, "lost_bytes": lost})
