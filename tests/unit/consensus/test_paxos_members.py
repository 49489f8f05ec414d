"""Paxos changes its members safely with a stop-sign, and supports flexible quorums.

Sources: Lamport, Malkhi and Zhou, "Reconfiguring a State Machine"; Howard, Malkhi and Spiegelman, "Flexible Paxos".
"""

from __future__ import annotations

from functools import partial

import pytest

from tests.unit.consensus.network import Network, propose_when_accepted
from tests.unit.consensus.solo import SoloPaxos, refusal
from zcluster.base.types import KIND_CONFIG, MS, PAXOS, Configuration, Entry, SnapshotMeta
from zcluster.consensus import membership as members
from zcluster.consensus.api import (
    ADD_LEARNER,
    PROMOTE,
    REMOVE,
    Accept,
    Accepted,
    ConfigChange,
    CoreSettings,
    HeartbeatReply,
    InstallSnapshot,
    Prepare,
    Promised,
    Rejected,
)
from zcluster.consensus.quorum import accept_quorum_size, ballot_proposer, make_ballot, prepare_quorum_size
from zcluster.errors import Busy

TIMEOUT = CoreSettings().election_timeout


paxos_network = partial(Network, engine=PAXOS)


def ballot(number: int, proposer: int) -> int:
    return make_ballot(number, proposer)


def value(slot: int, number: int, proposer: int, data: bytes = b"x", kind: int = 0) -> Entry:
    return Entry(slot, ballot(number, proposer), kind, data)


# -- members ----------------------------------------------------------------------------------------------------------


def test_nothing_is_proposed_behind_change_before_it_is_chosen() -> None:
    solo = SoloPaxos()
    solo.lead()
    index = solo.core.propose_config(ConfigChange(ADD_LEARNER, 4), solo.now)
    solo.pump()
    with pytest.raises(Busy):
        solo.core.propose(b"x", solo.now)
    with pytest.raises(Busy):
        solo.core.propose_config(ConfigChange(REMOVE, 3), solo.now)
    assert solo.core.membership.current.learners == ()
    solo.accepted(2, index)
    assert solo.core.membership.current.learners == (4,)
    solo.core.propose(b"x", solo.now)


def test_change_is_proposed_when_everything_before_it_is_chosen() -> None:
    """Else a later proposer that does not see this one may put its own change before it. Found then, this one would
    undo that."""
    solo = SoloPaxos()
    solo.lead()
    index, _ = solo.core.propose(b"x", solo.now)
    assert solo.core.propose_config(ConfigChange(ADD_LEARNER, 4), solo.now) == index + 1
    solo.pump()
    assert solo.core.log.last_index == index
    with pytest.raises(Busy):
        solo.core.propose(b"y", solo.now)
    solo.accepted(2, index)
    assert solo.last(Accept, 2).entries[-1].kind == KIND_CONFIG
    assert solo.core.log.last_index == index + 1
    solo.accepted(2, index + 1)
    assert solo.core.membership.current.learners == (4,)


def test_change_is_not_reported_before_it_is_sealed() -> None:
    solo = SoloPaxos(voters=(1, 2))
    solo.lead()
    index = solo.core.propose_config(ConfigChange(REMOVE, 1), solo.now)
    solo.pump()
    solo.accepted(2, index)
    assert solo.core.commit_index == index and solo.core.is_leader
    assert solo.committed[-1].index == index - 1
    solo.accepted(2, index + 1)
    assert solo.committed[-1].index == index + 1
    assert not solo.core.is_leader, "it retires only now"


@pytest.mark.shows(mistake="Paxos: a membership change is reported before it is sealed")
def test_change_waits_until_one_before_it_is_sealed() -> None:
    """Nobody was told of the first one yet. A request that names the configuration it starts from means another one."""
    solo = SoloPaxos(voters=(1, 2, 3, 4))
    solo.lead()
    index = solo.core.propose_config(ConfigChange(REMOVE, 4), solo.now)
    solo.pump()
    solo.accepted(2, index)
    solo.accepted(3, index)
    assert solo.core.membership.current.voters == (1, 2, 3)
    assert refusal(solo.core, ConfigChange(REMOVE, 3), solo.now) == ("change_pending", (), {})
    solo.accepted(2, index + 1)
    assert solo.core.propose_config(ConfigChange(REMOVE, 3), solo.now) == index + 2


