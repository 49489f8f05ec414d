"""The status of a cluster as one dictionary: what `status --json` prints and other programs rely on.

Pure but for reading a process's age, CPU time, memory and disk use: everything asked of other processes is handed in.

A node that was killed is started. One that refuses its data, or whose disk has failed, would only refuse again: first
its cause has to go. One whose disk is full starts by itself when there is room.
"""

from __future__ import annotations

import os
import time
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import msgspec

from zcluster import config, events
from zcluster.admin import faults
from zcluster.admin.access import find_leader
from zcluster.admin.job_problems import explain_jobs
from zcluster.base.types import Index
from zcluster.config import JOINING, LEAVING, MEMBER, ClusterSpec, NodeSpec
from zcluster.consensus.quorum import accept_quorum_size, service_quorum_size
from zcluster.status.problems import DISK_FULL, OUT_OF_MEMORY, Failure, Fix, Problem, age_text, details, text
from zcluster.system import process as system
from zcluster.system import run_files
from zcluster.text import engine_words as words

FORMAT: Final = 1
HEALTHY: Final = "healthy"
DEGRADED: Final = "degraded"
NO_QUORUM: Final = "no_quorum"
STOPPED: Final = "stopped"
QUOTA_NEAR_PERCENT: Final = 80
QUOTA_REACHED_PERCENT: Final = 99
"""Writes are refused before they pass the quota, so a full store is a little below it. The same holds for streams."""
DATA_PROBLEMS: Final = frozenset({"segments_lost", "segments_unwritten", "disk_low", "quota_reached", "streams_full"})
"""The problems with which data is lost or refused. They make a cluster degraded although all of its processes run."""
LOOK_BACK: Final = 1_000
"""Events that are read to see whether a difference was told already."""

Map = dict[str, Any]


def describe(
    spec: ClusterSpec,
    supervisor: Map | None,
    answers: Mapping[str, Map],
    *,
    measured: bool = True,
    job_queues: list[Map] | None = None,
) -> Map:
    """Build the status of a cluster.

    Args:
        supervisor: its answer to `status`; None: nothing runs.
        answers: what replicas and the router said of themselves, by process name; absent: silent.
        measured: with the processor time and memory of each process, which cost a moment.
        job_queues: see `overview.queues`; None: not known.
    """
    processes = {p["name"]: p for p in supervisor["processes"]} if supervisor is not None else {}
    leader, term = find_leader(spec, answers)
    voters = find_voters(spec, answers)
    nodes = _describe_nodes(spec, processes, answers, leader, voters)
    router = answers.get("router") or {}
    workers = _describe_workers(spec, processes, router)
    routers = [_process(p) for p in processes.values() if p["kind"] == "router" and p["state"] == "up"]
    report: Map = {
        "format": FORMAT,
        "cluster": spec.name,
        "cluster_id": spec.cluster_id,
        "state": STOPPED,
        "engine": spec.settings.engine,
        "accept_quorum": spec.settings.accept_quorum,
        "quorums": describe_quorums(len(voters), spec.settings.accept_quorum),
        "durability": spec.settings.durability,
        "transport": spec.settings.transport,
        "balance": spec.settings.balance,
        "leader": leader,
        "term": max([term, *(a.get("term", 0) for a in answers.values())]),
        "quorum": False,
        "voters": [n["name"] for n in nodes if n["voter"]],
        "draining": [n["name"] for n in nodes if n["phase"] == LEAVING and not n["voter"]],
        "change": (supervisor or {}).get("change"),
        "nodes": nodes,
        "network": faults.describe([n["name"] for n in nodes], {n["name"]: n.get("faults", ()) for n in nodes}),
        "routers": routers,
        "workers": workers,
        "workers_down": _describe_workers_down(processes),
        "workers_expected": sum(n.phase != LEAVING for n in spec.nodes) * spec.settings.workers,
        "queued": router.get("queued", 0),
        "tasks_per_s": router.get("tasks_per_s", 0.0),
        "router": router or None,
        "actors": [],
        "job_queues": job_queues,
        "job_runners": (supervisor or {}).get("job_runners", []),
        "deployments_ignored": (supervisor or {}).get("deployments_ignored"),
        "supervisor": {"pid": supervisor["pid"], "version": supervisor["version"]} if supervisor else None,
        "directory": spec.directory,
        "ephemeral": spec.ephemeral,
    }
    report["quorum"], report["electable"] = judge_quorums(report)
    report["verified"] = compare_digests(answers)
    if supervisor is not None:
        report["state"] = judge(report)
    report |= _describe_problems(report)
    if measured:
        for process in (*nodes, *workers, *routers):
            if process["pid"] is not None:
                process |= _usage(process)
    return report


