"""Variants side by side: each one's ratio to the first, and whether the rounds establish a difference."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from statistics import median
from typing import Any

from zcluster.bench.caveats import has_kept_up
from zcluster.bench.comparison import FAILURES_ADDED_MAX, RECOVERY, THROUGHPUT, figure_text, figure_title, run_of
from zcluster.bench.engines import recovery_text
from zcluster.bench.intervals import (
    CONFIDENCE,
    Ratio,
    factor_text,
    interval_text,
    paired_ratio,
    unpaired_ratio,
    verdict,
)
from zcluster.bench.report import ms_text, rate_text
from zcluster.bench.rounds import ROUNDS_TO_DECIDE, Measured, to_json_of
from zcluster.text.formatting import plain_table


def unit_of(measured: Measured) -> str:
    """Name the unit of `throughputs`. Appends would favour small batches."""
    return "records/s" if "batch" in measured.results[0].settings else figure_title(THROUGHPUT)


def throughputs(measured: Measured) -> list[float]:
    return [result.throughput_per_s * result.settings.get("batch", 1) for result in measured.results]


def throughput_ratio(first: Measured, other: Measured) -> Ratio | None:
    if other is first:
        return Ratio(1.0, None)
    ratio = paired_ratio(throughputs(first), throughputs(other))
    if ratio is not None and _are_paced(first, other):
        return ratio._replace(interval=None)
    return ratio


def time_ratios(first: Measured, other: Measured) -> dict[str, Ratio | None]:
    """Compare the p99 and any recovery time. A ratio is None if failures, which have no time, would flatter a side."""
    both = (first, other)
    ratios = {"p99": paired_ratio(*([result.latency.p99 for result in each.results] for each in both))}
    if any(result.errors > FAILURES_ADDED_MAX * result.operations for result in map(Measured.result, both)):
        ratios["p99"] = None
    if first.unrecovered or other.unrecovered:
        ratios[RECOVERY] = None
    elif first.outages and other.outages:
        ratios[RECOVERY] = unpaired_ratio(*([ms for ms in each.recovery_ms if ms] for each in both))
    return ratios


def _are_paced(*measured: Measured) -> bool:
    """Return whether --rate has set the throughput of each variant in most rounds."""
    return all(2 * sum(map(has_kept_up, each.results)) > len(each.results) for each in measured)


def sentence(first: Measured, other: Measured) -> str:
    ratio = throughput_ratio(first, other)
    undecided = f"{other.label} against {first.label} is undecided"
    if ratio is None:
        return f"{undecided}: a round has completed no request."
    if _are_paced(first, other):
        return f"{undecided}: both kept up with --rate, so compare the latencies."
    if ratio.interval is None:
        return f"{undecided}: one round cannot tell; use --rounds {ROUNDS_TO_DECIDE}."
    figures = f"{factor_text(ratio.value)} times the throughput ({CONFIDENCE:.0%} interval: {interval_text(ratio)})"
    if verdict(ratio) != "undecided":
        return f"{other.label} is {verdict(ratio)} than {first.label}: {figures}."
    return f"{undecided}: {figures}; more --rounds narrow the interval."


def _time_sentences(first: Measured, other: Measured) -> Iterator[str]:
    for name, ratio in time_ratios(first, other).items():
        judged = f"  Its {'failover' if name == RECOVERY else name} is {verdict(ratio, is_time=True)}"
        if ratio is None:
            yield f"{judged}: some {'kills have no recovery time' if name == RECOVERY else 'requests have no answer'}."
        elif ratio.interval is not None:
            interval = f"{CONFIDENCE:.0%} interval: {interval_text(ratio)}"
            yield f"{judged}: {factor_text(ratio.value)} times as long ({interval})."


def sentences(measured: Sequence[Measured]) -> list[str]:
    found = []
    for other in measured[1:]:
        found += [sentence(measured[0], other), *_time_sentences(measured[0], other)]
    return found


def variants_table(measured: Sequence[Measured]) -> list[str]:
    """Format a row for each variant, with the medians of its rounds."""
    rows = [_cells(measured[0], each) for each in measured]
    titles = list(dict.fromkeys(title for row in rows for title in row))
    return plain_table(titles, [[row.get(title, "-") for title in titles] for row in rows])


def _cells(first: Measured, each: Measured) -> dict[str, str]:
    result = each.result()
    ratio = throughput_ratio(first, each)
    cells = {"variant": each.label}
    if result.mode == "open":
        cells["offered/s"] = f"{result.settings['rate'] * result.settings.get('batch', 1):,.10g}"
    cells[unit_of(each)] = rate_text(median(throughputs(each)))
    cells["ratio"] = factor_text(ratio.value) if ratio else "-"
    cells[f"{CONFIDENCE:.0%} interval"] = interval_text(ratio)
    for name in ("p50", "p99", "max"):
        cells[figure_title(name)] = figure_text(run_of(result), name)
    cells["errors"] = f"{result.errors:,}"
    for name, part in result.parts.items():
        cells[f"{name} p50/p99"] = f"{ms_text(part.p50)}/{ms_text(part.p99)}"
    for name, title in (("plain_loop_per_s", "plain loop/s"), ("read_records_per_s", "read back/s")):
        if name in result.rates:
            cells[title] = rate_text(result.rates[name])
    if each.outages:
        cells["recovery ms"] = recovery_text(each)
    return cells


def variants_to_json(measured: Sequence[Measured]) -> list[dict[str, Any]]:
    """Return each variant's result with its verdict. The first is the baseline, and has none."""
    encoded = []
    for each in measured:
        ratio = throughput_ratio(measured[0], each)
        times = {} if each is measured[0] else time_ratios(measured[0], each)
        judged = {
            "label": each.label,
            "values": each.values,
            "ratio": ratio and ratio.value,
            "interval": ratio and ratio.interval,
            "verdict": None if each is measured[0] else verdict(ratio),
            "intervals": {name: found and found.interval for name, found in times.items()},
            "verdicts": {name: verdict(found, is_time=True) for name, found in times.items()},
            "policy_error": each.policy_error,
        }
        encoded.append(judged | to_json_of(each))
    return encoded
