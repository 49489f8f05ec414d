"""Compare balancing policies: each gets a private cluster and the same sequence of tasks of mixed lengths.

The tasks sleep, so the figures show how they were placed, whatever the number of processors. Each length has a function
of its own, which lets a policy tell them apart by `task.function` or `task.expected_s`.
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Sequence
from itertools import cycle
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from zcluster.bench.comparison import FIGURES, figure_text, run_of
from zcluster.bench.engines import start_private
from zcluster.bench.loops import Load, OnProgress, Result, run_load
from zcluster.bench.report import PERCENTILES, TITLES, to_json
from zcluster.bench.workload import run_settings
from zcluster.config import BALANCERS, Settings

if TYPE_CHECKING:
    from zcluster.admin.cluster import Cluster
    from zcluster.api import Client

SEED: Final = 1
START_S: Final = 120.0
MIX_TEXT: Final = "80% 0.2 ms, 15% 5 ms, 5% 50 ms"
ROUNDS: Final = 100
"""The sequence repeats after this many shuffled rounds of MIX."""


def short() -> None:
    time.sleep(0.0002)


def medium() -> None:
    time.sleep(0.005)


def long() -> None:
    time.sleep(0.05)


MIX: Final = (short,) * 80 + (medium,) * 15 + (long,) * 5


class Trial(NamedTuple):
    """One policy's result. `failure`: its last error, if the fallback has placed any of the tasks."""

    policy: str
    result: Result
    failure: str | None


def task_sequence() -> list[Callable[[], None]]:
    rng = random.Random(SEED)
    return [task for _ in range(ROUNDS) for task in rng.sample(MIX, len(MIX))]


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
        future.result(START_S)  # the start of the runners must not count, however short the warm-up is
    tasks = cycle(task_sequence())
    submit = client.aio.submit
    conditions = run_settings(client, load, task="mixed", mix=MIX_TEXT, seed=SEED)
    return run_load("tasks", load, lambda: submit(next(tasks)), conditions, on_progress)


def policy_error(cluster: Cluster) -> str | None:
    """Return the last error of a cluster's policy, if the fallback has placed any of the tasks."""
    policy = (cluster.status()["router"] or {}).get("policy") or {}
    return policy.get("error")


def run_trial(settings: Settings, load: Load, on_progress: OnProgress | None = None) -> Trial:
    """Measure the policy of these settings.

    Raises:
        Exception: What starting a cluster raises; failed tasks are counted.
    """
    with start_private(settings) as cluster, cluster.connect() as client:
        return Trial(settings.balance, run_mix(client, load, on_progress), policy_error(cluster))


def trials_table(trials: Sequence[Trial]) -> tuple[list[str], list[list[str]]]:
    """Return the header and a row for each policy."""
    header = ["POLICY", "TASKS/S", *(f"{TITLES.get(name, name)} ms" for name in PERCENTILES), "ERRORS"]
    rows = [
        [
            policy + (" (failed)" if failure else ""),
            *(figure_text(run_of(result), name) for name in FIGURES),
            f"{result.errors:,}",
        ]
        for policy, result, failure in trials
    ]
    return header, rows


def trials_to_json(trials: Sequence[Trial]) -> dict[str, Any]:
    """Return the first policy's result, with those of all policies under `policies`."""
    policies = {trial.policy: to_json(trial.result) | {"policy_error": trial.failure} for trial in trials}
    return policies[trials[0].policy] | {"policies": policies}
