"""Each test checks one rule of Paxos, on a single core or a small network (Lamport, "Paxos Made Simple")."""

from __future__ import annotations

from functools import partial

import pytest

from tests.unit.consensus.network import Network
from tests.unit.consensus.solo import SoloPaxos
from zcluster.base.types import KIND_CONFIG, KIND_NOOP, MS, PAXOS, Configuration, Entry, SnapshotMeta
from zcluster.consensus import membership as members
from zcluster.consensus.api import (
    Accept,
    Accepted,
    CoreSettings,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    Prepare,
    Promised,
    Rejected,
    TimeoutNow,
    TrialPrepare,
    TrialPromise,
)
from zcluster.consensus.quorum import make_ballot
from zcluster.consensus.slots import Slots

TIMEOUT = CoreSettings().election_timeout


paxos_network = partial(Network, engine=PAXOS)


def ballot(number: int, proposer: int) -> int:
    return make_ballot(number, proposer)


def value(slot: int, number: int, proposer: int, data: bytes = b"x", kind: int = 0) -> Entry:
    return Entry(slot, ballot(number, proposer), kind, data)


# -- phase 1 ----------------------------------------------------------------------------------------------------------


@pytest.mark.shows(mistake="Paxos: the value of the highest ballot is not adopted")
def test_value_of_highest_ballot_is_proposed_again() -> None:
    solo = SoloPaxos(term=ballot(4, 1), log=[value(1, 2, 1, b"older")], voters=(1, 2, 3, 4, 5))
    solo.prepare()
    solo.promised(2, value(1, 1, 2, b"oldest"))
    solo.promised(3, value(1, 3, 3, b"newest"))
    request = solo.last(Accept, 4)
    assert request.first == 1
    assert [(e.index, e.epoch, e.data) for e in request.entries[:1]] == [(1, solo.core.term, b"newest")]


@pytest.mark.shows(mistake="Paxos: gaps after a takeover")
def test_gaps_are_filled_with_no_ops() -> None:
    """The proposer died with slots 5 and 7 accepted."""
    solo = SoloPaxos(term=ballot(1, 2), log=[value(i, 1, 2, b"%d" % i) for i in (1, 2, 3, 4)], chosen=4)
    solo.prepare()
    solo.promised(2, value(5, 1, 2, b"5"), value(7, 1, 2, b"7"))
    request = solo.last(Accept, 3)
    assert [(e.index, e.kind, e.data) for e in request.entries] == [
        (5, 0, b"5"),
        (6, KIND_NOOP, b""),
        (7, 0, b"7"),
        (8, KIND_NOOP, b""),
    ]
    solo.accepted(3)
    assert [entry.index for entry in solo.committed] == [1, 2, 3, 4, 5, 6, 7, 8]


def test_phase_1_begins_at_first_unchosen_slot() -> None:
    solo = SoloPaxos(term=ballot(1, 2), log=[value(i, 1, 2) for i in (1, 2, 3, 4)], chosen=3)
    solo.prepare()
    request = solo.last(Prepare)
    assert (request.first, request.held_index, request.held_ballot) == (4, 4, ballot(1, 2))


def test_prepare_waits_for_own_ballot_on_disk() -> None:
    solo = SoloPaxos(auto=False)
    solo.prepare()
    assert not solo.said(Prepare)
    solo.persist()
    assert solo.said(Prepare) == 2


def test_promise_waits_for_disk_and_so_does_acceptance() -> None:
    solo = SoloPaxos(auto=False)
    solo.step(2, Prepare(ballot(1, 2), 1))
    assert not solo.said(Promised)
    solo.persist()
    assert solo.last(Promised).granted
    solo.step(2, Accept(ballot(1, 2), 1, 0, (value(1, 1, 2),)))
    assert not solo.said(Accepted)
    solo.persist()
    assert solo.last(Accepted).through == 1


@pytest.mark.shows(mistake="Paxos: ballots collide or are not persisted")
def test_restarted_acceptor_keeps_its_promise() -> None:
    solo = SoloPaxos(term=ballot(3, 2))
    solo.step(3, Prepare(ballot(2, 3), 1))
    refusal = solo.last(Promised)
    assert not refusal.granted and refusal.promised == ballot(3, 2)
    solo.step(3, Accept(ballot(2, 3), 1, 0, (value(1, 2, 3),)))
    assert solo.last(Rejected).term == ballot(3, 2)
    assert solo.held() == []


