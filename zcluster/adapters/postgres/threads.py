"""A thread with a connection that serves a process's requests in order, in batches."""

import math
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
    may_write,
)
from zcluster.adapters.postgres.connection import CANCELLED, Parameter, Unavailable, blobs, numbers, park_if_forked
from zcluster.adapters.postgres.requests import Command, Request, load, range_parameters
from zcluster.adapters.postgres.session import Expired, Session, State
from zcluster.adapters.postgres.standby import confirm_rows
from zcluster.adapters.postgres.writer import Writer
from zcluster.base import wire
from zcluster.base.raising import copy_error
from zcluster.client.log import LOGGER
from zcluster.client.requests import Ops
from zcluster.client.shield import ThreadWakeup
from zcluster.errors import Error, LimitReached
from zcluster.host.platform.clock import monotonic

BATCH_OPS: Final = 2_000
BATCH_BYTES: Final = 4 << 20
CONTENDED_S: Final = 0.5
"""After a conflict, batches take the turn before they load for this long."""
PAUSE_S_MIN: Final = 0.02
PAUSE_S_MAX: Final = 0.5
TIDY_S: Final = 5.0
HISTORY_BYTES: Final = 256 << 20
_NOTHING_LOADED: Final = State(0, 0, 0, 0, 0, None)


class ConnectionThread:
    """Any thread may call the public methods.

    Args:
        on_write: Is called after each write, in this thread.
        writes: For the thread of the reads, that of the writes. It removes what has expired, so that other reads go on.
    """

    def __init__(
        self, session: Session, on_write: Callable[[], object], writes: ConnectionThread | None = None
    ) -> None:
        self.session = session
        self._writes = writes or self
        self._writer = Writer(session, self._recover, on_write)
        self._arrivals: queue.SimpleQueue[Request | None] = queue.SimpleQueue()
        self._waiting: deque[Request] = deque()
        self._is_stopped = False
        self._stopping = ThreadWakeup()
        self._pause_s = 0.0
        self._contended_until = 0.0
        self._tidy_at: float | None = None
        name = "zcluster-postgres-reads" if writes else "zcluster-postgres-writes"
        threading.Thread(target=self._run, name=name, daemon=True).start()

    def submit(self, request: Request) -> None:
        self._arrivals.put(request)

    def stop(self) -> None:
        self._is_stopped = True
        self._stopping.set()
        self._arrivals.put(None)

    # -- the loop -----------------------------------------------------------------------------------------------------
    def _run(self) -> None:
        """Serve the requests, and tidy up a while after a write: the database has no process of zcluster to do that."""
        while not self._is_stopped:
            self._receive()
            requests = self._take()
            if requests and not self._attempt(requests):
                self._waiting.extendleft(reversed(requests))  # at the front, so that the order of the calls holds
            del requests  # an idle thread must not keep their values alive
            if self.session.has_written and self._tidy_at is None:
                is_first = self._writer.serial == 1  # a short program does its share at once
                self._tidy_at = monotonic() + (0 if is_first else TIDY_S)
            if self._tidy_at is not None and monotonic() >= self._tidy_at:
                self._tidy()
            self.session.release()
        park_if_forked(self.session.forks)
        self.session.pool.close_unused(math.inf)

    def _receive(self) -> None:
        """Move the new requests to the waiting ones. If there are none, wait for one, or for the time to tidy."""
        if not self._waiting and self._arrivals.empty():
            park_if_forked(self.session.forks)
            seconds = self.session.pool.close_unused(monotonic())
            if self._tidy_at is not None:
                seconds = min(seconds or math.inf, max(0, self._tidy_at - monotonic()))
            with suppress(queue.Empty):
                self._add(self._arrivals.get(timeout=seconds))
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
            if isinstance(work, list):
                results = self._run_batch(requests)
            elif isinstance(work, Command):
                outcome = self._writer.write(requests, work.function, work.parameters)
                results = [work.result_of(outcome)] if outcome else None
            else:
                self.session.cutoff_ms = requests[0].cutoff_ms
                results = [work(self.session)]
        except Expired as error:
            results = [error]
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
        self.session.release()  # before the caller makes its next call
        postponed = {}
        for request, result in zip(requests, results, strict=True):
            if isinstance(result, Expired):
                postponed[request] = result
            else:
                request.deliver(result)
        if postponed:
            self._repeat_after_expiry(postponed)
        return True

    def _recover(self, error: Unavailable) -> bool:
        """Prepare for another attempt, and return whether this thread goes on."""
        self.session.fail(error)
        self._stopping.wait(self._pause_s)
        self._pause_s = min(PAUSE_S_MAX, max(PAUSE_S_MIN, 2 * self._pause_s))
        return not self._is_stopped

    def _tidy(self) -> None:
        self._tidy_at = None
        self.session.has_written = False
        began = monotonic()
        try:
            ((has_more,),) = self.session.call("tidy", SETTINGS.history_changes, HISTORY_BYTES, int(TIDY_S * 1000))
            state, _ = self.session.read("state", due_from_ms=0)
            if state.due_ms is not None and state.due_ms < state.now_ms - TIDY_S * 1000:  # no reader has removed it
                has_more |= self.session.expire_some(state.due_ms, state.now_ms)
            if has_more:
                self._tidy_at = monotonic() + 2 * (monotonic() - began)  # callers get most of the time
        except (Unavailable, Error) as error:  # the next write leads to another attempt
            LOGGER.info("cannot prune the history in PostgreSQL: %s", error)
            self.session.close()

    # -- batches ------------------------------------------------------------------------------------------------------
    def _run_batch(self, requests: list[Request]) -> list[Any] | None:
        works = [cast(Ops, request.work) for request in requests]
        needs = Needs(chain.from_iterable(works))
        state, rows = self._load(needs) if needs else (_NOTHING_LOADED, [])
        if self._writes is not self and _is_one_get(works) and not _expired(rows, state.now_ms):
            return [[rows[0].value if rows else None]]  # the most common call is spared the making of a `Batch`
        batch = Batch(needs, rows, state.revision, state.now_ms)
        results = [batch.run(ops) for ops in works]
        keys, streams = batch.key_writes(), batch.stream_writes()
        outcome = [state.revision]
        has_streams = streams.blocks or streams.holds
        if any(keys) or has_streams:
            parameters = _read_parameters(state, needs, batch) + _key_parameters(keys)
            parameters += _stream_parameters(streams) if has_streams else _NO_STREAMS
            outcome = self._writer.write(requests, "write_batch", parameters)
        elif state.has_standby and any(map(may_write, chain.from_iterable(works))):
            self.session.end_turn()
            confirm_rows(needs, state, rows, self.session)
        self.session.end_turn()
        if not outcome:
            self._contended_until = monotonic() + CONTENDED_S
            return None
        offsets = dict(zip(streams.added_records, outcome[1:], strict=True))
        finals: list[Any] = [
            [batch.final(op, result, outcome[0], offsets) for op, result in zip(ops, own, strict=True)]
            for ops, own in zip(works, results, strict=True)
        ]
        if self._writes is not self and (expired := _expired(rows, state.now_ms)):
            for index, request in enumerate(requests):
                if (first_ms := _first_expiry(request, expired)) is not None:
                    finals[index] = Expired(first_ms, state.now_ms)
        return finals

    def _load(self, needs: Needs) -> tuple[State, list[Loaded]]:
        cutoff_ms = math.inf
        while True:
            if monotonic() < self._contended_until:
                self.session.take_turn()
            state, rows = load(needs, self.session)
            cutoff_ms = min(cutoff_ms, state.now_ms)
            expired = _expired(rows, cutoff_ms)
            if not expired or self._writes is not self:
                return state, rows
            self.session.expire(min(expired.values()), state.now_ms)

    # -- reads of what has expired ------------------------------------------------------------------------------------
    def _repeat_after_expiry(self, reads: dict[Request, Expired]) -> None:
        def repeat(failure: Exception | None) -> None:
            for request, expired in reads.items():
                request.cutoff_ms = min(request.cutoff_ms, expired.due_ms)
                if failure is None:
                    self.submit(request)
                else:
                    request.deliver(copy_error(failure))

        from_ms = min(expired.from_ms for expired in reads.values())
        due_ms = max(expired.due_ms for expired in reads.values())
        removal = Request(lambda session: session.expire(from_ms, due_ms))
        removal.deliver = repeat
        self._writes.submit(removal)


