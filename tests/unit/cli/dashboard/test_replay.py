"""The dashboard's replay reconstructs the leader, the stopped nodes and the cut links after each recent event."""

from __future__ import annotations

import time
from typing import Any

import pytest

from zcluster.cli.dashboard.replay import replay
from zcluster.cli.dashboard.view import Language

Map = dict[str, Any]
LANGUAGE = Language("zcluster", lambda event, engine: str(event["event"]))
NOW = {
    "leader": "n1",
    "nodes": [{"name": name, "condition": "follower", "role": "follower"} for name in ("n1", "n2", "n3")],
}


def happened(*events: Map) -> list[Map]:
    """A millisecond after each other."""
    at = time.monotonic_ns()
    since = time.time_ns() - at
    return [
        {"time_ms": (at + i * 1_000_000 + since) // 1_000_000, "monotonic_ns": at + i * 1_000_000, **event}
        for i, event in enumerate(events)
    ]


def about(node: str, event: str, **facts: Any) -> Map:
    """Build an event of the supervisor. A replica's events have no `process`."""
    return {"event": event, "node": node, "process": node, **facts}


def steps(*events: Map, now: Map = NOW) -> list[Map]:
    return [step["then"] for step in replay(happened(*events), now, "raft", LANGUAGE)]


def roles(then: Map) -> str:
    return " ".join(node["role"] for node in then["nodes"])


def test_a_leader_is_killed_and_another_one_follows() -> None:
    found = steps(
        about("n1", "killed", signal="SIGKILL"),
        about("n1", "died", reason="SIGKILL", exit_code=-9),
        {"event": "election", "node": "n2", "term": 5},
        {"event": "leader", "node": "n2", "term": 5, "previous": "n1"},
        about("n1", "started"),
    )
    assert [roles(then) for then in found] == [
        "killed follower follower",
        "killed follower follower",
        "killed candidate follower",
        "killed leader follower",
        "follower leader follower",
    ]
    assert [then["leader"] for then in found] == [None, None, None, "n2", "n2"]
    assert found[3]["term"] == "term 5"


def test_a_follower_has_the_term_of_the_leader_that_it_hears() -> None:
    found = steps(
        {"event": "leader", "node": "n1", "term": 1},
        about("n1", "killed"),
        {"event": "leader", "node": "n2", "term": 2, "previous": "n1"},
        about("n1", "started"),
        {"event": "partition", "cuts": [["n1", "n2"], ["n2", "n1"], ["n3", "n2"], ["n2", "n3"]]},
        {"event": "leader", "node": "n3", "term": 3, "previous": "n2"},
        {"event": "heal"},
    )
    terms = ["".join(node["term"][-1] for node in then["nodes"]) for then in found]
    assert terms == ["111", "111", "122", "222", "222", "323", "333"]


def test_a_leader_keeps_its_role_and_term_under_a_new_supervisor() -> None:
    (then,) = steps(about("n1", "adopted"), now=NOW | {"term": "term 4"})
    assert (then["leader"], {node["term"] for node in then["nodes"]}) == ("n1", {"term 4"})


def test_a_node_that_has_stopped_leads_no_longer() -> None:
    assert roles(steps({"event": "stopped", "node": "n1"})[0]) == "stopped follower follower"


def test_initial_roles_are_inferred_from_later_events() -> None:
    found = steps(about("n3", "started"), {"event": "leader", "node": "n3", "term": 7, "previous": "n2"})
    assert [roles(then) for then in found] == ["follower leader follower", "follower follower leader"]
    (first, _) = steps(about("n2", "paused"), about("n3", "started"))
    assert roles(first) == "leader paused down"


def test_network_is_cut_slow_and_whole_again() -> None:
    cuts = [["n1", "n2"], ["n2", "n1"], ["n1", "n3"], ["n3", "n1"]]
    cut, slow, restarted, healed = steps(
        {"event": "partition", "cuts": cuts},
        {"event": "slow", "nodes": ["n2"], "delay_ms": 50},
        about("n2", "died", exit_code=0),
        {"event": "heal"},
    )
    assert cut["network"]["sides"] == [["n1"], ["n2", "n3"]]
    assert slow["network"]["slow"] == {"n2": 50}
    assert restarted["network"]["cuts"] == [["n1", "n3"], ["n3", "n1"]]  # a process takes its rules with it
    assert restarted["network"]["slow"] == {}
    assert healed["network"]["cuts"] == []


def test_nodes_come_and_go() -> None:
    now = {"leader": "n1", "nodes": [*NOW["nodes"][:1], {"name": "n4", "condition": "follower", "role": "follower"}]}
    gone, came = steps(
        {"event": "node_removed", "node": "n2"}, {"event": "node_created", "node": "n4", "replica_id": 4}, now=now
    )
    assert [node["name"] for node in gone["nodes"]] == ["n1"]
    assert [node["name"] for node in came["nodes"]] == ["n1", "n4"]


@pytest.mark.parametrize(
    "event",
    [
        {"event": "partition", "cuts": [1, 2]},
        {"event": "partition", "cuts": 7},
        {"event": "slow", "nodes": 3},
        {"event": "leader", "node": ["n1"]},
        {"event": "rolled_out", "node": "n1", "version": "1.2"},
        {"event": "leader"},
    ],
)
def test_foreign_lines_change_nothing(event: Map) -> None:
    found = steps(event, about("n2", "paused"))
    assert roles(found[0]) == "leader follower follower"
    assert roles(found[1]) == "leader paused follower"


def test_a_power_cut_takes_all_nodes_down_until_they_start() -> None:
    found = steps(about("n1", "resumed"), {"event": "power_cut"}, about("n2", "started"))
    assert [roles(then) for then in found[-2:]] == ["no power no power no power", "no power follower no power"]


@pytest.mark.parametrize("end", ["down", "power_cut", "heal"])
def test_only_a_persistent_fault_outlives_its_node(end: str) -> None:
    *_, after_kill, after_end = steps(
        {"event": "partition", "cuts": [["n1", "n3"]], "persistent": True},
        {"event": "slow", "nodes": ["n3"], "delay_ms": 5, "persistent": True},
        {"event": "slow", "nodes": ["n3"], "delay_ms": 7},
        about("n3", "killed"),
        {"event": end},
    )
    assert (after_kill["network"]["cuts"], after_kill["network"]["slow"]) == ([["n1", "n3"]], {})
    assert after_end["network"]["cuts"] == []


def test_the_hold_and_drops_outlive_their_nodes_until_heal() -> None:
    *_, after_kill, after_heal = steps(
        {"event": "staged", "holds": True},
        {"event": "drop", "links": [["n1", "n3"]], "kinds": ["VoteReply"], "from_index": 7},
        about("n1", "killed"),
        {"event": "heal"},
    )
    shown = [(then["network"]["held"], then["network"]["drops"]) for then in (after_kill, after_heal)]
    assert shown == [(True, [["n1", "n3", "VoteReply, entries from 7 on"]]), (False, [])]
