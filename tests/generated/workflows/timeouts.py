"""Check how long the timeouts of a workflow have counted, from its tree and its notes alone."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from itertools import pairwise
from typing import NamedTuple

from tests.generated.workflows.oracle import Note
from tests.generated.workflows.trees import BLOCKING_WAITS, EXPLICIT_BLOCKING_WAITS, TIMEOUTS, Node

EARLINESS_MAX_S = 0.1
LATENESS_MAX_S = 30
RECEIVES = ("receive", "kept receive")
OUTLASTING = ("finally", "catch all", "group")
"""The forms that can go on after a cancellation."""


class Period(NamedTuple):
    name: str
    start: float
    end: float


class Limit(NamedTuple):
    """A timeout from its start to its end, with the names of the nodes under it."""

    node: Node
    period: Period
    inner: set[str]


def _node_name(name: str) -> str:
    """Remove the numbers that loops add, and the word before the name of a node's extra step."""
    return name.rpartition(" ")[2].partition(".")[0]


class Timetable:
    """The periods in the life of one workflow.

    Attributes:
        waits: from the call that has ended a run to the next run.
        steps: those that have ended.
        cut_steps: the others, up to the end of their run.
    """

    def __init__(self, tree: Node, notes: list[Note], counted_receives: tuple[str, ...] = RECEIVES) -> None:
        self._counted_receives = counted_receives
        self._nodes = {node.name: node for node in tree.walk()}
        self._first: dict[str, dict[str, float]] = defaultdict(dict)
        self.waits: list[Period] = []
        self.steps: list[Period] = []
        self.cut_steps: list[Period] = []
        starts = [index for index, note in enumerate(notes) if note.kind == "run"]
        for start, stop in pairwise([*starts, len(notes)]):
            self._read_run(notes[start:stop], notes[min(stop, len(notes) - 1)].at)
        self.sleeps = [
            Period(name, start, start + self._nodes[_node_name(name)].seconds)
            for name, start in self._first["timed"].items()
            if self.kind_of(name) in ("sleep", "aio sleep")
        ]

    def _read_run(self, notes: list[Note], next_run_at: float) -> None:
        """What a run notes of its timeouts while it unwinds has no effect, and is left out."""
        last = notes[-1]
        unwinding = next((index for index, note in enumerate(notes) if note.kind == "unwinding"), len(notes) - 1)
        for note in notes[: unwinding + 1]:
            self._first[note.kind].setdefault(note.name, note.at)
        if last.kind == "suspended":
            first = notes[unwinding]  # a mailbox or a back-off is not named after its node
            name = first.name if self.kind_of(first.name) in EXPLICIT_BLOCKING_WAITS else last.name
            self.waits.append(Period(name, first.at, next_run_at))
        starts = {}
        for note in notes:
            if note.kind in ("began", "tried"):
                starts[note.name] = note.at
            elif note.kind in ("ended", "failed") and note.name in starts:
                self.steps.append(Period(note.name, starts.pop(note.name), note.at))
        self.cut_steps += [Period(name, start, last.at) for name, start in starts.items()]

    def kind_of(self, name: str) -> str:
        node = self._nodes.get(_node_name(name))
        return "" if node is None else node.kind

    def limits(self, ending: str) -> Iterator[Limit]:
        """Yield the timeouts that have ended as "met", or as "expired"."""
        for name, end in self._first[ending].items():
            if self.kind_of(name) in TIMEOUTS:
                node = self._nodes[_node_name(name)]
                period = Period(name, self._first["timed"][name], end)
                yield Limit(node, period, {part.name for part in node.parts[0].walk()})

    def blocking_waits(self, limit: Limit) -> list[Period]:
        """Return the waits in a timeout's life during which it stands still."""
        in_life = [wait for wait in self.waits if limit.period.start <= wait.start and wait.end <= limit.period.end]
        blocking = [wait for wait in in_life if self.kind_of(wait.name) in BLOCKING_WAITS]
        return [wait for wait in blocking if not self._runs_out_within(wait, limit)]

    def _runs_out_within(self, wait: Period, limit: Limit) -> bool:
        """Return whether a wait is a `receive` that has run out, and is shorter than a timeout."""
        node = self._nodes[_node_name(wait.name)]
        has_run_out = node.kind in self._counted_receives and wait.end - wait.start >= node.seconds - EARLINESS_MAX_S
        return has_run_out and node.seconds < limit.node.seconds

    def counted(self, limit: Limit, beside: list[Period], around: list[Period]) -> float:
        """Return the time that a timeout has counted.

        Args:
            beside: the activities that let it count during a wait in another branch, if they are under it.
            around: the same for a wait that is under it too.
        """
        seconds = limit.period.end - limit.period.start
        for wait in self.blocking_waits(limit):
            activities = around if _node_name(wait.name) in limit.inner else beside
            own = [one for one in activities if _node_name(one.name) in limit.inner]
            start = max([wait.start, *(one.end for one in own if limit.period.start <= one.start <= wait.start)])
            seconds -= max(0, wait.end - start)
        return seconds


def expired_too_soon(tree: Node, notes: list[Note]) -> Iterator[str]:
    """No timeout counts during a wait that it cannot end, except a shorter `receive` that runs out."""
    timetable = Timetable(tree, notes, (*RECEIVES, "receive in a step"))
    activities = timetable.sleeps + timetable.steps + timetable.cut_steps
    for limit in timetable.limits("expired"):
        counted = timetable.counted(limit, activities, timetable.cut_steps)
        if counted < limit.node.seconds - EARLINESS_MAX_S:
            yield f"the timeout {limit.period.name!r} of {limit.node.seconds} s expired after counting {counted:.0f} s"


def met_too_late(tree: Node, notes: list[Note]) -> Iterator[str]:
    """A timeout counts all other time, unless a wait lets it begin again."""
    timetable = Timetable(tree, notes)
    for limit in timetable.limits("met"):
        if limit.node.parts[0].has(*OUTLASTING):
            continue
        period, start = limit.period, limit.period.start
        for wait in reversed(timetable.waits):  # it cannot expire before the body awaits something again
            if timetable.kind_of(wait.name) in RECEIVES and abs(wait.end - period.end) < EARLINESS_MAX_S:
                period = period._replace(end=wait.start)
        for wait in timetable.blocking_waits(limit):
            has_slept = any(period.start <= sleep.start < wait.start for sleep in timetable.sleeps)
            is_outlasted = wait.end >= period.start + limit.node.seconds
            if (is_outlasted and not has_slept) or timetable.kind_of(wait.name) == "receive in a step":
                start = wait.end
        counted = timetable.counted(limit._replace(period=period._replace(start=start)), timetable.sleeps, [])
        if counted > limit.node.seconds + LATENESS_MAX_S:
            yield f"the timeout {period.name!r} of {limit.node.seconds} s has not expired after {counted:.0f} s"


def counted_across_runs(tree: Node, notes: list[Note]) -> Iterator[str]:
    """In a workflow of release 0.5.0, a timeout has its whole time in each run, and ends no sleep."""
    timetable = Timetable(tree, notes)
    for limit in timetable.limits("expired"):
        name, start, end = limit.period
        if limit.node.parts[0].has(*OUTLASTING):
            continue
        for wait in timetable.waits + timetable.sleeps:
            if start <= wait.start < end < wait.end + limit.node.seconds - EARLINESS_MAX_S:
                yield f"the timeout {name!r} has counted during the wait for {wait.name!r}"
