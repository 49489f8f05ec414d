"""Generated workflows do what an uninterrupted run would do. `python -m tests.generated.workflows` checks more."""

from __future__ import annotations

import random
import subprocess
import sys
from pathlib import Path

import pytest

import zcluster
from tests.depth import SEED, deep
from tests.generated.workflows import check, oracle, program, real, trees


@pytest.mark.parametrize("part", range(deep(2)))
@pytest.mark.parametrize(("count", "points", "depth"), [(25, 3, 3), (1, 1000, 1)], ids=["some-points", "every-point"])
def test_workflows_survive_suspensions_deaths_and_deploys(part: int, count: int, points: int, depth: int) -> None:
    options = [f"--first={SEED + part * count}", f"--count={count}", f"--points={points}", f"--depth={depth}"]
    command = [sys.executable, "-m", "tests.generated.workflows", *options]
    done = subprocess.run(command, cwd=Path(__file__).parents[3], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.parametrize("kind", trees.TIMEOUTS)
@pytest.mark.medium(only=["timeout"])
def test_a_child_under_a_timeout_halts_its_workflow_until_it_has_a_limit(kind: str) -> None:
    limited = trees.Node(kind, "limit", 5000, [trees.Node("child", "child", 3000), trees.Node("step", "late", 1000)])
    tree = trees.Node("sequence", "root", 0, [trees.Node("undo", "booking", 1000), limited])
    assert list(check.faults(tree, seed=2, points_max=6)) == []


def test_workflows_survive_real_kills(tmp_path: Path) -> None:
    seeds = range(SEED, SEED + deep(8))
    with (
        zcluster.LocalCluster(nodes=1, workers=2) as cluster,
        cluster.connect() as client,
        client.jobs.run(real, program),
    ):
        for seed in seeds:
            path, chance = tmp_path / str(seed), random.Random(seed)
            client.jobs.enqueue(real.generated, seed, path, [chance.randint(3, 4), chance.randint(5, 20)]).result(180)
            notes = real.read_notes(path)
            assert oracle.names(notes, "died")
            assert oracle.violations(trees.generate(seed), notes, real.SCALE) == [], f"seed {seed}"
