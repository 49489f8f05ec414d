"""The clients of one program share its Ray. The test is a program of its own, since other tests keep a Ray running."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import psutil
import pytest

import zcluster
from tests.adapters.conftest import missing
from tests.adapters.promises import hold_while_exists

ROOT = Path(__file__).parents[2]


def share_ray() -> None:
    import ray

    with zcluster.connect("ray://") as first, zcluster.connect("ray://") as second:
        programs = {Path(word).name for child in psutil.Process().children() for word in child.cmdline()}
        assert "raylet" in programs
        assert "dashboard.py" not in programs  # the process that would query the clouds' metadata services
        with pytest.raises(zcluster.Conflict, match="one Ray"):
            zcluster.connect("ray://127.0.0.1:1")
        with tempfile.TemporaryDirectory() as directory:
            kept = second.submit(hold_while_exists, directory)
            dropped = [first.submit(time.sleep, 3600) for _ in range(2 * first.pool.backend.count_workers())]
            first.close()
        assert kept.result(120) is None
        assert all(isinstance(future.exception(0), zcluster.Closed) for future in dropped)
        assert second.submit(pow, 2, 3).result(120) == 8  # the closed client's tasks hold no processor
    assert not ray.is_initialized()


def test_closing_one_client_leaves_the_others_alive() -> None:
    if reason := missing("ray"):
        pytest.skip(reason)
    command = [sys.executable, "-m", "tests.adapters.test_ray"]
    subprocess.run(command, env=os.environ | {"PYTHONPATH": str(ROOT)}, check=True, timeout=280)


if __name__ == "__main__":
    share_ray()
