"""The waits of `run.aio`, `keep`, and what the older forms say where they go wrong."""

from __future__ import annotations

import asyncio
import contextlib

import anyio
import pytest

import zcluster
from tests.unit.jobs.flows import DAY, Flow, echo, effects, fail_first, no_effects, note, work  # noqa: F401
from zcluster import current_job

pytestmark = pytest.mark.medium


async def first_of(**waits):
    tasks = {asyncio.ensure_future(wait): name for name, wait in waits.items()}
    done, pending = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    for task in pending:
        task.cancel()
    (winner,) = done
    return [tasks[winner], winner.result()]


def test_sleeps_begin_when_awaited_and_run_side_by_side():
    async def flow():
        run = current_job()
        run.aio.sleep("never", 9 * DAY).close()
        await asyncio.gather(run.aio.sleep("a", DAY), run.aio.sleep("b", DAY))

    life = Flow(flow)
    assert (life.end(), round(life.seconds / DAY, 2)) == (None, 1)


@pytest.mark.parametrize("is_approved", [True, False])
def test_a_deadline_races_a_message(is_approved):
    async def flow():
        run = current_job()
        return await first_of(approval=run.aio.receive("approval"), deadline=run.aio.sleep("deadline", DAY))

    life = Flow(flow)
    assert life.run().state == "waiting"
    assert life.seconds < 1
    if is_approved:
        life.send("approval", "yes")
    assert life.end() == (["approval", "yes"] if is_approved else ["deadline", None])
    assert round(life.seconds / DAY) == (not is_approved)


@pytest.mark.parametrize("is_waiting", [False, True])
def test_the_message_that_was_sent_first_wins(is_waiting):
    async def flow():
        return await first_of(yes=current_job().aio.receive("yes"), no=current_job().aio.receive("no"))

    life = Flow(flow)
    if is_waiting:
        assert life.run().due == 0
    life.send("no", 1)
    life.send("yes", 2)
    assert life.is_signalled() == is_waiting
    assert (life.end(), life.info().unreceived) == (["no", 1], {"yes": [2]})


def test_a_cancelled_receive_loses_no_message_and_keeps_the_order():
    async def flow():
        run = current_job()
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(run.aio.receive("item"), 60)
        await run.aio.sleep("pause", DAY)
        return [await run.aio.receive("item") for _ in range(3)]

    life = Flow(flow)
    life.run()
    life.run()
    assert [life.send("item", number) for number in range(3)] == [True] * 3
    assert life.end() == [0, 1, 2]


def test_a_message_arrives_while_a_step_is_in_flight():
    async def slow():
        await asyncio.sleep(5)
        life.send("stop", True)
        await work("finished", 100)

    async def flow():
        return await first_of(work=current_job().step("work", slow), stop=current_job().aio.receive("stop"))

    life = Flow(flow)
    assert (life.end(), effects) == (["stop", True], [])
    assert life.seconds < 7


def test_two_branches_share_the_messages_of_one_name():
    async def flow():
        return await asyncio.gather(*(current_job().aio.receive("item", timeout=DAY) for _ in range(3)))

    life = Flow(flow)
    life.run()
    life.send("item", "a")
    life.send("item", "b")
    assert life.end() == ["a", "b", None]
    assert round(life.seconds / DAY) == 1, "the third must wait for its timeout"


def test_a_message_goes_to_the_call_that_has_waited_longest():
    async def send():
        await asyncio.sleep(100.5)
        life.send("item", "a")

    async def late():
        await current_job().step("send", send)
        return await current_job().aio.receive("item", timeout=DAY)

    async def flow():
        return await asyncio.gather(current_job().aio.receive("item", timeout=DAY), late())

    life = Flow(flow)
    assert life.end() == ["a", None]


def test_a_retry_keeps_the_path_after_a_timeout_and_does_not_wait_again():
    async def flow():
        run = current_job()
        try:
            await asyncio.wait_for(run.aio.receive("approval"), DAY)
            run.step("pay", note, "paid")
        except TimeoutError:
            run.step("reject", note, "rejected")
        run.step("tell", fail_first, 1, "told")

    life = Flow(flow, retries=1)
    life.run()
    assert life.run().failures == 1
    life.send("approval", True)
    assert (life.end(), effects) == (None, ["rejected", "told", "told"])
    assert life.seconds < 1.1 * DAY


@pytest.mark.parametrize("raiser", ["step", "workflow"])
@pytest.mark.parametrize("own_timeout", [None, 90])
def test_a_retry_gets_the_messages_in_order_after_a_cancelled_receive(raiser, own_timeout):
    async def flow():
        run, items = current_job(), []
        while len(items) < 2:
            with contextlib.suppress(TimeoutError):
                items.append(await asyncio.wait_for(run.aio.receive("item", own_timeout), 60))
        await run.aio.sleep("pause", DAY)
        if raiser == "step":
            run.step("store", fail_first, 1, "store")
        else:
            fail_first(1, "store")
        return items

    life = Flow(flow, retries=1)
    life.run()
    life.run()
    for number in range(3):
        life.send("item", number)
    assert (life.end(), life.info().unreceived) == ([0, 1], {"item": [2]})


