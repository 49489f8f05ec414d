"""The event log records what happened to each process, and how long the cluster was unavailable."""

from __future__ import annotations

import functools
import json
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from tests.polling import eventually
from zcluster.admin.cluster import Cluster
from zcluster.admin.faults import OneOrBoth
from zcluster.admin.local import LocalCluster
from zcluster.cli.main import root

Event = dict[str, Any]


def wait_event(cluster: Cluster, matches: Callable[[Event], bool], after_ns: int) -> Event:
    """The first such event after a moment; events are written beside service, so a little later."""
    for attempt in eventually(30):
        with attempt:
            events = [event for event in cluster.events() if event["monotonic_ns"] >= after_ns]
            assert any(map(matches, events)), events
    return next(filter(matches, events))


def is_event(name: str, node: str | None = None) -> Callable[[Event], bool]:
    return lambda e: e["event"] == name and node in (None, e.get("node"))


def test_events_of_killed_and_paused_leader(monkeypatch: pytest.MonkeyPatch) -> None:
    with LocalCluster(nodes=3, workers=0) as cluster:
        monkeypatch.setenv("ZCLUSTER_DIRECTORY", str(cluster.directory))
        first = wait_event(cluster, is_event("leader"), 0)
        assert "without_service_ms" not in first
        old = cluster.wait_leader().name
        began = time.monotonic_ns()
        cluster.kill(old)
        killed = wait_event(cluster, is_event("killed", old), began)
        assert killed["signal"] == "SIGKILL"
        died = wait_event(cluster, is_event("died", old), began)
        assert "KILL" in died["reason"]
        leader = leads_anew(cluster, began)
        assert leader["node"] != old
        assert leader["previous"] == old
        wait_event(cluster, lambda e: is_event("election", leader["node"])(e) and e["term"] == leader["term"], began)
        assert 0 < leader["since_exit_ms"] <= leader["without_service_ms"]
        assert leader["monotonic_ns"] <= time.monotonic_ns()

        cluster.start(old)
        started = wait_event(cluster, is_event("replica_started", old), began)
        assert started["incarnation"] == 2
        cluster.wait("healthy")
        cluster.checkpoint()
        assert wait_event(cluster, is_event("checkpoint"), began)["bytes"] > 0

        paused_at = time.monotonic_ns()
        cluster.pause(leader["node"])
        wait_event(cluster, is_event("paused", leader["node"]), paused_at)
        third = leads_anew(cluster, paused_at)
        assert third["previous"] == leader["node"]
        assert "since_exit_ms" not in third
        took_ms = (third["monotonic_ns"] - paused_at) / 1e6
        assert third["without_service_ms"] <= took_ms + 1000
        cluster.resume(leader["node"])
        wait_event(cluster, is_event("stepped_down", leader["node"]), paused_at)
        cluster.stop(old)
        wait_event(cluster, is_event("stopped", old), paused_at)

        result = CliRunner().invoke(root, ["events", "--json", "-n", "1000"])
        assert result.exit_code == 0, result.output
        printed = json.loads(result.stdout)["events"]
        assert {"leader", "killed", "died", "paused", "checkpoint"} <= {event["event"] for event in printed}
        told = CliRunner().invoke(root, ["events", "-n", "1000"]).stdout
        assert f"after {old}, which exited" in told
        assert "ms without service" in told


# -- the time without service after each kind of fault ----------------------------------------------------------------
ENGINES = ("raft", "paxos")
ELECTION_TIMEOUT_MS = 600


def leads_anew(cluster: Cluster, after_ns: int) -> Event:
    """The event of the next leader that was elected; one that was late for a moment only says that it serves again."""
    return wait_event(cluster, lambda e: e["event"] == "leader" and not e.get("resumed"), after_ns)


def leads_since(cluster: Cluster, after_ns: int) -> Event:
    """The leader event that follows a fault."""
    return wait_event(cluster, is_event("leader"), after_ns)


