"""Create a one-node cluster from one node's data, after a majority of the nodes is lost for good.

    survey       reads a copy of every node's data, to find its last entry and any damage
    force_new    the state of one node -> a new cluster of that node alone, made beside the old one
                 -> the old directory, untouched, is renamed to <name>.before-<time> -> the new one gets the name

Writes that only the other nodes had are lost, and may have been acknowledged. Uncommitted entries of this node's
log are kept up to the first gap: in Paxos, a slot may be filled before an earlier one.

Stream segments are copied from any node that has an intact copy. One that no node has stays missing in the new cluster:
reading its records fails, and everything else is recovered.

The new cluster has another cluster id. So a node of the old one that comes back, with its disk, can neither vote in
the new cluster nor join it nor be followed by its clients: every envelope, hello, segment and checkpoint names its
cluster, and those of another cluster are refused. No epoch needs to be fenced. The old cluster stays unchanged under
its new name. If the data of its lost nodes turns up, it can be started there and read.
"""

import os
import shlex
import shutil
import time
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec

from zcluster import config, events
from zcluster.admin import lifecycle
from zcluster.admin.cluster import Cluster
from zcluster.admin.directory import staging_directory
from zcluster.admin.operations import Progress
from zcluster.admin.restoring.restore import Copying, seed_cluster
from zcluster.base.history import extended, first_difference, history_of
from zcluster.base.owned_files import OwnedFile
from zcluster.base.problems import HISTORY_CAUSES, history_fixes, text
from zcluster.base.text.formatting import plural
from zcluster.base.types import PAXOS, History, Index, Term
from zcluster.config import ClusterSpec, Settings, save_spec, with_fitting_quorum
from zcluster.consensus.quorum import service_quorum_size
from zcluster.errors import Conflict, Error, InvalidInput, StorageError
from zcluster.host.platform.clock import monotonic
from zcluster.node.backup import Rebuilt, SeedState, file_directories, rebuild
from zcluster.node.histories import is_in_log
from zcluster.node.start import open_node_store, witness_for
from zcluster.storage.disk import DIVERGED_PREFIX, LOST_AND_FOUND, PosixDisk
from zcluster.storage.files import FILES, file_name
from zcluster.storage.recover import WAL, RecoveredStore
from zcluster.storage.wal import read_watermark
from zcluster.storage.witness import WITNESSES, ForkedCopy, is_behind
from zcluster.system import archive_control, deployments, outsiders
from zcluster.system.mounts import is_mount_point
from zcluster.system.process import boot_id
from zcluster.system.shared_data import read_addresses

SOUND: Final = "sound"
DAMAGED: Final = "damaged"
SUSPECT: Final = "suspect"
MISSING: Final = "missing"
UNREADABLE: Final = "unreadable"
_NO_REFUSAL: Final = shutil.ignore_patterns("*.loss")  # a new cluster may begin from any copy
_NOT_COPIED: Final = shutil.ignore_patterns(
    "lock", FILES, "*.damaged", "*.spare", "*.tmp", f"{DIVERGED_PREFIX}*", LOST_AND_FOUND
)

Accepted = dict[Index, tuple[Term, int | None]]
"""By Paxos slot, a node's ballot and the hash of its value. A checkpoint tells only the ballot of its last slot."""


class _Log(NamedTuple):
    """A log, for comparing nodes. `diverged_at`: the entry for which the node has stopped, or 0."""

    accepted: Accepted
    committed: History = history_of(None)
    logged: History = history_of(None)
    diverged_at: Index = 0


class Finding(msgspec.Struct, frozen=True, kw_only=True):
    """The state of one node's data.

    state: "sound" (nothing is missing); "damaged" (its log was cut); "suspect" (its end may be missing, after a power
        cut or in an older copy); "missing"; "unreadable". `problem` says more.
    index, epoch: of its last entry that can be applied. left_out: the number of entries after a gap.
    log_time_ms: when the last write in it was made, by the wall clock.
    lost_files: the number of stream segments in its state that no node has.
    superseded: the number of entries up to `index`, from the first that lost to another node's value (Paxos).
    abandoned: it is a copy from before a rollback or a power cut, so the cluster may have replaced its entries.
    differs_from, differs_at: the nodes with another history, and the first entry that differs.
    """

    node: str
    state: str
    index: Index = 0
    epoch: Term = 0
    log_time_ms: int = 0
    problem: str | None = None
    left_out: int = 0
    lost_files: int = 0
    superseded: int = 0
    abandoned: bool = False
    differs_from: tuple[str, ...] = ()
    differs_at: Index = 0

    @property
    def usable(self) -> bool:
        return self.state in (SOUND, DAMAGED, SUSPECT)


