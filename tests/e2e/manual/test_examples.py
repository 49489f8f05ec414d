"""The examples check their own claims: each fails without the line that its guarantee depends on."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.medium

EXAMPLES = Path(__file__).parents[3] / "examples"
HESITATE = 'while customer < 3 and thing == "teapot" and int(client.kv.get("stock/teapot")) > 0: pass'
"""Makes a customer buy a teapot after the last one is sold. By chance alone, that happens in only two runs of three."""


@pytest.mark.parametrize(
    ("example", "guard", "instead"),
    [
        ("shop.py", 'sale.compare(f"stock/{thing}", b"%d" % stock[thing])', HESITATE),
        ("feed.py", "wanted, transaction=step", "wanted"),
        pytest.param("scheduler.py", "election.transaction()", "client.kv.transaction()", marks=pytest.mark.deep),
        pytest.param("visits.py", 'day.compare(f"counted/{log.stem}", None)', "pass", marks=pytest.mark.deep),
    ],
)
def test_example_fails_without_its_guard(example: str, guard: str, instead: str, tmp_path: Path) -> None:
    program = (EXAMPLES / example).read_text()
    assert program.count(guard) == 1
    script = tmp_path / example
    script.write_text(program.replace(guard, instead))

    done = subprocess.run([sys.executable, script], capture_output=True, text=True, timeout=120, check=False)

    assert done.returncode == 1
    assert done.stderr.endswith("\nAssertionError\n"), done.stderr
