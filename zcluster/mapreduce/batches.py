"""Cut any iterable into the splits of map tasks, reading it only as far as tasks are submitted.

The first batches have one item each, so that a few slow items spread over the workers. Later ones grow until a task
takes about TASK_S, so that a million quick items need few tasks.
"""

import pickle
import reprlib
import sys
from collections.abc import Iterable, Iterator, Sized
from typing import Any, Final

from zcluster.host.platform.clock import monotonic
from zcluster.tasks.client.chunks import size_for_duration
from zcluster.tasks.shipping.payload import ATOMS

TASK_S: Final = 0.5
BATCH_BYTES_MAX: Final = 8 << 20
ITEM_BYTES: Final = 48
READ_S: Final = 1.0
"""A batch is submitted after this long, however few items a slow iterable has given."""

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
        self._wanted = size_for_duration(TASK_S, max(seconds, 1e-6) / items, items, self._items_max)

    def __iter__(self) -> Iterator[Batch]:
        first = 0
        while items := self._read():
            yield Batch(first, items)
            first += len(items)

    def _read(self) -> list[Any]:
        """Read the next batch. Each item is as it was when it was read, even if the iterable changed it afterwards."""
        items: list[Any] = []
        pickles: dict[int, bytes] = {}  # by position
        room, wanted = BATCH_BYTES_MAX, self._wanted
        deadline = monotonic() + READ_S
        for item in self._items:
            if type(item) in ATOMS:
                room -= ITEM_BYTES + item.__sizeof__()
            elif (data := _try_pickle(item)) is None:
                room -= ITEM_BYTES + sys.getsizeof(item)
            else:
                room -= ITEM_BYTES + len(data)
                pickles[len(items)] = data
            items.append(item)
            if room <= 0 or len(items) >= wanted or monotonic() > deadline:
                break
        for position, data in pickles.items():
            if _try_pickle(items[position]) != data:
                items[position] = pickle.loads(data)
        return items


def _try_pickle(item: Any) -> bytes | None:
    """Return None for an item that only the task system can pickle."""
    try:
        return pickle.dumps(item, 5)
    except Exception:
        return None
