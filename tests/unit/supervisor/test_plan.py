"""The plan of a membership change yields the right next step from any state."""

from __future__ import annotations

import random

import msgspec
import pytest

from zcluster.base.problems import ChangeStep
from zcluster.base.types import Configuration
from zcluster.config import FRESH, JOINING, LEAVING, MEMBER, ClusterSpec, NodeSpec, make_settings
from zcluster.consensus.api import ADD_LEARNER, PROMOTE, REMOVE, ConfigChange
from zcluster.consensus.membership import changed
from zcluster.errors import InvalidInput
from zcluster.supervisor.plan import Create, Drop, Enter, Propose, after, is_settled, plan


def describe(wanted: int, *nodes: NodeSpec) -> ClusterSpec:
    return ClusterSpec(
        format=1,
        name="c",
        cluster_id="0",
        settings=make_settings(nodes=wanted),
        nodes=nodes,
        socket_directory="/s",
        replica_ids_used=len(nodes),
    )


N1, N2, N3 = (NodeSpec(f"n{i}", i) for i in (1, 2, 3))
THREE = Configuration((1, 2, 3))
ALL = ("n1", "n2", "n3", "n4", "n5")


def propose(action: str, replica: int, name: str) -> Propose:
    return Propose(ConfigChange(action, replica), name)


def test_settled_plan_is_empty() -> None:
    spec = describe(3, N1, N2, N3)
    assert plan(spec, THREE, ALL) == ([], [])
    assert is_settled(spec)


def test_steps_of_joining_node() -> None:
    spec = describe(4, N1, N2, N3)
    assert plan(spec, THREE, ALL).steps == [Create("n4", 4)]
    spec = after(spec, Create("n4", 4))
    assert spec.nodes[3] == NodeSpec("n4", 4, FRESH)
    assert plan(spec, THREE, ("n1", "n2", "n3")) == ([], [ChangeStep("starting", ("n4",))])
    assert plan(spec, THREE, ALL).steps == [Enter("n4", JOINING)], "its store is settled before anybody counts on it"
    spec = after(spec, Enter("n4", JOINING))
    assert plan(spec, THREE, ALL).steps == [propose(ADD_LEARNER, 4, "n4")]
    assert plan(spec, Configuration((1, 2, 3), (4,)), ALL).steps == [propose(PROMOTE, 4, "n4")]
    assert plan(spec, Configuration((1, 2, 3, 4)), ALL).steps == [Enter("n4", MEMBER)]
    assert is_settled(after(spec, Enter("n4", MEMBER)))


def test_learners_catch_up_together() -> None:
    spec = describe(5, N1, N2, N3, NodeSpec("n4", 4, JOINING), NodeSpec("n5", 5, JOINING))
    assert plan(spec, Configuration((1, 2, 3), (4,)), ALL).steps == [propose(ADD_LEARNER, 5, "n5")]


def test_refused_change_waits_behind_others() -> None:
    """A learner that hangs, say: whoever has waited longest is asked for again."""
    n4, n5, n6 = (NodeSpec(f"n{i}", i, JOINING) for i in (4, 5, 6))
    learners = Configuration((1, 2, 3), (4, 5, 6))
    spec = describe(6, N1, N2, N3, n4, n5, n6)
    asked = [plan(spec, learners, (*ALL, "n6"), refused=refused).steps for refused in ((4,), (5, 4), (4, 5, 6))]
    assert asked == [[propose(PROMOTE, 5, "n5")], [propose(PROMOTE, 6, "n6")], [propose(PROMOTE, 4, "n4")]]
    spec = describe(4, N1, N2, N3, n4, NodeSpec("n5", 5, LEAVING))
    assert plan(spec, Configuration((1, 2, 3), (4, 5)), ALL).steps == [propose(PROMOTE, 4, "n4")]
    assert plan(spec, Configuration((1, 2, 3), (4, 5)), ALL, refused=(4,)).steps == [propose(REMOVE, 5, "n5")]


def test_highest_numbers_leave_first() -> None:
    spec = describe(2, N1, N2, N3)
    assert plan(spec, THREE, ALL).steps == [Enter("n3", LEAVING)]
    spec = after(spec, Enter("n3", LEAVING))
    assert plan(spec, THREE, ALL).steps == [propose(REMOVE, 3, "n3")]
    assert plan(spec, Configuration((1, 2)), ALL).steps == [Drop("n3")]
    assert after(spec, Drop("n3")).nodes == (N1, N2)
    assert after(spec, Drop("n3")).replica_ids_used == 3


def test_leader_leaves_last() -> None:
    going = [NodeSpec(f"n{i}", i, LEAVING) for i in (2, 3)]
    spec = describe(1, N1, *going)
    assert plan(spec, THREE, ALL, leader=3).steps == [propose(REMOVE, 2, "n2")]
    assert plan(spec, THREE, ALL, leader=1).steps == [propose(REMOVE, 3, "n3")]
    assert plan(spec, Configuration((1, 3)), ("n1", "n3"), leader=3).steps[-1] == propose(REMOVE, 3, "n3")
    assert plan(spec, THREE, ("n1", "n2"), leader=3).steps == [propose(REMOVE, 3, "n3")], "dead ones first, as ever"


def test_leaving_is_not_undone() -> None:
    spec = describe(3, N1, N2, NodeSpec("n3", 3, LEAVING))
    assert plan(spec, THREE, ALL).steps == [propose(REMOVE, 3, "n3")]
    assert plan(spec, Configuration((1, 2)), ALL).steps == [Drop("n3")]
    assert plan(after(spec, Drop("n3")), Configuration((1, 2)), ALL).steps == [Create("n3", 4)]


