"""The `chaos` command, which injects faults into a running cluster and checks its clients' history."""

from __future__ import annotations

import secrets
import signal
import tempfile
from collections.abc import Sequence
from contextlib import nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
import msgspec

from zcluster.base.text.formatting import plural, seconds_text
from zcluster.cli.main import verb
from zcluster.cli.shared.app import CHECK_FAILED, DEGRADED, App, check_reader, pass_app
from zcluster.cli.shared.app import INTERRUPTED as EXIT_INTERRUPTED
from zcluster.cli.shared.arguments import DURATION, STREAM, take_output
from zcluster.cli.shared.signals import on_termination
from zcluster.cli.simulate.check import VERDICT_CODES, verdict_fields, verdict_lines
from zcluster.errors import NotRunning

if TYPE_CHECKING:
    from zcluster.chaos.run import Done
    from zcluster.chaos.run import Outcome as ChaosOutcome
    from zcluster.chaos.schedule import Fault


@verb("chaos")
@click.option("--every", type=DURATION, default=5.0, metavar="TIME", help="Time between faults (default 5s).")
@click.option("--for", "span", type=DURATION, default=60.0, metavar="TIME", help="Length of the run (default 1m).")
@click.option(
    "--seed",
    type=click.IntRange(0),
    help="Seed of the schedule; the same seed gives the same faults (default: random).",
)
@click.option(
    "--faults",
    default=None,
    metavar="LIST",
    help="Kinds of faults (default: kill,pause,partition,slow,flaky). Also kill-all and split, which interrupt "
    "the service.",
)
@click.option(
    "--callers",
    type=int,
    default=8,
    metavar="N",
    help="Number of clients that use the store during the run (default 8).",
)
@click.option(
    "--rate", type=float, default=400.0, metavar="R", help="Total operations per second of these clients (default 400)."
)
@click.option(
    "-o",
    "--output",
    type=click.Path(path_type=Path, dir_okay=False, allow_dash=True),
    callback=take_output,
    metavar="FILE",
    help="Save the history to FILE.",
)
@click.option(
    "--timeout", type=DURATION, default=60.0, metavar="TIME", help="Time limit for checking the history (default 60s)."
)
@click.option("--dry-run", is_flag=True, help="Print the schedule without injecting faults.")
@pass_app
@click.pass_context
def chaos(
    ctx: click.Context,
    app: App,
    /,
    every: float,
    span: float,
    seed: int | None,
    faults: str | None,
    callers: int,
    rate: float,
    output: Path | None,
    timeout: float,
    dry_run: bool,
) -> None:
    """Inject random faults into a running cluster, and check that it stays linearizable.

    Nodes are killed and restarted, paused, partitioned or slowed down, one fault at a time, so that a majority stays
    available. The service is interrupted only by kill-all and split, by a kill or pause in a cluster of one or two
    nodes, and by faults that exceed what a custom accept quorum tolerates (see `status`). Tasks on killed workers are
    rerun.

    Meanwhile the run's own clients put, get, delete, cas and append under private keys, which are removed at the end.
    Their
    history is checked as by `check`.

    When the run ends, also by Ctrl-C, all faults are ended and the history so far is checked. Exit codes: 0
    linearizable,
    8 not linearizable (the history is kept), 7 undecided, 4 the cluster is not healthy afterwards, 130 interrupted, 3
    the cluster was stopped during the run.
    """
    from zcluster.chaos.run import Chaos
    from zcluster.chaos.schedule import DEFAULT_KINDS, parse_kinds

    cluster = app.cluster() if dry_run else app.running_cluster()
    if cluster.spec.shares_data:
        raise click.UsageError(
            f'cluster "{cluster.name}" keeps its data on a server, which faults of its nodes do not test'
        )
    if seed is None:
        seed = secrets.randbelow(1 << 31)
    kinds = parse_kinds(faults) if faults is not None else DEFAULT_KINDS
    watcher = _Watcher(app, span)
    planned = Chaos(
        cluster, seed=seed, every_s=every, for_s=span, kinds=kinds, callers=callers, rate=rate, watcher=watcher
    )
    if dry_run:
        for fault in planned.schedule:
            app.explain(f"{fault.number:4d} {fault.at_s:8.1f}s  {fault} for {seconds_text(fault.lasts_s)}")
        app.emit({"cluster": cluster.name, "seed": seed, "schedule": [_fault_fields(f) for f in planned.schedule]})
        return
    cluster.control.refuse_old_release()
    app.say(
        f"chaos on {cluster.name}: {plural(len(cluster.nodes), 'node')} · seed {seed} · "
        f"a fault every {seconds_text(every)} for {seconds_text(span)} · "
        f"{plural(callers, 'caller')}, {rate:,.0f} operations/s"
    )
    ctx.with_resource(on_termination(signal.default_int_handler))
    with nullcontext() if output != STREAM else tempfile.NamedTemporaryFile(prefix="zcluster-chaos-") as passing:
        outcome = planned.run(history=output if passing is None else Path(passing.name), judge_s=timeout)
        app.clear_transient()
        app.outcome = _exit_code(outcome, unread=watcher.unread)
        if passing is not None:
            app.show_bytes(Path(passing.name).read_bytes())
            outcome.history = None
    app.emit({"cluster": cluster.name, **outcome_fields(outcome)})
    show = app.explain if outcome.verdict.window is None else app.show  # a window is a diagram
    for line in outcome_lines(outcome):
        show(line)
    ctx.exit(app.outcome)


