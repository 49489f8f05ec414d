"""The two ways to find different results: a release's own suites, and probes that run on both codes."""

from __future__ import annotations

import filecmp
import json
import re
import shlex
import tomllib
from pathlib import Path
from typing import NamedTuple

from tests.released.workspace import ROOT, Run, Workspace

SUITES = "tests/released/suites.toml"
PROBES = ROOT / "tests" / "released" / "probes"


class Outcome(NamedTuple):
    """`different` names programs, as in `tasks/script/7`. It is incomplete unless the part `is_finished`."""

    is_finished: bool
    different: set[str]
    summary: str
    output: str


class Suite(NamedTuple):
    """A table of suites.toml, which explains the fields."""

    name: str
    needs: str
    arguments: str
    failure: str
    finished: str
    sources: str = ""

    def is_unchanged(self, release: Path, code: Path) -> bool:
        """Return whether `code` has all the release's programs of this suite, so that its own tests run them."""
        files = [file for pattern in self.sources.split() for file in release.glob(pattern)]
        copies = {file: code / file.relative_to(release) for file in files}
        return bool(files) and all(
            copy.exists() and filecmp.cmp(file, copy, shallow=False) for file, copy in copies.items()
        )

    def run(self, place: Workspace) -> Outcome:
        arguments = []
        for word in shlex.split(self.arguments):
            if "*" in word:
                arguments += sorted(str(path.relative_to(place.release)) for path in place.release.glob(word))
            else:
                arguments.append(word)
        outcome = self.read(place.python(arguments))
        return outcome._replace(output=f"$ .venv/bin/python {shlex.join(arguments)}\n{outcome.output}")

    def read(self, run: Run) -> Outcome:
        reports = re.finditer(self.failure, run.stdout, re.MULTILINE)
        different = {"/".join([self.name, *report.groups()]) for report in reports}
        last_line = run.stdout.rstrip().rpartition("\n")[2]
        is_explained = run.code == (1 if different else 0)
        is_finished = is_explained and bool(re.search(self.finished, last_line))
        return Outcome(is_finished, different, last_line, run.stdout + run.stderr)


class Probe(NamedTuple):
    """A program that prints a JSON object: the result of each of its cases, by name.

    A result that begins with `error` on the release has not worked there, and may become anything.
    """

    name: str
    path: Path

    def run(self, place: Workspace) -> Outcome:
        return self.compare(place.python([str(self.path)], on_release=True), place.python([str(self.path)]))

    def compare(self, old_run: Run, new_run: Run) -> Outcome:
        for side, run in (("release", old_run), ("code under test", new_run)):
            if run.code:
                return Outcome(False, set(), "", f"on the {side}:\n{run.stdout}{run.stderr}")
        old, new = json.loads(old_run.stdout), json.loads(new_run.stdout)
        worked = [case for case, result in old.items() if not result.startswith("error")]
        changed = [case for case in worked if new.get(case) != old[case]]
        summary = f"{len(worked)} of {len(old)} cases worked on the release"
        lines = [f"{case}: was {old[case]}, is {new.get(case)}" for case in changed]
        return Outcome(bool(worked), {f"{self.name}/{case}" for case in changed}, summary, "\n".join([*lines, summary]))


Part = Suite | Probe


def parts_of(release: Path) -> list[Part]:
    file = release / SUITES if (release / SUITES).exists() else ROOT / SUITES
    suites = [Suite(name, **fields) for name, fields in tomllib.loads(file.read_text()).items()]
    probes = [Probe(path.stem, path) for path in sorted(PROBES.glob("[!_]*.py"))]
    return [*(suite for suite in suites if any(release.glob(suite.needs))), *probes]
