"""Network faults add up, and hold through restarts unless `persist` is false."""

from __future__ import annotations

import signal
from collections.abc import Iterator

import pytest

import zcluster
from tests.depth import deep
from tests.e2e.cli.commands import in_process, z
from tests.e2e.manual.pages import blocks
from tests.polling import until
from zcluster.admin import lifecycle
from zcluster.admin.cluster import Cluster
from zcluster.system.cleanup import end_processes
from zcluster.testing import ClusterUnderTest

N3_ALONE = [["n1", "n3"], ["n2", "n3"], ["n3", "n1"], ["n3", "n2"]]
WHOLE = {"cuts": [], "slow": {}, "flaky": {}, "seconds_left": None, "elections_held": False, "drops": []}


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    started, _ = lifecycle.up("default", {"workers": 0})
    try:
        yield started
    finally:
        started.down(0, purge=True)


def network(cluster: Cluster) -> dict:
    return cluster.status()["network"]


def kinds_at(cluster: Cluster, node: str) -> set[str]:
    """Return the kinds of the faults that the node itself enforces."""
    cluster.wait(node)
    return {rule.kind for rule in cluster.ask_status([node]).nodes[node].faults}


def command(*words: str) -> str:
    done = in_process(*words)
    assert done.returncode == 0, done.stderr
    return " ".join(done.stderr.split())


@pytest.mark.medium(guide="testing.md")
def test_persistent_cut_lets_no_message_pass_through_restarts_of_all_processes(cluster):
    with cluster.connect() as client:
        client.kv.put("price", b"10")
        cluster.verify()
        command("partition", "--isolate", "n3")
        client.kv.put("price", b"12", timeout=60)
        with cluster.messages(heartbeats=True, settle=False) as seen:
            command("kill", "all")
            supervisor = cluster.control.supervisor()
            supervisor.signal(signal.SIGKILL)
            supervisor.exited(None)
            supervisor.close()
            assert network(cluster)["cuts"] == N3_ALONE
            cluster.start("all", wait=True)
            client.kv.put("price", b"13", timeout=60)

        of_n3 = [one for one in seen.messages if "n3" in (one.sender, one.receiver)]
        between_nodes = [one for one in of_n3 if "clients" not in (one.sender, one.receiver)]
        assert between_nodes and all(one.received_ms is None for one in between_nodes)
        assert client.kv.get("price", node="n3") in (None, b"10")  # it may not know what was committed
        assert "cut off from each other" in " ".join(in_process("status").stdout.split())
        cluster.heal()
        until(lambda: client.kv.get("price", node="n3") == b"13")


@pytest.mark.medium
def test_faults_add_up_and_outlast_restarts_until_each_is_lifted(cluster):
    def state() -> tuple[list[str], list[dict]]:
        found = network(cluster)
        return [f"{sender}>{receiver}" for sender, receiver in found["cuts"]], found["drops"]

    def reaches(node: str, value: bytes) -> bool:
        return client.kv.get("price", node=node) == value

    with cluster.connect() as client:
        cluster.transfer("n1")
        client.kv.put("price", b"10")
        cluster.verify()
        cluster.hold_elections()
        cluster.drop("n1", "n3", kinds="AppendRequest")
        command("partition", "--isolate", "n2")
        cluster.isolate("n3", seconds=0.2)
        dropped = [{"sender": "n1", "receiver": "n3", "kinds": ["AppendRequest"], "from_index": None}]
        until(lambda: state() == (["n1>n2", "n2>n1", "n2>n3", "n3>n2"], dropped))
        cluster.partition("n2")
        cluster.kill("n2,n3")
        cluster.start("all", wait=True)

        index = cluster.propose("n1", "price", b"11")
        assert [cluster.entries(node)[-1]["index"] == index for node in cluster.nodes] == [True, False, False]
        shown = " ".join(in_process("status").stdout.split())
        for said in ("DEGRADED", "n1 n3 | n2 cut off", "AppendRequest", "elections are held"):
            assert said in shown

        cluster.allow("n1,n2", "n1,n2")
        until(lambda: reaches("n2", b"11"))
        assert state() == (["n2>n3", "n3>n2"], dropped)
        assert cluster.entries("n3")[-1]["index"] < index
        cluster.heal()
        until(lambda: reaches("n3", b"11"))
        assert network(cluster) == WHOLE


@pytest.mark.parametrize("words", [("restart", "n1"), ("config", "set", "checkpoint_bytes", "1M")])
def test_rolling_restart_ends_only_a_fault_that_does_not_persist(cluster, words):
    command("slow", "n1", "5ms", "--no-persist")
    command("flaky", "n1", "--duplicate", "10%")
    command(*words)
    assert kinds_at(cluster, "n1") == {"flaky"}


