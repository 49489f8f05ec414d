"""The streams as a `Service`: the handlers of their operations, the limits, and when tails are sealed. Pure.

A handler changes a stream and tells the journal how to undo that, in case it is a step of a transaction that fails.
What cannot be undone, which is sealing and retention, waits until the change is final (`_settle`).

Sealing follows from the log alone, so a stream segment has the same name and bytes on every replica.
"""

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final, Self

import msgspec

from zcluster.base.wire import E_BAD_ARGUMENTS, E_CONFLICT, E_LIMIT, JUMPS_SINCE, encode
from zcluster.machines.kv.limits import how_to_raise
from zcluster.machines.service import Capture, Handler, Handlers, Section, Service
from zcluster.machines.streams import operations
from zcluster.machines.streams.blocks import stored_size
from zcluster.machines.streams.jumps import Jump, with_jump
from zcluster.machines.streams.operations import (
    Append,
    AppendAfter,
    Configure,
    Fields,
    Hold,
    Limits,
    Named,
    Release,
    Trim,
)
from zcluster.machines.streams.records import NO_STREAM
from zcluster.machines.streams.sections import Totals, checked, read_sections, write_sections
from zcluster.machines.streams.setbacks import Setbacks, after_step
from zcluster.machines.streams.state import Head, StreamState

TAILS_PER_SEGMENT: Final = 4
"""When all tails together have the size of this many stream segments, the largest one is sealed."""
GROUPS_MAX: Final = 1_000
PARTITIONS_MAX: Final = 4_096
"""The bounds on the holds of one stream."""
MISSED_BLOCKS_MAX: Final = 32
MISSED_BYTES_MAX: Final = 2_048
"""The bounds on the blocks in the answer to APPEND_AFTER, which its session has to remember."""


def _handler[Arguments: Fields](kind: type[Arguments], handle: Callable[[Arguments], Any]) -> Handler:
    """Make a handler that checks an operation's arguments before it passes them on."""

    def handler(op: list[Any]) -> Any:
        try:
            arguments = checked(op[1:], kind)
        except msgspec.ValidationError:  # its text is left out: results are state, and must not depend on a library
            return [E_BAD_ARGUMENTS, "wrong number or type of arguments"]
        return handle(arguments)

    return handler


def append_conflict(append: Append, stream_id: int, end: int) -> list[Any] | None:
    """Return the error result if a stream with this id and end is not what the append expects."""
    if append.stream_id not in (NO_STREAM, stream_id):
        return [E_CONFLICT, f"stream {append.name} has been deleted meanwhile; nothing was appended"]
    if append.expect not in (None, end):
        text = f"the next offset of stream {append.name} is {end}, not {append.expect}; nothing was appended"
        return [E_CONFLICT, text]
    return None


def trim_refusal(trim: Trim, stream_id: int, end: int) -> list[Any] | None:
    """Return the error result if a stream with this id and end cannot be trimmed so."""
    if trim.stream_id not in (NO_STREAM, stream_id):
        return [E_CONFLICT, f"stream {trim.name} has been deleted meanwhile; nothing was trimmed"]
    if trim.before > end:
        text = f"stream {trim.name} ends before offset {end}, so it cannot be trimmed to {trim.before}"
        return [E_BAD_ARGUMENTS, f"{text}; nothing was trimmed"]
    return None


