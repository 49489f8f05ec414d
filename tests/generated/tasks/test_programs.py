"""A task gives what the same function gives when it is called directly at the submit (docs/tasks.md)."""

from __future__ import annotations

import pytest

from tests.depth import DEPTH, SEED, deep
from tests.generated.tasks.hosts import HOSTS
from tests.generated.tasks.running import describe, running
from tests.generated.tasks.sequences import Generator, Step, walk


@pytest.fixture(autouse=True)
def private_home(tmp_path, monkeypatch):
    monkeypatch.setenv("ZCLUSTER_HOME", str(tmp_path / "home"))


@pytest.mark.parametrize("host", HOSTS)
def test_a_task_sees_the_program_as_it_is_at_the_submit(host):
    count = deep(12)
    seeds = range(SEED * count, (SEED + 1) * count, 2 if DEPTH == 1 else 1)
    with running(host, workers=2) as runs:
        for seed in seeds:
            steps = Generator(seed, host).sequence()
            failure = runs.first_failure(steps, seed)
            if failure:
                steps, failure = runs.shrink(steps, seed, failure)
                pytest.fail(describe(host, steps, seed, failure), pytrace=False)
        assert runs.compared_calls > len(seeds)


def test_a_task_that_differs_is_found_and_its_program_shrunk():
    same = Step("submit", ("oracle.check_submit(pool, abs, -1)",))
    different = Step("submit", ("oracle.check_submit(pool, os.getpid)",))
    steps = (Step("open", ("with zcluster.connect(CLUSTER) as pool:",), (same, different, same)),)
    with running("script") as runs:
        shrunk, failure = runs.shrink(steps, 0, runs.first_failure(steps, 0))
    assert failure.symptom == "wrong value"
    assert list(walk(shrunk))[1:] == [different]