@pytest.mark.shows(mistake="Paxos: a membership change is reported before it is sealed")
def test_seal_beyond_gap_seals_nothing() -> None:
    """Acceptor 2 has the slot behind the change and not the change."""
    solo = SoloPaxos(voters=(1, 2, 3, 4))
    solo.lead()
    index = solo.core.propose_config(ConfigChange(REMOVE, 4), solo.now)
    solo.pump()
    solo.accepted(3, index)
    solo.accepted(4, index)
    solo.accepted(2, index - 1, first=index + 1, last=index + 1, missing=True)
    assert solo.core.commit_index == index
    assert solo.committed[-1].index == index - 1
    solo.accepted(2, index + 1)
    assert solo.committed[-1].index == index + 1


@pytest.mark.parametrize("is_restarted", [False, True])
@pytest.mark.parametrize("has_seal", [False, True])
@pytest.mark.parametrize(
    "closes_gap",
    [
        Accept(ballot(1, 2), 1, 0, (value(1, 1, 2),), 1),
        InstallSnapshot(ballot(1, 2), SnapshotMeta(1, ballot(1, 2), Configuration((1, 2, 3)))),
    ],
    ids=["overtaken message", "checkpoint"],
)
def test_acceptor_that_acknowledges_a_seal_knows_of_the_change(closes_gap, has_seal, is_restarted) -> None:
    entries = [value(2, 1, 2, members.encode(Configuration((1, 2))), KIND_CONFIG)]
    if has_seal:
        entries.append(value(3, 1, 2))
    solo = SoloPaxos(term=ballot(1, 2), log=entries if is_restarted else [])
    if not is_restarted:
        solo.step(2, Accept(ballot(1, 2), 2, entries[-1].index - 1, tuple(entries), 1))
    solo.step(2, closes_gap)
    assert solo.last(Accepted).through == entries[-1].index
    assert solo.core.membership.current.voters == ((1, 2) if has_seal else (1, 2, 3))


def test_new_proposer_seals_change_again() -> None:
    """It was told that the change is chosen, and not that anybody else knows."""
    change = value(2, 1, 2, members.encode(Configuration((1, 2, 3, 4, 5))), KIND_CONFIG)
    solo = SoloPaxos(voters=(1, 2, 3, 4, 5, 6), term=ballot(1, 2), log=[value(1, 1, 2), change], chosen=2)
    solo.take()
    solo.prepare()
    solo.promised(2)
    solo.promised(3)
    solo.accepted(2, 2)
    solo.accepted(3, 2)
    for voter in (4, 5):
        solo.accepted(voter, 0, first=3, last=3, missing=True)
    assert solo.core.commit_index == 2
    solo.accepted(2, 3)
    solo.accepted(3, 3)
    assert solo.committed[-1].index == 3


def test_recovered_change_restarts_phase_1_behind_it() -> None:
    solo = SoloPaxos(term=ballot(1, 2))
    solo.prepare()
    after = members.encode(Configuration((1, 2, 3, 4)))
    solo.promised(2, value(1, 1, 2, after, KIND_CONFIG), value(2, 1, 2, b"decided by others"))
    assert solo.core.is_leader and not solo.core.leadership.opening
    assert [entry.index for entry in solo.last(Accept, 3).entries] == [1]
    with pytest.raises(Busy):
        solo.core.propose(b"x", solo.now)
    solo.accepted(3, 1)
    assert solo.core.membership.current.voters == (1, 2, 3, 4)
    assert solo.last(Prepare, 4).first == 2
    solo.promised(4, value(2, 1, 2, b"decided by others"), first=2)
    assert not solo.core.leadership.opening, "two of four are no quorum of promises"
    solo.promised(3, first=2)
    assert solo.core.leadership.opening == 3
    assert solo.last(Accept, 3).entries[-1].index == 3


def settled_up_to_a_change() -> SoloPaxos:
    """Phase 1 found a change in slot 1, which is chosen; phase 1 behind it is under way."""
    solo = SoloPaxos(term=ballot(1, 2))
    solo.prepare()
    after = members.encode(Configuration((1, 2, 3), (4,)))
    solo.promised(3, value(1, 1, 2, after, KIND_CONFIG))
    solo.accepted(3, 1)
    assert solo.core.is_leader and solo.core.phase1.first == 2
    solo.take()
    return solo


