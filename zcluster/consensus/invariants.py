"""What must always hold of a core: in one state, and from one state to the next.

For tests and the simulator; every function raises AssertionError. Properties of several replicas together (election
safety, log matching, leader completeness) need a view of all of them and live with the simulator.
"""

from typing import NamedTuple

from zcluster.base.types import NEVER, NO_REPLICA, Index, ReplicaId, Term
from zcluster.consensus.core import CANDIDATE, FOLLOWER, LEADER, PRE_CANDIDATE, Core
from zcluster.consensus.leader import PROBE, SNAPSHOT
from zcluster.consensus.paxos import Paxos
from zcluster.consensus.quorum import ballot_proposer
from zcluster.consensus.raft import Raft


class CoreSummary(NamedTuple):
    """The fields of a core that `check_step` compares. counts_votes: the core may still win its term's election."""

    replica_id: ReplicaId
    incarnation: int
    role: str
    term: Term
    voted_for: ReplicaId
    leader: ReplicaId
    commit_index: Index
    commit_term: Term | None
    handed_index: Index
    base_index: Index
    last_index: Index
    durable_index: Index
    seq: int
    repair: bool
    counts_votes: bool


def summarize(core: Core) -> CoreSummary:
    return CoreSummary(
        core.id,
        core.incarnation,
        core.role,
        core.term,
        core.voted_for,
        core.leader,
        core.commit_index,
        core.log.term(core.commit_index),
        core.handed_index,
        core.log.base_index,
        core.log.last_index,
        core.unstable.durable_index,
        core.unstable.seq,
        core.repair,
        _counts_votes(core),
    )


def _counts_votes(core: Core) -> bool:
    if isinstance(core, Paxos):
        return core.phase1 is not None
    return isinstance(core, Raft) and core.election is not None


def check_state(core: Core, checked: Index = 0) -> None:
    """One state, by itself. `checked`: entries up to here were checked in an earlier state, and are committed."""
    log, unstable = core.log, core.unstable
    assert 0 <= log.base_index <= core.handed_index <= core.commit_index <= log.last_index
    assert log.base_index <= log.stored_index <= log.last_index
    assert log.last_term <= core.term
    assert 1 <= unstable.unwritten_from <= log.last_index + 1 or isinstance(core, Paxos)
    assert 0 <= unstable.durable_index < unstable.unwritten_from or isinstance(core, Paxos)
    assert (unstable.hard_state.term, unstable.hard_state.voted_for) == (core.term, core.voted_for)
    assert unstable.durable_hard_state.term <= core.term
    assert core.role in (FOLLOWER, PRE_CANDIDATE, CANDIDATE, LEADER)
    assert core.is_leader == (core.role == LEADER) == (core.leadership is not None)
    assert not (core.repair and core.role != FOLLOWER), "a damaged replica may only follow"
    current = core.membership.current
    assert not set(current.voters) & set(current.learners)
    assert current.index <= log.last_index
    assert core.role != CANDIDATE or _counts_votes(core)
    if core.is_leader or _counts_votes(core):
        assert core.voted_for == core.id and core.leader in (NO_REPLICA, core.id)
    if core.role in (PRE_CANDIDATE, CANDIDATE):
        voters = {*current.voters, *core.membership.at(core.commit_index).voters}
        if isinstance(core, Paxos) and core.commit_index == current.index:
            voters |= {*core.membership.at(current.index - 1).voters}  # its removal is not sealed
        assert core.id in voters
        assert core.leader == NO_REPLICA
        assert core.election_at < NEVER or core.is_held
    if core.leadership is not None:
        _check_leadership(core)
    if isinstance(core, Paxos):
        _check_slots(core, checked)
    else:
        _check_log(core, checked)


