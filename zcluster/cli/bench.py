"""The `bench` commands: kv, tasks, streams, compare (see also `bench_sweep`). A thin layer over `zcluster.bench`.

Results are shown however a run ends: completed rounds and steps count, and an interrupted one does not.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from contextlib import chdir
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeVar

import click
from click.core import ParameterSource

from zcluster.cli.bench_shared import (
    BOTH,
    OTHER_WORK,
    POLICY_WORKERS,
    Values,
    check_belongs_together,
    distinct_values,
    no_result,
    reason,
    report_other_work,
    report_stalls,
    why_nothing,
)
from zcluster.cli.bench_sweep import sweep
from zcluster.cli.main import VerbGroup
from zcluster.cli.shared.app import CHECK_FAILED, App, check_reader, pass_app
from zcluster.cli.shared.arguments import DURATION, SHARE, output_option, write_result
from zcluster.cli.shared.signals import on_termination
from zcluster.text.engine_words import leader_word
from zcluster.text.escaping import escape
from zcluster.text.formatting import plain_table, plural

if TYPE_CHECKING:
    from zcluster.bench import Objective, Progress, Result
    from zcluster.bench.engines import Measured, Plan
    from zcluster.bench.failover import Outage
    from zcluster.bench.loops import Load, OnProgress
    from zcluster.bench.workload import KvWork

F = TypeVar("F", bound=Callable[..., Any])
ROUNDS: Final = 3
KILLS: Final = 5

_LOAD_OPTIONS: Final = (
    click.option("--callers", type=int, default=16, metavar="N", help="Number of concurrent requests (default 16)."),
    click.option(
        "--rate",
        type=float,
        metavar="R",
        help="Open loop: send R requests per second, and measure latency from each request's scheduled time.",
    ),
    click.option("--duration", type=DURATION, default=10.0, metavar="TIME", help="How long to measure (default 10s)."),
    click.option(
        "--warmup", type=DURATION, default=1.0, metavar="TIME", help="Warm-up time, not measured (default 1s)."
    ),
    click.option(
        "--slo",
        multiple=True,
        metavar="P=TIME",
        help="Latency objective, such as p99=20ms; exit 8 if it is missed. Repeatable.",
    ),
    output_option,
)


def load_options(function: F) -> F:
    """Add the options that `bench kv`, `tasks` and `streams` share to a command. Use it as a decorator."""
    for option in reversed(_LOAD_OPTIONS):
        function = option(function)
    return function


@click.group("bench", cls=VerbGroup)
@click.pass_context
def bench(ctx: click.Context) -> None:
    """Measure throughput and latency: `bench kv`, `tasks` or `streams`, or `bench sweep` for a rising load."""
    import logging

    from zcluster.bench.other_work import OtherWork
    from zcluster.bench.scratch import LOGGER

    ctx.meta[OTHER_WORK] = OtherWork()
    ctx.with_resource(on_termination())
    to_stderr = logging.StreamHandler()
    LOGGER.addHandler(to_stderr)
    ctx.call_on_close(lambda: LOGGER.removeHandler(to_stderr))


bench.add_command(sweep)


def _last_value(ctx: click.Context, parameter: click.Parameter, given: tuple[Any, ...]) -> Any:
    """Return the last value of an option, with a warning if it replaces another: `bench kv` compares only engines."""
    if not given:
        return None
    if len(set(given)) > 1:
        option = parameter.opts[-1]
        ctx.ensure_object(App).say(
            escape(
                f"Only {option} {given[-1]} is measured; to compare: bench sweep {option} {','.join(map(str, given))}"
            )
        )
    return given[-1]


@bench.command("kv")
@load_options
@click.option(
    "--processes", type=int, metavar="N", help="Instead of --callers: N processes with one blocking caller each."
)
@click.option(
    "--read-ratio", type=float, default=0.0, metavar="X", help="Fraction of reads, 0 to 1 (default 0: writes only)."
)
@click.option("--value-size", type=int, default=256, metavar="BYTES", help="Size of each value (default 256).")
@click.option(
    "--engine",
    type=Values(click.Choice(["raft", "paxos", BOTH])),
    multiple=True,
    callback=distinct_values,
    metavar="[raft|paxos|both]",
    help="Measure temporary clusters with this consensus engine; `both` compares the two.",
)
@click.option(
    "-n",
    "--nodes",
    type=int,
    multiple=True,
    callback=_last_value,
    metavar="N",
    help="With --engine: number of nodes (default 3).",
)
@click.option(
    "--durability",
    multiple=True,
    callback=_last_value,
    metavar="MODE",
    help="With --engine: fsync (default), buffered[:10ms], interval:10ms, none.",
)
@click.option(
    "--transport", multiple=True, callback=_last_value, metavar="KIND", help="With --engine: ipc (default), tcp."
)
@click.option(
    "--rounds",
    type=int,
    metavar="N",
    help="With --engine: number of rounds, each on a new cluster (default: 3 for `both`, else 1).",
)
@click.option(
    "--failover",
    type=int,
    is_flag=False,
    flag_value=KILLS,
    metavar="[N]",
    help="With --engine: also kill the leader N times per round (default 5), and measure the time without service.",
)
@pass_app
@click.pass_context
def kv(ctx: click.Context, app: App, /, read_ratio: float, value_size: int, **given: Any) -> None:
    """Measure durable writes (and reads) of random keys.

    --callers are coroutines in one process, whose requests share messages. For the load of a web server with many
    worker processes, use --processes, such as 4, 16 or 64.

    By default the running cluster is measured. The keys are created under zcluster-bench/ and removed at the end, also
    after Ctrl-C.

    With --engine, temporary clusters are started and removed afterwards. With `both`, the engines take turns and are
    shown side by side. Ctrl-C stops the benchmark and shows the completed rounds.

    With `both` and --json, each engine's figures are under `engines`. The top-level figures are Raft's, as
    `settings.engine` says.
    """
    from zcluster.bench.workload import KvWork

    if given["processes"] is not None and ctx.get_parameter_source("callers") is not ParameterSource.DEFAULT:
        raise click.UsageError("each of --processes has one caller; use either --processes or --callers")
    engines = given["engine"]
    check_belongs_together(app, bool(engines), given)
    work = KvWork(read_ratio=read_ratio, value_size=value_size).check()
    if not engines:
        ctx.exit(_measure(app, given, work))
    engine = engines[0]
    if len(engines) > 1:
        engine = BOTH
    load, objectives = _understood(given)
    outcome = measure_engines(app, plan_engines(engine, given, load, work), objectives)
    code = _conclude(app, given, outcome.encoded, outcome.missed, outcome.runs, outcome.outage_warnings)
    if outcome.cut_short is not None:
        raise outcome.cut_short  # what there is has been said: this adds the reason, and the exit code
    ctx.exit(code)


@bench.command("tasks")
@load_options
@click.option(
    "--balance",
    type=Values(click.STRING),
    multiple=True,
    callback=distinct_values,
    metavar="POLICY,…",
    help="Compare these policies: built-in ones, `all` of them, or module:function. A single one is compared with all.",
)
@click.option("-w", "--workers", type=int, metavar="N", help="When comparing policies: number of workers (default 4).")
@pass_app
@click.pass_context
def tasks(ctx: click.Context, app: App, /, balance: tuple[str, ...], workers: int | None, **given: Any) -> None:
    """Measure the round trip of no-op tasks on the running cluster, or compare balancing policies.

    The result shows each worker's share of the tasks, and their path: through the router, or direct to a lent worker.

    Policies are compared if you pass --balance, such as --balance all, or if the cluster has a policy of your own. Each
    policy then gets a temporary cluster, the same sequence of sleeping tasks of mixed lengths, and no-op tasks one at a
    time. Ctrl-C shows the completed runs. The exit code is 8 if a policy fails.

    With --json, each policy's figures are under `policies`. The top-level figures and --slo are the first policy's.
    """
    from zcluster.config import BALANCERS

    _understood(given)
    if balance:
        ctx.exit(_compare_policies(app, given, balance, workers))
    spec = app.cluster().spec
    if spec.settings.balance not in BALANCERS:
        sys.path += spec.balance_paths  # the temporary cluster must find the module where this one does
        home = next((path for path in spec.balance_paths if Path(path).is_dir()), ".")
        ctx.exit(_compare_policies(app, given, (spec.settings.balance,), workers, home))
    if workers is not None:
        raise click.UsageError(f"--workers needs --balance; to change the cluster: {app.command} scale --workers N")
    code = _measure(app, given, None)
    app.show(f"To compare the balancing policies: {app.program} bench tasks --balance all")
    ctx.exit(code)


def _compare_policies(
    app: App, given: dict[str, Any], chosen: tuple[str, ...], workers: int | None, directory: str = "."
) -> int:
    """Measure the chosen policies, whose modules are in `directory`, and compare them.

    Returns:
        The exit code.
    """
    from zcluster.admin.directory import check_balance
    from zcluster.bench import balancing, check_objectives
    from zcluster.bench.report import progress_line
    from zcluster.config import FALLBACK_BALANCE, WORKERS_MAX, make_settings
    from zcluster.errors import Error

    load, objectives = _understood(given)
    if workers is None:
        workers = POLICY_WORKERS
    if not 2 <= workers <= WORKERS_MAX:
        raise click.UsageError(f"--workers must be from 2 to {WORKERS_MAX}, so that a policy has a choice")
    policies = balancing.policies_to_compare(balancing.policy_names(chosen))
    trials: list[balancing.Trial] = []
    cut_short: BaseException | None = None

    def on_progress(progress: Progress) -> None:
        check_reader()
        app.transient(f"   {policies[len(trials)]} {progress_line(progress)}")

    with chdir(directory):
        for policy in policies:
            check_balance({"balance": policy})
        loop = plural(load.callers, "caller")
        if load.rate is not None:
            loop += f" at {load.rate:,.0f}/s"
        app.show(f"mixed tasks ({balancing.MIX_TEXT}) · {workers} workers · {loop} · {load.duration_s:g}s per policy")
        try:
            for policy in policies:
                app.transient(f"   {policy} …")
                settings = make_settings(nodes=1, workers=workers, durability="none", balance=policy)
                trials.append(balancing.run_trial(settings, load, on_progress))
                app.step(policy, f"{len(trials)} of {len(policies)}")
        except (KeyboardInterrupt, Error) as error:
            if not trials:
                raise
            cut_short = error
    app.show(balancing.trials_text(trials))
    failed = [trial for trial in trials if trial.failure]
    missed = check_objectives(trials[0].result, objectives)
    encoded = balancing.trials_to_json(trials)
    if cut_short is not None:
        encoded["error"] = reason(cut_short)
    stalls = _stall_warnings([(f"{policy}, one at a time", trip) for policy, trip in balancing.round_trips(trials)])
    runs = [(trial.policy, trial.result) for trial in trials]
    code = _conclude(app, given, encoded, missed, runs, stalls, judged=runs[:1])
    if not app.json:
        for trial in failed:
            app.error(f"{trial.policy} failed, so its figures are partly those of {FALLBACK_BALANCE}: {trial.failure}")
    if cut_short is not None:
        raise cut_short
    return CHECK_FAILED if failed else code


@bench.command("streams")
@load_options
@click.option("--value-size", type=int, default=256, metavar="BYTES", help="Size of each record (default 256).")
@click.option("--batch", type=int, metavar="N", help="Records in each append (default 100, or 1 MiB if that is less).")
@pass_app
@click.pass_context
def streams(ctx: click.Context, app: App, /, value_size: int, batch: int | None, **given: Any) -> None:
    """Measure durable appends to a stream from concurrent callers, and then how fast one reader gets the records.

    Latency, throughput and --rate count appends, not records. The stream is created under zcluster-bench/, keeps at
    most 256 MiB, and is deleted at the end, also after Ctrl-C.
    """
    from zcluster.bench import check_objectives, header, table, to_json
    from zcluster.bench.streams import StreamWork, rates_table, run_streams, stream_settings

    load, objectives = _understood(given)
    default_batch = max(1, min(100, (1 << 20) // max(1, value_size)))
    work = StreamWork(record_size=value_size, batch=default_batch if batch is None else batch)
    app.cluster()  # refuses an address
    with app.connect() as client:
        on_progress = _announce(app, header(load.callers, stream_settings(client, load, work)), load)
        result, rates = run_streams(client, load, work, on_progress)
    app.show(table(result))
    if result.operations:
        app.show(rates_table(rates))
    missed = check_objectives(result, objectives)
    ctx.exit(_conclude(app, given, to_json(result) | rates, missed, [("", result)]))


def _announce(app: App, header: str, load: Load) -> OnProgress:
    """Show the header of a run that is about to begin. Return the function that shows its progress."""
    from zcluster.bench.report import progress_line

    def on_progress(progress: Progress) -> None:
        check_reader()
        app.say(progress_line(progress))

    app.show(header)
    app.transient("   warming up …" if load.warmup_s else "   measuring …")
    return on_progress


def _measure(app: App, given: dict[str, Any], work: KvWork | None) -> int:
    """Benchmark the running cluster, print the result, and check it against the objectives.

    Args:
        work: the workload of `bench kv`, or None for `bench tasks`.

    Returns:
        The exit code. Everything that can be wrong with the options is found first.
    """
    from zcluster.bench import check_objectives, header, run_kv, run_tasks, table, to_json
    from zcluster.bench.workload import kv_settings, task_settings

    load, objectives = _understood(given)
    with app.connect(workers=work is None) as client:
        if work is None:
            on_progress = _announce(app, header(load.callers, task_settings(client, load)), load)
            result = run_tasks(client, load, on_progress)
        else:
            on_progress = _announce(app, header(load.callers, kv_settings(client, load, work)), load)
            result = run_kv(client, load, work, on_progress)
    app.show(table(result))
    missed = check_objectives(result, objectives)
    return _conclude(app, given, to_json(result), missed, [("", result)])


def _understood(given: dict[str, Any]) -> tuple[Load, list[Objective]]:
    """Parse the options that all loads share.

    Raises:
        InvalidInput: Raised for any invalid option.
    """
    from zcluster.bench import parse_objective
    from zcluster.bench.loops import Load

    objectives = [parse_objective(part) for text in given["slo"] for part in text.split(",")]
    processes = given.get("processes")
    load = Load(
        callers=given["callers"] if processes is None else processes,
        rate=given["rate"],
        duration_s=given["duration"],
        warmup_s=given["warmup"],
        in_processes=processes is not None,
    ).check()
    return load, objectives


def _stall_warnings(runs: Sequence[tuple[str, Result]]) -> list[str]:
    from zcluster.bench.report import stall_warning

    return [": ".join(filter(None, [name, warning])) for name, result in runs if (warning := stall_warning(result))]


def _warn_of_hidden_stall(app: App, given: dict[str, Any], judged: Sequence[tuple[str, Result]]) -> None:
    """Warn if objectives on percentiles were met by a closed loop that has stalled."""
    load, objectives = _understood(given)
    percentiles = [objective.text for objective in objectives if objective.percentile != "max"]
    if not percentiles or load.rate is not None or not _stall_warnings(judged):
        return
    app.warn(
        f"{escape(', '.join(percentiles))} was met, but in a closed loop, which hides the stall: callers send nothing "
        "while they wait. An open loop (--rate R) counts every request that was due meanwhile"
    )


def _conclude(
    app: App,
    given: dict[str, Any],
    encoded: dict[str, Any],
    missed: list[str],
    runs: Sequence[tuple[str, Result]],
    other_stalls: Sequence[str] = (),
    *,
    judged: Sequence[tuple[str, Result]] | None = None,
) -> int:
    """Print and save a result's JSON, and report stalls, a busy machine, empty runs and missed objectives.

    The file of --output is not written if no run has completed a request.

    Args:
        runs: every run with its name, which is empty for the running cluster.
        other_stalls: warnings about loads that are not among `runs`.
        judged: the runs that the objectives apply to; by default all.

    Returns:
        The exit code.
    """
    encoded |= report_stalls(app, [*_stall_warnings(runs), *other_stalls])
    encoded |= report_other_work(app, is_temporary=any(name for name, _ in runs))
    if given["slo"]:
        encoded["slo"] = {"objectives": [part.strip() for text in given["slo"] for part in text.split(",")]}
        encoded["slo"]["missed"] = missed
    failures = []
    for name, result in runs:
        if result.operations:
            continue
        if name:
            failures.append(f"{name}: {why_nothing(result)}")
        else:
            failures.append(f"{why_nothing(result)}; see: {app.command} status")
    if failures:
        encoded.setdefault("error", no_result("; ".join(failures)))
    if len(failures) < len(runs):
        write_result(given["output"], encoded)
    app.emit(encoded)
    for failure in failures:
        app.error(failure)
    if failures:
        return CHECK_FAILED
    if not missed:
        _warn_of_hidden_stall(app, given, judged or runs)
    if not app.json:
        for sentence in missed:
            app.error(f"missed {sentence}")
    return CHECK_FAILED if missed else 0


# -- bench compare ----------------------------------------------------------------------------------------------------
RESULT: Final = click.Path(path_type=Path, exists=True, dir_okay=False)


@bench.command("compare")
@click.argument("a", type=RESULT)
@click.argument("b", type=RESULT)
@click.option(
    "--tolerance", type=SHARE, metavar="SHARE", help="Exit 8 if B is worse than A by more than this, such as 10%."
)
@pass_app
@click.pass_context
def compare(ctx: click.Context, app: App, /, a: Path, b: Path, tolerance: float | None) -> None:
    """Compare two result files of `bench … -o FILE`, and show how their settings differ.

    "Worse" means lower throughput, a higher p50 or p99, more failed requests, or a measurement that did not finish.
    Sweeps are compared by the median over the caller counts that both have.

    The runs may differ in one setting of the cluster, such as the engine, the number of nodes or the balancing policy.
    Runs that differ in more, or in their load, are shown but not judged; with --tolerance they are an error.
    """
    from zcluster.bench import comparison
    from zcluster.errors import InvalidInput

    saved = {"A": comparison.read_saved(a), "B": comparison.read_saved(b)}
    files = {"A": (a, saved["A"].runs), "B": (b, saved["B"].runs)}
    for name, (path, runs) in files.items():
        is_judged = name == "B" and tolerance is not None  # then it is worse than any A
        if not is_judged and not any(run.operations for run in runs):
            raise InvalidInput(f"{path} is no result, because no request succeeded in it; measure it again")
    pairs = comparison.pair_runs(*(runs for _, runs in files.values()))
    for name, (path, runs) in files.items():
        title = f"{name}  {path}"
        if len(runs) > len(pairs):
            title += f"   {len(pairs)} of its {len(runs)} runs"
        app.show(title)
        if saved[name].error:
            app.show(escape(f"   incomplete: {saved[name].error}"))
    busy = [name for name, each in saved.items() if each.machine_busy]
    for name in busy:
        app.warn(f"{name} was measured while the machine was busy with other work; measure it again")
    for name, each in saved.items():
        for warning in each.stalls:
            app.warn(escape(f"{name}: {warning}"))
    for line in [*comparison.difference_lines(comparison.differences(pairs)), *comparison.path_lines(pairs)]:
        app.show(escape(line))
    header, *rows = comparison.comparison_table(pairs)
    worse = []
    if tolerance is not None:
        worse = comparison.find_worse(pairs, tolerance)
        if saved["B"].error:
            worse.append(escape(f"it is incomplete: {saved['B'].error}"))
    app.outcome = CHECK_FAILED if worse else 0
    app.show("\n".join(["", *plain_table(header, rows)]))
    verdict = {"tolerance": tolerance, "worse": worse, "machine_busy": bool(busy)}
    app.emit({"a": str(a), "b": str(b), **comparison.comparison_to_json(pairs), **verdict})
    if not app.json:
        for sentence in worse:
            app.error(f"B is worse: {sentence}")
    ctx.exit(app.outcome)


# -- private clusters of an engine, or of both in turn ----------------------------------------------------------------


def plan_engines(engine: str, given: dict[str, Any], load: Load, work: KvWork) -> Plan:
    """Build the plan of a benchmark on temporary clusters from the command's options."""
    from zcluster.bench.engines import make_plan

    rounds = given["rounds"]
    if rounds is None:
        rounds = ROUNDS if engine == BOTH else 1
    return make_plan(
        engine,
        {name: given[name] for name in ("nodes", "durability", "transport")},
        load=load,
        work=work,
        rounds=rounds,
        kills=given["failover"] or 0,
    )


