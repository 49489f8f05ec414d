"""The snapshot format: how the state of a `ServiceHost` is written as chunks, read back and digested.

    chunk = [ CRC-32 of the rest, 4 bytes little endian ][ MessagePack: [sequence number, kind, content] ]

    kind 0  header    [version, index, log time in ms, revision, registrations]   always first, readable by all versions
    kind 6  service   [name, the service's own kind, content]               one `Section` of a further service
    kind 4  leases    [[lease, ttl in ms, serial], ..., [key, lease], ...]  see `machines.kv.leases`
    kind 1  pairs     [key, value, key, value, ...]
    kind 2  sessions  [[session, nonce, last use in ms, floor, [id, result, ...]], ...]    least recently used first
    kind 5  changes   [revision before them, key, value, key, value, ...]   see `machines.kv.history`
    kind 3  end       [number of pairs, number of sessions]                 always last

The sections of the first service, the store, are stored inline under kinds 1, 4 and 5, and its counters are part of the
header and the end. From cluster version 3 on there are kinds 4 and 5, and a value begins with the revision that wrote
it. From version 4 on the header continues with [quota in bytes, ttl clock in ms, last serial], and rows of kind 4 may
end with a deadline. From version 6 on it continues with the list of the limits (`machines.kv.limits`), and from
version 9 on with the term of the latest jump and the list of the history's gaps.
"""

import hashlib
from abc import abstractmethod
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import groupby
from typing import Annotated, Any, Final, NamedTuple

import msgspec

from zcluster.base.checksum import crc32
from zcluster.base.owned_files import OwnedFile
from zcluster.base.wire import (
    VERSION,
    decode,
    encode,
)
from zcluster.errors import FormatTooNew
from zcluster.machines.api import Figures
from zcluster.machines.service import Capture, Natural, Routes, Section, Service
from zcluster.machines.sessions import Sessions, session_rows

DIGEST_BYTES: Final = 16
DIGEST_SLICE: Final = 256
"""Pairs hashed in one step, which takes a quarter of a millisecond."""

HEADER: Final = 0
PAIRS: Final = 1
SESSIONS: Final = 2
END: Final = 3
LEASES: Final = 4
CHANGES: Final = 5
SERVICE: Final = 6


class FirstService(Service):
    """The service whose sections are stored inline, and through which all operations pass.

    Its first section is `HEADER` with [revision, further counters ...], and its last one is `END` with its key count.
    """

    @property
    @abstractmethod
    def revision(self) -> int:
        """The number of changes so far, which the header, OP_HASH and OP_INDEX report."""

    @abstractmethod
    def jump(self, term: int, revision: int) -> None:
        """Go on from this revision, or from the next one if that is later. `term` is that of the proposing leader."""

    @abstractmethod
    def add_routes(self, routes: Routes) -> None:
        """Pass another service's operations on to it, until the next `set_version`."""

    @abstractmethod
    def figures(self) -> Figures:
        """Return the counts of operations and keys, for metrics."""


class _Header(msgspec.Struct, frozen=True, array_like=True):
    """The content of the first chunk. A newer version may append fields."""

    version: Annotated[int, msgspec.Meta(ge=1)]
    index: Natural
    now_ms: Natural
    revision: Natural
    registrations: Natural
    quota_bytes: Natural = 0
    ttl_clock_ms: Natural = 0
    ttl_starts: Natural = 0
    limits: list[int] = []
    jump_term: Natural = 0
    gaps: list[tuple[Natural, Natural]] = []


