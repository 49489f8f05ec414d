"""The store's keys in sorted order, for listings. The index is local to a replica and never shows in results."""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator
from typing import Final

BUCKET_KEYS_MAX: Final = 1024
TIDY_COST: Final = 300
"""Tidying a bucket takes as long as placing this many keys.

Evenly spread keys fill all buckets at the same time, so buckets are queued and tidied one by one, instead of by the
insertion that fills them.
"""


class Bucket:
    """The keys of one range.

    Attributes:
        ordered: The number of keys at the front that are sorted.
        gone: An upper bound on the number of keys that have been deleted.
        untidy: The bucket is too full or mostly deleted, and is queued for tidying.
    """

    __slots__ = ("gone", "keys", "ordered", "untidy")

    def __init__(self, keys: list[str]) -> None:
        """`keys`: in order."""
        self.keys = keys
        self.ordered = len(keys)
        self.gone = 0
        self.untidy = False


class KeyIndex:
    """All keys in order, maintained alongside the map in slices of bounded work.

        add      a run of keys, in any order --+                 +--> keys up to "f"   [sorted ...... | appended]
        remove   one key                     --+--> work(cost) --+--> keys up to "m"   [sorted ... | appended]
                                                                 +--> the rest         [sorted .........]
                                                                       ranges(prefix, after) sorts what it passes

    A new key is appended to the bucket of its range, which is sorted when it is read, or when it is full and
    split. Measured with 500,000 keys in random order, that is a fifth of what inserting each in its place costs: a
    search through a sorted bucket touches ten strings that lie anywhere in memory, and sorting it touches each once.

    Between calls of `work` the index may lack new keys and hold deleted ones, so readers check the map (`exists`).
    Positions never show in results: equal maps give equal answers, whenever their keys were indexed.

    `missing` counts the keys not yet placed. `backlog` is the cost of pending work, in units of about 0.5 µs.

    Args:
        exists: whether a key is in the map.
        runs: its keys, in lists of at most some thousands, which belong to the index from now on.
    """

    def __init__(self, exists: Callable[[str], bool], runs: list[list[str]]) -> None:
        self.missing = self.backlog = sum(map(len, runs))
        self._exists = exists
        self._runs = runs
        self._removed: list[str] = []
        self._untidy: list[Bucket] = []
        self._starts = [""]  # of the range of each bucket; the next one's start is its end
        self._buckets = [Bucket([])]

    def add(self, keys: list[str]) -> None:
        """Queue keys that are new in the map, in any order. The index takes over the list."""
        if self._runs and len(self._runs[-1]) + len(keys) <= BUCKET_KEYS_MAX:
            self._runs[-1] += keys
        else:
            self._runs.append(keys)
        self.missing += len(keys)
        self.backlog += len(keys)

    def remove(self, key: str) -> None:
        """Queue the removal of a key that has left the map."""
        self._removed.append(key)
        self.backlog += 1

    def cut(self, first: str, last: str) -> None:
        """Drop the keys from `first` to `last` at once: all of them have left the map, and none is `missing`."""
        for at in reversed(range(bisect_right(self._starts, first) - 1, bisect_right(self._starts, last))):
            bucket = self._buckets[at]
            keys = _in_order(bucket)
            del keys[bisect_left(keys, first) : bisect_right(keys, last)]
            bucket.ordered = len(keys)
            if not keys and at:
                del self._buckets[at], self._starts[at]

    def work(self, cost: int) -> None:
        """Do about `cost` units of the backlog. Removals come last, so their keys have been placed by then."""
        while cost > 0 and self.backlog:
            if self._untidy:
                self._tidy(self._untidy.pop())
                done = TIDY_COST
            elif self._runs:
                keys = self._runs[-1][-cost:]
                del self._runs[-1][-cost:]
                if not self._runs[-1]:
                    self._runs.pop()
                self._place(keys)
                done = len(keys)
                self.missing -= done
            else:
                keys = self._removed[-cost:]
                del self._removed[-cost:]
                self._forget(keys)
                done = len(keys)
            self.backlog -= done
            cost -= done

    def complete(self) -> None:
        """Place all missing keys, however long that takes."""
        while self._runs:
            self._place(self._runs.pop())
        self.backlog -= self.missing
        self.missing = 0

    def ranges(self, prefix: str, after: str | None, size: int) -> Iterator[list[str]]:
        """Yield the keys with `prefix` that are greater than `after`, in order, in lists of at most `size`.

        Some of the keys may have been deleted. Finish reading before anything changes.
        """
        begin, inside = prefix, bisect_left
        if after is not None and after >= prefix:
            begin, inside = after, bisect_right
        end = end_of(prefix)
        for at in range(bisect_right(self._starts, begin) - 1, len(self._buckets)):
            if end is not None and self._starts[at] >= end:
                return
            keys = _in_order(self._buckets[at])
            stop = len(keys) if end is None else bisect_left(keys, end)
            for start in range(inside(keys, begin), stop, size):
                yield keys[start : min(start + size, stop)]

    def _place(self, keys: list[str]) -> None:
        """Append keys to their buckets. Neighbours often arrive together, so the last bucket is tried first."""
        starts, bucket = self._starts, self._buckets[0]
        begin, end, members = "", starts[1] if len(starts) > 1 else None, bucket.keys
        for key in keys:
            if key < begin or (end is not None and key >= end):
                at = bisect_right(starts, key)
                begin, end = starts[at - 1], starts[at] if at < len(starts) else None
                bucket = self._buckets[at - 1]
                members = bucket.keys
            members.append(key)
            if len(members) > BUCKET_KEYS_MAX and not bucket.untidy:
                self._mark(bucket)

    def _forget(self, keys: list[str]) -> None:
        """Count deleted keys against their buckets, and queue a mostly deleted bucket for `_tidy`, which drops them."""
        for key in keys:
            if self._exists(key):
                continue  # it is back
            bucket = self._buckets[bisect_right(self._starts, key) - 1]
            bucket.gone += 1
            if 2 * bucket.gone > len(bucket.keys) and not bucket.untidy:
                self._mark(bucket)

    def _mark(self, bucket: Bucket) -> None:
        bucket.untidy = True
        self._untidy.append(bucket)
        self.backlog += TIDY_COST

    def _tidy(self, bucket: Bucket) -> None:
        """Drop the keys that have gone, then split the bucket if it is too large, or remove it if it is empty."""
        bucket.untidy = False
        keys = _in_order(bucket)
        if not keys:
            return
        at = bisect_right(self._starts, keys[0])
        if bucket.gone:
            keys = list(filter(self._exists, keys))
            bucket.gone = 0
        size = len(keys)
        if size > BUCKET_KEYS_MAX:
            size = -(-size // (2 * size // BUCKET_KEYS_MAX))
            parts = [Bucket(keys[start : start + size]) for start in range(size, len(keys), size)]
            self._buckets[at:at] = parts
            self._starts[at:at] = [part.keys[0] for part in parts]
        bucket.keys, bucket.ordered = keys[:size], size
        if not size and at > 1:
            del self._buckets[at - 1], self._starts[at - 1]


def _in_order(bucket: Bucket) -> list[str]:
    """Sort a bucket's keys and drop duplicates, which arise when a key returns before its removal is processed."""
    keys = bucket.keys
    if bucket.ordered != len(keys):
        keys.sort()
        if len(set(keys)) != len(keys):
            keys[:] = dict.fromkeys(keys)
        bucket.ordered = len(keys)
    return keys


def end_of(prefix: str) -> str | None:
    """Return the smallest string above all strings with `prefix`, or None if there is none.

    >>> end_of("ab"), end_of("")
    ('ac', None)
    """
    stem = prefix.rstrip("\U0010ffff")
    return stem[:-1] + chr(ord(stem[-1]) + 1) if stem else None
