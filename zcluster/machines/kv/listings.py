"""The operations on ranges of keys: list, scan, count and delete by prefix.

Keys are ordered by code point, which is also the order of their UTF-8 bytes. In the log an operation must finish at
once (`*_at_once`). A query may be deferred with `NotNow` until the index has caught up (`*_soon`).
"""

import sys
from bisect import bisect_left
from itertools import accumulate, chain, islice, repeat
from operator import add
from types import NoneType
from typing import Any, Final, NamedTuple

from zcluster.base.wire import (
    E_BAD_ARGUMENTS,
    E_BAD_REQUEST,
    E_FULL,
    E_NO_SCAN,
    E_TOO_LARGE,
    LIST_COUNT_MAX,
)
from zcluster.machines.kv.keymap import present
from zcluster.machines.kv.quota import total_size
from zcluster.machines.kv.scans import Scan
from zcluster.machines.kv.state import (
    BAD_ARGUMENTS,
    DELETE_SLICE,
    PAGE_KEYS,
    REPLY_BYTES_MAX,
    StoreState,
    value_of,
)
from zcluster.machines.service import (
    NotNow,
    Unfinished,
)

LIST_BYTES_MAX: Final = 1 << 20
TURN_KEYS: Final = 2_500
"""Listing queries are deferred once this many keys have been listed since the last `maintain`."""
RANGE_KEYS: Final = 500
INDEX_SLICE: Final = 1_000
INDEX_LAG_MAX: Final = 1_000
"""A listing brings the index up to date itself if the backlog is at most this, which takes half a millisecond."""
GONE_MAX: Final = 5_000
"""The number of deleted but still indexed keys that a listing query may skip."""
PAGE_FACTOR: Final = 4
"""A scan that only counts, or that competes with busy writers, has pages of up to this multiple of PAGE_KEYS."""
SKIP_KEYS_MAX: Final = 100_000
"""A page skips keys that are newer than its scan: twice the number of changes since the previous page, so that
writers cannot outrun the scan, but no more than this."""
QUERY_KEYS: Final = 20_000
"""Once a query has visited this many keys, its remaining scans get E_FULL."""
PASSED_KEY_BYTES: Final = 84
"""The share of REPLY_BYTES_MAX that a key counted or deleted by prefix uses up. A frame can visit about 100,000."""
CACHED_KEYS: Final = 250
"""This many keys and their values stay in the processor's cache between two passes over them."""
_SCAN_TYPES: Final = ((str,), (str, NoneType), (int, NoneType), (int,), (int, NoneType), (bool,))


class FewKeys(NamedTuple):
    """The keys that an operation covers, or its error."""

    keys: list[str]
    error: list[Any] | None


class Deletion(NamedTuple):
    """The progress of a sliced OP_DELETE_PREFIX: keys deleted so far, and the last key visited."""

    deleted: int = 0
    after: str | None = None


