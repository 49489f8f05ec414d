"""Single promises of workflows that the generated ones do not cover, on a simulated clock."""

from __future__ import annotations

import asyncio
import itertools
import json
import random
import threading
import uuid
from collections import Counter
from collections.abc import Callable
from contextvars import Context, ContextVar
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any

import anyio
import pytest

import zcluster
from tests.generated.workflows.simulation import Life
from zcluster import current_job
from zcluster.jobs import Retry
from zcluster.jobs.model.definition import required_spec
from zcluster.jobs.workflow import event_loop

pytestmark = pytest.mark.medium

DAY = 86_400
effects: list[str] = []


@pytest.fixture(autouse=True)
def no_effects() -> None:
    effects.clear()


class OtherLoop(asyncio.SelectorEventLoop):
    pass


def job(function: Callable[..., Any]) -> Callable[..., Any]:
    return zcluster.job(name=f"branches:{uuid.uuid4().hex}")(function)


def enqueued(function: Callable[..., Any], *args: Any) -> Life:
    life = Life()
    life.enqueue(function, *args)
    return life


async def work(name: str, seconds: float) -> str:
    effects.append(name)
    await asyncio.sleep(seconds)
    return name


def step(name: str, seconds: float = 1) -> Any:
    return current_job().step(name, work, name, seconds)


async def nap(name: str, seconds: float) -> None:
    await current_job().sleep(name, seconds)


async def pay(timeout: float = 5) -> str:
    try:
        return await asyncio.wait_for(step("card", 100), timeout)
    except TimeoutError:
        return await step("invoice")


# -- sleeps -----------------------------------------------------------------------------------------------------------
def test_a_sleep_without_await_ends_the_run_at_its_call() -> None:
    @job
    async def flow() -> None:
        await step("first")
        current_job().sleep("nap", DAY)
        effects.append("outside")

    life = enqueued(flow)
    assert (life.finish(flow), effects) == (None, ["first", "outside"])
    assert not [key for key in life.data if "/history " in key]


def rest(number: int) -> None:
    current_job().sleep(f"rest {number}", seconds=100)


class Pacer:
    def pause(self) -> None:
        current_job().sleep("pause", 100)


class Campaign(Pacer):
    def pace(self) -> None:
        self.pause()


def linger() -> None:
    current_job().sleep("linger", 100)


pacing = ModuleType("pacing")
vars(pacing).update(linger=linger)


def test_a_sleep_with_a_literal_name_is_told_from_an_awaited_one_with_any_name() -> None:
    @job
    async def flow() -> None:
        async with asyncio.timeout(DAY):
            await asyncio.gather(nap("a", 10), nap("b", 10))
            linger()
            effects.append(f"outside at {life.seconds:.0f}")

    life = enqueued(flow)
    assert (life.finish(flow), effects) == (None, ["outside at 110"])


@pytest.mark.parametrize("place", ["job", "function", "method", "module"])
def test_a_sleep_without_await_holds_back_the_code_beside_a_branch(place: str) -> None:
    @job
    async def flow() -> None:
        async with asyncio.timeout(DAY):
            branch = asyncio.create_task(step("beside", 50))
            await current_job().sleep("awaited", 1)
            if place == "function":
                rest(1)
            elif place == "method":
                Campaign().pace()
            elif place == "module":
                pacing.linger()
            else:
                current_job().sleep("nap", 100)
            effects.append(f"outside at {life.seconds:.0f}")
            await branch

    life = enqueued(flow)
    assert (life.finish(flow), effects) == (None, ["beside", "outside at 101"])


class Registry:
    def __init__(self, handler: Callable[[], None]) -> None:
        self.handlers = {"wait": [handler]}


@pytest.mark.parametrize("handler", [linger, partial(rest, 1), Campaign().pace])
def test_a_sleep_without_await_is_found_through_a_registry(handler: Callable[[], None]) -> None:
    registry = Registry(handler)

    @job
    async def flow() -> None:
        async with asyncio.timeout(DAY):
            registry.handlers["wait"][0]()
            effects.append(f"outside at {life.seconds:.0f}")

    life = enqueued(flow)
    assert (life.finish(flow), effects) == (None, ["outside at 100"])