def survey(cluster: Cluster) -> dict[str, Finding]:
    """Examine copies of all nodes' data.

    Raises:
        Conflict: The cluster runs.
        StorageError: No room for the copies.
    """
    _refuse_running(cluster)
    examined = []
    for node in cluster.spec.nodes:
        finding, rebuilt, log = _examine(cluster.spec, node.name)
        examined.append((finding, rebuilt.checkpoint_index if rebuilt else 0, log))
        del rebuilt  # only one node's state is in memory at a time
    logs = [log.accepted for _, _, log in examined]
    current = {finding.node: log for finding, _, log in examined if not finding.abandoned}
    findings = {}
    for finding, covered, log in examined:
        accepted = log.accepted
        superseded = _count_superseded(accepted, range(covered + 1, finding.index + 1), logs) if accepted else 0
        findings[finding.node] = msgspec.structs.replace(finding, superseded=superseded)
    return findings | {node: _with_differences(findings[node], current) for node in current}


def _with_differences(finding: Finding, logs: dict[str, _Log]) -> Finding:
    """Add to a finding the nodes whose history differs, by the rules of `node.histories`."""
    own = logs[finding.node]
    indexes = {node: _difference(own, log) or _difference(log, own) for node, log in logs.items() if log is not own}
    others = tuple(node for node, index in indexes.items() if index)
    if not others:
        return finding
    index = min(indexes[node] for node in others)
    problem = f"its history differs from that of {', '.join(others)} at entry {index:,}"
    if finding.problem:
        problem += f"; {finding.problem}"
    return msgspec.structs.replace(finding, differs_from=others, differs_at=index, problem=problem)


def _difference(one: _Log, other: _Log) -> Index:
    if 0 < one.diverged_at < other.logged.first:
        return one.diverged_at
    return first_difference(one.committed, other.logged if one.diverged_at else other.committed)


def _log_of(found: RecoveredStore, engine: str) -> _Log:
    accepted = _accepted(found) if engine == PAXOS else {}
    checkpointed = history_of(found.checkpoint)
    logged = extended(checkpointed, found.entries)
    if found.divergence is not None and is_in_log(found.divergence, logged):
        return _Log(accepted, found.divergence.history, logged, found.divergence.index)
    return _Log(accepted, extended(checkpointed, found.entries, found.chosen), logged)


def _count_superseded(own: Accepted, slots: range, logs: list[Accepted]) -> int:
    """Count the slots from the first one in which a higher ballot has another value.

    That value of `own` was never chosen, for every higher ballot would have proposed it again. A value that a
    checkpoint hides is taken to differ, unless a third log shows it.
    """
    for slot in slots:
        ballot, value = max((log[slot] for log in logs if slot in log), key=lambda held: (held[0], held[1] is not None))
        if ballot > own[slot][0] and value != own[slot][1]:
            return slots.stop - slot
    return 0


def _accepted(found: RecoveredStore) -> Accepted:
    accepted: Accepted = {entry.index: (entry.epoch, hash((entry.kind, entry.data))) for entry in found.entries}
    meta = found.checkpoint
    if meta is not None and accepted.get(meta.index, (0, None))[0] < meta.epoch:
        accepted[meta.index] = (meta.epoch, None)
    return accepted


