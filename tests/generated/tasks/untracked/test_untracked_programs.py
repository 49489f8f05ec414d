"""With `track_changes=False`, tasks see what those of a forked standard pool see (docs/tasks.md)."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from tests.depth import SEED, deep
from tests.generated.tasks.untracked.programs import MODULE, generate
from tests.integration.tasks.scripts import ROOT
from zcluster import LocalCluster

COUNT = deep(2)


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(nodes=1, workers=1) as one:
        yield one


@pytest.mark.medium
@pytest.mark.parametrize("number", range(COUNT))
def test_tasks_see_what_a_forked_standard_pool_sees(tmp_path, cluster, number):
    (tmp_path / "config.py").write_text(MODULE)
    (tmp_path / "program.py").write_text(generate(SEED * COUNT + number))

    def run(kind):
        command = [sys.executable, tmp_path / "program.py", kind, f"{cluster.directory}/"]
        environment = {**os.environ, "PYTHONPATH": str(ROOT)}
        done = subprocess.run(
            command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=240, check=False
        )
        assert done.returncode == 0, done.stderr
        return done.stdout.splitlines()

    expected = run("standard")
    assert len(expected) > 10
    assert run("spawn") == expected
    assert run("fork") == expected
