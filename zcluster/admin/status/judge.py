"""Decide a cluster's state from the facts in its status, and name its problems and their fixes.

A killed node only needs a start. A node that refuses its data, or whose disk has failed, would refuse again, so its fix
removes the cause first. A node whose disk is full starts by itself once there is room.
"""

from collections.abc import Iterable
from typing import Final

from zcluster.admin.status.app_problems import explain_apps
from zcluster.admin.status.archive import explain_archive, has_stopped_archiving
from zcluster.admin.status.capacities import explain_capacities, explain_due_restarts
from zcluster.admin.status.histories import explain_histories
from zcluster.admin.status.job_problems import explain_jobs
from zcluster.admin.status.network import explain_network, in_touch
from zcluster.admin.status.open_problems import explain_further, is_storing_first_base
from zcluster.admin.status.records import DEGRADED, HEALTHY, NO_QUORUM, STOPPED, NodeStatus, Status
from zcluster.admin.status.shared_data import explain_shared_data
from zcluster.base.problems import (
    DATA_PROBLEMS,
    DISK_FULL,
    DIVERGED,
    OUT_OF_MEMORY,
    Fix,
    Problem,
    older_copy_text,
    text,
)
from zcluster.base.text import engine_words as words
from zcluster.base.text.formatting import age_text
from zcluster.config import FALLBACK_BALANCE, JOINING, LEAVING, MEMBER
from zcluster.consensus.quorum import prepare_quorum_size
from zcluster.system.deployments import ARCHIVER, GATEWAY, JOBS

STALLED_MS: Final = 10_000
DATA_LOST: Final = "DataLost"
BUSY_ADVICE: Final = "The machine may be short of processor time, or its disk slow; try again, or allow more time"
_FIRST: Final = {
    "FormatTooNew": "upgrade",
    "QuorumChanged": "restore_accept_quorum",
    "StorageError": "check_disk",
    DISK_FULL: "check_disk",
    OUT_OF_MEMORY: "free_memory",
    "": "see_log",
}
"""By failure code, the step that must precede the restart of a failed node. The default is to restore its data."""

Findings = tuple[list[Problem], list[Fix]]


def judge(status: Status, command: str) -> None:
    """Set the state, the quorum, the problems and the fixes of a status. `command`: see `problems.text`."""
    status.quorum, status.electable = judge_quorums(status)
    if status.supervisor is not None:
        status.state = judge_processes(status)
    if status.state == HEALTHY and any(problem.code in DATA_PROBLEMS for problem in _explain_data(status)[0]):
        status.state = DEGRADED
    if status.state == HEALTHY and has_stopped_archiving(status.archive):
        status.state = DEGRADED
    status.problem_details, status.fix_details = _explain(status)
    status.problems = [text(problem, command) for problem in status.problem_details]
    status.fix = [text(fix, command) for fix in status.fix_details]
    status.open_problem_details, status.open_fix_details = explain_open(status)
    status.open_problems = [text(problem, command) for problem in status.open_problem_details]
    status.open_fix = [text(fix, command) for fix in status.open_fix_details]


def explain_open(status: Status) -> Findings:
    """Return all open problems and their fixes, for a status that has its `problem_details` and `fix_details`."""
    problems, fixes = list(status.problem_details), list(status.fix_details)
    archive_problems, archive_fixes = explain_archive(status.archive)
    if is_storing_first_base(status.archive) and [problem.code for problem in archive_problems] == ["archive_behind"]:
        problems = [problem for problem in problems if problem not in archive_problems]
        fixes = [fix for fix in fixes if fix not in archive_fixes]
    if status.state == STOPPED:
        return problems, fixes
    further_problems, further_fixes = _gather(explain_further(status))
    return problems + further_problems, fixes + [fix for fix in further_fixes if fix not in fixes]


def judge_quorums(status: Status) -> tuple[bool, bool]:
    """Return (whether the cluster serves, or will once it has a leader; whether another leader could be elected).

    With majorities the two are equal. With a smaller accept quorum, a leader may continue although too few nodes are
    left to elect one. A node that is being repaired does not vote.
    """
    quorums = status.quorums
    cuts = status.network.cuts
    leader = status.leader
    able = [node.name for node in status.nodes if node.voter and node.responsive and not node.repair]
    electable = in_touch(able, cuts) >= quorums.leader
    leads = leader is not None and leader in able and in_touch(able, cuts, [leader]) >= quorums.write
    if leader is None and explain_histories(status)[0]:
        electable = False
    return leads or electable, electable


