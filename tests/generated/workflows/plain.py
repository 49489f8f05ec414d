"""A generated workflow as a plain asyncio function, with the same schedule of messages and children."""

from __future__ import annotations

import asyncio
import inspect
import itertools
import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any, NamedTuple

import zcluster
from tests.generated.workflows import oracle
from tests.generated.workflows.oracle import Note
from tests.generated.workflows.program import Declined, Program
from tests.generated.workflows.trees import Node, Retries
from tests.generated.workflows.world import Message, Observed, schedule
from zcluster.jobs.workflow.journal import Suspend

LATENESS_MAX_S = 30
TURN_S = 1e-4


class Arrival(NamedTuple):
    at: float
    value: str


class ChildFailed(zcluster.JobFailed):
    def __init__(self) -> None:
        pass


@dataclass
class PlainSteps:
    options: Retries

    async def step(self, name: str, function: Callable[..., Any], *args: Any) -> Any:
        assert inspect.iscoroutinefunction(function)
        for failures in itertools.count(1):
            try:
                return await function(*args)
            except Declined:
                if failures > self.options.retries:
                    raise
            if self.options.backoff:
                await asyncio.sleep(self.options.pause(failures))


class PlainRun:
    """Stands for a `Run`.

    Args:
        order: messages and children. If several are there at once, any order is right, so the workflow's is taken.
    """

    def __init__(self, tree: Node, messages: list[Message], order: list[str]) -> None:
        self.aio = SimpleNamespace(sleep=self.sleep, receive=self._receive, result=self._result)
        self._nodes = {node.name: node for node in tree.walk()}
        self._messages = messages
        self._order = order
        self._waiters: dict[asyncio.Future[None], Callable[[], Arrival]] = {}
        self._timer: asyncio.TimerHandle | None = None

    def step(self, name: str, function: Callable[..., Any], *args: Any) -> Any:
        return function(*args)

    def options(self, **options: Any) -> PlainSteps:
        return PlainSteps(Retries(**options))

    def sleep(self, name: str, seconds: float) -> Any:
        return asyncio.sleep(seconds)

    def undo(self, *_: object) -> None:
        pass

    def restart(self, *_: object) -> None:
        asyncio.get_running_loop().stop()
        raise Suspend

    def enqueue(self, name: str, *_: object) -> Arrival:
        return Arrival(asyncio.get_running_loop().time() + self._nodes[name.partition(".")[0]].seconds, name)

    async def _result(self, child: Arrival, timeout: float | None) -> str:
        if not await self._arrives(lambda: child, timeout):
            raise zcluster.Timeout(child.value)
        if self._nodes[child.value.partition(".")[0]].kind == "failing child":
            raise ChildFailed
        return child.value

    async def _receive(self, mailbox: str, timeout: float | None) -> str | None:
        def oldest() -> Message:
            return next(message for message in self._messages if message.mailbox == mailbox)

        if not await self._arrives(lambda: Arrival(oldest().at, oldest().text), timeout):
            return None
        message = oldest()
        self._messages.remove(message)
        return message.text

    async def _arrives(self, next_arrival: Callable[[], Arrival], timeout: float | None) -> bool:
        future = asyncio.get_running_loop().create_future()
        self._waiters[future] = next_arrival
        self._serve_later()
        try:
            await asyncio.wait([future], timeout=timeout)
        finally:
            del self._waiters[future]
            self._serve_later()
        return future.done()

    def _serve_later(self, at: float = 0) -> None:
        loop = asyncio.get_running_loop()
        if self._timer is not None:
            self._timer.cancel()
        self._timer = loop.call_at(max(at, loop.time()) + TURN_S, self._serve)

    def _serve(self) -> None:
        """End one wait. Among those for one message, that is the oldest."""
        arrivals = {future: next_arrival() for future, next_arrival in self._waiters.items()}
        now = asyncio.get_running_loop().time()
        if ready := [future for future, arrival in arrivals.items() if arrival.at <= now]:
            min(ready, key=lambda future: self._rank(arrivals[future].value)).set_result(None)
        elif arrivals:
            self._serve_later(min(arrival.at for arrival in arrivals.values()))

    def _rank(self, value: str) -> float:
        return self._order.index(value) if value in self._order else math.inf


def _arrivals(notes: list[Note]) -> list[str]:
    return [note.name.partition(" by ")[0] for note in notes if note.kind in ("received", "collected")]


def _until_outcome(notes: list[Note]) -> list[Note]:
    """Return the notes up to the function's first outcome. A restart in a run that is unwinding is none."""
    kept = []
    for run in oracle.split(notes, "run"):
        live = oracle.before(run, "unwinding")
        for index, note in enumerate(live):
            if note.kind == "outcome":
                return kept + live[: index + 1]
        kept += live
    return [*kept, Note("outcome", "none", math.inf)]


def _run(tree: Node, run: PlainRun, restarts: int, start: float) -> list[Note]:
    life = Observed()
    life.seconds = start
    with life.process() as loop:
        program = Program(run, life.note, restarts=restarts, count_failures=life.count_failures)
        task = loop.create_task(program.main(tree))
        task.add_done_callback(lambda _: loop.stop() if life.notes[-1].kind != "over" else None)
        loop.run_forever()
        life.note("over")
    return _until_outcome(life.notes)


def _effects(notes: list[Note]) -> dict[tuple[str, str, int], float]:
    times: dict[tuple[str, str, int], float] = {}
    for kind, name, at in notes:
        if kind in ("ended", "failed", "outcome"):
            times[kind, name, sum(key[:2] == (kind, name) for key in times)] = at
    return times


def differences(tree: Node, seed: int, notes: list[Note]) -> Iterator[str]:
    """Compare the first attempt of each history in an undisturbed life with the plain function."""
    messages, restarts = schedule(tree, seed), 0
    for history in oracle.split(notes, "history"):
        restarts += oracle.names(history, "history") == ["restart"]
        actual = _until_outcome(oracle.split(history, "attempt")[0])
        run = PlainRun(tree, list(messages), _arrivals(actual))
        effects, expected = _effects(actual), _effects(_run(tree, run, restarts, history[0].at))
        if different := effects.keys() ^ expected.keys():
            ours, theirs = sorted(different & effects.keys()), sorted(different & expected.keys())
            yield f"only the workflow has {ours}, and only the plain function has {theirs}"
        for key, at in effects.items():
            if abs(at - expected.get(key, at)) > LATENESS_MAX_S:
                yield f"{key} came after {at:.0f} s, but in the plain function after {expected[key]:.0f} s"
        received = set(_arrivals(history))
        messages = [message for message in messages if message.text not in received]
