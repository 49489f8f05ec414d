"""Backups of a simulated cluster, and the restores and recoveries that replace it.

    back up    while it serves, by the steps of `admin.backups`: a barrier, asked of a node that believes it leads ->
               a checkpoint, asked of any node that is up -> its file, copied to a disk of its own
    restore    a backup, taken at any time -> any number of nodes, either engine
    recover    the majority is lost for good: the data of one node that is left -> a cluster of that node alone

All three use the production code (`node.backup`): a backup is written and opened, a node's data are read, the stores
are seeded, and the new cluster starts from them after a power cut that spares only what is synced.

**A backup is a consistent cut.** It holds exactly the state at one committed index, which covers every operation that
had returned before the backup began. A step that is not answered, or is refused, is tried again for some time. The
process may crash while it copies: the backup's file is then either absent or complete.

**The state of the new cluster.** After `restore` it is exactly that of the backup; later writes are lost. After
`recover` it is whatever the node's disk has acknowledged and can be applied in order, committed or not; of the rest
anything may be gone, acknowledged or not. After either, it has only values that clients wrote. The sessions of other
lives are refused, and their ids are not reused. So an operation that was executed in another life, and is not in the
state that this one began with, is never executed in this one, however often it is asked for. Clients of the old cluster
know nothing of all this: they go on asking, and reach the new nodes.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from zcluster.base import wire
from zcluster.base.types import KIND_FRAMES, MS, Entry, Index
from zcluster.config import ENGINES, ClusterSpec, NodeSpec, Settings, with_fitting_quorum
from zcluster.errors import StorageError
from zcluster.machines.host import ClusterMachine
from zcluster.machines.kv.state import limits_of
from zcluster.machines.streams.service import Streams
from zcluster.node.backup import BARRIER, Rebuilt, SeedState, from_backup, manifest_of, open_for_backup, rebuild
from zcluster.node.first_revision import first_revision
from zcluster.sim.checkers.applied import Applied, KeyValueModel
from zcluster.sim.checkers.promises import Promises
from zcluster.sim.world import Violation, World
from zcluster.sim.world.disk import Crashed, SimulatedDisk
from zcluster.sim.world.faults import BACKUP, RECOVER, Fault
from zcluster.sim.world.generation import Generation
from zcluster.sim.world.process import WALL_MS, Node
from zcluster.storage.backup_file import open_backup, write_backup
from zcluster.storage.files import FileDirectory

if TYPE_CHECKING:
    from zcluster.storage.recover import RecoveredStore

ARCHIVIST: Final = b"a"  # the client id of requests that bypass the network
TRIES: Final = 20
SHELF: Final = Path("/backups")


class Kept(NamedTuple):
    """A complete backup.

    Attributes:
        model: its state.
        lineage: see `promises`.
        generation: the cluster that it was taken from.
    """

    path: Path
    model: KeyValueModel
    lineage: dict[int, Index]
    generation: Generation


class Attempt:
    """A backup in progress. `floor`: the highest index of the operations that had returned before it began."""

    def __init__(self, generation: Generation, floor: Index, era: int, draw: Random) -> None:
        self.generation = generation
        self.floor = floor
        self.era = era
        self.draw = draw
        self.tries = TRIES
        self.covering: Index | None = None
        self.node: Node | None = None


class Archive:
    """taken: all backups of a world, the oldest first."""

    def __init__(self, world: World, promises: Promises) -> None:
        self.taken: list[Kept] = []
        self.disk = SimulatedDisk(world.random("archive"))
        self.disk.make_directory(SHELF)
        self._world = world
        self._promises = promises
        self._serial = 0
        self._attempt: Attempt | None = None

    def begin(self, generation: Generation, draw: Random) -> None:
        """Begin a backup, unless one is in progress."""
        if self._attempt is None:
            floors = self._promises.floors
            self._attempt = Attempt(generation, floors.now, floors.era, draw)
            self._ask()

    def drop(self) -> None:
        """Give up the backup in progress, because the cluster has been replaced."""
        self._attempt = None

    def _ask(self) -> None:
        """Send a backup's next request, first the read barrier and then the checkpoint, and schedule a retry."""
        attempt = self._attempt
        if attempt is None or not attempt.tries or attempt.era != self._promises.floors.era:
            self._attempt = None  # a power cut may even take what the barrier covered
            return
        attempt.tries -= 1
        self._serial += 1
        cluster, draw = attempt.generation.cluster, attempt.draw
        lives = cluster.lives()
        if attempt.covering is None:
            lives = [life for life in lives if life.replica.core.is_leader]  # more than one, it may be
        if lives:
            attempt.node = draw.choice(lives).node
            if attempt.covering is None:
                cluster.ask(ARCHIVIST, attempt.node.id, wire.READ, BARRIER, self._serial)
            else:
                body = wire.encode([attempt.covering])
                cluster.ask(ARCHIVIST, attempt.node.id, wire.CHECKPOINT, body, self._serial)
        self._world.after(draw.randrange(100 * MS, 1000 * MS), self._ask_again, self._serial)

    def _ask_again(self, serial: int) -> None:
        if self._serial == serial:
            self._ask()

    def replied(self, head: bytes, body: bytes) -> None:
        """Go on with the backup: after the barrier ask for a checkpoint, and after the checkpoint copy it."""
        kind, request = wire.HEAD.unpack(head)
        attempt = self._attempt
        if attempt is None or request != self._serial or kind != wire.RESULT:
            return
        if attempt.covering is None:
            attempt.covering = int(wire.decode(body)[0][0])
            self._ask()
        else:
            self._world.after(attempt.draw.randrange(20 * MS), self._copy, self._serial)

    def _copy(self, serial: int) -> None:
        """Write the backup's file, sometimes with a crash in between, and keep the backup if the file then exists."""
        attempt = self._attempt
        if attempt is None or self._serial != serial or attempt.era != self._promises.floors.era:
            return
        assert attempt.node is not None and attempt.covering is not None
        node, spec, disk = attempt.node, attempt.generation.spec, self.disk
        target = SHELF / f"{serial}.zb"
        dies = attempt.draw.random() < 0.2
        if dies:
            disk.crash_after = attempt.draw.randint(1, 12)
        created_ms = self._world.now // MS
        try:
            with open_for_backup(node.disk, spec, node.name, attempt.covering, str(serial)) as (checkpoint, read_file):
                manifest = manifest_of(spec, node.name, checkpoint, zcluster="simulated", created_ms=created_ms)
                write_backup(disk, target, manifest, checkpoint, force=False, read_file=read_file)
        except StorageError:  # its disk fails, or its checkpoint is damaged: another try
            disk.kill()
            return
        except Crashed:
            pass
        if dies:
            disk.lose_cache(attempt.draw.choice(("nothing", "random", "all")))
        self._attempt = None
        self._world.trace.add(self._world.now, 0, "backup taken")
        if disk.exists(target):
            self._keep(target, attempt)

    def _keep(self, path: Path, attempt: Attempt) -> None:
        """Keep a backup whose file exists, and so must be complete.

        Raises:
            Violation: The backup lacks an acknowledged entry, holds an uncommitted one, or differs from the model.
        """
        generation, log = attempt.generation, attempt.generation.checkers.applied_log
        origin = self.open(path, generation)
        index = origin.index
        if index < attempt.floor:
            raise Violation("backup", f"begun when all up to {attempt.floor} was acknowledged, it holds {index}")
        if index > generation.checkers.highest:
            raise Violation("backup", f"it holds {index}, only {generation.checkers.highest} is committed")
        model = log.model_at(index)
        assert isinstance(model, KeyValueModel)
        check_contents("backup", origin.machine, model)
        self.taken.append(Kept(path, model, self._promises.lineage_at(index), generation))

    def open(self, path: Path, generation: Generation) -> SeedState:
        """Read a completed backup, and return the state from which a restored cluster starts.

        Raises:
            Violation: The backup cannot be read.
        """
        try:
            with open_backup(self.disk, path) as backup:
                return from_backup(backup, generation.spec.settings)
        except (StorageError, ValueError) as error:
            raise Violation("backup", f"{path}, whose writing came to its end, cannot be read: {error}") from error


