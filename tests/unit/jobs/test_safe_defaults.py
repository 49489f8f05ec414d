"""A retry, a deploy, a cancellation or a wait neither doubles an effect nor loses one."""

from __future__ import annotations

import asyncio
import sqlite3
from contextlib import closing, suppress

import pytest
from msgspec.structs import replace

import zcluster
from tests.generated.workflows.simulation import RUNS_MAX
from tests.unit.jobs.flows import DAY, Flow, echo, effects, fail_first, no_effects, note, work  # noqa: F401
from zcluster import current_job
from zcluster.jobs import Abort
from zcluster.jobs.model import definition, records

pytestmark = pytest.mark.medium


def step(name, failures=0):
    return current_job().step(name, fail_first, failures, name)


def pay():
    try:
        return step("card", 1)
    except ConnectionError:
        return step("invoice")


# -- caught failures --------------------------------------------------------------------------------------------------
def ships_after_the_handler():
    pay()
    current_job().sleep("pack", DAY)
    step("ship", 2)


def ships_in_the_handler():
    try:
        step("card", 1)
    except ConnectionError:
        step("invoice")
        step("ship", 2)


def wraps_the_error():
    pay()
    try:
        step("ship", 2)
    except ConnectionError as error:
        raise RuntimeError from error


def inside_a_step():
    current_job().step("sell", ships_after_the_handler)


def inside_a_retried_step():
    current_job().options(retries=2).step("sell", ships_after_the_handler)


async def ships_too_slowly():
    async def ship():
        await asyncio.sleep(DAY if note("ship") and effects.count("ship") <= 2 else 0)

    pay()
    await asyncio.wait_for(current_job().step("ship", ship), 10)


@pytest.mark.parametrize(
    "flow",
    [
        ships_after_the_handler,
        ships_in_the_handler,
        wraps_the_error,
        inside_a_step,
        inside_a_retried_step,
        ships_too_slowly,
    ],
)
def test_a_caught_failure_stays_if_a_later_step_fails(flow):
    async def job():
        await (flow() or asyncio.sleep(0))

    assert (Flow(job, retries=2).end(), effects) == (None, ["card", "invoice", "ship", "ship", "ship"])


def test_a_caught_failure_stays_with_all_its_tries_if_a_later_child_fails():
    child = zcluster.job(name="flows:shipping once")(lambda: fail_first(1, "ship"))

    def flow():
        try:
            current_job().options(retries=7, backoff=1).step("card", fail_first, 8, "card")
        except ConnectionError:
            step("invoice")
        return current_job().enqueue("ship", child).result()

    assert (live(Flow(flow, retries=1)), effects) == ("ship", ["card"] * 8 + ["invoice", "ship", "ship"])


@pytest.mark.parametrize("answer", ["the same", "its own", "a failing alert"])
@pytest.mark.parametrize("is_inside", [False, True])
def test_a_retry_calls_a_step_whose_failure_the_workflow_has_answered(answer, is_inside):
    def charge():
        try:
            return step("card", 1)
        except ConnectionError:
            step("alert", answer == "a failing alert")
            if answer == "the same":
                raise
        raise RuntimeError

    life = Flow(lambda: current_job().step("pay", charge) if is_inside else charge(), retries=1)
    assert (life.end(), effects) == ("card", ["card", "alert", "card"])


@pytest.mark.parametrize("is_inside", [False, True])
def test_a_retry_calls_all_alternatives_if_none_has_succeeded(is_inside):
    def download():
        for mirror, failures in (("a", 1), ("b", 9), ("c", 9)):
            try:
                return step(mirror, failures)
            except ConnectionError as error:
                last = error
        raise last

    life = Flow(lambda: current_job().step("download", download) if is_inside else download(), retries=1)
    assert (life.end(), effects) == ("a", ["a", "b", "c", "a"])


@pytest.mark.parametrize("raised", [0, -1])
def test_a_retry_calls_all_steps_that_have_failed_side_by_side(raised):
    async def mail(name, seconds):
        return fail_first(1, await work(name, seconds) + " sent")

    async def flow():
        calls = [current_job().step(name, mail, name, seconds) for name, seconds in (("ada", 1), ("bob", 2))]
        results = await asyncio.gather(*calls, return_exceptions=True)
        step("report")
        if errors := [result for result in results if isinstance(result, Exception)]:
            raise errors[raised]
        return results

    assert Flow(flow, retries=1).end() == ["ada sent", "bob sent"]


