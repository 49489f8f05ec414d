"""The streams' way into NATS: check its limits, reserve room, append the records, compare them, set the retention.

Streams keep their ids and offsets. Until its retention is set, a stream refuses records rather than discard any.

A trimmed stream reaches its first offset with empty *fillers*, which are then purged. From NATS 2.10 on it is created
just before that offset and needs one; NATS 2.9 needs one for each trimmed record. The two shortcuts lose data: after a
purge beyond the end, the replicas of 2.9 can disagree, and many releases of 2.10 empty a stream at a restart while it
holds the message `first_seq` (https://github.com/nats-io/nats-server/pull/6753).
"""

from collections.abc import Callable, Coroutine, Iterator, Sequence
from functools import partial
from itertools import chain
from typing import Any, Final, TypeVar

from zcluster.adapters.nats.address import parse
from zcluster.adapters.nats.connection import Connection
from zcluster.adapters.nats.loading import Loader
from zcluster.base.text.formatting import plural, size_text
from zcluster.errors import Compacted, Conflict, LimitReached, TooLarge
from zcluster.host.platform.clock import monotonic
from zcluster.machines.streams.records import Record, RetentionChange, StreamInfo, time_of
from zcluster.moving import mark
from zcluster.moving.contents import Progress, SavedStream, batches
from zcluster.moving.differences import retention_in_nats

T = TypeVar("T")

BATCH_RECORDS: Final = 256
BATCH_BYTES: Final = 1 << 20
FILLERS_PER_PURGE: Final = 4_096


