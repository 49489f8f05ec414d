"""List the changes of keys in a history, by replaying it and reading the store's own record of changes.

The commands in the log cannot tell what has changed: a comparison may have failed, a retry is ignored, and a prefix
delete names no key. Memory holds one state, a few logs and the changes of one entry.
"""

import math
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

from zcluster.admin.archive.format import Base, Chain
from zcluster.admin.archive.replay import Replay, Source, replay_from
from zcluster.base.types import Index
from zcluster.base.wire import OP_EXPIRE
from zcluster.errors import DamagedBackup
from zcluster.machines.kv.history import Block
from zcluster.machines.service import Routes

STATES_MAX: Final = 10
_PUTS_MAX: Final = 100_000


class Query(NamedTuple):
    """The changes to list. Both times are included."""

    prefix: str
    since_ms: float = -math.inf
    until_ms: float = math.inf


class Change(NamedTuple):
    """One change, made by the entry `entry`. `operation` is "put", "delete" or "expire"."""

    entry: Index
    time_ms: int
    operation: str
    key: str


class Position(NamedTuple):
    entry: Index
    time_ms: int


class Gap(NamedTuple):
    """The changes after `start`, up to and including `end`, are unknown. Without `end`, all later ones are."""

    start: Position
    end: Position | None


class Undo:
    """Finds the states that undo the changes of one history, which it gets in order.

    Attributes:
        before_all: the index before the first put or deletion.
        before_deletions: indices whose states, taken from last to first, give each deleted key its last value. A key
            that was put after one of them needs the next. Beyond STATES_MAX, the list is incomplete.
    """

    def __init__(self) -> None:
        self.before_all: Index | None = None
        self.before_deletions: list[Index] = []
        self.has_puts = False
        self._put_at: dict[int, Index] = {}  # by the hash of the key, since the first deletion
        self._unknown_until: Index = 0  # up to this entry, any key may have been put

    def add(self, change: Change) -> None:
        if change.operation == "expire":  # a restored key would expire again at once
            return
        before = change.entry - 1
        self.before_all = self.before_all or before
        self.has_puts |= change.operation == "put"
        states = self.before_deletions
        if change.operation == "delete":
            put_at = max(self._unknown_until, self._put_at.get(hash(change.key), 0))
            if not states or (states[-1] < min(put_at, before) and len(states) <= STATES_MAX):
                states.append(before)
        elif len(self._put_at) >= _PUTS_MAX:
            self.forget_until(change.entry)
        elif states:
            self._put_at[hash(change.key)] = change.entry

    def forget_until(self, entry: Index) -> None:
        self._put_at.clear()
        self._unknown_until = entry


def list_changes(source: Source, query: Query, found: Callable[[Change | Gap], None]) -> list[str]:
    """Pass a history's changes and gaps to `found`, in the order of the log. Return the damage that was met."""
    history = source.history
    if not history.head.bases:
        return list(history.doubts)
    listing = _Listing(source, query, found)
    for chain, bases in history.stretches():
        listing.follow(chain, bases)
    listing.finish()
    return list(dict.fromkeys([*history.doubts, *listing.problems]))


class _Listing:
    """A walk through one history. Each entry up to `_done` is listed, named as a gap, or outside the query's times."""

    def __init__(self, source: Source, query: Query, found: Callable[[Change | Gap], None]) -> None:
        self.problems: list[str] = []
        self._source = source
        self._query = query
        self._found = found
        head = source.history.head
        self._done = Position(head.bases[0].index, head.bases[0].time_ms)
        self._is_past_until = False
        has_setbacks = any(chain.setbacks for chain in head.chains)
        self._replayed = Query(query.prefix) if has_setbacks else query  # after a setback, a time may come again

    def follow(self, chain: Chain, bases: Sequence[Base]) -> None:
        """List the changes of one chain. After damage, go on from the next base."""
        if self._is_past_until:
            return
        if max(chain.last_ms, bases[-1].time_ms) < self._replayed.since_ms:
            self._done = Position(chain.last_index, max(chain.last_ms, chain.until_ms, bases[-1].time_ms))
            return
        earlier = [base for base in bases if base.time_ms < self._replayed.since_ms]
        damaged_after = -1
        for base in [*reversed(earlier), *bases[len(earlier) :]]:
            if base.index <= damaged_after:
                continue
            if base.time_ms > self._replayed.until_ms:
                self._skip_to(base)
                self._is_past_until = True
                return
            replay = None
            try:
                with replay_from(self._source, base) as replay:
                    self._skip_to(base)
                    self._list(replay, chain)
                return
            except DamagedBackup as damage:
                self.problems.append(str(damage))
                damaged_after = damaged_after if replay is None else replay.index

    def finish(self) -> None:
        """Name the gap at the history's end, if it has one."""
        history = self._source.history
        last_index = max(chain.last_index for chain in [*history.head.chains, history.stretches()[-1][0]])
        if not self._is_past_until and (history.doubts or last_index > self._done.entry):
            self._name(Gap(self._done, None))

    def _skip_to(self, base: Base) -> None:
        if base.index > self._done.entry:
            gap = Gap(self._done, end := Position(base.index, base.time_ms))
            self._done = end
            self._name(gap)

    def _name(self, gap: Gap) -> None:
        is_earlier = gap.end is not None and gap.end.time_ms < self._replayed.since_ms
        if not is_earlier and gap.start.time_ms <= self._replayed.until_ms:
            self._found(gap)

    def _list(self, replay: Replay, chain: Chain) -> None:
        query, observer = self._query, _Observer(replay)

        def after_entry() -> None:
            changes = observer.take(query.prefix)
            if replay.index > self._done.entry:
                self._done = Position(replay.index, replay.time_ms)
                if query.since_ms <= replay.time_ms <= query.until_ms:
                    for change in changes:
                        self._found(change)

        replay.advance(chain, chain.last_index, lambda _, time_ms: time_ms <= self._replayed.until_ms, after_entry)
        self._is_past_until = replay.index < chain.last_index


class _Observer:
    """Reads the changes that a replay's store records for its watchers, and tells expiries from deletions."""

    def __init__(self, replay: Replay) -> None:
        self._replay = replay
        self._store = replay.machine.kv
        self._revision = self._store.revision
        self._evicted: list[tuple[Block, int]] = []  # one entry may change more keys than the store remembers
        self._store.changes.evicted = self._evicted
        self._expired: set[int] = set()
        self._intercept_expiries()

    def _intercept_expiries(self) -> None:
        store, expire = self._store, self._store.handlers()[OP_EXPIRE]

        def noting_revisions(op: list[Any]) -> Any:
            before = store.revision
            result = expire(op)
            self._expired.update(range(before + 1, store.revision + 1))
            return result

        self._version = self._replay.machine.version
        store.add_routes(Routes(logged={OP_EXPIRE: noting_revisions}, queries={}, steps={}))

    def take(self, prefix: str) -> list[Change]:
        """Return the changes of the entry that was just applied."""
        if self._replay.machine.version != self._version:  # the store has made new tables of handlers
            self._intercept_expiries()
        after, self._revision = self._revision, self._store.revision
        if after == self._revision:
            return []
        index, time_ms = self._replay.index, self._replay.time_ms
        changes = [
            Change(index, time_ms, "put" if stored else "expire" if revision in self._expired else "delete", key)
            for block in [*(block for block, _ in self._evicted), *self._store.changes.blocks(after)]
            for revision, key, stored, _ in block.records(after)
            if key.startswith(prefix)
        ]
        self._evicted.clear()
        self._expired.clear()
        return changes
