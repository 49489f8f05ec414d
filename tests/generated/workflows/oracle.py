"""Check the observable behaviour of a workflow. This module knows nothing of how zcluster replays."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from tests.generated.workflows.trees import Node

ROUNDING_S = 0.002


class Note(NamedTuple):
    """One observation.

    Attributes:
        kind: "run" and "died" for a run; "called", "began", "ended" and "returned" for a step; "timed" and "expired"
            for a sleep or a timeout, and "met" for a timeout that has not expired;
            "unwinding" for each node that a wait leaves, and then "suspended" for the wait.
    """

    kind: str
    name: str
    at: float


class PlainRun:
    """Stands for a `Run`, and turns the workflow into a plain function."""

    def step(self, name: str, function: Callable[..., Any], *args: Any) -> Any:
        return function(*args)

    def sleep(self, name: str, seconds: float) -> Any:
        return asyncio.sleep(seconds)


def names(notes: list[Note], kind: str) -> list[str]:
    return [note.name for note in notes if note.kind == kind]


def violations(tree: Node, notes: list[Note], scale: float = 1.0) -> list[str]:
    """Return the reasons why no uninterrupted run could have left these notes."""
    return [*_repeated_steps(notes), *_abandoned_paths(notes), *_early_ends(tree, notes, scale)]


def _repeated_steps(notes: list[Note]) -> Iterator[str]:
    """A step may begin again only if the run that began it has died before the step returned."""
    begun: set[str] = set()
    open_in_this_run: set[str] = set()
    for note in notes:
        if note.kind == "run":
            open_in_this_run.clear()
        elif note.kind == "died":
            begun -= open_in_this_run
        elif note.kind == "returned":
            open_in_this_run.discard(note.name)
        elif note.kind == "began":
            if note.name in begun:
                yield f"the step {note.name!r} ran again"
            begun.add(note.name)
            open_in_this_run.add(note.name)


def _abandoned_paths(notes: list[Note]) -> Iterator[str]:
    """The last run goes through the whole function, so it must account for each effect of the earlier ones."""
    start = max(index for index, note in enumerate(notes) if note.kind == "run")
    for name in sorted(set(names(notes, "began")) - set(names(notes[start:], "called"))):
        yield f"the step {name!r} ran, but is not on the path of the last run"
    for name in sorted(set(names(notes, "returned")) - set(names(notes, "ended"))):
        yield f"the step {name!r} returned without having run"


def _early_ends(tree: Node, notes: list[Note], scale: float) -> Iterator[str]:
    seconds = {node.name: node.seconds * scale for node in tree.walk()}
    deadlines: dict[str, float] = {}
    for note in notes:
        if note.kind == "timed":
            deadlines.setdefault(note.name, note.at + seconds[note.name.partition(".")[0]])
        elif note.kind == "expired" and note.at < deadlines[note.name] - ROUNDING_S:
            yield f"the time of {note.name!r} ended early"