# -- deploys ----------------------------------------------------------------------------------------------------------
def trip(mistakes):
    def pass_by(place):
        if place in mistakes:
            raise mistakes[place]

    def flow():
        run = current_job()
        pass_by("top")
        run.undo("room", note, "release")
        way = pay()
        pass_by("before the wait")
        run.sleep("night", DAY)
        pass_by("after the wait")
        run.sleep("next night", DAY)
        pass_by("after another wait")
        return way

    return flow


@pytest.mark.parametrize("retries", [0, 2])
@pytest.mark.parametrize(
    ("place", "error"), [("top", ValueError), ("before the wait", ValueError), ("after the wait", KeyError)]
)
def test_a_faulty_deploy_halts_a_saga_which_goes_on_after_the_mend(place, error, retries):
    mistakes = {}
    life = Flow(trip(mistakes), retries=retries)
    life.run()
    life.runner, mistakes[place] = "faulty", error
    assert "the code may have changed" in life.end()
    assert life.job().record.failures == 1 + retries
    life.runner = "mended"
    mistakes.clear()
    life.retry()
    assert (life.end(), effects) == ("invoice", ["card", "invoice"])


@pytest.mark.parametrize(
    ("runner", "place", "error"),
    [
        ("runner", "top", KeyError),
        ("runner", "after the wait", KeyError),
        ("new", "top", Abort),
        ("new", "after the wait", ValueError),
        ("new", "after another wait", KeyError),
    ],
)
def test_any_other_failure_is_compensated(runner, place, error):
    mistakes = {}
    life = Flow(trip(mistakes))
    life.run()
    life.runner, mistakes[place] = runner, error
    assert (life.end(), effects) == (f"failed: {error.__name__}", ["card", "invoice", "release"])


# -- children ---------------------------------------------------------------------------------------------------------
def live(life):
    """Run the job and its children, each when it is due."""

    def due(job):
        is_endless = job.record.wait is not None and job.record.wait.pending and not job.record.due
        return 0 if life.is_signalled(job.id) else float("inf") if is_endless else job.record.due

    prefix = records.QueueKeys("default").jobs
    for _ in range(RUNS_MAX):
        jobs = [life.job(key.removeprefix(prefix)) for key in life.client.kv.list(prefix)]
        waiting = [job for job in jobs if job.record.state == "waiting"]
        if not waiting:
            break
        job = min(waiting, key=lambda job: (due(job), job.record.created))
        life.run_once(definition.defined[job.record.function], job_id=job.id)
    return life.result()


@zcluster.job(name="flows:hotel")
def hotel(name, waits=False):
    if waits:
        current_job().undo("hold", note, f"unhold {name}")
        current_job().sleep("night", DAY)
    note(f"book {name}")


@pytest.mark.parametrize("has_begun", [False, True])
@pytest.mark.parametrize("form", ["result", "aio", "timed out"])
def test_an_awaited_child_is_cancelled_and_undone_before_its_parent(form, has_begun):
    async def flow():
        run = current_job()
        run.undo("room", note, "release")
        child = run.options(id="child").enqueue("room", hotel, "room", True)
        if form == "aio":
            await asyncio.gather(run.aio.receive("news"), run.aio.result(child))
        with suppress(zcluster.Timeout):
            child.result(0 if form == "timed out" else None)
        run.receive("news")

    life = Flow(flow)
    life.run()
    if has_begun:
        life.run_once(hotel, job_id="child")
    life.cancel()
    assert (live(life), effects) == ("cancelled: ", ["unhold room"] * has_begun + ["release"])


def test_compensations_wait_for_the_sibling_of_a_failed_child_but_not_for_a_delayed_one():
    refusing = zcluster.job(name="flows:refusing")(lambda: fail_first(1, "refuse"))

    def flow():
        run = current_job()
        run.undo("rooms", note, "release")
        run.options(delay=DAY).enqueue("survey", hotel, "survey")
        for child in [run.enqueue("first", refusing), run.enqueue("second", hotel, "second")]:
            child.result()

    assert live(Flow(flow)).startswith("failed: JobFailed")
    assert effects == ["refuse", "book second", "release", "book survey"]


def test_compensations_do_not_wait_for_a_child_that_needs_their_jobs_key():
    def flow():
        run = current_job()
        run.undo("room", note, "release")
        run.options(key="ada").enqueue("mail", echo, "mail")
        run.receive("news")

    life = Flow(flow)
    key = records.QueueKeys("default").jobs + "job"
    life.client.kv.put(key, records.encode(replace(life.job().record, key="ada")))
    life.run()
    life.cancel()
    assert (life.run().state, effects) == ("cancelled", ["release"])


