"""The backend of a zcluster cluster. It shares the store's connection, and with it the session and the batching."""

import math
from datetime import datetime
from typing import Any

import msgspec

from zcluster.base import wire
from zcluster.base.operations import Operation
from zcluster.client.kv.backend import AsyncBackend, Backend
from zcluster.client.kv.operations import decode
from zcluster.client.kv.pipeline import Operations, PipelineResult
from zcluster.client.requests import OP_BYTES
from zcluster.client.standing import Receiver
from zcluster.client.steps import Step, Steps
from zcluster.errors import NotSupported, TooLarge
from zcluster.machines.streams import operations
from zcluster.machines.streams.blocks import decode_lone_values, decode_records, encode_payload
from zcluster.machines.streams.jumps import Jumps
from zcluster.machines.streams.operations import NUMBER_MAX, PAYLOAD_BYTES_MAX, WAIT_MS_MAX, Fetch, FetchedWithJumps
from zcluster.machines.streams.records import (
    NO_STREAM,
    NewRecords,
    Page,
    RetentionChange,
    StreamInfo,
    compacted,
    milliseconds_of,
)
from zcluster.streams.backend import StreamBackend, call
from zcluster.streams.tails import Tail, wait_at


class ClusterStreams(StreamBackend):
    """The streams of the cluster behind a blocking or an async backend of the store."""

    def __init__(self, store: Backend | AsyncBackend) -> None:
        self.store = store
        self.record_bytes_max = store.settings.record_bytes_max
        self._latest_jump = 0

    def check_record_size(self, size_bytes: int) -> None:
        self.record_bytes_max = self.store.current_settings().record_bytes_max
        super().check_record_size(size_bytes)

    def _too_large_text(self, size_bytes: int) -> str:
        return super()._too_large_text(size_bytes) + self.store.how_to_raise("record_bytes_max")

    def cluster_id(self) -> str:
        if not self._latest_jump:
            return self.store.cluster_id()
        return f"{self.store.cluster_id()}/{self._latest_jump}"

    def has_jumped(self, history_id: str) -> bool:
        return history_id != self.cluster_id() and history_id.partition("/")[0] == self.store.cluster_id()

    def look_for_jump(self, name: str, timeout: float) -> Steps[None]:
        yield from self.read_page(Fetch(name, NO_STREAM, NUMBER_MAX, None, 0), timeout)

    def note_jump(self, answer: object) -> None:
        if type(answer) is int:  # it is not before cluster version 9
            self._latest_jump = max(self._latest_jump, answer)

    def append(
        self, name: str, records: NewRecords, expect: int | None, timeout: float, stream_id: int = NO_STREAM
    ) -> Steps[range]:
        payload, count = _payload(records), len(records.values)
        op = operations.APPEND.code, name, payload, count, expect, stream_id
        first: int = yield call(self.store.write, op, len(name) + len(payload) + 2 * OP_BYTES, timeout)
        return range(first, first + count)

    def append_after(
        self, name: str, value: bytes, stream_id: int, known: int, timeout: float
    ) -> Steps[tuple[int, list[bytes]]]:
        payload = _payload(NewRecords(None, [value]))
        op = operations.APPEND_AFTER.code, name, payload, stream_id, known
        jump, payloads, offset = yield call(self.store.write, op, len(name) + len(payload) + 2 * OP_BYTES, timeout)
        self.note_jump(jump)
        return offset, decode_lone_values(payloads)

    def fetch(
        self, name: str, start: int | datetime | None, stream_id: int, wait: float, timeout: float
    ) -> Steps[Page]:
        page, _ = yield from self.fetch_with_jumps(name, start, stream_id, wait, timeout)
        return page

    def fetch_with_jumps(
        self, name: str, start: int | datetime | None, stream_id: int, wait: float, timeout: float
    ) -> Steps[tuple[Page, Jumps]]:
        offset, time_ms = (None, max(0, milliseconds_of(start))) if isinstance(start, datetime) else (start, None)
        wait_ms = math.ceil(min(wait * 1000, WAIT_MS_MAX))
        fetched = yield from self.read_page(Fetch(name, stream_id, offset, time_ms, wait_ms), timeout)
        page = fetched.page
        if page.start is None:
            raise compacted(name, start, page.first, page.end, deleted=stream_id not in (NO_STREAM, page.stream_id))
        records = decode_records(page.index, page.payloads, page.start)
        return Page(page.stream_id, page.start, records, page.end), fetched.jumps

    def read_page(self, fetch: Fetch, timeout: float) -> Steps[FetchedWithJumps]:
        def ask(kind: int) -> Step:
            return call(self.store.ask, kind, wire.encode(fetch), fetch.wait_ms / 1000, timeout)

        try:
            answer = yield ask(wire.FETCH_JUMPS)
        except NotSupported:
            answer = None
        if answer is None:
            yield from self.info(fetch.name, timeout)  # waits for a new cluster's version, or names the old nodes
            try:
                answer = yield ask(wire.FETCH_JUMPS)
            except NotSupported:  # the leader runs 0.12.0, so the cluster has never jumped
                answer = [(yield ask(wire.FETCH))]
        fetched = msgspec.convert(answer, FetchedWithJumps)
        self.note_jump(fetched.latest_jump)
        return fetched

    def notify_of_record(self, name: str, offset: int, stream_id: int, receiver: Receiver) -> bool:
        self.store.with_session(lambda session, now: wait_at(session, Tail(name, stream_id, offset), receiver, now))
        return True

    def info(self, name: str, timeout: float) -> Steps[StreamInfo]:
        info: StreamInfo = yield from self._run(operations.INFO, name, timeout=timeout)
        return info

    def streams(self, timeout: float) -> Steps[list[StreamInfo]]:
        infos: list[StreamInfo] = yield from self._run(operations.LIST, timeout=timeout)
        return infos

    def configure(self, name: str, change: RetentionChange, timeout: float) -> Steps[StreamInfo]:
        max_age_ms = math.ceil((change["max_age"] or 0) * 1000) if "max_age" in change else None
        max_bytes = (change["max_bytes"] or 0) if "max_bytes" in change else None
        retention = max_age_ms, max_bytes, change.get("until_consumed")
        info: StreamInfo = yield from self._run(operations.CONFIGURE, name, *retention, timeout=timeout)
        return info

    def trim(self, name: str, before: int, stream_id: int, timeout: float) -> Steps[int]:
        return int((yield from self._run(operations.TRIM, name, before, stream_id, timeout=timeout)))

    def delete(self, name: str, timeout: float) -> Steps[bool]:
        return bool((yield from self._run(operations.DELETE, name, timeout=timeout)))

    def _run(self, operation: Operation, *arguments: object, timeout: float) -> Steps[Any]:
        """Send an operation as a linearizable read or as a write, whichever it is, and return its decoded result."""
        op = operation.code, *arguments
        if operation.read_only:
            return decode(op, (yield call(self.store.read, op, "linearizable", timeout)))
        return decode(op, (yield call(self.store.write, op, operations.NAME_BYTES_MAX + OP_BYTES, timeout)))

    def append_in(
        self, transaction: Operations, name: str, record: NewRecords, expect: int | None
    ) -> PipelineResult[int]:
        transaction.check_place(self.store.place)
        return transaction.call(operations.APPEND, name, _payload(record), 1, expect)

    def append_all_in(
        self, transaction: Operations, name: str, records: NewRecords, expect: int | None
    ) -> PipelineResult[range]:
        transaction.check_place(self.store.place)
        return transaction.call(operations.APPEND_ALL, name, _payload(records), len(records.values), expect)

    def hold(
        self, transaction: Operations, name: str, stream_id: int, group: str, partition: int, offset: int
    ) -> PipelineResult[object]:
        return transaction.call(operations.HOLD, name, stream_id, group, partition, offset)

    def release(self, transaction: Operations, name: str, group: str) -> None:
        transaction.call(operations.RELEASE, name, group)


def _payload(records: NewRecords) -> bytes:
    payload = encode_payload(records)
    if len(payload) > PAYLOAD_BYTES_MAX:
        raise TooLarge(
            f"these {len(records.values)} records take {len(payload)} bytes, and one append holds at most "
            f"{PAYLOAD_BYTES_MAX}; nothing was appended. Split them among several calls"
        )
    return payload
