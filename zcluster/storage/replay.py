"""Rebuilds the entries and the log's state by applying its records in order. `recover` has the rules."""

from pathlib import Path

from zcluster.base.checksum import crc32
from zcluster.base.types import (
    KIND_FRAMES,
    PAXOS,
    Entry,
    Index,
    Nanoseconds,
    SnapshotMeta,
    StoredEntry,
    Term,
)
from zcluster.storage import record
from zcluster.storage.chain import ChainSegment
from zcluster.storage.disk import Disk
from zcluster.storage.record import StartMark
from zcluster.storage.wal import (
    LiveSegment,
    read_bytes,
)


class Replay:
    """The state that results from applying the log's records in order.

    Attributes:
        entries: The entries by index.
        floor: Indices up to this one are not in `entries`, because a checkpoint has replaced them.
        highest: The highest index that was ever written, or covered by an installed checkpoint.
        chosen: The highest index in a CHOSEN record (Paxos); see `is_chosen`.
        installed: The index and the epoch of the newest installed checkpoint.
        clean, stopped_at: Whether the last frame records a clean stop, and the time of that stop.
        ends_with_start: The last frame has a START record, and no entries.
    """

    def __init__(self) -> None:
        self.entries: dict[Index, Entry] = {}
        self.floor: Index = 0
        self.chosen: Index = 0
        self.highest: Index = 0
        self.installed: tuple[Index, Term] | None = None
        self.start: StartMark | None = None
        self.clean = self.ends_with_start = False
        self.stopped_at: Nanoseconds = 0
        self._last: Index = 0  # an upper bound of the indices in `entries`
        self._promised: Term = 0  # the replica learned no later slot under a lower ballot than this one
        self._skipped: dict[Index, Term] = {}  # slot -> ballot, for values that a CHOSEN record does not prove

    def read(self, disk: Disk, kept: ChainSegment, data_from: int = 0) -> LiveSegment:
        """Apply a segment's frames up to `kept.end`, and return a `LiveSegment` that says where its entries lie.

        For frames that end at or before the offset `data_from`, the data of clients' entries is not kept in memory.

        Raises:
            Corrupt: A frame's records do not fill it exactly, or a START record is unreadable.
            FormatTooNew: A newer zcluster wrote the segment.
            OSError: The segment's file cannot be read.
        """
        segment = kept.segment
        self.highest = max(self.highest, kept.header.floor)
        data = read_bytes(disk, segment.path)
        assert data is not None, "it was read before"
        live = LiveSegment(segment.id, segment.path, size=segment.size)
        for start, end in zip(segment.scan.starts, segment.scan.ends, strict=True):
            if end > kept.end:
                break
            indices = self._apply(segment.path, data, start, end, with_data=end > data_from)
            if indices:
                live.note_frame(start - record.FRAME_HEADER_BYTES, end, min(indices), max(indices))
        self.highest = max(self.highest, live.max_index)
        return live

    def _apply(self, path: Path, data: bytes, start: int, end: int, *, with_data: bool) -> list[Index]:
        """Apply one frame, and return the indices of its PUT records."""
        entries = self.entries
        indices: list[Index] = []
        promised, is_start = 0, False
        self.clean = False
        for type_, kind, index, epoch, body in record.decode_records(path, data, start, end):
            if type_ == record.PUT:
                if with_data or kind != KIND_FRAMES:
                    entries[index] = Entry(index, epoch, kind, body)
                else:
                    entries[index] = StoredEntry(index, epoch, kind, b"", len(body), crc32(body))
                indices.append(index)
                self._last = max(self._last, index)
            elif type_ == record.TRUNCATE:
                self.truncate(index)
                entries = self.entries
            elif kind == record.MARK_START:
                self.start = record.decode_start(path, start, body)
                is_start = True
                promised = record.frame_term(data, start - record.FRAME_HEADER_BYTES)
            elif kind == record.MARK_INSTALLED:
                self.install(index, epoch)
                entries = self.entries
            elif kind == record.MARK_CHOSEN:
                self.choose(index)
            else:
                self.clean = True
                self.stopped_at = index  # a CLEAN_STOP record stores its time in the index field
        self.ends_with_start = is_start and not indices
        if promised > self._promised:  # only after the records: a frame's header has the term of its last batch
            self._promised = promised
        return indices

    def choose(self, index: Index) -> None:
        """Apply a CHOSEN record for the slots up to `index`, and note the slots whose stored values it does not prove.

        A replica learns a slot only under the ballot that it has promised. When it installs a checkpoint or starts from
        one, it promises at least the checkpoint's ballot. So if a newly covered slot holds a value of a ballot below
        the promised one, the replica has skipped that slot, and another value may have been chosen there. If a skipped
        slot holds a value of the checkpoint's ballot or a higher one, that value is the chosen one. The reason is that
        no slot in a checkpoint was first chosen under a higher ballot than the checkpoint's.
        """
        marked = range(self.chosen + 1, index + 1)
        for slot in marked if index - self.chosen <= len(self.entries) else self.entries:
            entry = self.entries.get(slot)
            if entry is not None and entry.epoch < self._promised and slot in marked:
                self._skipped[slot] = entry.epoch
        self.chosen = max(self.chosen, index)

    def is_chosen(self, entry: Entry) -> bool:
        """Return whether the CHOSEN records prove that `entry`, which is in `entries`, is its slot's chosen value.

        A value that has replaced an unproved value in a skipped slot counts as chosen, because it was accepted under at
        least the checkpoint's ballot.
        """
        return entry.index <= self.chosen and self._skipped.get(entry.index) != entry.epoch

    def chosen_after(self, covered: Index) -> Index:
        """Return the index before the first unproved value above the checkpoint at `covered`, or else `chosen`."""
        held = (self.entries[slot] for slot in self._skipped if slot > covered and slot in self.entries)
        return min((entry.index - 1 for entry in held if not self.is_chosen(entry)), default=self.chosen)

    def truncate(self, after: Index) -> None:
        """Forget all entries after this index."""
        if self._last - after > 2 * len(self.entries):  # a sparse range: filtering beats visiting every index
            self.entries = {index: entry for index, entry in self.entries.items() if index <= after}
        else:
            for index in range(after + 1, self._last + 1):
                self.entries.pop(index, None)
        self._last = min(self._last, after)

    def install(self, index: Index, epoch: Term) -> None:
        """Apply an INSTALLED record, which says that a checkpoint has replaced the log up to `index`.

        If the log holds the checkpoint's last entry, all entries are kept. If it holds a different entry at that index,
        all entries are dropped. If it has no entry there, only the later entries are kept.
        """
        entry = self.entries.get(index)
        self.installed = (index, epoch)
        self._promised = max(self._promised, epoch)
        self.highest = max(self.highest, index)
        if entry is not None and entry.epoch == epoch:
            return
        if entry is None:
            self.entries = {position: kept for position, kept in self.entries.items() if position > index}
        else:
            self.entries = {}
        self.floor = max(self.floor, index)

    def contradicts(self, index: Index, epoch: Term) -> bool:
        """Return whether the log holds an entry of another epoch at the last index of an uninstalled checkpoint.

        In Raft, this happens only if the checkpoint was received from a leader, and the process ended before it logged
        the INSTALLED record.
        """
        entry = self.entries.get(index)
        return entry is not None and entry.epoch != epoch and self.installed != (index, epoch)

    def final_from(self, checkpoint: SnapshotMeta, engine: str) -> Index:
        """Return the start of the unbroken run of committed entries that ends at a checkpoint.

        In Raft, a log that holds the checkpoint's last entry also holds the committed entries before it. In Paxos, a
        value of another ballot than the checkpoint's counts only if this replica has learned that it was chosen.
        """
        index = checkpoint.index
        while (entry := self.entries.get(index)) is not None:
            is_proved = self.is_chosen(entry) if engine == PAXOS else index < checkpoint.index
            if entry.epoch != checkpoint.epoch and not is_proved:
                break
            index -= 1
        return index + 1

    def above(self, index: Index) -> list[Entry]:
        """Return the unbroken run of entries that ends at `index`, and all later entries. For 0, return all entries."""
        first = index + 1
        while first - 1 in self.entries and first > 1:
            first -= 1
        return [self.entries[i] for i in sorted(self.entries) if i >= first]
