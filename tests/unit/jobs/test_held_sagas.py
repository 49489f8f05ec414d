"""No further run of a saga begins while a step that it has abandoned still runs, for at most 30 seconds."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from types import FunctionType

import pytest

import zcluster
from tests.generated.workflows.simulation import EPOCH, KEYS
from tests.polling import until
from tests.unit.jobs.flows import DAY, Flow, effects, no_effects, note, work  # noqa: F401
from zcluster import current_job
from zcluster.jobs.calls import overview
from zcluster.jobs.model import records
from zcluster.jobs.model.backlog import Backlog
from zcluster.jobs.retries import Retry
from zcluster.jobs.workflow import retiring, threads
from zcluster.jobs.workflow.journal import Journal

pytestmark = pytest.mark.medium

answer = threading.Event()


@pytest.fixture(autouse=True)
def slow_service():
    answer.clear()
    yield
    answer.set()


def slowly(effect):
    answer.wait()
    note(effect)


async def abandon(effect):
    """Register a compensation, and give up on a step after half a second."""

    async def call():
        await asyncio.shield(asyncio.get_running_loop().run_in_executor(ThreadPoolExecutor(1), slowly, effect))

    run = current_job()
    run.undo("refund", note, "refunded")
    with suppress(TimeoutError):
        await asyncio.wait_for(run.step("slow", call), 0.5)
    return run


def is_paid():
    return "paid" in effects


def pay_unless_paid(run):
    if not run.step("ask", is_paid):
        run.step("again", note, "paid")


def copy(function):
    """A function can be made a job only once."""
    return FunctionType(function.__code__, function.__globals__)


def let_answer(life):
    answer.set()
    until(lambda: not life.leases)


def live(life, answer_at, child=None):
    """Make the runs of a job and its child in their order. The slow service answers at this second."""

    def due(job):
        is_endless = job.record.wait is not None and job.record.wait.pending and not job.record.due
        return 0 if life.is_signalled(job.id) else DAY if is_endless else (job.record.due - EPOCH) / 1e9

    for _ in range(100):
        jobs = [life.job(key.removeprefix(KEYS.jobs)) for key in life.client.kv.list(KEYS.jobs)]
        job = min((job for job in jobs if job.record.state == "waiting"), key=due, default=None)
        if job is None:
            break
        if due(job) >= answer_at:
            let_answer(life)
        life.run_once(life.function if job.id == "job" else child, job_id=job.id)
    let_answer(life)
    return life.result()


# -- a check before the repeat ----------------------------------------------------------------------------------------
async def check_in_a_step():
    run = await abandon("paid")
    await run.aio.sleep("settle", 0.5)
    pay_unless_paid(run)


def check_in_a_plain_function():
    run = current_job()
    run.undo("refund", note, "refunded")
    with suppress(zcluster.TaskTimeout):
        run.options(timeout=0.01).step("slow", slowly, "paid")
    run.sleep("settle", 0.5)
    pay_unless_paid(run)


@zcluster.job
def ask():
    return is_paid()


async def check_in_a_child():
    run = await abandon("paid")
    await run.aio.sleep("settle", 0.5)
    if not await run.aio.result(run.enqueue("ask", ask)):
        run.step("again", note, "paid")


async def check_outside_steps():
    run = await abandon("paid")
    await run.aio.sleep("settle", 0.5)
    if not is_paid():
        note("paid")


async def check_after_a_restart():
    run = current_job()
    if not run.restarts:
        await abandon("paid")
        run.restart()
    pay_unless_paid(run)


async def check_in_the_next_attempt():
    run = current_job()
    if run.attempt == 1:
        await abandon("paid")
        raise Retry(after=0.5)
    assert run.attempt == 2
    pay_unless_paid(run)


@pytest.mark.parametrize(
    "saga",
    [
        check_in_a_step,
        check_in_a_plain_function,
        check_in_a_child,
        check_outside_steps,
        check_after_a_restart,
        check_in_the_next_attempt,
    ],
)
def test_a_saga_finds_its_abandoned_payment(saga):
    assert (live(Flow(copy(saga)), 5, ask), effects) == (None, ["paid"])


def test_a_saga_that_fails_later_refunds_its_abandoned_payment():
    async def saga():
        run = await abandon("paid")
        await run.aio.sleep("settle", 0.5)
        raise KeyError

    assert (live(Flow(saga), 5), effects) == ("failed: KeyError", ["paid", "refunded"])


def test_a_held_saga_that_has_just_restarted_is_compensated_when_it_is_cancelled():
    life = Flow(copy(check_after_a_restart))
    life.run()
    assert records.is_held(life.run())
    life.cancel()
    assert (live(life, 5), effects) == ("cancelled: ", ["paid", "refunded"])


# -- what the saga sees of the hold -----------------------------------------------------------------------------------
async def shipping():
    run = await abandon("late")
    await run.aio.sleep("settle", 0.5)
    note("mailed")
    run.step("ship", note, "shipped")


def test_code_outside_steps_does_not_run_again_because_of_the_hold():
    assert (live(Flow(copy(shipping)), 5), effects) == (None, ["late", "mailed", "shipped"])


def test_the_hold_takes_no_time_of_any_run_so_neither_a_worker_nor_the_timeout_of_the_job():
    life = Flow(copy(shipping))
    life.run()
    assert life.seconds < 1
    for _ in range(3):
        due = life.job().record.due
        assert records.is_held(life.run())
        assert life.now() - due < 10**6


@pytest.mark.parametrize("wait", ["sleep", "receive", "blocking receive"])
@pytest.mark.parametrize(("seconds", "result"), [(1, "shipped"), (4, "too late")])
def test_a_timeout_around_the_steps_counts_everything_but_the_hold(wait, seconds, result):
    async def saga():
        run = current_job()
        with suppress(TimeoutError):
            async with asyncio.timeout(5):
                await abandon("late")
                if wait == "sleep":
                    await run.aio.sleep("settle", 1)
                elif wait == "receive":
                    await run.aio.receive("word", timeout=1)
                else:
                    run.receive("word", timeout=1)
                await run.aio.sleep("pack", 1)
                return await run.step("ship", work, "shipped", seconds)
        return "too late"

    assert live(Flow(saga), 8) == result


def test_a_hold_after_a_wait_that_no_timeout_counts_is_left_out_only_once():
    async def saga():
        run = current_job()
        async with asyncio.timeout(20):
            await abandon("late")
            run.receive("word", DAY)
            await run.step("ship", work, "shipped", 22)

    life = Flow(saga)
    life.run()
    life.send("word", None)
    assert live(life, 8) == "failed: TimeoutError"


@pytest.mark.parametrize(("reply_at", "result"), [(10, "yes"), (13, None)])
def test_the_timeout_of_a_receive_in_another_branch_does_not_count_the_hold(reply_at, result):
    async def request(run):
        await run.aio.sleep("settle", 1)
        run.step("request", note, "requested")

    async def saga():
        run = await abandon("late")
        reply, _ = await asyncio.gather(run.aio.receive("reply", timeout=5), request(run))
        return reply

    life = Flow(saga)
    life.run()
    assert all(records.is_held(life.run()) for _ in range(7))
    let_answer(life)
    record = life.run()
    assert (record.state, effects) == ("waiting", ["late", "requested"])
    if record.due > EPOCH + reply_at * 10**9:
        life.send("reply", "yes")
    assert life.end() == result


def test_a_timeout_that_was_due_before_the_hold_still_ends_its_sleep():
    async def saga():
        run = await abandon("late")
        with suppress(TimeoutError):
            await asyncio.wait_for(run.aio.sleep("long", 3), 1)
            return "slept"
        return "cut short"

    assert live(Flow(saga), 5) == "cut short"


def test_a_receive_that_has_run_out_does_not_wait_again():
    async def saga():
        run = await abandon("late")
        return await run.aio.receive("word", timeout=1), run.step("ship", note, "shipped")

    life = Flow(saga)
    assert (live(life, 5), effects, life.seconds < 6) == ([None, "shipped"], ["late", "shipped"], True)


def test_a_skipped_sleep_stays_skipped():
    async def saga():
        run = await abandon("late")
        await run.aio.sleep("day", DAY)
        run.step("ship", note, "shipped")

    life = Flow(saga)
    life.run()
    life.run_once(life.function, skip_delays=True)
    assert (live(life, 5), effects, life.seconds < 6) == (None, ["late", "shipped"], True)


def test_the_deadline_of_a_parent_sees_the_hold():
    child = zcluster.job(name="flows:shipping")(copy(shipping))

    def parent():
        try:
            return current_job().enqueue("order", child).result(timeout=5)
        except zcluster.Timeout:
            return "gave up"

    assert (live(Flow(parent), 8, child), effects.count("shipped")) == ("gave up", 1)


# -- the limit --------------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("between", ["sleep", "restart"])
def test_a_step_holds_its_saga_only_once_for_30_seconds_from_the_end_of_its_wait(between):
    async def saga():
        run = current_job()
        if not run.restarts:
            await abandon("late")
            await run.aio.sleep("settle", 100)
            run.step("ship", note, "shipped")
            if between == "restart":
                run.restart()
            await run.aio.sleep("deliver", 0.1)
        run.step("mail", note, "mailed")

    life = Flow(saga)
    assert (live(life, DAY), effects, int(life.seconds)) == (None, ["shipped", "mailed", "late"], 130)


def test_a_repeat_goes_on_waiting_after_the_hold():
    async def saga():
        run = await abandon("paid")
        await run.aio.sleep("settle", 0.5)
        await run.step("slow", work, "repeated")

    assert (live(Flow(saga), 40), effects) == (None, ["paid", "repeated"])


def test_a_clock_that_is_set_back_does_not_prolong_the_hold():
    life = Flow(copy(shipping))
    life.run()
    life.run()
    life.seconds -= 3600
    assert life.run_once(life.function, skip_delays=True).state == "done"


def test_a_job_without_compensations_is_not_held():
    def flow():
        with suppress(zcluster.TaskTimeout):
            current_job().options(timeout=0.01).step("slow", slowly, "late")
        current_job().sleep("settle", 0.5)
        note("shipped")

    assert (live(Flow(flow), 5), effects) == (None, ["shipped", "late"])


@pytest.mark.parametrize("in_a_step", [False, True])
@pytest.mark.parametrize(
    ("size", "was_stopped", "answer_at", "retried_at"),
    [(1, True, 8, range(8, 10)), (1, True, DAY, range(30, 32)), (2, True, 8, range(2)), (1, False, 8, range(2))],
)
def test_the_retry_of_a_stopped_run_is_held_for_a_call_on_the_only_thread_of_a_shared_executor(
    monkeypatch, in_a_step, size, was_stopped, answer_at, retried_at
):
    monkeypatch.setattr(Journal, "was_stopped", was_stopped)
    shared = ThreadPoolExecutor(size)

    async def call():
        if life.seconds >= 0.1:
            return int(life.seconds)
        loop, begun = asyncio.get_running_loop(), threading.Event()
        paying = loop.run_in_executor(shared, lambda: begun.set() or slowly("paid"))
        begun.wait()
        paying.cancel()
        raise Retry(after=0.1)

    async def flow():
        return await (current_job().step("pay", call) if in_a_step else call())

    life = Flow(flow)
    assert live(life, answer_at) in retried_at
    assert not [key for key in life.data if "/thread/" in key]


@pytest.mark.parametrize("in_a_step", [False, True])
@pytest.mark.parametrize("is_shut_down", [False, True])
def test_no_retry_is_held_for_an_executor_that_no_later_job_can_use(monkeypatch, in_a_step, is_shut_down):
    monkeypatch.setattr(Journal, "was_stopped", True)
    kept = []

    async def call():
        if life.seconds >= 0.1:
            return note("sent")
        executor, begun = ThreadPoolExecutor(1), threading.Event()
        sending = asyncio.get_running_loop().run_in_executor(executor, lambda: begun.set() or slowly("late"))
        begun.wait()
        if is_shut_down:
            executor.shutdown(wait=False)
            kept.append(executor)
        sending.cancel()
        raise Retry(after=0.1)

    async def flow():
        await (current_job().step("send", call) if in_a_step else call())

    life = Flow(flow)
    life.run()
    assert (life.run().state, effects) == ("done", ["sent"])
    answer.set()
    until(lambda: effects == ["sent", "late"] and not life.leases)


@pytest.mark.parametrize(
    ("registers", "is_saga"), [("a run earlier", True), ("before", True), ("after", True), ("a run later", False)]
)
def test_a_process_retires_if_the_job_has_a_compensation_when_the_run_ends(registers, is_saga, monkeypatch):
    def register(when):
        if when == registers:
            current_job().undo("refund", note, "refunded")

    def flow():
        run = current_job()
        register("a run earlier")
        run.sleep("first", 1)
        register("before")
        with suppress(zcluster.TaskTimeout):
            run.options(timeout=0.01).step("slow", slowly, "late")
        register("after")
        run.sleep("second", 1)
        register("a run later")

    seen = []
    monkeypatch.setattr(retiring, "after_run", lambda journal, *_, **__: seen.append(threads.is_saga(journal)))
    assert (live(Flow(flow), 5), effects, seen[1]) == (None, ["late"], is_saga)


# -- from outside -----------------------------------------------------------------------------------------------------
def test_a_held_saga_names_its_step(monkeypatch, caplog):
    life = Flow(copy(shipping))
    monkeypatch.setattr(overview, "_deployed", lambda *_, **__: {life.job().record.function})
    for _ in range(3):
        life.run()
    with life._simulated_clock():
        info = life.info()
    assert info.waiting_for == "it waits for an abandoned step, which still runs on a thread: 'slow'"
    assert (info.state, info.awaits_retry) == ("waiting", False)
    assert caplog.messages == ["job job waits up to 30 s for its abandoned step 'slow'"]


def test_a_held_saga_keeps_its_job_runner_from_being_idle_even_if_that_skips_delays():
    life, backlog = Flow(copy(shipping)), Backlog(skip_delays=True)
    life.run()
    record = life.run()
    backlog.put(*life.job())
    assert backlog.has_held({record.function})
