"""The calls of an `Executor` and of joblib run at most once. A crash costs few of them, and a clean restart none."""

from __future__ import annotations

import os
import pickle
import signal
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from itertools import count, repeat

import joblib
import pytest

import zcluster.joblib  # noqa: F401
from tests.generated.runs import ledger
from tests.polling import until
from zcluster import Executor, LocalCluster, WorkerDied
from zcluster.admin import cluster as clusters

WAIT_S = 60
CRASHING = 777


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(nodes=1, workers=2) as cluster:
        yield cluster


@pytest.fixture
def path(tmp_path):
    """An empty ledger."""
    (tmp_path / "ledger").touch()
    return str(tmp_path / "ledger")


def note(number, path):
    ledger.note_start(path, number)
    return number


def crash_once(number, path):
    ledger.note_start(path, number)
    if number == CRASHING and count_runs(path)[number] == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    return number


def wait_for_word(path):
    ledger.note_start(path, 0)
    until(lambda: os.path.exists(f"{path}.go"))
    return "done"


def count_runs(path):
    return Counter(run.call for run in ledger.read_runs(path))


def by_map(cluster, path, **options):
    with Executor(cluster.directory, **options) as pool:
        return list(pool.map(crash_once, range(1000), repeat(path)))


def by_submits(cluster, path, **options):
    with Executor(cluster.directory, **options) as pool:
        return [future.result() for future in [pool.submit(crash_once, number, path) for number in range(1000)]]


def by_round_trips(cluster, path, **options):
    with Executor(cluster.directory, **options) as pool:
        return [pool.submit(crash_once, number, path).result() for number in range(1000)]


def by_joblib(cluster, path, **options):
    with joblib.parallel_config(backend="zcluster", cluster=cluster.directory, **options):
        return joblib.Parallel(n_jobs=2)(joblib.delayed(crash_once)(number, path) for number in range(1000))


@pytest.mark.medium(guide="tasks.md")
@pytest.mark.parametrize("run", [by_map, by_submits, by_round_trips, by_joblib])
def test_a_crash_raises_and_repeats_no_call(cluster, path, run):
    with pytest.raises(WorkerDied):
        run(cluster, path)
    runs = count_runs(path)
    assert runs[CRASHING] == max(runs.values()) == 1


@pytest.mark.medium(only=["by_joblib"])
@pytest.mark.parametrize("run", [by_map, by_submits, by_round_trips, by_joblib])
def test_rerun_repeats_the_call_that_crashed(cluster, path, run):
    assert run(cluster, path, rerun=True) == list(range(1000))
    assert count_runs(path)[CRASHING] == 2


@pytest.mark.medium
def test_only_the_view_with_retries_repeats_a_call(cluster, path):
    with Executor(cluster.directory) as pool:
        assert pool.submit(note, 0, path).result(WAIT_S) == 0
        view = pool.options(retries=1)
        assert view.submit(crash_once, CRASHING, path).result(WAIT_S) == CRASHING
        os.truncate(path, 0)
        assert isinstance(view.options(retries=0).submit(crash_once, CRASHING, path).exception(WAIT_S), WorkerDied)


def test_a_copy_of_an_executor_keeps_rerun(cluster, path):
    with Executor(cluster.directory, rerun=True) as pool, pickle.loads(pickle.dumps(pool)) as copy:
        assert copy.submit(crash_once, CRASHING, path).result(WAIT_S) == CRASHING


def submit_some(pool, numbers, path):
    return [future.result(WAIT_S) for future in [pool.submit(note, number, path) for number in numbers]]


def map_some(pool, numbers, path):
    return list(pool.map(note, numbers, repeat(path), timeout=WAIT_S))


def await_each(pool, numbers, path):
    return [pool.submit(note, number, path).result(WAIT_S) for number in numbers]


CHANGES = {
    "router": lambda cluster: cluster.restart("router"),
    "node": lambda cluster: cluster.restart(),
    "scale": lambda cluster: [cluster.scale(None, workers=workers) for workers in (1, 2)],
}


@pytest.mark.medium(only=["router-submit_some"])
@pytest.mark.parametrize("load", [submit_some, map_some, await_each])
@pytest.mark.parametrize("change", CHANGES)
def test_a_clean_restart_or_scale_fails_and_repeats_no_call(cluster, path, change, load):
    with Executor(cluster.directory) as pool, ThreadPoolExecutor(1) as thread:
        changing = None
        for first in count(0, 2000):
            numbers = range(first, first + 2000)
            assert load(pool, numbers, path) == list(numbers)
            changing = changing or thread.submit(CHANGES[change], cluster)
            if changing.done():
                break
        changing.result()
    assert count_runs(path) == Counter(range(first + 2000))


@pytest.mark.medium(only=["all"])
@pytest.mark.parametrize("selector", ["all", "n1.w1,n1.w2"])
def test_a_restart_waits_for_a_call_that_outlasts_the_clean_stop(cluster, path, monkeypatch, selector):
    monkeypatch.setattr(clusters, "STOP_S", 0.2)
    before = [cluster.identity(name).pid for name in ("n1.w1", "n1.w2")]
    with Executor(cluster.directory) as pool:
        future = pool.submit(wait_for_word, path)
        until(lambda: ledger.count_records(path))
        cluster.restart(selector, on_wait=lambda work: open(f"{path}.go", "x").close())
        assert future.result(WAIT_S) == "done"
    assert count_runs(path) == {0: 1}
    assert {cluster.identity(name).pid for name in ("n1.w1", "n1.w2")}.isdisjoint(before)


def test_a_restart_with_a_timeout_ends_a_call_that_hangs(cluster, path):
    with Executor(cluster.directory) as pool:
        future = pool.submit(wait_for_word, path)
        until(lambda: ledger.count_records(path))
        cluster.restart(timeout=0.5)
        assert isinstance(future.exception(WAIT_S), WorkerDied)
    assert count_runs(path) == {0: 1}