class Streams(Service):
    """All streams of a cluster.

    Attributes:
        streams: By name, in the order of their creation.
        stored_bytes: The size of all tails and stream segments, which `limits.bytes_max` bounds.
        ageing: The names of the streams that have a `max_age`.
        now_ms: The log time of the last entry.
        setbacks: The falls of log time.
        latest_jump: The revision of the latest jump, or 0.
        change_count: Rises whenever a reader may have something new to learn. Not replicated.
    """

    operations = operations.OPERATIONS

    def __init__(self) -> None:
        super().__init__()
        self.streams: dict[str, StreamState] = {}
        self.limits = Limits()
        self.stored_bytes = 0
        self.ageing: set[str] = set()
        self.now_ms = 0
        self.setbacks: Setbacks = ()
        self.latest_jump = 0
        self.change_count = 0
        self._version = 1
        self._last_id = 0
        self._tails_bytes = 0
        self._listing: msgspec.Raw | None = None  # the answer to LIST, until the next entry

    @property
    def last_id(self) -> int:
        """The highest id that a stream has had."""
        return self._last_id

    def set_version(self, version: int) -> None:
        """See Service.set_version."""
        super().set_version(version)
        self._version = version

    def transaction_handlers(self) -> Handlers:
        """See Service.transaction_handlers."""
        return {
            operations.APPEND.code: _handler(Append, self._append),
            operations.APPEND_ALL.code: _handler(Append, self._append_all),
            operations.HOLD.code: _handler(Hold, self._hold),
            operations.RELEASE.code: _handler(Release, self._release),
        }

    def handlers(self) -> Handlers:
        """See Service.handlers."""
        return self.transaction_handlers() | {
            operations.APPEND_AFTER.code: _handler(AppendAfter, self._append_after),
            operations.CONFIGURE.code: _handler(Configure, self._configure),
            operations.TRIM.code: _handler(Trim, self._trim),
            operations.DELETE.code: _handler(Named, self._delete),
            operations.INFO.code: _handler(Named, self._info),
            operations.LIST.code: _handler(Fields, self._list),
            operations.EXPIRE.code: _handler(Fields, self._expire),
            operations.LIMITS.code: _handler(Limits, self._set_limits),
        }

    def query_handlers(self) -> Handlers:
        """See Service.query_handlers."""
        return super().query_handlers() | {operations.LIST.code: _handler(Fields, self._list_once)}

    def begin_entry(self, log_time_ms: int) -> None:
        """See Service.begin_entry."""
        has_fallen = log_time_ms < self.now_ms
        if has_fallen or self.setbacks:
            self.setbacks = after_step(self.setbacks, self.now_ms, log_time_ms)
        if has_fallen:  # a search by time needs the blocks of each tail and segment in order
            for stream in self.streams.values():
                if stream.tail and stream.tail.index[len(stream.tail) - 1].time_ms > log_time_ms:
                    self._seal(stream)
        self.now_ms, self._listing = log_time_ms, None

    def note_jump(self, revision: int) -> None:
        """See Service.note_jump. Each stream keeps its id, and new streams get ids that no lost one has had."""
        self.latest_jump = revision
        self._last_id = max(self._last_id, revision)
        for stream in self.streams.values():
            stream.jumps = with_jump(stream.jumps, Jump(stream.head.end, revision, self.now_ms), stream.head.first)

    # -- operations that a transaction may use ------------------------------------------------------------------------
    def _append(self, append: Append) -> Any:
        """Add a block to a stream's tail, creating the stream if needed. Return its first offset, or an error.

        An error is a list of a code and a text, as in all handlers here.
        """
        stream = self.streams.get(append.name)
        offset = stream.head.end if stream else 0
        if conflict := append_conflict(append, stream.head.id if stream else NO_STREAM, offset):
            return conflict
        if not append.count:
            return offset
        size_bytes = stored_size(append.payload)
        if refusal := self._lack_of_room(size_bytes) or (None if stream else self._too_many_streams()):
            return refusal
        stream = stream or self._create(append.name)
        stream.tail.append(offset, self.now_ms, append.count, append.payload)
        stream.head.end += append.count
        self.stored_bytes += size_bytes
        self._tails_bytes += size_bytes
        self.journal.on_rollback(partial(self._undo_append, stream, offset, size_bytes))
        self.journal.on_commit(partial(self._settle, stream))
        return offset

    def _undo_append(self, stream: StreamState, offset: int, size_bytes: int) -> None:
        stream.tail.remove(len(stream.tail) - 1, len(stream.tail))
        stream.head.end = offset
        self.stored_bytes -= size_bytes
        self._tails_bytes -= size_bytes

    def _append_all(self, append: Append) -> Any:
        """Like `_append`, but return [first offset, end] on success."""
        result = self._append(append)
        return [result, result + append.count] if type(result) is int else result

    def _create(self, name: str) -> StreamState:
        self._last_id += 1
        stream = self.streams[name] = StreamState(Head(name, self._last_id))
        self.journal.on_rollback(partial(self._undo_create, name))
        return stream

    def _undo_create(self, name: str) -> None:
        del self.streams[name]
        self._last_id -= 1

    def _hold(self, hold: Hold) -> Any:
        """Note how far a partition of a group has consumed, for `until_consumed`. Ignore another stream's id."""
        stream = self.streams.get(hold.name)
        result = self._latest_jump_or(None)
        if stream is None or stream.head.id != hold.stream_id:
            return result
        offsets = stream.holds.get(hold.group, {}) | {hold.partition: hold.offset}
        holds = stream.holds | {hold.group: offsets}
        if len(holds) > GROUPS_MAX or len(offsets) > PARTITIONS_MAX:
            return [E_LIMIT, f"a stream has at most {GROUPS_MAX} groups of {PARTITIONS_MAX} partitions; delete a group"]
        self._replace_holds(stream, holds)
        return result

    def _latest_jump_or(self, earlier_result: bytes | None) -> int | bytes | None:
        """Return the latest jump for a result, or what earlier cluster versions have in its place."""
        if self._version < JUMPS_SINCE:
            return earlier_result
        return self.latest_jump

    def _release(self, release: Release) -> None:
        """Remove all holds of a group, so that `until_consumed` no longer waits for it."""
        if stream := self.streams.get(release.name):
            self._replace_holds(stream, {group: held for group, held in stream.holds.items() if group != release.group})

    def _replace_holds(self, stream: StreamState, holds: dict[str, dict[int, int]]) -> None:
        self.journal.on_rollback(partial(setattr, stream, "holds", stream.holds))
        stream.holds = holds
        self.journal.on_commit(partial(self._retain, stream))

    # -- other operations ---------------------------------------------------------------------------------------------
    def _append_after(self, append: AppendAfter) -> Any:
        """Append a record, and return the blocks that the caller has missed if they are few and in the tail."""
        stream = self.streams.get(append.name)
        missed = stream.last_blocks(append.known, MISSED_BLOCKS_MAX, MISSED_BYTES_MAX) if stream else None
        index, payloads = missed or (b"", [])
        result = self._append(Append(append.name, append.payload, 1, None, append.stream_id))
        return [self._latest_jump_or(index), payloads, result] if type(result) is int else result

    def _configure(self, configure: Configure) -> Any:
        stream = self.streams.get(configure.name)
        if stream is None and (refusal := self._too_many_streams()):
            return refusal
        stream = stream or self._create(configure.name)
        head = stream.head
        if configure.max_age_ms is not None:
            head.max_age_ms = configure.max_age_ms
            (self.ageing.add if head.max_age_ms else self.ageing.discard)(head.name)
        if configure.max_bytes is not None:
            head.max_bytes = configure.max_bytes
        if configure.until_consumed is not None:
            head.until_consumed = configure.until_consumed
        self._retain(stream)
        return stream.description()

    def _trim(self, trim: Trim) -> Any:
        stream = self.streams.get(trim.name) or StreamState(Head(trim.name, NO_STREAM))
        if refusal := trim_refusal(trim, stream.head.id, stream.head.end):
            return refusal
        self._remove_below(stream, trim.before)
        return stream.head.first

    def _delete(self, named: Named) -> bool:
        stream = self.streams.pop(named.name, None)
        if stream is None:
            return False
        self._remove_below(stream, stream.head.end)
        self.ageing.discard(named.name)
        self.change_count += 1
        return True

    def _info(self, named: Named) -> Any:
        return (self.streams.get(named.name) or StreamState(Head(named.name, NO_STREAM))).description()

    def _list(self, _: Fields) -> Any:
        return [self.streams[name].description() for name in sorted(self.streams)]

    def _list_once(self, arguments: Fields) -> msgspec.Raw:
        """List the streams for a read. Reads between two entries share the work, which takes milliseconds."""
        if self._listing is None:
            self._listing = msgspec.Raw(encode(self._list(arguments)))
        return self._listing

    def _expire(self, _: Fields) -> None:
        """Apply the retention to each stream that has a `max_age`, at the log time of this entry."""
        for name in sorted(self.ageing):
            self._retain(self.streams[name])

    def _set_limits(self, limits: Limits) -> None:
        self.limits = limits

    # -- limits, retention and sealing --------------------------------------------------------------------------------
    def _too_many_streams(self) -> list[Any] | None:
        """Return the error result if no further stream may be created, and else None."""
        if len(self.streams) < self.limits.streams_max:
            return None
        text = f"there are {len(self.streams)} streams, and the setting streams_max allows {self.limits.streams_max}"
        return [E_LIMIT, f"{text}; delete a stream{self._how_to_raise('streams_max')}"]

    def _how_to_raise(self, setting: str) -> str:
        return how_to_raise(setting, self._version) or ", or raise the setting"

    def _lack_of_room(self, size_bytes: int) -> list[Any] | None:
        """Return the error result if the disk is nearly full or these bytes exceed the limit, and else None."""
        if self.limits.disk_is_low:
            return [E_LIMIT, "the disk is nearly full, so nothing was appended; trim or delete a stream, or free space"]
        if self.stored_bytes + size_bytes <= self.limits.bytes_max:
            return None
        return [
            E_LIMIT,
            f"the streams take {self.stored_bytes} bytes, and {size_bytes} more would exceed the setting "
            f"streams_bytes_max ({self.limits.bytes_max}); trim or delete a stream"
            + self._how_to_raise("streams_bytes_max"),
        ]

    def _settle(self, stream: StreamState) -> None:
        """Apply the retention after an append, and seal the tails that have grown too large."""
        self.change_count += 1
        self._retain(stream)
        if stream.tail.size_bytes >= self.limits.segment_bytes:
            self._seal(stream)
        while self._tails_bytes >= TAILS_PER_SEGMENT * self.limits.segment_bytes:
            self._seal(max(self.streams.values(), key=lambda candidate: candidate.tail.size_bytes))

    def _seal(self, stream: StreamState) -> None:
        self._tails_bytes -= stream.tail.size_bytes
        stream.seal(self.files, self.limits.segment_bytes)

    def _retain(self, stream: StreamState) -> None:
        """Remove the records that the stream's retention no longer keeps."""
        self._remove_below(stream, stream.first_to_keep(self.now_ms, self.setbacks))

    def _remove_below(self, stream: StreamState, offset: int) -> None:
        if offset <= stream.head.first:
            return
        tail_bytes, sealed_bytes = stream.tail.size_bytes, stream.sealed_bytes
        stream.trim(offset, self.files)
        self._tails_bytes -= tail_bytes - stream.tail.size_bytes
        self.stored_bytes -= tail_bytes - stream.tail.size_bytes + sealed_bytes - stream.sealed_bytes

    # -- checkpoints --------------------------------------------------------------------------------------------------
    def capture(self) -> Capture:
        """See Service.capture."""
        streams = [stream.copy() for stream in self.streams.values()]
        return Capture(write_sections(Totals(self._last_id, self.limits), streams, self.setbacks, self.latest_jump))

    def restored(self, version: int, sections: Iterator[Section]) -> Self:
        """See Service.restored."""
        service = type(self)()
        totals, streams, service.setbacks, service.latest_jump = read_sections(sections)
        service._last_id, service.limits = totals.last_id, totals.limits
        for stream in streams:
            service.streams[stream.head.name] = stream
            service._tails_bytes += stream.tail.size_bytes
            service.stored_bytes += stream.tail.size_bytes + stream.sealed_bytes
            if stream.head.max_age_ms:
                service.ageing.add(stream.head.name)
            for segment in stream.segments:
                service.files.keep(segment.file)
        return service
