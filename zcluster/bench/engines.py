"""The JSON of `bench kv --engine both`, and the line about its rounds."""

from collections.abc import Mapping
from statistics import median
from typing import Any

from zcluster.bench.comparison import Pair, ratios, run_of
from zcluster.bench.failover import KILL, fault_words
from zcluster.bench.report import PROMISED, to_json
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
    """Divide the last engine's medians by the first one's. The tables divide geometric means instead (`verdicts`)."""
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


def rounds_line(plan: Plan, measured: Mapping[str, Measured]) -> str:
    length = "/".join(dict.fromkeys(variant.load.length_text for variant in plan.variants))
    if all(each.complete_rounds == plan.rounds for each in measured.values()) and len(measured) == len(plan.variants):
        rounds = f"{plan.rounds} round{'s' * (plan.rounds != 1)} of {length} each"
    else:
        done = [f"{each.complete_rounds} of {engine}" for engine, each in measured.items()]
        rounds = f"complete rounds of {length}: {', '.join(done)}"
    if plan.kills and any(variant.fault != KILL for variant in plan.variants):
        rounds += f"; leaders are {fault_words(variant.fault for variant in plan.variants)}"
    return f"{rounds}; temporary clusters, taking turns; geometric means"
