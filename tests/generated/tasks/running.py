"""Run generated programs against a cluster, and shrink those that fail."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import zcluster
from tests.generated.tasks import hosts, project
from tests.generated.tasks.sequences import Steps, walk, without_steps

HERE = Path(__file__).parent
COMMON_MODULES = ["unittest.mock", "zcluster.api", "zcluster.executor", "zcluster.tasks.client.cluster"]
PRELOADED = {
    "script": [],
    "ipython": [*COMMON_MODULES, "IPython.core.interactiveshell", "IPython.extensions.autoreload"],
    "runpy": COMMON_MODULES,
    "pages": COMMON_MODULES,
    "pytest": [*COMMON_MODULES, "pytest"],
}


@dataclass(frozen=True)
class Failure:
    symptom: str
    detail: str


def save(host: str, steps: Steps, seed: int, directory: Path) -> None:
    files = project.FILES | hosts.write(host, steps, seed) | {"oracle.py": (HERE / "oracle.py").read_text()}
    for name, source in files.items():
        path = directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(source + "\n")


def describe(host: str, steps: Steps, seed: int, failure: Failure) -> str:
    source, *_ = hosts.write(host, steps, seed).values()
    return f"{host}, seed {seed}: {failure.symptom}\n{failure.detail}\n\n{source}\n"


@dataclass
class Runs:
    """Runs the programs of one host, each in its own process and directory."""

    host: str
    launcher: subprocess.Popen[str]
    compared_calls: int = 0

    def first_failure(self, steps: Steps, seed: int) -> Failure | None:
        with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as name:
            directory = Path(name)
            save(self.host, steps, seed, directory)
            (directory / "verdicts").touch()
            print(directory, file=self.launcher.stdin, flush=True)
            exit_code = int(self.launcher.stdout.readline())
            verdicts = [json.loads(line) for line in (directory / "verdicts").read_text().splitlines()]
            output = (directory / "output").read_text()
        self.compared_calls += len(verdicts)
        for number, verdict in enumerate(verdicts, 1):
            if verdict["symptom"] != "right":
                return Failure(verdict["symptom"], f"check {number}: {verdict['detail']}")
        if exit_code:
            errors = re.findall(r"\b(\w+Error|Unpicklable):", output) or [f"code {exit_code}"]
            return Failure(f"exits with {errors[-1]}", output[-3000:])
        warning = re.search(r"(Warning|zcluster): .*", output)
        return Failure("warning", warning.group()) if warning else None

    def shrink(self, steps: Steps, seed: int, failure: Failure) -> tuple[Steps, Failure]:
        """Drop ever shorter stretches of steps, from the end, as long as the symptom stays the same."""
        width = len(list(walk(steps)))
        while width > 1:
            width = (width + 1) // 2
            for end in range(len(list(walk(steps))), 0, -width):
                shorter = without_steps(steps, range(end - width, end))
                found = self.first_failure(shorter, seed) if shorter != steps else None
                if found and found.symptom == failure.symptom:
                    steps, failure = shorter, found
        return steps, failure


@contextmanager
def running(host: str, workers: int = 1) -> Iterator[Runs]:
    """Start a cluster and a launcher, which all programs of the block share."""
    with tempfile.TemporaryDirectory() as scratch, zcluster.LocalCluster(1, workers, data_dir=f"{scratch}/cluster"):
        environment = os.environ | {
            "ZCLUSTER_NAME": f"{scratch}/cluster",
            "IPYTHONDIR": scratch,
            "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
        }
        command = [sys.executable, HERE / "launcher.py", *PRELOADED[host]]
        with subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=environment
        ) as launcher:
            yield Runs(host, launcher)
