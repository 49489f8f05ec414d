"""One cluster of a world, from its creation to its end: its nodes, links, checkers, operator and faults.

A world begins with one cluster. A restore or a recovery replaces it with another (`restores`). The world's clock,
clients and promises then continue, and everything in this module is created again.
"""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import TYPE_CHECKING, Final

import msgspec

from zcluster.base.types import MS, NEVER, PAXOS, Nanoseconds
from zcluster.config import FORMAT, ClusterSpec, NodeSpec, Settings, parse_durability
from zcluster.consensus.api import CoreSettings
from zcluster.machines.api import Machine
from zcluster.machines.host import ClusterMachine
from zcluster.machines.kv.state import limits_of
from zcluster.machines.streams.service import Streams
from zcluster.node.backup import SeedState, seed_nodes
from zcluster.sim.checkers.applied import FrameModel
from zcluster.sim.checkers.paxos import PaxosCheckers
from zcluster.sim.checkers.replicas import Checkers
from zcluster.sim.world import START, Violation, World
from zcluster.sim.world.cluster import Cluster
from zcluster.sim.world.faults import Faults, Promise
from zcluster.sim.world.network import Network
from zcluster.sim.world.operator import Operator
from zcluster.sim.world.process import AMPLE_BYTES, Options
from zcluster.sim.world.storm import Storm

if TYPE_CHECKING:
    from zcluster.consensus import EngineClass

VOTERS_MIN: Final = (1, 2, 3, 3)


