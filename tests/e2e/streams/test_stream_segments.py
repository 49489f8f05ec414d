"""Stream segments on real processes: kills at any step, damaged files, a full disk, a wiped node, backup and recovery.

`tests/crash/test_stream_segments.py` and `tests/unit/node/test_files.py` have the variants, on simulated nodes.
"""

from __future__ import annotations

import random
import subprocess
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

import zcluster
from tests.depth import PACE_S, SEED, deep
from tests.e2e.cli.commands import COMMAND, z, z_json
from tests.e2e.dying import Dying
from tests.e2e.judging import both_engines, state
from tests.e2e.node_programs import FAULTY
from tests.memory import peak_bytes
from tests.polling import until
from zcluster.admin.cluster import Cluster
from zcluster.metrics.collect import collect
from zcluster.system import control

pytestmark = both_engines

SMALL = {"stream_segment_bytes": 16 << 10, "checkpoint_bytes": 64 << 10}
LONG_S = 120
MIB = 1 << 20


class Feed:
    """The only writer of a stream. Each batch is appended in one transaction with a key that counts the records."""

    def __init__(self, client: zcluster.Client, record_bytes: int = 4096) -> None:
        self.client = client
        self.stream = client.stream("feed")
        self.first = self.end = 0
        self._filler = random.Random(SEED).randbytes(record_bytes - 8)

    def value_at(self, offset: int) -> bytes:
        return offset.to_bytes(8, "little") + self._filler

    def append(self, batches: int = 1, batch_size: int = 4) -> None:
        for _ in range(batches):
            step = self.client.kv.transaction()
            values = [self.value_at(self.end + number) for number in range(batch_size)]
            self.stream.append_all(values, expect=self.end, transaction=step)
            step.increment("records", batch_size)
            assert step.commit(timeout=LONG_S)
            self.end += batch_size

    def trim(self, before: int) -> None:
        self.first = self.stream.trim(before, timeout=LONG_S)

    def check(self, client: zcluster.Client | None = None) -> int:
        """Assert that the records have their values and offsets, and fit the key. Return the stream's end."""
        client, offset = client or self.client, self.first
        for record in client.stream("feed").read(timeout=LONG_S):
            assert (record.offset, record.value) == (offset, self.value_at(offset))
            offset += 1
        assert offset == int(client.kv.get("records", timeout=LONG_S))
        return offset

    @contextmanager
    def appending(self) -> Iterator[None]:
        stop = threading.Event()

        def append_until_stopped() -> None:
            while not stop.wait(PACE_S):
                self.append()

        with ThreadPoolExecutor(1) as pool:
            writer = pool.submit(append_until_stopped)
            try:
                yield
            finally:
                stop.set()
                writer.result()


def segments(cluster: Cluster, node: str) -> list[Path]:
    """Return the files of a node, oldest first."""
    paths = (cluster.directory / "data" / node / "files").glob("*.dat")
    return sorted(paths, key=lambda path: int(path.name.split("-")[2]))


def wait_same_files(cluster: Cluster, count: int) -> None:
    until(lambda: all(len(segments(cluster, node)) == count for node in cluster.nodes), LONG_S)


def follower_of(cluster: Cluster) -> str:
    leader = cluster.wait_leader(LONG_S).name
    return next(name for name in cluster.nodes if name != leader)


def flip(path: Path, offset: int) -> None:
    content = bytearray(path.read_bytes())
    content[offset] ^= 1
    path.write_bytes(content)


@pytest.mark.deep(keep=["raft"])
def test_nodes_killed_while_sealing_trimming_or_fetching_lose_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    dying, draw = Dying(tmp_path / "dying", monkeypatch), random.Random(SEED)

    def die_during(work: Callable[[], object], nodes: list[str], steps: int) -> None:
        step = draw.randint(1, steps)
        for node in nodes:
            dying.order(node, step)
        until(lambda: work() or not any((dying.place / node).exists() for node in nodes), LONG_S)

    with zcluster.LocalCluster(nodes=3, workers=0, **SMALL) as cluster, cluster.connect() as client:
        feed, nodes = Feed(client), list(cluster.nodes)
        for _ in range(deep(1)):
            die_during(feed.append, nodes, 15)
            feed.append(20)
            cluster.wait_healthy(LONG_S)
            feed.trim(feed.end - 8)
            die_during(lambda: feed.append() or feed.trim(feed.end - 8), nodes, 25)
            cluster.wait_healthy(LONG_S)

            lagging = follower_of(cluster)
            cluster.kill(lagging)
            reached = state(cluster, cluster.wait_leader(LONG_S).name)["last_index"]
            feed.append(24, batch_size=64)  # more log than is kept for a follower
            cluster.checkpoint(LONG_S)
            assert state(cluster, cluster.wait_leader(LONG_S).name)["first_index"] > reached + 1
            stored = set(segments(cluster, lagging))
            cluster.start(lagging)
            until(lambda node=lagging, stored=stored: set(segments(cluster, node)) - stored, LONG_S)
            cluster.kill("all")
            cluster.start()

            assert feed.check() == feed.end
            wait_same_files(cluster, 2 + 24)
            verdict = cluster.verify(LONG_S)
            assert verdict["equal"] and verdict["intact"]
        assert "file_damaged" not in {event["event"] for event in cluster.events()}