@pytest.mark.parametrize("form", ["sleep", "older sleep", "receive", "step"])
def test_an_expired_cancel_scope_also_ends_the_waits_of_its_clean_up(form):
    async def begin_and_work():
        await work(note("begun"), DAY)

    async def flow():
        run = current_job()
        clean_up = {
            "sleep": lambda: run.aio.sleep("clean up", DAY),
            "older sleep": lambda: run.sleep("clean up", DAY),
            "receive": lambda: run.aio.receive("clean up", DAY),
            "step": lambda: run.step("clean up", begin_and_work),
        }
        with anyio.move_on_after(10):
            try:
                await run.aio.sleep("long", DAY)
            finally:
                await clean_up[form]()
        await run.aio.sleep("replay", 10)

    life = Flow(flow)
    has_blocked = form == "older sleep"  # it passes at its call, as in earlier releases
    assert (life.end(), round(life.seconds)) == (None, 20 + has_blocked * DAY)
    assert effects in ([], ["begun"]), "a replay must not begin the cancelled step again"


def test_children_are_awaited_beside_each_other_and_a_timeout():
    async def flow():
        run = current_job()
        results = await asyncio.gather(*(run.aio.result(run.enqueue(name, echo, name)) for name in "ab"))
        hung = run.enqueue("hung", echo, "hung")
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(run.aio.result(hung), DAY)
        with pytest.raises(zcluster.Timeout):
            await asyncio.gather(run.aio.result(hung, timeout=DAY), run.aio.sleep("beside", 10))
        return results

    life = Flow(flow)
    life.run()
    assert not life.is_signalled()
    life.finish_children()
    assert life.is_signalled()
    assert (life.end(), round(life.seconds / DAY)) == (["a", "b"], 2)


@pytest.mark.parametrize("form", ["blocking", "gather"])
def test_a_parent_is_not_run_for_each_of_many_children(form):
    async def flow():
        run = current_job()
        note("run")
        children = [run.enqueue(f"child {number}", echo, number) for number in range(120)]
        if form == "gather":
            return await asyncio.gather(*map(run.aio.result, children))
        return [child.result() for child in children]

    life = Flow(flow)
    life.run()
    for _ in range(120):
        life.seconds += 0.1
        life.finish_children(limit=1)
        if life.is_signalled() or 0 < life.job().record.due <= life.now():
            life.run()
    assert life.result() == list(range(120)), "the last child must wake it"
    assert len(effects) <= 18


@pytest.mark.parametrize("keep", [False, True])
def test_keep_decides_about_a_message_after_the_first_timeout(keep, caplog):
    def flow():
        run = current_job()
        run.receive("approval", timeout=10, keep=keep)
        run.sleep("remind", 10)
        return run.receive("approval", timeout=10, keep=keep)

    life = Flow(flow)
    life.run()
    life.run()
    assert life.send("approval", True) == keep
    assert life.end() == (keep or None)
    assert ("keep=True" in caplog.text) != keep


@pytest.mark.parametrize("call", ["receive", "result"])
def test_awaiting_a_blocking_wait_fails_before_the_wait(call):
    async def flow():
        run = current_job()
        if call == "receive":
            await run.receive("approval")
        await run.enqueue("child", echo, 1).result()

    record = Flow(flow, retries=3).run()
    assert (record.state, f"await run.aio.{call}" in record.error) == ("failed", True)


def test_a_wait_that_holds_up_a_branch_warns_before_it_begins(caplog):
    async def approval():
        return current_job().receive("approval")

    async def flow():
        await first_of(approval=approval(), deadline=current_job().aio.sleep("deadline", 1))

    Flow(flow).run()
    assert "run.aio.receive" in caplog.text


def test_a_sleep_that_is_passed_to_asyncio_warns_before_it_begins(caplog):
    async def flow():
        await asyncio.gather(current_job().sleep("a", DAY), current_job().sleep("b", DAY))

    Flow(flow).run()
    assert "run.aio.sleep" in caplog.text


def test_code_that_never_runs_does_not_change_a_sleep():
    async def pause(run):
        await run.sleep("pause", DAY)

    async def flow():
        run = current_job()
        if run is None:
            run.sleep("pause", DAY)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(pause(run), 1)

    life = Flow(flow)
    assert (life.end(), round(life.seconds)) == (None, 1)


def test_a_sleep_that_a_helper_returns_blocks_if_its_caller_discards_it():
    def pause():
        return current_job().sleep("pause", DAY)

    async def flow():
        async with asyncio.timeout(2 * DAY):
            pause()
            note(round(life.seconds / DAY))

    life = Flow(flow)
    assert (life.end(), effects) == (None, [1])


def test_a_direct_call_has_the_new_calls():
    @zcluster.job
    async def flow():
        run = current_job()
        run.undo("note", note, "undone")
        await run.aio.sleep("nap", DAY)
        tried = run.options(retries=1, backoff=DAY).step("try", fail_first, 1, "try")
        return tried, await run.aio.receive("m", timeout=1), await run.aio.result(run.enqueue("child", echo, 3))

    assert (asyncio.run(flow()), effects) == (("try", None, 3), ["try", "try"])
