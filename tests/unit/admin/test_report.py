"""The JSON status is built from the replies of the supervisor and the replicas."""

from __future__ import annotations

import os
from itertools import product
from pathlib import Path
from typing import Any

import msgspec
import pytest

from zcluster.admin import report
from zcluster.admin.access import Replies
from zcluster.admin.status.digests import compare_digests, odd_ones
from zcluster.admin.status.judge import judge_processes
from zcluster.admin.status.plain import plain
from zcluster.admin.status.replies import SupervisorReply
from zcluster.config import JOINING, LEAVING, ClusterSpec, NodeSpec, make_settings
from zcluster.consensus.election import Votes
from zcluster.consensus.quorum import WON
from zcluster.errors import Conflict
from zcluster.system import deployments

pytestmark = pytest.mark.medium


@pytest.fixture
def spec(tmp_path: Path) -> ClusterSpec:
    nodes = tuple(NodeSpec(f"n{i}", i) for i in (1, 2, 3))
    return ClusterSpec(
        format=1,
        name="c",
        cluster_id="0",
        settings=make_settings(workers=0),
        nodes=nodes,
        socket_directory="/s",
        directory=str(tmp_path / "c"),
    )


def supervisor(**failures: str) -> dict[str, Any]:
    def process(name: str, kind: str) -> dict[str, Any]:
        failure = failures.get(name)
        state = "failed" if failure else "up"
        return {"name": name, "kind": kind, "pid": 2**22 + 1, "state": state, "paused": False, "restarts": 0} | {
            "failure": failure
        }

    processes = [process(n, "replica") for n in ("n1", "n2", "n3")] + [process("router", "router")]
    return {"pid": 1, "version": "0", "processes": processes}


def describe(spec: ClusterSpec, told: dict[str, Any], sent: dict[str, dict[str, Any]]) -> Any:
    return plain(report.describe(spec, SupervisorReply.read(told), Replies.read(sent)))


def codes(status: dict[str, Any]) -> list[str]:
    return [problem["code"] for problem in status["problem_details"]]


def answers(*repairing: str, leader: int = 1) -> dict[str, dict[str, Any]]:
    found: dict[str, dict[str, Any]] = {
        f"n{i}": {
            "role": "leader" if i == leader else "follower",
            "leader": leader,
            "term": 3,
            "commit_index": 7,
            "last_applied": 7,
            "repair": f"n{i}" in repairing,
            "damage": "wal: damaged at byte 276" if f"n{i}" in repairing else None,
        }
        for i in (1, 2, 3)
    }
    return found | {"router": {"workers": []}}


def test_trouble_with_stream_segments_is_named(spec: ClusterSpec) -> None:
    sound = {"damaged": 0, "lost": 0, "failure": None, "disk_is_low": False}
    said = answers()
    said["n1"]["files"] = sound
    assert codes(describe(spec, supervisor(), said)) == []
    said["n2"]["files"] = sound | {"damaged": 1, "lost": 1, "failure": "No space left on device"}
    said["n3"]["files"] = sound | {"damaged": 2, "disk_is_low": True}
    status = describe(spec, supervisor(), said)
    assert [(problem["code"], problem["nodes"]) for problem in status["problem_details"]] == [
        ("segments_unwritten", ["n2"]),
        ("disk_low", ["n3"]),
        ("segments_lost", []),
        ("segments_damaged", ["n3"]),
    ]
    assert ([fix["verb"] for fix in status["fix_details"]], status["state"]) == (["streams", "verify"], "degraded")


SOUND_FILES = {"damaged": 0, "lost": 0, "failure": None, "disk_is_low": False}


