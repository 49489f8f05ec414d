"""A timeline shows when requests ended, and how they fared during checkpoints."""

from __future__ import annotations

from tests.unit.bench.results import result
from zcluster.bench.series import Series
from zcluster.bench.timeline import Point, checkpoint_sentence, timeline_of

SECOND = 10**9


def test_requests_count_where_they_end() -> None:
    series = Series(10 * SECOND, 210 * SECOND)
    for start, end in ((8, 9), (7, 10), (9, 10), (5, 12)):
        series.succeeded(start * SECOND, end * SECOND)
    checkpoint = {"event": "checkpoint", "monotonic_ns": 12.5 * SECOND, "took_ms": 1000}
    timeline = timeline_of([result(slices=series.until(13 * SECOND))], [checkpoint])
    assert timeline.series == [Point(0, 1, 2, 2e6, 3e6, 0), Point(1, 2, 0, None, None, 0), Point(2, 3, 1, 7e6, 7e6, 0)]
    assert checkpoint_sentence(timeline, 3).endswith("longest wait 7000 ms · otherwise 2/s, longest wait 3000 ms")
    assert checkpoint_sentence(timeline, 1).startswith("no checkpoint")


def test_series_of_a_day_is_small() -> None:
    assert len(Series(0, 86_400 * SECOND).until(86_400 * SECOND)) == 200
