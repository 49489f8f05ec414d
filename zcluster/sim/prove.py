"""Run many seeds, and shrink a failing one to the shortest run that still fails.

run_many    runs cases on all processors. Apart from wall-clock figures, the result depends only on the seeds,
            never on the number or speed of the processes
shrink      removes faults from the schedule as long as the same property fails
prove       does both for your own machine, stopping at the first seed that fails:

    proof = prove(workload, seeds=50)
    assert proof.holds, proof                        # a failed proof says what went wrong, and when
    prove(workload, seed=17, only=(3, 5))            # repeat the run that the failed proof names
"""

import gc
import hashlib
import multiprocessing
import time
from collections.abc import Callable, Iterator
from concurrent.futures import FIRST_COMPLETED, Future, ProcessPoolExecutor, wait
from itertools import count, islice
from typing import Final

import msgspec

from zcluster.sim.custom_machine import Workload
from zcluster.sim.run import Case, Outcome, run_case
from zcluster.sim.world.faults import GROUPS

VIOLATIONS_MAX: Final = 20
"""After this many violations, no more seeds are started."""


class FailedSeed(msgspec.Struct, frozen=True):
    """One violation."""

    seed: int
    property: str
    detail: str


class Report(msgspec.Struct, kw_only=True):
    """The combined result of all seeds. `trace_hash` covers the hashes of all runs, in the order of their seeds."""

    seeds: int = 0
    events: int = 0
    simulated_seconds: float = 0.0
    wall_seconds: float = 0.0
    operations: int = 0
    elections: int = 0
    changes: int = 0
    restores: int = 0
    cached_hits: int = 0
    violations: list[FailedSeed] = []
    trace_hash: str = ""


def seeds_from(case: Case, number: int | None) -> Iterator[Case]:
    """Yield `case` with its own seed and the following ones. A count of None means no end."""
    cases = (msgspec.structs.replace(case, seed=seed) for seed in count(case.seed))
    return cases if number is None else islice(cases, number)


def run_many(
    cases: Iterator[Case],
    *,
    processes: int = 1,
    until: float = float("inf"),
    violations_max: int = VIOLATIONS_MAX,
    on_progress: Callable[[Report], None] | None = None,
) -> Report:
    """Run all cases. After `until` (by `time.monotonic`), finish the running ones and start no more."""
    report = Report(violations=[])
    started = time.monotonic()
    hashes: dict[int, str] = {}

    def take(outcome: Outcome) -> None:
        hashes[outcome.seed] = outcome.trace_hash
        report.seeds += 1
        report.events += outcome.events
        report.simulated_seconds += outcome.simulated / 1e9
        report.operations += outcome.operations
        report.elections += outcome.elections
        report.changes += outcome.changes
        report.restores += outcome.restores
        report.cached_hits += outcome.cached_hits
        report.wall_seconds = time.monotonic() - started
        if outcome.property:
            report.violations.append(FailedSeed(outcome.seed, outcome.property, outcome.detail))
        if on_progress is not None:
            on_progress(report)

    def wanted() -> Case | None:
        enough = time.monotonic() >= until or len(report.violations) >= violations_max
        return None if enough else next(cases, None)

    if processes == 1:
        while (case := wanted()) is not None:
            take(run_case(case))
    else:
        _spread(processes, wanted, take)
    report.violations.sort(key=lambda found: found.seed)
    digest = hashlib.blake2b(digest_size=16)
    for seed in sorted(hashes):
        digest.update(f"{seed} {hashes[seed]}\n".encode())
    report.trace_hash = digest.hexdigest()
    return report


def _spread(processes: int, wanted: Callable[[], Case | None], take: Callable[[Outcome], None]) -> None:
    """Run the cases in fresh interpreters (`spawn`), so that no state of this process leaks into a run."""
    context = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(processes, mp_context=context, initializer=_settle) as pool:
        pending: set[Future[Outcome]] = set()
        while True:
            while len(pending) < 2 * processes and (case := wanted()) is not None:
                pending.add(pool.submit(run_case, case))
            if not pending:
                return
            done, pending = wait(pending, return_when=FIRST_COMPLETED)
            for future in done:
                take(future.result())


