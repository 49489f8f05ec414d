"""The output of tasks that a client has not shown yet. It waits in files, which the next router takes over.

    add --> run/output-CLIENT-START, run/output-CLIENT-START, ... --unsent--> the client --acknowledge--> deleted

A *position* counts the bytes of one client's output. Each file holds a *segment*, which begins at the position START.
Only the first segments are sent, so the client's memory is bounded. Positions never lie behind the monotonic clock, so
they also grow from one router to the next. A record is its length (u32) and a MessagePack array of `Output`.

Not here: what happens to the tasks of a client whose backlog is full (`worker.output`).
"""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Final

import msgspec

from zcluster.base.types import Nanoseconds
from zcluster.tasks import protocol as p

SEGMENT_BYTES: Final = 512 << 10
SEGMENTS_SENT: Final = 2
_LENGTH_BYTES: Final = 4
_decode: Final = msgspec.msgpack.Decoder(list[p.Output]).decode


class _Segment(msgspec.Struct):
    path: Path
    start: int
    end: int
    is_open: bool = True  # records may be added. An earlier router's file may end with half a record
    unwritten: bytearray = bytearray()  # the last records, if the file has refused them


class OutputBacklog:
    """One client's output, from its arrival until the client has shown it.

    Attributes:
        sent: the position up to which the client has been sent its output, over its present connection.
    """

    def __init__(self, directory: Path, client: int) -> None:
        self.sent = 0
        self._directory, self._client = directory, client
        self._segments: deque[_Segment] = deque()
        self._last = 0  # the greatest position so far
        self._size_bytes = 0
        self._unwritten_bytes = 0

    @property
    def end(self) -> int:
        """The position behind the last output, or 0 if the client has shown everything."""
        return self._last if self._segments else 0

    def is_full(self, bytes_max: int) -> bool:
        return self._size_bytes > bytes_max or self._unwritten_bytes > p.PRIVATE_BACKLOG_BYTES_MAX

    def add(self, output: list[p.Output], now: Nanoseconds) -> None:
        """Append output, even to a full backlog. Output that the disk refuses stays in memory."""
        segment = self._segments[-1] if self._segments else None
        if segment is None or not segment.is_open or segment.end - segment.start >= SEGMENT_BYTES:
            start = max(self._last, now)
            segment = _Segment(self._directory / f"output-{self._client}-{start}", start, start)
            self._segments.append(segment)
        numbered = enumerate(output, segment.end)  # the router's own output has no serial numbers yet
        body = msgspec.msgpack.encode([msgspec.structs.replace(one, serial=one.serial or at) for at, one in numbered])
        record = len(body).to_bytes(_LENGTH_BYTES, "little") + body
        if segment.unwritten or not _maybe_write(segment.path, record, segment.end - segment.start):
            segment.unwritten += record
            self._unwritten_bytes += len(record)
        self._last = segment.end = segment.end + len(record)
        self._size_bytes += len(record)

    def inherit(self, path: Path, start: int, size_bytes: int) -> None:
        """Append a segment of an earlier router."""
        self._last = start + size_bytes
        self._segments.append(_Segment(path, start, self._last, is_open=False))
        self._size_bytes += size_bytes

    def unsent(self) -> Iterator[p.Printed]:
        """Yield the output that may be sent now. The caller advances `sent`.

        Raises:
            OSError: A file cannot be read, for example because the router is out of descriptors.
        """
        for segment in islice(self._segments, SEGMENTS_SENT):
            if self.sent < segment.end:
                yield p.Printed(segment.end, _read(segment, max(0, self.sent - segment.start)))

    def acknowledge(self, position: int) -> None:
        """Delete the segments that end at `position` or before."""
        while self._segments and self._segments[0].end <= position:
            segment = self._segments.popleft()
            self._size_bytes -= segment.end - segment.start
            self._unwritten_bytes -= len(segment.unwritten)
            with suppress(OSError):
                segment.path.unlink()


def find_backlogs(directory: Path) -> dict[int, OutputBacklog]:
    """Return the backlogs that earlier routers have left, by client."""
    found = []
    for path in directory.glob("output-*-*"):
        with suppress(OSError, ValueError):
            client, start = map(int, path.name.split("-")[1:])
            found.append((start, client, path, path.stat().st_size))
    backlogs: dict[int, OutputBacklog] = {}
    for start, client, path, size_bytes in sorted(found):
        backlogs.setdefault(client, OutputBacklog(directory, client)).inherit(path, start, size_bytes)
    return backlogs


def _maybe_write(path: Path, record: bytes, offset: int) -> bool:
    try:
        file = os.open(path, os.O_WRONLY | (0 if offset else os.O_CREAT), 0o600)
        try:
            return os.pwrite(file, record, offset) == len(record)
        finally:
            os.close(file)
    except OSError:
        return False


def _read(segment: _Segment, offset: int) -> list[p.Output]:
    """Return a segment's output from `offset` on."""
    written_bytes = segment.end - segment.start - len(segment.unwritten)
    data = b""
    output: list[p.Output] = []
    try:
        if offset < written_bytes:
            with open(segment.path, "rb") as file:
                data = os.pread(file.fileno(), written_bytes - offset, offset)
    except FileNotFoundError:
        text = f"zcluster: some output of tasks is missing here, because {segment.path} was deleted.\n"
        output.append(p.Output("zcluster", 2, os.fsencode(text), segment.start + offset))
    rest = memoryview(data + segment.unwritten[max(0, offset - written_bytes) :])
    with suppress(msgspec.DecodeError):  # an earlier router was killed while it wrote the last record
        while rest:
            end = _LENGTH_BYTES + int.from_bytes(rest[:_LENGTH_BYTES], "little")
            output += _decode(rest[_LENGTH_BYTES:end])
            rest = rest[end:]
    return output