def test_nobody_takes_ballot_of_another() -> None:
    solo = SoloPaxos()
    solo.step(3, Prepare(ballot(1, 2), 1))
    solo.step(3, Accept(ballot(1, 2), 1, 0, (value(1, 1, 2),)))
    assert not solo.core.term and not solo.held()


def test_long_report_is_split_into_batches() -> None:
    acceptor = SoloPaxos(
        2,
        term=ballot(1, 3),
        log=[value(i, 1, 3, b"x" * 60) for i in (1, 2, 3)],
        settings=CoreSettings(batch_bytes_max=100),
    )
    acceptor.step(1, Prepare(ballot(2, 1), 1))
    report = acceptor.last(Promised)
    assert [e.index for e in report.entries] == [1] and report.more_from == 2
    proposer = SoloPaxos(term=ballot(1, 3))
    assert proposer.prepare() == ballot(2, 1)
    proposer.step(2, report)
    assert not proposer.core.is_leader
    request = proposer.last(Prepare, 2)
    assert request.first == 2
    acceptor.step(1, request)
    proposer.step(2, acceptor.last(Promised))
    acceptor.step(1, proposer.last(Prepare, 2))
    proposer.step(2, acceptor.last(Promised))
    assert proposer.core.is_leader and proposer.core.log.last_index == 4


def test_part_of_report_that_was_not_asked_for_does_not_count() -> None:
    """A late copy of the last part, of a phase 1 that this proposer has done again behind a change."""
    solo = SoloPaxos(term=ballot(1, 3))
    solo.prepare()
    solo.promised(2, value(3, 1, 3), first=3)
    assert not solo.core.is_leader
    solo.promised(2, value(1, 1, 3), value(3, 1, 3))
    assert solo.core.is_leader


def test_promise_omits_entries_that_proposer_has() -> None:
    acceptor = SoloPaxos(2, term=ballot(2, 3), log=[value(1, 1, 3), value(2, 2, 3), value(3, 1, 3)])
    acceptor.step(1, Prepare(ballot(3, 1), 1, 2, ballot(1, 3)))
    assert [e.index for e in acceptor.last(Promised).entries] == [2, 3]


def test_promises_for_another_ballot_or_doubled_ones_do_not_count() -> None:
    solo = SoloPaxos(voters=(1, 2, 3, 4, 5))
    term = solo.prepare()
    solo.promised(2)
    solo.promised(2)
    solo.step(3, Promised(term - 1, True, term - 1, 1))
    assert not solo.core.is_leader
    solo.promised(3)
    assert solo.core.is_leader


@pytest.mark.shows(mistake="Paxos: phase 1 begins at the wrong slot, or misses what is trimmed")
def test_candidate_behind_compacted_slots_gets_checkpoint() -> None:
    meta = SnapshotMeta(9, ballot(1, 3), Configuration((1, 2, 3)))
    acceptor = SoloPaxos(2, term=ballot(1, 3), snapshot=meta)
    acceptor.step(1, TrialPrepare(ballot(2, 1), 5, 5))
    assert not acceptor.last(TrialPromise).granted
    assert acceptor.last(InstallSnapshot).meta == meta
    acceptor.step(1, Prepare(ballot(2, 1), 6))
    assert not acceptor.last(Promised).granted
    assert acceptor.said(InstallSnapshot) == 1, "one transfer at a time"
    candidate = SoloPaxos(1, term=ballot(1, 3))
    candidate.step(2, InstallSnapshot(ballot(1, 3), meta))
    assert candidate.core.commit_index == 9
    acceptor.step(1, TrialPrepare(ballot(2, 1), 9, 9))
    assert acceptor.last(TrialPromise).granted


