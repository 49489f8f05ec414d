"""The invariants of Multi-Paxos across replicas. Those of both engines are in `checkers.replicas`.

    property                 how it is seen
    ballots are unique       no proposer uses a ballot with another replica's id
    promises are kept        a promise leaves, and a ballot opens, only when a phase-1 quorum has it on disk; nothing is
                             accepted under a lower ballot than the disk has promised; a start finds all of it again
    one value a ballot       (slot, ballot) names one value, for ever, on all replicas
    acceptances are on disk  what an acceptor acknowledges is on its disk, or known to be chosen
    chosen                   what a replica calls chosen has been on the disks of an accept quorum under one ballot
    one value chosen         every replica holds the same value in a slot that it calls chosen, and keeps it
    suspicion                it ends only with every slot up to the opening of a later ballot
    completeness             a ballot that opens holds every value that was chosen under a lower one

Membership: a change is in force when it is chosen, and then sealed; each slot is decided by the configuration that was
chosen before it.

    one change at a time     under one ballot nothing is proposed after a change that is not chosen
    made for what is         whatever is before a change is chosen when the change is proposed for the first time
    in force
    quorums intersect        every majority of a configuration meets every majority of the one before it; and flexible
                             quorums are the same from the first configuration to the last
    sealed when answered     an accept quorum of the new configuration knows the change on its disks by then, so removed
                             replicas may stop
"""

from collections import defaultdict
from typing import Any

import msgspec

from zcluster.base.types import KIND_CONFIG, Configuration, Entry, Index, ReplicaId, SnapshotMeta, Term, WriteBatch
from zcluster.consensus import invariants
from zcluster.consensus.api import Accept, Accepted, AnyMessage, Prepare, Promised
from zcluster.consensus.core import Core
from zcluster.consensus.proposer import Proposer
from zcluster.consensus.quorum import accept_quorum_size, ballot_proposer, ballot_text, prepare_quorum_size
from zcluster.consensus.slots import Slots
from zcluster.sim.checkers.replicas import (
    NO_MEMBERS,
    Checkers,
    Configurations,
    ReplicaModel,
    check_successor,
    configuration_of,
)
from zcluster.sim.world import Violation
from zcluster.storage.recover import RecoveredStore

Value = tuple[int, bytes]


