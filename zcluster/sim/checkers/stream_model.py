"""An independent model of the streams: a tuple of records for each, without blocks, tails or files.

`applied.KeyValueModel` passes it the streams' operations, also those within transactions. It imports nothing of
`zcluster.streams`, and repeats the operation codes on purpose.

Retention by age and by size removes records in coarse steps, so the model does not predict a stream's first offset. It
keeps two bounds: the records below `first` are certainly gone, and those from `first_max` on are certainly there.
"""

from bisect import bisect_right
from collections.abc import Iterator, Mapping
from operator import attrgetter
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from zcluster.base import wire
from zcluster.base.types import Index
from zcluster.sim.world import Violation

VERSION: Final = 5
APPEND, APPEND_ALL, CONFIGURE, TRIM, DELETE, HOLD, RELEASE, EXPIRE, LIMITS = 120, 121, 122, 123, 124, 127, 128, 129, 130
OPS: Final = (APPEND, APPEND_ALL, CONFIGURE, TRIM, DELETE, HOLD, RELEASE, EXPIRE, LIMITS)
BLOCK_OVERHEAD_BYTES: Final = 24
STEP_BYTES: Final = 100
"""Retention by size may remove this much more than it must, with the simulator's small stream segments."""


class Refused(Exception):
    """An operation changes nothing, and answers with this error code."""

    def __init__(self, code: int) -> None:
        super().__init__(code)
        self.code = code


class ModelRecord(NamedTuple):
    """One record. `origin` is the revision of the last jump between its stream's creation and its append."""

    key: str | None
    value: bytes
    time_ms: int
    origin: int = 0


class Batch(NamedTuple):
    """One append: the offset after its records, the bytes that it counts for, and its `StreamsModel.steady_ms`."""

    end: int
    size_bytes: int
    steady_ms: int


class ModelStream(NamedTuple):
    """One state of a stream. The default is that of a stream that does not exist.

    Attributes:
        records: All that were ever appended, so a record's position is its offset.
        holds: (group, partition) -> the offset below which it has consumed everything.
    """

    id: int = 0
    records: tuple[ModelRecord, ...] = ()
    batches: tuple[Batch, ...] = ()
    first: int = 0
    first_max: int = 0
    max_age_ms: int = 0
    max_bytes: int = 0
    until_consumed: bool = False
    holds: Mapping[tuple[str, int], int] = MappingProxyType({})

    @property
    def end(self) -> int:
        return len(self.records)

    def without(self, first: int, first_max: int) -> ModelStream:
        """Return the stream with the records below `first` certainly removed, and those below `first_max` perhaps."""
        return self._replace(first=max(self.first, first), first_max=max(self.first_max, first, first_max))

    def retained(self, steady_ms: int) -> ModelStream:
        """Return the stream after its retention has had a chance to remove records."""
        consumed = min(min(self.holds.values(), default=0), self.end) if self.until_consumed else self.end
        if not self.max_age_ms and not self.max_bytes:
            return self.without(consumed, 0) if self.until_consumed else self
        removable = 0
        if self.max_age_ms:
            old_count = bisect_right(self.batches, steady_ms - self.max_age_ms, key=attrgetter("steady_ms"))
            removable = self.batches[old_count - 1].end if old_count else 0
        if self.max_bytes:
            removable = max(removable, self._end_of_excess())
        return self.without(0, min(removable, consumed))

    def _end_of_excess(self) -> int:
        """Return the offset below which `max_bytes` may remove records. The newest append always stays."""
        size_bytes = 0
        for number, batch in enumerate(reversed(self.batches)):
            size_bytes += batch.size_bytes
            if number and size_bytes > self.max_bytes - STEP_BYTES:
                return batch.end
        return 0


ABSENT: Final = ModelStream()


class State(NamedTuple):
    """All streams at one moment. `streams` is replaced, never changed, so going back is an assignment."""

    streams: dict[str, ModelStream]
    last_id: int = 0
    streams_max: int = 1_000
    disk_is_low: bool = False
    latest_jump: int | None = None  # None before the cluster version that has jumps


class Version(NamedTuple):
    """The streams after one operation of the entry at `since`."""

    since: Index
    streams: dict[str, ModelStream]


