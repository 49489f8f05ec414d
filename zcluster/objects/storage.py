"""An object's stream and keys.

    stream   zcluster/objects/NAME                                 the calls
    keys     zcluster/objects/NAME/head                            describes the current snapshot
             zcluster/objects/NAME/chunk/GENERATION/WRITER/INDEX   the pickled state, in pieces

A snapshot's chunks are written first, and count once a compare-and-set has replaced the head. Each chunk is written on
the same condition, so a writer that has lost adds nothing more. The compare-and-set also deletes the previous
generation, with whatever crashed writers left there. A reader that misses a chunk starts again from the new head.
"""

import time
from collections.abc import Iterator
from typing import Final, NamedTuple

import msgspec

from zcluster.base.checksum import crc32
from zcluster.client.lookup import random_number
from zcluster.client.steps import run
from zcluster.coordination.queue import path
from zcluster.errors import Conflict, InvalidInput, LimitReached, TooLarge, Unknown
from zcluster.machines.streams.records import Page, Record
from zcluster.objects import interrupts
from zcluster.objects.definition import Definition, attributes
from zcluster.objects.formats import Head, Progress, dump_state
from zcluster.streams.arguments import checked_name
from zcluster.streams.backend import StreamBackend
from zcluster.streams.handle import StreamClient
from zcluster.transport import liveness

CHUNK_BYTES: Final = 256 << 10
KEEP_S = 60.0
"""Records stay this long after a snapshot covers them, so that their callers can still learn their results."""
UNTRIMMED_MAX: Final = 12


class Snapshot(NamedTuple):
    head: Head
    state: bytes


