"""The promises of durable jobs. See `promises`. The workers of Dask and Ray import this module for its jobs."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import time
import uuid
from dataclasses import dataclass
from itertools import pairwise

import pytest

import zcluster
from tests.adapters.promises import JOBS, fresh, promise
from tests.polling import until
from zcluster.jobs.runner.job_runner import JobRunner

PATIENCE_S = 120


@dataclass
class Order:
    number: int


@zcluster.job
def following(order: Order) -> Order:
    return Order(order.number + 1)


@zcluster.job
async def double(number: int) -> int:
    return 2 * number


@zcluster.job(retries=1)
def succeed_on_attempt(attempt: int) -> int:
    if zcluster.current_job().attempt < attempt:
        raise LookupError("not yet")
    return attempt


@zcluster.job
def note(key: str, text: str) -> None:
    with zcluster.current_job().transaction("note") as step:
        step.append(key, text.encode())


@zcluster.job
def die_once(key: str) -> int:
    run = zcluster.current_job()
    with run.transaction("count") as step:
        step.increment(key)
    if run.attempt == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    return run.attempt


@zcluster.job
def workflow() -> list[object]:
    run = zcluster.current_job()
    first_attempt = run.step("first", lambda: run.attempt)
    run.sleep("rest", 0.05)
    return [first_attempt, run.receive("approval"), run.enqueue("child", double, 21).result()]


@zcluster.job(retries=1)
def retrying_workflow() -> list[object]:
    run = zcluster.current_job()
    values = [run.receive("item") for _ in range(3)]
    return [*values, run.options(unique=run.id).enqueue("child", succeed_on_attempt, 3).result()]


@zcluster.job(rate="20/s", concurrency=1)
def paced() -> float:
    return time.time()


@zcluster.job(keep=0.5)
def reverse(data: bytes) -> bytes:
    zcluster.current_job().progress(len(data))
    return data[::-1]


def serving(client: zcluster.Client) -> JobRunner:
    return client.jobs.run(sys.modules[__name__])


@promise("`enqueue`, `result`, `get`, `client.aio.jobs`", JOBS)
def enqueue(client: zcluster.Client) -> None:
    job = client.jobs.enqueue(following, Order(1))
    assert client.jobs.get(job.id).info().state == "waiting"

    async def main() -> int:
        return await (await client.aio.jobs.enqueue(double, 4)).result(PATIENCE_S)

    with serving(client):
        assert job.result(PATIENCE_S) == Order(2)
        assert asyncio.run(main()) == 8


@promise("`enqueue_many`, and a backlog", JOBS)
def backlog(client: zcluster.Client) -> None:
    jobs = client.jobs.enqueue_many(double, [(number,) for number in range(130)])
    with serving(client):
        assert [job.result(PATIENCE_S) for job in jobs] == list(range(0, 260, 2))


@promise("`retries`, failed jobs, `retry`, `cancel`", JOBS)
def failures(client: zcluster.Client) -> None:
    cancelled = client.jobs.enqueue(double, 1)
    assert cancelled.cancel()
    with serving(client):
        job = client.jobs.enqueue(succeed_on_attempt, 3)
        with pytest.raises(zcluster.JobFailed, match="LookupError: not yet"):
            job.result(PATIENCE_S)
        assert job.id in [each.id for each in client.jobs.list("failed")]
        assert job.retry()
        assert job.result(PATIENCE_S) == 3
    assert cancelled.info().state == "cancelled"


@promise("`options(id=…, key=…, delay=…, transaction=…)`", JOBS)
def options(client: zcluster.Client) -> None:
    key, once = fresh() + "notes", uuid.uuid4().hex
    in_order = client.jobs.options(key=key)
    for _ in range(2):
        client.jobs.options(key=key, id=once).enqueue(note, key, "a")
    for text, expected in (("never", b"other"), ("b", None)):
        transaction = client.kv.transaction()
        transaction.compare(key, expected)
        client.jobs.options(key=key, transaction=transaction).enqueue(note, key, text)
        assert transaction.commit().succeeded == (expected is None)
    last = in_order.options(delay=0.1).enqueue(note, key, "c")
    with serving(client):
        last.result(PATIENCE_S)
    assert client.kv.get(key) == b"abc"


@promise("steps, sleep, signals and children", JOBS)
def workflows(client: zcluster.Client) -> None:
    with serving(client):
        job = client.jobs.enqueue(workflow)
        job.send("approval", "yes")
        assert job.result(PATIENCE_S) == [1, "yes", 42]
        job = client.jobs.enqueue(retrying_workflow)
        assert job.send("item", "a") and job.send("item", "b")
        until(lambda: len(job.info().steps) == 2 and job.info().state == "waiting", PATIENCE_S)
        assert job.send("item", "c")
        assert job.result(PATIENCE_S) == ["a", "b", "c", 3]


@promise("a job whose process is killed", JOBS)
def killed(client: zcluster.Client) -> None:
    key = fresh() + "count"
    with serving(client):
        assert client.jobs.enqueue(die_once, key).result(PATIENCE_S) == 2
    assert client.kv.get(key) == b"1"


@promise("`rate=…`, `concurrency=…`", JOBS)
def limits(client: zcluster.Client) -> None:
    jobs = client.jobs.enqueue_many(paced, [()] * 4)
    began = time.time()
    with serving(client):
        assert max(job.result(PATIENCE_S) for job in jobs) - began >= 3 / 20
    assert all(first.ended_at <= second.started_at for first, second in pairwise(job.info() for job in jobs))


@promise("large values, progress, `keep=…`", JOBS)
def large_values_are_swept(client: zcluster.Client) -> None:
    data = os.urandom(100_000)
    job = client.jobs.enqueue(reverse, data)
    with client.kv.watch("zcluster/job-data/") as watch, serving(client):
        changes = iter(lambda: watch.next(PATIENCE_S), None)
        result_key = next(change.key for change in changes if data[::-1] in (change.value or b""))
        next(change for change in changes if (change.key, change.value) == (result_key, None))
    with pytest.raises(zcluster.UnknownJob):
        job.info()


@promise("a second job runner takes over", JOBS)
def take_over(client: zcluster.Client) -> None:
    with serving(client) as first, serving(client) as second:
        assert first.wait_ready(PATIENCE_S) and second.wait_ready(PATIENCE_S)
        (queue,) = (each for each in client.jobs.queues() if each.name == "default")
        assert sorted(runner.state for runner in queue.runners) == ["active", "standby"]
        first.drain()
        assert first.wait(PATIENCE_S)
        assert client.jobs.enqueue(double, 1).result(PATIENCE_S) == 2


@promise("`cron=…`, `every=…`", JOBS)
def schedules(client: zcluster.Client) -> None:
    key = fresh() + "ticks"

    @zcluster.job(every=0.2, name=key)
    def tick() -> None:
        with zcluster.current_job().transaction("tick") as step:
            step.increment(key)

    with client.kv.watch(key) as changes, client.jobs.run(tick):
        assert [changes.next(PATIENCE_S).value for _ in range(2)] == [b"1", b"2"]


@promise("`unique=…`, `pause`, `schedule`, `cancel_all`, `purge`, `updates`", JOBS)
def controls(client: zcluster.Client) -> None:
    queue = f"q{uuid.uuid4().hex}"
    jobs = client.jobs.options(queue=queue)
    assert jobs.pause()
    with client.jobs.run(double, queues=[queue]):
        job = jobs.options(unique="once").enqueue(double, 1)
        assert jobs.options(unique="once").enqueue(double, 2) == job
        jobs.enqueue_many("absent:function", [(bytes(2000),)] * 60)
        assert (jobs.cancel_all(function="absent:function"), jobs.purge("cancelled")) == (60, 60)
        assert job.info().state == "waiting" and jobs.resume()
        assert list(job.updates(PATIENCE_S))[-1].result == 2
        jobs.schedule(queue, double, 3, every=0.2)
        until(lambda: 6 in [info.result for info in jobs.describe("done", queue=queue)], PATIENCE_S)
        assert jobs.unschedule(queue)
    jobs.cancel_all(running=True)


@promise("`timeout=…`", JOBS, refused=dict.fromkeys(("dask+etcd", "ray+etcd"), "limit the time in the function"))
def time_limit(client: zcluster.Client) -> None:
    @zcluster.job(timeout=0.2, name=fresh())
    def endless() -> None:
        time.sleep(3600)

    with client.jobs.run(endless), pytest.raises(zcluster.JobFailed):
        client.jobs.enqueue(endless).result(PATIENCE_S)