def _check_log(core: Core, checked: Index) -> None:
    log = core.log
    index = max(log.stored_index, checked)
    term = log.term(index)
    assert term is not None
    for entry in log.tail(index + 1):
        assert entry.index == index + 1 and entry.epoch >= term
        index, term = entry.index, entry.epoch
    assert index == log.last_index
    if core.leadership is not None and core.commit_index >= core.leadership.term_start:
        assert log.term(core.commit_index) == core.term or log.base_index >= core.commit_index


def _check_slots(core: Paxos, checked: Index) -> None:
    """Accepted under promised ballots only; in the order of the slots; what the ballot in force has, without a gap."""
    slots, proposer, phase1 = core.log, core.leadership, core.phase1
    assert slots.stored_index <= core.commit_index, "a value that may be replaced has left memory"
    index = max(slots.stored_index, checked)
    for entry in slots.tail(index + 1):
        assert entry.index == index + 1 and entry.epoch <= core.term
        index = entry.index
    assert index == slots.last_index
    assert all(i == e.index > slots.last_index and e.epoch <= core.term for i, e in slots.scattered.items())
    # NO_REPLICA: the ballot of the checkpoint that the replica started from
    known = (ballot_proposer(core.term), NO_REPLICA)
    assert core.voted_for in known
    assert core.commit_index <= core.matched_index <= slots.last_index or core.leadership is not None
    assert core.membership.current.index <= core.commit_index, "a change is in force before it is chosen"
    if phase1 is not None:
        assert phase1.ballot == core.term
        assert phase1.first == core.commit_index + 1
    if proposer is not None:
        assert all(entry.epoch == core.term for entry in slots.tail(max(proposer.opening, core.commit_index) + 1))
        assert not (proposer.opening and slots.scattered), "open with slots that were not recovered"
        last = slots.last_index + bool(proposer.change_waits)
        assert proposer.stop_at in (0, last) or proposer.stop_at <= core.commit_index
        assert bool(proposer.opening) == (proposer.term_start < NEVER)


def _check_leadership(core: Core) -> None:
    leadership = core.leadership
    assert leadership is not None
    assert core.leader == core.id
    assert core.election_at == NEVER
    assert leadership.term == core.term
    durable = core.unstable.durable_hard_state
    assert (durable.term, durable.voted_for) == (core.term, core.id), "leads by a vote that is not on disk"
    assert core.log.last_index >= leadership.term_start or isinstance(core, Paxos)
    current = core.membership.current
    assert set(leadership.progress) == {*current.voters, *current.learners} - {core.id}
    for progress in leadership.progress.values():
        assert 0 <= progress.match_index < progress.next_index <= core.log.last_index + 1
        assert len(progress.inflight) <= core.settings.inflight_max
        assert not (progress.state in (PROBE, SNAPSHOT) and progress.inflight)
        assert (progress.state == SNAPSHOT) == (progress.snapshot_index > 0)
        assert progress.acked_round <= leadership.rounds.latest


def check_step(before: CoreSummary, after: CoreSummary) -> None:
    """Check the change between two states of one incarnation, with any inputs between them."""
    assert (after.replica_id, after.incarnation) == (before.replica_id, before.incarnation)
    assert after.term >= before.term
    assert after.commit_index >= before.commit_index
    assert after.handed_index >= before.handed_index
    assert after.base_index >= before.base_index
    assert after.seq >= before.seq
    assert after.last_index >= before.commit_index
    assert before.repair or not after.repair
    if after.commit_index == before.commit_index and None not in (after.commit_term, before.commit_term):
        assert after.commit_term == before.commit_term
    if after.term == before.term:
        assert before.voted_for in (NO_REPLICA, after.voted_for), "voted twice in a term"
        assert not (before.leader and after.leader and before.leader != after.leader), "two leaders in a term"
        assert after.role != LEADER or before.role == LEADER or before.counts_votes
        if before.role == LEADER:
            assert after.last_index >= before.last_index, "a leader only appends (§5.3)"
            assert after.durable_index >= before.durable_index
