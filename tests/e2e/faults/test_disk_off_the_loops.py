"""The event loops of replicas, the router and workers leave the disk to other threads, whatever a cluster does."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from pathlib import Path

import pytest

import zcluster
from tests.e2e.cli.commands import z
from tests.e2e.judging import STEADY_MS
from tests.polling import until
from tests.skips import linux_only
from zcluster.metrics.collect import collect

WAIT_S = 60
ALLOWED = {
    "Writer.pump": "the log's own write and sync",
    "TableWriter.column": "a change must be in the table of cached reads before the replica shows it",
    "Runners._connect_zygote": "a worker can run no task until its node's zygote has started",
    "LoanSocket.open": "a loan's socket is a name in the directory of sockets",
    "LoanSocket.shut": "the same name",
}
"""The functions that may use the disk on a loop. docs/internals/architecture.md lists them too."""
KILLED_CLIENT = """
import asyncio, os, sys, zcluster

async def main():
    client = zcluster.connect(sys.argv[1]).aio
    for _ in range(30):  # until it uses datagrams, whose socket it leaves behind
        await client.kv.put("k", b"v")
    os._exit(3)

asyncio.run(main())
"""


def echo(value):
    print("out")
    print("error", file=sys.stderr)
    return value


def flood():
    for _ in range(40):
        print("x" * 100_000)


class Model:
    def __init__(self, fails=False):
        assert not fails

    def predict(self):
        print("predicted")

    def die(self):
        os._exit(3)


def use_store(cluster: zcluster.LocalCluster, client: zcluster.Client, scratch: Path) -> None:
    stream = client.stream("feed")
    follower = next(name for name in cluster.nodes if name != cluster.wait_leader().name)
    with cluster.messages(settle=False):
        cluster.pause(follower)
        cluster.resume(follower)
        cluster.kill(follower)
        for number in range(3):
            client.kv.put(f"picture/{number}", os.urandom(300_000))
            stream.append_all([os.urandom(4096) for _ in range(8)])
            cluster.checkpoint(trim=True)
        cluster.wipe(follower)
        cluster.start(follower)
        until(lambda: any(event["event"] == "checkpoint_received" for event in cluster.events()))
    cluster.wait_healthy(WAIT_S)
    assert len(list(stream.read())) == 24
    stream.trim(16)
    assert client.kv.get("picture/0", consistency="cached")
    cluster.verify()
    cluster.backup(scratch / "backup")
    cluster.slow(follower, 1)
    cluster.heal()
    z("config", "set", "watchers_max", "7", "-c", cluster.name)
    assert list(collect(cluster))
    assert subprocess.run([sys.executable, "-c", KILLED_CLIENT, cluster.directory], check=False).returncode == 3
    cluster.transfer(follower)


def use_tasks(cluster: zcluster.LocalCluster, client: zcluster.Client) -> None:
    with cluster.messages(tasks=True, settle=False):
        for size in (1, 100_000, 3_000_000):
            assert client.submit(echo, bytes(size)).result(WAIT_S) == bytes(size)
    assert [client.submit(abs, -number).result(WAIT_S) for number in range(30)] == list(range(30))
    client.submit(flood).result(WAIT_S)
    client.options(output="log").submit(echo, 1).result(WAIT_S)
    for failing in (
        client.submit(int, "x"),
        client.submit(os._exit, 3),
        client.options(timeout=0.3).submit(time.sleep, WAIT_S),
    ):
        assert failing.exception(WAIT_S)
    model = client.options(name="model", restarts=1).actor(Model)
    assert model.die().exception(WAIT_S)
    cluster.kill("router")
    cluster.start("router")
    model.predict().result(WAIT_S)
    assert client.actor(Model, fails=True).predict().exception(WAIT_S)
    cluster.kill("n1.w1")
    with cluster.connect() as other:
        assert other.submit(echo, 1).result(WAIT_S) == 1


@pytest.mark.medium
@linux_only("files in memory")
def test_no_loop_uses_the_disk_except_for_the_listed_reasons(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    notes = tmp_path / "disk-uses"
    monkeypatch.setenv("ZCLUSTER_TEST_DISK_USES", str(notes))
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[1] / "disk_watch"), prepend=os.pathsep)
    settings = {"stream_segment_bytes": 16 << 10, "worker_memory_bytes": 1 << 30, "archive": str(tmp_path / "archive")}
    cluster = zcluster.LocalCluster(3, 1, election_timeout_ms=STEADY_MS, **settings)
    with cluster, cluster.connect() as client:
        use_store(cluster, client, tmp_path)
        use_tasks(cluster, client)
    uses = [json.loads(line) for line in notes.read_text().splitlines()]
    assert {"Writer.pump", "Runners._connect_zygote"} <= {name for *_, stack in uses for name in stack}, "it sees them"
    found = {f"{what} {path}: {' > '.join(stack)}" for what, path, stack in uses if ALLOWED.keys().isdisjoint(stack)}
    assert not found, "\n".join(sorted(found))
