"""Compare a measurement B with a baseline A: the settings that differ, the ratios, and whether B is worse.

a file that `bench … -o` wrote  →  a list of runs  →  pairs of runs that are alike  →  ratios, B over A

Two runs are comparable if they differ in at most one setting of the cluster, and not in the load or the machine.

The module `engines` uses the same functions for the engines that it has just measured.
"""

from collections.abc import Callable, Mapping, Sequence
from itertools import product
from pathlib import Path
from statistics import median
from typing import Any, Final, NamedTuple

import msgspec

from zcluster.base.text.formatting import plural
from zcluster.bench.intervals import CONFIDENCE, Ratio, interval_text, unpaired_ratio, verdict
from zcluster.bench.loops import Result
from zcluster.bench.placement import path_text
from zcluster.bench.power_cut import loss_text
from zcluster.bench.recorder import PERCENTILES
from zcluster.bench.report import TITLES, ms_text, rate_text, variant_label
from zcluster.config import Settings, program
from zcluster.errors import InvalidInput
from zcluster.system.inputs import check_nesting, decode, read_limited

VERSION: Final = 1
RESULT_BYTES_MAX: Final = 64 << 20
MAY_DIFFER: Final = frozenset(("zcluster", "python", "libzmq", "duration_s", "requests", "warmup_s", "under_way_max"))
"""Settings that never prevent a comparison: versions are its usual subject, and a run's length changes no figure.
`doubts` names the limit of an open loop."""
CLUSTER_SETTINGS: Final = ("engine", "nodes", "durability", "transport", "balance", "workers")
"""A difference in one of these is the subject of a comparison. With two, a ratio has no single cause."""
OF_TASKS_ONLY: Final = frozenset(("balance", "workers"))
THROUGHPUT: Final = "throughput_per_s"
RECOVERY: Final = "recovery_ms"
RESTART: Final = "restart_ms"
FIGURES: Final = (THROUGHPUT, *PERCENTILES)
JUDGED: Final = (THROUGHPUT, "p50", "p99")
"""The figures that decide whether B is worse. The rarer percentiles are mostly noise, unless the run was long."""
FAILURES_ADDED_MAX: Final = 0.01
"""A run is worse if this share of its requests fails in addition. Its p99 then leaves out its worst requests."""


class Latency(msgspec.Struct, frozen=True):
    """The latency percentiles of a run, in microseconds."""

    p50: float
    p90: float
    p99: float
    p999: float
    max: float


class Failover(msgspec.Struct, frozen=True):
    """The kills of a run. Files of 0.10.0 and earlier name no `definition`; they timed the longest gap in the load."""

    each_ms: list[float] = []
    unrecovered: int = 0
    definition: str = "longest_gap"

    @property
    def kills(self) -> int:
        return len(self.each_ms) + self.unrecovered


class PowerCuts(msgspec.Struct, frozen=True):
    """The power cuts of a run, as `power_cut.total_of` sums them up."""

    cuts: int
    cuts_with_loss: int
    acknowledged: int
    lost: int
    span_ms: float


class Run(msgspec.Struct, frozen=True):
    """One measurement, as `report.to_json` or `rounds.to_json_of` writes it."""

    kind: str
    mode: str
    callers: int
    operations: int
    errors: int
    throughput_per_s: float
    latency_us: Latency
    settings: dict[str, Any] = {}
    direct_tasks: int | None = None
    label: str = ""
    rounds: list[Run] = []
    failover: Failover = Failover()
    power_cut: PowerCuts | None = None
    restart_ms: float | None = None
    offered_per_s: float | None = None

    @property
    def engine(self) -> str:
        return str(self.settings.get("engine", ""))

    @property
    def cluster(self) -> tuple[str, ...]:
        """The values of CLUSTER_SETTINGS that affect this run."""
        conditions = self.conditions()
        return tuple(str(conditions.get(name)) for name in CLUSTER_SETTINGS)

    def figure(self, name: str) -> float:
        """Return one of FIGURES, RECOVERY or RESTART: the throughput per second, or a time in microseconds."""
        if name == THROUGHPUT:
            return self.throughput_per_s
        if name == RECOVERY:
            return median(self.samples(name) or [0])
        if name == RESTART:
            return (self.restart_ms or 0) * 1000
        return float(getattr(self.latency_us, name))

    def samples(self, name: str) -> list[float]:
        """Return the figure of each round, or of each kill. A 0 means that nothing was measured."""
        if name == RECOVERY:
            return [ms * 1000 for ms in self.failover.each_ms if ms]
        return [run.figure(name) for run in self.rounds or [self] if run.operations]

    def conditions(self) -> dict[str, Any]:
        """Return all that the figures depend on."""
        conditions = {"kind": self.kind, "mode": self.mode, "callers": self.callers} | self.settings
        if self.kind == "kv":
            conditions.setdefault("distribution", "uniform")  # files of 0.7.0 and earlier do not name it
        if self.kind == "tasks":
            return conditions
        return {name: value for name, value in conditions.items() if name not in OF_TASKS_ONLY}


