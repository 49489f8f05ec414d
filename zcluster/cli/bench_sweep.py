"""The command `bench sweep`: one throughput-latency curve of the running cluster, or several of temporary ones."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Final, TypeVar

import click

from zcluster.cli.bench_shared import (
    BOTH,
    POLICY_WORKERS,
    Values,
    check_belongs_together,
    distinct_values,
    no_result,
    reason,
    report_other_work,
    report_stalls,
    result_warnings,
    why_nothing,
)
from zcluster.cli.main import verb
from zcluster.cli.shared.app import CHECK_FAILED, App, check_reader, pass_app
from zcluster.cli.shared.arguments import (
    DURATION,
    NEW_FILE,
    STREAM,
    output_option,
    take_output,
    write_result,
    write_text,
)
from zcluster.text.escaping import escape
from zcluster.text.formatting import plural

if TYPE_CHECKING:
    from zcluster.bench import Progress
    from zcluster.bench.loops import Load, OnProgress
    from zcluster.bench.sweep import Curve
    from zcluster.bench.variants import Plan
    from zcluster.bench.workload import KvWork

F = TypeVar("F", bound=Callable[..., Any])
SETTINGS: Final = ("engine", "nodes", "durability", "transport", "balance", "workers")
CALLERS: Final = "1, 2, 4, …"


def _setting(*flags: str, kind: click.ParamType[Any] = click.STRING, metavar: str, text: str) -> Callable[[F], F]:
    """Return a click option for a cluster setting that takes several values, repeated or separated by commas."""
    return click.option(*flags, type=Values(kind), multiple=True, callback=distinct_values, metavar=metavar, help=text)


@verb("sweep")
@click.argument("what", type=click.Choice(["kv", "tasks"]), default="kv", metavar="[kv|tasks]")
@click.option("--callers-max", type=int, default=4096, metavar="N", help="Maximum number of callers (default 4096).")
@click.option(
    "--duration", type=DURATION, default=2.0, metavar="TIME", help="How long to measure each step (default 2s)."
)
@click.option(
    "--warmup",
    type=DURATION,
    default=0.5,
    metavar="TIME",
    help="Warm-up time of each step, not measured (default 500ms).",
)
@click.option(
    "--read-ratio", type=float, metavar="X", help="With kv: fraction of reads, 0 to 1 (default 0: writes only)."
)
@click.option("--value-size", type=int, metavar="BYTES", help="With kv: size of each value (default 256).")
@output_option
@click.option("--svg", type=NEW_FILE, callback=take_output, metavar="FILE", help="Draw the curves to FILE as SVG.")
@_setting("--engine", kind=click.Choice(["raft", "paxos", BOTH]), metavar="NAME,…", text="raft (default), paxos, both.")
@_setting("-n", "--nodes", kind=click.INT, metavar="N,…", text="Number of nodes (default 3; 1 with --balance).")
@_setting("--durability", metavar="MODE,…", text="fsync (default), buffered[:10ms], interval:10ms, none.")
@_setting("--transport", metavar="KIND,…", text="ipc (default), tcp.")
@_setting("--balance", metavar="POLICY,…", text="With tasks: balancing policies, or all. The tasks have mixed lengths.")
@_setting(
    "-w", "--workers", kind=click.INT, metavar="N,…", text="With tasks: workers per node (default 1; 4 with --balance)."
)
@pass_app
@click.pass_context
def sweep(ctx: click.Context, app: App, /, what: str, **given: Any) -> None:
    """Measure throughput against latency with 1, 2, 4, … callers, until two steps in a row gain less than 5%.

    By default the running cluster is measured. With --engine, --balance or several values of a setting, each
    combination gets a temporary cluster and a curve in the same plot. The clusters take turns at each step.

    \b
    zcluster bench sweep --engine raft,paxos --svg engines.svg
    zcluster bench sweep --nodes 3,5 --svg nodes.svg
    zcluster bench sweep tasks --balance round_robin,random --svg policies.svg

    The loop is closed: each caller waits for its response before it sends the next request, so each step is a load that
    the cluster can sustain. Use an open loop (bench kv --rate) to see how a stall delays the requests that arrive in
    it.

    The knee is the step with the highest ratio of throughput to latency (p50). A curve that still rises at its last
    step has none. Ctrl-C stops the sweep and shows the completed steps.
    """
    from zcluster.errors import Error

    load, work = _understood_steps(what, given)
    plan = _plan(app, given, load, work)
    curves: list[Curve] = []
    cut_short: BaseException | None = None
    try:
        if plan is None:
            _measure_running(app, load, work, given["callers_max"], curves)
        else:
            _measure_temporary(app, plan, curves)
    except (KeyboardInterrupt, Error) as error:
        if not any(curve.steps for curve in curves):
            raise
        cut_short = error
    measured = [curve for curve in curves if curve.steps]
    failures = _failures(measured)
    _report(app, what, given, measured, failures, cut_short, is_temporary=plan is not None)
    if cut_short is not None:
        raise cut_short  # what there is has been said: this adds the reason, and the exit code
    for failure in failures:
        app.error(escape(failure))
    if failures:
        ctx.exit(CHECK_FAILED)


def _understood_steps(what: str, given: dict[str, Any]) -> tuple[Load, KvWork | None]:
    """Return each step's load, and the work of `kv`, or None for tasks.

    Raises:
        click.UsageError: The options do not fit together.
    """
    from zcluster.bench.loops import Load
    from zcluster.bench.workload import KvWork

    load = Load(callers=given["callers_max"], duration_s=given["duration"], warmup_s=given["warmup"]).check()
    chosen = {name: given[name] for name in ("read_ratio", "value_size") if given[name] is not None}
    if what == "kv":
        if given["balance"] or given["workers"]:
            raise click.UsageError("--balance and --workers apply only to tasks; use: bench sweep tasks")
        return load, KvWork(**chosen).check()
    if chosen:
        raise click.UsageError(
            f"--{next(iter(chosen)).replace('_', '-')} applies only to kv: tasks do not read or write values"
        )
    return load, None


def _plan(app: App, given: dict[str, Any], load: Load, work: KvWork | None) -> Plan | None:
    """Return the plan for temporary clusters, or None for the running one.

    Raises:
        click.UsageError: The options do not fit together.
    """
    from zcluster.admin.directory import check_balance
    from zcluster.bench.balancing import policy_names
    from zcluster.bench.variants import Plan, make_variants
    from zcluster.config import ENGINES

    choices = {name: given[name] for name in SETTINGS if given[name]}
    is_temporary = "engine" in choices or "balance" in choices or any(len(values) > 1 for values in choices.values())
    check_belongs_together(app, is_temporary, given)
    if not is_temporary:
        if given["workers"]:
            raise click.UsageError("--workers applies only to temporary clusters: add --engine or --balance")
        return None
    if BOTH in given["engine"]:
        choices["engine"] = ENGINES
    if 0 in given["workers"]:
        raise click.UsageError("--workers must be at least 1, or no task would run")
    if work is not None:
        choices["workers"] = (0,)
    elif given["balance"]:
        choices["balance"] = policy_names(given["balance"])
        choices.setdefault("nodes", (1,))
        choices.setdefault("workers", (POLICY_WORKERS,))
    else:
        choices.setdefault("workers", (1,))
    variants = make_variants(choices, work)
    for policy in choices.get("balance", ()):
        check_balance({"balance": policy})
    return Plan(variants, load, work, bool(given["balance"]), given["callers_max"])


def _progress_of(app: App, label: str) -> OnProgress:
    """Return a callback that redraws a step's progress, and raises `BrokenPipeError` if the output has no reader."""
    from zcluster.bench.report import progress_line

    def on_progress(progress: Progress) -> None:
        check_reader()
        app.transient(f"   {label} {progress_line(progress)}")

    return on_progress