def test_checkpoint_that_did_not_arrive_is_offered_again() -> None:
    acceptor = SoloPaxos(2, term=ballot(1, 3), snapshot=SnapshotMeta(9, ballot(1, 3), Configuration((1, 2, 3))))
    for offers in (1, 2):
        acceptor.step(1, TrialPrepare(ballot(2, 1), 5, 5))
        assert acceptor.said(InstallSnapshot) == offers
        acceptor.core.snapshot_status(1, False, acceptor.now)


def test_proposer_takes_no_checkpoint() -> None:
    solo = SoloPaxos()
    solo.lead()
    solo.step(2, InstallSnapshot(ballot(1, 1), SnapshotMeta(9, ballot(1, 1), Configuration((2, 3)))))
    assert solo.core.is_leader and solo.core.commit_index == 1


def test_recovery_ignores_slots_that_checkpoint_covers() -> None:
    """It need not be what was chosen there."""
    log = [value(1, 1, 2), value(2, 1, 2), value(3, 1, 2), value(5, 1, 2)]
    slots = Slots.recover(SnapshotMeta(2, ballot(2, 3), Configuration((1, 2, 3))), log)
    assert (slots.base_index, slots.last_index, sorted(slots.scattered)) == (2, 3, [5])


def test_damaged_acceptor_promises_nothing() -> None:
    solo = SoloPaxos(repair=True, term=ballot(1, 2))
    solo.step(2, TrialPrepare(ballot(2, 2), 9, 9))
    solo.step(2, Prepare(ballot(2, 2), 9))
    assert not solo.last(TrialPromise).granted and not solo.last(Promised).granted


def test_suspect_acceptor_makes_phase_1_need_everybody() -> None:
    solo = SoloPaxos()
    solo.prepare()
    solo.promised(2, suspect=True)
    assert not solo.core.is_leader
    solo.promised(3)
    assert solo.core.is_leader


def test_suspect_acceptor_is_sound_after_catching_up_with_later_ballot() -> None:
    solo = SoloPaxos(term=ballot(1, 2), suspect_after=ballot(1, 2))
    term = ballot(2, 3)
    solo.step(3, Accept(term, 1, 0, (value(1, 2, 3),), opening=3))
    solo.step(3, Prepare(term, 1))
    assert solo.last(Promised).suspect and not any(write.sound for write in solo.writes)
    assert solo.core.status().suspect
    solo.step(3, Accept(term, 2, 0, (value(2, 2, 3), value(3, 2, 3)), opening=3))
    solo.step(3, Prepare(term, 1))
    assert not solo.last(Promised).suspect and solo.writes[-1].sound
    assert not solo.core.status().suspect


def test_sender_of_checkpoint_need_not_be_proposer() -> None:
    """Replica 2 has given up its ballot, and helps out one that lags. That one need not wait for it."""
    solo = SoloPaxos(term=ballot(1, 2))
    solo.step(2, InstallSnapshot(ballot(2, 2), SnapshotMeta(9, ballot(2, 2), Configuration((1, 2, 3)))))
    assert (solo.core.commit_index, solo.core.leader) == (9, 0)
    solo.step(3, Prepare(ballot(3, 3), 10))
    assert solo.last(Promised, 3).granted


def test_old_checkpoint_does_not_disturb_phase_1() -> None:
    solo = SoloPaxos(term=ballot(1, 3), snapshot=SnapshotMeta(9, ballot(1, 3), Configuration((1, 2, 3))))
    solo.prepare()
    solo.step(3, InstallSnapshot(ballot(1, 3), SnapshotMeta(5, ballot(1, 3), Configuration((1, 2, 3)))))
    solo.promised(2)
    assert solo.core.is_leader


# -- phase 2 ----------------------------------------------------------------------------------------------------------


def test_slots_are_chosen_out_of_order_and_applied_in_order() -> None:
    solo = SoloPaxos(voters=(1, 2, 3, 4, 5))
    solo.lead()
    first = solo.propose(b"a")
    second = solo.propose(b"b")
    before = len(solo.committed)
    for sender in (2, 3):
        solo.accepted(sender, first - 1, first=second, last=second, missing=True)
    assert solo.core.commit_index == first - 1 and len(solo.committed) == before
    for sender in (4, 5):
        solo.accepted(sender, first)
    assert solo.core.commit_index == second
    assert [entry.data for entry in solo.committed[before:]] == [b"a", b"b"]


