"""Keep the intact log that follows damage that a checkpoint covers.

    found       | frames … | unreadable | frames that continue the checkpoint … |
    salvaged    | filler                | frames that continue the checkpoint … |

A *run* is an unbroken row of valid frames, through any number of segments. If a run continues the checkpoint, its first
segment is replaced by a copy that begins with it. Frames keep their offsets, and so their checksums. The result looks
like a trimmed log, so `recover` needs no rule for it, and also judges any damage after the run.

An unreadable frame may have held anything. Nothing is lost only if the run gives a *bound* on the indices before it,
and itself puts every index between the checkpoint and that bound. These give a bound:

* a segment's floor, and the marks CHOSEN and CLEAN_STOP (`record`);
* any entry, in a log without holes: that of Raft, or of a Paxos replica that is the only voter.

Without this proof, or without the mark of the last start, the run is kept all the same, but the replica is repaired.
"""

from __future__ import annotations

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
    """What a run holds.

    Attributes:
        segment, first: where it begins.
        end: the segment's id and the offset at which it ends.
        inherited: the record of the start that wrote its first frame, if an earlier run has it.
        start: the record of the start that wrote its last frame, if it is known; `incarnation` is that frame's.
        epochs: by index, the epoch of the last entry put there.
        bound: no frame before the run has a higher index.
        installed: the highest index of a checkpoint that it installs.
        last_change: the highest index at which it changes the members.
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
    """`floor`: the salvaged log needs a checkpoint of this index. `is_complete`: it provably lacks nothing else."""

    floor: Index
    is_complete: bool


def salvage(
    disk: Disk, segments: list[Segment], synced: SyncWatermark, checkpoint: SnapshotMeta, identity: Identity
) -> bool:
    """Let the log begin with the newest run that continues `checkpoint`. Return whether a file was changed.

    Args:
        segments: all that were begun, ascending by id.
        synced: how far the log is known to have been synced, and its newest hard state.
    """
    digest = record.cluster_digest(identity.cluster_id)
    for run in reversed(_read_runs(disk, segments, digest)):
        if (run.segment.id, run.first.offset) > (synced.segment_id, synced.end):
            continue  # after a torn tail
        verdict = _judge(run, checkpoint, identity)
        if verdict is None:
            continue
        header = run.segment.header
        if header is not None and run.first.offset == SEGMENT_HEADER_BYTES and header.floor <= checkpoint.index:
            return False  # the log can begin there as it is
        # The proof may rest on unsynced frames, so from here on their loss is damage. Without a proof, recovery is to
        # miss a segment, also after a crash, and so ask for a repair.
        segment_id, end = max(run.end, (synced.segment_id, synced.end))
        if not verdict.is_complete:
            segment_id = max(segment_id, segments[-1].id) + 1
        mark = SyncWatermark(segment_id, end, synced.state)
        replace_file(disk, run.segment.path.with_name(WATERMARK), [record.encode_watermark(mark, digest)])
        _begin_with(disk, run, verdict.floor, digest)
        return True
    return False


def _linked(segments: list[Segment]) -> Iterator[tuple[Segment, int]]:
    """Yield the segments that no repair has cut off, newest first, each with the offset at which its part ends."""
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
    """Return None unless the run continues the checkpoint."""
    covered, epochs = checkpoint.index, run.epochs
    is_alone = checkpoint.configuration.voters == (identity.replica_id,) and run.last_change <= covered
    bound = run.bound
    if epochs and (identity.engine != PAXOS or is_alone):
        bound = min(bound, min(epochs) - 1)
    if run.installed > covered or (bound > covered and epochs.keys().isdisjoint((covered, covered + 1))):
        return None
    if identity.engine != PAXOS and run.installed != covered and not is_alone:
        # A received checkpoint may contradict the log. A next entry of the same term shows that it does not.
        shown_by = covered if covered in epochs else covered + 1
        if epochs.get(shown_by, checkpoint.epoch) != checkpoint.epoch:
            return None
    has_all = all(index in epochs for index in range(covered + 1, bound + 1))
    return _Verdict(min(bound, covered), has_all and (is_alone or bool(run.start)))


def _filler_room(first: LogFrame) -> int:
    """Return the bytes that a filler in front of this frame has for a start mark and for zeros."""
    return first.offset - SEGMENT_HEADER_BYTES - FRAME_HEADER_BYTES - RECORD_HEADER_BYTES


def _begin_with(disk: Disk, run: _Run, floor: Index, digest: bytes) -> None:
    """Replace the run's first segment with one that begins the log. Keep the original as `*.damaged`."""
    segment, first = run.segment, run.first
    data = disk.read(segment.path)
    replace_file(disk, segment.path.with_name(f"{segment.path.name}.{first.offset}{DAMAGED}"), [data])
    parts: list[Buffer] = [encode_segment_header(SegmentHeader(segment.id, 0, 0, floor), digest)]
    if first.offset > SEGMENT_HEADER_BYTES:
        zeros = bytes(_filler_room(first) - len(run.inherited))
        filler = run.inherited + record.mark_record(record.MARK_CHOSEN, body=zeros)  # "chosen up to 0" says nothing
        parts += [record.encode_frame_header(digest, segment.id, SEGMENT_HEADER_BYTES, 0, first.state, filler), filler]
    replace_file(disk, segment.path, [*parts, data[first.offset :]])
