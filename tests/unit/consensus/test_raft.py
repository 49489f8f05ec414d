"""The Raft core follows the rules that are specific to Raft.

These cover votes (Raft paper §5.2), pre-votes (Ongaro's thesis §9.6), the log's consistency check (paper §5.3), and
configurations that take effect when they are appended.
"""

from __future__ import annotations

import msgspec
import pytest

from tests.unit.consensus.solo import SoloRaft, entries
from zcluster.base.types import (
    KIND_CONFIG,
    KIND_NOOP,
    MS,
    NEVER,
    Configuration,
    Entry,
    HardState,
    SnapshotMeta,
    WriteBatch,
)
from zcluster.consensus.api import (
    ADD_LEARNER,
    PROMOTE,
    REMOVE,
    AppendReply,
    AppendRequest,
    ConfigChange,
    CoreSettings,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    PreVoteReply,
    PreVoteRequest,
    Ready,
    TimeoutNow,
    VoteReply,
    VoteRequest,
)
from zcluster.errors import Busy

TIMEOUT = 600 * MS


# -- elections: candidates ---------------------------------------------------------------------------------------------


def test_pre_vote_changes_no_term_and_writes_nothing() -> None:
    solo = SoloRaft(term=3, log=entries(1, 1, 3))
    solo.time_out()
    assert solo.take() == [(2, PreVoteRequest(4, 2, 3)), (3, PreVoteRequest(4, 2, 3))]
    assert (solo.core.term, solo.core.role, solo.writes) == (3, "pre_candidate", [])


# -- elections: voters -------------------------------------------------------------------------------------------------


@pytest.mark.shows(mistake="term or vote not persisted")
def test_one_vote_per_term_also_after_restart() -> None:
    solo = SoloRaft()
    solo.step(2, VoteRequest(1, 0, 0))
    solo.step(3, VoteRequest(1, 0, 0))
    assert solo.take() == [(2, VoteReply(1, True)), (3, VoteReply(1, False))]
    again = SoloRaft(term=1, voted_for=2)
    again.step(3, VoteRequest(1, 0, 0))
    again.step(2, VoteRequest(1, 0, 0))
    assert again.take() == [(3, VoteReply(1, False)), (2, VoteReply(1, True))]


@pytest.mark.parametrize(
    ("last", "granted"), [((5, 2), False), ((2, 3), False), ((3, 3), True), ((4, 3), True), ((1, 4), True)]
)
def test_s5_4_1_candidate_with_stale_log_loses(last: tuple[int, int], granted: bool) -> None:
    solo = SoloRaft(term=3, log=entries(1, 1, 2, 3))
    solo.step(2, PreVoteRequest(9, *last))
    assert solo.last(PreVoteReply).granted is granted
    solo.step(2, VoteRequest(9, *last))
    assert solo.last(VoteReply) == VoteReply(9, granted)


def test_refused_candidates_do_not_postpone_own_election() -> None:
    solo = SoloRaft(term=3, log=entries(1, 3))
    before = solo.core.next_deadline()
    solo.now += TIMEOUT
    solo.step(2, VoteRequest(9, 0, 0))
    assert solo.core.term == 9
    assert solo.core.next_deadline() == before


def test_promise_outlives_higher_term_learned_otherwise() -> None:
    solo = SoloRaft()
    solo.follow(2)
    solo.step(3, VoteReply(5, False))  # tells of term 5, nobody asked for a vote
    assert solo.core.term == 5
    solo.step(3, VoteRequest(5, 9, 1))
    assert solo.last(VoteReply) == VoteReply(5, False)


def test_failed_candidate_with_higher_term_can_rejoin() -> None:
    solo = SoloRaft(term=5)
    solo.follow(2, term=4)
    assert solo.take() == [(2, AppendReply(5, False, 0))]
    leader = SoloRaft()
    leader.lead()
    leader.step(3, AppendReply(5, False, 0))
    assert (leader.core.role, leader.core.term) == ("follower", 5)


