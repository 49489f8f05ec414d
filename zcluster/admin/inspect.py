"""A close look at replicas: everything that is known of one, what the router knows, and whether all states are equal.

Files are only read: nothing is locked, repaired, cut or renamed, so this may be done to a node that runs, hangs or has
failed, and to what a crash has left. The log itself is read from end to end only while the node is down, for then
no process can be asked; of one that runs, its own answer counts.

States are compared at one index: a mark goes through the log, and every replica digests its state where the mark is
applied. One that was writing a checkpoint at that moment made no digest: then another mark is tried.
The state names the checksum of each stream segment, so each node then reads its own files against its state.
"""

from __future__ import annotations

import os
import secrets
import time
from functools import partial
from pathlib import Path
from typing import Any, Final

from zcluster import config
from zcluster.admin import report
from zcluster.admin.access import Access, ask_leader
from zcluster.admin.operations import look
from zcluster.admin.report import odd_ones, tell_difference
from zcluster.base import wire
from zcluster.base.types import Index
from zcluster.config import command
from zcluster.errors import Degraded, Error
from zcluster.storage.backup_file import Progress
from zcluster.storage.checkpoint import CheckpointReader, list_checkpoints
from zcluster.storage.checkpoint import verify as verify_checkpoint
from zcluster.storage.disk import PosixDisk
from zcluster.storage.files import FILES, FileDirectory, read_whole
from zcluster.storage.record import cluster_digest
from zcluster.storage.recover import CHECKPOINTS, WAL, Replay, assemble, newest_state
from zcluster.storage.wal import parse_segment_name, read_segments, read_watermark
from zcluster.system.ask import ask
from zcluster.tasks.queries import CancelTask, GetAccounts, ListTasks, Query, ask_router

Map = dict[str, Any]
SET_ASIDE: Final = ".damaged"
ANSWER_S: Final = 1.0
"""How long the router is waited for: it may be starting."""
PROBLEMS_MAX: Final = 10


def _silent(done: int, size: int) -> None:
    pass


def inspect(access: Access, name: str, progress: Progress = _silent) -> Map:
    """Returns: the node's row of `Cluster.status`, and `members` (names of voters and learners), `vote` (term and name,
    or None), `followers` (of a leader), `workers`, `log`, `checkpoints`, `files` (stream segments), `set_aside`
    (damaged files that were kept), `unreadable` (what could not be read, in words).

    Raises: InvalidInput (no such node), NotRunning (no such cluster).
    """
    spec = access.spec
    replica_id = spec.replica_id(name)
    status = look(access, measured=True)
    found: Map = dict(next(node for node in status["nodes"] if node["name"] == name))
    names = {str(node.replica_id): node.name for node in spec.nodes}
    followers = [
        {"name": names.get(other, f"replica {other}"), "match_index": index, "voter": int(other) in found["voters"]}
        for other, index in sorted((found.get("match_index") or {}).items(), key=lambda item: int(item[0]))
        if int(other) != replica_id
    ]
    files = read_files(spec.data_directory(name), spec.cluster_id, whole=found["state"] == "down", progress=progress)
    if found["state"] == "up" and found["responsive"]:
        files["files"] |= found.get("files", {})
        files["log"] |= {key: found[key] for key in ("first_index", "last_index")}
    vote = files.pop("hard_state")
    if vote is not None:
        found["incarnation"] = found.get("incarnation") or vote["incarnation"]
        found["term"] = found["term"] or vote["term"]
        voted_for = names.get(str(vote["voted_for"])) if vote["voted_for"] else None
        vote = {"term": vote["term"], "for": voted_for}
    members = {
        part: [names.get(str(i), f"replica {i}") for i in found.get(part, ())] for part in ("voters", "learners")
    }
    return {
        **found,
        "members": members,
        "vote": vote,
        "followers": followers,
        **files,
        "workers": [worker for worker in status["workers"] if worker["node"] == name],
        "leader_name": found.get("leader_name") or status["leader"],
        "engine": status["engine"],
        "durability": status["durability"],
        "directory": str(spec.data_directory(name)),
    }


