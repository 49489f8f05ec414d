"""The retries of one step, the identity of steps, steps that are not awaited, and progress."""

from __future__ import annotations

import asyncio

import pytest

import zcluster
from tests.unit.jobs.flows import DAY, Flow, echo, effects, fail_first, no_effects, note, work  # noqa: F401
from zcluster import current_job
from zcluster.jobs import Abort
from zcluster.jobs.workflow import progress


async def fail_first_async(times, effect):
    return fail_first(times, effect)


def test_a_step_is_retried_alone_and_its_back_off_ends_the_run():
    def flow():
        run = current_job()
        run.step("before", note, "before")
        return run.options(retries=3, backoff=3600).step("charge", fail_first, 2, "charge")

    life = Flow(flow)
    assert (life.run().state, life.steps()[-1]) == ("waiting", ("charge", "sleep", "waiting"))
    assert (life.end(), effects) == ("charge", ["before", "charge", "charge", "charge"])
    assert (round(life.seconds / 3600), life.info().attempt, life.info().steps) == (3, 1, ["before", "charge"])


@pytest.mark.parametrize(("options", "tries"), [({}, 3), ({"retry_on": KeyError}, 1), ({"backoff": 5}, 3)])
def test_the_last_exception_is_passed_on(options, tries):
    def flow():
        with pytest.raises(ConnectionError):
            current_job().options(retries=2, **options).step("charge", fail_first, 9, "charge")
        current_job().sleep("replay", 1)

    assert (Flow(flow).end(), effects) == (None, ["charge"] * tries)


def test_abort_ends_the_tries():
    def refuse():
        raise Abort(note("refused"))

    def flow():
        current_job().options(retries=2).step("charge", refuse)

    assert (Flow(flow).end(), effects) == ("failed: Abort: refused", ["refused"])


def test_a_back_off_holds_up_no_other_branch():
    async def flow():
        run = current_job()

        async def other():
            await run.aio.sleep("short", 10)
            await run.step("other", work, "other")

        await asyncio.gather(run.options(retries=1, backoff=DAY).step("charge", fail_first_async, 1, "charge"), other())

    assert (Flow(flow).end(), effects) == (None, ["charge", "other", "charge"])


@pytest.mark.parametrize("backoff", [0, 10])
def test_a_further_try_keeps_inner_results_and_repeats_inner_failures(backoff):
    def outer():
        current_job().step("reserve", note, "reserve")
        return current_job().step("charge", fail_first, 2, "charge")

    def flow():
        return current_job().options(retries=2, backoff=backoff).step("outer", outer)

    assert (Flow(flow).end(), effects) == ("charge", ["reserve", "charge", "charge", "charge"])


def test_options_of_steps_and_of_children_are_not_mixed():
    def flow():
        run = current_job()
        with pytest.raises(zcluster.WrongType, match="the others are for enqueue"):
            run.options(key="a").step("step", note, 1)
        with pytest.raises(zcluster.WrongType, match=r"give it to @zcluster\.job"):
            run.options(retries=1).enqueue("child", echo, 1)

    assert Flow(flow).end() is None


def charge(customer):
    return current_job().step("card", note, customer)


@pytest.mark.parametrize("between", ["sleep", "retry"])
@pytest.mark.medium
def test_a_helpers_second_call_does_not_get_the_first_ones_result(between):
    def flow():
        for customer in "abc":
            current_job().step(f"charge {customer}", charge, customer)
            if between == "sleep":
                current_job().sleep(f"pause {customer}", 1)

    assert "'card' comes twice" in Flow(flow, retries=5).end()
    assert effects == ["a"]


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.parametrize("form", ["statement", "variable", "with retries"])
def test_a_step_that_is_not_awaited_fails_the_job(form):
    def flow():
        run = current_job()
        if form == "variable":
            _receipt = run.step("mail", work, "mail")
        elif form == "statement":
            run.step("mail", work, "mail")
        else:
            run.options(retries=1).step("mail", work, "mail")
        run.step("record", note, "record")

    assert "the step 'mail' has not run" in Flow(flow).end()
    assert effects == (["record"] if form == "variable" else [])


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
def test_steps_may_be_prepared_and_not_all_needed(caplog):
    async def flow():
        steps = []
        steps.extend(map(current_job().step, "ab", [work, work], "ab"))
        steps.append(current_job().step("c", work, "c"))
        return await steps[0], await steps[1]

    assert Flow(flow).end() == ["a", "b"]
    assert "has not awaited the step 'c'" in caplog.text


