"""The terms of Raft and Paxos in text output. JSON output uses Raft's terms (`term`, `leader`) for both engines."""

from typing import Final

from zcluster.base.types import PAXOS, RAFT

_ID_BITS: Final = 16  # as `consensus.quorum.ID_BITS`, which quick commands should not have to import


def leader_word(engine: str) -> str:
    return "proposer" if engine == PAXOS else "leader"


def term_word(engine: str) -> str:
    return "ballot" if engine == PAXOS else "term"


def term_text(engine: str, term: int | None) -> str:
    """Format a Raft term as a number, or a Paxos ballot as number.proposer.

    >>> term_text("raft", 1234), term_text("paxos", (7 << 16) + 2), term_text("raft", None)
    ('1,234', '7.2', '-')
    """
    if term is None:
        return "-"
    if engine == PAXOS:
        number, proposer = divmod(term, 1 << _ID_BITS)
        return f"{number}.{proposer}"
    return f"{term:,}"


def term_phrase(engine: str, term: int | None) -> str:
    """Format a term or ballot, preceded by the engine's word for it.

    >>> term_phrase("raft", 2), term_phrase("paxos", (7 << 16) + 2)
    ('term 2', 'ballot 7.2')
    """
    return f"{term_word(engine)} {term_text(engine, term)}"


def selectors(engine: str) -> tuple[str, str]:
    """Return the words that select the leading node and the other nodes on the command line."""
    if engine == PAXOS:
        return ("proposer", "acceptors")
    return ("leader", "followers")


def role_word(engine: str, role: str) -> str:
    """Return the engine's word for a node's role in a status, which may also be `learner` or `paused`.

    >>> role_word("paxos", "follower"), role_word("raft", "follower"), role_word("paxos", "learner")
    ('acceptor', 'follower', 'learner')
    """
    if engine == PAXOS:
        role = _PAXOS_ROLES.get(role, role)
    return role.replace("_", "-")


_PAXOS_ROLES: Final = {
    "leader": "proposer",
    "follower": "acceptor",
    "candidate": "preparing",  # phase 1
    "pre_candidate": "trial",  # asks whether a quorum would promise
}

__all__ = ["PAXOS", "RAFT", "leader_word", "role_word", "selectors", "term_phrase", "term_text", "term_word"]
