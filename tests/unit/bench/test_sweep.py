"""A sweep stops at the right step, finds the knee of its curve, and reports every step in its JSON and its plot."""

from __future__ import annotations

from pathlib import Path
from xml.etree import ElementTree

import pytest

from tests.unit.bench.fakes import FakeClient
from tests.unit.bench.results import CURVE, step
from zcluster.base.text.svg import Scale, ticks
from zcluster.bench.loops import Load, Result
from zcluster.bench.plot import to_svg, to_text
from zcluster.bench.report import PROMISED
from zcluster.bench.sweep import Curve, Measure, curve_to_json, find_knee, measurer, run_steps, summary_lines
from zcluster.bench.variants import OwnTasks, Work
from zcluster.bench.workload import KvWork

SVG = "{http://www.w3.org/2000/svg}"
PANELS = ("throughput", "p50", "p99")


def points_of(root: ElementTree.Element, panel: str, curve: int) -> list[str]:
    return root.find(f"{SVG}polyline[@class='{panel} curve{curve}']").get("points").split()


def steps_of(measure: Measure, callers_max: int) -> list[Result]:
    curve = Curve("")
    list(run_steps([(curve, measure)], callers_max))
    return curve.steps


@pytest.mark.parametrize(
    ("rates", "callers_max", "measured"),
    [
        ([100, 200, 400, 410, 405, 999], 4096, [1, 2, 4, 8, 16]),  # two steps in a row without growth
        ([100, 200, 190, 400, 410, 420, 999], 4096, [1, 2, 4, 8, 16, 32]),  # one may be chance
        ([100, 200, 400, 800], 5, [1, 2, 4]),
        ([100, 0, 400], 4096, [1, 2]),  # nobody is served any more
    ],
)
def test_load_doubles_until_throughput_stalls(rates: list[int], callers_max: int, measured: list[int]) -> None:
    steps = steps_of(lambda callers: step(callers, rates[callers.bit_length() - 1]), callers_max)
    assert [each.callers for each in steps] == measured


def test_short_slowdown_does_not_end_a_sweep() -> None:
    rates = iter([100, 90, 95, 400, 800, 800])
    steps = steps_of(lambda callers: step(callers, next(rates)), 8)
    assert [(each.callers, each.operations) for each in steps] == [(1, 100), (2, 90), (4, 400), (8, 800)]


def test_steps_are_yielded_at_once() -> None:
    asked: list[int] = []
    steps = run_steps([(Curve(""), lambda callers: asked.append(callers) or step(callers, callers))], 4)
    next(steps)
    assert asked == [1]


def test_knee_has_most_throughput_per_latency() -> None:
    assert find_knee(CURVE).callers == 4
    assert find_knee([*CURVE, step(32, 0)]).callers == 4
    assert summary_lines([Curve("", CURVE)]) == [
        "about 300/s: beyond 4 callers, only latency grows",
        "knee  4 callers: 300/s, p50 1.30, p99 3.90 ms (the most throughput per latency)",
        "peak  8 callers: 310/s, p50 2.60, p99 7.80 ms",
    ]


@pytest.mark.parametrize("steps", [CURVE[:1], CURVE[:3], [*CURVE[:3], step(8, 0)], [*CURVE, step(32, 400, 9000.0)]])
def test_a_sweep_that_still_rises_has_no_knee(steps: list[Result]) -> None:
    curves = [Curve("", steps)]
    assert curve_to_json(steps)["knee"] is None
    assert summary_lines(curves)[0].startswith("at least")
    assert "┊" not in "".join(to_text(curves))
    assert "raise --callers-max" in summary_lines(curves)[0]
    svg = to_svg(curves, "", "")
    assert "<circle" not in svg and "only latency grows" not in svg and "saturation not reached" in svg


def test_saturation_is_ringed_and_in_the_key() -> None:
    svg = to_svg([Curve("rising", CURVE[:3]), Curve("level", CURVE)], "", "")
    root = ElementTree.fromstring(svg)
    rings = [f"{ring.get('cx')},{ring.get('cy')}" for ring in root.iter(f"{SVG}circle")]
    assert rings == [points_of(root, panel, 1)[2] for panel in PANELS]
    assert svg.count("ring: beyond it") == 1


