"""The output of tasks that a client has not shown yet. It waits in files, which the next router takes over.

    add --> run/output-CLIENT-START, run/output-CLIENT-START, ... --unsent--> the client --acknowledge--> deleted

A *position* counts the bytes of one client's output. Each file holds a *segment*, which begins at the position START.
Only the first segments are sent, so the client's memory is bounded. Positions never lie behind the monotonic clock, so
they also grow from one router to the next. A record is its length (u32) and a MessagePack array of `Output`.

A disk thread writes, reads and deletes the files. The first segments are in memory too, so a client that keeps up never
waits for a read.

Not here: what happens to the tasks of a client whose backlog is full (`worker.output`).
"""

import os
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Final

import msgspec

from zcluster.base.types import Nanoseconds
from zcluster.errors import StorageError
from zcluster.node.disk_thread import DiskThread
from zcluster.tasks import protocol as p

SEGMENT_BYTES: Final = 512 << 10
SEGMENTS_SENT: Final = 2
_LENGTH_BYTES: Final = 4
_decode: Final = msgspec.msgpack.Decoder(list[p.Output]).decode


class _File:
    """The file of a segment. The loop appends to `queued`, and only the disk thread calls the methods."""

    def __init__(self, path: Path, size_bytes: int = 0) -> None:
        self.path = path
        self.queued: deque[bytes] = deque()
        self._size_bytes = size_bytes
        self._is_refused = False

    def write(self, up_to: int) -> int:
        """Write all queued records, unless the file already has `up_to` bytes. Return the number of bytes that it has.

        After the first error, nothing more is written.
        """
        if self._size_bytes < up_to:
            data = b"".join([self.queued.popleft() for _ in range(len(self.queued))])
            self._is_refused = self._is_refused or not _maybe_write(self.path, data, self._size_bytes)
            if not self._is_refused:
                self._size_bytes += len(data)
        return self._size_bytes

    def read(self, size_bytes: int) -> bytes | OSError:
        try:
            with open(self.path, "rb") as file:
                return os.pread(file.fileno(), size_bytes, 0)
        except OSError as error:
            return error

    def remove(self) -> None:
        with suppress(OSError):
            self.path.unlink()


class _Segment(msgspec.Struct):
    """A part of a client's output. Its last records are in `tail`, and the others in its file and perhaps in `head`."""

    file: _File
    start: int
    end: int
    is_open: bool = True  # records may be added. An earlier router's file may end with half a record
    tail: bytearray = bytearray()
    head: bytes | FileNotFoundError | None = None  # what was read from the file
    is_reading: bool = False
    refused_bytes: int = 0  # the size of the records that the file has refused

    @property
    def head_bytes(self) -> int:
        return self.end - self.start - len(self.tail)


