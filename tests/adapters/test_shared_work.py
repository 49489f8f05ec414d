"""Jobs and consumers on two hosts, which are clusters with the same etcd and NATS."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from contextlib import ExitStack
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
from zcluster.jobs import loop
from zcluster.system.shared_data import Addresses

MISSING = missing("etcd") or missing("nats")
pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(MISSING), reason=MISSING or "")]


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

    monkeypatch.setattr(loop, "LEASE_S", 3)
    with zcluster.connect("a") as client, client.jobs.run(repeatable, once):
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
        lease = group._member._lease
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
        assert (group._member._lease.ttl > 2) == (cause == "slow")
