"""Jobs as a program uses them, on one cluster with a job runner in this process."""

from __future__ import annotations

import asyncio
import itertools
import multiprocessing
import pickle
import subprocess
import sys
import time
from collections.abc import Iterator
from datetime import UTC, date, datetime, timedelta
from pathlib import Path

import pytest

import zcluster
from tests.e2e.jobs import shop
from tests.e2e.jobs.shop import Order, notes
from tests.polling import until
from zcluster.jobs.calls import enqueueing, overview, single_job
from zcluster.jobs.model import definition
from zcluster.jobs.runner.job_runner import JobRunner

WAIT_S = 60


@pytest.fixture(scope="module")
def client() -> Iterator[zcluster.Client]:
    with zcluster.LocalCluster(nodes=1, workers=2) as cluster, cluster.connect() as client:
        yield client


@pytest.fixture(scope="module", autouse=True)
def runner(client: zcluster.Client) -> Iterator[JobRunner]:
    with client.jobs.run(shop) as runner:
        yield runner


def queue_info(client: zcluster.Client, name: str):
    return next(info for info in client.jobs.queues() if info.name == name)


def test_values_come_back_as_their_annotations_say(client: zcluster.Client) -> None:
    job = client.jobs.options(metadata={"user": 7}).enqueue(shop.ship, Order(date(2027, 1, 2), ("tea",)))
    shipped = Order(date(2027, 1, 2), ("tea", "box"))
    assert job.result(WAIT_S) == client.jobs.get(job.id).result() == pickle.loads(pickle.dumps(job)).result() == shipped
    info = job.info()
    assert (info.state, info.queue, info.attempt, info.metadata) == ("done", "mail", 1, {"user": 7})
    assert (info.function, info.args) == ("tests.e2e.jobs.shop:ship", [{"day": "2027-01-02", "items": ["tea"]}])


def test_large_arguments_and_results_are_stored_beside_the_job(client: zcluster.Client) -> None:
    value = bytes(range(256)) * 3000
    job = client.jobs.enqueue(shop.echo, value=value)
    assert job.result(WAIT_S) == job.info().kwargs["value"] == job.info().result == value


def test_bad_input_is_refused_and_stores_nothing(client: zcluster.Client) -> None:
    jobs = client.jobs.options(queue="refused")
    with pytest.raises(zcluster.TooLarge, match="value_bytes_max"):
        jobs.enqueue(shop.echo, bytes(2 << 20))
    with pytest.raises(zcluster.WrongType, match="a tuple becomes a list"):
        jobs.enqueue_many(shop.echo, [(1,), ((1, 2),)])
    with pytest.raises(zcluster.WrongType, match="tuple of arguments"):
        jobs.enqueue_many(shop.echo, ["ab"])
    with pytest.raises(zcluster.WrongType, match=r"decorate it with @zcluster\.job"):
        jobs.enqueue(shop.make_order, Path())
    with pytest.raises(zcluster.InvalidInput, match="needs a key"):
        jobs.options(replace=True).enqueue(shop.echo)
    with pytest.raises(zcluster.UnknownJob):
        jobs.get("absent")
    assert client.kv.count("zcluster/jobs/refused/") == 0


def test_enqueue_many_holds_a_bounded_part_of_its_input(client: zcluster.Client, monkeypatch) -> None:
    monkeypatch.setattr(enqueueing, "HELD_BYTES_MAX", 100_000)
    jobs, prefix, good = client.jobs.options(queue="bounded"), "zcluster/jobs/bounded/", [(bytes(100_000),)] * 20
    with pytest.raises(zcluster.WrongType, match=r"^argument"):
        jobs.enqueue_many(shop.echo, [*good, (object(),)])
    assert client.kv.count(prefix) == 0
    with pytest.raises(zcluster.WrongType, match=r"the first 15 jobs were enqueued"):
        jobs.enqueue_many(shop.echo, iter([*good, (object(),)]))
    assert client.kv.count(prefix) == 15
    assert len(jobs.enqueue_many(shop.echo, iter(good))) == client.kv.count(prefix) - 15 == 20
    client.kv.delete_prefix(prefix)
    client.kv.delete_prefix("zcluster/job-data/bounded/")


@pytest.mark.parametrize("size_bytes", [1, 1_000_000])
def test_enqueue_many_stops_reading_at_the_limit_of_a_transaction(client: zcluster.Client, size_bytes: int) -> None:
    transaction = client.kv.transaction()
    with pytest.raises(zcluster.TooLarge, match="one transaction"):
        client.jobs.options(transaction=transaction).enqueue_many(shop.echo, itertools.repeat((bytes(size_bytes),)))
    assert len(transaction) == 0


