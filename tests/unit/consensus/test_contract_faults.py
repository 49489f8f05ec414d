"""Neither engine loses a committed entry under seeded random faults. A failing seed is in the test's name."""

from __future__ import annotations

import pytest

from tests.depth import deep
from tests.unit.consensus.faults import Faults, SlotFaults, WeakFaults, WeakSlotFaults, leave_few

RUNS = [
    pytest.param(engine, seed, id=f"{engine}-{seed}", marks=[pytest.mark.medium] if seed >= 1 else [])
    for engine, seeds in (("raft", deep(14)), ("paxos", deep(20)))
    for seed in range(seeds)
]


@pytest.mark.parametrize(("engine", "seed"), RUNS)
def test_nothing_committed_is_lost_under_random_faults(engine: str, seed: int) -> None:
    faults = SlotFaults(seed) if engine == "paxos" else Faults(seed)
    faults.run()
    faults.recover()


@pytest.mark.shows(mistake="weak durability: a leader that lost its tail rewrites applied entries")
@pytest.mark.shows(mistake="Paxos: acceptors that may have forgotten something promise or count")
@pytest.mark.parametrize(("engine", "seed"), RUNS)
def test_nobody_ever_diverges_over_power_cuts_in_weak_mode(engine: str, seed: int) -> None:
    faults = WeakSlotFaults(seed) if engine == "paxos" else WeakFaults(seed)
    faults.run()
    faults.recover()


@pytest.mark.shows(mistake="Paxos: a proposer that cannot succeed keeps its ballot")
@pytest.mark.parametrize("engine", ["raft", "paxos"])
@pytest.mark.parametrize(
    "seed", [pytest.param(seed, marks=[pytest.mark.medium] if seed >= 1 else []) for seed in range(deep(12))]
)
def test_a_bare_quorum_makes_progress_while_the_others_stay_down(engine: str, seed: int) -> None:
    faults = SlotFaults(seed) if engine == "paxos" else Faults(seed)
    faults.run()
    leave_few(faults)
