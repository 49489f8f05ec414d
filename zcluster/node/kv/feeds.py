"""The changes of each watched prefix that its watchers have not read yet. Pure; used by `node.kv.watches`.

    new changes --FeedIndex.match--> Feed <--backfill-- the history and its trail, for a watch that begins in the past

A *feed* holds only the changes of its own prefix. So changes of other keys cost the feed's watchers nothing. They evict
unread changes only if all feeds together exceed `watches.FEEDS_BYTES_MAX`.
"""

from bisect import bisect_right
from collections import Counter
from collections.abc import Iterable, Iterator
from operator import itemgetter
from typing import Any, Final

from zcluster.machines.kv.history import REVISION_BYTES, ChangeHistory, Record
from zcluster.node.kv.trail import CHANGE_BYTES, Trail

ANSWER_CHANGES: Final = 2_500
ANSWER_BYTES: Final = 1 << 20
"""An answer ends with the change that makes it reach ANSWER_CHANGES or ANSWER_BYTES."""

_revision: Final = itemgetter(0)


class Feed:
    """All changes after revision `floor` of the keys that start with `prefix`.

    Attributes:
        previous: Whether the feed's watchers want the replaced values too.
        puts, size_bytes: The number and total size of the records, not counting deletions. Deletions need no bound,
            because there cannot be more of them than the store had keys. Also, a watcher must receive every deletion of
            a `delete_prefix`.
    """

    __slots__ = ("floor", "prefix", "previous", "puts", "records", "size_bytes")

    def __init__(self, prefix: str, previous: bool, floor: int) -> None:
        self.prefix = prefix
        self.previous = previous
        self.floor = floor
        self.records: list[Record] = []
        self.puts = self.size_bytes = 0

    @property
    def memory_bytes(self) -> int:
        return self.size_bytes + CHANGE_BYTES * self.puts

    def add(self, record: Record) -> None:
        """Append a change. If its value is no longer known, it cannot be reported, so restart the feed after it."""
        revision, key, stored, replaced = record
        if stored is None or (replaced is None and self.previous):
            self.drop(revision)
            self.floor = revision
            return
        if not self.previous:
            record, replaced = (revision, key, stored, None), None
        self.records.append(record)
        if stored:
            self.puts += 1
            self.size_bytes += len(key) + max(len(stored), len(replaced or b""))

    def drop(self, up_to: int) -> None:
        """Forget the changes up to a revision."""
        self._drop_first(self.position(up_to))

    def _drop_first(self, count: int) -> None:
        if not count:
            return
        self.floor = self.records[count - 1][0]
        if count == len(self.records):
            self.puts = self.size_bytes = 0
        else:
            sizes = [_size(record) for record in self.records[:count] if record[2]]
            self.puts -= len(sizes)
            self.size_bytes -= sum(sizes)
        del self.records[:count]

    def limit(self, history: ChangeHistory) -> None:
        """Drop the oldest changes while the feed exceeds the history's limits, but keep all that the history has."""
        puts, size_bytes, count = self.puts, self.size_bytes, 0
        for record in self.records:
            if (puts <= history.changes_max and size_bytes <= history.bytes_max) or record[0] > history.first:
                break
            count += 1
            if record[2]:
                puts, size_bytes = puts - 1, size_bytes - _size(record)
        self._drop_first(count)

    def prepend(self, older: Feed, up_to: int) -> None:
        """Extend this feed into the past with the records of `older`, which is complete up to revision `up_to`."""
        if not older.floor < self.floor <= up_to:
            return
        end = older.position(self.floor)
        overlap = [_size(record) for record in older.records[end:] if record[2]]
        self.records[:0] = older.records[:end]
        self.floor = older.floor
        self.puts += older.puts - len(overlap)
        self.size_bytes += older.size_bytes - sum(overlap)

    def position(self, revision: int) -> int:
        """Return the index of the first record after a revision."""
        return bisect_right(self.records, revision, key=_revision)

    def answer(self, start: int, last: int) -> tuple[int, list[Any]]:
        """Build one answer that begins with the record at position `start`.

        Return the revision up to which the answer is complete (at most `last`), and the flat list [revision, key,
        value, ...]. If `previous` is set, each value is followed by the value that it replaced.
        """
        changes: list[Any] = []
        size_bytes, end = 0, start
        for revision, key, stored, replaced in self.records[start : start + ANSWER_CHANGES]:
            changes += (revision, key, stored[REVISION_BYTES:] if stored else None)
            if self.previous:
                changes.append(replaced[REVISION_BYTES:] if replaced else None)
            end += 1
            size_bytes += len(key) + len(stored or b"") + len(replaced or b"")
            if size_bytes >= ANSWER_BYTES:
                break
        return last if end == len(self.records) else self.records[end - 1][0], changes


