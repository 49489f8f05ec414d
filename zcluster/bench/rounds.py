"""Measure variants in rounds, each time on a fresh temporary cluster.

    round 1    raft    paxos
    round 2    paxos   raft         the order is reversed in every round, so that a drifting machine favours neither
    round 3    raft    paxos

A variant's figures are medians over its rounds: on a shared machine one round may be off by a third. Beside a ratio,
they are shown as the geometric means that it divides (`verdicts`).
"""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from statistics import median
from typing import Any, Final, NamedTuple, Protocol

import msgspec

from zcluster.bench import balancing, variants
from zcluster.bench.caveats import caveats_of
from zcluster.bench.failover import DEFINITIONS, Outage, fail_leader
from zcluster.bench.function import FunctionWork, kept_clients, prepare
from zcluster.bench.loops import Load, OnProgress, Progress, Result, result_so_far
from zcluster.bench.power_cut import Loss, cut_under_load, total_of
from zcluster.bench.recorder import Summary, share_of
from zcluster.bench.relevance import Matters, compared_settings
from zcluster.bench.report import to_json
from zcluster.bench.restart import RESTART_S_MAX, time_restart
from zcluster.bench.scratch import PRIVATE_PREFIX
from zcluster.bench.timeline import Timeline, await_checkpoints, events_during, read_events, timeline_of
from zcluster.bench.variants import Variant, Work
from zcluster.bench.workload import KvWork, run_kv_under
from zcluster.errors import InvalidInput

Average = Callable[[Sequence[float]], float]
ROUNDS_TO_DECIDE: Final = 8
ROUNDS_MAX: Final = 1000
KILLS_MAX: Final = 1000
NODES_TO_LOSE_ONE: Final = 3


class Plan(NamedTuple):
    """After its load, a round has a `restart`, `kills` failovers and a `power_cut`, or `round_trips` of no-op tasks."""

    variants: Sequence[Variant]
    rounds: int = 1
    kills: int = 0
    round_trips: bool = False
    draws_timeline: bool = False
    power_cut: bool = False
    restart: bool = False

    @property
    def compares_checkpoints(self) -> bool:
        return bool(compared_settings(self.variants, Matters.AT_A_CHECKPOINT))

    def check(self) -> Plan:
        """Return the plan. Raise InvalidInput if a number is out of range, or a fault cannot be measured."""
        if not 1 <= self.rounds <= ROUNDS_MAX:
            raise InvalidInput(f"rounds must be from 1 to {ROUNDS_MAX}, not {self.rounds}")
        if not 0 <= self.kills <= KILLS_MAX:
            raise InvalidInput(f"fail-overs must be from 0 to {KILLS_MAX} per round, not {self.kills}")
        for variant in self.variants if self.kills else ():
            if variant.settings.nodes < NODES_TO_LOSE_ONE:
                raise InvalidInput(
                    f"a fail-over needs {NODES_TO_LOSE_ONE} nodes or more: with fewer, no node can take over"
                )
            if variant.load.in_processes:
                raise InvalidInput("a fail-over is measured from one process; use --failover with --callers")
        for variant in self.variants if self.power_cut else ():
            if variant.load.in_processes:
                raise InvalidInput("lost writes are counted in one process; use --power-cut with --callers")
            if isinstance(variant.work, KvWork) and variant.work.read_ratio == 1:
                raise InvalidInput(
                    "a load of only reads has no writes to lose; use --power-cut with a lower --read-ratio"
                )
        if self.restart and any(variant.delay_ms for variant in self.variants):
            raise InvalidInput("a restart ends the delay, so it would not show in the time; leave out one of the two")
        return self


