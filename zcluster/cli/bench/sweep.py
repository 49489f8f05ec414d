"""The command `bench sweep`: one throughput-latency curve of the running cluster, or several of temporary ones."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, Final, TypeVar

import click

from zcluster.base.text.escaping import escape
from zcluster.base.text.formatting import plural
from zcluster.cli.bench.shared import (
    BOTH,
    POLICY_WORKERS,
    SETTING_OPTIONS,
    Values,
    check_belongs_together,
    check_files_differ,
    csv_option,
    distinct_values,
    kv_options,
    no_result,
    reason,
    report_caveats,
    report_other_work,
    report_stalls,
    result_warnings,
    use_settings_option,
    why_nothing,
    write_picture,
)
from zcluster.cli.main import verb
from zcluster.cli.shared.app import CHECK_FAILED, App, check_reader, pass_app
from zcluster.cli.shared.arguments import (
    DURATION,
    file_option,
    output_option,
    write_result,
    write_text,
)

if TYPE_CHECKING:
    from zcluster.bench import Objective, Progress, Result
    from zcluster.bench.loops import Load, OnProgress
    from zcluster.bench.sweep import Curve, Measure
    from zcluster.bench.variants import Variant

F = TypeVar("F", bound=Callable[..., Any])
CURVES_MAX: Final = 6
STEP_S: Final = 2.0


def _setting(*flags: str, kind: click.ParamType[Any] = click.STRING, metavar: str, text: str) -> Callable[[F], F]:
    """Return a click option for a cluster setting that takes several values, repeated or separated by commas."""
    return click.option(*flags, type=Values(kind), multiple=True, callback=distinct_values, metavar=metavar, help=text)


@verb("sweep")
@click.argument("what", type=click.Choice(["kv", "tasks"]), default="kv", metavar="[kv|tasks]")
@click.option(
    "--slo",
    multiple=True,
    metavar="P=TIME",
    help="Search for the highest rate that meets this objective, such as p99=20ms; exit 8 if none does. Repeatable.",
)
@click.option("--callers-max", type=int, default=4096, metavar="N", help="Maximum number of callers (default 4096).")
@click.option("--duration", type=DURATION, metavar="TIME", help="How long to measure each step (default 2s).")
@click.option("--requests", type=int, metavar="N", help="Instead of --duration: N requests a step, at most N callers.")
@click.option(
    "--warmup",
    type=DURATION,
    default=0.5,
    metavar="TIME",
    help="Warm-up time of each step, not measured (default 500ms).",
)
@click.option(
    "--rounds",
    type=click.IntRange(1, 1000),
    default=1,
    metavar="N",
    help="Measure each step N times, use the medians, and draw the spread (default 1).",
)
@kv_options
@output_option
@csv_option
@file_option("--svg", writes="svg", text="Draw the curves to FILE as SVG.")
@_setting("--engine", kind=click.Choice(["raft", "paxos", BOTH]), metavar="NAME,…", text="raft (default), paxos, both.")
@_setting("-n", "--nodes", kind=click.INT, metavar="N,…", text="Number of nodes (default 3; 1 with --balance).")
@_setting("--durability", metavar="MODE,…", text="fsync (default), buffered[:10ms], interval:10ms, none.")
@_setting("--transport", metavar="KIND,…", text="ipc (default), tcp.")
@_setting("--balance", metavar="POLICY,…", text="With tasks: balancing policies, or all. The tasks have mixed lengths.")
@_setting(
    "-w", "--workers", kind=click.INT, metavar="N,…", text="With tasks: workers per node (default 1; 4 with --balance)."
)
@use_settings_option
@pass_app
@click.pass_context
def sweep(ctx: click.Context, app: App, /, what: str, rounds: int, **given: Any) -> None:
    """Measure throughput against latency with 1, 2, 4, … callers, until two steps in a row gain less than 5%.

    By default the running cluster is measured. With --engine, --balance or several values of a setting, each
    combination gets a temporary cluster and a curve in the same plot. The clusters take turns, and all go on while one
    curve grows. Only a flat curve whose p50 exceeds --duration ends earlier.

    Before a sweep ends, it measures the best step of each curve again, and that result replaces the step. If the curve
    is then still growing, the sweep goes on. All rounds of a curve use the same cluster.

    \b
    zcluster bench sweep --engine raft,paxos --rounds 3 --svg engines.svg
    zcluster bench sweep --nodes 3,5 --svg nodes.svg
    zcluster bench sweep --slo p99=20ms --svg rate.svg
    zcluster bench sweep tasks --balance round_robin,random --svg policies.svg

    The loop is closed: each caller waits for its response before it sends the next request, so each step is a load that
    the cluster can sustain.

    With --slo, the loops are open, with at most --callers-max requests under way. The rate doubles from 100/s, and is
    then narrowed down to 5%. A rate that misses is tried again, and one that is not kept up with counts as missed. The
    result, rate_max, has met the objectives twice in a row. The lowest rate tried has ten requests in a step.

    The plot marks the saturation: the load beyond which only latency grows. The knee is the step with the highest ratio
    of throughput to latency (p50). A curve that still rises has neither. Ctrl-C shows the completed steps.
    """
    from zcluster.bench.loops import result_so_far
    from zcluster.bench.rate_search import RATE_MAX
    from zcluster.cli.bench.plan import given_options, objectives_of
    from zcluster.errors import Error

    options = given_options(given) | {"callers": given["callers_max"]}
    objectives = objectives_of(options)
    if objectives:
        options |= {"rate": RATE_MAX, "under_way_max": options["callers"], "callers": min(1, options["callers"])}
    if "requests" in options:
        options["callers"] = min(options["callers"], options["requests"])
    else:
        options.setdefault("duration", STEP_S)
    check_files_differ(options)
    variants = _variants(app, what, options)
    curves: list[Curve] = []
    cut_short: BaseException | None = None
    try:
        if variants:
            _measure_temporary(app, variants, objectives, rounds, curves)
        else:
            _measure_running(app, what, options, objectives, rounds, curves)
    except (KeyboardInterrupt, Error) as error:
        if not any(curve.steps for curve in curves):
            if (partial := result_so_far(error)) is None:
                raise
            curves[0].put([partial])
        cut_short = error
    measured = [curve for curve in curves if curve.steps]
    failures = _failures(measured, is_complete=cut_short is None)
    _report(app, what, given, measured, failures, cut_short, is_temporary=bool(variants))
    if cut_short is not None:
        raise cut_short  # what there is has been said: this adds the reason, and the exit code
    for failure in failures:
        app.error(escape(failure))
    if failures:
        ctx.exit(CHECK_FAILED)


def _variants(app: App, what: str, options: dict[str, Any]) -> list[Variant]:
    """Return the variants for temporary clusters, or none for the running one.

    Raises:
        click.UsageError: The options do not fit together.
    """
    from zcluster.cli.bench.plan import choices_of, make_variants

    if what == "kv" and options.keys() & {"balance", "workers"}:
        raise click.UsageError("--balance and --workers apply only to tasks; use: bench sweep tasks")
    for name in ("read_ratio", "value_size", "keys", "distribution", "consistency"):
        if what == "tasks" and name in options:
            raise click.UsageError(f"--{name.replace('_', '-')} applies only to kv: tasks do not read or write values")
    choices = choices_of(options)
    varying = [name for name, values in choices.items() if len(values) > 1]
    is_temporary = "engine" in choices or "balance" in choices or bool(varying)
    check_belongs_together(app, is_temporary, options)
    if not is_temporary:
        if "workers" in options:
            raise click.UsageError("--workers applies only to temporary clusters: add --engine or --balance")
        return []
    usual = {"nodes": 1, "workers": POLICY_WORKERS} if "balance" in options else {"workers": int(what == "tasks")}
    variants = make_variants(what, options, choices, **usual)
    if len(variants) > CURVES_MAX:
        raise click.UsageError(f"a plot has at most {CURVES_MAX} curves; give fewer values of {' or '.join(varying)}")
    return variants


def _progress_of(app: App, label: str) -> OnProgress:
    """Return a callback that redraws a step's progress, and raises `BrokenPipeError` if the output has no reader."""
    from zcluster.bench.report import progress_line

    def on_progress(progress: Progress) -> None:
        check_reader()
        app.transient(f"   {label} {progress_line(progress)}")

    return on_progress