class OutputBacklog:
    """One client's output, from its arrival until the client has shown it.

    Args:
        on_change: called when output has been read, or the disk has refused some.

    Attributes:
        sent: the position up to which the client has been sent its output, over its present connection.
    """

    def __init__(self, directory: Path, client: int, thread: DiskThread, on_change: Callable[[int], None]) -> None:
        self.sent = 0
        self._directory, self._client = directory, client
        self._thread = thread
        self._on_change = on_change
        self._segments: deque[_Segment] = deque()
        self._last = 0  # the greatest position so far
        self._stored = 0  # the position up to which the disk thread has done its work
        self._size_bytes = 0
        self._refused_bytes = 0

    @property
    def end(self) -> int:
        """The position that results must wait for, or 0 if the client has shown everything.

        It leaves out what is neither stored nor sent, since a client would wait in vain for that if the router died.
        """
        return max(self._stored, self.sent) if self._segments else 0

    def is_full(self, bytes_max: int) -> bool:
        return self._size_bytes > bytes_max or self._refused_bytes > p.PRIVATE_BACKLOG_BYTES_MAX

    def add(self, output: list[p.Output], now: Nanoseconds) -> None:
        """Append output, even to a full backlog, and submit its write. Output that the disk refuses stays in memory."""
        segment = self._segments[-1] if self._segments else None
        if segment is None or not segment.is_open or segment.end - segment.start >= SEGMENT_BYTES:
            start = max(self._last, now)
            segment = _Segment(_File(self._directory / f"output-{self._client}-{start}"), start, start)
            self._segments.append(segment)
        numbered = enumerate(output, segment.end)  # the router's own output has no serial numbers yet
        body = msgspec.msgpack.encode([msgspec.structs.replace(one, serial=one.serial or at) for at, one in numbered])
        record = len(body).to_bytes(_LENGTH_BYTES, "little") + body
        segment.tail += record
        segment.file.queued.append(record)
        self._last = segment.end = segment.end + len(record)
        self._size_bytes += len(record)
        job = partial(segment.file.write, segment.end - segment.start)
        self._thread.submit(job, partial(self._written, segment, segment.end))

    def _written(self, segment: _Segment, end: int, file_bytes: int | StorageError) -> None:
        assert isinstance(file_bytes, int)
        self._stored = end
        if not self._segments or segment.start < self._segments[0].start:
            return  # the client has shown it meanwhile
        if not any(segment is first for first in islice(self._segments, SEGMENTS_SENT)):
            del segment.tail[: file_bytes - segment.head_bytes]
        if end > segment.start + file_bytes:
            self._refused_bytes -= segment.refused_bytes
            segment.refused_bytes = end - segment.start - file_bytes
            self._refused_bytes += segment.refused_bytes
            self._on_change(self._client)

    def inherit(self, path: Path, start: int, size_bytes: int) -> None:
        """Append a segment of an earlier router."""
        self._last = self._stored = start + size_bytes
        self._segments.append(_Segment(_File(path, size_bytes), start, self._last, is_open=False))
        self._size_bytes += size_bytes

    def unsent(self) -> Iterator[p.Printed]:
        """Yield the output that may be sent now, up to a segment that must be read first. The caller advances `sent`.

        If a file cannot be read, for example because the router is out of descriptors, the next call tries again.
        """
        for segment in islice(self._segments, SEGMENTS_SENT):
            if self.sent >= segment.end:
                continue
            offset = max(0, self.sent - segment.start)
            if offset < segment.head_bytes and segment.head is None:
                self._begin_read(segment)
                return
            yield p.Printed(segment.end, _output_of(segment, offset))

    def _begin_read(self, segment: _Segment) -> None:
        if not segment.is_reading:
            segment.is_reading = True
            self._thread.submit(partial(segment.file.read, segment.head_bytes), partial(self._was_read, segment))

    def _was_read(self, segment: _Segment, head: bytes | Exception) -> None:
        segment.is_reading = False
        if isinstance(head, bytes | FileNotFoundError):
            segment.head = head
            self._on_change(self._client)

    def acknowledge(self, position: int) -> None:
        """Delete the segments that end at `position` or before."""
        while self._segments and self._segments[0].end <= position:
            segment = self._segments.popleft()
            self._size_bytes -= segment.end - segment.start
            self._refused_bytes -= segment.refused_bytes
            self._thread.start(segment.file.remove)

    def drop(self) -> None:
        self.acknowledge(self._last)


def find_segments(directory: Path) -> list[tuple[int, int, Path, int]]:
    """Return the start, client, path and size of each segment that earlier routers have left, in order."""
    found = []
    for path in directory.glob("output-*-*"):
        with suppress(OSError, ValueError):
            client, start = map(int, path.name.split("-")[1:])
            found.append((start, client, path, path.stat().st_size))
    return sorted(found)


def _maybe_write(path: Path, records: bytes, offset: int) -> bool:
    try:
        file = os.open(path, os.O_WRONLY | (0 if offset else os.O_CREAT), 0o600)
        try:
            return os.pwrite(file, records, offset) == len(records)
        finally:
            os.close(file)
    except OSError:
        return False


def _output_of(segment: _Segment, offset: int) -> list[p.Output]:
    """Return a segment's output from `offset` on."""
    head = b""
    output: list[p.Output] = []
    if isinstance(segment.head, bytes):
        head = segment.head[offset:]
    elif offset < segment.head_bytes:
        text = f"zcluster: some output of tasks is missing here, because {segment.file.path} was deleted.\n"
        output.append(p.Output("zcluster", 2, os.fsencode(text), segment.start + offset))
    rest = memoryview(head + memoryview(segment.tail)[max(0, offset - segment.head_bytes) :])
    with suppress(msgspec.DecodeError):  # an earlier router was killed while it wrote the last record
        while rest:
            end = _LENGTH_BYTES + int.from_bytes(rest[:_LENGTH_BYTES], "little")
            output += _decode(rest[_LENGTH_BYTES:end])
            rest = rest[end:]
    return output
