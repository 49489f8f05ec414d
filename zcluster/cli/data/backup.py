"""The `backup` command, which saves a cluster or PostgreSQL to a file, and the description of such a file."""

from __future__ import annotations

import os
import shlex
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, Final

import click

from zcluster.base.text.addresses import POSTGRES_PREFIXES
from zcluster.base.text.formatting import plural, size_text
from zcluster.cli.main import verb
from zcluster.cli.shared.app import App, pass_app
from zcluster.cli.shared.arguments import DURATION, complete_selector

if TYPE_CHECKING:
    from zcluster.storage.backup_file import Manifest


POLITE: Final = 15
"""By how much this process lowers its priority: the cluster serves meanwhile, on the same processors."""
PROGRESS_LINE_S: Final = 5.0
"""Without a terminal, `progress_lines` prints a line this often."""

file_argument = click.argument("file", metavar="FILE")
STDIO: Final = "-"
"""Standard output of `backup`, standard input of `restore` and of `backup --verify`; `./-` is a file."""
STDIO_NAMES: Final = (STDIO, "/dev/stdout")


def backup_source(file: str) -> Path | BinaryIO:
    """Return the backup to read: a path, or standard input for `-`, which must not be a terminal."""
    if file != STDIO:
        return Path(file)
    if sys.stdin is None or sys.stdin.isatty():
        raise click.UsageError("standard input has no backup; name a file, or redirect one: < FILE")
    return sys.stdin.buffer


def _target(app: App, file: str) -> Path | BinaryIO:
    """Return where to write the backup: a path, or standard output. With the latter, messages go to standard error."""
    if file not in STDIO_NAMES:
        return Path(file)
    if sys.stdout.isatty():
        raise click.UsageError("refusing to write a backup to a terminal; name a file, or redirect it: backup - > FILE")
    app.output_taken = True
    return sys.stdout.buffer


@verb("backup")
@file_argument
@click.option(
    "--node",
    metavar="NODE",
    help="Take the backup from this node (default: a follower).",
    shell_complete=complete_selector,
)
@click.option("--force", is_flag=True, help="Replace FILE if it exists (as --yes does).")
@click.option("--verify", "only_verify", is_flag=True, help="Check the integrity of FILE instead of writing a backup.")
@click.option("-t", "--timeout", type=DURATION, metavar="TIME", help="Time limit (default: 30s without progress).")
@pass_app
def backup(app: App, file: str, node: str | None, force: bool, only_verify: bool, timeout: float | None) -> None:
    """Save all keys and streams of a running cluster to FILE (`-`: standard output), without downtime.

    The backup contains every write that was acknowledged before the command started. An existing file is not replaced
    (exit 6) unless you pass --force. --verify and `restore` detect a modified or truncated backup (exit 8).

    Records that are trimmed during a backup stay on disk until it ends.

    With -c postgresql://…, or after `up --kv postgresql://…`, save one moment of the data there, while hosts keep
    writing. `restore` takes that file like any other.

    On a host of PostgreSQL, also a stopped one, the backup includes that host's settings and deployments. Its limits
    for sizes and transactions are those of PostgreSQL, as far as a cluster allows, and its quota has room for twice the
    data. The command warns of data beyond a cluster's highest limits, and `restore` of keys beyond the default quota.
    It needs temporary room for the data beside FILE, or in $TMPDIR for a pipe.

    \b
    zcluster backup - | gzip > monday.zb.gz
    zcat monday.zb.gz | zcluster -c copy restore -
    """
    from zcluster.admin.restoring.restore import check_backup

    if only_verify:
        manifest = check_backup(backup_source(file), partial(show_copying, app))
        app.clear_transient()
        app.emit(manifest_fields(file, manifest))
        app.explain(f"{'the backup' if file == STDIO else file} is intact: {manifest_text(manifest)}")
        return
    target = _target(app, file)
    began = time.monotonic()
    manifest = _save(app, target, node, timeout, force=force or app.yes)
    app.clear_transient()
    seconds = time.monotonic() - began
    app.emit({**manifest_fields(file, manifest), "seconds": round(seconds, 3)})
    saved = f"{manifest_text(manifest)}, from {manifest.node} in {seconds:.1f}s"
    if app.output_taken:
        app.explain(f"backed up: {saved}")
        return
    app.explain(f"{file}: {saved}")
    app.say(f"restore: {app.program} -c NEW_NAME restore {shlex.quote(file)}")


def _save(app: App, target: Path | BinaryIO, node: str | None, timeout: float | None, *, force: bool) -> Manifest:
    from zcluster.admin.backups import backup as saving

    reading = counted_progress(app)
    if app.name.startswith(POSTGRES_PREFIXES):
        if node is not None:
            raise click.UsageError("--node is for a cluster, not for an address")
        os.nice(POLITE)
        limit_s = saving.PATIENCE_S if timeout is None else timeout
        return saving.backup_address(app.name, target, force=force, timeout=limit_s, progress=reading, warn=app.warn)
    cluster = app.cluster()
    if not cluster.spec.shares_data:  # shared data can be read while the cluster is stopped
        cluster = app.running_cluster()
        app.transient("   writing a checkpoint …")
    os.nice(POLITE)
    progress = partial(show_copying, app, "copying")
    return saving.backup(
        cluster, target, node=node, force=force, timeout=timeout, progress=progress, reading=reading, warn=app.warn
    )


def show_copying(app: App, work: str, done: int, size: int) -> None:
    app.transient(f"   {work} {size_text(done)} of {size_text(size)} …")


def progress_lines(app: App) -> Callable[[str], None]:
    """Return a function that shows the progress of long work, also without a terminal."""
    logged_at = time.monotonic()

    def show(text: str) -> None:
        nonlocal logged_at
        line = f"   {text} …"
        app.transient(line)
        if not app.animates() and time.monotonic() - logged_at >= PROGRESS_LINE_S:
            logged_at = time.monotonic()
            app.say(line)

    return show


def counted_progress(app: App) -> Callable[[str, int, int], None]:
    """Return a function that shows the name of the present work, the amount done and the amount in all."""
    show = progress_lines(app)
    return lambda work, done, total: show(f"{work}: {done:,} of {total:,}")


def manifest_text(manifest: Manifest, when: str = "") -> str:
    when = when or time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(manifest.created_ms / 1000))
    keys = plural(manifest.keys, "key")
    if manifest.files:
        keys += f" and {size_text(manifest.files_bytes)} of stream segments"
    return f'{keys} of cluster "{manifest.cluster}" at revision {manifest.revision:,}, {when}'


def manifest_fields(file: str, manifest: Manifest) -> dict[str, Any]:
    import msgspec

    fields = msgspec.structs.asdict(manifest)
    return {
        "file": file if file in STDIO_NAMES else str(Path(file).absolute()),
        "backup_format": fields.pop("format"),
        **fields,
    }
