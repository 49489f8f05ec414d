"""A thread with a connection that serves a process's requests in order. Those that wait together share a transaction.

Each write carries the lane's id and a serial number, which the server stores with its outcome. After a lost connection
the lane sends the same write again, and gets that outcome if the first one has committed.
"""

from __future__ import annotations

import queue
import threading
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import chain
from typing import Any, Final, cast

from zcluster.adapters.postgres.batches import (
    SETTINGS,
    Batch,
    Block,
    Change,
    Hold,
    KeyWrites,
    Loaded,
    Needs,
    StreamWrites,
)
from zcluster.adapters.postgres.connection import CANCELLED, Parameter, Unavailable, blobs, numbers
from zcluster.adapters.postgres.requests import Command, Request
from zcluster.adapters.postgres.session import Session, State
from zcluster.base.raising import copy_error
from zcluster.client.log import LOGGER
from zcluster.client.lookup import random_number
from zcluster.client.requests import Ops
from zcluster.client.shield import Doorbell
from zcluster.errors import Error, LimitReached, Unknown
from zcluster.platform.clock import monotonic
from zcluster.platform.queues import timed_queue

BATCH_OPS: Final = 2_000
BATCH_BYTES: Final = 4 << 20
IDLE_S: Final = 20.0
"""A connection that is unused this long is closed."""
CONTENDED_S: Final = 0.5
"""After a conflict, batches take the turn before they load for this long."""
PAUSE_S_MIN: Final = 0.02
PAUSE_S_MAX: Final = 0.5
REPEAT_S_MAX: Final = 3_600.0
"""A write is repeated at most this long. The server keeps its outcome for at least a day."""
TIDY_S: Final = 5.0
HISTORY_BYTES: Final = 256 << 20
_NOTHING_LOADED: Final = State(0, 0, 0, 0, 0, None)