class _Curve(msgspec.Struct, frozen=True):
    """A sweep. Its steps share its settings, except for the rate."""

    settings: dict[str, Any]
    steps: list[Run]
    rate_max: float | None = None

    def runs(self) -> list[Run]:
        return [
            msgspec.structs.replace(step, settings=self.settings | {"rate": step.offered_per_s}) for step in self.steps
        ]


class _File(msgspec.Struct, frozen=True):
    """A result file. It is also a `Run`. A sweep adds `steps`, and a comparison its several runs or curves."""

    version: int
    settings: dict[str, Any]
    steps: list[Run] = []
    engines: dict[str, Run] = {}
    policies: dict[str, Run] = {}
    curves: dict[str, _Curve] = {}
    error: dict[str, str] = {}
    machine_busy: bool = False
    stalls: list[str] = []
    caveats: list[str] = []
    variants: list[Run] = []
    rate_max: float | None = None


class Saved(NamedTuple):
    """The content of a result file: at least one run, and why the measurement was incomplete, or "".

    `rates_max` has the result of each search for a rate by its curve's label, with 0 if no rate met the objectives.
    """

    runs: list[Run]
    error: str
    machine_busy: bool = False
    warnings: Sequence[str] = ()
    rates_max: Mapping[str, float] = {}


class Pair(NamedTuple):
    a: Run
    b: Run

    @property
    def has_two_definitions(self) -> bool:
        """Whether both runs have timed kills, but in different ways."""
        return all(run.failover.kills for run in self) and self.a.failover.definition != self.b.failover.definition


def run_of(result: Result) -> Run:
    """Return the run as `read_saved` would read it, apart from rounding."""
    return Run(
        kind=result.kind,
        mode=result.mode,
        callers=result.callers,
        operations=result.operations,
        errors=result.errors,
        throughput_per_s=result.throughput_per_s,
        latency_us=Latency(*(getattr(result.latency, name) for name in PERCENTILES)),
        settings=result.settings,
        direct_tasks=result.direct_tasks,
    )


def read_saved(path: Path) -> Saved:
    """Read a result file.

    Raises:
        InvalidInput: Raised for a file that is no result.
        OSError: The file cannot be opened or read.
    """
    with open(path, "rb") as file:
        data = decode(read_limited(file, RESULT_BYTES_MAX, str(path), "a benchmark result"), str(path))
    check_nesting(data, str(path))
    try:
        found = msgspec.json.decode(data, type=_File)
        if found.version != VERSION:
            raise InvalidInput(
                f"{path} has format version {found.version}, but this zcluster reads {VERSION}; measure again"
            )
        curves = found.curves or {"": _Curve(found.settings, found.steps, found.rate_max)}
        runs = []
        for curve in curves.values():
            runs += curve.runs()
        if not runs:
            runs = found.variants or [*found.engines.values(), *found.policies.values()]
        if not runs:
            runs = [msgspec.json.decode(data, type=Run)]
        warnings = found.stalls + found.caveats
        rates_max = {label: curve.rate_max or 0 for label, curve in curves.items() if "slo" in curve.settings}
        return Saved(runs, found.error.get("message", ""), found.machine_busy, warnings, rates_max)
    except msgspec.DecodeError as error:
        raise InvalidInput(
            f"{path} is not a benchmark result ({error}); create one: {program()} bench kv -o FILE"
        ) from None