def may_have_quorum(status: Status) -> bool:
    """Whether there is a quorum, or would be with the nodes that run and have only not answered in time."""
    running = [node for node in status.nodes if node.voter and node.down is None and not node.paused]
    able = [node.name for node in running if not node.repair]
    return status.quorum or (
        status.supervisor is not None and in_touch(able, status.network.cuts) >= status.quorums.leader
    )


def judge_processes(status: Status) -> str:
    """Return the state of a running cluster, without regard to its data.

    A healthy cluster has a leader, a router, all its workers, equal states, no network fault, and members that all
    answer and are intact. A draining node is no longer a member.
    """
    if not status.quorum:
        return NO_QUORUM
    members = [node for node in status.nodes if node.name not in status.draining]
    is_healthy = (
        status.leader is not None
        and all(node.responsive and not node.repair and node.phase == MEMBER for node in members)
        and not _suspects(status)
        and not explain_histories(status)[0]
        and not _is_changing(status)
        and not _network_problems(status)
        and (status.verified is None or status.verified.equal)
        and status.router is not None
        and status.registered_workers == status.workers_expected
        and not any(worker.paused for worker in status.workers)
    )
    if is_healthy:
        return HEALTHY
    return DEGRADED


def _suspects(status: Status) -> list[str]:
    """Return the voters whose votes count only in an election that all voters join."""
    return [node.name for node in status.nodes if node.voter and node.reply is not None and node.reply.suspect]


def _is_changing(status: Status) -> bool:
    """Whether the membership is changing. A change that only waits for draining nodes to finish does not count."""
    if status.change is None:
        return False
    staying = len(status.nodes) - len(status.draining)
    is_only_draining = bool(status.draining) and staying == status.change.nodes
    return not is_only_draining


def _network_problems(status: Status) -> list[Problem]:
    return explain_network(status.network, [node.name for node in status.nodes])


def _explain(status: Status) -> Findings:
    """Return all problems of a cluster and their fixes, those of its processes first."""
    if status.state == STOPPED:
        return [Problem("stopped"), *explain_archive(status.archive)[0]], [Fix("up")]
    parts = (
        _explain_processes(status),
        explain_histories(status),
        _explain_data(status),
        _explain_balance(status),
        explain_deployments(status),
        _explain_gateway(status),
        explain_archive(status.archive),
        _explain_outdated(status),
        explain_due_restarts(status),
    )
    problems: list[Problem] = []
    fixes: list[Fix] = []
    for part_problems, part_fixes in parts:
        problems += part_problems
        fixes += part_fixes
    if _runs_old_release(status):  # the other commands would refuse
        fixes = [*(fix for fix in fixes if not fix.verb), Fix("down"), Fix("up")]
    return problems, fixes


def _runs_old_release(status: Status) -> bool:
    if not status.outdated:
        return False
    from zcluster.version import is_too_old  # in a clone, importing it runs git

    return any(map(is_too_old, status.outdated.values()))


def explain_deployments(status: Status) -> Findings:
    """Return the problems of jobs, services and consumers, and their fixes without duplicates."""
    of_jobs = explain_jobs(
        status.job_runners, status.job_queues or (), status.deployments_ignored, status.deployments_inactive
    )
    return _gather((*of_jobs, *explain_apps(status.services, status.consumers)))


def _gather(explained: Iterable[tuple[Problem, list[Fix]]]) -> Findings:
    """Separate problems from their fixes, and drop repeated fixes."""
    problems: list[Problem] = []
    fixes: list[Fix] = []
    for problem, remedies in explained:
        problems.append(problem)
        for fix in remedies:
            if fix not in fixes:
                fixes.append(fix)
    return problems, fixes


