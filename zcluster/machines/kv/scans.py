"""Listings that span several pages and still show one revision of the store. Local to a replica, not replicated.

A scan copies nothing when it opens. Every stored value carries its revision, so a value that is not newer than the scan
is still the right one. Before the store overwrites or deletes such a value ahead of the scan's position, it hands the
value to `Scans.preserve`. A scan therefore costs memory only for keys that change while it runs.
"""

from collections.abc import Iterator
from heapq import heappop, heappush, merge
from itertools import chain, groupby, islice
from typing import Final

from zcluster.machines.kv.history import REVISION_BYTES

SCANS_MAX: Final = 1_000
"""Open scans of one replica. One more closes the least recently used, whose client starts again."""
IDLE_MS_MAX: Final = 30_000
"""A scan is closed when its client has not asked for a page for this much log time."""
MERGED_KEYS: Final = 500


class Scan:
    """The keys with a prefix, as they were at `revision`.

    Attributes:
        position: the key after which the last page began. That page can be asked for again, earlier ones cannot.
        paged_at: the store's revision when the last page was read.
        idle_since_ms: log time of the first entry after that; None: there was none yet.
    """

    __slots__ = ("_deleted", "_newer", "_preserved", "_taken", "idle_since_ms", "paged_at", "position", "prefix")

    def __init__(self, prefix: str, after: str | None, revision: int) -> None:
        self.prefix = prefix
        self.position = after
        self.paged_at = revision
        self.idle_since_ms: int | None = None
        self._newer = (revision + 1).to_bytes(REVISION_BYTES)  # stored values from this on were written later
        self._preserved: dict[str, bytes] = {}
        self._deleted: list[str] = []  # a heap of preserved keys that the store's index may have dropped
        self._taken: list[str] = []  # popped from that heap for the last page

    def preserve(self, key: str, stored: bytes, *, deleted: bool) -> None:
        """Keep a value that is about to be replaced, if a later page needs it."""
        if self.position is not None and key <= self.position:
            return
        if stored < self._newer:
            self._preserved[key] = stored
        if deleted and key in self._preserved:
            heappush(self._deleted, key)

    def can_page(self, after: str | None) -> bool:
        return self.position is None or (after is not None and after >= self.position)

    def candidates(self, after: str | None, indexed: Iterator[list[str]]) -> Iterator[list[str]]:
        """Begin a page: add the deleted keys to `indexed`, the sorted runs of the store's keys after `after`."""
        self.position, self.idle_since_ms = after, None
        for key in self._taken:
            heappush(self._deleted, key)
        self._taken = []
        if not self._deleted:
            return indexed
        keys = (key for key, _ in groupby(merge(chain.from_iterable(indexed), self._pop_deleted())))
        return iter(lambda: list(islice(keys, MERGED_KEYS)), [])

    def _pop_deleted(self) -> Iterator[str]:
        while self._deleted:
            key = heappop(self._deleted)
            if self.position is None or key > self.position:
                self._taken.append(key)
                yield key

    def rewind(self, keys: list[str], current: list[bytes | None]) -> list[bytes | None]:
        """Turn the current stored values of `keys` into those of the scan's revision; None: no such key."""
        newer, preserved = self._newer, self._preserved.get
        return [
            stored if stored is not None and stored < newer else preserved(key)
            for key, stored in zip(keys, current, strict=True)
        ]


class Scans(dict[tuple[int, int], Scan]):
    """Open scans by (the client's id for it, revision), least recently used first."""

    def keep(self, name: tuple[int, int], scan: Scan) -> None:
        self[name] = scan
        if len(self) > SCANS_MAX:
            del self[next(iter(self))]

    def preserve(self, key: str, stored: bytes, *, deleted: bool = False) -> None:
        """Tell the scans that a key's stored value is about to be replaced or deleted."""
        for scan in self.values():
            if key.startswith(scan.prefix):
                scan.preserve(key, stored, deleted=deleted)

    def close_idle(self, log_time_ms: int) -> None:
        """Close the scans that have been idle for over IDLE_MS_MAX, and start the idle time of those just used."""
        for name, scan in list(self.items()):
            if scan.idle_since_ms is None or log_time_ms < scan.idle_since_ms:
                scan.idle_since_ms = log_time_ms
            elif log_time_ms - scan.idle_since_ms > IDLE_MS_MAX:
                del self[name]