def _describe_workers_down(processes: Mapping[str, Map]) -> list[Map]:
    return [
        {"name": process["name"], "exit": process["exit"]}
        for process in processes.values()
        if process["kind"] == "worker" and process["state"] == "restarting"
    ]


def _describe_workers(spec: ClusterSpec, processes: Mapping[str, Map], router: Map) -> list[Map]:
    staying = {name for node in spec.nodes if node.phase != LEAVING for name in spec.worker_names(node.name)}
    registered = {w["name"] for w in router.get("workers", ())}
    return [
        {**_process(p), "node": p["node"], "registered": p["name"] in registered, "draining": p["name"] not in staying}
        for p in processes.values()
        if p["kind"] == "worker" and p["state"] == "up"
    ]


def _describe_problems(report: Map) -> Map:
    """Return the fields that name the problems of a status and their fixes, as text and as codes."""
    command = config.command(Path(report["directory"]), "zcluster")
    problems, fixes = explain(report)
    return {
        "problems": [text(problem, command) for problem in problems],
        "problem_details": details(problems),
        "fix": [text(fix, command) for fix in fixes],
        "fix_details": details(fixes),
    }


def _describe_nodes(
    spec: ClusterSpec, processes: Mapping[str, Map], answers: Mapping[str, Map], leader: str | None, voters: list[int]
) -> list[Map]:
    """All rows, with what only the others show: who is a member, and how far each is behind the leader."""
    seen = _seen(spec, answers)
    nodes = [describe_node(spec, n.name, processes, answers.get(n.name), seen.get(n.name)) for n in spec.nodes]
    commit_index = next((n["commit_index"] for n in nodes if n["name"] == leader), None)
    for node in nodes:
        node |= _membership(spec.node(node["name"]), node, voters)
        applied = node["last_applied"]
        lags = commit_index is not None and applied is not None
        node["lag"] = max(0, commit_index - applied) if lags else None
    return nodes


def describe_node(
    spec: ClusterSpec, name: str, processes: Mapping[str, Map], answer: Map | None, last: Map | None
) -> Map:
    """One row. Of a silent node, the numbers are those last seen (`stale`), or None."""
    process = processes.get(name, {})
    up = process.get("state") == "up"
    known = answer or last or {}
    if answer is not None:
        role = answer.get("role", "unknown")
    elif not up:
        role = "failed" if process.get("failure") else "down"
    else:
        role = "paused" if process["paused"] else "silent"
    node = {
        **(answer or {}),
        "name": name,
        "replica_id": spec.replica_id(name),
        "repair": bool((answer or {}).get("repair")),
        "role": role,
        "pid": None,
        "state": "up" if up else "down",
        "paused": False,
        "responsive": answer is not None,
        "stale": answer is None and last is not None,
        "term": known.get("term"),
        "commit_index": known.get("commit_index"),
        "last_applied": known.get("last_applied"),
        "checkpoint_index": known.get("checkpoint_index"),
        "disk_bytes": (answer or {}).get("disk_bytes") or directory_bytes(str(spec.data_directory(name))),
        "restarts": process.get("restarts", 0),
        "failure": process.get("failure"),
        "failure_code": Failure.parse(process["failure"]).code if process.get("failure") else None,
        "disk_full": process.get("disk_full", False),
    }
    if up:
        node |= _process(process)
    else:
        reason, since_ms = process.get("down_reason"), process.get("down_since_ms")
        if reason is None:
            reason, since_ms = process.get("exit"), process.get("exit_ms")
        node["down_reason"] = reason
        node["down_code"] = _down_code(process.get("failure"), reason)
        node["down_seconds"] = round(time.time() - since_ms / 1000, 1) if since_ms else None
        node["down_text"] = f"{reason} {age_text(node['down_seconds'])} ago" if reason and since_ms else reason
    return node


def _down_code(failure: str | None, reason: str | None) -> str:
    """How a node went down: "failed", "killed", "stopped", or "down"."""
    if failure:
        return "failed"
    return "killed" if reason in system.signal_names() else "stopped" if reason == "stopped" else "down"


