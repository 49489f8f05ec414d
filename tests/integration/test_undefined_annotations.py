"""An annotation may name a type that only type checkers import. It needs no quotes."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

SCRIPT = """
import zcluster

@zcluster.consumer("orders", group="billing")
def bill(batch: "Missing"): ...

@zcluster.job(every=60)
def report() -> "Missing": ...

@zcluster.service
class Model:
    def __init__(self, weights: "Missing" = None): ...

    @zcluster.batched(size=2)
    def embed(self, texts: list[str]) -> "Missing": ...
"""


@pytest.mark.small(guide="actors-and-services.md")
def test_decorators_accept_undefined_names(tmp_path: Path) -> None:
    script = SCRIPT.replace('"Missing"', "Missing")
    (tmp_path / "main.py").write_text(script)
    subprocess.run([sys.executable, tmp_path / "main.py"], check=True, timeout=120)
