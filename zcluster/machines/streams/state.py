"""The replicated state of one stream: rows that describe its sealed segments, and its tail. Pure.

        stream segment         stream segment           tail
    [ span | span | span ] [ span | span | span ] [ block | block ]
               ^ first                                            ^ end

The tail is in memory and in checkpoints. Sealing turns it into a file, of which only a row remains. Applying an entry
must not read files, so a row divides its segment into *spans*, and retention removes whole spans. The file is dropped
with its last span.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from itertools import accumulate, chain, pairwise
from operator import attrgetter
from typing import Annotated, Any, Final

import msgspec

from zcluster.base.owned_files import FileSet, OwnedFile
from zcluster.machines.streams.blocks import ENTRY, Blocks
from zcluster.machines.streams.jumps import Jumps
from zcluster.machines.streams.operations import Fields, Name, Number
from zcluster.machines.streams.setbacks import Setbacks, corrected

SPAN_PARTS: Final = 16
"""A span has about this fraction of a full segment's bytes at most, and covers about this fraction of `max_age`."""
NEVER_TRIMMED: Final = -1


class Span(Fields, frozen=True, gc=False):
    """Blocks that retention removes together: the offset after them, the time of the last one, and their size."""

    end: Number
    time_ms: Number
    size_bytes: Number


class Segment(Fields, frozen=True, gc=False):
    """The row of a stream segment."""

    file: OwnedFile
    block_count: Number
    spans: Annotated[tuple[Span, ...], msgspec.Meta(min_length=1)]

    @property
    def end(self) -> int:
        return self.spans[-1].end

    @property
    def time_ms(self) -> int:
        """The time of the last block."""
        return self.spans[-1].time_ms


