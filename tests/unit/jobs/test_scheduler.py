"""Each test checks the scheduler's decisions in one scenario."""

from __future__ import annotations

from datetime import datetime
from itertools import pairwise
from zoneinfo import ZoneInfo

import pytest

from tests.unit.jobs.world import ATTEMPTS_MAX, KEYS, START, World, function
from zcluster.base.types import SECOND
from zcluster.jobs.model import backlog, records
from zcluster.jobs.model.records import Parent, Wait
from zcluster.jobs.model.schedule import Schedule, cron_schedule
from zcluster.jobs.model.transitions import Lost, NotStarted, Raised, Returned, Suspended

pytestmark = pytest.mark.medium

RAISED = Raised("ValueError: no", "builtins.ValueError", "Traceback")
BERLIN = ZoneInfo("Europe/Berlin")


def started(workers: int = 2, **functions) -> World:
    world = World(functions or {"f": function()})
    world.add_runner(workers)
    world.settle()
    return world


def test_higher_priorities_go_first_and_then_older_jobs() -> None:
    world = World({"f": function(), "g": function()})
    for job_id, name, priority in [("a", "f", 0), ("b", "g", 5), ("c", "g", 0), ("d", "f", 5), ("e", "f", -1)]:
        world.enqueue(job_id, name, priority=priority)
    world.add_runner(workers=1)
    world.settle()
    while world.running:
        world.finish(world.running[0])
    assert world.started == list("bdace")


def test_an_urgent_job_behind_ten_thousand_is_claimed_next() -> None:
    world = started(workers=1)
    for number in range(10_000):
        world.enqueue(f"j{number}")
    world.settle()
    world.enqueue("urgent", priority=1)
    world.finish("j0")
    assert world.started == ["j0", "urgent"]


def test_short_jobs_are_claimed_ahead_and_given_back_if_they_turn_out_long() -> None:
    world = started(workers=2)
    for number in range(100):
        world.enqueue(f"j{number}")
    world.settle()
    assert len(world.running) == 2
    world.finish("j0", duration=1_000_000)
    assert len(world.running) == 1 + 8

    world.settle(1)
    ahead = [process for process in world.processes if process.recalled]
    assert len(ahead) == 8
    for process in ahead[1:]:
        world.end(process, NotStarted())
    world.settle()
    assert world.running == ["j1", "j2"]
    assert (world.state("j3"), world.jobs["j3"].attempt) == ("waiting", 0)


def test_a_job_that_runs_or_waits_for_many_leases_runs_once() -> None:
    world = started()
    world.add_runner()
    world.enqueue("long")
    world.enqueue("late", due=START + 7200 * SECOND)
    for _ in range(100):
        world.settle(60)
    assert world.started == ["long"]
    world.settle(1200)
    assert world.started == ["long", "late"]


def test_the_back_off_doubles_up_to_a_day() -> None:
    world = started(f=function(retries=80, backoff=2 * SECOND))
    world.enqueue("j")
    pauses = []
    for _ in range(80):
        world.settle(86_400)
        world.finish("j", RAISED)
        pauses.append(round((world.jobs["j"].due - world.now) / SECOND))
    assert (pauses[:4], pauses[-1]) == ([2, 4, 8, 16], 86_400)
    world.settle(86_400)
    world.finish("j", RAISED)
    assert (world.state("j"), world.jobs["j"].attempt) == ("failed", 81)


def test_only_deaths_that_were_not_deliberate_count() -> None:
    world = started()
    world.enqueue("j")
    world.settle()
    for _ in range(10):
        world.finish("j", Lost("stopped", charged=False))
    for _ in range(ATTEMPTS_MAX):
        assert world.state("j") == "running"
        world.finish("j", Lost("killed", charged=True))
    assert (world.state("j"), world.jobs["j"].error_type) == ("failed", "zcluster.errors.WorkerDied")


def test_a_job_that_kills_its_job_runner_fails_alone() -> None:
    world = World({"f": function()})
    for job_id in ("guilty", "a", "b"):
        world.enqueue(job_id)
    for _ in range(10):
        runner = world.add_runner(workers=3)
        world.settle()
        if "guilty" not in world.running:
            break
        world.kill(runner)
    while world.running:
        world.finish(world.running[0])
    assert {job_id: world.state(job_id) for job_id in world.jobs} == {"guilty": "failed", "a": "done", "b": "done"}


def test_a_successor_waits_for_the_end_of_a_dead_job_runners_processes() -> None:
    world = started()
    world.add_runner()
    world.enqueue("j")
    world.settle()
    world.runners["r00"].alive = False
    world.settle(1)
    assert world.started == ["j"]
    world.finish("j")
    assert world.started == ["j", "j"]


def test_a_lost_lease_ends_no_job() -> None:
    world = started()
    world.enqueue("j")
    world.settle()
    world.expire_lease(world.runners["r00"])
    world.settle()
    world.finish("j")
    assert (world.state("j"), world.started) == ("done", ["j"])