def force_new(
    cluster: Cluster,
    node: str,
    wait_s: float = 30.0,
    progress: Progress | None = None,
    copying: Copying = lambda work, done, size: None,
) -> tuple[Cluster, dict[str, Any], Path]:
    """Put a one-node cluster made from the data of `node` in the place of a stopped cluster, and start it.

    Returns:
        The same as `lifecycle.up`, with the names of the `lost_files` in the report, and where the old cluster is kept.

    Raises:
        InvalidInput: There is no such node. Nothing has changed.
        Conflict: The cluster is running, or the new data would not be on the old volume. Nothing has changed.
        StorageError: The node's data cannot be read. Nothing has changed.
    """
    outsiders.require_owner(cluster.directory, "recover it")
    replica_id = cluster.spec.replica_id(node)
    _refuse_running(cluster)
    directory = cluster.directory.resolve() if cluster.directory.is_symlink() else cluster.directory
    _refuse_volumes(directory, node)
    finding, rebuilt, _ = _examine(cluster.spec, node)
    if rebuilt is None or rebuilt.index == 0:
        raise StorageError(f"the data of {node} has nothing to recover: {finding.problem or 'it is empty'}")
    began = monotonic()
    spec = cluster.spec
    kept = _place_aside(directory)
    settings = with_fitting_quorum(msgspec.structs.replace(spec.settings, nodes=1, preferred_leader=""))
    lost: list[OwnedFile] = []
    seed_cluster(
        directory,
        spec.name,
        settings,
        rebuilt.seed(file_directories(PosixDisk(), spec, node)),
        nodes=(config.NodeSpec(node, replica_id),),
        inactive=deployments.read_all(cluster.directory),
        aside=kept,
        copying=copying,
        lost=lost.append,
        data=read_addresses(spec),
        archive_off=archive_control.is_switched_off(directory),
    )
    archive_control.mark_off(kept)
    if directory != cluster.directory:
        with suppress(OSError):  # the link only lets `ls` and -c find the old cluster
            cluster.directory.with_name(kept.name).symlink_to(kept)
    save_spec(msgspec.structs.replace(config.load_spec(kept), name=kept.name[:64]))
    events.record(kept, "set_aside", node, kept=kept.name)
    events.record_first(cluster.directory, "recovered", node, index=rebuilt.index, kept=kept.name)
    recovered, report = lifecycle.up(str(cluster.directory), {}, wait_s, progress)
    seconds = round(monotonic() - began, 3)
    return recovered, {**report, "seconds": seconds, "lost_files": [file_name(file) for file in lost]}, kept


def _refuse_volumes(directory: Path, node: str) -> None:
    """Raise `Conflict` if a volume cannot pass from the old cluster to the new one."""
    for path in (directory, directory / "data", directory / "data" / node):
        if path.is_symlink() or is_mount_point(path):
            kind = "a symbolic link" if path.is_symlink() else "a mount point"
            copy = f"cp -aL {shlex.quote(str(directory))} DIRECTORY"
            raise Conflict(
                f"{path} is {kind}, and would stay with the old cluster. Recover a copy, at the place for the new "
                f"cluster's data:\n  {copy}\n  {config.program()} -c DIRECTORY recover --force-new {node}"
            )


def _refuse_running(cluster: Cluster) -> None:
    """Raise `Conflict` if the cluster is running, with the fixes that might make a recovery unnecessary."""
    if cluster.running:
        command = config.command(cluster.directory)
        fixes = cluster.describe().fix_details
        if any(fix.first == "keep_own_history" for fix in fixes):
            fixes = []  # none of them is without loss
        helps = "; ".join(text(fix, command) for fix in fixes if fix.verb != "recover")
        first = (
            f"if a majority of its nodes can be brought back, nothing is lost: {helps}. Otherwise, stop"
            if helps
            else "stop"
        )
        raise Conflict(f"cluster {cluster.name!r} is running; {first} it first: {command} down")


def _place_aside(directory: Path) -> Path:
    """Return an unused path, `<name>.before-<time>`, at which to keep the old cluster. Nothing is moved here."""
    stamp = time.strftime("%Y%m%d-%H%M%S")
    base = f"{directory.name[:40]}.before-{stamp}"
    for name in (base, *(f"{base}-{number}" for number in range(2, 100))):
        if not os.path.lexists(directory.with_name(name)):
            return directory.with_name(name)
    raise Conflict(f"{directory.with_name(base)} and its numbered variants already exist; try again in a second")


def _examine(spec: ClusterSpec, node: str) -> tuple[Finding, Rebuilt | None, _Log]:
    """Open a copy of a node's data, because opening repairs it, and the original must stay unchanged."""
    if not (spec.data_directory(node) / "identity.json").exists():
        return Finding(node=node, state=MISSING, problem="its data is missing"), None, _Log({})
    disk = PosixDisk()
    with staging_directory(spec.path.parent) as place:
        copy = msgspec.structs.replace(spec, directory=str(place))
        try:
            shutil.copytree(spec.data_directory(node), copy.data_directory(node), ignore=_NOT_COPIED)
            with suppress(OSError):  # the data can be recovered without them
                shutil.copytree(spec.path / WITNESSES, copy.path / WITNESSES, ignore=_NO_REFUSAL)
        except (OSError, shutil.Error) as error:
            return Finding(node=node, state=UNREADABLE, problem=f"its files cannot be copied: {error}"), None, _Log({})
        try:
            witness = witness_for(copy, node, lambda name: disk)
            store = open_node_store(disk, copy, node, create=False, boot_id=boot_id(), witness=witness)
            try:
                rebuilt = rebuild(disk, store, spec)
            finally:
                store.wal.close()
                store.close()
        except Error as error:
            problem = str(error).replace(str(place), str(spec.path))
            return Finding(node=node, state=UNREADABLE, problem=problem), None, _Log({})
        found = store.recovered
    state, problem = _state_of(found, rebuilt)
    if is_abandoned := _is_abandoned(spec, node):
        state, problem = SUSPECT, ForkedCopy.REASON
    elif state != SUSPECT and not found.clean_stop and _is_of_live_copy(spec, node, is_damaged=state == DAMAGED):
        state, problem = SUSPECT, problem or "its files may have been copied while it ran"
    return (
        Finding(
            node=node,
            state=state,
            index=rebuilt.index,
            epoch=rebuilt.epoch,
            log_time_ms=rebuilt.log_time_ms,
            problem=problem.replace(str(place), str(spec.path)) or None,
            left_out=rebuilt.left_out,
            abandoned=is_abandoned,
            lost_files=_count_lost(rebuilt.seed(file_directories(disk, spec, node))),
        ),
        rebuilt,
        _log_of(found, spec.settings.engine),
    )


