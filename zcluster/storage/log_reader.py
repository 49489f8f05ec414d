"""Reads entries back from a log that is in use, after the replica has dropped them from memory.

The log notes where its entries lie, in `FrameRange` records. A read visits the ranges that may hold the entries,
oldest first, so a later record of an index replaces an earlier one, as in recovery. Every frame's checksums are
verified again. So a file that has since been damaged, trimmed or recycled causes an error, and never yields wrong data.

Threads: any thread may read, concurrently with the writer. The reader opens the files itself, and reads only frames
that are completely written.
"""

from collections.abc import Iterator, Sequence
from pathlib import Path

from zcluster.base.types import NEVER, Entry, Index
from zcluster.errors import Corrupt
from zcluster.storage import record
from zcluster.storage.disk import Disk, storage_error
from zcluster.storage.wal import LiveSegment


class LogReader:
    """Reads from `segments`, the list that the log keeps up to date."""

    def __init__(self, disk: Disk, directory: Path, digest: bytes, segments: Sequence[LiveSegment]) -> None:
        self._disk = disk
        self._directory = directory
        self._digest = digest
        self._segments = segments

    def read(self, first: Index, stop: Index) -> list[Entry]:
        """Return the entries with `first <= index < stop`.

        The caller must know that the log holds these entries, because truncations are not replayed.

        Raises:
            StorageError: An entry is missing, or a frame cannot be read.
        """
        by_index: dict[Index, Entry] = {}
        for segment in tuple(self._segments):
            for span in tuple(segment.spans):
                if span.last < first or span.first >= stop:
                    continue
                for entry in self._entries_between(segment, span.start, span.end):
                    if first <= entry.index < stop:
                        by_index[entry.index] = entry
        if len(by_index) < stop - first:
            raise Corrupt(self._directory, 0, f"the log does not hold all of the entries {first} to {stop - 1}")
        return [by_index[index] for index in range(first, stop)]

    def stop_after(self, first: Index, size_bytes: int) -> Index:
        """Return the `stop` at which a read from `first` covers about `size_bytes`, or NEVER if the log ends sooner."""
        for segment in tuple(self._segments):
            for span in tuple(segment.spans):
                if span.last >= first:
                    size_bytes -= span.end - span.start
                    if size_bytes <= 0:
                        return span.last + 1
        return NEVER

    def _entries_between(self, segment: LiveSegment, start: int, end: int) -> Iterator[Entry]:
        try:
            handle = self._disk.open(segment.path)
            try:
                data = self._disk.pread(handle, end - start, start)
            finally:
                self._disk.close(handle)
        except OSError as error:
            raise storage_error("read", segment.path, error) from error
        place = 0
        while place < end - start:
            frame = record.decode_frame(data, place, self._digest, segment.id, data_offset=start)
            if frame is None or not frame.valid:
                raise Corrupt(segment.path, start + place, "a record of the log is not readable")
            for type_, kind, index, epoch, body in record.decode_records(segment.path, data, frame.start, frame.end):
                if type_ == record.PUT:
                    yield Entry(index, epoch, kind, body)
            place = frame.end
