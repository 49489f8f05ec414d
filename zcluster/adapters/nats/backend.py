"""The stream backend for NATS JetStream: each method is one step, which runs a coroutine on the connection."""

import weakref
from collections.abc import Callable
from datetime import datetime
from functools import partial
from typing import Any, TypeVar

from zcluster.adapters.nats.connection import Connection, Work
from zcluster.adapters.nats.streams import JetStream
from zcluster.client.requests import timeout_ns
from zcluster.client.standing import Receiver
from zcluster.client.steps import Steps
from zcluster.errors import NotSupported
from zcluster.host.platform.clock import monotonic
from zcluster.machines.streams.records import NO_STREAM, NewRecords, Page, RetentionChange, StreamInfo
from zcluster.streams.backend import StreamBackend, call
from zcluster.transport import liveness

T = TypeVar("T")


class NatsBackend(StreamBackend):
    """The `StreamBackend` for NATS JetStream.

    Args:
        run: `connection.run` for blocking handles, and `connection.run_async` for async ones.
    """

    appends_several = False
    appends_in_transactions = False
    is_restored_apart = True

    def __init__(self, connection: Connection, run: Callable[[Work[Any]], object]) -> None:
        self.record_bytes_max = connection.payload_bytes_max
        self._jetstream = JetStream(connection)
        self._connection = connection
        self._run = run

    def _step(self, work: Work[T]) -> Steps[T]:
        result: T = yield call(self._run, work)
        return result

    def history_id(self, name: str) -> str:
        return str(self._jetstream.history.losses[name] or "")

    def time_before(self, name: str, offset: int, stream_id: int, timeout: float) -> Steps[int]:
        return self._step(partial(self._jetstream.time_before, name, offset, stream_id, _deadline(timeout)))

    def append_after(
        self, name: str, value: bytes, stream_id: int, known: int, timeout: float
    ) -> Steps[tuple[int, list[bytes]]]:
        async def append(deadline: float) -> int:
            offset = await self._jetstream.append(name, stream_id, None, value, None, deadline)
            if offset < known:
                self._jetstream.history.note_loss(name)
            return offset

        return (yield from self._step(partial(append, _deadline(timeout)))), []

    def append(
        self, name: str, records: NewRecords, expect: int | None, timeout: float, stream_id: int = NO_STREAM
    ) -> Steps[range]:
        if len(records.values) > 1:
            raise NotSupported(
                "NATS cannot append several records in one step: call append for each, or put them into one record"
            )
        deadline = _deadline(timeout)
        if not records.values:
            end = yield from self._step(partial(self._jetstream.check_end, name, stream_id, expect, deadline))
            return range(end, end)
        key = records.keys[0] if records.keys else None
        append = partial(self._jetstream.append, name, stream_id, key, records.values[0], expect, deadline)
        offset = yield from self._step(append)
        return range(offset, offset + 1)

    def fetch(
        self, name: str, start: int | datetime | None, stream_id: int, wait: float, timeout: float
    ) -> Steps[Page]:
        return self._step(partial(self._jetstream.fetch, name, start, stream_id, wait, timeout_ns(timeout) / 1e9))

    def notify_of_record(self, name: str, offset: int, stream_id: int, receiver: Receiver) -> bool:
        """Call `receiver.receive` once a fetch at `offset` may return a record or fail. It is held weakly."""
        waiting = self._connection.submit(partial(self._jetstream.await_record, name, offset, stream_id))
        reference, forks = weakref.ref(receiver), liveness.forks

        def notify(_: object) -> None:
            if (alive := reference()) is not None:
                alive.receive(None)

        waiting.add_done_callback(notify)
        weakref.finalize(receiver, lambda: forks == liveness.forks and waiting.cancel()).atexit = False
        return True

    def info(self, name: str, timeout: float) -> Steps[StreamInfo]:
        return self._step(partial(self._jetstream.info, name, _deadline(timeout)))

    def streams(self, timeout: float) -> Steps[list[StreamInfo]]:
        return self._step(partial(self._jetstream.streams, _deadline(timeout)))

    def configure(self, name: str, change: RetentionChange, timeout: float) -> Steps[StreamInfo]:
        if change.get("until_consumed"):
            raise NotSupported(
                "NATS does not know the offsets of groups, so it has no until_consumed: use max_age, max_bytes or trim"
            )
        return self._step(partial(self._jetstream.configure, name, change, _deadline(timeout)))

    def trim(self, name: str, before: int, stream_id: int, timeout: float) -> Steps[int]:
        return self._step(partial(self._jetstream.trim, name, before, stream_id, _deadline(timeout)))

    def delete(self, name: str, timeout: float) -> Steps[bool]:
        return self._step(partial(self._jetstream.delete, name, _deadline(timeout)))


def _deadline(timeout: float) -> float:
    return monotonic() + timeout_ns(timeout) / 1e9
