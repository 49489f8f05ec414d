"""The write-ahead log: numbered segment files, and appending frames to them. No threads, no clock, no protocol.

`Wal.append` makes one frame of everything it is given and hands it to the disk in one write; `sync` makes it durable;
`trim` releases whole segments. `read_segment` checks a file from end to end. What the frames mean after a crash is
`recover`'s part; `record` draws the bytes of a frame.

**A segment file:**

    0            8        10         12    16   24            32             40      48               64
    | "zcwalseg" | format | reserved | crc | id | previous id | previous end | floor | cluster digest | frames …

    crc           crc32 of the header with these four bytes zero
    previous id   the segment before this one, 0 if the log begins here; previous end: where its valid frames end
    floor         no segment from here on is needed for indices <= floor: they are in earlier segments or in checkpoints

The links make the log a chain: a segment that is no longer linked to (set aside by an interrupted repair) does not
count, and a shortened middle segment is noticed even if it was cut between two frames.

A new segment is *begun* when its header and its first frame, written together, are valid. Before that the header is
absent, zero, that of an older segment (a recycled file), or valid without a frame after it; sectors are written as a
whole, so anything else is damage.

**Space.** Overwriting bytes that exist costs half of what a growing file costs per sync, but filling 8 MiB with zeros
takes 20 ms. So the active segment is filled with zeros ahead of the writes, in idle moments where there are any
(`fill_ahead`), and trimmed segments are recycled, old bytes and all: those need no filling. A file that grows makes the
file system commit its journal, and every sync on that file system waits for it (measured: 4.5 ms); so each filling is
as large as the file is by then, up to `FILL_BYTES_MAX`: few of them under load, little disk for a log that stays small.

**Order.**
1. A segment is synced before the next one begins.
2. The name of a new segment is synced into the directory before its first byte is written.
3. Before a segment is trimmed the active one is synced: it carries the hard state.
4. Nothing is ever written after bytes that a failed write or sync left uncertain: after the first failure every call
   raises that same error.
5. After each sync the watermark is rewritten; it is synced itself where the hard state has changed, so that this is
   durable twice before it counts. Its copy outside the data directory (`witness`) follows it.

**A buffered log** never syncs within `append`, so rules 1 and 2 do not hold for it. Instead, the frames of a new
segment say `synced == 0`, and the watermark does not name it, until its predecessor and its name are synced. No further
segment begins before that; the active one grows past its size. Such a log has no use for `fill_ahead`, and recycles
nothing: a power cut could undo a spare's renaming and leave frames in it that are valid for the next segment.

Threads: one at a time; the owner is the writer. In a buffered log, one call of `sync_to` or `trim` may run beside it.
"""

from __future__ import annotations

import re
import zlib
from array import array
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from struct import Struct
from typing import Final, TypeVar, TypeVarTuple

import msgspec

from zcluster.base.types import HardState, Index, Nanoseconds, SnapshotMeta, Term, WriteBatch
from zcluster.errors import Corrupt, FormatTooNew, StorageError, WrongCluster
from zcluster.storage import record
from zcluster.storage.disk import Buffer, Disk, storage_error
from zcluster.storage.policy import BUFFERED
from zcluster.storage.record import (
    FRAME_HEADER_BYTES,
    WATERMARK,
    WATERMARK_BYTES,
    LogFrame,
    Scan,
    StartMark,
    SyncWatermark,
    WalState,
    decode_watermark,
    encode_watermark,
    find_frames,
    scan_frames,
)

SEGMENT_MAGIC: Final = b"zcwalseg"
SEGMENT_FORMAT: Final = 1
SEGMENT_HEADER: Final = Struct("<8sHHIQQQQ16s")
SEGMENT_HEADER_BYTES: Final = SEGMENT_HEADER.size
SEGMENT_BYTES_MAX: Final = 2 << 30  # nothing we write is larger; a larger file is not read into memory

_NAME: Final = re.compile(r"(\d{10,})-(\d{20,})\.wal")
_SPARE: Final = re.compile(r"(\d{10,})\.spare")

DEFAULT_SEGMENT_BYTES: Final = 8 << 20
SEGMENT_BYTES_MIN: Final = 4096
ZERO_FILL_BYTES: Final = 256 << 10
FILL_BYTES_MAX: Final = 1 << 20
"""Writes wait for a filling: with 4 MiB the 99th percentile of 256 callers is a third higher, at the same rate."""
LARGE_FRAME_BYTES: Final = 768 << 10
"""After such a frame nothing is filled: to write its bytes twice costs more than to let the file grow."""
SPARES_MAX: Final = 4
SPAN_BYTES: Final = 256 << 10
"""The grain at which the log remembers where its entries lie: a read takes whole spans."""