def read_files(directory: Path, cluster_id: str, *, whole: bool, progress: Progress = _silent) -> Map:
    """Describe the contents of a node's data directory.

    Args:
        whole: read the log, the checkpoints and their files from end to end too; only while the node is down.
        progress: of reading those files.
    Returns: `log`, `checkpoints` (newest first; `sound` None: not looked at), `files`,
        `hard_state` (None: not readable), `set_aside`, `unreadable`.
    """
    found: Map = {
        "log": {"segments": 0, "bytes": report.directory_bytes(str(directory / WAL))},
        "checkpoints": [],
        "files": {"count": 0, "bytes": 0},
        "hard_state": None,
        "set_aside": [],
        "unreadable": [],
    }
    if not (directory / "identity.json").exists():
        found["unreadable"].append(f"there is no data in {directory}")
        return found
    steps = [(CHECKPOINTS, _read_checkpoints), (WAL, _read_log if whole else _read_proof)]
    for part, read in steps:
        try:
            found["set_aside"] += sorted(n for n in os.listdir(directory / part) if n.endswith(SET_ASIDE))
            read(directory / part, cluster_id, found, whole)
        except FileNotFoundError as error:
            found["unreadable"].append(f"{error.filename} is missing, or has just been replaced")
        except (Error, OSError) as error:
            found["unreadable"].append(str(error))
    try:
        _read_owned_files(directory, found, whole, progress)
    except (Error, OSError) as error:
        found["unreadable"].append(str(error))
    return found


def _read_owned_files(directory: Path, description: Map, whole: bool, progress: Progress) -> None:
    """Count the files that services own. If `whole`, read those that the newest intact checkpoint names."""
    disk = PosixDisk()
    owned = FileDirectory(disk, directory)
    if owned.exists():
        stored = owned.stored()
        description["files"] = {"count": len(stored), "bytes": sum(file.size_bytes for file in stored)}
        description["set_aside"] += sorted(name for name in os.listdir(directory / FILES) if name.endswith(SET_ASIDE))
    intact = [one["index"] for one in description["checkpoints"] if one["sound"]]
    if not whole or not intact:
        return
    newest = next(info for info in list_checkpoints(disk, directory / CHECKPOINTS) if info.index == intact[0])
    with CheckpointReader(disk, newest.path) as checkpoint:
        named = checkpoint.files
    problems, done, size_bytes = [], 0, sum(file.size_bytes for file in named)
    for file in named:
        try:
            with owned.open(file) as read_at:
                read_whole(file, read_at)
        except Error as error:
            problems.append(str(error))
        done += file.size_bytes
        progress(done, size_bytes)
    description["files"]["damaged"] = len(problems)
    description["unreadable"] += problems[:PROBLEMS_MAX]


def _read_proof(wal: Path, cluster_id: str, found: Map, whole: bool) -> None:
    """The vote alone: it is in a small file of its own."""
    found["log"]["segments"] = sum(parse_segment_name(name) is not None for name in os.listdir(wal))
    proof = read_watermark(PosixDisk(), wal, cluster_digest(cluster_id))
    found["hard_state"] = _hard_state(proof.state) if proof is not None else None


def _hard_state(state: Any) -> Map:
    return {"term": state.term, "voted_for": state.voted_for, "incarnation": state.incarnation}


def _read_checkpoints(directory: Path, cluster_id: str, found: Map, whole: bool) -> None:
    disk = PosixDisk()
    for info in list_checkpoints(disk, directory):
        sound = None
        if whole:
            try:
                sound = verify_checkpoint(disk, info.path, cluster_id).index == info.index
            except Error as error:
                sound = False
                found["unreadable"].append(str(error))
        age_s = max(0.0, time.time() - info.path.stat().st_mtime)
        found["checkpoints"].append(
            {
                "index": info.index,
                "term": info.epoch,
                "bytes": info.size,
                "age_seconds": round(age_s, 1),
                "sound": sound,
            }
        )


def _read_log(wal: Path, cluster_id: str, found: Map, whole: bool) -> None:
    """As recovery would find it, which also changes what has to be changed; see `storage.recover`."""
    disk, digest = PosixDisk(), cluster_digest(cluster_id)
    segments, proof = read_segments(disk, wal, digest), read_watermark(disk, wal, digest)
    found["log"]["segments"] = len(segments)
    if segments and segments[-1].blank and segments[-1].id > (proof.segment_id if proof is not None else 0):
        segments.pop()  # it was never begun
    covered = max((c["index"] for c in found["checkpoints"] if c["sound"]), default=0)
    chain = assemble(segments, covered, wal, proof)
    replay = Replay()
    for kept in chain.kept:
        replay.read(disk, kept)
    state = newest_state(segments, proof)
    found["hard_state"] = _hard_state(state) if state is not None else None
    found["log"]["first_index"] = min(replay.entries, default=covered + 1)
    found["log"]["last_index"] = max(replay.entries, default=covered)
    found["log"]["clean_stop"] = replay.clean if chain.kept else None
    if chain.damage is not None:
        found["unreadable"].append(str(chain.damage))


def tasks(access: Access, count: int) -> Map:
    """Return the router's status, with each worker's running task and the first `count` queued tasks.

    Raises: Degraded (the router does not answer).
    """
    return _ask_router(access, ListTasks(count))


def work(access: Access) -> Map:
    """Return the router's status, with each worker's running task and the busiest `functions`.

    An older router does not report `functions`. Raises: Degraded (the router does not answer).
    """
    return _ask_router(access, ListTasks(1), GetAccounts())


