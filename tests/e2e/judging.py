"""Check a history for linearizability, connect a client to a single node, and wait for a cluster's state."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import msgspec
import pytest

import zcluster
from tests.polling import Polling, eventually
from zcluster.chaos.traffic import Traffic
from zcluster.checker.history import write_history
from zcluster.cli.simulate.check import verdict_lines
from zcluster.consensus.quorum import ballot_number

STRONG = ("linearizable", "lease", "cached")
"""The consistencies whose reads must be linearizable."""
both_engines = pytest.mark.parametrize("default_engine", ["raft", "paxos"], indirect=True)
"""Once with each engine, for tests that name none. All others: $ZCLUSTER_TEST_ENGINE."""
ANSWERS_MIN = 100
"""Fewer are hardly anything to explain."""
STEADY_MS = 5_000
"""The election timeout where nobody else is to be elected: so long nobody is late, however busy the machine is. Who has
died is replaced at once all the same."""


def wait_answers(traffic: Traffic, total: int = ANSWERS_MIN, *, callers: Sequence[int] | None = None) -> None:
    """Until there is something to judge, however slow the machine is; `callers` are those that go on."""
    while answers(traffic) < total:
        traffic.wait_progress(5, callers=callers)


def answers(traffic: Traffic) -> int:
    """Return the number of answers so far."""
    return sum(operation.status == "ok" for operation in traffic.operations())


def assert_linearizable(traffic: Traffic, directory: Path, *, answers_min: int = ANSWERS_MIN) -> None:
    """After the traffic: there is an order that explains it, and there was something to explain.

    A wrong history is left in `directory` for `zcluster check`.
    """
    answered = answers(traffic)
    assert answered >= answers_min, f"only {answered} answers: {dict(traffic.errors)}"
    verdict = traffic.verdict()
    if verdict.result != "linearizable":
        path = directory / "history.jsonl"
        with open(path, "w") as file:
            write_history(file, traffic.operations())
        raise AssertionError("\n".join([*verdict_lines(verdict), f"zcluster check {path}"]))


def narrow(cluster: zcluster.LocalCluster, node: str) -> Callable[[], zcluster.Client]:
    """Makes clients that know this node only, and so do not hear of its successor.

    What they ask a leader that is cut off or frozen waits there until it answers. They are who is told stale values.
    """
    only = tuple(spec for spec in cluster.spec.nodes if spec.name == node)
    spec = msgspec.structs.replace(cluster.spec, nodes=only, directory=str(cluster.directory / "nowhere"))
    return lambda: zcluster.Client(spec)


def everywhere(cluster: zcluster.LocalCluster) -> Sequence[Callable[[], zcluster.Client]]:
    """For `Traffic`: one ordinary client, and one narrow client for each node."""
    return [cluster.connect, *(narrow(cluster, node) for node in cluster.nodes)]


def state(cluster: zcluster.LocalCluster, node: str) -> dict[str, Any]:
    found: dict[str, Any] = next(n for n in cluster.status()["nodes"] if n["name"] == node)
    return found


def election_number(cluster: zcluster.LocalCluster, term: int) -> int:
    """One more with each election: of a term itself, of a ballot its number."""
    return ballot_number(term) if cluster.spec.settings.engine == "paxos" else term


def wait_for(cluster: zcluster.LocalCluster, node: str, role: str, timeout: float = 30.0) -> dict[str, Any]:
    """Until the node has this role ("failed", ...). Returns its state."""
    polling = Polling(timeout)
    while (found := state(cluster, node))["role"] != role:
        polling.pause(found)
    return found


def wait_hand_over(cluster: zcluster.LocalCluster, why: str) -> dict[str, Any]:
    """What the event file says of a leader that handed over for that reason; perhaps it does so a moment later."""
    for attempt in eventually(30):
        with attempt:
            told = [event for event in cluster.events() if event["event"] == "hands_over"]
            matching = [event for event in told if why in event["why"]]
            assert matching, told
    return matching[0]


def wait_applied(cluster: zcluster.LocalCluster, node: str) -> None:
    """Until the node has applied all that the cluster has committed by now."""
    polling = Polling(30)
    goal = max(found["commit_index"] or 0 for found in cluster.status()["nodes"])
    while (state(cluster, node)["last_applied"] or 0) < goal:
        polling.pause(state(cluster, node))


def wait_synced(cluster: zcluster.LocalCluster) -> None:
    """Wait until every node has the leader's whole log on its disk. A write is acknowledged before that."""
    polling = Polling()
    while True:
        replies = cluster.ask_status(cluster.nodes).nodes.values()
        synced = [reply.last_index for reply in replies if not reply.unsynced_bytes]
        for leader in (reply for reply in replies if reply.role == "leader"):
            if synced == list(leader.match_index.values()) == [leader.last_index] * len(cluster.nodes):
                return
        polling.pause(replies)


def wait_other_leader(cluster: zcluster.LocalCluster, old: str, timeout: float = 30.0) -> str:
    """Until somebody else leads (the old one may still believe that it does). Returns its name."""
    polling = Polling(timeout)
    while (found := cluster.wait_leader(timeout).name) == old:
        polling.pause(f"{old} still leads")
    return found