@pytest.mark.parametrize(
    ("fields", "problems", "state"),
    [
        ({"streams_bytes": 799, "streams_bytes_max": 1000}, [], "healthy"),
        ({"streams_bytes": 800, "streams_bytes_max": 1000}, ["streams_near_full"], "healthy"),
        ({"streams_bytes": 990, "streams_bytes_max": 1000}, ["streams_full"], "degraded"),
        ({"streams_bytes": 990}, [], "healthy"),  # an older node
        ({"store_bytes": 800, "quota_bytes": 1000}, ["quota_near"], "healthy"),
        ({"store_bytes": 990, "quota_bytes": 1000}, ["quota_reached"], "degraded"),
        ({"files": SOUND_FILES | {"damaged": 1}}, ["segments_damaged"], "healthy"),
        ({"files": SOUND_FILES | {"damaged": 1, "lost": 1}}, ["segments_lost"], "degraded"),
        ({"files": SOUND_FILES | {"disk_is_low": True}}, ["disk_low"], "degraded"),
        ({"files": SOUND_FILES | {"failure": "I/O error"}}, ["segments_unwritten"], "degraded"),
    ],
)
def test_data_that_is_lost_or_refused_is_not_healthy(
    spec: ClusterSpec, fields: dict[str, Any], problems: list[str], state: str
) -> None:
    said = answers()
    said["n1"] |= fields
    status = report.describe(spec, SupervisorReply.read(supervisor()), Replies.read(said))
    assert (codes(plain(status)), status.state, judge_processes(status)) == (problems, state, "healthy")


def with_digests(**digests: dict[str, str]) -> dict[str, dict[str, Any]]:
    return {name: {**answer, "digests": digests.get(name, {})} for name, answer in answers().items()}


def test_equal_digests(spec: ClusterSpec) -> None:
    found = with_digests(n1={"5": "a", "9": "b", "12": "c"}, n2={"5": "a", "9": "b"}, n3={"9": "b"})
    status = describe(spec, supervisor(), found)
    assert status["verified"] == {"index": 9, "equal": True, "nodes": ["n1", "n2", "n3"], "odd": []}
    assert status["state"] == "healthy"
    assert describe(spec, supervisor(), answers())["verified"] is None


def test_third_digest_decides(spec: ClusterSpec) -> None:
    """Replicas get to the same index one after the other: nobody is accused before the last one has been there."""
    found = with_digests(n1={"5": "a"}, n2={"5": "x"})
    for late in ({"last_applied": 4}, {"digesting": 5}):
        assert compare_digests(Replies.read(found | {"n3": found["n3"] | late}).nodes) is None
    cut_off = {"n3": found["n3"] | {"last_applied": 4, "leader": 0}}
    for others in ({}, cut_off):  # it made no digest there, or will not get there soon
        verified = compare_digests(Replies.read(found | others).nodes)
        assert verified is not None
        assert verified.odd == ["n1", "n2"]


def test_difference_outlasts_later_comparisons(spec: ClusterSpec) -> None:
    found = with_digests(n1={"5": "a", "9": "b"}, n2={"5": "x", "9": "b"}, n3={"5": "a", "9": "b"})
    status = describe(spec, supervisor(), found)
    assert status["verified"] == {"index": 5, "equal": False, "nodes": ["n1", "n2", "n3"], "odd": ["n2"]}
    assert status["state"] == "degraded"
    assert codes(status) == ["states_differ"]
    assert odd_ones({"n1": "a", "n2": "b"}) == ["n1", "n2"], "of two nobody knows which"


def test_healthy(spec: ClusterSpec) -> None:
    status = describe(spec, supervisor(), answers())
    assert (status["state"], status["problems"], status["leader"]) == ("healthy", [], "n1")


def test_repairing_node_is_degraded(spec: ClusterSpec) -> None:
    status = describe(spec, supervisor(), answers("n2"))
    assert status["state"] == "degraded"
    assert status["problem_details"] == [
        {"code": "node_repairing", "nodes": ["n2"], "facts": {"reason": "wal: damaged at byte 276"}}
    ]


def test_majority_repairing_is_no_quorum(spec: ClusterSpec) -> None:
    status = describe(spec, supervisor(), answers("n2", "n3", leader=0))
    assert status["state"] == "no_quorum"
    assert "majority_repairing" in codes(status)
    assert [fix["verb"] for fix in status["fix_details"]] == ["recover"]
    assert "majority_repairing" not in codes(describe(spec, supervisor(), answers("n2", "n3")))


