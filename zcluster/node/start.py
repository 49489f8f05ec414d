"""From a data directory to a replica that may speak: the order in which a node comes to life.

    open the store -> refuse what must not be served -> a new incarnation, durable -> the machine, from the newest
    checkpoint -> the consensus core, as the disk remembers it -> the replica around it

Everything here is given its disk, its clock and its writer, so the simulator starts nodes by the same steps as the
process does. Not here: sockets, signals, the event loop.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import TYPE_CHECKING, Protocol

from zcluster import wire
from zcluster.config import FORMAT, FRESH, LEAVING, MEMBER, ClusterSpec, command
from zcluster.consensus import engine_class
from zcluster.consensus.api import CoreSettings, Recovered
from zcluster.consensus.log import size_bytes
from zcluster.errors import StorageError
from zcluster.machines.api import Machine
from zcluster.node.features import duties_for, machine_for
from zcluster.node.handover import HandoverPolicy
from zcluster.node.kv.quota import QuotaOf, no_quota
from zcluster.node.replica import NameOf, Replica, unnamed
from zcluster.node.snapshots import CheckpointPolicy
from zcluster.storage.checkpoint import read_checkpoint
from zcluster.storage.disk import Disk
from zcluster.storage.recover import RecoveredStore, Store, open_store
from zcluster.storage.writer import Completion
from zcluster.types import (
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

if TYPE_CHECKING:
    from zcluster.consensus import EngineClass

THRIFTY_DELAY: Nanoseconds = 5 * MS  # measured, one caller: 10 to 15 % off a write; with 3 ms two thirds of that


class Refused(StorageError):
    """This data directory must not be served from; starting again does not help."""


class DataLost(Refused):
    """The data or the vote of a node are lost, and the others can replace it."""


class PumpedWriter(Protocol):
    """As much of a log writer as a start needs."""

    def submit(self, batch: WriteBatch) -> None: ...

    def pump(self) -> None: ...

    def completed(self) -> Completion: ...


def open_node_store(disk: Disk, spec: ClusterSpec, node: str, *, create: bool, boot_id: str) -> Store:
    """The data directory of `node`. `create` is how every process of a new cluster is started until all have been seen
    up, and a node that joins later until it has been; one that died in between finds its store made already.

    A node that joins later starts from an empty configuration: it cannot stand, and waits to be told."""
    directory = spec.data_directory(node)
    joins = spec.node(node).phase == FRESH
    exists = disk.exists(directory / "identity.json")
    if not create and not exists:
        raise _data_lost(spec, node, "its data are missing")
    voters = () if joins else tuple(sorted(n.replica_id for n in spec.nodes))
    return open_store(
        disk,
        directory,
        identity=Identity(
            FORMAT, spec.cluster_id, spec.replica_id(node), spec.settings.engine, voters, spec.settings.accept_quorum
        ),
        boot_id=boot_id,
        create=not exists,
        segment_bytes=spec.settings.segment_bytes,
    )


def _data_lost(spec: ClusterSpec, node: str, what: str) -> Refused:
    """Why a node must not serve, and what to do: it comes back as a new replica."""
    zcluster = command(spec.path)
    text = f"{spec.data_directory(node)}: {what}; {node} must not serve without them: it might vote twice"
    if len(spec.nodes) > 1:
        return DataLost(f"{text}. Restore its files, or begin with an empty disk: {zcluster} start {node} --wipe")
    return Refused(f"{text}. It is the only node: restore its files, or start anew: {zcluster} down --purge")


def check_usable(store: Store, spec: ClusterSpec, node: str) -> None:
    """Refuse to serve from data that could break promises made earlier. Raises: Refused."""
    found = store.recovered
    if found.wiped:
        raise _data_lost(spec, node, f"its vote and term are lost ({found.damage})")
    # In Paxos a checkpoint may come from a replica that has promised more than this one ever had.
    exact = store.identity.engine != PAXOS
    # But a replica that has a checkpoint, and was not seeded with it, has had an incarnation before.
    blank = found.incarnation == 0 and found.hard_state.term == 0
    behind = found.checkpoint is not None and found.checkpoint.epoch > found.hard_state.term and (exact or blank)
    if found.checkpoint is not None and behind and not found.state_confirmed:
        terms = f"the log ends in term {found.hard_state.term}, its checkpoint is of term {found.checkpoint.epoch}"
        raise _data_lost(spec, node, f"{terms}: its vote and term are lost")
    if found.repair and _is_alone(store, spec, node):
        raise Refused(
            f"{found.damage or 'a repair is pending'}: a one-node cluster has no peer to repair it from. The damaged "
            f"files are kept as *.damaged; restore them, or start anew with `{command(spec.path)} down --purge`."
        )


def _is_alone(store: Store, spec: ClusterSpec, node: str) -> bool:
    """Whether it is the only voter. Its disk may tell of a time before the others came: with the damaged end of its log
    their coming is forgotten. But they are described as members by then."""
    found = store.recovered
    configuration = found.checkpoint.configuration if found.checkpoint else store.identity.configuration
    others = [other for other in spec.nodes if other.name != node and other.phase in (MEMBER, LEAVING)]
    return configuration.voters == (store.identity.replica_id,) and not others


def hard_state(found: RecoveredStore) -> HardState:
    """Term and vote as the disk remembers them, but never below the term of the checkpoint.

    A checkpoint is received beside the log: its file may be whole while its term is still on the way to a disk that
    stalls. No vote of that term was given then, for a vote is on the disk before anybody hears of it.
    """
    if found.checkpoint is not None and found.checkpoint.epoch > found.hard_state.term:
        return HardState(found.checkpoint.epoch, NO_REPLICA)
    return found.hard_state


def take_incarnation(writer: PumpedWriter, wait: Callable[[], None], found: RecoveredStore) -> int:
    """Make a new incarnation durable before anything is said under it. `wait`: until the writer has news.
    Raises: StorageError."""
    incarnation = found.incarnation + 1
    writer.submit(WriteBatch(seq=0, incarnation=incarnation, hard_state=hard_state(found)))
    writer.pump()
    while not (completion := writer.completed()).syncs:
        if completion.error is not None:
            raise completion.error
        wait()
    return incarnation


def new_machine(spec: ClusterSpec) -> Machine:
    return machine_for(spec.settings)


def drop_covered(found: RecoveredStore, retained_bytes_max: int) -> None:
    """Of the entries that the checkpoint covers keep no more than a running replica would, for slow followers. The disk
    has all since the checkpoint before."""
    covered = found.checkpoint.index if found.checkpoint else 0
    count = sum(entry.index < covered for entry in found.entries)
    while count and (retained_bytes_max := retained_bytes_max - size_bytes(found.entries[count - 1])) >= 0:
        count -= 1
    del found.entries[:count]


def restore_machine(disk: Disk, machine: Machine, found: RecoveredStore) -> Machine:
    """`machine` with the state of the checkpoint that was found, if any. Raises: StorageError, ValueError."""
    if found.checkpoint_path is not None:
        machine.restore(read_checkpoint(disk, found.checkpoint_path))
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
    """The consensus core as the disk remembers it, and the replica around it. `locked_at`: see `recovered_core`.
    `default_quota`: for a cluster whose settings name none."""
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
    return Replica(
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
    )


def recovered_core(found: RecoveredStore, initial: Configuration, locked_at: Nanoseconds = NEVER) -> Recovered:
    """What the disk remembered, in the core's words.

    Args:
        locked_at: a moment at which this process had the lock of the data directory; NEVER: now. Its predecessor had
            ended by then, so what that has promised runs out while a large checkpoint is read.
    """
    ended_at = locked_at
    if not found.same_boot:
        ended_at = 0  # all processes of an earlier boot are dead, leaders as well
    elif found.clean_stop and found.stopped_at:
        ended_at = found.stopped_at
    return Recovered(
        hard_state=hard_state(found),
        configuration=found.checkpoint.configuration if found.checkpoint else initial,
        snapshot=found.checkpoint,
        entries=found.entries,
        repair=found.repair,
        suspect_after=found.suspect_after,
        chosen=found.chosen,
        bootstrap=found.fresh,
        hold_votes=not found.fresh,
        stopped_at=ended_at,
    )


def last_index(found: RecoveredStore) -> int:
    if found.entries:
        return found.entries[-1].index
    return found.checkpoint.index if found.checkpoint else 0
