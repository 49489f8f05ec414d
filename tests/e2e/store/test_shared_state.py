"""Leases and watches keep their guarantees while leaders and lease holders are killed."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import zcluster
from tests.e2e.judging import both_engines
from tests.e2e.node_programs import OLDER
from zcluster.client.kv.blocking import KV
from zcluster.errors import NotSupported
from zcluster.system import control

HOLDER = """
import threading, time, zcluster
client = zcluster.connect()
lease = client.lease(ttl=3)
client.kv.put("holder", b"me", lease=lease)
lost = threading.Event()
lease.on_lost(lost.set)
print("held", flush=True)
while lease.alive:  # computes: the lease is kept alive beside it
    pass
try:
    client.kv.put("holder", b"me", lease=lease)
except zcluster.LeaseExpired:
    print("expired", lost.wait(60), flush=True)
time.sleep(60)
"""


@both_engines
@pytest.mark.deep(keep=["raft"])
@pytest.mark.medium(guide="store.md")
def test_watches_tell_every_change_once_while_leaders_die() -> None:
    with zcluster.LocalCluster(nodes=3, workers=0) as cluster, cluster.connect() as client:
        watches = [client.kv.watch("k" if i % 2 else "") for i in range(20)]
        seen: list[list[tuple[str, bytes | None]]] = [[] for _ in watches]

        def read(i: int) -> None:
            for key, value, _ in watches[i]:
                if value == b"end":
                    break
                seen[i].append((key, value))

        readers = [threading.Thread(target=read, args=(i,)) for i in range(20)]
        for reader in readers:
            reader.start()
        for number in range(60):
            if number in (20, 40):
                (killed,) = cluster.kill(cluster.wait_leader().name)
            client.kv.put(f"k{number % 7}", b"%d" % number)
            if number == 30:
                cluster.start(killed)
        client.kv.put("k", b"end")
        for reader in readers:
            reader.join(60)
        assert seen == [[(f"k{number % 7}", b"%d" % number) for number in range(60)]] * 20


@both_engines
@pytest.mark.deep(keep=["paxos"])
def test_leases_outlive_leaders_and_not_their_holders() -> None:
    with zcluster.LocalCluster(nodes=3, workers=0) as cluster, cluster.connect() as client:
        environment = os.environ | {"ZCLUSTER_DIRECTORY": str(cluster.directory)}
        with subprocess.Popen(
            [sys.executable, "-c", HOLDER], stdout=subprocess.PIPE, text=True, env=environment
        ) as holder:
            try:
                assert holder.stdout is not None
                assert holder.stdout.readline() == "held\n"
                with client.lease(ttl=30) as lease, client.kv.watch("holder") as changes:
                    client.kv.put("mine", b"", lease=lease)
                    client.kv.put("short", b"", ttl=0.2)
                    for _, value, _ in client.kv.watch("short", since=0):
                        if value is None:
                            break
                    assert client.kv.get("holder") == b"me"

                    holder.send_signal(signal.SIGSTOP)
                    assert next(changes)[:2] == ("holder", None)
                    holder.send_signal(signal.SIGCONT)
                    assert holder.stdout.readline() == "expired True\n"

                    cluster.kill("leader")
                    assert client.kv.get("mine") == b""
                    assert lease.alive
                assert client.kv.list() == {}
            finally:
                holder.kill()


def test_a_thousand_watches_in_one_program() -> None:
    with zcluster.LocalCluster(nodes=3, workers=0) as cluster, cluster.connect() as client:
        watches = [client.kv.watch(f"{i}/", since=0) for i in range(1000)]
        for value in (b"1", b"2"):
            with client.kv.pipeline() as pipeline:
                for i in range(1000):
                    pipeline.put(f"{i}/k", value)
            assert [next(watch)[:2] for watch in watches] == [(f"{i}/k", value) for i in range(1000)]
            if value == b"1":
                cluster.kill("leader")


def lease_in_pipeline(kv: KV) -> None:
    with kv.pipeline() as pipeline:
        pipeline.lease()


def listing_behind_a_write(kv: KV) -> None:
    """Older nodes might end at it."""
    with kv.pipeline() as pipeline:
        pipeline.put("listed", b"")
        pipeline.list()


def test_nodes_of_older_code_are_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(control, "COMMANDS", {**control.DEFAULT_COMMANDS, "replica": (OLDER,)})
    with (
        zcluster.LocalCluster(nodes=3, workers=0) as cluster,
        cluster.connect() as client,
        ThreadPoolExecutor() as pool,
    ):
        kv = client.kv
        calls = [
            pool.submit(kv.put, "k", b"", ttl=5),
            pool.submit(lambda: kv.get("k", meta=True)),
            pool.submit(kv.lease),
            pool.submit(kv.transaction().commit),
            pool.submit(next, kv.watch()),
            pool.submit(lease_in_pipeline, kv),
            pool.submit(listing_behind_a_write, kv),
        ]
        for call in calls:
            with pytest.raises(NotSupported, match="n1 n2 n3"):
                call.result()
        assert kv.get("listed") is None
