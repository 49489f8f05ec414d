"""Holds, campaigns, proposals, trims and drops at random break no promise, and the cluster serves after healing."""

from __future__ import annotations

import pytest

from tests.sim.linearizability import complaint
from zcluster.base.types import MS
from zcluster.consensus.paxos import Paxos
from zcluster.consensus.raft import Raft
from zcluster.sim.run import Case, run_case
from zcluster.sim.world.faults import STAGE, STAGED_STEPS


@pytest.mark.parametrize("engine", [Raft, Paxos], ids=["raft", "paxos"])
def test_staged_steps_weaken_no_promise(engine: type[Raft] | type[Paxos]) -> None:
    """The seeds are those that show the mutants of `tests/mutants/staging.toml`."""
    kinds: set[str] = set()
    for seed in (1, 3, 10):
        case = Case(
            seed=seed, nodes=3, groups=(STAGE,), span=2000 * MS, core_class=engine, later=False, check_history=complaint
        )
        outcome = run_case(case)
        assert (seed, outcome.property, outcome.detail) == (seed, "", "")
        kinds |= {fault.kind for fault in outcome.schedule}
    assert kinds == {"hold", *STAGED_STEPS}