def _steps(turns: Sequence[tuple[Curve, Measure]], load: Load, rounds: int) -> Iterator[tuple[Curve, Result]]:
    from zcluster.bench.rate_search import lowest_rate, run_search
    from zcluster.bench.sweep import run_steps

    if load.rate is None:
        return run_steps(turns, load.callers, rounds)
    return run_search(turns, lowest_rate(load), rounds)


def _show_titles(app: App, settings: dict[str, Any], objectives: Sequence[Objective]) -> None:
    from zcluster.bench import header
    from zcluster.bench.sweep import step_titles

    app.explain(header("1, 2, 4, …", settings, "OPEN loops" if objectives else ""))
    app.show(step_titles(objectives))


def _measure_running(
    app: App, what: str, options: dict[str, Any], objectives: Sequence[Objective], rounds: int, curves: list[Curve]
) -> None:
    """Add the running cluster's curve to `curves`, and show each step as soon as it is measured."""
    from zcluster.bench.sweep import Curve, measurer, step_line
    from zcluster.bench.variants import settings_of
    from zcluster.cli.bench.plan import load_and_work
    from zcluster.cli.bench.run import examine_running

    load, work = load_and_work(what, options)
    curve = Curve("", objectives=objectives)
    curves.append(curve)
    with app.connect(workers=what == "tasks") as client:
        work, curve.caveats = examine_running(app, client, options, load, work)
        _show_titles(app, settings_of(client, load, work), objectives)
        app.transient("   warming up …")
        measure = measurer(curve, app.cluster().directory, client, load, work, _progress_of(app, ""))
        for _, step in _steps([(curve, measure)], load, rounds):
            app.show(step_line(curve, step, app.columns()))
            app.transient("   next step …")