def test_one_node_in_repair_and_one_without_data_need_a_recovery(spec: ClusterSpec) -> None:
    said = answers("n2", leader=0)
    del said["n3"]
    status = describe(spec, supervisor(n3="DataLost: missing"), said)
    assert "majority_repairing" in codes(status)
    assert [(fix["verb"], fix["args"]) for fix in status["fix_details"]] == [("start", ["n3"]), ("recover", [])]


@pytest.mark.parametrize(
    ("failed", "is_lost", "reason", "verb"),
    [(0, False, "stores no entries", "restart"), (5, False, "no room", "restart"), (5, True, "damaged", "checkpoint")],
)
def test_stuck_follower_is_a_warning(spec: ClusterSpec, failed: int, is_lost: bool, reason: str, verb: str) -> None:
    said = answers()
    stuck = {"replica_id": 3, "seconds": 12, "failed_transfers": failed}
    said["n1"] |= {"stuck_followers": [stuck], "checkpoint_lost": is_lost}
    said["n3"]["receive_failure"] = "no room"
    status = describe(spec, supervisor(), said)
    assert (status["state"], status["problems"]) == ("healthy", [])
    problem, fix = status["open_problem_details"][0], status["open_fix_details"][0]
    assert (problem["code"], problem["nodes"], fix["verb"]) == ("node_stuck", ["n3"], verb)
    assert reason in status["open_problems"][0]
    assert fix["first"] == "check_disk"


def test_failed_transfers_blame_neither_the_disk_nor_a_node_that_loads(spec: ClusterSpec) -> None:
    said = answers()
    said["n1"]["stuck_followers"] = [{"replica_id": 3, "seconds": 12, "failed_transfers": 5}]
    [fix] = describe(spec, supervisor(), said)["open_fix"]
    assert "logs n3, then" in fix
    said["n3"]["loading_checkpoint"] = True
    assert describe(spec, supervisor(), said)["open_problems"] == []


def silent(*names: str, **changed: Any) -> dict[str, dict[str, Any]]:
    """What the others say, each with `changed`."""
    found = {name: answer | changed for name, answer in answers().items() if name not in (*names, "router")}
    return found | {"router": {"workers": []}}


def test_fix_names_cluster_by_path(spec: ClusterSpec) -> None:
    status = describe(spec, supervisor(n1="StorageError: its disk is full"), silent("n1"))
    again = f"then: zcluster -c {spec.directory} start n1"
    assert status["fix"] == [f"check the disk of {spec.directory} (is it full?), {again}"]
    assert "n1 is down: StorageError: its disk is full" in status["problems"]


@pytest.mark.parametrize(
    ("failure", "first"),
    [
        ("Refused: one node has no peer to repair it from", "restore_data"),
        ("WrongCluster: it belongs to another", "restore_data"),
        ("QuorumChanged: made for majorities", "restore_accept_quorum"),
        ("FormatTooNew: written by a newer zcluster", "upgrade"),
        ("StorageError: could not sync", "check_disk"),
        ("its disk failed or is full (exit 74); make room", "see_log"),  # as an earlier supervisor has it
    ],
)
def test_fix_of_failed_node(spec: ClusterSpec, failure: str, first: str) -> None:
    (fix,) = describe(spec, supervisor(n1=failure), silent("n1"))["fix_details"]
    assert (fix["verb"], fix["args"], fix["first"]) == ("start", ["n1"], first)


def test_full_disk_needs_room(spec: ClusterSpec) -> None:
    said = supervisor(n1="its disk is full", n2="its disk is full")
    for process in said["processes"][:2]:
        process["disk_full"] = True
    status = describe(spec, said, silent("n1", "n2", leader=0))
    assert status["state"] == "no_quorum"
    assert [node["disk_full"] for node in status["nodes"]] == [True, True, False]
    (fix,) = status["fix_details"]
    assert (fix["verb"], fix["first"], fix["facts"]["nodes"]) == ("", "make_room", ["n1", "n2"])


