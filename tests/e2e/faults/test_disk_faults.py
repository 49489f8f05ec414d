"""Disks that stall, fail to sync or fill up, under a real cluster."""

from __future__ import annotations

import fcntl
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

import zcluster
from tests.depth import PACE_S
from tests.e2e.judging import both_engines, election_number, state, wait_applied, wait_for, wait_hand_over
from tests.e2e.node_programs import FAULTY
from tests.polling import Polling, eventually, until
from zcluster.storage.checkpoint import list_checkpoints
from zcluster.storage.disk import PosixDisk
from zcluster.system import control

pytestmark = both_engines

TIMEOUT_S = 3.0
"""The election timeout. A leader hands over if its disk stalls for half of it; a busy machine's stalls are shorter."""


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Iterator[zcluster.LocalCluster]:
    monkeypatch.setattr(control, "COMMANDS", {**control.DEFAULT_COMMANDS, "replica": (FAULTY,)})
    with zcluster.LocalCluster(nodes=3, workers=0, election_timeout_ms=int(TIMEOUT_S * 1000)) as cluster:
        yield cluster


@contextmanager
def stalled(cluster: zcluster.LocalCluster, node: str) -> Iterator[None]:
    """Syncs of `node` take until the end of the block."""
    path = cluster.directory / "run" / f"{node}.stall"
    hidden = path.with_suffix(".stall-")
    with open(hidden, "wb") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        hidden.rename(path)
        try:
            yield
        finally:
            path.unlink()


@pytest.mark.deep(keep=["raft"])
def test_a_stalled_disk_of_a_follower_stops_neither_heartbeats_nor_the_cluster(cluster: zcluster.LocalCluster) -> None:
    with cluster.connect() as client:
        client.kv.put("k", b"0")
        leader = cluster.wait_leader().name
        name = next(n for n in cluster.nodes if n != leader)
        term = state(cluster, leader)["term"]
        with stalled(cluster, name):
            end = time.monotonic() + 2 * TIMEOUT_S
            number = 0
            while time.monotonic() < end:  # the two other disks are a majority
                number += 1
                client.kv.put("k", b"%d" % number)
                time.sleep(PACE_S)
            assert state(cluster, name)["responsive"]
        assert client.kv.get("k") == b"%d" % number
        assert cluster.wait_leader().name == leader
        assert state(cluster, leader)["term"] == term


@pytest.mark.deep(keep=["paxos"])
def test_status_names_a_follower_whose_disk_stays_stalled(cluster: zcluster.LocalCluster) -> None:
    name = next(n for n in cluster.nodes if n != cluster.wait_leader().name)
    with cluster.connect() as client, stalled(cluster, name):
        client.kv.put("k", b"0")
        until(lambda: any(f"{name} cannot catch up" in problem for problem in cluster.status()["open_problems"]))
    until(lambda: not cluster.status()["open_problems"])


@pytest.mark.deep(keep=["paxos"])
def test_a_leader_whose_disk_is_stuck_hands_over_and_writes_go_on(cluster: zcluster.LocalCluster) -> None:
    """Within a bounded time, without an election timeout, and with nothing lost; it follows while it is stuck."""
    with cluster.connect() as client:
        client.kv.put("k", b"0")
        leader = cluster.wait_leader().name
        term = state(cluster, leader)["term"]
        number, longest, moved_after = 0, 0.0, None
        with stalled(cluster, leader):
            began = last = time.monotonic()
            polling = Polling()
            while moved_after is None or time.monotonic() - began < moved_after + 1:
                number += 1
                client.kv.put("k", b"%d" % number)
                longest, last = max(longest, time.monotonic() - last), time.monotonic()
                if moved_after is None and (found := cluster.leader) is not None and found.name != leader:
                    moved_after = time.monotonic() - began
                polling.pause("it keeps its leadership although its disk is stuck")
            assert state(cluster, leader)["responsive"]
            for attempt in eventually():
                with attempt:
                    assert state(cluster, leader)["role"] == "follower"
        assert moved_after < 5 * TIMEOUT_S
        assert longest < 2 * TIMEOUT_S
        assert client.kv.get("k") == b"%d" % number
        log = (cluster.directory / "logs" / f"{leader}.log").read_text()
        assert "handing leadership over: the disk has not answered" in log
        wait_hand_over(cluster, "the disk has not answered")
        after = state(cluster, cluster.wait_leader().name)["term"]
        assert election_number(cluster, after) == election_number(cluster, term) + 1


