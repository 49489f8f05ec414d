"""The `undeploy` command, which stops deployed modules. It is also `jobs undeploy`."""

import click

from zcluster.base.text.escaping import escape
from zcluster.cli.main import verb
from zcluster.cli.shared.app import App, pass_app


@verb("undeploy")
@click.argument("modules", nargs=-1, metavar="[MODULE]...")
@pass_app
def undeploy(app: App, modules: tuple[str, ...]) -> None:
    """Stop the jobs, services and consumers of these modules (default: all), even in a stopped cluster.

    The work in hand finishes. Waiting jobs and records stay until their module is deployed again.
    """
    from zcluster.admin.deploying.deploy import undeploy as undeploy_modules

    cluster = app.cluster()
    app.notice("   waiting for the job runners to hand over …")
    undeployed = undeploy_modules(cluster, modules)
    app.emit({"cluster": cluster.name, "undeployed": undeployed})
    app.say(escape(f"Undeployed {', '.join(undeployed)}") if undeployed else "Nothing was deployed")
