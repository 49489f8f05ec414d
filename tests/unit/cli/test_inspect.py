"""`inspect` describes one node, as text or as a JSON object."""

from __future__ import annotations

import json

import pytest

from tests.unit.cli.conftest import FakeCluster, Run
from tests.unit.cli.inspected import INSPECTED
from zcluster import events
from zcluster.admin.status.inspection import Inspection


@pytest.fixture
def inspected(cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Names that were asked for."""
    asked: list[str] = []

    def inspect(found: FakeCluster, name: str, progress: object) -> Inspection:
        asked.append(name)
        return INSPECTED

    monkeypatch.setattr("zcluster.admin.inspect.inspect", inspect)
    (cluster.directory / "logs").mkdir(parents=True)
    (cluster.directory / "logs" / "n3.log").write_text("2026-01-31T12:00:00.000 hello\n")
    events.record(cluster.directory, "stood", "n1")
    events.record(cluster.directory, "leader", "n3", term=2)
    return asked


def test_inspect_leader(run: Run, inspected: list[str]) -> None:
    done = run("inspect", "leader")
    assert (done.exit_code, inspected) == (0, ["n3"])
    shown = {line[:13].strip(): line[13:] for line in done.stdout.splitlines()}
    assert shown["n3"] == "leader · up 2m"
    assert shown["Consensus"] == "term 2 · leader n3 · voted for n3 in term 2 · commit 18,204 · applied 18,204"
    assert shown["Members"] == "voters n2 n3 · learners n4 · since entry 7"
    assert shown["Followers"] == "n4: has up to 18,200, 4 behind, a learner"
    assert shown["Log"] == "entries 17,001 to 18,204 · 2 segments · 2.0K"
    assert shown["Checkpoints"] == "18,000 (term 2), 1.0K, 1m old"
    assert shown["Network"] == "slow (out, n1) · 50 ms"
    assert "leads term 2" in shown["Events"]
    assert shown["Logs"] == "n3 | 2026-01-31T12:00:00.000 hello"


def test_each_line_of_workers_has_the_label(run: Run, inspected: list[str]) -> None:
    lines = run("inspect", "n3").stdout.splitlines()
    assert [line.count(" pid ") for line in lines if line.startswith("Workers")] == [4, 1]


def test_inspect_json(run: Run, inspected: list[str]) -> None:
    found = json.loads(run("inspect", "n3", "--json").stdout)
    assert (found["version"], found["cluster"], found["name"]) == (1, "default", "n3")
    assert (found["vote"], found["files"], found["last_index"]) == (
        {"term": 2, "for": "n3"},
        {"count": 0, "bytes": 0},
        18204,
    )
    assert [event["node"] for event in found["events"]] == ["n3"]
    assert found["lines"] == [{"process": "n3", "text": "2026-01-31T12:00:00.000 hello"}]


@pytest.mark.parametrize("selector", ["followers", "n1.w1"])
def test_inspect_takes_one_node(run: Run, inspected: list[str], selector: str) -> None:
    done = run("inspect", selector)
    assert (done.exit_code, inspected) == (2, [])
    assert done.stderr == f"error: {selector}: inspect one node at a time: n1, n2, n3\n"
