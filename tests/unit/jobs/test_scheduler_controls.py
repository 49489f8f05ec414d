"""The scheduler handles retries, expiry, pauses, parked claims, stored schedules, failure hooks and history."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

import zcluster
from tests.unit.jobs.world import ATTEMPTS_MAX, DAY, HOOK, KEYS, World, function
from zcluster.base.types import SECOND
from zcluster.jobs import Abort, Retry, on_failure
from zcluster.jobs.model import records
from zcluster.jobs.model.definition import JobSpec
from zcluster.jobs.model.records import AttemptRecord, Parent, SummaryRecord, Wait
from zcluster.jobs.model.schedule import Schedule
from zcluster.jobs.model.transitions import Deferred, Lost, NotStarted, Raised, Returned, Suspended
from zcluster.jobs.retries import outcome_of

pytestmark = pytest.mark.medium

RAISED = Raised("ValueError: no", "builtins.ValueError", "Traceback")
MINUTE = 60 * SECOND


def started(workers: int = 1, **functions: Any) -> World:
    world = World(functions or {"f": function()})
    world.add_runner(workers)
    world.settle()
    return world


def with_hook(**policy: Any) -> World:
    return started(2, **{"f": function(**policy), HOOK: function(keep=0)})


def run(world: World, job_id: str, outcome: Any = None, **fields: Any) -> None:
    world.enqueue(job_id, **fields)
    world.settle()
    world.finish(job_id, outcome)


def attempts(world: World, job_id: str) -> list[AttemptRecord]:
    prefix = KEYS.data(job_id, world.jobs[job_id]).attempts
    stored = [records.ATTEMPT.read(key, value) for key, value in world.store.items() if key.startswith(prefix)]
    return sorted(stored, key=lambda record: record.attempt)


def summary(world: World) -> SummaryRecord:
    world.settle(1)
    world.settle(1)
    return records.SUMMARY.read("", world.store[KEYS.summary])


# -- retries ----------------------------------------------------------------------------------------------------------
@pytest.mark.parametrize(
    ("error", "is_final"),
    [
        (ConnectionError(), False),
        (ValueError(), True),
        (zcluster.TaskTimeout("late"), True),
        (ExceptionGroup("", [OSError(), Retry()]), False),
        (ExceptionGroup("", [OSError(), ExceptionGroup("", [ValueError()])]), True),
    ],
)
def test_only_the_exceptions_of_retry_on_are_retried(error: Exception, is_final: bool) -> None:
    kinds = (ConnectionError,) if isinstance(error, zcluster.TaskTimeout) else (OSError,)
    assert outcome_of(error, JobSpec("f", retries=3, retry_on=kinds)).final is is_final
    assert not outcome_of(error, JobSpec("f", retries=3)).final


def test_abort_and_retry_overrule_the_options() -> None:
    spec = JobSpec("f", retries=3, retry_on=(Exception,), backoff=7)
    assert outcome_of(Abort("gone"), spec).final
    assert outcome_of(ExceptionGroup("", [OSError(), Abort()]), spec).final
    assert outcome_of(Retry("busy", after=2), JobSpec("f", retry_on=())) == Deferred(2 * SECOND, "Retry: busy")
    assert (outcome_of(Retry(), spec).after, outcome_of(Retry(), JobSpec("f")).after) == (7, SECOND)
    with pytest.raises(TypeError, match="after=30"):
        Retry(30)
    with pytest.raises(zcluster.InvalidInput, match="after"):
        Retry(after=-1)


def test_a_deferred_job_uses_up_no_retry_and_keeps_its_latest_attempts() -> None:
    world = started(f=function(retries=1))
    world.enqueue("j")
    for _ in range(30):
        world.settle(30)
        world.finish("j", Deferred(30 * SECOND, "Retry"))
        assert world.running == []
    world.settle(30)
    world.finish("j", Lost("killed", charged=True))
    world.finish("j", RAISED)
    assert (world.state("j"), world.jobs["j"].attempt) == ("running", 33)
    kept = attempts(world, "j")
    assert [record.attempt for record in kept] == list(range(13, 33))
    assert [record.error for record in kept[-3:]] == ["Retry", "killed", "ValueError: no"]


def test_jitter_spreads_the_waits_below_their_limit() -> None:
    world = started(50, f=function(retries=9, backoff=40 * SECOND, backoff_max=MINUTE, jitter=0.5))
    for number in range(50):
        world.enqueue(f"j{number}")
    for longest in (40, 60):
        world.settle(60)
        for job_id in world.running:
            world.finish(job_id, RAISED)
        waits = sorted((record.due - world.now) / SECOND / longest for record in world.jobs.values())
        assert 0.49 < waits[0] < 0.6 and 0.9 < waits[-1] <= 1


def test_a_lost_job_runs_again_in_a_store_that_has_no_room_for_its_attempt() -> None:
    world = started()
    world.enqueue("j")
    world.settle()
    world.is_full = True
    world.finish("j", Lost("killed", charged=True))
    assert (world.started, attempts(world, "j")) == (["j", "j"], [])


# -- expiry and pauses ------------------------------------------------------------------------------------------------
def test_a_job_expires_only_before_it_has_begun_and_counts_from_its_due_time() -> None:
    world = started(f=function(expires=MINUTE, retries=1, backoff=10 * MINUTE), g=function())
    run(world, "retried", RAISED)
    world.enqueue("long", "g")
    world.settle()
    world.enqueue("late")
    world.enqueue("patient", expires=DAY)
    world.enqueue("delayed", due=world.now + 10 * MINUTE)
    world.settle(630)
    assert (world.state("late"), world.jobs["late"].error) == ("cancelled", "it expired: not begun within 60 s")
    while world.running:
        world.finish(world.running[0])
    assert world.started == ["retried", "long", "retried", "patient", "delayed"]


def test_a_claim_that_is_undone_keeps_the_time_from_which_it_expires() -> None:
    world = started(f=function(expires=MINUTE))
    world.enqueue("j", due=world.now + DAY)
    world.settle(86_400)
    world.finish("j", NotStarted())
    assert world.running == ["j"]


def test_jobs_that_expired_without_a_job_runner_do_not_start() -> None:
    world = World({"f": function(expires=MINUTE)})
    for number in range(40):
        world.enqueue(f"j{number}")
    world.now += 2 * MINUTE
    world.add_runner(operations_max=20)
    world.settle()
    assert (world.started, {record.state for record in world.jobs.values()}) == ([], {"cancelled"})


def test_a_pause_beats_a_claim_that_is_under_way_and_lets_running_jobs_finish() -> None:
    world = started(2)
    runner = world.runners["r00"]
    world.enqueue("running")
    world.settle()
    world.enqueue("next")
    runner.read_watch()
    prepared = runner.prepare()
    world.pause()
    runner.commit(*prepared)
    world.finish("running")
    assert (world.state("running"), world.state("next")) == ("done", "waiting")
    world.pause(False)
    world.settle()
    assert world.running == ["next"]


def test_overlapping_jobs_take_no_room_from_the_others() -> None:
    world = started(2, f=function(overlap=10), g=function())
    for number in range(30):
        world.enqueue(f"f{number}", "f")
        world.enqueue(f"g{number}", "g")
    world.settle()
    world.finish("f0", duration=1000)
    world.settle(60)
    assert [sum(job_id.startswith(name) for job_id in world.running) for name in "fg"] == [20, 2]
    assert not any(process.recalled for process in world.processes)


# -- jobs that wait for a worker --------------------------------------------------------------------------------------
def parked(**policy: Any) -> World:
    world = started(f=function(**policy))
    world.workers_are_busy = True
    world.enqueue("j", key="k")
    world.settle()
    world.settle(1)
    assert (world.state("j"), world.jobs["j"].attempt, world.running) == ("waiting", 0, ["j"])
    return world


def test_a_job_that_waits_for_a_worker_keeps_its_task() -> None:
    world = parked()
    world.enqueue("equal")
    world.is_full = True
    world.settle(600)
    assert world.begin(world.processes[0]) and not world.processes[0].recalled
    assert (world.state("j"), world.jobs["j"].attempt) == ("running", 1)
    world.finish("j")
    assert (world.state("j"), world.started) == ("done", ["j", "equal"])


@pytest.mark.parametrize("event", ["cancel", "cancel and retry", "pause", "expiry", "replace"])
def test_a_job_that_waits_for_a_worker_does_not_begin_after(event: str) -> None:
    world = parked(expires=MINUTE)
    (process,) = world.processes
    if event.startswith("cancel"):
        world.cancel("j")
    if event.endswith("retry"):
        world.retry("j")
    elif event == "pause":
        world.pause()
    elif event == "replace":
        world.enqueue("newer", key="k", replace=True)
    world.settle(60 if event == "expiry" else 0)
    assert process.stopping or process.recalled
    assert not world.begin(process)


@pytest.mark.parametrize("concurrency", [0, 1])
def test_a_job_that_waits_for_a_worker_is_overtaken(concurrency: int) -> None:
    world = parked(concurrency=concurrency)
    world.enqueue("urgent", priority=1)
    world.settle()
    assert world.processes[0].recalled
    world.finish("j", NotStarted())
    assert (world.running, world.jobs["j"].attempt) == (["urgent"], 0)


def test_an_urgent_job_passes_all_that_wait_for_a_worker_although_there_is_room_to_claim_it() -> None:
    world = started(4)
    world.workers_are_busy = True
    for job_id, priority in (("a", 0), ("b", 0), ("urgent", 1)):
        world.enqueue(job_id, priority=priority)
        world.settle()
    world.settle(1)
    for process in [process for process in world.processes if process.recalled]:
        world.end(process, NotStarted())
    world.settle()
    world.settle(1)
    assert [(run.id, run.recalled) for run in world.processes] == [("urgent", False), ("a", False), ("b", False)]


def test_the_outcome_of_a_run_counts_if_it_was_parked_as_it_ended() -> None:
    world = parked()
    world.finish("j", Returned(b"1"))
    assert (world.state("j"), world.jobs["j"].attempt, world.started) == ("done", 1, ["j"])


# -- stored schedules -------------------------------------------------------------------------------------------------
def test_stored_schedules_of_one_function_have_their_own_arguments_and_hold_up_only_themselves() -> None:
    world = started(3)
    world.schedule("small", "f", Schedule(every=MINUTE), b"small")
    world.schedule("large", "f", Schedule(every=MINUTE), bytes(5000))
    world.schedule("elsewhere", "missing", Schedule(every=MINUTE))
    world.settle(60)
    large, small = sorted(world.running)
    assert (small, world.jobs[small].arguments) == ("schedule:small@2027-01-15T08:01:00Z", b"small")
    assert world.store[KEYS.data(large, world.jobs[large]).arguments] == bytes(5000)
    world.finish(small)
    world.settle(600)
    assert sorted(world.running) == [large, "schedule:small@2027-01-15T08:02:00Z"]
    assert records.STORED_SCHEDULE.read("", world.store[KEYS.stored_schedules + "large"]).job == large


def test_unschedule_beats_a_job_that_is_under_way() -> None:
    world = started()
    runner = world.runners["r00"]
    world.schedule("s", "f", Schedule(every=MINUTE))
    world.settle()
    world.now += MINUTE
    prepared = runner.prepare()
    world.change(KEYS.stored_schedules + "s", None)
    runner.commit(*prepared)
    world.settle(600)
    assert not world.jobs


# -- failure hooks ----------------------------------------------------------------------------------------------------
def hooked(world: World) -> list[str]:
    """Return the errors that the running hooks were given."""
    claims = [process.record for process in world.processes if process.record.function == HOOK]
    return [records.JOB.read("", msgspec.msgpack.decode(claim.arguments)[0][2]).error for claim in claims]


def test_a_hook_is_called_for_the_final_failure_only_and_not_for_its_own() -> None:
    world = with_hook(retries=1)
    run(world, "j", RAISED)
    assert hooked(world) == []
    world.finish("j", RAISED)
    assert hooked(world) == ["ValueError: no"]
    world.finish(*world.running, RAISED)
    world.cancel("j")
    world.settle()
    assert world.running == []


def test_a_hook_is_called_when_a_job_has_lost_its_job_runners_and_the_senior_has_no_hook() -> None:
    world = World({"f": function(), HOOK: function()})
    world.add_runner(functions={"other": function()})
    world.enqueue("j")
    for _ in range(ATTEMPTS_MAX + 1):
        runner = world.add_runner()
        world.settle()
        world.kill(runner)
        world.settle()
    world.add_runner()
    world.settle()
    assert ["job runner vanished" in error for error in hooked(world)] == [True]


def test_a_failed_job_stays_for_keep_failed_and_for_its_hook() -> None:
    world = with_hook(keep_failed=MINUTE)
    run(world, "j", RAISED)
    world.settle(600)
    assert world.state("j") == "failed"
    world.finish(*world.running)
    world.settle(1)
    assert not world.jobs


@pytest.mark.parametrize("hook", [lambda: None, lambda one, two: None, print, lambda info: (yield)])
def test_a_hook_that_could_not_be_called_is_refused(hook: Any) -> None:
    with pytest.raises((zcluster.WrongType, zcluster.InvalidInput), match="on_failure"):
        on_failure(hook)


# -- history and figures ----------------------------------------------------------------------------------------------
def test_the_oldest_history_gives_way_in_a_nearly_full_store() -> None:
    world = started()
    run(world, "failed", RAISED)
    run(world, "child", parent=Parent("q", "failed", world.jobs["failed"].created, "step"))
    for number in range(9):
        run(world, f"j{number}")
    for share, seconds in ((1.0, 61), (0.9, 1)):  # too young, and then enough room
        world.fill(share)
        world.settle(seconds)
    assert (len(world.jobs), KEYS.gave_way in world.store) == (11, False)
    world.fill(1.0)
    world.settle(1)
    assert (sorted(world.jobs)[:3], KEYS.gave_way in world.store) == (["child", "failed", "j1"], True)
    for _ in range(20):
        world.fill(1.0)
        world.settle(1)
    assert sorted(world.jobs) == ["child", "failed"]


def test_the_figures_count_each_run_once_and_outlast_a_deploy() -> None:
    world = started(f=function(retries=1))
    run(world, "j", NotStarted())
    world.finish("j", Suspended(Wait("nap", until=1)), duration=SECOND)
    world.finish("j", RAISED, duration=SECOND)
    world.finish("j", duration=SECOND)
    summary(world)
    world.kill(world.runners["r00"])
    world.enqueue("k", due=world.now + MINUTE)
    world.now += MINUTE + 7 * SECOND
    world.add_runner()
    world.settle()
    for _ in range(2):
        world.finish("k", RAISED, duration=SECOND)
    figures = summary(world).figures["f"]
    assert (figures.ended, figures.retried) == ({"done": 1, "failed": 1}, 2)
    assert (sum(figures.run_counts), figures.run_sum) == (5, 5 * SECOND)
    assert (sum(figures.wait_counts), figures.wait_sum // SECOND) == (2, 7)


def test_the_summary_says_why_no_job_of_a_function_can_start() -> None:
    world = started()
    run(world, "j", NotStarted(world.now + MINUTE, "no database"))
    assert summary(world).unstartable == {"f": "no database"}
    world.settle(60)
    world.finish("j", duration=1)
    assert summary(world).unstartable == {}
