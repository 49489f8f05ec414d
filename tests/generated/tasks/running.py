"""Run generated programs against a cluster, and shrink those that fail."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import zcluster
from tests.generated.tasks import hosts, project
from tests.generated.tasks.sequences import Steps, walk, without_steps

HERE = Path(__file__).parent
COMMON_MODULES = [
    *("cloudpickle", "concurrent.futures.process", "unittest.mock"),
    *("zcluster.api", "zcluster.executor", "zcluster.tasks.client.cluster"),
]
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


def exit_failure(exit_code: int, output: str) -> Failure | None:
    if not exit_code:
        return None
    errors = re.findall(r"\b(\w+Error|Unpicklable):", output) or [f"code {exit_code}"]
    return Failure(f"exits with {errors[-1]}", output[-3000:])


def write_files(directory: Path, files: Mapping[str, str]) -> None:
    for name, source in files.items():
        path = directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(source + "\n")


def save(host: str, steps: Steps, seed: int, directory: Path) -> None:
    files = project.FILES | hosts.write(host, steps, seed) | {"oracle.py": (HERE / "oracle.py").read_text()}
    write_files(directory, files)


def describe(host: str, steps: Steps, seed: int, failure: Failure) -> str:
    source, *_ = hosts.write(host, steps, seed).values()
    return f"{host}, seed {seed}: {failure.symptom}\n{failure.detail}\n\n{source}\n"


def shrink(steps: Steps, failure: Failure, failure_of: Callable[[Steps], Failure | None]) -> tuple[Steps, Failure]:
    """Drop ever shorter stretches of steps, from the end, as long as the symptom stays the same."""
    width = len(list(walk(steps)))
    while width > 1:
        width = (width + 1) // 2
        for end in range(len(list(walk(steps))), 0, -width):
            shorter = without_steps(steps, range(end - width, end))
            found = failure_of(shorter) if shorter != steps else None
            if found and found.symptom == failure.symptom:
                steps, failure = shorter, found
    return steps, failure


@dataclass
class Launcher:
    """A process of launcher.py."""

    process: subprocess.Popen[str]

    def run(self, directory: Path) -> tuple[int, str]:
        """Return the exit code and the output of the program in `directory`."""
        print(directory, file=self.process.stdin, flush=True)
        exit_code = int(self.process.stdout.readline())
        return exit_code, (directory / "output").read_text()


@contextmanager
def launching(
    preloaded: Sequence[str], environment: Mapping[str, str] | None = None, options: Sequence[str] = ()
) -> Iterator[Launcher]:
    command = [sys.executable, *options, HERE / "launcher.py", *preloaded]
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=environment
    ) as process:
        yield Launcher(process)


@dataclass
class Runs:
    """Runs the programs of one host, each in its own process and directory."""

    host: str
    launcher: Launcher
    compared_calls: int = 0

    def first_failure(self, steps: Steps, seed: int) -> Failure | None:
        with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as name:
            directory = Path(name)
            save(self.host, steps, seed, directory)
            (directory / "verdicts").touch()
            exit_code, output = self.launcher.run(directory)
            verdicts = [json.loads(line) for line in (directory / "verdicts").read_text().splitlines()]
        self.compared_calls += len(verdicts)
        for number, verdict in enumerate(verdicts, 1):
            if verdict["symptom"] != "right":
                return Failure(verdict["symptom"], f"check {number}: {verdict['detail']}")
        if exit_code:
            return exit_failure(exit_code, output)
        warning = re.search(r"(Warning|zcluster): .*", output)
        return Failure("warning", warning.group()) if warning else None

    def shrink(self, steps: Steps, seed: int, failure: Failure) -> tuple[Steps, Failure]:
        return shrink(steps, failure, lambda shorter: self.first_failure(shorter, seed))


@contextmanager
def running(host: str, workers: int = 1) -> Iterator[Runs]:
    """Start a cluster and a launcher, which all programs of the block share."""
    with tempfile.TemporaryDirectory() as scratch, zcluster.LocalCluster(1, workers, data_dir=f"{scratch}/cluster"):
        environment = os.environ | {
            "ZCLUSTER_NAME": f"{scratch}/cluster",
            "IPYTHONDIR": scratch,
            "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
        }
        with launching(PRELOADED[host], environment) as launcher:
            yield Runs(host, launcher)