def cancel_task(access: Access, task_id: int) -> Map | None:
    """Cancel a task, whether it waits or runs. Returns: what it was, as in `tasks`; None: there is no such task.

    Raises: Degraded (the router does not answer).
    """
    cancelled: Map | None = _ask_router(access, CancelTask(task_id)).get("cancelled")
    return cancelled


def _ask_router(access: Access, *queries: Query) -> Map:
    spec = access.spec
    # Its socket takes a question while it starts, so one that has just died costs the time of its restart only.
    answer = ask_router(partial(ask, spec, timeout_s=ANSWER_S), *queries)
    if answer is None:
        raise Degraded(f"the router of {spec.name!r} does not answer; see: {command(spec.path)} status")
    return answer


def revision(access: Access, node: str) -> int | None:
    """How many writes have changed the data so far, as this node has applied them; None: it does not answer."""
    question = wire.encode([wire.EVENTUAL, 0, [[wire.OP_INDEX]]])
    kind, body = ask(access.spec, [node], wire.READ, question, timeout_s=ANSWER_S).get(node, (0, b""))
    return int(wire.decode(body)[0][1]) if kind == wire.RESULT else None


PAUSE_S: Final = 0.2
"""The pause before another mark, if a replica was busy at the last one."""
POLL_S: Final = 0.1


def verify(cluster: Access, timeout: float, progress: Progress = _silent) -> dict[str, Any]:
    """See `Cluster.verify`. Nodes that are down, silent or too far behind are left out, and named."""
    verdict = _compare_states(cluster, timeout)
    checks, unfinished = _check_files(cluster, list(verdict["digests"]), timeout, progress)
    return verdict | {
        "missing": verdict["missing"] + unfinished,
        "files": {name: check for name, check in sorted(checks.items()) if check["files"]},
        "intact": not any(check["unrepaired"] or check["lost"] for check in checks.values()),
    }


def _check_files(cluster: Access, nodes: list[str], timeout: float, progress: Progress) -> tuple[Map, list[str]]:
    """Have each node read its files and repair the damaged ones, until nothing has changed for `timeout` seconds.

    Returns: a `node.files.checks.Check` for each node that knows the request, and the nodes that did not finish.
    """
    question, still = wire.encode([secrets.randbits(63)]), cluster.still_answering()
    checks: Map = {}
    unfinished = list(nodes)
    give_up = time.monotonic() + timeout
    while nodes and (left_s := give_up - time.monotonic()) > 0:
        answers = ask(cluster.spec, nodes, wire.CHECK_FILES, question, timeout_s=left_s, still=still)
        latest = {name: wire.decode(body) for name, (kind, body) in answers.items() if kind == wire.RESULT}
        if any(check != checks.get(name) for name, check in latest.items()):
            give_up = time.monotonic() + timeout
        checks |= latest
        reading = [name for name, check in latest.items() if check["checked"] < check["files"]]
        unfinished = [name for name in unfinished if name in reading or name not in answers]
        nodes = [name for name, check in latest.items() if name in reading or check["unrepaired"]]
        if nodes:
            progress(*(sum(check[part] for check in checks.values()) for part in ("checked_bytes", "size_bytes")))
            time.sleep(POLL_S)
    return checks, unfinished


def _compare_states(cluster: Access, timeout: float) -> dict[str, Any]:
    give_up = time.monotonic() + timeout
    while True:
        index = _mark(cluster, give_up)
        left_s = max(0.1, give_up - time.monotonic())
        body = wire.encode([index])
        still = cluster.still_answering()
        answers = ask(cluster.spec, still(), wire.VERIFY, body, timeout_s=left_s, still=still)
        found = {name: wire.decode(answer)[1] for name, (kind, answer) in answers.items() if kind == wire.RESULT}
        digests = {name: digest for name, digest in sorted(found.items()) if digest is not None}
        busy = len(found) > len(digests)
        if not busy or time.monotonic() + PAUSE_S >= give_up:
            odd = odd_ones(digests) if digests else []
            if odd:
                tell_difference(cluster.directory, index, odd, digests)
            return {
                "index": index,
                "equal": not odd,
                "digests": digests,
                "odd": odd,
                "missing": [name for name in cluster.staying if name not in digests],
            }
        time.sleep(PAUSE_S)


def _mark(cluster: Access, give_up: float) -> Index:
    """Have a mark written. Returns: the index of its entry. Raises: NoQuorum."""
    otherwise = (
        f"no {cluster.spec.leader_word} has a quorum, so there is no index at which to compare the replicas; see: "
        f"{config.command(cluster.directory)} status"
    )
    return int(ask_leader(cluster, wire.WRITE, wire.MARK_FRAME, give_up, otherwise=otherwise)[0])
