"""Transactions: comparisons and the changes that depend on them, applied atomically.

    all comparisons hold  ->  the transaction's operations are applied in order
    otherwise             ->  the operations of `otherwise` are applied

Unlike in a pipeline, a failing operation undoes the others: nothing is applied, and `commit` raises its error.
"""

from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

from zcluster.base import wire
from zcluster.client.kv.operations import OperationBuilder, checked_revision
from zcluster.client.kv.pipeline import PIPELINE_BYTES_MAX, Operations, settle, settle_all
from zcluster.client.requests import OP_BYTES, Op
from zcluster.errors import InvalidInput, TooLarge


class TransactionResult(NamedTuple):
    """The outcome of a transaction. Its truth value is `succeeded`.

    Attributes:
        succeeded: Whether all comparisons held.
        results: The results of the branch that was applied, in order: the transaction's own, or `otherwise`.
    """

    succeeded: bool
    results: list[Any]

    def __bool__(self) -> bool:
        return self.succeeded


class Branch(Operations):
    """Operations that are applied together. Each returns a PipelineResult, which `commit` fills."""

    def __init__(self, builder: OperationBuilder, check_all: Callable[[int], None]) -> None:
        """`check_all` raises TooLarge if the whole transaction cannot take one more operation of the given size."""
        super().__init__(builder)
        self._check_all = check_all

    def _check_room(self, size_bytes: int) -> None:
        self._check_all(size_bytes)


class _Capacity:
    """The remaining capacity of a transaction, in operations and bytes.

    Both branches share this object, which avoids a reference cycle between them.
    """

    def __init__(self, builder: OperationBuilder) -> None:
        self._builder = builder
        self._count = 0
        self._size_bytes = 0
        self.is_committed = False

    def check_open(self) -> None:
        if self.is_committed:
            raise InvalidInput("this transaction was committed; begin another one with kv.transaction()")

    def take(self, size_bytes: int) -> None:
        """Count one more comparison or operation. Raise TooLarge if it does not fit."""
        self.check_open()
        if self._count >= self._builder.transaction_ops_max:
            self._builder.refresh_limits()
        most = self._builder.transaction_ops_max
        if self._count >= most:
            refusal = f"a transaction has at most {most} comparisons and operations: transaction_ops_max"
            raise self._builder.too_large(refusal, "transaction_ops_max")
        if self._size_bytes + size_bytes > PIPELINE_BYTES_MAX:
            raise TooLarge(f"a transaction has at most {PIPELINE_BYTES_MAX} bytes")
        self._count += 1
        self._size_bytes += size_bytes


class _Transaction(Operations):
    """The part of a transaction that is the same for threads and event loops. Not thread-safe."""

    def __init__(self, builder: OperationBuilder) -> None:
        super().__init__(builder)
        self._comparisons: list[tuple[str, bytes | int | None]] = []
        self._capacity = _Capacity(builder)
        self.otherwise = Branch(builder, self._capacity.take)

    def compare(self, key: str, value: bytes | None) -> None:
        """Require that the key has this value. None requires that the key does not exist."""
        key = self._builder.key(key)
        value = None if value is None else self._builder.value(value)
        self._compare(key, value, len(key) + len(value or b"") + OP_BYTES)

    def compare_revision(self, key: str, revision: int) -> None:
        """Require that the key has this revision, from `get(key, meta=True)`. 0 requires that it does not exist."""
        key = self._builder.key(key)
        self._compare(key, checked_revision(revision), len(key) + OP_BYTES)

    def _compare(self, key: str, operand: bytes | int | None, size_bytes: int) -> None:
        self._check_room(size_bytes)
        self._comparisons.append((key, operand))

    def _check_room(self, size_bytes: int) -> None:
        self._capacity.take(size_bytes)

    def _operation(self) -> tuple[Op, int]:
        """Mark the transaction as committed, and return it as one operation, with its size in bytes."""
        self._capacity.check_open()
        self._capacity.is_committed = True
        blob = wire.encode([self._comparisons, self._ops, self.otherwise._ops])
        return (wire.OP_TRANSACT, blob), len(blob) + OP_BYTES

    def _settle(self, answer: list[Any]) -> TransactionResult:
        """Fill the placeholders of the applied branch with its results, and those of the other branch with an error."""
        succeeded, values = answer
        applied, left_out = (self, self.otherwise) if succeeded else (self.otherwise, self)
        settle_all(left_out._results, InvalidInput("this branch of the transaction was not applied"))
        return TransactionResult(succeeded, settle(applied._ops, applied._results, values))

    def _fail(self, error: Exception) -> None:
        settle_all(self._results + self.otherwise._results, error)


def pending_put(transaction: _Transaction, key: str) -> bytes | None:
    """Return the value of the latest `put` of a key that was added to a transaction, or None if there is none.

    Puts with a ttl or a lease, and the puts of `otherwise`, are ignored.

    Raises:
        InvalidInput: The transaction was committed.
    """
    transaction._capacity.check_open()
    for op in reversed(transaction._ops):
        if op[0] == wire.OP_PUT and op[1] == key:
            return bytes(op[2])
    return None


def amend_put(transaction: _Transaction, key: str, value: bytes) -> None:
    """Give the first `put` of a key another value of about the same size, in a transaction that is not committed."""
    transaction._capacity.check_open()
    index = next(index for index, op in enumerate(transaction._ops) if op[0] == wire.OP_PUT and op[1] == key)
    transaction._ops[index] = transaction._builder.put(key, value)[0]


class Transaction(_Transaction):
    """Comparisons, and operations that are applied atomically if they hold. Create one with `KV.transaction()`.

    >>> move = kv.transaction()                                # doctest: +SKIP
    >>> move.compare("stock", b"5")                            # doctest: +SKIP
    >>> move.put("stock", b"4")                                # doctest: +SKIP
    >>> now = move.otherwise.get("stock")                      # doctest: +SKIP
    >>> if not move.commit():                                  # doctest: +SKIP
    ...     print("the stock has changed:", now.result())
    """

    def __init__(self, builder: OperationBuilder, send: Callable[[Op, int, float], Any]) -> None:
        super().__init__(builder)
        self._send = send

    def commit(self, timeout: float = 10) -> TransactionResult:
        """Send the transaction, and wait for its outcome.

        If any operation fails, no operation is applied, and the error of the failed operation is raised.

        Raises:
            Unknown: No answer came in time, and the transaction may have been applied.
            NoQuorum: No answer came in time, and it was certainly not applied.
            LeaseExpired: A put names a lease that has ended.
            TooLarge: A key or value exceeds its limit.
            InvalidInput: An `increment` has met a value that is not a number.
        """
        op, size_bytes = self._operation()
        try:
            return self._settle(self._send(op, size_bytes, timeout))
        except Exception as error:
            self._fail(error)
            raise


class AsyncTransaction(_Transaction):
    """The Transaction of `AsyncKV.transaction()`."""

    def __init__(self, builder: OperationBuilder, send: Callable[[Op, int, float], Awaitable[Any]]) -> None:
        super().__init__(builder)
        self._send = send

    async def commit(self, timeout: float = 10) -> TransactionResult:
        """See Transaction.commit."""
        op, size_bytes = self._operation()
        try:
            return self._settle(await self._send(op, size_bytes, timeout))
        except Exception as error:
            self._fail(error)
            raise
