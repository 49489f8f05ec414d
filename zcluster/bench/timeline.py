"""Throughput and latency over time, beside the cluster's faults, elections and checkpoints.

Loads and events are timed by the same clock. `pictures` draws a timeline.
"""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from itertools import groupby, pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from zcluster.bench.loops import Result
from zcluster.bench.report import ms_text
from zcluster.events import Event, is_of_this_boot, read

if TYPE_CHECKING:
    from zcluster.admin.cluster import Cluster

CHECKPOINT_S: Final = 15.0
PACES_IN_A_SLICE: Final = 4
PACES_IN_AN_OUTAGE: Final = 1.5
KINDS: Final = {
    "killed": "kill",
    "signalled": "signal",
    "died": "exit",
    "leader": "election",
    "checkpoint": "checkpoint",
    "slow_sync": "slow sync",
}
"""By the name in the event log."""
LASTING: Final = {"paused": "pause", "partition": "partition", "slow": "delay", "flaky": "flaky"}
"""The faults that hold until a later event ends them, or their time is up."""


class Point(msgspec.Struct, frozen=True):
    """The requests that have ended between two times. A latency is None if there was none."""

    begin_s: float
    end_s: float
    throughput_per_s: float
    mean_us: float | None
    max_us: float | None
    errors: int


class Mark(msgspec.Struct, frozen=True):
    """An event. Checkpoints and LASTING faults take time. An election is marked when its winner serves."""

    kind: str
    node: str
    begin_s: float
    end_s: float


class Timeline(msgspec.Struct, frozen=True):
    """Times count from the end of the warm-up. `series` leaves out the pauses between loads."""

    series: list[Point] = []
    events: list[Mark] = []


def await_checkpoints(cluster: Cluster) -> None:
    """Let the checkpoints end that are being written, because only then are they logged."""
    deadline = time.monotonic() + CHECKPOINT_S
    while any(node.get("checkpointing") for node in cluster.status()["nodes"]) and time.monotonic() < deadline:
        time.sleep(0.1)


def read_events(directory: Path) -> list[Event]:
    """Return a cluster's events since the last boot. The monotonic times of earlier ones mean nothing now."""
    return list(filter(is_of_this_boot, read(directory)))


def events_during(results: Sequence[Result], events: Sequence[Event], before_s: float = 0) -> list[Event]:
    """Return the events from `before_s` before the first run to the end of the last."""
    slices = [each for result in results for each in result.slices]
    if not slices:
        return []
    begin_ns, end_ns = slices[0].begin_ns - before_s * 1e9, slices[-1].end_ns
    return [event for event in events if begin_ns <= event["monotonic_ns"] and _begin_ns(event) <= end_ns]


def _begin_ns(event: Event) -> float:
    return float(event["monotonic_ns"] - event.get("took_ms", 0) * 1e6)


def timeline_of(results: Sequence[Result], events: Sequence[Event]) -> Timeline:
    """Join runs that followed each other on one cluster."""
    slices = [each for result in results for each in result.slices]

    def seconds(moment_ns: float) -> float:
        return round(max(0, min(moment_ns, slices[-1].end_ns) - slices[0].begin_ns) / 1e9, 4)

    series = [
        Point(
            begin_s=seconds(each.begin_ns),
            end_s=seconds(each.end_ns),
            throughput_per_s=round(each.count * 1e9 / (each.end_ns - each.begin_ns), 1),
            mean_us=round(each.total_ns / each.count / 1000, 3) if each.count else None,
            max_us=each.max_ns / 1000 or None,
            errors=each.errors,
        )
        for each in slices
    ]
    marks = []
    killed = {event.get("pid") for event in events if event["event"] == "killed"}
    for event in events_during(results, events):
        is_end_of_kill = event["event"] == "died" and event.get("pid") in killed
        if event["event"] in KINDS and not event.get("resumed") and not is_end_of_kill:
            times = seconds(_begin_ns(event)), seconds(event["monotonic_ns"])
            marks.append(Mark(KINDS[event["event"]], _subject(event), *times))
    for index, event in enumerate(events):
        if slices and (parts := _parts_of_fault(event)):
            begin_ns, end_ns = event["monotonic_ns"], _end_ns(event, parts, events[index + 1 :])
            if slices[0].begin_ns < end_ns and begin_ns <= slices[-1].end_ns:
                nodes = "" if event["event"] == "partition" else ",".join(sorted(set().union(*parts)))
                marks.append(Mark(LASTING[event["event"]], nodes, seconds(begin_ns), seconds(end_ns)))
    return Timeline(series, sorted(marks, key=lambda mark: mark.begin_s))


def _subject(event: Event) -> str:
    return str(event.get("process") or event.get("node", ""))


def _parts_of_fault(event: Event) -> list[tuple[str, ...]]:
    """Return the processes, or the two ends of each link, on which an event puts a lasting fault."""
    if event["event"] == "paused":
        return [(_subject(event),)]
    if event["event"] == "partition":
        return [tuple(link) for link in event.get("cuts", ())]
    if event["event"] in LASTING and any(map(event.get, ("delay_ms", "loss", "duplicate"))):
        return [(node,) for node in event.get("nodes", ())]
    return []


