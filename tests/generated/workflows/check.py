"""Putting one generated workflow through suspensions, deaths and deploys."""

from __future__ import annotations

import random
from collections.abc import Iterator
from typing import Any

import zcluster
from tests.generated.workflows import oracle, timeouts, trees
from tests.generated.workflows.program import Program
from tests.generated.workflows.simulation import RUNS_MAX, Life
from tests.generated.workflows.trees import Node

LATENESS_MAX_S = 30


def live(tree: Node, seed: int, deaths: frozenset[int] = frozenset(), deploy: str = "", is_early: bool = False) -> Life:
    """Run a workflow to its end.

    Args:
        deploy: the kind of version that replaces the first one at a death.
        is_early: the workflow counts as having begun on release 0.5.0.
    """
    life = Life(deaths)
    chance = random.Random(seed)
    version = "first"

    @zcluster.job(name="generated:workflow")
    async def workflow() -> Any:
        return await Program(zcluster.current_job(), life.note, version).main(tree)

    life.enqueue(workflow)
    if is_early:
        life.store_early_step()
    for _ in range(RUNS_MAX):
        record = life.run_once(workflow)
        if record.state == "failed" and version.startswith("unfit") and "stored result" in record.error:
            version, deploy = "first", ""
            life.retry()
        elif record.state != "waiting":
            break
        elif deploy and oracle.names(life.notes, "died"):
            version = _next_version(deploy, tree, life)
        life.finish_children()
        if record.wait and record.wait.pending and record.wait.signal.startswith("sent/") and chance.random() < 0.6:
            life.seconds += chance.uniform(0, max(0, record.due - life.now()) / 1e9)
            life.send(record.wait.step, "a message")
    return life


def _next_version(deploy: str, tree: Node, life: Life) -> str:
    if deploy == "extended":
        return deploy
    blocking = {node.name for node in tree.walk() if node.kind == "blocking step"}
    stored = [name for name in oracle.names(life.notes, "returned") if name in blocking]
    return f"unfit {stored[-1]}" if stored else "first"


def _judge(tree: Node, life: Life) -> Iterator[str]:
    if life.job().record.state != "done":
        yield f"the job is {life.result()}"
    yield from oracle.violations(tree, life.notes)
    yield from timeouts.expired_too_soon(tree, life.notes)
    for name in oracle.names(life.notes, "began"):
        if name.endswith(("WrongType", "Suspend", "Halt", "InvalidInput", "RuntimeError", "InvalidStateError")):
            yield f"a handler has acted on an exception that the plain function does not raise: {name}"


def _compare_with_plain(tree: Node, life: Life) -> Iterator[str]:
    plain = Life()
    with plain.process() as loop:
        result = loop.run_until_complete(Program(oracle.PlainRun(), plain.note).main(tree))
    if life.result() != result:
        yield f"the result is {life.result()}, but the plain function returns {result}"
    if different := set(oracle.names(life.notes, "ended")) ^ set(oracle.names(plain.notes, "ended")):
        yield f"the effects differ from the plain function's in {sorted(different)}"
    if abs(life.seconds - plain.seconds) > LATENESS_MAX_S:
        yield f"it took {life.seconds:.0f} s, but the plain function takes {plain.seconds:.0f} s"


def faults(seed: int, points_max: int = 3) -> Iterator[str]:
    """Yield what goes wrong with a workflow: undisturbed, and with a death or a deploy at some of its points."""
    tree = trees.generate(seed)
    calm = live(tree, seed)
    yield from _judge(tree, calm)
    yield from timeouts.met_too_late(tree, calm.notes)
    if not tree.has(*trees.BLOCKING_WAITS):
        yield from _compare_with_plain(tree, calm)
    chance = random.Random(seed)
    points = chance.sample(range(1, calm.points + 1), min(points_max, calm.points))
    for number, point in enumerate(points):
        deploy = ("", "extended", "unfit")[(seed + number) % 3]
        deaths = frozenset({point, point + chance.randint(1, 30)})
        for fault in _judge(tree, live(tree, seed, deaths, deploy)):
            yield f"with deaths at {sorted(deaths)} and the deploy {deploy!r}, {fault}"
    if tree.has(*trees.TIMEOUTS):
        deaths = frozenset(points[: seed % 3])
        early = live(tree, seed, deaths, is_early=True)
        for fault in (*_judge(tree, early), *timeouts.counted_across_runs(tree, early.notes)):
            yield f"begun on release 0.5.0 and with deaths at {sorted(deaths)}, {fault}"
