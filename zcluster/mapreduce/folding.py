"""Apply the `fold` of a job, an associative function of two values, to many values."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

from zcluster.errors import InvalidInput, WrongType
from zcluster.mapreduce.keys import encode_key

FAN_IN: Final = 16
"""A longer list is folded as a tree. From left to right, joining n lists or strings would take n * n steps."""
ROUNDING_MAX: Final = 1e-6
"""Two floats that differ by this fraction count as the same result."""

Fold = Callable[[Any, Any], Any]


def fold_values(fold: Fold, values: Sequence[Any]) -> Any:
    """Fold at least one value, keeping their order. `fold` may change them. Raises: WrongType, and what `fold` does."""
    while len(values) > FAN_IN and type(values) is list:
        values = [fold_values(fold, values[start : start + FAN_IN]) for start in range(0, len(values), FAN_IN)]
    remaining = iter(values)
    running = next(remaining)
    for value in remaining:
        folded = fold(running, value)
        if folded is None and value is not None and not _is_immutable(running):
            raise WrongType(
                f"fold returned None for a {type(running).__name__}, but must return the folded value even if it "
                "changes its first argument; use operator.ior for set.update, and operator.iadd for list.extend"
            )
        running = folded
    return running


def check_associative(fold: Fold, value: Any) -> None:
    """Try both ways to fold three copies of a number. That exposes a counter such as `lambda count, _: count + 1`.

    Raises: InvalidInput.
    """
    if type(value) not in (int, float):
        return
    try:
        twice = fold(value, value)
        left, right = fold(twice, value), fold(value, twice)
    except Exception:  # the job may never make these calls
        return
    if type(left) is int and type(right) is int:
        differ = left != right
    else:
        differ = type(left) is type(right) is float and abs(left - right) > ROUNDING_MAX * max(abs(left), abs(right), 1)
    if differ:
        raise InvalidInput(
            f"fold must be associative, because it also joins its own results, but for x = {value!r}, "
            f"fold(fold(x, x), x) is {left!r} and fold(x, fold(x, x)) is {right!r}; let the mapper yield what each "
            "item contributes, such as 1 for a count, or use a reducer without fold"
        )


def _is_immutable(value: Any) -> bool:
    """Return whether a value could be a key. `hash` would also accept the instances of most mutable classes."""
    try:
        encode_key(value)
    except WrongType:
        return False
    return True