def test_a_failed_job_keeps_its_traceback_until_it_is_retried(client: zcluster.Client, tmp_path: Path) -> None:
    job = client.jobs.enqueue(shop.flaky, tmp_path)
    with pytest.raises(zcluster.JobFailed, match=r'attempt 3: ValueError: not yet(.|\n)*raise ValueError\("not yet"\)'):
        job.result(WAIT_S)
    assert job in client.jobs.list("failed", function=shop.flaky)
    assert job.id in queue_info(client, "default").recent_failures
    (tmp_path / "mended").touch()
    assert job.retry()
    assert (job.result(WAIT_S), job.info().error, job.retry(), job.cancel()) == (4, "", False, False)


@pytest.mark.parametrize(
    ("kind", "error_type"),
    [
        ("exit", "builtins.SystemExit"),
        ("cancelled", "asyncio.exceptions.CancelledError"),
        ("timeout", "builtins.TimeoutError"),
        ("bytes", "builtins.ValueError"),
        ("died", "zcluster.errors.WorkerDied"),
    ],
)
def test_any_exception_is_an_ordinary_failure(client: zcluster.Client, caplog, kind: str, error_type: str) -> None:
    info = client.jobs.enqueue(shop.raising, kind).wait(WAIT_S)
    assert (info.state, info.attempt, info.error_type) == ("failed", 1, error_type)
    assert "in raising" in info.traceback
    until(lambda: info.id in caplog.text)
    assert caplog.text.encode()  # raises if a handler could not write it


@pytest.mark.parametrize(("kind", "error"), [("lock", "WrongType"), ("large", "TooLarge"), ("step", "WrongType")])
def test_a_result_that_cannot_be_stored_is_not_retried(client, tmp_path: Path, kind: str, error: str) -> None:
    info = client.jobs.enqueue(shop.unstorable, tmp_path, kind).wait(WAIT_S)
    assert (info.state, info.error.partition(":")[0], notes(tmp_path)) == ("failed", error, [kind])


def test_a_timeout_stops_each_attempt(client: zcluster.Client) -> None:
    info = client.jobs.enqueue(shop.endless).wait(WAIT_S)
    assert (info.state, info.attempt, info.error_type) == ("failed", 2, "zcluster.errors.TaskTimeout")


def test_an_id_names_one_job_and_a_delay_holds_it(client: zcluster.Client, runner: JobRunner) -> None:
    at = datetime.now(UTC) + timedelta(days=1)
    job = client.jobs.options(id="mail/17 ü", at=at).enqueue(shop.echo, "first")
    assert client.jobs.options(id="mail/17 ü").enqueue(shop.echo, "second") == job
    with pytest.raises(zcluster.Timeout, match=f"it is delayed until {at:%Y-%m-%d %H:%M}"):
        job.result(0.05)
    runner.skip_delays()
    assert job.result(WAIT_S) == "first"

    client.jobs.options(id=job.id, queue="other").enqueue(shop.echo)
    with pytest.raises(zcluster.Conflict, match="default, other"):
        client.jobs.get(job.id)


def test_a_job_exists_exactly_if_its_transaction_succeeds(client: zcluster.Client) -> None:
    def order(job_id: str, expected: bytes | None, commit: bool = True) -> bool:
        transaction = client.kv.transaction()
        transaction.compare("customer", expected)
        transaction.increment("orders")
        client.jobs.options(id=job_id, transaction=transaction).enqueue(shop.echo, bytes(5000))
        return commit and transaction.commit().succeeded

    keys = client.kv.count("zcluster/job-data/")
    assert not order("order-1", b"other")
    assert not order("order-1", None, commit=False)  # as in a program that is killed first
    with pytest.raises(zcluster.UnknownJob):
        client.jobs.get("order-1")
    assert client.kv.count("zcluster/job-data/") == keys
    assert order("order-1", None)
    assert not order("order-1", None)
    assert (client.kv.get("orders"), client.jobs.get("order-1").result(WAIT_S)) == (b"1", bytes(5000))


@pytest.mark.parametrize("applied", [False, True])
def test_an_enqueue_with_an_unknown_outcome_makes_one_job(client, monkeypatch, tmp_path: Path, applied: bool) -> None:
    def lose_the_answer(*arguments, timeout: float) -> None:
        monkeypatch.undo()
        if applied:
            client.kv.cas(*arguments)
            until(lambda: notes(tmp_path))
        raise zcluster.Unknown("the leader died")

    monkeypatch.setattr(client.kv, "cas", lose_the_answer)
    assert client.jobs.enqueue(shop.mark, tmp_path, "ran").wait(WAIT_S).attempt == 1
    assert notes(tmp_path) == ["ran"]


