"""Cut any iterable into the splits of map tasks, reading it only as far as tasks are submitted.

The first batches have one item each, so that a few slow items spread over the workers. Later ones grow until a task
takes about TASK_S, so that a million quick items need few tasks.
"""

from __future__ import annotations

import pickle
import reprlib
import sys
import time
from collections.abc import Iterable, Iterator, Sized
from typing import Any, Final

TASK_S: Final = 0.5
GROWTH: Final = 16
"""A batch has at most this many times the items of the last one that finished."""
BATCH_BYTES_MAX: Final = 8 << 20
ITEM_BYTES: Final = 48
READ_S: Final = 1.0
"""A batch is submitted after this long, however few items a slow iterable has given."""
_NUMBERS: Final = frozenset((int, float, bool, type(None)))

_short: Final = reprlib.Repr()
_short.maxstring = _short.maxother = 200
short_repr: Final = _short.repr


class Batch:
    """Consecutive items of the input: a split with a single block, as `lines` has them."""

    def __init__(self, first: int, items: list[Any]) -> None:
        self.first = first
        self.items = items
        self.size = len(items)

    def describe(self) -> str:
        if self.size == 1:
            return self.locate(0)
        return f"items {self.first:,} to {self.first + self.size - 1:,} of the inputs"

    def locate(self, position: int) -> str:
        return f"item {self.first + position:,} of the inputs, {short_repr(self.items[position])}"


class Batches:
    """The batches of an iterable.

    Args:
        count_min: the least number of batches for an iterable with a length, in case later items are slower.
    Attributes:
        total: the number of items, if it is known.
    """

    def __init__(self, inputs: Iterable[Any], count_min: int) -> None:
        self._items = iter(inputs)
        self.total = len(inputs) if isinstance(inputs, Sized) else None
        self._items_max = sys.maxsize if self.total is None else max(1, self.total // count_min)
        self._wanted = 1

    def record(self, items: int, seconds: float) -> None:
        """Size the next batches by a task that has finished."""
        self._wanted = max(1, min(self._items_max, GROWTH * items, int(items * TASK_S / max(seconds, 1e-6))))

    def __iter__(self) -> Iterator[Batch]:
        first = 0
        while items := self._read():
            yield Batch(first, items)
            first += len(items)

    def _read(self) -> list[Any]:
        items: list[Any] = []
        room, wanted = BATCH_BYTES_MAX, self._wanted
        deadline = time.monotonic() + READ_S
        previous, previous_pickle, repeats = None, None, 0
        for item in self._items:
            kind = type(item)
            if kind is str or kind is bytes or kind in _NUMBERS:
                room -= ITEM_BYTES + item.__sizeof__()
                previous = None
            else:
                data = _try_pickle(item)
                room -= ITEM_BYTES + (sys.getsizeof(item) if data is None else len(data))
                if item is not previous:
                    repeats = 0
                elif previous_pickle is not None and data != previous_pickle:  # the iterable refills one object
                    items[-repeats:] = [pickle.loads(previous_pickle) for _ in range(repeats)]
                    repeats = 0
                previous, previous_pickle, repeats = item, data, repeats + 1
            items.append(item)
            if room <= 0 or len(items) >= wanted or time.monotonic() > deadline:
                break
        return items


def _try_pickle(item: Any) -> bytes | None:
    """Return None for an item that only the task system can pickle."""
    try:
        return pickle.dumps(item, 5)
    except Exception:
        return None
