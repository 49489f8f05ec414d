"""Seeded workflows, as trees that `program` interprets."""

from __future__ import annotations

import itertools
import random
from collections.abc import Iterator
from dataclasses import dataclass, field

BLOCKING_WAITS = ("receive", "child", "blocking sleep", "receive in a step")
LEAVES = ("step",) * 5 + ("sleep",) * 4 + ("blocking step", "thread step", "failing step", "slow cleanup")
SEQUENTIAL = ("sequence", "loop", "try", "finally", "catch all")
CANCEL_SCOPES = ("fail_after", "move_on_after")
TIMEOUTS = ("wait_for", "timeout", "timeout_at", "call_later", *CANCEL_SCOPES)
FORKS = ("gather", "group", "race", "wait", "as_completed", "semaphore", "queue")
UNFIT_FOR_SCOPES = ("semaphore", "group")
"""The first can drop the message by which AnyIO knows its cancellation. While the second waits for its tasks, AnyIO
keeps the loop busy, so the simulated clock would stand still."""


@dataclass
class Node:
    """One form. `seconds` is the length of a step, a sleep or a timeout."""

    kind: str
    name: str
    seconds: float
    parts: list[Node] = field(default_factory=list)

    def walk(self) -> Iterator[Node]:
        yield self
        for part in self.parts:
            yield from part.walk()

    def has(self, *kinds: str) -> bool:
        return any(node.kind in kinds for node in self.walk())

    def outline(self, indent: str = "") -> str:
        lines = [f"{indent}{self.kind} {self.name} ({self.seconds} s)"]
        return "\n".join(lines + [part.outline(indent + "  ") for part in self.parts])


def generate(seed: int) -> Node:
    """Return a workflow. One in five has no concurrency, and every other one may wait without `await`."""
    chance = random.Random(seed)
    numbers = itertools.count()
    forms = SEQUENTIAL if seed % 5 == 0 else SEQUENTIAL + TIMEOUTS + FORKS
    leaves = LEAVES + BLOCKING_WAITS * 2 if seed % 2 else LEAVES

    def node(kind: str) -> Node:
        return Node(kind, f"n{next(numbers)}", round(chance.uniform(1000, 9000), 3))

    def grow(depth: int, is_branch: bool, forms: tuple[str, ...]) -> Node:
        if depth == 0 or (depth < 3 and chance.random() < 0.3):
            return node(chance.choice((*leaves, "pause") if is_branch else leaves))
        form = node(chance.choice(forms))
        count = chance.randint(2, 3) if form.kind in FORKS else 2
        if form.kind in CANCEL_SCOPES:
            forms = tuple(kind for kind in forms if kind not in UNFIT_FOR_SCOPES)
        form.parts = [grow(depth - 1, is_branch or form.kind in FORKS, forms) for _ in range(count)]
        return form

    guarded = Node("try", "all", 0, [grow(3, is_branch=False, forms=forms), node("step")])
    return Node("sequence", "root", 0, [node("step"), guarded, node("sleep"), node("step")])