def _measure_temporary(
    app: App, variants: list[Variant], objectives: Sequence[Objective], rounds: int, curves: list[Curve]
) -> None:
    """Add a curve for each variant to `curves`, and show each step as soon as it is measured."""
    from zcluster.bench.report import shared_settings
    from zcluster.bench.sweep import Curve, step_line, temporary_turns

    def starts(curve: Curve) -> OnProgress:
        app.transient(f"   starting a cluster {curve.label} …")
        return _progress_of(app, curve.label)

    for variant in variants:
        label = variant.label if len(variants) > 1 else ""
        curves.append(Curve(label, caveats=list(variant.caveats), objectives=objectives))
    with temporary_turns(variants, curves, starts) as turns:
        for number, (curve, step) in enumerate(_steps(turns, variants[0].load, rounds)):
            if number == 0:
                of_variants = [
                    step.settings | {name: getattr(variant.settings, name) for name in SETTING_OPTIONS}
                    for variant in variants
                ]
                _show_titles(app, shared_settings(of_variants), objectives)
            app.show(step_line(curve, step, app.columns()))
            app.transient("   next step …")


def _failures(curves: Sequence[Curve], *, is_complete: bool) -> list[str]:
    """Return a sentence for each step that has completed nothing, search that has found no rate, and failed policy."""
    from zcluster.bench.rate_search import answer_text, rate_max
    from zcluster.config import FALLBACK_BALANCE

    failures = []
    for curve in curves:
        prefix = ""
        if curve.label:
            prefix = f"{curve.label}: "
        if (failed := curve.failed_step) is not None:
            failures.append(f"{prefix}with {plural(failed.callers, 'caller')} {why_nothing(failed)}")
        if curve.objectives and is_complete and rate_max(curve) is None:
            failures.append(f"{prefix}{answer_text(curve)}")
        if curve.policy_error:
            consequence = f"its figures are partly those of {FALLBACK_BALANCE}"
            failures.append(f"{prefix}the policy failed, so {consequence}: {curve.policy_error}")
    return failures


def _to_json(curves: Sequence[Curve]) -> dict[str, Any]:
    """Return the first curve's JSON. If the curves were compared, all of them are under `curves`, by their labels."""
    from zcluster.bench.plot import answer_of
    from zcluster.bench.rate_search import search_to_json
    from zcluster.bench.sweep import curve_to_json

    by_label = {}
    for curve in curves:
        encoded = search_to_json(curve) if curve.objectives else curve_to_json(curve.steps, curve.rounds)
        by_label[curve.label] = encoded | {"conclusion": answer_of(curve), "policy_error": curve.policy_error}
    first = by_label[curves[0].label]
    return first | {"curves": by_label} if curves[0].label else first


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
    from zcluster.bench.plot import answer_of, to_svg, to_text
    from zcluster.bench.report import shared_settings, subject
    from zcluster.bench.spreadsheet import sweep_csv
    from zcluster.bench.sweep import stall_warnings, summary_lines

    encoded = _to_json(curves) | report_stalls(app, stall_warnings(curves)) | report_other_work(app, is_temporary)
    encoded |= report_caveats(app, {curve.label: curve.caveats for curve in curves})
    if cut_short is not None:
        encoded |= {"partial": True, "error": reason(cut_short)}
    elif any(curve.failed_step is not None for curve in curves):
        encoded["error"] = no_result("; ".join(failures))
    if any(step.operations for curve in curves for step in curve.steps):
        write_result(given["output"], encoded)
        if given["csv"] is not None:
            write_text(given["csv"], sweep_csv(curves, encoded))
        if given["svg"] is not None:
            settings = shared_settings([curve.steps[0].settings for curve in curves])
            conditions = f"{subject(settings)} · {settings['cores']} cores"
            answers = tuple(map(answer_of, curves))  # the legend has these
            warnings = [*result_warnings(encoded), *(failure for failure in failures if not failure.endswith(answers))]
            if cut_short is not None:
                warnings.append(f"the sweep is incomplete: {reason(cut_short)['message']}")
            title = "Latency against rate" if curves[0].objectives else "Throughput and latency"
            write_picture(app, given["svg"], to_svg(curves, f"{title}: zcluster {what}", conditions, warnings))
        app.show("\n".join(["", *to_text(curves), ""]))
        if curves[0].objectives:
            app.explain("\n".join(escape(": ".join(filter(None, [each.label, answer_of(each)]))) for each in curves))
        else:
            app.explain("\n".join(summary_lines(curves)))
    app.emit(encoded)
