"""The cluster that a script drives: it runs replicas, delivers messages, advances time and checks safety.

A `Replica` is one life of a production core with its disk. It carries out what the core wants done, as the manual in
`zcluster.consensus` says. Nothing happens by itself: every method of `Cluster` is one step that a command asks for, and
ends with a `Witness` looking at all replicas together. A witness knows nothing of how they work:

    both     no read shows less than was committed before it was asked for
    Raft     one leader a term; one entry an index; a new leader has every committed entry; no commit without copies on
             the disks of a majority
    Paxos    everything that the simulator's checkers demand (`paxos_checkers`), and that a value which anybody has
             applied stays the slot's value, whatever the power took

Does not live here: the commands (`replay`), disks, wires and words (`parts`), one core by itself
(`consensus.invariants`).
"""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final

from tests.scripts.parts import Disk, ScriptError, SlotDisk, Violation, Wire, Wires, Words, number, words_of
from zcluster.base.types import (
    MS,
    NEVER,
    PAXOS,
    RAFT,
    Configuration,
    Entry,
    Index,
    Nanoseconds,
    ReplicaId,
    Term,
    WriteBatch,
)
from zcluster.consensus import engine_class, invariants, quorum
from zcluster.consensus.api import AnyMessage, CoreSettings, InstallSnapshot, Recovered
from zcluster.consensus.core import Core
from zcluster.consensus.paxos import Paxos
from zcluster.consensus.quorum import ballot_text
from zcluster.consensus.raft import Raft
from zcluster.sim.checkers.applied import KeyValueModel
from zcluster.sim.checkers.paxos import PaxosCheckers, Value
from zcluster.storage.recover import RecoveredStore


class Witness:
    """What both engines promise. Every method may raise Violation."""

    def __init__(self, disks: Mapping[ReplicaId, Disk]) -> None:
        self.disks = disks
        self.commits: list[tuple[Nanoseconds, Index]] = [(0, 0)]
        self.floors: dict[int, Index] = {}

    # -- one replica, as it goes ---------------------------------------------------------------------------------------

    def joined(self, replica: ReplicaId) -> None:
        """It belongs to no configuration yet."""

    def recovered(self, replica: ReplicaId, found: Recovered) -> None:
        """What a start has read from the disk."""

    def submitted(self, replica: ReplicaId, batch: WriteBatch) -> None:
        """It wants this on its disk."""

    def persisted(self, replica: ReplicaId, seq: int) -> None:
        """Its disk acknowledges that."""

    def sent(self, replica: ReplicaId, to: ReplicaId, message: AnyMessage) -> None:
        """A message leaves."""

    def stepped(self, core: Core, applied: list[Entry], now: Nanoseconds) -> None:
        """A turn is over, and `applied` came of it."""
        if core.commit_index > self.commits[-1][1]:
            self.commits.append((now, core.commit_index))

    def exited(self, replica: ReplicaId, *, all_down: bool) -> None:
        """Its process has ended, and what was not on its disk is gone. `all_down`: the last one that ran."""

    # -- reads --------------------------------------------------------------------------------------------------------

    def asked(self, token: int) -> None:
        if token in self.floors:
            raise ScriptError(f"read {token} was asked before")
        self.floors[token] = self.commits[-1][1]

    def served(self, token: int, index: Index) -> None:
        if index < self.floors[token]:
            raise Violation(f"read {token} is served at {index}, but {self.floors[token]} was committed before it")

    def bounded(self, index: Index, oldest: Nanoseconds) -> None:
        """A read that may show any state since `oldest`."""
        needed = max(known for at, known in self.commits if at <= oldest)
        if index < needed:
            raise Violation(f"a bounded read at {index} misses {needed}, committed before its bound")


