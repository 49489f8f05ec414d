"""Build a cluster's `Status` from the replies of its processes.

The caller has asked the processes. This module reads only their age, processor time and memory, the disk usage, and the
numbers that an earlier status saw. `status.judge` decides what the facts mean.
"""

from __future__ import annotations

import os
import time
from collections.abc import Collection, Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from zcluster import config, events
from zcluster.admin.access import Replies, find_leader
from zcluster.admin.faults import stored_rules
from zcluster.admin.status.apps import describe_consumers, describe_services
from zcluster.admin.status.archive import ArchiveStatus
from zcluster.admin.status.capacities import describe_capacities, describe_due_restarts
from zcluster.admin.status.digests import compare_digests
from zcluster.admin.status.judge import judge
from zcluster.admin.status.network import describe_network
from zcluster.admin.status.records import (
    DeadWorker,
    Down,
    GroupStatus,
    NodeStatus,
    ProcessStatus,
    Quorums,
    Status,
    StreamStatus,
    SupervisorStatus,
    Usage,
    WorkerStatus,
)
from zcluster.admin.status.replies import ChildProcess, NodeReply, RouterReply, SupervisorReply
from zcluster.admin.status.shared_data import SharedData
from zcluster.base.problems import Failure
from zcluster.base.text.formatting import age_text
from zcluster.base.types import Index
from zcluster.config import LEAVING, ClusterSpec, NodeSpec
from zcluster.consensus.quorum import accept_quorum_size, service_quorum_size
from zcluster.system import deployments, request_counts, run_files
from zcluster.system import process as system

if TYPE_CHECKING:
    from zcluster.jobs.model.info import QueueInfo
    from zcluster.services.overview import ServiceInfo

LOOK_BACK: Final = 1_000
"""The number of events that are searched for an earlier record of the same difference."""


class Position(msgspec.Struct):
    """A replica's place in the log, as the latest status that it answered saw it."""

    term: int | None = None
    commit_index: int | None = None
    last_applied: int | None = None
    checkpoint_index: int | None = None


class Stored(NamedTuple):
    """The parts of a status that are read from the store. Each is None if the store did not answer or was not asked."""

    job_queues: list[QueueInfo] | None = None
    services: list[ServiceInfo] | None = None
    streams: list[StreamStatus] | None = None
    shared_data: SharedData | None = None
    receipts_bytes: int | None = None
    groups: list[GroupStatus] | None = None
    was_asked: bool = False

    @property
    def unchecked(self) -> list[str]:
        """The parts that could have problems, and were asked for in vain."""
        parts = {"jobs": self.job_queues, "services": self.services, "consumer groups": self.groups}
        return [name for name, part in parts.items() if self.was_asked and part is None]


NOT_READ: Final = Stored()


def describe(
    spec: ClusterSpec,
    supervisor: SupervisorReply | None,
    replies: Replies,
    stored: Stored = NOT_READ,
    installed_version: str | None = None,
    archive: ArchiveStatus | None = None,
) -> Status:
    """Build the status of a cluster, without the usage of its processes; see `measure`.

    Args:
        supervisor: None if the cluster is stopped.
        installed_version: None if the processes' versions are not to be checked.
    """
    processes = supervisor.processes if supervisor is not None else []
    leader, term = find_leader(spec, replies.nodes)
    voters = find_voters(spec, replies.nodes)
    nodes = _describe_nodes(spec, processes, replies.nodes, leader, voters)
    router = replies.router or RouterReply()
    faults = stored_rules(spec) if supervisor is not None else {}  # a node may not answer, or not know a new peer
    faults |= {name: [*faults.get(name, ()), *reply.faults] for name, reply in replies.nodes.items()}
    status = Status(
        cluster=spec.name,
        cluster_id=spec.cluster_id,
        engine=spec.settings.engine,
        accept_quorum=spec.settings.accept_quorum,
        quorums=describe_quorums(len(voters), spec.settings.accept_quorum),
        durability=spec.settings.durability,
        transport=spec.settings.transport,
        balance=spec.settings.balance,
        leader=leader,
        term=max([term, *(reply.term for reply in replies.nodes.values())]),
        voters=[node.name for node in nodes if node.voter],
        draining=[node.name for node in nodes if node.phase == LEAVING and not node.voter],
        nodes=nodes,
        network=describe_network([node.name for node in nodes], faults),
        routers=[
            ProcessStatus(name=process.name, pid=process.pid, paused=process.paused, restarts=process.restarts)
            for process in _select(processes, "router", "up")
        ],
        workers=_describe_workers(spec, _select(processes, "worker", "up"), router),
        workers_down=[DeadWorker(process.name, process.exit) for process in _select(processes, "worker", "restarting")],
        workers_expected=sum(node.phase != LEAVING for node in spec.nodes) * spec.settings.workers,
        queued=router.queued,
        tasks_per_s=router.tasks_per_s,
        router=replies.router,
        job_queues=stored.job_queues,
        shared_data=stored.shared_data,
        archive=archive,
        directory=spec.directory,
        installed_version=installed_version,
        ephemeral=spec.ephemeral,
        verified=compare_digests(replies.nodes),
        capacities=describe_capacities(spec, replies.nodes, replies.router, stored.receipts_bytes),
        receipt_seconds=spec.settings.receipt_seconds,
    )
    if supervisor is not None:
        _add_supervised(status, spec, supervisor, stored)
        if installed_version:
            status.outdated = find_outdated(spec, supervisor, installed_version)
    judge(status, config.command(Path(spec.directory), "zcluster"))
    return status