def test_a_replaced_job_runner_stops_its_run_and_stores_no_outcome() -> None:
    world = started()
    paused, successor = world.runners["r00"], world.add_runner()
    world.enqueue("j")
    world.settle()
    world.expire_lease(paused)
    while successor.turn():
        pass
    old, new = world.processes
    world.settle()
    assert old.stopping
    world.end(old, Returned(b"old"))
    world.end(new, Returned(b"new"))
    world.settle()
    assert world.jobs["j"].result == b"new"


def test_in_a_deploy_the_old_runs_count_for_limits_and_keys() -> None:
    world = started(4, f=function(concurrency=1), g=function())
    world.enqueue("old", "f")
    world.enqueue("first", "g", key="k")
    world.settle()
    new = world.add_runner(4)
    world.runners["r00"].scheduler.drain()
    for job_id, name, key in [("limited", "f", ""), ("second", "g", "k"), ("free", "g", "")]:
        world.enqueue(job_id, name, key=key)
    world.settle()
    assert world.running == ["old", "first", "free"]
    world.finish("old")
    world.finish("first")
    assert [process.runner for process in world.processes] == [new] * 3


def test_job_runners_with_different_functions_share_a_queue() -> None:
    world = World({"f": function(), "g": function()})
    first, second = world.add_runner(functions={"f": function()}), world.add_runner()
    for job_id in ("f", "g", "missing"):
        world.enqueue(job_id, job_id)
    world.settle()
    assert {process.id: process.runner for process in world.processes} == {"f": first, "g": second}
    assert world.jobs["missing"].attempt == 0


def test_two_job_runners_cannot_both_take_a_key() -> None:
    world = World({"f": function(), "g": function()})
    first, second = world.add_runner(functions={"f": function()}), world.add_runner()
    world.settle()
    world.enqueue("newer", "f", key="k")
    first.read_watch()
    prepared = first.prepare()
    world.now -= SECOND  # made earlier, in a transaction that is committed late
    world.enqueue("older", "g", key="k")
    second.turn()
    first.commit(*prepared)
    world.settle()
    assert world.running == ["older"]


def test_a_key_is_held_through_back_off_and_freed_by_failure() -> None:
    world = started(f=function(retries=1, backoff=SECOND))
    world.enqueue("first", key="k")
    world.enqueue("second", key="k", priority=9)
    world.settle()
    world.finish("first", RAISED)
    assert world.running == []
    world.settle(1)
    world.finish("first", RAISED)
    assert world.running == ["second"]


def test_replace_cancels_only_jobs_that_have_not_begun() -> None:
    world = started()
    world.enqueue("running", key="k")
    world.settle()
    for job_id in ("a", "b", "c"):
        world.enqueue(job_id, key="k", replace=True)
    world.finish("running")
    assert world.started == ["running", "c"]
    assert [world.state(job_id) for job_id in ("running", "a", "b")] == ["done", "cancelled", "cancelled"]


def test_a_cancelled_run_holds_its_key_until_its_process_has_ended() -> None:
    world = started()
    world.enqueue("first", key="k")
    world.enqueue("second", key="k")
    world.settle()
    world.cancel("first")
    world.settle()
    assert [(process.id, process.stopping) for process in world.processes] == [("first", True)]
    world.finish("first")
    assert (world.state("first"), world.running) == ("cancelled", ["second"])


def test_a_cancellation_beats_a_claim_that_is_under_way() -> None:
    world = started()
    runner = world.runners["r00"]
    world.enqueue("j")
    runner.read_watch()
    prepared = runner.prepare()
    world.cancel("j")
    runner.commit(*prepared)
    world.settle()
    assert (world.state("j"), world.started) == ("cancelled", [])


@pytest.mark.parametrize("applied", ["before", "after", "never"])
def test_a_claim_with_an_unknown_fate_runs_once(applied: str) -> None:
    world = started()
    runner = world.runners["r00"]
    world.enqueue("j")
    runner.read_watch()
    batch, transaction = runner.prepare()
    assert applied != "before" or world.apply(transaction)
    runner.scheduler.rejected(batch)
    runner.prepare()
    assert applied != "after" or not world.apply(transaction)
    world.settle()
    assert (world.started, world.jobs["j"].attempt) == (["j"], 1)


def test_a_paced_function_holds_up_no_other() -> None:
    world = started(f=function(start_interval=SECOND), g=function())
    for job_id in ("f1", "f2", "g1", "g2"):
        world.enqueue(job_id, job_id[0])
    world.settle()
    world.finish("f1")
    assert world.started == ["f1", "g1", "g2"]
    world.finish("g1")
    world.settle(1)
    assert world.started[-1] == "f2"


@pytest.mark.parametrize("sent_early", [False, True])
def test_a_signal_wakes_a_workflow_whenever_it_is_sent(sent_early: bool) -> None:
    world = started()
    world.enqueue("j")
    world.settle()
    if sent_early:
        world.signal("j", "go")
    world.finish("j", Suspended(Wait("ask", "go")))
    if not sent_early:
        world.settle(86_400)
        assert world.running == []
        world.signal("j", "go")
        world.settle()
    assert (world.running, world.jobs["j"].attempt) == (["j"], 1)