def pair_runs(a: Sequence[Run], b: Sequence[Run]) -> list[Pair]:
    """Pair the runs that are most alike, by the first rule that tells all runs of a file apart and finds a pair.

    A run without a counterpart is left out.

    Raises:
        InvalidInput: If none has one.
    """
    varying = [*_varying(a), *_varying(b)]
    likenesses: tuple[Callable[[Run], object], ...] = (
        lambda run: (run.cluster, run.callers, run.offered_per_s),
        lambda run: str(sorted(item for item in run.conditions().items() if item[0] not in MAY_DIFFER)),
        lambda run: (_values(run, varying), run.callers, run.offered_per_s),
        lambda run: (run.callers, run.offered_per_s),
        lambda run: _values(run, varying),
        lambda run: run.engine,
        lambda run: run.label,
        lambda run: None,
    )
    for likeness in likenesses:
        left = {likeness(run): run for run in a}
        right = {likeness(run): run for run in b}
        common = [key for key in left if key in right]
        if common and len(left) == len(a) and len(right) == len(b):
            return [Pair(left[key], right[key]) for key in common]
    if labels := [run.label for run in (*a, *b) if run.label]:
        raise InvalidInput(f"nothing to compare: no variant is in both A and B ({'; '.join(labels)})")
    if varying:
        raise InvalidInput(f"nothing to compare: A and B have no run with the same {', '.join(dict.fromkeys(varying))}")
    callers = [", ".join(f"{run.callers}" for run in runs) for runs in (a, b)]
    raise InvalidInput(f"nothing to compare: A was measured with {callers[0]} callers, B with {callers[1]}")


def _varying(runs: Sequence[Run]) -> list[str]:
    """Name the cluster's settings that are not the same in all of these runs."""
    return [name for name in CLUSTER_SETTINGS if len({_values(run, [name]) for run in runs}) > 1]


def _values(run: Run, names: Sequence[str]) -> tuple[str, ...]:
    conditions = run.conditions()
    return tuple(str(conditions.get(name)) for name in names)


def group_pairs(pairs: Sequence[Pair]) -> dict[str, list[Pair]]:
    """Group the pairs by the cluster that A measured. The labels name what differs among them, or else the engine."""
    names = _varying([pair.a for pair in pairs])
    groups: dict[str, list[Pair]] = {}
    for pair in pairs:
        label = pair.a.label or variant_label(pair.a.settings, names) or pair.a.engine
        groups.setdefault(label, []).append(pair)
    return groups


def compared_setting(found: Mapping[str, object]) -> str | None:
    """Return the cluster's setting in which A and B differ, if no other one of their `differences` shifts a figure."""
    shifting = [name for name in found if name not in MAY_DIFFER]
    if len(shifting) == 1 and shifting[0] in (*Settings.__struct_fields__, "delay_ms"):
        return shifting[0]
    return None


def forbidding(found: Mapping[str, object]) -> list[str]:
    """Name those of the `differences` that forbid a judgement."""
    if compared_setting(found) is not None:
        return []
    return [name for name in found if name not in MAY_DIFFER]


def differences(pairs: Sequence[Pair]) -> dict[str, tuple[Any, Any]]:
    """Map each setting that differs within a pair to its values in A and B. An unknown value is None."""
    found: dict[str, tuple[Any, Any]] = {}
    for pair in pairs:
        a = pair.a.conditions()
        b = pair.b.conditions()
        for name in a | b:
            if a.get(name) != b.get(name):
                found.setdefault(name, (a.get(name), b.get(name)))
    return found


def difference_lines(found: dict[str, tuple[Any, Any]]) -> list[str]:
    """Describe the settings that differ, to be shown before the ratios; empty if none does."""

    def named(names: list[str]) -> str:
        settings = []
        for name in names:
            values = ["-" if value is None else f"{value}" for value in found[name]]
            settings.append(f"{name} {' / '.join(values)}")
        return ", ".join(settings)

    lines = []
    compared = compared_setting(found)
    if compared is not None:
        lines.append(f"compared (A / B): {named([compared])}")
    elif forbidding(found):
        lines.append(f"NOT COMPARABLE, the settings differ (A / B): {named(forbidding(found))}")
    beside = [name for name in found if name in MAY_DIFFER]
    if beside and lines:
        lines.append(f"also different (A / B): {named(beside)}")
    elif beside:
        lines.append(f"different (A / B): {named(beside)}")
    return lines


