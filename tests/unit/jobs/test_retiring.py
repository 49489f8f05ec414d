"""Which runs retire their process. `tests/e2e/jobs/test_processes.py` has the real processes."""

from __future__ import annotations

import threading
import time
import weakref
from concurrent.futures import Future, ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from zcluster.base.types import SECOND
from zcluster.jobs.model.presence import Presence
from zcluster.jobs.workflow import retiring


@pytest.fixture(autouse=True)
def runner(monkeypatch):
    runner = SimpleNamespace(inside=True, before_exit=None, exit_after_task=lambda: None, is_hurried=lambda: False)
    monkeypatch.setattr(retiring, "runner", runner)
    monkeypatch.setattr(retiring, "causes", [])
    monkeypatch.setattr(retiring, "_marks", [])
    return runner


@pytest.fixture
def presence(tmp_path):
    return Presence.open(str(tmp_path))


def left(**fields):
    """Return the journal of a saga's run that has ended."""
    empty = {"in_flight": set(), "threads": {}, "returned": set(), "body_calls": {}, "has_late_try": False}
    saga = {"before_wait": object(), "has_compensations": lambda: True}
    return SimpleNamespace(id="job", **empty | saga | fields)


def retires(journal, presence, shares_loop=False):
    retiring.causes.clear()
    retiring._marks.clear()
    retiring.after_run(journal, presence, shares_loop=shares_loop)
    return bool(retiring.causes)


def test_a_thread_that_a_successful_step_leaves_in_the_background_retires_no_process(presence):
    assert retires(left(threads={1: "pay"}), presence)
    assert not retires(left(threads={1: "pay"}, returned={"pay"}), presence)


def test_a_call_outside_steps_counts_only_if_an_overlapping_job_has_given_it_up(presence):
    awaited = Future()
    journal = left(body_calls={1: awaited})
    assert not retires(journal, presence, shares_loop=True)
    awaited.cancel()
    assert (retires(journal, presence, shares_loop=True), retires(journal, presence)) == (True, False)


@pytest.mark.medium
def test_a_job_without_compensations_retires_its_process_only_if_it_is_stopped_on_a_shared_thread(presence):
    journal = left(threads={1: "pay"}, has_compensations=lambda: False, single_file={}, was_stopped=True)
    assert not retires(journal, presence)
    with ThreadPoolExecutor(1) as executor:
        journal.single_file[1] = weakref.ref(executor)
        assert retires(journal, presence)
        journal.was_stopped = False
        assert not retires(journal, presence)
        journal.was_stopped = True
    assert not retires(journal, presence)


def test_an_executor_of_another_class_gets_no_trial_call_which_could_block(presence):
    class Bounded(ThreadPoolExecutor):
        def submit(self, *_):
            pytest.fail("this would wait for the abandoned call")

    executor = Bounded(1)
    fields = {"has_compensations": lambda: False, "single_file": {1: weakref.ref(executor)}, "was_stopped": True}
    assert retires(left(threads={1: "pay"}, **fields), presence)


def test_a_late_try_keeps_its_shorter_time(presence, runner):
    assert retires(left(threads={1: "pay"}, has_late_try=True), presence)
    retiring.after_task()
    assert runner.before_exit is None


@pytest.mark.parametrize(("timeout", "is_kept"), [(0, True), (3600 * SECOND, True), (SECOND, False)])
def test_a_worker_keeps_a_process_whose_thread_ends_soon(presence, runner, tmp_path, monkeypatch, timeout, is_kept):
    journal = left(threads={1: "pay"}, timeout=timeout, record=SimpleNamespace(started=time.time_ns()))
    monkeypatch.setattr(retiring, "SETTLE_S", 60)
    monkeypatch.setattr(
        retiring, "time", SimpleNamespace(time_ns=time.time_ns, sleep=lambda _: journal.threads.clear())
    )
    assert retires(journal, presence)
    retiring.after_task()
    is_marked = Presence.open(str(tmp_path)).is_set(1)
    assert (runner.before_exit is None, not retiring.causes, not is_marked) == (is_kept,) * 3


def test_only_so_many_processes_are_retired_at_once(tmp_path, caplog):
    processes = [Presence.open(str(tmp_path)) for _ in range(retiring.PROCESSES_MAX + 1)]
    journal = left(threads={1: "pay"})
    assert [retires(journal, one) for one in processes] == [True] * retiring.PROCESSES_MAX + [False]
    assert "16 processes already wait" in caplog.text
    del processes[0]
    assert retires(journal, processes[-1])


@pytest.mark.medium
def test_a_retired_process_ends_although_its_thread_hangs(presence, monkeypatch):
    journal, exited = left(threads={1: "pay"}), threading.Event()
    monkeypatch.setattr(retiring, "STAY_S", 0)
    monkeypatch.setattr(retiring, "os", SimpleNamespace(_exit=lambda _: (exited.set(), journal.threads.clear())))
    assert retires(journal, presence)
    retiring.stay()
    assert exited.is_set()
