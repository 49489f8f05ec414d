"""Variants side by side: each one's ratio to the first, and whether the rounds establish a difference.

    rounds  ->  `scores`  ->  tables, `conclusion`, JSON, CSV (`spreadsheet`) and picture (`pictures`)

Every figure of a comparison is the geometric mean of its rounds, so dividing two of them gives their ratio.
"""

from collections.abc import Sequence
from dataclasses import replace
from statistics import median
from typing import Any, Final, NamedTuple

from zcluster.bench.caveats import has_kept_up
from zcluster.bench.comparison import (
    FAILURES_ADDED_MAX,
    RECOVERY,
    RESTART,
    THROUGHPUT,
    figure_text,
    figure_title,
    run_of,
)
from zcluster.bench.intervals import (
    CONFIDENCE,
    Ratio,
    factor_text,
    geometric_mean,
    interval_text,
    paired_ratio,
    unpaired_ratio,
    verdict,
)
from zcluster.bench.loops import Result
from zcluster.bench.power_cut import total_of
from zcluster.bench.report import ms_text, rate_text
from zcluster.bench.rounds import ROUNDS_TO_DECIDE, Average, Measured, median_result, to_json_of
from zcluster.bench.tables import fitted_table

P99: Final = "p99"
_WORDS: Final = {
    THROUGHPUT: ("throughput", "is"),
    P99: ("p99", "answers"),
    RESTART: ("restart time", "restarts"),
    RECOVERY: ("outage", "recovers"),
}
"""The figures that get a verdict, each with the noun and the verb of its sentences."""
_INTERVAL: Final = f"{CONFIDENCE:.0%} interval"
_JUDGEMENT: Final = ("ratio", _INTERVAL, "verdict")
_LOSS: Final = ("cuts", "with loss", "lost writes", "max span ms")


class Score(NamedTuple):
    """One figure of one variant. The throughput is per second, and all others are in milliseconds.

    Attributes:
        samples: The figure of each round or fault that has one. `value` is their average, or else 0.
        text: The value as it is shown.
        spread: The range of restarts or outages, to follow the text, or "".
        ratio: That to the first variant. It is None if failures, which have no figure, would flatter a side.
        verdict: None for the first variant.
        obstacle: Why the ratio has no interval, or "".
    """

    label: str
    name: str
    samples: list[float]
    value: float
    text: str
    spread: str = ""
    ratio: Ratio | None = None
    verdict: str | None = None
    obstacle: str = ""


def common_rounds(measured: Sequence[Measured]) -> list[Measured]:
    """Leave out a round that only some variants have finished, so that all ratios have the same divisor."""
    count = min(len(each.results) for each in measured)
    return [replace(each, results=each.results[:count]) for each in measured]


def average_of(measured: Sequence[Measured]) -> Average:
    """Return the average that is shown. A single variant has no ratio, and shows medians."""
    return median if len(measured) == 1 else geometric_mean


def mean_result(measured: Measured) -> Result:
    return median_result(measured.results, geometric_mean)


def unit_of(measured: Measured) -> str:
    """Name the unit of the throughput. Appends would favour small batches."""
    return "records/s" if "batch" in measured.results[0].settings else figure_title(THROUGHPUT)


def _samples(measured: Measured, name: str) -> list[float]:
    """Return a figure of each round, or of each fault. A 0 means that nothing was measured."""
    if name == THROUGHPUT:
        return [result.throughput_per_s * result.settings.get("batch", 1) for result in measured.results]
    if name == P99:
        return [result.latency.p99 / 1000 if result.operations else 0 for result in measured.results]
    if name == RESTART:
        return measured.restart_ms
    return [ms for ms in measured.recovery_ms if ms]


def _are_paced(measured: Sequence[Measured]) -> bool:
    """Return whether --rate has set the throughput of each variant in most rounds."""
    return all(2 * sum(map(has_kept_up, each.results)) > len(each.results) for each in measured)


def _ratio(first: Measured, other: Measured, name: str) -> tuple[Ratio | None, str]:
    """Return the ratio of a figure, and why it has no interval, or ""."""
    both = (first, other)
    if name == P99 and any(each.errors > FAILURES_ADDED_MAX * each.operations for each in map(Measured.result, both)):
        return None, "some requests have no answer"
    if name == RECOVERY and not all(one.has_ended and one.was_replaced for each in both for one in each.outages):
        return None, "some faults led to no new leader"
    divide = unpaired_ratio if name == RECOVERY else paired_ratio
    ratio = divide(_samples(first, name), _samples(other, name))
    if ratio is None:
        return None, "a round has completed no request" if name in (THROUGHPUT, P99) else "one has no measurement"
    if name == THROUGHPUT and _are_paced(both):
        return ratio._replace(interval=None), "both kept up with --rate, so compare the latencies"
    return ratio, "" if ratio.interval else f"one round cannot tell; use --rounds {ROUNDS_TO_DECIDE}"