def test_killed_nodes_are_started_first(spec: ClusterSpec) -> None:
    said = supervisor(n1="Refused: lost")
    for process in said["processes"][1:3]:
        process |= {"state": "down", "down_reason": "SIGKILL", "down_since_ms": None}
    fixes = describe(spec, said, {"router": {"workers": []}})["fix_details"]
    assert [(fix["args"], fix["first"]) for fix in fixes] == [(["n2", "n3"], ""), (["n1"], "restore_data")]


def test_lost_voter_after_power_failure(spec: ClusterSpec) -> None:
    said = supervisor(n3="WrongCluster: missing")
    status = describe(spec, said, silent("n3", suspect=True, leader=0, last_index=9))
    assert status["leader"] is None
    assert {"code": "no_election", "nodes": ["n3"], "facts": {}} in status["problem_details"]
    restore, force = status["fix_details"]
    assert restore["first"] == "restore_data"
    assert (force["first"], force["verb"], force["args"]) == ("give_up_writes", "recover", ["--force-new", "n1"])


def test_status_leaves_the_choice_between_unequal_logs_to_recover(spec: ClusterSpec) -> None:
    replies = silent("n3", suspect=True, leader=0, last_index=9)
    replies["n2"]["last_index"] = 12  # these entries may be of an older term
    fix = describe(spec, supervisor(n3="WrongCluster: missing"), replies)["fix_details"][-1]
    assert (fix["verb"], fix["args"]) == ("recover", [])


@pytest.mark.parametrize("voters", [[1, 2, 3], [1, 2, 3, 4, 5], [1, 2, 3, 4, 5, 6, 7]])
def test_recovery_is_advised_exactly_if_the_running_nodes_cannot_elect(spec: ClusterSpec, voters: list[int]) -> None:
    for kinds in product(("sound", "suspect", "repair"), repeat=3):
        said, votes = answers(leader=0), Votes()
        for number, kind in enumerate(kinds, 1):
            said[f"n{number}"] |= {"voters": voters, kind: True}
            votes.count(number, kind != "repair", kind == "suspect")
        status = describe(spec, supervisor(), said)
        is_stuck = votes.result(voters) != WON
        assert bool({"no_election", "majority_repairing", "voters_removed"} & set(codes(status))) == is_stuck, kinds
        assert [fix["verb"] for fix in status["fix_details"]] == ["recover"] * is_stuck, kinds


def test_cluster_with_a_suspect_voter_is_not_healthy(spec: ClusterSpec) -> None:
    said = answers()
    said["n2"]["suspect"] = True
    status = describe(spec, supervisor(), said)
    assert (status["state"], codes(status)) == ("degraded", ["node_suspect"])


@pytest.mark.parametrize(
    ("waits_ms", "state"), [([9_999] * 3, "healthy"), ([0, 0, 60_000], "healthy"), ([0, 10_000, 10_000], "degraded")]
)
def test_stall_counts_when_it_stops_the_writes(spec: ClusterSpec, waits_ms: list[int], state: str) -> None:
    said = answers()
    for number, wait_ms in enumerate(waits_ms, 1):
        said[f"n{number}"]["disk_wait_ms"] = wait_ms
    assert describe(spec, supervisor(), said)["state"] == state


def test_no_wipe_is_advised_while_the_election_needs_the_lost_voter(spec: ClusterSpec) -> None:
    status = describe(spec, supervisor(n3="DataLost: missing"), silent("n3", suspect=True, leader=0))
    assert [fix["first"] for fix in status["fix_details"]] == ["restore_data", "stop_if_lost"]


@pytest.mark.parametrize(("suspect", "leader"), [(False, 0), (True, 1)])
def test_majority_elects_without_suspects(spec: ClusterSpec, suspect: bool, leader: int) -> None:
    status = describe(spec, supervisor(n3="WrongCluster: missing"), silent("n3", suspect=suspect, leader=leader))
    assert "no_election" not in codes(status)
    wipe = [("start", ["n3", "--wipe"])] if leader else []
    assert [(fix["verb"], fix["args"]) for fix in status["fix_details"]] == [("start", ["n3"]), *wipe]