def test_wiped_node_leaves_then_joins() -> None:
    """Before the erasure a majority must have agreed that its copies count no more."""
    spec = describe(3, N1, NodeSpec("n2", 2, LEAVING), N3)
    assert plan(spec, THREE, ("n1", "n3")).steps == [propose(REMOVE, 2, "n2")]
    assert plan(spec, Configuration((1, 3)), ("n1", "n3")).steps == [Drop("n2")]
    assert plan(after(spec, Drop("n2")), Configuration((1, 3)), ("n1", "n3")).steps == [Create("n2", 4)]


def test_dead_members_leave_before_others_join() -> None:
    joining = NodeSpec("n4", 4, JOINING)
    dead = describe(3, N1, NodeSpec("n2", 2, LEAVING), N3, joining)
    assert plan(dead, THREE, ("n1", "n3", "n4")).steps == [propose(REMOVE, 2, "n2")]
    assert plan(dead, THREE, ALL).steps == [propose(ADD_LEARNER, 4, "n4")]


def test_down_node_delays_no_removal() -> None:
    spec = describe(2, N1, NodeSpec("n2", 4, FRESH), NodeSpec("n3", 3, LEAVING))
    assert plan(spec, Configuration((1, 3)), ("n1", "n3")).steps == [propose(REMOVE, 3, "n3")]


def test_undescribed_member_is_removed() -> None:
    """Its addition was asked for, believed lost, given up, and then it committed after all."""
    spec = describe(3, N1, N2, N3)
    assert plan(spec, Configuration((1, 2, 3), (4,)), ALL).steps == [propose(REMOVE, 4, "replica 4")]


def test_dropped_node_frees_ports() -> None:
    spec = msgspec.structs.replace(describe(1, N1, N2), ports={"n1.peer": 1, "n2.peer": 2, "router.client": 3})
    assert after(spec, Drop("n2")).ports == {"n1.peer": 1, "router.client": 3}


class Life:
    """A cluster in which everything that can be interrupted is: a step may not take effect, or the planner never hear
    that it did."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.spec = describe(3, N1, N2, N3)
        self.configuration = THREE
        self.down: set[str] = set()
        self.data = {1, 2, 3}  # replica ids with a data directory
        self.ever: set[int] = {1, 2, 3}
        self.late: list[tuple[ConfigChange, int]] = []  # on their way to a leader; they may arrive whenever

    def answering(self) -> set[str]:
        return {n.name for n in self.spec.nodes if n.name not in self.down and self.serves(n)}

    def serves(self, node: NodeSpec) -> bool:
        if node.phase == FRESH:
            self.data.add(node.replica_id)
        return node.replica_id in self.data

    def apply(self, change: ConfigChange, at: int) -> None:
        if at != self.configuration.index:
            return  # long under way: what it starts from is not so any more
        known = {n.replica_id: n.name for n in self.spec.nodes}
        live = [r for r in self.configuration.voters if known.get(r) in self.answering()]
        if 2 * len(live) <= len(self.configuration.voters):
            return  # no leader
        try:
            after_it = changed(self.configuration, change, self.configuration.index + 1)
        except InvalidInput:
            return
        live = [r for r in after_it.voters if known.get(r) in self.answering()]
        if 2 * len(live) <= len(after_it.voters):
            return  # refused as imprudent
        if change.action == ADD_LEARNER:
            assert change.replica not in self.ever, "a replica id was used again"
            self.ever.add(change.replica)
        if change.action == PROMOTE:
            assert change.replica in self.data, "one without data was promoted"
        self.configuration = after_it

    def step(self, reliable: bool) -> bool:
        """One pass of a planner that may be killed anywhere in it. Returns: whether anything was to be done."""
        found = plan(self.spec, self.configuration, self.answering())
        for step in found.steps:
            if not reliable and self.random.random() < 0.2:
                break
            if isinstance(step, Propose):
                if reliable or self.random.random() < 0.7:
                    self.apply(step.change, self.configuration.index)
                else:
                    self.late.append((step.change, self.configuration.index))
                continue
            if isinstance(step, Drop):
                node = self.spec.node(step.name)
                members = {*self.configuration.voters, *self.configuration.learners}
                assert node.replica_id not in members, "data of a member were erased"
                self.data.discard(node.replica_id)
                if not reliable and self.random.random() < 0.2:
                    break
            self.spec = after(self.spec, step)
        return bool(found.steps)

    def disturb(self) -> None:
        what = self.random.random()
        name = self.random.choice([n.name for n in self.spec.nodes])
        if what < 0.2:
            settings = msgspec.structs.replace(self.spec.settings, nodes=self.random.randint(1, 5))
            self.spec = msgspec.structs.replace(self.spec, settings=settings)
        elif what < 0.4:
            self.down.add(name)
        elif what < 0.6:
            self.down.discard(name)
        elif what < 0.7 and name in self.down and sum(n.phase != LEAVING for n in self.spec.nodes) > 2:
            self.spec = after(self.spec, Enter(name, LEAVING))
        elif what < 0.8 and self.late:
            self.apply(*self.late.pop(self.random.randrange(len(self.late))))


@pytest.mark.medium
@pytest.mark.parametrize("seed", range(300))
def test_interrupted_changes_finish(seed: int) -> None:
    life = Life(seed)
    for _ in range(80):
        if life.random.random() < 0.5:
            life.disturb()
        life.step(reliable=False)
    life.down.clear()
    life.late.clear()
    for _ in range(200):
        if not life.step(reliable=True):
            break
    wanted = life.spec.settings.nodes
    assert [n.name for n in life.spec.nodes] == [f"n{i + 1}" for i in range(wanted)]
    assert is_settled(life.spec)
    assert life.configuration.voters == tuple(sorted(n.replica_id for n in life.spec.nodes))
    assert life.configuration.learners == ()