@dataclass
class Measured:
    """The rounds of one variant so far, or the one run of a running cluster, which has no label.

    Attributes:
        timeline: That of the first round.
        policy_error: The last error of the balancing policy, if the fallback has placed any task.
    """

    label: str = ""
    values: Mapping[str, Any] = field(default_factory=dict)
    results: list[Result] = field(default_factory=list)
    outages: list[Outage] = field(default_factory=list)
    losses: list[Loss] = field(default_factory=list)
    round_trips: list[Result] = field(default_factory=list)
    caveats: list[str] = field(default_factory=list)
    timeline: Timeline = field(default_factory=Timeline)
    policy_error: str | None = None
    is_cut_short: bool = False
    counts_checkpoints: bool = False

    @property
    def complete_rounds(self) -> int:
        return 0 if self.is_cut_short else len(self.results)

    def result(self) -> Result:
        """Merge all rounds into one result. There must be at least one."""
        return median_result(self.results)

    def tail_us(self, average: Average = median) -> dict[str, float]:
        """Return the latency at each percentile for which every round had enough requests, and the maximum."""
        latency = median_result(self.results, average).latency
        fewest = min((result.latency.count for result in self.results if result.operations), default=0)
        known = latency.percentiles() | dict(latency.tail)
        names = [name for name in known if name == "max" or round(fewest * (1 - share_of(name)), 6) >= 1]
        return {name: round(known[name], 3) for name in sorted(names, key=share_of) if known[name]}

    @property
    def restart_ms(self) -> list[float]:
        return [result.restart_ms for result in self.results if result.restart_ms]

    @property
    def recovery_ms(self) -> list[float]:
        return [outage.ms for outage in self.outages if outage.has_ended]

    @property
    def unrecovered(self) -> int:
        """The faults after which service did not return. They have no recovery time."""
        return len(self.outages) - len(self.recovery_ms)

    @contextmanager
    def observing(self, directory: Path) -> Iterator[None]:
        """Note the caveats and timeline of the round that the block adds. Only a first one counts if cut short."""
        earlier = len(self.results)
        try:
            yield
        except KeyboardInterrupt as interrupt:
            if not self.results and (partial := result_so_far(interrupt)):
                self.results.append(partial)
                self.is_cut_short = True
            raise
        finally:
            logged = read_events(directory)
            for result in self.results[earlier:]:
                self.caveats += caveats_of(result, directory, logged)
                if self.counts_checkpoints:
                    count = sum(event["event"] == "checkpoint" for event in events_during([result], logged))
                    self.results[-1] = msgspec.structs.replace(result, checkpoints=count)
            if not earlier:
                self.timeline = timeline_of([*self.results, *(outage.result for outage in self.outages)], logged)


def median_result(results: Sequence[Result], average: Average = median) -> Result:
    """Merge several runs of the same load into one result.

    Operations, errors, seconds, unsent requests and checkpoints are added up; `max` and the stall are the longest.
    Throughput, each percentile and the generator's processor share are medians over the runs that completed a request,
    and the restart over those that had one. Another `average` replaces the median, except for the processor share.
    """
    assert results
    if len(results) == 1:
        return results[0]
    measured = [result for result in results if result.operations] or results
    services = [result.service for result in measured if result.service is not None]
    direct = [result.direct_tasks for result in results if result.direct_tasks is not None]
    checkpoints = [result.checkpoints for result in results if result.checkpoints is not None]
    parts: dict[str, list[Summary]] = {}
    for result in results:
        for name, summary in result.parts.items():
            parts.setdefault(name, []).append(summary)
    latency = _merged_summary([result.latency for result in measured], average)
    return msgspec.structs.replace(
        results[0],
        seconds=sum(result.seconds for result in results),
        operations=sum(result.operations for result in results),
        errors=sum(result.errors for result in results),
        latency=msgspec.structs.replace(latency, max=max(result.latency.max for result in results)),
        service=_merged_summary(services, average) if services else None,
        unsent=sum(result.unsent for result in results),
        generator_cpu=median(result.generator_cpu for result in results),
        errors_by_type=_added([result.errors_by_type for result in results]),
        first_error=next((result.first_error for result in results if result.first_error), ""),
        histogram=_added([result.histogram for result in results]),
        tasks_by_worker=_added([result.tasks_by_worker for result in results]),
        direct_tasks=sum(direct) if direct else None,
        parts={name: _merged_summary(summaries, average) for name, summaries in parts.items()},
        rates={name: average([result.rates[name] for result in results]) for name in results[0].rates},
        slices=(),
        stall_s=max(result.stall_s for result in results),
        per_s=average([result.throughput_per_s for result in measured]),
        checkpoints=sum(checkpoints) if checkpoints else None,
        restart_ms=average([result.restart_ms for result in results if result.restart_ms] or [0]),
    )


def _merged_summary(summaries: Sequence[Summary], average: Average) -> Summary:
    names = ("mean", "p50", "p90", "p99", "p999")
    values = {name: average([getattr(each, name) for each in summaries]) for name in names}
    further = [dict(each.others + each.tail) for each in summaries]
    others, tail = (
        tuple((name, average([each[name] for each in further])) for name, _ in pairs)
        for pairs in (summaries[0].others, summaries[0].tail)
    )
    count, longest = sum(each.count for each in summaries), max(each.max for each in summaries)
    return Summary(count=count, max=longest, others=others, tail=tail, **values)


def _added[K](counts: Sequence[Mapping[K, int]]) -> dict[K, int]:
    total: Counter[K] = Counter()
    for each in counts:
        total.update(each)
    return dict(total)