def _score(measured: Measured, name: str, average: Average) -> Score:
    samples = [sample for sample in _samples(measured, name) if sample]
    value = average(samples or [0])
    text = ms_text(value * 1000) if samples else "-"
    spread = ""
    if name == THROUGHPUT:
        text = rate_text(value)
    elif name != P99 and samples:
        never = f"; {measured.unrecovered} never" if name == RECOVERY and measured.unrecovered else ""
        if len(samples) > 1 or never:
            spread = f" ({ms_text(min(samples) * 1000)} to {ms_text(max(samples) * 1000)}{never})"
    elif name == RECOVERY and measured.unrecovered:
        text = "never"
    return Score(measured.label, name, samples, value, text, spread)


def scores(measured: Sequence[Measured]) -> dict[str, list[Score]]:
    """Map each figure that the run has to the score of each variant."""
    names = [THROUGHPUT, P99]
    if any(each.restart_ms for each in measured):
        names.append(RESTART)
    if any(each.outages for each in measured):
        names.append(RECOVERY)
    first, *others = measured
    average = average_of(measured)
    found = {name: [_score(first, name, average)._replace(ratio=Ratio(1.0, None))] for name in names}
    for other in others:
        for name in names:
            ratio, obstacle = _ratio(first, other, name)
            judged = verdict(ratio, is_time=name != THROUGHPUT)
            found[name].append(_score(other, name, average)._replace(ratio=ratio, verdict=judged, obstacle=obstacle))
    return found


def ratio_text(score: Score, *, is_brief: bool = False) -> str:
    """Say how a figure compares with the first variant's. The text is empty if it has no ratio."""
    if score.ratio is None or score.verdict is None:
        return ""
    text = f"{factor_text(score.ratio.value)} times the {_WORDS[score.name][0]}"
    if score.name == RESTART and score.verdict != "undecided":  # the verb names the figure
        text = f"{factor_text(score.ratio.value)} times as long"
    if is_brief or score.ratio.interval is None:
        return text
    return f"{text} ({_INTERVAL}: {interval_text(score.ratio)})"


def _in_a_row(labels: Sequence[str]) -> list[str]:
    """Return labels as a sentence has them: if all are values of one setting, only the first names it.

    >>> _in_a_row(["durability fsync", "durability none"]), _in_a_row(["3 nodes", "3 nodes (2)"])
    (['durability fsync', 'none'], ['3 nodes', '3 nodes (2)'])
    """
    name = labels[0].partition(" ")[0]
    if name.isidentifier() and all(label.startswith(f"{name} ") and ", " not in label for label in labels):
        return [labels[0], *(label.removeprefix(f"{name} ") for label in labels[1:])]
    return list(labels)


def _predicate(score: Score) -> str:
    verb = "is" if score.verdict == "undecided" else _WORDS[score.name][1]
    return f"{verb} {score.verdict}"


def _sentence(first: Score, other: Score, *, is_brief: bool = False) -> str:
    label, baseline = _in_a_row([other.label, first.label])
    figures = ratio_text(other, is_brief=is_brief)
    if other.verdict != "undecided":
        return f"{label} {_predicate(other)} than {baseline}: {figures}."
    undecided = f"{label} against {baseline} is undecided"
    if is_brief and figures:
        return f"{undecided}: {figures}."
    advice = "more --requests lengthen the log" if other.name == RESTART else "more --rounds narrow the interval"
    return f"{undecided}: {other.obstacle or f'{figures}; {advice}'}."


def conclusion(measured: Sequence[Measured], *, is_brief: bool = False) -> str:
    """Answer in one sentence what the run is about: its lost writes, outages, restarts, or else its load.

    A brief sentence, for a title, leaves out the interval and any advice.
    """
    if all(each.losses for each in measured):
        return _conclusion_of_cuts(measured)
    found = scores(measured)
    of_load = P99 if _are_paced(measured) else THROUGHPUT
    first, *others = found.get(RECOVERY) or found.get(RESTART) or found[of_load]
    noun = _WORDS[first.name][0]
    if not others:
        if first.name == RECOVERY and not first.samples:
            return "Service did not return after the leader's fault."
        if first.name in (RECOVERY, RESTART):
            return f"The median {noun} is {ms_text(first.value * 1000)} ms."
        return f"{found[THROUGHPUT][0].text} {unit_of(measured[0])}, with a p99 of {found[P99][0].text} ms."
    if len(others) == 1:
        return _sentence(first, others[0], is_brief=is_brief)
    baseline, *labels = _in_a_row([each.label for each in measured])
    clauses = [f"{label} {_predicate(other)}" for label, other in zip(labels, others, strict=True)]
    obstacles = dict.fromkeys(other.obstacle for other in others if other.obstacle and not is_brief)
    subject = baseline if first.name == THROUGHPUT else f"the {noun} of {baseline}"
    return f"Against {subject}: {'; '.join(clauses)}{''.join(f' ({obstacle})' for obstacle in obstacles)}."


