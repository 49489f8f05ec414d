"""The parts of a stream's handle and of its reader that threads and event loops share, as `client.steps`."""

import math
from collections import deque
from collections.abc import Iterable
from datetime import datetime
from typing import Any, Final, Protocol, Self

from zcluster.base.internals import HidesInternals
from zcluster.client.kv.pipeline import PipelineResult
from zcluster.client.requests import timeout_ns
from zcluster.client.steps import POLL_S, Sleep, Steps, is_outage
from zcluster.errors import Busy, Closed, Compacted, Error, NoQuorum, NotSupported, Timeout, Unknown
from zcluster.host.platform.clock import file_time, monotonic
from zcluster.machines.streams.jumps import Bookmark, Jumps
from zcluster.machines.streams.records import NO_STREAM, NewRecords, Page, Record
from zcluster.streams.arguments import (
    Item,
    checked_expect,
    checked_name,
    checked_number,
    checked_position,
    checked_record,
    checked_records,
    checked_seconds,
    checked_start,
    checked_transaction,
)
from zcluster.streams.backend import StreamBackend

WAIT_S: Final = 2.0
"""The longest wait of one fetch of a reader, after which it notices that it has been closed."""


class StreamClient(Protocol):
    """The part of `Client` and `AsyncClient` that streams use."""

    @property
    def kv(self) -> Any: ...

    @property
    def stream_backend(self) -> StreamBackend: ...


class BaseStream(metaclass=HidesInternals):
    """The base of `Stream` and `AsyncStream`.

    Attributes:
        client: The client that it came from.
        name: The stream's name.
    """

    _INTERNAL = ("backend",)

    def __init__(self, client: StreamClient, name: str) -> None:
        self.client = client
        self.name = checked_name(name)

    @property
    def backend(self) -> StreamBackend:
        """The client's backend, which is another one in a forked child."""
        return self.client.stream_backend

    def __repr__(self) -> str:
        return f"<zcluster.{type(self).__name__} {self.name!r}>"

    def _append(self, value: bytes, key: str | None, expect: int | None, timeout: float) -> Steps[int]:
        backend = self.client.stream_backend
        record = checked_record(key, value, backend)
        return (yield from self._send(backend, record, checked_expect(expect), timeout)).start

    def _append_all(self, records: Iterable[Item], expect: int | None, timeout: float) -> Steps[range]:
        backend = self.client.stream_backend
        return self._send(backend, checked_records(records, backend), checked_expect(expect), timeout)

    def _send(self, backend: StreamBackend, records: NewRecords, expect: int | None, timeout: float) -> Steps[range]:
        """Append checked records. A refusal that is not their fault is counted in `backend.refusals`."""
        try:
            return (yield from backend.append(self.name, records, expect, timeout))
        except (Busy, NoQuorum, NotSupported, Unknown) as error:
            backend.unsupported = str(error) if isinstance(error, NotSupported) else ""
            backend.refusals += 1  # a consumer may catch the error where its group cannot see it
            raise

    def _append_in(self, transaction: object, value: bytes, key: str | None, expect: int | None) -> PipelineResult[int]:
        backend = self.backend
        record = checked_record(key, value, backend)
        return backend.append_in(checked_transaction(transaction), self.name, record, checked_expect(expect))

    def _append_all_in(self, transaction: object, records: Iterable[Item], expect: int | None) -> PipelineResult[range]:
        backend = self.backend
        checked = checked_records(records, backend)
        return backend.append_all_in(checked_transaction(transaction), self.name, checked, checked_expect(expect))

    def _fetch(self, start: int | datetime | None, stream_id: int, wait: float, timeout: float) -> Steps[Page]:
        stream_id = checked_number(stream_id, "stream_id")
        wait = checked_seconds(wait, "wait")
        return self.backend.fetch(self.name, checked_start(start), stream_id, wait, timeout)

    def _trim(self, before: int, timeout: float) -> Steps[int]:
        return self.backend.trim(self.name, checked_number(before, "before"), NO_STREAM, timeout)


