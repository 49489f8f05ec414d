"""Quorums and ballots: arithmetic only, no state.

A ballot is (number, replica id), packed into one integer so that it orders, travels and is stored like a Raft term. No
two proposers ever use the same one, because the id is part of it; no proposer uses one twice, because it writes each
down before it asks for promises.

Paxos may have a smaller or a larger accept quorum than a majority (*flexible quorums*). Of five acceptors:

    accept quorum              2    3    4        of n acceptors
    may be down for a write    3    2    1        n - accept quorum
    promises for phase 1       4    3    2        n - accept quorum + 1
    disks lost, no write lost  1    2    3        accept quorum - 1

A new proposer needs both quorums: one that promises, and one that accepts. The setting belongs to the configuration of
the members, so all acceptors of a slot use the same value. With fewer voters than it says (on the way from one number
of members to another), all of them are the quorum.

Source: Howard, Malkhi, Spiegelman, "Flexible Paxos" (2016), which calls them phase-2 and phase-1 quorums.
Does not live here: who the voters are (`membership`), whose acknowledgement counts (`raft`, `leader`).
"""

from collections.abc import Collection, Iterable, Mapping
from typing import Final

from zcluster.base.types import ReplicaId, Term

ID_BITS: Final = 16

PENDING: Final = "pending"
WON: Final = "won"
LOST: Final = "lost"


def majority(voters: int) -> int:
    """Return the smallest number of voters that is more than half of them.

    >>> [majority(n) for n in (1, 2, 3, 4, 5)]
    [1, 2, 2, 3, 3]
    """
    return voters // 2 + 1


def reached_by_majority(values: Iterable[int]) -> int:
    """Return the highest value that a majority has reached, given one value per voter, or 0 without voters.

    Serves indices (what is stored), round numbers (what is confirmed) and times (who was heard) alike.

    >>> reached_by_majority([7, 3, 5]), reached_by_majority([9, 1]), reached_by_majority([4, 4, 1, 9])
    (5, 1, 4)
    """
    ordered = sorted(values)
    if not ordered:
        return 0
    return ordered[(len(ordered) - 1) // 2]


def reached_by(values: Iterable[int], needed: int) -> int:
    """Return the highest value that `needed` voters have reached, or 0 if there are fewer voters.

    >>> reached_by([7, 3, 5], 2), reached_by([7, 3, 5], 3), reached_by([7], 2)
    (5, 3, 0)
    """
    ordered = sorted(values, reverse=True)
    if needed > len(ordered):
        return 0
    return ordered[needed - 1]


def vote_result(
    votes: Mapping[ReplicaId, bool], voters: Collection[ReplicaId], *, everyone: bool = False, quorum: int = 0
) -> str:
    """Return WON, LOST or PENDING. Votes of replicas that are not voters do not count.

    Args:
        everyone: a single refusal loses, and only a grant by every voter wins.
        quorum: how many grants win; 0: a majority.

    >>> vote_result({1: True, 2: True}, (1, 2, 3)), vote_result({1: True, 2: True}, (1, 2, 3), everyone=True)
    ('won', 'pending')
    """
    needed = quorum or majority(len(voters))
    if everyone:
        needed = len(voters)
    granted = sum(1 for voter in voters if votes.get(voter) is True)
    refused = sum(1 for voter in voters if votes.get(voter) is False)
    if not voters or refused > len(voters) - needed:
        return LOST
    if granted >= needed:
        return WON
    return PENDING


def accept_quorum_size(voters: int, setting: int) -> int:
    """Return how many acceptances choose a value (phase 2): `setting`, at most all voters, or a majority for 0."""
    if not setting:
        return majority(voters)
    return min(setting, voters)


def prepare_quorum_size(voters: int, setting: int) -> int:
    """Return how many promises phase 1 needs, so that they overlap with every accept quorum.

    Leases and read barriers are confirmed by accept quorums, so they share an acceptor with every phase 1 as well.

    >>> [(accept_quorum_size(5, s), prepare_quorum_size(5, s)) for s in (0, 1, 2, 4, 9)]
    [(3, 3), (1, 5), (2, 4), (4, 2), (5, 1)]
    """
    if not setting:
        return majority(voters)
    return voters - accept_quorum_size(voters, setting) + 1


def service_quorum_size(voters: int, setting: int) -> int:
    """Return how many acceptors are needed both to elect a proposer and to choose a value."""
    return max(accept_quorum_size(voters, setting), prepare_quorum_size(voters, setting))


def make_ballot(number: int, proposer: ReplicaId) -> Term:
    """Pack a round number and a proposer's id into a ballot.

    >>> make_ballot(3, 2) > make_ballot(2, 7), ballot_text(make_ballot(3, 2))
    (True, '3.2')
    """
    return number << ID_BITS | proposer


def ballot_number(term: Term) -> int:
    return term >> ID_BITS


def ballot_proposer(term: Term) -> ReplicaId:
    return term & ((1 << ID_BITS) - 1)


def ballot_text(term: Term) -> str:
    """Format a ballot as number.proposer."""
    return f"{ballot_number(term)}.{ballot_proposer(term)}"
