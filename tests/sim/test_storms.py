"""The first hundred seeds hold and reach the rare states. Storms replay and shrink like other worlds."""

from __future__ import annotations

import pytest

from tests.sim import rare_states
from zcluster.consensus import engine_class
from zcluster.node.replica import Replica
from zcluster.sim.prove import shrink
from zcluster.sim.run import Case, Run, run_case
from zcluster.sim.world import Violation, World
from zcluster.storage.recover import _Recovery

both_engines = pytest.mark.parametrize("engine", ["raft", "paxos"])


def check_first_seeds(engine, *, storms):
    for seed in range(1, 101):
        run = Run(Case(seed=seed, core_class=engine_class(engine)))
        if run.plan.is_storm == storms:
            outcome = run.run()
            assert not outcome.property, f"seed {seed}: {outcome.property}: {outcome.detail}"
            assert outcome.operations > 0


@both_engines
def test_storms_hold_and_reach_every_rare_state(engine, monkeypatch):
    reached = rare_states.watch(engine, monkeypatch)
    check_first_seeds(engine, storms=True)
    assert [state for state, count in reached.items() if not count] == []


@both_engines
def test_other_worlds_hold(engine):
    check_first_seeds(engine, storms=False)


@both_engines
@pytest.mark.deep
def test_storms_hold(engine):
    """For the mutants, which may remove the line of a rare state: only a violation counts as a catch."""
    check_first_seeds(engine, storms=True)


def test_failing_storm_is_shrunk_and_replayed(monkeypatch):
    monkeypatch.setattr(_Recovery, "_note_checkpoint", lambda *_: None)
    outcomes = (run_case(Case(seed=seed, storm=True)) for seed in range(1, 20))
    # Twelve runs remove only large parts, so the storm must fail before its last quarter is played.
    failed = next(outcome for outcome in outcomes if outcome.property and not outcome.schedule[60].at)
    smaller, found = shrink(Case(seed=failed.seed, storm=True), failed, runs_max=12)
    assert found.property == failed.property
    assert len(found.schedule) < len(failed.schedule)
    assert run_case(smaller).trace_hash == found.trace_hash


def test_deadline_that_stays_in_the_past_is_a_violation(monkeypatch):
    monkeypatch.setattr(Replica, "next_deadline", lambda self: 0)
    assert run_case(Case(seed=1, nodes=1, calm=True)).property == "busy loop"


def test_actions_that_stop_the_time_are_a_violation():
    world = World(1)

    def again():
        world.after(1, again)

    again()
    with pytest.raises(Violation, match="busy loop"):
        world.run_until(world.now + 10**9)
