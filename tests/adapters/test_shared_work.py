"""Jobs and consumers on two hosts, which are clusters with the same etcd and NATS."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack
from itertools import count
from types import ModuleType
from typing import NamedTuple

import pytest

import zcluster
import zcluster.apps
from tests.adapters.conftest import missing
from tests.adapters.etcd_nodes import EtcdNodes
from tests.adapters.job_promises import PATIENCE_S
from tests.adapters.nats_servers import NatsServers
from tests.polling import until
from zcluster.admin import lifecycle
from zcluster.jobs.model.records import FORMAT, JobRecord, QueueKeys, encode
from zcluster.jobs.model.request import CLOCK
from zcluster.jobs.runner.arrival import list_by_arrival
from zcluster.jobs.workflow import outages
from zcluster.system.shared_data import RESTORE_KEY, Addresses

MISSING = missing("etcd") or missing("nats")
pytestmark = pytest.mark.skipif(bool(MISSING), reason=MISSING or "")


class Servers(NamedTuple):
    etcd: EtcdNodes
    nats: NatsServers


@pytest.fixture(scope="module")
def servers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Servers]:
    directory = tmp_path_factory.mktemp("servers")
    with ExitStack() as stack:
        stack.enter_context(pytest.MonkeyPatch.context()).setenv("ZCLUSTER_HOME", str(directory / "home"))
        etcd = stack.enter_context(EtcdNodes(directory, 1))
        nats = stack.enter_context(NatsServers(directory))
        for name in "ab":
            stack.callback(lifecycle.down, name, purge=True)
            lifecycle.up(name, {"nodes": 1, "workers": 2}, data=Addresses(etcd.address, nats.address))
        yield Servers(etcd, nats)


def test_hosts_share_a_function_and_keep_its_timeout(servers: Servers, tmp_path) -> None:
    @zcluster.job(name="meet", queue="shared")
    def meet() -> None:
        (tmp_path / str(os.getpid())).touch()
        while len(list(tmp_path.iterdir())) < 4:
            time.sleep(0.02)

    @zcluster.job(name="hang", queue="shared", timeout=0.2)
    def hang() -> None:
        time.sleep(3600)

    with zcluster.connect("a") as a, zcluster.connect("b") as b, a.jobs.run(meet, hang) as own, b.jobs.run(meet, hang):
        jobs = a.jobs.enqueue_many(meet, [()] * 200)  # more than etcd takes in a transaction
        for job in jobs:
            job.result(PATIENCE_S)
        assert {job.info().attempt for job in jobs[:10]} == {1}
        (queue,) = (queue for queue in a.jobs.queues() if queue.name == "shared")
        assert [runner.state for runner in queue.runners] == ["active", "active"]
        assert [runner.id for runner in queue.runners if runner.local] == [own.id]
        with pytest.raises(zcluster.JobFailed, match="TaskTimeout"):
            b.jobs.enqueue(hang).result(PATIENCE_S)


@pytest.mark.parametrize("seen_by", ["watch", "listing"])
def test_order_of_a_key_does_not_depend_on_clocks(servers: Servers, monkeypatch, seen_by: str) -> None:
    @zcluster.job(name=f"note-{seen_by}", queue=seen_by)
    def note(text: str) -> None:
        with zcluster.current_job().transaction("note") as step:
            step.append(seen_by, text.encode())

    with zcluster.connect("a") as client, ExitStack() as stack:
        client.jobs.pause(seen_by)
        if seen_by == "watch":
            assert stack.enter_context(client.jobs.run(note)).wait_ready(PATIENCE_S)
        with monkeypatch.context() as patch:
            patch.setattr(CLOCK, "read", count(time.time_ns(), -1000).__next__)
            jobs = [client.jobs.options(key="k", replace=text == "b").enqueue(note, text) for text in "abcde"]
        jobs[2].cancel()
        jobs[2].retry()
        if seen_by == "listing":
            stack.enter_context(client.jobs.run(note))
        client.jobs.resume(seen_by)
        for job in jobs[1:]:
            job.result(PATIENCE_S)
        assert client.kv.get(seen_by) == b"bdec"


def test_restored_jobs_keep_the_order_of_their_times(servers: Servers) -> None:
    keys = QueueKeys("restored")
    with zcluster.connect("a") as client:

        def store(job_id: str, queued: int) -> None:
            client.kv.put(keys.jobs + job_id, encode(JobRecord(FORMAT, "f", queued, queued, b"", keep=0)))

        store("a", 3)
        store("b", 2)
        client.kv.put(RESTORE_KEY, b"")
        store("c", 1)
        listing = list_by_arrival(client.kv.backend, keys, PATIENCE_S)
        client.kv.delete(RESTORE_KEY)
    assert list(listing.values) == [keys.jobs + job_id for job_id in "bac"]


@pytest.mark.parametrize("error", [zcluster.NoQuorum, zcluster.Unknown])
def test_error_is_the_jobs_own_while_the_servers_answer(servers: Servers, monkeypatch, error) -> None:
    monkeypatch.setattr(outages, "PROBE_S", PATIENCE_S)
    with zcluster.connect("a") as client:
        assert not outages.is_from_outage(error("from another cluster"), lambda: client)


def test_failed_connection_is_an_outage_although_the_server_is_back(servers: Servers, monkeypatch) -> None:
    monkeypatch.setattr(outages, "PROBE_S", PATIENCE_S)
    servers.nats.kill()
    try:
        with zcluster.connect("a") as client, pytest.raises(zcluster.NotRunning) as raised:
            client.stream("absent").append(b"record")
    finally:
        servers.nats.start()
    with zcluster.connect("a") as own, zcluster.connect("b") as other:
        assert outages.is_from_outage(raised.value, lambda: own)
        assert not outages.is_from_outage(raised.value, lambda: other)


CLOSES_ITS_CLIENT = """
import gc, time, zcluster

