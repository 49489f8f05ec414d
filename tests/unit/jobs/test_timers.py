"""No timer counts during a wait that it cannot end. The clock is simulated."""

from __future__ import annotations

import asyncio
import itertools
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import anyio
import pytest

from tests.generated.workflows.simulation import Life
from tests.unit.jobs import timed_flows
from tests.unit.jobs.timed_flows import DAY, LIMITS, echo, effects, limited, nap, step, timeout, wait_for
from zcluster import Timeout, current_job

pytestmark = pytest.mark.medium


@pytest.fixture(autouse=True)
def no_effects() -> None:
    effects.clear()


def enqueued(flow: Callable[..., Any]) -> Life:
    life = Life()
    life.enqueue(flow)
    return life


def outcome(flow: Callable[..., Any]) -> tuple[Any, int]:
    """Return the result of a workflow, and the seconds that it has taken."""
    life = enqueued(flow)
    return life.finish(flow), round(life.seconds)


# -- waits that no timer can end --------------------------------------------------------------------------------------
async def receive(seconds: float) -> None:
    current_job().receive("approval", seconds)


async def bare_sleep(seconds: float) -> None:
    current_job().sleep("bare", seconds)


async def child(seconds: float) -> None:
    with pytest.raises(Timeout):
        current_job().enqueue("child", echo, "").result(seconds)


async def receive_in_a_step(seconds: float) -> None:
    await current_job().step("inner", receive, seconds)


async def sleep_in_a_step(seconds: float) -> None:
    await current_job().step("inner", nap, "inner nap", seconds)


async def receive_on_a_thread(seconds: float) -> None:
    await asyncio.to_thread(current_job().receive, "approval", seconds)


WAITS = (receive, bare_sleep, child, receive_in_a_step, sleep_in_a_step, receive_on_a_thread)


@pytest.mark.parametrize("wait", WAITS)
@pytest.mark.parametrize("limit", LIMITS)
def test_a_wait_that_outlasts_a_timer_gives_it_its_whole_time_again(limit: Callable, wait: Callable) -> None:
    async def body() -> None:
        await step("ask", 60)
        await wait(DAY)
        await step("pay", 60)
        await step("hang", DAY)

    assert (outcome(limited(limit, body, 100)), effects) == (("late", 60 + DAY + 100), ["ask", "pay"])


@pytest.mark.parametrize("wait", WAITS)
@pytest.mark.parametrize("limit", LIMITS)
def test_a_timer_that_has_counted_a_sleep_goes_on_with_the_rest(limit: Callable, wait: Callable) -> None:
    async def body() -> None:
        await nap("before", 60)
        await wait(DAY)
        await step("pay", 10)
        await nap("after", 60)

    assert (outcome(limited(limit, body, 100)), effects) == (("late", DAY + 100), ["pay"])


def test_a_timer_stands_still_during_a_short_wait() -> None:
    async def body() -> None:
        await step("ask", 60)
        await bare_sleep(20)
        await nap("nap", 60)

    assert outcome(limited(timeout, body, 100)) == ("late", 120)


def test_a_guard_outlasts_any_number_of_short_waits() -> None:
    async def body() -> None:
        for number in range(20):
            current_job().sleep(f"pause {number}", 30)
            await step(str(number), 10)

    assert outcome(limited(wait_for, body, 100)) == ("in time", 800)


async def reminders() -> None:
    for number in range(20):
        await step(str(number))
        await receive(30)


@pytest.mark.parametrize("limit", LIMITS)
def test_short_receives_that_run_out_count_toward_a_timeout(limit: Callable) -> None:
    expected = ("in time", 620) if limit is timed_flows.call_later else ("late", 124)
    assert outcome(limited(limit, reminders, 100)) == expected


@pytest.mark.parametrize("seconds", [29, 30])
def test_a_receive_that_is_no_shorter_than_a_timeout_does_not_count(seconds: int) -> None:
    assert outcome(limited(timeout, reminders, seconds))[0] == "in time"