class Lane:
    """`on_write` is called after each write, in the lane's thread."""

    def __init__(self, session: Session, name: str, on_write: Callable[[], object]) -> None:
        self.session = session
        self._on_write = on_write
        self._arrivals: queue.SimpleQueue[Request | None] = timed_queue()
        self._waiting: deque[Request] = deque()
        self._is_stopped = False
        self._stopping = Doorbell()
        self._id = random_number()
        self._serial = 0
        self._pause_s = 0.0
        self._contended_until = 0.0
        self._tidy_at: float | None = None
        threading.Thread(target=self._run, name=name, daemon=True).start()

    def submit(self, request: Request) -> None:
        self._arrivals.put(request)

    def stop(self) -> None:
        self._is_stopped = True
        self._stopping.set()
        self._arrivals.put(None)

    # -- the loop -----------------------------------------------------------------------------------------------------
    def _run(self) -> None:
        while not self._is_stopped:
            self._receive()
            requests = self._take()
            if requests and not self._attempt(requests):
                self._waiting.extendleft(reversed(requests))
            del requests
            if self.session.has_written and self._tidy_at is None:
                self._tidy_at = monotonic() + TIDY_S * (self._serial != 1)  # a short program does its share at once
            if self._tidy_at is not None and monotonic() >= self._tidy_at:
                self._tidy()
        self.session.close()

    def _receive(self) -> None:
        """Move the new requests to the waiting ones. If there are none, wait for one, or for the time to tidy."""
        if not self._waiting and self._arrivals.empty():
            seconds = IDLE_S if self.session.connection is not None else None
            if self._tidy_at is not None:
                seconds = max(0, self._tidy_at - monotonic())
            try:
                self._add(self._arrivals.get(timeout=seconds))
            except queue.Empty:
                if self._tidy_at is None:
                    self.session.close()
        while not self._arrivals.empty():
            self._add(self._arrivals.get())

    def _add(self, request: Request | None) -> None:
        if request is not None:
            self._waiting.append(request)

    def _take(self) -> list[Request]:
        """Remove the next batch, or the next request that runs alone."""
        requests: list[Request] = []
        op_count = size_bytes = 0
        while self._waiting and op_count < BATCH_OPS and size_bytes < BATCH_BYTES:
            request = self._waiting[0]
            if request.is_abandoned:
                self._waiting.popleft()
            elif isinstance(request.work, list):
                requests.append(self._waiting.popleft())
                op_count += len(request.work)
                size_bytes += request.size_bytes
            else:
                return requests or [self._waiting.popleft()]
        return requests

    def _attempt(self, requests: list[Request]) -> bool:
        """Serve the requests. Return False if they were certainly not applied, and need another attempt."""
        results: list[Any] | None
        work = requests[0].work
        try:
            self.session.close_if_ended()
            if isinstance(work, list):
                results = self._run_batch(requests)
            elif isinstance(work, Command):
                outcome = self._write(requests, work.function, work.parameters)
                results = [work.result_of(outcome)] if outcome else None
            else:
                results = [work(self.session)]
        except Unavailable as error:
            self._recover(error)
            if error.sqlstate != CANCELLED or not requests[0].was_cancelled:
                requests[0].was_cancelled |= error.sqlstate == CANCELLED
                return False
            text = f"PostgreSQL at {self.session.address.shown} has cancelled a request twice ({error})"
            remedy = "Nothing was changed; ask for less at a time, or raise the user's statement_timeout"
            results = [LimitReached(f"{text}. {remedy}") for _ in requests]
        except Exception as error:
            self.session.close()
            results = [copy_error(error) for _ in requests]
        if results is None:
            return False
        self._pause_s = 0
        for request, result in zip(requests, results, strict=True):
            request.deliver(result)
        return True

    def _recover(self, error: Unavailable) -> None:
        self.session.fail(error)
        self._stopping.wait(self._pause_s)
        self._pause_s = min(PAUSE_S_MAX, max(PAUSE_S_MIN, 2 * self._pause_s))

    def _tidy(self) -> None:
        self._tidy_at = None
        self.session.has_written = False
        began = monotonic()
        try:
            if self.session.call("tidy", SETTINGS.history_changes, HISTORY_BYTES, int(TIDY_S * 1000))[0][0]:
                self._tidy_at = monotonic() + 2 * (monotonic() - began)  # callers get most of the time
        except (Unavailable, Error) as error:  # the next write leads to another attempt
            LOGGER.info("cannot prune the history in PostgreSQL: %s", error)
            self.session.close()

    # -- batches ------------------------------------------------------------------------------------------------------
    def _run_batch(self, requests: list[Request]) -> list[Any] | None:
        works = [cast(Ops, request.work) for request in requests]
        needs = Needs(chain.from_iterable(works))
        state, rows = self._load(needs) if needs else (_NOTHING_LOADED, [])
        batch = Batch(needs, rows, state.revision, state.now_ms)
        results = [batch.run(ops) for ops in works]
        keys, streams = batch.key_writes(), batch.stream_writes()
        outcome = [state.revision]
        if any(keys) or streams.blocks or streams.holds:
            parameters = [*_read_parameters(state, needs, batch), *_key_parameters(keys), *_stream_parameters(streams)]
            outcome = self._write(requests, "write_batch", parameters)
        self.session.end_turn()
        if not outcome:
            self._contended_until = monotonic() + CONTENDED_S
            return None
        offsets = dict(zip(streams.added_records, outcome[1:], strict=True))
        return [
            [batch.final(op, result, outcome[0], offsets) for op, result in zip(ops, own, strict=True)]
            for ops, own in zip(works, results, strict=True)
        ]

    def _load(self, needs: Needs) -> tuple[State, list[Loaded]]:
        parameters = [
            blobs([key.encode() for key in needs.keys]),
            *_range_parameters(needs),
            numbers(needs.limits()),
            numbers(list(needs.leases)),
            numbers(list(needs.revoked)),
            blobs([name.encode() for name in needs.streams]),
        ]

        def load() -> tuple[State, list[Loaded]]:
            if monotonic() < self._contended_until:
                self.session.take_turn()
            state, rows = self.session.read("load", *parameters)
            return state, list(map(Loaded._make, rows))

        state, rows = load()
        if state.is_overdue and any(row.expires_ms is not None and row.expires_ms <= state.now_ms for row in rows):
            self.session.expire(state.now_ms)
            return load()
        return state, rows

    # -- writes -------------------------------------------------------------------------------------------------------
    def _write(self, requests: list[Request], function: str, parameters: list[Parameter]) -> list[int]:
        """Apply a write once, and return its outcome, which is empty if it was not applied.

        Raises:
            Unavailable: It was not applied.
            Unknown: All callers have given up, or the server cannot be asked any more.
        """
        session = self.session
        session.open()
        self._serial += 1
        _mark(requests, is_sent=True)
        outcome: list[int] = []
        try:
            if not any(request.is_abandoned for request in requests):
                outcome = session.write(function, self._id, self._serial, False, *parameters)
        except Unavailable as error:
            if error.sqlstate:
                _mark(requests, is_sent=False)
                raise
            outcome = self._repeat(error, requests, function, parameters)
        if not outcome:
            _mark(requests, is_sent=False)
        self._on_write()
        return outcome

    def _repeat(
        self, failure: Unavailable, requests: list[Request], function: str, parameters: list[Parameter]
    ) -> list[int]:
        session = self.session
        give_up = monotonic() + REPEAT_S_MAX
        with suppress(Error):
            while monotonic() < give_up and not self._is_stopped:
                self._recover(failure)
                if all(request.is_abandoned for request in requests):
                    break
                try:
                    return session.write(function, self._id, self._serial, True, *parameters)
                except Unavailable as error:
                    failure = error
        raise Unknown(f"PostgreSQL at {session.address.shown} may or may not have applied the write: {failure}")


