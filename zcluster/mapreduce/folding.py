"""Apply the `fold` of a job, an associative function of two values, to many values."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

from zcluster.errors import WrongType
from zcluster.mapreduce.keys import encode_key

IN_A_ROW_MAX: Final = 16
"""A longer list is folded in pairs first. From left to right, joining n lists or strings would take n * n steps."""

Fold = Callable[[Any, Any], Any]


def fold_values(fold: Fold, values: Sequence[Any]) -> Any:
    """Fold at least one value, keeping their order. `fold` may change them. Raises: WrongType, and what `fold` does."""
    while type(values) is list and len(values) > IN_A_ROW_MAX:
        odd = values[-1:] if len(values) % 2 else []
        values = [_fold_two(fold, first, second) for first, second in zip(values[::2], values[1::2], strict=False)]
        values += odd
    remaining = iter(values)
    running = next(remaining)
    for value in remaining:
        running = _fold_two(fold, running, value)
    return running


def _fold_two(fold: Fold, first: Any, second: Any) -> Any:
    folded = fold(first, second)
    if folded is None and second is not None and not _is_immutable(first):
        raise WrongType(
            f"fold returned None for a {type(first).__name__}, but must return the folded value, even if it changes "
            "its first argument; use operator.ior in place of set.update, and operator.iadd in place of list.extend"
        )
    return folded


def _is_immutable(value: Any) -> bool:
    """Return whether a value could be a key. `hash` would also accept the instances of most mutable classes."""
    try:
        encode_key(value)
    except WrongType:
        return False
    return True
