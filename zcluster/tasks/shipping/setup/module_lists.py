"""Send only the new items of a module's list that grows, instead of reading the module again.

    prices = [1, 2]        the list's slot
    prices.append(3)       the same slot, and the *tail* ([3],)
    prices += [4, 5]       the same slot, and the tail ([3], [4, 5])

Each context has the slot and its whole tail, so a late task and a new runner find all that they need. The tail is cut
into groups with a definition each, and only the last group is sent again. The whole list is read again when the tail
outweighs the slot, when an earlier item changes, and when a new item shares an object with an earlier one or with
another global, or brings code that the list did not have.
"""

from collections.abc import Callable
from operator import is_
from typing import Any, Final

from zcluster.tasks.shipping.globals.changes import Fingerprint, PickleSnapshot
from zcluster.tasks.shipping.pickling.value_types import is_frozen

GROUP_BYTES: Final = 2 << 10
GROUPS_MAX: Final = 64
TAIL_BYTES_MIN: Final = 16 << 10
"""Even the tail of a short list may reach this size."""
DumpItems = Callable[[list[Any]], tuple[bytes, dict[int, Any]]]
"""Returns the pickle of some items and the mutable objects in it, by `id`. Raises if they cannot go into a tail."""


class GrowingList:
    """Remembers the items of a list, and can move on to include new ones.

    Args:
        add: see `Aliases.extend`.

    Attributes:
        groups: the pickles of the tail.
    """

    def __init__(
        self,
        value: list[Any],
        slot_bytes: int,
        fingerprint: Fingerprint,
        dump: DumpItems,
        add: Callable[[dict[int, Any]], bool],
    ) -> None:
        self.value = value
        self.groups: list[tuple[bytes, ...]] = []
        self._room_bytes = max(slot_bytes, TAIL_BYTES_MIN)
        self._fingerprint = fingerprint
        self._dump = dump
        self._items = value.copy()
        self._content = None if is_frozen(tuple(self._items)) else PickleSnapshot(self._items, fingerprint, closed=())
        self._add = add

    def has_grown(self) -> bool:
        return len(self.value) > len(self._items)

    def unchanged(self) -> bool:
        return len(self.value) == len(self._items) and self._begins(self.value)

    def _begins(self, items: list[Any]) -> bool:
        return all(map(is_, items, self._items)) and (self._content is None or self._content.unchanged())

    def take_new_items(self) -> None:
        """Add the new items to the tail if that is possible. Otherwise `unchanged` stays false.

        Raises:
            Exception: Any error of pickling.
        """
        items = self.value.copy()
        new = items[len(self._items) :]
        is_flat = self._content is None and is_frozen(tuple(new))
        content = None if is_flat else PickleSnapshot(items, self._fingerprint, closed=())  # first: a thread may write
        if not new or not self._begins(items):
            return
        data, objects = self._dump(new)
        if len(data) > self._room_bytes or len(self.groups) >= GROUPS_MAX or not self._add(objects):
            return
        is_open = self.groups and sum(map(len, self.groups[-1])) < GROUP_BYTES
        self.groups.append((*self.groups.pop(), data) if is_open else (data,))
        self._room_bytes -= len(data)
        self._items, self._content = items, content