@pytest.mark.deep(keep=["paxos"])
def test_damaged_files_are_repaired_and_a_full_disk_deletes_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(control, "COMMANDS", {**control.DEFAULT_COMMANDS, "replica": (FAULTY,)})
    with zcluster.LocalCluster(nodes=3, workers=0, **SMALL) as cluster, cluster.connect() as client:
        feed, place = Feed(client), ("-c", str(cluster.directory))
        feed.append(8)
        wait_same_files(cluster, 8)
        cluster.checkpoint(LONG_S)
        leader, follower = cluster.wait_leader().name, follower_of(cluster)
        intact = [path.read_bytes() for path in segments(cluster, leader)]
        flip(segments(cluster, leader)[1], 5000)
        segments(cluster, leader)[2].unlink()
        assert feed.check() == feed.end

        flip(segments(cluster, follower)[4], -1)
        cluster.stop(follower)
        assert z_json(*place, "inspect", follower)["files"]["damaged"] == 1
        flip(segments(cluster, follower)[5], 0)
        cluster.start(follower)
        cluster.wait_healthy(LONG_S)
        assert z_json(*place, "verify", "-t", f"{LONG_S}s")["intact"]
        for node in cluster.nodes:
            assert [path.read_bytes() for path in segments(cluster, node)] == intact

        markers = [cluster.directory / "run" / f"{node}.enospc" for node in cluster.nodes]
        with feed.appending():
            for marker in markers:
                marker.write_text("100")
            until(lambda: any("No space left on device" in str(row) for row in cluster.status()["nodes"]), LONG_S)
            for marker in markers:
                marker.unlink()
        cluster.wait_healthy(LONG_S)
        assert feed.check() == feed.end

        for node in cluster.nodes:
            flip(segments(cluster, node)[0], 0)
        with pytest.raises(zcluster.StorageError, match="no other node has an intact copy"):
            feed.check()
        assert segments(cluster, leader)[0].name in z(*place, "verify", code=8).stdout


@pytest.mark.parametrize("stored_mib", [12, 2048])
@pytest.mark.deep(keep=["12-paxos"])
def test_wiped_node_catches_up_under_load_and_a_backup_is_restored(stored_mib: int, tmp_path: Path) -> None:
    settings = {"stream_segment_bytes": MIB, "checkpoint_bytes": MIB} if stored_mib < 100 else {}
    backup = tmp_path / "feed.zb"
    with zcluster.LocalCluster(nodes=3, workers=0, **settings) as cluster, cluster.connect() as client:
        feed = Feed(client, 64 << 10)
        feed.append(stored_mib, batch_size=16)
        wiped = follower_of(cluster)
        with feed.appending():
            cluster.stop(wiped)
            cluster.wipe(wiped, timeout=5 * LONG_S)
            cluster.start(wiped)
            until(lambda: state(cluster, wiped)["replica_id"] in state(cluster, wiped).get("voters", ()), 5 * LONG_S)
        acknowledged = feed.end
        cluster.transfer(wiped, LONG_S)
        assert feed.check() == acknowledged
        with feed.appending():
            cluster.backup(backup, timeout=LONG_S)
        assert all(peak_bytes(cluster.nodes[node].pid) < 150_000_000 for node in cluster.nodes)
    with zcluster.LocalCluster(nodes=1, workers=0, restore=backup) as copy, copy.connect() as client:
        assert acknowledged <= feed.check(client) <= feed.end
    backup.unlink()


@pytest.mark.deep(keep=["raft"])
def test_streams_pass_through_a_pipe_and_a_forced_recovery(tmp_path: Path) -> None:
    with zcluster.LocalCluster(nodes=1, workers=0, **SMALL) as cluster, cluster.connect() as client:
        feed = Feed(client)
        feed.append(10)
        with subprocess.Popen([*COMMAND, "-c", cluster.directory, "backup", "-"], stdout=subprocess.PIPE) as backup:
            z("restore", "-", "-w", "0", stdin=backup.stdout)
    try:
        with zcluster.connect() as feed.client:
            feed.stream = feed.client.stream("feed")
            feed.append(2)
        z("kill", "all")
        z("down")
        lost = segments(Cluster(tmp_path / "home" / "default"), "n1")[0]
        flip(lost, 0)
        assert z_json("recover", "--force-new", "n1", "--yes")["lost_files"] == [lost.name]
        with zcluster.connect() as feed.client:
            with pytest.raises(zcluster.StorageError, match="trimming stream 'feed' before offset 4"):
                feed.check()
            samples = collect(Cluster(tmp_path / "home" / "default"))
            assert [sample.value for sample in samples if sample.metric == "zcluster_stream_segments_lost"] == [1]
            assert "LOST: " in z("status", code=4).stdout
            feed.first = feed.client.stream("feed").trim(4)
            z("wait")
            assert feed.check() == feed.end
    finally:
        z("down", "--all", "--purge")
