"""The scenarios of examples/papers pass, and the page on staging shows the real code and the real logs of Figure 8."""

from __future__ import annotations

import runpy
import subprocess
import sys
from pathlib import Path

import pytest
from msgspec.structs import replace

import zcluster
from tests.e2e.manual.pages import ROOT, blocks
from zcluster.admin.entries import read_log
from zcluster.admin.log_picture import LogPicture

pytestmark = pytest.mark.medium

PAPERS = sorted((ROOT / "examples" / "papers").glob("test_*.py"))
FIGURE_8 = ROOT / "examples" / "papers" / "test_figure_8.py"
PICTURED_INDEX, PICTURED_TERM = 6, 2
"""Where `x` stands in the pictures. A cluster whose first election was slow has higher numbers."""


@pytest.mark.parametrize("example", PAPERS, ids=lambda example: str(example.stem.removeprefix("test_")))
@pytest.mark.medium(guide="staging.md")
def test_scenario_passes(example: Path) -> None:
    command = [sys.executable, "-m", "pytest", "-p", "no:cacheprovider", example]
    done = subprocess.run(command, capture_output=True, text=True, timeout=300, cwd=ROOT, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def test_every_scenario_is_listed() -> None:
    listed = (ROOT / "examples" / "README.md").read_text()
    assert [example.name for example in PAPERS if f"| `papers/{example.name}` |" not in listed] == []


def test_the_page_shows_the_whole_code_of_figure_8() -> None:
    _, _, code = FIGURE_8.read_text().split('"""', 2)
    assert "\n\n".join(blocks("docs/staging.md", "python")) == code.lstrip()


def picture(cluster: zcluster.Cluster, index: int, term: int) -> str:
    """Draw the logs as `stage entries --svg` does, from the entry before `x`, which has this index and term."""
    further, later = index - PICTURED_INDEX, term - PICTURED_TERM
    logs = []
    for log in (read_log(cluster, node) for node in cluster.nodes):
        entries = [replace(entry, index=entry.index - further, term=entry.term - later) for entry in log.entries]
        logs.append(replace(log, entries=entries, commit_index=max(0, log.commit_index - further)))
    return LogPicture(logs, "raft", PICTURED_INDEX - 1).svg()


@pytest.mark.parametrize("ending", ["d", "e"])
def test_the_pictures_of_figure_8_are_true(ending: str, tmp_path: Path) -> None:
    example = runpy.run_path(str(FIGURE_8))
    with zcluster.LocalCluster(**example["pytestmark"].kwargs) as cluster:
        index = example["step_a"](cluster)
        term = cluster.entries("n1")[-1]["term"]
        (tmp_path / "figure-8-a.svg").write_text(picture(cluster, index, term))
        for step in ("b", "c", ending):
            example[f"step_{step}"](cluster, index)
            (tmp_path / f"figure-8-{step}.svg").write_text(picture(cluster, index, term))

    for drawn in sorted(tmp_path.glob("*.svg")):
        shown = ROOT / "docs" / "staging" / drawn.name
        assert shown.read_text() == drawn.read_text(), f"if the change is right: cp {tmp_path}/*.svg {shown.parent}"