@pytest.mark.parametrize(("last_term", "suspect"), [(3, True), (4, True), (5, False)])
def test_voter_is_suspect_unless_candidate_has_later_term(last_term: int, suspect: bool) -> None:
    solo = SoloRaft(term=4, log=entries(1, 3), suspect_after=4)
    solo.step(2, PreVoteRequest(6, 9, last_term), VoteRequest(6, 9, last_term))
    assert solo.take() == [(2, PreVoteReply(6, True, suspect)), (2, VoteReply(6, True, suspect))]


def test_status_is_suspect_until_entry_of_later_term() -> None:
    solo = SoloRaft(term=4, log=entries(1, 3), suspect_after=4)
    assert solo.core.status().suspect
    solo.step(2, AppendRequest(5, 1, 3, 0, (Entry(2, 5, KIND_NOOP, b""),)))
    assert not solo.core.status().suspect
    assert not SoloRaft(term=4, log=entries(1, 3)).core.status().suspect


# -- elections: death certificates -------------------------------------------------------------------------------------


def test_survivor_with_better_claim_does_not_give_way() -> None:
    solo = SoloRaft(2)
    solo.follow(1)
    solo.core.peer_lost(1, 1, solo.now)
    solo.time_out()  # a pre-candidate
    solo.step(3, PreVoteRequest(2, 0, 0, (1, 1)))  # an equal log, but a higher id
    assert solo.last(PreVoteReply, 3) == PreVoteReply(2, True)
    solo.step(3, PreVoteReply(2, True))
    assert solo.core.status().role == "candidate"


# -- log: followers ----------------------------------------------------------------------------------------------------


@pytest.mark.shows(mistake="truncation without a conflict, reordered requests")
def test_reordered_append_does_not_truncate_acknowledged_suffix() -> None:
    solo = SoloRaft()
    solo.append(2, 1, (0, 0), *entries(1, 1, 1, 1, 1))
    solo.append(2, 1, (0, 0), *entries(1, 1, 1))
    assert solo.core.log.last_index == 4
    assert solo.writes[-1].truncate_after is None
    assert solo.sent[-1] == (2, AppendReply(1, True, 2))


def test_conflicting_suffix_is_cut_and_replaced() -> None:
    solo = SoloRaft(term=2, log=entries(1, 1, 1, 2, 2))
    solo.append(2, 3, (1, 1), *entries(2, 1, 3))
    assert solo.terms() == [1, 1, 3]
    assert solo.writes[-1] == WriteBatch(1, HardState(3, 0), 2, entries(3, 3))


def test_commit_index_stops_at_what_request_verified() -> None:
    solo = SoloRaft(term=2, log=entries(1, 1, 1, 2, 2))
    solo.append(2, 3, (1, 1), *entries(2, 1), commit=4)
    assert solo.core.commit_index == 2
    solo.append(2, 3, (1, 1), commit=4)
    assert solo.core.commit_index == 2


def test_heartbeat_commits_only_what_this_leader_has_verified() -> None:
    solo = SoloRaft(term=2, log=entries(1, 1, 1, 2, 2))
    solo.step(2, Heartbeat(3, 1, 4))
    assert solo.core.commit_index == 0
    solo.append(2, 3, (2, 1), *entries(3, 3))
    solo.step(2, Heartbeat(3, 1, 4))
    assert solo.core.commit_index == 3


def test_committed_entry_is_never_truncated() -> None:
    solo = SoloRaft()
    solo.append(2, 1, (0, 0), *entries(1, 1, 1), commit=2)
    solo.append(2, 2, (0, 0), *entries(1, 2, 2))
    assert solo.terms() == [1, 1]


FIGURE_7 = {
    "a": (1, 1, 1, 4, 4, 5, 5, 6, 6),
    "b": (1, 1, 1, 4),
    "c": (1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 6),
    "d": (1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 7, 7),
    "e": (1, 1, 1, 4, 4, 4, 4),
    "f": (1, 1, 1, 2, 2, 2, 3, 3, 3, 3, 3),
}


