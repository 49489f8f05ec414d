"""The entries and marks that result from reading a log's records in order. `recover` has the rules."""

from __future__ import annotations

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

    entries: by index. floor: indices up to this one are not in `entries` because a checkpoint took their place.
    highest: the highest index ever put or installed. chosen: the highest CHOSEN mark (Paxos); see `is_chosen`.
    installed: the newest installed checkpoint (index, epoch).
    clean, stopped_at: the last frame is that of an orderly stop, and its moment.
    ends_with_start: the last frame has a start mark, and no entries.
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
        self._last: Index = 0  # no entry is above it
        self._promised: Term = 0  # the writer learns no further slot under a lower ballot
        self._skipped: dict[Index, Term] = {}  # slots that a mark covers without proof, and the ballot that they hold

    def read(self, disk: Disk, kept: ChainSegment, data_from: int = 0) -> LiveSegment:
        """Apply one segment's part, and return where its entries lie. Frames that end at or before the offset
        `data_from` leave their clients' data on disk.

        Raises:
            Corrupt: A frame's records do not fill it exactly, or a start mark is unreadable.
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
        """Apply one frame, and return the indices that it puts."""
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
                self.stopped_at = index  # the mark of a clean stop has its time in the place of an index
        self.ends_with_start = is_start and not indices
        if promised > self._promised:  # only now: a frame's header has the term of its last batch
            self._promised = promised
        return indices

    def choose(self, index: Index) -> None:
        """Apply the mark that the slots up to `index` are chosen, and note those whose values it does not prove.

        A replica learns a slot only under the ballot that it has promised. It promises at least the ballot of its
        checkpoint when it installs one or starts from one. So a newly marked value of a lower ballot was skipped, and
        may have lost. A skipped value of that ballot or a higher one is the chosen one, because no slot of a checkpoint
        was first chosen under a higher ballot than the checkpoint's.
        """
        marked = range(self.chosen + 1, index + 1)
        for slot in marked if index - self.chosen <= len(self.entries) else self.entries:
            entry = self.entries.get(slot)
            if entry is not None and entry.epoch < self._promised and slot in marked:
                self._skipped[slot] = entry.epoch
        self.chosen = max(self.chosen, index)

    def is_chosen(self, entry: Entry) -> bool:
        """Return whether the marks prove that one of `entries` is the chosen value.

        A value that replaces a skipped one is: it was accepted under at least the checkpoint's ballot.
        """
        return entry.index <= self.chosen and self._skipped.get(entry.index) != entry.epoch

    def chosen_after(self, covered: Index) -> Index:
        """Return `chosen`, lowered to end before the first unproved value after a checkpoint at `covered`."""
        held = (self.entries[slot] for slot in self._skipped if slot > covered and slot in self.entries)
        return min((entry.index - 1 for entry in held if not self.is_chosen(entry)), default=self.chosen)

    def truncate(self, after: Index) -> None:
        """Forget all entries after this index."""
        if self._last - after > 2 * len(self.entries):  # far apart: do not walk through indices that are not there
            self.entries = {index: entry for index, entry in self.entries.items() if index <= after}
        else:
            for index in range(after + 1, self._last + 1):
                self.entries.pop(index, None)
        self._last = min(self._last, after)

    def install(self, index: Index, epoch: Term) -> None:
        """Apply the mark that a checkpoint has replaced the log up to `index`.

        A log with the checkpoint's last entry keeps everything. A log with another entry at that index is dropped. A
        log without an entry there keeps the later entries.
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
        """Whether the log has another entry where a checkpoint of (index, epoch) ends. Only a checkpoint received from
        a leader can do that, and only if the process ended before the log said so."""
        entry = self.entries.get(index)
        return entry is not None and entry.epoch != epoch and self.installed != (index, epoch)

    def final_from(self, checkpoint: SnapshotMeta, engine: str) -> Index:
        """Return the start of the unbroken run of committed entries that ends at a checkpoint.

        In Raft the checkpoint's entry proves those before it. In Paxos a value of another ballot may have lost, unless
        this replica saw its slot chosen.
        """
        index = checkpoint.index
        while (entry := self.entries.get(index)) is not None:
            is_proved = self.is_chosen(entry) if engine == PAXOS else index < checkpoint.index
            if entry.epoch != checkpoint.epoch and not is_proved:
                break
            index -= 1
        return index + 1

    def above(self, index: Index) -> list[Entry]:
        """Return the entries after a checkpoint at `index` (0: none), and the unbroken run that leads up to it."""
        first = index + 1
        while first - 1 in self.entries and first > 1:
            first -= 1
        return [self.entries[i] for i in sorted(self.entries) if i >= first]
