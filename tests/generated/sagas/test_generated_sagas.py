"""Each effect of a generated saga stands or is undone. `python -m tests.generated.sagas` checks more."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.depth import deep

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("count", "points"), [(deep(14), 3), (deep(1), 10_000)], ids=["some-points", "every-point"])
def test_the_ledger_is_right_after_any_disturbance(count: int, points: int) -> None:
    command = [sys.executable, "-m", "tests.generated.sagas", f"--count={count}", f"--points={points}"]
    done = subprocess.run(command, cwd=Path(__file__).parents[3], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
