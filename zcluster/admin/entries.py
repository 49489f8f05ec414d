"""Read the end of a node's log, whether the node runs, is paused or is down.

The entries always come from the node's files, which are only read. A running node also says where its log begins, and
how much of it is committed. Raft does not store its commit index (Raft paper, Figure 2), so the files prove less: the
entries that a checkpoint covers, and in Paxos the slots that the node has recorded as chosen.
"""

import time
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import msgspec

from zcluster.admin.access import ANSWER_S, Access
from zcluster.admin.inspect import ReplayedLog, replay_log
from zcluster.admin.status.replies import NodeReply
from zcluster.base import wire
from zcluster.base.types import KIND_CONFIG, KIND_FRAMES, KIND_NOOP, Configuration, Entry, Index, SnapshotMeta
from zcluster.config import ClusterSpec, command
from zcluster.errors import Corrupt, StorageError, Timeout
from zcluster.host.platform.clock import monotonic
from zcluster.storage.checkpoint import list_checkpoints
from zcluster.storage.disk import PosixDisk
from zcluster.storage.recover import CHECKPOINTS, WAL
from zcluster.storage.replay import Replay
from zcluster.system.ask import ask
from zcluster.system.outsiders import require_files
from zcluster.system.scenario_files import read_trimmed

ENTRIES_MAX: Final = 1000
KEYS_MAX: Final = 10
STARTING_S: Final = 10.0
"""A node that has just been started answers only when it has recovered its log."""
READS_MAX: Final = 5
"""A running node may replace a file while it is read, which looks like damage. The files are then read again."""
KIND_NAMES: Final = {KIND_FRAMES: "write", KIND_NOOP: "no-op", KIND_CONFIG: "members"}
KEYED_OPS: Final = (
    wire.OP_PUT,
    wire.OP_PUT_LEASE,
    wire.OP_PUT_TTL,
    wire.OP_DELETE,
    wire.OP_CAS,
    wire.OP_APPEND,
    wire.OP_INCREMENT,
    wire.OP_INCREMENT_TTL,
    wire.OP_RENEW,
    wire.OP_EXPIRE,
)
"""The writes whose first argument is a key."""


class LogEntry(msgspec.Struct, frozen=True):
    """One entry. `committed` is False if the node does not know, even if another node does."""

    index: Index
    term: int
    kind: str
    keys: list[str]
    committed: bool


class NodeLog(msgspec.Struct, frozen=True):
    """The end of one node's log.

    Attributes:
        state: "up", "paused" or "down".
        leads: The node runs and takes itself for the leader, although it may be deposed.
        commit_index: As far as the node knows, or its files prove.
        checkpoint_index: The last entry that its newest checkpoint covers.
        entries: At most ENTRIES_MAX, in order. A log of Paxos may have holes.
    """

    node: str
    state: str
    leads: bool
    commit_index: Index
    checkpoint_index: Index
    entries: list[LogEntry]


def read_log(access: Access, name: str) -> NodeLog:
    """Return the end of a node's log.

    Raises:
        InvalidInput: No such node.
        NoPermission: Another user owns the files.
        Timeout: The node runs, but does not answer.
        StorageError: Its files are missing or damaged.
    """
    access.spec.replica_id(name)
    require_files(access.directory, "list the entries of its logs")
    reply = _ask_until_written(access, name)  # first: the files may gain entries meanwhile, but lose no committed one
    replay, checkpoint = _read_files(access.spec, name)
    if reply is not None and reply.log is not None:
        state, leads, first = "up", reply.role == "leader", reply.log.first
        commit_index = min(reply.commit_index, reply.log.durable)  # the files may still hold what a write will replace
    else:
        state, leads = access.conditions()[name], False
        trimmed = min(read_trimmed(access.directory, name), checkpoint.index)
        first = max(replay.final_from(checkpoint, access.spec.settings.engine), trimmed + 1)
        commit_index = max(checkpoint.index, replay.chosen_after(checkpoint.index))
    held = [replay.entries[index] for index in sorted(replay.entries)[-ENTRIES_MAX:] if index >= first]
    entries = [
        LogEntry(entry.index, entry.epoch, KIND_NAMES[entry.kind], keys_of(entry), entry.index <= commit_index)
        for entry in held
    ]
    return NodeLog(name, state, leads, commit_index, checkpoint.index, entries)