def test_older_incarnation_does_not_count_beyond_gap() -> None:
    solo = SoloPaxos(voters=(1, 2, 3, 4, 5))
    solo.lead()
    first, second = solo.propose(b"a"), solo.propose(b"b")
    for sender in (2, 3):
        solo.accepted(sender, first - 1, first=second, last=second, missing=True)
    solo.confirm(2, 1, incarnation=2)
    for sender in (4, 5):
        solo.accepted(sender, first)
    assert solo.core.commit_index == first, "of the last slot 1 and 3 alone still vouch"


def test_damaged_acceptor_does_not_count_beyond_gap() -> None:
    solo = SoloPaxos(voters=(1, 2, 3, 4, 5))
    solo.lead()
    first, second = solo.propose(b"a"), solo.propose(b"b")
    solo.step(2, Accepted(solo.core.term, 0, second, second, True, repair=True), incarnation=2)
    solo.accepted(3, first - 1, first=second, last=second, missing=True)
    for sender in (4, 5):
        solo.accepted(sender, first)
    assert solo.core.commit_index == first


def test_repair_target_is_set_when_phase_1_completes() -> None:
    """Before, the proposer does not know what was chosen behind the change that it settles."""
    solo = SoloPaxos(term=ballot(1, 2))
    solo.prepare()
    after = members.encode(Configuration((1, 2, 3), (4,)))
    solo.promised(3, value(1, 1, 2, after, KIND_CONFIG))
    assert not solo.core.leadership.opening
    solo.accepted(2, 1, repair=True)
    solo.wait(60 * MS)
    assert not solo.last(Heartbeat, 2).repaired
    solo.accepted(3, 1)
    solo.promised(3, value(2, 1, 2, b"a"), first=2)
    assert solo.core.leadership.opening == 3
    solo.accepted(2, 2, repair=True)
    solo.wait(60 * MS)
    assert not solo.last(Heartbeat, 2).repaired
    solo.accepted(2, 3, repair=True)
    solo.wait(60 * MS)
    assert solo.last(Heartbeat, 2).repaired


def test_acceptor_with_gap_says_so_and_gets_what_it_lacks() -> None:
    acceptor = SoloPaxos(2)
    term = ballot(1, 1)
    acceptor.step(1, Accept(term, 1, 0, (value(1, 1, 1),)))
    acceptor.step(1, Accept(term, 3, 0, (value(3, 1, 1),)))
    reply = acceptor.last(Accepted)
    assert (reply.through, reply.first, reply.last, reply.missing) == (1, 3, 3, True)
    solo = SoloPaxos()
    solo.lead()
    solo.propose(b"a")
    solo.propose(b"b")
    assert solo.core.log.last_index == 3
    solo.take()
    solo.step(2, reply)
    assert solo.last(Accept, 2).first == 2
    acceptor.step(1, Accept(term, 2, 0, (value(2, 1, 1),)))
    assert acceptor.last(Accepted).through == 3


def test_acceptor_commits_only_slots_of_current_ballot() -> None:
    """What it accepted under an older ballot need not be what was chosen."""
    solo = SoloPaxos(2, term=ballot(1, 3), log=[value(1, 1, 3, b"never chosen")])
    term = ballot(2, 1)
    solo.step(1, Heartbeat(term, 1, 1))
    solo.step(1, Accept(term, 2, 1))
    assert solo.core.commit_index == 0
    solo.step(1, Accept(term, 1, 1, (Entry(1, term, 0, b"chosen"),)))
    assert [entry.data for entry in solo.committed] == [b"chosen"]


def test_chosen_slots_are_acknowledged_without_a_write() -> None:
    solo = SoloPaxos(2, term=ballot(1, 3), log=[value(1, 1, 3)], chosen=1)
    solo.step(1, Accept(ballot(2, 1), 1, 0, (value(1, 2, 1), value(2, 2, 1, b"y"))))
    assert solo.last(Accepted).through == 2
    assert [entry.index for entry in solo.writes[-1].entries] == [2]