class StreamsModel:
    """The present state, and every earlier one.

    Attributes:
        steady_ms: The sum of all forward steps of log time. No record may age faster than this.
        setbacks: The log times that each of its falls has passed over.
    """

    def __init__(self) -> None:
        self.state = State({})
        self.steady_ms = self._now_ms = 0
        self.setbacks: tuple[range, ...] = ()
        self._versions = [Version(0, {})]

    def copy(self) -> StreamsModel:
        twin = StreamsModel()
        twin.state, twin._versions = self.state, self._versions.copy()
        twin.steady_ms, twin._now_ms, twin.setbacks = self.steady_ms, self._now_ms, self.setbacks
        return twin

    def set_time(self, now_ms: int) -> None:
        """Take the log time of the next entry."""
        if now_ms < self._now_ms:
            self.setbacks += (range(now_ms + 1, self._now_ms + 1),)
        else:
            self.steady_ms += now_ms - self._now_ms
        self._now_ms = now_ms

    def jump(self, revision: int) -> None:
        """Take the revision from which the store goes on after a rollback, or 0 once jumps are possible."""
        self.state = self.state._replace(latest_jump=revision, last_id=max(self.state.last_id, revision))

    def stream(self, name: str) -> ModelStream:
        return self.state.streams.get(name, ABSENT)

    def between(self, name: str, low: Index) -> Iterator[tuple[Index, ModelStream]]:
        """Yield each state of a stream from the end of the entry at `low` on, with the index where it began."""
        first = bisect_right(self._versions, low, key=attrgetter("since")) - 1
        for since, streams in self._versions[first:]:
            yield max(since, low), streams.get(name, ABSENT)

    def execute(self, op: list[Any], answer: Any = None) -> Any:
        """Return the result of an operation. The machine's `answer` only narrows the bounds of a first offset.

        Raises:
            Refused: The operation has no effect.
            Violation: The answer names a first offset that cannot be.
        """
        code, *arguments = op
        if code in (APPEND, APPEND_ALL):
            offsets = self._append(*arguments)
            return offsets if code == APPEND_ALL else offsets[0]
        if code == CONFIGURE:
            return self._configure(answer, *arguments)
        if code == TRIM:
            return self._trim(answer, *arguments)
        if code == DELETE:
            return self._delete(*arguments)
        if code == HOLD:
            self._hold(*arguments)
            return self.state.latest_jump
        if code == RELEASE:
            self._release(*arguments)
        elif code == LIMITS:
            self.state = self.state._replace(streams_max=arguments[0], disk_is_low=arguments[3])
        return None

    def settle(self, index: Index) -> None:
        """End an operation or a whole transaction: apply the retention, and let readers see the result."""
        streams = {name: stream.retained(self.steady_ms) for name, stream in self.state.streams.items()}
        self.state = self.state._replace(streams=streams)
        self._versions.append(Version(index, streams))

    def _store(self, name: str, stream: ModelStream) -> None:
        """Replace a stream, or create it if it has no id."""
        state = self.state
        if not stream.id:
            if len(state.streams) >= state.streams_max:
                raise Refused(wire.E_LIMIT)
            state = state._replace(last_id=state.last_id + 1)
            stream = stream._replace(id=state.last_id)
        self.state = state._replace(streams=state.streams | {name: stream})

    def _append(self, name: str, payload: bytes, count: int, expect: int | None, stream_id: int = 0) -> list[int]:
        stream = self.stream(name)
        if stream_id not in (0, stream.id) or expect not in (None, stream.end):
            raise Refused(wire.E_CONFLICT)
        if self.state.disk_is_low:
            raise Refused(wire.E_LIMIT)
        keys, values = wire.decode(payload)
        pairs = zip(keys or [None] * count, values, strict=True)
        origin = self.state.latest_jump or 0
        if not 0 < stream.id <= origin:
            origin = 0
        records = [ModelRecord(key, value, self._now_ms, origin) for key, value in pairs]
        batch = Batch(stream.end + count, len(payload) + BLOCK_OVERHEAD_BYTES, self.steady_ms)
        self._store(name, stream._replace(records=(*stream.records, *records), batches=(*stream.batches, batch)))
        return [stream.end, batch.end]

    def _configure(self, answer: Any, name: str, *retention: Any) -> list[Any]:
        fields = ("max_age_ms", "max_bytes", "until_consumed")
        changes = {field: value for field, value in zip(fields, retention, strict=True) if value is not None}
        self._store(name, self.stream(name)._replace(**changes).retained(self.steady_ms))
        told_first, size_bytes = (answer[2], answer[4]) if len(answer) > 4 else (None, None)
        stream = self._narrow(name, told_first)
        retention = stream.max_age_ms, stream.max_bytes, stream.until_consumed
        return [name, stream.id, stream.first, stream.end, size_bytes, *retention]

    def _trim(self, answer: Any, name: str, before: int, stream_id: int) -> int:
        stream = self.stream(name)
        if stream_id not in (0, stream.id):
            raise Refused(wire.E_CONFLICT)
        if before > stream.end:
            raise Refused(wire.E_BAD_ARGUMENTS)
        if not stream.id:
            return 0
        self._store(name, stream.without(before, 0))
        return self._narrow(name, answer).first

    def _narrow(self, name: str, first: Any) -> ModelStream:
        """Check the first offset that the machine reported against the model's bounds, and adopt it as exact."""
        stream = self.stream(name)
        if type(first) is not int or not stream.first <= first <= stream.first_max:
            raise Violation("retention", f"{name} begins at {first}, not from {stream.first} to {stream.first_max}")
        self._store(name, stream._replace(first=first, first_max=first))
        return self.stream(name)

    def _delete(self, name: str) -> bool:
        before = self.state.streams
        self.state = self.state._replace(streams={other: stream for other, stream in before.items() if other != name})
        return name in before

    def _hold(self, name: str, stream_id: int, group: str, partition: int, offset: int) -> None:
        stream = self.stream(name)
        if stream.id and stream.id == stream_id:
            self._store(name, stream._replace(holds={**stream.holds, (group, partition): offset}))

    def _release(self, name: str, group: str) -> None:
        stream = self.stream(name)
        if stream.id:
            holds = {holder: offset for holder, offset in stream.holds.items() if holder[0] != group}
            self._store(name, stream._replace(holds=holds))
