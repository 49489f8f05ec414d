"""The `restore` command, which creates a new cluster from a backup, or copies one to etcd and NATS."""

from __future__ import annotations

import shlex
import time
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from zcluster.cli.backup import backup_source, file_argument, manifest_fields, manifest_text, show_copying
from zcluster.cli.main import verb
from zcluster.cli.shared.app import App, pass_app
from zcluster.cli.shared.arguments import DURATION, quota_option
from zcluster.text.escaping import escape
from zcluster.text.formatting import plural

if TYPE_CHECKING:
    from zcluster.storage.backup_file import Manifest

PROGRESS_LINE_S: Final = 5.0
"""Without a terminal, a restore to etcd and NATS prints a line of progress this often."""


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
@click.option("--streams", metavar="ADDRESS", help="With -c etcd://…: the NATS that gets the streams.")
@click.option(
    "--wait",
    "wait_s",
    type=DURATION,
    default=30.0,
    metavar="TIME",
    help="How long to wait for the cluster to be ready, or for each answer of etcd and NATS (default 30s).",
)
@pass_app
def restore(app: App, /, file: str, streams: str | None, wait_s: float, **flags: Any) -> None:
    """Create a new cluster (-c NAME) from the backup in FILE (`-`: standard input), and wait until it is ready.

    Settings default to those of the original cluster. An existing cluster of that name is never changed (exit 6). A
    damaged file (exit 8) or a backup from a newer zcluster (exit 6) is refused, and nothing is created.

    Keys keep their revisions, ttls and leases. Client sessions and the watch history are dropped, and the store's
    revision jumps above any revision that the original cluster can have issued.

    Deployed modules are not started. The command prints the `deploy` commands that start them.

    With -c etcd://… and --streams nats://…, copy the backup into those servers instead, verify it, and name what
    changes. They must hold no other data (exit 6). After an interruption, run the same command again.
    """
    from zcluster.adapters import is_address
    from zcluster.admin import redeploy, restore
    from zcluster.cli.shared.settings import warn_of_unused
    from zcluster.cli.shared.startup import StepReporter, show_ending

    source = backup_source(file)
    given = {name: value for name, value in flags.items() if value is not None}
    if is_address(app.name):
        if given:
            raise click.UsageError(f"--{min(given).replace('_', '-')} is for a new cluster, not for an address")
        _restore_to_servers(app, file, streams, wait_s)
        return
    if streams is not None:
        raise click.UsageError("--streams needs the address of etcd: -c etcd://… restore FILE --streams nats://…")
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


def _restore_to_servers(app: App, file: str, streams: str | None, timeout: float) -> None:
    from zcluster import moving
    from zcluster.text.addresses import hide_secrets

    began = logged_at = time.monotonic()

    def progress(work: str, done: int, total: int) -> None:
        nonlocal logged_at
        line = f"   {work}: {done:,} of {total:,} …"
        app.transient(line)
        if not app.animates() and time.monotonic() - logged_at >= PROGRESS_LINE_S:
            logged_at = time.monotonic()
            app.say(line)

    app.transient(f"   checking {file} …")
    try:
        restored = moving.restore(backup_source(file), app.name, streams=streams, timeout=timeout, progress=progress)
    except KeyboardInterrupt:
        app.say("interrupted; run the same command again to go on")
        raise
    seconds = round(time.monotonic() - began, 3)
    fields = restored._asdict()
    app.emit({"restored": manifest_fields(file, fields.pop("manifest")), **fields, "seconds": seconds})
    copied = plural(restored.keys, "key")
    up = ["up", "--kv", hide_secrets(app.name)]
    if streams is not None:
        copied += f", and {plural(restored.records, 'record')} in {plural(restored.streams, 'stream')}"
        up += ["--streams", hide_secrets(streams)]
    app.show(f"Restored and verified {copied} ({seconds:.1f}s). What changes:")
    for change in restored.changes:
        app.show(f"  * {change}")
    app.say(f"Keep the original cluster stopped. On each host:\n  {app.program} {shlex.join(up)}")
    app.say(f"  {app.program} deploy MODULE")


def show_inactive_deployments(app: App, directory: Path) -> None:
    """Print the `deploy` commands that a restored or recovered cluster needs, and any of their missing paths."""
    from zcluster.admin import redeploy

    for line in redeploy.advice(directory, app.command):
        app.show(escape(line))
