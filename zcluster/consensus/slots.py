"""What an acceptor has accepted: a log with holes, and which of it is not on disk yet.

    base_index                      last_index        scattered
        |                               |
        v                               v
    .. [ ] [ ] [ ] [ ] [ ] [ ] [ ] [ ] [ ]      .      [ ] [ ]      .      [ ]
     forgotten      without a hole              a hole              another one

Each slot holds the value of the highest ballot it was accepted under (`epoch`). A value may be replaced under a higher
ballot, never under a lower one, and nothing is ever cut off: what was accepted stays until a checkpoint covers it.

Does not live here: which ballots are in force, what is chosen.

Replicas may hold the same chosen value under different ballots, so replicas are compared by values, not by ballots.

A replica that gets past slots by a checkpoint may keep values there that lost. Recovery recognizes them by their lower
ballots (`Replay.choose` in `storage.replay`). The replica never gives them to an archive, and learns those slots again
if the checkpoint is damaged.
"""

from collections.abc import Sequence

from zcluster.base.types import Entry, HardState, Index, SnapshotMeta, StoredEntry, Term
from zcluster.consensus.log import Log, UnstableLog


class Slots(Log):
    """The values that a Paxos acceptor has accepted, as a log that may have holes.

    `scattered` holds the values after a hole, by index. Unlike in a Raft log, terms may rise and fall.
    """

    __slots__ = ("scattered",)

    def __init__(self, base_index: Index = 0, base_term: Term = 0) -> None:
        super().__init__(base_index, base_term)
        self.scattered: dict[Index, Entry] = {}

    @classmethod
    def recover(cls, snapshot: SnapshotMeta | None, entries: Sequence[Entry]) -> Slots:
        """Build the slots from the disk's entries, which ascend and may have holes.

        Entries up to the checkpoint are dropped: they may be values that were accepted but never chosen, and must not
        be reported in place of the chosen ones.
        """
        slots = cls(snapshot.index, snapshot.epoch) if snapshot else cls()
        slots.scattered = {entry.index: entry for entry in entries if entry.index > slots.base_index}
        slots._absorb()
        assert not any(isinstance(entry, StoredEntry) for entry in slots.scattered.values()), "no data after a hole"
        return slots

    @property
    def highest(self) -> Index:
        """The last slot that holds anything."""
        return max(self.scattered) if self.scattered else self.last_index

    @property
    def highest_ballot(self) -> Term:
        """The highest ballot of all slots above the base; 0 without any."""
        return max((*self._terms, *(entry.epoch for entry in self.scattered.values())), default=0)

    def get(self, index: Index) -> Entry | None:
        """Return the slot's entry, or None if the slot is empty; `index` > stored_index."""
        assert index > self.stored_index, "a slot that has left memory"
        if index <= self.last_index:
            return self._entries[index - self.stored_index - 1]
        return self.scattered.get(index)

    def ballot(self, index: Index) -> Term | None:
        """The ballot under which the slot's value was accepted; None for an empty slot. `index` > base_index."""
        if index <= self.last_index:
            return self._terms[index - self.base_index - 1]
        entry = self.scattered.get(index)
        return None if entry is None else entry.epoch

    def highest_stored_ballot(self, first: Index) -> Term:
        """Return the highest ballot of the slots from `first` > base_index on that have left memory; 0 without any."""
        return max(self._terms[first - self.base_index - 1 : self.stored_index - self.base_index], default=0)

    def held_after(self, index: Index) -> list[Entry]:
        """Everything above `index` >= stored_index, ascending."""
        scattered = [self.scattered[i] for i in sorted(self.scattered) if i > index]
        return [*self.tail(index + 1), *scattered] if index < self.last_index else scattered

    def run_after(self, index: Index) -> tuple[Index, Term]:
        """The last slot of the unbroken run after `index` that was accepted under one ballot, and that ballot."""
        ballot = self.term(index + 1)
        if ballot is None:
            return index, 0
        while self.term(index + 1) == ballot:
            index += 1
        return index, ballot

    def accept(self, run: Sequence[Entry]) -> None:
        """Set the values of consecutive slots, all above stored_index; they replace what was there."""
        first, last = run[0].index, run[-1].index
        if first > self.last_index + 1:
            self.scattered.update((entry.index, entry) for entry in run)
            return
        assert first > self.stored_index
        later: tuple[Entry, ...] = ()
        if first <= self.last_index:
            later = self.tail(last + 1) if last < self.last_index else ()
            self.truncate(first - 1)
        self.extend(run)
        self.extend(later)
        if self.scattered:
            for entry in run:
                self.scattered.pop(entry.index, None)
            self._absorb()

    def part_at(self, index: Index) -> None:
        """Move what lies above `index` to `scattered`, so that new values follow `index` directly."""
        if index < self.last_index:
            self.scattered.update((entry.index, entry) for entry in self.tail(index + 1))
            self.truncate(index)

    def install(self, index: Index, epoch: Term) -> None:
        """A checkpoint covers everything up to `index`. Values above it stay; those below may not be the chosen
        ones."""
        above = {entry.index: entry for entry in self.held_after(max(index, self.base_index))}
        self.reset(index, epoch)
        self.scattered = above
        self._absorb()

    def _absorb(self) -> None:
        """Move scattered values to the log as far as they follow it without a hole."""
        while (entry := self.scattered.pop(self.last_index + 1, None)) is not None:
            self.append(entry)


class UnstableSlots(UnstableLog):
    """Collects what a Paxos acceptor has yet to write to its disk.

    At a proposer, `durable_index` says up to where its own acceptances under its ballot are on disk.
    """

    __slots__ = ("_accepted",)

    def __init__(self, hard_state: HardState) -> None:
        super().__init__(hard_state, 0)
        self._accepted: list[Entry] = []

    def accepted(self, run: Sequence[Entry]) -> None:
        """Queue accepted values for the next write."""
        self._accepted.extend(run)

    def begin_ballot(self, chosen: Index) -> None:
        """Acceptances of earlier ballots, on disk or on their way, do not count for the new one; `chosen` slots do."""
        self._lower(chosen)
        self.durable_index = chosen

    def covered(self, meta: SnapshotMeta, above: Sequence[Entry]) -> None:
        """A checkpoint was received. The values `above` it are written again, in the same batch: a store that has
        another ballot at the checkpoint's index drops the rest of its log."""
        self._snapshot = meta
        self._accepted = list(above)

    def chosen(self, index: Index) -> None:
        """Note with the next batch that everything written by then is chosen up to `index`."""
        self._chosen = index

    def suspect_cleared(self) -> None:
        """Record with the next write that this replica is no longer suspected of having lost values in a power cut."""
        self._sound = True

    def _unwritten(self, log: Log) -> tuple[Entry, ...]:
        """Return the values that were accepted since the last write, and empty that queue."""
        accepted, self._accepted = self._accepted, []
        return tuple(accepted)