def _ask_until_written(access: Access, name: str) -> NodeReply | None:
    """Give a node ANSWER_S to write the entries that it has now. The others may have committed them already."""
    reply = _ask_node(access, name)
    last = reply.log.last if reply and reply.log else 0
    give_up = monotonic() + ANSWER_S
    while reply and reply.log and reply.log.durable < min(last, reply.log.last) and monotonic() < give_up:
        time.sleep(0.002)
        reply = _ask_node(access, name)
    return reply


def _ask_node(access: Access, name: str) -> NodeReply | None:
    """Return the status of a node with the extent of its log, or None if the node is down or paused."""
    if name not in access.answering():
        return None
    question, still = wire.LOG_QUESTION.pack(0), access.still_answering()
    answers = ask(access.spec, [name], wire.STATUS, question, timeout_s=STARTING_S, still=still)
    if name in answers:
        return NodeReply.read(wire.decode(answers[name][1]))
    if name in still():
        raise Timeout(f"{name} runs, but does not answer; see: {command(access.directory)} status")
    return None


def _read_files(spec: ClusterSpec, name: str) -> tuple[Replay, SnapshotMeta]:
    """Return a node's replayed log, and the position of its newest checkpoint."""
    directory = spec.data_directory(name)
    problem: Exception | None = None
    for _ in range(READS_MAX):
        try:
            checkpoint = _newest_checkpoint(directory)
            log = _replay_end(directory / WAL, spec.cluster_id, checkpoint.index)
        except (OSError, Corrupt) as error:
            problem = error
            continue
        if not log.chain.lost:
            return log.replay, checkpoint
        problem = log.chain.damage
    raise StorageError(f"cannot read the log of {name}: {problem}; see: {command(spec.path)} status")


def _replay_end(wal: Path, cluster_id: str, covered: Index) -> ReplayedLog:
    """Replay enough of the newest segments for ENTRIES_MAX entries. The whole log may be as large as the state."""
    newest = 1
    while True:
        log = replay_log(wal, cluster_id, covered, newest)
        floor = log.chain.floor
        if log.segments < newest or sum(index > floor for index in log.replay.entries) >= ENTRIES_MAX:
            return log
        newest *= 2


def _newest_checkpoint(directory: Path) -> SnapshotMeta:
    for newest in list_checkpoints(PosixDisk(), directory / CHECKPOINTS):
        return SnapshotMeta(newest.index, newest.epoch, Configuration())
    return SnapshotMeta(0, 0, Configuration())


def keys_of(entry: Entry) -> list[str]:
    """Return the first KEYS_MAX keys that an entry asks to change, each once. Clients' frames may hold anything."""
    if entry.kind != KIND_FRAMES:
        return []
    keys: dict[str, None] = {}
    payload = wire.decode_payload(entry.data)
    for frame in payload.frames if payload.group == wire.GROUP_FRAMES else ():
        with suppress(*wire.DecodeError):
            keys |= dict.fromkeys(_keys_in(wire.decode_frame(frame).ops))
        if len(keys) >= KEYS_MAX:
            break
    return list(keys)[:KEYS_MAX]


def _keys_in(ops: list[Any]) -> list[str]:
    keys = []
    for op in ops:
        match op:
            case [code, str(key), *_] if code in KEYED_OPS:
                keys.append(key)
            case [wire.OP_TRANSACT, bytes(blob)]:
                _, success, failure = msgspec.msgpack.decode(blob, type=tuple[Any, list[Any], list[Any]])
                keys += _keys_in(success + failure)
    return keys