class MachineSnapshot:
    """A frozen state. It is closed when its chunks have been read, their iterator is closed, or it is dropped."""

    def __init__(
        self,
        version: int,
        index: int,
        sessions: Sessions,
        first: Capture,
        others: Mapping[str, Capture],
        files: Sequence[OwnedFile] = (),
    ) -> None:
        self.files = files
        self._first, self._others = first, others
        self._position = version, index, sessions.now_ms
        self._registrations = sessions.registrations
        self._sessions = sessions.capture()

    def chunks(self) -> Iterator[bytes]:
        """See Snapshot.chunks. Call it only once."""
        return _Chunks(self)

    def digest(self) -> Iterator[str | None]:
        """See Snapshot.digest. The digests of the pairs are summed, so their order does not matter."""
        pairs_sum = 0
        ordered = hashlib.blake2b(digest_size=DIGEST_BYTES)
        for kind, content in self.contents():
            if kind == CHANGES:
                continue
            if kind != PAIRS:
                ordered.update(encode((kind, content)))
                yield None
                continue
            for start in range(0, len(content), 2 * DIGEST_SLICE):
                pairs_sum += _sum_of_digests(content[start : start + 2 * DIGEST_SLICE])
                yield None
        self.close()
        ordered.update((pairs_sum % (1 << 8 * DIGEST_BYTES)).to_bytes(DIGEST_BYTES, "little"))
        yield ordered.hexdigest()

    def close(self) -> None:
        for capture in (self._first, *self._others.values()):
            capture.close()

    def __del__(self) -> None:
        self.close()

    def contents(self) -> Iterator[tuple[int, Any]]:
        """Yield the kind and content of every chunk, in order."""
        inline = iter(self._first.sections)
        revision, *counters = next(inline).content
        yield HEADER, [*self._position, revision, self._registrations, *counters]
        for name, capture in self._others.items():
            for section in capture.sections:
                yield SERVICE, [name, *section]
        sessions = ((SESSIONS, rows) for rows in session_rows(self._sessions))
        for kind, content in inline:
            if kind in (CHANGES, END):
                yield from sessions  # exhausted after the first time
            yield kind, [content, len(self._sessions)] if kind == END else content


class RestoredState(NamedTuple):
    """The contents of a snapshot, in new objects."""

    version: int
    last_index: int
    sessions: Sessions
    first: FirstService
    others: list[Service]


def read_snapshot(
    chunks: Iterable[bytes], first: FirstService, others: Sequence[Service], sessions_max: int
) -> RestoredState:
    """Build new sessions and services from a snapshot. The given services are left unchanged.

    Raises:
        FormatTooNew: The snapshot has a newer version, or a section of a service that is not among `others`.
        ValueError: The snapshot is damaged.
    """
    stream = _contents(chunks)
    header = _read_header(next(stream, None))
    sessions = Sessions(sessions_max)
    sessions.now_ms, sessions.registrations = header.now_ms, header.registrations
    known = {service.name: service for service in others}
    restored: dict[str, Service] = {}
    new_first = None
    try:
        for name, contents in groupby(stream, key=lambda chunk: str(chunk[1][0]) if chunk[0] == SERVICE else None):
            if new_first is not None or name in restored:
                raise ValueError("its sections are out of order")
            if name is None:
                new_first = first.restored(header.version, _inline_sections(header, contents, sessions))
            elif name in known:
                sections = (Section(*content[1:]) for _, content in contents)
                restored[name] = known[name].restored(header.version, sections)
            else:
                raise FormatTooNew(
                    f"the snapshot holds data of the service {name!r}, which this zcluster does not have; "
                    "use a zcluster that has it"
                )
        if new_first is None:
            raise ValueError("its end is missing")
    except (TypeError, ValueError, LookupError) as error:
        raise ValueError(f"snapshot is damaged: {str(error).removeprefix('snapshot is damaged: ')}") from None
    new_others = [
        restored[one.name] if one.name in restored else one.restored(header.version, iter(())) for one in others
    ]
    return RestoredState(header.version, header.index, sessions, new_first, new_others)


def _inline_sections(header: _Header, contents: Iterator[tuple[int, Any]], sessions: Sessions) -> Iterator[Section]:
    """Yield the first service's sections, and load the sessions that lie between them."""
    counters = header.quota_bytes, header.ttl_clock_ms, header.ttl_starts, header.limits, header.jump_term, header.gaps
    yield Section(HEADER, [header.revision, *counters])
    for kind, content in contents:
        if kind == SESSIONS:
            sessions.load(content)
        elif kind != END:
            yield Section(kind, content)
        elif type(content) is not list or content[1:] != [len(sessions)]:
            raise ValueError(f"it should hold {content} pairs and sessions")
        elif next(contents, None) is not None:
            raise ValueError("it goes on after its end")
        else:
            yield Section(END, content[0])
            return
    raise ValueError("its end is missing")


