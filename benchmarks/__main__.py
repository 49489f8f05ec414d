"""Measure zcluster beside its peers. A plain run rewrites the performance page, its picture and the README's table."""

from __future__ import annotations

import argparse
import compileall
import math
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path

from benchmarks import isolation, peers, python_build, report, scorecard, sweep, tables
from benchmarks.common import facts, say, say_table, sync_us, verdict
from benchmarks.isolation import ROOT
from benchmarks.ratios import speedup_text
from benchmarks.runner import LOGS, OutOfTime, Progress, Runner
from benchmarks.scorecard import Experiment, Measured, Results, Run, cell_with_spread, middle
from zcluster.bench.other_work import OtherWork, busy_warning
from zcluster.version import RELEASE

SO_FAR = LOGS / "results.json"
"""What the page's run has measured so far."""
MINUTES = 44
MAIN = "targets"
NO_PAGE = "--only, --baseline, --systems, --rounds and --quick print their figures, and leave the page as it is."
LOAD_GENERATOR = ("loops.py", "processes.py", "recorder.py", "series.py")
"""The files of zcluster/bench that a baseline gets from this checkout, so that both are measured in the same way."""
NOT_OPTIMIZED = (
    "NOTE: this Python is not known to be an optimized build, so zcluster and the Python peers may be slower than they "
    "are for most users. Name Debian's, conda-forge's or uv's build with --python PATH. Without that option, "
    "bin/benchmarks installs conda-forge's if micromamba is on PATH."
)


class Refused(Exception):
    """The run cannot start. The message says what to do."""


def parse(experiments: dict[str, Experiment]) -> argparse.Namespace:
    parser = argparse.ArgumentParser("bin/benchmarks", description=__doc__, epilog=NO_PAGE, allow_abbrev=False)
    systems = sorted({system for experiment in experiments.values() for system in experiment.systems})
    add = parser.add_argument
    add("--list", action="store_true", help="list the experiments and their systems")
    add(
        "--only", nargs="+", metavar="NAME", help=f"these scenarios or experiments; `{MAIN}`: those of the main targets"
    )
    add("--baseline", metavar="COMMIT", help="alternate with the zcluster of this commit, and list what became slower")
    add("--python", metavar="PATH", help="run zcluster and the Python peers on this interpreter")  # see bin/benchmarks
    add("--minutes", type=float, help=f"the time limit of the run that writes the page (default {MINUTES})")
    add("--systems", nargs="+", choices=systems, metavar="SYSTEM", help="only these systems")
    add("--rounds", type=int, help="this many rounds of every experiment")
    add("--quick", action="store_true", help="one short round, to see that it works")
    add("--json", type=Path, metavar="FILE", help="also write the figures of all rounds to FILE")
    options = parser.parse_args()
    if options.rounds is not None and options.rounds < 1:
        parser.error("--rounds must be at least 1")
    if options.json and not options.json.parent.is_dir():
        parser.error(f"--json: there is no directory {options.json.parent}")
    options.writes_page = not (options.only or options.baseline or options.systems or options.rounds or options.quick)
    if options.minutes is not None and not (options.writes_page and options.minutes > 0):
        parser.error(f"--minutes must be above 0, and limits only the run that writes the page. {NO_PAGE}")
    return options


def of_page(experiments: dict[str, Experiment]) -> dict[str, Experiment]:
    """Return the experiments of the page with the systems that it shows, and last that of the README's plot."""
    found = {}
    for name, shown in tables.systems_by_experiment().items():
        found[name] = experiments[name]._replace(systems=[each for each in experiments[name].systems if each in shown])
    return found | {sweep.NAME: experiments[sweep.NAME]}


def choose(experiments: dict[str, Experiment], options: argparse.Namespace) -> dict[str, Experiment]:
    """Return the experiments, systems and rounds that the options ask for. Raises: Refused."""
    names = {name: {name, name.partition(".")[0], MAIN if each.is_main else name} for name, each in experiments.items()}
    if unknown := set(options.only or ()).difference(*names.values()):
        raise Refused(f"no scenario or experiment is named {min(unknown)!r}; --list shows them")
    chosen = {}
    for name, each in (experiments if options.only or options.list else of_page(experiments)).items():
        systems = [system for system in each.systems if system in (options.systems or each.systems)]
        if systems and (not options.only or names[name].intersection(options.only)):
            rounds = options.rounds or (1 if options.quick else each.rounds)
            chosen[name] = each._replace(systems=systems, rounds=rounds)
    if not chosen:
        raise Refused("these experiments have none of these systems; --list shows them")
    return chosen


