"""The `archive` command, which shows and checks what an archive can restore."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from zcluster.cli.backup import progress_lines
from zcluster.cli.main import verb
from zcluster.cli.shared.app import App, pass_app
from zcluster.errors import DamagedBackup
from zcluster.text.escaping import escape
from zcluster.text.formatting import plural

if TYPE_CHECKING:
    from zcluster.archive.history import History


@verb("archive")
@click.argument("address", metavar="[ARCHIVE]", required=False)
@click.option("--verify", "replays", is_flag=True, help="Replay all logs, and compare the results with the bases.")
@pass_app
def archive(app: App, address: str | None, replays: bool) -> None:
    """Show which times can be restored from ARCHIVE: a directory or s3://BUCKET/PREFIX (default: the cluster's own).

    The list comes from the archive's table of contents. Only --verify finds every missing or damaged object (exit 8).
    The archive is only read, and no cluster needs to run.
    """
    from zcluster import config
    from zcluster.admin.directory import staging_directory
    from zcluster.archive.reading import read_histories
    from zcluster.archive.replay import Source
    from zcluster.archive.target import open_target
    from zcluster.archive.verification import check_beside_retention, evident_problems, verify

    if address is None:
        address = app.cluster().spec.settings.archive
    if not address:
        raise click.UsageError(f"name an archive, or give the cluster one: {app.command} config set archive PLACE")
    target, progress = open_target(address), progress_lines(app)
    progress(f"reading {target.address}")

    def check(history: History) -> list[str]:
        if not replays:
            return evident_problems(target, history)
        with staging_directory(config.home()) as scratch:
            return verify(Source(target, history, scratch, progress))

    histories = []
    problems = []
    for found in read_histories(target, progress):
        history, its_problems = check_beside_retention(target, found, check)
        _show(app, history)
        histories.append(history)
        problems += its_problems
    if replays and not any(history.ranges() for history in histories):
        problems.append(f"{target.address} has no base, so nothing can be restored")
    described = [_fields(history) for history in histories]
    verified = replays and not problems
    app.emit({"archive": target.address, "histories": described, "verified": verified, "problems": problems})
    if problems:
        raise DamagedBackup("\n".join(problems))
    if verified:
        app.show("Verified: each of these times can be restored.")
    else:
        app.say("The logs were not read; --verify replays them.")


def _show(app: App, history: History) -> None:
    objects = f"{plural(len(history.head.bases), 'base')}, {plural(len(history.logs), 'log')}"
    app.show(escape(f'cluster "{history.head.cluster}", history {history.name}: {objects}'))
    chain = None
    for span in history.ranges():
        if chain is not None:
            app.show("  (the clock was set back)" if span.chain == chain else "  (a gap)")
        app.show(f"  {span}")
        chain = span.chain
    if unusable := history.without_base():
        app.warn(unusable)


def _fields(history: History) -> dict[str, Any]:
    from zcluster.archive.history import time_text

    ranges = [
        {
            "first_time": time_text(span.first_ms),
            "last_time": time_text(span.last_ms),
            "first_index": span.first_index,
            "last_index": span.last_index,
        }
        for span in history.ranges()
    ]
    return {
        "history": history.name,
        "cluster": history.head.cluster,
        "bases": len(history.head.bases),
        "logs": len(history.logs),
        "ranges": ranges,
    }
