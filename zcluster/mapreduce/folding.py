"""Apply the `fold` of a job, an associative function of two values, to many values."""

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
    """Fold at least one value, keeping their order. `fold` may change them.

    Raises:
        WrongType: `fold` has returned None for a mutable value, as `list.extend` does.
        Exception: `fold` has raised it.
    """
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


def check_associative(fold: Fold, x: Any, y: Any) -> None:
    """Try both ways to fold x, y and y, if they are numbers or tuples of numbers.

    That exposes a counter such as `lambda count, _: count + 1`, and a mean of two.

    Raises:
        InvalidInput: The two ways give different results.
    """
    if not _numbers(x) or not _numbers(y):
        return
    try:
        left, right = fold(fold(x, y), y), fold(x, fold(y, y))
    except Exception:  # the job may never make these calls
        return
    inputs = _numbers(x) + _numbers(y)
    if any(_differ(one, other, inputs) for one, other in zip(_numbers(left), _numbers(right), strict=False)):
        raise InvalidInput(
            f"fold must be associative, because it also joins its own results, but for x = {x!r} and y = {y!r}, "
            f"fold(fold(x, y), y) is {left!r} and fold(x, fold(y, y)) is {right!r}; let the mapper yield what each "
            "item contributes, such as 1 for a count or (value, 1) for an average, and add those, or use a reducer"
        )


def _numbers(value: Any) -> tuple[float, ...]:
    """Return a number, or a tuple of numbers, as a tuple. For anything else it is empty."""
    parts = value if type(value) is tuple else (value,)
    return parts if all(type(part) in (int, float) for part in parts) else ()


def _differ(left: float, right: float, inputs: tuple[float, ...]) -> bool:
    """Return whether two results differ by more than rounding. Two results that are both inputs never do."""
    if left in inputs and right in inputs:  # the fold may choose one at random
        return False
    if type(left) is int and type(right) is int:
        return left != right
    try:
        return abs(left - right) > ROUNDING_MAX * max(1, *map(abs, (left, right, *inputs)))
    except OverflowError:  # an integer beyond the range of floats
        return False


def _is_immutable(value: Any) -> bool:
    """Return whether a value could be a key. `hash` would also accept the instances of most mutable classes."""
    try:
        encode_key(value)
    except WrongType:
        return False
    return True