def git(*arguments: str) -> str:
    """Return the output of a git command, or nothing if it fails."""
    try:
        return subprocess.check_output(["git", "-C", ROOT, *arguments], text=True, stderr=subprocess.DEVNULL).strip()
    except OSError, subprocess.CalledProcessError:
        return ""


def source_tree() -> str:
    return git("rev-parse", "--verify", "--quiet", "HEAD:zcluster")[:12]


def differs_from(tree: str) -> bool:
    """Return whether zcluster/ has uncommitted changes, or is not this tree."""
    return bool(git("status", "--porcelain", "zcluster")) or source_tree() != tree


def describe_run(quick: bool) -> Run:
    known, tree = facts(), source_tree()
    return Run(
        started=time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime()),
        commit=git("rev-parse", "--short=8", "HEAD") or "unknown",
        is_modified=differs_from(tree),
        machine=f"{known['cores']} cores of {known['cpu']}, Linux {known['kernel']}, {known['file_system']}",
        sync_us=round(sync_us()),
        python=python_build.describe(),
        peers=peers.versions(),
        quick=quick,
        release=RELEASE,
        source_tree=tree,
    )


def extract(commit: str, directory: Path) -> Path:
    """Write the package of a commit to `directory`. Raises: Refused."""
    tree = git("rev-parse", "--verify", "--quiet", "--end-of-options", f"{commit}^{{commit}}")
    if not tree:
        raise Refused(f"--baseline: this clone has no commit {commit!r}; `git log --oneline` lists them")
    directory.mkdir()
    git("archive", f"--output={directory}.tar", tree, "zcluster")
    if subprocess.run(["tar", "-xf", f"{directory}.tar", "-C", directory], capture_output=True, check=False).returncode:
        raise Refused(f"--baseline: commit {commit!r} has no package zcluster")
    for name in LOAD_GENERATOR:
        shutil.copy(ROOT / "zcluster" / "bench" / name, directory / "zcluster" / "bench")
    return directory


def say_outcome(progress: Progress, earlier: Measured) -> None:
    """Print an experiment's figures. A target may refer to one of the `earlier` figures."""
    experiment, outcome, baseline = progress.experiment, progress.outcome, progress.baseline
    columns = [
        (f"{system}{suffix}", system, measured)
        for system in experiment.systems
        for suffix, measured in (("", outcome.measured), (", baseline", baseline.measured))
        if any(system in by_system for by_system in measured.values())
    ]
    rows = [
        [title, *(cell_with_spread(measured, title, system) for _, system, measured in columns)]
        for title in outcome.measured | baseline.measured
    ]
    say_table([["", *(heading for heading, _, _ in columns)], *rows])
    for each in progress.comparisons:
        if speedup := each.speedup({progress.name: outcome}):
            text = speedup_text(speedup)
            say(f"  > {each.figure.title}: speedup of {each.figure.system} over {each.reference}: {text}")
    for target in experiment.targets:
        reached = scorecard.score(target, earlier | outcome.measured)
        if reached is not None:
            reference = f" x {target.reference[1]}" if target.reference else ""
            judged = verdict(reached, target.bound, target.at_most)
            mark = "*" if target.main else "-"
            say(f"  {mark} {target.name}: {target.figure[1]} {reached:,.2f}{reference}, {judged}")
    for title, by_system in baseline.measured.items():
        for system in by_system:
            now, before = middle(outcome.measured, title, system), middle(baseline.measured, title, system)
            if now and before:
                say(f"  = {title}: {system} {now / before:.2f} x baseline")
    say(*(f"  FAILED: {system}: {reason} (see {LOGS})" for system, reason in outcome.failures.items()))
    say(*(f"  the baseline cannot run {system}: {reason}" for system, reason in baseline.failures.items()), "")


