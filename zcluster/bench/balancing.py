"""Compare balancing policies: each gets a private cluster and the same sequence of tasks of mixed lengths.

The tasks sleep, so the figures show how they were placed, whatever the number of processors. Each length has a function
of its own, which lets a policy tell them apart by `task.function` or `task.expected_s`. Afterwards, one caller
measures the round trip of no-op tasks on the same cluster.
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Sequence
from itertools import cycle
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from zcluster.base.text.escaping import escape
from zcluster.bench.comparison import FIGURES, figure_text, run_of
from zcluster.bench.loops import Load, OnProgress, Result
from zcluster.bench.placement import Placement, path_of, report_placement, shares
from zcluster.bench.recorder import PERCENTILES
from zcluster.bench.report import TITLES, to_json
from zcluster.bench.tables import fitted_table
from zcluster.bench.workload import run_async_tasks, run_settings, run_tasks, start_runners
from zcluster.config import BALANCERS, make_settings

if TYPE_CHECKING:
    from zcluster.admin.cluster import Cluster
    from zcluster.api import Client

ALL: Final = "all"
SEED: Final = 1
START_S: Final = 120.0
MIX_TEXT: Final = "80% 0.2 ms, 15% 5 ms, 5% 50 ms"
UNEVEN_SHARES: Final = "shares count tasks: a worker that draws long tasks takes fewer, even with round_robin"
ROUNDS: Final = 100
"""The sequence repeats after this many shuffled rounds of MIX."""
ROUND_TRIP_S: Final = 1.0
ROUND_TRIP_WARMUP_S: Final = 0.25


def short() -> Placement:
    time.sleep(0.0002)
    return report_placement()


def medium() -> Placement:
    time.sleep(0.005)
    return report_placement()


def long() -> Placement:
    time.sleep(0.05)
    return report_placement()


MIX: Final = (short,) * 80 + (medium,) * 15 + (long,) * 5


class Trial(NamedTuple):
    """One policy's result. `failure`: its last error, if the fallback has placed any of the tasks.

    `result` is that of the mixed tasks, and `round_trip` that of no-op tasks, one at a time.
    """

    policy: str
    result: Result
    failure: str | None
    round_trip: Result | None = None


def task_sequence() -> list[Callable[[], Placement]]:
    rng = random.Random(SEED)
    return [task for _ in range(ROUNDS) for task in rng.sample(MIX, len(MIX))]


def policy_names(given: Sequence[str]) -> list[str]:
    """Return the policies as the settings name them, each once. ALL stands for the built-in ones.

    Raises:
        InvalidInput: A name is neither a built-in policy nor `module:function`.
    """
    names: list[str] = []
    for name in given:
        names += BALANCERS if name == ALL else [make_settings(balance=name).balance]
    return list(dict.fromkeys(names))


def policies_to_compare(chosen: Sequence[str]) -> list[str]:
    """Return the chosen policies. A single one has nothing to be compared with, so the built-in ones follow it."""
    if len(chosen) > 1:
        return list(chosen)
    return list(dict.fromkeys((*chosen, *BALANCERS)))


def run_mix(client: Client, load: Load, on_progress: OnProgress | None = None) -> Result:
    """Measure a cluster with the sequence of mixed tasks, from its beginning. Failed tasks are counted."""
    settings = client.spec.settings
    workers = settings.workers * settings.nodes
    for future in [client.submit(task) for task in (long, medium, short) for _ in range(workers)]:
        future.result(START_S)  # the router learns the lengths, however short the warm-up is
    start_runners(client)
    conditions = run_settings(client, load, task="mixed", mix=MIX_TEXT, seed=SEED)
    return run_async_tasks(client, load, conditions, on_progress, cycle(task_sequence()).__next__)


def policy_error(cluster: Cluster) -> str | None:
    """Return the last error of a cluster's policy, if the fallback has placed any of the tasks."""
    policy = (cluster.status()["router"] or {}).get("policy") or {}
    return policy.get("error")


def run_round_trips(client: Client, load: Load) -> Result:
    one_at_a_time = Load(callers=1, duration_s=min(load.duration_s, ROUND_TRIP_S), warmup_s=ROUND_TRIP_WARMUP_S)
    return run_tasks(client, one_at_a_time)


def trials_table(trials: Sequence[Trial]) -> tuple[list[str], list[list[str]]]:
    """Return the header and a row for each policy."""
    header = ["POLICY", "TASKS/S", *(f"{TITLES.get(name, name)} ms" for name in PERCENTILES), "ERRORS"]
    rows = [
        [
            trial.policy + (" (failed)" if trial.failure else ""),
            *(figure_text(run_of(trial.result), name) for name in FIGURES),
            f"{trial.result.errors:,}",
            " ".join(f"{share:>4}" for _, share in shares(trial.result)),
        ]
        for trial in trials
    ]
    return [*header, "EACH WORKER'S SHARE"], rows


def _path_lines(trials: Sequence[Trial]) -> list[str]:
    """Say by which path the mixed tasks went, with one line for all policies whose path was the same."""
    policies_by_path: dict[str, list[str]] = {}
    for trial in trials:
        if path := path_of(trial.result):
            policies_by_path.setdefault(path, []).append(trial.policy)
    if len(policies_by_path) == 1:
        return [f"path: {path}" for path in policies_by_path]
    return [escape(f"path with {', '.join(policies)}: {path}") for path, policies in policies_by_path.items()]


def trials_text(trials: Sequence[Trial], columns: int = 0) -> str:
    """Format a comparison: a table for the mixed tasks, and one for the round trips."""
    lines = [*fitted_table(*trials_table(trials), columns), UNEVEN_SHARES, *_path_lines(trials)]
    figures = ("p50", "p99", "max")
    rows = [
        [policy, *(figure_text(run_of(trip), name) for name in figures), f"{trip.errors:,}", path_of(trip)]
        for policy, trip in round_trips(trials)
    ]
    if rows:
        lines += ["", "round trip of a no-op task, one at a time"]
        lines += fitted_table(["POLICY", *(f"{name} ms" for name in figures), "ERRORS", "PATH"], rows, columns)
    return "\n".join(lines)


def round_trips(trials: Sequence[Trial]) -> list[tuple[str, Result]]:
    """Return each policy's name with its round trips."""
    return [(trial.policy, trial.round_trip) for trial in trials if trial.round_trip is not None]


def trials_to_json(trials: Sequence[Trial]) -> dict[str, Any]:
    """Return the first policy's result, with those of all policies under `policies`."""
    policies = {trial.policy: to_json(trial.result) | {"policy_error": trial.failure} for trial in trials}
    for policy, round_trip in round_trips(trials):
        policies[policy]["round_trip"] = to_json(round_trip)
    return policies[trials[0].policy] | {"policies": policies}
