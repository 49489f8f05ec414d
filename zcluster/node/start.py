"""The steps that start a node, from its data directory to a replica that may send messages.

    open the store -> refuse unsafe data -> make a new incarnation durable -> restore the state machine from the newest
    checkpoint -> build the consensus core from the recovered data -> build the replica around the core

These functions receive their disk, clock and writer as arguments, so the simulator starts nodes by the same steps as
the real process. Sockets, signals and the event loop are in other modules.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import TYPE_CHECKING, Protocol

from zcluster.base import wire
from zcluster.base.types import (
    MS,
    NEVER,
    NO_REPLICA,
    PAXOS,
    Configuration,
    HardState,
    Identity,
    Nanoseconds,
    SnapshotMeta,
    WriteBatch,
)
from zcluster.config import FORMAT, FRESH, LEAVING, MEMBER, ClusterSpec, command
from zcluster.consensus import engine_class
from zcluster.consensus.api import CoreSettings, Recovered
from zcluster.consensus.log import recovered_size_bytes
from zcluster.consensus.quorum import prepare_quorum_size
from zcluster.errors import StorageError
from zcluster.machines.api import Machine
from zcluster.node.effects import NameOf, unnamed
from zcluster.node.features import duties_for, machine_for
from zcluster.node.handover import HandoverPolicy
from zcluster.node.kv.quota import QuotaOf, no_quota
from zcluster.node.replica import QUICK_FOR, Replica
from zcluster.node.snapshots import CheckpointPolicy
from zcluster.storage.checkpoint import read_checkpoint
from zcluster.storage.disk import Disk
from zcluster.storage.record import cluster_digest
from zcluster.storage.recover import WAL, RecoveredStore, Store, open_store
from zcluster.storage.witness import WITNESSES, ForkedCopy, Witness
from zcluster.storage.writer import Completion

if TYPE_CHECKING:
    from zcluster.consensus import EngineClass

# With one caller, this delay was measured to lower write latency by 10 to 15 %. 3 ms gives two thirds of that gain.
THRIFTY_DELAY: Nanoseconds = 5 * MS


class Refused(StorageError):
    """The node must not serve from this data directory, and restarting it does not help."""


class DataLost(Refused):
    """The node's data or vote are lost, and the other nodes can replace it."""


class PumpedWriter(Protocol):
    """The part of a log writer that is needed to start a node."""

    def submit(self, batch: WriteBatch) -> None: ...

    def pump(self) -> None: ...

    def completed(self) -> Completion: ...


def witness_for(spec: ClusterSpec, node: str, disk_of: Callable[[str], Disk]) -> Witness:
    """Return the evidence by which `node` detects that its files are an older copy. `disk_of` gives a node's disk."""
    voters = [member for member in spec.nodes if member.phase in (MEMBER, LEAVING)]
    peers = [voter for voter in voters if voter.name != node]
    return Witness(
        disk=disk_of(node),
        directory=spec.path / WITNESSES,
        replica=spec.replica_id(node),
        digest=cluster_digest(spec.cluster_id),
        peers={peer.replica_id: (disk_of(peer.name), spec.data_directory(peer.name) / WAL) for peer in peers},
        election_quorum=prepare_quorum_size(len(voters), spec.settings.accept_quorum),
    )


def open_node_store(
    disk: Disk,
    spec: ClusterSpec,
    node: str,
    *,
    create: bool,
    boot_id: str,
    memory_bytes_max: int | None = None,
    witness: Witness | None = None,
) -> Store:
    """Open the data directory of `node`. For `memory_bytes_max` and `witness`, see `open_store`.

    `create` is set for the nodes of a new cluster until all of them have been seen running, and likewise for a node
    that joins later. If such a node crashes and restarts in that period, its store already exists and is simply opened.
    A joining node starts with an empty configuration, so it cannot campaign and waits for the leader.
    """
    directory = spec.data_directory(node)
    joins = spec.node(node).phase == FRESH
    exists = disk.exists(directory / "identity.json")
    if not create and not exists:
        raise _data_lost(spec, node, "its data are missing")
    voters = () if joins else tuple(sorted(n.replica_id for n in spec.nodes))
    try:
        return open_store(
            disk,
            directory,
            identity=Identity(
                FORMAT,
                spec.cluster_id,
                spec.replica_id(node),
                spec.settings.engine,
                voters,
                spec.settings.accept_quorum,
            ),
            boot_id=boot_id,
            create=not exists,
            segment_bytes=spec.settings.segment_bytes,
            memory_bytes_max=memory_bytes_max,
            witness=witness,
        )
    except ForkedCopy as error:
        raise _data_lost(spec, node, f"{error.REASON}. Its latest data are missing") from error