@pytest.mark.parametrize(
    ("rates", "callers"),
    [
        ([100, 100, 100], 1),
        ([50, 85, 95, 100, 99], 4),
        ([50, 100, 60, 30], 2),
        ([50, 100, 100], None),
        ([50, 50, 50, 99], None),
    ],
)
def test_saturation_needs_two_later_steps(rates: list[int], callers: int | None) -> None:
    steps = [step(2**power, rate) for power, rate in enumerate(rates)]
    assert curve_to_json(steps)["saturation"] == (callers and {"callers": callers})


def test_curve_json() -> None:
    found = curve_to_json(CURVE)
    assert set(PROMISED) <= set(found)
    assert (found["callers"], found["knee"]) == (4, {"callers": 4})
    assert [each["callers"] for each in found["steps"]] == [1, 2, 4, 8, 16]


@pytest.mark.parametrize(("work", "kind"), [(KvWork(), "kv"), (OwnTasks.NOOP, "tasks")])
def test_each_step_has_its_callers_under_way(work: Work, kind: str, tmp_path: Path) -> None:
    client = FakeClient()
    steps = steps_of(measurer(Curve(""), tmp_path, client, Load(duration_s=0.3, warmup_s=0.0), work), 2)
    assert [(each.kind, each.callers) for each in steps] == [(kind, 1), (kind, 2)]
    assert client.submitted == (work is OwnTasks.NOOP), "only the start of the runners uses the blocking call"
    assert client.aio.kv.outstanding_max == (2 if kind == "kv" else 0)


def test_svg_shows_every_step_of_every_curve() -> None:
    curves = [
        Curve("a < b", [*CURVE, step(32, 0)]),  # without any success: nothing to draw
        Curve("faster", [step(1, 5000, 100.0), step(2, 9000, 200.0)]),
        Curve("broken", [step(1, 0)]),
    ]
    root = ElementTree.fromstring(to_svg(curves, "a & c", "2 cores"))
    assert {"a & c", "2 cores", "median latency, ms"} <= {text.text for text in root.iter(f"{SVG}text")}
    assert [text.text for text in root.iter(f"{SVG}text") if "name" in text.get("class")] == [
        "a < b: about 300/s: beyond 4 callers, only latency grows",
        "faster: at least 9,000/s: saturation not reached by 2 callers",
        "broken: no result",
    ]
    for name in PANELS:
        lines = [points_of(root, name, curve) for curve in range(3)]
        assert [len(line) for line in lines] == [5, 2, 0]
        for point in (*lines[0], *lines[1]):
            x, y = map(float, point.split(","))
            assert 64 <= x <= 730 and 125 <= y <= float(root.get("height")) - 40


def test_text_curve_shows_saturation() -> None:
    lines = to_text([Curve("", CURVE)])
    assert max(map(len, lines)) <= 80
    assert "".join(lines[1:]).count("●") == 5
    assert "┊" in lines[1]


def test_one_step_is_a_curve_too() -> None:
    assert to_svg([Curve("", CURVE[:1])], "", "").count("<title>") == len(PANELS)
    assert to_text([Curve("", CURVE[:1])])


@pytest.mark.parametrize(("low", "high"), [(0.0013, 0.002), (1.0, 1.0), (7.0, 31_000.0), (9.99, 10.01)])
def test_ticks_enclose_what_is_shown(low: float, high: float) -> None:
    found = ticks(low, high)
    assert found[0] <= low <= high <= found[-1]
    scale = Scale(found[0], found[-1], 0.0, 100.0)
    assert 0 <= scale(low) <= scale(high) <= 100


@pytest.mark.parametrize(
    ("rates", "said"), [([100, 200, 290, 300, 320], "not reached"), ([100, 200, 400, 200, 80], "falls to 20%")]
)
def test_rising_or_falling_end_is_named(rates: list[int], said: str) -> None:
    assert said in summary_lines([Curve("", [step(2**power, rate) for power, rate in enumerate(rates)])])[0]


def test_no_knee_is_printed_without_saturation() -> None:
    assert "no knee" in summary_lines([Curve("", CURVE[:4])])[1]