class PaxosCheckers(Checkers):
    """`committed` maps a slot to the lowest ballot that was seen to choose its value."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.configurations: ChosenConfigurations = ChosenConfigurations(self.initial)
        self._open: set[Term] = set()  # ballots whose opening was checked
        self._accepted: defaultdict[ReplicaId, dict[Index, Term]] = defaultdict(dict)  # on disk
        self._last_accepted: defaultdict[ReplicaId, Index] = defaultdict(int)  # the highest of these slots
        self._ballots: dict[Index, set[Term]] = {}  # under which the slot was accepted anywhere
        self._values: dict[Index, Value] = {}  # chosen
        self._former_values: dict[Index, Value] = {}  # chosen before a power cut that may have taken them away
        self._through: dict[ReplicaId, tuple[Term, Index]] = {}  # acknowledged, and checked
        self._suspect_after: dict[ReplicaId, Term | None] = {}
        self._openings: dict[Term, Index] = {}

    # -- the disk -----------------------------------------------------------------------------------------------------

    def _change_written(self, replica: ReplicaId, entry: Entry) -> None:
        """Do nothing: a change is in force only when it is chosen."""

    def _match(self, replica: ReplicaId, entry: Entry, previous_term: Term | None) -> None:
        """Check that a slot has one value under each ballot, and that no later ballot changes a chosen value."""
        if (entry.index, entry.epoch) not in self._written:
            self.configurations.proposed(replica, entry)
        super()._match(replica, entry, None)
        chosen = self.committed.get(entry.index)
        if chosen is not None and entry.epoch > chosen and self._values[entry.index] != (entry.kind, entry.data):
            raise Violation("one value chosen", f"{replica} accepts another value in slot {entry.index}")

    def submitted(self, replica: ReplicaId, batch: WriteBatch) -> None:
        super().submitted(replica, batch)
        if batch.truncate_after is not None:
            raise Violation("promises are kept", f"{replica} cuts off what it has accepted")
        promised = max([batch.hard_state.term] if batch.hard_state else [], default=0)
        for earlier in self.replicas[replica].pending:
            if earlier.hard_state is not None:
                promised = max(promised, earlier.hard_state.term)
        promised = max(promised, self.replicas[replica].hard_state.term)
        if any(entry.epoch > promised for entry in batch.entries):
            raise Violation("promises are kept", f"{replica} accepts beyond its promise of {ballot_text(promised)}")

    def persisted(self, replica: ReplicaId, seq: int) -> None:
        model, accepted = self.replicas[replica], self._accepted[replica]
        for batch in model.pending:
            if batch.seq > seq:
                break
            self.configurations.known(replica, batch.chosen)
            if batch.snapshot is not None:
                accepted.clear()
                self._last_accepted[replica] = 0
                self.configurations.known(replica, batch.snapshot.index)
            for entry in batch.entries:
                if accepted.get(entry.index, 0) > entry.epoch:
                    raise Violation("promises are kept", f"{replica} accepts {entry.index} under a lower ballot")
                accepted[entry.index] = entry.epoch
                self._last_accepted[replica] = max(self._last_accepted[replica], entry.index)
                self._ballots.setdefault(entry.index, set()).add(entry.epoch)
        super().persisted(replica, seq)
        model.last_index = model.highest = max(model.snapshot_index, self._last_accepted[replica])

    def recovered(self, replica: ReplicaId, found: RecoveredStore) -> None:
        model = self.replicas[replica]
        held = {entry.index: entry.epoch for entry in found.entries}
        covered = found.checkpoint.index if found.checkpoint else 0
        if not model.may_lack_entries(found):
            for index, epoch in self._accepted[replica].items():
                if index > covered and held.get(index, 0) < epoch:
                    raise Violation("promises are kept", f"{replica} lost what it had accepted in slot {index}")
        super().recovered(replica, found)
        if found.chosen > self.highest:  # after a power cut: this replica had been told, and has not forgotten
            self._reinstate(SnapshotMeta(found.chosen, 0, Configuration()))
        self.configurations.known(replica, max(found.chosen, covered))
        self._accepted[replica] = held
        self._last_accepted[replica] = max(held, default=0)
        self._through.pop(replica, None)
        self._suspect_after[replica] = found.suspect_after
        for index, epoch in held.items():
            self._ballots.setdefault(index, set()).add(epoch)

    def _epoch_in(self, core: Core, index: Index) -> Term | None:
        assert isinstance(core.log, Slots)
        return core.log.ballot(index)

    def _committed_by(self, term: Term) -> Index:
        return max((index for index, ballot in self.committed.items() if ballot <= term), default=0)

    def _is_committed(self, entry: Entry) -> bool:
        """Compare values, since a chosen value may be held under any ballot.

        A disk may still know of a value that was chosen before a power cut. It counts until the slot is chosen again.
        """
        written = self._written.get((entry.index, entry.epoch))
        chosen = self._values.get(entry.index, self._former_values.get(entry.index))
        return written is not None and chosen == (written.kind, written.data)

    # -- messages -----------------------------------------------------------------------------------------------------

    def sent(self, replica: ReplicaId, to: ReplicaId, message: AnyMessage) -> None:
        if type(message) is Promised:
            if message.granted:
                self._check_vote(replica, to, message.term)
        elif type(message) is Prepare:
            self._check_vote(replica, replica, message.term)
        elif type(message) is Accepted:
            self._check_acknowledged(replica, message)
            self.configurations.check_seal(replica, message.through)
        elif type(message) is Accept and message.opening:
            self._openings[message.term] = message.opening

    def _check_acknowledged(self, replica: ReplicaId, message: Accepted) -> None:
        """Check that every slot that an acceptor acknowledges is on its disk, or known to it as chosen."""
        model, accepted = self.replicas[replica], self._accepted[replica]
        if model.repair and not message.repair:
            raise Violation("repair", f"{replica} is damaged, but its acknowledgements count")
        term, through = self._through.get(replica, (0, 0))
        start = through if term == message.term else 0
        chosen = max(model.committed, model.snapshot_index, model.core.commit_index if model.core else 0)
        for index in (*range(start + 1, message.through + 1), *range(message.first, message.last + 1)):
            if index > chosen and accepted.get(index, 0) < message.term:
                raise Violation(
                    "acceptances are on disk", f"{replica} acknowledges slot {index}, its disk has not got it"
                )
        self._through[replica] = (message.term, max(start, message.through))

    # -- steps --------------------------------------------------------------------------------------------------------

    def stepped(self, replica: ReplicaId, core: Core) -> None:
        super().stepped(replica, core)
        doubt = self._suspect_after.get(replica)
        if doubt is not None and core.suspect_after < doubt:
            self._suspect_after[replica] = None
            if not any(ballot > doubt and slot <= core.log.last_index for ballot, slot in self._openings.items()):
                raise Violation("suspicion", f"{replica} trusts its log again with {core.log.last_index} slots")

    def _elected(self, replica: ReplicaId, core: Core) -> None:
        """Record a new proposer, and check that the ballot is its own and that enough acceptors have promised it."""
        term, slots = core.term, core.log
        assert isinstance(slots, Slots)
        self.elections += 1
        self.leaders[term] = replica
        if ballot_proposer(term) != replica:
            raise Violation("ballots are unique", f"{replica} leads by the ballot {ballot_text(term)}")
        self._check_promised(replica, core, slots.last_index)

    def _check_promised(self, replica: ReplicaId, core: Core, slot: Index) -> None:
        """Check the promises of the acceptors that decide this slot."""
        term, deciding = core.term, self.configurations.in_force(slot)
        promised = [voter for voter in deciding.voters if self._votes.get((voter, term)) == replica]
        promised = self._without_suspects(promised, deciding, term, 0)
        if len(promised) < prepare_quorum_size(len(deciding.voters), deciding.accept_quorum):
            raise Violation(
                "promises are kept", f"{replica} leads in {ballot_text(term)} by the promises of {promised}"
            )

    def _check_opened(self, replica: ReplicaId, core: Core) -> None:
        """Check a proposer once per ballot, when it has completed phase 1 and the changes of members that it found."""
        term, slots, proposer = core.term, core.log, core.leadership
        assert isinstance(slots, Slots)
        if not isinstance(proposer, Proposer) or not proposer.opening or term in self._open:
            return
        self._open.add(term)
        self._openings[term] = proposer.opening
        # a proposer that settles the slots of an older configuration serves no client yet
        self._check_leases(replica, term)
        self._check_promised(replica, core, proposer.opening)
        for index in range(slots.base_index + 1, self.highest + 1):
            chosen = self.committed.get(index, term)
            entry = self._held(replica, slots, index)
            if chosen < term and (entry is None or (entry.kind, entry.data) != self._values[index]):
                raise Violation(
                    "completeness", f"{replica} leads in {ballot_text(term)} without the value of slot {index}"
                )

    def _held(self, replica: ReplicaId, slots: Slots, index: Index) -> Entry | None:
        """Return the entry that a replica holds in a slot, in memory or on disk, or None."""
        if index > slots.stored_index:
            return slots.get(index)
        return self.with_data(replica, index, slots.term(index) or 0)

    def _commit(self, replica: ReplicaId, core: Core, model: ReplicaModel, after: invariants.CoreSummary) -> None:
        """Check the slots that a replica has newly learned as chosen, against the values that others have learned."""
        slots = core.log
        assert isinstance(slots, Slots)
        for index in range(max(model.committed, slots.base_index) + 1, after.commit_index + 1):
            entry = self._held(replica, slots, index)
            assert entry is not None
            known = self._values.get(index)
            if known is None:
                self._choose(replica, core, entry)
            elif known != (entry.kind, entry.data):
                raise Violation("one value chosen", f"{replica} holds another value in the chosen slot {index}")
        model.committed = after.commit_index

    def _choose(self, replica: ReplicaId, core: Core, entry: Entry) -> None:
        """Check an entry when the first replica reports it as chosen."""
        index, deciding = entry.index, self.configurations.in_force(entry.index)
        needed = accept_quorum_size(len(deciding.voters), deciding.accept_quorum)
        mask = sum(1 << voter for voter in deciding.voters)
        chosen = [
            ballot
            for ballot in self._ballots.get(index, ())
            if (self._holders.get((index, ballot), 0) & mask).bit_count() >= needed
        ]
        if not chosen:
            raise Violation(
                "chosen", f"{replica} calls slot {index} chosen, no ballot has {needed} acceptances on disks"
            )
        self._values[index] = (entry.kind, entry.data)
        self.committed[index] = min(chosen)
        self.configurations.chosen(entry)
        self._former.pop(index, None)
        self.highest = max(self.highest, index)
        self.committed_at.append((self._world.now, index))
        self._compare_with_log(index, entry.epoch)

    def _check_members(self, replica: ReplicaId, core: Core, model: ReplicaModel) -> None:
        """Check a newly opened ballot, the turn's proposals, and that the core uses the chosen configuration."""
        self._check_opened(replica, core)
        self.configurations.check_proposed(self.highest)
        expected = self.configurations.in_force(core.commit_index + 1)
        if not expected.index and replica not in self.initial.voters and not core.log.base_index:
            expected = NO_MEMBERS  # the first configuration is in no slot, so this replica knows no members
        current = core.membership.current
        if msgspec.structs.replace(current, index=0) != msgspec.structs.replace(expected, index=0):
            raise Violation("membership", f"{replica} goes by {current}, chosen is {expected}")

    # -- weak durability ----------------------------------------------------------------------------------------------

    def power_cut(self, stable: Index) -> None:
        super().power_cut(stable)
        self._former_values |= {i: value for i, value in self._values.items() if i > stable}
        self._values = {i: value for i, value in self._values.items() if i <= stable}

    def _reinstate(self, meta: SnapshotMeta) -> None:
        before = self.highest
        super()._reinstate(meta)
        for index in range(before + 1, self.highest + 1):
            self._values[index] = self._former_values[index]