class Teller:
    """Prints the progress of `run_rounds`: a line for each round and each kill, and a status line that is redrawn."""

    def __init__(self, app: App, rounds: int) -> None:
        self._app = app
        self._rounds = rounds

    def _title(self, number: int, engine: str) -> str:
        return f"round {number}/{self._rounds} {engine}"

    def starts(self, number: int, engine: str) -> OnProgress:
        """Announce that a round's cluster is starting, and return the callback that shows the round's progress."""
        from zcluster.bench.report import progress_line

        title = self._title(number, engine)
        self._app.transient(f"   {title}: starting a cluster …")

        def on_progress(progress: Progress) -> None:
            check_reader()
            self._app.transient(f"   {title} {progress_line(progress)}")

        return on_progress

    def measured(self, number: int, engine: str, result: Result, seconds: float) -> None:
        """Print the throughput, latency and errors of a finished round."""
        from zcluster.bench.report import ms_text

        latency = result.latency
        figures = (
            f"{result.throughput_per_s:9,.0f}/s  p50 {ms_text(latency.p50)}  p99 {ms_text(latency.p99)}"
            f"  max {ms_text(latency.max)} ms  errors {result.errors}"
        )
        if not result.operations:
            figures = f"no result  errors {result.errors}"
        self._app.step(self._title(number, engine), figures, seconds)

    def killed(self, number: int, engine: str, kill: int, outage: Outage) -> None:
        """Print how long the service was interrupted after one kill of the leader."""
        title = f"{self._title(number, engine)}, kill {kill}"
        figures = f"{outage.ms:9,.1f} ms without service ({leader_word(engine)} killed)"
        if outage.result.errors:
            figures += f"  errors {outage.result.errors:,}"
        self._app.step(title, figures)


