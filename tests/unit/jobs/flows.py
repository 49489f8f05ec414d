"""What the tests of workflows on a simulated clock have in common."""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import Callable
from typing import Any

import pytest

import zcluster
from tests.generated.workflows.simulation import Life
from zcluster.client import steps
from zcluster.jobs.calls import single_job, step_report

DAY = 86_400
HANDLE = single_job.Handle("default", "job", "")
effects: list[Any] = []


@pytest.fixture(autouse=True)
def no_effects() -> None:
    effects.clear()


def note(effect: Any) -> Any:
    effects.append(effect)
    return effect


async def work(effect: Any, seconds: float = 1) -> Any:
    await asyncio.sleep(seconds)
    return note(effect)


def fail_first(times: int, effect: str) -> str:
    note(effect)
    if effects.count(effect) <= times:
        raise ConnectionError(effect)
    return effect


@zcluster.job
def echo(value: Any) -> Any:
    return value


class Flow(Life):
    """The life of one job of this function."""

    def __init__(self, function: Callable[..., Any], *args: Any, retries: int = 0, deaths=frozenset()) -> None:
        super().__init__(deaths)
        self.function = zcluster.job(name=f"flows:{uuid.uuid4().hex}", retries=retries)(function)
        self.enqueue(self.function, *args)

    def run(self) -> Any:
        return self.run_once(self.function)

    def end(self) -> Any:
        return self.finish(self.function)

    def info(self) -> Any:
        return steps.run(self.client.kv, single_job.info(HANDLE))

    def steps(self) -> list[tuple[str, str, str]]:
        return [
            (one.name, one.kind, one.state) for one in steps.run(self.client.kv, step_report.describe(HANDLE, True))
        ]


@zcluster.job(name="flows:stored")
async def stored(month: int) -> list[Any]:
    """The workflow of `format-1-compensations.json`."""
    run = zcluster.current_job()
    run.progress(month)
    if month == 1:
        run.restart(2)
    run.undo("refund", note, f"refund {month}")
    run.step("bill", lambda: run.step("card", note, f"card {month}"))
    return await asyncio.gather(run.aio.receive("a"), run.aio.receive("b", timeout=DAY))