@pytest.mark.parametrize("form", ["plain step", "async step", "limited step", "awaited later", "no step"])
def test_a_sleep_that_is_kept_in_a_variable_passes_before_the_next_step(form: str) -> None:
    async def read_clock() -> float:
        return life.seconds

    kept = []

    @job
    async def flow() -> float | None:
        run = current_job()
        async with asyncio.timeout(DAY):
            kept.append(run.sleep("nap", 100))
            if form == "no step":
                return None
            if form == "plain step":
                return run.step("next", lambda: life.seconds)
            if form == "limited step":
                async with asyncio.timeout(5):
                    return await run.step("next", read_clock)
            seconds = await run.step("next", read_clock)
            if form == "awaited later":
                await kept[-1]
            return seconds

    life = enqueued(flow)
    assert life.finish(flow) == (None if form == "no step" else pytest.approx(100, abs=1))
    assert round(life.seconds) == 100


def test_a_sleep_that_is_given_to_a_task_does_not_hold_up_the_next_step() -> None:
    @job
    async def flow() -> int:
        async with asyncio.timeout(DAY):
            limit = asyncio.create_task(current_job().sleep("limit", 100))
            seconds = current_job().step("next", lambda: round(life.seconds))
            await limit
        return seconds

    life = enqueued(flow)
    assert (life.finish(flow), round(life.seconds)) == (0, 100)


def test_a_sleep_that_no_task_awaits_is_reported(caplog: pytest.LogCaptureFixture) -> None:
    @job
    async def flow() -> None:
        async with asyncio.timeout(DAY):
            _forgotten = current_job().sleep("nap", 100)
            await asyncio.gather(step("a"), step("b"))

    assert enqueued(flow).finish(flow) is None
    assert "the sleep 'nap' was never awaited" in caplog.text


def test_a_bare_sleep_loses_against_a_shorter_timeout_or_step() -> None:
    @job
    async def flow() -> list:
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(current_job().sleep("long", 100), 10)
        tasks = [asyncio.create_task(current_job().sleep("limit", 100)), asyncio.create_task(step("quick"))]
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        return [task.done() for task in tasks]

    assert enqueued(flow).finish(flow) == [False, True]


def test_bare_sleeps_run_beside_an_earlier_step() -> None:
    @job
    async def flow() -> None:
        await asyncio.gather(step("a", 50), current_job().sleep("b", 100), current_job().sleep("c", 70))

    life = enqueued(flow)
    assert (life.finish(flow), round(life.seconds)) == (None, 100)


def test_a_branch_that_is_left_over_cannot_suspend_a_finished_job() -> None:
    async def left_over() -> None:
        try:
            await step("slow", 100)
        finally:
            current_job().receive("never")

    @job
    async def flow() -> None:
        await asyncio.wait([asyncio.create_task(left_over())], timeout=1)

    assert enqueued(flow).run_once(flow).state == "done"


def test_a_heartbeat_does_not_keep_a_workflow_awake() -> None:
    async def beat() -> None:
        while True:
            await asyncio.sleep(1)

    @job
    async def flow() -> None:
        effects.append("run")
        heart = asyncio.create_task(beat())
        await nap("nap", DAY)
        heart.cancel()

    assert enqueued(flow).finish(flow) is None
    assert 2 <= len(effects) <= 12


# -- steps in flight --------------------------------------------------------------------------------------------------
def test_a_step_stays_in_the_task_and_context_of_its_branch() -> None:
    variable: ContextVar[object] = ContextVar("variable")

    async def remember() -> None:
        variable.set(asyncio.current_task())

    async def branch(name: str) -> bool:
        await current_job().step(name, remember)
        return variable.get() is asyncio.current_task()

    @job
    async def flow() -> list:
        return await asyncio.gather(branch("a"), branch("b"))

    assert enqueued(flow).finish(flow) == [True, True]