class BaseReader:
    """The base of `Reader` and `AsyncReader`: the position in a stream, and the records that were fetched ahead.

    The position changes only when a page has arrived, so a reader can go on after any exception.
    """

    def __init__(self, stream: BaseStream, start: int | str | datetime | None, follow: bool, timeout: float) -> None:
        timeout_ns(timeout)
        self._stream = stream
        self._follow = follow
        self._timeout = timeout
        self._records: deque[Record] = deque()
        self._stream_id = NO_STREAM
        self._jumps: Jumps = ()  # as of the last page
        self._bookmark: Bookmark | None = None  # the position before `_start`
        if isinstance(start, str):
            self._bookmark = checked_position(start)
            self._stream_id = self._bookmark.stream_id
            start = self._bookmark.offset + 1
        self._start = checked_start(start)  # of the next fetch
        self._made_ms = 1000 * file_time()
        self._history_id: str | None = None  # at the first fetch
        self._end: int | None = None  # the stream's end at the first fetch
        self._closed = False

    @property
    def offset(self) -> int | None:
        """The offset of the next record. None while it is not known, if the reader did not start at an offset."""
        if self._records:
            return self._records[0].offset
        if isinstance(self._start, int):
            return self._start
        return None

    @property
    def position(self) -> str | None:
        """A text to save, from which a later `read` goes on with the next record. None until it is known.

        Unlike an offset, it makes that reader raise Compacted if the stream was deleted, or if a rollback has lost a
        record that this reader has returned. It is known from the first record or the end of the iteration on, and
        after a timeout unless the reader began at a datetime.
        """
        if self._records:
            return str(Bookmark.before(self._records[0].offset, self._stream_id, self._jumps))
        return None if self._bookmark is None else str(self._bookmark)

    def close(self) -> None:
        """End the iteration. Any thread may call this; one that waits for a record stops within two seconds."""
        self._closed = True

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _advance(self, timeout: float | None) -> Steps[Record | None]:
        """Return the next record, or None at the end.

        Raises:
            Timeout: `timeout` seconds have passed.
        """
        deadline = math.inf
        if timeout is not None:
            deadline = monotonic() + checked_seconds(timeout, "timeout")
        while not self._records and not self._is_done():
            remaining = max(0.0, deadline - monotonic())
            try:
                yield from self._fetch(remaining)
            except Error as error:
                if not (self._follow and is_outage(error)) or monotonic() >= deadline:
                    raise
                yield Sleep(min(POLL_S, remaining))
            if not self._records and not self._is_done() and monotonic() >= deadline:
                raise Timeout(f"stream {self._stream.name!r} got no further record within {timeout:g} s")
        if self._closed or not self._records:
            return None
        return self._records.popleft()

    def _is_done(self) -> bool:
        """Return whether there is nothing more to fetch. The buffer may still hold records."""
        return self._closed or (not self._follow and self._end is not None and self._start == self._end)

    def _fetch(self, remaining: float) -> Steps[None]:
        """Fetch the next page into the buffer, waiting at most `remaining` seconds for a record."""
        wait = 0.0  # the first fetch does not wait, so that it learns the stream's end
        if self._end is not None:
            wait = min(WAIT_S, remaining)
        timeout = min(self._timeout, max(1.0, remaining - wait))
        if self._follow:
            timeout = min(timeout, WAIT_S)
        stream = self._stream
        try:
            page, jumps = yield from stream.backend.fetch_with_jumps(
                stream.name, self._start, self._stream_id, wait, timeout
            )
        except Closed:
            yield from self._check_cluster(timeout)
            raise
        yield from self._check_cluster(timeout)
        if self._is_start_lost(jumps):
            raise (yield from lost_position(stream, timeout))
        self._history_id = stream.backend.history_id(stream.name)
        self._stream_id, self._jumps = page.stream_id, jumps
        end = self._end
        if end is None:
            end = page.end
        records = page.records
        if not self._follow:
            records = records[: end - page.start]
        waits_for_time = self._follow and isinstance(self._start, datetime)  # that time may still lie ahead
        if records or not waits_for_time:
            start = page.start + len(records)
            bookmark = Bookmark.before(start, page.stream_id, jumps)
            # One statement, so that an interruption cannot come between the records and the position after them.
            self._records, self._start, self._bookmark = deque(records), start, bookmark
        self._end = end

    def _is_start_lost(self, jumps: Jumps) -> bool:
        """Return whether a rollback has replaced the record before the start of this fetch."""
        if self._bookmark is not None:
            return self._bookmark.is_lost(jumps)
        # A bare offset stands for the stream as it was when this reader was made.
        start, now_ms = self._start, 1000 * file_time()
        return type(start) is int and any(jump.end < start and self._made_ms < jump.time_ms <= now_ms for jump in jumps)

    def _check_cluster(self, timeout: float) -> Steps[None]:
        """Raise Compacted in a restored or new cluster, where the same id and offsets may stand for other records."""
        backend = self._stream.backend
        known = self._history_id
        if known is not None and known != backend.history_id(self._stream.name) and not backend.has_jumped(known):
            raise (yield from lost_position(self._stream, timeout))


def lost_position(stream: BaseStream, timeout: float) -> Steps[Compacted]:
    """Make the error for a position whose offset now stands for another record."""
    info = yield from stream.backend.info(stream.name, timeout)
    return Compacted(
        text=f"the cluster was restored or replaced, or records were lost, since this position in stream "
        f"{stream.name!r} was reached, so the offsets before it may hold other records. Read from offset "
        f"{info.first} to get all records",
        first=info.first,
        end=info.end,
    )