def _conclusion_of_cuts(measured: Sequence[Measured]) -> str:
    totals = [total_of(each.losses) for each in measured]
    if len(measured) == 1:
        return f"Power cuts lost {totals[0]['lost']:,} of {totals[0]['acknowledged']:,} acknowledged writes."
    labels = _in_a_row([each.label for each in measured])
    lost = [f"{total['lost']:,} with {label}" for label, total in zip(labels, totals, strict=True)]
    return f"Lost writes: {'; '.join(lost)}."


def sentences(measured: Sequence[Measured]) -> list[str]:
    """Return every verdict as a sentence, for an output that has no column for them."""
    return [
        _sentence(first, other)
        for first, *others in scores(measured).values()
        for other in others
        if other.name == THROUGHPUT or not other.obstacle
    ]


def variants_table(measured: Sequence[Measured], columns: int = 0) -> list[str]:
    """Format a table for each figure that is judged, and one for power cuts, with a row for each variant."""
    found = scores(measured)
    unit = unit_of(measured[0])
    tables = {
        name: [_judged(score, unit if name == THROUGHPUT else figure_title(name)) for score in found[name]]
        for name in found
    }
    for index, each in enumerate(measured):
        result = mean_result(each)
        rate = {unit: found[THROUGHPUT][index].text}
        checkpoints = {} if result.checkpoints is None else {"checkpoints": f"{result.checkpoints:,}"}
        tables[THROUGHPUT][index] |= _details(result) | checkpoints
        if RESTART in tables:
            tables[RESTART][index] |= rate | checkpoints
        if any(one.losses for one in measured):
            tables.setdefault("losses", []).append({"variant": each.label} | rate | _losses(each))
    lines = []
    for rows in tables.values():
        titles = list(dict.fromkeys(title for row in rows for title in row))
        cells = [[row.get(title, "-") for title in titles] for row in rows]
        lines += [*fitted_table(titles, cells, columns, (*_JUDGEMENT, *_LOSS)), ""]
    return lines


def _losses(measured: Measured) -> dict[str, str]:
    if not measured.losses:
        return {}
    total = total_of(measured.losses)
    counts = [f"{total[name]:,}" for name in ("cuts", "cuts_with_loss", "lost")]
    span = ms_text(total["span_ms"] * 1000) if total["lost"] else "-"
    return dict(zip(_LOSS, [*counts, span], strict=True))


def _judged(score: Score, title: str) -> dict[str, str]:
    return {
        "variant": score.label,
        title: score.text + score.spread,
        "ratio": factor_text(score.ratio.value) if score.ratio and score.verdict else "-",
        _INTERVAL: interval_text(score.ratio),
        "verdict": score.verdict or "-",
    }


def _details(result: Result) -> dict[str, str]:
    cells = {figure_title(name): figure_text(run_of(result), name) for name in ("p50", "max")}
    cells["errors"] = f"{result.errors:,}"
    if result.mode == "open":
        cells["offered/s"] = f"{result.settings['rate'] * result.settings.get('batch', 1):,.10g}"
    if result.service is not None:
        cells["service p50/p99"] = f"{ms_text(result.service.p50)}/{ms_text(result.service.p99)}"
    for name, part in result.parts.items():
        cells[f"{name} p50/p99"] = f"{ms_text(part.p50)}/{ms_text(part.p99)}"
    for name, title in (("plain_loop_per_s", "plain loop/s"), ("read_records_per_s", "read back/s")):
        if name in result.rates:
            cells[title] = rate_text(result.rates[name])
    return cells


def variants_to_json(measured: Sequence[Measured]) -> list[dict[str, Any]]:
    """Return each variant's result with its verdict. The first is the baseline, and has none."""
    encoded = []
    found = scores(common_rounds(measured))
    for each, (rate, *times) in zip(measured, zip(*found.values(), strict=True), strict=True):
        compared = [time for time in times if time.verdict]
        judged = {
            "label": each.label,
            "values": each.values,
            "geometric_mean_per_s": geometric_mean(rate.samples),
            "geometric_means_ms": {time.name: geometric_mean(time.samples) or None for time in times},
            "ratio": rate.ratio and rate.ratio.value,
            "interval": rate.ratio and rate.ratio.interval,
            "verdict": rate.verdict,
            "ratios": {time.name: time.ratio and time.ratio.value for time in compared},
            "intervals": {time.name: time.ratio and time.ratio.interval for time in compared},
            "verdicts": {time.name: time.verdict for time in compared},
            "policy_error": each.policy_error,
        }
        encoded.append(judged | to_json_of(each))
    return encoded