def test_a_step_with_inner_steps_outlasts_the_wait_of_another_branch() -> None:
    async def outer() -> None:
        await work("outer", 10)
        await step("inner")

    @job
    async def flow() -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(current_job().step("outer", outer))
            await step("ask")
            current_job().receive("answer", DAY)

    assert (enqueued(flow).finish(flow), sorted(effects)) == (None, ["ask", "inner", "outer"])


def test_a_wait_lets_the_step_of_another_thread_finish() -> None:
    began, has_waited = threading.Event(), threading.Event()

    def slow() -> None:
        began.set()
        has_waited.wait()

    @job
    def flow() -> None:
        threading.Thread(target=current_job().step, args=("slow", slow)).start()
        began.wait()
        try:
            current_job().sleep("nap", DAY)
        finally:
            threading.Timer(0.05, has_waited.set).start()

    life = enqueued(flow)
    life.run_once(flow)
    assert [key for key in life.data if key.endswith("/step/slow")]


def test_steps_on_own_threads_warn_of_their_order(caplog: pytest.LogCaptureFixture) -> None:
    barrier = threading.Barrier(2)

    @job
    def flow() -> None:
        thread = threading.Thread(target=current_job().step, args=("a", lambda: [barrier.wait(), barrier.wait()]))
        thread.start()
        barrier.wait()
        current_job().step("b", barrier.wait)
        thread.join()

    assert enqueued(flow).finish(flow) is None
    assert "the order of their ends is not stored" in caplog.text


def test_a_retry_does_not_repeat_the_step_beside_a_failed_one() -> None:
    async def fail_once() -> None:
        await work("flaky", 1)
        assert effects.count("flaky") > 1

    @job
    async def flow() -> None:
        await asyncio.gather(current_job().step("flaky", fail_once), step("mail", 5))

    life = enqueued(flow)
    assert life.finish(flow).startswith("failed: AssertionError")
    life.retry()
    assert (life.finish(flow), effects) == (None, ["flaky", "mail", "flaky"])


def test_another_kind_of_loop_repeats_no_step(monkeypatch: pytest.MonkeyPatch) -> None:
    async def branch(name: str, seconds: float) -> None:
        await step(name, seconds)
        await nap(f"after {name}", 10)

    @job
    async def flow() -> None:
        await pay()
        async with asyncio.TaskGroup() as group:
            group.create_task(branch("a", 1))
            group.create_task(branch("b", 5))

    monkeypatch.setattr(asyncio, "new_event_loop", OtherLoop)
    assert (enqueued(flow).finish(flow), effects) == (None, ["card", "invoice", "a", "b"])


def test_the_loop_keeps_the_settings_of_the_programs_policy(monkeypatch: pytest.MonkeyPatch) -> None:
    def configured_loop() -> asyncio.AbstractEventLoop:
        loop = asyncio.SelectorEventLoop()
        loop.set_exception_handler(lambda _, context: effects.append(context["message"]))
        return loop

    @job
    async def flow() -> None:
        asyncio.get_running_loop().call_exception_handler({"message": "reported"})

    monkeypatch.setattr(asyncio, "new_event_loop", configured_loop)
    assert (enqueued(flow).finish(flow), effects) == (None, ["reported"])


# -- timeouts ---------------------------------------------------------------------------------------------------------
def test_a_step_that_timed_out_can_be_tried_again_under_its_name() -> None:
    @job
    async def flow() -> int:
        for timeout in (1, 2, 20):
            try:
                await asyncio.wait_for(step("slow", 10), timeout)
                break
            except TimeoutError:
                await nap(f"after {timeout}", DAY)
        await nap("end", DAY)
        return timeout

    assert (enqueued(flow).finish(flow), effects) == (20, ["slow"] * 3)