def ratio(pairs: Sequence[Pair], name: str) -> float | None:
    """Return the median over all pairs of B divided by A, for one of FIGURES, or None if no pair has both.

    A run of B without any success has a throughput of 0, which counts, but it has no latency.
    """
    quotients = []
    for a, b in pairs:
        if not a.operations or not a.figure(name):
            continue
        if name == THROUGHPUT or (b.operations and b.figure(name)):
            quotients.append(b.figure(name) / a.figure(name))
    if not quotients:
        return None
    return median(quotients)


def estimate(pairs: Sequence[Pair], name: str) -> Ratio | None:
    """Return the ratio over the rounds of one pair. Several pairs are the steps of a sweep, which share a cluster."""
    if len(pairs) != 1 or (name == RECOVERY and any(run.failover.unrecovered for run in pairs[0])):
        return None
    return unpaired_ratio(pairs[0].a.samples(name), pairs[0].b.samples(name))


def _can_judge_recovery(pairs: Sequence[Pair]) -> bool:
    return not any(pair.has_two_definitions for pair in pairs)


def doubts(pairs: Sequence[Pair], tolerance: float | None, *, established: bool) -> list[str]:
    """Return a sentence for each thing that the comparison cannot tell, or that its exit code leaves out."""
    found = []
    runs = [run for pair in pairs for run in pair]
    if any(len(run.samples(THROUGHPUT)) < 2 for run in runs):
        advice = f"bench {runs[0].kind} --vary nodes={runs[0].settings.get('nodes', 3)}"
        found.append(f"one round cannot tell a difference from noise; measure both in rounds, as with: {advice}")
    elif any(len(alike) > 1 for alike in group_pairs(pairs).values()):
        found.append(
            "the steps of a sweep get no interval, so no difference is established; measure one load with --vary"
        )
    if not _can_judge_recovery(pairs):
        found.append(
            "A and B define the recovery time differently, so it is not judged; "
            "measure both with one release and one --fault"
        )
    elif any(run.failover.each_ms and len(run.samples(RECOVERY)) < 2 for run in runs):
        found.append("one kill cannot tell a difference in recovery from noise; measure both with --failover 5")
    if any(run.failover.unrecovered for run in runs):
        found.append("service did not return after some kills, which the recovery times leave out")
    if None in differences(pairs).get("under_way_max", ()):
        found.append("--callers has limited only one of the open loops; give both the same --callers")
    if tolerance is not None and any(pair.b.power_cut and pair.b.power_cut.lost for pair in pairs):
        found.append("B lost acknowledged writes in a power cut, which the exit code does not judge")
    if tolerance is not None and not established:
        events = {RESTART: "restart", RECOVERY: "failover"} if _can_judge_recovery(pairs) else {RESTART: "restart"}
        for (label, alike), (name, event) in product(group_pairs(pairs).items(), events.items()):
            if (factor := ratio(alike, name)) and factor > 1 + tolerance:
                found.append(f"{label}: B's {event} takes {factor:.2f} times as long; only --established judges that")
    return found


def find_worse(pairs: Sequence[Pair], tolerance: float, *, established: bool = False) -> list[str]:
    """Return a sentence for each judged figure in which B is worse than A by more than `tolerance` (0.1 is 10 %).

    Of several pairs of one cluster the median counts, because the single steps of a sweep are short and noisy.
    With `established`, the whole interval must be worse, and the restart and recovery times are judged too.

    Raises:
        InvalidInput: The settings differ too much for a judgement, or no request succeeded in A.
    """
    forbids = forbidding(differences(pairs))
    if forbids:
        raise InvalidInput(
            f"cannot compare: the settings differ ({', '.join(forbids)}); "
            "measure B with the load of A, and change at most one setting of the cluster"
        )
    worse = []
    for label, alike in group_pairs(pairs).items():
        if ratio(alike, THROUGHPUT) is None:
            raise InvalidInput("cannot compare: no request succeeded in A; measure it again")
        names = list(JUDGED)
        if established:
            names += [RESTART, RECOVERY] if _can_judge_recovery(alike) else [RESTART]
        for name in names:
            found = ratio(alike, name)
            if found is None:
                continue
            bounds: Sequence[float] = [found]
            if established and found:
                bounds = _interval(alike, name) or [1]
            if all(_is_worse(name, bound, tolerance) for bound in bounds):
                worse.append(f"{label} {figure_title(name)}: {found:.2f} of A's".lstrip())
        if established and any(
            a.failover.each_ms and b.failover.unrecovered > a.failover.unrecovered for a, b in alike
        ):
            worse.append(f"{label} failovers: service did not return after more kills than in A".lstrip())
        failed_in_a = _failed_share([pair.a for pair in alike])
        failed_in_b = _failed_share([pair.b for pair in alike])
        if failed_in_b > failed_in_a + FAILURES_ADDED_MAX:
            worse.append(f"{label} failed requests: {failed_in_b:.1%}, against {failed_in_a:.1%} of A's".lstrip())
    return worse


