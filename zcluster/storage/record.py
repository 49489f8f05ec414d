"""The bytes of the log: frames, records and the sync watermark; and the rule that tells a torn tail from damage.

A *frame* is the data that one write puts into a segment: a group of queued batches, under one checksum. So a
frame is recovered either completely or not at all. Each frame repeats the whole hard state in its header, at the cost
of a few bytes per write. The newest readable frame therefore gives the term and the vote, whatever damage there is
elsewhere.

Frame (little endian, 36 bytes of header):

    0      4            8             12       16       20            24     32         34      35         36
    | "…"  | header crc | payload crc | length | synced | incarnation | term | voted_for | flags | reserved | payload …

    header crc    crc32 of bytes 8..36     \\ both start from crc32(cluster, segment id, offset of the frame): a frame
    payload crc   crc32 of the payload     /  copied from another segment, place or cluster does not match
    length        bytes of payload
    synced        everything in this segment below this offset was synced before this frame was written
    flags         bit 0: repair mode

The payload is a sequence of records, each with a header of 24 bytes:

    0      1      2          4        8       16      24
    | type | kind | reserved | length | index | epoch | body …

    PUT       kind, index, epoch and body are those of the entry; a later PUT of the same index wins
    TRUNCATE  forget all entries after `index`
    MARK      kind START: body is a msgpack `StartMark`; first record of each segment and of each start of the process
              kind INSTALLED: the checkpoint (index, epoch) has replaced the log up to `index`
              kind CHOSEN: the slots up to `index` are chosen; `recover` decides which stored values are the chosen ones
              kind CLEAN_STOP: the last record of a clean stop, synced; `index` is the time, in monotonic nanoseconds
              In CHOSEN and CLEAN_STOP, `epoch` holds the highest index in any earlier frame, or 0 if that is unknown
              (see `salvage`).

**The torn-tail rule.** Reading stops at the first offset where no valid frame begins. If a valid frame header further
on has a `synced` above that offset, then synced bytes have been lost, which is *damage*. If there is no such header,
and the sync watermark does not cover the missing bytes either, they count as never synced. These bytes are a *torn
tail*, which recovery truncates. In the weak durability modes (all but `fsync`), several frames may be unsynced at once,
and any subset of them may survive a power cut. The rule holds in those modes too.

**The sync watermark** extends this rule to the cases in which no later frame can give evidence: damage to the last
frame, and the loss of the whole newest segment. It is a single record in a file of its own, `wal/proof`:

    0            8        10         12    16           24    32            36     44          46      47       63
    | "zcwproof" | format | reserved | crc | segment id | end | incarnation | term | voted_for | flags | digest |

    crc   crc32 of the record with these four bytes zero
    end   everything in this segment below it was synced before this record was written

The watermark is overwritten in place. Its 63 bytes lie in one sector, so a crash leaves either the old or the new
record. It is rewritten after each sync of the log, but is itself synced only when the hard state has changed or
recovery renews it. So each hard state is durable in two places. After a crash, the watermark may be behind the log. It
is ahead of the log only after damage (see also `salvage`). A stale watermark proves less, but is still true.

Pure: bytes in, bytes out; no disk, no clock.
"""

from array import array
from collections.abc import Iterator
from hashlib import blake2b
from pathlib import Path
from struct import Struct
from typing import Final, NamedTuple

import msgspec

from zcluster.base import wire
from zcluster.base.checksum import crc32
from zcluster.base.types import Entry, Index, ReplicaId, Term
from zcluster.errors import Corrupt, FormatTooNew

MAGIC: Final = b"\xf5zC\x1b"
FRAME_HEADER: Final = Struct("<4sIIIIIQHBB")
RECORD_HEADER: Final = Struct("<BBHIQQ")
FRAME_HEADER_BYTES: Final = FRAME_HEADER.size
RECORD_HEADER_BYTES: Final = RECORD_HEADER.size
PAYLOAD_BYTES_MAX: Final = 1 << 30  # a larger frame means a bug in zcluster, or damage
KIND_MAX: Final = 255

PUT: Final = 1
TRUNCATE: Final = 2
MARK: Final = 3

MARK_START: Final = 1
MARK_INSTALLED: Final = 2
MARK_CLEAN_STOP: Final = 3
MARK_CHOSEN: Final = 4

_COVERED: Final = Struct("<IIIIQHBB")  # the part of the frame header under the header checksum
_SEED: Final = Struct("<8sQQ")
_COVERED_FROM: Final = FRAME_HEADER_BYTES - _COVERED.size
_COPY_MAX: Final = 4096
_FLAG_REPAIR: Final = 1

WATERMARK: Final = "proof"
"""Name of the watermark's file, in the directory of the log."""
WATERMARK_FORMAT: Final = 1
WATERMARK_BYTES: Final = 63
_WATERMARK_MAGIC: Final = b"zcwproof"
_WATERMARK: Final = Struct("<8sHHIQQIQHB16s")


