"""Receipts: the stored answers that make a request with an `Idempotency-Key` apply once.

A receipt is put by the transaction that makes the request's write, on the condition that it does not exist. So of all
attempts, in any gateways and at any times, exactly one decides, and the others return its answer. There is no state
"in progress" that a crash could leave behind. A write that changes nothing, as after a failed comparison, stores its
receipt alone.

Only its ttl removes a receipt. Without room in the `budget` or the store, a new write is refused.

The hashes of keys and requests must stay the same in all releases, or a repeat would not find its receipt.

For a caller, this means:
* A receipt also records a failed condition, and the values that its transaction has read. Reads and read-only
  transactions ignore the header.
* A new token does not know the idempotency keys of an earlier one, even under the same name.
* With the header, transactions on one counter or stream take turns, while appends share commits. If other programs
  write there constantly and the gateway dies just after a commit, the repeat gets 409 `ResultLost`, with the outcome
  `applied`.
* A request whose only writes are deletes may use 95% of a token's room. Without the header, it needs no room at all.
* The warning of `zcluster status` counts the room that is reserved for busy tokens.
* Without a cluster, each gateway needs `receipts_bytes_max` and `receipt_seconds` itself, as flags of `zcluster
  gateway` or keywords of `zcluster.gateway.app`.
"""

import hashlib
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Final

import msgspec

from zcluster.client.kv.transaction import AsyncTransaction, TransactionResult
from zcluster.client.steps import CALL_S, Steps, run_async
from zcluster.errors import Error, LimitReached, TooLarge, Unknown
from zcluster.gateway.admission import Caller, commit_for
from zcluster.gateway.budget import SHARE, SHARE_FOR_DELETES, Allowance
from zcluster.gateway.exchange import Exchange
from zcluster.gateway.problems import Problem, invalid
from zcluster.gateway.receipt_format import PREFIX, REQUEST_HASH_BYTES, Receipt, Refusal, decode
from zcluster.machines.kv.quota import KEY_BYTES

KEY_LENGTH_MAX: Final = 255
HEADER: Final = "Idempotency-Key"


class ReceiptSlot:
    """The place of one request's receipt.

    Attributes:
        is_stored: This attempt has stored the receipt, or may have, and so keeps its room.
    """

    def __init__(self, caller: Caller, key: str, request: bytes, share: float) -> None:
        self.caller = caller
        self.key = key
        self.is_stored = False
        self._request = request
        self._share = share
        self._terms = caller.budget.terms()
        self._allowance: Allowance | None = None
        self._room_bytes = 0

    def answer_in(self, stored: bytes) -> Any:
        """Return the answer of a stored receipt.

        Raises:
            Problem: The receipt holds a refusal, or belongs to another request.
        """
        receipt = decode(stored)
        if receipt.request != self._request:
            raise Problem(422, "Conflict", "this Idempotency-Key was used for another request; choose a new key")
        if receipt.refusal is not None:
            raise Problem(receipt.refusal.status, receipt.refusal.code, receipt.refusal.detail)
        return receipt.answer

    async def claim(
        self,
        transaction: AsyncTransaction,
        answer: Any,
        refusal: Refusal | None = None,
        *,
        is_predicted: bool = True,
    ) -> None:
        """Make a transaction depend on the absence of the receipt, and store it.

        Args:
            is_predicted: If false, `answer` only estimates the size, and `complete` stores the real one.

        Raises:
            LimitReached: The budget has no room. The transaction is unchanged.
            TooLarge: The answer does not fit into a value.
        """
        receipt = self._encode(answer, refusal)
        await self._take_room(receipt)
        if not is_predicted:
            receipt = self._encode(None)
        transaction.put(self.key, receipt, ttl=self._terms.receipt_seconds)
        transaction.compare(self.key, None)

    async def complete(self, answer: Any) -> None:
        """Add the answer to a receipt that was stored without one."""
        with suppress(Error):  # the write is applied, so its caller must get the answer
            receipt = self._encode(answer)
            await self._take_room(receipt)
            await self.caller.kv.put(self.key, receipt, ttl=self._terms.receipt_seconds)

    async def settle(self, answer: Any, refusal: Refusal | None = None) -> bytes | None:
        """Store the receipt of a request that has changed nothing. If there is one already, return that."""
        transaction = self.caller.kv.transaction()
        await self.claim(transaction, answer, refusal)
        existing = transaction.otherwise.get(self.key)
        if await commit(self.caller, self, transaction):
            return None
        return existing.result()

    def release(self) -> None:
        """Give the room back to the budget, unless the receipt takes it."""
        if self._allowance is not None and not self.is_stored:
            self._allowance.available_bytes += self._room_bytes
        self._allowance = None
        self._room_bytes = 0

    def _encode(self, answer: Any, refusal: Refusal | None = None) -> bytes:
        try:
            receipt = msgspec.msgpack.encode(Receipt(self._request, answer, refusal))
        except OverflowError:  # a counter is predicted to overflow, so the store will refuse the transaction
            return self._encode(None)
        backend = self.caller.kv.backend
        if len(receipt) > backend.settings.value_bytes_max:
            bytes_max = backend.current_settings().value_bytes_max
            if len(receipt) > bytes_max:
                raise TooLarge(f"with an Idempotency-Key, the results may have at most {bytes_max:,} bytes; read less")
        return receipt

    async def _take_room(self, receipt: bytes) -> None:
        missing_bytes = KEY_BYTES + len(self.key) + len(receipt) - self._room_bytes
        if missing_bytes > 0:
            self._allowance = await self.caller.budget.take(self.caller.name, missing_bytes, self._share, self._terms)
            self._room_bytes += missing_bytes


