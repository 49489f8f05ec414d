"""Inspect one replica, query the router, and verify that the states of all replicas are equal.

Files are only read, never locked, repaired or renamed, so the node may be running, hung or crashed. The whole log is
read only while the node is down. A running node reports its own indexes.

States are compared at one index: a mark goes through the log, and every replica digests its state when it applies the
mark. A replica that is writing a checkpoint then makes no digest, so another mark is sent. The state holds the checksum
of each stream segment, so each node then checks its own files against its state.
"""

import os
import secrets
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from zcluster.admin import report
from zcluster.admin.access import Access
from zcluster.admin.operations import ask_leader, read_status
from zcluster.admin.status.digests import odd_ones
from zcluster.admin.status.inspection import (
    CheckpointFile,
    DataFiles,
    Follower,
    Inspection,
    LogFiles,
    Members,
    StoredSegments,
    Verification,
    Vote,
)
from zcluster.admin.status.replies import FileCheck, NodeReply, RouterReply, Task
from zcluster.base import wire
from zcluster.base.types import Index
from zcluster.config import ClusterSpec, command
from zcluster.errors import Degraded, Error
from zcluster.host.platform.clock import monotonic
from zcluster.storage.backup_file import Progress
from zcluster.storage.chain import Chain, assemble, newest_state
from zcluster.storage.checkpoint import CheckpointReader, list_checkpoints
from zcluster.storage.checkpoint import verify as verify_checkpoint
from zcluster.storage.disk import PosixDisk
from zcluster.storage.files import FILES, FileDirectory, read_whole
from zcluster.storage.record import WalState, cluster_digest
from zcluster.storage.recover import CHECKPOINTS, WAL
from zcluster.storage.replay import Replay
from zcluster.storage.wal import parse_segment_name, read_segments, read_watermark
from zcluster.system.ask import ask
from zcluster.tasks.queries import CancelTask, GetAccounts, ListTasks, Query, ask_router

SET_ASIDE: Final = ".damaged"
ANSWER_S: Final = 1.0
"""The time limit for the router's answer. The router may be starting."""
PROBLEMS_MAX: Final = 10


def _silent(done: int, size: int) -> None:
    pass


def inspect(access: Access, name: str, progress: Progress = _silent) -> Inspection:
    """Describe one node from its status and its files.

    Raises:
        InvalidInput: No such node.
        NotRunning: The cluster does not exist or is not running.
    """
    spec = access.spec
    replica_id = spec.replica_id(name)
    status = read_status(access, measured=True)
    node = next(node for node in status.nodes if node.name == name)
    reply = node.reply
    directory = spec.data_directory(name)
    data, hard_state = read_files(directory, spec.cluster_id, whole=node.state == "down", progress=progress)
    if reply is not None and node.state == "up":
        data.files = reply.files or data.files
        data.log.first_index = reply.first_index
        data.log.last_index = reply.last_index
    members = Members([], [])
    followers: list[Follower] = []
    leader_name = status.leader
    if reply is not None:
        members, followers = _describe_members(spec, replica_id, reply)
        leader_name = reply.leader_name or status.leader
    inspection = Inspection(
        node=node,
        members=members,
        vote=None,
        followers=followers,
        data=data,
        workers=[worker for worker in status.workers if worker.node == name],
        leader_name=leader_name,
        engine=status.engine,
        durability=status.durability,
        directory=str(directory),
    )
    if hard_state is not None:
        node.term = node.term or hard_state.term
        inspection.incarnation = hard_state.incarnation
        inspection.vote = Vote(hard_state.term, spec.node_name(hard_state.voted_for))
    if reply is not None and reply.incarnation:
        inspection.incarnation = reply.incarnation
    return inspection


def _describe_members(spec: ClusterSpec, replica_id: int, reply: NodeReply) -> tuple[Members, list[Follower]]:
    """Return the members that a replica knows, and its followers if it leads."""

    def name_of(replica: int) -> str:
        return spec.node_name(replica) or f"replica {replica}"

    matched = sorted((int(other), index) for other, index in reply.match_index.items() if int(other) != replica_id)
    followers = [Follower(name_of(other), index, other in reply.voters) for other, index in matched]
    return Members(list(map(name_of, reply.voters)), list(map(name_of, reply.learners))), followers


def read_files(
    directory: Path, cluster_id: str, *, whole: bool, progress: Progress = _silent
) -> tuple[DataFiles, WalState | None]:
    """Describe a node's data directory, and return its stored term and vote if they can be read.

    Args:
        whole: also read the log, the checkpoints and their files from end to end; only while the node is down.
        progress: called while those files are read.
    """
    data = DataFiles(log=LogFiles(bytes=report.directory_bytes(str(directory / WAL))))
    hard_state = None
    if not (directory / "identity.json").exists():
        data.unreadable.append(f"there is no data in {directory}")
        return data, None
    with _noting_errors(data):
        data.set_aside += _set_aside(directory / CHECKPOINTS)
        _read_checkpoints(directory / CHECKPOINTS, cluster_id, data, whole)
    with _noting_errors(data):
        data.set_aside += _set_aside(directory / WAL)
        if whole:
            hard_state = _read_log(directory / WAL, cluster_id, data)
        else:
            hard_state = _read_vote(directory / WAL, cluster_id, data)
    with _noting_errors(data):
        _read_owned_files(directory, data, whole, progress)
    return data, hard_state