def until_idle(cluster: Cluster) -> None:
    """Healthy, and every heartbeat answered for a while: the next gap belongs to the next fault."""
    cluster.wait("healthy")
    threading.Event().wait(0.5)


def lasted_ms(event: Event, began_ns: int) -> float:
    return (int(event["monotonic_ns"]) - began_ns) / 1e6


TOLD_MS = 50
"""An event's own time is that of its writing: on a busy machine so much later than what it tells of."""
ATTEMPTS = 4


def measures(test: Callable[..., None]) -> Callable[..., None]:
    """Of a test that compares times with those of its own clock: it has to hold in one of several runs. Any process may
    be kept from running between what happens and the moment at which it looks at the clock."""

    @functools.wraps(test)
    def run(*arguments: Any, **named: Any) -> None:
        for left in range(ATTEMPTS - 1, -1, -1):
            try:
                test(*arguments, **named)
                return
            except AssertionError as error:
                if not left:
                    raise
                print(f"once more: {error}")

    return run


@pytest.mark.parametrize("engine", ENGINES)
@measures
@pytest.mark.deep(keep=["raft"])
def test_short_pause_of_leader(engine: str) -> None:
    with LocalCluster(nodes=3, workers=0, engine=engine) as cluster:
        until_idle(cluster)
        leader = cluster.wait_leader()
        for _ in range(10):  # on a busy machine the pause may become too long
            began = time.monotonic_ns()
            leader.pause()
            threading.Event().wait(0.3)  # more than a heartbeat's time, or it need not notice
            leader.resume()
            event = leads_since(cluster, began)
            if event["node"] == leader.name and event.get("resumed"):
                break
            until_idle(cluster)
            leader = cluster.wait_leader()
        else:
            pytest.fail("a pause of 300 ms always costs the leader its leadership")
        assert 290 <= event["without_service_ms"] <= lasted_ms(event, began) + 200
        told = wait_event(cluster, is_event("resumed", leader.name), began)
        assert 290 <= told["paused_ms"] <= lasted_ms(told, began) + 1


@pytest.mark.parametrize("engine", ENGINES)
@pytest.mark.parametrize("direction", ["in", "out", "both"])
@measures
@pytest.mark.deep(keep=["in-paxos", "both-raft"])
def test_service_ends_with_cut(engine: str, direction: OneOrBoth) -> None:
    with LocalCluster(nodes=3, workers=0, engine=engine) as cluster:
        until_idle(cluster)
        old = cluster.wait_leader().name
        began = time.monotonic_ns()
        cluster.isolate(old, direction=direction)
        cut_ns = time.monotonic_ns()
        assert wait_event(cluster, is_event("partition"), began)["text"]
        event = leads_since(cluster, began)
        assert event["node"] != old
        least_ms = lasted_ms(event, cut_ns) - TOLD_MS
        assert least_ms <= event["without_service_ms"] <= lasted_ms(event, began) + 400
        assert event["without_service_ms"] > ELECTION_TIMEOUT_MS / 2
        cluster.heal()
        wait_event(cluster, is_event("heal"), began)


@pytest.mark.parametrize("engine", ENGINES)
@measures
@pytest.mark.deep(keep=["paxos"])
def test_time_without_majority(engine: str) -> None:
    with LocalCluster(nodes=5, workers=0, engine=engine) as cluster:
        until_idle(cluster)
        leader = cluster.wait_leader().name
        others = [name for name in cluster.nodes if name != leader]
        began = time.monotonic_ns()
        cluster.partition([leader, others[0]], others[1:3], others[3:], seconds=2)
        cut_ns = time.monotonic_ns()
        down = wait_event(cluster, is_event("stepped_down", leader), began)
        assert down["unserved_ms"] >= ELECTION_TIMEOUT_MS / 2
        event = leads_since(cluster, began)
        assert lasted_ms(event, cut_ns) > 1000
        assert lasted_ms(event, cut_ns) - TOLD_MS <= event["without_service_ms"] <= lasted_ms(event, began) + 400
        over = [wait_event(cluster, is_event("network_over", name), began) for name in cluster.nodes]
        assert {(each["why"], each["left"]) for each in over} == {("its time is over", 0)}