async def commit(
    caller: Caller, slot: ReceiptSlot | None, transaction: AsyncTransaction, timeout: float = CALL_S
) -> TransactionResult:
    """Commit a caller's transaction, in which the slot has claimed its receipt."""
    outcome = await commit_for([caller], transaction, timeout)
    if slot is not None and outcome.succeeded:
        slot.is_stored = True
    return outcome


async def once[T](
    exchange: Exchange, attempt: Callable[[ReceiptSlot | None], Awaitable[T]], *, is_delete: bool = False
) -> T:
    """Call `attempt` with the slot of a request whose body has been read, or None if it has no Idempotency-Key."""
    slot = _slot_of(exchange, SHARE_FOR_DELETES if is_delete else SHARE)
    if slot is None:
        return await attempt(None)
    try:
        return await attempt(slot)
    except LimitReached:
        if not is_delete:
            raise
        raise LimitReached(
            "there is no room for the receipt of another Idempotency-Key, so nothing was deleted. To delete now, leave "
            "the header out. With If-Match or a comparison, a repeat then deletes no newer value"
        ) from None
    except Unknown:
        slot.is_stored = True
        raise
    finally:
        slot.release()


def _slot_of(exchange: Exchange, share: float) -> ReceiptSlot | None:
    key = exchange.header(b"idempotency-key")
    if key is None:
        return None
    if len(key) >= 2 and key[0] == key[-1] == '"':
        key = key[1:-1]
    if not 0 < len(key) <= KEY_LENGTH_MAX:
        raise invalid(f"an Idempotency-Key has 1 to {KEY_LENGTH_MAX} characters")
    conditions = [exchange.header(b"if-match"), exchange.header(b"if-none-match")]
    request = _hash([exchange.route_name, exchange.names, exchange.query, conditions, exchange.body])
    stored_key = PREFIX + _hash([exchange.caller.token.digest, key]).hex()
    return ReceiptSlot(exchange.caller, stored_key, request[:REQUEST_HASH_BYTES], share)


def _hash(parts: list[Any]) -> bytes:
    return hashlib.blake2b(msgspec.msgpack.encode(parts), digest_size=16).digest()


# -- recipes of the jobs ----------------------------------------------------------------------------------------------
class _Decided(Exception):
    """Ends a recipe, because its request has an answer."""

    def __init__(self, answer: Any) -> None:
        self.answer = answer


class _CallersStore:
    """A store whose transactions require a caller's token, and claim the request's receipt if it has a slot."""

    def __init__(self, caller: Caller, slot: ReceiptSlot | None, answer: Any) -> None:
        self._caller = caller
        self._slot = slot
        self._answer = answer

    def __getattr__(self, name: str) -> Any:
        return getattr(self._caller.kv, name)

    def transaction(self) -> _CallersTransaction:
        return _CallersTransaction(self._caller, self._slot, self._answer)


class _CallersTransaction:
    def __init__(self, caller: Caller, slot: ReceiptSlot | None, answer: Any) -> None:
        self._transaction = caller.kv.transaction()
        self._caller = caller
        self._slot = slot
        self._answer = answer

    def __getattr__(self, name: str) -> Any:
        return getattr(self._transaction, name)

    async def commit(self, timeout: float) -> TransactionResult:
        """With a slot, return only if one of the recipe's own comparisons has failed.

        Raises:
            _Decided: The transaction has succeeded, or the slot already holds an answer.
        """
        if self._slot is None:
            return await commit_for([self._caller], self._transaction, timeout)
        await self._slot.claim(self._transaction, self._answer)
        existing = self._transaction.otherwise.get(self._slot.key)
        outcome = await commit(self._caller, self._slot, self._transaction, timeout)
        if outcome.succeeded:
            raise _Decided(self._answer)
        stored = existing.result()
        if stored is not None:
            raise _Decided(self._slot.answer_in(stored))
        return outcome


async def replay_or(decide: Callable[[ReceiptSlot | None], Awaitable[Any]], slot: ReceiptSlot | None) -> Any:
    """Return the answer of an existing receipt, or else call `decide`. The job may be gone when a request repeats."""
    if slot is not None:
        stored = await slot.caller.kv.get(slot.key)
        if stored is not None and await slot.caller.kv.backend.confirm_read(slot.key, stored, CALL_S):
            return slot.answer_in(stored)
    return await decide(slot)


async def run_once(caller: Caller, slot: ReceiptSlot | None, recipe: Steps[Any], answer_if_written: Any) -> Any:
    """Run a recipe whose only write is one successful transaction, and return the request's first answer.

    Args:
        answer_if_written: The result that the recipe has after that transaction.
    """
    store: Any = _CallersStore(caller, slot, answer_if_written)  # stands in for an AsyncKV
    try:
        answer = await run_async(store, recipe)
    except _Decided as decided:
        return decided.answer
    if slot is not None:
        existing = await slot.settle(answer)
        if existing is not None:
            return slot.answer_in(existing)
    return answer
