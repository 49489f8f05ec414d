"""Oracles check invariants across all replicas of a test's network, both shared and engine-specific ones."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable
from typing import TYPE_CHECKING

from zcluster.base.types import KIND_CONFIG, Configuration, Entry, WriteBatch
from zcluster.consensus import membership as members
from zcluster.consensus.paxos import Paxos
from zcluster.consensus.quorum import accept_quorum_size, ballot_proposer, prepare_quorum_size

if TYPE_CHECKING:
    from tests.unit.consensus.network import Network, Node


class Oracle(ABC):
    """What must hold of all replicas together, whatever the engine. Raises AssertionError."""

    def __init__(self) -> None:
        self.leaders: dict[int, int] = {}  # term -> replica (election safety)
        self.votes: dict[tuple[int, int], int] = {}  # (replica, term) -> vote found on disk
        self.committed: dict[int, Entry] = {}
        self.acknowledged: list[tuple[int, int]] = [(0, 0)]  # (time, index): a leader has handed it out
        self.reads: dict[int, int] = {}  # token -> lowest index that is right

    def on_disk(self, node: Node, batch: WriteBatch) -> None:
        if batch.hard_state is not None and batch.hard_state.voted_for:
            self.votes[node.id, batch.hard_state.term] = batch.hard_state.voted_for

    def check_committed(self, network: Network, node: Node, entries: Iterable[Entry]) -> None:
        core = node.core
        assert core is not None
        for entry in entries:
            assert entry.index == node.applied_index + 1, "handed out once and in order"
            node.applied_index = entry.index
            known = self.committed.get(entry.index)
            if known is None:
                self.committed[entry.index] = entry
                self.check_copies(network, node, entry)
            else:
                assert self.is_same(known, entry), f"two different entries committed at {entry.index}"
        if core.is_leader and node.applied_index > self.acknowledged[-1][1]:
            self.acknowledged.append((network.now, node.applied_index))

    def check_reads(self, reads: Iterable[tuple[int, int]]) -> None:
        for token, index in reads:
            assert index >= self.reads[token], f"stale read: index {index}, acknowledged {self.reads[token]}"

    def acknowledged_before(self, time: int) -> int:
        return max(index for at, index in self.acknowledged if at <= time or index == 0)

    # -- what an engine adds ------------------------------------------------------------------------------------------

    @abstractmethod
    def check_leader(self, network: Network, node: Node) -> None:
        """After every turn of a node."""

    @abstractmethod
    def check_written(self, network: Network, node: Node, batch: WriteBatch) -> None:
        """It is about to be written."""

    @abstractmethod
    def check_copies(self, network: Network, node: Node, entry: Entry) -> None:
        """It was committed just now, by this one first."""

    @abstractmethod
    def is_same(self, known: Entry, entry: Entry) -> bool: ...


class LogOracle(Oracle):
    """One leader a term, one entry an index and term, a leader with all that is committed, copies on a majority."""

    def __init__(self) -> None:
        super().__init__()
        self.written: dict[tuple[int, int], tuple[int, bytes]] = {}  # (index, term) -> (previous term, data)

    def check_leader(self, network: Network, node: Node) -> None:
        core = node.core
        assert core is not None
        if not core.is_leader or self.leaders.get(core.term) == node.id:
            return
        assert core.term not in self.leaders, f"two leaders in term {core.term}"
        self.leaders[core.term] = node.id
        voters = core.membership.current.voters
        durable = [v for v in voters if self.votes.get((v, core.term)) == node.id]
        assert len(durable) > len(voters) // 2, "elected by votes that are not on disk"
        for index, entry in self.committed.items():
            if index > core.log.base_index:
                assert core.log.term(index) == entry.epoch, f"leader completeness: {index} is missing (§5.4.3)"

    def check_written(self, network: Network, node: Node, batch: WriteBatch) -> None:
        core = node.core
        assert core is not None
        if batch.hard_state is not None and batch.hard_state.voted_for:
            key = (node.id, batch.hard_state.term)
            assert self.votes.get(key, batch.hard_state.voted_for) == batch.hard_state.voted_for, "voted twice"
        for entry in batch.entries:
            previous = core.log.term(entry.index - 1)
            known = self.written.setdefault((entry.index, entry.epoch), (previous or 0, entry.data))
            assert known == (previous or 0, entry.data), "log matching (§5.3)"

    def is_same(self, known: Entry, entry: Entry) -> bool:
        return known == entry

    def check_copies(self, network: Network, node: Node, entry: Entry) -> None:
        assert node.core is not None
        voters = node.core.membership.current.voters
        copies = [v for v in voters if network.nodes[v].disk.held(entry.index, entry.epoch)]
        assert len(copies) > len(voters) // 2, f"{entry.index} committed with copies only on {copies}"


class SlotOracle(Oracle):
    """One value chosen a slot, by a quorum's disks; a chosen value never changes; every ballot proposes one value."""

    def __init__(self) -> None:
        super().__init__()
        self.proposed: dict[tuple[int, int], tuple[int, bytes]] = {}  # (slot, ballot) -> value
        self.chosen_by: dict[int, tuple[int, set[int]]] = {}
        self.opened: set[tuple[int, int]] = set()

    def check_leader(self, network: Network, node: Node) -> None:
        core = node.core
        assert isinstance(core, Paxos)
        proposer = core.leadership
        if proposer is None:
            return
        assert ballot_proposer(core.term) == node.id, "leads by the ballot of another"
        first = self.leaders.setdefault(core.term, node.id) == node.id and proposer.opening
        if not first or (core.term, proposer.opening) in self.opened:
            return
        self.opened.add((core.term, proposer.opening))
        voters = core.membership.current.voters
        promised = [v for v in voters if self.votes.get((v, core.term)) == node.id]
        needed = prepare_quorum_size(len(voters), network.initial.accept_quorum)
        assert len(promised) >= needed, "open by promises that are not on disk"
        for index, entry in self.committed.items():
            if index > core.log.base_index:
                held = core.log.get(index)
                assert held is not None and (held.kind, held.data) == (entry.kind, entry.data), f"{index} is lost"

    def check_written(self, network: Network, node: Node, batch: WriteBatch) -> None:
        for entry in batch.entries:
            value = (entry.kind, entry.data)
            known = self.proposed.setdefault((entry.index, entry.epoch), value)
            assert known == value, "one ballot, two values"
            chosen = self.committed.get(entry.index)
            above = self.chosen_by.get(entry.index, (1 << 62, set()))[0]
            assert chosen is None or entry.epoch < above or (chosen.kind, chosen.data) == value, "the chosen changes"

    def is_same(self, known: Entry, entry: Entry) -> bool:
        return (known.kind, known.data) == (entry.kind, entry.data)

    def check_copies(self, network: Network, node: Node, entry: Entry) -> None:
        """A quorum of the configuration that the slot belongs to has had one ballot's value on disk."""
        voters = next(iter(network.nodes.values())).disk.configuration.voters
        for index in sorted(self.committed):
            if index < entry.index and self.committed[index].kind == KIND_CONFIG:
                voters = members.decode(self.committed[index]).voters
        holders: dict[int, set[int]] = {}
        for voter in voters:
            for slot, ballot in getattr(network.nodes[voter].disk, "accepted", ()):
                if slot == entry.index:
                    holders.setdefault(ballot, set()).add(voter)
        needed = accept_quorum_size(len(voters), network.initial.accept_quorum)
        chosen = [ballot for ballot, who in holders.items() if len(who) >= needed]
        assert chosen, f"slot {entry.index} is called chosen, on disks it is not: {holders}"
        self.chosen_by[entry.index] = (min(chosen), holders[min(chosen)])
        if entry.kind == KIND_CONFIG:
            self.check_sealed(network, members.decode(entry))

    def check_sealed(self, network: Network, after: Configuration) -> None:
        """A change was handed out: whoever left with it may be switched off now."""
        disks = {voter: network.nodes[voter].disk for voter in after.voters}
        knowing = [
            voter
            for voter, disk in disks.items()
            if max(getattr(disk, "chosen", 0), disk.snapshot.index if disk.snapshot else 0) >= after.index
        ]
        needed = accept_quorum_size(len(after.voters), after.accept_quorum)
        assert len(knowing) >= needed, f"{after} is handed out, only {knowing} know on their disks that it is chosen"
