"""Values of elections: live peers, leader stickiness, the election timer, and the votes.

**Peers.** Each start of a replica is a new *incarnation*, with a higher number. Messages of older ones are dropped. A
death certificate names an incarnation: it silences that one and those before it, not its successor.

**Leader stickiness.** A replica that hears from a leader promises it one election timeout without a vote for another
candidate; the leader's lease rests on a majority of such promises, counted from its *send* time, so that it ends first.
A promise belongs to one incarnation of one replica. It ends early only with proof that this process has exited (a death
certificate). A restarted replica does not remember its promise, so `hold` refuses all candidates.

**The election timer.** Normal timeouts are drawn from [1, 1.5) election timeouts. With a certificate the survivors
campaign in rank order a few milliseconds apart. They still ask for pre-votes first: that costs one round trip without
any disk, and keeps a certificate holder from deposing a leader it has not heard of.

**Slow links.** Hurried retries come long before a slow link delivers an answer, so they must cost no term. A candidate
that no voter has refused repeats its request, and begins no new election before a timeout has passed. A survivor that
yields to a better one waits the longer, the later that one's request has come.

**Slow disks.** An election waits for eight syncs in a row before its first commit, however long they take. A vote alone
takes three, which may last longer than an election timeout. A new term must not void the votes that are on their way.
So a replica neither asks for nor gives a pre-vote while it writes a term or a vote. And a candidate that has timed out
goes on counting votes until it wins a pre-vote. Its voters send their votes before they give such a pre-vote, so it
wins the election first.

**Votes.** A voter whose log may have lost its end in a power cut (weak durability) is *suspect*: it may have forgotten
entries that it once acknowledged, so its vote does not prove that the candidate has them. See `Votes`. Only a
later term ends the suspicion, so a suspect follower asks its leader for one (`Core.needs_new_term`).

Does not live here: who may be voted for, who is a member (`membership`), terms, messages.
"""

from collections.abc import Collection, Iterable
from typing import Final, Protocol

from zcluster.base.types import MS, NEVER, NO_REPLICA, Nanoseconds, ReplicaId, Term
from zcluster.consensus import quorum
from zcluster.consensus.api import Certificate
from zcluster.consensus.membership import REPLICA_ID_MAX

RANK_STEP: Final[Nanoseconds] = 8 * MS
RANK_JITTER: Final[Nanoseconds] = 4 * MS
HURRIED_PRE_VOTE: Final[Nanoseconds] = 6 * MS
HURRIED_VOTE: Final[Nanoseconds] = 40 * MS
"""Interval of hurried retries, times the number of the attempt. A vote waits for disks, a pre-vote does not."""


class Peers:
    """The incarnations of the peers of replica `own`.

    Attributes:
        newest: replica -> the newest incarnation that was heard.
        lost: replica -> the newest incarnation that has provably exited.
        same_clock: the replicas whose newest incarnation is known to read this replica's clock.
    """

    __slots__ = ("_own", "lost", "newest", "same_clock")

    def __init__(self, own: ReplicaId) -> None:
        self._own = own
        self.newest: dict[ReplicaId, int] = {}
        self.lost: dict[ReplicaId, int] = {}
        self.same_clock: set[ReplicaId] = set()

    def could_be(self, replica: ReplicaId, incarnation: int) -> bool:
        """Whether this can be an incarnation of another replica at all."""
        return replica != self._own and 1 <= replica <= REPLICA_ID_MAX and incarnation >= 0

    def exited(self, replica: ReplicaId, incarnation: int) -> None:
        """Record that this incarnation of a peer has provably exited."""
        self.lost[replica] = max(incarnation, self.lost.get(replica, -1))

    def is_dead(self, replica: ReplicaId, incarnation: int) -> bool:
        """Whether that incarnation has provably exited; a later one's exit proves it too."""
        return self.lost.get(replica, -1) >= incarnation

    def is_gone(self, replica: ReplicaId) -> bool:
        """Whether its newest incarnation, as far as is known, has provably exited."""
        return self.is_dead(replica, self.newest.get(replica, 0))

    def rank(self, voters: Iterable[ReplicaId]) -> int:
        """How many voters with lower ids are not known dead."""
        return sum(1 for voter in voters if voter < self._own and not self.is_gone(voter))


class Uniform(Protocol):
    """The part of `random.Random` that the timer uses."""

    def random(self) -> float: ...