with zcluster.connect("a") as client:
    client.kv.get("setting")
del client
gc.collect()
time.sleep(0.5)  # gRPC's threads end


@zcluster.job(queue="settings")
def visit():
    return zcluster.connect("a").kv.increment("visits")
"""


def test_deployed_module_may_use_etcd_at_import(servers: Servers, tmp_path) -> None:
    (tmp_path / "closing.py").write_text(CLOSES_ITS_CLIENT)
    command = [sys.executable, "-m", "zcluster", "-c", "a"]
    subprocess.run([*command, "deploy", "closing"], cwd=tmp_path, check=True)
    try:
        with zcluster.connect("a") as client:
            assert client.jobs.options(queue="settings").enqueue("closing:visit").result(PATIENCE_S) == 1
    finally:
        subprocess.run([*command, "undeploy"], check=True)


def test_host_without_its_lease_stops_the_runs_that_another_would_repeat(servers, tmp_path, monkeypatch) -> None:
    began, began_once, stopped = (tmp_path / name for name in ("began", "began once", "stopped"))

    @zcluster.job(name="repeatable", queue="cut")
    def repeatable() -> None:
        if not stopped.exists():
            try:
                began.touch()
                time.sleep(3600)
            finally:
                stopped.touch()

    @zcluster.job(name="once", queue="cut", rerun=False)
    def once() -> None:
        began_once.touch()
        while not stopped.exists():
            time.sleep(0.2)

    with zcluster.connect("a") as client, client.jobs.run(repeatable, once, lease=3):
        jobs = [client.jobs.enqueue(repeatable), client.jobs.enqueue(once)]
        until(lambda: began.exists() and began_once.exists())
        servers.etcd.kill(0)
        try:
            until(stopped.exists)
        finally:
            servers.etcd.restart(0)
        assert [job.result(PATIENCE_S) for job in jobs] == [None, None]


def test_application_starts_without_its_servers_and_charges_nothing_for_that(servers: Servers) -> None:
    @zcluster.job(name="publish", queue="outage")
    def publish() -> None:
        with zcluster.connect() as client:
            client.stream("news").append(b"back")

    @zcluster.consumer("news", group="readers", partitions=2, attempts=1, dead_letters="unread")
    def read(batch) -> None:
        with batch.transaction() as transaction:
            transaction.put("read", batch[0].value)

    module = ModuleType(__name__)
    vars(module).update(publish=publish, read=read)
    servers.etcd.kill(0)
    servers.nats.kill()
    with zcluster.connect("a") as client, zcluster.apps.run(client, module) as application:
        servers.etcd.restart(0)
        assert application.jobs.wait_ready(PATIENCE_S)
        job = client.jobs.enqueue(publish)
        until(lambda: job.info().attempt > 1)
        servers.nats.start()
        job.result(PATIENCE_S)
        until(lambda: client.kv.get("read") == b"back")
        assert application.consumers()[0].restarts == 0


@pytest.mark.parametrize("cause", ["slow", "cut-off"])
def test_member_rejoins_with_a_longer_ttl_only_after_a_slow_batch(servers: Servers, cause: str) -> None:
    with zcluster.connect("a") as client, client.stream(cause).group("readers", ttl=2) as group:
        client.stream(cause).append(b"record")
        batch = group.next(PATIENCE_S)
        lease = group._member._membership.lease
        servers.etcd.kill(0)
        try:
            until(lambda: not lease.alive)
            if cause == "cut-off":
                with pytest.raises(zcluster.NoQuorum):
                    batch.commit(timeout=0.2)
        finally:
            servers.etcd.restart(0)
        lease.revoke(timeout=PATIENCE_S)
        with client.stream(cause).group("readers") as successor:
            successor.next(PATIENCE_S)
        with pytest.raises(zcluster.LeaseExpired):
            batch.commit()
        assert group.next(PATIENCE_S)[0].value == b"record"
        assert (group._member._membership.lease.ttl > 2) == (cause == "slow")


def test_host_leaves_a_job_to_the_host_whose_code_fits(servers: Servers) -> None:
    @zcluster.job(name="greet", queue="rolling")
    def old(to: str) -> str:
        return "old"

    @zcluster.job(name="greet", queue="rolling")
    def new(to: str, language: str = "en") -> str:
        return language

    with zcluster.connect("a") as a, zcluster.connect("b") as b, a.jobs.run(old) as first, b.jobs.run(new) as second:
        assert first.wait_ready(PATIENCE_S) and second.wait_ready(PATIENCE_S)
        jobs = a.jobs.enqueue_many(new, [("ada", "de")] * 20)
        assert {(job.result(PATIENCE_S), job.info().attempt) for job in jobs} == {("de", 1)}
        with pytest.raises(zcluster.JobFailed, match="unexpected keyword argument 'colour'"):
            a.jobs.enqueue("greet", "ada", colour="red").result(PATIENCE_S)