def _data_lost(spec: ClusterSpec, node: str, what: str) -> Refused:
    """Make the error that says why a node must not serve, and how to bring it back as a new replica."""
    zcluster = command(spec.path)
    text = f"{spec.data_directory(node)}: {what}; {node} must not serve without them: it might vote twice"
    if len(spec.nodes) > 1:
        return DataLost(f"{text}. If the others have a leader, copy their data: {zcluster} start {node} --wipe")
    advice = "It is the only node: restore its files, which loses the writes made since they were copied"
    return Refused(f"{text}. {advice}. {_last_resorts(spec)}")


def _last_resorts(spec: ClusterSpec) -> str:
    """Return the advice for a one-node cluster whose files cannot be restored. The harmless option comes first."""
    zcluster = command(spec.path)
    return (
        f"To save the data that is still readable: {zcluster} down, then: {zcluster} recover. "
        f"To delete all data and start over: {zcluster} down --purge"
    )


def check_usable(store: Store, spec: ClusterSpec, node: str) -> None:
    """Refuse to serve from data that could make the replica contradict its earlier votes or acknowledgements.

    Raises:
        Refused: The node must not start; the message says why.
    """
    recovered = store.recovered
    if recovered.wiped:
        raise _data_lost(spec, node, f"its vote and term are lost ({recovered.damage})")
    # In Paxos a checkpoint's ballot may validly exceed this replica's promise, because its sender may have promised a
    # higher ballot.
    exact = store.identity.engine != PAXOS
    # But a blank hard state is invalid in Paxos too: a replica with a checkpoint has run before, unless it was seeded
    # with that checkpoint.
    blank = recovered.incarnation == 0 and recovered.hard_state.term == 0
    behind = (
        recovered.checkpoint is not None and recovered.checkpoint.epoch > recovered.hard_state.term and (exact or blank)
    )
    if recovered.checkpoint is not None and behind and not recovered.state_confirmed:
        terms = (
            f"the log ends in term {recovered.hard_state.term}, its checkpoint is of term {recovered.checkpoint.epoch}"
        )
        raise _data_lost(spec, node, f"{terms}: its vote and term are lost")
    if recovered.repair and _is_alone(store, spec, node):
        raise Refused(
            f"{recovered.damage or 'a repair is pending'}: a one-node cluster has no peer to repair it from. The "
            f"damaged files are kept as *.damaged; restore them if you can. {_last_resorts(spec)}"
        )


def _is_alone(store: Store, spec: ClusterSpec, node: str) -> bool:
    """Return whether this replica is the only voter.

    A damaged log may have lost the entries that added other nodes, so the cluster's specification is checked too.
    """
    recovered = store.recovered
    configuration = recovered.checkpoint.configuration if recovered.checkpoint else store.identity.configuration
    others = [other for other in spec.nodes if other.name != node and other.phase in (MEMBER, LEAVING)]
    return configuration.voters == (store.identity.replica_id,) and not others


def hard_state(recovered: RecoveredStore) -> HardState:
    """Return the term and vote from the disk, but never a term below that of the checkpoint.

    A checkpoint is received independently of the log. So its file may be complete while the log write with its term
    still waits for a stalled disk. In that case the replica has not voted in that term, since a vote is durable before
    it is sent.
    """
    if recovered.checkpoint is not None and recovered.checkpoint.epoch > recovered.hard_state.term:
        return HardState(recovered.checkpoint.epoch, NO_REPLICA)
    return recovered.hard_state


def take_incarnation(writer: PumpedWriter, wait: Callable[[], None], recovered: RecoveredStore) -> int:
    """Make a new incarnation durable before any message uses it. `wait` blocks until the writer has progressed.

    Raises:
        StorageError: The log cannot be written or synced.
    """
    incarnation = recovered.incarnation + 1
    writer.submit(WriteBatch(seq=0, incarnation=incarnation, hard_state=hard_state(recovered)))
    writer.pump()
    while not (completion := writer.completed()).syncs:
        if completion.error is not None:
            raise completion.error
        wait()
    return incarnation


def new_machine(spec: ClusterSpec) -> Machine:
    return machine_for(spec.initial_settings)