def _is_abandoned(spec: ClusterSpec, node: str) -> bool:
    """Return whether a node has run since a loss that its files predate."""
    witness = witness_for(spec, node, lambda name: PosixDisk())
    try:
        found, witnessed = read_watermark(witness.disk, spec.data_directory(node) / WAL, witness.digest), witness.read()
        if found is None or witnessed is None:
            return False
        return witness.predates_loss(found.state) and not witness.predates_loss(witnessed.state)
    except OSError:  # the data can be recovered without its witness
        return False


def _is_of_live_copy(spec: ClusterSpec, node: str, *, is_damaged: bool) -> bool:
    """Return whether a start may take a node without a clean stop for part of a copy. `_examine` cannot see that."""
    witness = witness_for(spec, node, lambda name: PosixDisk())
    with suppress(OSError, Error):  # the data can be recovered without its witness and its peers
        if not is_damaged:
            return bool(witness.peers) and witness.is_in_whole_copy()
        found, witnessed = read_watermark(witness.disk, spec.data_directory(node) / WAL, witness.digest), witness.read()
        return found is not None and witnessed is not None and is_behind(found, witnessed)
    return False


def _state_of(found: RecoveredStore, rebuilt: Rebuilt) -> tuple[str, str]:
    """Return the state and the problem of a node whose data could be read."""
    if found.older_copy:
        return SUSPECT, "its files are an older copy"
    if rebuilt.lost:
        return DAMAGED, rebuilt.lost
    if found.suspect_after is not None:
        return SUSPECT, "a power failure with weak durability, or a rollback, may have truncated its log"
    return SOUND, "" if found.damage is None else f"nothing is missing, despite damage ({found.damage})"


def _count_lost(state: SeedState) -> int:
    """Count the files that no node can open. Damage inside a file shows only when it is copied."""
    lost = 0
    for file in state.files:
        try:
            state.read_file(file)(0, 0)
        except StorageError:
            lost += 1
    return lost


def explain(findings: dict[str, Finding], node: str, settings: Settings) -> list[str]:
    """Explain a recovery from `node`: the writes that are kept, those that may be lost, and better options.

    Args:
        settings: the cluster's settings.

    Raises:
        InvalidInput: If nothing can be recovered from it.
    """
    chosen = findings[node]
    if not chosen.usable:
        raise InvalidInput(f"nothing can be recovered from {node}: {chosen.problem}")
    lines = [
        f"{node} becomes the only node of a new cluster, with everything up to entry {chosen.index:,}, "
        f"last written {_when(chosen.log_time_ms)}."
    ]
    if chosen.problem:
        lines.append(f"Its data is {chosen.state}: {chosen.problem}.")
    if is_lossless(findings, node):
        lines.append("The recovery loses no acknowledged write, and may keep some that were never acknowledged.")
    elif chosen.abandoned:
        lines.append("All writes since the copy was made are LOST, even acknowledged ones.")
    elif chosen.state != SOUND:
        lines.append(
            f"Writes after entry {chosen.index:,} may be LOST, even acknowledged ones that had reached {node}. "
            "Earlier ones in its log are kept, even if they were never acknowledged."
        )
    else:
        lines.append(
            f"Writes that had not reached {node} are LOST, even acknowledged ones. Writes that had reached it are "
            "kept, even if they were never acknowledged."
        )
    if chosen.differs_from:
        lines.append(f"The writes of {', '.join(chosen.differs_from)} from entry {chosen.differs_at:,} on are LOST.")
    elif chosen.superseded:
        first = chosen.index - chosen.superseded + 1
        lines.append(f"Another node has a newer value for entry {first:,}, which is LOST.")
    if chosen.left_out:
        lines.append(
            f"{chosen.left_out:,} later entries in its log are LOST too: entry {chosen.index + 1:,}, which comes "
            f"before them, is missing on {node}."
        )
    if chosen.lost_files:
        lines.append(f"The records of {plural(chosen.lost_files, 'stream segment')} are LOST: no node has the files.")
    best = _furthest({name: one for name, one in findings.items() if name not in chosen.differs_from}, settings)
    if best is not None and _reach(best, settings.engine) > _reach(chosen, settings.engine):
        more = "more" if best.index > chosen.index else "newer"
        lines.append(f"{best.node} has {more} data, up to entry {best.index:,}: recover from that node instead.")
    if enough := _sound_and_enough(findings, settings):
        they = f"{enough[0]} is intact, and is" if len(enough) == 1 else f"{', '.join(enough)} are intact, and are"
        lines.append(f"{they} enough: `up` needs no recovery and loses nothing.")
    if settings.accept_quorum > 1:
        lines.append("The new cluster uses majority quorums, because one node cannot form a larger accept quorum.")
    return lines