@pytest.mark.shows(mistake="a failed sync is tried again")
@pytest.mark.deep(keep=["raft"])
def test_a_failed_sync_stops_the_node_which_says_so_and_nothing_is_lost(cluster: zcluster.LocalCluster) -> None:
    with cluster.connect() as client:
        client.kv.put("before", b"x")
        leader = cluster.wait_leader()
        fault = cluster.directory / "run" / f"{leader.name}.eio"
        fault.touch()
        client.kv.put("after", b"y")
        wait_for(cluster, leader.name, "failed")
        assert "Input/output error" in str(state(cluster, leader.name)["failure"])
        assert not fault.exists()  # one sync failed, and none was tried again
        leader.start()
        cluster.wait("healthy", timeout=30)
        assert (client.kv.get("before"), client.kv.get("after")) == (b"x", b"y")


@pytest.mark.parametrize("full", [1, 3])
@pytest.mark.deep(keep=["3-raft"])
def test_nodes_on_a_full_disk_serve_again_by_themselves_when_there_is_room(
    cluster: zcluster.LocalCluster, full: int
) -> None:
    """Mostly all nodes share one disk."""
    with cluster.connect() as client:
        client.kv.put("before", b"v")
        leader = cluster.wait_leader().name
        names = sorted(cluster.nodes, key=lambda name: name == leader)[:full]
        faults = [cluster.directory / "run" / f"{name}.enospc" for name in names]
        for fault in faults:
            fault.touch()
        with suppress(zcluster.Error):  # with one node it is acknowledged, with all of them it cannot be
            client.kv.put("k", b"v", timeout=5)
        found = wait_disk_full(cluster, 2 if full == 3 else 1)  # the last one without a quorum has nothing to write
        assert found["state"] == ("degraded" if full == 1 else "no_quorum")
        assert "make_room" in [fix["first"] for fix in found["fix_details"]]
        for fault in faults:
            fault.unlink()
        assert client.kv.get("before", timeout=30) == b"v"
        wait_healthy_again(cluster)
        assert full == 3 or client.kv.get("k") == b"v"


@pytest.mark.shows(mistake="damage is taken for a torn tail")
@pytest.mark.parametrize("fault", ["flipped", "shortened", "missing"])
@pytest.mark.deep(keep=["flipped-raft", "missing-paxos"])
def test_a_damaged_log_is_repaired_from_the_peers(cluster: zcluster.LocalCluster, fault: str) -> None:
    """A bit in the middle, the end of the newest segment, all of it: no vote is lost, the peers have the entries."""
    with cluster.connect() as client:
        for number in range(200):
            client.kv.put(f"k{number}", b"v" * 500)
        leader = cluster.wait_leader().name
        name = next(n for n in cluster.nodes if n != leader)
        wait_applied(cluster, name)  # there is a log to damage
        cluster.nodes[name].kill()
        wal = cluster.spec.data_directory(name) / "wal"
        newest = max(wal.glob("*.wal"))
        if fault == "flipped":
            flip_bits(wal, 20_000)
        elif fault == "shortened":
            os.truncate(newest, 20_000)
        else:
            newest.unlink()
        cluster.nodes[name].start()
        cluster.wait("healthy", timeout=30)
        client.kv.put("later", b"w")
        for attempt in eventually(30):
            with attempt:
                found = state(cluster, name)
                assert not found["repair"]
                assert found["last_applied"] == state(cluster, leader)["last_applied"]
        assert found["damage"]
        for other in cluster.nodes:
            if other not in (name, leader):
                cluster.nodes[other].kill()  # the repaired one now counts
        assert len(client.kv.list("k")) == 200


