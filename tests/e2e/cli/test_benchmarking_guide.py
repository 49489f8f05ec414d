"""The commands of docs/benchmarking.md work, with short steps."""

from __future__ import annotations

import re
import shlex
from pathlib import Path
from xml.etree import ElementTree

import pytest

from tests.e2e.cli.commands import z, z_json
from tests.reference_page import assert_documented

pytestmark = pytest.mark.slow

PAGE = (Path(__file__).parents[3] / "docs" / "benchmarking.md").read_text()
COMMANDS = [shlex.split(line, comments=True) for line in re.findall(r"^zcluster (bench .*)", PAGE, re.MULTILINE)]
ENGINES, NODES, POLICIES, RAFT, PAXOS, COMPARE = COMMANDS
BRIEFLY = ("--duration", "200ms", "--warmup", "0s")
SVG = "{http://www.w3.org/2000/svg}"


@pytest.mark.parametrize(
    ("command", "setting", "values"),
    [
        (POLICIES, "balance", ["round_robin", "random"]),
        pytest.param(ENGINES, "engine", ["raft", "paxos"], marks=pytest.mark.deep),
        pytest.param(NODES, "nodes", [3, 5], marks=pytest.mark.deep),
    ],
    ids=["policies", "engines", "nodes"],
)
def test_one_command_draws_a_curve_for_each_cluster(
    command: list[str], setting: str, values: list[object], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    printed = z_json(*command, *BRIEFLY, "--callers-max", "2")

    assert_documented("bench sweep", printed)
    curves = printed["curves"]
    assert [curve["settings"][setting] for curve in curves.values()] == values
    (plot,) = tmp_path.glob("*.svg")
    lines = ElementTree.parse(plot).findall(f"{SVG}g/{SVG}polyline[@class='p50']")
    assert [len(line.get("points").split()) for line in lines] == [2, 2]
    assert z_json("ls")["clusters"] == []


@pytest.mark.deep
def test_saved_results_of_two_engines_are_compared(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    z(*RAFT, *BRIEFLY)
    z(*PAXOS, *BRIEFLY)
    assert "compared (A / B): engine raft / paxos" in z(*COMPARE).stdout
