"""The router records finished tasks for the timeline."""

from __future__ import annotations

from typing import Any

import pytest

from tests.unit.tasks.dispatcher_bench import LONG, A, Bench, context
from zcluster.base.types import MS
from zcluster.tasks.protocol import ANSWERED, DIED, ENDED, RAISED, RETURNED, SHARED, Definition, Done, RunResult, TaskId
from zcluster.tasks.router.timeline import Bar, Timeline


class Recorded(Bench):
    """A dispatcher with a timeline beside it, as the router has them."""

    def __init__(self) -> None:
        super().__init__()
        self.timeline = Timeline(self.now)
        self.timeline.programs[A] = 300
        self.client()
        self.worker(1)

    def ended(self, *results: tuple[int, int, int]) -> None:
        """Worker 1 tells of several runs at once: (task, status, nanoseconds)."""
        told = [RunResult(TaskId(A, number), status, b"", ns) for number, status, ns in results]
        self.timeline.done(self.d, 1, told, self.now)
        self.d.on_results(1, Done(0, told), [None] * len(told), self.now)
        self.take()

    def ask(self, after: int = 0, running: dict[int, int] | None = None) -> dict[str, Any]:
        """`running`: task -> since when."""
        now = [(TaskId(A, number), began) for number, began in (running or {}).items()]
        return self.timeline.answer(after, self.d, {}, now, self.now)


@pytest.fixture
def bench() -> Recorded:
    return Recorded()


def test_runs_that_are_told_together_lie_one_behind_the_other(bench: Recorded) -> None:
    bench.submit(1, 2)
    bench.ended((1, RETURNED | ANSWERED, 20 * MS))
    bench.now += 100 * MS
    bench.ended((2, RAISED, 30 * MS))
    bars = bench.ask()["bars"]
    now = bench.now
    assert bars == [
        Bar("w1", "m:f", 300, RETURNED, 1, now - 120 * MS, now - 100 * MS),
        Bar("w1", "m:f", 300, RAISED, 1, now - 30 * MS, now),
    ]


def test_short_runs_of_a_kind_share_a_bar_until_it_is_told(bench: Recorded) -> None:
    bench.submit(*range(1, 40))
    for number in range(1, 11):
        bench.now += MS
        bench.ended((number, RETURNED, MS // 2))
    first = bench.ask()
    assert [(bar.count, bar.ended - bar.began) for bar in first["bars"]] == [(10, 9 * MS + MS // 2)]
    bench.now += MS
    bench.ended((11, RETURNED, MS // 2))
    assert [bar.count for bar in bench.ask(first["next"])["bars"]] == [1]
    bench.now += MS
    bench.ended((12, RAISED, MS // 2))  # one that failed is seen
    assert [bar.status for bar in bench.ask(first["next"])["bars"]] == [RETURNED, RAISED]


def test_run_without_a_length_began_when_it_was_last_seen(bench: Recorded) -> None:
    bench.submit(1)
    began = bench.now
    bench.now += 300 * MS
    bench.ask(running={1: began})
    bench.now += 50 * MS
    bench.ended((1, DIED, 0))  # of a process that was killed nobody tells how long it ran
    (bar,) = bench.ask()["bars"]
    assert (bar.status, bar.began, bar.ended) == (DIED, began, bench.now)


@pytest.mark.parametrize("on_purpose", [False, True])
def test_task_of_a_killed_worker_is_told_and_marked_when_it_runs_again(bench: Recorded, on_purpose: bool) -> None:
    bench.submit(1)
    bench.timeline.worker_died(bench.d, 1, TaskId(A, 1), bench.now, bench.now + LONG)
    bench.lost(1, 1, charged=not on_purpose)
    bench.worker(1)
    bench.now += 2 * LONG
    bench.ended((1, RETURNED, LONG))
    assert [(bar.status, bar.attempt) for bar in bench.ask()["bars"]] == [(DIED, 1), (RETURNED, 2)]


def test_last_run_of_a_program_that_has_gone_has_its_name(bench: Recorded) -> None:
    bench.submit(1)
    bench.ask()
    bench.d.client_gone(A)
    bench.ended((1, RETURNED, LONG))
    assert bench.ask()["bars"][0].function == "m:f"


def test_progress_by_function(bench: Recorded) -> None:
    bench.submit(*range(1, 8))
    bench.ended((1, RETURNED, 3 * LONG))
    bench.ended((2, RAISED, LONG))
    found = bench.ask()
    assert found["ended"] == {"m:f": [1, 1, 4 * LONG]}
    assert found["unfinished"] == {"m:f": 5}


def test_a_cursor_from_an_earlier_recording_gets_all_current_bars(bench: Recorded) -> None:
    bench.submit(1)
    bench.ended((1, RETURNED, LONG))
    known = bench.ask()["next"]
    bench.now += 60_000 * MS
    assert not bench.timeline.is_wanted(bench.now)  # the router ends it then
    bench.timeline = Timeline(bench.now)
    bench.submit(2)
    bench.ended((2, RETURNED, LONG))
    assert len(bench.ask(known)["bars"]) == 1


def test_bars_are_bounded(bench: Recorded, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Timeline, "ANSWER_MAX", 5)
    for number in range(1, 20):
        bench.submit(number)
        bench.now += 2 * LONG
        bench.ended((number, RETURNED, LONG))
    bars = bench.ask()["bars"]
    assert len(bars) == 5
    assert bars[-1].ended == bench.now


@pytest.mark.parametrize(("name", "status", "sums"), [("", ENDED, []), (SHARED, DIED, [[0, 1, MS]])])
def test_run_that_is_ended_with_its_program_has_neither_died_nor_failed(
    bench: Recorded, name: str, status: int, sums: list[list[int]]
) -> None:
    """The task of a shared program runs on, so its death is a real one."""
    program = Definition(b"another program", b"", name)
    bench.d.distributor.add_definitions(A, [program], [context(program=program)])
    bench.submit(1, context=context(program=program))
    bench.d.client_gone(A, bench.now)
    bench.ended((1, DIED, MS))
    found = bench.ask()
    assert ([bar.status for bar in found["bars"]], list(found["ended"].values())) == ([status], sums)


def test_only_the_latest_functions_are_summed_up(bench: Recorded, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Timeline, "FUNCTIONS_MAX", 2)
    for number, name in enumerate("abc", 1):
        named = context(name.encode(), name=name)
        bench.d.distributor.add_definitions(A, [], [named])
        bench.submit(number, context=named)
        bench.ended((number, RETURNED, LONG))
    assert list(bench.ask()["ended"]) == ["b", "c"]
