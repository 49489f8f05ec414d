"""Deleting jobs with much data, long chains and many children. The tests store ended jobs directly."""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import Any

import pytest

import zcluster
from tests.polling import until
from zcluster.base.wire import PREFIX_KEYS_MAX
from zcluster.client.steps import run
from zcluster.jobs.calls import bulk, leftovers, quota
from zcluster.jobs.model import records, retention
from zcluster.jobs.model.records import FORMAT, JobRecord, Parent, QueueKeys
from zcluster.jobs.runner.sweeper import Sweeper
from zcluster.jobs.values import NO_ARGUMENTS

WAIT_S = 60
KEYS = QueueKeys("default")
DATA = "zcluster/job-data/"
MANY = PREFIX_KEYS_MAX + 1


@zcluster.job(keep=0)
def nothing() -> None:
    pass


@zcluster.job(keep=0, queue="other")
def elsewhere() -> None:
    pass


@pytest.fixture(scope="module")
def shared() -> Iterator[zcluster.Client]:
    with zcluster.LocalCluster(nodes=1, workers=1, durability="none") as cluster, cluster.connect() as client:
        yield client


@pytest.fixture
def client(shared: zcluster.Client) -> zcluster.Client:
    shared.kv.delete_prefix("zcluster/job")
    return shared


def ended(job_id: str, state: str, steps: int = 0, queue: str = "default", **fields: Any) -> dict[str, bytes]:
    """Return the keys of an ended job that was created at time 1."""
    fields = {"keep": 0, "ended": time.time_ns()} | fields
    record = JobRecord(FORMAT, "absent:f", 1, 1, NO_ARGUMENTS, state=state, has_data=True, **fields)
    keys = QueueKeys(queue)
    prefix = keys.data(job_id, record).steps
    return {f"{prefix}{number}": b"" for number in range(steps)} | {keys.jobs + job_id: records.encode(record)}


def chain(links: int, state: str, queues: tuple[str, ...] = ("default",), **fields: Any) -> dict[str, bytes]:
    """Return the keys of a chain whose first job is a child of the job `root`."""
    values = {}
    parent = Parent("default", "root", 1, "next")
    for number in range(links):
        queue = queues[number % len(queues)]
        values |= ended(f"j{number:05}", state, 1, queue, parent=parent, **fields)
        values[QueueKeys(parent.queue).signal(records.reference(parent.id, 1), "child/next")] = b""
        parent = Parent(queue, f"j{number:05}", 1, "next")
    return values


def store(client: zcluster.Client, values: dict[str, bytes]) -> None:
    with client.kv.pipeline() as pipeline:
        for key, value in values.items():
            pipeline.put(key, value)


def remains(client: zcluster.Client) -> int:
    prefixes = [DATA, *(prefix for keys in (KEYS, QueueKeys("other")) for prefix in (keys.jobs, keys.signals))]
    return sum(map(client.kv.count, prefixes))


def make_room(client: zcluster.Client) -> None:
    """Let a write be refused as by a full store, until no key of a job is left."""

    def write(kv: Any, timeout: float) -> None:
        if remains(client):
            raise zcluster.LimitReached("the store is full")

    run(client.kv, quota.with_room(write, zcluster.LimitReached("the store is full")))


def delete_by(way: str, client: zcluster.Client, state: str) -> None:
    if way == "purge":
        client.jobs.purge(state)
    elif way == "room":
        make_room(client)
    else:
        with client.jobs.run(nothing, elsewhere):
            client.jobs.enqueue(nothing)
            until(lambda: not remains(client), WAIT_S)
    assert not remains(client)


WAYS = pytest.mark.parametrize("way", ["purge", "room", "keep"])


@WAYS
def test_a_job_with_very_many_steps_is_deleted(client: zcluster.Client, way: str) -> None:
    store(client, ended("a", "done", 1) | ended("b/long", "done", MANY) | ended("c", "done", 1))
    delete_by(way, client, "done")


@WAYS
def test_a_chain_across_queues_is_deleted(client: zcluster.Client, way: str) -> None:
    store(client, chain(600, "done", ("default", "other")))
    delete_by(way, client, "done")


@WAYS
def test_a_chain_of_retriable_jobs_is_deleted(client: zcluster.Client, way: str) -> None:
    store(client, chain(210, "cancelled"))
    delete_by(way, client, "cancelled")


@WAYS
def test_a_parent_goes_with_its_children_and_their_signals(client: zcluster.Client, way: str) -> None:
    values = ended("root", "cancelled", 1)
    for number in range(1500):
        values |= ended(f"j{number}", "cancelled", parent=Parent("default", "root", 1, str(number)))
        values[KEYS.signal("1.root", records.child_signal(str(number), 0))] = b""
    store(client, values)
    delete_by(way, client, "cancelled")


@WAYS
def test_an_interrupted_deletion_is_finished(client: zcluster.Client, way: str) -> None:
    values = ended("long", "done", MANY)
    del values[KEYS.jobs + "long"]
    store(client, values | {KEYS.signal("1.long", retention.DELETED): b""})
    delete_by(way, client, "done")


def test_a_failed_job_holds_only_its_own_child(client: zcluster.Client) -> None:
    store(client, ended("root", "failed") | chain(300, "done"))
    with client.jobs.run(nothing):
        until(lambda: client.kv.count(KEYS.jobs) == 2, WAIT_S)
    assert sorted(job.id for job in client.jobs.list()) == ["j00000", "root"]


def test_a_purge_leaves_the_children_and_signals_of_a_retriable_job(client: zcluster.Client) -> None:
    values = ended("root", "failed", 1) | chain(5, "cancelled")
    store(client, values)
    assert (client.jobs.purge("cancelled"), remains(client)) == (0, len(values))


def test_an_interrupted_purge_leaves_no_job_with_half_of_its_steps(
    client: zcluster.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    store(client, ended("long", "failed", MANY))
    with monkeypatch.context() as patch, pytest.raises(ZeroDivisionError):
        patch.setattr(leftovers, "_delete_alone", lambda *_: 1 / 0)
        client.jobs.purge("failed")
    assert (client.jobs.list(), client.kv.count(DATA)) == ([], MANY)
    delete_by("purge", client, "failed")


def test_a_retry_during_a_purge_keeps_every_step(client: zcluster.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    store(client, ended("long", "failed", MANY))
    job = client.jobs.get("long")

    def transact(writes, kv, timeout):
        if not writes[0].delete_prefix:
            assert job.retry()
        return quota.transact(writes, kv, timeout)

    monkeypatch.setattr(bulk, "transact", transact)
    assert (client.jobs.purge("failed"), client.kv.count(DATA)) == (0, MANY)


def test_a_retry_during_an_expiry_keeps_every_step(client: zcluster.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    store(client, ended("long", "failed", MANY, keep_failed=0))
    job = client.jobs.get("long")
    too_large = Sweeper.too_large

    def retry_first(sweeper, writes):
        job.retry()
        too_large(sweeper, writes)

    monkeypatch.setattr(Sweeper, "too_large", retry_first)
    with client.jobs.run(nothing):
        until(lambda: client.jobs.list("waiting"), WAIT_S)
        client.jobs.enqueue(nothing)
        until(lambda: client.kv.count(KEYS.jobs) == 1, WAIT_S)
    assert client.kv.count(DATA) == MANY