def describe_quorums(voters: int, accept_quorum: int) -> Map:
    """How many of the voters it takes to write, and to elect one that can; and so how many may be down for each."""
    write = accept_quorum_size(voters, accept_quorum)
    leader = service_quorum_size(voters, accept_quorum)
    return {
        "voters": voters,
        "write": write,
        "write_may_be_down": voters - write,
        "leader": leader,
        "leader_may_be_down": voters - leader,
    }


def judge_quorums(report: Map) -> tuple[bool, bool]:
    """Return (whether the cluster serves, or will once it has a leader; whether another leader could be elected).

    With majorities the two are equal. With a smaller accept quorum, a leader may continue although too few nodes are
    left to elect one.
    """
    quorums, cuts = report["quorums"], report["network"]["cuts"]
    able = [n["name"] for n in report["nodes"] if n["voter"] and n["responsive"] and not n["repair"]]
    touch = faults.in_touch(able, cuts)
    electable = touch >= quorums["leader"]
    leads = report["leader"] in able and faults.in_touch(able, cuts, [report["leader"]]) >= quorums["write"]
    return leads or electable, electable


def find_voters(spec: ClusterSpec, answers: Mapping[str, Map]) -> list[int]:
    """Return the voters' replica ids from the latest configuration that any node reports; else all replicas."""
    known = [(a["configuration_index"], a["voters"]) for a in answers.values() if a.get("voters")]
    return list(max(known)[1]) if known else [n.replica_id for n in spec.nodes]


def _membership(node_spec: NodeSpec, node: Map, voters: Collection[int]) -> Map:
    """Its part in the cluster. The role of a living one that has no vote (yet, or any more) says so."""
    voter = node_spec.replica_id in voters
    role = node["role"]
    if node["responsive"] and node_spec.phase == LEAVING:
        role = "leaving" if voter else "draining"
    elif node["responsive"] and not voter:
        role = "learner"
    return {"voter": voter, "phase": node_spec.phase, "role": role}


def _registered(report: Map) -> int:
    """Workers that the router knows, but for those that drain."""
    return sum(w["registered"] and not w["draining"] for w in report["workers"])


def _process(process: Map) -> Map:
    """A living process."""
    stat = system.read_stat(process["pid"])
    return {
        "name": process["name"],
        "pid": process["pid"],
        "state": "up",
        "paused": process["paused"],
        "restarts": process["restarts"],
        "uptime_seconds": round(stat.age_seconds, 1) if stat is not None else 0.0,
    }


def _usage(process: Map) -> Map:
    """Return the resource usage of a live process. `cpu_percent` is the mean since its start."""
    cpu_s, rss_bytes = system.read_usage(process["pid"])
    age_s = max(0.1, process["uptime_seconds"])
    return {"cpu_seconds": round(cpu_s, 2), "cpu_percent": round(100 * cpu_s / age_s, 1), "rss_bytes": rss_bytes}


def compare_digests(answers: Mapping[str, Map]) -> Map | None:
    """The newest comparison of the replicas' states: {"index", "equal", "nodes": those compared, "odd": those that
    differ from most}. One that found a difference outweighs all later ones. None: there are no two digests of one
    index."""
    by_index: dict[int, dict[str, str]] = {}
    for name, answer in answers.items():
        for index, digest in (answer.get("digests") or {}).items():
            by_index.setdefault(int(index), {})[name] = digest
    compared = {
        index: digests
        for index, digests in sorted(by_index.items())
        if len(digests) > 1 and not _is_undecided(index, digests, answers)
    }
    differing = [index for index, digests in compared.items() if len(set(digests.values())) > 1]
    if not compared:
        return None
    index = differing[-1] if differing else max(compared)
    odd = odd_ones(compared[index])
    return {"index": index, "equal": not odd, "nodes": sorted(compared[index]), "odd": odd}


def _is_undecided(index: int, digests: Mapping[str, str], answers: Mapping[str, Map]) -> bool:
    """Whether they differ, and a replica that follows the leader is about to tell which of them is the odd one."""
    return len(odd_ones(digests)) == len(digests) and any(
        answer.get("leader") and (answer["last_applied"] < index or answer.get("digesting") == index)
        for name, answer in answers.items()
        if name not in digests
    )


def odd_ones(digests: Mapping[str, str]) -> list[str]:
    """Whose digest is not that of a majority of those compared; all of them, where there is no such majority."""
    counts = Counter(digests.values())
    digest, count = counts.most_common(1)[0]
    if count * 2 <= len(digests):
        return sorted(digests) if len(counts) > 1 else []
    return sorted(name for name, other in digests.items() if other != digest)


