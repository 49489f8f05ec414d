"""A leader answers a default read without a round only while a recent round proves that it leads."""

from __future__ import annotations

import random

import pytest

from tests.unit.node.scripted import A, EchoMachine
from zcluster.base import wire
from zcluster.base.types import CONFIRMED_FOR, MS, SECOND, Configuration, SnapshotMeta
from zcluster.config import make_settings
from zcluster.consensus.api import REMOVE, ConfigChange, CoreSettings, Heartbeat, Recovered
from zcluster.errors import InvalidInput
from zcluster.node.invariants import check_invariants
from zcluster.node.replica import Replica
from zcluster.node.snapshots import CheckpointPolicy
from zcluster.node.start import engine_class


class Group:
    """Replicas with real cores, of which the first leads. Time passes and messages arrive only when a test says so."""

    def __init__(self, engine, size=3, *, other_clocks=(), accept_quorum=0, commits=True):
        self.now, self.sent, self.replies, self.replicas, self.commits = SECOND, [], [], {}, commits
        members = Configuration(tuple(range(1, size + 1)), accept_quorum=accept_quorum)
        for own in members.voters:
            recovered = Recovered(configuration=members, bootstrap=True)
            self.replicas[own] = Replica(
                engine_class(engine)(own, 1, CoreSettings(), recovered, random.Random(own), self.now),
                EchoMachine(),
                CheckpointPolicy(checkpoint_bytes=1 << 30, checkpoint_interval=0),
                cluster_id="c",
                applied=SnapshotMeta(0, 0, members),
                now=self.now,
                verify_death=lambda replica, incarnation: False,
            )
        self.leader = self.replicas[1]
        for peer in members.voters[1:]:
            self.leader.meet_peer(peer, wire.VERSION, shares_clock=peer not in other_clocks)
        self.leader.run_timers(self.now)
        self.deliver()
        assert self.leader.core.is_leader

    def turn(self, own):
        replica = self.replicas[own]
        out = replica.turn(self.now, 1)
        check_invariants(replica)
        self.sent += [(own, to, message) for to, message in out.messages]
        self.replies += [body for _, head, body in out.replies if head == wire.pack_head(wire.RESULT, 1)]
        if out.writes:
            replica.persisted(out.writes[-1].seq, self.now)
            self.turn(own)

    def deliver(self, without=(), until=lambda: False):
        self.turn(1)
        while self.sent:
            sender, to, message = self.sent.pop(0)
            if to not in without and (self.commits or not getattr(message, "entries", ())):
                self.replicas[to].peer_message(sender, 1, message, self.now)
                if until():
                    return
                self.turn(to)

    def heartbeat(self, without=(), takes=0):
        self.now += CoreSettings().heartbeat_interval
        self.leader.run_timers(self.now)
        self.now += takes
        self.deliver(without)

    def get(self, consistency=wire.LINEARIZABLE):
        """Read as in a quick turn, and return whether the answer came without a peer."""
        self.replies.clear()
        if self.leader.client_messages([(A, wire.READ, 1, wire.encode([consistency, 0, []]))], self.now):
            self.turn(1)
        return bool(self.leader.take_replies() or self.replies)


@pytest.fixture(params=["raft", "paxos"])
def engine(request):
    return request.param


@pytest.fixture
def group(engine):
    group = Group(engine)
    group.heartbeat()
    assert group.get()
    assert not group.sent
    return group


@pytest.mark.parametrize(("takes", "is_served"), [(CONFIRMED_FOR - 1, True), (CONFIRMED_FOR, False)])
def test_round_serves_reads_counting_from_its_sending(group, takes, is_served):
    group.heartbeat(takes=takes)
    assert group.get() == is_served


def test_later_read_waits_for_its_own_round(group):
    group.now += CONFIRMED_FOR
    assert group.get(wire.LEASE)
    assert not group.sent
    assert not group.get()
    group.deliver()
    assert group.replies


def test_steady_reader_never_waits_and_costs_few_rounds(group):
    heartbeats = 0
    for _ in range(50):
        group.now += MS
        assert group.get()
        assert group.get()
        heartbeats += sum(to == 2 and type(message) is Heartbeat for _, to, message in group.sent)
        group.deliver()
    assert heartbeats == 10
    group.now += 3 * CONFIRMED_FOR
    group.leader.run_timers(group.now)
    group.turn(1)
    assert not group.sent, "the reader has gone"


def test_unanswered_renewal_extends_nothing(group):
    for age_ms in range(1, 20):
        group.now += MS
        assert group.get() == (age_ms < 10)
        group.deliver(without=(2, 3))


def test_handover_ends_it(group):
    group.leader.core.transfer_leadership(2, group.now)
    group.deliver(without=(1,))
    assert group.leader.core.is_leader
    assert group.replicas[2].core.is_leader
    assert not group.get()


def test_new_leader_first_commits_in_its_term(engine):
    group = Group(engine, commits=False)
    group.heartbeat()
    assert not group.get()


def test_read_waits_until_committed_entries_are_applied(group):
    leader = group.leader
    leader.client_message(A, wire.WRITE, 2, b"frame", group.now)
    group.deliver(until=lambda: leader.commit_index > leader.applied_index)
    assert group.get()
    assert group.replies == [wire.encode([1])]


@pytest.mark.parametrize(
    ("other_clocks", "silent", "is_served"), [((2, 3), (), False), ((2,), (3,), False), ((2,), (), True)]
)
def test_only_voters_on_the_same_clock_count(engine, other_clocks, silent, is_served):
    group = Group(engine, other_clocks=other_clocks)
    group.heartbeat(without=silent)
    assert group.get() == is_served


@pytest.mark.parametrize("shares_clock", [False, True])
def test_restarted_follower_is_judged_anew(group, shares_clock):
    group.leader.meet_peer(2, wire.VERSION, shares_clock=shares_clock)
    assert not group.get()
    group.heartbeat(without=(3,))
    assert group.get() == shares_clock


def test_new_members_need_a_new_round(group):
    core = group.leader.core
    core.propose_config(ConfigChange(REMOVE, 3), group.now)
    group.deliver(until=lambda: core.membership.current.voters == (1, 2))
    assert not group.get()
    group.heartbeat()
    assert group.get()


@pytest.mark.parametrize(("other_clocks", "is_served"), [((5,), True), ((4, 5), False)])
def test_flexible_quorum_counts_in_place_of_the_majority(other_clocks, is_served):
    group = Group("paxos", 5, other_clocks=other_clocks, accept_quorum=4)
    group.heartbeat()
    assert group.get() == is_served


def test_sole_voter_sends_no_round(engine):
    group = Group(engine, 1)
    group.now += 60 * SECOND
    assert not group.leader.client_messages([(A, wire.READ, 1, wire.encode([wire.LINEARIZABLE, 0, []]))], group.now)
    assert group.leader.take_replies()


def test_promise_of_any_node_outlasts_the_round_tenfold():
    with pytest.raises(InvalidInput, match="election_timeout_ms"):
        make_settings(election_timeout_ms=10 * CONFIRMED_FOR // MS - 1, heartbeat_ms=20)
