"""Commands that check correctness: sim (simulated), check (a recorded history), chaos (a running cluster)."""

from __future__ import annotations

import json
import os
import secrets
import signal
import tempfile
import time
from collections.abc import Sequence
from contextlib import nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click
import msgspec

from zcluster.cli.app import CHECK_FAILED, DEGRADED, UNDECIDED, App, check_reader, pass_app, styled
from zcluster.cli.app import INTERRUPTED as EXIT_INTERRUPTED
from zcluster.cli.arguments import DURATION, STREAM, take_output, write_text
from zcluster.cli.main import verb
from zcluster.cli.offers import SIMULATED_FAULTS
from zcluster.cli.signals import on_termination
from zcluster.config import ENGINES
from zcluster.errors import InvalidInput, NotRunning
from zcluster.platform import allowed_processors
from zcluster.text.formatting import plural, seconds_text

if TYPE_CHECKING:
    from zcluster.chaos.run import Done
    from zcluster.chaos.run import Outcome as ChaosOutcome
    from zcluster.chaos.schedule import Fault
    from zcluster.checker.history import Operation
    from zcluster.checker.verdict import Verdict, Window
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
@click.option("--processes", type=click.IntRange(1), help="Number of parallel processes (default: the number of CPUs).")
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
    app.show(
        f"{report.seeds:,} seeds · {report.events:,} events · {report.elections:,} elections · {report.changes:,} "
        f"membership changes · {report.restores:,} restores · {report.operations:,} operations · "
        f"{seconds_text(report.simulated_seconds)} simulated in {seconds_text(wall)}"
    )
    app.show(
        f"{report.events / wall:,.0f} events/s · {report.simulated_seconds / wall:,.0f} s simulated/s · "
        f"trace {report.trace_hash}"
    )
    for found in report.violations:
        app.show(styled("✗", "red", bold=True) + f" seed {found.seed}: {found.property}: {found.detail}")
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
    app.show(f"\nThe shortest failing run found, seed {outcome.seed}: {outcome.property}: {outcome.detail}")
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


# -- check ------------------------------------------------------------------------------------------------------------
HISTORY_MEMORY_SHARE: Final = 1 / 16
"""The largest history that is read, as a share of the machine's memory. Checking one takes many times its size."""
LINE_BYTES_MAX: Final = 64 << 20
VERDICT_CODES: Final = {"linearizable": 0, "not_linearizable": CHECK_FAILED, "undecided": UNDECIDED}


@verb("check")
@click.argument("history", type=click.Path(path_type=Path, allow_dash=True))
@click.option(
    "--timeout", type=DURATION, default=60.0, metavar="TIME", help="Report `undecided` after this time (default 60s)."
)
@click.option(
    "--draw",
    type=click.Path(path_type=Path),
    callback=take_output,
    metavar="FILE",
    help="Draw the violation to FILE as HTML.",
)
@pass_app
@click.pass_context
def check(ctx: click.Context, app: App, history: Path, timeout: float, draw: Path | None) -> None:
    r"""Check that a HISTORY of client operations (`-`: standard input) is linearizable.

    Exits 0 if it is, and 8 if it is not, showing a minimal part that proves the violation. Exits 7 if the check timed
    out or no operation succeeded, and 2 if the file is not a history. Each line is one operation, as a JSON object:

    \b
    {"client": 0, "op": "put", "key": "x", "value": "1", "call": 31, "return": 40, "status": "ok"}
    {"client": 1, "op": "get", "key": "x", "output": "1", "call": 42, "return": 50, "status": "ok"}

    Times are in nanoseconds on one clock. The status is ok, fail (no effect) or unknown. A cas has `expect`, and its
    `output` says whether it swapped.
    """
    from zcluster.checker.verdict import check_record

    verdict = check_record(read(history), timeout)
    fields = verdict_fields(verdict)
    if draw is not None and verdict.window is not None:
        from zcluster.checker.draw import draw_window

        write(draw, draw_window(verdict.window))
        fields["drawing"] = str(draw)
    app.outcome = VERDICT_CODES[verdict.result]
    app.emit(fields)
    for line in verdict_lines(verdict):
        app.show(line)
    if draw is not None:
        app.say(f"\ndrawn in {draw}" if verdict.window is not None else "nothing to draw")
    ctx.exit(app.outcome)


