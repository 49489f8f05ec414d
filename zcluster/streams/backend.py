"""The interface between the handles (`Stream`, `AsyncStream`) and the system that holds the records.

    streams.cluster     a zcluster cluster
    adapters.postgres   a PostgreSQL database
    adapters.nats       NATS JetStream

A backend is written once for threads and event loops. Its methods are recipes (`client.steps`) that yield one
`call` for each request. An instance is bound to either a blocking or an async connection, and the matching driver
carries its calls out. The handles check all arguments first.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable
from datetime import datetime

from zcluster.client.kv.pipeline import Operations, PipelineResult
from zcluster.client.standing import Receiver
from zcluster.client.steps import Step, Steps
from zcluster.errors import NotSupported, TooLarge
from zcluster.machines.streams.jumps import Jumps
from zcluster.machines.streams.records import NO_STREAM, NewRecords, Page, RetentionChange, StreamInfo


def call[**P](function: Callable[P, object], /, *args: P.args, **kwargs: P.kwargs) -> Step:
    """Make a step that calls `function`, which blocks or returns an awaitable. The step does not use the store."""
    return lambda kv, seconds: function(*args, **kwargs)


class StreamBackend(ABC):
    """The streams of one system. Every `timeout` is in seconds.

    Attributes:
        record_bytes_max: The limit on a record's key and value together, which the handles check.
        refusals: The handles' count of appends that an outage, a full system or NotSupported has stopped.
        unsupported: The message of the latest of those refusals, if it was NotSupported.
        appends_several: Whether one `append` takes more than one record.
        appends_in_transactions: Whether an append can be part of a transaction of the store.
        is_restored_apart: Whether a stream can go back to an older copy while the store keeps its groups' offsets.
    """

    record_bytes_max: int
    refusals = 0
    unsupported = ""
    appends_several = True
    appends_in_transactions = True
    is_restored_apart = False

    def check_record_size(self, size_bytes: int) -> None:
        """Check the size of a record that exceeded `record_bytes_max`. A subclass may first read that limit again.

        Raises:
            TooLarge: The record still exceeds the limit.
        """
        if size_bytes > self.record_bytes_max:
            raise TooLarge(self._too_large_text(size_bytes))

    def _too_large_text(self, size_bytes: int) -> str:
        return f"a record has {size_bytes} bytes, and record_bytes_max is {self.record_bytes_max}; nothing was appended"

    def cluster_id(self) -> str:
        """Return a value that changes when offsets may be reused: in another system, or after a jump.

        A backend learns of a jump from its answers to `fetch`, `append_after`, `hold` and `look_for_jump`.
        """
        return ""

    def history_id(self, name: str) -> str:
        """Return a value that changes with `cluster_id`, and when this one stream is found to have lost records."""
        return self.cluster_id()

    def has_jumped(self, history_id: str) -> bool:
        """Return whether only a jump after a rollback has changed the `history_id` since it had this value."""
        return False

    def look_for_jump(self, name: str, timeout: float) -> Steps[None]:
        """Learn of every jump so far."""
        yield from ()

    def note_jump(self, answer: object) -> None:
        """Learn of the latest jump from an answer that may name it, such as the result of `hold`."""
        return

    def time_before(self, name: str, offset: int, stream_id: int, timeout: float) -> Steps[int]:
        """Return the time of the record just below an offset, in milliseconds, or 0 if it was removed.

        Only a backend that `is_restored_apart` answers. Any later loss of that record changes `history_id`.

        Raises:
            Compacted: The offset is beyond the end.
        """
        yield from ()
        return 0

    @abstractmethod
    def append(
        self, name: str, records: NewRecords, expect: int | None, timeout: float, stream_id: int = NO_STREAM
    ) -> Steps[range]:
        """Append the records atomically and at most once, creating the stream if needed. Return their offsets.

        Without records, change nothing and return the empty range at the stream's end.

        Raises:
            Conflict: The first offset would not be `expect`, or `stream_id` is neither NO_STREAM nor the stream's.
            LimitReached, TooLarge: See `Stream.append`.
        """

    @abstractmethod
    def fetch(
        self, name: str, start: int | datetime | None, stream_id: int, wait: float, timeout: float
    ) -> Steps[Page]:
        """Read about a megabyte of records, and at least one if there is one.

        Args:
            start: An offset, a time with a time zone (the first record that is not older), or None (the oldest record).
            stream_id: The id that the stream must have, or NO_STREAM for any. A missing stream counts as empty.
            wait: The longest time to wait for a record, in addition to `timeout`. An empty page may come earlier. If
                this is 0, the page's `end` covers every append that was acknowledged before the call.

        Raises:
            Compacted: The stream lacks the start. `records.compacted` makes this error.
        """

    def fetch_with_jumps(
        self, name: str, start: int | datetime | None, stream_id: int, wait: float, timeout: float
    ) -> Steps[tuple[Page, Jumps]]:
        """Like `fetch`, with the jumps that give the origins of the records."""
        return (yield from self.fetch(name, start, stream_id, wait, timeout)), ()

    def notify_of_record(self, name: str, offset: int, stream_id: int, receiver: Receiver) -> bool:
        """Call `receiver.receive(None)` once a fetch at this offset may return a record or fail. Does not wait.

        The call may come from any thread, and also without a reason. The receiver is held weakly, so dropping it ends
        the wait. Return False if this backend has no such notices.

        Raises:
            Closed: The client has been closed.
        """
        return False

    @abstractmethod
    def info(self, name: str, timeout: float) -> Steps[StreamInfo]:
        """Describe a stream, which need not exist."""

    @abstractmethod
    def streams(self, timeout: float) -> Steps[list[StreamInfo]]:
        """Describe all streams, in the order of their names."""

    @abstractmethod
    def configure(self, name: str, change: RetentionChange, timeout: float) -> Steps[StreamInfo]:
        """Change the retention, creating the stream if needed."""

    @abstractmethod
    def trim(self, name: str, before: int, stream_id: int, timeout: float) -> Steps[int]:
        """Remove the records below an offset, and return the stream's first offset.

        Raises:
            InvalidInput: `before` is beyond the end.
            Conflict: `stream_id` is neither NO_STREAM nor the stream's.
        """

    @abstractmethod
    def delete(self, name: str, timeout: float) -> Steps[bool]:
        """Delete a stream, and return whether it existed."""

    def append_after(
        self, name: str, value: bytes, stream_id: int, known: int, timeout: float
    ) -> Steps[tuple[int, list[bytes]]]:
        """Append one value, for a caller that has read the records below `known` and needs those up to its own.

        Returns:
            Its offset, and the values from `known` up to it if the backend can supply all without another request.
        """
        return (yield from self.append(name, NewRecords(None, [value]), None, timeout, stream_id)).start, []

    # -- parts of a transaction: these only queue an operation --------------------------------------------------------
    def require_transactions(self) -> None:
        """Raise NotSupported unless an append can be part of a transaction of the store."""
        if not self.appends_in_transactions:
            raise NotSupported(_NO_TRANSACTIONS)

    def append_in(
        self, transaction: Operations, name: str, record: NewRecords, expect: int | None
    ) -> PipelineResult[int]:
        """Queue the append of one record."""
        raise NotSupported(_NO_TRANSACTIONS)

    def append_all_in(
        self, transaction: Operations, name: str, records: NewRecords, expect: int | None
    ) -> PipelineResult[range]:
        """Queue an `append`."""
        raise NotSupported(_NO_TRANSACTIONS)

    def hold(
        self, transaction: Operations, name: str, stream_id: int, group: str, partition: int, offset: int
    ) -> PipelineResult[object] | None:
        """Queue the note that a partition of a group has consumed the records below `offset`, for `until_consumed`.

        The note is ignored unless the stream has this id. A backend without `until_consumed` queues nothing.

        Returns:
            The placeholder of an answer for `note_jump`, if there is one.
        """
        return None

    def release(self, transaction: Operations, name: str, group: str) -> None:
        """Queue the removal of all that `hold` has noted for a group."""
        return


_NO_TRANSACTIONS = (
    "these streams and the keys are in different systems, so an append cannot be part of a transaction; "
    "append after the commit, or keep the stream in PostgreSQL or a zcluster cluster"
)