@pytest.mark.deep(keep=["paxos"])
def test_a_damaged_log_of_a_lone_node_is_refused_not_truncated(monkeypatch: pytest.MonkeyPatch) -> None:
    with zcluster.LocalCluster(nodes=1, workers=0) as cluster:
        with cluster.connect() as client:
            for number in range(200):
                client.kv.put(f"k{number}", b"v" * 500)
        cluster.nodes["n1"].kill()
        flip_bits(cluster.spec.data_directory("n1") / "wal", 20_000)
        cluster.nodes["n1"].start()
        wait_for(cluster, "n1", "failed")
        assert "no peer to repair it from" in str(state(cluster, "n1")["failure"])
        assert [fix["verb"] for fix in cluster.status()["fix_details"]] == ["start", "recover"]
        with pytest.raises(zcluster.Degraded, match="recover") as refused:
            cluster.wait_healthy()
        assert "recover" in str(refused.value).partition("--purge")[0]
        with pytest.raises(zcluster.NotRunning, match="n1 cannot start"):
            zcluster.connect(cluster.directory)


@pytest.mark.shows(mistake="the log was trimmed up to a checkpoint that is damaged")
@pytest.mark.deep(keep=["raft"])
def test_a_damaged_checkpoint_falls_back_to_the_older_one_and_the_log(cluster: zcluster.LocalCluster) -> None:
    with cluster.connect() as client:
        for generation in range(3):
            for number in range(20):
                client.kv.put(f"k{generation}-{number}", b"v")
            polling = Polling(30)
            while len(written := cluster.checkpoint()) < 3 or len(set(written.values())) > 1:
                polling.pause(f"a node does not catch up: {written}")
        leader = cluster.wait_leader().name
        name = next(n for n in cluster.nodes if n != leader)
        cluster.nodes[name].kill()
        newest = list_checkpoints(PosixDisk(), cluster.spec.data_directory(name) / "checkpoints")[0].path
        content = bytearray(newest.read_bytes())
        content[len(content) // 2] ^= 1
        newest.write_bytes(content)
        cluster.nodes[name].start()
        cluster.wait("healthy", timeout=30)
        assert len(client.kv.list("k", consistency="linearizable")) == 60


@pytest.mark.shows(mistake="a replica with amnesia votes")
@pytest.mark.deep(keep=["raft"])
def test_missing_data_of_a_known_node_are_refused(cluster: zcluster.LocalCluster) -> None:
    import shutil

    with cluster.connect() as client:
        client.kv.put("k", b"v")
        name = next(n for n in cluster.nodes if n != cluster.wait_leader().name)
        until(lambda: cluster.spec.created)  # from then on a missing store is one that was lost
        cluster.nodes[name].kill()
        shutil.rmtree(cluster.spec.data_directory(name))
        cluster.nodes[name].start()
        wait_for(cluster, name, "failed")
        assert "must not" in str(state(cluster, name)["failure"])
        assert client.kv.get("k") == b"v"


def wait_disk_full(cluster: zcluster.LocalCluster, count: int) -> dict[str, Any]:
    """A status with one that says so, once so many have. Each is tried again now and then: the real disk has room."""
    polling = Polling()
    seen: set[str] = set()
    while True:
        found = cluster.status()
        full = {node["name"] for node in found["nodes"] if node["disk_full"]}
        seen |= full
        if full and len(seen) >= count:
            return found
        polling.pause(found)


def wait_healthy_again(cluster: zcluster.LocalCluster) -> None:
    """`wait` gives up on a node that has failed, and it may not have been tried yet."""
    polling = Polling()
    while (found := cluster.status())["state"] != "healthy":
        polling.pause(found)


def flip_bits(directory: Path, offset: int) -> None:
    """Damage the first segment in the middle."""
    segment = sorted(path for path in directory.iterdir() if path.is_file())[0]
    with open(segment, "r+b") as file:
        file.seek(offset)
        old = file.read(8)
        file.seek(offset)
        file.write(bytes(255 - byte for byte in old))