def test_a_timeout_ends_a_stream_of_steps_that_never_wait() -> None:
    async def spend() -> None:
        life.seconds += 1

    @job
    async def flow() -> None:
        async with asyncio.timeout(4.5):
            for number in range(100):
                await current_job().step(str(number), spend)

    life = enqueued(flow)
    assert (life.finish(flow), round(life.seconds)) == ("failed: TimeoutError", 5)


def test_a_timeout_of_anyio_is_replayed() -> None:
    @job
    async def flow() -> bool:
        with anyio.move_on_after(100) as scope:
            await nap("nap", DAY)
        with pytest.raises(TimeoutError), anyio.fail_after(100):
            await step("card", DAY)
        await nap("end", 100)
        return scope.cancelled_caught

    life = enqueued(flow)
    assert (life.finish(flow), round(life.seconds), effects) == (True, 300, ["card"])


def test_a_computed_timeout_is_replayed() -> None:
    timeouts = itertools.count(5, 1000)

    @job
    async def flow() -> str:
        way = await pay(next(timeouts))
        await nap("nap", DAY)
        return way

    assert (enqueued(flow).finish(flow), effects) == ("invoice", ["card", "invoice"])


def test_sleeps_with_jitter_do_not_stall_a_replay() -> None:
    delays = itertools.count(0.1, 0.001)

    async def poll() -> None:
        for number in range(5):
            await asyncio.sleep(next(delays))
            await step(str(number), 0)

    @job
    async def flow() -> None:
        await asyncio.gather(poll(), nap("nap", 100))

    life = enqueued(flow)
    assert (life.finish(flow), life.seconds < 102) == (None, True)


@pytest.mark.parametrize("seed", range(20))
def test_requests_outside_steps_do_not_make_a_finished_step_time_out(seed: int) -> None:
    chance = random.Random(seed)

    async def branch(number: int, semaphore: asyncio.Semaphore) -> None:
        response = asyncio.Event()
        asyncio.get_running_loop().call_later(chance.random(), response.set, context=Context())
        await response.wait()
        async with semaphore:
            try:
                await asyncio.wait_for(step(f"card {number}", 100 if number % 2 else 1 + number / 10), 5)
            except TimeoutError:
                await step(f"invoice {number}")
            await step(f"mail {number}")

    @job
    async def flow() -> None:
        semaphore = asyncio.Semaphore(2)
        await asyncio.gather(*(branch(number, semaphore) for number in range(6)))
        await nap("nap", DAY)

    assert (enqueued(flow).finish(flow), len(effects)) == (None, 15)


def test_equal_timeouts_are_replayed_in_any_order_of_tasks() -> None:
    async def limited(seconds: int) -> str:
        try:
            return await asyncio.wait_for(step(str(seconds), seconds), 4.5)
        except TimeoutError:
            return "late"

    @job
    async def flow() -> list:
        results = [await future for future in asyncio.as_completed([limited(number) for number in range(1, 9)])]
        await nap("nap", DAY)
        return results

    assert (enqueued(flow).finish(flow), len(effects)) == ([*"1234", *["late"] * 4], 8)


def test_skipping_delays_also_skips_to_the_timeouts_around_sleeps() -> None:
    async def limited(name: str) -> None:
        life.seconds += 0.001
        async with asyncio.timeout(DAY):
            await nap(name, 2 * DAY)

    @job
    async def flow() -> list:
        return [type(end).__name__ for end in await asyncio.gather(limited("a"), limited("b"), return_exceptions=True)]

    life = enqueued(flow)
    life.run_once(flow)
    life.run_once(flow, skip_delays=True)
    assert (life.result(), life.seconds < 10) == (["TimeoutError"] * 2, True)


def test_a_stop_from_outside_is_not_stored_as_a_cancellation() -> None:
    async def stop_once(main: asyncio.Task) -> str:
        if "stop" not in effects:
            asyncio.get_running_loop().call_later(1, event_loop.stop, main)
        return await work("stop", 5)

    @job
    async def flow() -> list:
        try:
            return await asyncio.gather(step("a", 5), current_job().step("stop", stop_once, asyncio.current_task()))
        finally:
            current_job().sleep("nap", 1)

    assert enqueued(flow).finish(flow) == ["a", "stop"]