class RangeOperations:
    """Handlers for ranges, and the pacing of their work."""

    def __init__(self, state: StoreState) -> None:
        self._state = state
        self._map = state.map
        self._deletion: Deletion | None = None
        self._listed = 0  # keys visited since the last `maintain`
        self._listed_before = 0  # the part of them that earlier queries visited
        self._may_list = False  # whether the current query has been admitted
        self._awaited = False  # whether a query was deferred
        self._backlog = 0  # of the index, at the end of the last `maintain`

    def begin_query(self) -> None:
        self._may_list, self._listed_before = False, self._listed

    def maintain(self) -> bool:
        """Work one slice of keys into the index. Return whether more remains."""
        self._map.index_new_keys()
        self._listed = 0
        index = self._map.index
        if index.backlog <= INDEX_LAG_MAX:
            self._awaited = False
            self._backlog = index.backlog
            return False
        grown = max(0, index.backlog - self._backlog)
        index.work(INDEX_SLICE + 2 * grown if self._awaited else INDEX_SLICE)  # however fast keys come and go
        self._backlog = index.backlog
        return True

    def list_at_once(self, op: list[Any]) -> Any:
        """List in a logged frame. This cannot be deferred: all replicas must answer alike at this point of the log."""
        self._map.index_new_keys()
        self._complete_index()
        return self._list(op, LIST_COUNT_MAX, sys.maxsize)

    def list_soon(self, op: list[Any]) -> Any:
        self._begin_listing()
        return self._list(op, PAGE_KEYS, GONE_MAX)

    def _begin_listing(self) -> None:
        """Bring the index up to date for a query.

        Raises:
            NotNow: The index is not up to date yet, so the query must be repeated later.
        """
        if not self._may_list:
            self._map.index_new_keys()
            if self._listed >= TURN_KEYS or self._map.index.missing > INDEX_LAG_MAX:
                self._awaited = True
                raise NotNow
            self._complete_index()
            self._may_list = True

    def _complete_index(self) -> None:
        """Index all keys, and drop deleted ones if that is cheap. Otherwise each listing would skip them again."""
        self._map.index.complete()
        if self._map.index.backlog <= INDEX_LAG_MAX:
            self._map.index.work(self._map.index.backlog)

    def _list(self, op: list[Any], count_max: int, gone_max: int) -> Any:
        """Return one page.

        Raises:
            NotNow: If it would skip more than `gone_max` deleted keys.
        """
        if len(op) != 4 or type(op[1]) is not str or not (op[2] is None or type(op[2]) is str):
            return [E_BAD_REQUEST, BAD_ARGUMENTS]
        if type(op[3]) is not int or op[3] < 1:
            return [E_BAD_REQUEST, "count must be a whole number above 0"]
        if self._state.reply_bytes >= REPLY_BYTES_MAX:
            return [E_FULL, "the answer would be too large; list fewer prefixes at a time"]
        count = min(op[3], count_max)
        pairs: list[str | bytes] = []
        size_bytes = gone = 0
        for keys in self._map.index.ranges(op[1], op[2], min(RANGE_KEYS, count + 1)):
            existing, stored = self._map.existing(keys)
            values = list(map(value_of, stored))
            self._listed += len(keys)
            gone += len(keys) - len(existing)
            if gone > gone_max:
                self._awaited = True
                raise NotNow
            text = "".join(existing)
            values_bytes = sum(map(len, values))
            if (
                len(pairs) + 2 * len(existing) <= 2 * count
                and size_bytes + len(text) * 4 + values_bytes <= LIST_BYTES_MAX
            ):
                size_bytes += len(text.encode()) + values_bytes
                self._state.reply_bytes += len(text) + values_bytes
                pairs += chain.from_iterable(zip(existing, values, strict=True))
                continue
            for key, value in zip(existing, values, strict=True):
                size_bytes += len(key.encode()) + len(value)
                if len(pairs) == 2 * count or (pairs and size_bytes > LIST_BYTES_MAX):
                    return [pairs, True]
                pairs += (key, value)
                self._state.reply_bytes += len(key) + len(value)
        return [pairs, False]

    def scan(self, op: list[Any]) -> Any:
        """Return one page of a listing or count at one revision.

        Raises:
            NotNow: The index is not up to date yet, so the query must be repeated later.
        """
        if len(op) != 7 or not all(type(part) in kinds for part, kinds in zip(op[1:], _SCAN_TYPES, strict=True)):
            return [E_BAD_ARGUMENTS, BAD_ARGUMENTS]
        _, prefix, after, limit, scan_id, revision, with_values = op
        if limit is not None and limit < 1:
            return [E_BAD_ARGUMENTS, "limit must be a whole number above 0"]
        self._begin_listing()
        if self._state.reply_bytes >= REPLY_BYTES_MAX or self._listed - self._listed_before >= QUERY_KEYS:
            return [E_FULL, "the answer would be too large; list fewer prefixes at a time"]
        name = scan_id, self._state.revision if revision is None else revision
        scan = self._state.scans.get(name)
        if scan is not None and scan.prefix == prefix and scan.can_page(after):
            del self._state.scans[name]
            repeated = scan.position == after  # the client may go on from either answer, so the scan must stay
        elif revision is None:
            scan, repeated = Scan(prefix, after, self._state.revision), False
        else:
            return [E_NO_SCAN, "this node does not have the listing's revision; start again"]
        keys, stored, cursor = self._page(scan, name[1], after, limit, with_values=with_values)
        if cursor is not None or repeated:
            self._state.scans.keep(name, scan)
        if not with_values:
            return [len(keys), cursor, name[1]]
        pairs: list[Any] = keys * 2
        pairs[::2], pairs[1::2] = keys, map(value_of, stored)
        return [pairs, cursor, name[1]]

    def _page(
        self, scan: Scan, revision: int, after: str | None, limit: int | None, *, with_values: bool
    ) -> tuple[list[str], list[bytes], str | None]:
        """Return the keys of a page, their stored values, and the key to continue after (None at the end)."""
        written = (
            self._state.revision - scan.paged_at
        )  # a page costs a turn: it may do as much as the writers of a turn did
        page_keys = self._state.limits.page_keys
        page_keys = min(page_keys + written, PAGE_FACTOR * page_keys) if with_values else PAGE_FACTOR * page_keys
        count = page_keys if limit is None else min(limit, page_keys)
        may_pass = page_keys + GONE_MAX + min(2 * written, SKIP_KEYS_MAX)
        scan.paged_at = self._state.revision
        page: list[str] = []
        page_stored: list[bytes] = []
        size_bytes = 0
        for candidates in scan.candidates(after, self._map.index.ranges(scan.prefix, after, min(CACHED_KEYS, count))):
            values = self._map.stored_all(candidates)
            keys, stored = present(
                candidates, values if revision == self._state.revision else scan.rewind(candidates, values)
            )
            self._listed += len(candidates)
            may_pass -= len(candidates)
            take = min(len(keys), count - len(page))
            if with_values and take:
                ends = list(accumulate(map(add, map(len, keys), map(len, stored)), initial=size_bytes))
                take = min(take, bisect_left(ends, LIST_BYTES_MAX))  # with the pair that fills the page
                self._state.reply_bytes += ends[take] - size_bytes
                size_bytes = ends[take]
            page += keys[:take]
            page_stored += stored[:take]
            if len(page) == count or size_bytes >= LIST_BYTES_MAX:
                return page, page_stored, None if len(page) == limit else page[-1]
            if may_pass <= 0:
                return page, page_stored, candidates[-1]
        return page, page_stored, None

    def count_at_once(self, op: list[Any]) -> Any:
        keys, error = self._few_keys(op, "count")
        return error or len(keys)

    def count_soon(self, op: list[Any]) -> Any:
        self._begin_listing()
        return self.count_at_once(op)

    def _few_keys(self, op: list[Any], call: str) -> FewKeys:
        """Collect the keys with the prefix of an operation that must finish in one step."""
        if list(map(type, op)) != [int, str]:
            return FewKeys([], [E_BAD_ARGUMENTS, BAD_ARGUMENTS])
        if self._state.reply_bytes >= REPLY_BYTES_MAX:
            return FewKeys([], [E_FULL, "too much in one go; read, count or delete fewer keys at a time"])
        self._map.index_new_keys()
        self._complete_index()
        keys: list[str] = []
        most = self._state.limits.prefix_keys_max
        for candidates in self._map.index.ranges(op[1], None, RANGE_KEYS):
            keys += self._map.existing(candidates)[0]
            self._listed += len(candidates)
            if len(keys) > most:
                break
        self._state.reply_bytes += PASSED_KEY_BYTES * min(len(keys), most)
        if len(keys) <= most:
            return FewKeys(keys, None)
        text = f"more than {most} keys have this prefix: too many for a pipeline or transaction; use kv.{call}()"
        return FewKeys([], [E_TOO_LARGE, text])

    def delete_prefix(self, op: list[Any]) -> Any:
        """Delete the keys with a prefix.

        Raises:
            Unfinished: Keys are left for the next turn. That happens only if the store has no other operation in this
                frame.
        """
        if self._state.alone and self._state.undo is None and list(map(type, op)) == [int, str]:
            return self._delete_slice(op[1])
        keys, error = self._few_keys(op, "delete_prefix")
        for key in keys:
            self._state.change(key, None)
        return error or len(keys)

    def _delete_slice(self, prefix: str) -> int:
        """Delete the next slice of keys with a prefix. Raise Unfinished until the last one, then return the total."""
        deleted, after = self._deletion or Deletion()
        slice_keys = self._state.limits.delete_slice
        self._map.index_new_keys()
        if self._map.index.missing > DELETE_SLICE:
            self._map.index.work(2 * DELETE_SLICE)
        else:
            self._map.index.complete()
            ranges = self._map.index.ranges(prefix, after, min(RANGE_KEYS, slice_keys))
            candidates = list(islice(chain.from_iterable(ranges), slice_keys))
            for start in range(0, len(candidates), CACHED_KEYS):
                keys, stored = self._map.existing(candidates[start : start + CACHED_KEYS])
                self._delete_all(keys, stored)
                self._state.changes.settle()
                deleted += len(keys)
            if candidates:
                self._map.index.cut(candidates[0], candidates[-1])
            if len(candidates) < slice_keys:
                self._deletion = None
                return deleted
            after = candidates[-1]
        self._deletion = Deletion(deleted, after)
        raise Unfinished

    def _delete_all(self, keys: list[str], stored: list[bytes]) -> None:
        """Delete keys that exist, as `StoreState.change` would, column by column, but leave the index to the caller."""
        if self._state.scans:
            for key, old in zip(keys, stored, strict=True):
                self._state.scans.preserve(key, old, deleted=True)
        for key in list(filter(self._state.leases.owner.__contains__, keys)) if self._state.leases.owner else ():
            self._state.leases.release(key)
        self._map.remove_all(keys)
        self._state.usage.size_bytes -= total_size(keys, stored)
        self._state.revision += len(keys)
        self._state.changes.latest += chain.from_iterable(zip(keys, repeat(b"")))
        self._state.changes.replaced += stored
