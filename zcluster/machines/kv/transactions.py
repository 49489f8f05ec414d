"""Transactions: compare, then run one of two lists of operations, all or nothing."""

from collections import defaultdict
from typing import Any

from zcluster.base.wire import (
    E_BAD_ARGUMENTS,
    E_LIMIT,
    decode,
)
from zcluster.machines.kv.state import (
    StoreState,
)
from zcluster.machines.service import (
    Handlers,
    Journal,
    run_operation,
)


class Transactions:
    """The handler for OP_TRANSACT. `steps` holds the handlers that a transaction may use.

    The store undoes its own changes, and `journal` undoes those of other services.
    """

    def __init__(self, state: StoreState, journal: Journal) -> None:
        self._state = state
        self._journal = journal
        self._map = state.map
        self.steps: Handlers = {}

    def transact(self, op: list[Any]) -> Any:
        """Run one branch atomically: if an operation fails, undo the changes of those before it."""
        parts = _read_transaction(op)
        if parts is None:
            return [E_BAD_ARGUMENTS, "not a transaction: [comparisons, operations, operations]"]
        comparisons, *branches = parts
        most = self._state.limits.transaction_ops_max
        if sum(map(len, parts)) > most:
            text = f"it has {sum(map(len, parts))} parts; transaction_ops_max, a setting, allows {most}"
            return [E_LIMIT, text + self._state.how_to_raise("transaction_ops_max")]
        succeeded = all(self._compare(*comparison) for comparison in comparisons)
        revision_before = self._state.revision
        changes = self._state.changes.latest
        length = len(changes)
        size_bytes = self._state.usage.size_bytes
        starts = self._state.leases.starts
        undo = self._state.undo = []
        self._journal.begin()
        results: list[Any] = []
        uncounted: defaultdict[int, int] = defaultdict(int)  # a transaction is one operation
        for step in branches[0 if succeeded else 1]:
            results.append(run_operation(step, self.steps, uncounted))
            if _is_error(results[-1]):
                break
        self._state.undo = None
        growth_bytes = self._state.usage.size_bytes - size_bytes
        self._state.usage.size_bytes = size_bytes
        if results and _is_error(results[-1]):
            error = results[-1]
        else:
            error = self._state.usage.refusal(growth_bytes, self._state.version)
        self._journal.end(committed=error is None)
        if error is None:
            self._state.usage.size_bytes += growth_bytes
            return [succeeded, results]
        for key, stored, tie in reversed(undo):
            if stored is not None:
                self._map.store(key, stored)
            elif self._map.exists(key):
                self._map.remove(key)
            self._state.leases.tie_again(key, tie)
        self._state.revision = revision_before
        self._state.leases.starts = starts
        del changes[length:], self._state.changes.replaced[length // 2 :]
        return error

    def _compare(self, key: str, operand: bytes | int | None) -> bool:
        if type(operand) is int:
            return self._state.revision_of(key) == operand
        return self._state.value(key) == operand


def _is_error(result: Any) -> bool:
    """Return whether a result is `[code, text]`."""
    return type(result) is list and len(result) == 2 and type(result[1]) is str


def _read_transaction(op: list[Any]) -> list[list[Any]] | None:
    """Decode [comparisons, operations if all hold, operations otherwise]. Return None if it is malformed."""
    try:
        parts = decode(op[1])
        comparisons, first, second = parts
        for key, operand in comparisons:
            if type(key) is not str or type(operand) not in (bytes, int, type(None)):
                return None
    except ValueError, TypeError, IndexError, RecursionError:
        return None
    if len(op) != 2 or type(first) is not list or type(second) is not list:
        return None
    return [comparisons, first, second]
