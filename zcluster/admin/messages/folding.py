"""Shortens a diagram: rare rows stay with the rows around them, and runs of routine rows become one row each. Pure."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import groupby
from typing import Final, TypeVar

ROWS_MAX: Final = 500
SHORT: Final = 100
AROUND: Final = (12, 6, 3, 0)
"""How many rows stay on each side of a rare row: the first of these numbers that keeps the diagram within its bound."""
RUN_MIN: Final = 4

T = TypeVar("T")


def fold(
    rows: Sequence[T], is_rare: Callable[[T], bool], count: Callable[[Sequence[T]], T], short: int = SHORT
) -> list[T]:
    """Return at most ROWS_MAX rows. Each of `rows` is among them, or in exactly one run that was given to `count`.

    Up to `short` rows are not folded. Of more, the first ones stay too, as a sample of the routine. A run has rare rows
    only if those alone are too many. It is then the last run, and the caller should say so.
    """
    if len(rows) <= short:
        return list(rows)
    rare = [number for number, row in enumerate(rows) if is_rare(row)]
    for around in AROUND:
        kept = {near for number in rare for near in range(number - around, number + around + 1)}
        kept.update(range(2 * around))
        runs: list[Sequence[T]] = []
        for is_kept, numbers in groupby(range(len(rows)), kept.__contains__):
            run = [rows[number] for number in numbers]
            is_drawn = is_kept or (around > 0 and len(run) < RUN_MIN)
            runs += [[row] for row in run] if is_drawn else [run]
        if len(runs) <= ROWS_MAX:
            break
    else:
        runs[ROWS_MAX - 1 :] = [[row for run in runs[ROWS_MAX - 1 :] for row in run]]
    return [run[0] if len(run) == 1 else count(run) for run in runs]
