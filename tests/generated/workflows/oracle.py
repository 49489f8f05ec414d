"""Check the observable behaviour of a workflow. This module knows nothing of how zcluster replays."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import takewhile
from typing import NamedTuple

from tests.generated.workflows.trees import RECEIVES, Node

ROUNDING_S = 0.002


class Note(NamedTuple):
    """One observation.

    Attributes:
        kind: "run" and "died" for a run; "called", "began", "ended" and "returned" for a step; "timed" and "expired"
            for a sleep or a timeout, and "met" for a timeout that has not expired;
            "unwinding" for each node that a wait leaves, and then "suspended" for the wait.
            "outcome" when the function returns, raises or restarts; "job" with the state in which the job has ended;
            "cancelled" for a cancellation; "attempt" and "history" when a further one of these begins.
            "tried", "failed" and "exhausted" for a step that may be retried.
            "sent" and "received" for a message, and "collected" for a child; "listening" and "deaf" around their waits.
            "registering", "registered", "undoing" and "undone" for a compensation.
    """

    kind: str
    name: str
    at: float


def names(notes: list[Note], kind: str) -> list[str]:
    return [note.name for note in notes if note.kind == kind]


def split(notes: list[Note], *kinds: str) -> list[list[Note]]:
    """Divide the notes before each one of these kinds."""
    parts: list[list[Note]] = [[]]
    for note in notes:
        if note.kind in kinds and parts[-1]:
            parts.append([])
        parts[-1].append(note)
    return parts


def before(notes: list[Note], *kinds: str) -> list[Note]:
    return list(takewhile(lambda note: note.kind not in kinds, notes))


def without_cancelled_work(notes: list[Note]) -> list[Note]:
    """Let each cancellation look like a death. A cancelled run may go on, but stores nothing."""
    kept = []
    for run in split(notes, "run", "attempt", "history"):
        kept += before(run, "cancelled")
        kept += [Note("died", "cancelled", note.at) for note in run if note.kind == "cancelled"]
    return kept


def violations(tree: Node, notes: list[Note], scale: float = 1.0) -> list[str]:
    """Return the reasons why no uninterrupted run could have left these notes."""
    found = []
    for history in split(without_cancelled_work(notes), "history"):
        found += [*_untrusted_results(history), *_early_ends(tree, history, scale)]
        for attempt in split(history, "attempt"):
            found += [*_repeated_steps(attempt), *_abandoned_paths(attempt)]
    return found


def _untrusted_results(notes: list[Note]) -> Iterator[str]:
    """In all attempts with one history, a step returns only after it has run, and then never runs again."""
    ended, returned = set(), set()
    for note in notes:
        if note.kind == "ended":
            ended.add(note.name)
        elif note.kind == "returned":
            returned.add(note.name)
            if note.name not in ended:
                yield f"the step {note.name!r} returned without having run"
        elif note.kind in ("began", "tried") and note.name in returned:
            yield f"the step {note.name!r} ran again after it had returned"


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
    last = split(notes, "run")[-1]
    complete = [run for run in split(notes, "run") if names(run, "outcome") and not names(run, "died")]
    if not complete or "cancelled" in names(last, "died"):
        return
    for name in sorted({*names(notes, "began"), *names(notes, "tried")} - set(names(complete[-1], "called"))):
        yield f"the step {name!r} ran, but is not on the path of the last run"


def _early_ends(tree: Node, notes: list[Note], scale: float) -> Iterator[str]:
    seconds = {node.name: node.seconds * scale for node in tree.walk()}
    deadlines: dict[str, float] = {}
    for note in notes:
        if note.kind == "attempt":  # on another path, a call may get the timeout of the one that had its number
            seconds |= {node.name: 0 for node in tree.walk() if node.kind in RECEIVES}
            deadlines = {name: at for name, at in deadlines.items() if seconds[name.partition(".")[0]]}
        elif note.kind == "timed":
            deadlines.setdefault(note.name, note.at + seconds[note.name.partition(".")[0]])
        elif note.kind == "expired" and note.at < deadlines[note.name] - ROUNDING_S:
            yield f"the time of {note.name!r} ended early"