def test_a_full_store_still_runs_its_jobs() -> None:
    world = started(workers=1)
    for job_id in ("large", "a", "b"):
        world.enqueue(job_id)
    world.is_full = True
    world.settle()
    world.finish("large", Returned(bytes(900)))
    world.finish("a")
    world.finish("b")
    assert [world.state(job_id) for job_id in ("large", "a", "b")] == ["running", "done", "done"]
    world.is_full = False
    world.settle(1)
    assert (world.state("large"), world.started) == ("done", ["large", "a", "b"])


def test_ended_jobs_expire_but_failed_ones_and_their_children_stay(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backlog, "KEPT_MAX", 3)
    world = started(workers=1, f=function(keep=60 * SECOND))
    world.enqueue("failed")
    world.enqueue("child", parent=Parent("q", "failed", world.jobs["failed"].created, "step"))
    for number in range(5):
        world.enqueue(f"j{number}")
    world.settle()
    world.finish("failed", RAISED)
    while world.running:
        world.finish(world.running[0])
    world.settle(1)
    assert sorted(world.jobs) == ["child", "failed", "j2", "j3", "j4"]
    world.settle(60)
    assert sorted(world.jobs) == ["child", "failed"]


def test_a_saturated_job_runner_still_deletes_expired_jobs() -> None:
    world = World({"f": function(keep=0)})
    for number in range(600):
        world.enqueue(f"j{number}")
    runner = world.add_runner(workers=100, operations_max=30)
    while len(world.started) < 500:
        world.now += SECOND // 10
        runner.turn()
        for process in world.processes[:3]:
            world.end(process, Returned(b"1"))
    assert sum(record.state == "done" for record in world.jobs.values()) < 30


def test_a_record_of_a_newer_format_is_left_alone() -> None:
    world = started()
    world.store[KEYS.jobs + "new"] = value = records.encode([records.FORMAT + 1, "f", {}])
    world.history.append((KEYS.jobs + "new", value))
    world.enqueue("j")
    world.settle()
    assert (world.running, world.store[KEYS.jobs + "new"]) == (["j"], value)


# -- schedules --------------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("kill_after", ["plan", "commit", "start"])
def test_job_runners_killed_around_the_full_minute_make_one_job_for_each_time(kill_after: str) -> None:
    world = started(f=function(cron_schedule("* * * * *", "UTC")))
    for _ in range(3):
        first = next(runner for runner in world.runners.values() if runner.alive)
        world.add_runner()
        world.settle()
        world.now += 60 * SECOND
        _, transaction = first.prepare()
        if kill_after != "plan":
            world.apply(transaction)
        if kill_after == "start":
            first.scheduler.lose_sync()
            world.settle()
        world.kill(first)
        world.settle()
        assert not world.apply(transaction)
        world.finish(*world.running)
    assert list(world.jobs) == [f"f@2027-01-15T08:0{minute}:00Z" for minute in (1, 2, 3)]


def test_missed_times_make_one_job_and_runs_do_not_overlap() -> None:
    world = started(f=function(Schedule(every=60 * SECOND)))
    world.settle(600)
    world.settle(600)
    assert len(world.jobs) == 1
    world.finish(*world.running)
    world.finish(*world.running)
    assert (len(world.jobs), world.running) == (2, [])


@pytest.mark.parametrize(("schedule", "jobs"), [(Schedule(every=60 * SECOND), 1), (None, 0)])
def test_a_changed_schedule_replaces_the_stored_one_without_running_at_once(schedule: Schedule, jobs: int) -> None:
    world = started(f=function(Schedule(every=3600 * SECOND)))
    world.kill(world.runners["r00"])
    world.now += 7200 * SECOND
    world.add_runner(functions={"f": function(schedule)})
    world.settle()
    assert not world.jobs
    world.settle(60)
    assert len(world.jobs) == jobs


def times_of_day(line: str, month: int, day: int) -> list[datetime]:
    schedule, times = cron_schedule(line, "Europe/Berlin"), []
    time = int(datetime(2027, month, day, tzinfo=BERLIN).timestamp()) * SECOND - 1
    while (moment := datetime.fromtimestamp((time := schedule.next_after(time)) / SECOND, BERLIN)).day == day:
        times.append(moment)
    return times


def test_daylight_saving_time_neither_skips_nor_repeats_a_daily_job() -> None:
    assert [f"{time:%H:%M}" for time in times_of_day("30 2 * * *", 3, 28)] == ["03:00"]
    (autumn,) = times_of_day("30 2 * * *", 10, 31)
    assert f"{autumn:%H:%M%z}" == "02:30+0200"
    second_pass = int(autumn.timestamp() + 40 * 60) * SECOND  # 02:10 again
    assert cron_schedule("30 2 * * *", "Europe/Berlin").next_after(second_pass) > second_pass + 23 * 3600 * SECOND


@pytest.mark.parametrize(("month", "day", "runs"), [(3, 28, 23), (10, 31, 25)])
def test_an_hourly_job_runs_every_hour_when_the_clocks_change(month: int, day: int, runs: int) -> None:
    times = [time.timestamp() for time in times_of_day("0 * * * *", month, day)]
    assert (len(times), {later - earlier for earlier, later in pairwise(times)}) == (runs, {3600})
