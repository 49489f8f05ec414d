"""The commands `jobs trend` and `streams trend`."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

import click

from zcluster.admin.status.plain import plain
from zcluster.base.text.formatting import count_text, duration_text, plain_table
from zcluster.cli.main import verb
from zcluster.cli.shared.app import App, pass_app
from zcluster.cli.shared.arguments import DURATION

if TYPE_CHECKING:
    from zcluster.admin.status.trends import Readings
    from zcluster.api import Client

ANSWER_S: Final = 10.0

for_option = click.option(
    "--for", "seconds", type=DURATION, default="5s", metavar="TIME", help="Measure for this long (default 5s)."
)


@verb("trend")
@for_option
@pass_app
def queue_trends(app: App, seconds: float) -> None:
    """Measure whether each queue is catching up or falling behind, and say why jobs wait."""
    from zcluster.admin.status.trends import read_queues

    _show_trends(app, read_queues, ["queue"], seconds)


@verb("trend")
@for_option
@pass_app
def group_trends(app: App, seconds: float) -> None:
    """Measure whether each consumer group is catching up or falling behind, and say why it lags."""
    from zcluster.admin.status.trends import read_groups

    _show_trends(app, read_groups, ["stream", "group"], seconds)


def _show_trends(app: App, read: Callable[[Client, float], Readings], labels: list[str], seconds: float) -> None:
    """Take two readings, and print the trends. `labels` names the parts of a reading's key."""
    from zcluster.admin.status.trends import rate_text, trend_text
    from zcluster.coordination.trend import between, check_seconds

    check_seconds(seconds)
    with app.connect() as client:
        first = read(client, ANSWER_S)
        if first:
            app.transient(f"Measuring for {duration_text(seconds)} …")
            time.sleep(seconds)
        last = read(client, ANSWER_S)
    app.clear_transient()
    trends = {names: between(first[names], last[names]) for names in last if names in first}
    app.emit({"trends": [dict(zip(labels, names, strict=True)) | plain(trend) for names, trend in trends.items()]})
    rows = [
        [*names, count_text(trend.backlog), rate_text(trend.finished_per_s), trend_text(trend), trend.reason]
        for names, trend in trends.items()
    ]
    if rows:
        app.show("\n".join(plain_table([*map(str.upper, labels), "BACKLOG", "FINISHED", "TREND", "REASON"], rows)))
    else:
        app.say(f"no {labels[-1]}s")