class WalState(msgspec.Struct, frozen=True, gc=False):
    """The hard state, with the incarnation and the repair flag, as every frame header stores it."""

    term: Term = 0
    voted_for: ReplicaId = 0
    incarnation: int = 0
    repair: bool = False


class StartMark(msgspec.Struct, frozen=True, array_like=True):
    """The body of a START record: the boot id and the durability mode of the process that writes the next frames.

    If `suspect_after` is not None, the log may lack acknowledged entries until it holds an entry of a higher epoch than
    `suspect_after`.
    """

    boot_id: str
    durability: str
    suspect_after: Term | None = None


class LogFrame(msgspec.Struct, frozen=True, gc=False):
    """A frame whose header is valid; `valid` says whether its payload is also valid."""

    offset: int
    start: int
    end: int
    synced: int
    incarnation: int
    term: Term
    voted_for: ReplicaId
    flags: int
    valid: bool

    @property
    def state(self) -> WalState:
        return WalState(self.term, self.voted_for, self.incarnation, bool(self.flags & _FLAG_REPAIR))


def cluster_digest(cluster_id: str) -> bytes:
    """16 bytes that identify the cluster in segment headers and checksums."""
    return blake2b(cluster_id.encode(), digest_size=16).digest()


def encode_frame_header(
    digest: bytes, segment_id: int, offset: int, synced: int, state: WalState, payload: bytes
) -> bytes:
    """Return the 36-byte header for a frame that holds `payload` and begins at `offset` in the segment."""
    assert len(payload) <= PAYLOAD_BYTES_MAX, "the writer bounds its groups"
    assert synced <= offset
    seed = crc32(_SEED.pack(digest[:8], segment_id, offset))
    covered = _COVERED.pack(
        crc32(payload, seed),
        len(payload),
        synced,
        state.incarnation,
        state.term,
        state.voted_for,
        _FLAG_REPAIR if state.repair else 0,
        0,
    )
    return MAGIC + crc32(covered, seed).to_bytes(4, "little") + covered


def decode_frame(data: bytes, offset: int, digest: bytes, segment_id: int, data_offset: int = 0) -> LogFrame | None:
    """Return the frame that begins at `offset`, or None if the bytes there are not a valid header for that offset.

    `data` begins at `data_offset` of the segment; all other offsets are relative to `data`. The length field is used
    only after the header's checksum has been verified.
    """
    start = offset + FRAME_HEADER_BYTES
    if start > len(data) or data[offset : offset + 4] != MAGIC:
        return None
    _, header_crc, payload_crc, length, synced, incarnation, term, voted_for, flags, _ = FRAME_HEADER.unpack_from(
        data, offset
    )
    seed = crc32(_SEED.pack(digest[:8], segment_id, data_offset + offset))
    if crc32(data[offset + _COVERED_FROM : start], seed) != header_crc:
        return None
    end = start + length
    # Slicing bytes makes a copy. That is cheaper than a memoryview for small frames, but not for large ones.
    payload = data[start:end] if length < _COPY_MAX else memoryview(data)[start:end]
    valid = end <= len(data) and crc32(payload, seed) == payload_crc
    return LogFrame(offset, start, end, synced, incarnation, term, voted_for, flags, valid)


def frame_term(data: bytes, offset: int) -> Term:
    """Return the term in the header of the frame at `offset`, which is known to be valid."""
    *_, term, _voted_for, _flags, _reserved = FRAME_HEADER.unpack_from(data, offset)
    return int(term)


class Scan(NamedTuple):
    """The frames that were found in a segment's bytes.

    Attributes:
        starts, ends: The payload offsets of the unbroken run of valid frames at the beginning of the segment. They are
            arrays because there may be a hundred thousand frames.
        last: The last frame of that run.
        end: The offset at which that run ends.
        strays: The frames with a valid header that lie anywhere after that run.
        damaged: A stray frame proves that the unreadable bytes at `end` had been synced.
    """

    starts: array[int]
    ends: array[int]
    last: LogFrame | None
    end: int
    strays: list[LogFrame]
    damaged: bool


def scan_frames(data: bytes, begin: int, digest: bytes, segment_id: int) -> Scan:
    """Read frames from `begin` until the first bad one, then apply the torn-tail rule to the rest.

    After the first bad frame, only the offsets that hold `MAGIC` are tried, so the time is linear in the size of
    `data`.
    """
    starts, ends = array("I"), array("I")
    last: LogFrame | None = None
    end = begin
    while (frame := decode_frame(data, end, digest, segment_id)) is not None and frame.valid:
        last = frame
        end = frame.end
        starts.append(frame.start)
        ends.append(end)
    strays = find_frames(data, end, digest, segment_id)
    return Scan(starts, ends, last, end, strays, any(stray.synced > end for stray in strays))


