"""The map from keys to stored values, with the overlay that makes a snapshot O(1).

    plain       reads and writes go to `base`
    frozen      a view of `base` is being read: writes go to `overlay` and deletions to `tombstones`; reads check both
                first
    draining    the view is closed: `drain` removes the deleted keys from `base`, then moves the overlay into it, one
                slice at a time; writes go to `base` again as soon as no tombstones are left

The phase never shows in results, since each replica takes its views at different moments.

A dict from str to bytes holds nothing that the garbage collector must visit, whatever its size. It also keeps the
order of insertion, so `KeyIndex` finds new keys at its end, at no cost to writers (`index_new_keys`).
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import compress, islice, repeat
from operator import itemgetter, setitem
from typing import Final

from zcluster.machines.kv.key_index import KeyIndex
from zcluster.machines.service import (
    CHUNK_BYTES,
)

MERGE_SLICE: Final = 2_000
MERGE_SLICE_MIN: Final = 200
"""A third of a millisecond in a map of a million keys. A slice grows with the operations applied since the last one."""
MERGE_AT_ONCE_MAX: Final = 10_000
LARGE_VALUE_BYTES: Final = 4 << 10
RELEASE_SLICE: Final = 64
"""After each chunk, a view checks this many of the large values that it has passed for newer ones."""


class View:
    """The pairs at the moment of a capture. The overlay grows until the view is closed.

    A view is read once. Large values that it has passed are released when they have been overwritten, so a slow
    checkpoint does not keep the whole state in memory twice.

    Args:
        form: Converts a stored value to its form in checkpoints. None leaves it as it is.
    """

    def __init__(
        self, base: dict[str, bytes], overlay: dict[str, bytes], form: Callable[[bytes], bytes] | None
    ) -> None:
        self._base = base
        self._overlay = overlay
        self._form = form
        self.closed = False

    def close(self) -> None:
        self.closed = True

    def pairs(self) -> Iterator[list[str | bytes]]:
        """Lists [key, value, key, value, ...] of about CHUNK_BYTES each."""
        chunk: list[str | bytes] = []
        size_bytes = 0
        form = self._form
        passed: deque[str] = deque()
        for key, value in self._base.items():
            chunk += (key, value if form is None else form(value))
            size_bytes += len(key) + len(value) + 8
            if size_bytes >= CHUNK_BYTES:
                yield chunk
                if size_bytes >= LARGE_VALUE_BYTES * (len(chunk) // 2):
                    passed.extend(key for key in chunk if isinstance(key, str))
                self._release(passed)
                chunk, size_bytes = [], 0
        if chunk:
            yield chunk

    def _release(self, passed: deque[str]) -> None:
        """Replace some passed values by their successors. The overlay hides them, so no reader sees a difference."""
        for _ in range(min(len(passed), RELEASE_SLICE)):
            if (newer := self._overlay.get(passed[0])) is not None:
                self._base[passed[0]] = newer
            passed.rotate(-1)


class KeyMap:
    """Keys and their stored values.

    The fast paths in `store` write to `target` directly. If that is `base`, they remove the key from `overlay` too.

    Args:
        pairs: The initial contents.
        keys: The keys of `pairs`, in lists of at most a few thousand.
    """

    def __init__(self, pairs: dict[str, bytes], keys: list[list[str]]) -> None:
        self.base = pairs
        self.overlay: dict[str, bytes] = {}
        self.tombstones: dict[str, None] = {}  # deleted keys of `base`; one that is also in `overlay` exists again
        self.target = pairs  # receives the writes: `base` or `overlay`
        self.index = KeyIndex(self.exists, keys)
        self._indexed = len(pairs)  # the number of keys in `target` that the index knows
        self._view: View | None = None
        self._count_merged = 0  # `op_count` at the last slice of `drain`

    def __len__(self) -> int:
        base, overlay = self.base, self.overlay
        tombstones = sum(key not in overlay for key in self.tombstones if key in base)
        return len(base) + sum(key not in base for key in overlay) - tombstones

    def stored(self, key: str) -> bytes | None:
        if self.overlay or self.tombstones:
            value = self.overlay.get(key)
            if value is not None or key in self.tombstones:
                return value
        return self.base.get(key)

    def exists(self, key: str) -> bool:
        return self.stored(key) is not None

    def existing(self, keys: list[str]) -> tuple[list[str], list[bytes]]:
        """Return the keys among `keys` that exist, and their stored values."""
        return present(keys, self.stored_all(keys))

    def stored_all(self, keys: Iterable[str]) -> list[bytes | None]:
        return list(map(self.stored if self.overlay or self.tombstones else self.base.get, keys))

    def store(self, key: str, stored: bytes) -> None:
        self.target[key] = stored
        if self.target is self.base:
            self.overlay.pop(key, None)

    def store_all(self, keys: Sequence[str], stored: Iterable[bytes]) -> list[bytes]:
        """Store values in order, and return the values that they replace; an empty one stands for a new key.

        The iterators are lazy, so each key is read just before it is written, and a key may occur more than once.
        """
        replaced: Iterator[bytes] = map(self.base.get, keys, repeat(b""))
        if self.tombstones:  # then `target` is the overlay
            replaced = (self.stored(key) or b"" for key in keys)
        elif self.target is self.overlay:
            replaced = map(self.overlay.get, keys, replaced)
        elif self.overlay:
            replaced = map(self.overlay.pop, keys, replaced)
        writes = map(setitem, repeat(self.target), keys, stored)
        return list(map(itemgetter(0), zip(replaced, writes, strict=True)))

    def remove(self, key: str) -> None:
        """Remove a key that exists."""
        if len(self.target) != self._indexed:
            self.index_new_keys()
        self.overlay.pop(key, None)
        if self._view is None:
            self.base.pop(key, None)
        elif key in self.base:
            self.tombstones[key] = None
        self._indexed = len(self.target)
        self.index.remove(key)

    def index_new_keys(self) -> None:
        """Pass new keys to the index.

        They are at the end of `target`, because keys leave it only after this method has been called.
        """
        target, base = self.target, self.base
        fresh = len(target) - self._indexed
        if fresh:
            self._indexed += fresh
            keys = list(islice(reversed(target), fresh))
            if target is not base:
                tombstones = self.tombstones
                keys = [key for key in keys if key not in base or key in tombstones]
            self.index.add(keys)

    @property
    def is_merging(self) -> bool:
        """See Machine.is_merging."""
        return len(self.overlay) + len(self.tombstones) > MERGE_AT_ONCE_MAX

    def remove_all(self, keys: list[str]) -> None:
        """Remove existing keys in bulk. The caller indexes new keys before, and cuts these from the index after."""
        if self.overlay:
            deque(map(self.overlay.pop, keys, repeat(None)), maxlen=0)
        if self._view is None:
            deque(map(self.base.pop, keys, repeat(None)), maxlen=0)
        else:
            self.tombstones.update(dict.fromkeys(filter(self.base.__contains__, keys)))
        self._indexed = len(self.target)

    def freeze(self, form: Callable[[bytes], bytes] | None, op_count: int) -> View:
        """Freeze the pairs. O(1), unless an earlier overlay is still draining: then that is finished first."""
        assert self._view is None or self._view.closed, "at most one capture at a time"
        while self.drain(op_count) and self.tombstones:
            pass
        self.index_new_keys()
        self.base.update(self.overlay)
        self.overlay = {}
        self._view = View(self.base, self.overlay, form)
        self.target, self._indexed = self.overlay, 0
        return self._view

    def drain(self, op_count: int) -> bool:
        """Merge one slice of the overlay into `base`, unless a view is open. Return whether more remains.

        `op_count` is the number of operations applied so far. Its growth sets the size of the slice.
        """
        if self._view is not None and not self._view.closed:
            return False
        self._view = None
        overlay, base, tombstones = self.overlay, self.base, self.tombstones
        if not overlay and not tombstones and self.target is base:
            return False
        size = min(MERGE_SLICE, MERGE_SLICE_MIN + 2 * (op_count - self._count_merged))
        self._count_merged = op_count
        for _ in range(min(size, len(tombstones))):
            base.pop(tombstones.popitem()[0], None)
        if tombstones:
            return True
        self.index_new_keys()
        self.target = base
        for _ in range(min(size, len(overlay))):
            key, value = overlay.popitem()
            base[key] = value
        self._indexed = len(base)
        if not overlay:
            self.overlay, self.tombstones = {}, {}  # an emptied dict keeps its memory
        return bool(overlay)


def present(keys: Sequence[str], stored: list[bytes | None]) -> tuple[list[str], list[bytes]]:
    """Return the keys that have a stored value, and those values."""
    return list(compress(keys, stored)), list(filter(None, stored))