def is_lossless(findings: dict[str, Finding], node: str) -> bool:
    """Return whether a recovery from `node` certainly loses no write: it is the only node, and lacks nothing."""
    found = findings[node]
    return len(findings) == 1 and found.state == SOUND and not (found.left_out or found.lost_files)


def advise(findings: dict[str, Finding], spec: ClusterSpec) -> str:
    """Return advice, based on the data of all nodes."""
    command = config.command(spec.path)
    if any(finding.differs_from for finding in findings.values()):
        return _advise_on_histories(findings, spec)
    if enough := _sound_and_enough(findings, spec.settings):
        return (
            f"{', '.join(enough)} {'is' if len(enough) == 1 else 'are'} enough; start the cluster without loss: "
            f"{command} up"
        )
    best = _furthest(findings, spec.settings)
    if best is None:
        return (
            f"nothing can be recovered from these nodes; if you have a backup: {command} down --purge, then: "
            "restore FILE"
        )
    force = f"{command} recover --force-new {best.node}"
    states = [f.state for f in findings.values() if f.usable and not f.abandoned]
    if len(states) == len(findings) > 2 * states.count(DAMAGED):
        return f"first try to start all nodes together: {command} up; if they elect no leader: {command} down; {force}"
    return f"if the other nodes' data is permanently lost: {force}"


def _advise_on_histories(findings: dict[str, Finding], spec: ClusterSpec) -> str:
    """Return the ways out, one in each line. A node can be wiped only if a quorum contradicts it."""
    command = config.command(spec.path)
    needed = service_quorum_size(len(findings), spec.settings.accept_quorum)
    outvoted = [finding.node for finding in findings.values() if len(finding.differs_from) >= needed]
    lines = [f"each history may hold writes that the other lacks ({HISTORY_CAUSES}). Choose one:"]
    for node in outvoted or [finding.node for finding in findings.values() if finding.differs_from]:
        wipe, recover = history_fixes(node)
        if outvoted:
            lines.append(f"  after `{command} up`, {text(wipe, command)}")
        lines.append(f"  {text(recover, command)}")
    return "\n".join(lines)


def _sound_and_enough(findings: dict[str, Finding], settings: Settings) -> list[str]:
    """Return the nodes with intact data if they can serve without the others and lose nothing; else an empty list."""
    if any(finding.differs_from for finding in findings.values()):
        return []
    sound = [f.node for f in findings.values() if f.state == SOUND]
    return sound if len(sound) >= service_quorum_size(len(findings), settings.accept_quorum) else []


def _furthest(findings: dict[str, Finding], settings: Settings) -> Finding | None:
    """Return the usable node whose log is the most advanced, or None if no node is usable."""
    usable = [f for f in findings.values() if f.usable]
    return max(usable, key=lambda f: (_reach(f, settings.engine), -f.superseded), default=None)


def _reach(finding: Finding, engine: str) -> tuple[bool, int, int]:
    """Return the key by which the nodes' data is ranked. An abandoned history is last, but for an empty log.

    In Raft, the log with the later epoch wins. In Paxos each slot has its own ballot, so the last one says nothing
    about the others: the longest run of values that may have been chosen wins.
    """
    is_current = finding.index > 0 and not finding.abandoned
    if engine == PAXOS:
        return is_current, 0, finding.index - finding.superseded
    return is_current, finding.epoch, finding.index


def _when(log_time_ms: int) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(log_time_ms / 1000)) if log_time_ms else "never"
