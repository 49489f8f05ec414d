"""The nodes of a world: production replicas on simulated disks and links.

A `Node` has a disk and, while it is up, a `Life`: one incarnation of its process, started by the production code in
`node.start`. The process's loop is in `process`.

This module handles every way in which a process stops: a crash during a disk call (`Crashed`), a disk error, a kill, a
pause, and a power cut. Only a power cut changes the boot id, and only then may the weak durability modes lose unsynced
data. The simulated kernel tells survivors of a process's exit, late or never, and answers their questions about it.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, Final

import msgspec

from zcluster.base import wire
from zcluster.base.problems import DIVERGED
from zcluster.base.types import MS, NEVER, PAXOS, Identity, Nanoseconds, ReplicaId
from zcluster.config import FORMAT, JOINING, MEMBER, NodeSpec, Settings
from zcluster.errors import Corrupt, StorageError, WrongCluster
from zcluster.node import snapshot_transfer as transfer
from zcluster.node import start
from zcluster.node.gathering import Gathering, GatheringLimits
from zcluster.node.histories import Diverged
from zcluster.node.replica import Replica
from zcluster.sim.checkers.applied import WatchedMachine
from zcluster.sim.checkers.files import check_started
from zcluster.sim.checkers.recovery import Mishap
from zcluster.sim.checkers.replicas import Checkers
from zcluster.sim.world import Violation, World
from zcluster.sim.world.change_table import SimulatedTableWriter, TableFile
from zcluster.sim.world.disk import Crashed, SimulatedDisk
from zcluster.sim.world.network import CLIENTS, Network
from zcluster.sim.world.process import Copy, Driver, Life, Node, Options, core_of
from zcluster.storage.recover import RecoveredStore, Store, open_store
from zcluster.storage.witness import Witness
from zcluster.storage.writer import InlineWriter
from zcluster.transport.cached_reads.table import COLUMNS, SINCE_VERSION

OPERATOR: Final = b""  # the client id of requests that bypass the network


class Cluster:
    """All nodes, and the kernel of their machine.

    Attributes:
        on_up, on_down: called at every start and exit of a process.
        loop: the code that runs in the processes.
        table_file: the file of the change table.
    """

    def __init__(self, world: World, network: Network, checkers: Checkers, options: Options) -> None:
        self.options = options
        self.spec = options.spec
        self.nodes: dict[ReplicaId, Node] = {}
        self.boot = 1
        self.table_file = TableFile()
        self.on_up: Callable[[ReplicaId], None] = _nothing
        self.on_down: Callable[[ReplicaId], None] = _nothing
        self._world = world
        self._network = network
        self._checkers = checkers
        self._random = world.random("cluster")
        self.loop = Driver(world, network, checkers, options, self.nodes, self._guard, self._random)
        for spec in self.spec.nodes:
            disk = SimulatedDisk(world.random(f"disk {spec.name}"), options.sector)
            self.nodes[spec.replica_id] = node = Node(spec.replica_id, spec.name, disk)
            node.drift = options.drift.get(spec.replica_id, 0)

    # -- questions ----------------------------------------------------------------------------------------------------

    def leader(self) -> ReplicaId:
        """Return the running leader with the highest term; 0 if there is none."""
        found = [(life.replica.core.term, life.node.id) for life in self.lives() if life.replica.core.is_leader]
        return max(found)[1] if found else 0

    def all_sync_until(self) -> Nanoseconds:
        """Return the time up to which all processes were syncing: since when one is down or paused, or else now."""
        return min(self._world.now, *(node.idle_since for node in self.present()))

    def is_harmed(self, node: Node) -> bool:
        """Return whether a node's files have damage that no start has dealt with."""
        return self._checkers.replicas[node.id].damaged or node.disk.has_latent_harm

    def would_notice(self, node: Node, copy: Copy) -> bool:
        """Return whether the node's witness must show all that `copy` lacks. It knows only of synced writes."""
        is_all_synced = self.spec.settings.durability == "fsync" and node.life is not None
        return is_all_synced or copy.incarnation < node.log_model.incarnation

    def lives(self) -> list[Life]:
        return [node.life for node in self.nodes.values() if node.life is not None]

    def describe(self) -> list[str]:
        """Describe the state of each node."""
        lines = []
        for node in self.nodes.values():
            if node.life is None:
                lines.append(f"{node.name}: {node.out or 'down'}")
            else:
                core = core_of(node.life)
                lines.append(
                    f"{node.name}: {core.role}, term {core.term}, leader {core.leader}, log {core.log.last_index}, "
                    f"committed {core.commit_index}, applied {node.life.replica.applied.index}"
                    + (", in repair" if core.repair else "")
                )
        return lines

    # -- lives --------------------------------------------------------------------------------------------------------

    def start(self, replica: ReplicaId, *, keep_fault: bool = False) -> None:
        """Start the process, unless it runs or must not. One that fails by a passing error may be started again.
        `keep_fault`: a crash arranged at the disk may happen in the course of it."""
        node = self.nodes[replica]
        if node.life is not None or node.out:
            return
        node.paused = False
        if not keep_fault:
            node.disk.kill()
        errors = node.disk.errors
        self._checkers.replicas[replica].damaged = self.is_harmed(node)
        try:
            life = self._begin(node)
            life.errors = errors
        except Crashed:
            self.crash(replica, node.crash_keeps)
            self.restart_later(node)
            return
        except (start.Refused, WrongCluster, Corrupt) as error:
            if node.disk.errors != errors:
                self.restart_later(node)
                return
            if not self._checkers.replicas[replica].damaged:
                raise Violation("recovery", f"{node.name}: a healthy disk is refused: {error}") from error
            node.out = str(error)
            self._world.trace.add(self._world.now, replica, "refused")
            return
        except StorageError as error:
            if node.disk.errors == errors and not self._checkers.replicas[replica].damaged:
                raise Violation("recovery", f"{node.name} does not start: {error}") from error
            self.restart_later(node)
            return
        check_started(life)
        node.life = life
        node.created = True
        node.idle_since = NEVER
        self._world.trace.add(self._world.now, replica, "start")
        self.on_up(replica)
        self.loop.begin(life)

    def _begin(self, node: Node) -> Life:
        """Recover a node's store and build its new process, with the production code in `node.start`."""
        options, disk = self.options, node.disk
        store = self.open_store(node, disk, options.core.memory_bytes_max)
        found = store.recovered
        start.check_usable(store, self.spec, node.name)
        self._check_recovered(node, found)
        clock = partial(self.loop.local_time, node)
        writer = InlineWriter(store.wal, self.spec.settings.durability, _nothing, clock, immediate=False)
        incarnation = start.take_incarnation(writer, writer.background_step, found)
        self._checkers.replicas[node.id].hard_state = start.hard_state(found)  # synced with the incarnation
        node.log_model.incarnation, node.log_model.stopped_cleanly, node.boot = incarnation, False, self.boot
        fresh = 0 if found.checkpoint_path is None else None
        machine = WatchedMachine(options.new_machine(self.spec), node.id, self._checkers.applied_log, fresh)
        start.drop_covered(found, options.core.retained_bytes_max)
        start.restore_machine(disk, machine, found)
        watched: dict[ReplicaId, int] = {}

        def verify_death(replica: ReplicaId, incarnation: int) -> bool:
            return watched.get(replica) == incarnation and (replica, incarnation) in self.loop.exited

        # Old code would refuse the state of a newer version, with which a restored cluster may begin.
        old = self._world.now < options.upgraded_at and machine.version <= options.old_version
        if old:
            self.loop.old_code[node.id, incarnation] = options.old_version
        self.loop.loss_terms[node.id, incarnation] = 0 if old else found.loss_term
        replica = start.new_replica(
            self.spec,
            store,
            machine,
            incarnation,
            verify_death,
            self.loop.local_time(node),
            settings=options.core,
            core_class=options.core_class,
            knows=options.old_version if old else wire.VERSION,
        )
        self._vary_limits(replica, f"limits of {node.id}.{incarnation}")
        self._vary_gathering(replica, f"gathering of {node.id}.{incarnation}")
        life = Life(node, store, writer, incarnation, replica)
        life.watched = watched
        if options.cached_reads and replica.applied.knows >= SINCE_VERSION:
            life.table_writer = SimulatedTableWriter(self.table_file, self._free_column())
            replica.publish_to(life.table_writer.column)
        self.loop.add_files(life)
        life.incoming = transfer.IncomingTransfer(
            disk,
            store.checkpoints,
            self.spec.cluster_id,
            lambda: WatchedMachine(options.new_machine(self.spec), node.id, self._checkers.applied_log, None),
            life.files,
            replica.histories.admits_checkpoint,
        )
        return life

    def _check_recovered(self, node: Node, found: RecoveredStore) -> None:
        """Judge what a start has found. From here on, no earlier damage excuses the replica."""
        settings, model = self.spec.settings, node.log_model
        harmed, rebooted = self._checkers.replicas[node.id].damaged, node.boot != self.boot
        drops_unsynced = rebooted and settings.durability != "fsync"
        mishap = Mishap(
            harmed=harmed, put_back=node.disk.was_put_back, rebooted=rebooted, drops_unsynced=drops_unsynced
        )
        node.disk.was_put_back = False
        self._checkers.recovered(node.id, found)
        model.check(found, mishap, is_paxos=settings.engine == PAXOS)
        model.recovered(found, was_harmed=harmed)
        node.rotten = node.disk.has_latent_harm

    def _free_column(self) -> int | None:
        """Return a column of the change table that no running process writes, or None if there is none."""
        taken = [life.table_writer.column_number for life in self.lives() if life.table_writer is not None]
        return next((number for number in range(COLUMNS) if number not in taken), None)

    def _vary_gathering(self, replica: Replica, label: str) -> None:
        """Gather frames as the server does, or with limits that a world's few and slow clients reach, or not at all."""
        patient = GatheringLimits(wait_per_writer=20 * MS, wait_max=20 * MS, pause_per_writer=MS // 2, crowd=2)
        limits = self._world.random(label).choice((GatheringLimits(), patient, None, None))
        if limits is not None:
            replica.gather_by(Gathering(limits))

    def _vary_limits(self, replica: Replica, label: str) -> None:
        """In a world with few leases, let each process want other limits, as if they were changed all the time."""
        settings = self.spec.settings
        if settings.leases_max == Settings().leases_max:
            return
        draw = self._world.random(label)
        wanted = msgspec.structs.replace(
            settings,
            sessions_max=draw.choice((settings.sessions_max, 10_000)),
            transaction_ops_max=draw.choice((settings.transaction_ops_max, 1_000)),
            leases_max=draw.choice((settings.leases_max, 5, 12)),
            lease_keys_max=draw.choice((settings.lease_keys_max, 2, 10_000)),
            ttl_keys_max=draw.choice((0, 5, 12)),
        )
        for duty in replica.duties:
            duty.configure(wanted)

    def open_store(
        self,
        node: Node,
        disk: SimulatedDisk,
        memory_bytes_max: int | None = None,
        boot: int = 0,
        has_witness: bool = True,
    ) -> Store:
        """Open the store on `disk`, which is the node's or a copy, in the machine's current boot or in `boot`.

        The cluster's first nodes start with its first configuration. A node that joins learns it from the leader.
        """
        boot_id, spec = f"boot-{boot or self.boot}", self.spec
        witness = self._witness(node, disk) if has_witness else None
        if not node.joined:
            create = not all(other.created for other in self.nodes.values() if not other.joined)
            return start.open_node_store(
                disk,
                spec,
                node.name,
                create=create,
                boot_id=boot_id,
                memory_bytes_max=memory_bytes_max,
                witness=witness,
            )
        directory = spec.data_directory(node.name)
        return open_store(
            disk,
            directory,
            identity=Identity(FORMAT, spec.cluster_id, node.id, spec.settings.engine),
            boot_id=boot_id,
            create=not node.created and not disk.exists(directory / "identity.json"),
            segment_bytes=spec.settings.segment_bytes,
            memory_bytes_max=memory_bytes_max,
            witness=witness,
        )

    def _witness(self, node: Node, disk: SimulatedDisk) -> Witness:
        """Return a node's witness, by the description that a supervisor would have written for today's members."""
        voters = self._checkers.configurations.committed.voters
        nodes = tuple(
            NodeSpec(one.name, one.id, MEMBER if one.id in voters else JOINING) for one in self.nodes.values()
        )
        disks = {one.name: one.disk for one in self.nodes.values()} | {node.name: disk}
        return start.witness_for(msgspec.structs.replace(self.spec, nodes=nodes), node.name, disks.__getitem__)

    def join(self) -> ReplicaId:
        """Add and start a node with an empty disk and an unused id. It is no member until a change adds it."""
        replica = max(self.nodes) + 1
        disk = SimulatedDisk(self._world.random(f"disk n{replica}"), self.options.sector)
        self.nodes[replica] = Node(replica, f"n{replica}", disk, joined=True)
        self._checkers.joined(replica)
        self.start(replica)
        return replica

    def upgrade(self, replica: ReplicaId) -> None:
        """Replace a node's process by one with the newest code, if it still runs old code."""
        life = self.nodes[replica].life
        self.options.upgraded_at = min(self.options.upgraded_at, self._world.now)
        if life is not None and (replica, life.incarnation) in self.loop.old_code:
            self.crash(replica)
            self.start(replica)

    def retire(self, replica: ReplicaId, why: str) -> None:
        """Stop a node for good."""
        self.crash(replica)
        self.nodes[replica].out = why

    def present(self) -> list[Node]:
        """Return the nodes that are running or may run again."""
        return [node for node in self.nodes.values() if not node.out]

    def stop(self, replica: ReplicaId) -> None:
        """End a node's process in order: it closes its log with the mark of a clean stop."""
        node = self.nodes[replica]
        if node.life is not None:
            node.log_model.stopped_cleanly = True
            self._guard(node.life, node.life.writer.close, True)
            self.crash(replica)

    def crash(self, replica: ReplicaId, keep: str | None = None) -> None:
        """Kill a node's process, as SIGKILL does.

        Args:
            keep: With None, unsynced data stays in the page cache. Otherwise the cache is lost too, and "nothing", a
                "random" part or "all" of it has reached the disk.
        """
        node = self.nodes[replica]
        life, node.life = node.life, None
        node.paused = False
        node.idle_since = min(node.idle_since, self._world.now)
        if keep is None:
            node.disk.kill()
        else:
            node.disk.lose_cache(keep)
        if life is None:
            return
        self._world.trace.add(self._world.now, replica, "exit")
        self.loop.exited[replica, life.incarnation] = None
        self._checkers.exited(replica)
        for other in self.lives():
            if other.watched.get(replica) == life.incarnation and self._random.random() >= self.options.notices_lost:
                self._world.after(self._random.randrange(2 * MS), self._notice, other, replica, life.incarnation)
        self.on_down(replica)

    def power_cut(self, keep: str) -> None:
        """Cut the machine's power: end all processes, lose the page caches, and change the boot id."""
        self._world.trace.add(self._world.now, 0, "power cut")
        self._network.forget()
        for replica in self.nodes:
            self.crash(replica, keep)
        self.table_file.delete()
        self.boot += 1

    def change(self, replica: ReplicaId, request: int, body: bytes) -> None:
        """Send the operator's request for a membership change to a node."""
        self.ask(OPERATOR, replica, wire.MEMBERSHIP, body, request)

    def hand_over(self, replica: ReplicaId, to: ReplicaId) -> None:
        """Ask a node to transfer its leadership (0: to a voter of its choice)."""
        self.ask(OPERATOR, replica, wire.TRANSFER, wire.encode([to]))

    def checkpoint(self, replica: ReplicaId) -> None:
        self.ask(OPERATOR, replica, wire.CHECKPOINT, b"")

    def ask(self, client: bytes, replica: ReplicaId, kind: int, body: bytes, request: int = 0) -> None:
        """Deliver a request without the network, if the process is up."""
        life = self.nodes[replica].life
        if life is not None:
            life.requests.append((client, kind, request, body))
            self.loop.poke(life)

    def pause(self, replica: ReplicaId) -> None:
        node = self.nodes[replica]
        if node.life is not None:
            node.paused = True
            node.idle_since = min(node.idle_since, self._world.now)

    def resume(self, replica: ReplicaId) -> None:
        node = self.nodes[replica]
        node.paused = False
        if node.life is not None:
            node.idle_since = NEVER
            self.loop.poke(node.life)

    def _notice(self, life: Life, replica: ReplicaId, incarnation: int) -> None:
        """Tell a surviving process that the incarnation of a peer that it watches has exited."""
        if life.node.life is life and life.watched.get(replica) == incarnation:
            self._world.trace.add(self._world.now, life.node.id, "exit notice")
            life.events.append(partial(life.replica.peer_lost, replica, incarnation))
            self.loop.poke(life)

    def _guard(self, life: Life, action: Callable[..., None], *arguments: Any) -> None:
        """Run code of a process, and handle the process's crash in it."""
        try:
            action(*arguments)
            for peer, contradiction in life.replica.histories.contradictions.items():
                if not self._may_differ(life.node.id, peer):
                    raise Violation("false alarm", f"{life.node.name} ignores {peer} for entry {contradiction.index}")
        except Diverged as error:
            if not self._may_differ(life.node.id):
                raise Violation("false alarm", f"{life.node.name} stops: {error}") from error
            self.retire(life.node.id, DIVERGED)
        except Crashed:
            self.crash(life.node.id, life.node.crash_keeps)
            self.restart_later(life.node)
        except StorageError as error:
            if isinstance(error.__cause__, Violation):  # caught by the log writer
                raise error.__cause__ from None
            if life.node.disk.errors == life.errors and not life.node.rotten:
                raise Violation("storage", f"{life.node.name} stops without a fault of its disk: {error}") from error
            self.crash(life.node.id)
            self.restart_later(life.node)

    def _may_differ(self, *replicas: ReplicaId) -> bool:
        """Return whether one of the replicas is joining, and so may have kept more than the voters in a power cut."""
        has_lost_writes = self.boot > 1 and self.spec.settings.durability != "fsync"
        return has_lost_writes and not set(replicas).isdisjoint(self._checkers.configurations.committed.learners)

    def restart_later(self, node: Node) -> None:
        """Restart a crashed process after a delay, as the supervisor does."""
        self._world.after(self._random.randrange(100 * MS, 2000 * MS), self.start, node.id)


def client_endpoint(client: bytes) -> int:
    return CLIENTS + int(client[1:])


def _nothing(*_: Any) -> None:
    """Ignore an event."""