class LogWitness(Witness):
    """Raft's."""

    def __init__(self, disks: Mapping[ReplicaId, Disk]) -> None:
        super().__init__(disks)
        self.leaders: dict[Term, ReplicaId] = {}
        self.chosen: dict[Index, Entry] = {}
        self.chosen_in: dict[Index, Term] = {}  # the term in which it was first seen to be committed
        self._leading: dict[ReplicaId, Term] = {}

    def stepped(self, core: Core, applied: list[Entry], now: Nanoseconds) -> None:
        if core.is_leader and self._leading.get(core.id) != core.term:
            self._leading[core.id] = core.term
            self._check_elected(core)
        for entry in applied:
            if self.chosen.setdefault(entry.index, entry) != entry:
                shown = f"{entry.index}/{entry.epoch}:{entry.data.decode()}"
                raise Violation(f"replica {core.id} applies {shown}, others another entry there")
            self.chosen_in.setdefault(entry.index, core.term)
        if core.commit_index > self.commits[-1][1]:
            self._check_copies(core)
        super().stepped(core, applied, now)

    def _check_elected(self, core: Core) -> None:
        term, log = core.term, core.log
        if self.leaders.setdefault(term, core.id) != core.id:
            raise Violation(f"replicas {self.leaders[term]} and {core.id} both lead term {term}")
        for index, entry in self.chosen.items():
            earlier = self.chosen_in.get(index, 0) < term  # votes may be late, and so elect for a term that is over
            if earlier and index > log.base_index and log.term(index) != entry.epoch:
                raise Violation(f"replica {core.id} leads term {term} without committed entry {index}/{entry.epoch}")

    def _check_copies(self, core: Core) -> None:
        """The leader's commits are durable on a majority."""
        index, voters, disks = core.commit_index, core.membership.current.voters, self.disks
        term = core.log.term(index) or 0
        copies = sum(disks[voter].holds(index, term) for voter in voters if voter in disks)
        weak = any(disk.weak for disk in disks.values())
        if core.is_leader and not weak and copies < quorum.majority(len(voters)):
            raise Violation(f"replica {core.id} commits {index}/{term} with {copies} durable copies")


class SlotWitness(Witness):
    """Paxos's. `clock`: whatever has the time as `now`."""

    def __init__(self, disks: Mapping[ReplicaId, Disk], initial: Configuration, clock: Any) -> None:
        super().__init__(disks)
        self.checkers = PaxosCheckers(
            clock, initial.voters, KeyValueModel, initial.accept_quorum
        )  # which applies nothing here
        self.applied: dict[Index, Value] = {}

    def joined(self, replica: ReplicaId) -> None:
        self.checkers.joined(replica)

    def recovered(self, replica: ReplicaId, found: Recovered) -> None:
        disk, model = self.disks[replica], self.checkers.replicas[replica]
        model.damaged |= found.repair
        if found.repair and not found.hard_state.term:
            model.hard_state = found.hard_state  # its disk is gone, and it says so: it counts for nothing
        model.suspect_tail |= disk.suspect_after is not None
        store = RecoveredStore(
            hard_state=found.hard_state,
            entries=list(found.entries),
            checkpoint=found.snapshot,
            chosen=found.chosen,
            repair=found.repair,
        )
        self.checkers.recovered(replica, store)

    def submitted(self, replica: ReplicaId, batch: WriteBatch) -> None:
        self.checkers.submitted(replica, batch)

    def persisted(self, replica: ReplicaId, seq: int) -> None:
        self.checkers.persisted(replica, seq)

    def sent(self, replica: ReplicaId, to: ReplicaId, message: AnyMessage) -> None:
        self.checkers.sent(replica, to, message)

    def stepped(self, core: Core, applied: list[Entry], now: Nanoseconds) -> None:
        self.checkers.stepped(core.id, core)
        for entry in applied:
            value = (entry.kind, entry.data)
            if self.applied.setdefault(entry.index, value) != value:
                shown = f"{entry.index}/{ballot_text(entry.epoch)}:{entry.data.decode()}"
                raise Violation(f"replica {core.id} applies {shown}, others another value there")
        super().stepped(core, applied, now)

    def exited(self, replica: ReplicaId, *, all_down: bool) -> None:
        self.checkers.exited(replica)
        if self.disks[replica].weak:
            self.checkers.replicas[replica].suspect_tail = True
            if all_down:
                self.checkers.power_cut(0)


READYS_MAX: Final = 10_000
"""Readys after one input before a core is taken to go round in circles."""


