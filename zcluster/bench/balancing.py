"""Compare balancing policies: each gets a private cluster and the same sequence of tasks of mixed lengths.

The tasks sleep, so the figures show how they were placed, whatever the number of processors. Each length has a function
of its own, which lets a policy tell them apart by `task.function` or `task.expected_s`.
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Iterable, Sequence
from itertools import cycle
from typing import Any, Final, NamedTuple

from zcluster.bench.engines import start_private
from zcluster.bench.loops import Load, OnProgress, Result, run_load
from zcluster.bench.report import PERCENTILES, TITLES, ms_text, to_json
from zcluster.bench.workload import run_settings
from zcluster.config import BALANCERS, Settings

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


def with_built_in(policies: Iterable[str]) -> list[str]:
    """Return these policies, followed by the other built-in ones."""
    return list(dict.fromkeys((*policies, *BALANCERS)))


def run_trial(settings: Settings, load: Load, on_progress: OnProgress | None = None) -> Trial:
    """Measure the policy of these settings. Raises: what starting a cluster raises; failed tasks are counted."""
    with start_private(settings) as cluster, cluster.connect() as client:
        for future in [client.submit(task) for task in (long, medium, short) for _ in range(settings.workers)]:
            future.result(START_S)  # the start of the runners must not count, however short the warm-up is
        following, submit = cycle(task_sequence()).__next__, client.aio.submit
        conditions = run_settings(client, load, task="mixed", mix=MIX_TEXT, seed=SEED)
        result = run_load("tasks", load, lambda: submit(following()), conditions, on_progress)
        policy = (cluster.status()["router"] or {}).get("policy") or {}
    return Trial(settings.balance, result, policy.get("error"))


def trials_table(trials: Sequence[Trial]) -> tuple[list[str], list[list[str]]]:
    """Return the header and a row for each policy."""
    header = ["POLICY", "TASKS/S", *(f"{TITLES.get(name, name)} ms" for name in PERCENTILES), "ERRORS"]
    rows = [
        [
            policy + (" (failed)" if failure else ""),
            f"{result.throughput_per_s:,.0f}",
            *(ms_text(getattr(result.latency, name)) for name in PERCENTILES),
            f"{result.errors:,}",
        ]
        for policy, result, failure in trials
    ]
    return header, rows


def trials_to_json(trials: Sequence[Trial]) -> dict[str, Any]:
    """Return the first policy's result, with those of all policies under `policies`."""
    policies = {trial.policy: to_json(trial.result) | {"policy_error": trial.failure} for trial in trials}
    return policies[trials[0].policy] | {"policies": policies}
