"""Schedules, delays, rates, order and retention, after the clock was wrong and has been corrected."""

from __future__ import annotations

import pytest

from tests.unit.jobs.world import DAY, World, function
from zcluster.base.types import SECOND
from zcluster.jobs.model.records import Wait
from zcluster.jobs.model.schedule import Schedule
from zcluster.jobs.model.transitions import Raised, Suspended

YEAR = 365 * DAY
MINUTE = 60 * SECOND


def running_world(schedule: Schedule | None = None, **policy: int) -> World:
    world = World({"f": function(schedule, **policy)})
    world.add_runner()
    world.settle()
    return world


def jump(world: World, by: int) -> None:
    world.set_clock(world.now + by)
    world.settle()


def count_jobs(world: World, minutes: int) -> int:
    """Let minutes pass in which every run returns, and count the runs that start."""
    before = len(world.started)
    for _ in range(minutes):
        world.settle(60)
        for job_id in world.running:
            world.finish(job_id)
    return len(world.started) - before


@pytest.mark.parametrize("is_stored", [False, True])
@pytest.mark.medium
def test_a_schedule_goes_on_also_through_times_that_had_their_job(is_stored: bool) -> None:
    world = running_world(None if is_stored else Schedule(every=MINUTE))
    if is_stored:
        world.schedule("s", "f", Schedule(every=MINUTE))
    jump(world, 5 * MINUTE)
    assert count_jobs(world, 10) == 10
    for job_id in world.running:
        world.finish(job_id)
    jump(world, -5 * MINUTE)
    assert count_jobs(world, 10) == 10


def test_a_small_step_back_does_not_repeat_the_latest_job() -> None:
    world = running_world(Schedule(every=60 * MINUTE), keep=0)
    assert count_jobs(world, 61) == 1
    jump(world, -5 * MINUTE)
    assert count_jobs(world, 30) == 0


def test_correcting_a_clock_that_was_behind_hastens_nothing() -> None:
    world = running_world(Schedule(every=60 * MINUTE))
    world.enqueue("kept")
    world.enqueue("delayed", due=world.now + 30 * MINUTE)
    assert count_jobs(world, 1) == 1
    jump(world, -YEAR)
    jump(world, YEAR)
    assert (count_jobs(world, 28), world.started, world.state("kept")) == (0, ["kept"], "done")
    assert count_jobs(world, 32) == 2


@pytest.mark.parametrize("restarts", [False, True])
def test_durations_count_from_the_correction_and_dates_stay(restarts: bool) -> None:
    world = running_world(retries=1, backoff=MINUTE, keep=MINUTE)
    jump(world, YEAR)
    for job_id in ("retried", "done"):
        world.enqueue(job_id)
    world.enqueue("dated", due=world.now + MINUTE, due_set=0, key="k")
    world.enqueue("expiring", expires=MINUTE, key="k")
    world.settle()
    world.finish("retried", Raised("OSError", "builtins.OSError"))
    world.finish("done")
    if restarts:
        world.kill(world.runners["r00"])
    jump(world, -YEAR)
    if restarts:
        world.add_runner()
    world.settle(59)
    assert (world.running, world.state("done"), world.state("expiring")) == ([], "done", "waiting")
    world.settle(2)
    assert (world.running, "done" in world.jobs, world.state("expiring")) == (["retried"], False, "cancelled")


def test_a_timeout_ends_also_if_its_workflow_is_woken_after_the_correction() -> None:
    world = running_world()
    jump(world, YEAR)
    world.enqueue("flow")
    world.settle()
    until = world.now + MINUTE
    world.finish("flow", Suspended(Wait("ask", "first", until)))
    world.signal("flow", "first")
    jump(world, -YEAR)
    world.finish("flow", Suspended(Wait("ask", "second", until)))
    assert world.running == []
    world.settle(61)
    assert world.running == ["flow"]


def test_a_rate_goes_on() -> None:
    world = running_world(start_interval=MINUTE)
    jump(world, YEAR)
    world.enqueue("ahead")
    assert count_jobs(world, 1) == 1
    jump(world, -YEAR)
    world.enqueue("corrected")
    assert count_jobs(world, 1) == 1


@pytest.mark.parametrize(("replaces", "expected"), [(False, ["first", "second"]), (True, ["second"])])
def test_jobs_with_a_key_keep_their_order(replaces: bool, expected: list[str]) -> None:
    world = running_world()
    world.pause()
    world.enqueue("first", key="k", replace=replaces)
    world.set_clock(world.now - YEAR)
    world.enqueue("second", key="k", replace=replaces)
    world.pause(False)
    count_jobs(world, 2)
    assert world.started == expected


def test_a_misdated_job_does_not_replace_a_newer_one_when_a_job_runner_starts() -> None:
    world = World({"f": function()})
    world.enqueue("older", key="k", replace=True)
    jump(world, -YEAR)
    world.enqueue("newer", key="k", replace=True)
    world.add_runner()
    count_jobs(world, 2)
    assert world.state("newer") == "done"
