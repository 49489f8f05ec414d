"""Streams: named sequences of records, replicated by the same log as the keys and kept on disk. See docs/streams.md.

An append is an operation of the state machine, so sessions, transactions and both engines need nothing new. Its records
gather in the stream's *tail*, which is ordinary state. A large tail is *sealed* into an immutable file, a *stream
segment*, which the node writes, checks, transfers and backs up (`zcluster.base.owned_files`).

The records of one append are a *block*, which no replica decodes. Sealing follows from the log alone, so a segment is
the same file on every replica. Retention and limits go through the log, and so does a nearly full disk of the leader:
appends then stop while there is still room to log a trim.

    shared      records      the values that callers see
                blocks       the formats of records, blocks and stream segments
                operations   the operations and the read request, as they are sent

    replica     state        one stream: its tail, the rows of its segments, its retention
                service      all streams: the handlers, the limits, sealing; `sections` is its part of a checkpoint
                setbacks     the age of records after the clock was set back
                fetches      the leader answers readers
                upkeep       the leader logs the limits, and the time for `max_age`
                feature      registers these

    client      blocking     `Stream` and `Reader`; `aio` has their async twins
                groups       consumer groups, a package with a manual of its own
                handle       the logic that both share; `arguments` has the checks
                backend      the interface to a system that holds streams; `cluster` is a zcluster cluster's
                tails        the requests with which idle readers wait for a record

Replicas import this package too, so each public name is imported on first use.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from zcluster import _import_on_use

if TYPE_CHECKING:
    from zcluster.streams.aio import AsyncReader, AsyncStream
    from zcluster.streams.blocking import Reader, Stream
    from zcluster.streams.groups.aio import AsyncBatch, AsyncGroup
    from zcluster.streams.groups.blocking import Batch, Group
    from zcluster.streams.groups.info import GroupInfo
    from zcluster.streams.records import Page, Record, StreamInfo

__all__ = [
    "AsyncBatch",
    "AsyncGroup",
    "AsyncReader",
    "AsyncStream",
    "Batch",
    "Group",
    "GroupInfo",
    "Page",
    "Reader",
    "Record",
    "Stream",
    "StreamInfo",
]

_MODULES = {
    "AsyncBatch": ".groups.aio",
    "AsyncGroup": ".groups.aio",
    "AsyncReader": ".aio",
    "AsyncStream": ".aio",
    "Batch": ".groups.blocking",
    "Group": ".groups.blocking",
    "GroupInfo": ".groups.info",
    "Page": ".records",
    "Reader": ".blocking",
    "Record": ".records",
    "Stream": ".blocking",
    "StreamInfo": ".records",
}

if not TYPE_CHECKING:  # a type checker that saw `__getattr__` would accept any name
    __getattr__ = _import_on_use(__name__, _MODULES)