@pytest.mark.parametrize("name", FIGURE_7)
@pytest.mark.parametrize("batch_bytes_max", [1, 1 << 20])
def test_s5_3_figure_7_followers_converge_to_leader(name: str, batch_bytes_max: int) -> None:
    leader_terms = (1, 1, 1, 4, 4, 5, 5, 6, 6, 6)
    settings = CoreSettings(batch_bytes_max=batch_bytes_max)
    leader = SoloRaft(1, term=7, log=entries(1, *leader_terms), settings=settings)
    follower = SoloRaft(2, term=7, log=entries(1, *FIGURE_7[name]))
    leader.become_leader()
    rejections = 0
    for _ in range(40):
        for to, message in leader.take():
            if to == 2:
                follower.step(1, message)
        for _, reply in follower.take():
            rejections += isinstance(reply, AppendReply) and not reply.success
            leader.step(2, reply)
    assert follower.terms() == [*leader_terms, 8]
    assert leader.core.commit_index == 11
    assert rejections <= 3, "hints go back by whole terms"


# -- log: leader -------------------------------------------------------------------------------------------------------


def test_exact_ready_of_one_leader_turn() -> None:
    solo = SoloRaft(auto=False)
    solo.auto = True
    solo.lead()
    solo.acknowledge(3)
    solo.auto = False
    solo.take()
    solo.core.propose(b"abc", solo.now)
    request = AppendRequest(1, 1, 1, 1, (Entry(2, 1, 0, b"abc"),))
    seq = solo.core.unstable.seq + 1
    write = WriteBatch(seq, None, None, (Entry(2, 1, 0, b"abc"),))
    assert solo.pump() == [Ready(seq, write, [(2, request), (3, request)], [], [], [], [])]
    solo.core.persisted(seq, solo.now)
    assert solo.core.ready() is None
    solo.core.step(2, 1, AppendReply(1, True, 2), solo.now)
    assert solo.core.ready() == Ready(seq, committed=[Entry(2, 1, 0, b"abc")], messages=[], messages_after_persist=[],
                                      reads=[], reads_failed=[])  # fmt: skip
    solo.core.step(3, 1, AppendReply(1, True, 2), solo.now)
    assert solo.core.ready() is None


def test_late_completion_does_not_count_replaced_entries() -> None:
    solo = SoloRaft(auto=False, term=1)
    solo.append(2, 1, (0, 0), *entries(1, 1, 1, 1))  # write 1, on its way
    solo.append(3, 2, (1, 1), *entries(2, 2))  # cuts 2 and 3: write 2
    solo.persist(1)
    assert solo.core.unstable.durable_index == 1
    solo.persist(2)
    assert solo.core.unstable.durable_index == 2


def test_s5_4_2_old_term_entry_is_not_committed_by_count() -> None:
    solo = SoloRaft(term=3, log=entries(1, 1, 2))
    solo.become_leader()
    for peer in (2, 3):
        solo.acknowledge(peer, 2)
    assert solo.core.commit_index == 0
    solo.acknowledge(2, 3)
    assert solo.core.commit_index == 3


def config_entry(index: int, term: int, voters: tuple[int, ...], learners: tuple[int, ...] = ()) -> Entry:
    return Entry(index, term, KIND_CONFIG, msgspec.msgpack.encode(Configuration(voters, learners, index)))


# -- membership --------------------------------------------------------------------------------------------------------


def test_change_takes_effect_on_append() -> None:
    solo = SoloRaft()
    solo.lead()
    solo.core.propose_config(ConfigChange(ADD_LEARNER, 4), solo.now)
    (ready,) = solo.pump()
    assert ready.configuration == Configuration((1, 2, 3), (4,), 2)
    assert msgspec.msgpack.decode(ready.write.entries[0].data, type=Configuration) == ready.configuration
    assert {to for to, m in ready.messages if isinstance(m, AppendRequest)} == {2, 3, 4}
    with pytest.raises(Busy):
        solo.core.propose_config(ConfigChange(PROMOTE, 4), solo.now)
    solo.acknowledge(2)
    solo.acknowledge(4)
    solo.core.propose_config(ConfigChange(PROMOTE, 4), solo.now)
    solo.pump()
    solo.acknowledge(2)
    assert solo.core.commit_index == 2, "two of four do not commit the fourth voter's own promotion"
    solo.acknowledge(3)
    assert solo.core.commit_index == 3


