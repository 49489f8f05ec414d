"""The `metrics` command.

# HELP zcluster_leader_changes_total Number of times the node became the leader
# TYPE zcluster_leader_changes_total counter
zcluster_leader_changes_total{cluster="default",node="n1"} 2.0
"""

import click

from zcluster.cli.main import verb
from zcluster.cli.shared.app import App, pass_app


@verb("metrics")
@click.option(
    "--scrape-config", is_flag=True, help="Print a Prometheus job that scrapes the metrics from the dashboard."
)
@click.option(
    "--port",
    type=click.IntRange(1, 65535),
    metavar="N",
    help="With --scrape-config: the dashboard's port (default 9464).",
)
@pass_app
def metrics(app: App, scrape_config: bool, port: int | None) -> None:
    """Print the cluster's metrics in Prometheus format: operations, latencies, leaders, tasks, sizes, CPU.

    To let Prometheus scrape them, run `zcluster dashboard --port 9464 --no-open`, which serves /metrics. Requests need
    a token that is stored in a file; --scrape-config prints a matching job for scrape_configs.
    """
    from zcluster.metrics import serve

    if port is not None and not scrape_config:
        raise click.UsageError("--port requires --scrape-config")
    cluster = app.cluster()
    if scrape_config:
        job = serve.scrape_configuration(cluster.name, cluster.directory, port or serve.PORT)
        app.emit({"cluster": cluster.name, "scrape_config": job})
        app.show(job)
        return
    app.notice("   waiting for the nodes to answer …")
    if app.json:
        samples = serve.samples(cluster)
        app.emit({"cluster": cluster.name, "metrics": samples})
        return
    app.show(serve.expose(cluster)[0].decode().rstrip("\n"))