def _size(record: Record) -> int:
    _, key, stored, replaced = record
    return len(key) + max(len(stored or b""), len(replaced or b""))


class FeedIndex:
    """Feeds by prefix. Matching a change costs one look-up per distinct prefix length, however many feeds there are."""

    def __init__(self, feeds: Iterable[Feed] = ()) -> None:
        self._feeds: dict[str, list[Feed]] = {}  # at most two feeds per prefix: with and without previous values
        self._lengths: Counter[int] = Counter()
        for feed in feeds:
            self.add(feed)

    def get(self, prefix: str, previous: bool) -> Feed | None:
        return next((feed for feed in self._feeds.get(prefix, ()) if feed.previous == previous), None)

    def add(self, feed: Feed) -> None:
        self._feeds.setdefault(feed.prefix, []).append(feed)
        self._lengths[len(feed.prefix)] += 1

    def remove(self, feed: Feed) -> None:
        self._feeds[feed.prefix].remove(feed)
        if not self._feeds[feed.prefix]:
            del self._feeds[feed.prefix]
        self._lengths[len(feed.prefix)] -= 1
        if not self._lengths[len(feed.prefix)]:
            del self._lengths[len(feed.prefix)]

    def match(self, records: Iterable[Record]) -> Iterator[tuple[Feed, Record]]:
        """Yield each change with each feed that it belongs to."""
        feeds, lengths = self._feeds, sorted(self._lengths)
        for record in records:
            key = record[1]
            for length in lengths:
                if length > len(key):
                    break
                if key[:length] in feeds:
                    for feed in feeds[key[:length]]:
                        yield feed, record


def backfill(wanted: dict[Feed, int], trail: Trail) -> Iterator[int]:
    """Extend each feed back to its revision in `wanted`, as far as the changes are still known.

    One pass over the changes serves all feeds.

    Yields:
        The number of changes that a step has scanned. The feeds are updated only after the last step.
    """
    history = trail.history
    after, up_to = min(wanted.values()), max(feed.floor for feed in wanted)
    older = {feed: Feed(feed.prefix, feed.previous, revision) for feed, revision in wanted.items()}
    index = FeedIndex(older.values())
    for block in trail.blocks(after):
        if block.first >= up_to:
            break
        grown: set[Feed] = set()
        for feed, record in index.match(block.records(after)):
            if feed.floor < record[0] <= up_to:
                feed.add(record if record[2] is not None else _with_present_value(record, history))
                grown.add(feed)
        for feed in grown:
            feed.limit(history)
        yield block.last - max(block.first, after)
    for feed, past in older.items():
        feed.prepend(past, up_to)


def _with_present_value(record: Record, history: ChangeHistory) -> Record:
    """Fill in a value that the trail has dropped, if the key has not changed since."""
    revision, key, _, replaced = record
    stored = history.stored_now(key)
    if stored is None or int.from_bytes(stored[:REVISION_BYTES]) != revision:
        return record
    return revision, key, stored, replaced
