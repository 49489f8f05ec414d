"""One queue, client or program does not starve, erase or block another in silence."""

from __future__ import annotations

from collections import Counter
from itertools import count

import pytest

from tests.unit.tasks.dispatcher_bench import A, B, Bench, C, F, P, context
from zcluster.base.types import NEVER, SECOND
from zcluster.tasks.protocol import DIED, ENDED, REPORT_DEATH, RETURNED, TIMED_OUT, Definition, TaskId
from zcluster.tasks.router.actions import Actions


def notices(actions: Actions, word: bytes) -> list[int]:
    """Return the client of each notice."""
    outputs = [(share.client, output) for share in actions.clients for output in share.output]
    assert all(output.stream == 2 and word in output.lines for _, output in outputs)
    return [client for client, _ in outputs]


def later(bench: Bench, seconds: int) -> Actions:
    bench.now += seconds * SECOND
    bench.d.report_overtaken(bench.now)
    return bench.take()


# -- priorities of jobs -----------------------------------------------------------------------------------------------
def turns(workers: int, sources: list[tuple[int, int]], process: str | None = None) -> list[int]:
    """Each source, a priority with flags, keeps one task for each worker in flight. Return the sources of the runs."""
    bench, numbers, order = Bench(), count(1), []

    def submit(source: int) -> None:
        priority, flags = sources[source]
        own = context(b"%d" % source, priority=priority)
        bench.d.distributor.add_definitions(A + source, [P, F], [own])
        bench.submit(next(numbers), client=A + source, flags=flags, context=own)

    for source in range(len(sources)):
        bench.d.client_joined(A + source, process)
        for _ in range(workers):
            submit(source)
    for key in range(workers):
        bench.worker(key)
    for key in list(range(workers)) * 30:
        (task,) = bench.d.workers[key].assigned
        bench.done(key, task.number, client=task.client)
        order.append(task.client - A)
        submit(order[-1])
    return order


@pytest.mark.parametrize("process", [None, "one job runner"])
@pytest.mark.parametrize("workers", [1, 2, 5])
@pytest.mark.parametrize("priorities", [(0, 1, 1), (0, 5, 9), (0, 1, 2, 3, 3)])
def test_urgent_jobs_go_first_but_every_queue_gets_turns(priorities, workers: int, process: str | None) -> None:
    order = turns(workers, [(priority, REPORT_DEATH) for priority in priorities], process)
    assert 0 not in order[: workers + 1]
    shares = Counter(order)
    assert all(shares[source] >= 3 * workers for source in range(len(priorities))), shares


@pytest.mark.parametrize(("low", "high"), [(0, REPORT_DEATH), (REPORT_DEATH, 0), (0, 0)])
def test_priorities_are_strict_between_tasks_and_jobs(low: int, high: int) -> None:
    assert 0 not in turns(2, [(0, low), (1, high), (1, high)])


# -- closed clients ---------------------------------------------------------------------------------------------------
def closed(
    used: int = 2, process: str = "same", program: Definition = P, known: tuple[bytes, ...] = (), spares: bool = True
) -> Bench:
    """A has used some of two workers, and B has closed with a task on each."""
    bench = Bench(spares_runners=spares)
    bench.d.client_joined(A, "same")
    bench.d.client_joined(B, process)
    own = context(program=program)
    bench.d.distributor.add_definitions(A, [P, F], [C])
    bench.d.distributor.add_definitions(B, [program, F], [own])
    for key in (1, 2):
        bench.d.worker_joined(key, f"w{key}", [], bench.now, known)
    bench.submit(*range(1, used + 1))
    for key in range(1, used + 1):
        bench.done(key, key)
    bench.submit(1, 2, client=B, context=own)
    bench.d.client_gone(B, bench.now)
    assert ended(later(bench, 1)) == ([], [])
    return bench


def ended(actions: Actions) -> tuple[list[int], list[int]]:
    return sorted(share.worker for share in actions.workers if share.end), notices(actions, b"lost")


def test_runner_with_state_ends_with_a_notice_unless_runners_are_spared() -> None:
    assert ended(later(closed(used=1, spares=False), 1)) == ([1, 2], [A])


def test_runner_with_state_is_spared_until_a_task_needs_its_worker() -> None:
    bench = closed()
    assert ended(later(bench, 60)) == ([], [])
    bench.submit(3)
    assert ended(later(bench, 1)) == ([1], [A])
    assert ended(later(bench, 1)) == ([], [])
    assert ended(bench.done(1, 1, client=B, status=ENDED)) == ([], [])
    assert list(bench.d.workers[1].assigned) == [TaskId(A, 3)]


def test_runner_without_state_makes_room_first() -> None:
    bench = closed(used=1)
    bench.submit(3)
    assert ended(later(bench, 1)) == ([2], [])


@pytest.mark.parametrize("case", [{"used": 0}, {"process": "other"}, {"program": Definition(b"own", b"")}])
def test_runner_that_serves_no_other_client_ends_after_two_seconds(case) -> None:
    assert ended(later(closed(**case), 1)) == ([1, 2], [])


def test_runner_from_before_a_router_restart_may_hold_state() -> None:
    assert ended(later(closed(used=0, known=(P.key,)), 1)) == ([], [])


def test_spared_runner_ends_with_its_worker_or_its_last_client() -> None:
    bench = closed()
    bench.d.worker_leaving(1, bench.now)
    assert ended(later(bench, 1)) == ([1], [A])
    bench.d.client_gone(A, bench.now)
    assert ended(later(bench, 1)) == ([2], [])
    assert bench.d.next_deadline() == NEVER


@pytest.mark.parametrize(("status", "told"), [(RETURNED, []), (TIMED_OUT, [A]), (DIED, [A]), (ENDED, [A])])
def test_loss_is_reported_however_the_abandoned_task_ends_its_runner(status: int, told: list[int]) -> None:
    assert ended(closed().done(1, 1, client=B, status=status)) == ([], told)


# -- overtaken programs -----------------------------------------------------------------------------------------------
def two_programs(tasks: int = 10, priority: int = 0) -> Bench:
    bench = Bench(command="zcluster -c blue")
    bench.client(A)
    bench.client(B)
    own = context(priority=priority)
    bench.d.distributor.add_definitions(B, [], [own])
    bench.submit(*range(1, tasks + 1))
    bench.submit(1, client=B, context=own)
    bench.worker(1)
    bench.worker(2)
    return bench


def test_overtaken_program_is_told_once_after_ten_seconds_without_progress() -> None:
    bench = two_programs()
    assert notices(later(bench, 9), b"queue_order") == []
    bench.done(1, 1)
    assert [notices(later(bench, seconds), b"-c blue config set") for seconds in (9, 1, 60)] == [[], [A], []]


@pytest.mark.parametrize("case", [{"tasks": 2}, {"priority": 1}])
def test_task_that_would_wait_in_any_order_gets_no_notice(case) -> None:
    assert notices(later(two_programs(**case), 60), b"") == []
