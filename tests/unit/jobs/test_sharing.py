"""Schedulers on several hosts, with latencies and skewed clocks. `world` judges each write; these tests add timing."""

from __future__ import annotations

import heapq
import random
from collections import Counter
from collections.abc import Iterator
from itertools import count

import pytest

from tests.unit.jobs.world import KEYS, Process, Runner, World, function
from zcluster.base.types import MS, SECOND
from zcluster.jobs.model.transitions import Lost, NotStarted, Returned
from zcluster.tasks.interrupt import GRACE_NS


class Race:
    """Hosts that work through a backlog. Each loop and each worker is a generator of the times for which it waits."""

    def __init__(self, workers: tuple[int, ...], duration: int, latency: int = MS) -> None:
        self.world = World({"f": function()})
        self.transactions: Counter[str] = Counter()
        self._duration = duration
        self._latency = latency
        self._random = random.Random(1)
        self._taken: set[Process] = set()
        self._activities = []
        for number, size in enumerate(workers):
            options = {"site": f"host {number}", "skew": number * 7 * SECOND, "operations_max": 124}
            runner = self.world.add_runner(size, **options)
            self._activities += [self._loop(runner), *(self._worker(runner) for _ in range(size))]
        self.world.settle()

    def _loop(self, runner: Runner) -> Iterator[int]:
        while True:
            written = len(self.world.history) - runner.seen
            yield self._random.randint(self._latency // 2, 2 * self._latency)
            runner.read_watch(written)
            prepared = runner.prepare()
            if prepared is not None:
                yield self._random.randint(self._latency, 3 * self._latency)
                runner.commit(*prepared)
                self.transactions["committed" if runner.scheduler.in_sync else "spoiled"] += 1

    def _worker(self, runner: Runner) -> Iterator[int]:
        while True:
            run = next((one for one in self.world.processes if one.runner is runner and one not in self._taken), None)
            if run is None:
                yield self._latency
                continue
            self._taken.add(run)
            yield self._duration
            self.world.end(run, Returned(b"1"), self._duration)

    def time_for(self, jobs: int, keys: int) -> int:
        world, serials = self.world, count()
        for number in range(jobs):
            world.enqueue(f"j{number}", key=f"k{number % keys}" if keys else "")
        began = world.now
        events = [(began, next(serials), activity) for activity in self._activities]
        while len(world.endings) < jobs:
            time, _, activity = heapq.heappop(events)
            world.now = max(world.now, time)
            assert world.now < began + 60 * SECOND, "jobs are stuck"
            heapq.heappush(events, (world.now + next(activity), next(serials), activity))
        return world.now - began


@pytest.mark.parametrize("keys", [0, 100])
@pytest.mark.parametrize("workers", [(4, 4), (1, 7), (2, 2, 2, 2)])
@pytest.mark.medium
def test_hosts_are_as_fast_as_one_with_all_their_workers(workers: tuple[int, ...], keys: int) -> None:
    race = Race(workers, 100 * MS)
    assert race.time_for(240, keys) < 1.1 * Race((8,), 100 * MS).time_for(240, keys)
    assert race.transactions["spoiled"] < 0.1 * race.transactions["committed"]


@pytest.mark.parametrize("latency", [MS, 40 * MS])
@pytest.mark.parametrize("workers", [(1, 4), (1, 1, 1)])
@pytest.mark.medium
def test_hosts_with_short_jobs_rarely_spoil_a_transaction(workers: tuple[int, ...], latency: int) -> None:
    race = Race(workers, MS, latency)
    race.time_for(1000, keys=0)
    assert race.transactions["spoiled"] < 0.1 * race.transactions["committed"]


def two_hosts(workers: int = 1, **policy: int) -> tuple[World, Runner, Runner]:
    world = World({"f": function(**policy)})
    first, second = (world.add_runner(workers, site=site) for site in "ab")
    world.settle()
    return world, first, second


def enqueue_and_wait(world: World, *job_ids: str) -> None:
    for job_id in job_ids:
        world.enqueue(job_id)
    world.settle()
    world.settle(0.3)


def test_long_jobs_start_in_order_on_whichever_host_is_free() -> None:
    world, _, _ = two_hosts()
    enqueue_and_wait(world, "endless", "0")
    enqueue_and_wait(world, *"123456789")
    for job_id in "012345678":
        world.finish(job_id)
    assert world.started[2:] == list("123456789")


def test_new_jobs_do_not_wait_for_the_lease_of_a_lost_host() -> None:
    world, first, _ = two_hosts(workers=10)
    world.kill(first)
    enqueue_and_wait(world, *"0123456789")
    assert len(world.running) == 10


@pytest.mark.parametrize("policy", [{"concurrency": 5}, {"start_interval": MS}])
def test_function_with_a_limit_stays_on_one_host(policy: dict[str, int]) -> None:
    world, first, _ = two_hosts(**policy)
    enqueue_and_wait(world, *"0123")
    assert [run.runner for run in world.processes] == [first]


def test_host_with_a_new_limit_waits_until_the_old_code_is_gone() -> None:
    world, first, second = two_hosts()
    successor = world.add_runner(1, {"f": function(concurrency=1)}, site="a")
    first.scheduler.drain()
    enqueue_and_wait(world, *"012")
    assert [run.runner for run in world.processes] == [second]
    second.scheduler.drain()
    world.settle(1)
    assert len(world.running) == 1
    world.finish(world.running[0])
    assert [run.runner for run in world.processes] == [successor]


def test_second_job_runner_of_a_host_stands_by() -> None:
    world, first, second = two_hosts()
    world.add_runner(1, site="b")
    enqueue_and_wait(world, *"0123")
    assert {run.runner for run in world.processes} == {first, second}


@pytest.mark.parametrize("sites", [("a", "b"), ("a", ""), ("", "a")])
def test_hosts_that_see_different_first_jobs_of_a_key_do_not_both_start(sites: tuple[str, str]) -> None:
    world = World({"f": function(), "g": function()})
    first = world.add_runner(1, {"f": function()}, site=sites[0])
    second = world.add_runner(1, {"g": function()}, site=sites[1])
    world.settle()
    world.enqueue("early", "f", key="k")
    first.read_watch()
    plan = first.prepare()
    world.set_clock(world.now - SECOND)
    world.enqueue("from a slow clock", "g", key="k")
    second.turn()
    first.commit(*plan)
    assert world.running == ["from a slow clock"]


def test_job_of_a_cut_off_host_is_taken_over_only_after_its_run_was_killed() -> None:
    world, _, _ = two_hosts()
    enqueue_and_wait(world, "job")
    (run,) = world.processes
    run.runner.alive = False
    world.change(KEYS.runners + run.runner.id, None)
    world.settle()
    world.settle(1.5 * GRACE_NS / SECOND)
    world.end(run, Lost("killed", charged=False))
    assert world.running == []
    world.settle(1)
    assert world.running == ["job"]


@pytest.mark.medium
def test_job_that_waits_for_a_worker_moves_to_the_other_host_ever_more_slowly() -> None:
    world, _, _ = two_hosts()
    world.workers_are_busy = True
    enqueue_and_wait(world, "job")
    stays = []
    for _ in range(400):
        world.settle(0.1)
        for run in [run for run in world.processes if run.recalled]:
            stays.append((run.runner.site, world.now - run.record.started))
            world.end(run, NotStarted())
    sites, times = zip(*stays, strict=True)
    assert sites[0] != sites[1]
    assert times[0] < SECOND and times[-1] > 8 * SECOND
