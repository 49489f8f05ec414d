"""`restore` and `restore --check` with the address of PostgreSQL or etcd."""

from __future__ import annotations

import shlex
import time
from typing import TYPE_CHECKING, Any

import click

from zcluster.base.text.addresses import hide_secrets
from zcluster.base.text.formatting import plural
from zcluster.cli.data.backup import backup_source, counted_progress, manifest_fields

if TYPE_CHECKING:
    from zcluster.cli.shared.app import App
    from zcluster.moving import Restored


def move(app: App, file: str, streams: str | None, timeout: float, accept_loss: bool) -> None:
    from zcluster import moving

    began = time.monotonic()
    app.transient(f"   checking {file} …")
    progress = counted_progress(app)
    try:
        restored = moving.restore(
            backup_source(file), app.name, streams=streams, timeout=timeout, progress=progress, accept_loss=accept_loss
        )
    except KeyboardInterrupt:
        app.say("interrupted; run the same command again to go on")
        raise
    fields = _fields(file, restored, began)
    app.emit(fields)
    app.explain(f"Restored and verified {_amounts(restored)} ({fields['seconds']:.1f}s). What changes:")
    for change in restored.changes:
        app.explain(f"  * {change}")
    up = ["up", "--kv", hide_secrets(app.name)]
    if streams is not None:
        up += ["--streams", hide_secrets(streams)]
    app.say(f"Keep the original cluster stopped. On each host:\n  {app.program} {shlex.join(up)}")
    app.say(f"  {app.program} deploy MODULE")


def check_move(app: App, file: str, streams: str | None, timeout: float, accept_loss: bool) -> None:
    """Show what `move` would change and refuse. Exit with the code of the first refusal."""
    from zcluster import moving

    began = time.monotonic()
    app.transient(f"   checking {file} …")
    progress = counted_progress(app)
    outcome, refusals = moving.check(
        backup_source(file), app.name, streams=streams, timeout=timeout, progress=progress, accept_loss=accept_loss
    )
    reasons = [app.without_secrets(str(refusal)) for refusal in refusals]
    app.emit({**_fields(file, outcome, began), "refusals": reasons})
    app.explain(f"Nothing was changed. The backup has {_amounts(outcome)}. After the move:")
    for change in outcome.changes:
        app.explain(f"  * {change}")
    if not refusals:
        app.explain("The check found nothing that the restore would refuse.")
        return
    app.explain("The restore would be refused:")
    for reason in reasons:
        app.explain(f"  * {reason}")
    raise click.exceptions.Exit(refusals[0].exit_code)


def _fields(file: str, restored: Restored, began: float) -> dict[str, Any]:
    fields = restored._asdict()
    seconds = round(time.monotonic() - began, 3)
    return {"restored": manifest_fields(file, fields.pop("manifest")), **fields, "seconds": seconds}


def _amounts(restored: Restored) -> str:
    keys = plural(restored.keys, "key")
    if not restored.streams:
        return keys
    return f"{keys}, and {plural(restored.records, 'record')} in {plural(restored.streams, 'stream')}"
