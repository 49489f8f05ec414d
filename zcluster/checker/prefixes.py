"""Turn list, count and delete_prefix into transactions, which the search knows how to order.

Every key is absent at first, so only the keys that a history names can exist. An operation on a prefix is therefore a
transaction over the named keys with that prefix: a list reads each one, a delete_prefix deletes each one, and a count
only looks at how many exist.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from dataclasses import replace
from itertools import takewhile

from zcluster.checker.history import PREFIX_KINDS, KeyRange, Operation


def expand_prefixes(operations: Sequence[Operation]) -> Sequence[Operation]:
    """Return the history with a transaction in place of each operation on a prefix."""
    if not any(operation.kind in PREFIX_KINDS for operation in operations):
        return operations
    named_keys = sorted({key for operation in operations for key in operation.keys})
    return [
        operation if operation.key_range is None else _as_transaction(operation, operation.key_range, named_keys)
        for operation in operations
    ]


def _as_transaction(operation: Operation, key_range: KeyRange, named_keys: Sequence[str]) -> Operation:
    keys = _covered_keys(key_range, named_keys)
    if key_range.size and not keys:  # an impossible count needs a key to be judged under
        keys = [key_range.prefix]
    part = replace(operation, kind="get", key_range=None)
    if key_range.kind == "delete_prefix":
        parts = [replace(part, kind="delete", key=key) for key in keys]
    elif operation.status != "ok":
        parts = []  # a read without an answer says nothing
    elif key_range.kind == "count":
        parts = [replace(part, key=key, status="unknown") for key in keys]
    else:
        listed = dict(key_range.pairs)
        parts = [replace(part, key=key, output=listed.get(key)) for key in keys]
    return replace(operation, kind="transact", output=operation.status == "ok" or None, then=tuple(parts))


def _covered_keys(key_range: KeyRange, named_keys: Sequence[str]) -> list[str]:
    """Return those of the sorted `named_keys` that an operation on a prefix observes or deletes."""
    first = bisect_left(named_keys, key_range.prefix)
    if key_range.after is not None:
        first = max(first, bisect_right(named_keys, key_range.after))
    end = len(named_keys)
    if key_range.limit == len(key_range.pairs):  # a full page says nothing about the keys after its last one
        end = bisect_right(named_keys, key_range.pairs[-1][0]) if key_range.pairs else 0
    return list(takewhile(lambda key: key.startswith(key_range.prefix), named_keys[first:end]))