# -- timeouts ---------------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("form", ["receive", "child", "in a step", "on a thread", "in a branch"])
def test_an_endless_wait_under_a_timeout_halts_until_it_is_mended(form):
    async def receive():
        return current_job().receive("bid")

    async def flow():
        run = current_job()
        run.undo("lot", note, "release")
        with suppress(Exception):
            async with asyncio.timeout(10):
                if life.runner == "mended":
                    return await run.aio.receive("bid")
                if form == "child":
                    run.enqueue("bid", echo, 5).result()
                elif form == "on a thread":
                    await asyncio.to_thread(run.receive, "bid")
                elif form == "in a step":
                    await run.step("ask", receive)
                else:
                    await (asyncio.gather(receive()) if form == "in a branch" else receive())
        return "closed"

    life = Flow(flow, retries=1)
    assert ("run.aio." in life.end(), life.job().record.failures, effects) == (True, 1, [])
    if form in ("receive", "on a thread", "in a branch"):
        life.runner = "mended"
        life.retry()
        assert life.end() == "closed"


def test_a_timer_in_another_branch_does_not_halt_a_wait():
    async def flow():
        other = asyncio.create_task(asyncio.wait_for(current_job().aio.sleep("nap", DAY), 10))
        await asyncio.sleep(1)
        try:
            return current_job().receive("bid")
        finally:
            other.cancel()

    life = Flow(flow)
    assert life.run().state == "waiting"
    life.send("bid", 5)
    assert life.end() == 5


# -- plain drivers ----------------------------------------------------------------------------------------------------
@pytest.fixture
def database(tmp_path):
    with closing(sqlite3.connect(tmp_path / "shop.db")) as connection:
        connection.execute("create table payments (name)")
        yield lambda **options: closing(sqlite3.connect(tmp_path / "shop.db", **options))
        assert connection.execute("select name from payments").fetchall() == [("ada",)]


def insert(target):
    target.execute("insert into payments values ('ada')")


@pytest.mark.parametrize("options", [{}, {"autocommit": False}])
@pytest.mark.parametrize("form", ["connection", "cursor", "inner step"])
def test_a_step_that_leaves_a_drivers_writes_open_halts_and_the_retry_writes_the_rows(database, form, options):
    def book(target):
        insert(target)
        if life.runner == "mended":
            getattr(target, "connection", target).commit()

    def flow():
        run = current_job()
        run.undo("order", note, "refund")
        with database(**options) as connection:
            try:
                if form == "inner step":
                    run.step("pay", lambda outer: run.step("book", book, target=outer), connection)
                else:
                    run.step("book", book, connection.cursor() if form == "cursor" else connection)
            finally:
                connection.commit()

    life = Flow(flow, retries=1)
    assert life.end().startswith("failed: LeftUncommitted")
    life.runner = "mended"
    life.retry()
    assert (life.end(), effects) == (None, [])


@pytest.mark.parametrize("ending", ["returns", "raises", "commits"])
def test_steps_that_share_a_connection_are_judged_when_the_last_one_ends(database, ending):
    async def book(connection):
        await asyncio.sleep(1)
        insert(connection)
        if life.runner == "mended":
            connection.commit()

    async def finish(connection):
        await asyncio.sleep(2)
        if ending == "commits":
            connection.commit()
        elif ending == "raises" and life.runner != "mended":
            raise ConnectionError

    async def flow():
        run = current_job()
        with database() as connection:
            await asyncio.gather(run.step("book", book, connection), run.step("finish", finish, connection))

    life = Flow(flow, retries=1)
    if ending != "commits":
        assert life.end().startswith("failed: LeftUncommitted")
        life.runner = "mended"
        life.retry()
    assert life.end() is None


@pytest.mark.parametrize("journal_mode", ["delete", "wal"])
def test_a_step_that_commits_is_kept_although_the_next_transaction_is_open(database, journal_mode):
    def book(connection):
        with connection:
            insert(connection)
        connection.execute("select * from payments").fetchall()

    def flow():
        with database(autocommit=False) as connection:
            current_job().step("book", book, connection)
            current_job().sleep("cool off", 1)

    with database() as connection:
        connection.execute(f"pragma journal_mode = {journal_mode}")
    assert Flow(flow).end() is None


def test_a_later_transaction_is_not_taken_for_that_of_a_step(database):
    def flow():
        with database() as connection:
            current_job().step("book", lambda one: insert(one) or one.commit(), connection)
            connection.execute("insert into payments values ('draft')")
            current_job().step("look", lambda one: one.execute("select * from payments").fetchone(), connection)
            current_job().sleep("cool off", 1)

    assert Flow(flow).end() is None
