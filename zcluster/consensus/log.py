"""The log as a core knows it, and how much of it is on disk.

`Log`: everything since the last checkpoint, and a tail before it for slow followers.

    base_index              stored_index            last_index
        |                       |                       |
        v                       v                       v
    .. [ ] [ ] [ ] [ ] [ ] [ ] [ ] [ ] [ ] [ ] [ ] [ ] [ ]
  forgotten |-- on disk only: ---| |---- in memory -----|
  (its term    terms and sizes
   is kept)    are kept

Running byte totals are kept beside the entries, so that cutting a batch by size or finding how much to forget is a
binary search, never a walk. An entry that is only on disk costs 16 bytes here, and `fetch` has it read back.
Invariants: entries are contiguous from base_index + 1; their terms never fall.

`UnstableLog`: which entries are unwritten, being written, and durable.

    log:  1 2 3 4 5 | 6 7 8 | 9 10
          durable     being   not handed out
          (index 5)   written (unwritten_from 9)

Does not live here: the disk, terms in force, commit indices.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Sequence
from itertools import accumulate, pairwise
from operator import attrgetter
from typing import Final

from zcluster.base.types import NEVER, Entry, HardState, Index, SnapshotMeta, StoredEntry, Term, WriteBatch
from zcluster.consensus.api import Load
from zcluster.consensus.loads import Loads

ENTRY_OVERHEAD_BYTES: Final = 176
"""What an entry costs in memory beside its data (measured)."""

_term_of = attrgetter("epoch")
_index_of = attrgetter("index")


def size_bytes(entry: Entry) -> int:
    return len(entry.data) + ENTRY_OVERHEAD_BYTES


def recovered_size_bytes(entry: Entry) -> int:
    """Return `size_bytes` for a recovered entry, including the data that is still on disk."""
    return size_bytes(entry) + (entry.data_bytes if isinstance(entry, StoredEntry) else 0)


class Log:
    """Entries base_index + 1 .. last_index. `base_term` is the term at `base_index` (0 at the very beginning)."""

    __slots__ = (
        "_base_end",
        "_ends",
        "_entries",
        "_terms",
        "base_index",
        "base_term",
        "last_index",
        "loads",
        "stored_index",
    )

    def __init__(self, base_index: Index = 0, base_term: Term = 0) -> None:
        self.base_index = base_index
        self.base_term = base_term
        self.stored_index = self.last_index = base_index
        self.loads = Loads()
        self._entries: list[Entry] = []  # after stored_index; the two arrays begin after base_index
        self._terms = array("Q")
        self._ends = array("Q")  # bytes up to and including entry i, counted from an arbitrary start
        self._base_end = 0

    @classmethod
    def recover(cls, snapshot: SnapshotMeta | None, entries: Sequence[Entry]) -> Log:
        """Build the log from the disk's entries, dropping those that end before the checkpoint.

        A log with a different entry at the checkpoint's index is refused. Its later entries cannot be trusted, and the
        store has an older checkpoint that is valid.
        """
        for before, after in pairwise(entries):
            assert after.index == before.index + 1 and after.epoch >= before.epoch, "recovered entries have a gap"
        if snapshot is None:
            assert not entries or entries[0].index == 1, "without a checkpoint the log starts at 1"
            log = cls()
            log.extend(entries)
            return log
        log = cls(snapshot.index, snapshot.epoch)
        if not entries or entries[-1].index < snapshot.index:
            return log
        first = entries[0].index
        assert first <= snapshot.index + 1, "recovered entries start after a gap after the checkpoint"
        if first > snapshot.index:
            assert entries[0].epoch >= snapshot.epoch, "the log contradicts the checkpoint"
            log.extend(entries)
            return log
        assert entries[snapshot.index - first].epoch == snapshot.epoch, "the log contradicts the checkpoint"
        # The first entry serves as the base, since its predecessor's term is not known; at index 1 it is.
        log = cls() if first == 1 else cls(first, entries[0].epoch)
        log.extend(entries if first == 1 else entries[1:])
        return log

    @property
    def first_index(self) -> Index:
        return self.base_index + 1

    @property
    def last_term(self) -> Term:
        return self._terms[-1] if self._terms else self.base_term

    def term(self, index: Index) -> Term | None:
        """The term of the entry at `index`; None where it is not known here (forgotten, or not yet written)."""
        position = index - self.base_index - 1
        if position == -1:
            return self.base_term
        if position < 0 or index > self.last_index:
            return None
        return self._terms[position]

    def slice(self, first: Index, stop: Index, bytes_max: int) -> list[Entry]:
        """Entries in [first, stop), cut to `bytes_max` bytes but never to nothing."""
        assert self.stored_index < first <= stop <= self.last_index + 1, "slice outside the log in memory"
        return self._entries[first - self.stored_index - 1 : self._cut(first, stop, bytes_max) - self.stored_index - 1]

    def fetch(self, first: Index, stop: Index, bytes_max: int, batches: int = 1) -> Sequence[Entry] | None:
        """Like `slice`, for entries that may be on disk only. Return None while they are being loaded.

        `batches`: how many such slices the caller could use at once.
        """
        if first > self.stored_index:
            return self.slice(first, stop, bytes_max)
        if entries := self.loads.arrived(first, self._cut(first, stop, bytes_max)):
            return entries
        stop = self._cut(first, min(stop, self.stored_index + 1), batches * bytes_max)
        self.loads.request(Load(first, stop))
        return None

    def _cut(self, first: Index, stop: Index, bytes_max: int) -> Index:
        """Lower `stop` until [first, stop) fits into `bytes_max` or is a single entry."""
        low, high = first - self.base_index - 1, stop - self.base_index - 1
        if high - low > 1:
            limit = (self._ends[low - 1] if low else self._base_end) + bytes_max
            if self._ends[high - 1] > limit:
                high = max(bisect_right(self._ends, limit, low, high), low + 1)
        return self.base_index + 1 + high

    def tail(self, first: Index) -> tuple[Entry, ...]:
        """Every entry from `first` on."""
        assert first > self.stored_index, "tail outside the log in memory"
        return tuple(self._entries[first - self.stored_index - 1 :])

    def held_after(self, index: Index) -> list[Entry]:
        """Everything above `index` >= stored_index, ascending."""
        return list(self.tail(index + 1))

    def bytes_after(self, index: Index) -> int:
        """Return the size of the entries after `index`, which is at least base_index."""
        return (self._ends[-1] if self._ends else self._base_end) - self._end(index)

    def append(self, entry: Entry) -> None:
        assert entry.index == self.last_index + 1
        self._ends.append((self._ends[-1] if self._ends else self._base_end) + len(entry.data) + ENTRY_OVERHEAD_BYTES)
        self._terms.append(entry.epoch)
        self._entries.append(entry)
        self.last_index = entry.index

    def extend(self, entries: Sequence[Entry]) -> None:
        """Append contiguous entries."""
        if len(entries) <= 1:
            for entry in entries:
                self.append(entry)
            return
        assert entries[0].index == self.last_index + 1
        ends = accumulate(map(size_bytes, entries), initial=self._ends[-1] if self._ends else self._base_end)
        next(ends)
        self._ends.extend(ends)
        self._terms.extend(map(_term_of, entries))
        self._entries.extend(entries)
        self.last_index = entries[-1].index

    def truncate(self, last_kept: Index) -> None:
        """Drop every entry after `last_kept`."""
        assert self.base_index <= last_kept <= self.last_index
        if last_kept < self.stored_index:
            self.stored_index = last_kept
            self.loads.cancel()
        del self._entries[last_kept - self.stored_index :]
        del self._terms[last_kept - self.base_index :]
        del self._ends[last_kept - self.base_index :]
        self.last_index = last_kept

    def first_difference(self, entries: Sequence[Entry]) -> int:
        """Position in `entries` of the first one that this log lacks or holds with another term; len when it has all.

        `entries` start at most one after the last index, and the one before them matches.
        """
        overlap = min(len(entries), self.last_index - entries[0].index + 1) if entries else 0
        # Log matching (§5.3): where the last common entry agrees, all before it do.
        if overlap <= 0 or self.term(entries[overlap - 1].index) == entries[overlap - 1].epoch:
            return max(overlap, 0)
        return next(i for i in range(overlap) if self.term(entries[i].index) != entries[i].epoch)

    def last_at_or_below(self, index: Index, term: Term) -> tuple[Index, Term]:
        """The last entry at or before `index` whose term is at most `term`: (its index, its term).

        (base_index - 1, 0) where only a forgotten entry could be meant. Source: Raft paper §5.3, last part.
        """
        stop = min(index, self.last_index) - self.base_index
        if stop >= 0:
            found = bisect_right(self._terms, term, 0, stop)
            if found:
                return self.base_index + found, self._terms[found - 1]
            if self.base_term <= term:
                return self.base_index, self.base_term
        return self.base_index - 1, 0

    def compact(self, index: Index, retained_bytes_max: int) -> None:
        """Forget entries up to `index`, but for as many of the last ones as fit into `retained_bytes_max`."""
        drop = self._before_tail(index, retained_bytes_max) - self.base_index
        if not drop:
            return
        self.unload(self.base_index + drop)
        self.base_index += drop
        self.base_term = self._terms[drop - 1]
        self._base_end = self._ends[drop - 1]
        del self._terms[:drop]
        del self._ends[:drop]

    def _before_tail(self, index: Index, tail_bytes_max: int) -> Index:
        """The index before the longest run that ends at `index` and fits into `tail_bytes_max`; at least the base."""
        count = index - self.base_index
        assert index <= self.last_index
        cut = self._end(index) - tail_bytes_max
        if count <= 0 or cut <= self._base_end:
            return self.base_index
        return self.base_index + min(bisect_left(self._ends, cut, 0, count) + 1, count)

    def unload(self, index: Index, kept_bytes_max: int = 0) -> None:
        """Drop the data of the entries up to `index`, except those within `kept_bytes_max` of the log's end."""
        index = min(index, self._before_tail(self.last_index, kept_bytes_max))
        if index > self.stored_index:
            del self._entries[: index - self.stored_index]
            self.stored_index = index

    def unload_recovered(self) -> None:
        """After recovery: drop every `StoredEntry` and all before it, so that no stand-in is ever handed out."""
        stored = [entry.index for entry in self._entries if isinstance(entry, StoredEntry)]
        if stored:
            self._ends = array("Q", accumulate(map(recovered_size_bytes, self._entries)))
            self.unload(stored[-1])

    def holds(self, first: Index, entries: Sequence[Entry]) -> bool:
        """Whether `entries`, read from the disk, are this log's from `first` on: an index and a term name one entry."""
        return all(
            entry.index == index and entry.epoch == self.term(index) for index, entry in enumerate(entries, first)
        )

    def reset(self, index: Index, term: Term) -> None:
        """Forget everything: a checkpoint at (index, term) takes the place of the log."""
        self._entries.clear()
        del self._terms[:], self._ends[:]
        self.loads.cancel()
        self._base_end = 0
        self.base_index = self.stored_index = self.last_index = index
        self.base_term = term

    def _end(self, index: Index) -> int:
        """Return the running total of bytes up to and including the entry at `index`."""
        position = index - self.base_index - 1
        return self._ends[position] if position >= 0 else self._base_end


