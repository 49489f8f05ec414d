"""A request for a network fault selects the right links, reaches the right nodes, and is described to the user."""

from __future__ import annotations

from itertools import product
from pathlib import Path
from typing import Any

import msgspec
import pytest

from zcluster.admin import faults, report
from zcluster.admin.access import Replies
from zcluster.admin.faults import NetworkFaults, Seen, links_of_isolation, links_of_partition
from zcluster.admin.status.network import Network, describe_network, explain_network
from zcluster.admin.status.plain import plain
from zcluster.admin.status.replies import FaultRule, SupervisorReply
from zcluster.base import wire
from zcluster.base.types import MS, NEVER
from zcluster.config import ClusterSpec, NodeSpec, make_settings
from zcluster.errors import Conflict, Degraded, Error, InvalidInput, Timeout
from zcluster.transport.faults import HEAL, Order, Rule, decode_order

pytestmark = pytest.mark.medium

FIVE = ["n1", "n2", "n3", "n4", "n5"]


def make_spec(directory: Path, count: int) -> ClusterSpec:
    return ClusterSpec(
        format=1,
        name="c",
        cluster_id="0",
        settings=make_settings(nodes=count, workers=0),
        nodes=tuple(NodeSpec(f"n{i}", 10 + i) for i in range(1, count + 1)),  # ids are not the numbers of the names
        socket_directory="/s",
        directory=str(directory / "c"),
    )


class Told:
    """A cluster of so many nodes, in given conditions; keeps what each node was told."""

    def __init__(self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, count: int = 3) -> None:
        self.orders: dict[str, Order] = {}
        self.silent: set[str] = set()
        spec = make_spec(tmp_path, count)
        (spec.path / "run").mkdir(parents=True)
        self.conditions = {n.name: "up" for n in spec.nodes}
        self.faults = NetworkFaults(spec, self.processes)
        self.passing = NetworkFaults(spec, self.processes, persist=False)

        def ask(spec: ClusterSpec, names: Any, kind: int, body: Any, **limits: Any) -> dict[str, Any]:
            assert kind == wire.FAULTS
            heard = [n for n in names if n not in self.silent]
            self.orders |= {n: decode_order(body[n]) for n in heard}
            return {n: (wire.RESULT, wire.encode([])) for n in heard}

        monkeypatch.setattr(faults, "ask", ask)

    def processes(self) -> dict[str, Seen]:
        return {name: Seen(condition, 70 + int(name[1:]), 9) for name, condition in self.conditions.items()}

    def cuts(self, name: str) -> set[tuple[str, int]]:
        return {(rule.direction, rule.peer) for rule in self.orders[name].rules}


