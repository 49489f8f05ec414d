"""The README's plot, drawn by the command that the README names. The engines take turns at each of its steps.

Its load is that of the README's row of 1,000 callers: the defaults of `zcluster bench` are those of `store`.
"""

from __future__ import annotations

from tempfile import TemporaryDirectory

from benchmarks import loads
from benchmarks.scorecard import Experiment, Figures, measure_one

NAME = "sweep.puts"
COMMAND = "bench sweep --engine raft,paxos --callers-max 16384 --rounds 3"


def plot(system: str, scale: float) -> Figures:
    shorter = ["--callers-max", "4", "--duration", "500ms"] if scale < 1 else []
    with TemporaryDirectory() as directory:
        loads.Commands(directory)(*COMMAND.split(), *shorter, "--svg", str(loads.inputs_directory() / f"{NAME}.svg"))
    return {}


# The system is not named like a variant of zcluster, so no baseline draws over its picture.
EXPERIMENTS = {"puts": Experiment(plot, ("engines",), rounds=1)}

if __name__ == "__main__":
    measure_one(EXPERIMENTS)
