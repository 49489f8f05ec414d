"""Putting one generated workflow through suspensions, deaths, cancellations and deploys."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any

import zcluster
from tests.generated.workflows import oracle, plain, promises, timeouts, trees
from tests.generated.workflows.program import Program
from tests.generated.workflows.trees import Node
from tests.generated.workflows.world import Trouble, World
from zcluster.jobs.model.records import JobRecord
from zcluster.jobs.values import decode_plain

RUNS_MAX = 2000
IDLE_RUNS_MAX = 3
WAKING_MAX_S = 11
"""A job that collects many children may notice one's end 10 seconds late. The extended version adds such a sleep."""
FOREIGN_ERRORS = ("WrongType", "Suspend", "Restart", "Halt", "InvalidInput", "RuntimeError", "InvalidStateError")


def is_explicit(seed: int) -> bool:
    return seed % 7 >= 2


def _limited_children(tree: Node) -> Iterator[str]:
    """Yield the blocking waits for children that a timeout surrounds, with nothing between that could outlast it."""
    for node in tree.walk():
        if node.kind in trees.TIMEOUTS and not node.parts[0].has(*timeouts.OUTLASTING, *trees.FORKS):
            yield from (inner.name for inner in node.parts[0].walk() if inner.kind == "child")


class Driver:
    """Runs a workflow to its end. A job that fails or is cancelled is retried once, and again after a bad deploy."""

    def __init__(self, tree: Node, seed: int, trouble: Trouble) -> None:
        self.world = World(tree, seed, trouble)
        self._tree = tree
        self._chance = random.Random(seed)
        self._trouble = trouble
        self._deploy = trouble.deploy
        self._version = "first"
        self._may_retry = True
        self._limits_children = False
        self._idle_runs = 0

    def _make_job(self) -> Callable[..., Any]:
        @zcluster.job(name="generated:workflow", retries=self._tree.retries)
        async def workflow(restarts: int) -> Any:
            run, world = zcluster.current_job(), self.world
            attempts = len(oracle.names(oracle.split(world.notes, "history")[-1], "attempt"))
            program = Program(run, world.note, self._version, 1, restarts, attempts, world.count_failures)
            program.limits_children = self._limits_children
            return await program.main(self._tree)

        return workflow

    def live(self) -> World:
        world, workflow = self.world, self._make_job()
        world.enqueue(workflow, 0)
        if self._trouble.is_early:
            world.store_early_step()
            world.count_as_early()
        for _ in range(RUNS_MAX):
            old, known, is_signalled = world.job().record, len(world.notes), world.is_signalled()
            try:
                self._note_change(old, world.run_once(workflow))
                self._check_limit(world.job().record)
                self._check_progress(known, is_signalled)
                self._wait()
            except AssertionError as error:
                world.complaints.append(str(error))
            if world.complaints or (world.job().record.state != "waiting" and not self._maybe_retry()):
                break
        else:
            world.complaints.append(f"the job has not ended after {RUNS_MAX} runs")
        return world

    def _note_change(self, old: JobRecord, new: JobRecord) -> None:
        world = self.world
        if decode_plain(new.arguments) != decode_plain(old.arguments):
            self._begin_history("restart")
        elif new.failures > old.failures and self._version.startswith("unfit") and "stored result" in new.error:
            world.announce("halted")
        elif new.failures > old.failures and "could never end it" in new.error:
            assert not self._limits_children and not self._trouble.is_early, new.error
            assert self._tree.has(*trees.TIMEOUTS, "wait"), "a wait was refused, although there is no timeout"
            self._limits_children = True
            world.announce("halted")
        elif new.failures > old.failures and new.state == "waiting" and new.undoing is None:
            world.announce("attempt", "failed")
        elif self._deploy and oracle.names(world.notes, "died"):
            self._version = self._next_version()

    def _check_limit(self, record: JobRecord) -> None:
        """Complain if the job waits for a child without a limit, directly under a timeout."""
        wait = record.wait
        if record.undoing is None and wait and wait.pending and not wait.until and not self._trouble.is_early:
            assert wait.step.partition(".")[0] not in set(_limited_children(self._tree)), "a timeout cannot fire"

    def _begin_history(self, reason: str) -> None:
        self.world.announce("history", reason)
        if self._version.startswith("unfit"):
            self._version = "first"

    def _next_version(self) -> str:
        if self._deploy == "extended":
            return self._deploy
        blocking = {node.name for node in self._tree.walk() if node.kind == "blocking step"}
        history = oracle.without_cancelled_work(oracle.split(self.world.notes, "history")[-1])
        stored = [name for name in oracle.names(history, "returned") if name in blocking]
        return f"unfit {stored[-1]}" if stored else "first"

    def _check_progress(self, known: int, is_signalled: bool) -> None:
        """Complain if signals wake the job again and again, and its runs do nothing new."""
        notes = self.world.notes
        earlier = {note[:2] for note in oracle.split(notes[:known], "history", "attempt")[-1]}
        is_idle = is_signalled and all(note[:2] in earlier and note.kind != "died" for note in notes[known:])
        self._idle_runs = self._idle_runs + 1 if is_idle else 0
        if self._idle_runs > IDLE_RUNS_MAX:
            self.world.complaints.append("the job is woken in a busy loop")

    def _wait(self) -> None:
        world, record = self.world, self.world.job().record
        wait = record.wait if record.state == "waiting" else None
        is_own_name = wait and wait.pending and wait.signal.startswith("sent/") and wait.step not in trees.MAILBOXES
        if is_own_name and self._chance.random() < 0.6:
            world.send_at(self._chance.uniform(0, max(0, record.due - world.now()) / 1e9), wait.step)
        for seconds in world.wait():
            for source in promises.awaited_sources(self._tree, world.notes) if seconds > WAKING_MAX_S else ():
                if world.has_arrived(source):
                    world.complaints.append(f"the job sleeps on, although {source!r} has something for it")
                    return

    def _maybe_retry(self) -> bool:
        world, state = self.world, self.world.job().record.state
        is_halted = bool(oracle.names(oracle.split(world.notes, "job")[-1], "halted"))
        world.announce("job", state)
        if state == "done" or not (is_halted or self._may_retry):
            return False
        if is_halted:
            self._version, self._deploy = "first", ""
        else:
            self._may_retry = False
        world.seconds += 1
        world.retry()
        if oracle.names(oracle.split(world.notes, "history")[-1], "undoing"):
            self._begin_history("retry")
        elif not is_halted or state == "cancelled":
            world.announce("attempt", "retry")
        return True


