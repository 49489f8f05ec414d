"""Run a suite of a release's programs, and read from its output which of them have failed."""

from __future__ import annotations

import re
import shlex
import tomllib
from pathlib import Path
from typing import NamedTuple

from tests.released.workspace import Run, run_python


class Outcome(NamedTuple):
    """`failed` names programs, as in `examples/test_example_runs[shop]`. It is incomplete unless `is_finished`."""

    is_finished: bool
    failed: set[str]
    summary: str
    output: str


class Suite(NamedTuple):
    """A table of suites.toml, which explains the fields."""

    name: str
    arguments: str
    failure: str
    finished: str

    def run(self, tree: Path) -> Outcome:
        arguments = []
        for word in shlex.split(self.arguments):
            if "*" not in word:
                arguments.append(word)
            elif files := sorted(str(path.relative_to(tree)) for path in tree.glob(word)):
                arguments += files
            else:
                return Outcome(False, set(), "", f"the release has no {word}; correct suites.toml")
        outcome = self.read(run_python(tree, arguments))
        return outcome._replace(output=f"$ .venv/bin/python {shlex.join(arguments)}\n{outcome.output}")

    def read(self, run: Run) -> Outcome:
        failed = {f"{self.name}/{program}" for program in re.findall(self.failure, run.stdout, re.MULTILINE)}
        last_line = run.stdout.rstrip().rpartition("\n")[2]
        is_explained = run.code == (1 if failed else 0)
        is_finished = is_explained and bool(re.search(self.finished, last_line))
        return Outcome(is_finished, failed, last_line, run.stdout + run.stderr)


SUITES = {
    name: Suite(name, **fields)
    for name, fields in tomllib.loads(Path(__file__).with_suffix(".toml").read_text()).items()
}
