"""A task gets its script's dataclass, TypedDict and imports, which Python 3.15 builds from new types."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

SCRIPT = f"""
import dataclasses, typing, zcluster
{"lazy " if sys.version_info >= (3, 15) else ""}from fractions import Fraction

@dataclasses.dataclass
class Order:
    _: dataclasses.KW_ONLY
    items: list = dataclasses.field(default_factory=list)

class Price(typing.TypedDict):
    amount: object

def task():
    assert dataclasses.fields(Order)[0].default is dataclasses.MISSING
    return Order().items, str(Price(amount=Fraction(2, 4))["amount"])

with zcluster.Executor(1) as pool:
    assert pool.submit(task).result() == ([], "1/2")
"""


def test_task_uses_sentinels_and_lazy_imports_of_its_script(tmp_path: Path) -> None:
    (tmp_path / "main.py").write_text(SCRIPT)
    subprocess.run([sys.executable, tmp_path / "main.py"], check=True, timeout=120)