# -- membership -------------------------------------------------------------------------------------------------------


class ChosenConfigurations(Configurations):
    """The chosen ones, in order. possible: the last of them, what was proposed after it, and the one before it for as
    long as only its acceptors may know of the change."""

    def __init__(self, initial: Configuration) -> None:
        super().__init__(initial)
        self._chosen = [initial]
        self._known: dict[ReplicaId, Index] = {}  # how far a disk knows of chosen slots
        self._changes: dict[Term, Index] = {}  # the last one that each ballot proposed
        self._first: set[tuple[int, bytes]] = set()  # proposed under any ballot: a later ballot only repeats it
        self._new: list[tuple[ReplicaId, Entry]] = []

    def proposed(self, replica: ReplicaId, entry: Entry) -> None:
        """Note that a slot gets a value under a ballot for the first time. `check_proposed` checks it later."""
        self._new.append((replica, entry))

    def check_proposed(self, highest: Index) -> None:
        """Check the proposals of a turn at its end, when all slots up to `highest` are known to be chosen.

        Raises:
            Violation: A proposal follows a change of members that is not chosen yet, or is itself an unsafe change.
        """
        new, self._new = self._new, []
        for replica, entry in new:
            if entry.index <= highest:
                continue
            change = self._changes.get(entry.epoch, 0)
            if highest < change < entry.index:
                raise Violation(
                    "one change at a time", f"{replica} proposes {entry.index}, the change at {change} is not chosen"
                )
            if entry.kind == KIND_CONFIG:
                self._changes[entry.epoch] = entry.index
                self._check_change(replica, entry, highest)

    def _check_change(self, replica: ReplicaId, entry: Entry, highest: Index) -> None:
        after = configuration_of(entry)
        self._written[entry.index, entry.epoch] = after
        check_successor(replica, self.committed, after)
        if (entry.index, entry.data) not in self._first:
            self._first.add((entry.index, entry.data))
            if entry.index != highest + 1:
                raise Violation(
                    "made for what is in force", f"{replica} proposes {after}, only {highest} slots are chosen"
                )

    def chosen(self, entry: Entry) -> None:
        if entry.kind == KIND_CONFIG:
            self.changes += 1
            self.committed = configuration_of(entry)
            self._chosen.append(self.committed)

    def in_force(self, slot: Index) -> Configuration:
        """Return the configuration that decides this slot, once every earlier slot is chosen."""
        return next(found for found in reversed(self._chosen) if found.index < slot or not found.index)

    def known(self, replica: ReplicaId, chosen: Index) -> None:
        """Note how far a replica's disk knows of chosen slots."""
        self._known[replica] = max(self._known.get(replica, 0), chosen)

    def is_sealed(self, configuration: Configuration) -> bool:
        """Return whether an accept quorum of a configuration's voters knows on disk that it is chosen."""
        knowing = sum(self._known.get(voter, 0) >= configuration.index for voter in configuration.voters)
        return knowing >= accept_quorum_size(len(configuration.voters), configuration.accept_quorum)

    def check_seal(self, replica: ReplicaId, through: Index) -> None:
        """Check that an acceptor which acknowledges a slot after the last change knows of that change on disk."""
        if self._known.get(replica, 0) < self.committed.index < through:
            raise Violation("sealed when answered", f"{replica} acknowledges {through} without {self.committed}")

    def check_answered(self, configuration: Configuration) -> None:
        """Check a configuration that a client was told is in force.

        Raises:
            Violation: No quorum of the configuration has the change.
        """
        if not self.is_sealed(configuration):
            raise Violation("sealed when answered", f"{configuration} is acknowledged, no quorum of it has the change")

    def possible(self) -> list[Configuration]:
        sealed = len(self._chosen) == 1 or self.is_sealed(self.committed)
        return super().possible() if sealed else [self._chosen[-2], *super().possible()]
