"""Run one seed: a safety phase with faults, then a liveness phase without them.

    setup      the seed determines the world: nodes, timeouts, sizes, speeds, load and the schedule of faults
    safety     faults and load, with all checkers watching; a restored cluster may replace the first one
    liveness   faults heal and all nodes start; within LIVENESS_TIMEOUTS election timeouts there must be a leader, every
               client must complete a write and a read, and all repairable replicas must agree
    end        the whole history is checked once more

Most seeds are *storms*, whose safety phase has one quiet client and a dense row of faults (`world.storm`).
At its end, the healthy cluster must survive the loss of any one node. A fork may follow (`world.forks`).

A run is a pure function of its `Case`. `run_case` returns a violation instead of raising it.
"""

from __future__ import annotations

import traceback
from collections.abc import Callable
from functools import partial
from random import Random
from typing import TYPE_CHECKING, Any, Final

import msgspec

from zcluster.base import wire
from zcluster.base.types import MS, PAXOS, RAFT, Nanoseconds
from zcluster.config import ClusterSpec
from zcluster.consensus import engine_class
from zcluster.consensus.paxos import Paxos
from zcluster.consensus.quorum import service_quorum_size
from zcluster.consensus.raft import Raft
from zcluster.machines.api import Machine
from zcluster.node.snapshots import RETRY_AFTER
from zcluster.sim.checkers.applied import FrameModel, KeyValueModel
from zcluster.sim.checkers.files import untidy_files
from zcluster.sim.checkers.promises import Call, Promises, Record
from zcluster.sim.checkers.replicas import Checkers
from zcluster.sim.custom_machine import CustomModel, CustomPromises, CustomWork, Workload
from zcluster.sim.workloads.cached_reads import CachedReader
from zcluster.sim.workloads.clients import CALM, KeyValueWork, Load, SimulatedClient, Work, draw_load
from zcluster.sim.workloads.locks import CONTENDERS_MAX, Contender, check_tokens
from zcluster.sim.workloads.streams import StreamReader, StreamWork
from zcluster.sim.workloads.tenants import Holder, Tenant, Terms, TtlStarts, is_nothing_left
from zcluster.sim.world import START, Violation, World
from zcluster.sim.world.cluster import OPERATOR, Cluster
from zcluster.sim.world.faults import (
    CLOCK,
    DISK,
    GROUPS,
    MEMBERSHIP,
    NETWORK,
    RESTORE,
    RESTORES,
    STAGE,
    Fault,
    draw_file_damage,
    draw_restores,
    draw_scenarios,
    draw_schedule,
    draw_table_faults,
)
from zcluster.sim.world.forks import Fork
from zcluster.sim.world.generation import (
    Generation,
    Plan,
    draw_limits,
    draw_memory,
    draw_settings,
    draw_stream_limits,
    finely_sliced_machine,
    spec_of,
)
from zcluster.sim.world.operator import Operator
from zcluster.sim.world.process import AMPLE_BYTES, Life, core_of
from zcluster.sim.world.restores import ARCHIVIST, Archive, Restores, Successor
from zcluster.sim.world.storm import Storm, draw_storm

if TYPE_CHECKING:
    from zcluster.consensus import EngineClass

