"""The faults of a world: their schedule, and how each is injected and healed.

A *schedule* is data, drawn from the seed: (when, what, for how long, to whom). Each fault stands alone (a crash brings
its restart with it), so that any part of a schedule is a schedule too; that is what makes failing runs shrinkable.
`Faults` injects them.

**The fault atlas.** The replicas with intact disks must still be able to elect and commit, which takes
a majority, or with flexible quorums the larger of the two. Lasting damage (flipped bits, lost writes, a wiped disk)
hits only a fixed minority of a world's replicas. It spares the end of the log after the last proof of a sync, whose
loss no replica could detect. Where a power cut may take acknowledged writes (weak durability), the next election needs
every voter. So no disk is damaged until that election is over, and no power is cut until a damaged disk is repaired.
Where members change, see `operator`.
"""

import errno
from collections.abc import Callable
from random import Random
from typing import Final, Literal, Protocol

import msgspec

from zcluster.base import wire
from zcluster.base.staging import Cue
from zcluster.base.types import MS, NEVER, PAXOS, Index, Nanoseconds
from zcluster.consensus.quorum import service_quorum_size
from zcluster.errors import InvalidInput
from zcluster.sim.checkers.replicas import Checkers
from zcluster.sim.world import World
from zcluster.sim.world.cluster import Cluster
from zcluster.sim.world.disk import UNIT
from zcluster.sim.world.network import PARTITIONS, DroppedPart, Network, partition
from zcluster.sim.world.operator import Operator
from zcluster.sim.world.process import AMPLE_BYTES, Life, Node, core_of
from zcluster.storage.record import cluster_digest, find_frames
from zcluster.storage.wal import SEGMENT_HEADER_BYTES, parse_segment_name

NETWORK: Final = "network"
CRASH: Final = "crash"
DISK: Final = "disk"
PAUSE: Final = "pause"
CLOCK: Final = "clock"
MEMBERSHIP: Final = "membership"
RESTORE: Final = "restore"
STAGE: Final = "stage"
GROUPS: Final = (NETWORK, CRASH, DISK, PAUSE, CLOCK, MEMBERSHIP, RESTORE, STAGE)

BACKUP: Final = "backup"
RECOVER: Final = "recover"
RESTORES: Final = (BACKUP, RESTORE, RECOVER)
"""Kinds of the group RESTORE; they are drawn by `draw_restores`."""

KINDS: Final[dict[str, tuple[str, ...]]] = {
    NETWORK: ("lossy", "slow_links", "slow", "flaky", *(f"partition {kind}" for kind in PARTITIONS)),
    CRASH: ("kill", "kill_leader", "power_loss", "crash_in_write", "crash_in_start", "transfer", "power_cut"),
    DISK: (
        "sync_error",
        "write_error",
        "read_error",
        "full",
        "slow_disk",
        "flip_log",
        "flip_checkpoint",
        "misread",
        "lost_write",
        "wipe",
    ),
    PAUSE: ("pause", "pause_leader"),
    CLOCK: ("wall_jump", "late_timers", "deaf_leader"),
    MEMBERSHIP: (
        "grow",
        "shrink",
        "shrink_leader",
        "visit",
        "replace",
        "kill_in_change",
        "kill_newcomer",
        "transfer_in_change",
    ),
}
ALWAYS: Final = ("checkpoint",)
DAMAGE: Final = ("flip_log", "flip_checkpoint", "misread", "lost_write", "wipe")
"""Faults that hit only the minority of the fault atlas."""


FILE_DAMAGE: Final = ("flip_file", "lose_file", "lose_all_files")
"""Done to the stream segments of the same minority; they are drawn by `draw_file_damage`."""

TABLE_FAULTS: Final = ("delete_table", "withhold_table")
"""Done to the file of the change table; they are drawn by `draw_table_faults`."""

STAGED_STEPS: Final = ("campaign", "campaign", "challenge", "resign", "propose", "drop", "drop", "trim", "transfer")
"""The steps of a staged scenario; they are drawn by `draw_scenarios`."""
MESSAGE_FAMILIES: Final = (
    ("Heartbeat",),
    ("Heartbeat", "AppendRequest", "Accept"),
    ("AppendRequest", "Accept"),
    ("HeartbeatReply", "AppendReply", "Accepted"),
    ("VoteRequest", "Prepare"),
    ("VoteReply", "Promised", "Rejected"),
    ("InstallSnapshot", "TimeoutNow"),
    (),
)
"""What a drop may lose, in both engines. With no kinds, it loses the newer entries."""
DIRECTOR: Final = b"director"


