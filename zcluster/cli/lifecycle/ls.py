"""The `ls` command, which lists all clusters."""

from zcluster.base.text.formatting import plain_table, size_text
from zcluster.cli.main import verb
from zcluster.cli.shared.app import App, pass_app


@verb("ls")
@pass_app
def list_clusters(app: App) -> None:
    """List all clusters, running and stopped."""
    from zcluster.admin import lifecycle
    from zcluster.config import home

    found = lifecycle.clusters()
    app.emit({"clusters": found})
    if not found:
        app.say(f"There is no cluster in {home()}; start one: {app.program} up")
        return
    rows = [
        [
            each["cluster"],
            each["state"],
            f"{each['nodes_up']}/{each['nodes'] or '?'}",
            str(each["workers"]),
            each["engine"] or "?",
            each["durability"] or "?",
            size_text(each["disk_bytes"]),
            each["directory"],
        ]
        for each in found
    ]
    header = ("CLUSTER", "STATE", "NODES", "WORKERS", "ENGINE", "DURABILITY", "DISK", "DIRECTORY")
    app.show("\n".join(plain_table(header, rows)))
    for each in found:
        if each["problem"]:
            app.say(f"{each['cluster']}: {each['problem']}")