class Head(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    """The scalar state of a stream.

    Attributes:
        trimmed_ms: The time of the last block or span that was removed.
        max_age_ms, max_bytes: 0 means no limit.
    """

    name: Name
    id: Number
    first: Number = 0
    end: Number = 0
    trimmed_ms: int = NEVER_TRIMMED
    max_age_ms: Number = 0
    max_bytes: Number = 0
    until_consumed: bool = False


class StreamState:
    """One stream.

    Attributes:
        sealed_bytes: The size of the segments' files.
        holds: Group -> partition -> the offset below which it has consumed everything. A group's dictionary is replaced
            rather than changed, so a capture can share it.
    """

    __slots__ = ("head", "holds", "jumps", "sealed_bytes", "segments", "tail")

    def __init__(self, head: Head) -> None:
        self.head = head
        self.segments: list[Segment] = []
        self.sealed_bytes = 0
        self.tail = Blocks()
        self.holds: dict[str, dict[int, int]] = {}
        self.jumps: Jumps = ()

    @property
    def size_bytes(self) -> int:
        """The size of the blocks and spans that have not been removed. The first file may hold further ones."""
        removed_bytes = 0
        if self.segments:
            removed_bytes = sum(span.size_bytes for span in self.segments[0].spans if span.end <= self.head.first)
        return self.sealed_bytes - removed_bytes + self.tail.size_bytes

    def description(self) -> list[Any]:
        """Return the stream's name, id, offsets, size and retention, as a list for a reply."""
        head = self.head
        retention = head.max_age_ms, head.max_bytes, head.until_consumed
        return [head.name, head.id, head.first, head.end, self.size_bytes, *retention]

    def copy(self) -> StreamState:
        """Return a stream that later changes do not affect. Payloads and rows are shared."""
        stream = StreamState(msgspec.structs.replace(self.head))
        stream.segments = self.segments.copy()
        stream.sealed_bytes = self.sealed_bytes
        stream.tail = self.tail.copy()
        stream.holds = self.holds.copy()
        stream.jumps = self.jumps
        return stream

    # -- finding records: None means the tail -------------------------------------------------------------------------
    def segment_holding(self, offset: int) -> Segment | None:
        """Return the segment that holds this offset, or None if the offset lies after all segments."""
        number = bisect_right(self.segments, offset, key=attrgetter("end"))
        if number < len(self.segments):
            return self.segments[number]
        return None

    def segment_since(self, time_ms: int, now_ms: int, setbacks: Setbacks) -> Segment | None:
        """Return the first segment with a block of this time or later, or None if all segments are older."""
        if setbacks:  # the segments may be out of order
            for segment in self.segments:
                if segment.time_ms >= time_ms and corrected(setbacks, segment.time_ms, now_ms) >= time_ms:
                    return segment
            return None
        number = bisect_left(self.segments, time_ms, key=attrgetter("time_ms"))
        if number < len(self.segments):
            return self.segments[number]
        return None

    def last_blocks(self, offset: int, count_max: int, bytes_max: int) -> tuple[bytes, list[bytes]] | None:
        """Return the blocks from `offset` on, if they are in the tail, within the bounds, and of one record each."""
        tail = self.tail
        count = self.head.end - offset
        if offset < self.head.first or not 0 < count <= min(count_max, len(tail)):
            return None
        start = len(tail) - count
        if tail.index[start].offset != offset or sum(map(len, tail.payloads[start:])) > bytes_max:
            return None
        return tail.index.slice(start, len(tail)), tail.payloads[start:]

    # -- changes ------------------------------------------------------------------------------------------------------
    def add_segment(self, segment: Segment) -> None:
        self.segments.append(segment)
        self.sealed_bytes += segment.file.size_bytes

    def seal(self, files: FileSet, full_bytes: int) -> None:
        """Turn the tail, which must not be empty, into a stream segment. A full one would have `full_bytes`."""
        tail = self.tail
        self.tail = Blocks()
        file = files.create(f"stream-{self.head.id}-{tail.index[0].offset}", tail.file_parts())
        self.add_segment(Segment(file, len(tail), _spans_of(tail, full_bytes, self.head.max_age_ms)))

    def trim(self, before: int, files: FileSet) -> None:
        """Remove the records below an offset, which lies above `first` and not beyond `end`."""
        head = self.head
        assert head.first < before <= head.end
        head.first = before
        count = bisect_right(self.segments, before, key=attrgetter("end"))
        for segment in self.segments[:count]:
            files.drop(segment.file)
            self.sealed_bytes -= segment.file.size_bytes
            head.trimmed_ms = segment.time_ms
        del self.segments[:count]
        if self.segments:
            times_ms = [span.time_ms for span in self.segments[0].spans if span.end <= before]
            head.trimmed_ms = max(times_ms, default=head.trimmed_ms)
        else:
            block_count = self.tail.index.holding(before)  # the blocks that lie wholly below `before`
            if block_count:
                head.trimmed_ms = self.tail.index[block_count - 1].time_ms
                self.tail.remove(0, block_count)

    # -- retention ----------------------------------------------------------------------------------------------------
    def first_to_keep(self, now_ms: int, setbacks: Setbacks) -> int:
        """Return the offset below which the retention removes the records at this log time.

        `max_bytes` never removes the newest block or span, so that an append that exceeds it can still be read.
        """
        head = self.head
        has_limit = head.max_age_ms or head.max_bytes
        if not has_limit and not head.until_consumed:
            return head.first
        consumed = head.end
        if head.until_consumed:
            consumed = self._consumed()
        if not has_limit:
            return consumed
        excess_bytes = 0
        if head.max_bytes:
            excess_bytes = self.size_bytes - head.max_bytes
        first = head.first
        for span in self._spans():
            is_old = 0 < head.max_age_ms <= now_ms - corrected(setbacks, span.time_ms, now_ms)
            if span.end > consumed or not (is_old or (excess_bytes > 0 and span.end < head.end)):
                break
            first = span.end
            excess_bytes -= span.size_bytes
        return first

    def _consumed(self) -> int:
        """Return the offset below which all groups have consumed everything. Without groups nothing is consumed."""
        lowest = min(chain.from_iterable(map(dict.values, self.holds.values())), default=0)
        return max(self.head.first, min(lowest, self.head.end))

    def _spans(self) -> Iterator[Span]:
        """Yield the spans that have not been removed, and then each block of the tail as a span."""
        for segment in self.segments:
            yield from (span for span in segment.spans if span.end > self.head.first)
        for number in range(len(self.tail)):
            entry = self.tail.index[number]
            yield Span(entry.end, entry.time_ms, entry.payload_bytes + ENTRY.size)


def _spans_of(blocks: Blocks, full_bytes: int, max_age_ms: int) -> tuple[Span, ...]:
    """Cut blocks into spans, at equal steps of size and at equal steps of time.

    Many busy streams seal small segments. These get few spans, so that the rows stay small beside the records.
    """
    index = blocks.index
    count = len(blocks)
    positions = [0, *accumulate(map(len, blocks.payloads))]
    first_ms = index[0].time_ms
    duration_ms = index[count - 1].time_ms - first_ms
    size_parts = _parts(blocks.size_bytes, full_bytes)
    time_parts = size_parts
    if max_age_ms:
        time_parts = _parts(duration_ms, max_age_ms)
    cuts = {0, count}
    cuts.update(bisect_left(positions, positions[-1] * step // size_parts) for step in range(1, size_parts))
    cuts.update(index.since(first_ms + duration_ms * step // time_parts + 1) for step in range(1, time_parts))
    spans = []
    for start, stop in pairwise(sorted(cuts)):
        last = index[stop - 1]
        spans.append(Span(last.end, last.time_ms, positions[stop] - positions[start] + (stop - start) * ENTRY.size))
    return tuple(spans)


def _parts(amount: int, whole: int) -> int:
    """Return how many of the SPAN_PARTS parts of `whole` it takes to hold `amount`, but no more than all."""
    return min(SPAN_PARTS, -(-amount * SPAN_PARTS // whole))
