"""Seeded random faults on a small cluster of either engine; the oracle checks every turn.

Two kinds of runs. *Steady*: time passes in election timeouts, leases and bounded reads are asked for. *Churn*: replicas
campaign whenever they like, promises or not (so no leases), milliseconds apart: divergent logs and many elections.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from functools import partial
from itertools import pairwise
from typing import Any

from tests.unit.consensus.disks import SlotDisk
from tests.unit.consensus.network import Network, Node
from tests.unit.consensus.oracles import SlotOracle
from zcluster.base.types import KIND_CONFIG, MS, NEVER, PAXOS, Configuration, Entry
from zcluster.consensus import membership as members
from zcluster.consensus.api import ADD_LEARNER, PROMOTE, REMOVE, ConfigChange, CoreSettings
from zcluster.consensus.quorum import prepare_quorum_size, service_quorum_size
from zcluster.errors import Error


class Faults:
    """Random inputs for one network; each verb does one thing or, where it makes no sense now, nothing."""

    new_network: Callable[..., Network] = Network

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        chance = self.rng.random
        self.churn = seed % 4 >= 2
        timeout = 25 * MS if self.churn else 600 * MS
        settings = CoreSettings(
            election_timeout=timeout,
            heartbeat_interval=timeout // 5,
            lease_margin=timeout // 10,
            batch_bytes_max=self.rng.choice([1, 500, 1 << 20]),
            inflight_max=self.rng.choice([1, 3, 8]),
            retained_bytes_max=self.rng.choice([0, 900, 1 << 20]),
            thrifty_delay=5 * MS * (seed // 4 % 2),
        )
        quorum = self.draw_quorum()
        quick, slow = (MS // 5, MS // 2), (MS // 5, 8 * MS)
        self.network = self.new_network(
            self.rng.choice([3, 3, 5] if self.churn else [1, 2, 3, 3, 3, 4, 5, 5]),
            seed=seed,
            settings=settings,
            accept_quorum=quorum,
            pidfds=not self.churn and chance() < 0.5,
            bootstrap=chance() < 0.7,
            delay=self.rng.choice([quick, slow] if self.churn else [quick, slow, (MS // 5, 300 * MS)]),
            disk_delay=self.rng.choice([quick, slow] if self.churn else [quick, slow, (MS, 400 * MS)]),
        )
        self.gone: set[int] = set()
        self.network.loss = self.rng.choice([0, 0, 0.02, 0.05 if self.churn else 0.2])
        self.network.duplication = self.rng.choice([0, 0.1, 0.5])
        common = [
            *[self.propose] * 14,
            *[self.read] * 8,
            *[self.crash] * 2,
            *[self.restart] * 6,
            *[self.partition] * 2,
            *[self.heal] * 5,
            *[self.compact] * 2,
            *[self.isolate] * 2,
            *([self.change, self.change, self.switch_off] if seed % 2 else [self.damage] * 2),
        ]
        steady = [self.pause, *[self.resume] * 3, self.stall, self.transfer, *[self.swap] * 2, self.late_certificate]
        churn = [*[self.campaign] * 5, *[self.stall] * 2, *[self.change] * 3 * (seed % 2)]
        self.verbs = common + (churn if self.churn else steady)
        self.steps = 250 if self.churn else 80
        self.spans = (1, 5, 20) if self.churn else (1, 10, 100, 700)

    def draw_quorum(self) -> int:
        """The accept quorum; 0: majorities."""
        return 0

    def run(self) -> None:
        self.network.run(self.rng.choice([0, 50, 1_000]) * MS)
        for _ in range(self.steps):
            self.rng.choice(self.verbs)()
            self.network.run(int(self.rng.choice(self.spans) * self.rng.random() * MS))

    def campaign(self) -> None:
        """An election timeout has passed, somewhere; the others let go of their leader too, or do not."""
        node = self.network.nodes[self.some()]
        for other in self.network.nodes.values():
            if other.core is None or self.rng.random() < 0.3:
                continue
            other.core.stickiness.until = 0
            if other.core.leadership is not None and self.rng.random() < 0.5:
                other.core.leadership.check_at = self.network.now
                for progress in other.core.leadership.progress.values():
                    progress.active_at = 0
                self.network.turn(other)
        if node.core is not None and not node.core.is_leader and node.core.election_at < NEVER:
            node.core.election_at = self.network.now
            self.network.turn(node)

    def some(self) -> int:
        return self.rng.choice(sorted(self.network.nodes))

    def propose(self) -> None:
        for node in self.network.nodes.values():  # deposed leaders too
            for _ in range(self.rng.randrange(4)):
                if node.core is not None and node.core.is_leader and not node.paused:
                    try:
                        self.network.propose(self.rng.randbytes(self.rng.choice([1, 10, 100])), node.id)
                    except Error:
                        pass

    def read(self) -> None:
        for node in self.network.nodes.values():
            if node.core is None or node.paused:
                continue
            bound = self.rng.choice([0, 50, 200, 1000]) * MS
            index = node.core.bounded_index(self.network.now, bound)
            if index is not None:
                assert index >= self.network.oracle.acknowledged_before(self.network.now - bound)
            if node.core.is_leader:
                self.network.read(node.id, lease=not self.churn and self.rng.random() < 0.5)

    def crash(self) -> None:
        node = self.network.nodes[self.some()]
        if node.core is not None:
            self.network.crash(node.id)

    def restart(self) -> None:
        node = self.network.nodes[self.some()]
        if node.core is None and node.id not in self.gone:
            self.network.start(node.id)

    def partition(self) -> None:
        ids = sorted(self.network.nodes)
        kind = self.rng.randrange(3)
        if kind == 0:
            self.network.cut = {(a, b) for a in ids for b in ids if a != b and self.rng.random() < 0.3}  # one way
        else:
            self.rng.shuffle(ids)
            cut = self.rng.randrange(len(ids) + 1)
            overlap = kind - 1
            self.network.partition(ids[: cut + overlap], ids[cut:])

    def isolate(self) -> None:
        """A leader goes on writing to nobody, while the others go on without it."""
        leader = self.network.leader()
        if not leader:
            return
        self.network.partition([leader], [i for i in self.network.nodes if i != leader])
        for _ in range(3):
            self.propose()
        self.network.run(int(self.rng.random() * 3 * self.network.settings.election_timeout))
        self.propose()

    def swap(self) -> None:
        """Some followers hear nothing until they are about to campaign; then it is the leader who hears nothing."""
        leader = self.network.leader()
        if not leader or len(self.network.nodes) == 1:
            return
        others = [i for i in self.network.nodes if i != leader]
        self.rng.shuffle(others)
        cut = len(self.network.nodes) // 2
        self.network.partition([leader, *others[:cut]], others[cut:])
        self.network.run(int((0.8 + 0.8 * self.rng.random()) * self.network.settings.election_timeout))
        if self.rng.random() < 0.5 and self.network.nodes[others[0]].core is not None:
            self.network.crash(others[0])
            self.network.start(others[0])
        self.network.partition([leader], others)
        for _ in range(20):
            self.network.run(int(self.rng.random() * self.network.settings.election_timeout // 10))
            self.propose()
            self.read()

    def heal(self) -> None:
        self.network.heal()

    def pause(self) -> None:
        self.network.pause(self.some())

    def resume(self) -> None:
        self.network.resume(self.some())

    def stall(self) -> None:
        node = self.network.nodes[self.some()]
        if node.core is not None:
            self.network.stall_disk(node.id, self.rng.random() < 0.3)

    def compact(self) -> None:
        node = self.network.nodes[self.some()]
        if node.core is not None and node.applied_index > (node.disk.snapshot.index if node.disk.snapshot else 0):
            self.network.compact(node.id)

    def transfer(self) -> None:
        leader = self.network.leader()
        if leader and not self.network.nodes[leader].paused:
            try:
                self.network.core(leader).transfer_leadership(self.rng.choice([0, self.some()]), self.network.now)
                self.network.pump(self.network.nodes[leader])
            except Error:
                pass

    def change(self) -> None:
        for node in list(self.network.nodes.values()):
            if node.core is None or not node.core.is_leader or node.paused:
                continue
            action = self.rng.choice([ADD_LEARNER, PROMOTE, PROMOTE, REMOVE])
            replica = self.some()
            if action == ADD_LEARNER:
                if len(self.network.nodes) >= 7:
                    continue  # ids are never used again
                replica = max(self.network.nodes) + 1
            try:
                node.core.propose_config(ConfigChange(action, replica), self.network.now)
            except Error:
                continue
            if replica not in self.network.nodes:
                self.network.add(replica)
            self.network.pump(node)

    def switch_off(self) -> None:
        """Stop a removed replica permanently, as soon as its removal has been reported."""
        told = [members.decode(e) for _, e in sorted(self.network.oracle.committed.items()) if e.kind == KIND_CONFIG]
        for before, after in pairwise([self.network.initial, *told]):
            for replica in {*before.voters, *before.learners} - {*after.voters, *after.learners} - self.gone:
                self.gone.add(replica)
                if self.network.nodes[replica].core is not None:
                    self.network.crash(replica)

    def damage(self) -> None:
        """A dead replica's log loses its end, acknowledged or not; one at a time, or what is committed may be gone."""
        node = self.network.nodes[self.some()]
        repairing = any(n.disk.repair for n in self.network.nodes.values())
        if node.core is None and not repairing and len(self.network.nodes) > 2:
            kept = self.rng.randrange(max(node.disk.entries, default=0) + 1)
            node.disk.damage(kept)

    def late_certificate(self) -> None:
        node, other = self.network.nodes[self.some()], self.network.nodes[self.some()]
        if node.core is not None and other.incarnation > 1:
            node.lost.append((other.id, other.incarnation - 1))

    def recover(self) -> None:
        """All faults end: the cluster must serve again."""
        network = self.network
        network.heal()
        network.loss = 0.0
        network.delay = network.disk_delay = (MS // 5, MS // 2)
        for node in list(network.nodes.values()):
            if node.id in self.gone:
                continue
            if node.core is None:
                network.start(node.id)
            if node.paused:
                network.resume(node.id)
            if node.disk_stalled:
                network.stall_disk(node.id, False)
        network.run(4 * network.settings.election_timeout)
        network.elect()
        network.commit(b"after all")
        current = network.core(network.leader()).membership.current
        ids = {*current.voters, *current.learners}
        last = max(network.oracle.committed)
        network.run_until(lambda: all(network.nodes[i].applied_index >= last for i in ids))
        token = network.read(leader := network.leader())
        network.run_until(lambda: network.answer(leader, token) is not None)


class WeakFaults(Faults):
    """Weak durability: what is written survives SIGKILL, but a power cut takes the end of every log that was in use.

    `suspect`: replica -> the highest term it knew at its last power cut, as the store remembers it.
    """

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.suspect: dict[int, int] = {}
        self.stopped: set[int] = set()  # in order, so that their logs were synced
        self.start_replica = self.network.start
        self.network.start = self.start  # type: ignore[method-assign]
        not_here = [self.change, self.damage]
        self.verbs = [verb for verb in self.verbs if verb not in not_here] + [self.power_cut, self.outage, self.outage]

    def start(self, replica_id: int, **flags: Any) -> None:
        self.stopped.discard(replica_id)
        self.start_replica(replica_id, suspect_after=self.suspect.get(replica_id), **flags)

    def stop(self) -> None:
        node = self.network.nodes[self.some()]
        if node.core is not None:
            for batch in node.writes:
                node.disk.apply(batch)
                self.network.oracle.on_disk(node, batch)
            node.writes = []
            self.network.crash(node.id)
            self.stopped.add(node.id)

    def outage(self) -> None:
        """One stops in order, the others go on; then the power fails, and only some come back at first."""
        self.network.heal()
        self.stop()
        for _ in range(4):
            self.network.run(int(self.rng.random() * 2 * self.network.settings.election_timeout))
            self.propose()
            self.compact()
        self.power_cut()
        ids = sorted(self.network.nodes)
        for replica in self.rng.sample(ids, len(ids) // 2 + 1):
            self.network.start(replica)
        self.network.run(int(self.rng.random() * 6 * self.network.settings.election_timeout))

    def power_cut(self) -> None:
        oracle = self.network.oracle
        for node in self.network.nodes.values():
            if node.core is not None:
                self.network.crash(node.id, tell=False)
            if node.id in self.stopped:
                continue
            disk = node.disk
            synced = disk.snapshot.index if disk.snapshot else 0
            kept = self.rng.randint(synced, max(disk.entries, default=0) + synced)
            disk.entries = {index: entry for index, entry in disk.entries.items() if index <= kept}
            self.suspect[node.id] = disk.hard_state.term
        # Acknowledged entries may be lost, but only those that no disk holds any more.
        disks = [node.disk for node in self.network.nodes.values()]
        left = [i for i, e in oracle.committed.items() if any(disk.held(i, e.epoch) for disk in disks)]
        last = max(left, default=0)
        oracle.committed = {i: e for i, e in oracle.committed.items() if i <= last}
        oracle.acknowledged = [(at, index) for at, index in oracle.acknowledged if index <= last]


class SlotFaults(Faults):
    """Flexible quorums, too."""

    new_network = staticmethod(partial(Network, engine=PAXOS))

    def draw_quorum(self) -> int:
        return int(self.rng.choice([0, 0, 0, 1, 2, 4]))

    def damage(self) -> None:
        """Where phase 1 needs every acceptor, a damaged one leaves nobody who could repair it."""
        initial = self.network.initial
        if prepare_quorum_size(len(self.network.nodes), initial.accept_quorum) < len(self.network.nodes):
            super().damage()


class WeakSlotFaults(SlotFaults, WeakFaults):
    """Power cuts in a weak mode: the acceptors come back suspect, without the end of what they had accepted."""

    def draw_quorum(self) -> int:
        return 0

    def start(self, replica_id: int, **flags: Any) -> None:
        disk = self.network.nodes[replica_id].disk
        if getattr(disk, "sound", False):
            self.suspect.pop(replica_id, None)
        super().start(replica_id, **flags)

    def power_cut(self) -> None:
        before = dict(self.suspect)
        super().power_cut()
        for replica, node in self.network.nodes.items():
            assert isinstance(node.disk, SlotDisk)
            disk = node.disk
            if self.suspect.get(replica) != before.get(replica) or replica not in self.stopped:
                disk.sound = False
            last = max(disk.entries, default=disk.snapshot.index if disk.snapshot else 0)
            disk.chosen = min(disk.chosen, last)
        oracle = self.network.oracle
        assert isinstance(oracle, SlotOracle)
        # What some disk knows to be chosen stays; so does what it holds of a value that was.
        last = max(oracle.committed, default=0)
        oracle.chosen_by = {slot: chosen for slot, chosen in oracle.chosen_by.items() if slot <= last}


# -- whether as few as possible can go on ------------------------------------------------------------------------------


def leave_few(faults: Faults) -> bool:
    """Returns whether there were enough to begin with. Raises AssertionError where the few do not serve."""
    network = faults.network
    for node in network.nodes.values():
        if node.core is not None and node.disk_stalled:
            network.stall_disk(node.id, False)
        if node.paused:
            network.resume(node.id)
    possible = [*possible_configurations(network)]
    left = [replica for replica in network.nodes if replica not in faults.gone]
    if not all(_is_enough(network, left, each) for each in possible):
        return False
    for replica in faults.rng.sample(left, len(left)):
        fewer = [other for other in left if other != replica]
        if all(_is_enough(network, fewer, each) for each in possible):
            left = fewer
    for node in network.nodes.values():
        if node.id not in left and node.core is not None:
            network.crash(node.id)
    network.heal()
    network.loss = 0.0
    network.delay = network.disk_delay = (MS // 5, MS // 2)
    for replica in left:
        if network.nodes[replica].core is None:
            network.start(replica)
    network.run(4 * network.settings.election_timeout)
    network.elect()
    network.commit(b"after all")
    return True


def possible_configurations(network: Network) -> Iterator[Configuration]:
    """The last one that anybody was told of, and all that may be in force behind it, or come into force."""
    told = [members.decode(entry) for entry in network.oracle.committed.values() if entry.kind == KIND_CONFIG]
    last = max(told, key=lambda each: each.index, default=network.initial)
    yield last
    for node in network.nodes.values():
        if node.disk.snapshot is not None and node.disk.snapshot.configuration.index > last.index:
            yield node.disk.snapshot.configuration
        for entry in _everything(node):
            if entry.kind == KIND_CONFIG and entry.index > last.index:
                yield members.decode(entry)


def _everything(node: Node) -> Iterator[Entry]:
    """On disk, in memory, or waiting for its turn."""
    yield from node.disk.entries.values()
    if node.core is None:
        return
    log = node.core.log
    yield from log.tail(log.first_index)
    yield from getattr(log, "scattered", {}).values()
    waiting = getattr(node.core.leadership, "change_waits", b"")
    if waiting:
        yield Entry(log.last_index + 1, node.core.term, KIND_CONFIG, waiting)


def _is_enough(network: Network, left: list[int], configuration: Configuration) -> bool:
    sound = [voter for voter in configuration.voters if voter in left and not network.nodes[voter].disk.repair]
    return len(sound) >= service_quorum_size(len(configuration.voters), configuration.accept_quorum)