@pytest.fixture
def told(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Told:
    return Told(tmp_path, monkeypatch)


def test_rest_is_one_side() -> None:
    links = links_of_partition(FIVE, [["n1"], ["n2", "n3"]])
    assert ("n4", "n5") not in links
    assert {("n1", "n4"), ("n4", "n1"), ("n2", "n5"), ("n1", "n2")} <= links
    assert len(links) == 2 * (1 * 2 + 1 * 2 + 2 * 2)


def test_bridge_reaches_both_sides() -> None:
    links = links_of_partition(FIVE, [["n1", "n2"], ["n4", "n5"]], ["n3"])
    assert not any("n3" in link for link in links)
    assert len(links) == 8


def test_one_way_partition() -> None:
    assert links_of_partition(FIVE, [["n1"]], direction="in") == {(n, "n1") for n in FIVE[1:]}
    assert links_of_isolation(FIVE, ["n1"], "out") == {("n1", n) for n in FIVE[1:]}


def test_each_isolated_node_is_alone() -> None:
    links = links_of_isolation(FIVE[:3], ["n1", "n2"])
    assert links == links_of_partition(FIVE[:3], [["n1"], ["n2"]])


@pytest.mark.parametrize(
    ("sides", "direction", "text"),
    [
        ([["n1"], ["n1", "n2"]], "both", "n1 is on two sides"),
        ([FIVE], "both", "all nodes are on one side"),
        ([], "both", "all nodes are on one side"),
        ([["n1"], []], "both", "at least one node"),
        ([["n1"], ["n2"]], "in", "exactly two sides, not 3"),
    ],
)
def test_invalid_partitions(sides: Any, direction: Any, text: str) -> None:
    with pytest.raises(InvalidInput, match=text):
        links_of_partition(FIVE, sides, direction=direction)


def test_both_ends_keep_cut(told: Told) -> None:
    done = told.faults.cut(links_of_isolation(FIVE[:3], ["n1"]))
    assert told.cuts("n1") == set(product(("in", "out"), range(12, 20)))  # also against the six nodes that may come
    assert told.cuts("n2") == {("in", 11), ("out", 11)}
    assert all(order.lift == ("cut",) for order in told.orders.values())
    assert (done["untold"], done["down"]) == ([], [])


def test_cut_names_peer_process(told: Told) -> None:
    """Against a peer's next process, which is another one, nothing is held."""
    told.passing.cut(links_of_isolation(FIVE[:3], ["n1"]))
    assert {(rule.peer, rule.pid, rule.start_ticks) for rule in told.orders["n1"].rules} == {(12, 72, 9), (13, 73, 9)}


def test_both_ends_keep_one_way_cut(told: Told) -> None:
    told.faults.cut({("n1", "n2")})
    assert told.cuts("n1") == {("out", 12)}
    assert told.cuts("n2") == {("in", 11)}
    assert told.orders["n3"].rules == ()  # whatever it cut before is lifted


def test_cut_ends_everywhere_at_once(told: Told) -> None:
    told.faults.cut(links_of_isolation(FIVE[:3], ["n1"]), seconds=10)
    ends = {rule.until for order in told.orders.values() for rule in order.rules}
    assert len(ends) == 1
    assert ends != {NEVER}


def fixes(refused: pytest.ExceptionInfo[Error]) -> list[tuple[str, ...]]:
    """The commands that an error advises."""
    assert refused.value.status is not None
    return [(fix.verb, *fix.args) for fix in refused.value.status.fixes]


def test_peers_of_a_paused_node_keep_the_cut(told: Told) -> None:
    told.conditions["n1"] = "paused"
    done = told.faults.cut(links_of_isolation(FIVE[:3], ["n1"]))
    assert done["untold"] == ["n1"]
    assert set(told.orders) == {"n2", "n3"}


def test_cut_between_paused_nodes(told: Told) -> None:
    told.conditions |= {"n1": "paused", "n2": "paused"}
    with pytest.raises(Conflict) as refused:
        told.faults.cut(links_of_partition(FIVE[:3], [["n1"], ["n2"]]))
    assert fixes(refused) == [("resume", "n1", "n2")]
    assert not told.orders


def test_paused_node_would_keep_a_replaced_cut(told: Told) -> None:
    told.faults.cut(links_of_isolation(FIVE[:3], ["n1"]))
    told.conditions["n1"] = "paused"
    with pytest.raises(Conflict) as refused:
        told.faults.cut(links_of_isolation(FIVE[:3], ["n2"]))
    assert fixes(refused) == [("resume", "n1")]
    assert told.faults.cut(links_of_isolation(FIVE[:3], ["n2"]), adds=True)["untold"] == ["n1"]


def test_cut_that_does_not_persist_leaves_out_down_nodes(told: Told) -> None:
    told.conditions["n3"] = "down"
    done = told.passing.cut(links_of_isolation(FIVE[:3], ["n1"]))
    assert done["down"] == ["n3"]
    assert done["cuts"] == [["n1", "n2"], ["n2", "n1"]]
    with pytest.raises(Conflict) as refused:
        told.passing.cut(links_of_isolation(FIVE[:3], ["n3"]))
    assert fixes(refused) == [("start", "n3")]


def test_cut_with_silent_node(told: Told) -> None:
    told.silent = {"n1"}
    assert told.faults.cut(links_of_isolation(FIVE[:3], ["n1"]))["untold"] == ["n1"]
    told.silent = {"n1", "n2"}
    with pytest.raises(Degraded) as refused:
        told.faults.cut({("n1", "n2")})
    assert fixes(refused) == [("heal",)]


def test_delay_of_incoming_messages_applies_once_to_each(told: Told) -> None:
    told.passing.slow(["n1", "n2"], 5, only_incoming=True)
    assert list(told.orders.values()) == [Order(("slow",), (Rule("slow", "in", delay=5 * MS),))] * 2


def test_slow_and_flaky_orders(told: Told) -> None:
    told.faults.slow(["n2"], 50)
    rules = (Rule("slow", "in", delay=50 * MS, persistent=True), Rule("slow", "out", delay=50 * MS, persistent=True))
    assert told.orders == {"n2": Order(("slow",), rules)}
    told.faults.flaky(["n2"], 0.05, 0.02)
    assert told.orders["n2"].rules[0] == Rule("flaky", "in", loss=0.05, duplicate=0.02, persistent=True)
    told.faults.slow(["n2"], 0)
    assert told.orders["n2"] == Order(("slow",), ())


@pytest.mark.parametrize(("condition", "verb"), [("paused", "resume"), ("down", "start")])
def test_slow_node_that_is_down(told: Told, condition: str, verb: str) -> None:
    told.conditions["n2"] = condition
    with pytest.raises(Conflict) as refused:
        told.passing.slow(["n2"], 50)
    assert fixes(refused) == [(verb, "n2")]


def test_slow_without_answer(told: Told) -> None:
    told.silent = {"n2"}
    with pytest.raises(Timeout):
        told.faults.slow(["n2"], 50)


@pytest.mark.parametrize(
    ("ms", "seconds"), [(-1, None), (10_001, None), (5, 0), (5, -1), (5, 90_000), (5, float("nan"))]
)
def test_spans_out_of_range_are_refused(told: Told, ms: float, seconds: float | None) -> None:
    with pytest.raises(InvalidInput):
        told.faults.slow(["n1"], ms, seconds)


@pytest.mark.parametrize(("loss", "duplicate"), [(-0.1, 0), (1.1, 0), (0.5, 2), (float("nan"), 0)])
def test_shares_out_of_range_are_refused(told: Told, loss: float, duplicate: float) -> None:
    with pytest.raises(InvalidInput):
        told.faults.flaky(["n1"], loss, duplicate)


def test_heal_with_paused_node(told: Told) -> None:
    assert told.faults.heal() == {"healed": ["n1", "n2", "n3"]}
    assert set(told.orders.values()) == {HEAL}
    told.conditions["n2"] = "paused"
    with pytest.raises(Degraded) as refused:
        told.faults.heal()
    assert fixes(refused) == [("resume", "n2"), ("heal",)]
    told.conditions["n2"] = "down"
    assert told.faults.heal() == {"healed": ["n1", "n3"]}


def test_one_node_has_no_network(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    told = Told(tmp_path, monkeypatch, count=1)
    for fault in (lambda: told.faults.cut(frozenset()), lambda: told.faults.slow(["n1"], 5)):
        with pytest.raises(InvalidInput, match="one node"):
            fault()


def rule(kind: str, direction: str, peer: str | None = None, **changes: Any) -> dict[str, Any]:
    return {
        "kind": kind,
        "direction": direction,
        "peer": peer,
        "delay_ms": 0.0,
        "loss": 0.0,
        "duplicate": 0.0,
        "seconds_left": None,
    } | changes


def test_describe_network() -> None:
    rules = {
        "n1": [rule("cut", "out", "n2", seconds_left=4.0), rule("slow", "in", delay_ms=5.0, seconds_left=9.0)],
        "n2": [rule("cut", "in", "n1", seconds_left=4.0), rule("flaky", "in", loss=0.05, seconds_left=1.0)],
    }
    assert plain(describe_network(["n1", "n2"], msgspec.convert(rules, dict[str, list[FaultRule]]))) == {
        "cuts": [["n1", "n2"]],
        "slow": {"n1": 5.0},
        "flaky": {"n2": {"loss": 0.05, "duplicate": 0.0}},
        "seconds_left": 9.0,
        "elections_held": False,
        "drops": [],
    }


@pytest.mark.parametrize(
    ("links", "problem"),
    [
        (links_of_isolation(FIVE, ["n2"]), ("network_cut", [["n1", "n3", "n4", "n5"], ["n2"]])),
        (
            links_of_partition(FIVE, [["n1", "n2"], ["n4", "n5"]], ["n3"]),
            ("network_cut", [["n1", "n2"], ["n4", "n5"]]),
        ),
        ({("n1", "n2"), ("n1", "n3")}, ("network_deaf", ("n1",))),
        (links_of_partition(FIVE, [["n1", "n2"]]), ("network_cut", [["n1", "n2"], ["n3", "n4", "n5"]])),
    ],
)
def test_problems_of_partition(links: Any, problem: tuple[str, Any]) -> None:
    (found,) = explain_network(Network(cuts=list(links)), FIVE)
    assert (found.code, *found.facts.values()) == problem


def status_of(tmp_path: Path, links: Any) -> dict[str, Any]:
    spec = make_spec(tmp_path, 3)
    names = [n.name for n in spec.nodes]
    process = {"pid": 2**22 + 1, "state": "up", "paused": False, "restarts": 0, "failure": None}
    processes = [process | {"name": n, "kind": "replica"} for n in names] + [
        process | {"name": "router", "kind": "router"}
    ]
    answer = {"leader": 12, "term": 3, "commit_index": 7, "last_applied": 7, "repair": False}
    answers: dict[str, Any] = {
        n: answer
        | {
            "role": "leader" if n == "n2" else "follower",
            "faults": [rule("cut", "out", b) for a, b in links if a == n],
        }
        for n in names
    }
    supervisor = {"pid": 1, "version": "0", "processes": processes}
    replies = Replies.read(answers | {"router": {"workers": []}})
    return dict(plain(report.describe(spec, SupervisorReply.read(supervisor), replies)))


def test_network_fault_is_degraded(tmp_path: Path) -> None:
    assert status_of(tmp_path, [])["state"] == "healthy"
    status = status_of(tmp_path, links_of_isolation(FIVE[:3], ["n1"]))
    assert (status["state"], status["quorum"]) == ("degraded", True)
    assert [problem["code"] for problem in status["problem_details"]] == ["network_cut"]
    assert [fix["verb"] for fix in status["fix_details"]] == ["heal"]


def test_one_way_links_are_no_quorum(tmp_path: Path) -> None:
    everybody_alone = links_of_isolation(FIVE[:3], FIVE[:3])
    assert status_of(tmp_path, everybody_alone)["state"] == "no_quorum"
    one_way = links_of_isolation(FIVE[:3], FIVE[:3], "out")
    assert status_of(tmp_path, one_way)["state"] == "no_quorum"
