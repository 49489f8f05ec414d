"""Apply a request's conditions and operations, once if it has an `Idempotency-Key`.

Without a key, this is one transaction of the store. With one:

    read a snapshot -> choose the branch, predict its results -> commit them with the receipt, if the snapshot holds
          ^-------------------------------------------------------------------' otherwise

Requests of one gateway take turns at the keys and streams that they read, so they do not spoil each other's snapshots.
Other writers can. After PREDICTIONS_MAX attempts, the receipt commits without results, which are added before the
answer is sent. If the gateway dies just then, a repeat still changes nothing, but learns only that it was applied.
"""

from __future__ import annotations

import asyncio
import itertools
from contextlib import AsyncExitStack, suppress
from typing import Final, NamedTuple
from weakref import WeakValueDictionary

import msgspec

from zcluster.api import AsyncClient
from zcluster.client.kv.operations import Versioned
from zcluster.client.kv.transaction import AsyncTransaction
from zcluster.coordination.steps import CALL_S, POLL_S
from zcluster.errors import Busy, Conflict, Error, InvalidInput, TooLarge
from zcluster.gateway.operations import Condition, Forecast, Get, Operation, Result, keys_read, queue_all, streams_read
from zcluster.gateway.problems import Problem, problem_of
from zcluster.gateway.receipts import KEEP_S, ReceiptSlot
from zcluster.platform.clock import monotonic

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


async def apply(client: AsyncClient, plan: Plan, slot: ReceiptSlot | None) -> Applied:
    """Apply a plan, or return the answer that its receipt has. Raises: Problem, and the errors of the store."""
    if slot is None and all(condition.is_native for condition in plan.conditions):
        return await _apply_directly(client, plan)
    _check(client, plan)
    operations = plan.then + plan.otherwise
    names = sorted([("kv", key) for key in keys_read(operations)] + [("", name) for name in streams_read(operations)])
    give_up = monotonic() + CALL_S
    async with AsyncExitStack() as turns:
        try:
            async with asyncio.timeout(CALL_S):
                for name in names:
                    lock = _turns.setdefault((asyncio.get_running_loop(), client, *name), asyncio.Lock())
                    await turns.enter_async_context(lock)
        except TimeoutError:
            raise Busy("too many requests wait for the same keys or streams; nothing was changed") from None
        for attempt in itertools.count():
            outcome = await _attempt(client, plan, slot, attempt)
            if isinstance(outcome, Applied):
                return outcome
            if outcome is not None:
                break
            if attempt > PREDICTIONS_MAX and monotonic() > give_up:
                raise Busy("the compared keys change too often; nothing was changed")
    assert slot is not None and isinstance(outcome, Versioned)
    return await _replay(client, slot, outcome)


async def _apply_directly(client: AsyncClient, plan: Plan) -> Applied:
    transaction = client.kv.transaction()
    for condition in plan.conditions:
        _compare(transaction, condition)
    then = queue_all(client, transaction, plan.then)
    otherwise = queue_all(client, transaction.otherwise, plan.otherwise)
    if await transaction.commit():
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
    client: AsyncClient, plan: Plan, slot: ReceiptSlot | None, attempt: int
) -> Applied | Versioned | None:
    """Return the answer if this attempt has decided, the receipt if another has, and None to try again."""
    snapshot = await _read(client, plan, slot, is_first=attempt == 0)
    if slot is not None and slot.key in snapshot.keys and snapshot.keys[slot.key].value is not None:
        return snapshot.keys[slot.key]
    failed = [condition for condition in plan.conditions if not condition.holds(snapshot.keys[condition.key])]
    succeeded = not failed
    operations = plan.otherwise
    if succeeded:
        operations = plan.then
    forecast = Forecast(snapshot.keys, snapshot.ends)
    predicted: list[Result] | None = [operation.predict(forecast) for operation in operations]
    if all(isinstance(operation, Get) for operation in operations):  # the request takes effect at the snapshot
        return await _decide_without_write(slot, Applied(succeeded, predicted or []))

    transaction = client.kv.transaction()
    pinned = {condition.key for condition in failed[:1]}
    if succeeded:
        for condition in plan.conditions:
            if condition.is_native:
                _compare(transaction, condition)
            else:
                pinned.add(condition.key)
    is_contended = attempt >= PREDICTIONS_MAX and bool(keys_read(operations) or streams_read(operations))
    if slot is None or is_contended:
        predicted = None
    else:
        pinned |= keys_read(operations)
    for key in pinned:
        transaction.compare_revision(key, snapshot.keys[key].revision)
    if slot is not None:
        slot.claim(transaction, _encode(slot, succeeded, predicted))
    pending = queue_all(client, transaction, operations, predicted)
    try:
        if not await transaction.commit():
            return None
    except (Conflict, InvalidInput) as error:
        if isinstance(error, Conflict) and predicted is not None and streams_read(operations):
            return None
        await _record_refusal(slot, error)
        return None
    applied = Applied(succeeded, [result() for result in pending])
    if slot is not None and predicted is None:
        with suppress(Error):  # the write is applied, so its caller must get the answer
            await client.kv.put(slot.key, slot.encode(applied), ttl=KEEP_S)
    return applied


def _encode(slot: ReceiptSlot, succeeded: bool, predicted: list[Result] | None) -> bytes:
    if predicted is None:
        return slot.encode(None)
    receipt = slot.encode(Applied(succeeded, predicted))
    bytes_max = slot.kv.backend.current_settings().value_bytes_max
    if len(receipt) > bytes_max:
        raise TooLarge(f"with an Idempotency-Key, the results may have at most {bytes_max:,} bytes; read less")
    return receipt


async def _decide_without_write(slot: ReceiptSlot | None, applied: Applied) -> Applied | None:
    if slot is None:
        return applied
    receipt = _encode(slot, applied.succeeded, applied.results)
    if await slot.settle(receipt) == receipt:
        return applied
    return None


async def _record_refusal(slot: ReceiptSlot | None, error: Error) -> None:
    """Make the store's refusal the request's answer, which the next attempt finds. Without a slot, raise it."""
    problem = problem_of(error)
    if slot is None or problem is None:
        raise error
    slot.answer_in(await slot.refuse(problem))


async def _replay(client: AsyncClient, slot: ReceiptSlot, receipt: Versioned) -> Applied:
    """Return the answer in a receipt. If it has none yet, the attempt that stored it gets some time to add one."""
    give_up = monotonic() + CALL_S
    while receipt.value is not None and monotonic() < give_up:
        answer = slot.answer_in(receipt.value)
        if answer is not None:
            return _with_revisions(client, msgspec.convert(answer, Applied), receipt.revision)
        await asyncio.sleep(POLL_S)
        receipt = await client.kv.get(slot.key, meta=True)
    raise Problem(409, "ResultLost", "the request was applied once, but its results were lost in a crash", "applied")


def _with_revisions(client: AsyncClient, applied: Applied, receipt_revision: int) -> Applied:
    """Replace the placeholders of a forecast. The receipt is its transaction's first change."""
    shares_revision = client.systems.store.spec is None  # etcd gives one revision to a whole transaction
    for result in applied.results:
        placeholder = result.get("revision", 0)
        if placeholder < 0 and shares_revision:
            result["revision"] = receipt_revision
        elif placeholder < 0:
            result["revision"] = receipt_revision - placeholder
    return applied