def test_truncated_change_reverts() -> None:
    solo = SoloRaft()
    solo.append(2, 1, (0, 0), *entries(1, 1), config_entry(2, 1, (1, 2, 3, 4)))
    assert solo.core.membership.current.voters == (1, 2, 3, 4)
    solo.core.step(3, 1, AppendRequest(2, 1, 1, 0, entries(2, 2)), solo.now)
    (ready,) = solo.pump()
    assert ready.configuration == Configuration((1, 2, 3))


def test_removed_leader_hands_over_after_commit() -> None:
    solo = SoloRaft()
    solo.lead()
    solo.core.propose_config(ConfigChange(REMOVE, 1), solo.now)
    solo.pump()
    assert solo.core.is_leader
    solo.acknowledge(2)
    assert solo.core.is_leader, "it does not count itself"
    solo.acknowledge(3)
    assert (solo.core.role, solo.core.commit_index) == ("follower", 2)
    assert solo.last(Heartbeat, to=2).commit_index == 2
    assert solo.said(TimeoutNow) == 1
    assert solo.core.next_deadline() == NEVER


# -- snapshots ---------------------------------------------------------------------------------------------------------


def meta_of(index: int, epoch: int, voters: tuple[int, ...] = (1, 2, 3)) -> SnapshotMeta:
    return SnapshotMeta(index, epoch, Configuration(voters))


def test_snapshot_replaces_log_that_does_not_hold_its_entry() -> None:
    solo = SoloRaft(term=2, log=entries(1, 1, 1, 2))
    solo.step(2, InstallSnapshot(3, meta_of(3, 3, (1, 2))))
    write = solo.writes[-1]
    assert (write.snapshot, write.truncate_after, write.entries) == (meta_of(3, 3, (1, 2)), 3, ())
    assert (solo.core.log.base_index, solo.core.log.last_index, solo.core.log.last_term) == (3, 3, 3)
    assert solo.core.membership.current.voters == (1, 2)
    assert solo.sent[-1] == (2, AppendReply(3, True, 3))
    solo.append(2, 3, (3, 3), *entries(4, 3), commit=4)
    assert solo.committed == list(entries(4, 3)), "what the snapshot holds is not handed out again"


def test_snapshot_drops_a_change_in_the_conflicting_suffix() -> None:
    solo = SoloRaft()
    change = Entry(4, 1, KIND_CONFIG, msgspec.msgpack.encode(Configuration((1, 3))))
    solo.append(3, 1, (0, 0), *entries(1, 1, 1, 1), change)
    assert solo.core.membership.current.voters == (1, 3)
    solo.step(2, InstallSnapshot(2, meta_of(2, 2)))
    assert solo.core.membership.current.voters == (1, 2, 3)


def test_delayed_snapshot_keeps_matched_suffix() -> None:
    solo = SoloRaft()
    solo.append(2, 1, (0, 0), *entries(1, 1, 1, 1, 1))
    solo.step(2, InstallSnapshot(1, meta_of(2, 1)))
    assert solo.core.log.last_index == 4
    assert (solo.writes[-1].snapshot, solo.writes[-1].truncate_after) == (meta_of(2, 1), None)
    solo.append(2, 1, (4, 1), commit=4)
    assert solo.committed == list(entries(3, 1, 1))


