"""On real processes, a call runs once unless a process dies (docs/tasks.md, docs/jobs.md)."""

import pytest

from tests.depth import SEED, deep
from tests.e2e.conftest import private_home  # noqa: F401
from tests.generated.runs.scenario import POLICIES, check_seed

MOVING = ("bursts", "loans_and_bursts", "cancels", "skewed_maps", "fixed_chunks", "medium_maps")
"""The loads whose calls move between workers most often."""
VICTIMS = {
    "kill_process": (*MOVING, "jobs", "workflows", "actor", "service", "retrying_service", "consumer"),
    "kill_worker": (*MOVING, "without_reruns"),
    "kill_router": (*MOVING, "without_reruns"),
    "kill_job_runner": ("jobs", "workflows", "retrying_service", "consumer"),
}


def check(loads, faults="none", balance="auto"):
    for seed in range(SEED * 1000, SEED * 1000 + deep(1)):
        report = check_seed(seed, loads, faults, balance)
        command = f"python -m tests.generated.runs --first {seed} --faults {faults} --balance {balance} --loads"
        assert not report.findings, "\n".join([" ".join([command, *loads]), *report.findings[:10]])
        assert report.calls
        assert report.faults or faults == "none"


@pytest.mark.small(guide="tasks.md")
def test_without_faults_every_call_runs_once():
    check(["all"])


@pytest.mark.parametrize("balance", [policy for policy in POLICIES if policy != "auto"])
def test_every_policy_runs_a_task_once(balance):
    check(["flood", "cancels", "skewed_maps", "fixed_chunks"], balance=balance)


@pytest.mark.parametrize("kill", VICTIMS)
def test_each_further_run_belongs_to_a_killed_process(kill):
    check(VICTIMS[kill], kill)


@pytest.mark.parametrize("faults", ["pauses", "restarts"])
def test_a_worker_that_is_paused_or_restarted_repeats_nothing(faults):
    check([*MOVING, "long_timeouts", "priorities"], faults)


@pytest.mark.deep
@pytest.mark.parametrize("balance", POLICIES)
def test_all_loads_under_every_policy(balance):
    check(["all"], balance=balance)


@pytest.mark.deep
@pytest.mark.parametrize("balance", ["auto", "least_loaded"])
@pytest.mark.parametrize("faults", ["kills", "pauses", "restarts"])
def test_all_loads_under_every_fault(faults, balance):
    check(["all"], faults, balance)
