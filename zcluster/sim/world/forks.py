"""Forks: worlds in which copies of the disks are put back unnoticed, so that a cluster gets two histories.

    copy       the disks of a quorum are copied at different moments, with their witnesses and inode numbers
    put back   those nodes start from the copies, and take new writes
    meet       the other nodes start
    restart    all nodes start again, twice
    undo       the quorum gets its own files back

The other checkers assume one history, so a fork has a cluster of its own, and these properties:

    divergence    the running nodes end in the same state
    liveness      one of the histories takes writes
    kept history  once a node has stopped, restarts lose no write of either history
    rejoining     after the undo, the stopped nodes serve again
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, NamedTuple

from zcluster.base import wire
from zcluster.base.types import MS, Index, ReplicaId
from zcluster.consensus.quorum import majority
from zcluster.node.backup import rebuild
from zcluster.sim.checkers.applied import AppliedLog, KeyValueModel
from zcluster.sim.checkers.replicas import Checkers
from zcluster.sim.world import Violation, World
from zcluster.sim.world.cluster import Cluster
from zcluster.sim.world.disk import SimulatedDisk
from zcluster.sim.world.generation import Plan, draw_options, draw_settings, finely_sliced_machine, spec_of
from zcluster.sim.world.network import Network
from zcluster.sim.world.process import AMPLE_BYTES, Node

if TYPE_CHECKING:
    from zcluster.consensus import EngineClass

ELECTION_TIMEOUT: Final = 150 * MS
PATIENCE: Final = 40 * ELECTION_TIMEOUT
WRITER: Final = b"fork"


class _Data(NamedTuple):
    """The data that `recover` would find on a disk."""

    last_index: Index
    left_out: int
    keys: set[str]


def _ignore(*arguments: Any, **named: Any) -> None:
    """Stand in for a check that assumes one history."""


class _UncheckedLog(AppliedLog):
    applied = _ignore


class _NoCheckers(Checkers):
    submitted = persisted = sent = stepped = check_read_index = _ignore


class _ForkedCluster(Cluster):
    _check_recovered = _ignore

    def _may_differ(self, *replicas: ReplicaId) -> bool:
        return True


class Fork:
    """One such world. `stopped`: the nodes that stopped when the histories met. `has_rejoined`: they serve again."""

    def __init__(self, seed: int, engine: str, core_class: EngineClass) -> None:
        self.world = World(seed)
        self.stopped: list[Node] = []
        self.has_rejoined = False
        self._draw = draw = self.world.random("fork")
        replicas = tuple(range(1, draw.choice((3, 3, 4, 5)) + 1))
        settings = draw_settings(len(replicas), engine, 0, "fsync", ELECTION_TIMEOUT, draw)
        plan = Plan(
            election_timeout=ELECTION_TIMEOUT,
            durability="fsync",
            new_machine=finely_sliced_machine,
            old_version=wire.VERSION,
            latency=None,
            drifts=False,
            memory_bytes_max=draw.choice((0, AMPLE_BYTES)),
        )
        checkers = _NoCheckers(self.world, replicas, KeyValueModel)
        checkers.applied_log = _UncheckedLog(KeyValueModel)
        options = draw_options(plan, spec_of(f"forked-{seed}", replicas, settings), core_class, draw)
        self._cluster = _ForkedCluster(self.world, Network(self.world, replicas), checkers, options)
        self._cluster.loop.on_reply = self._replied
        self._nodes = list(self._cluster.nodes.values())
        self._results: dict[int, bytes] = {}
        self._request = 0

    def play(self) -> None:
        """Play the steps of the module's docstring.

        Raises:
            Violation: One of its properties does not hold.
        """
        draw, nodes = self._draw, self._nodes
        quorum = draw.sample(nodes, majority(len(nodes)))
        self._start(nodes)
        copies = {}
        for node in quorum:
            self._work("common")
            copies[node] = node.disk.copy(draw)
        self._work("old")
        originals = self._put_back(copies)
        untouched = {node: self._data_of(node) for node in nodes if node not in quorum}
        self._start(quorum)
        if draw.random() < 0.8:
            self._work("new")
        if draw.random() < 0.3:
            self._put_back({})
        self._start(nodes)
        keys = self._settle()
        self.stopped = [node for node in nodes if node.out]
        if len(self.stopped) == len(nodes) - len(quorum):
            self._check_restarts(keys)
            # A node may have taken entries of the new history before it could notice. It then differs from both.
            if untouched == {node: self._data_of(node) for node in self.stopped}:
                self._check_undo(originals)

    def _check_restarts(self, keys: set[str]) -> None:
        kept = [self._data_of(node) for node in self.stopped]
        for _ in range(2):
            self._put_back({})
            self._start(self._nodes)
            self._check(keys <= self._settle(), "kept history", "a stopped node has replaced writes of the quorum")
            is_kept = kept == [self._data_of(node) for node in self.stopped]
            self._check(is_kept, "kept history", "a start has changed the data of a stopped node")

    def _check_undo(self, originals: dict[Node, SimulatedDisk]) -> None:
        keys = {key for node in self.stopped for key in self._data_of(node).keys}
        self._put_back(originals)
        self._start(self._nodes)
        found = self._settle()
        self.has_rejoined = not any(node.out for node in self._nodes)
        self._check(self.has_rejoined and keys <= found, "rejoining", "nothing contradicts the stopped nodes")

    def _settle(self) -> set[str]:
        """Write once more, and wait until the running nodes are equal. Return their keys."""
        self._put("last")
        for _ in range(40):
            self.world.run_until(self.world.now + ELECTION_TIMEOUT)
            states = {life.replica.applied.machine.state_hash() for life in self._cluster.lives()}
            if len(states) == 1:
                break
        self._check(len(states) == 1, "divergence", "running nodes go on differing")
        return self._data_of(self._cluster.lives()[0].node).keys

    def _check(self, holds: bool, name: str, detail: str) -> None:
        if not holds:
            raise Violation(name, "; ".join([f"after a fork, {detail}", *self._cluster.describe()]))

    def _data_of(self, node: Node) -> _Data:
        disk = node.disk.copy(self._draw)
        rebuilt = rebuild(disk, self._cluster.open_store(node, disk), self._cluster.spec)
        return _Data(rebuilt.index, rebuilt.left_out, {key for key, _ in rebuilt.machine.kv.items()})

    # -- the operator and the client ----------------------------------------------------------------------------------

    def _start(self, nodes: list[Node]) -> None:
        for node in self._draw.sample(nodes, len(nodes)):
            node.out = ""
            self._cluster.start(node.id)
            self.world.run_until(self.world.now + self._draw.choice((0, 0, 20, 300)) * MS)

    def _put_back(self, disks: dict[Node, SimulatedDisk]) -> dict[Node, SimulatedDisk]:
        """Stop all nodes, with or without a last checkpoint, and replace these disks. Return the former ones."""
        for node in self._nodes:
            if self._draw.random() < 0.6:
                self._cluster.checkpoint(node.id)
        self.world.run_until(self.world.now + 50 * MS)
        self._cluster.power_cut("all")
        self._cluster.loop.exited.clear()  # a copy repeats incarnations
        former = {node: node.disk for node in disks}
        for node, disk in disks.items():
            node.disk = disk
        return former

    def _work(self, prefix: str) -> None:
        """Write a few keys, and sometimes change the leader."""
        for _ in range(self._draw.choice((1, 2, 8))):
            self._put(prefix)
            if self._draw.random() < 0.15 and self._cluster.leader():
                self._cluster.hand_over(self._cluster.leader(), 0)

    def _put(self, prefix: str) -> None:
        (session,) = wire.decode(self._write((self._request + 1, 0, 0, [[wire.OP_REGISTER]])))
        self._write((session, 1, 0, [[wire.OP_PUT, f"{prefix}/{self._request}", b"paid"]]))

    def _write(self, frame: tuple[Any, ...]) -> bytes:
        """Send a frame to the leader until it is answered, and return the result."""
        self._request += 1
        give_up = self.world.now + PATIENCE
        while self._request not in self._results:
            self._check(self.world.now < give_up, "liveness", "no write succeeds")
            if leader := self._cluster.leader():
                self._cluster.ask(WRITER, leader, wire.WRITE, wire.encode(frame), self._request)
            self.world.run_until(self.world.now + ELECTION_TIMEOUT, lambda: self._request in self._results)
        return self._results[self._request]

    def _replied(self, client: bytes, replica: ReplicaId, head: bytes, body: bytes) -> None:
        kind, request = wire.HEAD.unpack(head)
        if client == WRITER and kind == wire.RESULT:
            self._results[request] = body
