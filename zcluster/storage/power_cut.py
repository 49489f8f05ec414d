"""Leave a dead replica's log as a power cut would: without its unsynced tail, and as if from an earlier boot.

    before    | synced frames | unsynced frames | zeros |      | a newer segment, all unsynced |
    after     | synced frames | START record |
                              ^ the sync watermark

The log writes its watermark after each sync, and before anything relies on that sync. The new START record repeats the
current one, but with a boot id that no machine has. Recovery then sees an ordinary reboot, so no release needs a
special rule for a simulated power cut.

A log must never lose its tail without getting that record, or its replica would vote as if it had lost nothing. So one
rename both drops the tail and adds the record. If there is any doubt about what was synced, the log is left unchanged,
which is also a possible outcome of a real power cut.
"""

from pathlib import Path
from typing import Final

import msgspec

from zcluster.storage import record
from zcluster.storage.chain import ChainSegment
from zcluster.storage.checkpoint import replace_file
from zcluster.storage.disk import Disk
from zcluster.storage.record import StartMark, SyncWatermark
from zcluster.storage.recover import SYNCED_MODE
from zcluster.storage.replay import Replay
from zcluster.storage.wal import Segment, read_segments, read_watermark
from zcluster.storage.witness import is_behind

EARLIER_BOOT: Final = "power-cut"


def cut_log(disk: Disk, wal: Path, digest: bytes, boot_id: str, witnessed: SyncWatermark | None) -> int:
    """Drop the unsynced tail of the log in the directory `wal`, and return the number of bytes that were dropped.

    The caller must hold the lock of the data directory.
    """
    cut = read_watermark(disk, wal, digest)
    if cut is None or (witnessed is not None and is_behind(cut, witnessed)):
        return 0
    segments = [segment for segment in read_segments(disk, wal, digest) if not segment.blank]
    tail = [segment for segment in segments if segment.id >= cut.segment_id]
    if any(segment.scan.damaged for segment in segments) or not _agrees_with(tail, cut):
        return 0
    start = _running_start(disk, tail[0], cut.end, boot_id)
    if start is None or _running_start(disk, tail[-1], tail[-1].scan.end, boot_id) is None:
        return 0
    assert tail[-1].scan.last is not None
    if start.durability == SYNCED_MODE:  # drop nothing: this mode's guarantee must not depend on the watermark
        cut = SyncWatermark(tail[-1].id, tail[-1].scan.end, tail[-1].scan.last.state)
    kept, *later = [segment for segment in tail if segment.id >= cut.segment_id]
    mark = _mark(start, cut, digest, EARLIER_BOOT)
    # The segment's new end must differ from its old end. Otherwise, if this function is interrupted before it deletes
    # the next segment, that segment's link would still be valid.
    if cut.end + len(mark) == kept.scan.end:
        mark = _mark(start, cut, digest, EARLIER_BOOT + ".")
    lost_bytes = kept.scan.end - cut.end + sum(segment.scan.end for segment in later)
    replace_file(disk, kept.path, [disk.read(kept.path)[: cut.end], mark])
    for segment in later:
        disk.unlink(segment.path)
    disk.fsync_directory(wal)
    return lost_bytes


def _agrees_with(tail: list[Segment], synced: SyncWatermark) -> bool:
    """Return whether the segments reach the watermark, are linked, and show no later sync and no later start."""
    if not 1 <= len(tail) <= 2 or tail[0].id != synced.segment_id or synced.end not in tail[0].scan.ends:
        return False
    first, last = tail[0], tail[-1]
    link, frame = last.header, last.newest_frame()
    assert link is not None and frame is not None, "it is neither blank nor damaged"
    if frame.incarnation != synced.state.incarnation:  # a recovery syncs the tail, and writes no watermark
        return False
    if last is first:
        return frame.synced <= synced.end
    return frame.synced == 0 and (link.previous_id, link.previous_end) == (first.id, first.scan.end)


def _running_start(disk: Disk, segment: Segment, end: int, boot_id: str) -> StartMark | None:
    """Return the last START record before `end`, or None if it is from another boot or its process stopped cleanly."""
    assert segment.header is not None
    replay = Replay()
    replay.read(disk, ChainSegment(segment, segment.header, end), data_from=end)
    if replay.start is None or replay.start.boot_id != boot_id or replay.clean:
        return None
    return replay.start


def _mark(start: StartMark, at: SyncWatermark, digest: bytes, boot_id: str) -> bytes:
    """Return the frame that repeats `start` with another boot id."""
    payload = record.start_record(msgspec.structs.replace(start, boot_id=boot_id))
    return record.encode_frame_header(digest, at.segment_id, at.end, at.end, at.state, payload) + payload