_ZEROS: Final = bytes(ZERO_FILL_BYTES)

T = TypeVar("T")
Ts = TypeVarTuple("Ts")


class SegmentHeader(msgspec.Struct, frozen=True, gc=False):
    """The fields of the 64 bytes; see the module docstring."""

    id: int
    previous_id: int
    previous_end: int
    floor: Index


class Segment(msgspec.Struct, frozen=True):
    """One file as found on disk. blank: it was never begun. header: None if blank, or not valid."""

    id: int
    path: Path
    size: int
    header: SegmentHeader | None
    blank: bool
    scan: Scan

    def newest_frame(self) -> LogFrame | None:
        """The last frame with a valid header, wherever it is: the one that knows the newest hard state."""
        if self.scan.strays:
            return self.scan.strays[-1]
        return self.scan.last

    def has_frame_end(self, end: int) -> bool:
        """Whether the valid frames reach `end` exactly (more may follow). A link may name a header alone."""
        return end == SEGMENT_HEADER_BYTES or end in self.scan.ends

    def corrupt(self) -> Corrupt:
        """Return, without raising it, the error that says where this segment stops being readable."""
        if self.header is None:
            return Corrupt(self.path, 0, "the segment header is not readable")
        return Corrupt(self.path, self.scan.end, "a record of the log that had been synced is not readable")


def segment_name(segment_id: int, floor: Index) -> str:
    """`<id>-<first index>.wal`: the first index that may be put here, and the order of the files in a listing."""
    return f"{segment_id:010d}-{floor + 1:020d}.wal"


def spare_name(segment_id: int) -> str:
    """A trimmed segment that waits to be used again; the id only keeps names apart."""
    return f"{segment_id:010d}.spare"


def parse_segment_name(name: str) -> int | None:
    match = _NAME.fullmatch(name)
    return int(match[1]) if match else None


def is_spare_name(name: str) -> bool:
    return _SPARE.fullmatch(name) is not None


def encode_segment_header(header: SegmentHeader, digest: bytes) -> bytes:
    def pack(crc: int) -> bytes:
        return SEGMENT_HEADER.pack(
            SEGMENT_MAGIC,
            SEGMENT_FORMAT,
            0,
            crc,
            header.id,
            header.previous_id,
            header.previous_end,
            header.floor,
            digest,
        )

    return pack(zlib.crc32(pack(0)))


def decode_segment_header(path: Path, data: bytes, digest: bytes) -> SegmentHeader | None:
    """The header at the beginning of `data`; None if it is not one.

    Raises:
        FormatTooNew: A newer zcluster wrote the segment.
        WrongCluster: Raised for a readable header of another cluster.
    """
    if len(data) < SEGMENT_HEADER_BYTES or data[:8] != SEGMENT_MAGIC:
        return None
    _, format_, _, crc, id_, previous_id, previous_end, floor, found = SEGMENT_HEADER.unpack_from(data)
    blanked = data[:12] + bytes(4) + data[16:SEGMENT_HEADER_BYTES]
    if zlib.crc32(blanked) != crc:
        return None
    if format_ > SEGMENT_FORMAT:
        raise FormatTooNew(
            f"{path}: log format {format_}, but this zcluster supports only up to {SEGMENT_FORMAT}; start it with the "
            "version that wrote it"
        )
    if found != digest:
        raise WrongCluster(f"{path}: this segment belongs to another cluster")
    return SegmentHeader(id_, previous_id, previous_end, floor)


def read_bytes(disk: Disk, path: Path) -> bytes | None:
    """The whole file, but never more than a segment can be: None for a larger one."""
    handle = disk.open(path)
    try:
        size = disk.size(handle)
        return disk.pread(handle, size, 0) if size <= SEGMENT_BYTES_MAX else None
    finally:
        disk.close(handle)