class Outcome(NamedTuple):
    """The result of `measure_engines`.

    `encoded` is the object for --json. `missed` has a sentence for each missed objective, and `runs` each round with
    its name. `cut_short` is the exception that ended the benchmark early, if any. `outage_warnings` has a sentence for
    each kill whose recovery time leaves out a stall.
    """

    encoded: dict[str, Any]
    missed: list[str]
    runs: list[tuple[str, Result]]
    cut_short: BaseException | None
    outage_warnings: Sequence[str] = ()


def measure_engines(app: App, wanted: Plan, objectives: list[Objective]) -> Outcome:
    """Run the rounds on temporary clusters, and print and check the results, even if the run is cut short.

    Raises:
        Exception: The error that ended the run before it had any result.
    """
    from zcluster.bench import check_objectives
    from zcluster.bench.engines import both_to_json, run_rounds, to_json_of
    from zcluster.errors import Error

    everything: dict[str, Measured] = {}
    cut_short: BaseException | None = None
    try:
        run_rounds(wanted, everything, Teller(app, wanted.rounds))
    except (KeyboardInterrupt, Error) as error:
        cut_short = error
    app.clear_transient()
    measured = {name: everything[name] for name in wanted.engines if name in everything and everything[name].results}
    if cut_short is not None and not measured:
        raise cut_short
    both = len(wanted.engines) > 1
    encoded = both_to_json(wanted, measured) if both else to_json_of(measured[wanted.engines[0]])
    if cut_short is not None:
        encoded["error"] = reason(cut_short)
    _show_engines(app, wanted, measured)
    results = {name: each.result() for name, each in measured.items()}
    missed = []
    for name, result in results.items():
        prefix = f"{name}: " if both else ""
        missed += [prefix + sentence for sentence in check_objectives(result, objectives)]
    runs = []
    outage_warnings = []
    for name, each in measured.items():
        runs += [(f"{name}, round {number}", result) for number, result in enumerate(each.results, start=1)]
        for number, outage in enumerate(each.outages):
            if warning := outage.warning():
                rounds_before, kills_before = divmod(number, wanted.kills)
                outage_warnings.append(f"{name}, round {rounds_before + 1}, kill {kills_before + 1}: {warning}")
    return Outcome(encoded, missed, runs, cut_short, outage_warnings)


def _show_engines(app: App, wanted: Plan, measured: dict[str, Measured]) -> None:
    from zcluster.bench import header, table
    from zcluster.bench.engines import conditions_line, engine_table, recovery_text

    if len(wanted.engines) > 1:
        app.show(conditions_line(wanted, measured))
        header_row, *rows = engine_table(wanted, measured)
        for line in plain_table(header_row, rows):
            app.show(line)
        return
    engine = wanted.engines[0]
    each = measured[engine]
    result = each.result()
    app.show(header(result.callers, result.settings))
    if len(each.results) > 1:
        app.show(f"{len(each.results)} rounds, each on a new temporary cluster; medians")
    app.show(table(result))
    if each.outages:
        app.show(f"recovery {recovery_text(each)} ms · {len(each.outages)} × SIGKILL of the {leader_word(engine)}")