def test_own_acceptance_counts_when_on_disk() -> None:
    solo = SoloPaxos()
    solo.lead()
    solo.auto = False
    index = solo.propose()
    solo.accepted(2)
    assert solo.core.commit_index == index - 1
    solo.persist()
    assert solo.core.commit_index == index


def test_straggler_gets_chosen_slots_under_current_ballot() -> None:
    solo = SoloPaxos(term=ballot(1, 2), log=[value(1, 1, 2, b"a"), value(2, 1, 2, b"b")], chosen=2)
    solo.become_leader()
    solo.accepted(2)
    solo.take()
    solo.accepted(3, 0, first=3, last=3, missing=True)
    sent = [m for to, m in solo.sent if isinstance(m, Accept) and to == 3 and m.first == 1]
    assert sent and {entry.epoch for entry in sent[-1].entries} == {solo.core.term}


def test_checkpoint_keeps_what_was_accepted_behind_it() -> None:
    """A store that finds another ballot at its index drops the rest; so the rest is in the same write."""
    log = [value(i, 1, 2, b"%d" % i) for i in (1, 2, 3, 5)]
    solo = SoloPaxos(term=ballot(1, 2), log=log)
    solo.step(3, InstallSnapshot(ballot(2, 3), SnapshotMeta(2, ballot(2, 3), Configuration((1, 2, 3)))))
    write = next(write for write in solo.writes if write.snapshot is not None)
    assert [entry.index for entry in write.entries] == [3, 5]
    assert solo.core.log.base_index == 2 and solo.core.log.get(5) == log[3]


def test_higher_ballot_deposes_proposer_which_outbids_it() -> None:
    solo = SoloPaxos()
    solo.lead()
    solo.step(2, Rejected(ballot(7, 2)))
    assert not solo.core.is_leader
    assert solo.prepare() == ballot(8, 1)


# -- leases, reads, hand-over -----------------------------------------------------------------------------------------


def test_while_promise_to_proposer_holds_others_are_refused() -> None:
    solo = SoloPaxos(3)
    solo.follow(1, ballot(1, 1))
    solo.step(2, TrialPrepare(ballot(2, 2), 9, 9))
    solo.step(2, Prepare(ballot(2, 2), 1))
    assert not solo.last(TrialPromise).granted and not solo.last(Promised).granted
    assert solo.core.term == ballot(1, 1), "not even the ballot is taken over"
    solo.core.peer_lost(1, 1, solo.now)
    solo.step(2, Prepare(ballot(2, 2), 1))
    assert solo.last(Promised).granted


def test_proposer_itself_may_outbid_its_own_ballot() -> None:
    solo = SoloPaxos(3)
    solo.follow(1, ballot(1, 1))
    solo.step(1, Prepare(ballot(2, 1), 1))
    assert solo.last(Promised).granted


def test_transfer_overrides_only_lease_of_its_proposer() -> None:
    solo = SoloPaxos(3)
    solo.follow(1, ballot(2, 1))
    solo.step(2, Prepare(ballot(3, 2), 1, transfer=ballot(1, 1)))
    assert not solo.last(Promised).granted, "the word of an older proposer"
    solo.step(2, Prepare(ballot(3, 2), 1, transfer=ballot(2, 1)))
    assert solo.last(Promised).granted


def test_timeout_now_begins_phase_1_at_once() -> None:
    solo = SoloPaxos(2)
    solo.follow(1, ballot(1, 1))
    solo.step(1, TimeoutNow(ballot(1, 1)))
    assert solo.last(Prepare).transfer == ballot(1, 1)


def test_reads_wait_until_what_phase_1_found_is_chosen() -> None:
    solo = SoloPaxos(term=ballot(1, 2))
    solo.prepare()
    solo.promised(2, value(1, 1, 2))
    solo.core.read_barrier(7, solo.now)
    solo.pump()
    solo.step(2, HeartbeatReply(solo.core.term, solo.core.leadership.rounds.latest))
    assert solo.reads == {}
    solo.accepted(2)
    solo.step(2, HeartbeatReply(solo.core.term, solo.core.leadership.rounds.latest))
    assert solo.reads == {7: 2}


