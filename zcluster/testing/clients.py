"""Clients whose key-value store is recorded.

All calls of a `kv`, whatever they are made of, go through three methods of its connection: write, read and run_all.
These are recorded, as operations of the wire, and nothing here has to know the calls themselves.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Sequence
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any, Final, cast

from zcluster.api import AsyncClient, Client, connect
from zcluster.client.kv.aio import AsyncKV, LoopConnection
from zcluster.client.kv.blocking import KV, ThreadConnection
from zcluster.client.kv.watch import AsyncWatch, Change, Watch
from zcluster.client.requests import Bounded, Consistency, Op, Ops
from zcluster.config import ClusterSpec
from zcluster.system.ask import outdated
from zcluster.testing.recording import EVER, WATCHED, Entry, Recording

_numbers: Final = count(1)


class RecordedClient(Client):
    """What `ClusterUnderTest.connect` gives. One that is sent to a task or another process records there, too."""

    def __init__(self, spec: ClusterSpec, recording: Recording) -> None:
        super().__init__(spec)
        self._recording = recording
        self._number = next(_numbers)

    @property
    def kv(self) -> KV:
        self._check_open()
        if self._kv is None:
            self._kv = RecordedKV(self.spec, self._recording, self._number)
        return self._kv

    @property
    def aio(self) -> AsyncClient:
        self._check_open()
        if self._aio is None:
            self._aio = RecordedAsyncClient(self.spec, self._recording, self._number)
        return self._aio

    def __reduce__(self) -> tuple[Callable[..., Client], tuple[Any, ...]]:
        return _reconnect, (self.spec.directory, str(self._recording.directory), self._recording.home)


def _reconnect(directory: str, recording: str, home: int) -> Client:
    return RecordedClient(connect(Path(directory)).spec, Recording.find(Path(recording), home))


def environment(recording: Recording) -> dict[str, str]:
    """With it every client of that cluster is recorded, in this process and those that it starts; see `new_client`."""
    return {
        "ZCLUSTER_CLIENT": f"{__name__}:{connected.__name__}",
        "ZCLUSTER_RECORDING": f"{recording.home}:{recording.directory}",
    }


def connected(spec: ClusterSpec) -> Client:
    """What `api.new_client` gives then. Clients of other clusters are left alone."""
    home, _, place = os.environ.get("ZCLUSTER_RECORDING", "").partition(":")
    if not home.isdecimal() or not Path(place).is_relative_to(spec.directory):
        return Client(spec)
    return RecordedClient(spec, Recording.find(Path(place), int(home)))


class RecordedAsyncClient(AsyncClient):
    def __init__(self, spec: ClusterSpec, recording: Recording, number: int) -> None:
        super().__init__(spec)
        self._recording = recording
        self._number = number

    @property
    def kv(self) -> AsyncKV:
        if self._kv is None:
            self._kv = RecordedAsyncKV(self._spec, self._recording, self._number)
        return self._kv


# -- for threads ------------------------------------------------------------------------------------------------------
class RecordedKV(KV):
    def __init__(self, spec: ClusterSpec, recording: Recording, number: int) -> None:
        super().__init__(spec, outdated=outdated)
        self._begin = partial(recording.begin, number)

    def _connected(self) -> ThreadConnection:
        return cast(ThreadConnection, _ThreadCalls(super()._connected(), self._begin))

    def watch(self, *arguments: Any, **options: Any) -> Watch:
        return cast(Watch, _recorded(super().watch(*arguments, **options), RecordedWatch, self._begin))


class _Calls:
    """A connection whose calls are recorded."""

    def __init__(self, connection: Any, begin: Callable[..., Entry]) -> None:
        self._connection = connection
        self._begin = begin

    def __getattr__(self, name: str) -> Any:
        return getattr(self._connection, name)


class _ThreadCalls(_Calls):
    def write(self, op: Op, size_bytes: int, timeout: float) -> Any:
        __tracebackhide__ = True  # in reports, an error comes from the call that was recorded
        return self._call(self._begin(op), self._connection.write, op, size_bytes, timeout)

    def read(self, op: Op, consistency: Consistency, timeout: float) -> Any:
        __tracebackhide__ = True
        return self._call(self._begin(op, stale_ms(consistency)), self._connection.read, op, consistency, timeout)

    def run_all(self, ops: Ops, size_bytes: int, timeout: float) -> Any:
        __tracebackhide__ = True
        entries = [self._begin(op) for op in ops]
        try:
            answers = self._connection.run_all(ops, size_bytes, timeout)
        except BaseException as error:
            _end_all(entries, [error] * len(entries))
            raise
        _end_all(entries, answers)
        return answers

    @staticmethod
    def _call(entry: Entry, call: Callable[..., Any], *arguments: Any) -> Any:
        __tracebackhide__ = True
        try:
            answer = call(*arguments)
        except BaseException as error:
            entry.end(error)
            raise
        entry.end(answer)
        return answer


# -- for event loops --------------------------------------------------------------------------------------------------
class RecordedAsyncKV(AsyncKV):
    def __init__(self, spec: ClusterSpec, recording: Recording, number: int) -> None:
        super().__init__(spec, outdated=outdated)
        self._begin = partial(recording.begin, number)

    def _connected(self) -> LoopConnection:
        return cast(LoopConnection, _LoopCalls(super()._connected(), self._begin))

    def watch(self, *arguments: Any, **options: Any) -> AsyncWatch:
        return cast(AsyncWatch, _recorded(super().watch(*arguments, **options), RecordedAsyncWatch, self._begin))


class _LoopCalls(_Calls):
    """Futures tell their callbacks in order, so an end is recorded before whoever waits goes on."""

    def write(self, op: Op, size_bytes: int, timeout: float) -> asyncio.Future[Any]:
        return self._call([self._begin(op)], self._connection.write, op, size_bytes, timeout)

    def read(self, op: Op, consistency: Consistency, timeout: float) -> asyncio.Future[Any]:
        return self._call([self._begin(op, stale_ms(consistency))], self._connection.read, op, consistency, timeout)

    def run_all(self, ops: Ops, size_bytes: int, timeout: float) -> asyncio.Future[Any]:
        return self._call(
            [self._begin(op) for op in ops], self._connection.run_all, ops, size_bytes, timeout, many=True
        )

    @staticmethod
    def _call(
        entries: list[Entry], call: Callable[..., asyncio.Future[Any]], *arguments: Any, many: bool = False
    ) -> asyncio.Future[Any]:
        def ended(future: asyncio.Future[Any]) -> None:
            error = asyncio.CancelledError() if future.cancelled() else future.exception()
            if error is not None:
                _end_all(entries, [error] * len(entries))
            else:
                _end_all(entries, future.result() if many else [future.result()])

        try:
            future = call(*arguments)
        except BaseException as error:
            _end_all(entries, [error] * len(entries))
            raise
        future.add_done_callback(ended)
        return future


# -- watches ----------------------------------------------------------------------------------------------------------
class RecordedWatch(Watch):
    _record: Callable[..., Entry]

    def __next__(self) -> Change:
        return _told(self._record, super().__next__())

    def next(self, timeout: float | None = None) -> Change:
        return _told(self._record, super().next(timeout))


class RecordedAsyncWatch(AsyncWatch):
    _record: Callable[..., Entry]

    async def __anext__(self) -> Change:
        return _told(self._record, await super().__anext__())

    async def next(self, timeout: float | None = None) -> Change:
        return _told(self._record, await super().next(timeout))


def _told(record: Callable[..., Entry], change: Change) -> Change:
    record((WATCHED, change.key)).end([change.revision, change.value])
    return change


def _recorded(watch: Any, kind: type, begin: Callable[..., Entry]) -> Any:
    """The same watch, however its `kv` has made it, with what `kind` does besides."""
    watch.__class__ = kind
    watch._record = begin
    return watch


def _end_all(entries: Sequence[Entry], answers: Sequence[Any]) -> None:
    for entry, answer in zip(entries, answers, strict=True):
        entry.end(answer)


def stale_ms(consistency: Consistency) -> int:
    """How old what is read may be; see `Entry`."""
    if isinstance(consistency, Bounded):
        return consistency.ms
    return EVER if consistency == "eventual" else 0
