"""The labels of a plot stay in the picture, and cover no other label, no marker and no line."""

from __future__ import annotations

from xml.etree import ElementTree

import pytest

from tests.unit.bench.labels import SVG, assert_labels_have_room
from tests.unit.bench.plots import LONG_NAME, PLOTS
from tests.unit.bench.results import measured_as
from zcluster.bench.pictures import timeline_svg, variants_svg
from zcluster.bench.plot import to_text
from zcluster.bench.timeline import Mark, Point, Timeline


def text_of(name: str) -> str:
    return " ".join(element.text for element in ElementTree.fromstring(PLOTS[name].svg()).iter(f"{SVG}text"))


@pytest.mark.parametrize("name", PLOTS)
@pytest.mark.medium
def test_labels_have_room(name: str) -> None:
    assert_labels_have_room(PLOTS[name].svg())


@pytest.mark.parametrize("per_s", [0, 3, 4_900_000])
def test_labels_of_bars_have_room(per_s: int) -> None:
    measured = [measured_as(name, per_s, 2000.0) for name in ("raft", LONG_NAME, "a < b")]
    assert_labels_have_room(variants_svg(measured, LONG_NAME, ["a stall"]))


@pytest.mark.parametrize("times", [[0, 0.01, 0.02, 5, 9, 9.7, 9.99, 10], [tenth / 10 for tenth in range(100)]])
def test_labels_of_events_have_room(times: list[float]) -> None:
    kinds = ("kill", "election", "checkpoint")
    measured = measured_as("raft", 1000, 2000.0)
    series = [Point(0, 4, 9e4, 50, 900, 0), Point(4, 5, 0, None, None, 0), Point(6, 10, 10, 3e5, 4e6, 1)]
    measured.timeline = Timeline(series, [Mark(kind, "n1", time, time) for kind in kinds for time in times])
    svg = timeline_svg([measured], LONG_NAME, ["a stall"])
    assert_labels_have_room(svg)
    for kind in kinds:
        assert svg.count(f">{kind} n1</text>") == len(times) or f">100 times {kind}" in svg


@pytest.mark.parametrize("name", ["one curve", "nearly equal curves"])
def test_each_step_has_one_label_if_there_is_room(name: str) -> None:
    assert text_of(name).count(" ".join(f"{2**power:,}" for power in range(13))) == 3, "once in each panel"


def test_wrapping_loses_no_text() -> None:
    text = text_of("long names and warnings")
    assert LONG_NAME in text.replace(" ", "")
    for warning in PLOTS["long names and warnings"].warnings[:2]:
        assert f"Warning: {warning}" in text
    assert r"<b>\x1b[2J\x00 &" in text


def test_curves_of_tasks_name_their_path() -> None:
    text = text_of("policies")
    assert "direct to a lent worker, by callers: 100% at 1, 50% at 2, 25% at 4; the rest through the router" in text
    assert text.count("through the router") == len(PLOTS["policies"].curves)
    assert "router" not in text_of("one curve")


def test_key_of_many_curves_fits_a_terminal() -> None:
    assert max(map(len, to_text(PLOTS["policies"].curves))) <= 80
