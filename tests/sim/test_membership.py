"""Simulated membership changes are safe, and the checkers find the bugs that are planted in them."""

from __future__ import annotations

from random import Random

import msgspec
import pytest

from tests.depth import deep
from tests.sim.mutants import MEMBERSHIP_MUTANTS, first_failure
from zcluster.base.types import KIND_CONFIG, MS, Configuration, Entry, WriteBatch
from zcluster.consensus.api import REMOVE, ConfigChange
from zcluster.consensus.paxos import Paxos
from zcluster.consensus.raft import Raft
from zcluster.sim.checkers.applied import KeyValueModel
from zcluster.sim.checkers.replicas import Checkers, LogOfMembers, check_successor, has_majority
from zcluster.sim.prove import run_many, seeds_from
from zcluster.sim.run import Case, Run
from zcluster.sim.world import START, Violation, World
from zcluster.sim.world.faults import CRASH, DISK, MEMBERSHIP, NETWORK, PAUSE, Fault
from zcluster.sim.world.generation import Plan
from zcluster.sim.world.operator import Wish
from zcluster.storage.recover import RecoveredStore

TAKES_ALL_UNSYNCED = 1  # dice of such a power cut


def change(index: int, term: int, *voters: int, learners: tuple[int, ...] = ()) -> Entry:
    return Entry(index, term, KIND_CONFIG, msgspec.msgpack.encode(Configuration(voters, learners)))


@pytest.fixture
def checkers() -> Checkers:
    """The checkers for a cluster of three voters."""
    return Checkers(World(1), (1, 2, 3), KeyValueModel)


# -- configurations ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("before", "after", "fair"),
    [
        ((1, 2, 3), (1, 2, 3, 4), True),
        ((1, 2, 3), (1, 2), True),
        ((1,), (1, 2), True),
        ((1, 2, 3), (1, 2, 4), False),  # {1,3} and {2,4}
        ((1, 2, 3), (1,), False),
        ((1, 2, 3), (1, 2, 3, 4, 5), False),
        ((1,), (), False),
    ],
)
def test_majorities_of_neighbours_meet(before: tuple[int, ...], after: tuple[int, ...], fair: bool) -> None:
    if fair:
        check_successor(1, Configuration(before), Configuration(after))
    else:
        with pytest.raises(Violation, match="quorum intersection"):
            check_successor(1, Configuration(before), Configuration(after))


def test_learners_make_no_majority() -> None:
    assert has_majority([1, 2, 9], (1, 2, 3))
    assert not has_majority([1, 8, 9], (1, 2, 3))


def test_change_behind_uncommitted_change(checkers: Checkers) -> None:
    checkers.submitted(1, WriteBatch(1, entries=(change(2, 1, 1, 2, 3, learners=(4,)),)))
    checkers.configurations.check_fresh(1, {1})
    checkers.submitted(1, WriteBatch(2, entries=(change(3, 1, 1, 2, 3, 4),)))
    with pytest.raises(Violation, match="one change at a time"):
        checkers.configurations.check_fresh(1, {1})


def test_change_before_commit_in_term(checkers: Checkers) -> None:
    checkers.submitted(2, WriteBatch(1, entries=(change(2, 7, 1, 2),)))
    with pytest.raises(Violation, match="stranger's change"):
        checkers.configurations.check_fresh(1, {1})


def test_a_truncated_configuration_no_longer_applies() -> None:
    log = LogOfMembers(Configuration((1, 2, 3)))
    log.append(Configuration((1, 2), (), 5))
    log.append(Configuration((1,), (), 9))
    log.truncate(8)
    assert log.current.voters == (1, 2)
    log.install(7, Configuration((4,), (), 6), kept=False)
    assert log.current.voters == (4,)


def test_replaced_disk_keeps_its_id_out(checkers: Checkers) -> None:
    checkers.replicas[2].wiped = True
    with pytest.raises(Violation, match="amnesia"):
        checkers.recovered(2, RecoveredStore())


# -- whole runs -------------------------------------------------------------------------------------------------------


def test_members_change_under_faults() -> None:
    changes = answered = 0
    for seed in range(1, 7):
        run = Run(Case(seed=seed, groups=(NETWORK, CRASH, PAUSE, MEMBERSHIP), span=3_000 * MS))
        outcome = run.run()
        assert (outcome.property, outcome.detail) == ("", "")
        changes += outcome.changes
        answered += run.operator.answered
    assert changes > 20
    assert answered > 20


