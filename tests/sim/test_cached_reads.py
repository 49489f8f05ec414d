"""Simulated cached reads are linearizable and often served from the cache, and planted bugs are found."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any

import pytest

from tests.depth import deep
from zcluster.base.types import MS
from zcluster.checker.history import parse_history
from zcluster.checker.verdict import check_history
from zcluster.consensus.paxos import Paxos
from zcluster.consensus.raft import Raft
from zcluster.node.replica import Replica
from zcluster.sim.run import Case, Run, run_case
from zcluster.sim.workloads import cached_reads
from zcluster.transport.cached_reads import publishing, table
from zcluster.transport.cached_reads.copies import Copies
from zcluster.transport.cached_reads.table import RETIRED, Column

Patch = pytest.MonkeyPatch


def cached_case(seed: int, **options: Any) -> Case:
    return Case(seed=seed, nodes=3, cached=True, span=3_000 * MS, **options)


@pytest.mark.parametrize("seed", [1, 14, 33, 158])
def test_cached_reads_hold_under_faults(seed: int) -> None:
    """The seeds are those that show the mutants of `tests/mutants/cached_reads.toml`, and 14.

    Seed 14 restores a backup whose last entry begins a cluster version.
    """
    outcome = run_case(cached_case(seed))
    assert (outcome.property, outcome.detail) == ("", "")


@pytest.mark.parametrize("engine", [Raft, Paxos])
@pytest.mark.deep
def test_cached_reads_hold_in_many_worlds(engine: type[Raft] | type[Paxos]) -> None:
    for seed in range(100, 100 + deep(4)):
        outcome = run_case(Case(seed=seed, core_class=engine, cached=True))
        assert not outcome.property, f"seed {seed}: {outcome.property}: {outcome.detail}"


def test_copies_answer_for_keys_that_change_and_the_history_has_their_answers() -> None:
    run = Run(cached_case(8, core_class=Paxos))
    outcome = run.run()
    assert (outcome.property, outcome.detail) == ("", "")
    assert outcome.cached_hits > outcome.operations / 4
    history = run.promises.history
    hits = [record for record in history if record["status"] == "ok" and record["return"] == record["call"]]
    assert len({(hit["key"], hit["output"]) for hit in hits}) > 2 * len({hit["key"] for hit in hits}) > 0
    assert check_history(parse_history(map(json.dumps, history))).result == "linearizable"


def test_some_drawn_worlds_have_cached_reads() -> None:
    assert {Run(Case(seed=seed, storm=False)).plan.cached_reads for seed in range(12)} == {True, False}


# -- planted mistakes -------------------------------------------------------------------------------------------------


def published_after_replying(patch: Patch) -> None:
    """Changes are published in the second half of a turn, just after the replies of the first half have left."""
    publish = Replica._publish
    finish_turn = Replica.finish_turn

    def finish_and_publish(self: Replica, now: int, wall_ms: int) -> Any:
        effects = finish_turn(self, now, wall_ms)
        publish(self)
        return effects

    patch.setattr(Replica, "_publish", lambda self: None)
    patch.setattr(Replica, "finish_turn", finish_and_publish)
    patch.setattr(cached_reads, "check_newest", lambda *_: None)  # linearizability alone must show this mistake


def only_leaders_publish(patch: Patch) -> None:
    publish = Replica._publish
    patch.setattr(Replica, "_publish", lambda self: self.core.is_leader and publish(self))


def row_seen_after_the_read(patch: Patch) -> None:
    keep = Copies.keep
    patch.setattr(Copies, "keep", lambda self, op, copy, result: keep(self, op, self.prepare(op) or copy, result))


def table_before_version_7(patch: Patch) -> None:
    patch.setattr(publishing, "SINCE_VERSION", 1)


def replaced_table_not_retired(patch: Patch) -> None:
    raise_all = Column.raise_all
    patch.setattr(Column, "raise_all", lambda self, revision: revision != RETIRED and raise_all(self, revision))


def row_of_listings_not_raised(patch: Patch) -> None:
    patch.setattr(table, "LISTED_PREFIX", "another prefix")


def cells_older_than_the_table(patch: Patch) -> None:
    patch.setattr(Copies, "keep_revision", lambda self, result: vars(self).update(_cells_after=0, needs_revision=False))


MISTAKES: dict[Callable[[Patch], None], int] = {
    published_after_replying: 23,
    only_leaders_publish: 158,
    row_seen_after_the_read: 1,
    table_before_version_7: 33,
    replaced_table_not_retired: 1,
    row_of_listings_not_raised: 7,
    cells_older_than_the_table: 296,
}
"""The seed at which the search for each mistake begins."""
SEEDS_MAX = 100


@pytest.mark.parametrize("plant", MISTAKES, ids=lambda plant: plant.__name__)
def test_a_planted_mistake_is_found(plant: Callable[[Patch], None], monkeypatch: Patch) -> None:
    plant(monkeypatch)
    first = MISTAKES[plant]
    for seed in range(first, first + SEEDS_MAX):
        outcome = run_case(cached_case(seed))
        if outcome.property:
            break
    assert outcome.property in ("stale read", "outdated copy"), outcome.detail
