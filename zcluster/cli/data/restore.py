"""The `restore` command, which creates a new cluster from a backup or an archive, or fills a shared store.

`restore_keys` has the work of --keys, and `restore_shared` the work for an address.
"""

from __future__ import annotations

import shlex
import time
from datetime import datetime, timedelta
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, Final

import click

from zcluster.base.text.escaping import escape, shell_line
from zcluster.cli.data.backup import (
    STDIO,
    backup_source,
    file_argument,
    manifest_text,
    progress_lines,
    show_copying,
)
from zcluster.cli.data.restore_notes import Notes
from zcluster.cli.data.restore_shared import check_move, move
from zcluster.cli.main import verb
from zcluster.cli.shared.app import App, pass_app
from zcluster.cli.shared.arguments import DURATION, parse_moment
from zcluster.cli.shared.settings import setting_option, warn_of_unused
from zcluster.config import BALANCE_CHOICES

if TYPE_CHECKING:
    from zcluster.admin.archive.history import Moment
    from zcluster.admin.cluster import Cluster
    from zcluster.config import Settings
    from zcluster.storage.backup_file import Manifest


_RULES: Final = """\
An archive gives the settings and deployments that its archiver had last seen by that time. The archiver sees a
change a moment later, and none while it is off. If the clock showed the time of --at twice, the later one counts. A
restore fails if retention removes its moment meanwhile. An interrupted restore leaves no half-made cluster.

Settings default to those of the original cluster. An existing cluster of that name is never changed (exit 6). A
damaged file (exit 8) or a backup from a newer zcluster (exit 6) is refused, and nothing is created.

Keys keep their revisions, ttls and leases. Client sessions and the watch history are dropped, and the store's
revision jumps above any revision that the original cluster can have issued. The time since the backup counts for no
ttl and no max_age. A token stays removed if the running original, or the end of the archive, no longer has it.

Deployed modules are not started. The command prints the `deploy` commands that start them.

With --keys, put the keys with that prefix back into the running cluster instead. The command lists them and asks;
a script needs --yes. Newer keys stay, and so does a key that changes after the listing (exit 6). It can be
repeated. `archive --changes PREFIX` finds the moment.

--keys prefers the running cluster's own history in an archive. It skips zcluster's own keys, such as those of jobs
and locks, and keys that had a lease then or have one now. A key with a ttl gets the time that it had left, which
can be 30 seconds too long. The empty prefix, which selects all keys, is accepted only on a terminal. Keys are
written in batches, and a repeated command skips those that are right already.

With -c postgresql://…, or -c etcd://… and --streams nats://…, copy the backup there instead, verify it, and name
what changes. The target must hold no other data (exit 6). After an interruption, run the same command again.
--check changes nothing, and exits as the restore would. PostgreSQL counts max_age by today's date, so records that
are too old by now need --accept-loss.
"""
"""The part of the help that follows the options."""


