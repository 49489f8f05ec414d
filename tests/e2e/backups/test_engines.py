"""A cluster changes its consensus engine through a backup. One engine never opens the other's data."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

import zcluster
from zcluster.admin import lifecycle
from zcluster.admin.restoring import recover, restore

OTHER = {"raft": "paxos", "paxos": "raft"}


@pytest.mark.parametrize(("engine", "nodes", "then"), [("raft", 3, 5), ("paxos", 5, 3)])
@pytest.mark.deep(keep=["paxos-5-3"])
@pytest.mark.medium(guide="operations.md")
def test_a_backup_is_restored_into_the_other_engine(tmp_path: Path, engine: str, nodes: int, then: int) -> None:
    """The order of the keys' revisions goes on; so does the service, whoever is killed."""
    file, data = tmp_path / "b", tmp_path / "data"
    quorum = {"accept_quorum": 4} if engine == "paxos" else {}
    with zcluster.LocalCluster(nodes=nodes, workers=0, engine=engine, **quorum) as cluster, cluster.connect() as client:
        for number in range(50):
            revision = client.kv.put(f"k{number:02d}", b"v%d" % number)
        manifest = cluster.backup(file)
    assert (manifest["engine"], manifest["keys"]) == (engine, 50)
    other = OTHER[engine]
    with zcluster.LocalCluster(nodes=then, workers=0, engine=other, restore=file, data_dir=data) as cluster:
        status = cluster.status()
        assert (status["engine"], len(status["nodes"]), status["accept_quorum"]) == (other, then, 0)
        with cluster.connect() as client:
            assert client.kv.list("k") == {f"k{n:02d}": b"v%d" % n for n in range(50)}
            restored_at = client.kv.revision()
            assert restored_at > revision
            assert client.kv.put("more", b"x") == restored_at + 1
            cluster.wait_leader().kill()
            assert client.kv.put("more", b"y") == restored_at + 2
            cluster.start()
            cluster.scale(then + 1)
            cluster.scale(then)
            assert client.kv.get("more") == b"y"
        again = cluster.backup(tmp_path / "again")
        assert (again["engine"], again["keys"], again["revision"]) == (other, 51, restored_at + 2)
    with pytest.raises(zcluster.Conflict, match=f"engine is '{other}', not '{engine}'"):
        zcluster.LocalCluster(nodes=then, workers=0, engine=engine, data_dir=data)


def test_a_backup_is_restored_with_an_accept_quorum_of_its_own(tmp_path: Path) -> None:
    cluster, _ = lifecycle.up("old", {"nodes": 3, "workers": 0, "engine": "paxos", "accept_quorum": 3})
    with cluster.connect() as client:
        client.kv.put("k", b"v")
    cluster.backup(tmp_path / "b")
    for name, given, expected in (
        ("same", {}, 3),
        ("other", {"accept_quorum": 1}, 1),
        ("majorities", {"accept_quorum": 0}, 0),
        ("smaller", {"nodes": 2}, 0),  # three cannot accept where there are two
        ("raft", {"engine": "raft"}, 0),
    ):
        restored, report, _ = restore.restore(tmp_path / "b", name, given)
        assert report["accept_quorum"] == expected, name
        with restored.connect() as client:
            assert client.kv.get("k") == b"v"
        restored.down(purge=True)
    for given, said in (
        ({"nodes": 3, "accept_quorum": 4}, "needs at least 4 nodes"),
        ({"engine": "raft", "accept_quorum": 3}, "requires the engine paxos"),
    ):
        with pytest.raises(zcluster.InvalidInput, match=said):
            restore.restore(tmp_path / "b", "never", given)
    assert [found["cluster"] for found in lifecycle.clusters()] == ["old"]
    cluster.down(purge=True)


@pytest.mark.parametrize("engine", ["raft", "paxos"])
@pytest.mark.deep(keep=["raft"])
def test_data_of_one_engine_are_refused_by_the_other(engine: str) -> None:
    """Asked for by `up`, or put under another cluster by hand: in both cases it is said what to do."""
    other = OTHER[engine]
    cluster, _ = lifecycle.up("one", {"nodes": 1, "workers": 0, "engine": engine})
    with pytest.raises(
        zcluster.Conflict, match=f"is running with different settings: engine is '{engine}', not '{other}'"
    ):
        lifecycle.up("one", {"engine": other})
    cluster.down()
    with pytest.raises(zcluster.Conflict, match=f"exists with different settings: .*restore FILE --engine {other}"):
        lifecycle.up("one", {"engine": other})
    second, _ = lifecycle.up("two", {"nodes": 1, "workers": 0, "engine": other})
    second.down()
    shutil.rmtree(second.spec.data_directory("n1"))
    shutil.copytree(cluster.spec.data_directory("n1"), second.spec.data_directory("n1"))
    with pytest.raises(zcluster.Degraded, match=f"written by the engine {engine}, whose data"):
        lifecycle.up("two", {}, 60)
    second.down(purge=True)
    assert lifecycle.up("one", {}, 30)[1]["engine"] == engine, "and nothing was done to them"
    cluster.down(purge=True)


def test_a_cluster_of_paxos_begins_anew_from_one_node() -> None:
    """Two of five write, so three lost nodes may have had what two did not need to tell them."""
    cluster, _ = lifecycle.up("default", {"nodes": 5, "workers": 0, "engine": "paxos", "accept_quorum": 2})
    with cluster.connect() as client:
        cluster.transfer("n2")
        for number in range(30):
            client.kv.put(f"k{number}", b"v%d" % number)
        cluster.kill("n3,n4,n5")
        for number in range(30, 50):
            client.kv.put(f"k{number}", b"v%d" % number)
    cluster.down()
    for name in ("n3", "n4", "n5"):
        shutil.rmtree(cluster.spec.data_directory(name))
    found = recover.survey(cluster)
    assert {name: finding.state for name, finding in found.items()} == {
        "n1": "sound",
        "n2": "sound",
        "n3": "missing",
        "n4": "missing",
        "n5": "missing",
    }
    text = " ".join(recover.explain(found, "n2", cluster.spec.settings))
    assert "are enough" not in text, "four of five would be"
    assert "uses majority quorums" in text
    recovered, report, kept = recover.force_new(cluster, "n2")
    try:
        assert (report["engine"], report["accept_quorum"], len(report["nodes"])) == ("paxos", 0, 1)
        with recovered.connect() as client:
            assert len(client.kv.list("k")) == 50
            recovered.scale(3)
            client.kv.put("more", b"x")
            recovered.kill("leader")
            assert client.kv.get("more") == b"x"
    finally:
        recovered.down(purge=True)
        lifecycle.down(kept.name, purge=True)
