"""The simulator notices a position that is used twice, or a watch that begins inside a gap."""

from __future__ import annotations

import pytest

from zcluster.machines.kv.history import ChangeHistory
from zcluster.node.replica import Replica
from zcluster.sim.run import Case, Run
from zcluster.storage.recover import _Recovery


def overlook(monkeypatch, is_overlooked):
    note = _Recovery._note_loss_term
    monkeypatch.setattr(_Recovery, "_note_loss_term", lambda self, term: note(self, 0 if is_overlooked(self) else term))


def overlook_power_cuts(monkeypatch):
    overlook(monkeypatch, lambda recovery: not recovery._goes_on_from_copy)


def overlook_copies(monkeypatch):
    overlook(monkeypatch, lambda recovery: not recovery._has_lost_power())


def write_before_the_jump(monkeypatch):
    propose = Replica._propose

    def propose_anyway(replica, *arguments):
        with monkeypatch.context() as patched:
            patched.setattr(replica.jumps, "loss_term", 0)
            return propose(replica, *arguments)

    monkeypatch.setattr(Replica, "_propose", propose_anyway)


def first_violation(**fields):
    """Run the first worlds with weak durability until one fails."""
    runs = (Run(Case(seed=seed, **fields)) for seed in range(1, 300))
    outcomes = (run.run() for run in runs if run.plan.weak)
    return next(outcome for outcome in outcomes if outcome.property)


@pytest.mark.parametrize("plant", [overlook_power_cuts, overlook_copies, write_before_the_jump])
def test_missing_or_late_jump_is_a_violation(plant, monkeypatch):
    plant(monkeypatch)
    assert first_violation(storm=True).property == "position used twice"


@pytest.mark.large
def test_watch_from_a_lost_revision_is_a_violation(monkeypatch):
    monkeypatch.setattr(ChangeHistory, "is_lost", lambda history, revision: False)
    assert first_violation(later=True, nodes=3).property == "watch"