class StreamCopy:
    """Copies `streams` to one NATS. Each request may take `timeout` seconds.

    Attributes:
        retentions: The retention that each stream gets, by name, after `check_limits`.
    """

    def __init__(self, address: str, streams: Sequence[SavedStream], timeout: float, progress: Progress) -> None:
        self.retentions: dict[str, RetentionChange] = {}
        self._connection = Connection(parse(address))
        self._loader = Loader(self._connection)
        self._streams = {stream.head.name: stream for stream in streams}
        self._timeout = timeout
        self._progress = progress
        self._room_bytes: dict[str, int] = {}
        self._verified_ends: dict[str, int] = {}

    def close(self) -> None:
        self._connection.close()

    def _call(self, method: Callable[..., Coroutine[Any, Any, T]], *arguments: object) -> T:
        return self._connection.run(partial(method, *arguments, monotonic() + self._timeout))

    def _report(self, work: str, stream: SavedStream, offset: int) -> None:
        head = stream.head
        if offset <= head.first:
            self._progress(f"passing the trimmed offsets of stream {head.name!r}", offset, head.first)
        else:
            self._progress(f"{work} stream {head.name!r}", offset - head.first, head.end - head.first)

    # -- checks -------------------------------------------------------------------------------------------------------
    def require_empty(self) -> None:
        """Raise Conflict if NATS has streams of zcluster, or another program's stream with a name that is needed."""
        if found := self._call(self._loader.streams):
            raise Conflict(
                f"NATS at {self._connection.address.shown} already has {plural(len(found), 'stream')} of zcluster, "
                f"such as {found[0].name!r}. Nothing was changed; restore into an account without any"
            )
        for name in self._streams:
            self._call(self._loader.info, name)

    def check_limits(self, stream: SavedStream) -> None:
        """Read all records, to learn how much room they need. Raise TooLarge for one that NATS would refuse."""
        name = stream.head.name
        size_bytes = 0
        largest_batch_bytes = 0
        for batch in _batches(stream.records(0)):
            batch_bytes = sum(self._stored_bytes(stream, record) for record in batch)
            size_bytes += batch_bytes
            largest_batch_bytes = max(largest_batch_bytes, batch_bytes)
            self._report("checking", stream, batch[-1].offset + 1)
        retention = self.retentions[name] = retention_in_nats(stream, size_bytes)
        filler_count = min(stream.head.first, FILLERS_PER_PURGE) + BATCH_RECORDS
        filler_bytes = filler_count * self._stored_bytes(stream, _filler(stream.head.first))
        with_spare = size_bytes + 2 * largest_batch_bytes  # a cluster also counts the records in flight
        self._room_bytes[name] = max(with_spare, filler_bytes, retention["max_bytes"] or 0)

    @property
    def room_bytes(self) -> int:
        """The room that the checked streams need on each replica."""
        return sum(self._room_bytes.values())

    def _stored_bytes(self, stream: SavedStream, record: Record) -> int:
        try:
            return self._loader.stored_bytes(stream.head.name, stream.head.id, record)
        except TooLarge as error:
            place = f"offset {record.offset} of stream {stream.head.name!r}"
            raise TooLarge(f"{place} cannot move: {error}. Nothing was changed") from None

    def verify(self, *, whole: bool) -> None:
        """Check that NATS has the backup's records, or unless `whole` the first of them, and no others.

        Raises:
            Conflict: It does not.
        """
        found = {info.name: info for info in self._call(self._loader.streams)}
        if others := found.keys() - self._streams.keys():
            raise mark.changed(f"the stream {min(others)!r} is new")
        for name, stream in self._streams.items():
            info = self._call(self._loader.info, name)
            if not info.exists and not whole:
                continue
            head = stream.head
            if info.id != head.id:
                raise mark.changed(f"NATS at {self._connection.address.shown} does not have its stream {name!r}")
            has_lost = info.first > head.first and info.max_age is None
            is_partial = info.first < head.first or info.end < head.end
            if has_lost or info.end > head.end or (whole and is_partial):
                raise mark.changed(f"stream {name!r} has other offsets")
            self._compare(stream, info)
            self._verified_ends[name] = info.end

    def _compare(self, stream: SavedStream, info: StreamInfo) -> None:
        offset = max(info.first, self._verified_ends.get(info.name, 0))
        expected = _with_fillers(stream, offset)
        while offset < info.end:
            try:
                page = self._connection.run(partial(self._loader.fetch, info.name, offset, info.id, 0, self._timeout))
            except Compacted:
                if info.max_age is None:
                    raise mark.changed(f"offset {offset} of stream {info.name!r} is gone") from None
                return  # it was verified before it got the retention that is removing its records now
            for record, saved in zip(page.records, expected, strict=False):
                if (record.offset, record.key, record.value) != (saved.offset, saved.key, saved.value):
                    raise mark.changed(f"offset {saved.offset} of stream {info.name!r} differs")
            offset += len(page.records)
            self._report("verifying", stream, offset)

    # -- writes -------------------------------------------------------------------------------------------------------
    def create(self) -> None:
        """Create the missing streams, each with room for its records. NATS tells its servers' room in no other way.

        Raises:
            LimitReached: NATS has no room for one of them.
        """
        for count, (name, stream) in enumerate(self._streams.items(), 1):
            first = max(0, stream.head.first - 1)
            try:
                self._call(self._loader.create, name, stream.head.id, first, self._room_bytes[name])
            except LimitReached as error:
                raise LimitReached(
                    f"the streams need {size_text(self.room_bytes)} for each replica, of which "
                    f"{name!r} needs {size_text(self._room_bytes[name])}. {error}"
                ) from None
            self._progress("creating streams", count, len(self._streams))

    def undo_create(self) -> None:
        for name, stream in self._streams.items():
            info = self._call(self._loader.info, name)
            if info.id == stream.head.id and info.first == info.end:
                self._call(self._loader.delete, name)

    def copy(self) -> None:
        """Append the records that are missing."""
        for name, stream in self._streams.items():
            head = stream.head
            while (info := self._call(self._loader.info, name)).first < head.first:
                end = max(info.end, min(head.first, info.first + FILLERS_PER_PURGE))
                self._append(stream, map(_filler, range(info.end, end)))
                self._call(self._loader.trim, name, min(end, head.first), head.id)
            self._append(stream, stream.records(info.end))

    def _append(self, stream: SavedStream, records: Iterator[Record]) -> None:
        for batch in _batches(records):
            self._call(self._loader.append_at_offsets, stream.head.name, stream.head.id, batch)
            self._report("copying", stream, batch[-1].offset + 1)

    def set_retentions(self) -> None:
        for count, (name, retention) in enumerate(self.retentions.items(), 1):
            self._call(self._loader.configure, name, retention)
            self._progress("setting the streams' retention", count, len(self._streams))


def _filler(offset: int) -> Record:
    return Record(offset, None, b"", time_of(0))


def _with_fillers(stream: SavedStream, start: int) -> Iterator[Record]:
    return chain(map(_filler, range(start, stream.head.first)), stream.records(start))


def _batches(records: Iterator[Record]) -> Iterator[list[Record]]:
    return batches(records, lambda record: len(record.value) + len(record.key or ""), BATCH_RECORDS, BATCH_BYTES)