def _interval(pairs: Sequence[Pair], name: str) -> tuple[float, float] | None:
    found = estimate(pairs, name)
    return None if found is None else found.interval


def _is_worse(name: str, b_over_a: float, tolerance: float) -> bool:
    if name == THROUGHPUT:
        return b_over_a < 1 - tolerance
    return b_over_a > 1 + tolerance


def _failed_share(runs: Sequence[Run]) -> float:
    errors = sum(run.errors for run in runs)
    return errors / max(1, errors + sum(run.operations for run in runs))


def comparison_table(pairs: Sequence[Pair]) -> list[list[str]]:
    """Return a table's rows, header first: one per figure for a single pair, or else one per pair."""
    if len(pairs) == 1:
        a, b = pairs[0]
        rows = [[figure_title(name), *_cells(pairs[0], name)] for name in FIGURES]
        callers = ""
        if a.callers == b.callers:
            callers = plural(a.callers, "caller").upper()
        return [[callers, "A", "B", "B/A"], *rows, ["errors", f"{a.errors:,}", f"{b.errors:,}", ""]]
    groups = group_pairs(pairs)
    by_rate = all(pair.a.offered_per_s for pair in pairs)
    rows = []
    for label, alike in groups.items():
        for pair in alike:
            cells = []
            for name in JUDGED:
                cells += _cells(pair, name)
            load = f"{pair.a.offered_per_s:,.10g}" if by_rate else f"{pair.a.callers:,}"
            rows.append([label, load, *cells, f"{pair.a.errors:,}", f"{pair.b.errors:,}"])
        if len(alike) > 1:
            medians = []
            for name in JUDGED:
                medians += ["", "", _ratio_text(ratio(alike, name))]
            rows.append([label, "median", *medians, "", ""])
    header = ["CLUSTER", "RATE" if by_rate else "CALLERS"]
    for name in JUDGED:
        header += [f"{figure_title(name).upper()}: A", "B", "B/A"]
    table = [[*header, "ERRORS: A", "B"], *rows]
    if len(groups) == 1:
        return [row[1:] for row in table]
    return table


def interval_table(pairs: Sequence[Pair]) -> list[list[str]]:
    """Return the rows, header first, of the figures that have an interval, and of restarts and recoveries."""
    rows = [["CLUSTER", "FIGURE", "A", "B", "B/A", f"{CONFIDENCE:.0%} INTERVAL", "B IS"]]
    for label, alike in group_pairs(pairs).items():
        for name in (*JUDGED, RESTART, RECOVERY):
            if _interval(alike, name) or (name not in JUDGED and any(run.figure(name) for run in alike[0])):
                found = estimate(alike, name)
                judged = "-" if forbidding(differences(alike)) else verdict(found, is_time=name != THROUGHPUT)
                if name == RECOVERY and alike[0].has_two_definitions:
                    judged = "-"
                rows.append([label, figure_title(name), *_cells(alike[0], name), interval_text(found), judged])
    return rows