@verb("restore", epilog=_RULES)
@file_argument
@click.option("--at", metavar="TIME", help="From an archive: the state at this time, such as 2027-01-05T14:03+01:00.")
@click.option("--index", type=click.IntRange(1), metavar="N", help="From an archive: the state after this log entry.")
@click.option("--history", metavar="ID", help="From an archive: the history to restore, if several have the moment.")
@click.option("--keys", "prefix", metavar="PREFIX", help="Put only the keys with this prefix into the running cluster.")
@click.option("--only-missing", is_flag=True, help="With --keys: put back only the keys that do not exist now.")
@click.option("--archive", metavar="PLACE", help="Archive the new cluster in this directory or s3://BUCKET/PREFIX.")
@click.option("--archive-env-file", metavar="FILE", help="Take the AWS_* variables from FILE; a new cluster keeps it.")
@click.option("-n", "--nodes", type=int, metavar="N", help="Number of nodes (default: as in the original cluster).")
@click.option("-w", "--workers", type=int, metavar="N", help="Workers per node.")
@click.option("--engine", metavar="NAME", help="Consensus protocol; may differ from the original cluster's.")
@click.option(
    "--accept-quorum",
    type=int,
    metavar="N",
    help="Paxos only: number of nodes that must accept a write; 0: a majority.",
)
@click.option(
    "--durability", metavar="MODE", help="When writes are synced to disk: fsync, buffered[:10ms], interval:10ms, none."
)
@click.option("--balance", metavar="POLICY", help=f"How the router spreads tasks over workers: {BALANCE_CHOICES}.")
@click.option("--transport", metavar="KIND", help="Socket type: ipc, tcp.")
@setting_option("quota_bytes")
@click.option("--streams", metavar="ADDRESS", help="With -c etcd://…: the NATS that gets the streams.")
@click.option("--check", "only_check", is_flag=True, help="With -c ADDRESS: only say what would change or be refused.")
@click.option("--accept-loss", is_flag=True, help="With -c postgresql://…: give up the records that are past max_age.")
@click.option(
    "--wait",
    "wait_s",
    type=DURATION,
    default=30.0,
    metavar="TIME",
    help="How long to wait for the cluster to be ready, or for each answer with --keys or an address (default 30s).",
)
@pass_app
def restore(
    app: App,
    /,
    file: str,
    at: str | None,
    index: int | None,
    history: str | None,
    prefix: str | None,
    streams: str | None,
    only_check: bool,
    accept_loss: bool,
    only_missing: bool,
    wait_s: float,
    **flags: Any,
) -> None:
    """Create a new cluster (-c NAME) from the backup in FILE (`-`: standard input), and wait until it is ready.

    FILE may also be an archive: a directory or s3://BUCKET/PREFIX. Without --at or --index, its latest state is
    restored, unless that lies after a gap (exit 8). The archive is only read.

    \b
      zcluster -c copy restore monday.zb
      zcluster -c copy restore ARCHIVE --at 2027-01-05T14:03+01:00
      zcluster restore ARCHIVE --keys users/      # into the running cluster
      zcluster -c postgresql://db/shop restore monday.zb
    """
    from zcluster.adapters import is_address

    given = {name: value for name, value in flags.items() if value is not None}
    if only_check and (prefix is not None or not is_address(app.name)):
        raise click.UsageError(
            "--check rehearses a whole restore to an address: -c postgresql://… restore FILE --check. "
            "To check only the file: backup FILE --verify"
        )
    if accept_loss and not is_address(app.name):
        raise click.UsageError("--accept-loss is for a restore to an address. To stop before a gap, give --index")
    if prefix is not None:
        from zcluster.cli.data.restore_keys import restore_keys

        reading = {"archive_env_file": given.pop("archive_env_file")} if "archive_env_file" in given else {}
        if unusable := [*given, *(["streams"] if streams is not None and not app.has_address else [])]:
            raise click.UsageError(f"--{min(unusable).replace('_', '-')} does not go with --keys, which only puts keys")
        source = _source(app, file, {**reading, "prefix": prefix}, at, index, history, only_missing)
        restore_keys(app, file, source, prefix, wait_s, only_missing)
        return
    if only_missing:
        raise click.UsageError("--only-missing needs --keys PREFIX")
    source = _source(app, file, given, at, index, history)
    if is_address(app.name):
        if given:
            raise click.UsageError(f"--{min(given).replace('_', '-')} is for a new cluster, not for an address")
        (check_move if only_check else move)(app, file, streams, wait_s, accept_loss)
        return
    if streams is not None:
        raise click.UsageError("--streams needs the address of etcd: -c etcd://… restore FILE --streams nats://…")
    _restore_whole(app, file, source, given, wait_s)


