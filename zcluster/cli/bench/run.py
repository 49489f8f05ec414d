"""Run `bench kv`, `tasks` or `streams` with progress: on the running cluster, or in rounds on temporary ones."""

from __future__ import annotations

import sys
import time
from contextlib import chdir
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from zcluster.base.text.engine_words import leader_word
from zcluster.base.text.escaping import escape
from zcluster.base.text.formatting import plural, width
from zcluster.bench import balancing, rounds
from zcluster.bench.failover import FAULT_WORDS, Outage, load_seconds
from zcluster.bench.loops import Load, OnProgress, Progress, Result
from zcluster.bench.power_cut import Loss
from zcluster.bench.report import header, ms_text, progress_line, rate_text
from zcluster.bench.rounds import Measured, Plan
from zcluster.bench.timeline import await_checkpoints
from zcluster.bench.variants import OwnTasks, Variant, Work, run_work, settings_of
from zcluster.cli.bench.plan import Options, choices_of, fitted, given_options, load_and_work, make_variants
from zcluster.cli.bench.report import Layout, Report
from zcluster.cli.bench.shared import FAILOVERS, POLICY_WORKERS, check_belongs_together
from zcluster.cli.shared.app import App, check_reader
from zcluster.cli.shared.settings import warn_of_unused
from zcluster.config import BALANCERS, WORKERS_MAX

if TYPE_CHECKING:
    from zcluster.api import Client

ENGINE_ROUNDS: Final = 3
START_S: Final = 1.0
REPAIR_S: Final = 0.5
"""With START_S, the first estimate of the time that a round takes besides its loads."""


def run(app: App, kind: str, parameters: Options) -> int:
    """Measure and report. Return the exit code."""
    options = given_options(parameters)
    report = Report(app, options)
    directory = "."
    if options.keys() & {"vary", "engine"}:
        check_belongs_together(app, True, options)
    elif "balance" not in options:
        check_belongs_together(app, False, options)
        load, work = load_and_work(kind, options)
        if work is not OwnTasks.NOOP or (spec := app.cluster().spec).settings.balance in BALANCERS:
            return _run_on_running(app, kind, options, load, work, report)
        sys.path += spec.balance_paths  # the temporary cluster must find the module where this one does
        directory = next((path for path in spec.balance_paths if Path(path).is_dir()), ".")
        options["balance"] = (spec.settings.balance,)
    elif app.hint:  # --balance ignores -c, so no error would bring the hint
        app.warn(app.hint)
    with chdir(directory):
        layout, plan = _plan(kind, options)
        if layout is Layout.POLICIES:
            app.explain(_policies_header(plan.variants[0]))
        with report.keeping_results():
            rounds.run_rounds(plan, report.measured, Teller(app, plan))
    return report.conclude(layout, plan)


def _plan(kind: str, options: dict[str, Any]) -> tuple[Layout, Plan]:
    """`--engine both` and `--balance` are spellings of --vary, with their own defaults and JSON."""
    if "balance" in options and "vary" not in options:
        if not 2 <= options.get("workers", POLICY_WORKERS) <= WORKERS_MAX:
            raise click.UsageError(f"--workers must be from 2 to {WORKERS_MAX}, so that a policy has a choice")
        options["balance"] = tuple(balancing.policies_to_compare(balancing.policy_names(options["balance"])))
        if "function" in options:
            options["vary"] = [f"balance={','.join(options.pop('balance'))}"]
    if len(options.get("engine", ())) > 1:
        options["engine"] = ("both",)
    choices = choices_of(options)
    usual: dict[str, Any] = {"workers": 0}
    if kind == "tasks":
        usual = {"nodes": 1, "workers": 1 if "nodes" in choices else POLICY_WORKERS, "durability": "none"}
    variants = make_variants(kind, options, choices, **usual)
    if "balance" in options and "vary" not in options and variants[0].settings.workers * variants[0].settings.nodes < 2:
        raise click.UsageError(f"with the one worker of your settings, no policy has a choice; add -w {POLICY_WORKERS}")
    if "vary" in options:
        layout, count = Layout.VARIANTS, rounds.ROUNDS_TO_DECIDE
    elif kind == "tasks":
        layout, count = Layout.POLICIES, 1
    elif len(variants) > 1:
        layout, count = Layout.ENGINES, ENGINE_ROUNDS
    else:
        layout, count = Layout.SINGLE, 1
    plan = Plan(
        variants,
        options.get("rounds", count),
        kills=options.get("failover", FAILOVERS if "fault" in options or "fault" in choices else 0),
        round_trips=layout is Layout.POLICIES,
        draws_timeline="timeline" in options,
        power_cut="power_cut" in options,
        restart="restart" in options,
    )
    return layout, plan.check()


def _policies_header(variant: Variant) -> str:
    load = variant.load
    loop = "OPEN loop" if load.under_way_max else plural(load.callers, "caller")
    if load.rate is not None:
        loop += f" at {load.rate:,.10g}/s"
    workers = variant.settings.workers * variant.settings.nodes
    return f"mixed tasks ({balancing.MIX_TEXT}) · {workers} workers · {loop} · {load.length_text} per policy"