def test_a_job_waits_for_its_function_and_can_be_cancelled_without_a_job_runner(client: zcluster.Client) -> None:
    missing = client.jobs.enqueue("elsewhere:missing", 1)
    with pytest.raises(zcluster.Timeout, match="has the function elsewhere:missing"):
        missing.result(0)
    assert "1 job waits in queue 'default' for elsewhere:missing" in queue_info(client, "default").problems[0]

    first, second = client.jobs.options(queue="unserved").enqueue_many(shop.echo, zip("ab", strict=True))
    with pytest.raises(zcluster.Timeout, match="queue 'unserved' has no job runner"):
        first.result(0)
    assert first.cancel()
    assert queue_info(client, "unserved").problems == ["1 job waits in queue 'unserved', which has no job runner"]

    def add_one(number: int) -> int:
        return number + 1

    with client.jobs.run(zcluster.job(name="elsewhere:missing")(add_one), shop.echo, queues=["unserved"]):
        assert (missing.result(WAIT_S), second.result(WAIT_S)) == (2, "b")
    with pytest.raises(zcluster.JobCancelled):
        first.result()
    assert first.info().attempt == 0


def test_a_running_job_is_cancelled_only_on_request(client: zcluster.Client, tmp_path: Path) -> None:
    job = client.jobs.enqueue(shop.hold, tmp_path)
    until(lambda: notes(tmp_path))
    assert not job.cancel()
    assert job.cancel(running=True)
    until((tmp_path / "hold.left").exists)
    (tmp_path / "go").touch()
    assert job.retry()
    assert (job.result(WAIT_S), notes(tmp_path)) == (2, ["hold 1", "hold 2"])


def test_short_jobs_do_not_wait_for_a_long_one(client: zcluster.Client, tmp_path: Path) -> None:
    long = client.jobs.enqueue(shop.hold, tmp_path)
    short = client.jobs.enqueue_many(shop.echo, zip(range(300), strict=True))
    try:
        assert [job.result(WAIT_S) for job in short] == list(range(300))
        until(lambda: notes(tmp_path))  # its worker may have had to start a process first
        assert long.info().state == "running"
    finally:
        (tmp_path / "go").touch()  # or else it would keep a worker from all later tests
    assert long.result(WAIT_S) == 1


def test_a_large_queue_is_summarized_without_listing_it(client, runner, monkeypatch: pytest.MonkeyPatch) -> None:
    assert runner.wait_idle(WAIT_S)
    exact = queue_info(client, "default")
    monkeypatch.setattr(overview, "EXACT_MAX", 0)
    until(lambda: queue_info(client, "default").functions == exact.functions)
    client.jobs.options(queue="large").enqueue_many(shop.echo, [()] * 3)
    estimate = queue_info(client, "large")
    assert (estimate.exact, estimate.counts["waiting"], len(estimate.problems)) == (False, 3, 1)


def test_a_schedule_makes_jobs_that_expire(client: zcluster.Client, tmp_path: Path) -> None:
    @zcluster.job(every=0.05, queue="clock", keep=0)
    def tick() -> None:
        shop.note(tmp_path, zcluster.current_job().id)

    with client.jobs.run(tick):
        until(lambda: len(notes(tmp_path)) >= 3)
        assert queue_info(client, "clock").schedules[0].schedule == "every 0.05 s"
        until(lambda: notes(tmp_path)[0] not in [job.id for job in client.jobs.list(queue="clock")])
    assert len(set(notes(tmp_path))) == len(notes(tmp_path))


def test_coroutines_have_the_same_calls(client: zcluster.Client) -> None:
    async def use() -> None:
        jobs = client.aio.jobs
        transaction = client.aio.kv.transaction()
        held = await jobs.options(transaction=transaction, delay=3600, priority=3).enqueue(shop.echo, "held")
        assert await transaction.commit()
        assert [info.id for info in await jobs.describe("waiting", function=shop.echo, queue="default")] == [held.id]
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(held.result(), 0.01)
        assert (await held.send("x"), await held.cancel(), await held.send("x")) == (True, True, False)
        assert await (await jobs.get(held.id)).retry()
        others = await jobs.enqueue_many(shop.echo, [(1,), (2,)])
        assert await asyncio.gather(*(job.result(WAIT_S) for job in (held, *others))) == ["held", 1, 2]
        assert (await held.wait()).priority == 3
        assert len(await jobs.list(limit=2)) == 2
        assert "mail" in [info.name for info in await jobs.queues()]

    asyncio.run(use())


