"""Evidence that a copy was put over a data directory, as `tar x` and `cp -a` do, and has left newer files in it.

The sync watermark always has the same name, so it is the copy's. A file is left over if its content is from after that
watermark, but it was here before it. In a copy of a running cluster, a file with later content also arrives later.

Such files may be the only ones with the newest writes, so they stay in force.
"""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

from zcluster.storage.disk import Disk
from zcluster.storage.record import WATERMARK, SyncWatermark
from zcluster.storage.wal import Segment


class Overlay(NamedTuple):
    """The log in the directory `wal`, with its watermark and its witness."""

    disk: Disk
    wal: Path
    watermark: SyncWatermark | None
    witnessed: SyncWatermark | None

    def predates_start(self, incarnation: int) -> bool:
        return self.watermark is not None and self.watermark.state.incarnation < incarnation

    def has_left(self, path: Path) -> bool:
        """Return whether the watermark has come from a copy, and this file was here before it."""
        if self.watermark is None:
            return False
        origin = self.disk.origin(self.wal / WATERMARK)
        is_behind_witness = self.witnessed is not None and self.predates_start(self.witnessed.state.incarnation)
        is_copied = origin.has_changed_since_write or is_behind_witness
        return is_copied and self.disk.origin(path).changed_ns < origin.changed_ns

    def has_left_segments(self, segments: list[Segment]) -> bool:
        """Return whether later segments are left over. A crash can leave one that was never synced."""
        if self.watermark is None:
            return False
        later = [one for one in segments if one.id > self.watermark.segment_id and self.has_left(one.path)]
        frames = [frame for segment in later if (frame := segment.newest_frame())]
        return len(frames) > 1 or any(frame.synced or self.predates_start(frame.incarnation) for frame in frames)