class Storage:
    """Reads and writes the calls and snapshots of one object. Thread-safe. Each request may take `timeout` seconds.

    Attributes:
        origin: A checksum of the id of the cluster that answered first. After a restore or a rollback, the id
            differs. The same offsets may then have other records, so this storage refuses to work.
        is_replaced: An answer has come since that id has changed.
    """

    def __init__(self, client: StreamClient, name: str, timeout: float) -> None:
        self.client = client
        self.name = name
        self.timeout = timeout
        self._prefix = path("objects", checked_name(name, "the name of an object"))
        self._stream = checked_name(f"zcluster/objects/{name}", "the name of an object's stream")
        self._head_key = self._prefix + "head"
        self._backends: dict[int, StreamBackend] = {}
        self._history_id: str | None = None
        self.is_replaced = False
        self.origin = 0

    @property
    def _backend(self) -> StreamBackend:
        """The client's backend, kept because every call needs it. A forked child gets its own."""
        backend = self._backends.get(liveness.forks)
        if backend is None:
            backend = self._backends[liveness.forks] = self.client.stream_backend
        return backend

    def has_jumped(self) -> bool:
        """Return whether the cluster is still the one that answered first, but may have lost writes since."""
        return self._history_id is not None and self._backend.has_jumped(self._history_id)

    def _check_cluster(self) -> None:
        """Check that the latest answer came from the same cluster as the first. Call this after each answer.

        Raises:
            Conflict: The cluster was restored or replaced, or has lost writes.
        """
        history_id = self._backend.history_id(self._stream)
        if self._history_id is None:
            # First, so that an interruption cannot leave it unset.
            self.origin = crc32(self._backend.cluster_id().encode())
            self._history_id = history_id
        elif history_id != self._history_id:
            self.is_replaced = True
            raise Conflict(
                f"the cluster was restored or replaced, or has lost writes, after this handle of object {self.name!r} "
                "was made, so calls that it has seen may be gone; make a new handle"
            )

    def _look_for_jump(self) -> None:
        """Like `_check_cluster`, for answers that do not name the latest jump."""
        run(None, self._backend.look_for_jump(self._stream, self.timeout))
        self._check_cluster()

    # -- records ------------------------------------------------------------------------------------------------------
    def append(self, record: bytes, stream_id: int, known: int) -> tuple[int, list[bytes]]:
        """Append a record. Return its offset, and perhaps the records from offset `known` up to it."""
        interrupts.check()
        backend = self._backend
        if len(record) > backend.record_bytes_max:
            try:
                backend.check_record_size(len(record))
            except TooLarge as error:
                raise TooLarge(f"split this call of object {self.name!r} into several calls: {error}") from None
        if self.is_replaced:
            self._check_cluster()
        try:
            appended = run(None, backend.append_after(self._stream, record, stream_id, known, self.timeout))
        except Conflict:
            self._look_for_jump()
            raise self.deleted() from None
        try:
            self._check_cluster()
        except Conflict as error:
            raise Unknown(f"the call is stored, so do not repeat it; but its result is unknown: {error}") from None
        return appended

    def fetch(self, offset: int, stream_id: int, *, is_there: bool = False) -> Page:
        """Read records. `is_there`: the caller knows that this offset exists, and needs no confirmed end."""
        wait = self.timeout if is_there else 0
        page = run(None, self._backend.fetch(self._stream, offset, stream_id, wait, self.timeout))
        self._check_cluster()
        return page

    def records(self, offset: int, stream_id: int) -> Iterator[Record]:
        """The records from `offset` to where the stream ends at this moment, and perhaps a few more."""
        end = None
        while end is None or offset < end:
            page = self.fetch(offset, stream_id)
            if end is None:
                end = page.end
            yield from page.records
            offset += len(page.records)

    def trim(self, before: int, stream_id: int) -> None:
        run(None, self._backend.trim(self._stream, before, stream_id, self.timeout))

    def deleted(self) -> Conflict:
        """Return the error for an object whose stream, or a needed part of it, is gone."""
        return Conflict(
            f"object {self.name!r} or its stream was deleted, or records were trimmed that no snapshot covers. To "
            f"start again, call zcluster.objects.delete(client, {self.name!r}) and make a new handle"
        )

    # -- snapshots ----------------------------------------------------------------------------------------------------
    def head(self) -> Head | None:
        """Read the description of the current snapshot. Return None if the object does not exist."""
        if self._history_id is None:
            self._look_for_jump()
        stored = self.client.kv.get(self._head_key, timeout=self.timeout)
        self._look_for_jump()
        if stored is None:
            return None
        try:
            return msgspec.json.decode(stored, type=Head)
        except msgspec.DecodeError as error:
            raise InvalidInput(f"the key {self._head_key!r} does not describe a replicated object: {error}") from None

    def create(self, definition: Definition) -> None:
        """Store a new instance as the first snapshot, unless another program is faster.

        Raises:
            Conflict: If the stream has calls but the snapshot that they build on is gone.
        """
        state = self.dump(definition.new())
        stream = run(None, self._backend.configure(self._stream, {}, self.timeout))
        if stream.end == 0:
            self.store(None, stream.id, definition, state, Progress())
        elif self.head() is None:
            raise self.deleted()

    def dump(self, state: object) -> bytes:
        """Pickle a state for a snapshot, and check that it would load unchanged. This stores nothing."""
        return dump_state(state, f"the state of object {self.name!r}")

    def load(self) -> Snapshot | None:
        """Read the current snapshot, or return None if the object does not exist."""
        head = self.head()
        while head is not None:
            chunks = self.client.kv.list(self._chunk_prefix(head.generation, head.writer), timeout=self.timeout)
            if len(chunks) == head.chunks:
                return Snapshot(head, b"".join(chunks.values()))
            incomplete = head
            head = self.head()
            if head == incomplete:  # no newer snapshot explains the missing chunks
                raise Conflict(f"keys below {self._prefix!r} were deleted, so object {self.name!r} cannot be loaded")
        return None

    def store(
        self, old: Head | None, stream_id: int, definition: Definition, state: bytes, at: Progress
    ) -> Head | None:
        """Replace the snapshot `old`, and trim the stream. Return the new head, or None if `old` is not current."""
        interrupts.check()
        kv = self.client.kv
        now = time.time()
        size = min(CHUNK_BYTES, kv.backend.settings.value_bytes_max)
        starts = range(0, len(state), size)
        untrimmed = [(now, at.offset)]  # the time and offset of each snapshot whose records are still kept
        generation = 0
        if old is not None:
            untrimmed = [*old.untrimmed, *untrimmed]
            generation = old.generation + 1
        if old is not None and old.version == definition.version:
            attribute_names = old.attributes
        else:
            attribute_names = new_attributes(definition)
        head = Head(
            stream_id=stream_id,
            version=definition.version,
            class_name=definition.name,
            attributes=attribute_names,
            progress=at,
            generation=generation,
            writer=random_number(),
            chunks=len(starts),
            size_bytes=len(state),
            untrimmed=_thinned([entry for entry in untrimmed if now - entry[0] < KEEP_S]),
        )
        prefix = self._chunk_prefix(head.generation, head.writer)
        try:
            stored = all(self._put(old, f"{prefix}{start:012d}", state[start : start + size]) for start in starts)
            stored = stored and self._put(old, self._head_key, msgspec.json.encode(head), deletes_old=True)
        except LimitReached:
            kv.delete_prefix(prefix, timeout=self.timeout)
            raise
        if not stored:
            kv.delete_prefix(prefix, timeout=self.timeout)
            return None
        covered = [offset for stored_at, offset in untrimmed if now - stored_at >= KEEP_S]
        if covered:
            self.trim(max(covered), stream_id)
        return head

    def _put(self, old: Head | None, key: str, value: bytes, *, deletes_old: bool = False) -> bool:
        """Put a key if `old` is still the head."""
        transaction = self.client.kv.transaction()
        transaction.compare(self._head_key, None if old is None else msgspec.json.encode(old))
        transaction.put(key, value)
        if deletes_old and old is not None:
            transaction.delete_prefix(f"{self._prefix}chunk/{old.generation}/")
        return bool(transaction.commit(self.timeout))

    def _chunk_prefix(self, generation: int, writer: int) -> str:
        return f"{self._prefix}chunk/{generation}/{writer}/"

    def delete(self) -> bool:
        """Delete the stream first, so that no call is accepted for a state that is gone."""
        had_stream = run(None, self._backend.delete(self._stream, self.timeout))
        return bool(self.client.kv.delete_prefix(self._prefix, timeout=self.timeout)) or had_stream


def new_attributes(definition: Definition) -> list[str]:
    """Return the names of the attributes that a new instance of the class has."""
    return sorted(attributes(definition.new()))


def _thinned(untrimmed: list[tuple[float, int]]) -> list[tuple[float, int]]:
    """Keep the last entry of every few seconds. Dropping an entry only delays a trim."""
    parts = {stored_at * UNTRIMMED_MAX // KEEP_S: (stored_at, offset) for stored_at, offset in untrimmed}
    return list(parts.values())[-UNTRIMMED_MAX - 1 :]
