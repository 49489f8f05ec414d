"""Streams in memory, beside the in-memory store of the coordination tests. The tests use the real handles on top."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import Any
from weakref import WeakSet

from tests.unit.coordination import memory
from zcluster.base import wire
from zcluster.errors import Conflict
from zcluster.machines.streams import operations
from zcluster.machines.streams.records import NO_STREAM, Page, Record, StreamInfo, compacted
from zcluster.streams.aio import AsyncStream
from zcluster.streams.backend import StreamBackend
from zcluster.streams.blocking import Stream

BEGINNING = datetime(2030, 1, 1, tzinfo=UTC)
"""The record at offset N has the time N seconds after this."""


@dataclass
class Log:
    id: int = NO_STREAM
    first: int = 0
    records: list[Record] = field(default_factory=list)
    holds: dict[tuple[str, int], int] = field(default_factory=dict)


class Store(memory.Store):
    """Adds streams and `increment` to the store."""

    def __init__(self) -> None:
        super().__init__()
        self.logs: dict[str, Log] = {}
        self.page_records = 1_000
        self.fetches = 0
        self.sleepers: dict[str, WeakSet[Any]] = {}
        self._last_id = 0

    def wake_sleepers(self, name: str) -> None:
        for receiver in list(self.sleepers.pop(name, ())):
            receiver.receive(None)

    def log(self, name: str) -> Log:
        if name not in self.logs:
            self._last_id += 1
            self.logs[name] = Log(self._last_id)
        return self.logs[name]

    def apply(self, op: Any) -> Any:
        match op:
            case [wire.OP_INCREMENT, key, by]:
                total = int(self.apply((wire.OP_GET, key)) or 0) + by
                self.set(key, b"%d" % total)
                return total
            case [operations.APPEND.code, name, keys, values]:
                records = self.log(name).records
                for key, value in zip(keys or [None] * len(values), values, strict=True):
                    records.append(Record(len(records), key, value, BEGINNING + timedelta(seconds=len(records))))
                self.wake_sleepers(name)
                self.changed.notify_all()
                return len(records) - len(values)
            case [operations.HOLD.code, name, stream_id, group, partition, offset]:
                if (log := self.logs.get(name)) and log.id == stream_id:
                    log.holds[group, partition] = offset
                return None
            case [operations.RELEASE.code, name, group]:
                log = self.logs.get(name, Log())
                log.holds = {holder: offset for holder, offset in log.holds.items() if holder[0] != group}
                return None
        return super().apply(op)


class SeparateStreams(StreamBackend):
    """Streams in another system than the keys, as with NATS: they take no part in transactions."""

    record_bytes_max = 1 << 20
    appends_in_transactions = False

    def __init__(self, store: Store, in_loop: bool) -> None:
        self.store = store
        self._in_loop = in_loop

    def _call(self, function, wait=0.0):
        """Run `function` as one step. An empty page takes a moment, so that a waiting member does not spin."""

        def step(kv, seconds):
            with self.store.changed:
                result = function()
                pause = min(wait, 0.01) if isinstance(result, Page) and not result.records else 0
                if pause and not self._in_loop:
                    self.store.changed.wait(pause)
            return asyncio.sleep(pause, result) if self._in_loop else result

        return (yield step)

    def _describe(self, name):
        log = self.store.logs.get(name, Log())
        return StreamInfo(name, log.id, log.first, len(log.records))

    def append(self, name, records, expect, timeout, stream_id=NO_STREAM):
        def append():
            if stream_id not in (NO_STREAM, self._describe(name).id):
                raise Conflict("the stream was deleted")
            first = self.store.apply((operations.APPEND.code, name, *records))
            return range(first, first + len(records.values))

        return self._call(append)

    def fetch(self, name, start, stream_id, wait, timeout):
        def fetch():
            self.store.fetches += 1
            log, offset = self.store.logs.get(name, Log()), start
            if isinstance(start, datetime):
                offset = sum(record.time < start for record in log.records)
            offset = log.first if offset is None else offset
            deleted = stream_id not in (NO_STREAM, log.id)
            if deleted or not log.first <= offset <= len(log.records):
                raise compacted(name, start, log.first, len(log.records), deleted=deleted)
            return Page(log.id, offset, log.records[offset : offset + self.store.page_records], len(log.records))

        return self._call(fetch, wait)

    def notify_of_record(self, name, offset, stream_id, receiver):
        with self.store.changed:
            info = self._describe(name)
            if (info.id, info.end) == (stream_id, offset):
                self.store.sleepers.setdefault(name, WeakSet()).add(receiver)
            else:
                receiver.receive(None)
        return True

    def info(self, name, timeout):
        return self._call(lambda: self._describe(name))

    def streams(self, timeout):
        return self._call(lambda: [self._describe(name) for name in sorted(self.store.logs)])

    def configure(self, name, change, timeout):
        return self._call(lambda: self.store.log(name) and self._describe(name))

    def trim(self, name, before, stream_id, timeout):
        def trim():
            log = self.store.logs[name]
            log.first = max(log.first, before)
            return log.first

        return self._call(trim)

    def delete(self, name, timeout):
        def delete():
            self.store.wake_sleepers(name)
            return self.store.logs.pop(name, None) is not None

        return self._call(delete)


class Streams(SeparateStreams):
    """Streams in the same system as the keys."""

    appends_in_transactions = True

    def append_in(self, transaction, name, record, expect):
        return transaction.call(operations.APPEND, name, *record)

    append_all_in = append_in

    def hold(self, transaction, name, stream_id, group, partition, offset):
        transaction.call(operations.HOLD, name, stream_id, group, partition, offset)

    def release(self, transaction, name, group):
        transaction.call(operations.RELEASE, name, group)


class Client(memory.Client):
    def __init__(self, store: Store, streams: type[SeparateStreams] = Streams) -> None:
        super().__init__(store)
        self.stream_backend = streams(store, in_loop=False)

    def stream(self, name: str) -> Stream:
        return Stream(self, name)


class AsyncClient(memory.AsyncClient):
    def __init__(self, store: Store) -> None:
        super().__init__(store)
        self.stream_backend = Streams(store, in_loop=True)

    def stream(self, name: str) -> AsyncStream:
        return AsyncStream(self, name)