SCRIPT = """
from __future__ import annotations
import dataclasses, sys, zcluster

@dataclasses.dataclass
class Item:
    count: int

@dataclasses.dataclass
class Basket:
    items: list[Item]

@zcluster.job(queue="script")
def total(basket: Basket) -> int:
    print("adding")
    return sum(item.count for item in basket.items)

if __name__ == "__main__":
    client = zcluster.connect(sys.argv[1])
    with client.jobs.run():
        print(client.jobs.enqueue(total, Basket([Item(1), Item(2)])).result(60))
    client.jobs.options(id="left").enqueue(total, Basket([Item(4)]))
"""


def test_a_function_of_a_script_is_found_by_the_name_of_its_file(client, tmp_path: Path, monkeypatch) -> None:
    script = tmp_path / "basket_script.py"
    script.write_text(SCRIPT)
    command = [sys.executable, "-W", "error", str(script), client.spec.directory]
    done = subprocess.run(command, capture_output=True, text=True, timeout=WAIT_S, check=False)
    assert (done.stdout, done.stderr) == ("adding\n3\n", "")
    job = client.jobs.get("left")
    assert job.info().function == "basket_script:total"
    monkeypatch.setattr(sys, "path", list(sys.path))
    with client.jobs.run(str(script)):
        assert job.result(WAIT_S) == 4