def test_first_survivor_skips_trial_with_certificate() -> None:
    for replica, said in ((2, Prepare), (3, TrialPrepare)):
        solo = SoloPaxos(replica)
        solo.follow(1, ballot(1, 1))
        solo.core.peer_lost(1, 1, solo.now)
        solo.take()
        solo.time_out()
        assert solo.said(said)


@pytest.mark.shows(mistake="Paxos: duelling leaders")
def test_two_proposers_that_outbid_each_other_settle() -> None:
    network = paxos_network(3, bootstrap=False, seed=3)
    for node in (1, 2):
        network.core(node).election_at = network.now
        network.turn(network.nodes[node])
    network.elect()
    assert network.commit(b"a")


def test_survivor_takes_over_with_one_phase_1_by_proof_of_death() -> None:
    network = paxos_network(3, pidfds=True)
    leader = network.elect()
    network.commit(b"a")
    said: list[type] = []
    network.drop = lambda _, __, message: said.append(type(message)) or False
    network.crash(leader)
    network.elect()
    assert TrialPrepare not in said and said.count(Prepare) == 2


def test_resumed_acceptor_follows_living_proposer() -> None:
    network = paxos_network(3)
    leader = network.elect()
    term = network.core(leader).term
    sleeper = next(i for i in network.nodes if i != leader)
    network.pause(sleeper)
    network.run(10 * TIMEOUT)
    network.resume(sleeper)
    network.run(2 * TIMEOUT)
    assert network.leader() == leader and network.core(leader).term == term
    assert network.now > 10 * MS


# -- invalid messages --------------------------------------------------------------------------------------------------


def test_messages_with_gaps_or_impossible_ballots_are_dropped() -> None:
    ballot = SoloPaxos.term(5, 2)
    solo = SoloPaxos(term=ballot)
    higher, other = SoloPaxos.term(6, 2), SoloPaxos.term(5, 3)
    for bad in (
        Accept(ballot, 1, 0, (Entry(2, ballot, 0, b""),)),
        Accept(ballot, 1, 0, (Entry(1, ballot, 0, b""), Entry(3, ballot, 0, b""))),
        Accept(ballot, 1, 0, (Entry(1, higher, 0, b""),)),
        Accept(ballot, 1, 0, (Entry(1, 0, 0, b""),)),
        Accept(ballot, 1, 0, (Entry(1, ballot, KIND_CONFIG, b"\xc1"),)),
        Accept(ballot, 0, 0),
        Accept(other, 1, 0, (Entry(1, other, 0, b""),)),
        Accept(1 << 62, 1, 0),
        Prepare(ballot, 0),
        InstallSnapshot(ballot, SnapshotMeta(3, 1 << 62, Configuration())),
        InstallSnapshot(ballot, SnapshotMeta(3, ballot, Configuration((2, 1)))),
    ):
        solo.step(2, bad)
    assert (solo.core.log.highest, solo.core.term, solo.writes) == (0, ballot, [])


def test_report_with_unreadable_configuration_is_ignored() -> None:
    solo = SoloPaxos()
    ballot = solo.prepare()
    solo.promised(2, Entry(1, SoloPaxos.term(1, 3), KIND_CONFIG, b"\xc1"))
    solo.step(2, Promised(ballot, True, ballot, 1, (Entry(2, ballot + 1, 0, b""),)))
    assert not solo.core.is_leader
    solo.promised(3)
    assert solo.core.is_leader


def test_acceptance_beyond_all_slots_moves_nothing() -> None:
    solo = SoloPaxos()
    solo.lead()
    solo.propose()
    solo.accepted(2, 1, first=2, last=999)
    assert solo.core.commit_index == 1


def test_checkpoint_of_a_higher_ballot_counts_as_a_promise_after_a_restart() -> None:
    solo = SoloPaxos(term=ballot(1, 2), snapshot=SnapshotMeta(5, ballot(3, 3), Configuration((1, 2, 3))))
    assert solo.written_vote() == (ballot(3, 3), 3)
    solo.step(2, Accept(ballot(2, 2), 6, 0, (value(6, 2, 2),)))
    assert (solo.last(Rejected).term, solo.held()) == (ballot(3, 3), [])