@contextmanager
def _noting_errors(data: DataFiles) -> Iterator[None]:
    """Add an error of the block to `data.unreadable` instead of raising it."""
    try:
        yield
    except FileNotFoundError as error:
        data.unreadable.append(f"{error.filename} is missing, or has just been replaced")
    except (Error, OSError) as error:
        data.unreadable.append(str(error))


def _set_aside(directory: Path) -> list[str]:
    """Return the names of the files that recovery has renamed because they are damaged."""
    return sorted(name for name in os.listdir(directory) if name.endswith(SET_ASIDE))


def _read_owned_files(directory: Path, data: DataFiles, whole: bool, progress: Progress) -> None:
    """Count the files that services own. If `whole`, read those that the newest intact checkpoint names."""
    disk = PosixDisk()
    owned = FileDirectory(disk, directory)
    if owned.exists():
        stored = owned.stored()
        data.files = StoredSegments(len(stored), sum(file.size_bytes for file in stored))
        data.set_aside += _set_aside(directory / FILES)
    intact = [one.index for one in data.checkpoints if one.sound]
    if not whole or not intact:
        return
    newest = next(info for info in list_checkpoints(disk, directory / CHECKPOINTS) if info.index == intact[0])
    with CheckpointReader(disk, newest.path) as checkpoint:
        named = checkpoint.files
    problems = []
    done_bytes = 0
    total_bytes = sum(file.size_bytes for file in named)
    for file in named:
        try:
            with owned.open(file) as read_at:
                read_whole(file, read_at)
        except Error as error:
            problems.append(str(error))
        done_bytes += file.size_bytes
        progress(done_bytes, total_bytes)
    data.files.damaged = len(problems)
    data.unreadable += problems[:PROBLEMS_MAX]


def _read_vote(wal: Path, cluster_id: str, data: DataFiles) -> WalState | None:
    """Count the log's segments, and read the vote from the small file that holds a copy of it."""
    data.log.segments = sum(parse_segment_name(name) is not None for name in os.listdir(wal))
    watermark = read_watermark(PosixDisk(), wal, cluster_digest(cluster_id))
    if watermark is None:
        return None
    return watermark.state


def _read_checkpoints(directory: Path, cluster_id: str, data: DataFiles, whole: bool) -> None:
    """Add each checkpoint file to `data`. If `whole`, also verify its checksums."""
    disk = PosixDisk()
    for info in list_checkpoints(disk, directory):
        sound = None
        if whole:
            try:
                sound = verify_checkpoint(disk, info.path, cluster_id).index == info.index
            except Error as error:
                sound = False
                data.unreadable.append(str(error))
        age_s = max(0.0, time.time() - info.path.stat().st_mtime)
        data.checkpoints.append(CheckpointFile(info.index, info.epoch, info.size, round(age_s, 1), sound))


def _read_log(wal: Path, cluster_id: str, data: DataFiles) -> WalState | None:
    covered = max((checkpoint.index for checkpoint in data.checkpoints if checkpoint.sound), default=0)
    data.log.segments, chain, replay, state = replay_log(wal, cluster_id, covered)
    data.log.first_index = min(replay.entries, default=covered + 1)
    data.log.last_index = max(replay.entries, default=covered)
    data.log.clean_stop = replay.clean if chain.kept else None
    if chain.damage is not None:
        data.unreadable.append(str(chain.damage))
    return state


class ReplayedLog(NamedTuple):
    segments: int
    chain: Chain
    replay: Replay
    state: WalState | None


def replay_log(wal: Path, cluster_id: str, covered: Index, newest: int = 0) -> ReplayedLog:
    """Read a log as `storage.recover` does, but repair nothing.

    Args:
        covered: the index of the newest checkpoint.
        newest: read only this many segments. They hold all the entries above the chain's floor.
    """
    disk = PosixDisk()
    digest = cluster_digest(cluster_id)
    watermark = read_watermark(disk, wal, digest)  # first, or it may prove writes that are newer than the segments
    segments = read_segments(disk, wal, digest, newest)
    count = len(segments)
    if count == newest > 0 and (oldest := segments[0].header) and oldest.previous_id:
        covered = max(covered, oldest.floor)
    last_used_id = 0
    if watermark is not None:
        last_used_id = watermark.segment_id
    if segments and segments[-1].blank and segments[-1].id > last_used_id:
        segments.pop()  # it was never begun
    chain = assemble(segments, covered, wal, watermark)
    replay = Replay()
    for kept in chain.kept:
        replay.read(disk, kept)
    return ReplayedLog(count, chain, replay, newest_state(segments, watermark))


def tasks(access: Access, count: int) -> RouterReply:
    """Return the router's status, with each worker's running task and the first `count` queued tasks.

    Raises:
        Degraded: The router does not answer.
    """
    return _ask_router(access, ListTasks(count))


