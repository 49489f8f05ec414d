"""Keep the intact part of the log after damage, if a checkpoint covers the damaged part.

    found       | frames … | unreadable | frames that continue the checkpoint … |
    salvaged    | filler                | frames that continue the checkpoint … |

A *run* is an unbroken sequence of valid frames, which may span several segments. If a run continues from the
checkpoint, the run's first segment is replaced by a copy in which a filler frame covers everything before the run.
Frames keep their offsets, and therefore their checksums. The result looks like a trimmed log, so `recover` needs no
special rule for it, and handles any damage after the run as usual.

An unreadable frame may have held any entries. To prove that nothing is lost, the run must give an upper *bound* on the
indices in the frames before it. The run must also contain every index between the checkpoint and that bound. Each of
these gives a bound:

* a segment's floor, and the TRUNCATE, CHOSEN and CLEAN_STOP records (`record`);
* any entry, if the log has no holes, as in Raft or on a Paxos replica that is the only voter.

If this proof or the last START record is missing, the run is still kept, but the replica starts in repair mode. A sole
voter does not need that START record.
"""

from collections.abc import Iterator
from typing import NamedTuple

import msgspec

from zcluster.base.types import KIND_CONFIG, NEVER, PAXOS, Identity, Index, SnapshotMeta, Term
from zcluster.storage import record
from zcluster.storage.checkpoint import DAMAGED, replace_file
from zcluster.storage.disk import Buffer, Disk
from zcluster.storage.record import FRAME_HEADER_BYTES, RECORD_HEADER_BYTES, WATERMARK, LogFrame, SyncWatermark
from zcluster.storage.wal import SEGMENT_HEADER_BYTES, Segment, SegmentHeader, encode_segment_header, read_bytes


class _Run(msgspec.Struct):
    """A summary of one run: an unbroken sequence of valid frames.

    Attributes:
        segment, first: the segment and the frame with which the run begins.
        end: the segment id and the offset at which the run ends.
        inherited: the START record of the process that wrote the run's first frame, if an earlier run contains it.
        start: the START record of the process that wrote the run's last frame, if it is known.
        incarnation: the incarnation in the run's last frame.
        epochs: for each index, the epoch of the last entry that the run wrote there.
        bound: an upper bound on the indices in the frames before the run.
        installed: the highest index in the run's INSTALLED records.
        last_change: the highest index of a membership change in the run.
    """

    segment: Segment
    first: LogFrame
    end: tuple[int, int] = (0, 0)
    inherited: bytes = b""
    start: bytes = b""
    incarnation: int = 0
    epochs: dict[Index, Term] = {}
    bound: Index = NEVER
    installed: Index = 0
    last_change: Index = 0

    def add(self, segment: Segment, data: bytes, frame: LogFrame) -> None:
        self.end, self.incarnation = (segment.id, frame.end), frame.incarnation
        if segment.header is not None and frame.offset == SEGMENT_HEADER_BYTES:
            self.bound = min(self.bound, segment.header.floor)
        for type_, kind, index, epoch, body in record.decode_records(segment.path, data, frame.start, frame.end):
            if type_ == record.PUT:
                self.epochs[index] = epoch
                if kind == KIND_CONFIG:
                    self.last_change = max(self.last_change, index)
            elif type_ == record.TRUNCATE:
                self.bound = min(self.bound, index)
            elif kind == record.MARK_START:
                self.start = record.mark_record(kind, body=body)
            elif kind == record.MARK_INSTALLED:
                self.installed = max(self.installed, index)
            elif epoch:
                self.bound = min(self.bound, epoch)


class _Verdict(NamedTuple):
    """The checkpoint that a salvaged log would need, and whether the log would be complete.

    Attributes:
        floor: the log needs a checkpoint at or above this index.
        is_complete: it is proven that the log and that checkpoint together lack nothing.
    """

    floor: Index
    is_complete: bool