@pytest.mark.parametrize("engine", [Raft, Paxos])
@pytest.mark.parametrize("first", range(3000, 3000 + deep(8), 4))
@pytest.mark.deep(keep=["3004-Raft", "3004-Paxos"])
def test_many_changes_break_no_promise(first: int, engine: type[Raft] | type[Paxos]) -> None:
    groups = (NETWORK, CRASH, PAUSE, DISK, MEMBERSHIP) if first % 8 else (MEMBERSHIP,)
    report = run_many(seeds_from(Case(seed=first, groups=groups, core_class=engine), 4))
    assert not report.violations, report.violations
    assert report.changes > (2 if DISK in groups else 20), "where disks fail, members change in a third of the worlds"


@pytest.mark.parametrize("mutant", MEMBERSHIP_MUTANTS, ids=lambda mutant: mutant.__name__)
def test_a_planted_mistake_is_found(mutant: type[Raft]) -> None:
    assert first_failure(mutant, (NETWORK, CRASH, PAUSE, MEMBERSHIP)).property, "nothing was noticed"


@pytest.mark.parametrize("engine", [Raft, Paxos])
def test_refused_removal_of_the_last_voter_ends_the_wish(engine: type[Raft] | type[Paxos]) -> None:
    run = Run(Case(seed=1, nodes=1, calm=True, span=3_000 * MS, core_class=engine))
    wish = Wish([ConfigChange(REMOVE, 1)], 0, must=True)
    run.world.at(START + 1_000 * MS, run.operator._begin, wish)
    outcome = run.run()
    assert (outcome.property, outcome.detail, outcome.changes) == ("", "", 0)
    assert not run.operator.busy


@pytest.mark.parametrize(("engine", "accept_quorum"), [(Raft, 0), (Paxos, 0), (Paxos, 5)])
def test_removed_replica_disturbs_nobody(engine: type[Raft] | type[Paxos], accept_quorum: int) -> None:
    """It hears nothing any more, stands for ever, and costs neither an election nor a term. Not even where a write
    takes everybody, so that its own promise would be enough for a ballot."""
    case = Case(seed=1, nodes=5, groups=(), span=8_000 * MS, core_class=engine, accept_quorum=accept_quorum)
    run = Run(case)
    run.operator.stops = 0.0

    def remove() -> None:
        leader = run.cluster.leader()
        run.operator.shrink(Random(1), next(v for v in run.operator.members.voters if v != leader))

    run.world.at(START + 2_000 * MS, remove)
    run.world.at(START + 4_000 * MS, remove)
    outcome = run.run()
    assert (outcome.property, outcome.detail, outcome.changes) == ("", "", 2)
    removed = [life for life in run.cluster.lives() if life.node.id not in run.operator.members.voters]
    assert len(removed) == 2
    assert outcome.elections == 1


def test_wiped_node_returns_under_new_id() -> None:
    run = Run(Case(seed=5, nodes=3, groups=(), span=3_000 * MS))
    run.world.at(START + 1_000 * MS, run.operator.replace, Random(2))
    outcome = run.run()
    assert (outcome.property, outcome.detail, outcome.changes) == ("", "", 3)
    assert 4 in run.operator.members.voters
    assert len(run.operator.members.voters) == 3
    assert run.cluster.nodes[4].joined


class WeakRun(Run):
    """Nothing is synced that need not be."""

    def _draw_plan(self, draw: Random) -> Plan:
        return msgspec.structs.replace(super()._draw_plan(draw), durability="none")


@pytest.mark.shows(mistake="weak durability: a power cut brings a removed voter back")
@pytest.mark.parametrize("engine", [Raft, Paxos])
def test_power_cut_revives_no_removed_voter(engine: type[Raft] | type[Paxos]) -> None:
    """Its data are erased. The election behind a power cut needs every voter in a weak mode: nobody could win it."""
    run = WeakRun(Case(seed=2, nodes=4, groups=(), span=6_000 * MS, core_class=engine))
    run.operator.stops = 1.0

    def cut_once_it_is_gone() -> None:
        if any(node.out for node in run.cluster.nodes.values()):
            run.generation.faults.do(Fault(0, "power_cut", 100 * MS, TAKES_ALL_UNSYNCED))
        else:
            run.world.after(MS, cut_once_it_is_gone)

    run.world.at(START + 2_000 * MS, run.operator.shrink, Random(1))
    run.world.at(START + 2_001 * MS, cut_once_it_is_gone)
    outcome = run.run()
    assert (outcome.property, outcome.detail) == ("", "")
    assert len(run.operator.members.voters) == 3