def check_contents(name: str, machine: ClusterMachine, model: KeyValueModel) -> None:
    """Check the keys, values, revision and ttls against the model."""
    found = dict(machine.kv.items())
    if found != model.values:
        differ = sorted(key for key in found.keys() | model.values if found.get(key) != model.values.get(key))
        raise Violation(name, f"{differ} hold {[found.get(key) for key in differ]}, not what the log says")
    if machine.kv.revision != model.revision:
        raise Violation(name, f"its revision is {machine.kv.revision}, that of the log {model.revision}")
    if machine.kv.usage.size_bytes != model.size_bytes:
        raise Violation(name, f"its size is {machine.kv.usage.size_bytes} bytes, that of the log {model.size_bytes}")
    ttls = {lease: (ttl.ms, ttl.serial) for lease, ttl in model.ttls.items()}
    if (machine.kv.leases.ttls, machine.kv.leases.owner) != (ttls, model.tied):
        raise Violation(name, f"it has the leases {machine.kv.leases.ttls}, the log {ttls}")


# -- the next cluster -------------------------------------------------------------------------------------------------


VOTERS: Final = (1, 2, 3, 3, 4, 5, 7)


class Successor(NamedTuple):
    """The initial state of the next cluster. `model` has the state of `origin`; for `lineage`, see `promises`."""

    spec: ClusterSpec
    origin: SeedState
    model: KeyValueModel
    lineage: dict[int, Index]