def judge(report: Map) -> str:
    """Return the state of a running cluster: that of its processes, or degraded if data is lost or refused."""
    state = judge_processes(report)
    problems, _ = _data_problems(report)
    return DEGRADED if state == HEALTHY and any(problem.code in DATA_PROBLEMS for problem in problems) else state


def judge_processes(report: Map) -> str:
    """healthy: every node answers and is sound, no state differs, a leader, the router, all workers registered and none
    paused, and no fault in the network. A node that drains is none any more.
    no_quorum: not as many nodes answer that may vote and are in touch as it takes, see `judge_quorums`; one that
    repairs itself may not vote."""
    if not report["quorum"]:
        return NO_QUORUM
    if faults.find_problems(report["network"], [n["name"] for n in report["nodes"]]):
        return DEGRADED
    staying = [n for n in report["nodes"] if n["name"] not in report["draining"]]
    nodes_up = all(n["responsive"] and not n["repair"] and n["phase"] == MEMBER for n in staying)
    nodes_up = nodes_up and not _is_changing(report)
    registered = _registered(report)
    frozen = any(w["paused"] for w in report["workers"])
    complete = report["router"] is not None and registered == report["workers_expected"] and not frozen
    alike = report["verified"] is None or report["verified"]["equal"]
    return HEALTHY if nodes_up and alike and report["leader"] and complete else DEGRADED


def _is_changing(report: Map) -> bool:
    """Whether there is more to a change than that nodes which are no members any more finish their tasks."""
    change, draining = report["change"], len(report["draining"])
    return change is not None and not (draining and len(report["nodes"]) - draining == change["nodes"])


def explain(report: Map) -> tuple[list[Problem], list[Fix]]:
    """Return the cluster's problems and their fixes."""
    if report["state"] == STOPPED:
        return [Problem("stopped")], [Fix("up")]
    problems: list[Problem] = []
    if _is_changing(report):
        change = report["change"]
        problems.append(Problem("changing", facts={"size": change["nodes"], "waits": change["text"]}))
    needed = [n for n in report["nodes"] if n["phase"] != LEAVING or not report["quorum"]]  # to agree to their removal
    down = [node for node in needed if node["state"] == "down"]
    problems += [p for n in report["nodes"] if (p := _node_problem(n, report)) is not None]
    broken = faults.find_problems(report["network"], [n["name"] for n in report["nodes"]])
    problems += broken
    verified = report["verified"] or {"equal": True}
    if not verified["equal"]:
        problems.append(Problem("states_differ", tuple(verified["odd"]), {"index": verified["index"]}))
    problems += _quorum_problems(report)
    force: list[Fix] = []
    if not report["leader"]:
        problems.append(Problem("no_leader", facts={"role": words.leader_word(report["engine"])}))
        election, force = _election(report["nodes"])
        problems += election
    if sum(n["repair"] for n in report["nodes"]) > len(report["nodes"]) // 2:
        problems.append(Problem("majority_repairing"))
    paused = [n["name"] for n in report["nodes"] if n["state"] != "down" and n["paused"]]
    if any(router["paused"] for router in report["routers"]):
        paused.append("router")
        problems.append(Problem("router_paused"))
    elif report["router"] is None:
        problems.append(Problem("router_unreachable"))
    workers = [w["name"] for w in report["workers"] if w["paused"] and w["node"] not in paused]
    problems += [Problem("worker_paused", (name,)) for name in workers]
    problems += _worker_problems(report, _registered(report))
    fixes = _start_fixes(down, report) + force
    fixes += [Fix("resume", (*paused, *workers))] if paused or workers else []
    fixes += [Fix("heal")] if broken else []
    fixes += [] if verified["equal"] else [Fix("verify", ("--help",))]
    for more_problems, more_fixes in (_data_problems(report), _balance_problems(report), explain_jobs(report)):
        problems += more_problems
        fixes += more_fixes
    return problems, fixes


