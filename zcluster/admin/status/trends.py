"""The backlogs of all queues and consumer groups, for the commands and the dashboard."""

from __future__ import annotations

from typing import TYPE_CHECKING

from zcluster.admin.status import overview
from zcluster.base.text.formatting import age_text
from zcluster.coordination.trend import Reading, Trend
from zcluster.jobs.calls.overview import reading_of
from zcluster.streams.groups import lag

if TYPE_CHECKING:
    from zcluster.api import Client

Readings = dict[tuple[str, ...], Reading]
"""By the name of a queue, or by the names of a stream and its group."""


def read_queues(client: Client, timeout: float) -> Readings:
    return {(queue.name,): reading_of(queue) for queue in client.jobs.queues(timeout)}


def read_groups(client: Client, timeout: float) -> Readings:
    deployed = lag.deployed_consumers(client.systems.tasks.spec)
    readings: Readings = {}
    for stream in overview.streams(client, timeout):
        for group in stream.groups:
            absence = overview.absence(client, stream, group, timeout)
            readings[group.stream, group.name] = lag.reading_of(group, stream.info, deployed, absence)
    return readings


def rate_text(per_s: float) -> str:
    """Format a rate.

    >>> rate_text(0), rate_text(0.033), rate_text(1234.5)
    ('0/s', '0.033/s', '1,234/s')
    """
    return f"{per_s:.2g}/s" if per_s < 10 else f"{per_s:,.0f}/s"


def trend_text(trend: Trend) -> str:
    if trend.direction == "catching up":
        return f"catching up by {rate_text(-trend.change_per_s)}, about {age_text(trend.seconds_left)} left"
    if trend.direction == "falling behind":
        return f"falling behind by {rate_text(trend.change_per_s)}"
    return trend.direction