def drop_covered(recovered: RecoveredStore, retained_bytes_max: int) -> None:
    """Drop the entries that the checkpoint covers, except those that a replica keeps for slow followers."""
    covered = recovered.checkpoint.index if recovered.checkpoint else 0
    count = sum(entry.index < covered for entry in recovered.entries)
    while (
        count and (retained_bytes_max := retained_bytes_max - recovered_size_bytes(recovered.entries[count - 1])) >= 0
    ):
        count -= 1
    del recovered.entries[:count]


def restore_machine(disk: Disk, machine: Machine, recovered: RecoveredStore) -> Machine:
    """Restore `machine` from the recovered checkpoint, if there is one.

    Raises:
        StorageError: The checkpoint cannot be read.
        ValueError: Its content is malformed.
    """
    if recovered.checkpoint_path is not None:
        machine.restore(read_checkpoint(disk, recovered.checkpoint_path))
    return machine


def core_settings(spec: ClusterSpec) -> CoreSettings:
    settings = spec.settings
    return CoreSettings(
        election_timeout=settings.election_timeout_ms * MS,
        heartbeat_interval=settings.heartbeat_ms * MS,
        thrifty_delay=THRIFTY_DELAY,
        lease_margin=settings.election_timeout_ms * MS // 10,
    )


def new_replica(
    spec: ClusterSpec,
    store: Store,
    machine: Machine,
    incarnation: int,
    verify_death: Callable[[int, int], bool],
    now: Nanoseconds,
    *,
    settings: CoreSettings | None = None,
    core_class: EngineClass | None = None,
    name_of: NameOf = unnamed,
    knows: int = wire.VERSION,
    locked_at: Nanoseconds = NEVER,
    default_quota: QuotaOf = no_quota,
) -> Replica:
    """Build the consensus core from the recovered data, and the replica around it.

    Args:
        locked_at: See `recovered_core`.
        default_quota: Applies if the cluster's settings have no quota.
    """
    replica_id = store.identity.replica_id
    initial = store.identity.configuration
    settings = settings or core_settings(spec)
    core = (core_class or engine_class(spec.settings.engine))(
        replica_id,
        incarnation,
        settings,
        recovered_core(store.recovered, initial, locked_at),
        random.Random(f"{spec.cluster_id}.{replica_id}.{incarnation}"),
        now,
    )
    replica = Replica(
        core,
        machine,
        CheckpointPolicy(
            checkpoint_bytes=spec.settings.checkpoint_bytes,
            checkpoint_interval=spec.settings.checkpoint_seconds * 1000 * MS,
            recovered_bytes=store.recovered.checkpoint_size,
        ),
        cluster_id=spec.cluster_id,
        applied=store.recovered.checkpoint or SnapshotMeta(0, 0, initial),
        now=now,
        verify_death=verify_death,
        handover=HandoverPolicy(replica_id, spec.preferred_replica(), spec.settings.election_timeout_ms * MS),
        digest_interval=spec.settings.verify_seconds * 1000 * MS,
        name_of=name_of,
        apply_bytes=settings.batch_bytes_max,
        knows=knows,
        duties=duties_for(machine, spec.settings, default_quota),
        quick_for=QUICK_FOR,
    )
    replica.jumps.note_loss(store.recovered.loss_term)
    replica.histories.recover(store.recovered.entries, core.commit_index, store.recovered.divergence)
    return replica


def recovered_core(recovered: RecoveredStore, initial: Configuration, locked_at: Nanoseconds = NEVER) -> Recovered:
    """Convert the recovered data into the core's input.

    Args:
        locked_at: A time at which this process held the lock on the data directory. NEVER means now. The previous
            process had ended by that time, so its promise not to vote for other candidates can expire while a large
            checkpoint is being read.
    """
    ended_at = locked_at
    if not recovered.same_boot:
        ended_at = 0  # all processes of an earlier boot are dead, including any leader
    elif recovered.clean_stop and recovered.stopped_at:
        ended_at = recovered.stopped_at
    return Recovered(
        hard_state=hard_state(recovered),
        configuration=recovered.checkpoint.configuration if recovered.checkpoint else initial,
        snapshot=recovered.checkpoint,
        entries=recovered.entries,
        repair=recovered.repair,
        suspect_after=recovered.suspect_after,
        chosen=recovered.chosen,
        bootstrap=recovered.fresh,
        hold_votes=not recovered.fresh,
        stopped_at=ended_at,
    )


def last_index(recovered: RecoveredStore) -> int:
    if recovered.entries:
        return recovered.entries[-1].index
    return recovered.checkpoint.index if recovered.checkpoint else 0
