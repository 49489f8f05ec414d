"""Libraries that accept an external executor work with zcluster. Each is tested if it is installed."""

from __future__ import annotations

import asyncio
import gc
import os
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from zcluster import Executor

pytestmark = pytest.mark.filterwarnings("default")  # their warnings are not ours


@pytest.fixture(scope="module")
def executor() -> Iterator[Executor]:
    with Executor(2) as one:
        yield one


def square(number: int) -> int:
    return number * number


def total(array: Any, number: int) -> float:
    return float(array.sum()) + number


def test_asyncio(executor: Executor) -> None:
    async def main() -> list[int]:
        loop = asyncio.get_running_loop()
        return await asyncio.gather(*(loop.run_in_executor(executor, square, n) for n in range(10)))

    assert asyncio.run(main()) == [n * n for n in range(10)]


@pytest.fixture
def collected() -> Iterator[None]:
    """A task's exception can leave a cycle that holds the workers, and an idle process never runs the collector."""
    yield
    gc.collect()


@pytest.mark.usefixtures("collected")
def test_joblib() -> None:
    joblib = pytest.importorskip("joblib")
    numpy = pytest.importorskip("numpy")
    import zcluster.joblib  # noqa: F401

    with joblib.parallel_config(backend="zcluster", idle_worker_timeout=1):  # `private_home` waits for their end
        parallel = joblib.Parallel(n_jobs=2)
        assert parallel(joblib.delayed(square)(n) for n in range(300)) == [n * n for n in range(300)]
        big = numpy.ones((600, 600))
        assert parallel(joblib.delayed(total)(big, n) for n in range(20)) == [360_000.0 + n for n in range(20)]
        with pytest.raises(ZeroDivisionError):
            parallel(joblib.delayed(divmod)(1, n) for n in range(3))
        assert list(joblib.Parallel(return_as="generator")(joblib.delayed(abs)(n) for n in range(5))) == list(range(5))


def count_running(directory: Path) -> int:
    mark = directory / str(os.getpid())
    mark.touch()
    time.sleep(0.05)  # gives a surplus call the chance to show itself
    running = len(os.listdir(directory))
    mark.unlink()
    return running


def test_joblib_on_a_running_cluster(tmp_path: Path) -> None:
    import joblib
    import numpy

    import zcluster.joblib

    (marks := tmp_path / "marks").mkdir()
    with (
        zcluster.LocalCluster(nodes=1, workers=4) as cluster,
        joblib.parallel_config(backend="zcluster", cluster=cluster.directory, idle_worker_timeout=1),
    ):
        assert joblib.effective_n_jobs(-1) == 4
        assert max(joblib.Parallel(2)(joblib.delayed(count_running)(marks) for _ in range(16))) <= 2

        overlapping = joblib.Parallel(2, return_as="generator")(joblib.delayed(abs)(n) for n in range(50))
        big = numpy.zeros(200_000)
        with joblib.Parallel(2) as parallel:
            for expected in (0, 200_000):  # a change between two calls is seen
                assert parallel(joblib.delayed(total)(big, 0) for _ in range(8)) == [expected] * 8
                big += 1
        assert list(overlapping) == list(range(50))


def test_scikit_learn() -> None:
    pytest.importorskip("sklearn")
    import joblib
    from sklearn.datasets import load_iris
    from sklearn.linear_model import LogisticRegression
    from sklearn.model_selection import cross_val_score

    import zcluster.joblib  # noqa: F401

    features, labels = load_iris(return_X_y=True)
    with joblib.parallel_config(backend="zcluster", idle_worker_timeout=0.1):
        assert cross_val_score(LogisticRegression(max_iter=500), features, labels, cv=3).min() > 0.9


def test_dask(executor: Executor) -> None:
    dask = pytest.importorskip("dask")
    parts = [dask.delayed(square)(n) for n in range(10)]
    assert dask.delayed(sum)(parts).compute(scheduler=executor) == 285


def test_scipy(executor: Executor) -> None:
    optimize = pytest.importorskip("scipy.optimize")
    found = optimize.differential_evolution(
        optimize.rosen, [(0, 2), (0, 2)], workers=executor.map, updating="deferred", seed=1, maxiter=50
    )
    assert found.fun < 1e-3


def test_tqdm(executor: Executor) -> None:
    tqdm = pytest.importorskip("tqdm")
    assert list(tqdm.tqdm(executor.map(square, range(50)), total=50, disable=True)) == [n * n for n in range(50)]


def test_tqdm_process_map(monkeypatch: pytest.MonkeyPatch) -> None:
    concurrent = pytest.importorskip("tqdm.contrib.concurrent")
    monkeypatch.setattr("concurrent.futures.ProcessPoolExecutor", Executor)
    assert concurrent.process_map(square, range(50), max_workers=2, disable=True) == [n * n for n in range(50)]
