"""Spill files, and their merge.

A spill file holds one *segment* for each partition: its records in sorted order, as pickled blocks. An index at the
start of the file gives each segment's place and the memory that its largest block takes.

A merge holds one block of each segment. If those would be too many or too large, neighbouring segments are first
merged into longer ones, in as many passes as it takes.
"""

import os
import pickle
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from struct import Struct
from typing import Any, BinaryIO, Final, NamedTuple
from zlib import crc32

from zcluster.mapreduce import files
from zcluster.mapreduce.codec import Codec
from zcluster.mapreduce.files import Extent

MERGE_BYTES: Final = 32 << 20
SEGMENTS_MAX: Final = 64
"""One merge reads at most this many segments, whose largest blocks together take at most MERGE_BYTES."""
_INDEX_ENTRY: Final = Struct("<QQQ")  # start, end, largest block

Records = list[Any]


def partition_of(key: bytes, partitions: int) -> int:
    """Return the partition of a key, which is the same in every process."""
    return crc32(key) % partitions


class Segment(NamedTuple):
    extent: Extent
    block_bytes_max: int


class Shuffle:
    """Writes and merges the spill files of one kind of record.

    Args:
        sort_key: as for `list.sort`.
        record_size: returns the bytes of memory that a record takes.
    """

    def __init__(
        self, directory: Path, codec: Codec, sort_key: Callable[[Any], Any] | None, record_size: Callable[[Any], int]
    ) -> None:
        self._directory = directory
        self._codec = codec
        self._sort_key = sort_key
        self._record_size = record_size

    def write(self, file: BinaryIO, by_partition: Sequence[Records]) -> None:
        """Sort each partition's records in place, and write them to an empty spill file."""
        index = []
        file.seek(len(by_partition) * _INDEX_ENTRY.size)
        for records in by_partition:
            records.sort(key=self._sort_key)
            start = file.tell()
            largest = self._write_blocks(file, records)
            index.append(_INDEX_ENTRY.pack(start, file.tell(), largest))
        file.seek(0)
        file.write(b"".join(index))

    def _write_blocks(self, file: BinaryIO, records: Records) -> int:
        """Write records in blocks, and return the size in memory of the largest."""
        largest = 0
        for size, block in files.cut_into_blocks(records, map(self._record_size, records)):
            files.write_block(file, self._codec.dumps_block(block))
            largest = max(largest, size)
        return largest

    def read(self, spills: Iterable[str], partition: int) -> Iterator[Records]:
        """Yield a partition's records from these spill files as sorted batches. Equal ones keep the files' order."""
        segments = [self._find_segment(name, partition) for name in spills]
        segments = [segment for segment in segments if segment.extent.start < segment.extent.end]
        own_files: set[str] = set()
        try:
            while len(groups := _group(segments)) > 1:
                segments = [self._merge_to_file(group, own_files) for group in groups]
            yield from self._merge(segments)
        finally:
            for path in own_files:
                with suppress(OSError):
                    os.unlink(path)

    def _find_segment(self, name: str, partition: int) -> Segment:
        path = f"{self._directory}/{name}"
        with files.reporting("read", path), open(path, "rb", files.READ_AHEAD_BYTES) as file:
            file.seek(partition * _INDEX_ENTRY.size)
            start, end, largest = _INDEX_ENTRY.unpack(files.read_exactly(file, _INDEX_ENTRY.size))
        return Segment(Extent(path, start, end), largest)

    def _merge_to_file(self, segments: list[Segment], own_files: set[str]) -> Segment:
        """Merge segments into one, and remove those that an earlier pass has written."""
        if len(segments) == 1:
            return segments[0]
        path = self._directory / files.unique_name("merge")
        own_files.add(str(path))
        with files.create(path) as file:
            largest = max(self._write_blocks(file, batch) for batch in self._merge(segments))
            merged = Segment(Extent(str(path), 0, file.tell()), largest)
        for used in own_files.intersection(segment.extent.path for segment in segments):
            own_files.remove(used)
            with suppress(OSError):
                os.unlink(used)
        return merged

    def _merge(self, segments: list[Segment]) -> Iterator[Records]:
        """Merge a batch at a time, so that `list.sort` does the work for each record.

        The block that ends with the smallest key bounds the batch, because its segment may go on with that key. For the
        same reason, later segments keep their records with that key for a later batch.
        """
        key = self._sort_key
        readers = [map(pickle.loads, segment.extent.blocks()) for segment in segments]
        blocks = [next(reader) for reader in readers]
        while blocks:
            last_keys = [block[-1] if key is None else key(block[-1]) for block in blocks]
            first_to_end = min(range(len(blocks)), key=last_keys.__getitem__)
            bound = last_keys[first_to_end]
            batch: Records = []
            for position, block in enumerate(blocks):
                count = (bisect_right if position <= first_to_end else bisect_left)(block, bound, key=key)
                batch += block[:count]
                del block[:count]
            batch.sort(key=key)
            yield batch
            del batch
            blocks[first_to_end] = next(readers[first_to_end], None)
            if blocks[first_to_end] is None:
                del blocks[first_to_end], readers[first_to_end]


def _group(segments: list[Segment]) -> list[list[Segment]]:
    """Divide segments into neighbours that one merge can read. Two are always allowed, so each pass makes progress."""
    groups: list[list[Segment]] = [[]]
    size = 0
    for segment in segments:
        size += segment.block_bytes_max
        if len(groups[-1]) >= SEGMENTS_MAX or (len(groups[-1]) >= 2 and size > MERGE_BYTES):
            groups.append([])
            size = segment.block_bytes_max
        groups[-1].append(segment)
    return groups