def work(access: Access) -> RouterReply:
    """Return the router's status, with each worker's running task and the busiest `functions`.

    Raises:
        Degraded: The router does not answer.
    """
    return _ask_router(access, ListTasks(1), GetAccounts())


def cancel_task(access: Access, task_id: int) -> Task | None:
    """Cancel a task, whether it waits or runs.

    Returns:
        The task, or None if there is no such task.

    Raises:
        Degraded: The router does not answer.
    """
    return _ask_router(access, CancelTask(task_id)).cancelled


def _ask_router(access: Access, *queries: Query) -> RouterReply:
    spec = access.spec
    # The socket accepts a request while the router starts, so a router that has just died only delays the answer.
    answer = ask_router(partial(ask, spec, timeout_s=ANSWER_S), *queries)
    if answer is None:
        raise Degraded(f"the router of {spec.name!r} does not answer; see: {command(spec.path)} status")
    return RouterReply.read(answer)


def revision(access: Access, node: str) -> int | None:
    """Return the number of writes that this node has applied to the data, or None if it does not answer."""
    question = wire.encode([wire.EVENTUAL, 0, [[wire.OP_INDEX]]])
    kind, body = ask(access.spec, [node], wire.READ, question, timeout_s=ANSWER_S).get(node, (0, b""))
    if kind != wire.RESULT:
        return None
    return int(wire.decode(body)[0][1])


PAUSE_S: Final = 0.2
"""The pause before another mark, if a replica was busy at the last one."""
POLL_S: Final = 0.1


def verify(cluster: Access, timeout: float, progress: Progress = _silent) -> Verification:
    """Compare the replicas' states, and have each node check its files, for `Cluster.verify`.

    Nodes that are down, silent or too far behind are left out, and named in the result.
    """
    index, digests = _collect_digests(cluster, timeout)
    odd = odd_ones(digests) if digests else []
    if odd:
        report.record_difference(cluster.directory, index, odd, digests)
    missing = [name for name in cluster.staying if name not in digests]
    checks, unfinished = _check_files(cluster, list(digests), timeout, progress)
    return Verification(
        index=index,
        equal=None if missing and len(digests) < 2 else not odd,
        digests=digests,
        odd=odd,
        missing=missing + unfinished,
        files={name: check for name, check in sorted(checks.items()) if check.files},
        intact=not any(check.unrepaired or check.lost for check in checks.values()),
    )


def _check_files(
    cluster: Access, nodes: list[str], timeout: float, progress: Progress
) -> tuple[dict[str, FileCheck], list[str]]:
    """Have each node read its files and repair the damaged ones, until nothing has changed for `timeout` seconds.

    Returns:
        The result of each node that knows the request, and the nodes that did not finish.
    """
    question = wire.encode([secrets.randbits(63)])
    still = cluster.still_answering()
    checks: dict[str, FileCheck] = {}
    unfinished = list(nodes)
    give_up = monotonic() + timeout
    while nodes:
        left_s = give_up - monotonic()
        if left_s <= 0:
            break
        answers = ask(cluster.spec, nodes, wire.CHECK_FILES, question, timeout_s=left_s, still=still)
        latest = {
            name: FileCheck.read(wire.decode(body)) for name, (kind, body) in answers.items() if kind == wire.RESULT
        }
        if any(check != checks.get(name) for name, check in latest.items()):
            give_up = monotonic() + timeout
        checks |= latest
        reading = [name for name, check in latest.items() if check.checked < check.files]
        unfinished = [name for name in unfinished if name in reading or name not in answers]
        nodes = [name for name, check in latest.items() if name in reading or check.unrepaired]
        if nodes:
            done_bytes = sum(check.checked_bytes for check in checks.values())
            progress(done_bytes, sum(check.size_bytes for check in checks.values()))
            time.sleep(POLL_S)
    return checks, unfinished


def _collect_digests(cluster: Access, timeout: float) -> tuple[Index, dict[str, str]]:
    """Return the index of a new mark, and the digest of each node that has made one there."""
    give_up = monotonic() + timeout
    while True:
        index = _mark(cluster, give_up)
        left_s = max(0.1, give_up - monotonic())
        body = wire.encode([index])
        still = cluster.still_answering()
        answers = ask(cluster.spec, still(), wire.VERIFY, body, timeout_s=left_s, still=still)
        found = {name: wire.decode(answer)[1] for name, (kind, answer) in answers.items() if kind == wire.RESULT}
        digests = {name: digest for name, digest in sorted(found.items()) if digest is not None}
        busy = len(found) > len(digests)
        if not busy or monotonic() + PAUSE_S >= give_up:
            return index, digests
        time.sleep(PAUSE_S)


def _mark(cluster: Access, give_up: float) -> Index:
    """Have the leader commit a mark: a log entry at which every replica computes a digest of its state.

    Returns:
        The index of its entry.

    Raises:
        NoQuorum: No majority of the nodes is reachable.
        Timeout: No leader has answered by the monotonic time `give_up`.
    """
    consequence = "there is no index at which to compare the replicas"
    return int(ask_leader(cluster, wire.WRITE, wire.MARK_FRAME, give_up, consequence=consequence)[0])