def test_slots_behind_recovered_change_are_not_proposed() -> None:
    after = members.encode(Configuration((1, 2, 3), (4,)))
    log = [value(1, 1, 2, after, KIND_CONFIG), value(2, 1, 2, b"decided by others")]
    solo = SoloPaxos(term=ballot(1, 2), log=log)
    solo.prepare()
    solo.promised(3)
    assert [entry.index for entry in solo.last(Accept, 3).entries] == [1]


def test_phase_1_behind_change_is_retried_each_round() -> None:
    solo = settled_up_to_a_change()
    solo.promised(4, first=2)
    solo.wait(60 * MS)
    assert {to: m.first for to, m in solo.sent if isinstance(m, Prepare)} == {2: 2, 3: 2}, "a learner has no say"
    solo.promised(2, first=2)
    assert solo.core.leadership.opening == 2


@pytest.mark.shows(mistake="Paxos: a proposer that cannot succeed keeps its ballot")
def test_stalled_phase_1_behind_change_is_given_up() -> None:
    """A later change may have removed the needed acceptors, while the others still hear the proposer and wait."""
    solo = settled_up_to_a_change()
    begun = solo.now
    while solo.core.is_leader:
        assert solo.now <= begun + 2 * TIMEOUT
        solo.step(2, HeartbeatReply(solo.core.term, solo.core.leadership.rounds.latest))
        solo.wait(60 * MS)
    assert solo.now >= begun + TIMEOUT


def test_proposer_behind_new_members_checkpoint_gives_up() -> None:
    """They know more of what is chosen, and of who the voters are."""
    solo = settled_up_to_a_change()
    solo.step(2, Promised(solo.core.term, False, solo.core.term, 2, (), 9))
    assert not solo.core.is_leader


@pytest.mark.shows(mistake="Paxos: a proposer that cannot succeed keeps its ballot")
def test_proposer_that_commits_its_own_removal_late_is_told_to_give_up() -> None:
    """Acceptor 3 knows members that came behind it. What it refuses is phase 1 behind the change, not the ballot."""
    later = [
        value(1, 1, 2, members.encode(Configuration((2, 3))), KIND_CONFIG),
        value(2, 1, 2, members.encode(Configuration((2, 3, 4))), KIND_CONFIG),
        value(3, 1, 2),
    ]
    knows = SoloPaxos(replica_id=3, term=ballot(5, 1), log=later, chosen=3)
    knows.step(1, Prepare(ballot(5, 1), 2, 1, 0))
    refusal = knows.last(Promised, 1)
    assert not refusal.granted

    removed = SoloPaxos(term=ballot(4, 2))
    removed.prepare()
    assert removed.core.term == refusal.term
    removed.promised(2, *later[:2])
    removed.accepted(2, 1)
    assert removed.core.is_leader and removed.last(Prepare, 3).first == 2
    removed.step(3, refusal)
    assert not removed.core.is_leader


def test_second_of_two_recovered_changes_seals_first() -> None:
    solo = settled_up_to_a_change()
    assert solo.committed == []
    after = members.encode(Configuration((1, 2), (4,)))
    solo.promised(2, value(2, 1, 2, after, KIND_CONFIG), first=2)
    solo.accepted(3, 2)
    assert solo.core.commit_index == 2
    assert [entry.index for entry in solo.committed] == [1]
    solo.promised(2, first=3)
    assert solo.core.leadership.opening == 3
    solo.accepted(2, 3)
    assert [entry.index for entry in solo.committed] == [1, 2, 3]


def test_unsealed_change_stays_unreported_across_ballots() -> None:
    solo = SoloPaxos()
    solo.lead()
    index = solo.core.propose_config(ConfigChange(REMOVE, 3), solo.now)
    solo.pump()
    solo.accepted(3, index)
    for number in (5, 9):
        solo.step(2, Rejected(ballot(number, 2)))
        assert not solo.core.is_leader and solo.core.commit_index == index
        assert solo.committed[-1].index == index - 1
        solo.become_leader()
    solo.accepted(2)
    assert solo.committed[-1].index == solo.core.log.last_index


