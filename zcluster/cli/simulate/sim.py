"""The `sim` command, which runs the deterministic simulator and shrinks a failing run."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Any, Final

import click
import msgspec

from zcluster.base.text.formatting import seconds_text
from zcluster.cli.main import verb
from zcluster.cli.shared.app import CHECK_FAILED, App, pass_app, styled
from zcluster.cli.shared.arguments import DURATION
from zcluster.cli.shared.completion import SIMULATED_FAULTS
from zcluster.config import ENGINES
from zcluster.errors import InvalidInput
from zcluster.host.platform import allowed_processors

if TYPE_CHECKING:
    from zcluster.sim.prove import FailedSeed, Report
    from zcluster.sim.run import Case, Outcome


SEEDS: Final = 100
BAR: Final = 24
RECENT_SHOWN: Final = 15


@verb("sim")
@click.option("--engine", type=click.Choice(ENGINES), default="raft", help="Consensus protocol (default raft).")
@click.option("--nodes", type=click.IntRange(3, 7), help="Number of replicas (default: 3 to 7, chosen by the seed).")
@click.option(
    "--accept-quorum",
    type=click.IntRange(0, 7),
    help="Paxos only: number of replicas that must accept a write; 0: a majority (default: chosen by the seed, "
    "mostly 0).",
)
@click.option("--seeds", type=click.IntRange(1), help=f"Number of seeds (default {SEEDS}; 1 with --seed).")
@click.option("--seed", type=click.IntRange(0), help="First seed (default 1).")
@click.option("--for", "span", type=DURATION, metavar="TIME", help="Run consecutive seeds for this long.")
@click.option(
    "--faults", default="all", metavar="LIST", help=f"Kinds of faults: {SIMULATED_FAULTS}; or all (default), or none."
)
@click.option(
    "--only", metavar="LIST", help="Inject only the faults at these positions of the schedule, to replay a shrunk run."
)
@click.option(
    "--processes", type=click.IntRange(1, 1024), help="Number of parallel processes (default: the number of CPUs)."
)
@pass_app
@click.pass_context
def sim(
    ctx: click.Context,
    app: App,
    /,
    engine: str,
    nodes: int | None,
    accept_quorum: int | None,
    seeds: int | None,
    seed: int | None,
    span: float | None,
    faults: str,
    only: str | None,
    processes: int | None,
) -> None:
    """Run a cluster in the deterministic simulator, with seeded faults and invariant checks after every step.

    The production code runs unchanged on a virtual clock, network and disks. The same seed gives the same run.
    """
    from zcluster.consensus import engine_class
    from zcluster.sim.prove import run_many, seeds_from
    from zcluster.sim.run import Case
    from zcluster.sim.world.faults import parse_groups

    case = Case(
        seed=1 if seed is None else seed,
        nodes=nodes or 0,
        accept_quorum=accept_quorum,
        groups=parse_groups(faults),
        only=_positions(only),
        core_class=engine_class(engine),
    )
    number = _seed_count(seeds, seed, span)
    until = float("inf") if span is None else time.monotonic() + span
    count = processes or allowed_processors()
    if number is not None:
        count = min(count, number)
    progress = _Progress(app, number, until)
    app.transient("   simulating the first seeds …")
    report = run_many(seeds_from(case, number), processes=count, until=until, on_progress=progress.show)
    app.clear_transient()
    app.outcome = CHECK_FAILED if report.violations else 0
    _show_outcome(app, report)
    details = [_explain(app, case, found, faults) for found in report.violations[:1]]
    app.emit(
        {
            "engine": engine,
            "seeds": report.seeds,
            "events": report.events,
            "simulated_seconds": round(report.simulated_seconds, 3),
            "wall_seconds": round(report.wall_seconds, 3),
            "operations": report.operations,
            "elections": report.elections,
            "membership_changes": report.changes,
            "restores": report.restores,
            "cached_hits": report.cached_hits,
            "violations": [
                {"seed": found.seed, "property": found.property, "detail": found.detail} for found in report.violations
            ],
            "shortest": details[0] if details else None,
            "trace_hash": report.trace_hash,
        }
    )
    ctx.exit(app.outcome)


def _seed_count(seeds: int | None, seed: int | None, span: float | None) -> int | None:
    """Return how many seeds to run, given --seeds, --seed and --for. None means as many as fit into the time."""
    if seeds is not None:
        return seeds
    if span is not None:
        return None
    if seed is not None:
        return 1
    return SEEDS


def _positions(text: str | None) -> tuple[int, ...] | None:
    """Parse the value of --only."""
    if text is None:
        return None
    try:
        return tuple(int(part) for part in text.split(",") if part)
    except ValueError:
        raise InvalidInput(f"--only {text!r}: expected whole numbers separated by commas") from None


class _Progress:
    """The progress bar of a simulation, by the number of seeds or by time."""

    def __init__(self, app: App, number: int | None, until: float) -> None:
        self._app = app
        self._number = number
        self._started = time.monotonic()
        self._until = until

    def show(self, report: Report) -> None:
        if self._number is not None:
            share = report.seeds / self._number
        else:
            share = (time.monotonic() - self._started) / max(self._until - self._started, 1e-9)
        filled = min(int(share * BAR), BAR)
        bar = "█" * filled + "░" * (BAR - filled)
        self._app.transient(f"{bar} {_figures(report)}")


def _figures(report: Report) -> str:
    wall = max(report.wall_seconds, 1e-9)
    return (
        f"{report.seeds:,} seeds · {report.events:,} events · {report.events / wall:,.0f} events/s · "
        f"{report.simulated_seconds / wall:,.0f} s simulated/s · {len(report.violations)} violations"
    )


def _show_outcome(app: App, report: Report) -> None:
    wall = max(report.wall_seconds, 1e-9)
    app.explain(
        f"{report.seeds:,} seeds · {report.events:,} events · {report.elections:,} elections · {report.changes:,} "
        f"membership changes · {report.restores:,} restores · {report.operations:,} operations · "
        f"{report.cached_hits:,} cached hits · "
        f"{seconds_text(report.simulated_seconds)} simulated in {seconds_text(wall)}"
    )
    app.explain(
        f"{report.events / wall:,.0f} events/s · {report.simulated_seconds / wall:,.0f} s simulated/s · "
        f"trace {report.trace_hash}"
    )
    for found in report.violations:
        app.explain(styled("✗", "red", bold=True) + f" seed {found.seed}: {found.property}: {found.detail}")
    if not report.violations:
        app.show(styled("✓", "green") + " no violation")


def _explain(app: App, case: Case, found: FailedSeed, faults: str) -> dict[str, Any]:
    """Shrink a failing run, print it with the command that replays it, and return its fields for --json."""
    from zcluster.sim.prove import RUNS_MAX, shrink
    from zcluster.sim.run import run_case

    failing = msgspec.structs.replace(case, seed=found.seed)
    smaller, outcome = shrink(
        failing,
        run_case(failing),
        on_run=lambda run: app.transient(f"shrinking seed {found.seed}: {run} of {RUNS_MAX}"),
    )
    app.clear_transient()
    command = _command(app, smaller, faults)
    _show_trace(app, outcome, command)
    return {
        "seed": found.seed,
        "property": outcome.property,
        "detail": outcome.detail,
        "faults": [str(fault) for fault in outcome.schedule],
        "events": outcome.recent,
        "replay": command,
    }


def _show_trace(app: App, outcome: Outcome, command: str) -> None:
    app.explain(f"\nThe shortest failing run found, seed {outcome.seed}: {outcome.property}: {outcome.detail}")
    app.show(f"Faults ({len(outcome.schedule)}):")
    for fault in outcome.schedule:
        app.show(f"  {fault}")
    app.show("The last events (time, replica, event):")
    for line in outcome.recent[-RECENT_SHOWN:]:
        app.show(f"  {line}")
    app.show(f"\nReplay: {command}")


def _command(app: App, case: Case, faults: str) -> str:
    """Return the command line that replays a case."""
    parts = [f"{app.program} sim --engine {case.engine} --seed {case.seed}"]
    if case.nodes:
        parts.append(f"--nodes {case.nodes}")
    if case.accept_quorum is not None:
        parts.append(f"--accept-quorum {case.accept_quorum}")
    if faults != "all":
        parts.append(f"--faults {faults}")
    if case.only is not None:
        parts.append(f"--only {','.join(map(str, case.only)) or ','}")
    return " ".join(parts)
