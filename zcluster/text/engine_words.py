"""The engines' own words, for people. JSON keeps the common ones: `term`, `leader`."""

from __future__ import annotations

from typing import Final

from zcluster.base.types import PAXOS, RAFT

_ID_BITS: Final = 16  # of a ballot, as in consensus.quorum, which is not for quick commands


def leader_word(engine: str) -> str:
    return "proposer" if engine == PAXOS else "leader"


def term_word(engine: str) -> str:
    return "ballot" if engine == PAXOS else "term"


def term_text(engine: str, term: int | None) -> str:
    """A Paxos ballot as number.proposer.

    >>> term_text("raft", 1234), term_text("paxos", (7 << 16) + 2), term_text("raft", None)
    ('1,234', '7.2', '-')
    """
    if term is None:
        return "-"
    return f"{term >> _ID_BITS}.{term & (1 << _ID_BITS) - 1}" if engine == PAXOS else f"{term:,}"


def term_phrase(engine: str, term: int | None) -> str:
    """Which term, in words.

    >>> term_phrase("raft", 2), term_phrase("paxos", (7 << 16) + 2)
    ('term 2', 'ballot 7.2')
    """
    return f"{term_word(engine)} {term_text(engine, term)}"


def selectors(engine: str) -> tuple[str, str]:
    """What the one that leads and the others are called on a command line."""
    return ("proposer", "acceptors") if engine == PAXOS else ("leader", "followers")


def role_word(engine: str, role: str) -> str:
    """For a role of `Status`, or one that only a status has (`learner`, `paused`).

    >>> role_word("paxos", "follower"), role_word("raft", "follower"), role_word("paxos", "learner")
    ('acceptor', 'follower', 'learner')
    """
    return (_PAXOS_ROLES.get(role, role) if engine == PAXOS else role).replace("_", "-")


_PAXOS_ROLES: Final = {
    "leader": "proposer",
    "follower": "acceptor",
    "candidate": "preparing",  # phase 1
    "pre_candidate": "trial",  # asks whether a quorum would promise
}

__all__ = ["PAXOS", "RAFT", "leader_word", "role_word", "selectors", "term_phrase", "term_text", "term_word"]