def _data_problems(report: Map) -> tuple[list[Problem], list[Fix]]:
    """Return the problems of the store and the streams, and their fixes."""
    problems: list[Problem] = []
    fixes: list[Fix] = []
    if facts := _nearly_full(report, "store_bytes", "quota_bytes"):
        is_full = facts["percent"] >= QUOTA_REACHED_PERCENT
        problems.append(Problem("quota_reached" if is_full else "quota_near", (), facts))
        larger = 2 * max(facts["store_bytes"], facts["quota_bytes"])
        fixes.append(Fix("up", ("--quota-bytes", str(larger)), "delete_keys"))
    if facts := _nearly_full(report, "streams_bytes", "streams_bytes_max"):
        is_full = facts["percent"] >= QUOTA_REACHED_PERCENT
        problems.append(Problem("streams_full" if is_full else "streams_near_full", (), facts))
        fixes.append(Fix("streams", (), "trim_streams"))
    segment_problems, segment_fixes = _segment_problems(report)
    return problems + segment_problems, fixes + segment_fixes


def _segment_problems(report: Map) -> tuple[list[Problem], list[Fix]]:
    """Return the problems of stream segments, and their fixes. A node repairs a damaged one by itself."""
    files = {node["name"]: node["files"] for node in report["nodes"] if node.get("files")}
    problems = [
        Problem("segments_unwritten", (name,), {"reason": of["failure"]}) for name, of in files.items() if of["failure"]
    ]
    if low := tuple(name for name, of in files.items() if of["disk_is_low"]):
        problems.append(Problem("disk_low", low))
    fixes = [Fix("streams", (), "free_space", {"directory": report["directory"]})] if problems else []
    if lost := max((of["lost"] for of in files.values()), default=0):
        problems.append(Problem("segments_lost", (), {"count": lost}))
        fixes.append(Fix("verify"))
    if damaged := tuple(name for name, of in files.items() if of["damaged"] > of["lost"]):
        problems.append(Problem("segments_damaged", damaged))
    return problems, fixes


def _balance_problems(report: Map) -> tuple[list[Problem], list[Fix]]:
    """Return the warning about a user's balancing policy that has failed, and its fix."""
    policy = (report["router"] or {}).get("policy")
    if not policy or not policy["failures"]:
        return [], []
    facts = {"policy": report["balance"], "fallback": config.FALLBACK_BALANCE, "failures": policy["failures"]}
    code = "balance_failing" if policy["active"] else "balance_replaced"
    return [Problem(code, (), facts | {"reason": policy["error"]})], [Fix("restart", ("router",), "mend_policy")]


def _nearly_full(report: Map, size_field: str, limit_field: str) -> Map | None:
    """Return a size, its limit and the percentage if it is near the limit, from the node that is furthest ahead."""
    nodes = [node for node in report["nodes"] if node.get(limit_field)]
    if not nodes:
        return None
    newest = max(nodes, key=lambda node: node["last_applied"])
    percent = 100 * newest[size_field] // newest[limit_field]
    if percent < QUOTA_NEAR_PERCENT:
        return None
    return {size_field: newest[size_field], limit_field: newest[limit_field], "percent": percent}


def _node_problem(node: Map, report: Map) -> Problem | None:
    """The first thing that is wrong with a node, if any. One that drains may end at any moment."""
    about = (node["name"],)
    if node["state"] == "down":
        if node["phase"] == LEAVING and report["quorum"]:
            return None
        reason = node["failure"] or node["down_text"] or "starting"
        return Problem("node_down", about, {"reason": reason, "failure": node["failure_code"]})
    if node["paused"]:
        return Problem("node_paused", about)
    if node["name"] in report["draining"]:
        return None
    if not node["responsive"]:
        return Problem("node_unreachable", about)
    if node["phase"] == JOINING:
        return Problem("node_learner", about)
    if node["repair"]:
        return Problem("node_repairing", about, {"reason": node.get("damage") or "damaged data"})
    return None


DATA_LOST: Final = "DataLost"
_FIRST: Final = {
    "FormatTooNew": "upgrade",
    "QuorumChanged": "restore_accept_quorum",
    "StorageError": "check_disk",
    DISK_FULL: "check_disk",
    OUT_OF_MEMORY: "free_memory",
    "": "see_log",
}
"""Choose the step that must precede the restart of a failed node; by default, restoring its data."""


def _start_fixes(nodes: Sequence[Map], report: Map) -> list[Fix]:
    """For nodes that are down.

    A node whose data are lost is to be wiped. But the others have to agree to it: where too few of them have their
    data, it can only be refused.
    """
    lost = [node["name"] for node in nodes if node["failure_code"] == DATA_LOST]
    quorums = report["quorums"]
    keeping = quorums["voters"] - sum(name in report["voters"] for name in lost)
    hopeless = bool(lost) and keeping < max(quorums["leader"], quorums["write"])
    plain = [node["name"] for node in nodes if not node["failure"]]
    fixes = [Fix("start", tuple(plain))] if plain else []
    failed = [node for node in nodes if node["failure"]]
    if full := [node["name"] for node in failed if node["disk_full"]]:
        fixes.append(Fix("", (), "make_room", {"directory": report["directory"], "nodes": full}))
    fixes += [_after_failure(node, report["directory"], hopeless) for node in failed if not node["disk_full"]]
    if hopeless:
        fixes.append(Fix("recover", (), "stop_if_lost", {"nodes": lost}))
    return fixes