def _exit_code(outcome: ChaosOutcome, *, unread: bool) -> int:
    """Return the exit code of a chaos run. A violation takes precedence; a closed output is not an error."""
    from zcluster.chaos.run import INTERRUPTED, TAKEN_DOWN

    verdict_code = VERDICT_CODES[outcome.verdict.result]
    if verdict_code == CHECK_FAILED:
        return CHECK_FAILED
    if outcome.stopped == INTERRUPTED and not unread:
        return EXIT_INTERRUPTED
    if outcome.stopped == TAKEN_DOWN:
        return NotRunning.exit_code
    if verdict_code:
        return verdict_code
    if outcome.problems:
        return DEGRADED
    return 0


class _Watcher:
    """Prints the progress of a chaos run: one line for each fault, and a status line that is redrawn."""

    def __init__(self, app: App, span: float) -> None:
        self._app = app
        self._span = span
        self.unread = False
        """Whether the run was ended because its output has no reader."""

    def begins(self, schedule: Sequence[Fault]) -> None:
        pass

    def tick(self, seconds: float, writes: int, errors: int, now: str) -> None:
        """Redraw the status line. If the output has no reader, end the run with `KeyboardInterrupt`, like Ctrl-C."""
        if not self.unread:
            try:
                check_reader()
            except BrokenPipeError:
                self.unread = True
                raise KeyboardInterrupt from None
        self._app.transient(
            f"   {seconds_text(seconds)} of {seconds_text(self._span)} · {writes:,} writes · {errors} errors"
            + (f" · {now}" if now else "")
        )

    def done(self, done: Done) -> None:
        """Print the line of a fault that has ended."""
        self._app.clear_transient()
        self._app.say(done_line(done))

    def says(self, text: str) -> None:
        self._app.transient(f"   {text} …")

    def warns(self, text: str) -> None:
        self._app.clear_transient()
        self._app.error(text)


def done_line(done: Done) -> str:
    text = f"{done.text} for {seconds_text(done.fault.lasts_s)}"
    line = f"{done.fault.number:4d} {done.at_s:8.1f}s  {text:<58} {done.without_write_ms:7,.0f} ms without a write"
    if done.problem:
        line += f"   ({done.problem})"
    return line


def outcome_lines(outcome: ChaosOutcome) -> list[str]:
    counts = outcome.statuses
    lines = verdict_lines(outcome.verdict)
    if outcome.stopped:
        before = f"{outcome.stopped[0].upper()}{outcome.stopped[1:]} after {seconds_text(outcome.seconds)}"
        lines.insert(0, f"{before}; the verdict covers the history up to that point")
    lines += [
        f"{plural(len(outcome.done), 'fault')} in {seconds_text(outcome.seconds)} · seed {outcome.seed} · "
        f"{counts['ok']:,} ok, {counts['fail']:,} failed, {counts['unknown']:,} unknown · "
        f"longest without a write {outcome.longest_without_write_ms:,.0f} ms"
    ]
    lines += [f"After the faults: {problem}" for problem in outcome.problems]
    if outcome.history is not None:
        lines.append(f"History: {outcome.history}")
    return lines


def _fault_fields(fault: Fault) -> dict[str, Any]:

    return msgspec.structs.asdict(fault) | {"text": str(fault)}


def outcome_fields(outcome: ChaosOutcome) -> dict[str, Any]:
    return {
        "seed": outcome.seed,
        "stopped": outcome.stopped or None,
        "seconds": round(outcome.seconds, 3),
        "faults": [
            _fault_fields(done.fault)
            | {
                "text": done.text,
                "nodes": done.nodes,
                "began_s": round(done.at_s, 3),
                "without_write_ms": round(done.without_write_ms, 3),
                "problem": done.problem or None,
            }
            for done in outcome.done
        ],
        "operations": outcome.statuses,
        "longest_without_write_ms": round(outcome.longest_without_write_ms, 3),
        "history": str(outcome.history) if outcome.history is not None else None,
        "problems": outcome.problems,
        "verdict": verdict_fields(outcome.verdict),
    }
