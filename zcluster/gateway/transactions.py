"""Apply a request's conditions and operations, once if it has an `Idempotency-Key`.

Without a key, this is one transaction of the store. With one:

    read a snapshot -> choose the branch, predict its results -> commit them with the receipt, if the snapshot holds
          ^-------------------------------------------------------------------' otherwise

Requests of one gateway take turns at the keys and streams that they read, so they do not spoil each other's snapshots.
Other writers can. After PREDICTIONS_MAX attempts, the receipt commits without results, which are added before the
answer is sent. If the gateway dies just then, a repeat still changes nothing, but learns only that it was applied.
"""

import asyncio
import itertools
from collections.abc import AsyncIterator, Iterable
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from typing import Final, NamedTuple
from weakref import WeakValueDictionary

import msgspec

from zcluster.api import AsyncClient
from zcluster.client.kv.operations import Versioned
from zcluster.client.kv.transaction import AsyncTransaction
from zcluster.client.steps import CALL_S, POLL_S
from zcluster.errors import Busy, Conflict, Error, InvalidInput, LimitReached, TooLarge
from zcluster.gateway import receipts
from zcluster.gateway.admission import Caller, commit_for
from zcluster.gateway.exchange import Exchange
from zcluster.gateway.operations import (
    Condition,
    Delete,
    Forecast,
    Get,
    Operation,
    Result,
    keys_read,
    queue_all,
    streams_read,
)
from zcluster.gateway.problems import Problem, problem_of
from zcluster.gateway.receipt_format import Refusal, fill_revisions
from zcluster.gateway.receipts import ReceiptSlot
from zcluster.host.platform.clock import monotonic

PREDICTIONS_MAX: Final = 5

_turns: Final[WeakValueDictionary[tuple[object, ...], asyncio.Lock]] = WeakValueDictionary()


class Plan(NamedTuple):
    """A write whose rights have been checked."""

    conditions: list[Condition]
    then: list[Operation]
    otherwise: list[Operation]


class Applied(msgspec.Struct):
    """The answer to a transaction: whether all comparisons held, and the results of the branch that was applied."""

    succeeded: bool
    results: list[Result]


class _Snapshot(NamedTuple):
    keys: dict[str, Versioned]
    ends: dict[str, int]


def stored_form(applied: Applied) -> object:
    """Return an answer as a receipt holds it."""
    return (applied.succeeded, applied.results)


def _writes(operations: list[Operation]) -> list[Operation]:
    return [operation for operation in operations if not isinstance(operation, Get)]


async def apply(exchange: Exchange, plan: Plan) -> Applied:
    """Apply a plan, or return the answer that its receipt has. A plan that can only read gets no receipt."""
    attempt = partial(apply_with, exchange.client, exchange.caller, plan)
    writes = _writes(plan.then + plan.otherwise)
    if not writes:
        return await attempt(None)
    return await receipts.once(exchange, attempt, is_delete=all(isinstance(write, Delete) for write in writes))


async def apply_with(client: AsyncClient, caller: Caller, plan: Plan, slot: ReceiptSlot | None) -> Applied:
    """Like `apply`, for a request whose slot is known."""
    if slot is None and all(condition.is_native for condition in plan.conditions):
        return await _apply_directly(client, caller, plan)
    _check(client, plan)
    try:
        outcome = await _decide(client, caller, plan, slot)
    except LimitReached:
        if slot is None:
            raise
        outcome = await client.kv.get(slot.key, meta=True)  # a repeat needs no room
        if outcome.value is None:
            raise
    if isinstance(outcome, Applied):
        return outcome
    assert slot is not None
    return await _replay(client, slot, outcome)


@asynccontextmanager
async def turns_at(client: AsyncClient, keys: Iterable[str], streams: Iterable[str]) -> AsyncIterator[None]:
    """Keep this gateway's other requests from predicting these keys and streams.

    Raises:
        Busy: Other requests have held them for too long.
    """
    names = sorted([("kv", key) for key in keys] + [("", name) for name in streams])
    if not names:
        yield
        return
    async with AsyncExitStack() as turns:
        try:
            async with asyncio.timeout(CALL_S):
                for name in names:
                    lock = _turns.setdefault((asyncio.get_running_loop(), client, *name), asyncio.Lock())
                    await turns.enter_async_context(lock)
        except TimeoutError:
            raise Busy("too many requests wait for the same keys or streams; nothing was changed") from None
        yield


async def _decide(client: AsyncClient, caller: Caller, plan: Plan, slot: ReceiptSlot | None) -> Applied | Versioned:
    """Repeat `_attempt` until the request has an answer or a receipt."""
    operations = plan.then + plan.otherwise
    give_up = monotonic() + CALL_S
    async with turns_at(client, keys_read(operations), streams_read(operations)):
        for attempt in itertools.count():
            outcome = await _attempt(client, caller, plan, slot, attempt)
            if outcome is not None:
                return outcome
            if attempt > PREDICTIONS_MAX and monotonic() > give_up:
                break
    raise Busy("the compared keys change too often; nothing was changed")