def _after_failure(node: Map, directory: str, hopeless: bool) -> Fix:
    name, code = node["name"], node["failure_code"]
    if code == DATA_LOST and not hopeless:
        return Fix("start", (name, "--wipe"))
    return Fix("start", (name,), _FIRST.get(code, "restore_data"), {"directory": directory, "nodes": [name]})


def _election(nodes: Sequence[Map]) -> tuple[list[Problem], list[Fix]]:
    """(problems, fixes) where no leader can be elected because the power went in a weak durability mode: a majority is
    not enough then, since any voter may be the only one that still has what was acknowledged."""
    absent = [node["name"] for node in nodes if not node["responsive"]]
    if not absent or not any(node.get("suspect") for node in nodes):
        return [], []
    candidates = [node for node in nodes if node["responsive"]]
    best = max(candidates, key=lambda node: (node.get("term") or 0, node.get("last_index") or 0))["name"]
    force = Fix("recover", ("--force-new", best), "give_up_writes", {"nodes": absent})
    return [Problem("no_election", tuple(absent))], [force]


def _quorum_problems(report: Map) -> list[Problem]:
    """Return the problems specific to flexible quorums. For majorities the headline is enough."""
    if not report["accept_quorum"] or report["electable"]:
        return []
    takes = {"needed": report["quorums"]["leader"], "voters": report["quorums"]["voters"]}
    if report["leader"] and report["quorum"]:
        return [Problem("no_successor", (report["leader"],), takes)]
    return [Problem("no_proposer", (), takes)]


def _worker_problems(report: Map, registered: int) -> list[Problem]:
    """Workers that are missing, and why they died where that is known."""
    expected = report["workers_expected"]
    missing = expected - registered
    if missing <= 0:
        return []
    reasons = dict.fromkeys(worker["exit"] for worker in report["workers_down"] if worker["exit"])
    return [Problem("workers_missing", (), {"missing": missing, "expected": expected, "reason": ", ".join(reasons)})]


def directory_bytes(path: str) -> int:
    """Bytes that a directory takes on disk (allocated blocks), files below it included."""
    total = 0
    with suppress(OSError), os.scandir(path) as entries:
        for entry in entries:
            with suppress(OSError):  # it has gone meanwhile; the others are still there
                if entry.is_dir(follow_symlinks=False):
                    total += directory_bytes(entry.path)
                else:
                    total += entry.stat(follow_symlinks=False).st_blocks * 512
    return total


_KEPT: Final = ("term", "commit_index", "last_applied", "checkpoint_index")


def _seen(spec: ClusterSpec, answers: Mapping[str, Map]) -> dict[str, Map]:
    """Return the last known numbers of each node, updated with this status, and save them for the next one.

    The file is keyed by replica id, because a removed or wiped node's name may be reused by a different replica.
    """
    path = spec.path / "run" / "seen"
    ids = {n.name: str(n.replica_id) for n in spec.nodes}
    try:
        kept = msgspec.json.decode(path.read_bytes(), type=dict[str, Map])
    except (OSError, msgspec.MsgspecError):
        kept = {}
    seen = {replica: numbers for replica, numbers in kept.items() if replica in ids.values()}
    fresh = {ids[name]: {k: a.get(k) for k in _KEPT} for name, a in answers.items() if name in ids}
    if fresh:
        seen |= fresh
        try:
            run_files.write_file(path, msgspec.json.encode(seen))
        except OSError:
            pass  # going down, or a full disk: only the numbers of dead nodes are lost
    return {name: seen[replica] for name, replica in ids.items() if replica in seen}


def tell_difference(directory: Path, index: Index, odd: list[str], digests: Mapping[str, str] | None = None) -> None:
    """In the event file, once: `status` sees the same difference each time."""
    told = events.read(directory, LOOK_BACK)
    if not any(event["event"] == "diverged" and event.get("index") == index for event in told):
        events.record(directory, "diverged", index=index, odd=odd, digests=digests)