class Replica:
    """`new_core`: the engine. sent, committed, reads, events: what it put out; whoever looks takes it away."""

    def __init__(
        self,
        new_core: Callable[..., Raft | Paxos],
        replica: ReplicaId,
        life: int,
        settings: CoreSettings,
        disk: Disk,
        recovered: Recovered,
        witness: Witness,
        words: Words,
        now: Nanoseconds,
    ) -> None:
        self.id = replica
        self.life = life
        self.disk = disk
        self.paused = False
        self.core = new_core(replica, life, settings, recovered, random.Random(replica), now)
        self.sent: list[tuple[ReplicaId, AnyMessage]] = []
        self.committed: list[Entry] = []
        self.reads: list[tuple[int, Index]] = []
        self.events: list[str] = []
        self._witness = witness
        self._words = words
        self._kept: list[tuple[int, ReplicaId, AnyMessage]] = []
        self._persisted = 0
        self.pump(now)

    def pump(self, now: Nanoseconds) -> None:
        """Carry out everything the core wants done."""
        core = self.core
        for _ in range(READYS_MAX):
            before = invariants.summarize(core)
            ready = core.ready()
            invariants.check_state(core)
            invariants.check_step(before, invariants.summarize(core))
            if ready is None:
                return
            self._send(ready.messages)
            if ready.write is not None:
                self._witness.submitted(self.id, ready.write)
                self.disk.queue.append(ready.write)
                if ready.write.snapshot is not None:
                    self.events.append(f"{self.id} restores {self._words.place(ready.write.snapshot)}")
            self._kept += [(ready.seq, to, message) for to, message in ready.messages_after_persist]
            self.committed += ready.committed
            self.reads += ready.reads
            self.events += [f"{self.id} fails read {token}" for token in ready.reads_failed]
            if ready.configuration is not None:
                self.events.append(f"{self.id} configuration {self._words.configuration(ready.configuration)}")
            if ready.repaired:
                self.events.append(f"{self.id} is repaired")
            if self.disk.weak:
                self._acknowledge(ready.seq, now)
            elif not self.disk.stalled:
                self.sync(len(self.disk.queue), now, pump=False)
            self._send_kept()
        raise Violation(f"replica {self.id} is never done")

    def sync(self, count: int, now: Nanoseconds, *, pump: bool = True) -> None:
        """The disk finishes its `count` oldest writes, one after the other."""
        for _ in range(count):
            self._acknowledge(self.disk.finish(), now)
            if pump:
                self.pump(now)

    def _acknowledge(self, seq: int, now: Nanoseconds) -> None:
        if seq > self._persisted:
            self._persisted = seq
            self._witness.persisted(self.id, seq)
            self.core.persisted(seq, now)
            self._send_kept()

    def _send_kept(self) -> None:
        self._send([(to, message) for seq, to, message in self._kept if seq <= self._persisted])
        self._kept = [kept for kept in self._kept if kept[0] > self._persisted]

    def _send(self, messages: Sequence[tuple[ReplicaId, AnyMessage]]) -> None:
        for to, message in messages:
            self._witness.sent(self.id, to, message)
            self.sent.append((to, message))

    def describe(self, initial: Configuration) -> str:
        core, line = self.core, f"{self.id} {self._words.status(self.core)}"
        members = core.membership.current
        if (members.voters, members.learners) != (initial.voters, initial.learners):
            line += f" members={self._words.configuration(members)}"
        if self.disk.queue:
            line += f" unsynced={len(self.disk.queue)}"
        return (
            line + " repair" * core.repair + self._words.suspect * (core.suspect_after >= 0) + " paused" * self.paused
        )


START: Final[Nanoseconds] = 1_000 * MS
ROUNDS_MAX: Final = 1_000
"""Rounds of delivery before the wires are taken to never fall quiet."""