def test_deposed_proposer_stands_until_its_removal_is_sealed() -> None:
    """Where one accepts, nobody else need know of it. The last voter would ask one for a promise that left before."""
    network = paxos_network(3, accept_quorum=1)
    leader = network.elect()
    core = network.core(leader)
    gone, last = [i for i in network.nodes if i != leader]
    network.run_until(lambda: core.leadership is not None and core.leadership.progress[last].heard)
    network.partition([leader], [gone, last])
    for replica in (gone, leader):
        index = core.propose_config(ConfigChange(REMOVE, replica), network.now)
        network.pump(network.nodes[leader])
        network.run_until(lambda index=index: core.commit_index >= index)
        network.run(10 * MS)
    assert core.membership.current.voters == (last,)
    network.crash(gone)
    network.run_until(lambda: not core.is_leader)
    network.heal()
    network.run_until(lambda: network.core(last).is_leader)
    assert network.commit(b"a")


def test_dead_voters_can_be_removed_without_prepare_quorum() -> None:
    """Two of five write, four elect. With 3 4 5 dead the proposer goes on, and each that is removed brings the day
    nearer when the two that live can elect again. But they cannot go with fewer."""
    solo = SoloPaxos(voters=(1, 2, 3, 4, 5), accept_quorum=2)
    solo.lead()
    solo.now += TIMEOUT
    solo.accepted(2)
    assert refusal(solo.core, ConfigChange(REMOVE, 2), solo.now) == ("too_few_answer", (3, 4, 5), {})
    assert solo.core.propose_config(ConfigChange(REMOVE, 3), solo.now) == 2


def test_change_leaves_as_many_as_write_takes() -> None:
    """Four of five write. With 4 silent 5 cannot go: of 1 2 3 4 all would have to accept."""
    solo = SoloPaxos(voters=(1, 2, 3, 4, 5), accept_quorum=4)
    solo.lead()
    solo.now += TIMEOUT
    for voter in (2, 3, 5):
        solo.accepted(voter)
    assert refusal(solo.core, ConfigChange(REMOVE, 5), solo.now) == ("too_few_answer", (4,), {})
    assert solo.core.propose_config(ConfigChange(REMOVE, 4), solo.now) == 2


@pytest.mark.parametrize("setting", range(1, 8))
@pytest.mark.parametrize("voters", range(1, 8))
def test_one_change_never_makes_election_impossible(voters: int, setting: int) -> None:
    needed = prepare_quorum_size(voters, setting)
    assert prepare_quorum_size(voters + 1, setting) <= needed + 1, "the one that came answers"
    assert voters == 1 or prepare_quorum_size(voters - 1, setting) <= max(needed - 1, 1)


def test_replica_unaware_of_its_removal_gets_no_promise() -> None:
    """Members that were removed later refuse it too. Otherwise their former majority could elect a leader again."""
    network = paxos_network(3)
    leader = network.elect()
    assert network.commit(b"a")
    unaware, other = [i for i in network.nodes if i != leader]
    network.partition([unaware], [leader, other])
    network.run(2 * TIMEOUT)
    propose_when_accepted(network, ConfigChange(REMOVE, unaware))
    network.run_until(lambda: network.core(other).commit_index > network.core(other).membership.current.index > 0)
    network.crash(leader)  # nobody is bound any more
    network.run(2 * TIMEOUT)
    core = network.core(unaware)
    assert unaware in core.membership.current.voters
    network.heal()
    network.run(5 * TIMEOUT)
    assert not core.is_leader and network.core(other).term < ballot(99, 1)
    assert ballot_proposer(network.core(other).term) != unaware


# -- flexible quorums -------------------------------------------------------------------------------------------------


@pytest.mark.shows(mistake="Paxos: flexible quorums do not intersect those of leases and barriers")
@pytest.mark.parametrize("setting", range(7))
@pytest.mark.parametrize("voters", range(1, 8))
def test_prepare_and_accept_quorums_intersect(voters: int, setting: int) -> None:
    assert prepare_quorum_size(voters, setting) + accept_quorum_size(voters, setting) > voters
    assert 1 <= prepare_quorum_size(voters, setting) <= voters


