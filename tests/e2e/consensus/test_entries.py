"""`entries` shows a node's log, whatever state the node is in."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import pytest

import zcluster
from tests.e2e.judging import STEADY_MS, both_engines, wait_synced
from tests.polling import until
from zcluster.chaos.traffic import Traffic


def keys(entries: list[dict[str, Any]]) -> list[str]:
    return [key for entry in entries for key in entry["keys"]]


def stored(entries: list[dict[str, Any]]) -> list[dict[str, Any]]:
    return [entry | {"committed": None} for entry in entries]


@both_engines
@pytest.mark.medium
def test_a_log_is_the_same_while_its_node_runs_is_paused_or_is_down(tmp_path: Path) -> None:
    with zcluster.LocalCluster(workers=0, heartbeat_ms=20, data_dir=tmp_path / "kept") as cluster:
        cluster.hold_elections()
        cluster.transfer("n1")
        cluster.propose("n1", "shared", b"1")
        cluster.drop("n1", "all")
        index = cluster.propose("n1", "alone", b"2")
        logs = {node: cluster.entries(node) for node in cluster.nodes}
        assert [entry["index"] for entry in logs["n1"]] == list(range(1, index + 1))
        assert [entry["committed"] for entry in logs["n1"]] == [True] * (index - 1) + [False]
        assert keys(logs["n1"]) == ["shared", "alone"]
        assert logs["n2"] == logs["n3"] == logs["n1"][:-1]

        cluster.kill("n1")
        cluster.pause("n2")
        for node in ("n1", "n2"):
            assert stored(cluster.entries(node)) == stored(logs[node])
        assert not cluster.entries("n1")[-1]["committed"]
        cluster.resume("n2")
        cluster.stop("n3")
        assert stored(cluster.entries("n3")) == stored(logs["n3"])
        cluster.down()
        assert stored(cluster.entries("n2")) == stored(logs["n2"])
        assert cluster.entries("n2")[-1]["committed"]  # a clean stop writes a checkpoint


@both_engines
@pytest.mark.medium(only=["paxos"])
def test_a_log_begins_after_a_trim_or_a_received_checkpoint() -> None:
    with zcluster.LocalCluster(workers=0, heartbeat_ms=20) as cluster:
        cluster.hold_elections()
        cluster.transfer("n1")
        cluster.drop("n1", "n3")
        cluster.propose("n1", "old", b"1")
        cluster.checkpoint(trim=True)
        assert cluster.entries("n1") == []
        cluster.allow("n1", "n3")
        index = cluster.propose("n1", "new", b"2")
        for node in cluster.nodes:
            found = [(entry["index"], entry["keys"], entry["committed"]) for entry in cluster.entries(node)]
            assert found == [(index, ["new"], True)]
        for node in ("n2", "n3"):
            cluster.kill(node)
            assert [entry["index"] for entry in cluster.entries(node)] == [index]
            cluster.start(node)
            assert [entry["index"] for entry in cluster.entries(node)] == [index]


@both_engines
@pytest.mark.parametrize("durability", ["fsync", "buffered"])
def test_an_answered_write_is_in_the_last_thousand_entries(durability: str) -> None:
    settings = {"durability": durability, "segment_bytes": 64 << 10, "election_timeout_ms": STEADY_MS}
    with zcluster.LocalCluster(workers=0, **settings) as cluster, cluster.connect() as client:
        leader = cluster.wait_leader().name
        for number in range(1500):
            client.kv.put(f"k{number}", bytes(100))
            if number % 100 == 0:
                assert f"k{number}" in keys([entry for entry in cluster.entries(leader) if entry["committed"]])
        wait_synced(cluster)
        cluster.power_cut()
        for node in cluster.nodes:
            entries = cluster.entries(node)
            assert len(entries) == 1000
            assert keys(entries) == [f"k{number}" for number in range(1500)][-len(keys(entries)) :]


@both_engines
@pytest.mark.parametrize("durability", ["fsync", "buffered"])
@pytest.mark.deep(keep=["fsync-raft", "buffered-paxos"])
def test_files_that_change_meanwhile_give_no_error_and_no_wrong_entry(durability: str) -> None:
    settings = {"durability": durability, "segment_bytes": 64 << 10, "checkpoint_bytes": 4096}
    committed: dict[int, list[str]] = {}
    with zcluster.LocalCluster(workers=0, **settings) as cluster, Traffic([cluster.connect] * 4):

        def has_seen_many() -> bool:
            for node in cluster.nodes:
                entries = cluster.entries(node)
                indexes = [entry["index"] for entry in entries if entry["committed"]]
                assert not indexes or indexes == list(range(indexes[0], indexes[-1] + 1))
                for entry in entries[: len(indexes)]:
                    assert committed.setdefault(entry["index"], entry["keys"]) == entry["keys"]
            return len(committed) > 500

        until(has_seen_many)


def test_damaged_or_missing_files_are_an_error() -> None:
    with zcluster.LocalCluster(nodes=1, workers=0) as cluster:
        cluster.kill("n1")
        wal = cluster.spec.data_directory("n1") / "wal"
        (segment,) = wal.glob("*.wal")
        segment.write_bytes(segment.read_bytes()[:100])
        with pytest.raises(zcluster.StorageError, match=r"cannot read the log of n1: .*not readable"):
            cluster.entries("n1")
        shutil.rmtree(wal)
        with pytest.raises(zcluster.StorageError, match="cannot read the log of n1"):
            cluster.entries("n1")
