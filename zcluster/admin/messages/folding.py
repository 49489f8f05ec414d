"""Shortens a diagram: rare rows stay with the rows around them, and runs of routine rows become one row each. Pure."""

from collections.abc import Callable, Sequence
from itertools import groupby
from typing import Final

ROWS_MAX: Final = 500
SHORT: Final = 100
AROUND: Final = (12, 6, 3, 0)
"""How many rows stay on each side of a rare row: the first of these numbers that keeps the diagram within its bound."""
RUN_MIN: Final = 4


def fold[T](
    rows: Sequence[T],
    is_rare: Callable[[T], bool],
    count: Callable[[Sequence[T]], T],
    short: int = SHORT,
    wholes: Sequence[range] = (),
) -> list[T]:
    """Return at most ROWS_MAX rows. Each of `rows` is among them, or in exactly one run that was given to `count`.

    Up to `short` rows are not folded. Of more, the first ones stay too, as a sample of the routine. A run has rare rows
    only if those alone are too many. It is then the last run, and the caller should say so.

    Each of `wholes` numbers rows that mislead if only some are drawn. All its routine rows stay, or none.
    """
    if len(rows) <= short:
        return list(rows)
    rare = {number for number, row in enumerate(rows) if is_rare(row)}
    for around in AROUND:
        kept = _near(rare, around, len(rows))
        for whole in wholes:
            if around and len(whole) <= SHORT and not kept.isdisjoint(whole):
                kept.update(whole)
            else:
                kept -= set(whole) - rare
        runs: list[range] = []
        for is_kept, run in _runs(kept, len(rows)):
            runs += [range(number, number + 1) for number in run] if is_kept else [run]
        if len(runs) <= ROWS_MAX:
            break
    else:
        kept.discard(runs[ROWS_MAX - 1].start)
        runs[ROWS_MAX - 1 :] = [range(runs[ROWS_MAX - 1].start, len(rows))]
    return [rows[run.start] if run.start in kept else count(rows[run.start : run.stop]) for run in runs]


def _near(rare: set[int], around: int, total: int) -> set[int]:
    """Return the numbers of the first rows, of those near a rare one, and of the runs that are too short to fold."""
    kept = set(range(2 * around))
    for number in rare:
        kept.update(range(number - around, number + around + 1))
    for _, run in _runs(kept, total):
        if len(run) == 1 or (around and len(run) < RUN_MIN):
            kept.update(run)
    return kept


def _runs(kept: set[int], total: int) -> list[tuple[bool, range]]:
    """Divide the numbers of all rows into runs that are in `kept`, and runs that are not."""
    groups = [(is_kept, list(numbers)) for is_kept, numbers in groupby(range(total), kept.__contains__)]
    return [(is_kept, range(numbers[0], numbers[-1] + 1)) for is_kept, numbers in groups]