class Watcher(Protocol):
    """Receives the progress of `run_rounds`. Rounds and kills count from 1."""

    def starts(self, number: int, variant: Variant) -> OnProgress:
        """Report that a variant's round starts. Return the callback for the load's progress."""

    def measured(self, result: Result) -> None: ...

    def restarted(self, ms: float) -> None: ...

    def killed(self, kill: int, outage: Outage) -> None: ...

    def cut(self, loss: Loss) -> None: ...


def run_rounds(plan: Plan, measured: list[Measured], watcher: Watcher) -> None:
    """Do what is planned. `measured` gets an item for each variant, and each result at once, however this ends.

    Raises:
        Exception: The errors of starting a cluster. Failed requests are counted.
    """
    measured.extend(Measured(variant.label, variant.values, caveats=list(variant.caveats)) for variant in plan.variants)
    for each in measured:
        each.counts_checkpoints = plan.compares_checkpoints or plan.restart
    works = {variant.label: variant.work for variant in plan.variants}
    turns = list(zip(plan.variants, measured, strict=True))
    for number in range(1, plan.rounds + 1):
        for variant, into in turns:
            _run_round(plan, variant, works, into, watcher, watcher.starts(number, variant))
        turns.reverse()


def _run_round(
    plan: Plan, variant: Variant, works: dict[str, Work], into: Measured, watcher: Watcher, on_progress: OnProgress
) -> None:
    with (
        variants.start_private(variant.settings, keeps_port="gateway" in variant.values) as cluster,
        cluster.connect() as client,
        into.observing(cluster.directory),
    ):
        if variant.delay_ms:
            variants.delay_messages(cluster, variant.delay_ms)
        _prepare_functions(client, variant.load, works)
        load, work = variant.load, works[variant.label]
        if isinstance(work, FunctionWork) and work.keeps_client and len(works) > 1 and not into.results:
            into.caveats.append("the plain loop ran only on the first cluster, because its module keeps a client")
        if isinstance(work, KvWork):
            result = run_kv_under(PRIVATE_PREFIX, client, load, work, on_progress)
        else:
            result = variants.run_work(client, load, work, on_progress)
        into.results.append(msgspec.structs.replace(result, settings=variant.chosen_settings() | result.settings))
        watcher.measured(result)
        if plan.restart:
            on_progress(Progress(preparing="restarting …"))
            into.results[-1] = msgspec.structs.replace(into.results[-1], restart_ms=time_restart(cluster))
            watcher.restarted(into.results[-1].restart_ms)
            cluster.up(RESTART_S_MAX)
        for kill in range(1, plan.kills + 1):
            assert isinstance(work, KvWork)
            into.outages.append(fail_leader(cluster, client, load, work, variant.delay_ms, variant.fault))
            watcher.killed(kill, into.outages[-1])
        if plan.compares_checkpoints or (plan.draws_timeline and len(into.results) == 1):
            await_checkpoints(cluster)
        if plan.power_cut:
            assert isinstance(work, KvWork)
            into.losses.append(cut_under_load(cluster, load, work, result.seconds, on_progress))
            watcher.cut(into.losses[-1])
        if plan.round_trips:
            into.round_trips.append(balancing.run_round_trips(client, load))
        if result.kind == "tasks":
            into.policy_error = balancing.policy_error(cluster) or into.policy_error
            for kept in kept_clients(client):  # in the next round, it would wait for a cluster that is gone
                kept.close()


def _prepare_functions(client: Any, load: Load, works: dict[str, Work]) -> None:
    """Replace the functions of all variants by prepared ones. That happens once, on the first cluster."""
    for work in works.values():
        if isinstance(work, FunctionWork) and work.function is None:
            alike = [label for label, other in works.items() if repr(other) == repr(work)]  # 1 is not 1.0 or True
            works.update(dict.fromkeys(alike, prepare(client, load, work)))


def to_json_of(measured: Measured) -> dict[str, Any]:
    """Return the merged result's JSON, with its rounds, distribution, timeline, failovers and power cuts."""
    result = measured.result()
    encoded = to_json(result) | {
        "rounds": [to_json(each) for each in measured.results],
        "histogram": [{"up_to_us": top / 1000, "count": count} for top, count in sorted(result.histogram.items())],
        "tail_us": measured.tail_us(),
        "timeline": msgspec.to_builtins(measured.timeline),
    }
    if measured.outages:
        encoded["failover"] = {
            "definition": DEFINITIONS[measured.outages[0].fault],
            "kills": len(measured.outages),
            "recovery_ms": round(median(measured.recovery_ms), 3) if measured.recovery_ms else None,
            "unrecovered": measured.unrecovered,
            "each_ms": [round(ms, 3) for ms in measured.recovery_ms],
            "errors": sum(outage.result.errors for outage in measured.outages),
        }
    if measured.losses:
        encoded["power_cut"] = total_of(measured.losses)
    return encoded