class Cluster:
    """Of replicas of one engine. `lives`: how many each has had. `witness`: of this engine once there are replicas."""

    def __init__(self) -> None:
        self.now = START
        self.engine = RAFT
        self.settings = CoreSettings()
        self.initial = Configuration()
        self.weak = False
        self.disks: dict[ReplicaId, Disk] = {}
        self.lives: dict[ReplicaId, int] = {}
        self.replicas: dict[ReplicaId, Replica] = {}
        self.words = words_of(RAFT)
        self.wires = Wires(self.words)
        self.witness: Any = Witness(self.disks)
        self._leading: dict[ReplicaId, Term] = {}
        self._applied: dict[ReplicaId, list[Entry]] = {}
        self._events: dict[ReplicaId, list[str]] = {}

    def _alive(self, word: str) -> Replica:
        replica = self.replicas.get(number(word))
        if replica is None:
            raise ScriptError(f"replica {word} does not run")
        return replica

    def _has_exited(self, replica: ReplicaId, life: int) -> bool:
        last = self.lives.get(replica, 0)
        return 0 < life <= last and (life < last or replica not in self.replicas)

    def _create(self, replica: ReplicaId, configuration: Configuration) -> None:
        new_disk = SlotDisk if self.engine == PAXOS else Disk
        disk = self.disks[replica] = new_disk(configuration, weak=self.weak)
        self.wires.replicas.append(replica)
        self.lives[replica] = 1
        self._start(replica, disk.recovered(hold_votes=False))

    def _start(self, replica: ReplicaId, recovered: Recovered) -> None:
        disk, life = self.disks[replica], self.lives[replica]
        self.witness.recovered(replica, recovered)
        engine: Any = engine_class(self.engine)
        self.replicas[replica] = Replica(
            engine, replica, life, self.settings, disk, recovered, self.witness, self.words, self.now
        )
        self._look(self.replicas[replica])

    def _input(self, replica: Replica, call: Callable[[], object]) -> None:
        call()
        replica.pump(self.now)
        self._look(replica)

    def _look(self, replica: Replica) -> None:
        """Take what a replica put out, and compare it with what the others did."""
        core, events = replica.core, self._events.setdefault(replica.id, [])
        self.witness.stepped(core, replica.committed, self.now)
        if core.is_leader and self._leading.get(replica.id) != core.term:
            self._leading[replica.id] = core.term
            events.append(f"{replica.id} {self.words.leads} {self.words.term(core.term)}")
        elif not core.is_leader and self._leading.pop(replica.id, None) is not None:
            events.append(f"{replica.id} {self.words.leads_no_longer}")
        for token, index in replica.reads:
            self.witness.served(token, index)
            events.append(f"{replica.id} serves read {token} at {index}")
        events += replica.events
        self._applied.setdefault(replica.id, []).extend(replica.committed)
        sent, life = replica.sent, replica.life
        replica.sent, replica.committed, replica.reads, replica.events = [], [], [], []
        for to, message in sent:
            if not self.wires.put(Wire(replica.id, life, to, message)) and isinstance(message, InstallSnapshot):
                self._input(replica, partial(core.snapshot_status, to, False, self.now))

    def _report(self) -> list[str]:
        lines = []
        for replica in sorted(self._events):
            lines += self._events[replica]
            if self._applied.get(replica):
                lines.append(f"{replica} {self.words.applies} {self.words.entries(self._applied[replica])}")
        self._events, self._applied = {}, {}
        return lines

    def _deliver(self, wire: Wire) -> str:
        self.wires.wires.remove(wire)
        receiver = self.replicas.get(wire.to)
        if receiver is not None:
            core = receiver.core
            certificate = getattr(wire.message, "certificate", None)
            if certificate is not None and self._has_exited(*certificate):
                dead, life = certificate  # the driver verifies it, and tells the core first
                core.peer_lost(dead, life, self.now)
            self._input(receiver, lambda: core.step(wire.sender, wire.incarnation, wire.message, self.now))
        self._snapshot_moved(wire, receiver is not None)
        return f"{self.wires.text(wire)}{'' if receiver is not None else ': nobody there'}"

    def _lose(self, wire: Wire) -> str:
        self.wires.wires.remove(wire)
        self._snapshot_moved(wire, False)
        return f"{self.wires.text(wire)}: lost"

    def _snapshot_moved(self, wire: Wire, ok: bool) -> None:
        """The node that sends a checkpoint tells its core how that went."""
        sender = self.replicas.get(wire.sender)
        if isinstance(wire.message, InstallSnapshot) and sender is not None and sender.life == wire.incarnation:
            self._input(sender, lambda: sender.core.snapshot_status(wire.to, ok, self.now))

    def _settle(self, *choice: str) -> list[str]:
        """Deliver what is chosen, and what follows of it, until quiet."""
        lines: list[str] = []
        for _ in range(ROUNDS_MAX):
            chosen = self._arriving(choice)
            if not chosen:
                return lines
            lines += [self._deliver(wire) for wire in chosen]
        raise Violation("the wires do not fall quiet")

    def _arriving(self, choice: Sequence[str], first: str = "") -> list[Wire]:
        """Those chosen whose receiver is not stopped."""
        stopped = {replica.id for replica in self.replicas.values() if replica.paused}
        return self.wires.chosen(choice, first, but_to=stopped)

    def _pass(self, span: Nanoseconds, between: Callable[[], object]) -> None:
        end, overdue = self.now + span, 0
        while self.now < end:
            running = [replica for _, replica in sorted(self.replicas.items()) if not replica.paused]
            due = min((replica.core.next_deadline() for replica in running), default=NEVER)
            overdue = 0 if due > self.now else overdue + 1
            if overdue > ROUNDS_MAX:
                raise Violation("a deadline stays overdue although it was called")
            self.now = min(max(due, self.now + 1), end)
            for replica in running:
                self._input(replica, partial(replica.core.deadline, self.now))
            between()
