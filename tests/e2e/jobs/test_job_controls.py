"""Uniqueness, pauses, stored schedules, purging and following, on one cluster with a job runner in this process."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from itertools import pairwise
from pathlib import Path

import msgspec
import pytest

import zcluster
from tests.e2e.cli.commands import z, z_json
from tests.polling import until
from zcluster.jobs import IdTaken, Retry
from zcluster.jobs.calls import bulk, quota
from zcluster.jobs.model import definition, records

WAIT_S = 60


@zcluster.job
def echo(value=None):
    return value


@zcluster.job
def label(code: str, count: int = 0, note: str | None = "", anything=None) -> list:
    return [code, count, note, anything]


@zcluster.job
def price(amount: Decimal) -> str:
    return str(amount)


@zcluster.job(hide_arguments=True, retries=1)
def login(password: str) -> None:
    raise ValueError(f"refused in attempt {zcluster.current_job().attempt}")


@zcluster.job
def stages(directory: Path) -> None:
    for stage in ("first", "second"):
        zcluster.current_job().progress(stage)
        while not (directory / stage).exists():
            time.sleep(0.01)


@zcluster.job
def parent() -> None:
    zcluster.current_job().enqueue("child", echo).result()
    raise ValueError("after the child")


@zcluster.job
async def remind(at: datetime) -> int:
    run = zcluster.current_job()

    def throttled() -> int:
        if run.attempt == 1:
            raise Retry(after=0)
        if run.attempt == 2:
            raise ConnectionError
        return run.attempt

    try:
        attempt = run.step("call", throttled)
    except ConnectionError:
        raise Retry(after=0) from None
    await run.sleep("until a date", at)
    await run.sleep("the rest", at - datetime.now(UTC))
    return attempt


@pytest.fixture(scope="module")
def cluster() -> Iterator[zcluster.LocalCluster]:
    with (
        zcluster.LocalCluster(nodes=1, workers=1) as cluster,
        cluster.connect() as client,
        client.jobs.run(__name__),
    ):
        yield cluster


@pytest.fixture
def client(cluster: zcluster.LocalCluster) -> Iterator[zcluster.Client]:
    with cluster.connect() as client:
        yield client
        client.jobs.cancel_all(running=True)
        for state in ("failed", "cancelled", "done"):
            client.jobs.purge(state)


@pytest.fixture
def jobs_command(cluster: zcluster.LocalCluster) -> tuple[str, ...]:
    return "-c", str(cluster.directory), "jobs"


def test_the_id_of_a_cancelled_job_returns_it_with_a_warning(client: zcluster.Client, jobs_command) -> None:
    jobs = client.jobs.options(id="reminder", delay=3600)
    old = jobs.enqueue(echo, "old")
    assert jobs.enqueue(echo, "again") == old and old.cancel()
    with pytest.warns(IdTaken, match="cancelled job.*unique=") as caught:
        assert jobs.enqueue(echo, "new").info().args == ["old"]
    assert caught[0].filename == __file__
    assert "nothing was enqueued" in z(*jobs_command, "enqueue", f"{__name__}:echo", "--id", "reminder").stderr


def test_a_unique_text_is_held_until_its_job_ends(client: zcluster.Client) -> None:
    jobs = client.jobs.options(unique="refresh/7")
    with ThreadPoolExecutor(8) as threads:
        (first,) = set(threads.map(lambda number: jobs.options(delay=3600).enqueue(echo, number), range(24)))
    transaction = client.kv.transaction()
    jobs.options(transaction=transaction).enqueue(echo)
    assert not transaction.commit() and client.jobs.list() == [first] and first.cancel()
    assert [jobs.enqueue(echo, number).result(WAIT_S) for number in (1, 2)] == [1, 2]

    key = records.QueueKeys("default").uniques + "refresh/7"
    assert client.kv.get(key) is None
    client.kv.put(key, b"1." + first.id.encode())  # as an earlier release has stored it
    assert jobs.enqueue(echo, 3).result(WAIT_S) == 3
    with pytest.raises(zcluster.InvalidInput, match="one by one"):
        jobs.enqueue_many(echo, [(1,), (2,)])


def test_a_paused_queue_starts_nothing(client: zcluster.Client, jobs_command) -> None:
    assert (z_json(*jobs_command, "pause")["changed"], client.jobs.pause("default")) == (True, False)
    job = client.jobs.enqueue(echo, 1)
    with pytest.raises(zcluster.Timeout, match="is paused"):
        job.result(0.3)
    assert "paused are: default" in z(*jobs_command, "resume", "typo").stderr
    assert (client.jobs.resume("default"), job.result(WAIT_S), client.jobs.resume("default")) == (True, 1, False)


def test_a_stored_schedule_makes_jobs_with_its_arguments(client: zcluster.Client, jobs_command) -> None:
    jobs = client.jobs
    yearly = jobs.options(queue="other").schedule("tick", echo, "a", cron="0 0 1 1 *", timezone="Asia/Tokyo")
    assert jobs.schedules() == [yearly] and (yearly.queue, yearly.args, yearly.every) == ("other", ["a"], None)
    z(*jobs_command, "schedule", "tick", f"{__name__}:echo", "--keyword", "value=[1]", "--every", "0.1s")
    assert [(info["name"], info["queue"]) for info in z_json(*jobs_command, "schedules")["schedules"]] == [
        ("tick", "default")
    ]
    assert "value=[1]" in z(*jobs_command, "schedules").stdout and "tick" in z(*jobs_command).stdout
    until(lambda: len(jobs.list("done")) >= 2)
    assert jobs.list("done")[0].result() == [1]
    assert (jobs.unschedule("tick"), jobs.schedules()) == (True, [])
    assert "cron= or every=, see: " in z(*jobs_command, "schedules").stderr
    z(*jobs_command, "unschedule", "tick", code=9)
    with pytest.raises(zcluster.InvalidInput, match="cron= or every="):
        jobs.schedule("tick", echo)
    with pytest.raises(zcluster.WrongType, match="cannot be called"):
        jobs.schedule("tick", echo, 1, 2, every=1)


def test_a_stored_schedule_can_be_run_now_and_keeps_its_times(client: zcluster.Client, jobs_command) -> None:
    z(*jobs_command, "schedule", "labels", f"{__name__}:label", "1.10", "--cron", "0 0 1 1 *", "--priority", "4")
    (before,) = client.jobs.schedules()
    job = client.jobs.run_schedule("labels")
    assert job.result(WAIT_S) == ["1.10", 0, "", None]
    assert (job.info().priority, job.info().key) == (4, records.stored_schedule_key("labels"))
    assert client.jobs.schedules() == [msgspec.structs.replace(before, job=job.id)]
    client.jobs.pause()
    assert "its queue is paused" in z(*jobs_command, "run-schedule", "labels").stderr
    client.jobs.resume()
    assert asyncio.run(client.aio.jobs.run_schedule("labels")).id == client.jobs.schedules()[0].job
    client.jobs.unschedule("labels")
    assert "there is no schedule" in z(*jobs_command, "run-schedule", "labels", code=9).stderr
    with pytest.raises(zcluster.UnknownJob, match="declares no schedule"):
        client.jobs.run_schedule(echo)


def test_a_declared_schedule_is_found_without_its_module(client: zcluster.Client, jobs_command, monkeypatch) -> None:
    @zcluster.job(cron="0 0 1 1 *", name="shop:yearly", queue="yearly", priority=2)
    def yearly() -> str:
        return "closed"

    with client.jobs.run(yearly) as runner:
        assert runner.wait_idle(WAIT_S)
        monkeypatch.delitem(definition.defined, "shop:yearly")
        info = z_json(*jobs_command, "run-schedule", "shop:yearly", "--wait")
    assert (info["result"], info["queue"], info["priority"]) == ("closed", "yearly", 2)
    assert info["key"] == records.schedule_key("shop:yearly")


def test_an_argument_from_the_shell_stays_text_if_its_annotation_needs_that(client, jobs_command) -> None:
    def result(*arguments: str) -> list:
        return z_json(*jobs_command, "enqueue", f"{__name__}:label", *arguments, "--wait")["result"]

    assert result("12345", "12345", "null", "12345") == ["12345", 12345, None, 12345]
    assert result('{"a":1}', "--keyword", "note=1e3") == ['{"a":1}', 0, "1e3", None]
    assert result('"7"') == ["7", 0, "", None]
    assert result("9" * 20)[0] == "9" * 20
    assert "WrongType" in z(*jobs_command, "enqueue", f"{__name__}:echo", "9" * 20, "--wait", code=10).stderr
    assert z(*jobs_command, "enqueue", f"{__name__}:price", "19.90", "--wait").stdout == "19.90\n"


def test_storing_a_schedule_again_keeps_a_time_that_is_due(client: zcluster.Client) -> None:
    first = client.jobs.schedule("absent", "absent:function", 1, every=0.01)
    until(lambda: time.time() > first.next_at + 0.02)
    again = client.jobs.schedule("absent", "absent:function", 2, every=0.01)
    assert (again.next_at, again.args, client.jobs.unschedule("absent")) == (first.next_at, [2], True)


def test_bulk_calls_change_only_the_selected_jobs(client: zcluster.Client, jobs_command) -> None:
    jobs = client.jobs.options(queue="bulk")
    many = jobs.enqueue_many("a:many", [(bytes(2000 * (number % 2)),) for number in range(bulk.PAGE + 30)])
    other, elsewhere = jobs.enqueue("a:other"), client.jobs.options(queue="elsewhere").enqueue("a:many")
    assert client.jobs.list(newest=True, limit=3) == [elsewhere, other, many[-1]]
    assert z_json(*jobs_command, "list", "--newest", "--limit", "1")["jobs"][0]["id"] == elsewhere.id
    assert jobs.cancel_all(older_than=timedelta(hours=1)) == 0
    assert jobs.cancel_all(function="a:many") == len(many)
    assert client.jobs.purge("cancelled", older_than=3600) == client.jobs.purge("done") == 0
    assert z_json(*jobs_command, "purge", "cancelled")["count"] == len(many)
    assert (client.jobs.list(), client.kv.count("zcluster/job-data/bulk/")) == ([other, elsewhere], 0)
    assert z_json(*jobs_command, "cancel", "--all", "--queue", "bulk")["count"] == 1
    with pytest.raises(zcluster.InvalidInput, match="would not limit"):
        client.jobs.options(key="user 7").cancel_all()
    with pytest.raises(zcluster.InvalidInput, match="cancel the others first"):
        client.jobs.purge("waiting")


def test_a_purge_is_exact_despite_changes_and_lost_answers(client: zcluster.Client, monkeypatch) -> None:
    jobs = client.jobs.options(queue="bulk")
    retried, *_ = jobs.enqueue_many("a:many", [()] * (3 * bulk.BATCH))
    jobs.cancel_all()
    commits = []

    def transact(writes, kv, timeout):
        commits.append(len(writes))
        if len(commits) == 1:
            retried.retry()
        if commits.count(bulk.BATCH) == 3 and commits[-1] == bulk.BATCH:
            raise zcluster.Unknown("the request was lost")
        result = quota.transact(writes, kv, timeout)
        if commits.count(bulk.BATCH) == 2 and commits[-1] == bulk.BATCH:
            raise zcluster.Unknown("the answer was lost")
        return result

    monkeypatch.setattr(bulk, "transact", transact)
    assert (jobs.purge("cancelled"), client.jobs.list()) == (3 * bulk.BATCH - 1, [retried])


def test_a_child_is_not_purged_while_its_parent_may_need_it(client: zcluster.Client) -> None:
    assert client.jobs.enqueue(parent).wait(WAIT_S).state == "failed"
    assert [client.jobs.purge(state) for state in ("done", "failed", "done")] == [0, 1, 1]


def test_updates_follow_a_job_until_it_ends(client: zcluster.Client, tmp_path: Path, jobs_command) -> None:
    client.jobs.pause()
    job, updates = client.jobs.enqueue(stages, tmp_path), []
    with pytest.raises(zcluster.Timeout):
        list(job.updates(timeout=0.1))
    for info in job.updates(WAIT_S):
        client.jobs.resume()
        updates.append((info.state, info.progress))
        (tmp_path / str(info.progress)).touch()
    assert updates[0] == ("waiting", None)
    assert updates[-3:] == [("running", "first"), ("running", "second"), ("done", "second")]
    # A claimed job shows as waiting again if its process is slow to start.
    assert set(updates[1:-3]) <= {("running", None), ("waiting", None)}
    assert all(earlier != later for earlier, later in pairwise(updates))
    job = client.jobs.options(delay=0.5).enqueue(echo)
    lines = z(*jobs_command, "show", job.id, "--follow", "--json").stdout.splitlines()
    assert [json.loads(line)["state"] for line in lines].index("done") == len(lines) - 1


def test_the_controls_can_be_awaited(client: zcluster.Client) -> None:
    async def main() -> None:
        jobs = client.aio.jobs
        assert await jobs.pause("default")
        first, second = await asyncio.gather(*(jobs.options(unique="u").enqueue(echo, 1) for _ in range(2)))
        assert first == second and await jobs.resume("default")
        assert [info.result async for info in first.updates(WAIT_S)][-1] == 1
        assert [await jobs.schedule("yearly", echo, cron="@yearly")] == await jobs.schedules()
        assert (await jobs.unschedule("yearly"), await jobs.cancel_all(), await jobs.purge("done")) == (True, 0, 1)

    asyncio.run(main())


def test_show_lists_earlier_attempts_and_hides_arguments(client: zcluster.Client, jobs_command) -> None:
    job = client.jobs.enqueue(login, "hunter2" * 200)
    assert [attempt.error[-1] for attempt in job.wait(WAIT_S).attempts] == ["1", "2"]
    client.jobs.options(delay=3600).enqueue(login, "hunter2")
    shown = z(*jobs_command, "show", job.id).stdout
    assert "refused in attempt 1" in shown and "(hidden)" in shown
    assert "hunter2" not in shown + z(*jobs_command, "list", "--json").stdout + repr(job.info())
    assert "hunter2" in z(*jobs_command, "show", job.id, "--reveal").stdout


def test_no_stored_job_breaks_a_listing(client: zcluster.Client, jobs_command, caplog) -> None:
    keys = records.QueueKeys("odd")
    deep = msgspec.msgpack.encode(([json.loads("[" * 520 + "]" * 520)], {}))
    for job_id, arguments in (("deep", deep), ("damaged", b"\xc1")):
        record = records.JobRecord(records.FORMAT, "a:b", 1, 1, arguments, 0, metadata=b"\x01")
        client.kv.put(keys.jobs + job_id, records.encode(record))
        assert z_json(*jobs_command, "show", job_id)["id"] == job_id
    client.kv.put(keys.jobs + "junk", b"junk")
    assert (len(client.jobs.describe()), "leaves out 1 job" in caplog.text) == (2, True)
    assert z_json(*jobs_command, "list")["count"] == 2
    client.kv.delete_prefix(keys.prefix)


def test_a_workflow_tries_a_step_again_after_retry_and_sleeps_until_a_date(client: zcluster.Client) -> None:
    at = datetime.now(UTC) + timedelta(seconds=0.7)
    assert client.jobs.enqueue(remind, at).result(WAIT_S) == 3
    assert datetime.now(UTC) >= at