def path_lines(pairs: Sequence[Pair]) -> list[str]:
    """Say by which path the tasks of A and B went. Runs that differ in it are named. Older files do not record it."""
    lines = []
    for side, runs in (("A", [pair.a for pair in pairs]), ("B", [pair.b for pair in pairs])):
        paths = [path_text(run.direct_tasks, run.operations) for run in runs]
        usual = max(paths, key=paths.count)
        others = []
        for run, path in zip(runs, paths, strict=True):
            if path and path != usual:
                name = filter(None, [variant_label(run.settings, _varying(runs)), plural(run.callers, "caller")])
                others.append(f"   except with {', '.join(name)}: {path}")
        if any(paths):
            lines += [f"path of {side}: {usual or 'no result'}", *others]
    return lines


def loss_lines(pairs: Sequence[Pair]) -> list[str]:
    """Say what the power cuts of A and B have lost, for each pair in which either had one."""
    lines = []
    for label, alike in group_pairs(pairs).items():
        if any(run.power_cut for run in alike[0]):
            for side, run in zip("AB", alike[0], strict=True):
                text = loss_text(msgspec.structs.asdict(run.power_cut)) if run.power_cut else "had no power cut"
                lines.append(f"{side} {text}" if len(alike) == len(pairs) else f"{label}: {side} {text}")
    return lines


def rate_max_lines(a: Saved, b: Saved, tolerance: float | None = None) -> list[str]:
    """Compare the searches for a rate that both files have. With `tolerance`, only those in which B is worse."""
    return [
        f"{label} rate_max: {rate_text(b.rates_max[label])}/s, against {rate_text(rate)}/s of A".lstrip()
        for label, rate in a.rates_max.items()
        if label in b.rates_max and (tolerance is None or b.rates_max[label] < (1 - tolerance) * rate)
    ]


def figure_title(name: str) -> str:
    if name in (RECOVERY, RESTART):
        return name.replace("_", " ")
    if name == THROUGHPUT:
        return "operations/s"
    return f"{TITLES.get(name, name)} ms"


def figure_text(run: Run, name: str) -> str:
    if not run.operations or not run.figure(name):
        return "-"
    if name == THROUGHPUT:
        return rate_text(run.figure(name))
    return ms_text(run.figure(name))


def _cells(pair: Pair, name: str) -> list[str]:
    return [*(figure_text(run, name) for run in pair), _ratio_text(ratio([pair], name))]


def _ratio_text(value: float | None) -> str:
    return "-" if value is None else f"{value:.2f}"


def comparison_to_json(pairs: Sequence[Pair]) -> dict[str, Any]:
    """Return the JSON form of a comparison.

    `alike` says that no setting differs that affects the figures. `differences` maps settings to their values in A and
    B. `ratio` has B divided by A, as the median over all `runs`.
    """
    found = differences(pairs)
    return {
        "alike": MAY_DIFFER.issuperset(found),
        "compared": compared_setting(found),
        "differences": found,
        "ratio": ratios(pairs),
        "runs": [_pair_to_json(pair) for pair in pairs],
    }


def _pair_to_json(pair: Pair) -> dict[str, Any]:
    is_judged = not forbidding(differences([pair]))
    names = [*JUDGED, RECOVERY]
    if any(run.restart_ms for run in pair):
        names.append(RESTART)
    verdicts = {name: verdict(estimate([pair], name), is_time=name != THROUGHPUT) for name in names}
    if pair.has_two_definitions:
        verdicts[RECOVERY] = verdict(None)
    return {
        "a": _run_to_json(pair.a),
        "b": _run_to_json(pair.b),
        "ratio": ratios([pair]),
        "recovery_ratio": ratio([pair], RECOVERY),
        "intervals": {name: _interval([pair], name) for name in names},
        "verdict": verdicts[THROUGHPUT] if is_judged else None,
        "verdicts": verdicts if is_judged else None,
    }


def ratios(pairs: Sequence[Pair]) -> dict[str, Any]:
    """Return the ratios of all FIGURES, laid out as in `report.to_json`."""
    found = {name: ratio(pairs, name) for name in FIGURES}
    rounded = {name: None if value is None else round(value, 4) for name, value in found.items()}
    return {THROUGHPUT: rounded.pop(THROUGHPUT), "latency_us": rounded}


def _run_to_json(run: Run) -> dict[str, Any]:
    fields = msgspec.to_builtins(run)
    if not run.failover.kills:
        del fields["failover"]["definition"]
    left_out = ("settings", "direct_tasks", "rounds")
    return {"engine": run.engine} | {name: value for name, value in fields.items() if name not in left_out}