def _measure_running(app: App, load: Load, work: KvWork | None, callers_max: int, curves: list[Curve]) -> None:
    """Add the running cluster's curve to `curves`, and show each step as soon as it is measured."""
    from zcluster.bench import header
    from zcluster.bench.sweep import STEP_TITLES, Curve, run_sweep, step_line, sweep_settings

    curve = Curve("")
    curves.append(curve)
    with app.connect(workers=work is None) as client:
        app.show(header(CALLERS, sweep_settings(client, load, work)))
        app.show(STEP_TITLES)
        app.transient("   warming up …")
        for step in run_sweep(client, load, work, callers_max, _progress_of(app, "")):
            curve.steps.append(step)
            app.show(step_line(step))
            app.transient("   next step …")


def _measure_temporary(app: App, plan: Plan, curves: list[Curve]) -> None:
    """Add a curve for each variant to `curves`, and show each step as soon as it is measured."""
    from zcluster.bench import header
    from zcluster.bench.report import shared_settings
    from zcluster.bench.sweep import STEP_TITLES, step_line
    from zcluster.bench.variants import run_variants

    def starts(curve: Curve) -> OnProgress:
        app.transient(f"   starting a cluster {curve.label} …")
        return _progress_of(app, curve.label)

    for number, curve in enumerate(run_variants(plan, curves, starts)):
        step = curve.steps[-1]
        if number == 0:
            of_variants = [
                step.settings | {name: getattr(variant.settings, name) for name in SETTINGS}
                for variant in plan.variants
            ]
            app.show(header(CALLERS, shared_settings(of_variants)))
            app.show(STEP_TITLES)
        app.show(step_line(step, curve.label))
        app.transient("   next step …")


