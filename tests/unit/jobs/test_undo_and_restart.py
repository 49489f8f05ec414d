"""Compensations, and beginning a job again."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import date
from enum import Enum

import msgspec
import pytest

from tests.generated.workflows import simulation
from tests.unit.jobs.flows import DAY, Flow, echo, effects, fail_first, no_effects, note, work  # noqa: F401
from zcluster import current_job
from zcluster.client import steps
from zcluster.jobs import Abort
from zcluster.jobs.calls import bulk
from zcluster.jobs.workflow import restarting

pytestmark = pytest.mark.medium


def book(run, *names):
    for name in names:
        run.undo(name, note, f"cancel {name}")
        run.step(name, note, name)


def trip(failures):
    def flow():
        book(current_job(), "car", "hotel")
        return current_job().step("flight", fail_first, failures, "flight")

    return flow


def test_nothing_is_undone_between_attempts_or_after_a_success():
    assert (Flow(trip(2), retries=2).end(), effects) == ("flight", ["car", "hotel", "flight", "flight", "flight"])


def test_compensations_run_newest_first_before_the_job_fails():
    life = Flow(trip(9), retries=1)
    life.run()
    assert (life.run().state, life.info().undoing) == ("waiting", "failed")
    assert life.end() == "failed: ConnectionError: flight"
    assert effects == ["car", "hotel", "flight", "flight", "cancel hotel", "cancel car"]
    assert life.steps()[-2:] == [("hotel", "undo", "done"), ("car", "undo", "done")]
    assert (life.info().attempt, "fail_first" in life.info().traceback) == (2, True)


def test_a_retry_after_compensations_trusts_no_step():
    life = Flow(trip(1))
    life.end()
    life.retry()
    assert (life.end(), effects[5:]) == ("flight", ["car", "hotel", "flight"])


def waiting_trip():
    def flow():
        book(current_job(), "car")
        current_job().receive("approval")

    life = Flow(flow)
    life.run()
    return life


def test_a_waiting_job_is_compensated_once_when_it_is_cancelled():
    life = waiting_trip()
    assert (life.cancel(), life.cancel(), life.info().undoing) == (True, True, "cancelled")
    assert (life.end(), life.cancel(), effects) == ("cancelled: ", True, ["car", "cancel car"])


def test_a_cancellation_without_undo_keeps_the_steps_and_compensations():
    life = waiting_trip()
    assert (life.cancel(undo=False), life.result()) == (True, "cancelled: ")
    life.retry()
    life.run()
    life.cancel()
    assert (life.end(), effects) == ("cancelled: ", ["car", "cancel car"])


def give_up():
    raise Abort("too late")


def test_a_failing_compensation_is_shown_and_retried_before_the_older_ones():
    def flow():
        run = current_job()
        run.undo("oldest", note, "oldest")
        run.undo("hopeless", give_up)
        run.undo("refund", fail_first, 2, "refund")
        run.undo("newest", lambda: note("newest"))
        raise KeyError("order")

    life = Flow(flow)
    life.run()
    assert life.run().due > life.now()
    assert [state for _, _, state in life.steps()] == ["done", "failed", "registered", "registered"]
    assert "'refund' has raised ConnectionError" in life.job().record.undoing.error
    assert (life.end(), effects) == ("failed: KeyError: 'order'", ["newest", "refund", "refund", "refund", "oldest"])
    assert [state for _, _, state in life.steps()] == ["done", "done", "failed", "done"]


def test_each_try_of_a_step_may_register_its_own_compensation():
    def reserve():
        current_job().undo("release", note, f"release {len(effects)}")
        current_job().undo("tell", note, "tell")
        return fail_first(9, "reserve")

    def flow():
        current_job().options(retries=1, backoff=1).step("reserve", reserve)

    Flow(flow).end()
    assert effects == ["reserve", "reserve", "release 1", "tell", "release 0"]


class Booking:
    def __init__(self, number):
        self.number = number

    def cancel(self):
        note(f"cancel {self.number}")


@pytest.mark.parametrize("form", ["argument", "method", "closure"])
def test_a_retry_adds_a_compensation_only_if_it_differs(form):
    def flow():
        run = current_job()
        booking = Booking(min(run.attempt, 2))
        if form == "method":  # its object counts only after a new step
            run.step(f"book {run.attempt}", int)
        calls = {"argument": [Booking.cancel, booking], "method": [booking.cancel]}
        run.undo("cancel", *calls.get(form, [lambda: Booking.cancel(booking)]))
        run.sleep(f"replay {run.attempt}", 1)
        raise KeyError

    assert (Flow(flow, retries=2).end(), effects) == ("failed: KeyError", ["cancel 2", "cancel 1"])


def test_a_retry_that_only_replays_adds_no_compensation_for_a_changed_object():
    def flow():
        @dataclass
        class Local:
            number: int

        run, booking = current_job(), Booking(0)
        run.step("book", setattr, booking, "number", 1)
        run.undo("method", booking.cancel)
        run.undo("local", lambda local: note(f"local {local.number}"), Local(7))
        raise KeyError

    assert (Flow(flow, retries=2).end(), effects) == ("failed: KeyError", ["local 7", "cancel 1"])


def test_a_lambda_may_capture_a_decoded_member_of_a_scripts_enum():
    def flow():
        size = msgspec.convert("large", Enum("Size", {"LARGE": "large"}))
        current_job().undo("size", lambda: note(size.value))
        raise KeyError

    assert (Flow(flow).end(), effects) == ("failed: KeyError", ["large"])


def test_each_path_of_a_retry_keeps_its_own_lambda():
    def flow():
        run = current_job()
        try:
            run.step("card", fail_first, 1, "card")
            run.undo("payment", lambda: note("refund"))
        except ConnectionError:
            run.step("invoice", note, "invoice")
            run.undo("payment", lambda: note("void"))
        raise KeyError

    Flow(flow, retries=1).end()
    assert effects == ["card", "invoice", "card", "refund", "void"]


def test_giving_up_the_compensations_of_a_failure_leaves_the_job_failed():
    def flow():
        current_job().undo("refund", fail_first, 99, "refund")
        raise KeyError

    life = Flow(flow)
    life.run()
    life.run()
    assert (life.info().awaits_retry, life.cancel(), life.cancel(undo=False)) == (True, False, True)
    assert (life.end(), effects, life.steps()) == ("failed: KeyError", ["refund"], [("refund", "undo", "skipped")])


def test_a_retry_after_compensations_trusts_no_child():
    def flow():
        book(current_job(), "car")
        current_job().options(id="booking").enqueue("child", echo, 1)
        raise KeyError

    life = Flow(flow)
    life.end()
    life.retry()
    assert "put run.restarts in it" in life.end()


def test_a_restart_warns_of_a_branch_that_it_cuts_off(caplog):
    async def flow():
        run = current_job()
        if not run.restarts:
            handler = asyncio.create_task(run.aio.sleep("handler", DAY))
            await run.aio.sleep("main", 1)
            assert not handler.done()
            run.restart()

    assert (Flow(flow).end(), "other branches are at work" in caplog.text) == (None, True)


def refund_later():
    run = current_job()
    run.sleep("cool off", DAY)
    run.step("refund", fail_first, 1, "refund")


@pytest.mark.parametrize("is_async", [False, True])
def test_a_compensation_may_be_async_or_have_steps_and_waits(is_async):
    def flow():
        current_job().undo("async", work, "async")
        current_job().undo("later", refund_later)
        current_job().undo("later again", refund_later)
        raise KeyError

    async def flow_async():
        flow()

    assert (Flow(flow_async if is_async else flow).end(), effects) == (
        "failed: KeyError",
        ["refund", "refund", "refund", "async"],
    )


@pytest.mark.parametrize(("arguments", "error"), [((threading.Lock(),), "cannot be pickled"), ((), "cannot be called")])
def test_a_compensation_that_could_never_run_fails_the_job_at_once(arguments, error):
    def flow():
        book(current_job(), "car")
        current_job().undo("bad", note, *arguments)

    assert error in Flow(flow, retries=3).end()
    assert effects == ["car", "cancel car"]


def test_a_restart_has_new_arguments_and_an_empty_history():
    def flow(day: date, padding: str = "") -> int:
        run = current_job()
        book(run, "bill")
        run.sleep("a day", DAY)
        if day.day < 3:
            run.restart(date(2027, 1, day.day + 1), padding="x" * 2000 * (day.day % 2))
        return day.day

    life = Flow(flow, date(2027, 1, 1))
    assert (life.end(), effects, round(life.seconds / DAY)) == (3, ["bill"] * 3, 3)
    assert (life.info().restarts, life.info().attempt, life.info().steps) == (2, 1, ["bill", "a day"])


def test_a_restart_keeps_unreceived_messages_in_order():
    def flow(items):
        items = [*items, current_job().receive("item")]
        return items if len(items) == 5 else current_job().restart(items)

    life = Flow(flow, [])
    for number in range(3):
        life.send("item", number)
    life.run()
    life.send("item", 3)
    while life.run().wait is None:
        pass
    assert not life.is_signalled(), "an old signal would wake it again and again"
    life.send("item", 4)
    assert life.end() == [0, 1, 2, 3, 4]


def test_the_child_of_an_earlier_generation_does_not_wake_the_job():
    def flow(is_first):
        child = current_job().enqueue("child", echo, is_first)
        return current_job().restart(False) if is_first else child.result()

    life = Flow(flow, True)
    life.run()
    life.run()
    life.finish_children(limit=1)
    assert not life.is_signalled()
    life.finish_children()
    assert life.end() is False


def test_a_long_history_warns_once_and_names_restart(monkeypatch, caplog):
    def flow():
        for number in range(8):
            current_job().sleep(f"pause {number}", 1)

    monkeypatch.setattr(restarting, "LONG_HISTORY", 5)
    Flow(flow).end()
    assert caplog.text.count("run.restart") == 1


def test_an_unfit_job_names_the_way_to_give_up_and_is_kept_until_then(monkeypatch):
    def mistaken():
        current_job().sleep("car", 1)

    monkeypatch.setattr(simulation, "POLICY", simulation.POLICY._replace(keep_failed=0))
    life = waiting_trip()
    record = life.run_once(Flow(mistaken).function)
    assert (record.state, record.keep_failed, "zcluster jobs cancel" in record.error) == ("failed", None, True)
    assert (life.cancel(), life.run().state, effects) == (True, "cancelled", ["car", "cancel car"])


def test_restarts_keep_only_the_latest_compensations():
    def flow(month):
        current_job().undo("access", note, month)
        current_job().restart(month + 1)

    life, sizes = Flow(flow, 1), []
    for _ in range(5):
        life.run()
        sizes.append(len(life.data))
    assert (life.cancel(), life.end(), effects, sizes[-1]) == (True, "cancelled: ", [5], sizes[1])


@pytest.mark.parametrize("has_compensation", [False, True])
def test_a_purge_spares_kept_compensations(has_compensation, caplog):
    def purge():
        life.seconds += 1
        with life._simulated_clock():
            return steps.run(life.client.kv, bulk.purge("failed", "default", None, None, None))

    life = waiting_trip() if has_compensation else Flow(lambda: (current_job().step("car", int), 1 / 0), retries=1)
    life.run()
    assert life.run_once(Flow(lambda: current_job().sleep("car", 1)).function).is_unfit
    assert (purge(), "not purged" in caplog.text) == (not has_compensation, has_compensation)


@pytest.mark.parametrize("failing", ["charge 2", "mail 2"])
def test_a_cancellation_does_not_undo_a_period_once_the_next_has_begun(failing):
    def flow(month):
        run = current_job()
        for effect in (f"charge {month}", f"mail {month}"):
            run.step(effect, fail_first, effect == failing, effect)
        run.undo("refund", note, f"refund {month}")
        return run.restart(2) if month == 1 else "done"

    life = Flow(flow, 1, retries=1)
    life.run()
    life.run()
    assert (life.cancel(), life.info().state) == (True, "cancelled")
    life.retry()
    assert (life.end(), sorted(effects)) == ("done", sorted(["charge 1", "mail 1", "charge 2", "mail 2", failing]))


@pytest.mark.parametrize("first", ["undo", "step", "sleep"])
def test_a_lasting_clean_up_that_comes_after_a_step_warns(first, caplog):
    def flow(month):
        run = current_job()
        if first == "step":
            run.step("load", int)
        elif first == "sleep":
            run.sleep("month", DAY)
        run.undo("access", note, "revoke")
        run.step("charge", int)
        run.undo("refund", note, month)
        return month == 3 or run.restart(month + 1)

    Flow(flow, 1).end()
    assert ("'access'" in caplog.text, "'refund'" in caplog.text) == (first != "undo", False)


def test_no_run_waits_for_the_background_thread_of_a_finished_step(caplog):
    begun, released = threading.Event(), threading.Event()

    def upload():
        begun.set()
        released.wait(5)  # only a run that waits gets that far
        note("uploaded")

    async def start():
        asyncio.get_running_loop().run_in_executor(pool, upload)
        begun.wait()

    async def flow():
        current_job().undo("upload", note, "deleted")
        await current_job().step("upload", start)
        await current_job().aio.sleep("day", DAY)

    with ThreadPoolExecutor() as pool:
        life = Flow(flow)
        life.run()
        released.set()
    assert (life.seconds < 10, caplog.text) == (True, "")


@pytest.mark.parametrize("restarts", [1, 2, 3])
def test_a_cancellation_just_after_any_restart_cleans_up_once(restarts):
    def flow():
        book(current_job(), "access")
        current_job().restart()

    life = Flow(flow)
    for _ in range(restarts):
        life.run()
    assert (life.cancel(), life.end(), effects) == (True, "cancelled: ", ["access"] * restarts + ["cancel access"])
