"""Storms: worlds with few writes, and a fault between any two of them.

Other worlds spend their events on clients, so a checkpoint seldom meets a second fault. A storm spends them on
recovery. Its schedule is a row of *moves*, each a `Fault`, whose weights the seed draws; it leaves some out altogether.
Between the moves, and before calls that change a disk, starts are rehearsed (`rehearsal`).

A storm has one quiet client, usually three nodes, and 80 moves. Leaders are deposed with entries that will lose, and
crashes are aimed at checkpoints and at recovery itself. Files are damaged, or replaced by older copies. All of that
meets changes of membership and every durability mode. The running cluster is also copied file by file, and goes on from
that copy. At the end, a damaged follower may have to be repaired beside suspect ones. The cluster must then survive the
loss of any one node, also if each write takes several election timeouts.

**The storm's atlas.** Any replica may be damaged, but only one until that one is repaired, and only if every
configuration keeps a quorum without it. For power cuts the rules of `faults` hold.
"""

from collections.abc import Callable
from functools import partial
from random import Random
from typing import Final

import msgspec

from zcluster.base import wire
from zcluster.base.types import MS, NEVER, PAXOS, Index, Nanoseconds
from zcluster.consensus.api import ADD_LEARNER, ConfigChange
from zcluster.errors import Busy
from zcluster.sim.world import START, Violation
from zcluster.sim.world.faults import INJECTORS, Fault, Faults
from zcluster.sim.world.harm import HARMS, flip_recent_frame, harm_newest_checkpoint
from zcluster.sim.world.process import Copy, Life, Node, core_of
from zcluster.sim.world.rehearsal import Rehearsal
from zcluster.storage.checkpoint import list_checkpoints
from zcluster.storage.record import WATERMARK, cluster_digest
from zcluster.storage.witness import WITNESSES

MOVE_COUNT: Final = 80
ALWAYS: Final = {"write": 8, "checkpoints": 4, "calm": 3, "copy": 1}
"""The moves of every storm, with their weights."""
FAMILIES: Final = (
    ("depose",),
    ("depose", "leave_hole", "leave_behind"),
    ("cut_one_way", "flaky", "mute_follower", "outdate_checkpoint"),
    ("kill", "kill_leader", "stop", "transfer"),
    ("ambush",),
    ("stall",),
    ("harm", "harm", "rot", "misread", "lost_write"),
    ("put_back", "put_back", "roll_back", "copy_live"),
    ("crash_in_write", "crash_in_start", "sync_error", "write_error"),
    ("power_cut",),
)
"""A storm draws one weight for each family of moves."""
CHANGES: Final = ("change", "change_behind")
WRITER: Final = b"storm"
CUT: Final = 0
"""The key of the storm's own partition."""


def draw_storm(draw: Random, *, changes: bool) -> list[Fault]:
    """Draw the moves of a storm. They get their times when they are played."""
    weights: dict[tuple[str, ...], int] = {(kind,): weight for kind, weight in ALWAYS.items()}
    weights |= {family: draw.choice((0, 1, 3)) for family in FAMILIES}
    weights[CHANGES] = 2 if changes else 0
    families = draw.choices(list(weights), list(weights.values()), k=MOVE_COUNT)
    families += [("calm",), ("put_back", "write")]  # no later fault brings the election that a suspect replica needs
    return [Fault(0, draw.choice(family), draw.choice((0, 20, 200)) * MS, draw.getrandbits(32)) for family in families]


