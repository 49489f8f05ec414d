"""The state machine of a cluster: sessions and keys behind the Machine contract.

    frame  ->  decode  ->  sessions.admit  ->  apply operations  ->  one encoded body  ->  sessions.record
                               └─ a known answer, or a refusal, goes straight back

All replicas must agree on whether a frame is well-formed, whatever stack they decode it on: arguments of operations are
plain scalars (no lists, maps, floats), and any other frame is refused as a whole before anything is applied. So a
nesting deep enough to exhaust one interpreter's stack and not another's is refused by both.

What an operation does depends on the cluster version in force (`wire.VERSION`), never on the code that runs: replicas
of old and of new code come to the same bytes, answers included, until an entry of the log raises it (`upgrade`).

A snapshot is a stream of chunks. Each chunk is

    [ CRC-32 of the rest, 4 bytes little endian ][ MessagePack: [sequence number, kind, content] ]

    kind 0  header    [version, index, log time in ms, revision, registrations]   always first, readable by all versions
    kind 4  leases    [[lease, ttl in ms, serial], ..., [key, lease], ...]                  (machines.leases)
    kind 1  pairs     [key, value, key, value, ...]
    kind 2  sessions  [[session, nonce, last use in ms, floor, [id, result, ...]], ...]    least recently used first
    kind 5  changes   [revision before them, key, value, key, value, ...]                   the last (machines.history)
    kind 3  end       [number of pairs, number of sessions]                 always last

Since cluster version 3 there are kinds 4 and 5, and a value begins with the revision that made it
(`machines.kv.store`).
Since version 4 the header goes on with [quota in bytes, ttl clock in ms, last serial], and rows of kind 4 may end with
a deadline.
"""

from __future__ import annotations

import hashlib
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from itertools import chain
from typing import Annotated, Any, Final, Generic, Literal, TypeVar

import msgspec

from zcluster.checksum import crc32
from zcluster.config import Settings
from zcluster.errors import FormatTooNew
from zcluster.machines.api import Figures
from zcluster.machines.kv.history import BYTES_MAX, BYTES_MIN, History
from zcluster.machines.kv.leases import Leases
from zcluster.machines.kv.operations import OPERATIONS
from zcluster.machines.kv.quota import Quota, total_size
from zcluster.machines.kv.store import (
    DEFAULT_LIMITS,
    QUOTA_SINCE,
    REVISIONS_SINCE,
    KvStore,
    NotNow,
    Puts,
    StateLimits,
    View,
    new_map,
    pairs_of,
)
from zcluster.machines.sessions import Session, Sessions, refusal, session_rows
from zcluster.wire import (
    E_BAD_REQUEST,
    FRAME_BYTES_MAX,
    OP_HASH,
    OP_INDEX,
    OP_MARK,
    OP_REGISTER,
    OPS_MAX,
    VERSION,
    decode,
    encode,
)

NEW_IDS: Final = 1 << 24
"""Range of the offset at which the session ids of a restored cluster begin; 200 restores in a row leave room."""

PUTS_BYTES_MIN: Final = 2 << 10
"""From this size on it pays to try whether a frame holds nothing but puts."""

DIGEST_BYTES: Final = 16
DIGEST_SLICE: Final = 256
"""Pairs hashed in one go: a quarter of a millisecond."""

_HEADER: Final = 0
_PAIRS: Final = 1
_SESSIONS: Final = 2
_END: Final = 3
_LEASES: Final = 4
_CHANGES: Final = 5

_SCALARS: Final = frozenset({str, bytes, int, bool, type(None)})
_Op = TypeVar("_Op")
_Natural = Annotated[int, msgspec.Meta(ge=0)]


