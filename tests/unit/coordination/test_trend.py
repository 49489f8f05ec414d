"""The direction of a backlog follows from two readings."""

from __future__ import annotations

import pytest

from zcluster.coordination.trend import Reading, between


@pytest.mark.parametrize(
    ("backlog", "finished", "direction", "seconds_left"),
    [
        (0, 100, "caught up", None),
        (80, 50, "catching up", 40),
        (103, 1000, "steady", None),
        (103, 10, "falling behind", None),
        (100, 0, "no progress", None),
        (600, -500, "falling behind", None),
    ],
)
def test_direction_after_ten_seconds(backlog: int, finished: int, direction: str, seconds_left: float | None) -> None:
    trend = between(Reading(5, 100, 500), Reading(15, backlog, 500 + finished))
    assert (trend.direction, trend.seconds_left) == (direction, seconds_left)
    assert trend.finished_per_s >= 0