def _restore_whole(app: App, file: str, source: Path | BinaryIO | Moment, given: dict[str, Any], wait_s: float) -> None:
    from zcluster.admin.archive.history import Moment
    from zcluster.admin.backups import redeploy
    from zcluster.cli.shared.startup import show_ending

    began = time.monotonic()
    app.transient(app.without_secrets(f"   checking {file} …"))
    notes = Notes(app)
    cluster, report, manifest = _restore_cluster(app, source, given, wait_s, notes)
    warn_of_unused(app, overridden=given)
    commands = redeploy.commands(cluster.directory, app.command)
    fields = notes.fields(file, source, manifest)
    if isinstance(source, Moment):
        app.explain(f"Restored the state after entry {manifest.index}, written at {fields['restored']['time']}")
    fields |= {"removed_tokens": notes.removed_tokens, "trim_commands": notes.trim_commands}
    app.emit({**report, **fields, "deploy_commands": commands})
    show_ending(app, cluster, report, time.monotonic() - began)
    show_inactive_deployments(app, cluster.directory)
    _show_left_out(app, manifest, cluster.spec.settings)


def _restore_cluster(
    app: App, source: Path | BinaryIO | Moment, given: dict[str, Any], wait_s: float, notes: Notes
) -> tuple[Cluster, dict[str, Any], Manifest]:
    """Create and start the new cluster, and show each step. After Ctrl-C, say so if the cluster keeps running."""
    from zcluster.admin.archive.history import time_text
    from zcluster.admin.restoring import restore
    from zcluster.cli.shared.startup import StepReporter

    made = False

    def seeded(manifest: Manifest) -> None:
        nonlocal made
        made = True
        app.step("state restored", manifest_text(manifest, time_text(manifest.created_ms)))
        app.transient(f'   starting cluster "{app.name}" …')

    try:
        return restore.restore(
            source,
            app.name,
            given,
            wait_s,
            StepReporter(app),
            seeded,
            partial(show_copying, app),
            progress_lines(app),
            notes.warn,
            notes.take,
        )
    except KeyboardInterrupt:
        app.clear_transient()
        if made:
            app.say(f"interrupted; the new cluster keeps running: {app.command} status, {app.command} down --purge")
        raise


def _source(
    app: App,
    file: str,
    given: dict[str, Any],
    at: str | None,
    index: int | None,
    history: str | None,
    only_missing: bool = False,
) -> Path | BinaryIO | Moment:
    """Return the backup to read, or the moment in an archive."""
    from zcluster.admin.archive.history import Moment
    from zcluster.admin.archive.target import as_archive

    address = None if file == STDIO else as_archive(file)
    if address is None:
        if (at, index, history) != (None, None, None):
            raise click.UsageError(f"--at, --index and --history need an archive, but {file} is no directory or s3://…")
        return backup_source(file)
    if at is not None and index is not None:
        raise click.UsageError("give either --at or --index")
    options = {parameter.name: parameter.opts[-1] for parameter in restore.params}
    words = ["restore", address, *(f"{options[name]}={value}" for name, value in given.items())]
    words += ["--only-missing"] if only_missing else []
    moment = Moment(address, entry=index, history=history, command=f"{app.command} {shell_line(*words)}")
    moment = moment._replace(env_file=given.get("archive_env_file"), cluster=app.name)
    return moment if at is None else moment._replace(at_ms=_parse_time(at, moment))


def _parse_time(text: str, moment: Moment) -> int:
    from zcluster.admin.archive.history import EPOCH

    try:
        local = parse_moment(text)
    except ValueError:
        raise click.UsageError(f"--at needs a time such as 2027-01-05T14:03:00+01:00, not {text!r}") from None
    if datetime.fromisoformat(text.strip()).tzinfo is None:
        corrected = moment.advice("--at", local.isoformat())
        raise click.UsageError(f"--at needs a time zone. For this machine's zone, run:\n  {corrected}")
    return (local - EPOCH) // timedelta(milliseconds=1)


def _show_left_out(app: App, manifest: Manifest, settings: Settings) -> None:
    """Name what the original cluster had and the new one lacks."""
    if (archive := manifest.settings.get("archive")) and not settings.archive:
        command = f"{app.command} config set archive {shlex.quote(archive)}"
        app.say(escape(f"The new cluster is not archived. To give it a history beside the original's: {command}"))
    original_port = manifest.settings.get("gateway")
    if original_port and not settings.gateway:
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
    from zcluster.admin.backups import redeploy

    for line in redeploy.advice(directory, app.command):
        app.explain(escape(line))
