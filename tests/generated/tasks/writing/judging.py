"""Run a program on the standard pool under fork and under spawn, and on zcluster. Then compare what it observed.

* Data that tasks write: where fork and spawn agree, zcluster gives their result.
* Data that tasks only read, or that is assigned from outside its module: a task gives what a direct call gives.
* There is no warning. If the program changes data between two tasks that write it, one notice says so.
"""

from __future__ import annotations

import json
import re
import tempfile
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

from tests.generated.tasks.hosts import words
from tests.generated.tasks.running import Failure, Launcher, exit_failure, launching, running, shrink, write_files
from tests.generated.tasks.writing.programs import Program

OBSERVED = Path(__file__).with_name("observed.py")
STANDARD_MODULES = [
    *("collections", "concurrent.futures.process", "dataclasses", "json", "multiprocessing.popen_fork"),
    *("multiprocessing.popen_spawn_posix", "multiprocessing.resource_tracker", "multiprocessing.synchronize"),
    *("pkgutil", "unittest.mock"),
]


@dataclass(frozen=True)
class Observation:
    """A line that observed.py has written. The values are given by their `repr`."""

    role: str
    module: str
    own: str = "None"
    read: str = "None"
    expected: str = "None"
    kept: str = "None"


@dataclass(frozen=True)
class Run:
    observations: list[Observation]
    exit_code: int
    output: str


def save(program: Program, host: str, seed: int, directory: Path, system: str = "zcluster") -> None:
    write_files(directory, program.files(host, seed) | {"observed.py": OBSERVED.read_text(), "system": system})


def describe(program: Program, host: str, seed: int, failure: Failure) -> str:
    files = program.files(host, seed)
    if host in ("ipython", "pytest"):
        del files["main.py"]
    sources = "\n".join(f"# ---- {name}\n{source}" for name, source in files.items())
    return f"{host}, seed {seed}: {failure.symptom}\n{failure.detail}\n\n{sources}\n"


def run(launcher: Launcher, program: Program, host: str, seed: int, system: str) -> Run:
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as name:
        directory = Path(name)
        save(program, host, seed, directory, system)
        (directory / "observations").touch()
        exit_code, output = launcher.run(directory)
        lines = (directory / "observations").read_text().splitlines()
    return Run([Observation(**json.loads(line)) for line in lines], exit_code, output)


def own_values(finished: Run) -> list[str]:
    return [observation.own for observation in finished.observations]


def agreed_values(forked: Run, spawned: Run) -> dict[int, str]:
    """Return what the standard pool gives for written data, by the position of the observation.

    Data that a task has read before any was submitted that writes it has followed the program, and is left out.
    """
    agreed = {}
    written, followed = set(), set()
    for position, (one, other) in enumerate(zip(forked.observations, spawned.observations, strict=True)):
        if one.role == "open":
            written.clear()
        elif one.role == "writer":
            written.add(one.module)
        elif one.role == "reader" and one.module not in written:
            followed.add(one.module)
        if one.role not in ("open", "follower") and one.module not in followed and one.own == other.own:
            agreed[position] = one.own
    return agreed


def wrong_value(actual: Run, agreed: dict[int, str]) -> Failure | None:
    for position, seen in enumerate(actual.observations):
        place = f"observation {position + 1}, of {seen.module}"
        if seen.read != seen.expected:
            symptom = "assigned data does not follow" if seen.role == "follower" else "read data does not follow"
            return Failure(symptom, f"{place}: a direct call gives {seen.expected}, and the task {seen.read}")
        if seen.own != agreed.get(position, seen.own):
            detail = f"{place}: fork and spawn give {agreed[position]}, and zcluster {seen.own}"
            return Failure("written data differs", detail)
    return None


def changed_between_writers(actual: Run) -> set[str]:
    """Return the modules whose written data the program has changed while a pool was open."""
    changed = set()
    first_views: dict[str, str] = {}
    for seen in actual.observations:
        if seen.role == "open":
            first_views.clear()
        elif seen.role == "writer" and first_views.setdefault(seen.module, seen.kept) != seen.kept:
            changed.add(seen.module)
    return changed


def wrong_message(actual: Run, program: Program) -> Failure | None:
    if warning := re.search(r"Warning: .*", actual.output):
        return Failure("warning", warning.group())
    notices = Counter(re.findall(r"^zcluster: .*", actual.output, re.MULTILINE))
    may_have_notice = {module.name for module in program.modules if not module.is_silent}
    for notice, count in notices.items():
        if not words(notice) & may_have_notice:
            return Failure("needless notice", notice)
        if count > 1:
            return Failure("repeated notice", notice)
    if unnoticed := changed_between_writers(actual) - words("\n".join(notices)):
        return Failure("missing notice", f"the program has changed data of {min(unnoticed)} that tasks write")
    return None


@dataclass
class Judge:
    host: str
    launcher: Launcher
    standard_launcher: Launcher
    compared_calls: int = 0

    def first_failure(self, program: Program, seed: int) -> Failure | None:
        actual = run(self.launcher, program, self.host, seed, "zcluster")
        self.compared_calls += len(actual.observations)
        forked = spawned = run(self.standard_launcher, program, "script", seed, "fork")
        if own_values(actual) != own_values(forked):
            # Spawning is slow, and cannot change the verdict on a value that fork gives too.
            spawned = run(self.standard_launcher, program, "script", seed, "spawn")
        for standard in (forked, spawned):
            if standard.exit_code:
                return Failure("the program fails on the standard pool", standard.output[-3000:])
        failure = wrong_value(actual, agreed_values(forked, spawned)) or exit_failure(actual.exit_code, actual.output)
        if not failure and len(actual.observations) != len(forked.observations):
            return Failure("results are missing", actual.output[-3000:])
        return failure or wrong_message(actual, program)

    def shrink(self, program: Program, seed: int, failure: Failure) -> tuple[Program, Failure]:
        """Drop steps and then unused functions, as long as the symptom stays the same."""
        steps, failure = shrink(
            program.steps, failure, lambda steps: self.first_failure(replace(program, steps=steps), seed)
        )
        shorter = replace(program, steps=steps)
        shortest = shorter.without_unused_functions()
        found = self.first_failure(shortest, seed)
        return (shortest, found) if found and found.symptom == failure.symptom else (shorter, failure)


@contextmanager
def judging(host: str) -> Iterator[Judge]:
    """Start a cluster with one worker, and the launchers. Without `site`, a spawned process starts sooner."""
    with running(host, workers=1) as runs, launching(STANDARD_MODULES, options=["-S"]) as standard_launcher:
        yield Judge(host, runs.launcher, standard_launcher)
