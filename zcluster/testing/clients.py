"""Clients whose store operations are recorded.

Every call of a `kv` reaches its backend as `write`, `read` or `run_all`. The backends here record those three as wire
operations, so they need not know the calls themselves. The operations of streams take the same path, but are
not recorded.
"""

import asyncio
import os
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any, Final

from zcluster.adapters.systems import ClusterSystem, System, running_cluster
from zcluster.base.types import Nanoseconds
from zcluster.client.kv.aio import AsyncKV
from zcluster.client.kv.backend import AsyncBackend, Backend, BaseBackend
from zcluster.client.kv.blocking import KV
from zcluster.client.kv.lease import HeldLease
from zcluster.client.kv.watch import AsyncWatch, Change, Feed, Watch
from zcluster.client.requests import AtReplica, Bounded, Consistency, Op, Ops
from zcluster.client.session import ClientSession
from zcluster.config import ClusterSpec
from zcluster.machines.kv.operations import OPERATIONS
from zcluster.testing.recording import EVER, WATCHED, Entry, Recording

_numbers: Final = count(1)


class RecordedCluster(ClusterSystem):
    """The cluster of one recorded client. The client keeps recording when sent to a task or another process."""

    def __init__(self, spec: ClusterSpec, recording: Recording) -> None:
        super().__init__(spec)
        self._recording = recording
        self._number = next(_numbers)

    def open_kv(self) -> KV:
        return KV.from_backend(RecordingBackend(super().open_kv().backend, self._recording, self._number))

    def open_async_kv(self) -> AsyncKV:
        inner = super().open_async_kv().backend
        return AsyncKV.from_backend(AsyncRecordingBackend(inner, self._recording, self._number))

    def __reduce__(self) -> tuple[Callable[..., System], tuple[Any, ...]]:
        return _reconnect, (self.spec.directory, str(self._recording.directory), self._recording.test_pid)


def _reconnect(directory: str, recording: str, test_pid: int) -> System:
    return RecordedCluster(running_cluster(directory).spec, Recording.find(Path(recording), test_pid))


def environment(recording: Recording) -> dict[str, str]:
    """Return the variables that make this process and its children record every client of the cluster."""
    return {
        "ZCLUSTER_CLIENT": f"{__name__}:{connected.__name__}",
        "ZCLUSTER_RECORDING": f"{recording.test_pid}:{recording.directory}",
    }


def connected(spec: ClusterSpec) -> ClusterSystem:
    """The factory that `environment` names for `systems.cluster_system`. Other clusters are not recorded."""
    test_pid, _, place = os.environ.get("ZCLUSTER_RECORDING", "").partition(":")
    if not test_pid.isdecimal() or not Path(place).is_relative_to(spec.directory):
        return ClusterSystem(spec)
    return RecordedCluster(spec, Recording.find(Path(place), int(test_pid)))


class _Recorder(BaseBackend):
    """Records the calls of the client with this `number`, and passes them on to another backend."""

    def __init__(self, inner: BaseBackend, recording: Recording, number: int) -> None:
        self.settings = inner.settings
        self.shares_revisions = inner.shares_revisions
        self._inner = inner
        self._begin = partial(recording.begin, number)

    def operations_max(self) -> int:
        return self._inner.operations_max()

    def keep_alive(self, lease: HeldLease) -> None:
        self._inner.keep_alive(lease)

    def with_session(self, action: Callable[[ClientSession, Nanoseconds], None]) -> None:
        self._inner.with_session(action)

    def read_node(self, op: Op, node: str, timeout: float) -> Any:
        return RecordingBackend._record([self._begin(op, EVER)], lambda: [self._inner.read_node(op, node, timeout)])[0]

    def new_feed(self) -> Feed:
        return self._inner.new_feed()

    def close(self) -> None:
        self._inner.close()

    def command(self) -> str:
        return self._inner.command()


