"""Clusters with two histories: the nodes notice, keep both, and rejoin. In any other world, an alarm is a violation."""

from __future__ import annotations

import pytest

from tests.depth import deep
from zcluster.consensus import engine_class
from zcluster.node import histories, loop
from zcluster.sim.run import Case, run_case
from zcluster.sim.world import Violation
from zcluster.sim.world.forks import Fork


def play(engine, count):
    forks = [Fork(seed, engine, engine_class(engine)) for seed in range(count)]
    for fork in forks:
        fork.play()
    return forks


@pytest.mark.parametrize("engine", ["raft", "paxos"])
def test_forked_nodes_stop_and_rejoin(engine):
    forks = play(engine, deep(8))
    assert 2 * sum(fork.has_rejoined for fork in forks) >= len(forks)


@pytest.mark.parametrize("seed", [55, 97])
def test_restarted_raft_leader_mixes_no_histories(seed, monkeypatch):
    """The leader has applied nothing yet, and its entries have lower terms than those that its followers have."""
    Fork(seed, "raft", engine_class("raft")).play()
    compare = histories.DivergenceDetector._compare
    monkeypatch.setattr(histories.DivergenceDetector, "_compare", lambda *given, leads: compare(*given, leads=False))
    with pytest.raises(AssertionError):
        Fork(seed, "raft", engine_class("raft")).play()


@pytest.mark.parametrize(
    ("owner", "name", "mistake", "violated"),
    [
        (histories.DivergenceDetector, "with_claim", lambda self, message, now: message, "divergence"),
        (histories.DivergenceDetector, "_is_trusted", lambda self, process: self.divergence is None, "divergence"),
    ],
    ids=["no-claims", "permanent-ban"],
)
def test_forks_find_planted_mistakes(monkeypatch, owner, name, mistake, violated):
    monkeypatch.setattr(owner, name, mistake)
    with pytest.raises(Violation, match=violated):
        play("raft", 40)


def test_stopped_node_keeps_its_history_without_a_checkpoint(monkeypatch):
    monkeypatch.setattr(
        histories.DivergenceDetector, "checkpoint_needed", property(lambda _: 0, lambda *_: None), raising=False
    )
    play("raft", 8)
    monkeypatch.setattr(loop, "store_divergence", lambda *_: None)
    with pytest.raises(Violation, match="kept history"):
        play("raft", 8)


def test_checkpoint_that_a_new_proposer_has_passed_over_is_not_adopted_later(monkeypatch):
    case = Case(seed=355, core_class=engine_class("paxos"))
    assert not run_case(case).property
    monkeypatch.setattr(loop, "set_foreign_checkpoints_aside", lambda *_: None)
    assert "after a fork" in run_case(case).detail


def test_alarm_in_a_world_with_one_history_is_a_violation(monkeypatch):
    monkeypatch.setattr(histories, "first_difference", lambda one, other: int(one != other))
    assert run_case(Case(seed=1, calm=True)).property == "false alarm"
