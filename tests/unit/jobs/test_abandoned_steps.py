"""Compensations and its own repeats wait for a step that goes on after its run. See also `test_held_sagas`."""

from __future__ import annotations

import asyncio
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import pytest

import zcluster
from tests.generated.workflows.simulation import Life
from tests.polling import until
from tests.unit.coordination.memory import Store
from tests.unit.jobs.flows import DAY, Flow, effects, no_effects, note, work  # noqa: F401
from zcluster import current_job
from zcluster.jobs.model.records import ABANDONED_STEP
from zcluster.jobs.retries import Retry
from zcluster.jobs.workflow import threads
from zcluster.jobs.workflow.branches.loop import new_loop

pytestmark = pytest.mark.medium


@pytest.fixture
def gate():
    event = threading.Event()
    yield event
    event.set()


@pytest.fixture
def no_hold(monkeypatch):
    """Let each hold be over at once, which leaves the rules that apply after it."""
    monkeypatch.setattr(threads, "_hold", lambda journal, start: None)
    monkeypatch.setattr(threads, "_begin_hold", lambda journal, key, stored, note: journal.abandoned.update(note.steps))


def give_up_on(function):
    with suppress(zcluster.TaskTimeout):
        current_job().options(timeout=0.01).step("hotel", function)


def assert_held_back(life):
    for _ in range(5):
        life.run()
    assert (life.info().undoing, effects) == ("failed", [])


def finish(life, gate):
    gate.set()
    until(lambda: not life.leases)
    life.end()
    assert not [key for key in life.data if "/thread/" in key]


@pytest.mark.parametrize("between", ["nothing", "sleep", "restart"])
def test_only_a_compensation_waits_for_a_try_that_has_timed_out(gate, between):
    def flow():
        run = current_job()
        if not run.restarts:
            give_up_on(lambda: gate.wait() and note("book"))
            if between == "restart":
                run.restart()
        if between == "sleep":
            run.sleep("day", DAY)
        run.undo("hotel", note, "release")
        raise KeyError

    life = Flow(flow)
    assert_held_back(life)
    finish(life, gate)
    assert effects == ["book", "release"]


@pytest.mark.parametrize("tries", [1, 2])
def test_a_try_that_has_outlasted_its_run_still_stores_its_step_and_its_compensation(gate, tries, monkeypatch):
    begun = threading.Semaphore(0)
    monkeypatch.setattr(threading.Thread, "join", lambda *_: begun.acquire())  # a try times out in its inner step

    def request():
        begun.release()
        gate.wait()
        return "room 7"

    def book():
        current_job().undo("hotel", note, current_job().step("request", request))

    def flow():
        if current_job().attempt == tries:  # without a compensation, the first attempt does not hold up the second
            current_job().undo("car", note, "car")
        give_up_on(book)
        raise KeyError

    life = Flow(flow, retries=tries - 1)
    assert_held_back(life)
    finish(life, gate)
    assert (effects, life.info().steps) == (["room 7", "car"], ["request"])


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("retried", ["job", "step"])
def test_a_retry_does_not_charge_beside_its_abandoned_call(gate, no_hold, retried, is_async, monkeypatch):
    pauses = threads.pauses

    def answer_during_a_pause(journal, *arguments):
        for seconds in pauses(journal, *arguments):
            gate.set()
            until(lambda: not journal.threads)
            yield seconds

    def charge():
        if "charge" not in effects:
            note("request")
            gate.wait()
            note("charge")

    def step(*call):
        run = current_job()
        run.undo("card", note, "refund")
        options = {"retries": 1, "backoff": DAY} if retried == "step" else {}
        return run.options(timeout=DAY if gate.is_set() else 0.01, **options).step("card", *call)

    async def charge_on_a_thread():
        if "charge" not in effects:
            await asyncio.shield(asyncio.get_running_loop().run_in_executor(ThreadPoolExecutor(1), charge))

    async def awaiting():
        await step(charge_on_a_thread)

    def blocking():
        step(charge)

    monkeypatch.setattr(threads, "pauses", answer_during_a_pause)
    life = Flow(awaiting if is_async else blocking, retries=int(retried == "job"))
    life.run()
    if retried == "step":
        assert [life.run().wait.step for _ in range(2)] == [ABANDONED_STEP] * 2
    else:
        assert effects == ["request", "charge"]
    finish(life, gate)
    assert (life.info().state, effects) == ("done", ["request", "charge"])


@pytest.mark.parametrize("place", ["this host", "another host"])
def test_a_compensation_waits_for_another_process_as_long_as_it_lives(gate, place, monkeypatch):
    def flow():
        current_job().undo("hotel", note, "release")
        give_up_on(gate.wait)
        raise KeyError

    life = Flow(flow)
    life.run()
    owner = threads._this_process()
    other = owner._replace(pid=os.getppid()) if place == "this host" else owner._replace(host="another")
    monkeypatch.setattr(threads, "_this_process", lambda: other)
    assert_held_back(life)
    with life.changed:
        Store.end(life, *life.leases)
    if place == "this host":  # a paused process loses its lease too
        assert_held_back(life)
        monkeypatch.setattr(threads.platform, "life", lambda *_: threads.platform.Life.DEAD)
    life.end()
    assert effects == ["release"]