# -- retries ----------------------------------------------------------------------------------------------------------
def fail_twice() -> None:
    effects.append("ship")
    if effects.count("ship") <= 2:
        raise ConnectionError


def retried(function: Callable[..., Any], times: int) -> Any:
    life = enqueued(function)
    for _ in range(times):
        assert life.finish(function).startswith("failed")
        life.retry()
    return life.finish(function)


@pytest.mark.parametrize("is_in_step", [False, True])
@pytest.mark.parametrize("has_history", [False, True])
def test_a_retry_keeps_a_fallback(is_in_step: bool, has_history: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    @job
    async def flow() -> str:
        way = await pay()
        await nap("nap", DAY)
        if is_in_step:
            current_job().step("ship", fail_twice)
        else:
            fail_twice()
        return way

    if not has_history:
        monkeypatch.setattr(asyncio, "new_event_loop", OtherLoop)
    assert (retried(flow, 2), effects) == ("invoice", ["card", "invoice", "ship", "ship", "ship"])


def test_a_retry_keeps_the_fallback_of_a_sleep() -> None:
    @job
    async def flow() -> None:
        try:
            async with asyncio.timeout(100):
                for number in range(2):
                    await nap(str(number), 60)
            await step("card")
        except TimeoutError:
            await step("invoice")
        current_job().step("ship", fail_twice)

    assert (retried(flow, 2), effects) == (None, ["invoice", "ship", "ship", "ship"])


@pytest.mark.parametrize("form", ["raised again", "replaced", "alerted", "collected", "failed fallback"])
def test_a_retry_calls_a_step_whose_timeout_has_failed_the_attempt(form: str) -> None:
    @job
    async def flow() -> str:
        try:
            return await asyncio.wait_for(step("card", 1 if effects else 100), 5)
        except TimeoutError:
            if form == "raised again":
                await step("alert")
                raise
            if form == "replaced":
                await step("alert")
                raise RuntimeError("the card is slow") from None
            if form == "alerted":
                await step("alert")
            if form == "failed fallback":
                current_job().step("ship", fail_twice)
        await step("next")
        raise RuntimeError("some are missing")

    assert retried(flow, 1) == "card"


def test_a_retry_keeps_a_fallback_when_a_later_step_times_out() -> None:
    @job
    async def flow() -> None:
        await pay()
        await asyncio.wait_for(step("ship", 1 if "ship" in effects else 100), 5)

    assert (retried(flow, 1), effects) == (None, ["card", "invoice", "ship", "ship"])


def test_a_retry_calls_a_step_whose_timeout_is_raised_together_with_a_failure() -> None:
    async def mail() -> None:
        if "report" not in effects:
            raise ConnectionError

    @job
    async def flow() -> None:
        card = asyncio.wait_for(step("card", 1 if effects else 100), 5)
        results = await asyncio.gather(card, current_job().step("mail", mail), return_exceptions=True)
        await step("report")
        if errors := [result for result in results if isinstance(result, Exception)]:
            raise ExceptionGroup("some have failed", errors)

    assert (retried(flow, 1), effects) == (None, ["card", "report", "card"])


def test_a_retry_warns_that_it_keeps_a_timeout(caplog: pytest.LogCaptureFixture) -> None:
    assert retried(with_fallback, 2) == "invoice"
    assert caplog.text.count("does not try 'card' again") == 2


def test_raising_retry_gives_up_a_kept_timeout() -> None:
    @job
    async def flow() -> None:
        await pay()
        if effects == ["card", "invoice", "ship"]:
            effects.append("retry")
            raise Retry(after=1)
        current_job().step("ship", fail_twice)

    assert (retried(flow, 2), effects[3:5]) == (None, ["retry", "card"])


def decline_once() -> None:
    effects.append("card")
    if effects.count("card") == 1:
        raise ConnectionError


def pay_or_bill() -> None:
    try:
        current_job().step("card", decline_once)
    except ConnectionError:
        current_job().step("invoice", effects.append, "invoice")


def test_a_retry_warns_before_it_calls_a_failed_step_that_had_a_fallback(caplog: pytest.LogCaptureFixture) -> None:
    @job
    def flow() -> None:
        pay_or_bill()
        current_job().sleep("nap", DAY)
        fail_twice()

    assert (retried(flow, 2), effects) == (None, ["card", "invoice", "ship", "card", "ship", "ship"])
    assert caplog.text.count("calls the step 'card' again, although 'invoice' has succeeded") == 1
    assert "calls the step 'ship' again" not in caplog.text


@pytest.mark.parametrize("choice", [pay, pay_or_bill])
def test_a_step_around_a_fallback_keeps_it_in_each_retry(choice: Callable, caplog: pytest.LogCaptureFixture) -> None:
    @job
    async def flow() -> None:
        paid = current_job().step("pay", choice)
        if choice is pay:
            await paid
        fail_twice()

    assert (retried(flow, 2), effects) == (None, ["card", "invoice", "ship", "ship", "ship"])
    assert "'card'" not in caplog.text


# -- deploys ----------------------------------------------------------------------------------------------------------
@job
async def paying() -> str:
    way = await pay()
    await nap("nap", DAY)
    return way


def test_a_cancelled_step_that_has_lost_its_timeout_is_refused() -> None:
    @job
    async def changed() -> str:
        return await step("card")

    life = enqueued(paying)
    life.run_once(paying)
    assert "has cancelled the step 'card'" in life.finish(changed)
    assert effects == ["card", "invoice"]


def test_a_retry_after_an_unfit_value_stays_on_the_path() -> None:
    def invoice_number() -> int:
        return 17

    @job
    async def changed() -> None:
        try:
            current_job().step("invoice", invoice_number)
        except BaseException:
            await step("cancel")

    life = enqueued(paying)
    life.run_once(paying)
    for _ in range(2):
        assert "no longer fits the step 'invoice'" in life.finish(changed)
        life.retry()
    assert (life.finish(paying), effects) == ("invoice", ["card", "invoice"])


def test_an_inserted_step_does_not_revive_a_timeout_that_was_met() -> None:
    inserted: list[str] = []

    @job
    async def flow() -> None:
        async with asyncio.timeout(DAY):
            await nap("short", 100)
            for name in inserted:
                await step(name)
        await nap("long", 7 * DAY)

    life = enqueued(flow)
    life.run_once(flow)
    life.run_once(flow)
    inserted.append("audit")
    assert (life.finish(flow), effects) == (None, ["audit"])


def test_a_deploy_may_remove_a_branch() -> None:
    names = ["a", "bb", "ccc"]

    @job
    async def flow() -> list:
        results = await asyncio.gather(*(step(name, len(name)) for name in names))
        await asyncio.gather(nap("nap", DAY), nap("longer", 2 * DAY))
        return results

    life = enqueued(flow)
    life.run_once(flow)
    names.remove("bb")
    assert (life.finish(flow), effects) == (["a", "ccc"], ["a", "bb", "ccc"])


def test_a_sleep_keeps_its_deadline_behind_an_inserted_wait() -> None:
    sleeps = {"long": DAY}

    @job
    def flow() -> None:
        for name, seconds in sorted(sleeps.items()):
            current_job().sleep(name, seconds)

    life = enqueued(flow)
    life.run_once(flow)
    sleeps["inserted"] = 10
    assert (life.finish(flow), round(life.seconds)) == (None, DAY + 10)


@pytest.mark.parametrize("is_by_name", [False, True])
def test_an_argument_stays_with_its_parameter(is_by_name: bool) -> None:
    @job
    def first(user, amount):
        current_job().sleep("nap", DAY)

    def inserted(user, discount=0, amount=0):
        return [user, amount, discount]

    def swapped(amount, user):
        return [user, amount, 0]

    def renamed(customer, amount):
        return [customer, amount, 0]

    @job
    def unclear(user, discount=0, total=0):
        return [user, total, discount]

    for mended in (inserted, swapped, renamed):
        life = enqueued(required_spec(first) if is_by_name else first, "ada", 5)
        life.run_once(first)
        assert "no longer fits the job's arguments" in life.finish(unclear)
        life.retry()
        assert life.finish(job(mended)) == ["ada", 5, 0]


def test_a_job_that_has_not_begun_keeps_its_arguments_too() -> None:
    @job
    def first(user, amount):
        return [user, amount]

    @job
    def inserted(user, discount=0, amount=0):
        effects.append(f"{discount} {amount}")
        current_job().sleep("nap", DAY)

    assert (enqueued(first, "ada", 5).finish(inserted), effects) == (None, ["0 5"] * 2)


def test_an_argument_follows_a_parameter_that_has_become_keyword_only() -> None:
    @job
    def first(user, amount):
        pass

    @job
    def inserted(user, discount=0, *, amount=0):
        current_job().sleep("nap", DAY)
        return [user, discount, amount]

    assert enqueued(first, "ada", 5).finish(inserted) == ["ada", 0, 5]


def test_a_job_that_has_not_begun_warns_of_an_unclear_parameter(caplog: pytest.LogCaptureFixture) -> None:
    @job
    def first(user, amount):
        pass

    @job
    def renamed_and_added(user, total, discount=0):
        current_job().sleep("nap", DAY)
        return [user, total, discount]

    assert enqueued(first, "ada", 5).finish(renamed_and_added) == ["ada", 5, 0]
    assert caplog.text.count("gets its arguments by position") == 1


# -- values -----------------------------------------------------------------------------------------------------------
def test_results_without_annotations_do_not_fail_their_job() -> None:
    value = (Counter("aab"), uuid.UUID(int=1))

    @job
    def flow():
        result = current_job().step("count", lambda: value)
        current_job().sleep("nap", DAY)
        assert (result, type(result[0])) == (value, Counter)
        return result

    assert enqueued(flow).finish(flow) == [{"a": 2, "b": 1}, str(value[1])]


# -- stored workflows -------------------------------------------------------------------------------------------------
@job
async def with_history(user: str) -> list:
    """Its sample was halted and retried once, and sleeps under the timeout."""
    way = await pay()
    pair = current_job().step("pair", divmod, 7, 2)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(asyncio.gather(nap("short", DAY), nap("long", 3 * DAY)), 2 * DAY)
    return [user, way, pair == (3, 1)]


@job
async def without_history() -> list:
    """Its sample is from the last release that stored no history, after two runs."""

    async def branch(name: str) -> str:
        await step(name, len(name))
        await nap(f"after {name}", DAY)
        return await step(f"end {name}")

    return await asyncio.gather(branch("a"), branch("bb"))


def stored(name: str) -> Life:
    """Load the keys of a suspended workflow. Do not edit the samples."""
    life = Life()
    for key, value in json.loads(Path(__file__).with_name(name).read_text()).items():
        life.client.kv.put(key, bytes.fromhex(value))
    return life


def test_a_stored_history_is_replayed() -> None:
    life = stored("format-1-history.json")
    assert (life.finish(with_history), effects) == (["ada", "invoice", True], [])
    assert life.seconds == pytest.approx(2 * DAY, abs=30)


@job
async def with_fallback() -> str:
    """Its sample has failed at the last step."""
    way = await pay()
    current_job().step("ship", fail_twice)
    return way


def test_a_stored_timeout_is_kept_by_a_retry() -> None:
    life = stored("format-1-fallback.json")
    life.seconds = 100
    life.retry()
    assert (life.finish(with_fallback), effects) == ("failed: ConnectionError", ["ship"])


def test_branches_that_were_suspended_without_a_history_go_on() -> None:
    life = stored("format-1-branches.json")
    assert (life.finish(without_history), effects) == (["end a", "end bb"], ["end bb"])
    assert life.seconds == pytest.approx(2 * DAY, abs=30)