class _Frame(msgspec.Struct, Generic[_Op], frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """wire.Frame with every bound checked by the decoder."""

    session: Annotated[int, msgspec.Meta(ge=1)]
    id: _Natural
    floor: _Natural
    ops: Annotated[list[_Op], msgspec.Meta(max_length=OPS_MAX)]


class _Header(msgspec.Struct, frozen=True, array_like=True):
    """Content of the first chunk; a newer version may add to it."""

    version: Annotated[int, msgspec.Meta(ge=1)]
    index: _Natural
    now_ms: _Natural
    revision: _Natural
    registrations: _Natural
    quota_bytes: _Natural = 0
    ttl_clock_ms: _Natural = 0
    ttl_starts: _Natural = 0


_decode_frame = msgspec.msgpack.Decoder(_Frame[list[Any]]).decode
_decode_puts = msgspec.msgpack.Decoder(_Frame[tuple[Literal[10], str, bytes]]).decode  # 10: OP_PUT
_MALFORMED: Final = refusal(
    E_BAD_REQUEST,
    f"not a frame [session, id, floor, operations]: at most {OPS_MAX} operations, their arguments text, bytes, whole "
    "numbers, booleans or nothing",
)
_TOO_LONG: Final = refusal(E_BAD_REQUEST, f"a frame has at most {FRAME_BYTES_MAX} bytes")
_BAD_REGISTRATION: Final = refusal(
    E_BAD_REQUEST, "id 0 is for registering the session, or for a mark, and nothing else"
)


class SessionMachine:
    """What every machine does with frames: apply each one once, in the order of the log, and remember its answer.

    Args:
        apply_operations: applies the operations of one frame; one result each, in order.
    """

    def __init__(self, apply_operations: Callable[[list[Any]], list[Any]], sessions_max: int) -> None:
        self.sessions = Sessions(sessions_max)
        self.index = 0
        self.version = 1
        self._apply_operations = apply_operations
        self._marked = False
        self._results: list[bytes] = []  # of the entry that is being applied, so far

    def apply(self, index: int, log_time_ms: int, frames: list[bytes]) -> list[bytes]:
        """See Machine.apply."""
        self.index = index
        self.sessions.advance(log_time_ms)
        results = self._results  # not empty if this entry was `Unfinished` after some of its frames
        for data in frames[len(results) :] if results else frames:
            results.append(self._apply_frame(data))
        self._results = []
        return results

    def _decode(self, data: bytes) -> _Frame[Any] | None:
        """None: it is malformed. Which of the two checks finds that depends on the stack's depth."""
        try:
            frame = _decode_frame(data)
        except (ValueError, RecursionError):  # msgspec's errors and UnicodeDecodeError are ValueErrors
            return None
        return frame if _SCALARS.issuperset(map(type, chain.from_iterable(frame.ops))) else None

    def _apply_frame(self, data: bytes) -> bytes:
        if len(data) > FRAME_BYTES_MAX:
            return _TOO_LONG
        frame = self._decode(data)
        if frame is None:
            return _MALFORMED
        frame_id, ops = frame.id, frame.ops
        if frame_id == 0:
            if ops == [[OP_MARK]]:
                self._marked = True
                return encode([self.index])
            if ops == [[OP_REGISTER]]:
                return encode([self.sessions.register(frame.session)])
            if ops and all(op and self._is_by_leader(op[0]) for op in ops):
                return encode(self._apply_operations(ops))
            return _BAD_REGISTRATION
        verdict = self.sessions.admit(frame.session, frame_id, frame.floor)
        if type(verdict) is bytes:
            return verdict
        assert isinstance(verdict, Session)
        body = encode(self._apply_operations(ops))
        self.sessions.record(verdict, frame_id, body)
        return body

    def _is_by_leader(self, code: Any) -> bool:
        row = OPERATIONS.rows.get(code)
        return row is not None and row.by_leader and row.version <= self.version

    def upgrade(self, version: int) -> None:
        """See Machine.upgrade."""
        if version > self.version:
            self._begin(version)

    def _begin(self, version: int) -> None:
        self.version = version

    def figures(self) -> Figures:
        """See Machine.figures."""
        return Figures({}, {}, 0, len(self.sessions))

    @property
    def is_merging(self) -> bool:
        """See Machine.is_merging."""
        return False

    def take_mark(self) -> bool:
        """See Machine.take_mark."""
        marked, self._marked = self._marked, False
        return marked


class ClusterMachine(SessionMachine):
    """Keys and values. Implements zcluster.machines.api.Machine."""

    def __init__(
        self, key_bytes_max: int, value_bytes_max: int, sessions_max: int, limits: StateLimits = DEFAULT_LIMITS
    ) -> None:
        self.kv = KvStore(key_bytes_max, value_bytes_max, limits)
        super().__init__(self.kv.apply, sessions_max)

    def apply(self, index: int, log_time_ms: int, frames: list[bytes]) -> list[bytes]:
        """See Machine.apply."""
        if self.kv.scans:
            self.kv.scans.close_idle(log_time_ms)
        return super().apply(index, log_time_ms, frames)

    def _decode(self, data: bytes) -> _Frame[Any] | None:
        if len(data) < PUTS_BYTES_MIN:
            return super()._decode(data)
        try:
            frame = _decode_puts(data)
        except (ValueError, RecursionError):  # at the first operation that is something else
            return super()._decode(data)
        return _Frame(frame.session, frame.id, frame.floor, Puts(frame.ops))

    def figures(self) -> Figures:
        """See Machine.figures."""
        return self.kv.figures()._replace(sessions=len(self.sessions))

    @property
    def leases(self) -> Leases:
        """See Machine.leases."""
        return self.kv.leases

    @property
    def usage(self) -> Quota:
        """See Machine.usage."""
        return self.kv.usage

    @property
    def changes(self) -> History:
        """See Machine.changes."""
        return self.kv.changes

    def _begin(self, version: int) -> None:
        super()._begin(version)
        self.kv.understand(version)

    def query(self, ops: list[Any]) -> bytes | None:
        """See Machine.query."""
        if type(ops) is not list or len(ops) > OPS_MAX:
            return refusal(E_BAD_REQUEST, f"a read is a list of at most {OPS_MAX} operations")
        if self.kv.deletion is not None:
            return None
        try:
            results = self.kv.query(ops)
        except NotNow:
            return None
        if [OP_HASH] in ops:
            hashed = self._hash_result()  # once, however often it is asked for: it walks the whole state
            results = [hashed if op == [OP_HASH] else result for op, result in zip(ops, results, strict=True)]
        if [OP_INDEX] in ops:
            at = [self.index, self.kv.revision]
            results = [at if op == [OP_INDEX] else result for op, result in zip(ops, results, strict=True)]
        return encode(results)

    def _hash_result(self) -> list[Any]:
        return [self.index, self.kv.revision, self.state_hash()]

    def state_hash(self) -> str:
        """See Machine.state_hash. Covers all but the last changes, which follow from the rest of the log."""
        digest = hashlib.blake2b(digest_size=16)
        digest.update(encode((self.version, self.kv.revision, self.sessions.now_ms, self.sessions.registrations)))
        if self.version >= QUOTA_SINCE:
            digest.update(encode(self._header_additions()))
        for pair in self.kv.items(as_in_checkpoints=True):
            digest.update(encode(pair))
        for rows in self.leases.capture():
            digest.update(encode(rows))
        self.sessions.hash_into(digest)
        return digest.hexdigest()

    def _header_additions(self) -> list[int]:
        return [self.usage.quota_bytes, self.leases.clock_ms, self.leases.starts]

    # -- snapshots ----------------------------------------------------------------------------------------------------
    def capture(self) -> MachineSnapshot:
        """See Machine.capture."""
        header = [self.version, self.index, self.sessions.now_ms, self.kv.revision, self.sessions.registrations]
        assert self.kv.deletion is None, "captured in the middle of an entry"
        if self.version >= QUOTA_SINCE:
            header += self._header_additions()
        leases: Iterator[list[Any]] = iter(())
        changes: Iterator[list[Any]] = iter(())
        if self.version >= REVISIONS_SINCE:
            leases, changes = self.leases.capture(), self.changes.capture(self.version)
        return MachineSnapshot(header, self.kv.capture(), self.sessions.capture(), leases, changes)

    @property
    def is_merging(self) -> bool:
        """See Machine.is_merging."""
        return self.kv.is_merging

    def maintain(self) -> bool:
        """See Machine.maintain."""
        return self.kv.maintain()

    def begin_anew(self, cluster_id: str) -> None:
        """Make this the first state of another cluster: keys, values, revision, leases and log time stay; all sessions
        end, and the history begins anew.

        Session ids continue from an offset derived from the new cluster's id: the old cluster, or others restored from
        the same state, may have given out ids since. A client of theirs whose registration arrives here late must not
        get its old id back, or frames that were applied there would be applied here once more.
        """
        ended, self.sessions = self.sessions, Sessions(self.sessions.sessions_max)
        self.sessions.now_ms = ended.now_ms
        self.sessions.registrations = ended.registrations + 1 + crc32(cluster_id.encode()) % NEW_IDS
        self.kv.forget_changes()

    def restore(self, chunks: Iterator[bytes]) -> None:
        """See Machine.restore. On an error the state is what it was before."""
        stream = _contents(chunks)
        header = _read_header(next(stream, None))
        pairs = new_map()
        keys: list[list[str]] = []
        leases, changes = Leases(), self.kv.new_history(header.revision)
        sessions = Sessions(self.sessions.sessions_max)
        pair_count = 0
        ended = False
        for kind, content in stream:
            if ended:
                raise ValueError("snapshot is damaged: it goes on after its end")
            try:
                if kind == _PAIRS:
                    pairs.update(pairs_of(content, header.version))
                    keys.append(content[::2])
                    pair_count += len(content) // 2
                elif kind == _SESSIONS:
                    sessions.load(content)
                elif kind == _LEASES:
                    leases.load(content)
                elif kind == _CHANGES:
                    changes.load(content)
                elif kind == _END:
                    ended = content == [pair_count, len(sessions)] and pair_count == len(pairs)
                    if not ended:
                        raise ValueError(f"it should hold {content} pairs and sessions")
                else:
                    raise ValueError(f"unknown kind {kind!r}")
            except (TypeError, ValueError, KeyError) as error:
                raise ValueError(f"snapshot is damaged: {error}") from None
        if not ended or changes.last != header.revision:
            raise ValueError("snapshot is damaged: its end is missing")
        sessions.now_ms = header.now_ms
        sessions.registrations = header.registrations
        self.index = header.index
        self._begin(header.version)
        self.sessions = sessions
        leases.clock_ms, leases.starts = header.ttl_clock_ms, header.ttl_starts
        size_bytes = total_size(pairs, pairs.values())
        self._results = []
        self.kv.replace(pairs, header.revision, keys, leases, changes, Quota(size_bytes, header.quota_bytes))


def limits_of(settings: Settings) -> StateLimits:
    return StateLimits(
        settings.leases_max,
        settings.lease_keys_max,
        settings.transaction_ops_max,
        settings.history_changes,
        max(BYTES_MIN, min(BYTES_MAX, settings.checkpoint_bytes)),
    )


def machine_for(settings: Settings) -> ClusterMachine:
    """One with the limits of that cluster."""
    limits = limits_of(settings)
    return ClusterMachine(settings.key_bytes_max, settings.value_bytes_max, settings.sessions_max, limits)


class SnapshotSummary(msgspec.Struct, frozen=True):
    """What a snapshot holds: up to which index, at which revision, how many keys and sessions."""

    index: int
    revision: int
    keys: int
    sessions: int


def summarize(chunks: Iterable[bytes]) -> SnapshotSummary:
    """Read a whole snapshot, keep nothing of it. Raises: FormatTooNew, ValueError (damaged)."""
    stream = _contents(chunks)
    first = next(stream, None)
    return _summary(first, (*deque(stream, maxlen=1), (_HEADER, None))[0])


def summary_of(first: bytes, last: bytes) -> SnapshotSummary:
    """The same from the first and the last chunk alone. Raises: FormatTooNew, ValueError (damaged)."""
    return _summary(_content(first)[1:], _content(last)[1:])


def _summary(first: tuple[int, Any] | None, last: tuple[int, Any]) -> SnapshotSummary:
    header = _read_header(first)
    kind, content = last
    if kind != _END or type(content) is not list or list(map(type, content)) != [int, int]:
        raise ValueError("snapshot is damaged: its end is missing")
    return SnapshotSummary(header.index, header.revision, content[0], content[1])


class MachineSnapshot:
    """A frozen view; closed when its chunks were read, when their iterator is closed, or when it is dropped."""

    def __init__(
        self,
        header: list[int],
        view: View,
        sessions: list[tuple[int, Session]],
        leases: Iterator[list[Any]],
        changes: Iterator[list[Any]],
    ) -> None:
        self._header = header
        self._view = view
        self._sessions = sessions
        self._leases = leases
        self._changes = changes

    def chunks(self) -> Iterator[bytes]:
        """See Snapshot.chunks. To be called once."""
        return _Chunks(self)

    def digest(self) -> Iterator[str | None]:
        """See Snapshot.digest. The digests of the pairs are added up, so that their order does not matter."""
        pairs_sum = 0
        ordered = hashlib.blake2b(digest_size=DIGEST_BYTES)
        for kind, content in self.contents():
            if kind == _CHANGES:
                continue
            if kind != _PAIRS:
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
        self._view.close()

    def __del__(self) -> None:
        self._view.close()

    def contents(self) -> Iterator[tuple[int, Any]]:
        """(kind, content) of every chunk in order."""
        yield _HEADER, self._header
        for leases in self._leases:
            yield _LEASES, leases
        pair_count = 0
        for pairs in self._view.pairs():
            pair_count += len(pairs) // 2
            yield _PAIRS, pairs
        for rows in session_rows(self._sessions):
            yield _SESSIONS, rows
        for changes in self._changes:
            yield _CHANGES, changes
        yield _END, [pair_count, len(self._sessions)]


def _sum_of_digests(pairs: list[str | bytes]) -> int:
    """Over [key, value, key, value, ...]."""
    found = 0
    for pair in zip(pairs[::2], pairs[1::2], strict=True):
        found += int.from_bytes(hashlib.blake2b(encode(pair), digest_size=DIGEST_BYTES).digest(), "little")
    return found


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
    """(kind, content) of every chunk, checked for damage, gaps and order. Raises: ValueError."""
    for expected, chunk in enumerate(chunks):
        sequence, kind, content = _content(chunk)
        if sequence != expected:
            raise ValueError(f"snapshot is damaged: chunk {sequence} where {expected} should be")
        yield kind, content


def _content(chunk: bytes) -> tuple[int, int, Any]:
    """(sequence number, kind, content) of one chunk. Raises: ValueError."""
    body = memoryview(chunk)[4:]
    if len(chunk) < 5 or crc32(body) != int.from_bytes(chunk[:4], "little"):
        raise ValueError("snapshot is damaged: checksum of a chunk")
    try:
        sequence, kind, content = decode(body)
    except (ValueError, TypeError, RecursionError) as error:
        raise ValueError(f"snapshot is damaged: a chunk: {error}") from None
    return sequence, kind, content


def _read_header(first: tuple[int, Any] | None) -> _Header:
    if first is None or first[0] != _HEADER:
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