def read(path: Path) -> list[Operation]:
    """Read a history, or raise `InvalidInput`, which names the file and the line at fault."""
    from zcluster.checker.history import BadHistory, parse_history
    from zcluster.system.inputs import json_lines

    bytes_max = int(os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") * HISTORY_MEMORY_SHARE)
    try:
        with click.open_file(str(path), "rb") as file:
            return parse_history(json_lines(file, LINE_BYTES_MAX, bytes_max, str(path), "a history"))
    except BadHistory as error:
        raise InvalidInput(f"{path}, {error}") from None
    except OSError as error:
        raise InvalidInput(f"cannot read {path}: {error.strerror}") from None


def write(path: Path, text: str) -> None:
    """Write a file, or raise `InvalidInput`."""
    try:
        write_text(path, text)
    except OSError as error:
        raise InvalidInput(f"cannot write {path}: {error.strerror}") from None


# -- for programs -----------------------------------------------------------------------------------------------------
def verdict_fields(verdict: Verdict) -> dict[str, Any]:
    return {
        "result": verdict.result,
        "operations": verdict.operations,
        "clients": verdict.clients,
        "keys": verdict.keys,
        "seconds": round(verdict.seconds, 3),
        "failed_keys": verdict.failed_keys,
        "undecided_keys": verdict.undecided_keys,
        "window": None if verdict.window is None else _window_fields(verdict.window),
    }


def _window_fields(window: Window) -> dict[str, Any]:

    from zcluster.checker.history import encode_operation
    from zcluster.checker.verdict import needs

    def encoded(operation: Operation) -> dict[str, Any]:
        return {"line": operation.line, **json.loads(encode_operation(operation))}

    return {
        "key": window.key,
        "keys": [*window.keys],
        "from_start": window.from_start,
        "operations": [encoded(operation) for operation in window.operations],
        "maybe": [encoded(operation) for operation in window.maybe],
        "hidden": window.hidden,
        "order": [operation.line for operation in window.order],
        "stuck": window.stuck.line,
        "needs": needs(window.stuck),
        "possible": window.possible,
    }


# -- for people -------------------------------------------------------------------------------------------------------
def verdict_lines(verdict: Verdict) -> list[str]:
    from zcluster.checker.text import key_list, window_lines

    facts = (
        f"{verdict.operations:,} operations · {verdict.clients} clients · "
        f"{verdict.keys} {'key' if verdict.keys == 1 else 'keys'} · "
        f"{seconds_text(verdict.seconds)}"
    )
    if verdict.result == "linearizable":
        return [styled("linearizable", "green", bold=True) + f"   {facts}"]
    if verdict.result == "undecided":
        why = "Nothing was checked: no operation succeeded."
        if verdict.undecided_keys:
            why = f"Not decided in time: {key_list(verdict.undecided_keys)}. Allow more time with --timeout."
        return [styled("undecided", "yellow", bold=True) + f"   {facts}", why]
    lines: list[str] = [styled("NOT linearizable", "red", bold=True) + f"   {facts}", ""]
    assert verdict.window is not None
    lines += window_lines(verdict.window)
    others = [key for key in verdict.failed_keys if key not in verdict.window.keys]
    if others:
        lines += ["", f"Also not linearizable: {key_list(others)}."]
    if verdict.undecided_keys:
        lines += ["", f"Not decided in time: {key_list(verdict.undecided_keys)}."]
    return lines


# -- chaos ------------------------------------------------------------------------------------------------------------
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
    if seed is None:
        seed = secrets.randbelow(1 << 31)
    kinds = parse_kinds(faults) if faults is not None else DEFAULT_KINDS
    watcher = _Watcher(app, span)
    planned = Chaos(
        cluster, seed=seed, every_s=every, for_s=span, kinds=kinds, callers=callers, rate=rate, watcher=watcher
    )
    if dry_run:
        for fault in planned.schedule:
            app.show(f"{fault.number:4d} {fault.at_s:8.1f}s  {fault} for {seconds_text(fault.lasts_s)}")
        app.emit({"cluster": cluster.name, "seed": seed, "schedule": [_fault_fields(f) for f in planned.schedule]})
        return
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
    for line in outcome_lines(outcome):
        app.show(line)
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