def test_missing_workers(spec: ClusterSpec) -> None:
    said = supervisor()
    said["processes"] += [
        {"name": f"n{i}.w1", "kind": "worker", "node": f"n{i}", "state": "restarting", "exit": "no room"}
        for i in (1, 2, 3)
    ]
    spec = msgspec.structs.replace(spec, settings=make_settings(workers=1))
    status = describe(spec, said, answers())
    facts = {"missing": 3, "expected": 3, "reason": "no room"}
    assert status["problem_details"] == [{"code": "workers_missing", "nodes": [], "facts": facts}]


def test_running_workers_are_not_missing_while_the_router_does_not_answer(spec: ClusterSpec) -> None:
    said = supervisor()
    worker = said["processes"][0] | {"kind": "worker"}
    said["processes"] += [worker | {"name": f"n{i}.w1", "node": f"n{i}"} for i in (1, 2, 3)]
    spec = msgspec.structs.replace(spec, settings=make_settings(workers=1))
    sent = {name: answer for name, answer in answers().items() if name != "router"}
    assert codes(describe(spec, said, sent)) == ["router_unreachable"]
    said["processes"][-1]["state"] = "restarting"
    assert describe(spec, said, sent)["problem_details"][-1]["facts"]["missing"] == 1


def test_directory_bytes_with_vanishing_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Logs are trimmed and checkpoints pruned at any time; their names may just have been read."""
    for name in ("a", "b", "c"):
        (tmp_path / name).write_bytes(bytes(10_000))
    whole = report.directory_bytes(str(tmp_path))
    real = os.scandir

    class Late:
        """All names are read; then a file goes."""

        def __init__(self, path: str) -> None:
            with real(path) as entries:
                self._entries = list(entries)
            os.unlink(self._entries[0].path)

        def __enter__(self) -> list[os.DirEntry[str]]:
            return self._entries

        def __exit__(self, *_: object) -> None:
            pass

    monkeypatch.setattr(os, "scandir", Late)
    assert report.directory_bytes(str(tmp_path)) == whole * 2 // 3


def with_membership(found: dict[str, dict[str, Any]], voters: list[int], index: int = 5) -> dict[str, dict[str, Any]]:
    for name, answer in found.items():
        if name != "router":
            answer |= {"voters": voters, "learners": [], "configuration_index": index}
    return found


@pytest.fixture
def flexible(spec: ClusterSpec) -> ClusterSpec:
    """Five nodes of which two accept a write."""
    settings = make_settings(workers=0, nodes=5, engine="paxos", accept_quorum=2)
    return msgspec.structs.replace(spec, settings=settings, nodes=tuple(NodeSpec(f"n{i}", i) for i in range(1, 6)))


def five(*names: str, leader: int = 0) -> dict[str, dict[str, Any]]:
    """The answers of these nodes of five."""
    said = answers(leader=leader)["n3"] | {"leader": leader, "voters": [1, 2, 3, 4, 5], "configuration_index": 0}
    roles = {f"n{leader}": {"role": "leader"}}
    return {name: said | roles.get(name, {}) for name in names} | {"router": {"workers": []}}


def test_flexible_quorums(flexible: ClusterSpec) -> None:
    quorums = describe(flexible, supervisor(), five("n1", "n2", "n3", "n4", "n5", leader=1))["quorums"]
    assert quorums == {"voters": 5, "write": 2, "write_may_be_down": 3, "leader": 4, "leader_may_be_down": 1}
    assert plain(report.describe_quorums(5, 0)) == {
        "voters": 5,
        "write": 3,
        "write_may_be_down": 2,
        "leader": 3,
        "leader_may_be_down": 2,
    }


@pytest.mark.parametrize(
    ("alive", "leader", "state", "problems"),
    [
        (("n1", "n2"), 1, "degraded", ["no_successor"]),
        (("n1",), 1, "no_quorum", ["no_proposer"]),
        (("n1", "n2", "n3", "n4"), 1, "degraded", []),
        (("n2", "n3", "n4", "n5"), 0, "degraded", ["no_leader"]),
        (("n2", "n3", "n4"), 0, "no_quorum", ["no_proposer", "no_leader"]),
    ],
)
def test_flexible_quorum_states(
    flexible: ClusterSpec, alive: tuple[str, ...], leader: int, state: str, problems: list[str]
) -> None:
    status = describe(flexible, supervisor(), five(*alive, leader=leader))
    assert status["state"] == state
    assert [code for code in codes(status) if code not in ("node_down", "node_unreachable")] == problems


def test_isolated_proposer_is_no_quorum(flexible: ClusterSpec) -> None:
    found = five("n1", "n2", "n3", leader=1)
    found["n1"]["faults"] = [
        {"kind": "cut", "direction": way, "peer": None, "delay_ms": 0, "loss": 0, "duplicate": 0, "seconds_left": None}
        for way in ("in", "out")
    ]
    assert describe(flexible, supervisor(), found)["state"] == "no_quorum"


def test_learner_does_not_count(spec: ClusterSpec) -> None:
    nodes = (*spec.nodes[:2], NodeSpec("n3", 4, JOINING))
    joining = msgspec.structs.replace(spec, nodes=nodes)
    told = supervisor() | {"change": {"nodes": 3, "text": "n3 catches up"}}
    status = describe(joining, told, with_membership(answers(), [1, 2]))
    assert [node["role"] for node in status["nodes"]] == ["leader", "follower", "learner"]
    assert (status["state"], status["quorum"], status["voters"]) == ("degraded", True, ["n1", "n2"])
    assert codes(status) == ["changing", "node_learner"]
    alone = {name: answer for name, answer in answers().items() if name != "n2"}
    assert describe(joining, told, with_membership(alone, [1, 2]))["state"] == "no_quorum"


def test_voters_of_latest_configuration(spec: ClusterSpec) -> None:
    found = with_membership(answers(), [1, 2, 3])
    found["n2"] |= {"voters": [1, 2], "configuration_index": 4}
    assert report.find_voters(spec, Replies.read(found).nodes) == [1, 2, 3]
    assert report.find_voters(spec, {}) == [1, 2, 3]


def test_leaving_node(spec: ClusterSpec) -> None:
    leaving = msgspec.structs.replace(spec, nodes=(*spec.nodes[:2], NodeSpec("n3", 3, LEAVING)))
    told = supervisor() | {"change": {"nodes": 2, "text": "n3 is removed"}}
    status = describe(leaving, told, with_membership(answers(), [1, 2, 3]))
    assert [node["role"] for node in status["nodes"]] == ["leader", "follower", "leaving"]
    assert (status["state"], codes(status)) == ("degraded", ["changing"])


@pytest.mark.parametrize("replica", ["lives", "has ended"])
def test_healthy_while_removed_node_drains(spec: ClusterSpec, replica: str) -> None:
    leaving = msgspec.structs.replace(spec, nodes=(*spec.nodes[:2], NodeSpec("n3", 3, LEAVING)))
    told = supervisor() | {"change": {"nodes": 2, "text": "n3.w1 finishes a task"}}
    found = with_membership(answers(), [1, 2])
    if replica == "has ended":
        del found["n3"]
    status = describe(leaving, told, found)
    assert (status["state"], status["problems"], status["draining"]) == ("healthy", [], ["n3"])
    assert status["nodes"][2]["role"] == ("draining" if replica == "lives" else "silent")
    wiped = describe(leaving, told | {"change": {"nodes": 3, "text": "n3 ends"}}, found)
    assert (wiped["state"], codes(wiped)) == ("degraded", ["changing"])


def test_lost_data_are_wiped(spec: ClusterSpec) -> None:
    refused = supervisor(n1="FormatTooNew: of a newer zcluster", n2="DataLost: missing")
    fixes = describe(spec, refused, silent("n1", "n2"))["fix_details"]
    assert (fixes[1]["verb"], fixes[1]["args"]) == ("start", ["n2", "--wipe"])


def test_no_wipe_without_majority(spec: ClusterSpec) -> None:
    refused = supervisor(n1="DataLost: missing", n2="DataLost: missing")
    fixes = describe(spec, refused, silent("n1", "n2"))["fix_details"]
    assert [(fix["verb"], fix["args"], fix["first"]) for fix in fixes] == [
        ("start", ["n1"], "restore_data"),
        ("start", ["n2"], "restore_data"),
        ("recover", [], "stop_if_lost"),
    ]


def test_silent_node_shows_last_numbers(spec: ClusterSpec) -> None:
    (spec.path / "run").mkdir(parents=True)
    describe(spec, supervisor(), answers())
    silent = {name: answer for name, answer in answers().items() if name != "n3"}
    node = describe(spec, supervisor(), silent)["nodes"][2]
    assert (node["commit_index"], node["stale"]) == (7, True)
    wiped = msgspec.structs.replace(spec, nodes=(*spec.nodes[:2], NodeSpec("n3", 4)))
    node = describe(wiped, supervisor(), silent)["nodes"][2]
    assert (node["commit_index"], node["stale"]) == (None, False)


def test_a_reply_is_printed_as_it_was_sent(spec: ClusterSpec) -> None:
    """Fields of a newer release or of a user's service stay, and those that an older release lacks do not appear."""
    sent = answers()
    sent["n1"]["novelty"] = sent["router"]["novelty"] = {"a": [1]}
    status = describe(spec, supervisor(), sent)
    assert (status["nodes"][0]["novelty"], status["router"]) == ({"a": [1]}, sent["router"])
    assert not {"streams", "files", "sent", "reply", "down_code"} & status["nodes"][0].keys()