def _end_ns(fault: Event, parts: list[tuple[str, ...]], later: Sequence[Event]) -> float:
    """Return when the last part of a fault has ended. One that is not persistent ends with its process."""
    limit_ns: float = fault["monotonic_ns"] + (fault.get("seconds") or math.inf) * 1e9
    is_pause = fault["event"] == "paused"
    for event in later:
        kind = event["event"]
        if (kind in ("died", "started") and not fault.get("persistent")) or (kind == "resumed" and is_pause):
            parts = [part for part in parts if _subject(event) not in part]
        elif kind == "heal" and not is_pause:
            parts = [part for part in parts if set(part).intersection(event.get("untold") or ())]
        elif kind in ("down", "power_cut"):
            parts = []
        elif kind == "allow" and not event.get("kinds"):
            parts = [part for part in parts if list(part) not in event.get("links", ())]
        elif kind == fault["event"] and not event.get("adds"):  # a delay replaces that of the nodes which it names
            parts = [part for part in parts if kind != "partition" and part[0] not in event.get("nodes", ())]
        if not parts:
            return min(limit_ns, float(event["monotonic_ns"]))
    return limit_ns


def widened(series: Sequence[Point], first: Result) -> list[Point]:
    """Merge slices until each holds several round trips of the run `first`. An outage keeps a slice of its own.

    Slow requests are answered in bursts, so most of the recorded slices are empty although the load is steady.
    """
    pace_s = _pace_s(series, first)
    merged: list[Point] = []
    for stretch in _stretches(series, PACES_IN_AN_OUTAGE * pace_s):
        group: list[Point] = []
        for point in stretch:
            group.append(point)
            shorter_s = min(point.end_s - group[0].begin_s, stretch[-1].end_s - point.end_s)
            if point is stretch[-1] or (point.throughput_per_s and shorter_s >= PACES_IN_A_SLICE * pace_s):
                merged.append(_merged(group))
                group = []
    return merged


def _pace_s(series: Sequence[Point], first: Result) -> float:
    """Return the usual time between two answers: a round trip, or the interval of a slow open loop.

    Callers that queue are answered more often than that, which the third longest gap of the run shows.
    """
    trips = [first.service or first.latency, *first.parts.values()]
    pace_s = max(1 / (first.settings.get("rate") or math.inf), *(trip.p50 / 1e6 for trip in trips))
    answered_s = [point.end_s for point in series if point.throughput_per_s and point.begin_s < first.seconds]
    gaps_s = sorted(later - earlier for earlier, later in pairwise(answered_s))
    return min([pace_s, *gaps_s[-3:]])


def _stretches(series: Sequence[Point], outage_s: float) -> list[list[Point]]:
    """Divide the slices at the pauses between loads, and around each silence that is longer than `outage_s`."""
    loads: list[list[Point]] = []
    for point in series:
        if not loads or loads[-1][-1].end_s < point.begin_s:
            loads.append([])
        loads[-1].append(point)
    stretches: list[list[Point]] = []
    for load in loads:
        stretches.append([])
        for is_silent, alike in groupby(load, lambda point: not point.throughput_per_s):
            points = list(alike)
            if is_silent and points[-1].end_s - points[0].begin_s > outage_s:
                stretches += [points, []]
            else:
                stretches[-1] += points
    return stretches


def _merged(points: Sequence[Point]) -> Point:
    """Join slices. The rate is that of the time which they cover."""
    seconds = sum(point.end_s - point.begin_s for point in points)
    counts = [point.throughput_per_s * (point.end_s - point.begin_s) for point in points]
    total_us = sum(count * (point.mean_us or 0) for count, point in zip(counts, points, strict=True))
    return Point(
        begin_s=points[0].begin_s,
        end_s=points[-1].end_s,
        throughput_per_s=sum(counts) / (seconds or 1),
        mean_us=total_us / (sum(counts) or 1) or None,
        max_us=max(point.max_us or 0 for point in points) or None,
        errors=sum(point.errors for point in points),
    )


def checkpoint_sentence(timeline: Timeline, first: Result) -> str:
    """Compare the time in which some node wrote a checkpoint with the rest, up to the end of the first run."""
    until_s = first.seconds
    marks = [mark for mark in timeline.events if mark.kind == "checkpoint" and mark.begin_s < until_s]
    if not marks:
        option = "--requests" if "requests" in first.settings else "--duration"
        return f"no checkpoint was written during the load; raise {option}, or add --vary checkpoint_bytes=1M"
    groups: dict[str, list[Point]] = {"during them": [], "otherwise": []}
    for point in widened(timeline.series, first):
        if point.begin_s < until_s:
            overlaps = any(mark.begin_s <= point.end_s and point.begin_s <= mark.end_s for mark in marks)
            groups["during them" if overlaps else "otherwise"].append(point)
    parts = [f"checkpoints of all nodes: {len(marks)}"]
    for name, points in groups.items():
        if points:
            whole = _merged(points)
            parts.append(f"{name} {whole.throughput_per_s:,.0f}/s, longest wait {ms_text(whole.max_us or 0)} ms")
    return " · ".join(parts)
