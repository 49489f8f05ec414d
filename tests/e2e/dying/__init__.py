"""Kill a process just before its n-th file operation; see `sitecustomize.py`."""

from __future__ import annotations

import os
import random
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest

from tests.depth import SEED

POINTS: Final = os.environ.get("ZCLUSTER_TEST_POINTS", "1")
"""At how many steps, drawn from the seed of the tests, each kind of work is cut off; "all": at each."""
_FIRST_RUN: Final = 1_000_000


class Dying:
    """Orders for the processes that this test starts from now on, directly or not."""

    def __init__(self, place: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.place = place
        place.mkdir()
        monkeypatch.setenv("ZCLUSTER_TEST_DYING", str(place))
        monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parent))
        monkeypatch.setenv("PYTHONDONTWRITEBYTECODE", "1")

    def order(self, process: str, step: int) -> None:
        """From now on its steps count; in front of this one it dies."""
        (self.place / f"{process}.new").write_text(str(step))
        (self.place / f"{process}.new").rename(self.place / process)

    def died(self, process: str) -> bool:
        """Whether it did as it was ordered to. If not, it does not do so any more either, once it has ended."""
        try:
            (self.place / process).unlink()
        except FileNotFoundError:
            return True
        return False

    def steps(self, process: str) -> list[str]:
        """Taken since the last order, the last one not quite if it died of it."""
        return (self.place / f"{process}.steps").read_text().splitlines()

    def points(self, process: str) -> Iterator[int]:
        """Numbers of steps: one that is never reached, to count them, and then those to die at."""
        yield _FIRST_RUN
        there = range(1, len(self.steps(process)) + 1)
        chosen = there if POINTS == "all" else sorted(random.Random(SEED).sample(there, min(int(POINTS), len(there))))
        for number in chosen:
            print(f"{process} dies at step {number} of {len(there)}", file=sys.stderr)
            yield number
            print(f"  {self.steps(process)[-1]}", file=sys.stderr)