def test_an_unreadable_reply_names_its_sender(spec: ClusterSpec) -> None:
    sent = answers()
    sent["n2"] |= {"name": "n2", "term": "three"}
    with pytest.raises(Conflict, match="the status of n2 cannot be read"):
        describe(spec, supervisor(), sent)


OLD, NEW = "0.12.0+20270106.90000.gffffffff", "0.12.0+20270106.100000.g00000000"


@pytest.mark.parametrize(
    ("versions", "subjects", "fixes"),
    [
        ({}, [], []),
        ({"n1": "0.13.0"}, [], []),
        (
            dict.fromkeys(["supervisor", "n1", "n2", "n3", "router"], "0.12.0"),
            ["supervisor", "n1", "n2", "n3", "router"],
            ["restart"],
        ),
        ({"n2": OLD, "router": OLD}, ["n2", "router"], ["restart n2 router"]),
        ({"n3.w1": OLD, "jobs.1": OLD}, ["n3", "jobs"], ["restart n3", "restart jobs"]),
        ({"supervisor": OLD}, ["supervisor"], ["restart router"]),
        ({"n2": OLD, "jobs.1": "0.11.0+20270104.112048.g9d955790"}, ["n2", "jobs"], ["down", "up"]),
        ({"n1": "0.1.20261227.135548+g28194d88"}, ["n1"], ["down", "up"]),
        ({"n1": None, "router": ""}, ["n1", "router"], ["down", "up"]),
        ({"jobs.2": OLD}, [], []),  # it has its own Python
    ],
)
def test_processes_of_an_older_zcluster_are_a_warning(
    spec: ClusterSpec, versions: dict[str, str | None], subjects: list[str], fixes: list[str]
) -> None:
    told = supervisor() | {"name": "supervisor"}
    told["processes"].append({"name": "n3.w1", "kind": "worker", "node": "n3", "state": "up", "pid": 7})
    told["job_runners"] = [{"name": f"jobs.{n}", "state": "running", "deployed": True, "pid": 8} for n in (1, 2)]
    spec.path.mkdir(parents=True, exist_ok=True)
    deployments.save(spec.path, [deployments.Deployment(module="shop", directory="/", python="/bin/other", number=2)])
    for process in (told, *told["processes"], *told["job_runners"]):
        process["version"] = versions.get(process["name"], NEW)
    status = report.describe(spec, SupervisorReply.read(told), Replies.read(answers()), installed_version=NEW)
    assert [(problem.code, list(problem.nodes)) for problem in status.problem_details] == [
        ("code_outdated", subjects)
    ] * bool(subjects)
    assert (status.state, [" ".join([fix.verb, *fix.args]) for fix in status.fix_details]) == ("healthy", fixes)