def _settle() -> None:
    """Collect garbage less often. Runs create many small, long-lived objects, so this saves a tenth of the time."""
    gc.freeze()
    gc.set_threshold(50_000, 20, 50)


RUNS_MAX = 60


def shrink(
    case: Case, outcome: Outcome, *, runs_max: int = RUNS_MAX, on_run: Callable[[int], None] | None = None
) -> tuple[Case, Outcome]:
    """Find a case with as few faults as possible that has the violation of `outcome`. Return it with its outcome."""
    assert outcome.property, "there is nothing to shrink in a run without a violation"
    kept = list(range(len(outcome.schedule))) if case.only is None else list(case.only)
    best, runs = (case, outcome), 0

    def fails(positions: list[int]) -> bool:
        nonlocal best, runs
        runs += 1
        if on_run is not None:
            on_run(runs)
        smaller = msgspec.structs.replace(case, only=tuple(positions))
        found = run_case(smaller)
        if found.property != outcome.property:
            return False
        best = (smaller, found)
        return True

    parts = 1
    while kept and runs < runs_max:
        size = -(-len(kept) // parts)
        for start in range(0, len(kept), size):
            rest = kept[:start] + kept[start + size :]
            if runs < runs_max and fails(rest):
                kept = rest
                parts = max(parts - 1, 1)
                break
        else:
            if size == 1:
                break
            parts = min(2 * parts, len(kept))
    return best


EVENTS_SHOWN = 12


class Proof(msgspec.Struct, frozen=True, kw_only=True):
    """The result of `prove`.

    Attributes:
        report: Covers all seeds that ran.
        shortest: The failing case with the fewest faults that was found, and its outcome. None if nothing failed.
    """

    report: Report
    case: Case | None = None
    shortest: Outcome | None = None

    @property
    def holds(self) -> bool:
        return self.shortest is None

    def __str__(self) -> str:
        report, outcome = self.report, self.shortest
        line = f"{report.seeds} seeds, {report.operations} operations, {report.elections} elections"
        if outcome is None or self.case is None:
            return f"{line}: no violation"
        only = "" if self.case.only is None else f", only={self.case.only}"
        return "\n".join(
            [
                f"{line}: {outcome.property}",
                outcome.detail,
                f"faults ({len(outcome.schedule)}):",
                *(f"  {fault}" for fault in outcome.schedule),
                "the last events (time, replica, what):",
                *(f"  {event}" for event in outcome.recent[-EVENTS_SHOWN:]),
                f"again: prove(workload, seed={outcome.seed}, nodes={self.case.nodes}{only})",
            ]
        )


def prove(
    workload: Workload,
    *,
    seed: int = 1,
    seeds: int = 1,
    nodes: int = 0,
    faults: tuple[str, ...] = GROUPS,
    only: tuple[int, ...] | None = None,
    shrink_runs: int = RUNS_MAX,
) -> Proof:
    """Run `seeds` worlds in turn, starting at `seed`, until one fails.

    Args:
        nodes: The number of nodes, from 3 to 7. 0 draws it.
        faults: The groups of faults to use; see `sim.world.faults`.
        only: The positions in the fault schedule to keep.
        shrink_runs: The maximum number of reruns spent on shrinking a failing world.
    """
    first = Case(seed=seed, nodes=nodes, groups=faults, only=only, workload=workload)
    report = run_many(seeds_from(first, seeds), violations_max=1)
    if not report.violations:
        return Proof(report=report)
    found = report.violations[0]
    case = msgspec.structs.replace(first, seed=found.seed)
    again = run_case(case)
    if not again.property:
        again.property = "determinism"
        again.detail = f"{found.property} once, and nothing the second time: chance, a clock or an id is in it"
        return Proof(report=report, case=case, shortest=again)
    case, shortest = shrink(case, again, runs_max=shrink_runs)
    return Proof(report=report, case=case, shortest=shortest)
