"""A result as text for people, as JSON for programs, and judged against objectives such as `p99=20ms`."""

import json
import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

import msgspec

from zcluster.base.text.formatting import plural
from zcluster.bench.intervals import factor_text
from zcluster.bench.loops import Progress, Result
from zcluster.bench.placement import path_of, shares
from zcluster.bench.recorder import Summary, share_of
from zcluster.errors import InvalidInput

UNSENT_SHARE: Final = 0.1
"""The waits of unsent requests are lower bounds. Beyond this share, they cannot show that an objective was met."""
TITLES: Final = {"p999": "p99.9"}
PART_FIELDS: Final = {"read": "read_latency_us", "write": "write_latency_us"}
PROMISED: Final = (
    "kind",
    "mode",
    "callers",
    "seconds",
    "operations",
    "errors",
    "throughput_per_s",
    "latency_us",
    "settings",
)
"""The keys that every `bench --json` result has; programs rely on them."""

LONG_WAIT_US: Final = 1e6
LONG_WAIT_FACTOR: Final = 10
"""A request gets a warning if it has waited LONG_WAIT_US, and this many times the 99th percentile."""

_UNITS_US: Final = {"us": 1.0, "µs": 1.0, "ms": 1e3, "s": 1e6}


class Objective(msgspec.Struct, frozen=True):
    """`percentile` of the latency must be at most `limit_us` microseconds."""

    percentile: str
    limit_us: float
    text: str


def parse_objective(text: str) -> Objective:
    """Parse a latency objective such as `p95=20ms`, `p99.9=1s` or `max=500us`. After `p99`, the point may be left out.

    Raises:
        InvalidInput: The text has another form, or names an impossible percentile or an unknown unit.

    >>> parse_objective("p99.9=1.5ms")
    Objective(percentile='p999', limit_us=1500.0, text='p99.9=1.5ms')
    """
    match = re.fullmatch(r"(?:p(\d+(?:\.\d{1,6})?)|max)=(\d+(?:\.\d+)?)(us|µs|ms|s)", text.strip())
    percent = float(re.sub(r"^99(\d{1,6})$", r"99.\1", match[1] or "100")) if match else 0
    # p0.99 is refused, because it looks like the quantile 0.99 and would nearly always be met.
    if match is None or not 1 <= percent <= 100:
        raise InvalidInput(
            f"objective {text!r}: expected a form like p99=20ms (a percentile from 1 to 100, or max; us, ms or s)"
        )
    percentile = {99.9: "p999", 100: "max"}.get(percent, f"p{percent:.8g}")
    return Objective(percentile, float(match[2]) * _UNITS_US[match[3]], text.strip())


def check_objectives(result: Result, objectives: list[Objective]) -> list[str]:
    """Return one sentence for each objective that was missed.

    Nothing measured misses every objective. Failed requests have no latency, so an objective is also missed if their
    share exceeds the share that may be slower than its percentile.

    Raises:
        InvalidInput: The result lacks a percentile, because it was not among those of its `Load`.
    """
    missed = []
    for objective in objectives:
        reached = result.latency.percentiles().get(objective.percentile)
        share_beyond = round(1 - share_of(objective.percentile), 8)
        if reached is None:
            raise InvalidInput(f"{objective.text} was not measured; use Load(percentiles=({objective.percentile!r},))")
        if not result.operations:
            missed.append(f"{objective.text}: nothing was measured")
        elif result.errors > share_beyond * (result.operations + result.errors):
            missed.append(
                f"{objective.text}: {result.errors:,} of {result.operations + result.errors:,} requests failed"
            )
        elif reached > objective.limit_us:
            missed.append(f"{objective.text}: reached {ms_text(reached)} ms")
        elif result.unsent > max(UNSENT_SHARE, share_beyond) * result.latency.count:
            missed.append(f"{objective.text}: {result.unsent:,} of {result.latency.count:,} requests were never sent")
    return missed


def too_few_requests(objectives: Sequence[Objective], count: int) -> list[str]:
    """Return a warning for each objective that was met with fewer requests than its percentile needs."""
    warnings = []
    for objective in objectives:
        share = share_of(objective.percentile)
        if share < 1 and count < (needed := round(1 / (1 - share))):
            warnings.append(
                f"{objective.text} was met, but that percentile needs {needed:,} requests, and a run had only "
                f"{count:,}; measure for longer"
            )
    return warnings


