"""Run the programs of `programs` on a cluster with two workers, and shrink those that fail."""

from __future__ import annotations

import json
import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import zcluster
from tests.generated.tasks.running import COMMON_MODULES, Failure, Launcher, exit_failure, launching, write_files
from tests.generated.tasks.sharing.programs import Program


@dataclass
class Runs:
    launcher: Launcher
    compared_calls: int = 0

    def first_failure(self, program: Program) -> Failure | None:
        with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as name:
            directory = Path(name)
            write_files(directory, program.files())
            (directory / "verdicts").touch()
            exit_code, output = self.launcher.run(directory)
            verdicts = [json.loads(line) for line in (directory / "verdicts").read_text().splitlines()]
        self.compared_calls += len(verdicts)
        for number, verdict in enumerate(verdicts, 1):
            if verdict["symptom"] != "right":
                return Failure(verdict["symptom"], f"check {number}: {verdict['detail']}")
        return exit_failure(exit_code, output)

    def shrink(self, program: Program, failure: Failure) -> tuple[Program, Failure]:
        """Drop one step after the other, from the end, as long as the symptom stays the same."""
        for index in reversed(range(len(program.steps))):
            found = self.first_failure(program.without(index))
            if found and found.symptom == failure.symptom:
                program, failure = program.without(index), found
        return program, failure


@contextmanager
def running() -> Iterator[Runs]:
    """Start a cluster and a launcher, which all programs of the block share."""
    with tempfile.TemporaryDirectory() as scratch, zcluster.LocalCluster(1, 2, data_dir=f"{scratch}/cluster"):
        environment = os.environ | {"ZCLUSTER_NAME": f"{scratch}/cluster", "ZCLUSTER_LIBRARIES": "pictures"}
        with launching([*COMMON_MODULES, "numpy", "zcluster.tasks.shipping.program"], environment) as launcher:
            yield Runs(launcher)
