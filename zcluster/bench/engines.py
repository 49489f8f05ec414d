"""Engines side by side: private clusters, one a round, taking turns.

    round 1    raft    paxos
    round 2    paxos   raft         who goes first changes every round, so that a drifting machine favours neither
    round 3    raft    paxos

A round of an engine: a fresh cluster without workers, the load, and then, if asked for, the leader killed with SIGKILL
under the same load, several times; the cluster and its data are gone afterwards. The figures of an engine are medians
over its rounds: on a shared machine one round may be off by a third.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from statistics import median
from typing import Any, Final, Protocol

import msgspec

from zcluster.bench.comparison import FIGURES, THROUGHPUT, Pair, figure_text, figure_title, ratios, run_of
from zcluster.bench.failover import Outage, kill_leader
from zcluster.bench.loops import Load, OnProgress, Result
from zcluster.bench.recorder import Summary
from zcluster.bench.report import PROMISED, header, ms_text, to_json
from zcluster.bench.workload import KvWork, check_fits, run_kv
from zcluster.config import ENGINES, Settings, make_settings
from zcluster.errors import InvalidInput

BOTH: Final = "both"
ROUNDS_MAX: Final = 1000
KILLS_MAX: Final = 1000
NODES_TO_LOSE_ONE: Final = 3


class Plan(msgspec.Struct, frozen=True, kw_only=True):
    """A benchmark plan. `settings`: for every cluster, apart from the engine. `kills`: leader kills per round."""

    engines: tuple[str, ...]
    settings: Settings
    load: Load = Load()
    work: KvWork = KvWork()
    rounds: int = 1
    kills: int = 0

    def check(self) -> Plan:
        """Check the plan before any cluster is started, and return it.

        Raises:
            InvalidInput: A number is out of range, a fail-over lacks nodes, or the keys or values are too large.
        """
        if not 1 <= self.rounds <= ROUNDS_MAX:
            raise InvalidInput(f"rounds must be from 1 to {ROUNDS_MAX}, not {self.rounds}")
        if not 0 <= self.kills <= KILLS_MAX:
            raise InvalidInput(f"fail-overs must be from 0 to {KILLS_MAX} per round, not {self.kills}")
        if self.kills and self.settings.nodes < NODES_TO_LOSE_ONE:
            raise InvalidInput(
                f"a fail-over needs {NODES_TO_LOSE_ONE} nodes or more: with fewer, no node can take over"
            )
        if self.kills and self.load.in_processes:
            raise InvalidInput("a fail-over is measured from one process; use --failover with --callers")
        self.load.check()
        check_fits(self.settings, self.work.check())
        return self


def make_plan(engine: str, given: dict[str, Any], **rest: Any) -> Plan:
    """Return a checked plan for the engine "raft", "paxos" or "both", with the `given` settings.

    Raises:
        InvalidInput: A setting is invalid, or `Plan.check` refuses the plan.
    """
    settings = make_settings(**{name: value for name, value in given.items() if value is not None}, workers=0)
    return Plan(engines=ENGINES if engine == BOTH else (engine,), settings=settings, **rest).check()


class Measured:
    """The results of one engine's rounds so far."""

    def __init__(self) -> None:
        self.results: list[Result] = []
        self.outages: list[Outage] = []

    def result(self) -> Result:
        """Merge all complete rounds into one result. There must be at least one."""
        return median_result(self.results)

    @property
    def recovery_ms(self) -> list[float]:
        return [outage.ms for outage in self.outages]


def median_result(results: Sequence[Result]) -> Result:
    """Merge several runs of the same load into one result.

    Operations, errors, seconds and unsent requests are added up; `max` and the stall are the longest of all runs.
    Throughput, each percentile and the generator's processor share are medians over the runs that completed a request.
    """
    assert results
    if len(results) == 1:
        return results[0]
    errors: dict[str, int] = {}
    for result in results:
        for name, count in result.errors_by_type.items():
            errors[name] = errors.get(name, 0) + count
    measured = [result for result in results if result.operations] or results
    services = [result.service for result in measured if result.service is not None]
    latency = _median_summary([result.latency for result in measured])
    return msgspec.structs.replace(
        results[0],
        seconds=sum(result.seconds for result in results),
        operations=sum(result.operations for result in results),
        errors=sum(result.errors for result in results),
        latency=msgspec.structs.replace(latency, max=max(result.latency.max for result in results)),
        service=_median_summary(services) if services else None,
        unsent=sum(result.unsent for result in results),
        generator_cpu=median(result.generator_cpu for result in results),
        errors_by_type=errors,
        gaps=(),
        stall_s=max(result.stall_s for result in results),
        median_per_s=median(result.throughput_per_s for result in measured),
    )


def _median_summary(summaries: Sequence[Summary]) -> Summary:
    values = {name: median(getattr(each, name) for each in summaries) for name in ("mean", "p50", "p90", "p99", "p999")}
    return Summary(count=sum(each.count for each in summaries), max=max(each.max for each in summaries), **values)


class Watcher(Protocol):
    """Receives the progress of `run_rounds`."""

    def starts(self, number: int, engine: str) -> OnProgress:
        """Report that an engine's round `number` (from 1) starts. Return the callback for the load's progress."""

    def measured(self, number: int, engine: str, result: Result, seconds: float) -> None:
        """Report a round's result. `seconds` is its duration so far, including the start of its cluster."""

    def killed(self, number: int, engine: str, kill: int, outage: Outage) -> None:
        """Report the outage after kill number `kill` (from 1) of the leader in this round."""