# -- the processes ----------------------------------------------------------------------------------------------------
def _explain_processes(status: Status) -> Findings:
    """Return the problems of the nodes, the network, the router and the workers, and their fixes."""
    problems: list[Problem] = []
    if status.change is not None and _is_changing(status):
        problems.append(Problem("changing", facts={"size": status.change.nodes, "waits": status.change.text}))
    for node in status.nodes:
        problem = _node_problem(node, status)
        if problem is not None:
            problems.append(problem)
    network_problems = _network_problems(status)
    problems += network_problems
    verified = status.verified
    states_differ = False
    if verified is not None and not verified.equal:
        states_differ = True
        problems.append(Problem("states_differ", tuple(verified.odd), {"index": verified.index}))
    problems += _quorum_problems(status)
    fixes = _start_fixes(status)
    if not status.leader:
        held = {"reason": "none is elected by itself during the hold"} if status.network.elections_held else {}
        problems.append(Problem("no_leader", facts={"role": words.leader_word(status.engine), **held}))
        if held and status.electable:
            fixes.append(Fix("stage", ("campaign", "NODE")))  # the logs and the drops decide who can win
        election_problems, election_fixes = _explain_election(status)
        problems += election_problems
        if not any(fix.verb == "recover" for fix in fixes):
            fixes += election_fixes
        if any(node.repair for node in status.nodes) and _intact_voters(status) < status.quorums.leader:
            problems.append(Problem("majority_repairing"))
            if not any(fix.verb == "recover" for fix in fixes):
                fixes.append(Fix("recover", (), "stop_to_recover"))
    elif suspects := _suspects(status):
        problems += [Problem("node_suspect", (name,)) for name in suspects]
        if all(node.responsive and not node.repair for node in status.nodes) and not network_problems:
            fixes.append(Fix("transfer", ("followers",), "if_it_lasts"))
    paused = [node.name for node in status.nodes if node.paused]
    if any(router.paused for router in status.routers):
        paused.append("router")
        problems.append(Problem("router_paused"))
    elif status.router is None:
        problems.append(Problem("router_unreachable"))
    workers = [worker.name for worker in status.workers if worker.paused and worker.node not in paused]
    problems += [Problem("worker_paused", (name,)) for name in workers]
    problems += _worker_problems(status)
    if paused or workers:
        fixes.append(Fix("resume", (*paused, *workers)))
    if network_problems:
        fixes.append(Fix("heal"))
    if states_differ:
        fixes.append(Fix("verify", ("--help",)))
    return problems, fixes


def _is_needed(node: NodeStatus, status: Status) -> bool:
    """Whether the node should run. Without a quorum even a leaving node should, to agree to its own removal."""
    return node.phase != LEAVING or not status.quorum


def _node_problem(node: NodeStatus, status: Status) -> Problem | None:
    """Return the node's most important problem, if it has one. A draining node may end at any moment."""
    about = (node.name,)
    if node.down is not None:
        if not _is_needed(node, status):
            return None
        facts = {"reason": node.failure or node.down.text or "starting", "failure": node.failure_code}
        return Problem("node_down", about, facts)
    if node.paused:
        return Problem("node_paused", about)
    if node.name in status.draining:
        return None
    if node.reply is None:
        return Problem("node_unreachable", about)
    if node.phase == JOINING:
        return Problem("node_learner", about)
    if node.repair:
        reason = older_copy_text(rolled_back=False) if node.reply.older_copy else node.reply.damage
        return Problem("node_repairing", about, {"reason": reason or "an earlier start found its log incomplete"})
    return None


def _intact_voters(status: Status) -> int:
    """Count the voters that are not known to lack data. Under a leader, a repair will soon be over."""
    lacking = [node for node in status.nodes if node.failure_code == DATA_LOST or (node.repair and not status.leader)]
    return status.quorums.voters - sum(node.voter for node in lacking)


def _start_fixes(status: Status) -> list[Fix]:
    """Return the fixes for the nodes that are down.

    A node that has lost its data must be wiped, which needs a quorum of the nodes that still have theirs.
    """
    down = [node for node in status.nodes if node.down is not None and _is_needed(node, status)]
    lost = [node.name for node in down if node.failure_code == DATA_LOST]
    can_wipe = _intact_voters(status) >= max(status.quorums.leader, status.quorums.write)
    if not status.leader and any(reply.suspect for reply in status.replies.values()):
        can_wipe = False  # the election would need the lost node's vote
    startable = tuple(node.name for node in down if not node.failure)
    fixes = []
    if startable:
        fixes.append(Fix("start", startable))
    failed = [node for node in down if node.failure and node.failure_code != DIVERGED]
    full = [node.name for node in failed if node.disk_full]
    if full:
        fixes.append(Fix("", (), "make_room", {"directory": status.directory, "nodes": full}))
    fixes += [_fix_failure(node, status.directory, can_wipe) for node in failed if not node.disk_full]
    if can_wipe and status.leader:
        refused = [fix.args[0] for fix in fixes if fix.first == "restore_data"]
        fixes += [Fix("start", (name, "--wipe"), "copy_from_peers", {"nodes": [name]}) for name in refused]
    if lost and not can_wipe:
        fixes.append(Fix("recover", (), "stop_if_lost", {"nodes": lost}))
    elif status.quorums.voters == 1 and any(fix.first == "restore_data" for fix in fixes):
        fixes.append(Fix("recover", (), "save_readable"))
    return fixes


