"""A step's back-off is the job's, its tries cost alike, and each may have a time limit."""

from __future__ import annotations

import asyncio
import sys
import threading
from contextlib import suppress
from types import SimpleNamespace

import pytest

import zcluster
from tests.unit.jobs.flows import DAY, HANDLE, Flow, effects, fail_first, no_effects, note, work  # noqa: F401
from zcluster import current_job
from zcluster.client import steps
from zcluster.jobs.calls import bulk, search, single_job
from zcluster.jobs.model.backlog import Backlog
from zcluster.jobs.workflow import step_retries, time_limits

FORMS = ("plain", "inner step", "async", "under a timeout", "beside a sleep")


async def flaky(failures, name="charge"):
    return fail_first(failures, name)


def retrying(form, failures, backoff=DAY, other_s=9999 * DAY):
    def step(*call):
        return current_job().options(retries=9999, backoff=backoff, backoff_max=backoff).step("charge", *call)

    def plain():
        if form == "plain":
            return step(fail_first, failures, "charge")
        return step(lambda: current_job().step("inner", fail_first, failures, "charge"))

    async def awaiting():
        if form == "beside a sleep":
            return (await asyncio.gather(step(flaky, failures), current_job().aio.sleep("other", other_s)))[0]
        async with asyncio.timeout(other_s if form == "under a timeout" else None):
            return await step(flaky, failures)

    return Flow(plain if form in FORMS[:2] else awaiting)


def retry_now(life):
    return steps.run(life.client.kv, single_job.retry(HANDLE, True))


def retry_all(life):
    return steps.run(life.client.kv, bulk.retry_all(search.Query(state="waiting", error="ConnectionError"), None))


def cancel_and_retry(life):
    return life.cancel() and steps.run(life.client.kv, single_job.retry(HANDLE))


@pytest.mark.parametrize("control", [retry_now, retry_all, cancel_and_retry])
@pytest.mark.parametrize("form", FORMS)
@pytest.mark.medium
def test_each_control_ends_one_back_off_and_no_other_wait(form, control, caplog):
    life = retrying(form, 99, other_s=3600)
    for tries in range(1, 9):
        life.run()
        info = life.info()
        assert (info.awaits_retry, info.error, len(effects)) == (True, "ConnectionError: charge", tries)
        assert caplog.text.count("'charge' again in 86400 s") == tries
        assert control(life)
    assert (life.seconds < 60, info.steps) == (True, [])


def test_retry_now_ends_the_back_offs_of_all_branches():
    async def flow():
        view = current_job().options(retries=1, backoff=DAY)
        await asyncio.gather(*(view.step(name, flaky, 1, name) for name in "ab"), current_job().aio.receive("go"))

    life = Flow(flow)
    life.run()
    retry_now(life)
    life.run()
    assert (sorted(effects), life.info().error, retry_now(life)) == (["a", "a", "b", "b"], "", False)


@pytest.mark.parametrize("form", FORMS)
def test_a_test_can_skip_the_back_off(form):
    life, backlog = retrying(form, 1), Backlog(skip_delays=True)
    life.run()
    backlog.put(*life.job())
    assert backlog.peek_ready(life.job().record.function)
    life.run_once(life.function, skip_delays=True)
    assert effects == ["charge"] * 2


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.medium
def test_a_late_try_costs_as_much_as_an_early_one(form):
    life, costs = retrying(form, 30, backoff=1, other_s=DAY), []
    for _ in range(30):
        life.requests = 0
        life.run()
        costs.append((life.requests, len(life.data)))
    assert (costs[-1], life.end(), len(effects)) == (costs[10], "charge", 31)


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.medium
def test_tries_that_were_stored_unfolded_go_on(form, monkeypatch):
    life = retrying(form, 12, backoff=10, other_s=120)
    with monkeypatch.context() as patch:
        patch.setattr(step_retries, "TRIES_KEPT", 99)
        for _ in range(8):
            life.run()
    expected = ("failed: TimeoutError", 12) if form == "under a timeout" else ("charge", 13)
    assert (life.end(), len(effects)) == expected


