"""Results as CSV: a row for each round of each variant, or for each step of a sweep.

The columns are named like the JSON fields, and each name ends in its unit. A figure of a whole variant, such as its
verdict, is repeated in each of its rows.
"""

import csv
import io
from collections.abc import Iterator, Mapping, Sequence
from statistics import median
from typing import Any, Final

from zcluster.base.text.escaping import escape
from zcluster.bench import rate_search
from zcluster.bench.comparison import THROUGHPUT
from zcluster.bench.loops import Result
from zcluster.bench.report import to_json
from zcluster.bench.rounds import Measured
from zcluster.bench.sweep import Curve, intensity
from zcluster.bench.verdicts import Score, common_rounds, scores

Row = dict[str, Any]
WITH_UNITS: Final = {
    "value_size": "value_size_bytes",
    "rate": "rate_per_s",
    "duration": "duration_s",
    "warmup": "warmup_s",
    "delay": "delay_s",
    "generator_cpu": "generator_cpu_cores",
}
FORMULA_STARTS: Final = ("=", "+", "-", "@")


def rounds_csv(measured: Sequence[Measured], kills: int, encoded: Mapping[str, Any]) -> str:
    """Format the rounds of the result `encoded`. Each has had `kills` faults of its leader, unless it was cut short."""
    found = scores(common_rounds(measured)) if len(measured) > 1 else {}
    rows = []
    for index, each in enumerate(measured):
        judged: Row = {}
        for of_variants in found.values():
            judged |= _judgement(of_variants[index])
        rows += [row | judged for row in _rows_of_variant(each, kills)]
    return _to_csv(rows, encoded)


def _judgement(score: Score) -> Row:
    figure, unit = score.name.split("_")[0], "per_s" if score.name == THROUGHPUT else "ms"
    low, high = (score.ratio and score.ratio.interval) or (None, None)
    cells = {
        f"geometric_mean_{unit}": round(score.value, 3) if score.samples else None,
        "ratio": score.ratio and round(score.ratio.value, 6),
        "ratio_low": low and round(low, 6),
        "ratio_high": high and round(high, 6),
        "verdict": score.verdict,
    }
    return {f"{figure}_{name}": value for name, value in cells.items()}


def _rows_of_variant(measured: Measured, kills: int) -> Iterator[Row]:
    for index, result in enumerate(measured.results):
        row = {"variant": measured.label, "round": index + 1, **_scalars(measured.values), **_figures(result)}
        if outages := measured.outages[index * kills : (index + 1) * kills]:
            times_ms = [outage.ms for outage in outages if outage.has_ended]
            row |= {"fault": outages[0].fault, "faults": len(outages), "unrecovered": len(outages) - len(times_ms)}
            for name, pick in (("recovery_ms", median), ("recovery_min_ms", min), ("recovery_max_ms", max)):
                row[name] = round(pick(times_ms), 3) if times_ms else None
        if index < len(measured.losses):
            loss = measured.losses[index]
            row |= {"acknowledged_writes": loss.acknowledged, "lost_writes": loss.lost, "lost_span_ms": loss.span_ms}
            row |= {"cuts": 1, "cuts_with_loss": int(loss.lost > 0)}
        if index < len(measured.round_trips):
            row |= {f"round_trip_{name}": value for name, value in _figures(measured.round_trips[index]).items()}
        yield row


def sweep_csv(curves: Sequence[Curve], encoded: Mapping[str, Any]) -> str:
    rows = []
    for curve in curves:
        for step in curve.steps:
            rates = [round(each.throughput_per_s, 3) for each in curve.rounds[intensity(step)]]
            spread = {"rounds": len(rates), "throughput_min_per_s": min(rates), "throughput_max_per_s": max(rates)}
            rows.append({"variant": curve.label, **_figures(step), **spread})
            if curve.objectives:
                rows[-1] |= {"missed": curve.why_missed(step), "rate_max_per_s": rate_search.rate_max(curve)}
    return _to_csv(rows, encoded)


def _figures(result: Result) -> Row:
    """Flatten a result's JSON: `latency_us.p50` becomes `latency_p50_us`."""
    encoded = to_json(result)
    del encoded["version"]
    row = _scalars(encoded)
    for name, times in encoded.items():
        figure, _, unit = name.rpartition("_")
        if unit == "us":
            row |= {f"{figure}_{key}_{unit}": us for key, us in times.items() if key != "count"}
    row |= {f"tasks_of_{worker}": count for worker, count in result.tasks_by_worker.items()}
    return row | {f"errors_{kind}": count for kind, count in result.errors_by_type.items()}


def _scalars(fields: Mapping[str, Any]) -> Row:
    return {WITH_UNITS.get(name, name): value for name, value in fields.items() if isinstance(value, str | int | float)}


def _to_csv(rows: Sequence[Row], encoded: Mapping[str, Any]) -> str:
    """Format the rows. Each also gets what casts doubt on the whole result."""
    doubts = {"machine_busy": encoded["machine_busy"], "other_cpu_cores": encoded["other_cpu"]}
    rows = [row | doubts | {"partial": "partial" in encoded} for row in rows]
    text = io.StringIO()
    writer = csv.DictWriter(text, list(dict.fromkeys(name for row in rows for name in row)), lineterminator="\n")
    writer.writeheader()
    writer.writerows({name: _cell(value) for name, value in row.items()} for row in rows)
    return text.getvalue()


def _cell(value: object) -> object:
    """Keep text on one line, and put an apostrophe wherever a spreadsheet would see the start of a formula.

    Spreadsheets in many countries divide cells at semicolons.
    """
    if not isinstance(value, str):
        return value
    parts = escape(value).split(";")
    return ";".join(f"'{part}" if part.lstrip(' "').startswith(FORMULA_STARTS) else part for part in parts)
