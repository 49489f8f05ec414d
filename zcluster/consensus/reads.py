"""Quorum rounds of one leadership: batched read barriers, the lease, and what bounded reads rest on.

A *round* is one set of heartbeats with one number. A majority's replies prove that no other leader had been elected
when the round was sent; so whatever was committed then covers every write acknowledged before.

    read A --+                      read B, C -- wait --+
             v                                          v
        round 7 sent ---- majority replied ------- round 8 sent ---- majority replied
                          A is answered                              B and C are answered

Reads that arrive while a round is out wait for the next one, together. Without a commit in the current term no read
joins a round: the leader does not know yet what its predecessors acknowledged (thesis §6.4).

A quorum that answers also promises to elect no other leader for an election timeout. If it reads the leader's clock,
the round therefore serves the reads that arrive within CONFIRMED_FOR as well (`Rounds.serves_until`).

Does not live here: which followers replied (`leader`), the messages, the clock.
"""

from collections import deque
from typing import Final, NamedTuple

from zcluster.base.types import CONFIRMED_FOR, Index, Nanoseconds

OPEN_ROUNDS_MAX: Final = 64


class Round(NamedTuple):
    """One round of heartbeats, with the `tokens` of the reads that it confirms.

    `commit_index` is the one known when the round was sent, and 0 before the first commit of the term.
    """

    number: int
    sent_at: Nanoseconds
    commit_index: Index
    tokens: list[int]


class Rounds:
    """The rounds of one leadership. `confirmed`: the last round that a majority answered."""

    __slots__ = ("_open", "_outdated", "_reads_out", "confirmed", "latest", "lease_ended", "serves_until", "waiting")

    def __init__(self) -> None:
        self.latest = 0
        self.confirmed: Round | None = None
        self.lease_ended = False
        self.serves_until: Nanoseconds = 0  # before this, a read needs only the lease
        self._outdated = 0  # number of the last round that was sent to other members or processes
        self.waiting: list[int] = []
        self._open: deque[Round] = deque()
        self._reads_out = 0  # number of the last round that carries reads

    def open(self, now: Nanoseconds, commit_index: Index) -> int:
        """Start a round at `now` and give it the waiting reads (unless `commit_index` is 0). Returns its number."""
        self.latest += 1
        tokens: list[int] = []
        if len(self._open) >= OPEN_ROUNDS_MAX:
            tokens = self._open.popleft().tokens  # a later round serves earlier reads as well
        if commit_index and self.waiting:
            tokens = tokens + self.waiting
            self.waiting = []
        if tokens:
            self._reads_out = self.latest
        self._open.append(Round(self.latest, now, commit_index, tokens))
        return self.latest

    def confirm(self, number: int) -> list[tuple[int, Index]]:
        """A majority answered round `number` or a later one. Returns the reads that may be served: (token, index)."""
        served: list[tuple[int, Index]] = []
        rounds = self._open
        while rounds and rounds[0].number <= number:
            self.confirmed = done = rounds.popleft()
            for token in done.tokens:
                served.append((token, done.commit_index))
        return served

    @property
    def may_serve_longer(self) -> bool:
        """Whether the last confirmed round has yet to count for `serves_until`."""
        return self.confirmed is not None and self.serves_until < self.confirmed.sent_at + CONFIRMED_FOR

    def confirm_on_one_clock(self, number: int) -> None:
        """A quorum that shares the leader's clock has answered round `number` or a later one."""
        if self.confirmed is not None and self._outdated < self.confirmed.number <= number:
            self.serves_until = self.confirmed.sent_at + CONFIRMED_FOR

    def outdate(self) -> None:
        """Let the rounds sent so far serve only the reads that they carry."""
        self._outdated = self.latest
        self.serves_until = 0

    @property
    def unconfirmed(self) -> bool:
        """Whether any round still waits for the replies of a majority."""
        return bool(self._open)

    @property
    def reads_due(self) -> bool:
        """Reads wait and no round with reads is out."""
        return bool(self.waiting) and not (self._open and self._open[0].number <= self._reads_out)

    def lease_holds(self, now: Nanoseconds, span: Nanoseconds) -> bool:
        """Return whether no other leader can have been elected by `now`, counting from the last confirmed round's
        sending.
        """
        return not self.lease_ended and self.confirmed is not None and now < self.confirmed.sent_at + span

    def unanswered(self) -> list[int]:
        """The tokens that get no answer if leadership ends now."""
        return [token for round_ in self._open for token in round_.tokens] + self.waiting


class Confirmed:
    """What bounded reads rest on: the last round of any leader that is known here to be confirmed.

    sent_at: when it was sent. commit_index: as known then; 0 before there was any.
    """

    __slots__ = ("commit_index", "sent_at")

    def __init__(self) -> None:
        self.sent_at: Nanoseconds = 0
        self.commit_index: Index = 0

    def own(self, round_: Round | None) -> None:
        """Record a confirmed round of this replica's own leadership."""
        if round_ is not None and round_.commit_index:
            self.sent_at, self.commit_index = round_.sent_at, round_.commit_index

    def told(self, sent_at: Nanoseconds, commit_index: Index, now: Nanoseconds) -> None:
        """Record a confirmed round that a heartbeat reports. An overtaken message or a future time is ignored."""
        if commit_index and self.sent_at < sent_at <= now:
            self.sent_at, self.commit_index = sent_at, commit_index

    def index(self, now: Nanoseconds, bound: Nanoseconds) -> Index | None:
        """Index that must be applied before a read at most `bound` stale; None if that is not known."""
        if self.commit_index == 0 or now - self.sent_at > bound:
            return None
        return self.commit_index