def stall_warning(result: Result) -> str | None:
    """Return a warning if all requests, or a few, have stalled. The percentiles of a closed loop show neither."""
    longest = f"the longest wait was {ms_text(result.latency.max)} ms"
    if result.stall_s:
        included = "" if "requests" in result.settings else ", including any wait for answers after --duration"
        return f"a stall: no request succeeded for {result.stall_s:.1f} s{included}; {longest}"
    if result.operations and result.latency.max >= max(LONG_WAIT_US, LONG_WAIT_FACTOR * result.latency.p99):
        return f"some requests stalled: {longest}, although p99 is {ms_text(result.latency.p99)} ms"
    return None


def variant_label(settings: Mapping[str, Any], names: Iterable[str]) -> str:
    """Name a cluster by some of its settings.

    >>> variant_label({"engine": "raft", "nodes": 5, "durability": "none"}, ["engine", "nodes", "durability"])
    'raft, 5 nodes, durability none'
    """
    parts = []
    for name in names:
        value = settings.get(name)
        if name in ("nodes", "workers") and isinstance(value, int):
            parts.append(plural(value, name.removesuffix("s")))
        elif name in ("engine", "transport", "balance", "distribution", "consistency", "function"):
            parts.append(str(value))
        else:
            parts.append(f"{name} {value}")
    return ", ".join(parts)


