"""Whole runs with Multi-Paxos: the production code holds its promises under seeded faults."""

from __future__ import annotations

from functools import partial

import pytest

from tests.depth import deep
from tests.sim.mutants import first_failure
from zcluster.base import wire
from zcluster.base.types import MS, PAXOS
from zcluster.config import Settings
from zcluster.consensus.api import CoreSettings, Prepare, Promised
from zcluster.consensus.core import Core
from zcluster.consensus.paxos import Paxos
from zcluster.consensus.proposer import Phase1
from zcluster.sim.checkers.applied import KeyValueModel
from zcluster.sim.checkers.paxos import PaxosCheckers
from zcluster.sim.prove import run_many, seeds_from
from zcluster.sim.run import Case, run_case
from zcluster.sim.world import Violation, World
from zcluster.sim.world.cluster import Cluster
from zcluster.sim.world.generation import spec_of
from zcluster.sim.world.network import Network
from zcluster.sim.world.process import Options, core_of
from zcluster.storage.replay import Replay


@pytest.mark.parametrize("first", (1, 130))
@pytest.mark.deep(keep=["130"])
def test_no_seed_breaks_a_promise(first: int) -> None:
    for seed in range(first, first + 6):
        outcome = run_case(Case(seed=seed, span=2_000_000_000, core_class=Paxos))
        assert not outcome.property, f"seed {seed}: {outcome.property}: {outcome.detail}"
        assert outcome.operations > 0


@pytest.mark.parametrize("first", range(1000, 1000 + deep(16), 8))
@pytest.mark.deep
def test_many_seeds_break_no_promise(first: int) -> None:
    report = run_many(seeds_from(Case(seed=first, core_class=Paxos), 8))
    assert not report.violations, report.violations


class DeafProposer(Paxos):
    """Proposes what it likes, whatever phase 1 reports."""

    def _maybe_lead(self, phase1: Phase1) -> None:
        phase1._reported.clear()
        super()._maybe_lead(phase1)


class ForgetfulAcceptor(Paxos):
    """Tells a proposer nothing of what it has accepted."""

    def _report(self, message: Prepare) -> Promised:
        found = super()._report(message)
        return Promised(found.term, True, found.promised, found.first)


@pytest.mark.parametrize("mistaken", (DeafProposer, ForgetfulAcceptor))
def test_planted_mistakes_are_found(mistaken: type[Paxos]) -> None:
    assert first_failure(mistaken).property


# -- a candidate that lags is offered checkpoints by everybody who knows more -----------------------------------------


VOTERS = (1, 2, 3, 4, 5)


def test_slow_checkpoint_offers_do_not_cancel_each_other() -> None:
    """4 and 5 are down, 1 and 2 do not hear each other: only 3 can be elected, and it has missed everything."""
    world = World(1)
    network = Network(world, VOTERS)
    options = Options(
        spec=spec_of("offers", VOTERS, Settings(nodes=5, engine=PAXOS, checkpoint_seconds=0)),
        core=CoreSettings(retained_bytes_max=0),
        core_class=Paxos,
        chunk_bytes=200,
    )
    checkers = PaxosCheckers(world, VOTERS, partial(KeyValueModel, 1 << 20), 0)
    cluster = Cluster(world, network, checkers, options)
    answers: list[bytes] = []
    cluster.loop.on_reply = lambda to, replica, head, body: answers.append(body)

    def write(*frame: object) -> bytes:
        answers.clear()
        cluster.ask(b"c1", cluster.leader(), wire.WRITE, wire.encode(frame))
        assert world.run_until(world.now + 1000 * MS, lambda: bool(answers))
        return answers[-1]

    for replica in VOTERS:
        cluster.start(replica)
    world.run_until(world.now + 1000 * MS)
    cluster.crash(3)
    world.run_until(world.now + 2000 * MS)
    (session,) = wire.decode(write(1, 0, 0, [(wire.OP_REGISTER,)]))
    for number in range(1, 41):
        write(session, number, number, [(wire.OP_PUT, f"k{number}", bytes([number]) * 10_000)])
    world.run_until(world.now + 1000 * MS)
    for replica in (1, 2):
        cluster.checkpoint(replica)
    world.run_until(world.now + 1000 * MS)
    cluster.crash(4)
    cluster.crash(5)
    network.cut(1, [(1, 2), (2, 1)])
    world.run_until(world.now + 2000 * MS)
    assert cluster.leader() == 0
    cluster.start(3)
    assert world.run_until(world.now + 10_000 * MS, lambda: cluster.leader() == 3), cluster.describe()


