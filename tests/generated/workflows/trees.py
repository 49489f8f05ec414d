"""Seeded workflows, as trees that `program` interprets."""

from __future__ import annotations

import itertools
import math
import random
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

OLDER_BLOCKING_WAITS = ("receive", "child", "blocking sleep", "receive in a step")
EXPLICIT_BLOCKING_WAITS = ("kept receive", "retried blocking step")
BLOCKING_WAITS = OLDER_BLOCKING_WAITS + EXPLICIT_BLOCKING_WAITS
EXPLICIT_LEAVES = (
    *("aio receive",) * 7,
    *("aio sleep", "aio result", "retried step", "undo") * 3,
    *("failing child", "undo in a step", "flaky step", "flaky body", "restart"),
)
MESSAGE_LEAVES = (*("aio receive",) * 6, "step", "aio sleep", "failing step", "retried step", "aio result")
RECEIVES = ("aio receive", "kept receive")
RETRIED_STEPS = ("retried step", "retried blocking step", "undo in a step")
MAILBOXES = ("mailbox a", "mailbox b")
VARIANTS = 144
LEAVES = ("step",) * 5 + ("sleep",) * 4 + ("blocking step", "thread step", "failing step", "slow cleanup")
SEQUENTIAL = ("sequence", "loop", "try", "finally", "catch all")
CANCEL_SCOPES = ("fail_after", "move_on_after")
TIMEOUTS = ("wait_for", "timeout", "timeout_at", "call_later", *CANCEL_SCOPES)
FORKS = ("gather", "group", "race", "wait", "as_completed", "semaphore", "queue")
UNFIT_FOR_SCOPES = ("semaphore", "group")
"""The first can drop the message by which AnyIO knows its cancellation. While the second waits for its tasks, AnyIO
keeps the loop busy, so the simulated clock would stand still."""


class Retries(NamedTuple):
    """The options of a step."""

    retries: int
    backoff: float
    backoff_max: float | None

    def pause(self, failures: int) -> float:
        return min(self.backoff * 2 ** (failures - 1), self.backoff_max or math.inf)


@dataclass
class Node:
    """One form. `seconds` is the length of a step, a sleep, a child or a timeout. `variant` chooses its options."""

    kind: str
    name: str
    seconds: float
    parts: list[Node] = field(default_factory=list)
    variant: int = 0

    @property
    def mailbox(self) -> str:
        return MAILBOXES[self.variant % 4 == 0]

    @property
    def retries(self) -> int:
        """Those of a step, or for the root those of the job."""
        return self.variant % 3

    @property
    def failures(self) -> int:
        """The number of a flaky or retried step's first calls that raise an exception."""
        return self.variant // 3 % 4

    @property
    def options(self) -> Retries:
        has_backoff = self.variant // 12 % 4 > 0 and self.kind != "undo in a step"
        backoff = self.seconds * 0.37 if has_backoff else 0
        return Retries(self.retries + 1, backoff, backoff * 1.5 if backoff and self.variant // 48 == 0 else None)

    def walk(self) -> Iterator[Node]:
        yield self
        for part in self.parts:
            yield from part.walk()

    def has(self, *kinds: str) -> bool:
        return any(node.kind in kinds for node in self.walk())

    def outline(self, indent: str = "") -> str:
        lines = [f"{indent}{self.kind} {self.name} ({self.seconds} s, variant {self.variant})"]
        return "\n".join(lines + [part.outline(indent + "  ") for part in self.parts])


def generate(seed: int, is_explicit: bool = False, depth_max: int = 3) -> Node:
    """Return a workflow. One in five has no concurrency, and every other one may wait without `await`.

    Args:
        is_explicit: it also has the waits of `run.aio`, retries and compensations, and may restart or fail. One in
            three of these has mostly receives.
    """
    chance = random.Random(seed)
    numbers = itertools.count()
    forms = SEQUENTIAL if seed % 5 == 0 else SEQUENTIAL + TIMEOUTS + FORKS
    leaves = LEAVES + OLDER_BLOCKING_WAITS * 2 if seed % 2 else LEAVES
    if is_explicit:
        leaves = MESSAGE_LEAVES if seed % 3 == 0 else leaves + EXPLICIT_LEAVES
        leaves += EXPLICIT_BLOCKING_WAITS * (len(leaves) // 11) if seed % 2 else ()

    def node(kind: str) -> Node:
        seconds = round(chance.uniform(1000, 9000), 3)
        return Node(kind, f"n{next(numbers)}", seconds, variant=chance.randrange(VARIANTS) if is_explicit else 0)

    def grow(depth: int, is_branch: bool, forms: tuple[str, ...]) -> Node:
        if depth == 0 or (depth < depth_max and chance.random() < 0.3):
            return node(chance.choice((*leaves, "pause") if is_branch else leaves))
        form = node(chance.choice(forms))
        count = chance.randint(2, 3) if form.kind in FORKS else 2
        if form.kind in CANCEL_SCOPES:
            forms = tuple(kind for kind in forms if kind not in UNFIT_FOR_SCOPES)
        form.parts = [grow(depth - 1, is_branch or form.kind in FORKS, forms) for _ in range(count)]
        return form

    guarded = Node("try", "all", 0, [grow(depth_max, is_branch=False, forms=forms), node("step")])
    if not is_explicit:
        return Node("sequence", "root", 0, [node("step"), guarded, node("sleep"), node("step")])
    first = node(chance.choice(("step", "undo")))
    unguarded = grow(depth_max - 1, is_branch=False, forms=forms)
    last = node(chance.choice(("step", "flaky step", "flaky body", "restart")))
    return Node("sequence", "root", 0, [first, guarded, unguarded, last], chance.randrange(VARIANTS))
