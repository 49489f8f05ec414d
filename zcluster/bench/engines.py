"""The table and the JSON of `bench kv --engine both`, in which each engine is a column."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from statistics import median
from typing import Any

from zcluster.bench.comparison import FIGURES, THROUGHPUT, Pair, figure_text, figure_title, ratios, run_of
from zcluster.bench.loops import Result
from zcluster.bench.report import PROMISED, header, ms_text, to_json
from zcluster.bench.rounds import Measured, Plan, to_json_of
from zcluster.config import ENGINES


def both_to_json(measured: Mapping[str, Measured]) -> dict[str, Any]:
    """Return the JSON result for several engines.

    `engines` has each engine's `to_json_of`. `ratio` has the last engine's figures divided by the first one's, or null.
    The top level has the usual keys of `bench --json`, for programs that know no others. They all come from the first
    engine measured, which `settings.engine` names.
    """
    first = to_json(next(iter(measured.values())).result())
    return {
        **{key: first[key] for key in PROMISED},
        "engines": {engine: to_json_of(each) for engine, each in measured.items()},
        "ratio": engine_ratios(ENGINES, measured),
    }


def engine_ratios(engines: tuple[str, ...], measured: Mapping[str, Measured]) -> dict[str, Any]:
    """Divide the last engine's throughput, percentiles and recovery time by those of the first engine."""
    of = f"{engines[-1]}/{engines[0]}"
    first, last = (measured.get(engine) for engine in (engines[0], engines[-1]))
    if first is None or last is None or not first.results or not last.results:
        return {"of": of, "throughput_per_s": None, "latency_us": None, "recovery_ms": None}
    pair = Pair(run_of(first.result()), run_of(last.result()))
    before, after = (median(each.recovery_ms or [0.0]) for each in (first, last))
    recovery = round(after / before, 4) if before and after else None
    if first.unrecovered or last.unrecovered:
        recovery = None
    return {"of": of, **ratios([pair] if all(run.operations for run in pair) else []), "recovery_ms": recovery}


def conditions_line(plan: Plan, measured: Mapping[str, Measured]) -> str:
    """Describe the conditions of the measurement, and any incomplete rounds."""
    first = next(iter(measured.values())).results[0]
    return f"{header(first.callers, first.settings, ' and '.join(measured))}\n{rounds_line(plan, measured)}"


def rounds_line(plan: Plan, measured: Mapping[str, Measured]) -> str:
    seconds = "/".join(dict.fromkeys(f"{variant.load.duration_s:g}s" for variant in plan.variants))
    if all(each.complete_rounds == plan.rounds for each in measured.values()) and len(measured) == len(plan.variants):
        rounds = f"{plan.rounds} round{'s' * (plan.rounds != 1)} of {seconds} each"
    else:
        done = [f"{each.complete_rounds} of {engine}" for engine, each in measured.items()]
        rounds = f"complete rounds of {seconds}: {', '.join(done)}"
    return f"{rounds}; temporary clusters, taking turns; medians"


def engine_table(plan: Plan, measured: Mapping[str, Measured]) -> list[list[str]]:
    """Return a table's rows, header first: a row per figure, a column per engine, and their ratio."""
    there = {engine: each for engine, each in measured.items() if each.results}
    results = [each.result() for each in there.values()]
    ratio = engine_ratios(ENGINES, measured)
    compared = {THROUGHPUT: ratio["throughput_per_s"], **(ratio["latency_us"] or {})}
    rows = [["", *(engine.upper() for engine in there), ratio["of"].upper() if len(there) > 1 else ""]]

    def row(title: str, cells: Iterable[str], compared: float | None = None) -> None:
        rows.append([title, *cells, "" if compared is None else f"{compared:.2f}"])

    for name in FIGURES:
        row(figure_title(name), [figure_text(run_of(each), name) for each in results], compared.get(name))
        if name == THROUGHPUT and plan.rounds > 1:
            row("  lowest to highest", [_range(each.results) for each in there.values()])
    for part in results[0].parts:
        row(f"{part} p99 ms", [ms_text(each.parts[part].p99) if part in each.parts else "-" for each in results])
    row("errors", [f"{each.errors:,}" for each in results])
    row("load generator CPU", [f"{each.generator_cpu:.0%}" for each in results])
    if any(each.outages for each in there.values()):
        row("recovery ms", [recovery_text(each) for each in there.values()], ratio["recovery_ms"])
    return rows


def _range(results: list[Result]) -> str:
    values = [result.throughput_per_s for result in results]
    return f"{min(values):,.0f} to {max(values):,.0f}"


def recovery_text(measured: Measured) -> str:
    """Format the median and range of the time without service after a SIGKILL of the leader.

    >>> recovery_text(Measured())
    '-'
    """
    values = [ms * 1000 for ms in measured.recovery_ms]
    if not values:
        return "never" if measured.unrecovered else "-"
    never = f"; {measured.unrecovered} never" if measured.unrecovered else ""
    return f"{ms_text(median(values))} ({ms_text(min(values))} to {ms_text(max(values))}{never})"
