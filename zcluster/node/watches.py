"""Watches: clients that wait for changes of keys with a prefix. Long polls, served by the leader. Pure.

    WATCH [number, prefix, revision]    "what has changed after this revision?"
      |
      +-- there are changes already, or so many to look through that this takes more than one turn --+
      |                                                                                              v
      +--> waits --- a change, or its revision is about to leave the history ---> RESULT [up to, changes]
      |                                                                           the client goes on from `up to`
      +-- its revision has left the history, or was never reached ------------> RESULT [another revision, nil]

**Every change once, in order.** An answer holds all changes between the revision that was asked for and `up to`, which
the client asks from next; whatever gets lost on the way is asked for again. No answer depends on what this server
remembers of a client, so any leader can give the next one. What is told is committed. Who no longer leads sends all
that wait to the new leader.

**A reader costs nothing but its question.** Nothing is kept for a slow one: the history is the only buffer. Who waits
has seen everything up to one common revision, so a turn's changes are matched once, by one look-up for each length of
prefix, whatever the number of watchers, and all that wait for the same prefix get the same bytes.

A question takes the place of the same client's earlier one with that number. Clients repeat theirs after some seconds
of silence, so one that is older than SILENT_MAX belongs to nobody.

Not here: the history (`machines`), and whether this replica leads.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from typing import Any, Final

import msgspec

from zcluster import wire
from zcluster.errors import InvalidInput
from zcluster.machines.history import History
from zcluster.node.requests import Waiter
from zcluster.types import MS, Nanoseconds

ANSWER_CHANGES: Final = 2_500
ANSWER_BYTES: Final = 1 << 20
"""An answer ends with the change that reaches either."""
LOOK_MAX: Final = 5_000
"""Changes of the past that a turn looks through for those who are behind."""
ANSWERS_A_TURN: Final = 1_000
SILENT_MAX: Final[Nanoseconds] = 30_000 * MS
NEAR: Final = 8
"""Changes that a quiet watcher may be behind, however short the history is."""

Answer = tuple[Waiter, bytes]


class _WatchRequest(msgspec.Struct, frozen=True, array_like=True, gc=False):
    number: int
    prefix: str
    revision: int


_decode = msgspec.msgpack.Decoder(_WatchRequest).decode


class Watch:
    """A question that waits for its answer. `key`: (client, its number for the watch)."""

    __slots__ = ("asked_at", "key", "prefix", "revision", "waiter")

    def __init__(self, waiter: Waiter, number: int, prefix: str, revision: int, now: Nanoseconds) -> None:
        self.waiter = waiter
        self.key = waiter[0], number
        self.prefix = prefix
        self.revision = revision
        self.asked_at = now


def decode_watch(waiter: Waiter, body: bytes, now: Nanoseconds) -> Watch:
    """The body of a WATCH request. Raises: InvalidInput."""
    try:
        asked = _decode(body)
    except wire.DecodeError as error:
        raise InvalidInput(f"not a watch: {error}") from None
    if asked.revision < 0:
        raise InvalidInput(f"a watch begins after revision 0 or later, not {asked.revision}")
    return Watch(waiter, asked.number, asked.prefix, asked.revision, now)


class _Found:
    """Changes for one prefix, as an answer has them. `up_to`: set once the answer is large enough."""

    __slots__ = ("changes", "size_bytes", "up_to")

    def __init__(self) -> None:
        self.changes: list[Any] = []
        self.size_bytes = 0
        self.up_to = 0

    def add(self, revision: int, key: str, value: bytes | None) -> None:
        self.changes += (revision, key, value)
        self.size_bytes += len(key) + len(value or b"")
        if self.size_bytes >= ANSWER_BYTES or len(self.changes) >= 3 * ANSWER_CHANGES:
            self.up_to = revision


class Watches:
    """All questions that wait at one leader.

    Attributes:
        asked: by key, those that were asked first come first.
        behind: to be compared with the history, also in the next turn; some may be answered or replaced already.
        answered: their answers leave in this turn and the next ones.
    """

    def __init__(self, watchers_max: int) -> None:
        self._watchers_max = watchers_max
        self._reset()

    def _reset(self) -> None:
        self.asked: OrderedDict[tuple[bytes, int], Watch] = OrderedDict()
        self.behind: deque[Watch] = deque()
        self.answered: deque[Answer] = deque()
        self._waiting: dict[str, dict[Watch, None]] = {}  # by prefix: those that have seen everything up to `_seen`
        self._lengths: dict[int, int] = {}  # length -> so many of these prefixes have it
        self._seen = 0
        self._oldest = 0  # nobody waits with an older revision

    def ask(self, watch: Watch) -> bool:
        """Returns: whether there was room."""
        former = self.asked.get(watch.key)
        if former is not None and watch.waiter[1] < former.waiter[1]:
            return True  # overtaken on the way: datagrams and the connection keep no order between them
        self.asked.pop(watch.key, None)
        if former is not None and (former.prefix, former.revision) == (watch.prefix, watch.revision):
            former.waiter, former.asked_at = watch.waiter, watch.asked_at
            watch = former  # it keeps its place
        else:
            if former is not None:
                self._wait_no_more(former)
            while self.asked and watch.asked_at - next(iter(self.asked.values())).asked_at >= SILENT_MAX:
                self._wait_no_more(self.asked.popitem(last=False)[1])
            if len(self.asked) >= self._watchers_max:
                return False
            self.behind.append(watch)
        self.asked[watch.key] = watch
        return True

    def clear(self) -> list[Waiter]:
        """Forget everything. Returns: who waited."""
        waiters = [watch.waiter for watch in self.asked.values()] + [waiter for waiter, _ in self.answered]
        self._reset()
        return waiters

    def answers(self, history: History) -> list[Answer]:
        """What can be said by now, as much as one turn should; to be asked in every turn."""
        if self._waiting and self._seen < history.last:
            if self._seen < history.first:  # more has changed in one turn than the history holds
                self.behind += [watch for same in self._waiting.values() for watch in same]
                self._waiting, self._lengths = {}, {}
            else:
                self._match(history)
        self._seen = history.last
        if self.behind:
            self._look(history)
        margin = max(NEAR, (history.last - history.first) // 2)
        if self._waiting and self._oldest < history.last - margin:
            self._tell_progress(history.last, history.last - margin)
        return [self.answered.popleft() for _ in range(min(len(self.answered), ANSWERS_A_TURN))]

    def _match(self, history: History) -> None:
        """Answer those that wait for what has changed since the last turn."""
        waiting, lengths = self._waiting, sorted(self._lengths)
        found: dict[str, _Found] = {}
        for revision, key, value in history.recent(self._seen):
            for length in lengths:
                if length > len(key):
                    break
                prefix = key[:length]
                if prefix in waiting:
                    if prefix not in found:
                        found[prefix] = _Found()
                    if not found[prefix].up_to:
                        found[prefix].add(revision, key, value)
        for prefix, changes in found.items():
            body = wire.encode([changes.up_to or history.last, changes.changes])
            for watch in list(waiting[prefix]):
                self._answer(watch, body)

    def _look(self, history: History) -> None:
        """Look for what those that are behind have missed."""
        first, last, room = history.first, history.last, LOOK_MAX
        while self.behind and room > 0:
            watch = self.behind.popleft()
            if self.asked.get(watch.key) is not watch:
                continue
            if not first <= watch.revision <= last:
                self._answer(watch, wire.encode([first if watch.revision < first else last, None]))
                continue
            up_to, changes = history.after(watch.revision, watch.prefix, LOOK_MAX)
            room -= up_to - watch.revision + 1
            if changes or up_to < last:
                self._answer(watch, wire.encode([up_to, changes]))
            else:
                self._wait(watch)

    def _tell_progress(self, last: int, until: int) -> None:
        """Let those go on from `last` whose revision is before `until`: it would leave the history some day."""
        body = wire.encode([last, []])
        for watch in [watch for same in self._waiting.values() for watch in same if watch.revision < until]:
            self._answer(watch, body)
        self._oldest = min((watch.revision for same in self._waiting.values() for watch in same), default=last)

    def _answer(self, watch: Watch, body: bytes) -> None:
        self.answered.append((watch.waiter, body))
        del self.asked[watch.key]
        self._wait_no_more(watch)

    def _wait(self, watch: Watch) -> None:
        if not self._waiting or watch.revision < self._oldest:
            self._oldest = watch.revision
        if watch.prefix not in self._waiting:
            self._waiting[watch.prefix] = {}
            self._lengths[len(watch.prefix)] = self._lengths.get(len(watch.prefix), 0) + 1
        self._waiting[watch.prefix][watch] = None

    def _wait_no_more(self, watch: Watch) -> None:
        same = self._waiting.get(watch.prefix, {})
        if watch not in same:
            return
        del same[watch]
        if not same:
            del self._waiting[watch.prefix]
            self._lengths[len(watch.prefix)] -= 1
            if not self._lengths[len(watch.prefix)]:
                del self._lengths[len(watch.prefix)]