class _Outstanding:
    """A write that was handed to the driver and is not yet reported as persisted."""

    __slots__ = ("entries", "hard_state", "last_index", "seq")

    def __init__(self, seq: int, hard_state: HardState, last_index: Index, entries: Sequence[Entry]) -> None:
        self.seq = seq
        self.entries = entries
        self.hard_state = hard_state
        self.last_index = last_index


class UnstableLog:
    """Writes are handed out with growing `seq` and done in that order.

    `hard_state` is the one in force; `durable_hard_state` the last one known on disk. `durable_index` speaks of the log
    *as it is now*: a truncation lowers it and the marks of all writes on their way, so a late completion never counts
    entries that were replaced since. That is why a leader may count it as its own acknowledgement without asking in
    which term it wrote.
    """

    __slots__ = (
        "_chosen",
        "_handed_hard_state",
        "_outstanding",
        "_repair",
        "_snapshot",
        "_sound",
        "_truncate_after",
        "durable_hard_state",
        "durable_index",
        "hard_state",
        "seq",
        "unwritten_from",
    )

    def __init__(self, hard_state: HardState, last_index: Index) -> None:
        self.seq = 0
        self.hard_state = hard_state
        self.durable_hard_state = hard_state
        self.durable_index = last_index
        self.unwritten_from = last_index + 1
        self._handed_hard_state = hard_state
        self._truncate_after: Index | None = None
        self._snapshot: SnapshotMeta | None = None
        self._repair: bool | None = None
        self._sound = False
        self._chosen: Index = 0  # goes with the next write, but does not cause one
        self._outstanding: deque[_Outstanding] = deque()

    def truncated(self, last_kept: Index) -> None:
        """Note that the entries after `last_kept` have left the log."""
        if last_kept + 1 < self.unwritten_from:
            self._truncate_after = last_kept
            self.unwritten_from = last_kept + 1
        self._lower(last_kept)

    def installed(self, meta: SnapshotMeta, *, kept: bool) -> None:
        """A received checkpoint replaces the log up to its index; `kept`: entries after it stay.

        Otherwise the truncation at its index makes sure that the disk keeps exactly what memory keeps.
        """
        self._snapshot = meta
        if kept:
            if self._truncate_after is not None:
                self._truncate_after = max(self._truncate_after, meta.index)
            self.unwritten_from = max(self.unwritten_from, meta.index + 1)
        else:
            self._truncate_after = meta.index
            self.unwritten_from = meta.index + 1
            self._lower(0)

    def repaired(self) -> None:
        """Have the next write clear the repair flag on disk."""
        self._repair = False

    def take(self, log: Log) -> WriteBatch | None:
        """Everything not yet handed out, as one batch; None when there is nothing."""
        last_index = log.last_index
        entries = self._unwritten(log)
        hard_state = self.hard_state if self.hard_state is not self._handed_hard_state else None
        nothing = self._snapshot is None and self._truncate_after is None and self._repair is None and not self._sound
        if nothing and not entries and hard_state is None:
            return None
        self.seq += 1
        batch = WriteBatch(
            self.seq,
            hard_state,
            self._truncate_after,
            entries,
            self._snapshot,
            repair=self._repair,
            sound=self._sound,
            chosen=self._chosen,
        )
        self._outstanding.append(_Outstanding(self.seq, self.hard_state, last_index, entries))
        self._handed_hard_state = self.hard_state
        self._truncate_after = self._snapshot = self._repair = None
        self._sound = False
        self._chosen = 0
        self.unwritten_from = last_index + 1
        return batch

    def _unwritten(self, log: Log) -> tuple[Entry, ...]:
        return log.tail(self.unwritten_from) if log.last_index >= self.unwritten_from else ()

    def persisted(self, seq: int) -> None:
        """Note that the writes up to `seq` are on disk, which advances `durable_index` and `durable_hard_state`."""
        assert seq <= self.seq, "persisted a write that was never handed out"
        outstanding = self._outstanding
        while outstanding and outstanding[0].seq <= seq:
            done = outstanding.popleft()
            self.durable_hard_state = done.hard_state
            self.durable_index = max(self.durable_index, done.last_index)

    @property
    def is_writing(self) -> bool:
        """Whether a write is handed out and not persisted."""
        return bool(self._outstanding)

    def first_in_flight(self) -> Index:
        """The lowest index in any write that is handed out and not persisted; NEVER if there is none."""
        return min((min(map(_index_of, write.entries)) for write in self._outstanding if write.entries), default=NEVER)

    def _lower(self, last_index: Index) -> None:
        """Cap `durable_index`, and what each write in flight will raise it to, at `last_index`."""
        self.durable_index = min(self.durable_index, last_index)
        for write in self._outstanding:
            write.last_index = min(write.last_index, last_index)
