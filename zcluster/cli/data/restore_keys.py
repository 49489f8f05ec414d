"""`restore --keys`, which puts the keys with a prefix back into the running cluster."""

import time
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import BinaryIO, Final

import click

from zcluster import config
from zcluster.admin.archive.history import Moment, time_text
from zcluster.admin.archive.replay import locate, replay_to
from zcluster.admin.directory import staging_directory
from zcluster.admin.restoring.archive_writers import wait_for_archivers
from zcluster.admin.restoring.restore import load_backup
from zcluster.admin.restoring.restore_keys import Differences, KeyRestore, SavedKeys, Written, saved_keys
from zcluster.base.text.escaping import escape, shell_line
from zcluster.base.text.formatting import plural
from zcluster.cli.data.backup import progress_lines, show_copying
from zcluster.cli.data.restore_notes import Notes
from zcluster.cli.shared.app import App
from zcluster.cli.shared.values import line_text, not_found
from zcluster.errors import Conflict, Error, InvalidInput, NotSupported
from zcluster.gateway.tokens import RESERVED
from zcluster.storage.backup_file import Manifest

SHOWN_MAX: Final = 20
"""Keys that are listed under one heading, unless -v is given."""


def restore_keys(
    app: App, file: str, source: Path | BinaryIO | Moment, prefix: str, timeout: float, only_missing: bool
) -> None:
    _check_request(app, prefix)
    cluster = app.running_cluster()
    if isinstance(source, Moment):
        source = source._replace(cluster_id=cluster.spec.cluster_id)
    notes = Notes(app)
    saved, manifest = _load(app, source, prefix, notes)
    state = f'cluster "{manifest.cluster}" after entry {manifest.index}, {time_text(manifest.created_ms)}'
    with app.connect() as client:
        restore = KeyRestore(client.kv, cluster.spec.settings.transaction_ops_max, timeout, progress_lines(app))
        differences = restore.compare(saved, max(0.0, time.time() - manifest.created_ms / 1000), only_missing)
        app.explain(escape(f"From {state}:"))
        _show_differences(app, saved, differences)
        if differences.writes:
            _ask(app, cluster.name, differences)
            _write(app, restore, differences)
    written = restore.written
    if only_missing:  # a key that was created meanwhile is no longer missing
        differences.kept.extend(written.conflicts)
        written.conflicts.clear()
        _show_keys(app, "Present, and kept", differences.kept)
    app.emit(
        {
            **notes.fields(file, source, manifest),
            "prefix": prefix,
            "created": written.created,
            "overwritten": written.overwritten,
            "conflicts": written.conflicts,
            "unchanged": differences.unchanged,
            "kept": sorted(differences.kept),
            "newer": differences.newer,
            "leased": sorted([*saved.leased, *written.leased]),
        }
    )
    if not saved.keys:
        text = f"that state has no key to restore that begins with {prefix!r}"
        if isinstance(source, Moment):
            words = ["archive", source.address, f"--changes={prefix}"]
            text += f". To see when such keys existed: {app.command} {shell_line(*words)}"
        not_found(app, escape(text))
    _show_outcome(app, written)


def _check_request(app: App, prefix: str) -> None:
    if app.has_address or app.cluster().spec.shares_data:
        raise NotSupported("--keys needs a cluster that holds its own data, not a shared store")
    if prefix.startswith(RESERVED):
        raise InvalidInput(
            f"the keys below {RESERVED} hold zcluster's jobs, locks and tokens, which cannot be restored in part. "
            "Restore a whole cluster: leave out --keys, and give -c NEW_NAME"
        )
    if not prefix and not app.can_ask:  # as from --keys "$UNSET"
        raise click.UsageError("an empty --keys matches every key, so it works only on a terminal and without --yes")
    if any("\ud800" <= character <= "\udfff" for character in prefix):
        raise InvalidInput(f"the prefix {prefix!r} is not valid UTF-8, so no key has it")


def _load(app: App, source: Path | BinaryIO | Moment, prefix: str, notes: Notes) -> tuple[SavedKeys, Manifest]:
    if not isinstance(source, Moment):
        store, manifest = load_backup(source, partial(show_copying, app))
        return saved_keys(store, prefix), manifest
    progress = progress_lines(app)
    wait_for_archivers(source, app.cluster_given, progress, notes.warn)
    located = locate(source, progress, notes.warn)
    notes.history = located.history.name
    with (
        staging_directory(config.home()) as scratch,
        replay_to(located, scratch, progress, notes.warn) as (seed, manifest),
    ):
        return saved_keys(seed.machine.kv, prefix), manifest


def _show_differences(app: App, saved: SavedKeys, differences: Differences) -> None:
    writes = differences.writes
    ttls = {write.saved.key: write.saved.ttl_s for write in writes if write.saved.ttl_s is not None}
    _show_keys(app, "To put back", [write.saved.key for write in writes if not write.revision], ttls)
    _show_keys(app, "To overwrite", [one.saved.key for one in writes if one.revision and not one.may_be_leased], ttls)
    _show_keys(
        app, "To overwrite, unless held by a lease", [one.saved.key for one in writes if one.may_be_leased], ttls
    )
    if differences.unchanged:
        app.show(f"Right already: {plural(differences.unchanged, 'key')}")
    _show_keys(app, "Created later, and kept", differences.newer)
    _show_keys(app, "Held by a lease, and not restored", saved.leased)
    if saved.internal:
        app.explain(f"Below {RESERVED}, and not restored: {plural(saved.internal, 'key')}")


def _show_keys(app: App, heading: str, keys: Sequence[str], ttls: Mapping[str, float] | None = None) -> None:
    if not keys:
        return
    shown = keys if app.verbose else keys[:SHOWN_MAX]
    lines = [f"{heading}: {plural(len(keys), 'key')}"]
    for key in shown:
        ttl = f"  (ttl {round(ttls[key], 1):.10g}s)" if ttls and key in ttls else ""
        lines.append(line_text(key) + ttl)
    if len(shown) < len(keys):
        lines.append(f"… and {len(keys) - len(shown):,} more; -v lists all")
    app.show("\n  ".join(lines))


def _ask(app: App, name: str, differences: Differences) -> None:
    overwritten = sum(write.revision > 0 for write in differences.writes)
    action = f"{plural(len(differences.writes), 'key')} into cluster {name!r}, overwriting {overwritten:,}"
    if not app.yes and not app.can_ask:
        raise click.UsageError(f"this would put {action}; nothing was changed. To confirm, add --yes")
    app.confirm(f"Put {action}?")


def _write(app: App, restore: KeyRestore, differences: Differences) -> None:
    try:
        restore.write(differences.writes)
    except Error, KeyboardInterrupt:
        done = len(restore.written.created) + len(restore.written.overwritten)
        total = plural(len(differences.writes), "key")
        app.warn(f"stopped after at least {done:,} of {total}; run the same command again for the rest")
        raise


def _show_outcome(app: App, written: Written) -> None:
    done = len(written.created) + len(written.overwritten)
    app.show(f"Restored {plural(done, 'key')}." if done or written.conflicts else "Nothing to restore.")
    _show_keys(app, "Held by a lease now, and not restored", written.leased)
    if written.conflicts:
        _show_keys(app, "Changed meanwhile, and not restored", written.conflicts)
        changed = plural(len(written.conflicts), "key")
        raise Conflict(f"left {changed} that changed meanwhile. To overwrite that too, run the same command again")