# -- a checkpoint carries an acceptor past a value that lost ----------------------------------------------------------


class Overtaken:
    """Three replicas. The first proposer keeps a value that lost, and accepts the slot after it from its successor.

    It is then sent a checkpoint that ends at that slot. Construction ends when its core has taken the checkpoint, and
    its log does not say so yet.
    """

    def __init__(self) -> None:
        voters = (1, 2, 3)
        self.world = world = World(1)
        self.network = network = Network(world, voters)
        options = Options(
            spec=spec_of("overtaken", voters, Settings(nodes=3, engine=PAXOS, checkpoint_seconds=0)),
            core=CoreSettings(retained_bytes_max=0),
            core_class=Paxos,
        )
        self.checkers = PaxosCheckers(world, voters, partial(KeyValueModel, 1 << 20), 0)
        self.cluster = cluster = Cluster(world, network, self.checkers, options)
        self._writes = 0
        for replica in voters:
            cluster.start(replica)
        self.wait(1000)
        assert cluster.leader() == 1
        network.cut(1, [(1, 2), (2, 1), (1, 3), (3, 1)])
        for _ in range(2):  # the successor's no-op will replace the first
            self.write(1)
        self.wait(2000)
        network.heal(1)
        self.wait(1000)
        self.leader = leader = cluster.leader()
        network.cut(2, [(leader, 1)])
        self.write(leader)
        network.heal(2)
        network.cut(3, [(1, leader)])
        self.write(leader)
        cluster.checkpoint(leader)
        self.wait(50)
        network.heal(3)
        assert world.run_until(world.now + 2000 * MS, lambda: self.core(1).snapshot is not None)

    def core(self, replica: int) -> Core:
        return core_of(self.cluster.nodes[replica].life)

    def wait(self, span_ms: int) -> None:
        self.world.run_until(self.world.now + span_ms * MS)

    def write(self, replica: int) -> None:
        self._writes += 1
        self.cluster.ask(b"c1", replica, wire.WRITE, wire.encode((self._writes, 0, 0, [(wire.OP_REGISTER,)])))
        self.wait(50)

    def go_on(self, *, crash: bool, damage: bool) -> None:
        """Let replica 1 learn later slots, restart it, and wait until it has caught up."""
        if crash:
            self.cluster.crash(1)
            self.cluster.start(1)
        self.wait(500)
        for _ in range(2):  # the mark that a slot is chosen goes with the next write
            self.write(self.leader)
        self.cluster.crash(1)
        if damage:
            disk = self.cluster.nodes[1].disk
            (path,) = (path for path in disk.current if path.endswith(".ckpt"))
            self.checkers.replicas[1].damaged = True
            disk.flip(path, 60, 0)
        self.cluster.start(1)
        self.wait(2000)


@pytest.mark.parametrize("damage", (False, True))
@pytest.mark.parametrize("crash", (False, True))
def test_value_that_lost_is_neither_exported_nor_applied(crash: bool, damage: bool) -> None:
    story = Overtaken()
    story.go_on(crash=crash, damage=damage)
    assert story.core(1).handed_index == story.core(story.leader).commit_index


@pytest.mark.parametrize(("damage", "broken"), ((False, "export"), (True, "state-machine safety")))
def test_recovery_that_trusts_every_chosen_mark_is_found(
    damage: bool, broken: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def choose(replay: Replay, index: int) -> None:
        replay.chosen = max(replay.chosen, index)

    monkeypatch.setattr(Replay, "choose", choose)
    with pytest.raises(Violation, match=broken):
        Overtaken().go_on(crash=True, damage=damage)
