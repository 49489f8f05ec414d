"""The streams' rows in the table of operations, their arguments, and the request that reads records.

    APPEND        [name, payload, count, expect | nil, stream id]   -> the first offset; `blocks` describes the payload
    APPEND_ALL    the same                                          -> [first offset, end]
    APPEND_AFTER  [name, payload of one record, stream id, known]   -> [jump, payloads, offset]: with the blocks from
                                                                       the offset `known` on, if they are few
    CONFIGURE     [name, max_age_ms, max_bytes, until_consumed]     -> a description; nil keeps a value, 0 is no limit
    TRIM          [name, before, stream id]                         -> the first offset
    DELETE        [name]                                            -> bool: existed
    INFO          [name]                                            -> a description, with the fields of `StreamInfo`
    LIST          []                                                -> [description, ...]
    HOLD          [name, stream id, group, partition, offset]       -> jump. The partition has consumed up to there
    RELEASE       [name, group]                                     -> nil. The group's holds end
    EXPIRE        []                                                -> nil. Applies `max_age` at the entry's log time
    LIMITS        the fields of `Limits`                            -> nil

Appends and TRIM fail unless the stream has the given id; 0 stands for any. `jump` is the revision of the latest jump,
or 0, from which a writer learns of a rollback. Before cluster version 9, it is the blocks' index and nil instead.

Records are read with a request of the kind `wire.FETCH`, because the answer may have to wait for an append or a file.
Clients import this module too, so it imports nothing of the service.
"""

from typing import Annotated, Any, Final

import msgspec

from zcluster.base.operations import Operation, declare
from zcluster.base.wire import FRAME_BYTES_MAX
from zcluster.machines.streams.jumps import Jumps
from zcluster.machines.streams.records import StreamInfo

VERSION: Final = 5
"""The cluster version that introduces streams."""
NAME_BYTES_MAX: Final = 255
NUMBER_MAX: Final = (1 << 62) - 1
PAYLOAD_BYTES_MAX: Final = FRAME_BYTES_MAX // 2 - 1024
"""The size of one append's encoded records. The rest of a transaction's room is for the name and the other fields."""
WAIT_MS_MAX: Final = 2_000
"""The longest wait of a reader's fetch. It is short, so a leader need not learn of readers that have gone."""
STANDING_WAIT_MS: Final = 10_000
"""The wait of a fetch that a client's sleeping readers share (`tails`)."""

Name = Annotated[str, msgspec.Meta(min_length=1, max_length=NAME_BYTES_MAX)]
Number = Annotated[int, msgspec.Meta(ge=0, le=NUMBER_MAX)]


def _stream_info(description: list[Any]) -> StreamInfo:
    name, stream_id, first, end, size_bytes, max_age_ms, max_bytes, until_consumed = description
    max_age = max_age_ms / 1000 or None
    return StreamInfo(name, stream_id, first, end, size_bytes, max_age, max_bytes or None, until_consumed)


APPEND: Final = Operation(120, "stream_append", VERSION)
APPEND_ALL: Final = Operation(121, "stream_append", VERSION, decode=lambda bounds: range(*bounds))
CONFIGURE: Final = Operation(122, "stream_configure", VERSION, decode=_stream_info)
TRIM: Final = Operation(123, "stream_trim", VERSION)
DELETE: Final = Operation(124, "stream_delete", VERSION)
INFO: Final = Operation(125, "stream_info", VERSION, read_only=True, decode=_stream_info)
LIST: Final = Operation(126, "stream_info", VERSION, read_only=True, decode=lambda rows: list(map(_stream_info, rows)))
HOLD: Final = Operation(127, "stream_hold", VERSION, in_metrics=False)
RELEASE: Final = Operation(128, "stream_release", VERSION, in_metrics=False)
EXPIRE: Final = Operation(129, "stream_expire", VERSION, by_leader=True, in_metrics=False)
LIMITS: Final = Operation(130, "stream_limits", VERSION, by_leader=True, in_metrics=False)
APPEND_AFTER: Final = Operation(131, "stream_append", VERSION)

OPERATIONS: Final = declare(
    "streams",
    range(120, 140),
    [APPEND, APPEND_ALL, CONFIGURE, TRIM, DELETE, INFO, LIST, HOLD, RELEASE, EXPIRE, LIMITS, APPEND_AFTER],
)


class Fields(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The base of records that are sent as arrays, and whose types and bounds the decoder checks."""


class Append(Fields, frozen=True):
    name: Name
    payload: Annotated[bytes, msgspec.Meta(max_length=PAYLOAD_BYTES_MAX)]
    count: Annotated[int, msgspec.Meta(ge=0, le=PAYLOAD_BYTES_MAX)]
    expect: Number | None
    stream_id: Number = 0


class AppendAfter(Fields, frozen=True):
    """The append of one record by a caller that has read the records below `known`."""

    name: Name
    payload: Annotated[bytes, msgspec.Meta(max_length=PAYLOAD_BYTES_MAX)]
    stream_id: Number
    known: Number


class Configure(Fields, frozen=True):
    name: Name
    max_age_ms: Number | None
    max_bytes: Number | None
    until_consumed: bool | None


class Trim(Fields, frozen=True):
    name: Name
    before: Number
    stream_id: Number


class Named(Fields, frozen=True):
    name: Name


class Hold(Fields, frozen=True):
    name: Name
    stream_id: Number
    group: Name
    partition: Number
    offset: Number


class Release(Fields, frozen=True):
    name: Name
    group: Name


class Limits(Fields, frozen=True):
    """The limits in force. They are replicated, so that all replicas refuse the same appends and seal the same tails.

    The defaults are part of the cluster version: they hold until a leader proposes others.

    Attributes:
        streams_max, bytes_max, segment_bytes: The settings `streams_max`, `streams_bytes_max`, `stream_segment_bytes`.
        disk_is_low: The leader's disk is nearly full. Appends are refused, so that there is room left to log a trim.
    """

    streams_max: Number = 1_000
    bytes_max: Number = 4 << 30
    segment_bytes: Annotated[int, msgspec.Meta(ge=1, le=1 << 30)] = 4 << 20
    disk_is_low: bool = False


class Fetch(Fields, frozen=True):
    """The body of a FETCH request. It starts at `offset`, else at `time_ms`, else at the oldest record.

    Attributes:
        stream_id: The id that the stream must have, or 0 for any.
        wait_ms: How long to wait for a record. With 0 the read is linearizable.
    """

    name: Name
    stream_id: Number
    offset: Number | None
    time_ms: Number | None
    wait_ms: Annotated[int, msgspec.Meta(ge=0, le=STANDING_WAIT_MS)]


class Fetched(Fields, frozen=True):
    """The answer to a FETCH request.

    Attributes:
        stream_id, first, end: Those of the stream that has the name, or zeros.
        start: The offset at which the answer starts, or None if the stream does not have what was asked for.
        index, payloads: Consecutive blocks (see `blocks`). The first may begin before `start`.
    """

    stream_id: int
    first: int
    end: int
    start: int | None
    index: bytes = b""
    payloads: list[bytes] = []


class FetchedWithJumps(Fields, frozen=True):
    """The answer to a FETCH_JUMPS request: the page, the stream's jumps, and the revision of the latest jump or 0."""

    page: Fetched
    jumps: Jumps = ()
    latest_jump: int = 0
