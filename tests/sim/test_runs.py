"""Whole runs: the production code holds its promises under seeded faults, and every planted mistake is found.

The linearizability checker has the last word on their histories, beside the checkers that know the log.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest

from tests.depth import deep
from tests.sim.linearizability import complaint
from tests.sim.mutants import MUTANTS, NeverStands, NoElectionRestriction, first_failure
from zcluster.base import wire
from zcluster.config import ClusterSpec
from zcluster.consensus.raft import Raft
from zcluster.machines.api import Machine
from zcluster.machines.host import ClusterMachine
from zcluster.machines.kv.store import KvStore
from zcluster.sim.prove import run_many, seeds_from, shrink
from zcluster.sim.run import Case, Run, run_case
from zcluster.sim.world.faults import ALWAYS, FILE_DAMAGE, GROUPS, INJECTORS, KINDS, STAGED_STEPS, TABLE_FAULTS

ROOT = Path(__file__).resolve().parents[2]


@pytest.mark.parametrize("first", range(1, 1 + deep(8), 8))
def test_no_seed_breaks_a_promise(first: int) -> None:
    for seed in range(first, first + 8):
        outcome = run_case(Case(seed=seed, span=2_000_000_000))
        assert not outcome.property, f"seed {seed}: {outcome.property}: {outcome.detail}"
        assert outcome.operations > 0


@pytest.mark.parametrize("first", range(1000, 1000 + deep(16), 8))
@pytest.mark.deep
def test_many_seeds_break_no_promise(first: int) -> None:
    report = run_many(seeds_from(Case(seed=first), 8))
    assert not report.violations, report.violations


@pytest.mark.parametrize("group", GROUPS)
def test_each_kind_of_fault_by_itself(group: str) -> None:
    for seed in range(50, 50 + deep(1)):
        outcome = run_case(Case(seed=seed, groups=(group,), span=2_000_000_000))
        assert not outcome.property, f"seed {seed}: {outcome.property}: {outcome.detail}"


def test_same_seed_same_trace_in_any_process() -> None:
    case = Case(seed=11)
    here = run_case(case)
    code = (
        "import json; from zcluster.sim.run import *; o = run_case(Case(seed=11)); "
        "print(json.dumps([o.trace_hash, o.events, o.simulated]))"
    )
    for hash_seed in ("1", "4242"):
        found = subprocess.run(
            [sys.executable, "-c", code],
            cwd=ROOT,
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
            capture_output=True,
            check=True,
            text=True,
        )
        assert json.loads(found.stdout) == [here.trace_hash, here.events, here.simulated]


def test_different_seeds_are_different_runs() -> None:
    assert len({run_case(Case(seed=seed, nodes=3, span=500_000_000)).trace_hash for seed in range(4)}) == 4


@pytest.mark.medium(guide="consensus.md")
def test_report_is_independent_of_process_count() -> None:
    """In processes of their own: a pool leaves helpers and signal masks behind in the one that had it."""
    reports = []
    for processes in (1, 2):
        command = [
            "-m",
            "zcluster",
            "sim",
            "--seed",
            "18",  # this world and the next two have a light load
            "--seeds",
            "3",
            "--nodes",
            "3",
            "--faults",
            "pause",
            "--json",
        ]
        found = subprocess.run(
            [sys.executable, *command, "--processes", str(processes)],
            cwd=ROOT,
            capture_output=True,
            check=True,
            text=True,
        )
        reports.append(json.loads(found.stdout))
    one, two = reports
    assert [one[name] for name in ("trace_hash", "events", "seeds")] == [
        two[name] for name in ("trace_hash", "events", "seeds")
    ]
    assert one["seeds"] == 3


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.__name__)
def test_a_planted_mistake_is_found(mutant: type[Raft]) -> None:
    found = first_failure(mutant)
    assert found.property, "nothing was noticed"


class Forgetful(ClusterMachine):
    """Leaves out an append now and then, on one replica only: its state is another one then."""

    lives = 0

    def __init__(self) -> None:
        super().__init__(4096, 1 << 20, 10_000)
        Forgetful.lives += 1
        self.drops = Forgetful.lives == 2

    def apply(self, index: int, log_time_ms: int, frames: list[bytes]) -> list[bytes]:
        results = super().apply(index, log_time_ms, frames)
        if self.drops and index % 7 == 0:
            self.kv.apply([[wire.OP_PUT, "k0", b"?"]])
        return results


class UntilAnError(KvStore):
    """Takes a pipeline for a transaction: behind an error in it, nothing is applied any more."""

    def apply(self, ops: list[Any]) -> list[Any]:
        results: list[Any] = []
        for op in ops:
            refused = next((result for result in results if type(result) is list), None)
            results += super().apply([op]) if refused is None else [refused]
        return results


class AllOrNothing(ClusterMachine):
    """See UntilAnError."""

    def __init__(self, spec: ClusterSpec) -> None:
        super().__init__(4096, spec.settings.value_bytes_max, 10_000)
        self._host(UntilAnError(4096, spec.settings.value_bytes_max), ())


class Misses(ClusterMachine):
    """A listing leaves out its second key."""

    def __init__(self, spec: ClusterSpec) -> None:
        super().__init__(4096, spec.settings.value_bytes_max, 10_000)

    def query(self, ops: list[Any]) -> bytes:
        results = wire.decode(super().query(ops))
        for op, result in zip(ops, results, strict=True):
            if op[0] == wire.OP_LIST:
                del result[0][2:4]
        return wire.encode(results)


@pytest.mark.parametrize(("machine", "found"), [(AllOrNothing, "results"), (Misses, "stale read")])
def test_pipelines_and_listings_are_judged(machine: Callable[[ClusterSpec], Machine], found: str) -> None:
    for seed in range(4, 24):
        outcome = run_case(Case(seed=seed, groups=(), new_machine=machine))
        if outcome.property:
            break
    assert outcome.property == found, outcome.detail


@pytest.mark.shows(mistake="nondeterministic apply (clock, random, order of sets, hash seed)")
def test_nondeterministic_machine_is_found() -> None:
    Forgetful.lives = 0
    outcome = run_case(Case(seed=4, nodes=3, groups=(), new_machine=lambda spec: Forgetful()))
    assert outcome.property == "state-machine safety"


def test_no_election_violates_liveness() -> None:
    outcome = run_case(Case(seed=1, nodes=3, calm=True, span=300_000_000, core_class=NeverStands))
    assert outcome.property == "liveness"
    assert "n2: follower" in outcome.detail


def test_failing_run_is_shrunk() -> None:
    outcome = first_failure(NoElectionRestriction)
    failing = Case(seed=outcome.seed, core_class=NoElectionRestriction, later=False)
    smaller, found = shrink(failing, outcome, runs_max=30)
    assert found.property == outcome.property
    assert smaller.only is not None
    assert len(found.schedule) < len(outcome.schedule)
    assert run_case(smaller).trace_hash == found.trace_hash


def test_a_history_checker_has_the_last_word() -> None:
    case = Case(seed=4, nodes=3, groups=(), span=1_000_000_000)
    run = Run(case)
    assert not run.run().property
    records = run.promises.history
    assert {record["op"] for record in records} >= {"put", "get", "delete", "cas", "append"}
    for record in records:
        assert record["status"] in ("ok", "fail", "unknown")
        assert record["status"] != "ok" or record["return"] >= record["call"]
        assert json.loads(json.dumps(record)) == record
    complaint = msgspec.structs.replace(case, check_history=lambda history: f"{len(history)} of them")
    outcome = run_case(complaint)
    assert (outcome.property, outcome.detail) == ("linearizable history", f"{len(records)} of them")


def test_a_calm_world_serves_everybody() -> None:
    run = Run(Case(seed=1, nodes=3, calm=True, span=20_000_000_000))
    outcome = run.run()
    assert not outcome.property
    assert outcome.elections == 1
    assert all(record["status"] == "ok" for record in run.promises.history)


# -- histories --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("seed", range(4, 4 + deep(3)))
def test_history_under_all_faults_is_linearizable(seed: int) -> None:
    outcome = run_case(Case(seed=seed, check_history=complaint))
    assert (outcome.property, outcome.detail) == ("", "")


def test_stale_read_in_history_is_found() -> None:
    seen: list[dict[str, Any]] = []

    def spoil(records: list[dict[str, Any]]) -> str | None:
        seen.extend(dict(record) for record in records)
        for record in seen:
            if record["op"] == "get" and record["status"] == "ok":
                record["output"] = "never written"
                break
        return complaint(seen)

    assert run_case(Case(seed=4, nodes=3, groups=(), span=1_000_000_000, check_history=spoil)).property
    assert seen


def test_each_kind_of_fault_has_an_injector() -> None:
    drawn = {*ALWAYS, *FILE_DAMAGE, *TABLE_FAULTS, "hold", *STAGED_STEPS}.union(*KINDS.values())
    assert set(INJECTORS) == drawn