def _first_attempts(world: World) -> Iterator[list[oracle.Note]]:
    """Yield the notes of the attempts whose timeouts know nothing of an earlier one."""
    for history in oracle.split(oracle.without_cancelled_work(world.notes), "history"):
        yield [note for note in oracle.split(history, "attempt")[0] if note.kind != "sent"]


def _judge(tree: Node, world: World) -> Iterator[str]:
    yield from world.complaints
    state, outcomes = world.job().record.state, oracle.names(world.notes, "outcome")
    if state == "done" and repr(world.result()) not in outcomes[-2:]:
        yield f"the result is {world.result()}, but the function has returned {outcomes[-1]}"
    yield from oracle.violations(tree, world.notes)
    yield from promises.broken(tree, world.notes, world.unreceived())
    for notes in _first_attempts(world):
        yield from timeouts.expired_too_soon(tree, notes)
    for name in oracle.names(oracle.without_cancelled_work(world.notes), "began"):
        if name.endswith(FOREIGN_ERRORS):
            yield f"a handler has acted on an exception that the plain function does not raise: {name}"


def _pauses_while_unwinding(tree: Node) -> bool:
    """Return whether a `finally` block has an `asyncio.sleep`, which then delays each suspension that passes it."""
    return any(node.kind == "finally" and node.parts[1].has("pause") for node in tree.walk())


def _sleeps_after_a_cancel_scope(tree: Node) -> bool:
    """Return whether a `finally` block inside a scope of AnyIO has a `run.sleep`, which passes in full at its call."""
    inside = (node for scope in tree.walk() if scope.kind in trees.CANCEL_SCOPES for node in scope.parts[0].walk())
    return any(node.kind == "finally" and node.parts[1].has("sleep") for node in inside)


def troubles(seed: int, points: int, points_max: int) -> Iterator[Trouble]:
    """Yield a death, a deploy or a cancellation for some of a life's points. With all points, yield both for each."""
    chance = random.Random(seed)
    for number, point in enumerate(chance.sample(range(1, points + 1), min(points_max, points))):
        later = point + chance.randint(1, 30)
        is_cancelled = is_explicit(seed) and number % 3 == 2
        if is_cancelled or (is_explicit(seed) and points_max >= points):
            deaths = frozenset(chance.choice(((), (later,), (chance.randint(1, point),))))
            yield Trouble(deaths, cancel_at=point, manner=chance.choice(("goes on", "is stopped", "waits")))
        if not is_cancelled or points_max >= points:
            deploy = ("", "extended", "unfit")[(seed + number) % 3]
            yield Trouble(frozenset({point, later}), deploy, is_hasty=chance.random() < 0.5)


def faults(tree: Node, seed: int, points_max: int = 3) -> Iterator[str]:
    """Yield what goes wrong with a workflow: undisturbed, and with trouble at some of its points."""
    calm = Driver(tree, seed, Trouble()).live()
    yield from _judge(tree, calm)
    for notes in _first_attempts(calm):
        yield from timeouts.met_too_late(tree, notes)
    has_limit = is_explicit(seed) and (_pauses_while_unwinding(tree) or _sleeps_after_a_cancel_scope(tree))
    if not tree.has(*trees.BLOCKING_WAITS) and not has_limit:
        yield from plain.differences(tree, seed, calm.notes)
    chosen = list(troubles(seed, calm.points, points_max))
    for trouble in chosen:
        for fault in _judge(tree, Driver(tree, seed, trouble).live()):
            yield f"with {trouble}, {fault}"
    if tree.has(*trees.TIMEOUTS) and not is_explicit(seed):
        trouble = Trouble(frozenset(min(one.deaths) for one in chosen[: seed % 3]), is_early=True)
        early = Driver(tree, seed, trouble).live()
        for fault in (*_judge(tree, early), *timeouts.counted_across_runs(tree, next(_first_attempts(early)))):
            yield f"with {trouble}, {fault}"


def _smaller(tree: Node) -> Iterator[Node]:
    for index, part in enumerate(tree.parts):
        if len(tree.parts) > (1 if tree.kind == "sequence" else 2):
            yield replace(tree, parts=tree.parts[:index] + tree.parts[index + 1 :])
        simplest = [] if part.kind == "step" else [replace(part, kind="step", parts=[])]
        for other in (*simplest, *part.parts, *_smaller(part)):
            yield replace(tree, parts=[*tree.parts[:index], other, *tree.parts[index + 1 :]])


def shrink(tree: Node, seed: int, points_max: int) -> tuple[str, str]:
    """Return the outline of a smaller tree that still goes wrong, and its fault."""
    while smaller := next((one for one in _smaller(tree) if any(faults(one, seed, points_max))), None):
        tree = smaller
    return tree.outline(), next(faults(tree, seed, points_max))
