"""The streams' sections of a checkpoint. Pure.

kind 0  totals      [last stream id, limits]        first; left out while the service is unused
kind 1  head        the fields of `state.Head`      begins a stream; the following sections belong to it
kind 2  holds       [group, {partition: offset}]
kind 3  segments    [row, ...]                      see `state.Segment`
kind 4  tail        [index, [payload, ...]]         see `blocks`
kind 5  setbacks    [setback, ...]                  see `setbacks`; left out if there are none
kind 6  jumps       [jump, ...]                     see `jumps`; left out if the stream has none
kind 7  last jump   its revision                    left out if there was none
"""

from collections.abc import Iterable, Iterator
from typing import Any, Final

import msgspec

from zcluster.machines.service import CHUNK_BYTES, Section
from zcluster.machines.streams.jumps import Jumps
from zcluster.machines.streams.operations import Fields, Limits, Name, Number
from zcluster.machines.streams.setbacks import Setbacks
from zcluster.machines.streams.state import Head, Segment, StreamState

TOTALS: Final = 0
HEAD: Final = 1
HOLDS: Final = 2
SEGMENTS: Final = 3
TAIL: Final = 4
SETBACKS: Final = 5
JUMPS: Final = 6
LATEST_JUMP: Final = 7
SEGMENTS_PER_SECTION: Final = 100


class Totals(Fields, frozen=True):
    """The state that belongs to no single stream."""

    last_id: Number = 0
    limits: Limits = Limits()


def write_sections(
    totals: Totals, streams: Iterable[StreamState], setbacks: Setbacks, latest_jump: int = 0
) -> Iterator[Section]:
    """Yield the sections of streams that do not change meanwhile."""
    if totals != Totals():
        yield Section(TOTALS, totals)
    for stream in streams:
        yield Section(HEAD, stream.head)
        if stream.jumps:
            yield Section(JUMPS, stream.jumps)
        for group, offsets in stream.holds.items():
            yield Section(HOLDS, [group, offsets])
        for start in range(0, len(stream.segments), SEGMENTS_PER_SECTION):
            yield Section(SEGMENTS, stream.segments[start : start + SEGMENTS_PER_SECTION])
        start = 0
        while start < len(stream.tail):
            index, payloads = stream.tail.slice(start, CHUNK_BYTES)
            yield Section(TAIL, [index, payloads])
            start += len(payloads)
    if setbacks:
        yield Section(SETBACKS, setbacks)
    if latest_jump:
        yield Section(LATEST_JUMP, latest_jump)


def read_sections(sections: Iterable[Section]) -> tuple[Totals, list[StreamState], Setbacks, int]:
    """Rebuild the totals, streams, setbacks and latest jump that `write_sections` was given.

    Raises:
        ValueError: The sections are malformed or incomplete.
    """
    totals = Totals()
    setbacks: Setbacks = ()
    latest_jump = 0
    streams: list[StreamState] = []
    for kind, content in sections:
        if kind == TOTALS:
            totals = checked(content, Totals)
        elif kind == SETBACKS:
            setbacks = checked(content, Setbacks)
        elif kind == LATEST_JUMP:
            latest_jump = checked(content, int)
        elif kind == HEAD:
            streams.append(StreamState(checked(content, Head)))
        elif kind == JUMPS and streams:
            streams[-1].jumps = checked(content, Jumps)
        elif kind == HOLDS and streams:
            group, offsets = checked(content, tuple[Name, dict[Number, Number]])
            streams[-1].holds[group] = offsets
        elif kind == SEGMENTS and streams:
            for segment in checked(content, list[Segment]):
                streams[-1].add_segment(segment)
        elif kind == TAIL and streams:
            streams[-1].tail.extend(*checked(content, tuple[bytes, list[bytes]]))
        else:
            raise ValueError(f"the streams have an unexpected section of kind {kind}")
    for stream in streams:
        _check_whole(stream)
    return totals, streams, setbacks, latest_jump


def _check_whole(stream: StreamState) -> None:
    """Check that the segments and the tail meet, and reach the stream's end.

    Raises:
        ValueError: The stream lacks some of its records.
    """
    head, tail = stream.head, stream.tail
    tail_start, end = (tail.index[0].offset, tail.index[len(tail) - 1].end) if tail else (head.end, head.end)
    is_joined = stream.segments[-1].end == tail_start if stream.segments else tail_start <= head.first
    if not is_joined or not head.first <= end == head.end:
        raise ValueError(f"stream {head.name!r} lacks some of its records")


def checked[T](content: Any, kind: type[T]) -> T:
    """Convert decoded MessagePack to a type, checking it.

    Raises:
        msgspec.ValidationError: The content does not fit the type. This is a ValueError.
    """
    return msgspec.convert(content, kind, builtin_types=(bytes,))
