"""The command `bench compare`, which judges two saved results."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from zcluster.base.text.escaping import escape
from zcluster.cli.main import verb
from zcluster.cli.shared.app import CHECK_FAILED, App, pass_app
from zcluster.cli.shared.arguments import SHARE

if TYPE_CHECKING:
    from zcluster.bench.comparison import Saved

RESULT: Final = click.Path(path_type=Path, exists=True, dir_okay=False)
ATTACHED: Final = ("CALLERS", "RATE", "FIGURE", "B", "B/A")
"""The columns that stay with the one before them when a table is divided."""


@verb("compare")
@click.argument("a", type=RESULT)
@click.argument("b", type=RESULT)
@click.option(
    "--tolerance", type=SHARE, metavar="SHARE", help="Exit 8 if B is worse than A by more than this, such as 10%."
)
@click.option(
    "--established",
    is_flag=True,
    help="Exit 8 only if a figure's whole 99% interval is worse, by more than any --tolerance. "
    "Judges failovers and restarts too.",
)
@pass_app
@click.pass_context
def compare(ctx: click.Context, app: App, /, a: Path, b: Path, tolerance: float | None, established: bool) -> None:
    """Compare two result files of `bench … -o FILE`, and show how their settings differ.

    "Worse" means a lower throughput or rate_max, a higher p50 or p99, more failed requests, or an unfinished run.
    Sweeps are compared by the median over the caller counts or rates that both have. Several rounds give intervals.

    The runs may differ in one setting of the cluster, such as the engine, the number of nodes or the balancing policy.
    Runs that differ in more, or in their load, are shown but not judged; with --tolerance they are an error.

    The software versions may differ too. The figures are the medians of the rounds, so a ratio can differ from the one
    that --vary prints.

    With --tolerance, B also fails if it is partial, or if its share of failed requests is over one percentage point
    higher than A's. --established also fails B if more of its kills ended without a recovery. Recovery times
    are not judged against those of another --fault, or of 0.10.0 and earlier. The writes that --power-cut has lost are
    shown, but not judged.
    """
    from zcluster.bench import comparison
    from zcluster.bench.tables import fitted_table
    from zcluster.errors import InvalidInput

    if established and tolerance is None:
        tolerance = 0.0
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
            app.explain(escape(f"   incomplete: {saved[name].error}"))
    _warn_of_conditions(app, saved)
    for line in [*comparison.difference_lines(comparison.differences(pairs)), *comparison.path_lines(pairs)]:
        app.explain(escape(line))
    header, *rows = comparison.comparison_table(pairs)
    worse = []
    if tolerance is not None:
        worse = comparison.find_worse(pairs, tolerance, established=established)
        if not established:
            worse += comparison.rate_max_lines(saved["A"], saved["B"], tolerance)
        if saved["B"].error:
            worse.append(escape(f"it is incomplete: {saved['B'].error}"))
    app.outcome = CHECK_FAILED if worse else 0
    app.explain("\n".join(["", *fitted_table(header, rows, app.columns(), ATTACHED)]))
    header, *rows = comparison.interval_table(pairs)
    if rows:
        app.explain("\n".join(["", *fitted_table(header, rows, app.columns(), ATTACHED)]))
    if any(len(run.rounds) > 1 or len(run.failover.each_ms) > 1 for pair in pairs for run in pair):
        app.explain("A and B are medians, except for max and errors; an interval is that of the geometric means")
    for line in [*comparison.loss_lines(pairs), *comparison.rate_max_lines(saved["A"], saved["B"])]:
        app.explain(escape(line))
    doubts = comparison.doubts(pairs, tolerance, established=established)
    for doubt in doubts:
        (app.warn if established else app.explain)(escape(doubt))
    is_busy = any(each.machine_busy for each in saved.values())
    verdict = {"doubts": doubts, "tolerance": tolerance, "worse": worse, "machine_busy": is_busy}
    app.emit({"a": str(a), "b": str(b), **comparison.comparison_to_json(pairs), **verdict})
    if not app.json:
        for sentence in worse:
            app.error(f"B is worse: {sentence}")
    ctx.exit(app.outcome)


def _warn_of_conditions(app: App, saved: dict[str, Saved]) -> None:
    for name, each in saved.items():
        if each.machine_busy:
            app.warn(f"{name} was measured while the machine was busy with other work; measure it again")
        for warning in each.warnings:
            app.warn(escape(f"{name}: {warning}"))