def test_accept_quorum_of_two_needs_four_promises() -> None:
    solo = SoloPaxos(voters=(1, 2, 3, 4, 5), accept_quorum=2)
    solo.prepare()
    solo.promised(2)
    solo.promised(3)
    assert not solo.core.is_leader
    solo.promised(4)
    assert solo.core.is_leader
    solo.accepted(5)
    assert solo.core.commit_index == 1
    solo.core.read_barrier(1, solo.now)
    solo.pump()
    solo.step(2, HeartbeatReply(solo.core.term, solo.core.leadership.rounds.latest))
    assert solo.reads == {1: 1}


@pytest.mark.shows(mistake="Paxos: duelling leaders")
def test_full_accept_quorum_elects_connected_proposer() -> None:
    """One promise is enough for phase 1. But 1 and 3, which do not hear each other, would take the ballot from each
    other for ever; 2 reaches both."""
    network = paxos_network(3, accept_quorum=3)
    network.elect()
    network.partition([1, 2], [2, 3])
    network.run(10 * TIMEOUT)
    assert network.elect() == 2
    assert network.commit(b"a")


def test_full_accept_quorum_repairs_damaged_acceptor() -> None:
    """It promises nothing, but there it is."""
    network = paxos_network(3, accept_quorum=3)
    network.elect()
    network.commit(b"a")
    for replica in (1, 2, 3):
        network.crash(replica)
    network.nodes[3].disk.damage(0)
    for replica in (1, 2, 3):
        network.start(replica)
    network.run_until(lambda: not network.core(3).repair)
    assert network.commit(b"b")


def test_full_accept_quorum_settles_change_with_damaged_acceptor() -> None:
    """It is made good once the ballot is open, and that waits for the change."""
    network = paxos_network(3, accept_quorum=3)
    leader = network.elect()
    network.run(TIMEOUT)
    network.drop = lambda sender, to, message: isinstance(message, Accepted)
    index = network.core(leader).propose_config(ConfigChange(ADD_LEARNER, 4), network.now)
    network.pump(network.nodes[leader])
    network.run_until(lambda: all(index in network.nodes[replica].disk.entries for replica in (1, 2, 3)))
    network.drop = None
    for replica in (1, 2, 3):
        network.crash(replica)
    network.nodes[3].disk.damage(0)
    for replica in (1, 2, 3):
        network.start(replica)
    network.run_until(lambda: not network.core(3).repair)
    assert network.commit(b"a")
    assert network.core(3).membership.current.learners == (4,)


@pytest.mark.parametrize("by_checkpoint", [False, True])
def test_joining_replica_takes_quorum_size_from_log(by_checkpoint: bool) -> None:
    """It is told with the members, and no setting of its own has a say."""
    network = paxos_network(5, accept_quorum=2, settings=CoreSettings(retained_bytes_max=0))
    leader = network.elect()
    assert network.commit(b"a")
    if by_checkpoint:
        network.compact(leader)
    network.add(6)
    propose_when_accepted(network, ConfigChange(ADD_LEARNER, 6))
    propose_when_accepted(network, ConfigChange(PROMOTE, 6))
    network.run_until(lambda: 6 in network.core(6).membership.current.voters)
    assert {network.core(i).membership.current.accept_quorum for i in network.nodes} == {2}
    joined = network.core(6)
    assert joined._prepare_quorum() == 5
    assert members.changed(joined.membership.current, ConfigChange(REMOVE, 1), 99).accept_quorum == 2


def test_phase_1_behind_change_counts_remaining_voters() -> None:
    """Two of five write, then two of four: so electing takes three of four, and with two nobody leads."""
    network = paxos_network(5, accept_quorum=2)
    leader = network.elect()
    gone = next(i for i in network.nodes if i != leader)
    propose_when_accepted(network, ConfigChange(REMOVE, gone))
    network.run_until(lambda: len(network.core(leader).membership.current.voters) == 4)
    away, *_ = [i for i in network.nodes if i not in (leader, gone)]
    network.crash(away)
    network.crash(gone)
    assert network.commit(b"by the others")
    network.crash(leader)
    network.run(10 * TIMEOUT)
    assert not any(node.core is not None and node.core.is_leader for node in network.nodes.values())
    network.start(away)
    assert network.elect() != leader
    assert network.commit(b"and on")