@pytest.mark.parametrize("wait", ["sleep", "receive", "child", "retry"])
@pytest.mark.medium
def test_progress_does_not_go_back_in_a_replay(wait, monkeypatch):
    monkeypatch.setattr(progress, "monotonic", lambda: 0)  # a slow machine must not look like work

    def flow():
        run = current_job()
        run.progress(0)
        seen.append(life.info().progress)
        for number in range(1, 5):
            if wait == "sleep":
                run.sleep(f"pause {number}", 1)
            elif wait == "receive":
                run.receive("tick", timeout=1)
            elif wait == "child":
                run.enqueue(f"child {number}", echo, number).result()
            else:
                run.step(f"part {number}", fail_first, 1, f"part {number}")
            run.progress(number)
            seen.append(life.info().progress)

    seen = []
    life = Flow(flow, retries=4)
    while life.run().state == "waiting":
        life.finish_children()
    assert (seen, set(seen)) == (sorted(seen), {0, 1, 2, 3, 4})


@pytest.mark.parametrize("reports", [["first", "second"], ["same stuck", "same"], ["waiting", "waiting ready"]])
def test_progress_ends_with_the_last_report_of_the_last_attempt(reports):
    def flow():
        run = current_job()
        for report in reports[run.attempt - 1].split():
            run.progress(report)
        run.step("prepare", note, "prepare")
        run.step("work", fail_first, 1, "work")

    life = Flow(flow, retries=1)
    assert (life.end(), life.info().progress) == (None, reports[1].split()[-1])


def test_a_retry_shows_the_progress_of_work_that_it_really_repeats(monkeypatch):
    def flow():
        run = current_job()
        run.step("prepare", int)
        for percent in (0, 50):
            life.seconds += 1
            run.progress(percent)
            note(life.info().progress)
        run.step("finish", fail_first, 1, "finish")

    life = Flow(flow, retries=1)
    monkeypatch.setattr(progress, "monotonic", lambda: life.seconds)
    assert (life.end(), effects) == (None, [0, 50, "finish"] * 2)


@pytest.mark.parametrize("is_early", [False, True])
def test_a_further_try_under_another_name_gets_the_inner_result_only_in_an_early_workflow(is_early, caplog):
    def pay():
        charge("ada")
        return fail_first(1, "receipt")

    def flow():
        with pytest.raises(ConnectionError):
            current_job().step("try 1", pay)
        current_job().sleep("pause", 1)
        current_job().step("try 2", pay)

    life = Flow(flow)
    if is_early:
        life.count_as_early()
    assert ("'card' comes twice" in str(life.end())) != is_early
    assert effects == ["ada", "receipt", "receipt"][: 2 + is_early]
    assert ("'card' is not called again" in caplog.text) == is_early


@pytest.mark.parametrize("is_async", [False, True])
def test_a_cancelled_run_does_all_of_its_clean_up(is_async, caplog):
    def interrupted():
        life.cancel()
        raise KeyboardInterrupt

    async def interrupted_async():
        life.cancel()
        raise asyncio.CancelledError

    def flow():
        try:
            current_job().step("render", interrupted)
        finally:
            current_job().step("detach", note, "detach")
            current_job().step("stop", note, "stop")

    async def flow_async():
        try:
            await current_job().step("render", interrupted_async)
        finally:
            await current_job().step("detach", work, "detach")
            await current_job().step("stop", work, "stop")

    life = Flow(flow_async if is_async else flow)
    assert (life.run().state, effects) == ("cancelled", ["detach", "stop"])
    assert "run.undo" in caplog.text