class Plan(msgspec.Struct, frozen=True, kw_only=True):
    """The settings that all clusters of a world share.

    Attributes:
        latency: the latency of the links; None means that of an idle machine.
        drifts: the nodes' clocks drift apart.
        memory_bytes_max, catch_up_bytes_max: see `CoreSettings`.
        unwritten_bytes_max: see `node.files.effects`.
        cached_reads: clients make cached reads.
        is_storm: see `storm`.
    """

    election_timeout: Nanoseconds
    durability: str
    new_machine: Callable[[ClusterSpec], Machine]
    old_version: int = 1
    latency: tuple[Nanoseconds, Nanoseconds] | None
    drifts: bool
    memory_bytes_max: int = AMPLE_BYTES
    catch_up_bytes_max: int = 0
    unwritten_bytes_max: int = AMPLE_BYTES
    cached_reads: bool = False
    is_storm: bool = False

    @property
    def weak(self) -> bool:
        return self.durability != "fsync"

    @property
    def loss_window(self) -> Nanoseconds | None:
        """How long before a power cut a committed write may still be unsynced; None if no write can be lost."""
        kind, interval_ms = parse_durability(self.durability)
        slowest_sync_ms = {"interval": 2500, "buffered": 10_000, "none": NEVER // MS}.get(kind)
        return None if slowest_sync_ms is None else (interval_ms + slowest_sync_ms) * MS


class Generation:
    """One cluster with its checkers.

    Args:
        draw: draws sizes and speeds.
        new_model: creates the model of its log.
    """

    def __init__(
        self,
        world: World,
        plan: Plan,
        spec: ClusterSpec,
        core_class: EngineClass,
        draw: Random,
        new_model: Callable[[], FrameModel],
    ) -> None:
        self.spec = spec
        replicas = tuple(node.replica_id for node in spec.nodes)
        self.network = Network(world, replicas)
        if plan.latency is not None:
            self.network.latency = plan.latency
        checkers = PaxosCheckers if spec.settings.engine == PAXOS else Checkers
        self.checkers: Checkers = checkers(world, replicas, new_model, spec.settings.accept_quorum)
        self.checkers.leases = not plan.drifts
        self.cluster = Cluster(world, self.network, self.checkers, draw_options(plan, spec, core_class, draw))
        self.operator = Operator(
            world,
            self.cluster,
            self.checkers,
            voters_min=3 if plan.is_storm else draw.choice(VOTERS_MIN),
            election_timeout=plan.election_timeout,
        )
        self._world = world
        self._plan = plan

    def seed(self, origin: SeedState) -> None:
        """Begin with a state, as `admin.restoring.restore` does.

        Raises:
            Violation: The seeded stores do not continue at the index and log time of `origin`.
        """
        nodes = {node.name: node for node in self.cluster.nodes.values()}
        meta = seed_nodes(lambda name: nodes[name].disk, self.spec, origin)
        if (meta.index, meta.log_time_ms) != (origin.index, origin.log_time_ms):
            raise Violation("restore", f"the log goes on from {meta}, the state is that of {origin.index}")
        for node in nodes.values():
            node.disk.lose_cache("nothing")
            node.created = True
        self.checkers.begin_at(meta)

    def expose(self, promises: Promise, clients: tuple[int, ...]) -> None:
        """Create the cluster's fault injector, `faults`. Partitions also affect the endpoints in `clients`."""
        plan = self._plan
        injector = Storm if plan.is_storm else Faults
        self.faults = injector(
            self._world,
            self.network,
            self.cluster,
            self.checkers,
            promises,
            self.operator,
            clients=clients,
            election_timeout=plan.election_timeout,
            loss_window=plan.loss_window,
        )

    def end(self) -> None:
        """Stop the nodes for good, and cancel the cluster's scheduled actions."""
        self.faults.end()
        self.operator.end()
        for replica in self.cluster.nodes:
            self.cluster.retire(replica, "another cluster has taken its place")


def draw_options(plan: Plan, spec: ClusterSpec, core_class: EngineClass, draw: Random) -> Options:
    timeout = plan.election_timeout
    return Options(
        spec=spec,
        core=CoreSettings(
            election_timeout=timeout,
            heartbeat_interval=timeout // 4,
            lease_margin=timeout // 10,
            batch_bytes_max=draw.choice((400, 4000, 1 << 20)),
            inflight_max=draw.choice((1, 2, 8)),
            retained_bytes_max=draw.choice((0, 0, 0, 500) if plan.is_storm else (0, 500, 5000, 1 << 20)),
            catch_up_bytes_max=plan.catch_up_bytes_max,
            memory_bytes_max=plan.memory_bytes_max,
            thrifty_delay=draw.choice((0, MS, 5 * MS, 20 * MS)),
        ),
        core_class=core_class,
        new_machine=plan.new_machine,
        service=draw.choice((20, 100, 400)) * MS // 1000,
        disk=draw.choice(((MS // 20, MS // 5), (MS // 5, 2 * MS), (MS, 10 * MS))),
        chunk_bytes=draw.choice((300, 2000, 256 << 10)),
        sector=draw.choice((512, 4096)),
        drift={n.replica_id: draw.randrange(100_000_000) for n in spec.nodes} if plan.drifts else {},
        notices_lost=draw.choice((0.0, 0.0, 0.3, 1.0)),
        upgraded_at=START + draw.choice((0, 0, draw.randrange(10_000) * MS)),
        old_version=plan.old_version,
        unwritten_bytes_max=plan.unwritten_bytes_max,
        cached_reads=plan.cached_reads,
    )


def draw_settings(
    nodes: int, engine: str, accept_quorum: int, durability: str, election_timeout: Nanoseconds, draw: Random
) -> Settings:
    """Draw settings that a user might choose, but with small segments and checkpoints, so that they roll often."""
    return Settings(
        nodes=nodes,
        engine=engine,
        accept_quorum=accept_quorum,
        durability=durability,
        election_timeout_ms=election_timeout // MS,
        heartbeat_ms=election_timeout // MS // 4,
        segment_bytes=draw.choice((4096, 8192, 32768)),
        checkpoint_bytes=draw.choice((500, 2000, 10_000)),
        checkpoint_seconds=draw.choice((0, 3)),
        sessions_max=draw.choice((16, 10_000)),
        value_bytes_max=draw.choice((20, 1 << 20)),
    )


def draw_limits(settings: Settings, draw: Random) -> Settings:
    """Draw the limits of leases, transactions, watches and the store's size; most worlds reach them."""
    return msgspec.structs.replace(
        settings,
        leases_max=draw.choice((5, 12, 100_000)),
        lease_keys_max=draw.choice((1, 2, 10_000)),
        transaction_ops_max=draw.choice((6, 1_000)),
        history_changes=draw.choice((32, 32, 200, 100_000)),
        quota_bytes=draw.choice((0, 0, 1_500, 3_000)),
    )


def draw_memory(plan: Plan, draw: Random) -> Plan:
    """Draw the plan's memory limits. Usually they are so low that entries are often read back from the disk."""
    return msgspec.structs.replace(
        plan,
        memory_bytes_max=draw.choice((0, 600, 3000, AMPLE_BYTES)),
        catch_up_bytes_max=draw.choice((0, 5000, AMPLE_BYTES)),
        unwritten_bytes_max=draw.choice((0, 1000, AMPLE_BYTES)),
    )


def draw_stream_limits(settings: Settings, draw: Random) -> Settings:
    """Draw small limits for streams: a segment holds a few appends, and some worlds allow too few streams."""
    return msgspec.structs.replace(
        settings, stream_segment_bytes=draw.choice((128, 300, 800)), streams_max=draw.choice((2, 1_000, 1_000))
    )


def finely_sliced_machine(spec: ClusterSpec) -> Machine:
    """Create the production machine with tiny slices, so that a few keys need several pages or turns."""
    settings = spec.settings
    limits = limits_of(settings)._replace(page_keys=2, delete_slice=2)
    return ClusterMachine(settings.key_bytes_max, settings.value_bytes_max, settings.sessions_max, limits, [Streams()])


def spec_of(cluster_id: str, replicas: tuple[int, ...], settings: Settings) -> ClusterSpec:
    """Return the description of a simulated cluster, as `zcluster up` would write it."""
    return ClusterSpec(
        format=FORMAT,
        name="simulated",
        cluster_id=cluster_id,
        settings=settings,
        nodes=tuple(NodeSpec(f"n{replica}", replica) for replica in replicas),
        socket_directory="/nowhere",
        directory="/simulated",
    )