def _add_supervised(status: Status, spec: ClusterSpec, supervisor: SupervisorReply, stored: Stored) -> None:
    """Fill in what only a running cluster has: its supervisor, changes under way, gateway and deployed modules."""
    status.supervisor = SupervisorStatus(supervisor.pid, supervisor.version)
    status.change = supervisor.change
    status.due_restarts = describe_due_restarts(spec, supervisor)
    status.job_runners = supervisor.job_runners
    status.gateway = supervisor.gateway
    if status.gateway is not None:
        status.gateway.requests = request_counts.read(spec.path, status.gateway.pid)
    status.deployments_ignored = supervisor.deployments_ignored
    status.deployments_inactive = list(deployments.read_inactive(spec.path))
    status.services = describe_services(supervisor.job_runners, stored.services)
    status.consumers = describe_consumers(supervisor.job_runners, stored.streams)
    status.groups = stored.groups
    status.unchecked = stored.unchecked


def find_outdated(spec: ClusterSpec, supervisor: SupervisorReply, installed_version: str) -> dict[str, str]:
    """Return the version of each live process that is older than the installed code, or newer after a downgrade.

    Retiring job runners do not count, nor those with a Python of their own: a process has the version of the supervisor
    that started it, which says nothing about another installation.
    """
    from zcluster import version  # in a clone, importing it runs git

    foreign = {deployment.name for deployment in deployments.read_valid(spec.path) if deployment.python}
    runners = [runner for runner in supervisor.job_runners if runner.deployed and runner.name not in foreign]
    versions = {
        "supervisor": supervisor.version,
        **{process.name: process.version for process in supervisor.processes if process.pid},
        **{runner.name: runner.version for runner in runners if runner.pid},
    }
    for optional in (supervisor.gateway, supervisor.archiver):
        if optional is not None and optional.pid:
            versions[optional.name] = optional.version
    known = {name: running or version.UNKNOWN for name, running in versions.items()}
    if _has_this_installation(spec, supervisor.pid):
        return {name: running for name, running in known.items() if running != installed_version}
    return {name: running for name, running in known.items() if version.is_older(running, installed_version)}


def _has_this_installation(spec: ClusterSpec, supervisor_pid: int) -> bool:
    """Whether the supervisor is known to come from the same environment as this process."""
    is_visible = system.read_environment(supervisor_pid).get("ZCLUSTER_DIRECTORY") == spec.directory
    return is_visible and not system.runs_other_installation(supervisor_pid)


def measure(pid: int) -> Usage:
    """Return the age, processor time and memory of a process."""
    stat = system.read_stat(pid)
    age_s = round(stat.age_seconds, 1) if stat is not None else 0.0
    cpu_s, rss_bytes = system.read_usage(pid)
    return Usage(age_s, round(cpu_s, 2), round(100 * cpu_s / max(0.1, age_s), 1), rss_bytes)


def _select(processes: list[ChildProcess], kind: str, state: str) -> list[ChildProcess]:
    return [process for process in processes if process.kind == kind and process.state == state]


def _describe_workers(spec: ClusterSpec, workers: list[ChildProcess], router: RouterReply) -> list[WorkerStatus]:
    staying = {name for node in spec.nodes if node.phase != LEAVING for name in spec.worker_names(node.name)}
    registered = {worker.name for worker in router.workers}
    return [
        WorkerStatus(
            name=worker.name,
            pid=worker.pid,
            paused=worker.paused,
            restarts=worker.restarts,
            node=worker.node or "",
            registered=worker.name in registered,
            draining=worker.name not in staying,
        )
        for worker in workers
    ]


def _describe_nodes(
    spec: ClusterSpec,
    processes: list[ChildProcess],
    replies: Mapping[str, NodeReply],
    leader: str | None,
    voters: Collection[int],
) -> list[NodeStatus]:
    by_name = {process.name: process for process in processes}
    positions = _update_positions(spec, replies)
    nodes = []
    for member in spec.nodes:
        process = by_name.get(member.name) or ChildProcess(name=member.name, kind="replica", state="down")
        is_voter = member.replica_id in voters
        node = _describe_node(member, process, replies.get(member.name), positions.get(member.name), is_voter)
        node.disk_bytes = directory_bytes(str(spec.data_directory(member.name)))
        if leader is not None and node.last_applied is not None:
            node.lag = max(0, replies[leader].commit_index - node.last_applied)
        nodes.append(node)
    return nodes