async def _apply_directly(client: AsyncClient, caller: Caller, plan: Plan) -> Applied:
    """Apply a plan as one transaction. If that cannot compare the token, look the token up first."""
    if not _writes(plan.otherwise):  # a removed token would select that branch
        try:
            return await _commit_plan(client, [caller], plan)
        except TooLarge:  # the token's comparison may have exceeded a limit that only the server knows
            backend = client.kv.backend
            if backend.operations_max() == backend.settings.transaction_ops_max:
                raise
    await caller.confirm()
    return await _commit_plan(client, [], plan)


async def _commit_plan(client: AsyncClient, callers: list[Caller], plan: Plan) -> Applied:
    transaction = client.kv.transaction()
    for condition in plan.conditions:
        _compare(transaction, condition)
    then = queue_all(client, transaction, plan.then)
    otherwise = queue_all(client, transaction.otherwise, plan.otherwise)
    if await commit_for(callers, transaction):
        return Applied(True, [result() for result in then])
    return Applied(False, [result() for result in otherwise])


def _check(client: AsyncClient, plan: Plan) -> None:
    """Raise the errors of invalid operations, also for the branch that will not be applied."""
    queue_all(client, client.kv.transaction(), plan.then + plan.otherwise)


def _compare(transaction: AsyncTransaction, condition: Condition) -> None:
    if condition.value is not None:
        transaction.compare(condition.key, condition.value)
    else:
        transaction.compare_revision(condition.key, condition.revisions[0])


async def _read(client: AsyncClient, plan: Plan, slot: ReceiptSlot | None, is_first: bool) -> _Snapshot:
    """Read what a plan depends on. The first attempt of a plain put needs nothing, and assumes that it is no repeat."""
    operations = plan.then + plan.otherwise
    keys = keys_read(operations) | {condition.key for condition in plan.conditions}
    streams = sorted(streams_read(operations))
    if is_first and not keys and not streams:
        return _Snapshot({}, {})
    if slot is not None:
        keys.add(slot.key)
    async with client.kv.pipeline() as pipeline:
        stored = {key: pipeline.get(key, meta=True) for key in keys}
    ends = {name: (await client.stream(name).info()).end for name in streams}
    return _Snapshot({key: result.result() for key, result in stored.items()}, ends)


async def _attempt(
    client: AsyncClient, caller: Caller, plan: Plan, slot: ReceiptSlot | None, attempt: int
) -> Applied | Versioned | None:
    """Return the answer if this attempt has decided, the receipt if another has, and None to try again."""
    snapshot = await _read(client, plan, slot, is_first=attempt == 0)
    if slot is not None and slot.key in snapshot.keys and snapshot.keys[slot.key].value is not None:
        is_confirmed = await client.kv.backend.confirm_read(slot.key, None, CALL_S)
        return snapshot.keys[slot.key] if is_confirmed else None
    failed = [condition for condition in plan.conditions if not condition.holds(snapshot.keys[condition.key])]
    succeeded = not failed
    operations = plan.otherwise
    if succeeded:
        operations = plan.then
    forecast = Forecast(snapshot.keys, snapshot.ends)
    expected = Applied(succeeded, [operation.predict(forecast) for operation in operations])
    if not _writes(operations):  # the request takes effect at the snapshot
        if slot is None or await slot.settle(stored_form(expected)) is None:
            return expected
        return None

    transaction = client.kv.transaction()
    pinned = {condition.key for condition in failed[:1]}
    if succeeded:
        for condition in plan.conditions:
            if condition.is_native:
                _compare(transaction, condition)
            else:
                pinned.add(condition.key)
    is_contended = attempt >= PREDICTIONS_MAX and bool(keys_read(operations) or streams_read(operations))
    predicted = None
    if slot is not None and not is_contended:
        predicted = expected.results
        pinned |= keys_read(operations)
    for key in pinned:
        transaction.compare_revision(key, snapshot.keys[key].revision)
    if slot is not None:
        await slot.claim(transaction, stored_form(expected), is_predicted=predicted is not None)
    pending = queue_all(client, transaction, operations, predicted)
    try:
        if not await receipts.commit(caller, slot, transaction):
            return None
    except (Conflict, InvalidInput) as error:
        if isinstance(error, Conflict) and predicted is not None and streams_read(operations):
            return None
        await _record_refusal(slot, error)
        return None
    applied = Applied(succeeded, [result() for result in pending])
    if slot is not None and predicted is None:
        await slot.complete(stored_form(applied))
    return applied


async def _record_refusal(slot: ReceiptSlot | None, error: Error) -> None:
    """Store a refusal as the request's answer, and raise it. Return if another attempt has decided first."""
    problem = problem_of(error)
    if slot is None or problem is None:
        raise error
    if await slot.settle(None, Refusal(problem.body.status, problem.body.code, problem.body.detail)) is None:
        raise error


async def _replay(client: AsyncClient, slot: ReceiptSlot, receipt: Versioned) -> Applied:
    """Return the answer in a receipt. If it has none yet, the attempt that stored it gets some time to add one."""
    give_up = monotonic() + CALL_S
    while receipt.value is not None and monotonic() < give_up:
        answer = slot.answer_in(receipt.value)
        if answer is not None:
            applied = Applied(*answer)
            fill_revisions(applied.results, receipt.revision, is_shared=client.kv.backend.shares_revisions)
            return applied
        await asyncio.sleep(POLL_S)
        receipt = await client.kv.get(slot.key, meta=True)
    raise Problem(409, "ResultLost", "the request was applied once, but its results were lost in a crash", "applied")