def find_frames(data: bytes, begin: int, digest: bytes, segment_id: int) -> list[LogFrame]:
    """Return all frames with a valid header at any offset from `begin` on, except inside another valid frame."""
    found: list[LogFrame] = []
    place = data.find(MAGIC, begin)
    while place >= 0:
        frame = decode_frame(data, place, digest, segment_id)
        following = place + 1
        if frame is not None:
            found.append(frame)
            if frame.valid:
                following = frame.end
        place = data.find(MAGIC, following)
    return found


def put_record(entry: Entry) -> tuple[bytes, bytes]:
    """Return the header and the body of an entry's PUT record separately, so that a large body is copied only once."""
    assert 0 <= entry.kind <= KIND_MAX
    return RECORD_HEADER.pack(PUT, entry.kind, 0, len(entry.data), entry.index, entry.epoch), entry.data


def truncate_record(after: Index) -> bytes:
    return RECORD_HEADER.pack(TRUNCATE, 0, 0, 0, after, 0)


def mark_record(kind: int, index: Index = 0, epoch: Term = 0, body: bytes = b"") -> bytes:
    return RECORD_HEADER.pack(MARK, kind, 0, len(body), index, epoch) + body


def start_record(start: StartMark) -> bytes:
    return mark_record(MARK_START, body=msgspec.msgpack.encode(start))


def decode_start(path: Path, offset: int, body: bytes) -> StartMark:
    try:
        return msgspec.msgpack.decode(body, type=StartMark)
    except wire.DecodeError as error:
        raise Corrupt(path, offset, f"unreadable start mark: {error}") from error


def decode_records(path: Path, data: bytes, start: int, end: int) -> Iterator[tuple[int, int, int, int, bytes]]:
    """Yield (type, kind, index, epoch, body) for each record in a valid frame's payload.

    Raises:
        Corrupt: If the records do not fill the payload exactly.
        FormatTooNew: A record has an unknown type, or a MARK record has an unknown kind.
    """
    unpack = RECORD_HEADER.unpack_from
    while start < end:
        body = start + RECORD_HEADER_BYTES
        if body > end:
            raise Corrupt(path, start, "a record ends in its header")
        kind_of_record, kind, _, length, index, epoch = unpack(data, start)
        following = body + length
        if following > end:
            raise Corrupt(path, start, f"a record of {length} bytes extends past its frame")
        if not PUT <= kind_of_record <= MARK or (kind_of_record == MARK and kind > MARK_CHOSEN):
            raise FormatTooNew(
                f"{path}: unknown record ({kind_of_record}, {kind}) at byte {start}; "
                "this data directory was written by a newer version of zcluster"
            )
        yield kind_of_record, kind, index, epoch, data[body:following]
        start = following


class SyncWatermark(msgspec.Struct, frozen=True):
    """How far the log was synced, and the last hard state; the module docstring shows the layout."""

    segment_id: int
    end: int
    state: WalState


def encode_watermark(watermark: SyncWatermark, digest: bytes) -> bytes:
    state = watermark.state
    flags = _FLAG_REPAIR if state.repair else 0
    blank = _WATERMARK.pack(
        _WATERMARK_MAGIC,
        WATERMARK_FORMAT,
        0,
        0,
        watermark.segment_id,
        watermark.end,
        state.incarnation,
        state.term,
        state.voted_for,
        flags,
        digest,
    )
    return blank[:12] + crc32(blank).to_bytes(4, "little") + blank[16:]


def decode_watermark(path: Path, data: bytes, digest: bytes) -> SyncWatermark | None:
    """Decode a watermark. Return None if the record is incomplete, is damaged or belongs to another cluster.

    Raises:
        FormatTooNew: A newer zcluster wrote the record.
    """
    if len(data) != WATERMARK_BYTES or data[:8] != _WATERMARK_MAGIC:
        return None
    _, format_, _, crc, segment_id, end, incarnation, term, voted_for, flags, found = _WATERMARK.unpack(data)
    if crc32(data[:12] + bytes(4) + data[16:]) != crc or found != digest:
        return None
    if format_ > WATERMARK_FORMAT:
        raise FormatTooNew(f"{path}: format {format_}; this data directory was written by a newer version of zcluster")
    return SyncWatermark(segment_id, end, WalState(term, voted_for, incarnation, bool(flags & _FLAG_REPAIR)))


def later_state(one: WalState, other: WalState) -> WalState:
    """Merge two hard states into the later one: the higher term wins, and in the same term a vote wins over none.

    The result has the higher incarnation, and has the repair flag if either state has it.
    """
    term, voted_for = max((one.term, one.voted_for), (other.term, other.voted_for))
    return WalState(term, voted_for, max(one.incarnation, other.incarnation), one.repair or other.repair)