def examine_running(app: App, client: Client, options: Options, load: Load, work: Work) -> tuple[Work, list[str]]:
    """Return the work as it fits the running cluster, and a caveat if that is not healthy."""
    warn_of_unused(app)
    status = app.cluster().describe()
    if not client.spec.shares_data:  # the limits of other systems are not known here
        work = fitted(work, load, options, client.spec.settings, status.capacities)
    if not status.problems:
        return work, []
    return work, [f"these are the figures of a cluster that is not healthy: {'; '.join(status.problems)}"]


def _run_on_running(app: App, kind: str, options: Options, load: Load, work: Work, report: Report) -> int:
    def on_progress(progress: Progress) -> None:
        check_reader()
        app.say(progress_line(progress))

    if "workers" in options:
        raise click.UsageError(
            f"--workers needs --balance or --vary; to change the cluster: {app.command} scale --workers N"
        )
    with report.keeping_results(), app.connect(workers=kind == "tasks") as client:
        if "timeline" in options:
            app.cluster_with_files("draw its events")
        work, caveats = examine_running(app, client, options, load, work)
        measured = Measured(caveats=caveats)
        report.measured.append(measured)
        app.explain(escape(header(load.callers, settings_of(client, load, work))))
        app.transient("   warming up …" if load.warmup_s else "   measuring …")
        with measured.observing(app.cluster().directory):
            measured.results.append(run_work(client, load, work, on_progress))
            if "timeline" in options:
                await_checkpoints(app.cluster())
    code = report.conclude(Layout.SINGLE, None)
    if work is OwnTasks.NOOP:
        app.explain(f"To compare the balancing policies: {app.program} bench tasks --balance all")
    return code


class Teller:
    """Prints the progress of `run_rounds`: a line for each round, kill and cut, and a status line that is redrawn."""

    def __init__(self, app: App, plan: Plan) -> None:
        self._app = app
        self._plan = plan
        self._title = ""
        self._width = max(len(f"round {plan.rounds}/{plan.rounds} {each.label}") for each in plan.variants)
        self._leader = ""
        self._began = time.monotonic()
        self._planned_s = plan.rounds * sum(map(self._expected_s, plan.variants))
        self._begun_s = 0.0  # of the planned time
        self._pace = 1.0
        self._runs_left = plan.rounds * len(plan.variants)

    def _expected_s(self, variant: Variant) -> float:
        seconds = variant.load.warmup_s + variant.load.duration_s + START_S
        if self._plan.power_cut:  # a second start, and half of the load on average
            seconds = 2 * seconds - variant.load.duration_s / 2
        seconds += START_S * self._plan.restart
        return seconds + (load_seconds(variant.fault, variant.settings) + REPAIR_S) * self._plan.kills

    def _time_left(self) -> str:
        if self._plan.variants[0].load.requests:  # their time is not known
            return f"{plural(self._runs_left, 'run')} left"
        left_s = max(0, round(self._began + self._pace * self._planned_s - time.monotonic()))
        return f"{left_s // 60}:{left_s % 60:02} left"

    def starts(self, number: int, variant: Variant) -> OnProgress:
        if self._begun_s:
            self._pace = (time.monotonic() - self._began) / self._begun_s
        self._begun_s += self._expected_s(variant)
        self._title = escape(f"round {number}/{self._plan.rounds} {variant.label}")
        self._leader = leader_word(variant.settings.engine)
        self._on_progress(Progress(preparing="starting a cluster …"))
        return self._on_progress

    def _on_progress(self, progress: Progress) -> None:
        check_reader()
        self._app.transient(f"   {self._title} · {self._time_left()} · {progress_line(progress)}")

    def measured(self, result: Result) -> None:
        self._runs_left -= 1
        p50, p99 = ms_text(result.latency.p50), ms_text(result.latency.p99)
        figures = f"{rate_text(result.throughput_per_s):>7}/s  p50 {p50:>4}  p99 {p99:>4} ms"
        if not result.operations:
            figures = "no result"
        errors = f"  errors {result.errors:,}" if result.errors else ""
        self._step(self._title.ljust(self._width), f"{figures}  {self._time_left()}{errors}")

    def restarted(self, ms: float) -> None:
        self._step(f"{self._title}, restart", f"{ms_text(ms * 1000):>7} ms until the first write")

    def killed(self, kill: int, outage: Outage) -> None:
        fault = f"{self._leader} {FAULT_WORDS[outage.fault]}"
        figures = f"{outage.ms:9,.1f} ms without service ({fault})"
        if not outage.has_ended:
            figures = f"service did not return ({fault})"
        if outage.result.errors:
            figures += f"  errors {outage.result.errors:,}"
        self._step(f"{self._title}, {outage.fault} {kill}", figures)

    def cut(self, loss: Loss) -> None:
        self._step(f"{self._title}, power cut", f"lost {loss.lost:,} of {loss.acknowledged:,} writes")

    def _step(self, title: str, figures: str) -> None:
        """Print a step, on two lines if the terminal is too narrow for one."""
        if 0 < self._app.columns(of_messages=True) < width(f" ✓ {title:<24} {figures}"):
            self._app.step(title)
            self._app.say(f"     {figures.lstrip()}")
        else:
            self._app.step(title, figures)