def salvage(
    disk: Disk, segments: list[Segment], synced: SyncWatermark, checkpoint: SnapshotMeta, identity: Identity
) -> bool:
    """Make the log begin with the newest run that continues from `checkpoint`. Return whether a file was changed.

    Args:
        segments: all segments that have been written to, ascending by id.
        synced: how far the log is known to have been synced, and its newest hard state.
    """
    digest = record.cluster_digest(identity.cluster_id)
    for run in reversed(_read_runs(disk, segments, digest)):
        if (run.segment.id, run.first.offset) > (synced.segment_id, synced.end):
            continue  # the run lies after a torn tail
        verdict = _judge(run, checkpoint, identity)
        if verdict is None:
            continue
        header = run.segment.header
        if header is not None and run.first.offset == SEGMENT_HEADER_BYTES and header.floor <= checkpoint.index:
            return False  # the log can begin with this segment without any change
        # The proof may rely on unsynced frames, so advance the watermark past them: their loss then counts as damage.
        # Without a proof, let the watermark name a segment that does not exist. Recovery then finds that segment
        # missing, even after a crash, and asks for a repair.
        segment_id, end = max(run.end, (synced.segment_id, synced.end))
        if not verdict.is_complete:
            segment_id = max(segment_id, segments[-1].id) + 1
        mark = SyncWatermark(segment_id, end, synced.state)
        replace_file(disk, run.segment.path.with_name(WATERMARK), [record.encode_watermark(mark, digest)])
        _begin_with(disk, run, verdict.floor, digest)
        return True
    return False


def _linked(segments: list[Segment]) -> Iterator[tuple[Segment, int]]:
    """Yield the segments that no repair has dropped from the chain, newest first, each with its end offset."""
    link: SegmentHeader | None = None
    for segment in reversed(segments):
        if link is None or segment.id < link.previous_id:
            yield segment, segment.size
        elif segment.id == link.previous_id:
            yield segment, link.previous_end
        else:
            continue
        link = segment.header


def _read_runs(disk: Disk, segments: list[Segment], digest: bytes) -> list[_Run]:
    """Return the runs of the log, oldest first."""
    runs: list[_Run] = []
    for segment, end in reversed(list(_linked(segments))):
        data = read_bytes(disk, segment.path) or b""
        for frame in record.find_frames(data, SEGMENT_HEADER_BYTES, digest, segment.id):
            if not frame.valid or frame.end > end:
                continue
            follows = (segment.id, frame.offset)
            if segment.header is not None and frame.offset == SEGMENT_HEADER_BYTES:
                follows = (segment.header.previous_id, segment.header.previous_end)
            if not runs or runs[-1].end != follows:
                start = runs[-1].start if runs and runs[-1].incarnation == frame.incarnation else b""
                if len(start) > _filler_room(frame):
                    start = b""
                runs.append(_Run(segment, frame, inherited=start, start=start))
            runs[-1].add(segment, data, frame)
    return runs


def _judge(run: _Run, checkpoint: SnapshotMeta, identity: Identity) -> _Verdict | None:
    """Return the verdict on a log that begins with `run`, or None if the run does not continue from the checkpoint."""
    covered, epochs = checkpoint.index, run.epochs
    is_alone = checkpoint.configuration.voters == (identity.replica_id,) and run.last_change <= covered
    bound = run.bound
    if epochs and (identity.engine != PAXOS or is_alone):
        bound = min(bound, min(epochs) - 1)
    if run.installed > covered or (bound > covered and epochs.keys().isdisjoint((covered, covered + 1))):
        return None
    if identity.engine != PAXOS and run.installed != covered and not is_alone:
        # A received checkpoint may contradict the log. An entry of the checkpoint's term, at the checkpoint's index or
        # right after it, rules that out.
        shown_by = covered if covered in epochs else covered + 1
        if epochs.get(shown_by, checkpoint.epoch) != checkpoint.epoch:
            return None
    has_all = all(index in epochs for index in range(covered + 1, bound + 1))
    return _Verdict(min(bound, covered), has_all and (is_alone or bool(run.start)))


def _filler_room(first: LogFrame) -> int:
    """Return the free space for a START record and zero padding in a filler frame that ends where `first` begins."""
    return first.offset - SEGMENT_HEADER_BYTES - FRAME_HEADER_BYTES - RECORD_HEADER_BYTES


def _begin_with(disk: Disk, run: _Run, floor: Index, digest: bytes) -> None:
    """Replace the run's first segment with a copy that can begin the log. Keep the original as `*.damaged`."""
    segment, first = run.segment, run.first
    data = disk.read(segment.path)
    replace_file(disk, segment.path.with_name(f"{segment.path.name}.{first.offset}{DAMAGED}"), [data])
    parts: list[Buffer] = [encode_segment_header(SegmentHeader(segment.id, 0, 0, floor), digest)]
    if first.offset > SEGMENT_HEADER_BYTES:
        zeros = bytes(_filler_room(first) - len(run.inherited))
        filler = run.inherited + record.mark_record(record.MARK_CHOSEN, body=zeros)  # "chosen up to 0" is a no-op
        parts += [record.encode_frame_header(digest, segment.id, SEGMENT_HEADER_BYTES, 0, first.state, filler), filler]
    replace_file(disk, segment.path, [*parts, data[first.offset :]])
