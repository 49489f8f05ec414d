"""The two phases of one ballot, as its proposer sees them.

**Phase 1** (`Phase1`): who has promised, and what was accepted before. One phase 1 serves every slot from `first` on.
When a quorum has promised, each slot takes the value of the highest ballot that one of its acceptors reports; where
none is reported nothing can have been chosen, and any value may be proposed: a no-op, so that later slots can be
applied.

    slot      5      6      7      8
    n1        2.1    .      2.1    .        ballots of what each has accepted
    n2        1.2    .      .      .
    n1 proposes again, under its ballot 3.1, the values it has at 5 and 7, and a no-op at 6; then it is open for 8

A slot belongs to the configuration set by the slots before it. So the recovered slots end with the first change of the
configuration (the *stop-sign*): phase 1 is repeated for the later slots, with the new members.

**Phase 2** (`Proposer`), on top of any engine's leadership:

    slot          5        6        7        8
    n1 (own)      disk     disk     disk     on its way
    n2            through ------->  7
    n3            5        missing  7 (beyond)
    chosen        yes      yes      yes      not yet

Every acceptor says up to where it has accepted without a gap (`through`, as a Raft follower says what it matches), and
which slots beyond a gap. A slot is chosen when a quorum has accepted it, in any order; the commit index is the end of
the unbroken run of chosen slots.

Does not live here: ballots (`quorum`), the acceptor's part (`paxos`).
"""

from collections.abc import Collection, Sequence

from zcluster.base.types import KIND_CONFIG, KIND_NOOP, NEVER, Entry, Index, Nanoseconds, ReplicaId, Term
from zcluster.consensus import quorum
from zcluster.consensus.api import Accept, Accepted, AppendRequest, Certificate, CoreSettings, Prepare, Promised
from zcluster.consensus.election import Votes
from zcluster.consensus.leader import REPLICATE, Leadership, Progress
from zcluster.consensus.membership import Membership
from zcluster.consensus.quorum import accept_quorum_size
from zcluster.consensus.slots import Slots, UnstableSlots


class Phase1:
    """Phase 1 of `ballot`, for the slots from `first` on. votes: acceptors that have promised and reported everything.
    moved_at: when it began, or the last part of a report came."""

    __slots__ = ("_asked", "_held", "_reported", "ballot", "certificate", "first", "moved_at", "transfer", "votes")

    def __init__(
        self,
        ballot: Term,
        first: Index,
        slots: Slots,
        now: Nanoseconds,
        *,
        certificate: Certificate | None = None,
        transfer: Term = 0,
    ) -> None:
        self.ballot = ballot
        self.first = first
        self.moved_at = now
        self.certificate = certificate
        self.transfer = transfer
        self.votes = Votes()
        self._held = slots.run_after(first - 1)
        self._asked: dict[ReplicaId, Index] = {}  # first slot of the next part of a report, if not `first`
        self._reported: dict[Index, Entry] = {}

    def request(self, acceptor: ReplicaId = 0) -> Prepare:
        """The request to all acceptors, or to one whose report was cut off."""
        first = self._asked.get(acceptor, self.first)
        return Prepare(self.ballot, first, *self._held, self.certificate, self.transfer)

    def report(self, acceptor: ReplicaId, message: Promised) -> bool:
        """Add (a part of) an acceptor's report. Returns whether to ask for more."""
        if message.first != self._asked.get(acceptor, self.first):
            return False
        for entry in message.entries:
            known = self._reported.get(entry.index)
            if known is None or known.epoch < entry.epoch:
                self._reported[entry.index] = entry
        if message.more_from:
            self._asked[acceptor] = message.more_from
            return True
        self.votes.count(acceptor, True, message.suspect)
        return False

    def result(self, voters: Collection[ReplicaId], needed: int) -> str:
        return self.votes.result(voters, needed)

    def values(self, slots: Slots) -> list[Entry]:
        """What to propose under this ballot, from `first` on, up to the first change of the configuration."""
        values: list[Entry] = []
        last = max([slots.highest, *self._reported])
        for index in range(self.first, last + 1):
            own, found = slots.get(index), self._reported.get(index)
            if found is None or (own is not None and own.epoch >= found.epoch):
                found = own
            if found is None:
                values.append(Entry(index, self.ballot, KIND_NOOP, b""))
            else:
                values.append(Entry(index, self.ballot, found.kind, found.data))
                if found.kind == KIND_CONFIG:
                    break
        return values