def test_a_receive_that_gets_a_message_does_not_count() -> None:
    flow = limited(timeout, reminders, 100)
    life = enqueued(flow)
    while life.run_once(flow).state == "waiting":
        life.seconds += 29
        life.send("approval", True)
    assert life.result() == "in time"


def test_a_timer_stands_still_while_another_branch_finishes_its_step() -> None:
    async def body() -> None:
        await nap("nap", 10)
        slow = asyncio.create_task(step("slow", 200))
        await step("ask")
        await receive(DAY)
        await slow
        await step("pay", 60)

    assert (outcome(limited(timeout, body, 100))[0], effects) == ("in time", ["ask", "slow", "pay"])


def test_a_timer_counts_the_step_of_its_own_branch_during_a_wait() -> None:
    async def body() -> None:
        await step("first", 60)
        await step("second", 60)

    async def approver() -> None:
        await step("ask")
        await receive(10)

    async def both(body: Any, seconds: float) -> None:
        await asyncio.gather(timeout(body, seconds), approver())

    assert (outcome(limited(both, body, 100)), effects) == (("late", 100), ["ask", "first"])


@pytest.mark.parametrize("limit", [wait_for, timeout])
@pytest.mark.parametrize(("seconds", "result"), [(50, "in time"), (150, "late")])
def test_a_timer_counts_the_sleep_of_its_own_branch_during_a_wait(limit: Callable, seconds: int, result: str) -> None:
    async def sleeper() -> None:
        await nap("nap", seconds)
        await step("pay", 10)

    async def approver() -> None:
        await step("ask")
        await receive(DAY)

    async def both(body: Any, seconds: float) -> None:
        await asyncio.gather(limit(body, seconds), approver())

    assert outcome(limited(both, sleeper, 100))[0] == result


def test_a_step_does_not_make_its_timer_count_an_earlier_wait() -> None:
    async def body() -> None:
        await step("first", 10)
        await step("second", 10)
        await step("third", 10)

    async def approver() -> None:
        await step("ask")
        await receive(80)
        await step("ask again")
        await receive(80)

    async def both(body: Any, seconds: float) -> None:
        await asyncio.gather(timeout(body, seconds), approver())

    assert outcome(limited(both, body, 50))[0] == "in time"


def test_a_timer_around_a_wait_does_not_count_the_sleep_of_a_reminder() -> None:
    async def body() -> None:
        reminder = asyncio.create_task(nap("remind", 2 * DAY))
        await step("ask")
        await receive(DAY)
        reminder.cancel()
        await step("pay")

    assert outcome(limited(timeout, body, 100))[0] == "in time"


def test_waking_to_look_stores_one_pause() -> None:
    flow = limited(wait_for, timed_flows.approval_first, 100)
    life = enqueued(flow)
    life.count_as_early()
    for _ in range(5):
        life.run_once(flow)
        life.seconds += 30
    assert len([key for key in life.data if "/outcome/pause " in key]) == 1
    life.send("first", True)
    assert (life.finish(flow), round(life.seconds)) == ("late", 250)


def test_a_clock_that_is_set_back_does_not_stall_a_pause() -> None:
    flow = limited(wait_for, timed_flows.approvals, 100)
    life = enqueued(flow)
    life.run_once(flow)
    life.seconds -= 20
    life.send("first", True)
    assert life.finish(flow) == "in time"


def test_skipping_the_timeout_of_a_receive_spares_the_timers() -> None:
    async def body() -> None:
        await receive(DAY)
        await step("pay")

    flow = limited(timeout, body, 100)
    life = enqueued(flow)
    life.run_once(flow)
    life.run_once(flow, skip_delays=True)
    assert life.result() == "in time"


def test_a_delay_that_differs_slightly_keeps_its_deadline() -> None:
    errors = itertools.count(0, 0.0002)

    async def inexact(body: Any, seconds: float) -> None:
        with anyio.fail_after(seconds - next(errors)):
            await body

    assert outcome(limited(inexact, timed_flows.naps, 100)) == ("late", 100)