class SnapshotSummary(msgspec.Struct, frozen=True):
    """A snapshot's index and revision, and its numbers of keys and sessions."""

    index: int
    revision: int
    keys: int
    sessions: int


def summarize(chunks: Iterable[bytes]) -> SnapshotSummary:
    """Read a whole snapshot, keep nothing of it.

    Raises:
        FormatTooNew: A newer zcluster wrote the snapshot.
        ValueError: A chunk is damaged or missing.
    """
    stream = _contents(chunks)
    first = next(stream, None)
    return _summary(first, (*deque(stream, maxlen=1), (HEADER, None))[0])


def summary_of(first: bytes, last: bytes) -> SnapshotSummary:
    """Summarize a snapshot from the first and the last chunk alone.

    Raises:
        FormatTooNew: A newer zcluster wrote the snapshot.
        ValueError: One of the two chunks is damaged.
    """
    return _summary(_content(first)[1:], _content(last)[1:])


def _summary(first: tuple[int, Any] | None, last: tuple[int, Any]) -> SnapshotSummary:
    header = _read_header(first)
    kind, content = last
    if kind != END or type(content) is not list or list(map(type, content)) != [int, int]:
        raise ValueError("snapshot is damaged: its end is missing")
    return SnapshotSummary(header.index, header.revision, content[0], content[1])


def _sum_of_digests(pairs: list[str | bytes]) -> int:
    """Sum the digests of the pairs in [key, value, key, value, ...]."""
    total = 0
    for pair in zip(pairs[::2], pairs[1::2], strict=True):
        total += int.from_bytes(hashlib.blake2b(encode(pair), digest_size=DIGEST_BYTES).digest(), "little")
    return total


class _Chunks:
    """Iterator over encoded chunks. A class and not a generator: closing a generator that never ran runs nothing."""

    def __init__(self, snapshot: MachineSnapshot) -> None:
        self._snapshot = snapshot
        self._contents = enumerate(snapshot.contents())

    def __iter__(self) -> Iterator[bytes]:
        return self

    def __next__(self) -> bytes:
        try:
            sequence, (kind, content) = next(self._contents)
        except StopIteration:
            self.close()
            raise
        body = encode((sequence, kind, content))
        return crc32(body).to_bytes(4, "little") + body

    def close(self) -> None:
        self._contents = enumerate(iter(()))
        self._snapshot.close()


def _contents(chunks: Iterable[bytes]) -> Iterator[tuple[int, Any]]:
    """Yield the kind and content of every chunk.

    Raises:
        ValueError: A chunk is damaged, missing or out of order.
    """
    for expected, chunk in enumerate(chunks):
        sequence, kind, content = _content(chunk)
        if sequence != expected:
            raise ValueError(f"snapshot is damaged: chunk {sequence} where {expected} should be")
        yield kind, content


def _content(chunk: bytes) -> tuple[int, int, Any]:
    """Return the sequence number, kind and content of one chunk.

    Raises:
        ValueError: The chunk is damaged.
    """
    body = memoryview(chunk)[4:]
    if len(chunk) < 5 or crc32(body) != int.from_bytes(chunk[:4], "little"):
        raise ValueError("snapshot is damaged: checksum of a chunk")
    try:
        sequence, kind, content = decode(body)
    except (ValueError, TypeError, RecursionError) as error:
        raise ValueError(f"snapshot is damaged: a chunk: {error}") from None
    return sequence, kind, content


def _read_header(first: tuple[int, Any] | None) -> _Header:
    if first is None or first[0] != HEADER:
        raise ValueError("snapshot is damaged: it does not start with a header")
    content = first[1]
    if type(content) is list and content and type(content[0]) is int and content[0] > VERSION:
        raise FormatTooNew(
            f"the snapshot has version {content[0]}, this zcluster reads up to {VERSION}; upgrade zcluster on this node"
        )
    try:
        return msgspec.convert(content, _Header)
    except msgspec.ValidationError as error:
        raise ValueError(f"snapshot is damaged: header: {error}") from None
