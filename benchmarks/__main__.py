"""Measure zcluster beside its peers. A whole run rewrites the performance page, its chart and the README's table."""

from __future__ import annotations

import argparse
import calendar
import compileall
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass, field
from pathlib import Path

import msgspec

from benchmarks import isolation, peers, python_build, report, scorecard
from benchmarks.common import facts, say, say_table, verdict
from benchmarks.isolation import ROOT, Failed, TooSlow
from benchmarks.scorecard import ONE_NODE, OWN, Experiment, Figures, Outcome, Results, Run, cell_with_spread, middle
from zcluster.bench.other_work import OtherWork, busy_warning

LOGS = ROOT / "build" / "benchmarks"
UNFINISHED = LOGS / "unfinished.json"
"""What the last whole run has measured so far."""
RESUME_HOURS = 3
"""After that, the machine may run at another speed."""
TIME_FORMAT = "%Y-%m-%d %H:%M:%S UTC"
MAIN = "targets"
LIMIT_S = 150
"""For one round of one system. The longest take about a minute."""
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
    parser = argparse.ArgumentParser("bin/benchmarks", description=__doc__, allow_abbrev=False)
    systems = sorted({system for experiment in experiments.values() for system in experiment.systems})
    add = parser.add_argument
    add("--list", action="store_true", help="list the experiments and their systems")
    add(
        "--only", nargs="+", metavar="NAME", help=f"these scenarios or experiments; `{MAIN}`: those of the main targets"
    )
    add("--resume", action="store_true", help="measure what the last whole run lacks, and write the page")
    add("--baseline", metavar="COMMIT", help="alternate with the zcluster of this commit, and list what became slower")
    add("--compare", nargs="+", metavar="NAME", help="run the baseline only in these experiments, on 1 and 3 nodes")
    add("--python", metavar="PATH", help="run zcluster and the Python peers on this interpreter")  # see bin/benchmarks
    add(
        "--minutes",
        type=float,
        default=float("inf"),
        help="after this time, run only the first round of each experiment",
    )
    add("--systems", nargs="+", choices=systems, metavar="SYSTEM", help="only these systems; does not write the page")
    add("--rounds", type=int, help="this many rounds of every experiment; does not write the page")
    add("--quick", action="store_true", help="one short round, to see that it works; does not write the page")
    add("--json", type=Path, metavar="FILE", help="also write the figures of all rounds to FILE")
    options = parser.parse_args()
    if options.rounds is not None and options.rounds < 1:
        parser.error("--rounds must be at least 1")
    if options.json and not options.json.parent.is_dir():
        parser.error(f"--json: there is no directory {options.json.parent}")
    is_trial = options.quick or options.rounds or options.systems
    if is_trial and options.resume:
        parser.error("figures of --quick, --rounds and --systems do not go on the page; leave out --resume")
    if options.compare and not options.baseline:
        parser.error("--compare needs --baseline")
    if unknown := set(options.compare or ()).difference(experiments):
        parser.error(f"--compare: no experiment is named {min(unknown)!r}; --list shows them")
    options.is_whole = not is_trial and (options.resume or not options.only)
    return options


def choose(experiments: dict[str, Experiment], options: argparse.Namespace) -> dict[str, Experiment]:
    """Return the experiments, systems and rounds that the options ask for. Raises: Refused."""
    names = {name: {name, name.partition(".")[0], MAIN if each.is_main else name} for name, each in experiments.items()}
    if unknown := set(options.only or ()).difference(*names.values()):
        raise Refused(f"no scenario or experiment is named {min(unknown)!r}; --list shows them")
    chosen = {}
    for name, each in experiments.items():
        systems = [system for system in each.systems if system in (options.systems or each.systems)]
        if systems and (not options.only or names[name].intersection(options.only)):
            chosen[name] = each._replace(
                systems=systems,
                minor=() if options.rounds else each.minor,
                rounds=options.rounds or (1 if options.quick else each.rounds),
            )
    if not chosen:
        raise Refused("these experiments have none of these systems; --list shows them")
    return chosen


