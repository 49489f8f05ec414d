"""The formats of records, blocks and stream segments. Pure.

A *block* holds the records of one append. The client encodes its payload, and replicas never decode it:

    payload      MessagePack: [[key | nil, ...] or nil if no record has a key, [value, ...]]
    entry        [ first offset u64 ][ log time in ms u64 ][ records u32 ][ payload bytes u32 ]      little endian

Consecutive blocks are a list of payloads and an *index*, which is their entries one after the other. A stream's tail,
its sections of a checkpoint and the answer to a reader all have this form. A *stream segment* is a file:

    [ payload ][ payload ] ... [ index ]

The storage of owned files adds the checksums, and verifies them at each read.
"""

import struct
from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from itertools import accumulate, pairwise, repeat
from typing import Final

import msgspec

from zcluster.base.owned_files import ReadAt
from zcluster.base.wire import DecodeError, encode
from zcluster.errors import StorageError
from zcluster.machines.streams.records import NewRecords, Record, time_of

ENTRY: Final = struct.Struct("<QQII")
BLOCKS_PER_SLICE_MAX: Final = 4_096
"""Bounds the time that one page of tiny blocks takes."""

decode_payload = msgspec.msgpack.Decoder(tuple[list[str | None] | None, list[bytes]]).decode


class Entry(msgspec.Struct, frozen=True, gc=False):
    """The description of a block."""

    offset: int
    time_ms: int
    record_count: int
    payload_bytes: int

    @property
    def end(self) -> int:
        return self.offset + self.record_count


class Index:
    """The entries of consecutive blocks. Blocks are numbered from 0."""

    __slots__ = ("data",)

    def __init__(self, data: bytes = b"") -> None:
        self.data = bytearray(data)

    def __len__(self) -> int:
        return len(self.data) // ENTRY.size

    def __getitem__(self, number: int) -> Entry:
        return Entry(*ENTRY.unpack_from(self.data, number * ENTRY.size))

    def holding(self, offset: int) -> int:
        """Return the number of the first block that has this offset or a later one, or the number of blocks."""
        count = len(self)
        if count and self[count - 1].offset == offset:  # a reader that keeps up
            return count - 1
        return bisect_right(range(count), offset, key=lambda number: self[number].end)

    def since(self, time_ms: int) -> int:
        """Return the number of the first block that is not older than `time_ms`, or the number of blocks."""
        return bisect_left(range(len(self)), time_ms, key=lambda number: self[number].time_ms)

    def payload_sizes(self, start: int, stop: int) -> Iterator[int]:
        return (entry[3] for entry in ENTRY.iter_unpack(self.slice(start, stop)))

    def stop_after(self, start: int, size_bytes: int) -> int:
        """Return the end of the blocks from `start` on that make up about `size_bytes`: at least one, if it exists."""
        stop = start
        for total in accumulate(self.payload_sizes(start, start + BLOCKS_PER_SLICE_MAX)):
            stop += 1
            if total >= size_bytes:
                break
        return stop

    def slice(self, start: int, stop: int) -> bytes:
        return bytes(self.data[start * ENTRY.size : stop * ENTRY.size])


class Blocks:
    """Consecutive blocks in memory.

    Attributes:
        size_bytes: The size of the payloads and the index, which is that of the stream segment that they would make.
    """

    __slots__ = ("index", "payloads", "size_bytes")

    def __init__(self) -> None:
        self.index = Index()
        self.payloads: list[bytes] = []
        self.size_bytes = 0

    def __len__(self) -> int:
        return len(self.payloads)

    def append(self, offset: int, time_ms: int, record_count: int, payload: bytes) -> None:
        self.index.data += ENTRY.pack(offset, time_ms, record_count, len(payload))
        self.payloads.append(payload)
        self.size_bytes += stored_size(payload)

    def extend(self, index: bytes, payloads: list[bytes]) -> None:
        """Add the blocks that `slice` has returned.

        Raises:
            ValueError: The index does not match the payloads.
        """
        if len(index) != ENTRY.size * len(payloads):
            raise ValueError("an index does not match its blocks")
        self.index.data += index
        self.payloads += payloads
        self.size_bytes += len(index) + sum(map(len, payloads))

    def remove(self, start: int, stop: int) -> None:
        self.size_bytes -= sum(map(stored_size, self.payloads[start:stop]))
        del self.payloads[start:stop], self.index.data[start * ENTRY.size : stop * ENTRY.size]

    def slice(self, start: int, size_bytes: int) -> tuple[bytes, list[bytes]]:
        """Return the index and the payloads of about `size_bytes` of blocks, from number `start` on."""
        stop = self.index.stop_after(start, size_bytes)
        return self.index.slice(start, stop), self.payloads[start:stop]

    def copy(self) -> Blocks:
        """Return blocks that later changes do not affect. The payloads are shared."""
        blocks = Blocks()
        blocks.index.data += self.index.data
        blocks.payloads, blocks.size_bytes = self.payloads.copy(), self.size_bytes
        return blocks

    def file_parts(self) -> list[bytes]:
        """Return the content of a stream segment."""
        return [*self.payloads, bytes(self.index.data)]


class SegmentFile:
    """The blocks of a stream segment, read on demand."""

    def __init__(self, read_at: ReadAt, size_bytes: int, block_count: int) -> None:
        self._read_at = read_at
        index_bytes = block_count * ENTRY.size
        self.index = Index(read_at(size_bytes - index_bytes, index_bytes))

    def slice(self, start: int, size_bytes: int) -> tuple[bytes, list[bytes]]:
        """See Blocks.slice."""
        stop = self.index.stop_after(start, size_bytes)
        bounds = [0, *accumulate(self.index.payload_sizes(start, stop))]
        data = self._read_at(sum(self.index.payload_sizes(0, start)), bounds[-1])
        return self.index.slice(start, stop), [data[low:high] for low, high in pairwise(bounds)]


def stored_size(payload: bytes) -> int:
    """Return the bytes that a block with this payload takes."""
    return len(payload) + ENTRY.size


def encode_payload(records: NewRecords) -> bytes:
    return encode(records)


def decode_lone_values(payloads: list[bytes]) -> list[bytes]:
    """Return the values of blocks that have one record each, or none of them if any block is different or faulty."""
    try:
        blocks = list(map(decode_payload, payloads))
    except DecodeError:
        return []
    values = [values[0] for keys, values in blocks if len(values) == 1 and (keys is None or len(keys) == 1)]
    return values if len(values) == len(blocks) else []


def decode_records(index: bytes, payloads: list[bytes], start: int) -> list[Record]:
    """Return the records of consecutive blocks, from the offset `start` on.

    A block that cannot be decoded ends the list, so that the records before it can be read.

    Raises:
        StorageError: The first block cannot be decoded. Only a faulty client can have written it.
    """
    records: list[Record] = []
    for (offset, time_ms, count, _), payload in zip(ENTRY.iter_unpack(index), payloads, strict=True):
        try:
            keys, values = decode_payload(payload)
            is_whole = len(values) == count and (keys is None or len(keys) == count)
        except DecodeError:
            is_whole = False
        if not is_whole and records:
            break
        if not is_whole:
            raise StorageError(
                f"the records from offset {offset} to {offset + count - 1} were appended in a form that cannot be "
                f"read; to pass over them, read from offset {offset + count}"
            )
        records += map(Record, range(offset, offset + count), keys or repeat(None), values, repeat(time_of(time_ms)))
        if offset < start:
            del records[: start - offset]
    return records
