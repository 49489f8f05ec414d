"""A timeline shows when requests ended, and how they fared during checkpoints."""

from __future__ import annotations

import re
from typing import Any

import pytest

from tests.unit.bench.results import SETTINGS, result
from zcluster.bench.loops import Result
from zcluster.bench.pictures import timeline_svg
from zcluster.bench.recorder import Summary
from zcluster.bench.rounds import Measured
from zcluster.bench.series import Series
from zcluster.bench.timeline import Point, checkpoint_sentence, timeline_of, widened

SECOND = 10**9


def test_requests_count_where_they_end() -> None:
    series = Series(10 * SECOND, 210 * SECOND)
    for start, end in ((8, 9), (7, 10), (9, 10), (5, 12)):
        series.succeeded(start * SECOND, end * SECOND)
    checkpoint = {"event": "checkpoint", "monotonic_ns": 12.5 * SECOND, "took_ms": 1000}
    timeline = timeline_of([result(slices=series.until(13 * SECOND))], [checkpoint])
    assert timeline.series == [Point(0, 1, 2, 2e6, 3e6, 0), Point(1, 2, 0, None, None, 0), Point(2, 3, 1, 7e6, 7e6, 0)]
    assert checkpoint_sentence(timeline, result(seconds=3)).endswith(
        "longest wait 7000 ms · otherwise 2/s, longest wait 3000 ms"
    )
    assert checkpoint_sentence(timeline, result(seconds=1)).startswith("no checkpoint")


def answered(times_ms: list[int], trip_ms: int, rate: float | None = None) -> Result:
    """Return a run of 4 s, in slices of 20 ms, with one answer at each of the times."""
    series = Series(0, 4 * SECOND)
    for ms in times_ms:
        series.succeeded((ms - trip_ms) * 10**6, ms * 10**6)
    latency = Summary(p50=trip_ms * 1000)
    return result(slices=series.until(4 * SECOND), seconds=4, latency=latency, settings=SETTINGS | {"rate": rate})


@pytest.mark.parametrize(
    ("trip_ms", "rate"), [(100, None), (2000, None), (1, 10)], ids=["slow requests", "a long queue", "a low rate"]
)
def test_steady_load_is_drawn_steady_and_its_outage_as_zero(trip_ms: int, rate: float | None) -> None:
    run = answered([ms for ms in range(90, 4000, 100) if not 2000 < ms < 2300], trip_ms, rate)
    timeline = timeline_of([run], [])
    drawn = widened(timeline.series, run)
    assert [(point.begin_s, point.end_s) for point in drawn if not point.throughput_per_s] == [(2, 2.38)]
    assert all(10 <= round(point.throughput_per_s, 6) <= 12.5 for point in drawn if point.throughput_per_s)
    assert [point.mean_us for point in drawn[:2]] == pytest.approx([trip_ms * 1000] * 2)
    curve = re.search(
        r'<polyline[^>]*points="([^"]+)', timeline_svg([Measured(results=[run], timeline=timeline)], "", [])
    )
    assert len(curve[1].split()) == 2 * len(drawn) < len(timeline.series) == 200


def test_fast_load_keeps_its_slices() -> None:
    run = answered([ms for ms in range(4000) if not 2000 <= ms < 2020], trip_ms=1)
    series = timeline_of([run], []).series
    assert [point.throughput_per_s for point in widened(series, run)] == pytest.approx([1000] * 100 + [0] + [1000] * 99)


def test_checkpoint_between_two_answers_is_no_stall() -> None:
    run = answered(list(range(90, 4000, 100)), trip_ms=100)
    timeline = timeline_of([run], [{"event": "checkpoint", "monotonic_ns": 1.05 * SECOND, "took_ms": 20}])
    assert "during them 10/s, longest wait 100 ms · otherwise 10/s" in checkpoint_sentence(timeline, run)


def at(seconds: int, event: str, /, **fields: object) -> dict[str, Any]:
    return {"event": event, "monotonic_ns": seconds * SECOND, **fields}


SLOW = at(-5, "slow", nodes=["n1", "n2"], delay_ms=5)
CUT = at(1, "partition", cuts=[["n1", "n2"], ["n1", "n3"]])


@pytest.mark.parametrize(
    ("events", "marks"),
    [
        ([SLOW], [("delay", "n1,n2", 0, 9)]),
        ([SLOW, at(-1, "heal")], []),
        ([SLOW, at(1, "heal", untold=["n2"]), at(2, "slow", nodes=["n2"], delay_ms=0)], [("delay", "n1,n2", 0, 2)]),
        ([at(1, "flaky", nodes=["n3"], loss=0.1, seconds=2), at(5, "heal")], [("flaky", "n3", 1, 3)]),
        ([CUT, at(3, "partition", cuts=[["n2", "n3"]])], [("partition", "", 1, 3), ("partition", "", 3, 9)]),
        ([CUT, at(4, "died", process="n1", pid=7)], [("partition", "", 1, 4), ("exit", "n1", 4, 4)]),
        ([CUT | {"persistent": True}, at(4, "died", process="n1")], [("partition", "", 1, 9), ("exit", "n1", 4, 4)]),
        ([CUT, at(3, "partition", cuts=[["n2", "n3"]], adds=True)], [("partition", "", 1, 9), ("partition", "", 3, 9)]),
        ([CUT, at(2, "allow", links=[["n2", "n1"]]), at(3, "allow", links=CUT["cuts"])], [("partition", "", 1, 3)]),
        ([at(1, "paused", process="n1"), at(2, "heal"), at(3, "resumed", process="n1")], [("pause", "n1", 1, 3)]),
        ([at(1, "killed", process="n1", pid=7), at(2, "died", process="n1", pid=7)], [("kill", "n1", 1, 1)]),
        ([at(1, "signalled", process="router"), at(10, "paused", process="n1")], [("signal", "router", 1, 1)]),
    ],
)
def test_every_fault_is_marked_while_it_holds(events: list[dict[str, Any]], marks: list[tuple[Any, ...]]) -> None:
    series = Series(0, 200 * SECOND)
    series.succeeded(0, SECOND)
    results = [result(slices=series.until(9 * SECOND))]
    timeline = timeline_of(results, events)
    assert [(mark.kind, mark.node, mark.begin_s, mark.end_s) for mark in timeline.events] == marks
    svg = timeline_svg([Measured(results=results, timeline=timeline)], "", [])
    assert all(f">{kind} {node}<" in svg for kind, node, *_ in marks)


def test_series_of_a_day_is_small() -> None:
    assert len(Series(0, 86_400 * SECOND).until(86_400 * SECOND)) == 200