def _is_one_get(works: list[Ops]) -> bool:
    match works:
        case [[[wire.OP_GET, str()]]]:
            return True
    return False


def _expired(rows: list[Loaded], due_ms: float) -> dict[bytes | int | None, int]:
    """Return the keys and the leases that have expired, each with its time."""
    expired = {}
    for row in rows:
        if row.expires_ms is not None and row.expires_ms <= due_ms:
            expired[row.lease if row.key is None else row.key] = row.expires_ms
    return expired


def _first_expiry(request: Request, expired: dict[bytes | int | None, int]) -> int | None:
    """Return the time of the first of these expiries that a read must not miss."""
    needs = Needs(cast(Ops, request.work))
    keys = [key.encode() for key in needs.keys]
    for low, high in needs.ranges:
        keys += [key for key in expired if isinstance(key, bytes) and low <= key < high]
    return min((expired[key] for key in keys if key in expired and expired[key] <= request.cutoff_ms), default=None)


def _read_parameters(state: State, needs: Needs, batch: Batch) -> list[Parameter]:
    reads = batch.reads()
    return [
        *(state.era if needs else None, state.commits, state.revision),
        *(blobs(reads.keys), numbers(reads.key_commits), *range_parameters(needs)),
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


_NO_STREAMS: Final = _stream_parameters(StreamWrites())
