"""`Stream` and `Reader`, the blocking facades of a stream."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from datetime import datetime, timedelta
from types import EllipsisType
from typing import TYPE_CHECKING, Self, overload

from zcluster.client.kv.pipeline import Operations, PipelineResult
from zcluster.client.shield import reentered, shielded_with_undo
from zcluster.client.steps import run
from zcluster.errors import NotSupported
from zcluster.machines.streams.records import NO_STREAM, Page, Record, StreamInfo
from zcluster.streams.arguments import Item, checked_retention
from zcluster.streams.handle import BaseReader, BaseStream

if TYPE_CHECKING:
    from zcluster.streams.groups.blocking import Group
    from zcluster.streams.groups.info import GroupInfo
    from zcluster.streams.groups.member import Retry


class Stream(BaseStream):
    """A named sequence of records that grows at its end. Get one with `client.stream(name)`; see docs/streams.md.

    The first append or `configure` creates the stream; until then it reads as empty. A `Stream` is thread-safe, and
    can be pickled. Every call takes a `timeout` in seconds, and raises the errors of the store's calls: after the
    timeout a read raises Timeout, and a write raises Unknown, or NoQuorum if it was certainly not applied.
    """

    @overload
    def append(
        self,
        value: bytes,
        *,
        key: str | None = None,
        expect: int | None = None,
        transaction: None = None,
        timeout: float = 10,
    ) -> int: ...
    @overload
    def append(
        self, value: bytes, *, key: str | None = None, expect: int | None = None, transaction: Operations
    ) -> PipelineResult[int]: ...
    def append(
        self,
        value: bytes,
        *,
        key: str | None = None,
        expect: int | None = None,
        transaction: Operations | None = None,
        timeout: float = 10,
    ) -> int | PipelineResult[int]:
        """Append one record, and return its offset once it is as durable as a put.

        Args:
            key: A consumer group hands out the records of one key in order.
            expect: The offset that the record must get.
            transaction: Queue the append in this `kv.transaction()`, and return a placeholder for the offset. The
                record is appended together with the transaction's other operations, or not at all.

        Raises:
            Conflict: The record would not get the offset `expect`.
            TooLarge: Its key and value exceed `record_bytes_max`.
            LimitReached: The streams have reached `streams_max` or `streams_bytes_max`, or the disk is nearly full.
        """
        if transaction is not None:
            return self._append_in(transaction, value, key, expect)
        return run(None, self._append(value, key, expect, timeout))

    @overload
    def append_all(
        self, records: Iterable[Item], *, expect: int | None = None, transaction: None = None, timeout: float = 10
    ) -> range: ...
    @overload
    def append_all(
        self, records: Iterable[Item], *, expect: int | None = None, transaction: Operations
    ) -> PipelineResult[range]: ...
    def append_all(
        self,
        records: Iterable[Item],
        *,
        expect: int | None = None,
        transaction: Operations | None = None,
        timeout: float = 10,
    ) -> range | PipelineResult[range]:
        """Append all of the records or none, and return their consecutive offsets. See `append`.

        Args:
            records: Values, or `(key, value)` pairs; up to 16 MiB in all.
            expect: The offset that the first record must get.
        """
        if transaction is not None:
            return self._append_all_in(transaction, records, expect)
        return run(None, self._append_all(records, expect, timeout))

    def read(self, start: int | str | datetime | None = None, *, follow: bool = False, timeout: float = 10) -> Reader:
        """Return an iterator over the records, which sees all that were acknowledged before this call.

        Args:
            start: An offset, an earlier reader's `position`, or a time (the first record that is not older). By default
                the oldest record.
            follow: At the end of the stream, wait for further records. Such a reader also waits through outages.
            timeout: The limit on each request of a reader that does not follow.

        The iterator raises Compacted if the next record has been removed, if `start` lies beyond the end, if the
        stream was deleted, or if a rollback has lost a record before its position. The error's `first` and `end` are
        the offsets that exist.
        """
        return Reader(self, start, follow, timeout)

    def fetch(
        self, start: int | datetime | None = None, *, stream_id: int = NO_STREAM, wait: float = 0, timeout: float = 10
    ) -> Page:
        """Read about a megabyte of records in one request. `read` is a loop around this call.

        Args:
            start: An offset or a time, as for `read`.
            stream_id: The `stream_id` of an earlier page. Compacted is raised if that stream has been deleted.
            wait: If there is no record at `start` yet, wait up to this many seconds, and at most two, for one.
        """
        return run(None, self._fetch(start, stream_id, wait, timeout))

    def info(self, *, timeout: float = 10) -> StreamInfo:
        """Return the stream's offsets, size and retention."""
        return run(None, self.backend.info(self.name, timeout))

    def configure(
        self,
        *,
        max_age: float | EllipsisType | None = ...,
        max_bytes: int | EllipsisType | None = ...,
        until_consumed: bool | EllipsisType = ...,
        timeout: float = 10,
    ) -> StreamInfo:
        """Change the retention, creating the stream if needed, and return its description.

        A new stream keeps everything. An argument that is left out keeps its value, and None removes a limit.

        Age and size remove whole appends, and among older records up to 256 KiB at a time. A record may outlive
        `max_age` by a sixteenth, or longer if it was appended before `max_age` was set. Disk space returns in files of
        about 4 MiB.

        Args:
            max_age: Remove records that are older than this many seconds.
            max_bytes: Remove the oldest records while the stream is larger.
            until_consumed: Remove no record before all consumer groups have committed it. Without another limit,
                remove it as soon as they have.
        """
        change = checked_retention(max_age, max_bytes, until_consumed)
        return run(None, self.backend.configure(self.name, change, timeout))

    def trim(self, before: int, *, timeout: float = 10) -> int:
        """Remove the records below an offset, whether or not they were consumed. Return the stream's first offset.

        Raises:
            InvalidInput: If `before` lies beyond the end.
        """
        return run(None, self._trim(before, timeout))

    def delete(self, *, timeout: float = 10) -> bool:
        """Delete the stream with its records, retention and groups, and return whether it existed.

        The next append creates a new stream, whose offsets start at 0. Readers of the old one get Compacted, and so do
        the running members of its groups, even if a new stream has taken the name.
        """
        from zcluster.streams.groups.admin import delete_orphans

        existed = run(None, self.backend.delete(self.name, timeout))
        with suppress(NotSupported):  # a client without a store has no groups
            run(self.client.kv, delete_orphans(self.backend, self.name))
        return existed

    def group(
        self,
        name: str,
        *,
        partitions: int | None = None,
        attempts: int = 3,
        dead_letters: str | None = None,
        batch_size: int = 256,
        ttl: float = 10,
        backoff: float | timedelta | None = None,
        backoff_max: float | timedelta | None = None,
        linger: float | timedelta = 0,
        linger_bytes: int | None = 32 << 20,
        retry: Retry = "single",
    ) -> Group:
        """Return a handle of a consumer group, which its first use creates. See docs/streams.md.

        Args:
            partitions: How many members can work at once. By default the group's own number, or 1 for a new group.
            attempts: How often a record may fail before it goes to `dead_letters`, or is reported as blocking.
            dead_letters: The name of the stream for such records. Without one, they are retried until they succeed.
            batch_size: The most records in a batch.
            ttl: The seconds after this program's death until other members get its partitions.
            backoff: The seconds before a failed batch comes again, by default 0.1. They double with each failure.
            backoff_max: The limit of that pause: by default 5 seconds, or 5 minutes if `backoff` is given.
            linger: The seconds for which a partition's first fetched record waits for its batch to reach `batch_size`.
            linger_bytes: Roughly the memory that lingering records may take, beyond which batches come smaller: 32 MiB
                by default. A member may always hold four times its largest batch. None is no limit.
            retry: How the records of a failed batch come again: one at a time, or with "split" in halves. Only a half
                that fails is split further. That uses no further attempt, and does not lengthen the pause.
        """
        from zcluster.streams.groups.blocking import Group
        from zcluster.streams.groups.handle import checked_linger, checked_pause
        from zcluster.streams.groups.member import Options

        pauses = checked_pause(backoff, "backoff"), checked_pause(backoff_max, "backoff_max")
        linger_s = checked_linger(linger)
        options = Options(partitions, attempts, dead_letters, batch_size, ttl, *pauses, linger_s, retry, linger_bytes)
        return Group(self, name, options)

    def groups(self) -> list[GroupInfo]:
        """Describe the stream's consumer groups, in the order of their names."""
        from zcluster.streams.groups.admin import stream_groups

        return run(self.client.kv, stream_groups(self.backend, self.name))


class Reader(BaseReader):
    """An iterator over a stream's records, for one thread at a time. Get one with `Stream.read`."""

    _is_advancing = False

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Record:
        records = self._records
        if not records or self._closed:
            return self.next()
        record = records[0]
        try:  # a shield would take longer than the rest of reading a record
            return records.popleft()
        except BaseException:  # from a signal handler
            if not records or records[0] is not record:
                records.appendleft(record)
            raise

    def _put_back(self, record: Record) -> None:
        """Undo `next`, if a signal handler has raised before the caller had the record."""
        self._records.appendleft(record)

    @shielded_with_undo(_put_back)
    def next(self, timeout: float | None = None) -> Record:
        """Return the next record.

        Raises:
            Timeout: None has arrived within `timeout` seconds. The reader can be used further. A cluster that does
                not answer gets one second more.
            StopIteration: The reader is closed, or has reached the end and does not follow.
        """
        if self._is_advancing:
            raise reentered("reading from this reader")
        try:
            self._is_advancing = True
            record = run(None, self._advance(timeout))
        finally:
            self._is_advancing = False
        if record is None:
            raise StopIteration
        return record
