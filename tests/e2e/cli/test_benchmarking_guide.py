"""The commands of docs/benchmarking.md work, with short steps."""

from __future__ import annotations

import re
import shlex
from pathlib import Path
from xml.etree import ElementTree

import pytest

from tests.e2e.cli.commands import z, z_json
from tests.reference_page import assert_documented

PAGE = (Path(__file__).parents[3] / "docs" / "benchmarking.md").read_text()
COMMANDS = [shlex.split(line, comments=True) for line in re.findall(r"^zcluster (bench .*)", PAGE, re.MULTILINE)]
BEFORE, AFTER, COMPARE = COMMANDS
QUESTIONS = re.findall(r"\? \| `((?:kv|tasks) .*?)`", PAGE)
ENGINES = ["bench", "sweep", "--engine", "raft,paxos"]
NODES = ["bench", "sweep", "--nodes", "3,5"]
POLICIES = ["bench", "sweep", "tasks", "--balance", "round_robin,random"]
BRIEFLY = ("--requests", "64", "--warmup", "0s")  # on a busy machine, a short duration may pass without a request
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
    printed = z_json(*command, *BRIEFLY, "--callers-max", "2", "--svg", "plot.svg")

    assert_documented("bench sweep", printed)
    curves = printed["curves"]
    assert [curve["settings"][setting] for curve in curves.values()] == values
    (plot,) = tmp_path.glob("*.svg")
    lines = [line for line in ElementTree.parse(plot).iter(f"{SVG}polyline") if "p50" in line.get("class")]
    assert [len(line.get("points").split()) for line in lines] == [2, 2]
    assert z_json("ls")["clusters"] == []


@pytest.mark.deep
def test_saved_results_of_two_engines_are_compared(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    z(*BEFORE, "--rounds", "1", *BRIEFLY)
    z(*AFTER, "--rounds", "1", "--engine", "paxos", *BRIEFLY)
    assert "compared (A / B): engine raft / paxos" in z(*COMPARE).stdout


@pytest.mark.deep
@pytest.mark.parametrize("words", QUESTIONS)
def test_each_question_takes_one_command(words: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("work.py").write_text("def resize(width):\n    return width // 2\n")
    printed = z_json("bench", *words.split(), *BRIEFLY, "--rounds", "1")
    assert printed["timeline"]["series"]
    assert ("variants" in printed) == ("--vary" in words)
    assert [path.name for path in tmp_path.glob("*.svg")] == re.findall(r"\w+\.svg", words)