class Votes:
    """The answers to one (pre-)candidate; the first answer of each voter counts.

    A suspect grant, the candidate's own included, counts only if every voter grants. Then the candidate's log holds
    whatever is left on any disk, and nothing that some replica has applied is ever replaced by something else.

    A voter is suspect only towards candidates whose last term is not above every term it had known before the power
    cut. It never acknowledged anything in a higher term, and an entry of a higher term was written by a leader that
    held all that was committed before (§5.4.3), so what the voter has lost does not matter to such a candidate.
    """

    __slots__ = ("_given", "_sound")

    def __init__(self) -> None:
        self._given: dict[ReplicaId, bool] = {}
        self._sound: dict[ReplicaId, bool] = {}  # the same, with each suspect grant as a refusal

    def __contains__(self, voter: ReplicaId) -> bool:
        return voter in self._given

    def count(self, voter: ReplicaId, granted: bool, suspect: bool) -> None:
        if voter not in self._given:
            self._given[voter] = granted
            self._sound[voter] = granted and not suspect

    def answered(self, voters: Collection[ReplicaId]) -> int:
        """Return how many voters have answered."""
        return sum(voter in self._given for voter in voters)

    def result(self, voters: Collection[ReplicaId], needed: int = 0) -> str:
        """Return quorum.WON, LOST or PENDING. Only the votes of voters count.

        `needed`: the number of sound grants that wins; 0 means a majority.
        """
        by_quorum = quorum.vote_result(self._sound, voters, quorum=needed)
        if by_quorum != quorum.LOST:
            return by_quorum
        return quorum.vote_result(self._given, voters, everyone=True)


class LeaderStickiness:
    """The promise not to vote against a leader: which leader, in which term, and until when."""

    __slots__ = ("_peers", "incarnation", "leader", "term", "until")

    def __init__(self, peers: Peers) -> None:
        self._peers = peers
        self.leader: ReplicaId = NO_REPLICA
        self.incarnation = 0
        self.term: Term = 0
        self.until: Nanoseconds = 0

    def heard(self, leader: ReplicaId, incarnation: int, term: Term, until: Nanoseconds) -> None:
        """Record the promise to a leader that was just heard, in place of any earlier one.

        A newer leader's election proves that older leases are over, so one promise is enough.
        """
        self.leader, self.incarnation, self.term, self.until = leader, incarnation, term, until

    def hold(self, until: Nanoseconds) -> None:
        """Refuse all candidates until this time, because a previous incarnation may have made a promise."""
        self.heard(NO_REPLICA, 0, 0, until)

    def binds(self, now: Nanoseconds) -> bool:
        return now < self.until and not self._peers.is_dead(self.leader, self.incarnation)

    def certificate(self) -> Certificate | None:
        """Proof that the promise is void, for other replicas that made the same one."""
        if self.leader != NO_REPLICA and self._peers.is_dead(self.leader, self.incarnation):
            return (self.leader, self.incarnation)
        return None


class ElectionTimer:
    """Draws election timeouts.

    Attributes:
        attempts: the number of campaigns since a leader was last known.
        hurried: the last leader is provably dead, or all replicas may have been restarted.
    """

    __slots__ = ("_first_attempt_at", "_rng", "_yielded_to", "attempts", "election_timeout", "hurried")

    def __init__(self, rng: Uniform, election_timeout: Nanoseconds) -> None:
        self._rng = rng
        self.election_timeout = election_timeout
        self.attempts = 0
        self.hurried = False
        self._first_attempt_at: Nanoseconds = NEVER
        self._yielded_to: set[ReplicaId] = set()

    def settle(self) -> None:
        """Reset the timer, because a leader is known."""
        self.attempts = 0
        self.hurried = False
        self._first_attempt_at = NEVER
        self._yielded_to.clear()

    def count_attempt(self, now: Nanoseconds) -> None:
        self.attempts += 1
        self._first_attempt_at = min(self._first_attempt_at, now)

    def timeout(self) -> Nanoseconds:
        """Draw a delay of [1, 1.5) election timeouts. Source: Raft paper §5.2."""
        return self._between(self.election_timeout, self.election_timeout * 3 // 2)

    def by_rank(self, rank: int) -> Nanoseconds:
        """The delay of a survivor by its rank; the first one does not wait."""
        return rank * RANK_STEP + self._between(0, RANK_JITTER) if rank else 0

    def yields_to(self, to: ReplicaId) -> bool:
        """Whether to let another survivor go first. Once for each: if it reaches too few, this replica must not wait
        for it for ever."""
        first = to not in self._yielded_to
        self._yielded_to.add(to)
        return first

    def yield_delay(self, now: Nanoseconds) -> Nanoseconds:
        """Time for another survivor, whose request has just come, to be elected: two syncs and two round trips.

        Hurried survivors begin together, so the request has been on its way since about this replica's first attempt.
        """
        if not self.hurried:
            return self.election_timeout
        link_delay = max(0, now - self._first_attempt_at)
        return self._between(2 * HURRIED_VOTE, 3 * HURRIED_VOTE) + min(4 * link_delay, self.election_timeout)

    def retry(self, *, pre_vote: bool) -> Nanoseconds:
        """How long to wait for votes. A failed pre-vote costs little and is repeated sooner."""
        if self.hurried:
            pace = (HURRIED_PRE_VOTE if pre_vote else HURRIED_VOTE) * min(self.attempts, 16)
            return min(self._between(pace, 2 * pace), self.timeout())
        if pre_vote:
            return self._between(self.election_timeout // 4, self.election_timeout // 2)
        return self.timeout()

    def _between(self, low: Nanoseconds, high: Nanoseconds) -> Nanoseconds:
        return low + int(self._rng.random() * (high - low))