def test_follower_behind_log_gets_snapshot_then_entries() -> None:
    solo = SoloRaft(settings=CoreSettings(retained_bytes_max=0))
    solo.lead()
    for _ in range(4):
        solo.propose()
    solo.acknowledge(2)
    solo.core.compacted(meta_of(4, 1))
    solo.take()
    solo.step(3, HeartbeatReply(1, 1), incarnation=2)
    assert solo.take() == [(3, AppendRequest(1, 5, 1, 5))]
    solo.step(3, AppendReply(1, False, 0, prev_index=0), incarnation=2)  # nonsense: nothing can be missing there
    assert not solo.sent
    solo.step(3, AppendReply(1, False, 0, prev_index=5, conflict_index=1, conflict_term=1), incarnation=2)
    assert solo.take() == [(3, InstallSnapshot(1, meta_of(4, 1)))]
    solo.propose()
    assert not [m for to, m in solo.take() if to == 3]
    solo.core.snapshot_status(3, True, solo.now)
    assert not [m for to, m in solo.take() if to == 3]  # delivered, but not yet on its disk
    solo.step(3, AppendReply(1, True, 4), incarnation=2)
    (request,) = [m for to, m in solo.take() if to == 3]
    assert isinstance(request, AppendRequest)
    assert [e.index for e in request.entries] == [5, 6]


# -- invalid messages --------------------------------------------------------------------------------------------------


def test_requests_with_gaps_or_impossible_terms_are_dropped() -> None:
    solo = SoloRaft(term=5)
    for bad in (
        AppendRequest(5, 0, 0, 0, (Entry(2, 1, 0, b""),)),
        AppendRequest(5, 0, 0, 0, (Entry(1, 1, 0, b""), Entry(3, 1, 0, b""))),
        AppendRequest(5, 0, 0, 0, (Entry(1, 2, 0, b""), Entry(2, 1, 0, b""))),
        AppendRequest(5, 0, 0, 0, (Entry(1, 6, 0, b""),)),
        AppendRequest(5, 0, 0, 0, (Entry(1, 0, 0, b""),)),
        AppendRequest(5, 0, 0, 0, (Entry(1, 5, KIND_CONFIG, b"\xc1"),)),
        AppendRequest(5, -1, 0, 0),
        AppendRequest(1 << 62, 0, 0, 0),
        InstallSnapshot(5, SnapshotMeta(3, 6, Configuration())),
        InstallSnapshot(5, SnapshotMeta(3, 5, Configuration((2, 1)))),
    ):
        solo.step(2, bad)
    assert (solo.core.log.last_index, solo.core.term, solo.writes) == (0, 5, [])


def test_rejected_request_after_acknowledgement_starts_no_storm() -> None:
    solo = SoloRaft()
    solo.lead()
    solo.take()
    for _ in range(10):
        for prev in (0, 1):
            solo.step(2, AppendReply(1, False, 0, prev_index=prev))
    assert not solo.sent


def test_reply_beyond_log_moves_nothing() -> None:
    solo = SoloRaft()
    solo.lead()
    solo.propose()
    solo.step(2, AppendReply(1, True, 999))
    assert solo.core.commit_index == 1


# -- several events in one turn ----------------------------------------------------------------------------------------


def test_entries_that_are_replaced_before_their_write_never_reach_the_disk() -> None:
    solo = SoloRaft(term=1, log=entries(1, 1))
    with solo.one_turn():
        solo.append(2, 1, (1, 1), *entries(2, 1, 1))
        solo.append(3, 2, (2, 1), *entries(3, 2))
    (write,) = solo.writes
    assert (write.truncate_after, write.entries) == (None, entries(2, 1, 2))


def test_truncation_in_the_turn_of_a_checkpoint_does_not_cut_below_it() -> None:
    solo = SoloRaft(term=1, log=entries(1, 1, 1, 1, 1, 1))
    meta = SnapshotMeta(3, 2, Configuration((1, 2, 3)))
    with solo.one_turn():
        solo.append(2, 2, (1, 1), *entries(2, 2, 2, 2))
        solo.step(2, InstallSnapshot(2, meta))
    (write,) = solo.writes
    assert (write.snapshot, write.truncate_after, write.entries) == (meta, 3, entries(4, 2))