@pytest.mark.parametrize("is_direct", [False, True])
@pytest.mark.parametrize("is_async", [False, True])
def test_a_timeout_ends_each_try(is_async, is_direct):
    released, begun = threading.Event(), threading.Semaphore(0)

    def hang():
        begun.release()
        released.wait()

    async def hang_async():
        begun.release()
        await asyncio.sleep(DAY)

    async def flow():
        run = current_job()
        with pytest.raises(zcluster.TaskTimeout, match="'slow'"):
            await run.options(retries=1, timeout=0.01).step("slow", hang_async if is_async else hang)
        with pytest.raises(zcluster.InvalidInput):
            run.options(timeout=-1).step("invalid", int)
        return run.options(timeout=DAY).step("quick", lambda: current_job().attempt)

    life = Flow(flow)
    result = asyncio.run(flow()) if is_direct else life.end()
    released.set()
    assert (result, begun.acquire(timeout=60), begun.acquire(timeout=60)) == (1, True, True)


@pytest.mark.parametrize("form", ["fallback", "deeper", "retried"])
@pytest.mark.medium
def test_the_inner_failures_of_old_tries_do_not_pile_up(form):
    def pay():
        run = current_job()
        with suppress(ConnectionError):
            if form == "deeper":
                run.step("bank", run.step, "visa", fail_first, 999, "visa")
            else:
                run.options(retries=7 * (form == "retried"), backoff=1).step("visa", fail_first, 999, "visa")
        sizes.append(len(life.data))
        return run.step("amex", fail_first, 12, "amex")

    life, sizes = Flow(lambda: current_job().options(retries=99, backoff=1).step("pay", pay)), []
    while effects.count("amex") < 13:
        life.run()
    assert (sizes[-1], effects.count("visa")) == (sizes[-4], 13 * (8 if form == "retried" else 1))


@pytest.mark.medium
def test_a_late_try_keeps_the_failure_of_a_declined_card():
    def pay():
        for card, failures in (("visa", 99), ("amex", 8)):
            with suppress(ConnectionError):
                current_job().step("charge", fail_first, failures, card)
                break
        fail_first(10, "mail")
        return card

    assert Flow(lambda: current_job().options(retries=99, backoff=1).step("pay", pay)).end() == "amex"


@pytest.mark.parametrize("is_direct", [False, True])
def test_a_try_that_has_timed_out_begins_no_further_step(is_direct):
    released, ended = threading.Event(), threading.Event()

    def book():
        released.wait()
        try:
            current_job().step("confirm", note, "too late")
        finally:
            ended.set()

    def flow():
        with suppress(zcluster.TaskTimeout):
            current_job().options(timeout=0.01).step("book", book)
        released.set()
        ended.wait()
        current_job().step("confirm", note, "fallback")

    life = Flow(flow)
    assert (flow() if is_direct else life.end(), effects) == (None, ["fallback"])


def test_the_inner_step_of_a_try_that_has_timed_out_does_not_hold_up_the_back_off():
    released = threading.Event()

    def hang():
        if not released.wait(20):
            note("held up")

    def flow():
        run = current_job()
        run.options(timeout=0.1, retries=1, backoff=DAY).step("book", run.step, "request", hang)

    life = Flow(flow)
    life.run()
    assert (life.info().awaits_retry, effects) == (True, [])
    released.set()


def test_the_thread_of_a_try_closes_its_database_connections(monkeypatch):
    connections = SimpleNamespace(close_all=lambda: note(threading.current_thread()))
    monkeypatch.setitem(sys.modules, "django.db", SimpleNamespace(connections=connections))
    monkeypatch.setattr(time_limits, "uses_django", lambda: True)
    thread = time_limits.TimeLimit("query", DAY, is_async=False)(threading.current_thread)
    assert effects == [thread]