def _mark(requests: list[Request], *, is_sent: bool) -> None:
    for request in requests:
        request.is_sent = is_sent


def _range_parameters(needs: Needs) -> list[Parameter]:
    return [blobs([low for low, _ in needs.ranges]), blobs([high for _, high in needs.ranges])]


def _read_parameters(state: State, needs: Needs, batch: Batch) -> list[Parameter]:
    reads = batch.reads()
    return [
        *(state.era if needs else None, state.commits, state.revision),
        *(blobs(reads.keys), numbers(reads.key_commits), *_range_parameters(needs)),
        *(numbers(reads.leases), numbers(list(needs.revoked))),
        *(blobs(reads.streams), numbers(reads.stream_ids), numbers(reads.stream_ends)),
    ]


def _columns(rows: Sequence[tuple[Any, ...]], names: Sequence[str], blob_names: Sequence[str]) -> list[Parameter]:
    """Encode rows as one array for each of their fields."""
    columns = zip(*rows, strict=True) if rows else [()] * len(names)
    return [(blobs if name in blob_names else numbers)(column) for name, column in zip(names, columns, strict=True)]


def _key_parameters(writes: KeyWrites) -> list[Parameter]:
    return [
        *_columns(writes.changes, Change._fields, ("key", "value", "earlier")),
        *(blobs(writes.deleted), blobs(list(writes.renewed)), numbers(list(writes.renewed.values()))),
        *(numbers(list(writes.granted)), numbers(list(writes.granted.values())), numbers(writes.ended)),
    ]


def _stream_parameters(writes: StreamWrites) -> list[Parameter]:
    return [
        blobs([name.encode() for name in writes.added_records]),
        *(numbers(list(writes.added_records.values())), numbers(list(writes.added_bytes.values()))),
        *_columns(writes.blocks, Block._fields, ("payload",)),
        *_columns(writes.holds, Hold._fields, ("name", "group")),
    ]