def git(*arguments: str) -> str:
    """Return the output of a git command, or nothing if it fails."""
    try:
        return subprocess.check_output(["git", "-C", ROOT, *arguments], text=True, stderr=subprocess.DEVNULL).strip()
    except (OSError, subprocess.CalledProcessError):
        return ""


def describe_run(quick: bool) -> Run:
    known = facts()
    is_modified = git("status", "--porcelain", "zcluster")
    return Run(
        started=time.strftime(TIME_FORMAT, time.gmtime()),
        commit=git("rev-parse", "--short=8", "HEAD") or "unknown",
        source="" if is_modified else git("rev-parse", "HEAD:zcluster"),
        machine=f"{known['cores']} cores of {known['cpu']}, Linux {known['kernel']}, {known['file_system']}",
        python=python_build.describe(),
        peers=peers.versions(),
        quick=quick,
    )


def resume(run: Run) -> tuple[Run, Results]:
    """Return the last whole run, and its results. Raises: Refused."""
    earlier = report.load(UNFINISHED) if UNFINISHED.exists() else {}
    if not earlier:
        raise Refused("this checkout has no unfinished run; leave out --resume")
    last = report.run_of(earlier)
    if time.time() - calendar.timegm(time.strptime(last.started, TIME_FORMAT)) > RESUME_HOURS * 3600:
        raise Refused(f"the last run began over {RESUME_HOURS} hours ago; start a whole run")
    if not run.source or msgspec.structs.replace(last, started=run.started, commit=run.commit) != run:
        raise Refused(
            "the last run had another zcluster, machine, Python or peer, or zcluster/ has uncommitted changes; "
            "start a whole run"
        )
    return last, earlier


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


@dataclass
class Runner:
    """Runs experiments with this checkout and, if there is one, with the checkout `baseline`."""

    run: Run
    inputs: Path
    baseline: Path | None
    compared: list[str] | None = None
    minutes: float = float("inf")
    began: float = field(default_factory=time.monotonic)

    @property
    def clock(self) -> str:
        return "{}:{:02}".format(*divmod(int(time.monotonic() - self.began), 60))

    def alternate(self, name: str, experiment: Experiment) -> tuple[Outcome, Outcome]:
        """Return the outcomes of this checkout and of the baseline. The order is reversed in every other round."""
        outcomes = {ROOT: Outcome(self.run), self.baseline: Outcome(self.run)}
        turns = [
            (system, checkout)
            for system in experiment.systems
            for checkout in outcomes
            if checkout == ROOT or (checkout and self._is_compared(name, system))
        ]
        for number in range(experiment.rounds):
            if number and time.monotonic() - self.began > self.minutes * 60:
                say(f"  The time is up after {number} of {experiment.rounds} rounds.")
                break
            for system, checkout in reversed(turns) if number % 2 else turns:
                outcome = outcomes[checkout]
                if system in outcome.failures or (number >= scorecard.ROUNDS and system in experiment.minor):
                    continue
                show_progress(f"{self.clock} round {number + 1}/{experiment.rounds}: {system}")
                try:
                    for title, value in self._measure(name, system, checkout).items():
                        outcome.measured.setdefault(title, {}).setdefault(system, []).append(value)
                except Failed as error:
                    outcome.failures[system] = str(error)
                    for by_system in outcome.measured.values():
                        by_system.pop(system, None)
                finally:
                    show_progress("")
        if (picture := self.inputs / f"{name}.svg").exists() and not outcomes[ROOT].failures:
            outcomes[ROOT].picture = picture.read_text(encoding="utf-8")
        return outcomes[ROOT], outcomes[self.baseline]

    def _is_compared(self, name: str, system: str) -> bool:
        if self.compared is None:
            return system.startswith(OWN)
        return name in self.compared and system in (OWN, ONE_NODE)

    def _measure(self, name: str, system: str, checkout: Path) -> Figures:
        """Try twice, because a port may have been taken. Raises: Failed."""
        scenario, _, part = name.partition(".")
        scale = scorecard.QUICK_SCALE if self.run.quick else 1
        arguments = ["-P", "-m", f"benchmarks.{scenario}", part, system, str(scale)]
        log = LOGS / f"{name}.{system}{'' if checkout == ROOT else '.baseline'}.log"
        try:
            return isolation.measure(arguments, LIMIT_S, checkout, self.inputs, log)
        except Failed as error:
            if isinstance(error, TooSlow) or checkout != ROOT:
                raise
            show_progress("")
            say(f"  {system} failed, and gets one more try: {error} (see {log.rename(log.with_suffix('.first.log'))})")
        return isolation.measure(arguments, LIMIT_S, checkout, self.inputs, log)


