"""Module data that tasks write is as with the standard pool, and the rest follows the program (docs/tasks.md)."""

from __future__ import annotations

import pytest

from tests.depth import SEED, deep
from tests.generated.tasks.sequences import Step, walk
from tests.generated.tasks.writing.judging import Observation, Run, agreed_values, describe, judging, wrong_message
from tests.generated.tasks.writing.modules import Module
from tests.generated.tasks.writing.programs import HOSTS, Generator, Program

COUNTS = {"runpy": 24, "script": 4, "ipython": 4, "pytest": 4}


@pytest.fixture(autouse=True)
def private_home(tmp_path, monkeypatch):
    monkeypatch.setenv("ZCLUSTER_HOME", str(tmp_path / "home"))


@pytest.mark.parametrize("host", HOSTS)
def test_data_that_tasks_write_is_as_with_the_standard_pool(host):
    count = deep(COUNTS[host])
    first_seed = (SEED * len(HOSTS) + HOSTS.index(host)) * deep(max(COUNTS.values()))
    with judging(host) as judge:
        for seed in range(first_seed, first_seed + count):
            program = Generator(seed).draw()
            failure = judge.first_failure(program, seed)
            if failure:
                program, failure = judge.shrink(program, seed, failure)
                pytest.fail(describe(program, host, seed, failure), pytrace=False)
        assert judge.compared_calls > 3 * count


def test_a_difference_from_the_standard_pool_is_found_and_its_program_shrunk():
    source = "def same(x):\n    return [x], 0\n\ndef different(x):\n    return ['zcluster' in x], 0"
    same = Step("task", ('observed.writer("probe", pool.submit(probe.same, 1), 0).result()',))
    task = "pool.submit(probe.different, type(pool).__module__)"
    different = Step("task", (f'observed.writer("probe", {task}, 0).result()',))
    steps = (Step("open", ('with observed.pool("Executor") as pool:',), (same, different)),)
    program = Program([Module("probe", "idiom", source)], steps, sources={"probe": source})
    with judging("runpy") as judge:
        shrunk, failure = judge.shrink(program, 0, judge.first_failure(program, 0))
    assert failure.symptom == "written data differs"
    assert list(walk(shrunk.steps))[1:] == [different]
    assert "def same" not in shrunk.sources["probe"]


def run_with(*roles_and_values):
    return Run([Observation(role, "audit", own) for role, own in roles_and_values], 0, "")


def test_only_values_on_which_fork_and_spawn_agree_are_judged():
    forked = run_with(("open", ""), ("writer", "[1, 2]"), ("reader", "[3]"))
    spawned = run_with(("open", ""), ("writer", "[2]"), ("reader", "[3]"))
    assert agreed_values(forked, spawned) == {2: "[3]"}


def test_data_that_a_task_reads_before_any_writes_it_is_not_judged():
    both = run_with(("open", ""), ("writer", "[1]"), ("open", ""), ("reader", "[]"), ("writer", "[2]"))
    assert agreed_values(both, both) == {1: "[1]"}


@pytest.mark.parametrize(
    ("output", "symptom"),
    [
        ("zcluster: tasks write audit.lines\n", None),
        ("", "missing notice"),
        ("zcluster: tasks write audit.lines\n" * 2, "repeated notice"),
        ("zcluster: tasks write memo.known\n", "needless notice"),
        ("main.py:1: RuntimeWarning: tasks write audit.lines\n", "warning"),
    ],
)
def test_data_that_both_sides_write_must_have_the_only_notice(output, symptom):
    program = Program([Module("audit", "written", is_silent=False), Module("memo", "idiom")])
    writers = [Observation("writer", "audit", kept=kept) for kept in ("[]", "[1]")]
    failure = wrong_message(Run(writers, 0, output), program)
    assert (failure and failure.symptom) == symptom
