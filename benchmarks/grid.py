"""The cells of `pool_grid.py`, in which both pools take turns. It runs as a script, like a user's program."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from benchmarks.scorecard import OWN, Experiment, Figures, measure_one

COLUMNS = {"own_ms": "zcluster, ms", "peer_ms": "`ProcessPoolExecutor`, ms", "ratios": "ratio"}


def cells(system: str, scale: float) -> Figures:
    """Return figures whose titles are "CELL: COLUMN". Each pool goes first once."""
    flags = ["--quick", "--only", "map of 2,"] if scale < 1 else ["--rounds", "2", "--seconds", "0.04"]
    with TemporaryDirectory() as directory:
        path = Path(directory, "cells.json")
        subprocess.run([sys.executable, Path(__file__).with_name("pool_grid.py"), *flags, "--json", path], check=True)
        measured = json.loads(path.read_text())["measured"]
    return {f"{name}: {COLUMNS[key]}": median(cell[key]) for name, cell in measured.items() for key in COLUMNS}


EXPERIMENTS = {"cells": Experiment(cells, (OWN,))}

if __name__ == "__main__":
    measure_one(EXPERIMENTS)