def _fix_failure(node: NodeStatus, directory: str, can_wipe: bool) -> Fix:
    """Return the fix for a node that refuses to start: a wipe if its data is lost, or else a step before `start`."""
    if node.failure_code == DATA_LOST and can_wipe:
        return Fix("start", (node.name, "--wipe"))
    first = _FIRST.get(node.failure_code or "", "restore_data")
    return Fix("start", (node.name,), first, {"directory": directory, "nodes": [node.name]})


def _explain_election(status: Status) -> Findings:
    """Explain an election that fails for another reason than too few running nodes.

    After a power failure with weak durability or a rollback, it needs every voter, because any of them may be the only
    one that still has an acknowledged write. The voters are those that the logs name, which may be older copies.
    """
    replies = status.replies
    able = {node.replica_id: node.reply for node in status.nodes if node.reply is not None and not node.repair}
    if not replies:
        return [], []
    voters = {node.replica_id for node in status.nodes if node.voter}
    voters = set(max(able.values() or replies.values(), key=lambda reply: reply.configuration_index).voters) or voters
    needed = prepare_quorum_size(len(voters), status.accept_quorum or 0)
    suspects = {voter for voter in voters if voter in able and able[voter].suspect}
    existing = voters & {node.replica_id for node in status.nodes}
    repairing = {node.replica_id for node in status.nodes if node.repair}
    if existing != voters and len(existing - suspects - repairing) < needed:
        return [Problem("voters_removed")], [Fix("recover", (), "stop_to_recover")]
    missing = [node for node in status.nodes if node.replica_id in voters and node.replica_id not in able]
    if not missing or not suspects or len(voters & able.keys() - suspects) >= needed:
        return [], []
    names = [node.name for node in missing]
    if all(node.repair for node in missing):
        reason = "a node that needs a repair cannot vote, and only a leader can repair it"
        return [Problem("no_election", tuple(names), {"reason": reason})], [Fix("recover", (), "stop_to_recover")]
    best = max(replies, key=lambda name: replies[name].term)
    are_level = len({reply.last_index for reply in replies.values()}) == 1  # else only `recover` can rank the logs
    force = Fix("recover", ("--force-new", best) if are_level else (), "give_up_writes", {"nodes": names})
    return [Problem("no_election", tuple(names))], [force]


def _quorum_problems(status: Status) -> list[Problem]:
    """Return the problems specific to flexible quorums. For majorities the headline is enough."""
    if not status.accept_quorum or status.electable:
        return []
    facts = {"needed": status.quorums.leader, "voters": status.quorums.voters}
    if status.leader and status.quorum:
        return [Problem("no_successor", (status.leader,), facts)]
    return [Problem("no_proposer", (), facts)]


def _worker_problems(status: Status) -> list[Problem]:
    """Report the missing workers, with the causes of their deaths where those are known."""
    missing = status.workers_expected - status.registered_workers
    if status.router is None:  # only the router knows which workers have registered
        missing = len(status.workers_down)
    if missing <= 0:
        return []
    reason = ", ".join(dict.fromkeys(worker.exit for worker in status.workers_down if worker.exit))
    return [Problem("workers_missing", (), {"missing": missing, "expected": status.workers_expected, "reason": reason})]


def _explain_balance(status: Status) -> Findings:
    """Return the warning about a user's balancing policy that has failed, and its fix."""
    policy = status.router.policy if status.router is not None else None
    if policy is None or not policy.failures:
        return [], []
    facts = {"policy": status.balance, "fallback": FALLBACK_BALANCE, "failures": policy.failures}
    code = "balance_failing" if policy.active else "balance_replaced"
    return [Problem(code, (), facts | {"reason": policy.error})], [Fix("restart", ("router",), "mend_policy")]


