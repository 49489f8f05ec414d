"""Group commit: concurrent puts and appends share one transaction, and so one comparison of their tokens.

A batch is only a shortcut. If the store refuses it, nothing was changed, and each request goes on alone and gets its
own answer. If the store does not answer, every request of the batch gets that error.
"""

import asyncio
import contextvars
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from zcluster.api import AsyncClient
from zcluster.client.kv.transaction import AsyncTransaction
from zcluster.errors import Conflict, InvalidInput, LimitReached, NotSupported
from zcluster.gateway.admission import Caller, commit_for
from zcluster.gateway.problems import Problem
from zcluster.gateway.receipts import ReceiptSlot
from zcluster.gateway.transactions import PREDICTIONS_MAX, Applied, stored_form, turns_at

PARTS_PER_REQUEST: Final = 4
"""The most that a request adds to a transaction: two comparisons, its receipt, and its write."""
BYTES_MAX: Final = 1 << 20
_REFUSALS: Final = (Conflict, InvalidInput, LimitReached, NotSupported, Problem)


@dataclass
class _Batch[Request]:
    requests_max: int
    requests: list[Request] = field(default_factory=list)
    answers: list[asyncio.Future[Any]] = field(default_factory=list)
    size_bytes: int = 0


class _Batches[Request]:
    """Collects requests, and passes them to `commit`, which returns a result for each, or None for "go on alone"."""

    def __init__(self, commit: Callable[[AsyncClient, list[Request]], Awaitable[Sequence[Any]]]) -> None:
        self._commit = commit
        self._open: dict[object, _Batch[Request]] = {}
        self._tasks: set[asyncio.Task[None]] = set()

    def join(
        self, client: AsyncClient, request: Request, size_bytes: int, streams: tuple[str, ...] = ()
    ) -> asyncio.Future[Any]:
        """Add a request to a batch, which stays open until it has its turn at `streams`."""
        loop = asyncio.get_running_loop()
        key = (loop, client, streams)
        batch = self._open.get(key)
        if batch is None or len(batch.requests) >= batch.requests_max or batch.size_bytes + size_bytes > BYTES_MAX:
            batch = self._open[key] = _Batch(client.kv.backend.settings.transaction_ops_max // PARTS_PER_REQUEST)
            task = loop.create_task(self._run(client, key, batch, streams), context=contextvars.Context())
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
        answer = loop.create_future()
        batch.requests.append(request)
        batch.answers.append(answer)
        batch.size_bytes += size_bytes
        return answer

    async def _run(self, client: AsyncClient, key: object, batch: _Batch[Request], streams: tuple[str, ...]) -> None:
        results: Sequence[Any]
        try:
            async with turns_at(client, (), streams):
                self._close(key, batch)
                results = await self._commit(client, batch.requests)
        except _REFUSALS:
            results = [None] * len(batch.requests)
        except Exception as error:
            results = [error] * len(batch.requests)
        finally:
            self._close(key, batch)
        for answer, result in zip(batch.answers, results, strict=True):
            if answer.cancelled():
                continue
            if isinstance(result, Exception):
                answer.set_exception(result)
            else:
                answer.set_result(result)

    def _close(self, key: object, batch: _Batch[Request]) -> None:
        if self._open.get(key) is batch:
            del self._open[key]


# -- writes without an Idempotency-Key --------------------------------------------------------------------------------
class Write(NamedTuple):
    """A request whose `queue` adds exactly one operation to a transaction."""

    caller: Caller
    queue: Callable[[AsyncTransaction], object]


async def write(client: AsyncClient, request: Write, size_bytes: int) -> Any:
    """Apply a put or an append, and return its result."""
    result = None
    if not client.kv.backend.shares_revisions:  # else different values would get one revision, and so one ETag
        result = await _WRITES.join(client, request, size_bytes)
    if result is None:
        (result,) = await _commit_writes(client, [request])
    return result


async def _commit_writes(client: AsyncClient, requests: list[Write]) -> list[Any]:
    transaction = client.kv.transaction()
    for request in requests:
        request.queue(transaction)
    outcome = await commit_for({request.caller for request in requests}, transaction)
    if not outcome.succeeded:
        raise Conflict("the token was rewritten during this request, and nothing was changed")
    return outcome.results


# -- appends with an Idempotency-Key ----------------------------------------------------------------------------------
class KeyedAppend(NamedTuple):
    """An append that expects no particular offset."""

    slot: ReceiptSlot
    stream: str
    records: list[tuple[str | None, bytes]]


def append_once(client: AsyncClient, request: KeyedAppend, size_bytes: int) -> Awaitable[int | None]:
    """Append with a receipt. The result is the offset, or None if this is a repeat or has to go on alone."""
    return _APPENDS.join(client, request, size_bytes, (request.stream,))


async def _commit_appends(client: AsyncClient, requests: list[KeyedAppend]) -> list[int | None]:
    """Predict the offsets and commit them with the receipts, as `transactions` does for one request."""
    stream = client.stream(requests[0].stream)
    fresh = list({request.slot.key: request for request in requests}.values())
    offsets: dict[ReceiptSlot, int] = {}
    conflicts = 0
    while fresh and not offsets:
        end = None
        if conflicts < PREDICTIONS_MAX:
            end = (await stream.info()).end
        transaction = client.kv.transaction()
        fresh = await _claim_all(transaction, fresh, end)
        if not fresh:
            break
        records = [record for request in fresh for record in request.records]
        appended = stream.append_all(records, expect=end, transaction=transaction)
        try:
            outcome = await commit_for({request.slot.caller for request in fresh}, transaction)
        except Conflict:
            if end is None:
                raise
            conflicts += 1
            continue
        if not outcome.succeeded:
            fresh = await _without_repeats(client, fresh)
            continue
        offset = appended.result().start
        for request in fresh:
            request.slot.is_stored = True
            offsets[request.slot] = offset
            offset += len(request.records)
        if end is None:
            await asyncio.gather(*(slot.complete(_answer(offset)) for slot, offset in offsets.items()))
    return [offsets.get(request.slot) for request in requests]


async def _claim_all(transaction: AsyncTransaction, requests: list[KeyedAppend], end: int | None) -> list[KeyedAppend]:
    """Claim the receipts, with offsets from `end` on if that is known. Return the requests that had room for one."""
    claimed = []
    offset = end or 0
    for request in requests:
        try:
            await request.slot.claim(transaction, _answer(offset), is_predicted=end is not None)
        except LimitReached:
            continue
        claimed.append(request)
        offset += len(request.records)
    return claimed


async def _without_repeats(client: AsyncClient, requests: list[KeyedAppend]) -> list[KeyedAppend]:
    async with client.kv.pipeline() as pipeline:
        receipts = [pipeline.get(request.slot.key) for request in requests]
    return [request for request, receipt in zip(requests, receipts, strict=True) if receipt.result() is None]


def _answer(offset: int) -> object:
    return stored_form(Applied(True, [{"offset": offset}]))


_WRITES: Final = _Batches(_commit_writes)
_APPENDS: Final = _Batches(_commit_appends)