class Storm(Faults):
    """Plays the moves of a storm. Those that are not in MOVES are the ordinary faults."""

    def play(self, schedule: list[Fault]) -> None:
        """Play the moves in turn, and enter their times into `schedule`."""
        self._random = self._world.random("storm")
        self._padding = self._random.choice((0, 700, 700, 2000))
        self._write_count = 0
        self._ambushes: dict[int, str] = {}
        self._copied_at: tuple[int, Index] | None = None
        self._cluster.loop.on_turn = self._propose_too_early
        self._wait(self._election_timeout // 4)
        for position, fault in enumerate(schedule):
            for node in self._cluster.present():
                node.disk.remember = True
                node.disk.on_change = partial(self._disk_changes, node)
            schedule[position] = msgspec.structs.replace(fault, at=self._world.now - START)
            self._world.trace.add(self._world.now, 0, fault.kind)
            draw = Random(fault.dice)
            (MOVES.get(fault.kind) or INJECTORS[fault.kind])(self, fault, draw)
            self._wait(draw.choice((0, 1, 3, 10, 40)) * MS)
            self._rehearse(self._any_node(draw), 0.2)
            if not self._cluster.leader():
                self._wait(self._election_timeout, lambda: bool(self._cluster.leader()))

    def _wait(self, span: Nanoseconds, done: Callable[[], bool] | None = None) -> None:
        self._world.run_until(self._world.now + span, done)

    def _fragile_node(self, draw: Random) -> Node | None:
        node = self._any_node(draw)
        return node if self._may_harm(node) else None

    def _may_harm(self, node: Node) -> bool:
        others = [other for other in self._cluster.present() if other is not node]
        if not node.created or any(self._checkers.replicas[other.id].is_impaired for other in others):
            return False
        return self._damage_is_fair() and self._operator.survives(node.id)

    # -- between the moves --------------------------------------------------------------------------------------------

    def _rehearse(self, node: Node, chance: float, *, only_power_cut: bool = False) -> None:
        if self._random.random() < chance and node.life is not None and not self._cluster.is_harmed(node):
            Rehearsal(self._world, self._cluster, self._checkers, node, self._random).run(only_power_cut=only_power_cut)

    def _disk_changes(self, node: Node, operation: str, path: str) -> None:
        """Before a call that changes a disk: perhaps rehearse a crash there, or spring an ambush."""
        changes_name = operation in ("create", "rename", "unlink", "fsync_directory")
        self._rehearse(node, 0.08 if changes_name else 0.005)
        if operation == "fdatasync" and sum(bool(node.disk.current[wal].dirty) for wal in node.disk.paths(".wal")) > 1:
            for _ in range(6):  # a power cut has many outcomes now
                self._rehearse(node, 1.0, only_power_cut=self._random.random() < 0.7)
        if operation == "unlink" and path.endswith(".ckpt"):
            self._check_pruning(node, path)
        if operation == "rename" and ".received" in path:  # the log is about to disagree with the checkpoints
            for delay_ms in (0, 3, 12, 40):
                self._world.after(delay_ms * MS, self._rehearse, node, 0.7)
        if changes_name and not self._healed and self._ambushes.get(node.id, "\0") in path:
            del self._ambushes[node.id]
            node.disk.crash_after = self._random.randint(2, 5)
            node.crash_keeps = self._random.choice((None, "nothing")) if self._loss_window is None else None

    def _check_pruning(self, node: Node, path: str) -> None:
        """Check that a running replica keeps two checkpoints that it has written or installed."""
        if node.life is not None:
            kept = list_checkpoints(node.disk, node.life.store.checkpoints)
            if sum(info.index <= node.life.replica.checkpoints.index and str(info.path) != path for info in kept) < 2:
                raise Violation("storage", f"{node.name} deletes {path}, one of its last two checkpoints")

    def _propose_too_early(self, life: Life) -> None:
        """Check that a leader refuses a change of the members while that would be unsafe."""
        core = core_of(life)
        if core.leadership is None:
            return
        settled_at = core.membership.current.index + (self._cluster.spec.settings.engine == PAXOS)
        if core.commit_index < max(core.leadership.term_start, settled_at):
            try:
                life.replica.core.propose_config(ConfigChange(ADD_LEARNER, max(self._cluster.nodes) + 1), core.now)
            except Busy:
                return
            raise Violation("one change at a time", f"{core.id} takes a change before its last one is settled")

    # -- writes and the network ---------------------------------------------------------------------------------------

    def _write(self, fault: Fault, draw: Random) -> None:
        """Give each leader an entry of its own. The frame's session is unknown, so it only fills the log."""
        for life in self._cluster.lives():
            if life.replica.core.is_leader:
                self._write_count += 1
                put = (wire.OP_PUT, "filler", b"." * draw.choice((0, self._padding)))
                self._cluster.ask(WRITER, life.node.id, wire.WRITE, wire.encode((1 << 40, self._write_count, 0, [put])))

    def _write_several(self, fault: Fault, draw: Random) -> None:
        for _ in range(draw.randint(1, 4)):
            self._write(fault, draw)
            self._wait(3 * MS)

    def _checkpoints(self, fault: Fault, draw: Random) -> None:
        self._cluster.checkpoint(self._leader_or_any_node(draw).id)
        self._cluster.checkpoint(self._any_node(draw).id)

    def _calm(self, fault: Fault, draw: Random) -> None:
        self._network.heal_all()
        for replica in self._reachable():
            self._cluster.start(replica)

    def _isolate(self, node: Node, *, hears: bool = False, is_heard: bool = False) -> None:
        others = [other for other in self._reachable() if other != node.id]
        inward = [] if hears else [(other, node.id) for other in others]
        outward = [] if is_heard else [(node.id, other) for other in others]
        self._network.cut(CUT, inward + outward)

    def _cut_one_way(self, fault: Fault, draw: Random) -> None:
        hears = draw.random() < 0.5
        self._isolate(self._any_node(draw), hears=hears, is_heard=not hears)

    def _replace_leader(self, leader: Node) -> None:
        self._isolate(leader)
        self._wait(3 * self._election_timeout, lambda: self._cluster.leader() not in (0, leader.id))

    def _depose(self, fault: Fault, draw: Random) -> None:
        """Leave the leader with entries that will lose. Often it then gets a checkpoint in their place."""
        leader = self._leader_or_any_node(draw)
        self._isolate(leader)
        self._write_several(fault, draw)
        self._replace_leader(leader)
        if draw.random() < 0.5:
            if draw.random() < 0.3:
                self._slow_down(leader, draw)
            self._return_to_checkpoint(fault, draw)

    def _leave_behind(self, fault: Fault, draw: Random) -> None:
        """Let a replica miss entries, or only their commit, and then need a checkpoint."""
        self._isolate(self._any_node(draw), hears=draw.random() < 0.5)
        self._return_to_checkpoint(fault, draw)

    def _mute_follower(self, fault: Fault, draw: Random) -> None:
        """Let a new leader send a checkpoint to a replica that has its entries, but could not say so."""
        muted, leader = self._any_node(draw), self._leader_or_any_node(draw)
        self._isolate(muted, hears=True)
        successors = [other for other in self._reachable() if other not in (muted.id, leader.id)]
        self._cluster.hand_over(leader.id, draw.choice(successors or [0]))
        self._wait(30 * MS)
        self._checkpoints(fault, draw)
        self._wait(15 * MS)
        self._network.heal(CUT)
        self._wait(self._election_timeout // 2)

    def _outdate_checkpoint(self, fault: Fault, draw: Random) -> None:
        """Change the leader while a replica is still verifying its checkpoint, and have that one write its own."""
        node = self._any_node(draw)
        self._write_several(fault, draw)
        self._isolate(node)
        node.slow_install = 60 * MS
        self._return_to_checkpoint(fault, draw)
        self._wait(self._election_timeout, lambda: node.life is None or node.life.installing is not None)
        draw.choice((self._transfer, self._kill_leader))(fault, draw)
        self._wait(self._election_timeout, lambda: node.life is None or node.life.installing is None)
        self._cluster.checkpoint(node.id)
        node.slow_install = 0

    def _return_to_checkpoint(self, fault: Fault, draw: Random) -> None:
        self._write_several(fault, draw)
        self._checkpoints(fault, draw)
        self._wait(15 * MS)
        self._network.heal(CUT)

    def _leave_hole(self, fault: Fault, draw: Random) -> None:
        """Lose one of the leader's entries on its way, let the next one arrive, and replace the leader."""
        leader = self._leader_or_any_node(draw)
        for is_heard in (False, True):
            self._isolate(leader, is_heard=is_heard)
            self._write(fault, draw)
            self._wait(3 * MS)
        self._replace_leader(leader)

    # -- processes and disks ------------------------------------------------------------------------------------------

    def _stop(self, fault: Fault, draw: Random) -> None:
        node = self._any_node(draw)
        self._cluster.stop(node.id)
        self._later(fault.span, self._cluster.start, node.id)

    def _ambush(self, fault: Fault, draw: Random) -> None:
        """Crash a process just after it next creates, renames or removes a file of one kind."""
        self._ambushes[self._any_node(draw).id] = draw.choice((".ckpt", ".received", ".wal"))

    def _stall(self, fault: Fault, draw: Random) -> None:
        self._slow_down(self._any_node(draw), draw)

    def _slow_down(self, node: Node, draw: Random) -> None:
        node.slow_disk = draw.choice((20, 100, 700)) * MS
        self._later(3 * self._election_timeout, setattr, node, "slow_disk", 0)

    def _restart_harmed(self, node: Node, fault: Fault, draw: Random) -> None:
        """Start a harmed replica later. Often a first start crashes in the middle of its repair."""
        self._checkers.replicas[node.id].damaged = True
        if draw.random() < 0.5:
            self._start_and_crash(node, draw.randint(1, 24))
        self._later(fault.span, self._cluster.start, node.id)

    def _harm(self, fault: Fault, draw: Random) -> None:
        if (node := self._fragile_node(draw)) is not None:
            self._cluster.crash(node.id)
            node.disk.flush(f"/{WATERMARK}")
            draw.choice(HARMS)(node.disk, cluster_digest(self._cluster.spec.cluster_id), draw)
            self._restart_harmed(node, fault, draw)

    def _rot(self, fault: Fault, draw: Random) -> None:
        """Harm the running leader's checkpoint or log, which a follower is about to need."""
        harm = draw.choice((harm_newest_checkpoint, flip_recent_frame))
        if harm is harm_newest_checkpoint:
            self._leave_behind(fault, draw)
        else:
            self._isolate(self._any_node(draw))
            self._write_several(fault, draw)
            self._later(self._election_timeout // 2, self._network.heal, CUT)
        leader = self._leader_or_any_node(draw)
        if self._may_harm(leader) and harm(leader.disk, cluster_digest(self._cluster.spec.cluster_id), draw):
            self._checkers.replicas[leader.id].damaged = leader.rotten = True

    def _copy(self, fault: Fault, draw: Random) -> None:
        """Copy the files of all unharmed replicas, as a snapshot of the file system would."""
        nodes = [node for node in self._cluster.present() if node.created and not self._cluster.is_harmed(node)]
        for node in nodes:
            node.copies.append(Copy(node.disk.copy(draw), node.log_model.incarnation))
        is_whole = len(nodes) == len(self._cluster.nodes) and self._cut_is_fair()
        self._copied_at = (self._cluster.boot, self._checkers.highest) if is_whole else None

    def _put_back(self, fault: Fault, draw: Random) -> None:
        """Replace one replica's files by an older copy."""
        node = self._fragile_node(draw)
        if node is None:
            return
        copies = [copy for copy in node.copies if copy.incarnation > node.log_model.forked_up_to]
        if copies and self._cluster.would_notice(node, copy := draw.choice(copies)):
            self._cluster.crash(node.id)
            node.disk.put_back(copy.disk, self._cluster.spec.data_directory(node.name))
            if draw.random() < 0.4 and not self._operator.has_acted and self._cut_is_fair():
                node.disk.unpack(node.disk, f"/{WITNESSES}/")  # it starts as suspect, beside a running leader
                self._power_was_cut = True
            self._restart_harmed(node, fault, draw)

    def repair_beside_suspects(self) -> None:
        """Restart one follower damaged and on a slow disk, and the others as suspect.

        No election can succeed until the repair is over. So this is fair only after the healing, when the leader stays.
        """
        cluster, draw = self._cluster, self._random
        if any(life.replica.core.is_leader and life.loop.stuck_since < NEVER for life in cluster.lives()):
            return  # a slow sync from before the healing may yet make it hand over
        followers = [node for node in cluster.present() if node.id != cluster.leader()]
        damaged, *suspects = draw.sample(followers, len(followers))
        if self._operator.has_acted or not self._is_whole() or not self._may_harm(damaged):
            return
        for node in followers:
            cluster.crash(node.id)
            self._checkers.replicas[node.id].damaged = True
        damaged.disk.flush(f"/{WATERMARK}")
        flip_recent_frame(damaged.disk, cluster_digest(cluster.spec.cluster_id), draw)
        damaged.slow_disk = 2 * self._election_timeout
        for node in suspects:
            node.disk.unpack(node.disk, f"/{WITNESSES}/")
        for node in followers:
            cluster.start(node.id)

    def _copy_live(self, fault: Fault, draw: Random) -> None:
        """Copy the running cluster file by file, as `rsync` does. Then go on from that copy."""
        cluster, nodes = self._cluster, list(self._cluster.nodes.values())
        self._calm(fault, draw)
        if self._operator.has_acted or not self._is_whole():
            return
        stable, lives = self._checkers.highest, cluster.lives()
        copies = {}
        for node in draw.sample(nodes, len(nodes)):
            copies[node.id] = node.disk.copy(draw)
            self._write_several(fault, draw)
            if (
                draw.random() < 0.4 and self._loss_window is None
            ):  # the log is torn: its watermark is from a later moment
                copies[node.id].unpack(node.disk, f"/{WATERMARK}")
        written = max(core_of(life).log.last_index for life in lives)
        self._write_several(fault, draw)
        self._wait(10 * MS)
        if self._checkers.highest <= written or cluster.lives() != lives or not self._is_whole():
            return
        harmed = self._fragile_node(draw) if draw.random() < 0.3 else None
        self._lose_after(stable)
        cluster.power_cut("all")
        for node in nodes:
            node.disk.put_back(copies[node.id], cluster.spec.data_directory(node.name))
            node.disk.unpack(node.disk, f"/{WITNESSES}/")
            self._checkers.replicas[node.id].damaged = True
            self._later(draw.randrange(fault.span + 1), cluster.start, node.id)
        if harmed is not None:  # a checkpoint has vanished before its turn came
            for path in harmed.disk.paths(".ckpt"):
                harmed.disk.lose(path)

    def _is_whole(self) -> bool:
        """Return whether all replicas run, and none is damaged or suspect."""
        return len(self._cluster.lives()) == len(self._cluster.nodes) and self._cut_is_fair() and self._damage_is_fair()

    def _roll_back(self, fault: Fault, draw: Random) -> None:
        """Put back the last copies of all replicas, or of all but one. Later writes may be lost, as in a power cut."""
        cluster, nodes = self._cluster, list(self._cluster.nodes.values())
        if self._operator.has_acted:
            return
        if self._copied_at is None or self._copied_at[0] != cluster.boot:
            self._copy(fault, draw)
        self._calm(fault, draw)
        self._write_several(fault, draw)
        if self._copied_at is None:
            return
        forked = {node.copies[-1].incarnation <= node.log_model.forked_up_to for node in nodes}
        is_fair = self._cut_is_fair() and self._damage_is_fair() and len(forked) == 1
        if not is_fair or not all(cluster.would_notice(node, node.copies[-1]) for node in nodes):
            return
        self._lose_after(self._copied_at[1])
        cluster.power_cut("all")
        spared = 0 if True in forked else draw.choice((0, 0, 1))
        if self._loss_window is not None and cluster.spec.settings.accept_quorum == len(nodes):
            spared = 0  # the others would wait for its repair, and after this power cut it needs their votes
        for node in draw.sample(nodes, len(nodes) - spared):
            node.disk.put_back(node.copies[-1].disk, cluster.spec.data_directory(node.name))
            self._checkers.replicas[node.id].damaged = True
        for node in nodes:
            self._later(draw.randrange(fault.span + 1), cluster.start, node.id)

    # -- members ------------------------------------------------------------------------------------------------------

    def _change(self, fault: Fault, draw: Random) -> None:
        if self._operator.busy:
            return
        if len(self._operator.members.voters) > 3:
            draw.choice((self._shrink, self._shrink_leader))(fault, draw)
        else:
            self._grow(fault, draw)

    def _change_behind(self, fault: Fault, draw: Random) -> None:
        """Begin a change behind a deposed leader's back, and let that one return while the change is undecided."""
        leader = self._leader_or_any_node(draw)
        self._isolate(leader)
        for _ in range(3):
            self._write_several(fault, draw)
        self._replace_leader(leader)
        possible = self._checkers.configurations.possible
        before = possible()
        self._change(fault, draw)
        self._wait(self._election_timeout, lambda: possible() != before)
        self._isolate(self._leader_or_any_node(draw), is_heard=True)
        self._wait(MS)
        self._replace_leader(self._leader_or_any_node(draw))


MOVES: Final[dict[str, Callable[[Storm, Fault, Random], None]]] = {
    "write": Storm._write,
    "checkpoints": Storm._checkpoints,
    "calm": Storm._calm,
    "cut_one_way": Storm._cut_one_way,
    "depose": Storm._depose,
    "leave_behind": Storm._leave_behind,
    "leave_hole": Storm._leave_hole,
    "outdate_checkpoint": Storm._outdate_checkpoint,
    "mute_follower": Storm._mute_follower,
    "stop": Storm._stop,
    "ambush": Storm._ambush,
    "stall": Storm._stall,
    "harm": Storm._harm,
    "rot": Storm._rot,
    "copy": Storm._copy,
    "put_back": Storm._put_back,
    "roll_back": Storm._roll_back,
    "copy_live": Storm._copy_live,
    "change": Storm._change,
    "change_behind": Storm._change_behind,
}