class Proposer(Leadership):
    """Phase 2 of one ballot.

    opening: slot of the no-op that opens the ballot for new values; 0 while the slots of an older configuration are
    being settled, and phase 1 goes on after them. stop_at: nothing is proposed after this slot until it is chosen; 0:
    no such slot. change_waits: an encoded change to be proposed there once everything before it is chosen.
    """

    __slots__ = ("_beyond", "change_waits", "opening", "stop_at")

    def __init__(
        self,
        replica_id: ReplicaId,
        term: Term,
        settings: CoreSettings,
        log: Slots,
        membership: Membership,
        unstable: UnstableSlots,
    ) -> None:
        super().__init__(replica_id, term, settings, log, membership, unstable)
        self.opening: Index = 0
        self.stop_at: Index = 0
        self.change_waits = b""
        self.term_start = NEVER
        self._beyond: dict[ReplicaId, set[Index]] = {}

    def open(self, index: Index) -> None:
        """Phase 1 is complete: everything before `index` is recovered, from there on the values are new."""
        self.opening = self.term_start = index
        for progress in self.progress.values():
            progress.repair_target = None  # only now is it known which slots a damaged acceptor must get back

    def chosen_index(self) -> Index:
        """The last slot before which, itself included, all are chosen.

        The seal (the first slot after a change of the configuration) does not count for an acceptor that has a gap
        before it: the change may be what is missing there.
        """
        index, change = self.majority_index(), self._membership.current.index
        while self._beyond and index != change and self._is_chosen(index + 1):
            index += 1
        return index

    def _is_chosen(self, index: Index) -> bool:
        voters = self._membership.current.voters
        holders = sum(
            self._unstable.durable_index >= index if voter == self._id else self._has_accepted(voter, index)
            for voter in voters
        )
        return holders >= self._quorum(len(voters))

    def _has_accepted(self, voter: ReplicaId, index: Index) -> bool:
        progress = self.progress[voter]
        beyond = self._beyond.get(voter, ())
        return self._counted(progress) >= index or (index in beyond and not progress.repair)

    def _counted(self, progress: Progress) -> Index:
        """A damaged acceptor counts until the ballot is open, for only then can it be repaired: where a write takes all
        acceptors, a change that phase 1 has found would otherwise never be chosen. `paxos` says why that is safe."""
        return progress.counted_index if self.opening else progress.match_index

    def meet(self, sender: ReplicaId, incarnation: int, now: Nanoseconds) -> None:
        """Note a peer's new incarnation, and forget which slots beyond a gap its predecessor had accepted."""
        self._beyond.pop(sender, None)
        super().meet(sender, incarnation, now)

    def handle_accepted(self, sender: ReplicaId, message: Accepted, now: Nanoseconds) -> bool:
        """Record which slots an acceptor has accepted. Return whether more slots may now be chosen."""
        progress, last_index = self.progress[sender], self._log.last_index
        ended = progress.note_repair(message.repair, self._repair_target())
        if message.last > last_index:
            return ended  # impossible
        # An acceptor may know of chosen slots after all that is proposed here.
        through = min(message.through, last_index)
        moved = progress.accepted(through, now)
        if message.last > progress.match_index:
            beyond = self._beyond.setdefault(sender, set())
            beyond.update(range(max(message.first, progress.match_index + 1), message.last + 1))
            moved = True
        elif moved and sender in self._beyond:
            left = {index for index in self._beyond.pop(sender) if index > progress.match_index}
            if left:
                self._beyond[sender] = left
        if message.missing and progress.state == REPLICATE and through == progress.match_index:
            progress.become_probe(through + 1, now)
        self._note_remainder(progress, last_index)
        return moved or ended

    def _quorum(self, voters: int) -> int:
        return accept_quorum_size(voters, self._membership.current.accept_quorum)

    def _reached(self, values: list[int]) -> int:
        return quorum.reached_by(values, self._quorum(len(values)))

    def _repair_target(self) -> Index:
        """Return the slot that a damaged acceptor must reach to leave repair mode; NEVER until the ballot is open."""
        return self._log.last_index if self.opening else NEVER

    def _request(self, next_index: Index, commit_index: Index, entries: Sequence[Entry]) -> AppendRequest | Accept:
        if entries and entries[0].epoch != self.term:  # chosen before this ballot, and proposed again under it
            entries = [Entry(entry.index, self.term, entry.kind, entry.data) for entry in entries]
        return Accept(self.term, next_index, commit_index, tuple(entries), self.opening)

    def _reminder(self, next_index: Index, commit_index: Index) -> AppendRequest | Accept | None:
        return Accept(self.term, next_index, commit_index, (), self.opening)