LIVENESS_TIMEOUTS: Final = 40
"""Election timeouts after the healing within which the cluster must serve again, plus the clients' longest pause."""
SLOW_WRITE_TIMEOUTS: Final = 5
"""The longest write on a slow disk, in election timeouts: three syncs of a second, with the default timeout."""
CLIENT_PATIENCE: Final[Nanoseconds] = 12_000 * MS
OVER_WITHIN: Final[Nanoseconds] = 15_000 * MS
"""The longest ttl, the longest silence of a watch, and some time for the expiry itself."""
LATENCIES: Final = ((MS // 20, MS // 2), (MS // 20, 5 * MS), (MS // 5, 30 * MS))
"""From a machine at rest to one that swaps."""
RESTORED_SHARE: Final = 0.25
"""Of the worlds with all kinds of faults, those in which clusters are restored."""
STAGED_SHARE: Final = 0.25
"""Of the cases that ask for no particular world and are no storms, those in which elections are held."""
STREAMS_SHARE: Final = 0.6
"""Of the worlds that use the features after cluster version 1, those that use streams."""
CACHED_SHARE: Final = 0.7
"""Of the same worlds, those in which clients make cached reads."""
STORM_SHARE: Final = 0.7
"""Of the cases that ask for no particular world, those that are storms."""
FORK_SHARE: Final = 0.3
"""Of the storms, those that a fork follows."""
STORM_LOAD: Final = Load(sessions=1, callers=1, think=150 * MS, read_share=0.3, timeout=(100 * MS, 8000 * MS))
FILES_WITHIN: Final[Nanoseconds] = 30_000 * MS

HistoryCheck = Callable[[list[Record]], str | None]
"""Checks a whole history without the log, and returns a description of its fault or None."""


class Case(msgspec.Struct, frozen=True, kw_only=True):
    """All inputs of a run.

    Attributes:
        nodes: The number of nodes. 0 draws one from 3 to 7.
        accept_quorum: The accept quorum of Paxos. None draws it, usually as a majority.
        only: The positions in the fault schedule to keep. None keeps all.
        core_class, new_machine: The consensus core and the machine of each replica.
        workload: Your own machine, to run instead of the store.
        check_history: An additional check of the history.
        later: Whether clients use features after cluster version 1 (leases, watches, transactions). None draws it.
        streams: Whether clients also use streams, and little of the log stays in memory. True implies `later`. None
            draws it, unless `later` is given.
        cached: Whether clients also make cached reads. True implies `later`. None draws it, unless `later` or `streams`
            is given.
        storm: Whether the world is a storm. None draws it, unless another field asks for particular clients or faults.
    """

    seed: int
    nodes: int = 0
    accept_quorum: int | None = None
    groups: tuple[str, ...] = GROUPS
    only: tuple[int, ...] | None = None
    span: Nanoseconds = 0  # of the safety phase; 0: drawn
    calm: bool = False  # light load, no faults: for measuring
    core_class: EngineClass = Raft
    new_machine: Callable[[ClusterSpec], Machine] = finely_sliced_machine
    workload: Workload | None = None
    check_history: HistoryCheck | None = None
    later: bool | None = None
    streams: bool | None = None
    cached: bool | None = None
    storm: bool | None = None

    @property
    def engine(self) -> str:
        return PAXOS if issubclass(self.core_class, Paxos) else RAFT


class Outcome(msgspec.Struct, kw_only=True):
    """The result of a run. `schedule` lists the faults that were kept, and `recent` describes the last events."""

    seed: int
    events: int
    simulated: Nanoseconds
    trace_hash: str
    property: str = ""
    detail: str = ""
    schedule: list[Fault] = []
    recent: list[str] = []
    operations: int = 0
    elections: int = 0
    entries: int = 0
    changes: int = 0
    restores: int = 0
    cached_hits: int = 0


class Run:
    """A world that is set up and ready to run. `generation` is the current cluster, which a restore may replace."""

    def __init__(self, case: Case) -> None:
        self.case = case
        self.world = World(case.seed)
        draw = self.world.random("plan")
        count = case.nodes or draw.choice((3, 3, 3, 4, 5, 5, 6, 7))
        if self._is_storm():
            count = case.nodes or draw.choice((1, 5, *[3] * 10))
            self.plan = self._draw_storm_plan(draw, count)
        else:
            self.plan = self._draw_plan(draw)
        timeout = self.plan.election_timeout
        replicas = tuple(range(1, count + 1))
        quorum = self._draw_quorum(count)
        settings = draw_settings(count, case.engine, quorum, self.plan.durability, timeout, draw)
        if self.plan.is_storm:
            settings = msgspec.structs.replace(settings, segment_bytes=4096, checkpoint_bytes=10_000)
        later = self.world.random("later")  # a separate generator, so that the other draws of a seed stay the same
        self.uses_later = self._uses_later(later)
        if self.uses_later:
            settings = draw_limits(settings, later)
            self.plan = msgspec.structs.replace(self.plan, old_version=later.choice((1, wire.VERSION - 1)))
        self.uses_streams = self._uses_streams()
        if self.uses_streams:
            settings = draw_stream_limits(settings, self.world.random("stream limits"))
            self.plan = draw_memory(self.plan, self.world.random("memory"))
        self.plan = msgspec.structs.replace(self.plan, cached_reads=self._uses_cached_reads())
        spec = spec_of(f"simulated-{case.seed}", replicas, settings)
        if NETWORK in case.groups and not case.calm and not self.plan.is_storm:
            self.plan = msgspec.structs.replace(self.plan, latency=draw.choice(LATENCIES))
        new_model = partial(_new_model, case, spec)
        self.generation = Generation(self.world, self.plan, spec, case.core_class, draw, new_model)
        self.former: list[Generation] = []
        self._ttl_starts: TtlStarts = {}
        judge = Promises if case.workload is None else CustomPromises
        self.promises: Promises | CustomPromises = judge(self.world, self.checkers)
        self.load = self._draw_load(draw)
        if self.uses_later:
            self.load = msgspec.structs.replace(self.load, later_share=later.choice((0.1, 0.3, 0.7)))
        self.clients = [self._make_client(number, self._make_work(number)) for number in range(self.load.sessions)]
        self._by_name = {client.identity: client for client in self.clients}
        self.tenants = self._make_tenants()
        self.readers = self._make_readers()
        self.cached_readers: list[CachedReader] = []  # of all generations
        self._connect()
        self.span = case.span or draw.choice((3, 6, 10, 20)) * 1000 * MS
        self.archive, self.restores = self._make_restores()
        self.schedule = [fault for i, fault in enumerate(self._draw_schedule()) if case.only is None or i in case.only]

    @property
    def cluster(self) -> Cluster:
        return self.generation.cluster

    @property
    def checkers(self) -> Checkers:
        return self.generation.checkers

    @property
    def operator(self) -> Operator:
        return self.generation.operator

    def _is_storm(self) -> bool:
        if self.case.storm is not None:
            return self.case.storm
        return self._is_plain() and self.world.random("is storm").random() < STORM_SHARE

    def _is_plain(self) -> bool:
        """Return whether the case asks for no particular clients or faults."""
        case = self.case
        return case == Case(
            seed=case.seed,
            nodes=case.nodes,
            accept_quorum=case.accept_quorum,
            only=case.only,
            core_class=case.core_class,
        )

    def _draw_storm_plan(self, draw: Random, count: int) -> Plan:
        self.changes = draw.random() < 0.3 and count > 1 and not self._draw_quorum(count)
        return Plan(
            election_timeout=150 * MS,
            durability=draw.choice(("fsync",) * 4 + ("buffered", "buffered:200ms", "interval:200ms", "none")),
            new_machine=_machines(self.case),
            latency=None,
            drifts=False,
            memory_bytes_max=draw.choice((0, AMPLE_BYTES, AMPLE_BYTES)),
            is_storm=True,
        )

    def _draw_plan(self, draw: Random) -> Plan:
        case = self.case
        timeout = draw.choice((150, 300, 600)) * MS
        durability = draw.choice(("fsync",) * 5 + ("interval:20ms", "buffered:200ms", "none"))
        if case.calm:
            timeout = 600 * MS
            durability = "fsync"
        drifts = not case.calm and CLOCK in case.groups and draw.random() < 0.15
        if case.streams or case.cached:
            drifts = False
        self.changes = self._members_change(draw)
        if self.changes:
            durability = "fsync"
        return Plan(
            election_timeout=timeout,
            durability=durability,
            new_machine=_machines(case),
            latency=None,
            drifts=drifts,
        )

    def _uses_later(self, draw: Random) -> bool:
        """Decide whether clients use the features that came after cluster version 1.

        They never do where clocks drift, because two clocks count each lease.
        """
        case = self.case
        drawn = draw.random() < 0.5  # drawn in every case, so that the following draws do not depend on the case
        if case.workload is not None or case.calm or self.plan.drifts or self.plan.is_storm:
            return False
        if case.streams or case.cached:
            return True
        if case.later is not None:
            return case.later
        return drawn

    def _uses_streams(self) -> bool:
        case = self.case
        if not self.uses_later:
            return False
        if case.streams is not None:
            return case.streams
        if case.later is not None or case.new_machine is not finely_sliced_machine:
            return False
        return self.world.random("streams").random() < STREAMS_SHARE

    def _uses_cached_reads(self) -> bool:
        case = self.case
        if not self.uses_later:
            return False
        if case.cached is not None:
            return case.cached
        if case.later is not None or case.streams is not None or case.new_machine is not finely_sliced_machine:
            return False
        return self.world.random("cached reads").random() < CACHED_SHARE

    def _draw_load(self, draw: Random) -> Load:
        load = draw_load(draw, drifts=self.plan.drifts)
        if self.plan.is_storm:
            return STORM_LOAD
        return CALM if self.case.calm else load

    def _draw_schedule(self) -> list[Fault]:
        case = self.case
        plan = self.plan
        if case.calm:
            return []
        if plan.is_storm:
            return draw_storm(self.world.random("schedule"), changes=self.changes)
        schedule = draw_schedule(
            self.world.random("schedule"),
            case.groups,
            self.span,
            plan.election_timeout,
            weak=plan.weak,
            changes=self.changes,
        )
        draw = self.world.random("restores")
        share = RESTORED_SHARE if DISK in case.groups else 1.0
        if RESTORE in case.groups and self.restores is not None and draw.random() < share:
            schedule += draw_restores(draw, self.span)
        draw = self.world.random("scenarios")
        is_asked_for = STAGE in case.groups and case.groups != GROUPS
        if is_asked_for or (self._is_plain() and draw.random() < STAGED_SHARE):
            schedule += draw_scenarios(draw, self.span, plan.election_timeout)
        # With weak durability a file may have no other copy, and where members change every disk is needed some day.
        if self.uses_streams and DISK in case.groups and not plan.weak and not self.changes:
            schedule += draw_file_damage(self.world.random("file damage"), self.span)
        if plan.cached_reads and DISK in case.groups:
            schedule += draw_table_faults(self.world.random("table faults"), self.span)
        return schedule

    def _members_change(self, draw: Random) -> bool:
        """Decide whether the members change.

        They do not where disks are damaged for good or power cuts lose acknowledged writes, because the limits of such
        faults assume fixed members.
        """
        groups = self.case.groups
        share = 0.35 if DISK in groups else 1.0
        return draw.random() < share and MEMBERSHIP in groups and not self.case.calm

    def _draw_quorum(self, count: int) -> int:
        """Return the accept quorum for `count` nodes. 0 stands for a majority."""
        if self.case.engine != PAXOS:
            return 0
        if self.case.accept_quorum is not None:
            return min(self.case.accept_quorum, count)
        # a separate generator, so that the other draws are those of a run with majorities
        draw = self.world.random("quorum")
        return draw.choice((0, 0, draw.randint(1, count)))

    # -- clients ------------------------------------------------------------------------------------------------------

    def _make_work(self, number: int) -> Work:
        draw = self.world.random(f"work {number}")
        if isinstance(self.promises, Promises):
            work = KeyValueWork(self.load, self.promises, number, draw)
            if self.uses_streams:
                return StreamWork(work, self.promises, number, draw)
            return work
        assert self.case.workload is not None
        return CustomWork(self.case.workload, self.load.read_share, self.load.levels, draw)

    def _make_client(self, number: int, work: Work) -> SimulatedClient:
        network = self.generation.network
        return SimulatedClient(self.world, network, self.cluster, self.promises, work, number, self.load)

    def _make_tenants(self) -> list[Holder]:
        """Create the users of leases: a tenant for each client, and the contenders for a lock."""
        if not self.uses_later or not isinstance(self.promises, Promises):
            return []
        history_changes = self.generation.spec.settings.history_changes
        tenants = [Tenant(self.world, client, self.promises, history_changes) for client in self.clients]
        contenders: list[Contender] = []
        for client in (self.clients * 2)[:CONTENDERS_MAX]:
            contenders.append(Contender(self.world, client, self.promises, contenders))
        self.terms = Terms(self.world, self.checkers.applied_log, [*tenants, *contenders], self._ttl_starts)
        return [*tenants, *contenders]

    def _make_readers(self) -> list[StreamReader]:
        if not self.uses_streams or not isinstance(self.promises, Promises):
            return []
        return [StreamReader(self.world, client, self.promises) for client in self.clients]

    def _connect(self) -> None:
        """Connect the current cluster to all clients, including those of the clusters that it has replaced."""
        cluster = self.cluster
        cluster.loop.on_reply = self._reply
        cluster.on_up = partial(self._announce_node, True)
        cluster.on_down = partial(self._announce_node, False)
        self.generation.expose(self.promises, tuple(client.endpoint for client in self.clients))

    def _reply(self, to: bytes, replica: int, head: bytes, body: bytes) -> None:
        """Route a replica's reply to the operator, to the taker of backups, or over the network to a client."""
        if to == OPERATOR:
            self.world.after(0, self.operator.replied, head, body)
        elif to == ARCHIVIST:
            assert self.archive is not None
            self.world.after(0, self.archive.replied, head, body)
        elif to in self._by_name:
            client = self._by_name[to]
            self.generation.network.send(replica, client.endpoint, client.replied, replica, head, body)

    def _announce_node(self, up: bool, replica: int) -> None:
        """Tell all clients, after a short delay, that a node has come up or gone down."""
        for client in self._by_name.values():
            notify = client.node_up if up else client.node_down
            self.world.after(5 * MS, notify, replica)

    # -- one cluster after the other ----------------------------------------------------------------------------------

    def _make_restores(self) -> tuple[Archive | None, Restores | None]:
        """Create the objects that take and restore backups. A run with a user's machine has none."""
        if not isinstance(self.promises, Promises):
            return None, None
        archive = Archive(self.world, self.promises)
        return archive, Restores(
            self.world, self.promises, archive, lambda: self.generation, self._replace_cluster, weak=self.plan.weak
        )

    def _replace_cluster(self, successor: Successor) -> None:
        """Replace the current cluster with another, which gets new clients. The old clients do not know of it yet."""
        assert isinstance(self.promises, Promises)
        self.generation.end()
        self.former.append(self.generation)
        self.world.generation += 1
        draw = self.world.random("plan")
        spec = successor.spec
        core_class = self.case.core_class
        if spec.settings.engine != self.case.engine:
            core_class = engine_class(spec.settings.engine)
        self.generation = Generation(self.world, self.plan, spec, core_class, draw, successor.model.copy)
        self.generation.seed(successor.origin)
        self.promises.begin_life(self.checkers, successor.lineage)
        for tenant in self.tenants:
            tenant.end()
        for reader in self.readers:
            reader.stop()
        for client in self._by_name.values():
            client.outlive(self.generation.network, self.cluster)
        first = len(self._by_name)
        self.clients = [self._make_client(first + i, former.work) for i, former in enumerate(self.clients)]
        self._by_name |= {client.identity: client for client in self.clients}
        self.tenants = self._make_tenants()
        self.readers = self._make_readers()
        self._connect()
        for replica in self.cluster.nodes:
            self.world.after(draw.randrange(self.plan.election_timeout), self.cluster.start, replica)
        self._begin_clients()

    # -- the phases ---------------------------------------------------------------------------------------------------

    def run(self) -> Outcome:
        """Run all phases, and return the outcome. A violation, or any other exception, becomes part of it."""
        try:
            self._safety()
            self._liveness()
            self._settle_streams()
            self._judge()
            if self.plan.is_storm:
                self._lose_any_node()
                self._maybe_fork()
        except Violation as violation:
            return self._outcome(violation.name, violation.detail)
        except Exception as error:
            place = traceback.extract_tb(error.__traceback__)[-1]
            kind = "assertion" if isinstance(error, AssertionError) else "unexpected error"
            where = f"{place.filename.rsplit('/', 1)[-1]}:{place.lineno} {place.line}"
            return self._outcome(kind, f"{type(error).__name__}: {error} at {where}")
        return self._outcome("", "")

    def _safety(self) -> None:
        """Run the clients under the scheduled faults."""
        for replica in self.cluster.nodes:
            self.cluster.start(replica)
        self._begin_clients()
        if isinstance(self.generation.faults, Storm):
            self.generation.faults.play(self.schedule)
            return
        for fault in self.schedule:
            self.world.after(fault.at, self._do, fault)
        self.world.run_until(START + self.span)

    def _begin_clients(self) -> None:
        for client in self.clients:
            client.begin()
        for tenant in self.tenants:
            tenant.begin()
        for reader in self.readers:
            reader.begin()
        if self.plan.cached_reads:
            self._begin_cached_reads()
        if self.uses_later:  # else it is left to chance whether all nodes are ever upgraded
            cluster = self.cluster
            upgraded_at = cluster.options.upgraded_at
            for number, replica in enumerate(cluster.nodes, 1):
                self.world.at(upgraded_at + number * 3 * self.plan.election_timeout, cluster.upgrade, replica)

    def _begin_cached_reads(self) -> None:
        assert isinstance(self.promises, Promises)
        for client in self.clients:
            reader = CachedReader(self.world, client, self.promises, self.cluster.table_file, self.load)
            self.cached_readers.append(reader)
            reader.begin()

    def _do(self, fault: Fault) -> None:
        if fault.kind not in RESTORES:
            self.generation.faults.do(fault)
        elif self.restores is not None:
            self.restores.do(fault)

    def _liveness(self) -> None:
        """Heal the faults, and check that the cluster recovers and serves every client in time."""
        world = self.world
        for client in self.clients:
            client.stopped = True
        for tenant in self.tenants:
            tenant.leave()
        for reader in self.readers:
            reader.stop()
        self.generation.faults.heal()
        if self.uses_later:
            for replica in self.cluster.nodes:
                self.cluster.upgrade(replica)
        # First every waiting caller gets an answer or gives up. Then new operations must succeed.
        end = world.now + LIVENESS_TIMEOUTS * self.plan.election_timeout
        if any(life.errors != life.node.disk.errors for life in self.cluster.lives()):
            end += RETRY_AFTER  # a follower may need the checkpoint that has failed
        if not world.run_until(end, self._everything_agrees):
            raise Violation("liveness", self._what_is_missing("replicas do not agree"))
        probes: list[Call] = []
        for client in self.clients:
            for caller, ask in enumerate(client.work.last()):
                client.probe(ask, caller, probes)
        end = world.now + LIVENESS_TIMEOUTS * self.plan.election_timeout + CLIENT_PATIENCE
        if not world.run_until(end, lambda: not any(client.busy for client in self._by_name.values())):
            raise Violation("liveness", self._what_is_missing("operations of clients do not end"))
        for call in probes:
            if call.status != "ok":
                raise Violation("liveness", self._what_is_missing(f"{call.ops} did not succeed: {call.status}"))
        if not world.run_until(world.now + LIVENESS_TIMEOUTS * self.plan.election_timeout, self._everything_agrees):
            raise Violation("liveness", self._what_is_missing("replicas do not agree at the end"))
        if not world.run_until(world.now + OVER_WITHIN, self._everything_ends):
            raise Violation(
                "liveness", self._what_is_missing("an abandoned lease or key does not expire, or a watch is stuck")
            )

    def _lose_any_node(self) -> None:
        """Check that every suspicion ends, and that the cluster then serves without any one of its voters.

        Half of the worlds first get new suspects and a repair. Half of them lose the voter while all disks are slow.
        """
        world, cluster, members = self.world, self.cluster, self.operator.members
        nodes = [cluster.nodes[voter] for voter in members.voters]
        has_spare = len(nodes) > service_quorum_size(len(nodes), members.accept_quorum)
        if not has_spare or any(node.out or cluster.is_harmed(node) for node in nodes):
            return
        timeout, draw, storm = self.plan.election_timeout, world.random("last loss"), self.generation.faults
        assert isinstance(storm, Storm)
        patience = LIVENESS_TIMEOUTS * timeout

        def is_healthy() -> bool:
            has_suspect = any(core_of(node.life).status().suspect for node in nodes if node.life is not None)
            return self._everything_agrees() and not has_suspect

        if world.run_until(world.now + patience, is_healthy) and draw.random() < 0.5:
            storm.repair_beside_suspects()
        if not world.run_until(world.now + patience, is_healthy):
            raise Violation("liveness", self._what_is_missing("a replica stays suspect"))
        if draw.random() < 0.5:
            cluster.options.disk = (2 * timeout, SLOW_WRITE_TIMEOUTS * timeout)
            patience *= SLOW_WRITE_TIMEOUTS
        cluster.retire(draw.choice((cluster.leader(), *members.voters)), "lost")
        world.run_until(world.now + 2 * timeout)  # a leader without a quorum steps down
        if not world.run_until(world.now + patience, self._everything_agrees):
            raise Violation("liveness", self._what_is_missing("a healthy cluster does not survive the loss of a node"))

    def _maybe_fork(self) -> None:
        """Play a fork, which has a world of its own. Its events join this world's trace."""
        if self.world.random("is fork").random() < FORK_SHARE:
            fork = Fork(self.case.seed, self.case.engine, self.case.core_class)
            fork.world.trace, fork.world.now = self.world.trace, self.world.now
            fork.play()

    def _settle_streams(self) -> None:
        """Check that every record can be read, and that each member ends with exactly the segments of its state."""
        if not self.readers or not isinstance(self.promises, Promises) or self.promises.model.version < wire.VERSION:
            return
        world = self.world
        reader = self.readers[0]
        reader.read_all()
        if not world.run_until(world.now + FILES_WITHIN, lambda: reader.has_read_all):
            raise Violation("liveness", self._what_is_missing("a stream cannot be read to its end"))
        for life in self._member_lives():
            life.files.check(1)  # as `zcluster verify` does
        end = world.now + FILES_WITHIN
        while untidy := self._untidy_files():
            if world.now >= end:
                raise Violation("liveness", self._what_is_missing(f"files are not repaired or deleted: {untidy[:3]}"))
            world.run_until(world.now + 500 * MS)

    def _untidy_files(self) -> list[str]:
        """Return the files that the members have yet to repair or delete."""
        paths: list[str] = []
        for life in self._member_lives():
            paths += untidy_files(life)
        return paths

    def _member_lives(self) -> list[Life]:
        """Return the running processes of the voters and learners."""
        members = self.operator.members
        return [life for life in self.cluster.lives() if life.node.id in (*members.voters, *members.learners)]

    def _everything_agrees(self) -> bool:
        """Return whether the highest term has a leader, no replica is in repair, and all have applied the log."""
        cluster = self.cluster
        leader = cluster.leader()
        if not leader:
            return False
        life = cluster.nodes[leader].life
        assert life is not None
        core = core_of(life)
        if core.commit_index < core.log.last_index or core.leadership is None or self.operator.busy:
            return False
        current = core.membership.current
        nodes = [cluster.nodes[member] for member in (*current.voters, *current.learners)]
        if any(node.life is None and not node.out for node in nodes):
            return False
        lives = [node.life for node in nodes if node.life is not None]
        return all(
            other.replica.applied.index == core.commit_index
            and other.replica.core.term == core.term
            and not core_of(other).repair
            for other in lives
        )

    def _everything_ends(self) -> bool:
        """Return whether all abandoned leases and keys have expired, and all watches have reported their changes."""
        if not self.tenants or not isinstance(self.promises, Promises):
            return True
        model = self.promises.model
        upgraded = model.version == wire.VERSION or any(node.out for node in self.cluster.nodes.values())
        content = upgraded and all(tenant.is_content for tenant in self.tenants)
        return content and is_nothing_left(model, self.tenants) and self._everything_agrees()

    def _what_is_missing(self, text: str) -> str:
        """Return the detail of a liveness violation: `text`, followed by the state of the nodes."""
        return "; ".join([text, *self.cluster.describe()])

    def _judge(self) -> None:
        """Run the final checks of the replicas' states and of the whole history."""
        for life in self.cluster.lives():
            machine: Any = life.replica.applied.machine
            self.checkers.applied_log.same_state(life.node.id, life.replica.applied.index, machine)
        self.promises.finish()
        if isinstance(self.promises, Promises):
            check_tokens(self.promises.model)
        if self.case.check_history is None:
            return
        history = self.promises.lineage()
        if history is not None:
            wrong = self.case.check_history(history)
            if wrong is not None:
                raise Violation("linearizable history", wrong)

    def _outcome(self, name: str, detail: str) -> Outcome:
        trace = self.world.trace
        checkers = [generation.checkers for generation in (*self.former, self.generation)]
        return Outcome(
            seed=self.case.seed,
            events=trace.events,
            simulated=self.world.now - START,
            trace_hash=trace.hash(),
            property=name,
            detail=detail,
            schedule=self.schedule,
            recent=[f"{(at - START) / 1e9:10.6f} s  {where:4d}  {what}" for at, where, what, _ in trace.recent],
            operations=self.promises.completed,
            elections=sum(found.elections for found in checkers),
            entries=self.checkers.highest,
            changes=sum(found.configurations.changes for found in checkers),
            restores=len(self.former),
            cached_hits=sum(reader.hits for reader in self.cached_readers),
        )


def _new_model(case: Case, spec: ClusterSpec) -> FrameModel:
    if case.workload is not None:
        return CustomModel(case.workload)
    return KeyValueModel(spec.settings.value_bytes_max, spec.settings)


def _machines(case: Case) -> Callable[[ClusterSpec], Machine]:
    """Return the function that creates each replica's state machine."""
    workload = case.workload
    if workload is None:
        return case.new_machine
    return lambda spec: workload.machine()


def run_case(case: Case) -> Outcome:
    """Run one seed from beginning to end."""
    return Run(case).run()
