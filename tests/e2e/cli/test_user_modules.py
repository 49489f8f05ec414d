"""Commands import users' files, beside others that are named like standard modules."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import zcluster

WORK = """import zcluster

def visit():
    with zcluster.connect() as client:
        return "visited" * bool(client.kv.increment("visits"))
"""


@pytest.fixture(scope="module")
def cluster() -> Iterator[zcluster.LocalCluster]:
    with zcluster.LocalCluster(1, 1) as started:
        yield started


@pytest.fixture
def output_of(cluster: zcluster.LocalCluster, tmp_path: Path) -> Callable[..., str]:
    """Run commands in new interpreters, because this one has imported the standard modules."""
    (tmp_path / "work.py").write_text(WORK)
    for name in ("queue", "json", "logging", "random", "numbers", "shutil", "copy", "socket"):
        (tmp_path / f"{name}.py").write_text("raise RuntimeError('not the standard module')")

    def run(words: str, code: int = 0) -> str:
        command = [sys.executable, "-m", "zcluster", "-c", str(cluster.directory), *words.split()]
        script = "import work; print(submit(work.visit).result())"
        done = subprocess.run(command, cwd=tmp_path, input=script, capture_output=True, text=True, check=False)
        assert done.returncode == code, done.stderr
        return done.stdout + done.stderr

    return run


@pytest.mark.parametrize("words", ["submit work.py:visit", "shell"])
def test_namesakes_of_standard_modules_do_no_harm(output_of: Callable[..., str], words: str) -> None:
    assert "visited" in output_of(words)


def test_namesake_that_zcluster_does_not_use_is_the_users(output_of: Callable[..., str], tmp_path: Path) -> None:
    (tmp_path / "statistics.py").write_text("def mean(): return 'mine'")
    output = output_of("submit statistics:mean")
    assert "mine" in output and "queue.py" in output and "statistics.py" not in output


@pytest.mark.parametrize("place", ["random.py:random", "queue:mine"])
def test_hidden_file_is_refused(output_of: Callable[..., str], place: str) -> None:
    assert "rename your file" in output_of(f"submit {place}", code=2)