def _explain_gateway(status: Status) -> Findings:
    """Return the problem of a gateway that is paused or cannot start, and its fix."""
    gateway = status.gateway
    if gateway is not None and gateway.paused:
        return [Problem("gateway_failed", (), {"reason": "it is paused"})], [Fix("resume", (GATEWAY,))]
    if gateway is not None and gateway.error is not None:
        return [Problem("gateway_failed", (), {"reason": gateway.error})], [Fix("logs", (GATEWAY,))]
    return [], []


def _explain_outdated(status: Status) -> Findings:
    """Return the warning about processes that an older zcluster started, and the restarts that upgrade them."""
    staying = [node.name for node in status.nodes if node.phase != LEAVING]
    owners = {name.partition(".")[0] for name in status.outdated}  # a worker's node, or "jobs" for a job runner
    subjects = [name for name in ("supervisor", *staying, "router", JOBS, GATEWAY, ARCHIVER) if name in owners]
    if not subjects:
        return [], []
    nodes = [name for name in staying if name in owners]
    fixes = []
    if nodes == staying:
        fixes.append(Fix("restart"))
    elif "router" in owners:
        fixes.append(Fix("restart", (*nodes, "router")))
    elif nodes:
        fixes.append(Fix("restart", tuple(nodes)))
    if JOBS in owners:
        fixes.append(Fix("restart", (JOBS,)))
    if nodes != staying:
        fixes += [Fix("restart", (name,)) for name in (GATEWAY, ARCHIVER) if name in owners]
    running = ", ".join(sorted(set(status.outdated.values())))
    problem = Problem("code_outdated", tuple(subjects), {"running": running, "installed": status.installed_version})
    return [problem], fixes or [Fix("restart", ("router",))]  # any restart replaces an outdated supervisor


# -- the data ---------------------------------------------------------------------------------------------------------
def _explain_data(status: Status) -> Findings:
    """Return the problems of the capacities, the disk, the stream segments and the shared data, and their fixes."""
    problems, fixes = explain_capacities(status)
    if stall := _stall_problem(status):
        problems.append(stall)
        fixes.append(Fix("", (), "unblock_disk", {"directory": status.directory}))
    segment_problems, segment_fixes = _explain_segments(status)
    shared_problems, shared_fixes = explain_shared_data(status.shared_data)
    return problems + segment_problems + shared_problems, fixes + segment_fixes + shared_fixes


def _stall_problem(status: Status) -> Problem | None:
    """Return the problem of stalled disks, unless the other nodes take the writes. `node_stuck` reports that case."""
    waits = {name: reply.disk_wait_ms or 0 for name, reply in status.replies.items()}
    stalled = tuple(name for name, wait_ms in waits.items() if wait_ms >= STALLED_MS)
    working = [node for node in status.nodes if node.voter and node.responsive and node.name not in stalled]
    if not stalled or (status.leader and len(working) >= status.quorums.write):
        return None
    seconds = max(waits.values()) // 1000
    return Problem("disk_stalled", stalled, {"seconds": seconds, "age": age_text(seconds)})


def _explain_segments(status: Status) -> Findings:
    """Return the problems of stream segments, and their fixes. A node repairs a damaged one by itself."""
    by_node = {name: reply.files for name, reply in status.replies.items() if reply.files is not None}
    problems = [
        Problem("segments_unwritten", (name,), {"reason": files.failure})
        for name, files in by_node.items()
        if files.failure
    ]
    low_on_disk = tuple(name for name, files in by_node.items() if files.disk_is_low)
    if low_on_disk:
        problems.append(Problem("disk_low", low_on_disk))
    fixes = []
    if problems:
        fixes.append(Fix("streams", (), "free_space", {"directory": status.directory}))
    lost = max((files.lost for files in by_node.values()), default=0)
    if lost:
        problems.append(Problem("segments_lost", (), {"count": lost}))
        fixes.append(Fix("verify"))
    damaged = tuple(name for name, files in by_node.items() if files.damaged > files.lost)
    if damaged:
        problems.append(Problem("segments_damaged", damaged))
    return problems, fixes