@pytest.mark.parametrize("fault", ["isolate", "slow", "flaky", "kill"])
@pytest.mark.medium(only=["isolate"])
def test_during_leaves_earlier_faults_in_force(fault):
    with ClusterUnderTest(workers=0) as cluster:
        cluster.isolate("n3")
        cluster.slow("n1", 1)
        cluster.drop("n2", "n1", kinds="TimeoutNow")
        before = network(cluster)
        with cluster.during(**{fault: "n2"}, every=0.1) as faults:
            until(lambda: len(faults.done) > 1)
        assert network(cluster) == before


def test_rolling_restart_goes_through_a_persistent_cut(cluster):
    cluster.isolate("n3")
    assert cluster.restart() == ["n1", "n2", "n3"]
    assert network(cluster)["cuts"] == N3_ALONE


@pytest.mark.medium
def test_stopped_node_gets_a_persistent_fault_and_loses_it_by_heal_up_or_a_later_fault(cluster):
    cluster.kill("n3")
    command("slow", "n3", "5ms")
    cluster.isolate("n3")
    assert network(cluster)["persistent"] == {"cut": ["n1", "n2", "n3"], "slow": ["n3"]}
    cluster.partition("n1", "n2", bridge="n3")
    cluster.start("n3")
    assert kinds_at(cluster, "n3") == {"slow"}

    cluster.kill("n3")
    cluster.heal()
    assert network(cluster) == WHOLE
    cluster.flaky("n3", 1)
    cluster.up()
    assert kinds_at(cluster, "n3") == set()


@pytest.mark.parametrize("end", ["seconds", "zero", "unpersisted", "down", "power_cut", "crash"])
def test_persistent_fault_does_not_return_after_its_end(cluster, end):
    cluster.slow("n3", 5, seconds=0.5 if end == "seconds" else None)
    if end == "seconds":
        cluster.kill("n3")
        until(lambda: network(cluster) == WHOLE)
    elif end in ("zero", "unpersisted"):
        cluster.slow("n3", 0 if end == "zero" else 7, persist=False)
        cluster.kill("n3")
    elif end == "crash":  # as in a real power failure, nothing is cleaned up
        until(lambda: end_processes(cluster.directory) or not cluster.running)
    else:
        getattr(cluster, end)()
    if cluster.running:
        cluster.start("n3")
    else:
        cluster.control.start_stopped({})
    assert kinds_at(cluster, "n3") == set()


def test_wiped_node_stays_cut_off_and_a_damaged_file_stops_no_node(cluster):
    cluster.isolate("n3")
    cluster.wait_leader()
    cluster.kill("n3")
    cluster.wipe("n3")
    (cluster.directory / "run" / "fault.n3.slow").write_bytes(b"\xc1 damaged")
    cluster.start("n3")
    assert kinds_at(cluster, "n3") == {"cut"}
    assert network(cluster)["cuts"] == N3_ALONE


def test_wiped_nodes_keep_their_links_and_a_new_node_joins_the_largest_side(cluster):
    cluster.scale(5)
    cluster.transfer("n1")
    cluster.partition("n4,n5")
    cluster.drop("n1", "n4,n2", kinds="TimeoutNow")
    before = network(cluster)
    cluster.kill("n5")
    cluster.wipe("n5")
    assert network(cluster) == before
    cluster.heal()
    cluster.start("n5")
    cluster.scale(3)

    cluster.isolate("n3")
    cluster.scale(4)
    assert network(cluster)["cuts"] == sorted([*N3_ALONE, ["n3", "n4"], ["n4", "n3"]])


def test_persistent_fault_refuses_a_stopped_cluster(cluster):
    z("down")
    with pytest.raises(zcluster.NotRunning):
        cluster.slow("n1", 5)


@pytest.mark.parametrize("engine", ["raft", "paxos"])
@pytest.mark.parametrize("number", range(deep(1)))
def test_scenario_of_the_testing_guide_discards_the_write_of_the_old_leader(engine, number):
    (source,) = (block for block in blocks("docs/testing.md", "python") if "write_is_discarded" in block)
    names: dict = {}
    exec(source, names)
    scenario = names["test_uncommitted_write_is_discarded"]

    with ClusterUnderTest(engine=engine, **scenario.pytestmark[0].kwargs) as cluster:
        old = cluster.wait_leader().name
        with cluster.messages() as seen:
            scenario(cluster)

    assert {mark.node for mark in seen.marks if mark.kind == "discard"} == {old}, str(seen)
    assert len(source.splitlines()) <= 25


def test_new_node_inherits_no_fault_of_a_removed_one(cluster):
    cluster.scale(4)
    cluster.transfer("n1")
    cluster.isolate("n4")
    cluster.slow("n4", 5)
    cluster.scale(3)
    assert network(cluster) == WHOLE
    cluster.scale(4)
    assert (kinds_at(cluster, "n4"), network(cluster)) == (set(), WHOLE)


def test_up_says_that_it_has_healed(cluster):
    cluster.flaky("n2", 0.01)
    assert "its network was healed" in in_process("up").stdout
    assert "nothing changed" in in_process("up").stdout
