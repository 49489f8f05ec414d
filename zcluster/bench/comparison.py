"""Measurements side by side: what differs in their settings, ratios, and whether B is worse.

single run, sweep, or both engines, as `bench … -o` wrote it  →  a list of runs  →  pairs of runs that are alike
  →  ratios, B over A

`engines` goes the same way with the engines that it has just measured.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from statistics import median
from typing import Any, Final, NamedTuple

import msgspec

from zcluster.bench.loops import Result
from zcluster.bench.report import PERCENTILES, TITLES, ms_text
from zcluster.config import decode_text, program
from zcluster.errors import InvalidInput
from zcluster.system.inputs import check_nesting, read_limited

VERSION: Final = 1
RESULT_BYTES_MAX: Final = 8 << 20
MAY_DIFFER: Final = frozenset(("zcluster", "python", "libzmq", "duration_s", "warmup_s"))
"""Versions are what a comparison is mostly about, and how long it was measured does not shift a figure."""
THROUGHPUT: Final = "throughput_per_s"
FIGURES: Final = (THROUGHPUT, *PERCENTILES)
JUDGED: Final = (THROUGHPUT, "p50", "p99")
"""Not the rarer percentiles: they are chance, unless the run was long."""


class Latency(msgspec.Struct, frozen=True):
    """Microseconds."""

    p50: float
    p90: float
    p99: float
    p999: float
    max: float


class Run(msgspec.Struct, frozen=True):
    """One measurement, as `report.to_json` writes it."""

    kind: str
    mode: str
    callers: int
    operations: int
    errors: int
    throughput_per_s: float
    latency_us: Latency
    settings: dict[str, Any] = {}

    @property
    def engine(self) -> str:
        return str(self.settings.get("engine", ""))

    def figure(self, name: str) -> float:
        """One of FIGURES: operations a second, or microseconds."""
        return self.throughput_per_s if name == THROUGHPUT else float(getattr(self.latency_us, name))

    def conditions(self) -> dict[str, Any]:
        return {"kind": self.kind, "mode": self.mode, "callers": self.callers} | self.settings


class _File(msgspec.Struct, frozen=True):
    """On top is a run. A sweep has `steps` too, which share its settings, and `--engine both` has `engines`."""

    version: int
    settings: dict[str, Any]
    steps: list[Run] = []
    engines: dict[str, Run] = {}


class Pair(NamedTuple):
    a: Run
    b: Run


def run_of(result: Result) -> Run:
    """Return the run as `read_runs` would read it, apart from rounding."""
    return Run(
        kind=result.kind,
        mode=result.mode,
        callers=result.callers,
        operations=result.operations,
        errors=result.errors,
        throughput_per_s=result.throughput_per_s,
        latency_us=Latency(*(getattr(result.latency, name) for name in PERCENTILES)),
        settings=result.settings,
    )


def read_runs(path: Path) -> list[Run]:
    """At least one. Raises: InvalidInput, for a file that is no result; OSError."""
    with open(path, "rb") as file:
        raw = read_limited(file, RESULT_BYTES_MAX, str(path), "a benchmark result")
    try:
        data = decode_text(raw)
        check_nesting(data, str(path))
        found = msgspec.json.decode(data, type=_File)
        if found.version != VERSION:
            raise InvalidInput(
                f"{path} has format version {found.version}, but this zcluster reads {VERSION}; measure again"
            )
        if found.steps:
            return [msgspec.structs.replace(step, settings=found.settings) for step in found.steps]
        return list(found.engines.values()) or [msgspec.json.decode(data, type=Run)]
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise InvalidInput(
            f"{path} is not a benchmark result ({error}); create one: {program()} bench kv -o FILE"
        ) from None


def pair_runs(a: Sequence[Run], b: Sequence[Run]) -> list[Pair]:
    """Runs that are most alike: of the same engine with as many callers; else with as many callers; else of the same
    engine; else the only one of each. What has no counterpart is left out. Raises: InvalidInput, if nothing has one.
    """
    likenesses: tuple[Callable[[Run], object], ...] = (
        lambda run: (run.engine, run.callers),
        lambda run: run.callers,
        lambda run: run.engine,
        lambda run: None,
    )
    for likeness in likenesses:
        left, right = ({likeness(run): run for run in runs} for runs in (a, b))
        common = [key for key in left if key in right]
        if common and len(left) == len(a) and len(right) == len(b):
            return [Pair(left[key], right[key]) for key in common]
    callers = [", ".join(f"{run.callers}" for run in runs) for runs in (a, b)]
    raise InvalidInput(f"nothing to compare: A was measured with {callers[0]} callers, B with {callers[1]}")


def differences(pairs: Sequence[Pair]) -> dict[str, tuple[Any, Any]]:
    """Of each setting that is not the same in a pair: (A's, B's); None where it is not known."""
    found: dict[str, tuple[Any, Any]] = {}
    for a, b in ((pair.a.conditions(), pair.b.conditions()) for pair in pairs):
        for name in [*a, *(name for name in b if name not in a)]:
            if a.get(name) != b.get(name):
                found.setdefault(name, (a.get(name), b.get(name)))
    return found


def difference_lines(found: dict[str, tuple[Any, Any]]) -> list[str]:
    """Describe the settings that differ, to be shown before the ratios; empty if none does."""

    def named(names: list[str]) -> str:
        return ", ".join(
            f"{name} {' / '.join('-' if value is None else f'{value}' for value in found[name])}" for name in names
        )

    forbids = [name for name in found if name not in MAY_DIFFER]
    beside = [name for name in found if name in MAY_DIFFER]
    lines = [f"NOT COMPARABLE, the settings differ (A / B): {named(forbids)}"] if forbids else []
    return lines + ([f"{'also ' if forbids else ''}different (A / B): {named(beside)}"] if beside else [])


def ratio(pairs: Sequence[Pair], name: str) -> float | None:
    """B over A of one of FIGURES, the median over all pairs; None where no pair has one. No throughput is a figure, no
    latency is none.
    """
    both = [(pair.a.figure(name), pair.b.figure(name)) for pair in pairs]
    ratios = [b / a for a, b in both if a and (b or name == THROUGHPUT)]
    return median(ratios) if ratios else None


def find_worse(pairs: Sequence[Pair], tolerance: float) -> list[str]:
    """A sentence for each judged figure in which B is worse than A by more than `tolerance` (0.1: a tenth). Of several
    pairs of an engine the median counts: single steps of a sweep are short, and chance.

    Raises: InvalidInput, where the settings forbid a judgement, or A has nothing to be judged by.
    """
    forbids = [name for name in differences(pairs) if name not in MAY_DIFFER]
    if forbids:
        raise InvalidInput(
            f"cannot compare: the settings differ ({', '.join(forbids)}); measure B with the settings of A"
        )
    worse = []
    for engine in dict.fromkeys(pair.a.engine for pair in pairs):
        alike = [pair for pair in pairs if pair.a.engine == engine]
        if ratio(alike, THROUGHPUT) is None:
            raise InvalidInput("cannot compare: no request succeeded in A; measure it again")
        for name in JUDGED:
            found = ratio(alike, name)
            if found is not None and (found < 1 - tolerance if name == THROUGHPUT else found > 1 + tolerance):
                worse.append(f"{engine} {figure_title(name)}: {found:.2f} of A's".lstrip())
    return worse


def comparison_table(pairs: Sequence[Pair]) -> list[list[str]]:
    """Rows of a table, the header first. One pair: a line a figure. Several: a line a pair, with what is judged."""
    if len(pairs) == 1:
        a, b = pairs[0]
        rows = [[figure_title(name), *_cells(pairs[0], name)] for name in FIGURES]
        callers = f"{a.callers:,} CALLER{'S' * (a.callers != 1)}" if a.callers == b.callers else ""
        return [[callers, "A", "B", "B/A"], *rows, ["errors", f"{a.errors:,}", f"{b.errors:,}", ""]]
    engines = len({pair.a.engine for pair in pairs}) > 1
    header = ["ENGINE" if engines else "CALLERS"]
    for name in JUDGED:
        header += [f"{figure_title(name).upper()}: A", "B", "B/A"]
    rows = [
        [pair.a.engine if engines else f"{pair.a.callers:,}", *(cell for name in JUDGED for cell in _cells(pair, name))]
        for pair in pairs
    ]
    if not engines:
        rows.append(["median", *(cell for name in JUDGED for cell in ("", "", _ratio_text(ratio(pairs, name))))])
    return [header, *rows]


def figure_title(name: str) -> str:
    return "operations/s" if name == THROUGHPUT else f"{TITLES.get(name, name)} ms"


def figure_text(run: Run, name: str) -> str:
    return f"{run.figure(name):,.0f}" if name == THROUGHPUT else ms_text(run.figure(name))


def _cells(pair: Pair, name: str) -> list[str]:
    return [*(figure_text(run, name) for run in pair), _ratio_text(ratio([pair], name))]


def _ratio_text(value: float | None) -> str:
    return "-" if value is None else f"{value:.2f}"


def comparison_to_json(pairs: Sequence[Pair]) -> dict[str, Any]:
    """`alike`: no setting differs that shifts the figures. `differences`: setting -> [A's, B's]. `ratio`: B over A, the
    median over all `runs`.
    """
    found = differences(pairs)
    return {
        "alike": MAY_DIFFER.issuperset(found),
        "differences": found,
        "ratio": ratios(pairs),
        "runs": [{"a": _run_to_json(pair.a), "b": _run_to_json(pair.b), "ratio": ratios([pair])} for pair in pairs],
    }


def ratios(pairs: Sequence[Pair]) -> dict[str, Any]:
    """Of all FIGURES, in the form of `report.to_json`."""
    found = {name: ratio(pairs, name) for name in FIGURES}
    rounded = {name: None if value is None else round(value, 4) for name, value in found.items()}
    return {THROUGHPUT: rounded.pop(THROUGHPUT), "latency_us": rounded}


def _run_to_json(run: Run) -> dict[str, Any]:
    fields = msgspec.to_builtins(run)
    return {"engine": run.engine} | {name: value for name, value in fields.items() if name != "settings"}
