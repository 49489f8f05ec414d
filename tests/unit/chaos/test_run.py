"""A chaos run waits for an election before it begins, and refuses a cluster with a lasting problem."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.unit.cli.conftest import a_status
from zcluster.admin.status.records import Status
from zcluster.base.problems import Problem
from zcluster.chaos import run as chaos_run
from zcluster.chaos.run import Chaos
from zcluster.errors import Degraded


def status(*codes: str) -> Status:
    problems = [Problem(code, ("n1",), {"role": "leader"}) for code in codes]
    return a_status(state="no_quorum" if codes else "healthy", problem_details=problems)


def chaos_on(statuses: list[Status]) -> Chaos:
    found = iter(statuses)
    nodes = ["n1", "n2", "n3"]
    cluster = SimpleNamespace(name="default", directory=Path("/nowhere"), staying=nodes, describe=lambda: next(found))
    return Chaos(cluster, seed=1, every_s=2, for_s=2)  # type: ignore[arg-type]


def test_waits_for_election(monkeypatch: pytest.MonkeyPatch) -> None:
    """Right after `heal` another leader may be on its way."""
    monkeypatch.setattr(chaos_run, "LOOK_S", 0)
    chaos_on([status("no_leader", "node_unreachable"), status("no_leader"), status()])._check_healthy()


def test_refuses_lasting_problem_at_once() -> None:
    with pytest.raises(Degraded):
        chaos_on([status("no_leader", "node_down")])._check_healthy()


def test_gives_up_waiting(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chaos_run, "SETTLES_S", 0)
    with pytest.raises(Degraded, match="no leader"):
        chaos_on([status("no_leader")])._check_healthy()
