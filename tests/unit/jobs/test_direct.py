"""A job function that is called directly, as in its own unit test."""

from __future__ import annotations

import asyncio
import sys
import weakref
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from types import SimpleNamespace
from unittest import mock

import pytest

import zcluster


@zcluster.job
async def double(number: int) -> int:
    run = zcluster.current_job()
    await run.sleep("a day", 86_400)
    return await run.step("double", asyncio.sleep, 0, 2 // (number > 0) * number)


@zcluster.job(queue="orders")
def order(charge, number: int) -> list:
    run = zcluster.current_job()
    run.progress("paying")
    receipt = run.step("charge", charge, number)
    run.sleep("until", datetime(2100, 1, 1, tzinfo=UTC).replace(year=datetime.now(UTC).year + 1))
    assert (zcluster.current_job(), run.queue, run.function, run.attempt) == (run, "orders", f"{__name__}:order", 1)
    return [receipt, run.receive("approval", timeout=3600), run.enqueue("child", double, number).result()]


@zcluster.job
def calling(function):
    return function(zcluster.current_job())


def test_steps_and_children_run_inline_and_nothing_waits() -> None:
    charge = mock.Mock(return_value="receipt")
    assert order(charge, 2) == order(charge, 2) == ["receipt", None, 4]
    assert (charge.call_count, asyncio.run(double(3))) == (2, 6)
    with pytest.raises(zcluster.JobFailed, match="ZeroDivisionError"):
        order(charge, 0)
    assert calling(lambda run: run.id) != calling(lambda run: run.id)


def test_a_direct_call_frees_its_run_and_its_variables_when_it_returns() -> None:
    @zcluster.job
    def collect() -> list:
        variable = {"item"}
        return [weakref.ref(variable), weakref.ref(zcluster.current_job())]

    assert [reference() for reference in collect()] == [None, None]


def test_a_named_child_with_options_runs_inline() -> None:
    def parent(run: zcluster.Run) -> list:
        view = run.options(id="chosen", delay=-5)
        child = view.enqueue("child", f"{__name__}:double", 4)
        return [child.id, child.result(), run.receive("item", 1), run.receive("item", 1)]

    assert calling(parent) == ["chosen", 8, None, None]
    with pytest.raises(zcluster.NotSupported, match="not imported"):
        calling(lambda run: run.enqueue("child", "other:function"))


def test_the_mistakes_of_a_workflow_show_in_a_direct_call() -> None:
    with pytest.raises(zcluster.WrongType, match="result of step 'charge'"):
        order(lambda number: object(), 1)
    with pytest.raises(zcluster.InvalidInput, match="comes twice"):
        calling(lambda run: [zcluster.current_job().step("same", int) for _ in range(2)])


@pytest.mark.parametrize(
    "use", [lambda run: run.client, lambda run: run.receive("a"), lambda run: run.transaction("a").__enter__()]
)
def test_what_needs_a_cluster_names_the_fixture(use) -> None:
    with pytest.raises(zcluster.NotSupported, match="zcluster_jobs"):
        calling(use)


def test_a_thread_of_a_job_is_not_taken_for_a_direct_call() -> None:
    with ThreadPoolExecutor(1) as thread, pytest.raises(zcluster.Conflict, match="pass the job's Run"):
        calling(lambda run: thread.submit(zcluster.current_job).result())


def test_a_django_task_counts_as_a_job_function(monkeypatch: pytest.MonkeyPatch) -> None:
    class Task(SimpleNamespace):
        pass

    namespace = {"zcluster": zcluster, "__name__": "shop"}
    exec("async def send(): return zcluster.current_job().function", namespace)
    task = namespace["send"] = Task(func=namespace["send"], name="send", queue_name="mail")
    monkeypatch.setitem(sys.modules, "django.tasks", SimpleNamespace(Task=Task))
    assert asyncio.run(task.func()) == "shop:send"
