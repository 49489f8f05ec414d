"""Leadership moves to another node on request, and to the preferred leader automatically."""

from __future__ import annotations

import threading
import time
from typing import Any

import pytest

import zcluster
from tests.e2e.judging import STEADY_MS, both_engines, wait_hand_over
from tests.e2e.node_programs import FAULTY
from tests.polling import Polling
from zcluster.system import control


@both_engines
@pytest.mark.deep(keep=["paxos"])
def test_transfer_moves_leadership_without_losing_or_repeating_a_write() -> None:
    counts = [0, 0]
    stop = threading.Event()
    with zcluster.LocalCluster(nodes=3, workers=0, election_timeout_ms=STEADY_MS) as cluster:

        def write(number: int) -> None:
            with cluster.connect() as client:
                while not stop.is_set():
                    client.kv.append(f"c{number}", b".")
                    counts[number] += 1

        threads = [threading.Thread(target=write, args=(number,)) for number in range(2)]
        for thread in threads:
            thread.start()
        try:
            for name in ("n2", "n3", "n1", "n1", "n2"):
                assert cluster.transfer(name, timeout=30).name == name
                leader = cluster.leader
                assert leader is not None
                assert leader.name == name
        finally:
            stop.set()
            for thread in threads:
                thread.join()
        with cluster.connect() as client:
            assert [len(client.kv.get(f"c{number}") or b"") for number in range(2)] == counts
        assert "handing leadership over" not in (cluster.directory / "logs" / "n1.log").read_text()


def test_an_ineligible_leader_is_refused_with_the_reason() -> None:
    with zcluster.LocalCluster(nodes=3, workers=0) as cluster:
        with pytest.raises(zcluster.InvalidInput, match="no node 'n9'"):
            cluster.transfer("n9")
        with pytest.raises(zcluster.InvalidInput, match="has no node 'router'"):
            cluster.transfer("router")
        name = next(n for n in cluster.nodes if n != cluster.wait_leader().name)
        cluster.nodes[name].pause()
        with pytest.raises(zcluster.Conflict):
            cluster.transfer(name)
        cluster.nodes[name].kill()
        with pytest.raises(zcluster.Conflict):
            cluster.transfer(name)


def test_the_preferred_leader_gets_leadership_back_when_it_is_up_to_date() -> None:
    steady: dict[str, Any] = {"preferred_leader": "n2", "election_timeout_ms": STEADY_MS}
    with zcluster.LocalCluster(nodes=3, workers=0, **steady) as cluster, cluster.connect() as client:
        wait_for_leader(cluster, "n2")
        cluster.nodes["n2"].kill()
        assert cluster.wait_leader().name != "n2"
        for number in range(100):
            client.kv.put(f"k{number}", b"v" * 1000)
        cluster.nodes["n2"].start()
        wait_for_leader(cluster, "n2")
        assert len(client.kv.list("k")) == 100
        wait_hand_over(cluster, "the preferred leader has caught up")


def test_a_preferred_leader_that_is_no_node_is_refused() -> None:
    with pytest.raises(zcluster.InvalidInput, match="preferred_leader is n4"):
        zcluster.LocalCluster(nodes=3, workers=0, preferred_leader="n4")
    with pytest.raises(zcluster.InvalidInput, match="name of a node"):
        zcluster.LocalCluster(nodes=3, workers=0, preferred_leader="leader")


def test_a_leader_whose_event_loop_hangs_again_and_again_hands_over(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each time for less than an election timeout: its followers have no reason to replace it."""
    monkeypatch.setattr(control, "COMMANDS", {**control.DEFAULT_COMMANDS, "replica": (FAULTY,)})
    hangs_s = 1.6  # more than half of an election timeout
    with (
        zcluster.LocalCluster(nodes=3, workers=0, election_timeout_ms=3000) as cluster,
        cluster.connect() as client,
    ):
        client.kv.put("k", b"v")
        leader = cluster.wait_leader().name
        lag = cluster.directory / "run" / f"{leader}.lag"
        polling = Polling()
        while (found := cluster.leader) is None or found.name == leader:
            lag.write_text(f"{hangs_s}")
            client.kv.put("k", b"v")
            client.kv.put("k", b"v")  # a follower hears the leader between two hangs, which together would be too long
            polling.pause("it keeps its leadership although it hangs")
        assert "the event loop hangs again and again" in (cluster.directory / "logs" / f"{leader}.log").read_text()
        assert wait_hand_over(cluster, "the event loop hangs again and again")["node"] == leader
        took = []
        for _ in range(5):
            lag.write_text(f"{hangs_s}")
            began = time.monotonic()
            client.kv.put("k", b"w")
            took.append(time.monotonic() - began)
        assert min(took) < hangs_s, "somebody waits for the one that hangs"


def wait_for_leader(cluster: zcluster.LocalCluster, name: str) -> None:
    polling = Polling()
    while (leader := cluster.leader) is None or leader.name != name:
        polling.pause()


def test_a_preferred_leader_with_a_new_disk_is_preferred_still() -> None:
    """It comes back as another replica, which those that never stopped have to learn."""
    with zcluster.LocalCluster(nodes=3, workers=0, preferred_leader="n2") as cluster:
        wait_for_leader(cluster, "n2")
        cluster.nodes["n2"].kill()
        cluster.nodes["n2"].wipe()
        cluster.nodes["n2"].start()
        wait_for_leader(cluster, "n2")


def test_transfer_to_a_follower_waits_for_an_election_that_is_under_way(monkeypatch: pytest.MonkeyPatch) -> None:
    with zcluster.LocalCluster(workers=0) as cluster:
        leader_name = cluster.leader_name
        no_leader = [None, None]
        monkeypatch.setattr(cluster, "leader_name", lambda: no_leader.pop() if no_leader else leader_name())
        with pytest.raises(zcluster.NoQuorum, match=r"^no \w+ right now\. Fix: "):
            cluster.resolve("followers")
        assert cluster.transfer("followers").name in cluster.nodes