def test_a_function_that_a_worker_cannot_load_waits_uncharged(client, tmp_path: Path, monkeypatch) -> None:
    (tmp_path / "hooked.py").write_text(
        "import zcluster\n"
        "def __zcluster_jobs__():\n"
        "    if zcluster.worker_number() is None:\n"
        "        yield zcluster.job(name='removed', queue='hooked')(lambda: 0)\n"
        "    yield zcluster.job(name='kept', queue='hooked')(lambda: 1)\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    with client.jobs.run("hooked"):
        removed, kept = client.jobs.enqueue("removed"), client.jobs.enqueue("kept")
        assert kept.result(WAIT_S) == 1
        until(lambda: "could not be started" in removed.info().waiting_for)
    assert (removed.info().state, removed.info().attempt) == ("waiting", 0)


@pytest.mark.parametrize(("ending", "code"), [("return", 0), ("exit", 7), ("raise", 1)])
def test_a_forked_child_does_not_give_the_job_its_outcome(client: zcluster.Client, ending: str, code: int) -> None:
    assert client.jobs.enqueue(shop.forking, ending).result(WAIT_S) == code


@pytest.mark.medium
def test_a_daemon_of_a_dead_run_does_not_hold_up_the_next(client: zcluster.Client, tmp_path: Path) -> None:
    try:
        assert client.jobs.enqueue(shop.daemonizing, tmp_path).result(WAIT_S) == 2
    finally:
        (tmp_path / "go").touch()


@pytest.mark.filterwarnings("ignore:.*multi-threaded.*:DeprecationWarning")
def test_a_forked_server_worker_can_enqueue_and_stop_its_parents_job_runner(client, runner: JobRunner) -> None:
    def serve() -> None:
        client.jobs.options(id="from a fork").enqueue(shop.echo, 5)
        runner.stop()

    child = multiprocessing.get_context("fork").Process(target=serve)
    child.start()
    child.join(WAIT_S)
    child.kill()
    assert (child.exitcode, client.jobs.get("from a fork").result(WAIT_S)) == (0, 5)


def test_a_limited_list_has_the_oldest_jobs_whatever_their_ids(client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(single_job, "PAGE", 2)
    for job_id in "fbeadc":
        client.jobs.options(id=job_id, queue="listed").enqueue(shop.echo)
    assert [job.id for job in client.jobs.list(queue="listed", limit=2)] == ["f", "b"]
    client.kv.delete_prefix("zcluster/jobs/listed/")


@pytest.mark.medium
def test_a_function_is_run_by_the_job_runner_of_its_own_module(client, tmp_path: Path, monkeypatch) -> None:
    source = "import zcluster\n@zcluster.job(queue='modules', priority=3)\ndef work(): ...\n"
    (tmp_path / "defining.py").write_text(source)
    (tmp_path / "importing.py").write_text("import defining\n")
    monkeypatch.syspath_prepend(tmp_path)

    def active() -> list[str]:
        return [one.id for one in queue_info(client, "modules").runners if one.state == "active"]

    with client.jobs.run("importing"), client.jobs.run("importing") as newer:
        until(lambda: active() == [newer.id])
        with client.jobs.run("defining") as own, client.jobs.run("defining"), client.jobs.run("importing"):
            until(lambda: len(queue_info(client, "modules").runners) == 5)
            assert active() == [own.id]
            monkeypatch.delitem(definition.defined, "defining:work")  # as in a program that has not imported it
            info = client.jobs.options(queue="modules").enqueue("defining:work").wait(WAIT_S)
            assert (info.state, info.priority) == ("done", 3)
            assert [loop._scheduler.owned for loop in (*newer._loops, *own._loops)] == [[], ["defining:work"]]


# -- workflows --------------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("approval", ["early", "late", None])
def test_a_workflow_does_each_step_once(client, runner: JobRunner, tmp_path: Path, approval: str | None) -> None:
    job = client.jobs.enqueue(shop.fulfil, tmp_path)
    assert runner.wait_idle(WAIT_S)
    info = job.info()
    assert (info.state, info.steps, info.progress) == ("waiting", ["order"], {"stage": "begun"})
    assert info.waiting_for.startswith("it sleeps in step 'cool off'")
    assert info.due_at == pytest.approx(time.time() + 86_400, abs=600)
    assert approval != "early" or job.send("approval", approval)
    runner.skip_delays()
    if approval != "early":
        assert runner.wait_idle(WAIT_S)
        assert "waits for the signal 'approval'" in job.info().waiting_for
    if approval == "late":
        assert job.send("approval", approval)
    elif approval is None:
        runner.skip_delays()
    assert job.result(WAIT_S) == [approval, ["tea", "box"], 1]
    assert (notes(tmp_path), client.kv.get(f"sold/{job.id}")) == (["order"], b"1")
    assert job.info().steps == ["order", "cool off", "approval", "ship", "count", "rest"]
    assert len([child for child in client.jobs.describe(queue="mail") if child.parent == job.id]) == 1


@pytest.mark.medium
def test_a_caught_failure_of_a_step_is_replayed(client: zcluster.Client, tmp_path: Path) -> None:
    assert client.jobs.enqueue(shop.fall_back, tmp_path).result(WAIT_S) == ["second", 51, "card first: 51", 0]
    assert notes(tmp_path) == ["first", "second", "caught"]


def test_the_steps_of_a_coroutine_are_awaited(client: zcluster.Client, tmp_path: Path) -> None:
    assert client.jobs.enqueue(shop.awaiting, tmp_path).result(WAIT_S) == notes(tmp_path) == ["a", "b"]


def test_a_parent_fails_with_its_child_and_both_can_be_retried(client: zcluster.Client, tmp_path: Path) -> None:
    job = client.jobs.enqueue(shop.guardian, tmp_path)
    with pytest.raises(zcluster.JobFailed, match="ValueError: not yet"):
        job.result(WAIT_S)
    (child,) = (info.id for info in client.jobs.describe("failed") if info.parent == job.id)
    (tmp_path / "mended").touch()
    assert client.jobs.get(child).retry()
    assert job.retry()
    assert job.result(WAIT_S) == 4


def test_a_wait_for_a_child_can_time_out_and_be_repeated(client: zcluster.Client, tmp_path: Path) -> None:
    assert client.jobs.enqueue(shop.impatient, tmp_path).result(WAIT_S) == ["late", 1]


@pytest.mark.parametrize(("kind", "error"), [("twice", "'same' comes twice"), ("compare", "nothing was changed")])
def test_a_misused_step_fails_the_job(client: zcluster.Client, kind: str, error: str) -> None:
    assert error in client.jobs.enqueue(shop.misuse, kind).wait(WAIT_S).error
    assert client.kv.get("taken") is None


def test_parents_on_every_worker_get_their_children_despite_kills(client: zcluster.Client, tmp_path: Path) -> None:
    jobs = client.jobs.enqueue_many(shop.parent, [(tmp_path, name) for name in "ab"])
    assert [job.result(WAIT_S) for job in jobs] == ["a", "b"]
    assert sorted(notes(tmp_path)) == ["child a", "child b", "step a", "step b"]


def test_a_job_that_kills_its_process_fails_alone(client: zcluster.Client, tmp_path: Path) -> None:
    before = client.jobs.enqueue_many(shop.echo, [()] * 20)
    job = client.jobs.enqueue(shop.poison, tmp_path)
    after = client.jobs.enqueue_many(shop.echo, [()] * 20)
    info = job.wait(WAIT_S)
    assert (info.state, info.error_type, notes(tmp_path)) == ("failed", "zcluster.errors.WorkerDied", ["poison"] * 3)
    assert {(other.wait(WAIT_S).state, other.info().attempt) for other in before + after} == {("done", 1)}