def order_of(engines: tuple[str, ...], number: int) -> tuple[str, ...]:
    """Return the order of the engines in round `number`, counted from 1.

    >>> order_of(("raft", "paxos"), 1), order_of(("raft", "paxos"), 2)
    (('raft', 'paxos'), ('paxos', 'raft'))
    """
    return engines if number % 2 else engines[::-1]


Start = Callable[[Settings], AbstractContextManager[Any]]


def start_private(settings: Settings) -> AbstractContextManager[Any]:
    """Return a temporary cluster with these settings, for use in a `with` block."""
    from zcluster.admin.local import LocalCluster

    return LocalCluster(**msgspec.structs.asdict(settings))


def run_rounds(plan: Plan, measured: dict[str, Measured], watcher: Watcher, start: Start = start_private) -> None:
    """Do what is planned. What was measured goes into `measured` at once: however this ends, it is there.

    Raises:
        Exception: What starting a cluster raises; failed requests are counted.
    """
    for number in range(1, plan.rounds + 1):
        for engine in order_of(plan.engines, number):
            _run_round(plan, number, engine, measured.setdefault(engine, Measured()), watcher, start)


def _run_round(plan: Plan, number: int, engine: str, into: Measured, watcher: Watcher, start: Start) -> None:
    began = time.monotonic()
    on_progress = watcher.starts(number, engine)
    settings = msgspec.structs.replace(plan.settings, engine=engine)
    with start(settings) as cluster, cluster.connect() as client:
        result = run_kv(client, plan.load, plan.work, on_progress)
        into.results.append(result)
        watcher.measured(number, engine, result, time.monotonic() - began)
        for kill in range(1, plan.kills + 1):
            outage = kill_leader(cluster, client, plan.load, plan.work)
            into.outages.append(outage)
            watcher.killed(number, engine, kill, outage)


# -- side by side ------------------------------------------------------------------------------------------------------


def to_json_of(measured: Measured) -> dict[str, Any]:
    """Return one engine's JSON: the keys of `bench kv --json`, the single `rounds`, and any `failover`."""
    encoded = to_json(measured.result()) | {"rounds": [to_json(result) for result in measured.results]}
    if measured.outages:
        encoded["failover"] = {
            "kills": len(measured.outages),
            "recovery_ms": round(median(measured.recovery_ms), 3),
            "each_ms": [round(ms, 3) for ms in measured.recovery_ms],
            "errors": sum(outage.result.errors for outage in measured.outages),
        }
    return encoded


def both_to_json(plan: Plan, measured: Mapping[str, Measured]) -> dict[str, Any]:
    """Return the JSON result for several engines.

    `engines` has each engine's `to_json_of`. `ratio` has the last engine's figures divided by the first one's, or null.
    The top level has the usual keys of `bench --json`, for programs that know no others. They all come from the first
    engine measured, which `settings.engine` names.
    """
    first = to_json(next(iter(measured.values())).result())
    return {
        **{key: first[key] for key in PROMISED},
        "engines": {engine: to_json_of(each) for engine, each in measured.items()},
        "ratio": engine_ratios(plan.engines, measured),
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
    return {"of": of, **ratios([pair] if all(run.operations for run in pair) else []), "recovery_ms": recovery}


def conditions_line(plan: Plan, measured: Mapping[str, Measured]) -> str:
    """Describe the conditions of the measurement, and any incomplete rounds."""
    results = [result for each in measured.values() for result in each.results]
    engines = " and ".join(engine for engine, each in measured.items() if each.results)
    seconds = f"{plan.load.duration_s:g}s"
    if all(len(each.results) == plan.rounds for each in measured.values()) and len(measured) == len(plan.engines):
        rounds = f"{plan.rounds} round{'s' * (plan.rounds != 1)} of {seconds} each"
    else:
        done = [f"{len(each.results)} of {engine}" for engine, each in measured.items()]
        rounds = f"complete rounds of {seconds}: {', '.join(done)}"
    shared = header(results[0].callers, results[0].settings, engines)
    return f"{shared}\n{rounds}; temporary clusters, taking turns; medians"


def engine_table(plan: Plan, measured: Mapping[str, Measured]) -> list[list[str]]:
    """Return a table's rows, header first: a row per figure, a column per engine, and their ratio."""
    there = {engine: each for engine, each in measured.items() if each.results}
    results = [each.result() for each in there.values()]
    ratio = engine_ratios(plan.engines, measured)
    compared = {THROUGHPUT: ratio["throughput_per_s"], **(ratio["latency_us"] or {})}
    rows = [["", *(engine.upper() for engine in there), ratio["of"].upper() if len(there) > 1 else ""]]

    def row(title: str, cells: Iterable[str], compared: float | None = None) -> None:
        rows.append([title, *cells, "" if compared is None else f"{compared:.2f}"])

    for name in FIGURES:
        row(figure_title(name), [figure_text(run_of(each), name) for each in results], compared.get(name))
        if name == THROUGHPUT and plan.rounds > 1:
            row("  lowest to highest", [_range(each.results) for each in there.values()])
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
        return "-"
    return f"{ms_text(median(values))} ({ms_text(min(values))} to {ms_text(max(values))})"