def run_chosen(runner: Runner, chosen: dict[str, Progress], baseline: str | None) -> None:
    """Give each experiment its rounds, and print its figures."""
    slower, uncompared = [], []
    earlier: Measured = {}
    for number, (name, progress) in enumerate(chosen.items(), 1):
        say(f"[{runner.clock}] {number}/{len(chosen)} {name}")
        for _ in range(progress.experiment.rounds):
            runner.add_round(progress)
        say_outcome(progress, earlier)
        earlier |= progress.outcome.measured
        slower += [
            f"  {name}: {line}" for line in scorecard.slower(progress.outcome.measured, progress.baseline.measured)
        ]
        uncompared += [f"{name} ({system})" for system in progress.baseline.failures]
    if baseline:
        say(f"Slower than {baseline}:", *(slower or ["  none of the figures that were compared"]))
        say(*([f"Not compared, because the baseline failed: {', '.join(uncompared)}"] if uncompared else []))


def run_page(runner: Runner, page: dict[str, Progress], results: Results, other_work: OtherWork) -> None:
    """Measure until the time is over. `results` are saved after each round."""
    with suppress(OutOfTime):
        for progress in runner.schedule(page):
            runner.add_round(progress)
            results.run.minutes = round(runner.elapsed_s / 60, 1)
            results.run.other_cores = other_work.cores() or 0.0
            results.run.is_modified |= differs_from(results.run.source_tree)
            report.write_files({SO_FAR: report.encode(results)})
            say(f"[{runner.clock}] {progress.name}: round {progress.rounds}, {progress.round_s:.1f} s")
    report.publish(results)
    for name, progress in page.items():
        if progress.rounds:
            say(f"{name}, {progress.rounds} rounds")
            say_outcome(progress, {})
    say(f"Wrote {report.PAGE}, its picture and the README's headlines.")


def warn_if_not_optimized() -> None:
    if not python_build.is_optimized():
        say(NOT_OPTIMIZED, "")


def main() -> int:
    began = time.monotonic()
    experiments = scorecard.all_experiments()
    options = parse(experiments)
    chosen = choose(experiments, options)
    if options.list:
        say(*(f"{name:<24}{' '.join(each.systems)}" for name, each in chosen.items()))
        return 0
    systems = {system for each in chosen.values() for system in each.systems}
    if packages := peers.missing(systems):
        raise Refused(f"some peers are missing. As root on Debian or Ubuntu: apt-get install {' '.join(packages)}")
    run = describe_run(options.quick)
    comparisons = tables.comparisons_by_experiment()
    progress = {name: Progress(name, each, comparisons.get(name, ())) for name, each in chosen.items()}
    results = Results(run, {name: each.outcome for name, each in progress.items()})
    LOGS.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="zcb-") as scratch:
        baseline = None if options.baseline is None else extract(options.baseline, Path(scratch, "baseline"))
        say(f"Commit {run.commit}; {run.machine}; Python {run.python}; load {facts()['load_average']}", run.peers, "")
        warn_if_not_optimized()
        peers.build(systems)
        for checkout in filter(None, (ROOT, baseline)):
            compileall.compile_dir(checkout / "zcluster", quiet=2)
        budget_s = 60 * (options.minutes or MINUTES) if options.writes_page else math.inf
        runner = Runner(Path(scratch), baseline, options.quick, budget_s, began)
        other_work = OtherWork()
        if options.writes_page:
            run_page(runner, progress, results, other_work)
        else:
            run_chosen(runner, progress, options.baseline)
    if options.json:
        report.write_files({options.json: report.encode(results)})
    if warning := busy_warning(other_work.cores()):
        say(f"WARNING: {warning}")
    if missing := [name for name, each in progress.items() if each.outcome.failures or not each.rounds]:
        say(f"INCOMPLETE: {', '.join(missing)}")
    warn_if_not_optimized()
    say(f"[{runner.clock}] done")
    return 1 if missing else 0


if __name__ == "__main__":
    for stop_signal in isolation.STOP_SIGNALS:
        if signal.getsignal(stop_signal) != signal.SIG_IGN:  # as under nohup
            signal.signal(stop_signal, signal.default_int_handler)
    try:
        sys.exit(main())
    except Refused as refusal:
        print(f"bin/benchmarks: {refusal}", file=sys.stderr)
        sys.exit(2)
    except KeyboardInterrupt:
        print("\nbin/benchmarks: interrupted", file=sys.stderr)
        sys.exit(130)
