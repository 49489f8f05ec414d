"""One cluster for the programs of this folder. Each needs an interpreter of its own, for its first imports."""

import os
import subprocess
import sys
from pathlib import Path
from textwrap import dedent

import pytest

import zcluster

# Under pyfakefs, the import hook of an editable installation finds nothing.
IMPORT_PATH = f"{Path(__file__).parent}:{Path(zcluster.__file__).parents[1]}"


@pytest.fixture(scope="module")
def cluster():
    with zcluster.LocalCluster(nodes=1, workers=1, durability="none") as started:
        yield started


@pytest.fixture
def run_program(cluster, tmp_path):
    """Return a function that runs a script, which must succeed without a word on stderr, and returns its output."""

    def run(source):
        script = tmp_path / "program.py"
        script.write_text(dedent(source))
        environment = os.environ | {"ZCLUSTER_NAME": str(cluster.directory), "PYTHONPATH": IMPORT_PATH}
        command = [sys.executable, script]
        ended = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=120, check=False)
        if ended.returncode or ended.stderr:
            pytest.fail(f"exit code {ended.returncode}\n{ended.stderr}", pytrace=False)
        return ended.stdout

    return run