def read_segment(disk: Disk, path: Path, segment_id: int, digest: bytes) -> Segment:
    """Check one file from end to end; damage is a result, not an error.

    Raises:
        FormatTooNew: A newer zcluster wrote the segment.
        WrongCluster: The segment's header names another cluster.
        OSError: The file cannot be opened or read.
    """
    data = read_bytes(disk, path)
    if data is None:
        return Segment(segment_id, path, 0, None, False, _unread([], True))
    header = decode_segment_header(path, data, digest)
    blank = False
    if header is None:
        blank = not any(data[:SEGMENT_HEADER_BYTES]) or len(data) < SEGMENT_HEADER_BYTES
    elif header.id != segment_id:  # a recycled file that got its new name but not yet its new header
        blank = header.id < segment_id
        header = None
    if header is not None:
        scan = scan_frames(data, SEGMENT_HEADER_BYTES, digest, segment_id)
        if scan.last is not None or scan.damaged:
            return Segment(segment_id, path, len(data), header, False, scan)
        blank = True
    # Nothing in the file counts as read; every frame is a stray, and those after the first prove damage.
    strays = find_frames(data, SEGMENT_HEADER_BYTES, digest, segment_id)
    blank = blank and not any(frame.synced > 0 for frame in strays)
    return Segment(segment_id, path, len(data), None, blank, _unread(strays, not blank))


def read_segments(disk: Disk, wal: Path, digest: bytes) -> list[Segment]:
    """Read all segments of a log, ascending by id. The errors are those of `read_segment`."""
    found = [(segment_id, name) for name in disk.listdir(wal) if (segment_id := parse_segment_name(name)) is not None]
    return [read_segment(disk, wal / name, segment_id, digest) for segment_id, name in sorted(found)]


def read_watermark(disk: Disk, wal: Path, digest: bytes, name: str = WATERMARK) -> SyncWatermark | None:
    """Read the sync watermark. Return None if it is missing or damaged; recovery then relies on the log alone.

    Raises:
        FormatTooNew: A newer zcluster wrote the watermark.
        OSError: The watermark's file cannot be opened or read.
    """
    path = wal / name
    if not disk.exists(path):
        return None
    handle = disk.open(path)
    try:
        return decode_watermark(path, disk.pread(handle, WATERMARK_BYTES, 0), digest)
    finally:
        disk.close(handle)


def _unread(strays: list[LogFrame], damaged: bool) -> Scan:
    """Return the scan of a segment in which no frame counts as read."""
    return Scan(array("I"), array("I"), None, 0, strays, damaged)


class FrameRange(msgspec.Struct, gc=False):
    """Whole frames in the bytes [start, end) of a segment, whose entries have indices from `first` to `last`."""

    start: int
    end: int
    first: Index
    last: Index


class LiveSegment(msgspec.Struct):
    """A segment in use. max_index: the highest index ever put there (0: none). size: of the file, known once the next
    segment has begun. spans: where its entries lie, for `log_reader`."""

    id: int
    path: Path
    max_index: Index = 0
    size: int = 0
    spans: list[FrameRange] = msgspec.field(default_factory=list)

    def note_frame(self, start: int, end: int, first: Index, last: Index) -> None:
        """Record that the frame in the bytes [start, end) puts entries with indices from `first` to `last`."""
        self.max_index = max(self.max_index, last)
        if self.spans and end - (span := self.spans[-1]).start <= SPAN_BYTES:
            span.end, span.first, span.last = end, min(span.first, first), max(span.last, last)
        else:
            self.spans.append(FrameRange(start, end, first, last))


class WalPosition(msgspec.Struct, kw_only=True):
    """Where a log continues: made by recovery, or empty for a new log.

    segments: oldest first, the active one last; offset: end of its valid frames; size: of the active file.
    link: (id, end) that the next segment's header names as its predecessor, where there is no active segment.
    floor: the highest index that may be needed from somewhere else than later segments; see the module docstring.
    watermark: the one on disk, if it agrees with the log. witness: the file that gets a copy of each watermark.
    start: the mark of the previous start; boot_id, suspect_after: for that of this one.
    """

    segments: list[LiveSegment] = msgspec.field(default_factory=list)
    next_id: int = 1
    offset: int = 0
    size: int = 0
    link: tuple[int, int] | None = (0, 0)
    floor: Index = 0
    state: WalState = WalState()
    watermark: SyncWatermark | None = None
    witness: Path | None = None
    start: StartMark
    boot_id: str
    suspect_after: Term | None = None
    spares: list[Path] = msgspec.field(default_factory=list)


class SyncPoint(msgspec.Struct, frozen=True, gc=False):
    """A segment's open file, and the watermark that a sync of it will justify."""

    path: Path
    handle: int
    watermark: SyncWatermark
    predecessor: SyncPoint | None