@pytest.mark.parametrize("engine", ENGINES)
@pytest.mark.parametrize("nodes", [1, 3])
@measures
@pytest.mark.deep(keep=["3-raft"])
def test_time_after_loss_of_all(engine: str, nodes: int) -> None:
    with LocalCluster(nodes=nodes, workers=0, engine=engine) as cluster:
        until_idle(cluster)
        old = cluster.wait_leader().name
        began = time.monotonic_ns()
        cluster.kill("all")
        killed_ns = time.monotonic_ns()
        cluster.start()
        event = leads_since(cluster, began)
        assert event["previous"] == old
        assert lasted_ms(event, killed_ns) - TOLD_MS <= event["without_service_ms"] <= lasted_ms(event, began)


@pytest.mark.parametrize("engine", ENGINES)
@measures
@pytest.mark.deep(keep=["raft"])
def test_killed_and_paused_majority(engine: str) -> None:
    with LocalCluster(nodes=3, workers=0, engine=engine) as cluster:
        until_idle(cluster)
        leader = cluster.wait_leader().name
        followers = [name for name in cluster.nodes if name != leader]
        for strike, undo in ((cluster.kill, cluster.start), (cluster.pause, cluster.resume)):
            began = time.monotonic_ns()
            strike(",".join(followers))
            struck_ns = time.monotonic_ns()
            wait_event(cluster, is_event("stepped_down", leader), began)
            undo(",".join(followers))
            event = leads_since(cluster, began)
            assert lasted_ms(event, struck_ns) - TOLD_MS <= event["without_service_ms"] <= lasted_ms(event, began) + 400
            until_idle(cluster)
            leader = cluster.wait_leader().name
            followers = [name for name in cluster.nodes if name != leader]


def test_events_of_commands(tmp_path: Path) -> None:
    with LocalCluster(nodes=3, workers=0) as cluster, cluster.connect() as client:
        client.kv.put("k", b"v")
        cluster.slow("n2", 5)
        cluster.flaky("all", loss=0.01, seconds=60)
        cluster.heal()
        target = next(name for name in cluster.nodes if name != cluster.wait_leader().name)
        cluster.transfer(target)
        cluster.backup(tmp_path / "b")
        cluster.scale(4)
        cluster.scale(3)
        cluster.stop("n2")
        cluster.nodes["n2"].wipe()
        cluster.start("n2")
        cluster.wait("healthy")
        wait_event(cluster, lambda e: e["event"] == "node_phase" and e["phase"] == "member" and e["node"] == "n2", 0)
        events = cluster.events()
        names = {event["event"] for event in events}
        assert names >= {"slow", "flaky", "heal", "transfer", "backup", "stop_asked", "node_created", "node_removed"}
        (slow,) = (e for e in events if e["event"] == "slow")
        assert (slow["node"], slow["delay_ms"]) == ("n2", 5)
        (flaky,) = (e for e in events if e["event"] == "flaky")
        assert (flaky["nodes"], flaky["loss"], flaky["seconds"]) == (["n1", "n2", "n3"], 0.01, 60)
        done = [e["what"] for e in events if e["event"] == "change_done"]
        assert done == [e["what"] for e in events if e["event"] == "change_asked"]
        assert done == ["scale to 4", "scale to 3", "wipe n2"]
    with LocalCluster(nodes=1, workers=0, restore=tmp_path / "b") as restored:
        first = restored.events()[0]
        assert (first["event"], first["file"], first["keys"]) == ("restored", str(tmp_path / "b"), 1)