@pytest.mark.parametrize(
    ("wait", "remedy"), [(receive, "own `timeout`"), (receive, "run.aio.receive"), (bare_sleep, "await run.aio.sleep")]
)
def test_a_wait_under_a_timeout_warns(wait: Callable, remedy: str, caplog: pytest.LogCaptureFixture) -> None:
    outcome(limited(timeout, lambda: wait(DAY), 100))
    assert remedy in caplog.text


def test_a_timeout_that_a_deploy_adds_can_end_the_first_sleep() -> None:
    async def unlimited(body: Any, _: float) -> None:
        await body

    first = limited(unlimited, timed_flows.nap_first, 100)
    life = enqueued(first)
    life.run_once(first)
    assert life.finish(limited(timeout, timed_flows.nap_first, 100)) == "late"


# -- workflows that a release has suspended ---------------------------------------------------------------------------
def stored(release: str, sample: str) -> tuple[Life, Callable[..., Any]]:
    """Load a workflow with a limit of 100 seconds, and its function. That release wrote the sample; do not edit it."""
    state = json.loads(Path(__file__).with_name(f"timers-{release}.json").read_text())[sample]
    life = Life()
    life.seconds = state["seconds"]
    for key, value in state["keys"].items():
        life.client.kv.put(key, bytes.fromhex(value))
    limit, body = (getattr(timed_flows, name) for name in sample.split())
    if body is timed_flows.approval_first:
        life.seconds += DAY
        life.send("first", True)
    return life, limited(limit, body, 100)


@pytest.mark.parametrize(
    ("sample", "seconds"),
    [
        ("move_on_after approvals", 120),
        ("wait_for approvals", 120),
        ("move_on_after naps", 2),
        ("wait_for naps", 2),
        ("move_on_after nap_first", 1),
        ("move_on_after approval_first", 1),
    ],
)
def test_a_workflow_of_0_5_0_ends_as_it_did_there(sample: str, seconds: int) -> None:
    life, flow = stored("0.5.0", sample)
    assert (life.finish(flow), effects, round(life.seconds)) == ("in time", ["pay"], 2 * DAY + seconds)


def test_a_workflow_of_0_5_0_warns_that_no_timeout_ends_its_sleep(caplog: pytest.LogCaptureFixture) -> None:
    life, flow = stored("0.5.0", "move_on_after naps")
    life.finish(flow)
    assert "no timeout ends its sleep second" in caplog.text


def test_a_workflow_of_0_5_0_still_times_out_in_a_step() -> None:
    async def body() -> None:
        await timed_flows.naps()
        await step("hang", DAY)

    life, _ = stored("0.5.0", "wait_for naps")
    assert (life.finish(limited(wait_for, body, 100)), round(life.seconds)) == ("late", 2 * DAY + 101)


@pytest.mark.parametrize(
    ("sample", "result", "steps", "seconds"),
    [
        ("wait_for approvals", "in time", ["pay"], 2 * DAY + 120),
        ("move_on_after approvals", "in time", ["pay"], 2 * DAY + 120),
        ("timeout approval_beside_a_step", "in time", ["pay"], DAY + 60),
        ("timeout nap_and_approvals", "late", ["pay"], 2 * DAY + 100),
        ("move_on_after approval_first", "late", [], DAY + 100),
    ],
)
def test_a_timer_of_0_6_0_skips_the_waits_that_it_cannot_end(
    sample: str, result: str, steps: list, seconds: int
) -> None:
    life, flow = stored("0.6.0", sample)
    assert (life.finish(flow), effects, round(life.seconds)) == (result, steps, seconds)


@pytest.mark.parametrize("sample", ["timeout naps", "move_on_after nap_first", "timeout approval_and_nap"])
def test_a_timer_of_0_6_0_still_ends_its_awaited_sleep(sample: str) -> None:
    life, flow = stored("0.6.0", sample)
    assert (life.finish(flow), effects, round(life.seconds)) == ("late", [], 100)