class Fault(msgspec.Struct, frozen=True):
    """One fault of a schedule.

    Attributes:
        at: its time, since the start of the run.
        span: how long it lasts.
        dice: the seed of its other choices.
    """

    at: Nanoseconds
    kind: str
    span: Nanoseconds
    dice: int

    def __str__(self) -> str:
        return f"{self.at / 1e9:8.3f} s  {self.kind}, {self.span / 1e6:.0f} ms ({self.dice})"


def parse_groups(text: str) -> tuple[str, ...]:
    """Parse the value of `--faults`: `all`, `none`, or names of groups separated by commas.

    Raises:
        InvalidInput: A name is not one of GROUPS.
    """
    if text == "all":
        return GROUPS
    names = [name for name in text.split(",") if name]
    for name in names:
        if name not in GROUPS and name != "none":
            raise InvalidInput(f"faults {name!r}: use all, none, or some of {', '.join(GROUPS)} with commas between")
    return tuple(group for group in GROUPS if group in names)


def draw_schedule(
    draw: Random,
    groups: tuple[str, ...],
    span: Nanoseconds,
    election_timeout: Nanoseconds,
    *,
    weak: bool,
    changes: bool = False,
) -> list[Fault]:
    """Draw faults of the given groups over `span`. Some worlds are calm, some see one kind of fault, and some all.

    `changes`: the members change. Every disk is then needed sooner or later, so none is damaged for good.
    """
    kinds: list[str] = []
    for group in groups:
        if changes or group != MEMBERSHIP:
            kinds += KINDS.get(group, ())
    if changes:
        kinds = [kind for kind in kinds if kind not in DAMAGE]
    if weak:
        kinds = [kind for kind in kinds if kind != "power_loss"]  # of one disk: no boot id tells of it
    if not kinds:
        return []
    if draw.random() < 0.6:
        kinds = draw.sample(kinds, draw.randint(1, min(5, len(kinds))))
    if changes:
        kinds += [*KINDS[MEMBERSHIP]] * max(1, len(kinds) // 8)
    if weak and CRASH in groups and draw.random() < 0.5:
        kinds.append("power_cut")  # power cuts are the risk of the weak durability modes
    kinds += ALWAYS
    faults: list[Fault] = []
    pause = draw.choice((0.5, 1, 3, 8)) * election_timeout
    at = int(draw.expovariate(1.0) * pause)
    while at < span:
        length = int(draw.expovariate(1.0) * draw.choice((0.2, 1.0, 4.0, 12.0)) * election_timeout)
        faults.append(Fault(at, draw.choice(kinds), length, draw.getrandbits(32)))
        at += int(draw.expovariate(1.0) * pause)
    return faults


def draw_restores(draw: Random, span: Nanoseconds) -> list[Fault]:
    """Draw the times of backups, and of restores that replace the cluster."""
    faults: list[Fault] = []
    for _ in range(draw.choice((1, 1, 2, 3))):
        at = int(draw.uniform(0.1, 0.95) * span)
        kind = draw.choice((RESTORE, RESTORE, RECOVER))
        backup = Fault(int(draw.random() * at), BACKUP, 0, draw.getrandbits(32))
        faults += [backup, Fault(at, kind, 0, draw.getrandbits(32))]
    return faults


def draw_file_damage(draw: Random, span: Nanoseconds) -> list[Fault]:
    """Draw the faults that damage or remove stream segments."""
    return [
        Fault(draw.randrange(span), draw.choice(FILE_DAMAGE), draw.randrange(1000 * MS), draw.getrandbits(32))
        for _ in range(draw.choice((0, 2, 6)))
    ]


def draw_table_faults(draw: Random, span: Nanoseconds) -> list[Fault]:
    """Draw the faults that delete the change table, or also prevent a new one for a while."""
    return [
        Fault(draw.randrange(span), draw.choice(TABLE_FAULTS), draw.randrange(1000 * MS), draw.getrandbits(32))
        for _ in range(draw.choice((0, 1, 4)))
    ]


def draw_scenarios(draw: Random, span: Nanoseconds, election_timeout: Nanoseconds) -> list[Fault]:
    """Draw holds of the elections, and steps during each. Some holds last until the faults are healed."""
    faults: list[Fault] = []
    pause = draw.choice((0.1, 0.3, 1)) * election_timeout
    begin, *ends = sorted(draw.randrange(span) for _ in range(draw.choice((1, 2, 4))))
    times = [begin // 4, *ends, span]
    for at, end in zip(times[::2], times[1::2], strict=False):
        faults.append(Fault(at, "hold", end - at + 1, 0))
        while (at := at + int(draw.expovariate(1.0) * pause)) < end:
            length = int(draw.expovariate(1.0) * 3 * election_timeout)
            faults.append(Fault(at, draw.choice(STAGED_STEPS), length, draw.getrandbits(32)))
    return faults


# -- how they are done ------------------------------------------------------------------------------------------------


class Promise(Protocol):
    """A checker that must be told when acknowledged writes may be lost."""

    def power_cut(self, stable: Index) -> None: ...


class Faults:
    """Injects the faults of one world, and heals all of them for the liveness phase.

    `loss_window`: a write committed within this time before a power cut may be lost. None: no write may be lost.
    """

    def __init__(
        self,
        world: World,
        network: Network,
        cluster: Cluster,
        checkers: Checkers,
        promises: Promise,
        operator: Operator,
        *,
        clients: tuple[int, ...],
        election_timeout: Nanoseconds,
        loss_window: Nanoseconds | None,
    ) -> None:
        self.done: list[Fault] = []
        self._world = world
        self._network = network
        self._cluster = cluster
        self._checkers = checkers
        self._promises = promises
        self._operator = operator
        self._clients = clients
        self._election_timeout = election_timeout
        self._loss_window = loss_window
        self._healed = False
        self._power_was_cut = False
        replicas = list(cluster.nodes)
        quorum = service_quorum_size(len(replicas), checkers.initial.accept_quorum)
        self.fragile = world.random("atlas").sample(replicas, len(replicas) - quorum)
        for replica in self.fragile:
            cluster.nodes[replica].disk.remember = True
        self._partition_count = 0

    def heal(self) -> None:
        """Heal every fault, except lasting damage."""
        self._healed = True
        self._operator.hurry()
        self._network.heal_all()
        self._cluster.loop.hold(False)
        self._allow_table()
        for node in self._cluster.nodes.values():
            node.disk.recover_from_faults()
            node.late = node.slow_disk = node.slow_install = 0
            self._cluster.resume(node.id)
            self._cluster.start(node.id)

    def end(self) -> None:
        """Cancel all faults, because the cluster has been replaced."""
        self._healed = True

    def do(self, fault: Fault) -> None:
        """Inject a fault now, unless the faults have been healed. `Run` calls this at the fault's scheduled time."""
        if self._healed:
            return
        self._world.trace.add(self._world.now, 0, fault.kind)
        self.done.append(fault)
        inject = INJECTORS[fault.kind]
        inject(self, fault, Random(fault.dice))

    def _later(self, span: Nanoseconds, action: Callable[..., object], *arguments: object) -> None:
        """Schedule the end of a fault, unless `heal` ends it first."""
        self._world.after(span, self._unless_healed, action, arguments)

    def _unless_healed(self, action: Callable[..., object], arguments: tuple[object, ...]) -> None:
        if not self._healed:
            action(*arguments)

    def _any_node(self, draw: Random) -> Node:
        return draw.choice(self._cluster.present())

    def _leader_or_any_node(self, draw: Random) -> Node:
        leader = self._cluster.leader()
        return self._cluster.nodes[leader] if leader else self._any_node(draw)

    def _fragile_node(self, draw: Random) -> Node | None:
        """Draw a node of the minority whose disks may be damaged, or return None if none may be now."""
        if not self.fragile or not self._damage_is_fair():
            return None
        return self._cluster.nodes[draw.choice(self.fragile)]

    def _damage_is_fair(self) -> bool:
        """Return whether a disk may be damaged now.

        After a power cut that lost writes, the next election needs every voter (see `consensus.election`), and a
        replica in repair mode has no vote. So damage waits until every replica holds an entry of a later term (in
        Paxos, all that the opening of that ballot has recovered).
        """
        if not self._power_was_cut:
            return True
        return all(node.life is not None and _has_synced_its_healing(node.life) for node in self._cluster.present())

    def _cut_is_fair(self) -> bool:
        """Return whether the power may be cut now: not while a damaged disk is unrepaired."""
        nodes = self._cluster.nodes.values()
        return not any(self._checkers.replicas[node.id].is_impaired or node.disk.has_latent_harm for node in nodes)

    # -- network ------------------------------------------------------------------------------------------------------

    def _lossy(self, fault: Fault, draw: Random) -> None:
        """Lose and duplicate a share of all messages."""
        self._network.loss = draw.random() * 0.3
        self._network.duplication = draw.random() * 0.5
        self._later(fault.span, self._mend_links)

    def _slow_links(self, fault: Fault, draw: Random) -> None:
        """Delay a share of all messages, by up to four election timeouts."""
        self._network.slow = draw.random() * 0.3
        self._network.slow_max = int(draw.random() * 4 * self._election_timeout)
        self._later(fault.span, self._mend_links)

    def _slow(self, fault: Fault, draw: Random) -> None:
        """Delay every message from and to one node."""
        node = self._any_node(draw)
        self._network.slow_nodes[node.id] = int(draw.choice((0.1, 0.5, 2.0)) * self._election_timeout)
        self._later(fault.span, self._network.mend, node.id)

    def _flaky(self, fault: Fault, draw: Random) -> None:
        """Lose a share of the messages from and to one node."""
        node = self._any_node(draw)
        self._network.flaky_nodes[node.id] = draw.choice((0.05, 0.3, 0.7))
        self._later(fault.span, self._network.mend, node.id)

    def _mend_links(self) -> None:
        self._network.loss = self._network.duplication = self._network.slow = 0.0

    def _partition(self, fault: Fault, draw: Random) -> None:
        kind = fault.kind.removeprefix("partition ")
        self._partition_count += 1
        pairs = partition(kind, self._reachable(), self._clients, draw, self._cluster.leader())
        self._network.cut(self._partition_count, pairs)
        if kind == "flapping":
            period = max(draw.randrange(2 * self._election_timeout), MS)
            self._flap(self._partition_count, pairs, period, self._world.now + fault.span)
        else:
            self._later(fault.span, self._network.heal, self._partition_count)

    def _reachable(self) -> list[int]:
        """Return the ids of the nodes that run or may run again, regardless of partitions."""
        return [node.id for node in self._cluster.present()]

    def _flap(self, key: int, pairs: list[tuple[int, int]], period: Nanoseconds, end: Nanoseconds) -> None:
        """Heal a cut after half a period, and repeat cutting and healing until `end`."""
        self._later(period // 2, self._network.heal, key)
        if self._world.now + period < end:
            self._later(period, self._network.cut, key, pairs)
            self._later(period, self._flap, key, pairs, period, end)

    # -- processes ----------------------------------------------------------------------------------------------------

    def _kill(self, fault: Fault, draw: Random) -> None:
        self._crash(self._any_node(draw), None, fault)

    def _kill_leader(self, fault: Fault, draw: Random) -> None:
        self._crash(self._leader_or_any_node(draw), None, fault)

    def _power_loss(self, fault: Fault, draw: Random) -> None:
        """Cut the power of one node's disk, which loses some or all of its unsynced data."""
        self._crash(self._any_node(draw), draw.choice(("nothing", "random", "random")), fault)

    def _crash(self, node: Node, keep: str | None, fault: Fault) -> None:
        """Crash a node, and restart it when the fault's span is over. `keep` is that of `Cluster.crash`."""
        self._cluster.crash(node.id, keep)
        self._later(fault.span, self._cluster.start, node.id)

    def _crash_in_write(self, fault: Fault, draw: Random) -> None:
        """Crash a process soon, in the middle of a call that changes the disk."""
        node = self._any_node(draw)
        node.disk.crash_after = draw.choice((1, 2, 3, 5, 8, 20))
        node.crash_keeps = draw.choice((None, "nothing", "random")) if self._loss_window is None else None
        self._later(fault.span, self._stop_waiting, node)
        self._later(fault.span + 10 * MS, self._cluster.start, node.id)

    def _crash_in_start(self, fault: Fault, draw: Random) -> None:
        """Kill a process, and let its next start crash in a call that changes the disk."""
        node = self._any_node(draw)
        self._cluster.crash(node.id)
        node.disk.crash_after = draw.choice((1, 2, 3, 5, 8))
        self._later(fault.span // 2, self._start_and_crash, node, draw.choice((1, 2, 3, 5, 8)))
        self._later(fault.span + 10 * MS, self._cluster.start, node.id)

    def _start_and_crash(self, node: Node, calls: int) -> None:
        if node.life is None:
            node.disk.kill()
            node.disk.crash_after = calls
            self._cluster.start(node.id, keep_fault=True)
            self._stop_waiting(node)

    def _stop_waiting(self, node: Node) -> None:
        """Cancel a crash that was arranged at a node's disk and has not happened yet."""
        node.disk.crash_after = None

    def _power_cut(self, fault: Fault, draw: Random) -> None:
        """Cut the machine's power: all processes stop, unsynced data may be lost, and the boot id changes."""
        if self._loss_window is not None:
            if not self._cut_is_fair():
                return
            stable = self._checkers.stable_before(self._cluster.all_sync_until() - self._loss_window)
            self._lose_after(max(stable, self._operator.members.index))  # a change of the members is always synced
        self._cluster.power_cut(draw.choice(("nothing", "random", "random")))
        for node in self._cluster.nodes.values():
            self._later(draw.randrange(fault.span + 1), self._cluster.start, node.id)

    def _lose_after(self, stable: Index) -> None:
        """Tell the checkers that the entries after `stable` may be lost."""
        self._power_was_cut = True
        self._checkers.power_cut(stable)
        self._promises.power_cut(stable)

    def _transfer(self, fault: Fault, draw: Random) -> None:
        self._cluster.hand_over(self._leader_or_any_node(draw).id, draw.choice([0, *self._reachable()]))

    def _checkpoint(self, fault: Fault, draw: Random) -> None:
        self._cluster.checkpoint(self._any_node(draw).id)

    def _pause(self, fault: Fault, draw: Random) -> None:
        self._freeze(self._any_node(draw), fault)

    def _pause_leader(self, fault: Fault, draw: Random) -> None:
        self._freeze(self._leader_or_any_node(draw), fault)

    def _freeze(self, node: Node, fault: Fault) -> None:
        self._cluster.pause(node.id)
        self._later(fault.span, self._cluster.resume, node.id)

    # -- disks --------------------------------------------------------------------------------------------------------

    def _sync_error(self, fault: Fault, draw: Random) -> None:
        self._fail(self._any_node(draw), "fdatasync", errno.EIO, fault)

    def _write_error(self, fault: Fault, draw: Random) -> None:
        self._fail(self._any_node(draw), "pwritev", draw.choice((errno.EIO, errno.ENOSPC)), fault)

    def _read_error(self, fault: Fault, draw: Random) -> None:
        self._fail(self._any_node(draw), "pread", errno.EIO, fault)

    def _fail(self, node: Node, operation: str, code: int, fault: Fault) -> None:
        """Make the next `operation` on a node's disk fail, and restart the node later if that has stopped it."""
        node.disk.fail(operation, code)
        self._later(fault.span + 20 * MS, self._cluster.start, node.id)

    def _full(self, fault: Fault, draw: Random) -> None:
        node = self._any_node(draw)
        node.disk.capacity = draw.randrange(1, 60_000)
        self._later(fault.span, self._make_room, node)

    def _make_room(self, node: Node) -> None:
        node.disk.capacity = None
        self._cluster.start(node.id)

    def _slow_disk(self, fault: Fault, draw: Random) -> None:
        node = self._any_node(draw)
        node.slow_disk = draw.choice((5, 50, 500, 2000)) * MS
        self._later(fault.span, setattr, node, "slow_disk", 0)

    def _flip_log(self, fault: Fault, draw: Random) -> None:
        """Flip a bit in the provably synced part of a log segment.

        The node finds the damage at its next start, or earlier if it reads those bytes back.
        """
        node = self._fragile_node(draw)
        place = None if node is None else synced_region(node, self._cluster.spec.cluster_id, draw)
        if node is not None and place is not None:
            self._checkers.replicas[node.id].damaged = True
            node.disk.flip(*place, draw.randrange(8))
            if self._cluster.options.core.memory_bytes_max < AMPLE_BYTES:
                self._maybe_run_on(node, fault, draw)
            else:
                self._crash(node, None, fault)

    def _maybe_run_on(self, node: Node, fault: Fault, draw: Random) -> None:
        """Restart a node whose file was just damaged, or let it run on. With weak durability the damage must be known
        before the next power cut."""
        if self._loss_window is None and draw.random() < 0.5:
            node.rotten = True
        else:
            self._crash(node, None, fault)

    def _flip_checkpoint(self, fault: Fault, draw: Random) -> None:
        node = self._fragile_node(draw)
        if node is None:
            return
        paths = [path for path in sorted(node.disk.current) if path.endswith(".ckpt")]
        if paths:
            path = draw.choice(paths)
            self._checkers.replicas[node.id].damaged = True
            node.disk.flip(path, draw.randrange(len(node.disk.current[path].current)), draw.randrange(8))
            self._crash(node, None, fault)

    def _flip_file(self, fault: Fault, draw: Random) -> None:
        def flip(node: Node, path: str) -> None:
            node.disk.flip(path, draw.randrange(len(node.disk.current[path].current)), draw.randrange(8))

        self._damage_files(flip, 1, fault, draw)

    def _lose_file(self, fault: Fault, draw: Random) -> None:
        self._damage_files(lambda node, path: node.disk.lose(path), 1, fault, draw)

    def _lose_all_files(self, fault: Fault, draw: Random) -> None:
        self._damage_files(lambda node, path: node.disk.lose(path), None, fault, draw)

    def _damage_files(self, harm: Callable[[Node, str], None], count: int | None, fault: Fault, draw: Random) -> None:
        """Harm `count` stream segments of one node, or all. Mostly its process runs on, and it leads if it may."""
        leader = self._cluster.leader()
        node = self._cluster.nodes[leader] if leader in self.fragile else self._fragile_node(draw)
        if node is None:
            return
        paths = [path for path in sorted(node.disk.current) if path.endswith(".dat")]
        draw.shuffle(paths)
        for path in paths[:count]:
            node.damaged_files.add(path)
            harm(node, path)
        if draw.random() < 0.3:
            self._crash(node, None, fault)

    def _delete_table(self, fault: Fault, draw: Random) -> None:
        self._cluster.table_file.delete()

    def _withhold_table(self, fault: Fault, draw: Random) -> None:
        """Delete the change table, and let no replica create another until the fault's span is over."""
        self._cluster.table_file.delete()
        self._cluster.table_file.can_be_created = False
        self._later(fault.span, self._allow_table)

    def _allow_table(self) -> None:
        self._cluster.table_file.can_be_created = True

    def _misread(self, fault: Fault, draw: Random) -> None:
        """Make one read at the next start return the bytes of another place."""
        node = self._fragile_node(draw)
        place = None if node is None else synced_region(node, self._cluster.spec.cluster_id, draw, 2 * UNIT)
        if node is not None and place is not None:
            self._checkers.replicas[node.id].damaged = True
            self._cluster.crash(node.id)
            node.disk.misread(place[0], place[1] + UNIT - 1)
            self._later(fault.span, self._cluster.start, node.id)

    def _lost_write(self, fault: Fault, draw: Random) -> None:
        """Lose a write that the disk had reported durable, below the last proof of a sync."""
        node = self._fragile_node(draw)
        place = None if node is None else synced_region(node, self._cluster.spec.cluster_id, draw, 2 * UNIT)
        if node is not None and place is not None:
            path, offset = place
            self._cluster.crash(node.id)
            if node.disk.regress(path, -(-offset // UNIT)):
                self._checkers.replicas[node.id].damaged = True
            self._later(fault.span, self._cluster.start, node.id)

    def _wipe(self, fault: Fault, draw: Random) -> None:
        """Replace a node's disk. The replica must not come back under its old id."""
        node = self._fragile_node(draw)
        if node is not None and draw.random() < 0.3:
            self._checkers.replicas[node.id].damaged = True
            self._cluster.crash(node.id)
            node.disk.wipe()
            self._later(fault.span, self._cluster.start, node.id)

    # -- members ------------------------------------------------------------------------------------------------------

    def _grow(self, fault: Fault, draw: Random) -> None:
        self._operator.grow(draw)

    def _shrink(self, fault: Fault, draw: Random) -> None:
        self._operator.shrink(draw)

    def _shrink_leader(self, fault: Fault, draw: Random) -> None:
        leader = self._cluster.leader()
        if leader in self._operator.members.voters:
            self._operator.shrink(draw, leader)

    def _visit(self, fault: Fault, draw: Random) -> None:
        """Have the operator add a learner and remove it again."""
        self._operator.visit(draw)

    def _replace(self, fault: Fault, draw: Random) -> None:
        """Crash a voter and wipe its disk, then have the operator replace it with a new replica."""
        self._operator.replace(draw)

    def _some_change(self, draw: Random) -> None:
        draw.choice((self._operator.grow, self._operator.shrink, self._operator.visit))(draw)

    def _kill_in_change(self, fault: Fault, draw: Random) -> None:
        """Kill the leader during a membership change."""
        self._some_change(draw)
        self._later(draw.randrange(60 * MS), self._kill_leader, fault, draw)

    def _kill_newcomer(self, fault: Fault, draw: Random) -> None:
        self._operator.grow(draw)
        newest = self._cluster.nodes[max(self._cluster.nodes)]
        self._later(draw.randrange(100 * MS), self._crash, newest, None, fault)

    def _transfer_in_change(self, fault: Fault, draw: Random) -> None:
        self._some_change(draw)
        self._later(draw.randrange(60 * MS), self._transfer, fault, draw)

    # -- staged scenarios ---------------------------------------------------------------------------------------------

    def _hold(self, fault: Fault, draw: Random) -> None:
        self._cluster.loop.hold(True)
        self._later(fault.span, self._cluster.loop.hold, False)

    def _cue(self, node: Node, verb: Literal["resign", "campaign", "propose", "trim"], frame: bytes = b"") -> None:
        self._cluster.ask(DIRECTOR, node.id, wire.STAGE, wire.encode(Cue(verb, node.trimmed, frame)))

    def _campaign(self, fault: Fault, draw: Random) -> None:
        """Tell a node to campaign. Unlike `admin.stage`, this waits for no promise to run out."""
        self._cue(self._any_node(draw), "campaign")

    def _challenge(self, fault: Fault, draw: Random) -> None:
        """Cut a node off from the leader alone, and let it campaign about when its promise runs out."""
        leader, node = self._leader_or_any_node(draw), self._any_node(draw)
        self._partition_count += 1
        self._network.cut(self._partition_count, [(leader.id, node.id), (node.id, leader.id)])
        delay = int(draw.uniform(0.5, 1.5) * self._election_timeout)
        self._later(delay, self._cue, node, "campaign")
        self._later(delay + fault.span, self._network.heal, self._partition_count)

    def _resign(self, fault: Fault, draw: Random) -> None:
        self._cue(self._leader_or_any_node(draw), "resign")

    def _propose(self, fault: Fault, draw: Random) -> None:
        """Have every leader append a put, also a deposed one. Its session is unknown, so it only fills the log."""
        for node in self._cluster.present():
            self._cue(node, "propose", wire.encode((1 << 40, 1, 0, [(wire.OP_PUT, "staged", b"%d" % fault.dice)])))

    def _drop(self, fault: Fault, draw: Random) -> None:
        sender, kinds = draw.choice((self._any_node, self._leader_or_any_node))(draw), draw.choice(MESSAGE_FAMILIES)
        others = [other for other in self._reachable() if draw.random() < 0.6]
        last = core_of(sender.life).log.last_index if sender.life is not None else 0
        links = [(sender.id, other) for other in others]
        if draw.random() < 0.5:
            links += [(other, sender.id) for other in others]
        drop = DroppedPart(links, list(kinds), NEVER if kinds else max(1, last + draw.randint(-2, 3)))
        self._network.drops.append(drop)
        self._later(fault.span, self._network.drops.remove, drop)

    def _trim(self, fault: Fault, draw: Random) -> None:
        """Write checkpoints, and soon forget the log that they cover. Some nodes have not finished theirs by then."""
        for life in self._cluster.lives():
            life.node.trimmed = life.replica.applied.index
            self._cluster.checkpoint(life.node.id)
            self._later(draw.randrange(50 * MS), self._cue, life.node, "trim")

    # -- clocks -------------------------------------------------------------------------------------------------------

    def _wall_jump(self, fault: Fault, draw: Random) -> None:
        years = draw.choice((-30, -1, 1, 30)) if draw.random() < 0.3 else 0
        node = self._any_node(draw)
        self._world.has_had_wrong_clock = True
        node.wall_offset_ms = years * 31_557_600_000 + draw.randrange(-600_000, 600_000)
        if draw.random() < 0.5:  # the clock is corrected
            self._world.after(draw.randrange(1, 1_000) * MS, setattr, node, "wall_offset_ms", 0)

    def _deaf_leader(self, fault: Fault, draw: Random) -> None:
        """Cut the leader off from its peers but not all clients, with timers so late that it does not notice."""
        node = self._leader_or_any_node(draw)
        self._partition_count += 1
        with_it = [client for client in self._clients if draw.random() < 0.5]
        others = [other for other in (*self._reachable(), *self._clients) if other not in (node.id, *with_it)]
        self._network.cut(
            self._partition_count, [pair for other in others for pair in ((node.id, other), (other, node.id))]
        )
        apart = [other for other in others if other in self._cluster.nodes]
        self._network.cut(-self._partition_count, [pair for a in apart for b in with_it for pair in ((a, b), (b, a))])
        node.late = max(fault.span, MS)
        self._later(fault.span, self._network.heal, self._partition_count)
        self._later(fault.span, self._network.heal, -self._partition_count)
        self._later(fault.span, setattr, node, "late", 0)

    def _late_timers(self, fault: Fault, draw: Random) -> None:
        node = self._any_node(draw)
        node.late = draw.choice((1, 20, 200, 1000)) * MS
        self._later(fault.span, setattr, node, "late", 0)


INJECTORS: Final[dict[str, Callable[[Faults, Fault, Random], None]]] = {
    "lossy": Faults._lossy,
    "slow_links": Faults._slow_links,
    "slow": Faults._slow,
    "flaky": Faults._flaky,
    "kill": Faults._kill,
    "kill_leader": Faults._kill_leader,
    "power_loss": Faults._power_loss,
    "crash_in_write": Faults._crash_in_write,
    "crash_in_start": Faults._crash_in_start,
    "transfer": Faults._transfer,
    "power_cut": Faults._power_cut,
    "checkpoint": Faults._checkpoint,
    "pause": Faults._pause,
    "pause_leader": Faults._pause_leader,
    "sync_error": Faults._sync_error,
    "write_error": Faults._write_error,
    "read_error": Faults._read_error,
    "full": Faults._full,
    "slow_disk": Faults._slow_disk,
    "flip_log": Faults._flip_log,
    "flip_checkpoint": Faults._flip_checkpoint,
    "misread": Faults._misread,
    "lost_write": Faults._lost_write,
    "wipe": Faults._wipe,
    "flip_file": Faults._flip_file,
    "lose_file": Faults._lose_file,
    "lose_all_files": Faults._lose_all_files,
    "delete_table": Faults._delete_table,
    "withhold_table": Faults._withhold_table,
    "hold": Faults._hold,
    "campaign": Faults._campaign,
    "challenge": Faults._challenge,
    "resign": Faults._resign,
    "propose": Faults._propose,
    "drop": Faults._drop,
    "trim": Faults._trim,
    "wall_jump": Faults._wall_jump,
    "late_timers": Faults._late_timers,
    "deaf_leader": Faults._deaf_leader,
    "grow": Faults._grow,
    "shrink": Faults._shrink,
    "shrink_leader": Faults._shrink_leader,
    "visit": Faults._visit,
    "replace": Faults._replace,
    "kill_in_change": Faults._kill_in_change,
    "kill_newcomer": Faults._kill_newcomer,
    "transfer_in_change": Faults._transfer_in_change,
    **{f"partition {shape}": Faults._partition for shape in PARTITIONS},
}
"""The method that injects each kind of fault, called by `Faults.do`. The kinds in RESTORES belong to `restores`."""


def _has_synced_its_healing(life: Life) -> bool:
    """Return whether a replica would not be suspect even after a restart."""
    synced = life.node.log_model.synced
    if synced.doubt is None:
        return True
    return life.store.identity.engine != PAXOS and max(synced.epochs.values(), default=0) > synced.doubt


def synced_region(node: Node, cluster_id: str, draw: Random, room: int = 1) -> tuple[str, int] | None:
    """Draw the (path, offset) of `room` bytes in the provably synced part of a node's log, or return None."""
    disk, digest = node.disk, cluster_digest(cluster_id)
    places: list[tuple[str, int]] = []
    paths = [path for path in sorted(disk.durable) if path in disk.current and path.endswith(".wal")]
    for path in paths:
        segment_id = parse_segment_name(path.rsplit("/", 1)[1])
        assert segment_id is not None
        frames = find_frames(bytes(disk.durable[path].durable), SEGMENT_HEADER_BYTES, digest, segment_id)
        proven = max((frame.synced for frame in frames), default=0)
        if proven >= room:
            places.append((path, draw.randrange(proven - room + 1)))
    return draw.choice(places) if places else None