def _describe_node(
    member: NodeSpec, process: ChildProcess, reply: NodeReply | None, position: Position | None, is_voter: bool
) -> NodeStatus:
    is_up = process.state == "up"
    return NodeStatus(
        reply=reply,
        name=member.name,
        replica_id=member.replica_id,
        repair=reply is not None and reply.repair,
        role=_role(member, process, reply, is_voter),
        pid=process.pid if is_up else None,
        state="up" if is_up else "down",
        paused=is_up and process.paused,
        responsive=reply is not None,
        stale=reply is None and position is not None,
        **msgspec.structs.asdict(position or Position()),
        restarts=process.restarts,
        failure=process.failure,
        failure_code=Failure.parse(process.failure).code if process.failure else None,
        disk_full=process.disk_full,
        usage=Usage() if is_up else None,
        down=None if is_up else _describe_down(process),
        voter=is_voter,
        phase=member.phase,
    )


def _role(member: NodeSpec, process: ChildProcess, reply: NodeReply | None, is_voter: bool) -> str:
    """Return the role that a status shows. Without a reply from the replica, it is the state of its process."""
    if reply is None:
        return _role_without_reply(process)
    if member.phase == LEAVING:
        return "leaving" if is_voter else "draining"
    if not is_voter:
        return "learner"
    return reply.role


def _role_without_reply(process: ChildProcess) -> str:
    if process.state == "up":
        return "paused" if process.paused else "silent"
    if process.failure:
        return "failed"
    return "down"


def _describe_down(process: ChildProcess) -> Down:
    """Describe why and since when a replica is down: by the user's command, or else by its last exit."""
    reason = process.down_reason
    since_ms = process.down_since_ms
    if reason is None:
        reason = process.exit
        since_ms = process.exit_ms
    if process.failure:
        code = "failed"
    elif reason in system.signal_names():
        code = "killed"
    elif reason == "stopped":
        code = "stopped"
    else:
        code = "down"
    if not since_ms:
        return Down(reason, code, None, reason)
    seconds = round(time.time() - since_ms / 1000, 1)
    text = reason
    if reason:
        text = f"{reason} {age_text(seconds)} ago"
    return Down(reason, code, seconds, text)


def describe_quorums(voters: int, accept_quorum: int) -> Quorums:
    write = accept_quorum_size(voters, accept_quorum)
    leader = service_quorum_size(voters, accept_quorum)
    return Quorums(
        voters=voters, write=write, write_may_be_down=voters - write, leader=leader, leader_may_be_down=voters - leader
    )


def find_voters(spec: ClusterSpec, replies: Mapping[str, NodeReply]) -> list[int]:
    """Return the voters' replica ids from the latest configuration that any node reports; else all replicas."""
    known = [(reply.configuration_index, reply.voters) for reply in replies.values() if reply.voters]
    return list(max(known)[1]) if known else [node.replica_id for node in spec.nodes]


def directory_bytes(path: str) -> int:
    """Return the disk space that the files below a directory take, in bytes of allocated blocks."""
    total = 0
    with suppress(OSError), os.scandir(path) as entries:
        for entry in entries:
            with suppress(OSError):  # the file was removed meanwhile
                if entry.is_dir(follow_symlinks=False):
                    total += directory_bytes(entry.path)
                else:
                    total += entry.stat(follow_symlinks=False).st_blocks * 512
    return total


def _update_positions(spec: ClusterSpec, replies: Mapping[str, NodeReply]) -> dict[str, Position]:
    """Return the last known position of each node, and save the positions for the next status.

    The file is keyed by replica id, because a removed or wiped node's name may be reused by a different replica.
    """
    path = spec.path / "run" / "seen"
    ids = {node.name: str(node.replica_id) for node in spec.nodes}
    try:
        saved = msgspec.json.decode(path.read_bytes(), type=dict[str, Position])
    except OSError, msgspec.MsgspecError:
        saved = {}
    positions = {name: saved[replica] for name, replica in ids.items() if replica in saved}
    for name in ids.keys() & replies.keys():
        reply = replies[name]
        positions[name] = Position(reply.term, reply.commit_index, reply.last_applied, reply.checkpoint_index)
    if replies:
        with suppress(OSError):  # the cluster is stopping, or the disk is full: only dead nodes' positions are lost
            run_files.write_file(path, msgspec.json.encode({ids[name]: at for name, at in positions.items()}))
    return positions


def record_difference(directory: Path, index: Index, odd: list[str], digests: Mapping[str, str] | None = None) -> None:
    """Record in the event file that states differ. Every status sees the same difference, but it is recorded once."""
    recent = events.read(directory, LOOK_BACK)
    if not any(event["event"] == "diverged" and event.get("index") == index for event in recent):
        events.record(directory, "diverged", index=index, odd=odd, digests=digests)