def shared_settings(settings: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Merge the settings of several runs for `header`. Values that differ become text, such as "3/5"."""
    merged = {}
    for name, first in settings[0].items():
        values = dict.fromkeys(str(each.get(name)) for each in settings)
        if len(values) == 1:
            merged[name] = first
        else:
            merged[name] = "/".join(values)
    return merged


def _formatted(value: float | str, form: str) -> str:
    """Format a number, or each of those that `shared_settings` has joined."""
    if isinstance(value, str):
        return "/".join(format(json.loads(part), form) for part in value.split("/"))
    return format(value, form)


def subject(known: Mapping[str, Any]) -> str:
    """Describe the measured cluster and workload. See `header` for the argument."""
    parts = []
    if "engine" in known:
        parts.append(f"{known['engine']} n={known['nodes']} · durability {known['durability']} · {known['transport']}")
    if known.get("delay_ms"):
        parts.append(f"delay {_formatted(known['delay_ms'], 'g')} ms")
    if "value_size" in known:
        reads = _formatted(known["read_ratio"], ".0%")
        if known.get("consistency", "linearizable") != "linearizable":
            reads += f" {known['consistency']}"
        parts.append(f"{known['value_size']} B values · {reads} reads · {_formatted(known['key_space'], ',')} keys")
        if known.get("distribution", "uniform") != "uniform":
            parts.append(known["distribution"])
    elif "record_size" in known:
        parts.append(f"{known['record_size']} B records · {_formatted(known['batch'], ',')} in each append")
    else:
        parts.append(f"{known.get('task', 'no-op')} tasks")
        workers = known.get("workers", 0)
        nodes = known.get("nodes", 0)
        if isinstance(workers, str) or isinstance(nodes, str):  # see `shared_settings`
            parts.append(f"workers per node {workers}")
        elif workers and nodes:
            parts.append(f"{workers * nodes} workers")
        if "balance" in known:
            parts.append(str(known["balance"]))
    return " · ".join(parts)


def header(callers: int | str, known: Mapping[str, Any], loop: str = "") -> str:
    """Return one line with every setting that a reader needs to judge the figures.

    Args:
        callers: their number; as text where there are several.
        known: the settings of a run, as they are part of its result and known before it.
        loop: in place of the kind of loop and its rate.
    """
    rate = known.get("rate")
    if not loop:
        loop = "CLOSED loop" if rate is None else f"OPEN loop at {_formatted(rate, ',.10g')}/s"
    if "under_way_max" not in known:
        loop += f", {callers} caller{'s' if callers != 1 else ''}"
    if "processes" in known:
        loop += ", each in its own process"
    if "requests" in known:
        loop += f" · {_formatted(known['requests'], ',')} request{'s' * (known['requests'] != 1)}"
    return " · ".join(
        (
            subject(known),
            loop,
            f"warm-up {_formatted(known['warmup_s'], 'g')}s excluded",
            f"{known['cores']} cores · Python {known['python']} · libzmq {known['libzmq']}",
        )
    )


def progress_line(progress: Progress) -> str:
    if progress.preparing:
        return progress.preparing
    latency = "no request completed"
    if progress.throughput_per_s and not progress.operations:
        latency = "only requests of the warm-up completed"
    elif progress.throughput_per_s:
        latency = f"p50 {ms_text(progress.p50_us)}  p99 {ms_text(progress.p99_us)}  max {ms_text(progress.max_us)} ms"
    return f"{progress.elapsed_s:5.1f}s {progress.throughput_per_s:9,.0f}/s  {latency}  errors {progress.errors}"


def table(result: Result) -> str:
    """Format a result: one line for each kind of latency, in milliseconds, and one for the other figures."""
    if not result.operations:
        return f"no result: no request was completed · errors {result.errors:,}"
    titles = list(result.latency.percentiles())
    lines = [" " * 10 + "".join(f"{TITLES.get(name, name):>9}" for name in titles) + "   ms"]
    rows = [("latency" if result.service is None else "response", result.latency)]
    if result.service is not None:
        rows.append(("service", result.service))
    for name, summary in [*rows, *result.parts.items()]:
        cells = {percentile: ms_text(us) for percentile, us in summary.percentiles().items()}
        lines.append(f"{name:<10}" + "".join(f"{cells.get(title, '-'):>9}" for title in titles))
    lines.append(
        f"throughput {rate_text(result.throughput_per_s)}/s · errors {result.errors:,}"
        f" · load generator CPU {result.generator_cpu:.0%}"
    )
    if "requests" in result.settings and result.slices:  # of one round: a median is no quotient of the sums
        digits = 3 if result.seconds >= 0.1 else 6
        lines.append(f"completed  {plural(result.operations, 'request')} in {result.seconds:,.{digits}f} s")
    if rate := result.settings.get("rate"):
        offered = result.operations + result.errors + result.unsent
        lines.append(f"offered    {rate:,.10g}/s · completed {result.operations:,} of {offered:,} requests")
    if result.service is not None:
        lines.append("response counts from when a request was due, service from when it was sent")
    if plain_per_s := result.rates.get("plain_loop_per_s"):
        factor = factor_text(result.throughput_per_s / plain_per_s)
        lines.append(f"plain loop {rate_text(plain_per_s)}/s in one process · the workers do {factor} times that")
    if path := path_of(result):
        lines.append(f"{'path':<10} {path}")
        lines.append(f"{'workers':<10} " + " · ".join(f"{worker} {share}" for worker, share in shares(result)))
    if result.unsent:
        lines.append(f"did not keep up: {result.unsent:,} requests were due and never sent")
    if result.errors_by_type:
        lines.append("errors: " + ", ".join(f"{name} {count:,}" for name, count in result.errors_by_type.items()))
    return "\n".join(lines)


def to_json(result: Result) -> dict[str, Any]:
    """Return a result's JSON object. Programs can rely on the keys in PROMISED; others may be added."""
    encoded = {
        "kind": result.kind,
        "mode": result.mode,
        "callers": result.callers,
        "seconds": round(result.seconds, 6),
        "operations": result.operations,
        "errors": result.errors,
        "throughput_per_s": round(result.throughput_per_s, 3),
        "latency_us": _percentiles(result.latency),
        "settings": result.settings,
        "version": 1,
        "generator_cpu": round(result.generator_cpu, 4),
        "errors_by_type": result.errors_by_type,
        "stall_s": round(result.stall_s, 3),
    }
    if result.first_error:
        encoded["first_error"] = result.first_error
    if result.service is not None:
        encoded["service_us"] = _percentiles(result.service)
        encoded["unsent"] = result.unsent
        encoded["offered_per_s"] = result.settings.get("rate")
    for name, part in result.parts.items():
        encoded[PART_FIELDS[name]] = _percentiles(part) | {"count": part.count}
    if result.direct_tasks is not None:
        encoded["tasks_by_worker"] = result.tasks_by_worker
        encoded["direct_tasks"] = result.direct_tasks
    if result.checkpoints is not None:
        encoded["checkpoints"] = result.checkpoints
    if result.restart_ms:
        encoded["restart_ms"] = round(result.restart_ms, 3)
    return encoded | result.rates


def _percentiles(summary: Summary) -> dict[str, float]:
    return {name: round(us, 3) for name, us in (summary.percentiles() | {"mean": summary.mean}).items()}


def rate_text(per_s: float) -> str:
    return f"{per_s:,.0f}" if per_s >= 10 else f"{per_s:.2g}"


def ms_text(us: float) -> str:
    """Format microseconds as milliseconds, with about three significant digits."""
    ms = us / 1000
    if 0 < ms < 0.01:
        return f"{ms:.4f}"
    if 0 < ms < 0.1:
        return f"{ms:.3f}"
    if ms < 10:
        return f"{ms:.2f}"
    if ms < 100:
        return f"{ms:.1f}"
    return f"{ms:.0f}"