class Restores:
    """Restores and recovers clusters. `succeed` replaces the current cluster, and `done` counts the replacements."""

    def __init__(
        self,
        world: World,
        promises: Promises,
        archive: Archive,
        present: Callable[[], Generation],
        succeed: Callable[[Successor], None],
        *,
        weak: bool,
    ) -> None:
        self.done = 0
        self._world = world
        self._promises = promises
        self._archive = archive
        self._present = present
        self._succeed = succeed
        self._weak = weak

    def do(self, fault: Fault) -> None:
        draw = Random(fault.dice)
        self._world.trace.add(self._world.now, 0, fault.kind)
        if fault.kind == BACKUP:
            self._archive.begin(self._present(), draw)
        elif fault.kind == RECOVER:
            self._recover(draw)
        else:
            self._restore(draw)

    def _restore(self, draw: Random) -> None:
        """Replace the cluster by one restored from a backup, with a drawn size and perhaps the other engine."""
        taken = self._archive.taken
        if not taken:
            return
        kept = taken[-1] if draw.random() < 0.7 else draw.choice(taken)
        origin = self._archive.open(kept.path, kept.generation)
        check_contents("restore", origin.machine, kept.model)
        nodes = tuple(NodeSpec(f"n{number}", number) for number in range(1, draw.choice(VOTERS) + 1))
        engine = draw.choice(ENGINES) if draw.random() < 0.4 else self._present().spec.settings.engine
        self._begin(nodes, engine, origin, kept.model, kept.lineage)

    def _recover(self, draw: Random) -> None:
        """Replace the cluster by a single node, rebuilt from the data of one undamaged node, if that is possible."""
        generation = self._present()
        cluster, checkers = generation.cluster, generation.checkers
        left = [
            n
            for n in cluster.present()
            if n.created
            and not cluster.is_harmed(n)
            and not checkers.replicas[n.id].is_impaired
            and not n.damaged_files
        ]
        if self._weak or not left:
            return
        node = draw.choice(left)
        cluster.crash(node.id, draw.choice((None, "nothing", "random")))
        found, rebuilt, recorder = self._examine(generation, node)
        if rebuilt is None or not rebuilt.index:
            cluster.restart_later(node)  # refused: there is nothing to begin with
            return
        model, agreed = self._check(generation, node, found, rebuilt, recorder)
        nodes = (NodeSpec(node.name, node.id),)
        origin = rebuilt.seed(
            [FileDirectory(one.disk, generation.spec.data_directory(one.name)) for one in (node, *left)]
        )
        lineage = self._promises.lineage_at(agreed)
        self._begin(nodes, generation.spec.settings.engine, origin, model, lineage)

    def _examine(self, generation: Generation, node: Node) -> tuple[RecoveredStore, Rebuilt | None, _Recorder]:
        """Read a copy of what the node has left, as `admin.restoring.recover` does."""
        disk = node.disk.copy(node.disk.random)
        settings = generation.spec.settings
        recorder = _Recorder(settings)
        store = generation.cluster.open_store(node, disk)
        generation.checkers.recovered(node.id, store.recovered)
        try:
            rebuilt = rebuild(disk, store, generation.spec, recorder)
        except StorageError as error:
            raise Violation("recover", f"the data of {node.name}, of a healthy disk, are refused: {error}") from error
        finally:
            store.wal.close()
            store.close()
        return store.recovered, rebuilt, recorder

    def _check(
        self, generation: Generation, node: Node, found: RecoveredStore, rebuilt: Rebuilt, recorder: _Recorder
    ) -> tuple[KeyValueModel, Index]:
        """Check that exactly the entries that can be applied in order were applied, once each.

        Returns:
            The model, and the last index of the old log in it.
        """
        log, held = generation.checkers.applied_log, {entry.index: entry for entry in found.entries}
        last = agreed = found.checkpoint.index if found.checkpoint else 0
        agrees, expected = True, []
        model = log.model_at(last)
        assert isinstance(model, KeyValueModel)
        while (entry := held.get(last + 1)) is not None:
            last, frames = entry.index, _frames(entry)
            if frames is not None:
                expected.append((last, frames))
            known = log.entries.get(last)
            agrees = agrees and last <= generation.checkers.highest and (known.frames if known else None) == frames
            agreed = last if agrees else agreed
        if rebuilt.index != last:
            raise Violation("recover", f"{node.name} holds all up to {last}, recovered are {rebuilt.index}")
        if [(index, step.frames) for index, step in recorder.steps] != expected:
            raise Violation("recover", f"what is applied is not what the log of {node.name} holds")
        for index, step in recorder.steps:
            step.execute(model, index)
        check_contents("recover", rebuilt.machine, model)
        return model, agreed

    def _begin(
        self,
        nodes: tuple[NodeSpec, ...],
        engine: str,
        origin: SeedState,
        model: KeyValueModel,
        lineage: dict[int, Index],
    ) -> None:
        """Prepare the next cluster's description, model and first revision, and have it replace the current one."""
        spec = self._present().spec
        self.done += 1
        self._archive.drop()
        cluster_id = f"simulated-{self._world.seed}-{self.done}"
        settings = with_fitting_quorum(msgspec.structs.replace(spec.settings, nodes=len(nodes), engine=engine))
        spec = msgspec.structs.replace(spec, cluster_id=cluster_id, settings=settings, nodes=nodes)
        model = model.copy()
        model.understand(origin.machine.version, origin.index)  # the log's last entry may have begun a version
        lives = [life.model for life in self._promises.lives]
        model.begin_anew(model.sessions.union(*(life.sessions for life in lives)))
        model.elsewhere = set().union(*(life.executed for life in lives)) - model.executed.keys()
        first = first_revision(origin.machine.kv.revision, WALL_MS + self._world.now // MS)
        if first <= max(life.revision for life in lives) and not self._world.has_had_wrong_clock:
            raise Violation("restore", f"it begins at revision {first}, which an earlier life has reached")
        origin.machine.kv.revision = first
        model.begin_at(first)
        self._succeed(Successor(spec, origin, model, lineage))


class _Recorder(ClusterMachine):
    """Remembers what it applied. steps: with their indices."""

    def __init__(self, settings: Settings) -> None:
        limits = limits_of(settings)
        super().__init__(settings.key_bytes_max, settings.value_bytes_max, settings.sessions_max, limits, [Streams()])
        self.steps: list[tuple[Index, Applied]] = []

    def apply(self, index: int, log_time_ms: int, frames: list[bytes]) -> list[bytes]:
        results = super().apply(index, log_time_ms, frames)
        self.steps.append((index, Applied(0, log_time_ms, frames, results, self.version)))
        return results


def _frames(entry: Entry) -> list[bytes] | None:
    if entry.kind != KIND_FRAMES:
        return None
    payload = wire.decode_payload(entry.data)
    return payload.frames if payload.group == wire.GROUP_FRAMES else None
