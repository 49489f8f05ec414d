"""The rule of the differential test: which runs a program gets, and whether their outcomes break the promise."""

from __future__ import annotations

import difflib
import re
import tomllib
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple

REFERENCES = ("fork", "spawn", "loky")
DASK = "dask"
PORTED = "ported_"
NOTICE = "zcluster: on Dask, "
_DIRECTIVE = re.compile(r"^# (python|modes|cluster|refused(?: in \w+)?): (.+)$", re.MULTILINE)


class Outcome(NamedTuple):
    """One run of a program. `code` is None if the run exceeded its time limit."""

    code: int | None
    stdout: str
    stderr: str


@dataclass(frozen=True)
class Program:
    """A file of the corpus, with the directives of its header."""

    path: Path
    python: tuple[int, ...]
    modes: tuple[str, ...]
    private: bool
    remedies: dict[str, str]

    @classmethod
    def parse(cls, path: Path, source: str) -> Program:
        directives = dict(_DIRECTIVE.findall(source))
        usual = "loky joblib" if re.search(r"\bbackend\(", source) else "fork spawn default forked"
        modes = tuple(directives.get("modes", usual).split())
        ours = set(modes) - set(REFERENCES)
        if not ours or ours == set(modes) or ours - {"default", "forked", "joblib"}:
            raise ValueError(f"{path.name}: modes needs one of {REFERENCES} and one of default, forked, joblib")
        return cls(
            path,
            tuple(map(int, directives.get("python", "3.14").split("."))),
            modes,
            directives.get("cluster") == "private",
            {mode: text for mode in ours if (text := directives.get(f"refused in {mode}", directives.get("refused")))},
        )

    def on_dask(self) -> Program:
        """Return the program with two runs: on Dask, and on the reference whose answer a cluster must give."""
        reference = next(mode for mode in self.modes if mode in REFERENCES)
        table = tomllib.loads(Path(__file__).with_name("on_dask.toml").read_text())
        remedies = {}
        for text, names in table.items():
            if self.path.stem in names:
                remedies[DASK] = f"zcluster.errors.{text}" if text[0].isupper() else NOTICE + text
        return replace(self, modes=(reference, DASK), remedies=remedies)

    def on_ports(self) -> Program:
        """Return the program with a run on `zcluster.futures` for each of its start methods. None may be refused."""
        methods = [mode for mode in self.modes if mode in ("fork", "spawn")]
        return replace(self, modes=(*methods, *(PORTED + method for method in methods)), remedies={})


def judge(program: Program, outcomes: dict[str, Outcome]) -> list[str]:
    """Describe each breach of the rule, and each reason why the program proves nothing."""
    references = [mode for mode in program.modes if mode in REFERENCES]
    first = references[0]
    expected = outcomes[first]
    if expected.code != 0 or not expected.stdout.strip():
        return [f"the program must print its answer and exit with 0 under {first}\n{_describe(expected)}"]
    problems = []
    for mode in program.modes:
        outcome = outcomes[mode]
        remedy = program.remedies.get(mode)
        if remedy is not None:
            if outcome.code is None or remedy not in outcome.stderr:
                problems.append(f"{mode} does not name the remedy {remedy!r}\n{_describe(outcome)}")
        elif (outcome.code, outcome.stdout) != (0, expected.stdout):
            lines = difflib.unified_diff(
                expected.stdout.splitlines(), outcome.stdout.splitlines(), first, mode, lineterm=""
            )
            problems.append("\n".join([f"{mode} differs from {first}", *lines, _describe(outcome)]))
        elif NOTICE in outcome.stderr:
            problems.append(f"{mode} gives a needless notice\n{_describe(outcome)}")
    return problems


def _describe(outcome: Outcome) -> str:
    ending = "exceeded its time limit" if outcome.code is None else f"exit code {outcome.code}"
    return f"({ending})\n{outcome.stderr[-2500:]}".rstrip()
