"""Receipts: the stored answers that make a request with an `Idempotency-Key` apply once.

    zcluster/gateway/receipts/HASH     JSON: `Receipt`. HASH covers the token and the key. It expires after a day

A receipt is put by the transaction that makes the request's write, on the condition that it does not exist. So of all
attempts, in any gateways and at any times, exactly one decides, and the others return its answer. There is no state
"in progress" that a crash could leave behind. A request that decides without writing, such as a failed comparison,
stores its receipt alone.
"""

from __future__ import annotations

import hashlib
from collections.abc import Awaitable, Callable
from typing import Any, Final

import msgspec

from zcluster.client.kv.aio import AsyncKV
from zcluster.client.kv.transaction import AsyncTransaction, TransactionResult
from zcluster.coordination.steps import Steps, run_async
from zcluster.gateway.exchange import Exchange
from zcluster.gateway.problems import Problem, ProblemBody, invalid

PREFIX: Final = "zcluster/gateway/receipts/"
KEEP_S: Final = 86_400
KEY_LENGTH_MAX: Final = 255
HEADER: Final = "Idempotency-Key"


class Receipt(msgspec.Struct, omit_defaults=True):
    """The decision about a request: its `answer`, in a form that the route chooses, or its `refusal`.

    Attributes:
        request: The hash of the request.
    """

    request: str
    answer: Any = None
    refusal: ProblemBody | None = None


class ReceiptSlot:
    """The place of one request's receipt."""

    def __init__(self, kv: AsyncKV, key: str, request: str) -> None:
        self.kv = kv
        self.key = key
        self._request = request

    def encode(self, answer: Any) -> bytes:
        """Return the receipt with this answer."""
        return msgspec.json.encode(Receipt(self._request, answer))

    def answer_in(self, stored: bytes) -> Any:
        """Return the answer of a stored receipt. Raises: Problem, if it is a refusal or is of another request."""
        receipt = msgspec.json.decode(stored, type=Receipt)
        if receipt.request != self._request:
            raise Problem(422, "Conflict", "this Idempotency-Key was used for another request; choose a new key")
        if receipt.refusal is not None:
            raise Problem(receipt.refusal.status, receipt.refusal.code, receipt.refusal.detail)
        return receipt.answer

    def claim(self, transaction: AsyncTransaction, receipt: bytes) -> None:
        """Make a transaction depend on the absence of the receipt, and store it."""
        transaction.compare(self.key, None)
        transaction.put(self.key, receipt, ttl=KEEP_S)

    async def settle(self, receipt: bytes) -> bytes:
        """Store a receipt unless there is one, and return the one that counts."""
        transaction = self.kv.transaction()
        self.claim(transaction, receipt)
        existing = transaction.otherwise.get(self.key)
        if await transaction.commit():
            return receipt
        return existing.result() or receipt

    async def refuse(self, problem: Problem) -> bytes:
        """Like `settle`, with a receipt that repeats this problem."""
        return await self.settle(msgspec.json.encode(Receipt(self._request, refusal=problem.body)))


def slot_of(exchange: Exchange) -> ReceiptSlot | None:
    """Return the slot of a request whose body has been read, or None if it has no Idempotency-Key. Raises: Problem."""
    key = exchange.header(b"idempotency-key")
    if key is None:
        return None
    if len(key) >= 2 and key[0] == key[-1] == '"':
        key = key[1:-1]
    if not 0 < len(key) <= KEY_LENGTH_MAX:
        raise invalid(f"an Idempotency-Key has 1 to {KEY_LENGTH_MAX} characters")
    conditions = [exchange.header(b"if-match"), exchange.header(b"if-none-match")]
    request = _hash([exchange.route_name, exchange.names, exchange.query, conditions, exchange.body])
    return ReceiptSlot(exchange.client.kv, PREFIX + _hash([exchange.caller.token.digest, key]), request)


def _hash(parts: list[Any]) -> str:
    return hashlib.blake2b(msgspec.msgpack.encode(parts), digest_size=16).hexdigest()


# -- recipes of the jobs ----------------------------------------------------------------------------------------------
class _Decided(Exception):
    """Ends a recipe, because its request has a receipt."""

    def __init__(self, receipt: bytes) -> None:
        self.receipt = receipt


class _ClaimingStore:
    """A store whose transactions also claim a receipt."""

    def __init__(self, slot: ReceiptSlot, receipt: bytes) -> None:
        self._slot = slot
        self._receipt = receipt

    def __getattr__(self, name: str) -> Any:
        return getattr(self._slot.kv, name)

    def transaction(self) -> _ClaimingTransaction:
        return _ClaimingTransaction(self._slot, self._receipt)


class _ClaimingTransaction:
    def __init__(self, slot: ReceiptSlot, receipt: bytes) -> None:
        self._transaction = slot.kv.transaction()
        self._receipt = receipt
        slot.claim(self._transaction, receipt)
        self._existing = self._transaction.otherwise.get(slot.key)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._transaction, name)

    async def commit(self, timeout: float) -> TransactionResult:
        """Return only if one of the recipe's own comparisons has failed. Raises: _Decided."""
        outcome = await self._transaction.commit(timeout)
        if outcome.succeeded:
            raise _Decided(self._receipt)
        existing = self._existing.result()
        if existing is not None:
            raise _Decided(existing)
        return outcome


async def replay_or(slot: ReceiptSlot | None, decide: Callable[[], Awaitable[Any]]) -> Any:
    """Return the answer of an existing receipt, or else call `decide`. The job may be gone when a request repeats."""
    if slot is not None:
        stored = await slot.kv.get(slot.key)
        if stored is not None:
            return slot.answer_in(stored)
    return await decide()


async def run_once(kv: AsyncKV, slot: ReceiptSlot | None, recipe: Steps[Any], answer_if_written: Any) -> Any:
    """Run a recipe whose only write is one successful transaction, and return the request's first answer.

    Args:
        answer_if_written: The result that the recipe has after that transaction.
    """
    if slot is None:
        return await run_async(kv, recipe)
    try:
        answer = await run_async(_ClaimingStore(slot, slot.encode(answer_if_written)), recipe)
    except _Decided as decided:
        return slot.answer_in(decided.receipt)
    return slot.answer_in(await slot.settle(slot.encode(answer)))