class Wal:
    """One log, positioned for appending. Every method may raise StorageError; after that all of them do."""

    def __init__(self, disk: Disk, directory: Path, digest: bytes, position: WalPosition, segment_bytes: int) -> None:
        assert segment_bytes >= SEGMENT_BYTES_MIN
        assert bool(position.segments) or position.link is not None
        self.disk = disk
        self.directory = directory
        self.segment_bytes = segment_bytes
        self.state = position.state
        self.start = position.start
        self._boot_id = position.boot_id
        self._suspect_after = position.suspect_after
        self.failed: StorageError | None = None
        self.bytes_written = 0
        self._digest = digest
        self._segments = position.segments
        self._next_id = position.next_id
        self._spares = position.spares
        self._highest = position.floor  # the highest index ever put, or covered by an installed checkpoint
        self._start_pending = True
        self._link = position.link  # set: the next append begins a segment
        self._handle = -1
        self._offset = position.offset
        self._filled = position.size  # the file holds bytes (zeros, old frames) up to here
        self._large = False  # the last frame was
        self._synced = position.offset
        self._is_buffered = False
        self.unsynced_predecessor: SyncPoint | None = None
        self._watermark = position.watermark
        self._watermark_paths = [path for path in (directory / WATERMARK, position.witness) if path is not None]
        self._watermark_handles: dict[Path, int] = {}
        if self._link is None:
            self._handle = self._attempt("open", self._segments[-1].path, disk.open, self._segments[-1].path)

    # -- what the writer and the status page read ---------------------------------------------------------------------

    @property
    def unsynced_bytes(self) -> int:
        """Those of the active segment."""
        return self._offset - self._synced

    @property
    def needs_filling(self) -> bool:
        """Whether `fill_ahead` has work: too few zeros are left ahead of the next write."""
        return (
            self._filled - self._offset < ZERO_FILL_BYTES // 2
            and self._link is None
            and not self._is_buffered
            and not self._large
            and self._filled < self.segment_bytes
        )

    @property
    def segments(self) -> Sequence[LiveSegment]:
        """The segments in use, oldest first. The same list stays up to date."""
        return self._segments

    @property
    def active_path(self) -> Path:
        return self._segments[-1].path if self._segments else self.directory

    @property
    def hard_state(self) -> HardState:
        return HardState(self.state.term, self.state.voted_for)

    # -- appending ----------------------------------------------------------------------------------------------------

    def begin_mode(self, durability: str) -> None:
        """From the next append on, mark the log as written by this start of the process, in this durability mode.
        (Until then the previous start's mark stays in force, so that a crash is judged by its mode and boot once
        more.)"""
        self.start = StartMark(self._boot_id, durability, self._suspect_after)
        self._is_buffered = durability.startswith(BUFFERED)
        self._start_pending = True

    def append(self, batches: Iterable[WriteBatch]) -> int:
        """Write the batches as one frame; returns its bytes. Accepted by the operating system, not yet synced."""
        parts: list[bytes] = []
        state = self.state
        highest = 0
        indices: list[Index] = []
        for batch in batches:
            if batch.snapshot is not None:
                parts.append(_installed_record(batch.snapshot))
                highest = max(highest, batch.snapshot.index)
            state = _next_state(state, batch)
            if batch.truncate_after is not None:
                parts.append(record.truncate_record(batch.truncate_after))
            for entry in batch.entries:
                parts += record.put_record(entry)
                indices.append(entry.index)
            if batch.chosen:
                parts.append(record.mark_record(record.MARK_CHOSEN, batch.chosen, self._highest))
            if batch.sound:
                self._suspect_after = None
                self.start = StartMark(self.start.boot_id, self.start.durability)
                parts.append(record.start_record(self.start))
        written = self._write_frame(parts, state)
        segment = self._segments[-1]
        if indices:
            start = max(self._offset - written, SEGMENT_HEADER_BYTES)
            segment.note_frame(start, self._offset, min(indices), max(indices))
        self._highest = max(self._highest, highest, segment.max_index)
        return written

    def mark_clean_stop(self, now: Nanoseconds) -> None:
        """The last frame of an orderly stop at `now` (monotonic); the caller syncs before and after."""
        self._write_frame([record.mark_record(record.MARK_CLEAN_STOP, now, self._highest)], self.state)

    def sync(self) -> None:
        """Make everything appended durable. A failure is final."""
        if self._link is None and self._synced != self._offset:
            self._sync_segment()

    def renew_watermark(self) -> None:
        """Write and sync the watermark, whatever its files seem to hold. The log must be synced."""
        self._watermark = None
        self._write_watermark(self.sync_point().watermark)

    def sync_point(self) -> SyncPoint:
        """Return the present end of the log, for `sync_to` and then `note_synced`. Its files stay open until then."""
        active = self._segments[-1]
        watermark = SyncWatermark(active.id, self._offset, self.state)
        return SyncPoint(active.path, self._handle, watermark, self.unsynced_predecessor)

    def sync_to(self, point: SyncPoint) -> None:
        """Make the log durable up to `point`. It changes nothing that `append` uses, unless it fails."""
        if point.predecessor is not None:
            self._attempt("sync", point.predecessor.path, self.disk.fdatasync, point.predecessor.handle)
            self._sync_directory()
        self._attempt("sync", point.path, self.disk.fdatasync, point.handle)
        self._write_watermark(point.watermark)

    def note_synced(self, point: SyncPoint) -> None:
        """Let later frames vouch for what `sync_to` has made durable."""
        if point.watermark.segment_id == self._segments[-1].id:
            self._synced = point.watermark.end
        if point.predecessor is not None:
            self.unsynced_predecessor = None
            self.disk.close(point.predecessor.handle)

    def fill_ahead(self) -> bool:
        """Fill the file further with zeros if little is left; for idle moments. Returns whether there was work."""
        if not self.needs_filling:
            return False
        count = min(max(ZERO_FILL_BYTES, self._filled), FILL_BYTES_MAX, self.segment_bytes - self._filled)
        zeros = [_ZEROS[: count - start] for start in range(0, count, ZERO_FILL_BYTES)]
        self._attempt("fill", self.active_path, self.disk.pwritev, self._handle, zeros, self._filled)
        self._filled += count
        self._sync_segment()
        return True

    # -- forgetting ---------------------------------------------------------------------------------------------------

    def trim(self, keep_from: Index) -> int:
        """Drop the oldest segments that hold nothing at or above `keep_from`; returns how many. The last one stays."""
        count_max = len(self._segments) - 1
        if self.unsynced_predecessor is not None:  # a power cut may make it the last one again
            count_max -= 1
        count = 0
        while count < count_max and self._segments[count].max_index < keep_from:
            count += 1
        if self._link is not None or count == 0:
            return 0
        if not self._is_buffered:
            self.sync()  # the segments that go may carry the only synced hard state
        for segment in self._segments[:count]:
            self._attempt("recycle", segment.path, self._recycle, segment)
        del self._segments[:count]
        self._sync_directory()
        return count

    def close(self) -> None:
        """Release the files; nothing is synced."""
        handles = [self._handle, *self._watermark_handles.values()]
        if self.unsynced_predecessor is not None:
            handles.append(self.unsynced_predecessor.handle)
        self._handle, self._watermark_handles, self.unsynced_predecessor = -1, {}, None
        for handle in handles:
            if handle >= 0:
                self.disk.close(handle)
        self.failed = self.failed or StorageError(f"{self.directory}: the log is closed")

    # -- inside -------------------------------------------------------------------------------------------------------

    def _write_frame(self, parts: Sequence[bytes], state: WalState) -> int:
        """Write the records as one frame, beginning a new segment if necessary, and return the bytes written.

        The start mark is put first in a new segment and in the first frame of a start. Zeros that fill the file ahead
        may go with the same write, and are not counted.
        """
        payload = b"".join(parts)
        if self._start_pending:
            payload = record.start_record(self.start) + payload
        if self._link is None and not self._fits(len(payload)) and self.unsynced_predecessor is None:
            self._finish_segment()
        buffers: list[Buffer] = []
        if self._link is not None:
            buffers.append(self._begin_segment(self._link))
            if not self._start_pending:
                payload = record.start_record(self.start) + payload
        active = self._segments[-1]
        place = SEGMENT_HEADER_BYTES if buffers else self._offset
        header = record.encode_frame_header(self._digest, active.id, place, self._synced, state, payload)
        end = place + len(header) + len(payload)
        buffers += (header, payload)
        filled = max(self._filled, end)
        self._large = len(payload) >= LARGE_FRAME_BYTES
        if self._filled < end < self.segment_bytes and not self._large:
            filled = min(end + ZERO_FILL_BYTES, self.segment_bytes)
            buffers.append(_ZEROS[: filled - end])
        self._attempt("write", active.path, self.disk.pwritev, self._handle, buffers, self._offset)
        written = end - self._offset
        self._offset, self._filled = end, filled
        self._link = None
        self._start_pending = False
        self.state = state
        self.bytes_written += written
        return written

    def _sync_segment(self) -> None:
        point = self.sync_point()
        self.sync_to(point)
        self.note_synced(point)

    def _sync_directory(self) -> None:
        self._attempt("sync", self.directory, self.disk.fsync_directory, self.directory)

    def _write_watermark(self, watermark: SyncWatermark) -> None:
        """Write to the watermark's files how far the log is synced. Sync them only if the hard state has changed."""
        before = self._watermark
        if watermark == before:
            return
        if not self._watermark_handles:
            for path in self._watermark_paths:
                self._watermark_handles[path] = self._attempt("create", path, self._open_watermark, path)
        data = encode_watermark(watermark, self._digest)
        is_new_state = before is None or before.state != watermark.state
        for path, handle in self._watermark_handles.items():
            self._attempt("write", path, self.disk.pwritev, handle, [data], 0)
            if is_new_state:
                self._attempt("sync", path, self.disk.fdatasync, handle)
        self._watermark = watermark

    def _open_watermark(self, path: Path) -> int:
        if self.disk.exists(path):
            return self.disk.open(path)
        handle = self.disk.open(path, create=True)
        self.disk.fsync_directory(path.parent)
        return handle

    def _fits(self, payload_bytes: int) -> bool:
        end = self._offset + FRAME_HEADER_BYTES + payload_bytes
        return end <= self.segment_bytes or end <= self._filled

    def _finish_segment(self) -> None:
        """Sync and close the active segment. A buffered log leaves both to its next sync."""
        if self._is_buffered:
            self.unsynced_predecessor = self.sync_point()
        else:
            self.sync()
        self._segments[-1].size = self._filled
        self._link = (self._segments[-1].id, self._offset)
        handle, self._handle = self._handle, -1
        if not self._is_buffered:
            self.disk.close(handle)

    def _begin_segment(self, link: tuple[int, int]) -> bytes:
        """Create the next segment's file. Return the header that goes before the first frame."""
        segment_id = self._next_id
        path = self.directory / segment_name(segment_id, self._highest)
        self._attempt("create", path, self._create, path)
        self._next_id += 1
        self._segments.append(LiveSegment(segment_id, path))
        self._offset = self._synced = 0
        return encode_segment_header(SegmentHeader(segment_id, *link, self._highest), self._digest)

    def _create(self, path: Path) -> None:
        """Open a new segment's file as the active one, reusing a spare file if there is one."""
        if self._spares and not self._is_buffered:
            self.disk.rename(self._spares.pop(), path)
        self._handle = self.disk.open(path, create=True)
        if self.unsynced_predecessor is None:
            self.disk.fsync_directory(self.directory)
        self._filled = self.disk.size(self._handle)

    def _recycle(self, segment: LiveSegment) -> None:
        """Keep a trimmed segment's file as a spare, or delete it if no spare is needed or it is oversized."""
        if self._is_buffered or len(self._spares) >= SPARES_MAX or segment.size > 2 * self.segment_bytes:
            self.disk.unlink(segment.path)
            return
        spare = self.directory / spare_name(segment.id)
        self.disk.rename(segment.path, spare)
        self._spares.append(spare)

    def _attempt(self, action: str, path: Path, call: Callable[[*Ts], T], *arguments: *Ts) -> T:
        """Make a disk call. An OSError becomes a StorageError, which every later call raises without trying."""
        if self.failed is not None:
            raise self.failed
        try:
            return call(*arguments)
        except OSError as error:
            self.failed = storage_error(action, path, error)
            raise self.failed from error


def _installed_record(meta: SnapshotMeta) -> bytes:
    return record.mark_record(record.MARK_INSTALLED, meta.index, meta.epoch)


def _next_state(state: WalState, batch: WriteBatch) -> WalState:
    """The hard state after `batch`. Asserts that neither term nor incarnation falls: that would break a promise."""
    if batch.hard_state is None and batch.incarnation is None and batch.repair is None:
        return state
    hard = batch.hard_state or HardState(state.term, state.voted_for)
    incarnation = state.incarnation if batch.incarnation is None else batch.incarnation
    assert hard.term >= state.term, "the term never falls"
    assert incarnation >= state.incarnation, "the incarnation never falls"
    repair = state.repair if batch.repair is None else batch.repair
    return WalState(hard.term, hard.voted_for, incarnation, repair)


# Former name, kept for released programs.
Span = FrameRange