def _failures(curves: Sequence[Curve]) -> list[str]:
    """Return a sentence for each step that has completed nothing, and each policy that has failed."""
    from zcluster.config import FALLBACK_BALANCE

    failures = []
    for curve in curves:
        prefix = ""
        if curve.label:
            prefix = f"{curve.label}: "
        last = curve.steps[-1]
        if not last.operations:
            failures.append(f"{prefix}with {plural(last.callers, 'caller')} {why_nothing(last)}")
        if curve.policy_error:
            consequence = f"its figures are partly those of {FALLBACK_BALANCE}"
            failures.append(f"{prefix}the policy failed, so {consequence}: {curve.policy_error}")
    return failures


def _report(
    app: App,
    what: str,
    given: dict[str, Any],
    curves: Sequence[Curve],
    failures: Sequence[str],
    cut_short: BaseException | None,
    *,
    is_temporary: bool,
) -> None:
    """Show the plot and the knees, and write the files. A sweep that has completed nothing replaces no file."""
    from zcluster.bench.plot import to_svg, to_text
    from zcluster.bench.report import shared_settings, subject
    from zcluster.bench.sweep import curves_to_json, stall_warnings, summary_lines

    encoded = curves_to_json(curves) | report_stalls(app, stall_warnings(curves)) | report_other_work(app, is_temporary)
    if cut_short is not None:
        encoded["error"] = reason(cut_short)
    elif not all(curve.steps[-1].operations for curve in curves):
        encoded["error"] = no_result("; ".join(failures))
    if any(curve.steps[0].operations for curve in curves):
        write_result(given["output"], encoded)
        if given["svg"] is not None:
            settings = shared_settings([curve.steps[0].settings for curve in curves])
            conditions = f"{subject(settings)} · {settings['cores']} cores"
            warnings = [*result_warnings(encoded), *failures]
            if cut_short is not None:
                warnings.append(f"the sweep is incomplete: {reason(cut_short)['message']}")
            write_text(given["svg"], to_svg(curves, f"Throughput and latency: zcluster {what}", conditions, warnings))
        app.show("\n".join(["", *to_text(curves), "", *summary_lines(curves)]))
        if given["svg"] not in (None, STREAM):
            app.say(escape(f"wrote the plot to {given['svg']}"))
    app.emit(encoded)