@pytest.mark.parametrize("is_shielded", [False, True])
def test_a_compensation_waits_for_a_queued_call_unless_that_is_cancelled(gate, is_shielded):
    async def book():
        call = asyncio.get_running_loop().run_in_executor(pool, note, "book")
        await (asyncio.shield(call) if is_shielded else call)

    async def flow():
        current_job().undo("hotel", note, "release")
        await asyncio.wait_for(current_job().step("hotel", book), 1)

    pool = ThreadPoolExecutor(1)
    pool.submit(gate.wait)
    life = Flow(flow)
    if is_shielded:
        assert_held_back(life)
        finish(life, gate)
    else:
        life.end()
    gate.set()
    pool.shutdown()
    assert effects == ["book"] * is_shielded + ["release"]


def test_a_step_that_is_still_queued_when_its_saga_fails_never_begins(gate):
    def flow():
        current_job().undo("hotel", note, "release")
        pool.submit(current_job().step, "hotel", note, "book").result(0)

    pool = ThreadPoolExecutor(1)
    pool.submit(gate.wait)
    Flow(flow).end()
    gate.set()
    pool.shutdown()
    assert effects == ["release"]


def test_a_renewed_executor_has_room_beside_stuck_threads(gate):
    with closing(new_loop()) as loop:
        for _ in range(32):
            loop.run_in_executor(None, gate.wait)
        loop.renew_executor()
        assert loop.run_until_complete(asyncio.wait_for(asyncio.to_thread(int), 60)) == 0


async def on_a_thread(function):
    await asyncio.shield(asyncio.get_running_loop().run_in_executor(ThreadPoolExecutor(1), function))


@pytest.mark.parametrize("same", ["name", "function"])
@pytest.mark.parametrize("between", ["sleep", "restart", "deferral", "retry"])
def test_a_sagas_own_repeat_waits_for_the_abandoned_call(gate, no_hold, same, between, monkeypatch):
    async def charge(is_slow):
        if is_slow:
            await on_a_thread(lambda: gate.wait() and note("first"))
        note("second")

    async def flow():
        run = current_job()
        run.undo("card", note, "refund")
        if not run.restarts and run.attempt == 1:
            with suppress(TimeoutError):
                await asyncio.wait_for(run.step("card", charge, True), 1)
            if between == "restart":
                run.restart()
            if between != "sleep":
                raise KeyError if between == "retry" else Retry(after=1)
            await run.aio.sleep("pause", 1)
        call = ("card", work, "second", 0) if same == "name" else ("card 2", charge, False)
        await asyncio.wait_for(run.step(*call), 1)

    monkeypatch.setattr(threads, "PATIENCE_S", 0)
    life = Flow(flow, retries=int(between == "retry"))
    life.run()
    assert ([life.run().wait.step for _ in range(3)], effects) == ([ABANDONED_STEP] * 3, [])
    finish(life, gate)
    assert (life.info().state, effects) == ("done", ["first", "second"])


def test_other_steps_go_on_with_one_warning_although_they_share_a_helper(gate, no_hold, caplog):
    def call(function):
        return function()

    def flow():
        run = current_job()
        run.undo("card", note, "refund")
        with suppress(zcluster.TaskTimeout):
            run.options(timeout=0.01).step("recommend", call, lambda: gate.wait(DAY))
        run.sleep("pause", 1)
        run.step("ship", call, lambda: note("ship"))
        run.step("mail", note, "mail")

    life = Flow(flow)
    life.run()
    assert (life.run().state, effects) == ("done", ["ship", "mail"])
    assert caplog.text.count("the abandoned step 'recommend'") == 1


def test_a_failed_saga_keeps_its_place_in_a_concurrency_limit_until_its_step_ends(gate, monkeypatch):
    @zcluster.job(name="flows:limited", concurrency=1)
    def flow():
        current_job().undo("hotel", note, "release")
        give_up_on(lambda: gate.wait() and note("book"))
        raise KeyError

    pauses = threads.pauses
    monkeypatch.setattr(threads, "pauses", lambda journal: (gate.set() or one for one in pauses(journal)))
    life = Life()
    life.enqueue(flow)
    life.run_once(flow)
    assert effects == ["book"]


@pytest.mark.parametrize("sleeps", [False, True])
def test_a_late_try_retires_its_process_which_waits_only_for_an_unfinished_saga(gate, sleeps, monkeypatch):
    def flow():
        current_job().undo("hotel", note, "release")
        give_up_on(gate.wait)
        if sleeps:
            current_job().sleep("day", DAY)

    monkeypatch.setattr(threads.runner, "exit_after_task", lambda: note("exit"))
    monkeypatch.setattr(threads.runner, "before_exit", None)
    Flow(flow).run()
    assert (effects, threads.runner.before_exit is not None) == (["exit"], sleeps)