def show_progress(text: str) -> None:
    if sys.stderr.isatty():
        print(f"\r\033[K{text}", end="", file=sys.stderr, flush=True)


def say_outcome(experiment: Experiment, outcome: Outcome, baseline: Outcome, so_far: Results) -> None:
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
    for target in experiment.targets:
        reached = scorecard.score(target, report.merged(so_far, so_far) | outcome.measured)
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


def run_all(runner: Runner, chosen: dict[str, Experiment], results: Results, options: argparse.Namespace) -> None:
    """Add the outcomes to `results`. The rounds that --minutes can best leave out come last."""
    slower, uncompared = [], []
    order = sorted(
        chosen, key=lambda name: (chosen[name].rounds < scorecard.HEADLINE_ROUNDS, name not in (options.compare or ()))
    )
    for number, name in enumerate(order, 1):
        experiment = chosen[name]
        say(f"[{runner.clock}] {number}/{len(chosen)} {name}")
        other_work = OtherWork()
        results[name], baseline = runner.alternate(name, experiment)
        if warning := busy_warning(other_work.cores()):
            say(f"  WARNING: {warning}")
        if options.is_whole:
            report.write_files({UNFINISHED: report.encode(results)})
        say_outcome(experiment, results[name], baseline, results)
        slower += [f"  {name}: {line}" for line in scorecard.slower(results[name].measured, baseline.measured)]
        uncompared += [f"{name} ({system})" for system in baseline.failures]
    if runner.baseline:
        say(f"Slower than {options.baseline}:", *(slower or ["  none of the figures that were compared"]))
        say(*([f"Not compared, because the baseline failed: {', '.join(uncompared)}"] if uncompared else []))


def lacking(experiments: dict[str, Experiment], results: Results) -> dict[str, Experiment]:
    return {name: each for name, each in experiments.items() if name not in results or results[name].failures}


def warn_if_not_optimized() -> None:
    if not python_build.is_optimized():
        say(NOT_OPTIMIZED, "")


def main() -> int:
    experiments = scorecard.all_experiments()
    options = parse(experiments)
    chosen = choose(experiments, options)
    if options.list:
        say(*(f"{name:<24}{' '.join(each.systems)}" for name, each in chosen.items()))
        return 0
    run, results = describe_run(options.quick), {}
    if options.resume:
        run, results = resume(run)
        chosen = chosen if options.only else lacking(chosen, results)
    systems = {system for each in chosen.values() for system in each.systems}
    if packages := peers.missing(systems):
        raise Refused(f"some peers are missing. As root on Debian or Ubuntu: apt-get install {' '.join(packages)}")
    LOGS.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="zcb-") as scratch:
        baseline = None if options.baseline is None else extract(options.baseline, Path(scratch, "baseline"))
        say(f"Commit {run.commit}; {run.machine}; Python {run.python}; load {facts()['load_average']}", run.peers, "")
        warn_if_not_optimized()
        peers.build(systems)
        for checkout in filter(None, (ROOT, baseline)):
            compileall.compile_dir(checkout / "zcluster", quiet=2)
        runner = Runner(run, Path(scratch), baseline, options.compare, options.minutes)
        run_all(runner, chosen, results, options)
    if options.json:
        report.write_files({options.json: report.encode(results)})
    if options.is_whole and results:
        report.publish(results)
        say(f"Wrote {report.PAGE}, its chart and the README's headlines.")
    if missing := lacking(chosen, results):
        say(f"INCOMPLETE: {', '.join(missing)}. {'--resume' if options.is_whole else '--only'} measures them again.")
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
        print("\nbin/benchmarks: interrupted; --resume continues a whole run", file=sys.stderr)
        sys.exit(130)