class RecordingBackend(_Recorder, Backend):
    _inner: Backend

    def write(self, op: Op, size_bytes: int, timeout: float) -> Any:
        __tracebackhide__ = True  # in reports, an error comes from the call that was recorded
        if op[0] not in OPERATIONS.rows:
            return self._inner.write(op, size_bytes, timeout)
        return self._record([self._begin(op)], lambda: [self._inner.write(op, size_bytes, timeout)])[0]

    def read(self, op: Op, consistency: Consistency | AtReplica, timeout: float) -> Any:
        __tracebackhide__ = True
        if op[0] not in OPERATIONS.rows:
            return self._inner.read(op, consistency, timeout)
        entry = self._begin(op, stale_ms(consistency))
        return self._record([entry], lambda: [self._inner.read(op, consistency, timeout)])[0]

    def run_all(self, ops: Ops, size_bytes: int, timeout: float) -> list[Any]:
        __tracebackhide__ = True
        return self._record([self._begin(op) for op in ops], partial(self._inner.run_all, ops, size_bytes, timeout))

    def ask(self, kind: int, body: bytes, wait: float, timeout: float) -> Any:
        return self._inner.ask(kind, body, wait, timeout)

    def watch(self, prefix: str, since: int, previous: bool) -> Watch:
        watch = RecordedWatch(self.new_feed(), prefix, since, previous)
        watch._begin_entry = self._begin
        return watch

    @staticmethod
    def _record(entries: list[Entry], call: Callable[[], list[Any]]) -> list[Any]:
        """Make a call, and end each entry with its answer, or all with the call's exception."""
        __tracebackhide__ = True
        try:
            answers = call()
        except BaseException as error:
            _end_all(entries, [error] * len(entries))
            raise
        _end_all(entries, answers)
        return answers


class AsyncRecordingBackend(_Recorder, AsyncBackend):
    _inner: AsyncBackend

    def write(self, op: Op, size_bytes: int, timeout: float) -> Awaitable[Any]:
        if op[0] not in OPERATIONS.rows:
            return self._inner.write(op, size_bytes, timeout)
        return self._record([self._begin(op)], partial(self._inner.write, op, size_bytes, timeout))

    def read(self, op: Op, consistency: Consistency | AtReplica, timeout: float) -> Awaitable[Any]:
        if op[0] not in OPERATIONS.rows:
            return self._inner.read(op, consistency, timeout)
        entry = self._begin(op, stale_ms(consistency))
        return self._record([entry], partial(self._inner.read, op, consistency, timeout))

    def run_all(self, ops: Ops, size_bytes: int, timeout: float) -> Awaitable[list[Any]]:
        entries = [self._begin(op) for op in ops]
        return self._record(entries, partial(self._inner.run_all, ops, size_bytes, timeout), many=True)

    def ask(self, kind: int, body: bytes, wait: float, timeout: float) -> Awaitable[Any]:
        return self._inner.ask(kind, body, wait, timeout)

    def watch(self, prefix: str, since: int | asyncio.Future[Any], previous: bool) -> AsyncWatch:
        watch = RecordedAsyncWatch(self.new_feed(), prefix, since, previous)
        watch._begin_entry = self._begin
        return watch

    @staticmethod
    def _record(entries: list[Entry], call: Callable[[], Awaitable[Any]], *, many: bool = False) -> asyncio.Future[Any]:
        """Start a call, and return a future that ends the entries with its answers or its exception.

        A future runs its callbacks in order, so the outcome is recorded before the caller resumes. With `many`, the
        result is a list with one answer for each entry.
        """

        def ended(future: asyncio.Future[Any]) -> None:
            error = asyncio.CancelledError() if future.cancelled() else future.exception()
            if error is not None:
                _end_all(entries, [error] * len(entries))
            else:
                _end_all(entries, future.result() if many else [future.result()])

        try:
            future = asyncio.ensure_future(call())
        except BaseException as error:
            _end_all(entries, [error] * len(entries))
            raise
        future.add_done_callback(ended)
        return future


class RecordedWatch(Watch):
    _begin_entry: Callable[..., Entry]

    def __next__(self) -> Change:
        return _record_change(self._begin_entry, super().__next__())

    def next(self, timeout: float | None = None) -> Change:
        return _record_change(self._begin_entry, super().next(timeout))


class RecordedAsyncWatch(AsyncWatch):
    _begin_entry: Callable[..., Entry]

    async def __anext__(self) -> Change:
        return _record_change(self._begin_entry, await super().__anext__())

    async def next(self, timeout: float | None = None) -> Change:
        return _record_change(self._begin_entry, await super().next(timeout))


def _record_change(begin: Callable[..., Entry], change: Change) -> Change:
    """Record a change that a watch has reported as a finished WATCHED operation, and return the change."""
    begin((WATCHED, change.key)).end([change.revision, change.value])
    return change


def _end_all(entries: Sequence[Entry], answers: Sequence[Any]) -> None:
    for entry, answer in zip(entries, answers, strict=True):
        entry.end(answer)


def stale_ms(consistency: Consistency | AtReplica) -> int:
    """Return how old the result of a read may be; see `Entry`."""
    if isinstance(consistency, Bounded):
        return consistency.ms
    return EVER if consistency == "eventual" else 0
