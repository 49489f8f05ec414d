"""The `restore` command, which creates a new cluster from a backup."""

from __future__ import annotations

import time
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from zcluster.cli.backup import backup_source, file_argument, manifest_fields, manifest_text, show_copying
from zcluster.cli.main import verb
from zcluster.cli.shared.app import App, pass_app
from zcluster.cli.shared.arguments import DURATION, quota_option
from zcluster.text.escaping import escape

if TYPE_CHECKING:
    from zcluster.storage.backup_file import Manifest


@verb("restore")
@file_argument
@click.option("-n", "--nodes", type=int, metavar="N", help="Number of nodes (default: as in the original cluster).")
@click.option("-w", "--workers", type=int, metavar="N", help="Workers per node.")
@click.option("--engine", metavar="NAME", help="Consensus protocol; may differ from the original cluster's.")
@click.option(
    "--accept-quorum",
    type=int,
    metavar="N",
    help="Paxos only: number of nodes that must accept a write; 0: a majority.",
)
@click.option("--durability", metavar="MODE", help="When writes are synced to disk: fsync, interval:10ms, none.")
@click.option(
    "--balance",
    metavar="POLICY",
    help="How tasks are spread over workers: round_robin, random, least_loaded, power_of_two, module:function.",
)
@click.option("--transport", metavar="KIND", help="Socket type: ipc, tcp.")
@quota_option
@click.option(
    "--wait",
    "wait_s",
    type=DURATION,
    default=30.0,
    metavar="TIME",
    help="How long to wait for the cluster to be ready (default 30s).",
)
@pass_app
def restore(app: App, /, file: str, wait_s: float, **flags: Any) -> None:
    """Create a new cluster (-c NAME) from the backup in FILE (`-`: standard input), and wait until it is ready.

    Settings default to those of the original cluster. An existing cluster of that name is never changed (exit 6). A
    damaged file (exit 8) or a backup from a newer zcluster (exit 6) is refused, and nothing is created.

    Keys keep their revisions, ttls and leases. Client sessions and the watch history are dropped, and the store's
    revision jumps above any revision that the original cluster can have issued.

    Deployed modules are not started. The command prints the `deploy` commands that start them.
    """
    from zcluster.admin import redeploy, restore
    from zcluster.cli.shared.settings import warn_of_unused
    from zcluster.cli.shared.startup import StepReporter, show_ending

    source = backup_source(file)
    given = {name: value for name, value in flags.items() if value is not None}
    began = time.monotonic()
    app.transient(f"   checking {file} …")

    made = False

    def seeded(manifest: Manifest) -> None:
        nonlocal made
        made = True
        app.step("state restored", manifest_text(manifest))
        app.transient(f'   starting cluster "{app.name}" …')

    try:
        cluster, report, manifest = restore.restore(
            source, app.name, given, wait_s, StepReporter(app), seeded, partial(show_copying, app)
        )
    except KeyboardInterrupt:
        app.clear_transient()
        if made:
            app.say(f"interrupted; the new cluster keeps running: {app.command} status, {app.command} down --purge")
        raise
    warn_of_unused(app, overridden=given)
    commands = redeploy.commands(cluster.directory, app.command)
    app.emit({**report, "restored": manifest_fields(file, manifest), "deploy_commands": commands})
    show_ending(app, cluster, report, time.monotonic() - began)
    show_inactive_deployments(app, cluster.directory)
    original_port = manifest.settings.get("gateway")
    if original_port and not cluster.spec.settings.gateway:
        app.say(
            escape(f"The original cluster had an HTTP gateway on port {original_port}. ")
            + f"To start one here: {app.command} up --gateway PORT"
        )
    if manifest.deployments is None:
        app.say(
            "\nThis backup is of an earlier release, and does not record what was deployed. No job, schedule, service "
            f"or consumer runs until you deploy its module again: {app.command} deploy MODULE"
        )


def show_inactive_deployments(app: App, directory: Path) -> None:
    """Print the `deploy` commands that a restored or recovered cluster needs, and any of their missing paths."""
    from zcluster.admin import redeploy

    for line in redeploy.advice(directory, app.command):
        app.show(escape(line))
