"""What a status says about jobs that cannot run."""

from __future__ import annotations

from typing import Any

from tests.unit.cli.conftest import a_status
from tests.unit.jobs.queue_info import queue
from zcluster.admin.status.judge import explain_deployments
from zcluster.admin.status.replies import JobRunner
from zcluster.base.problems import text
from zcluster.jobs.model.info import QueueInfo


def runner(state: str, **fields: Any) -> JobRunner:
    return JobRunner.read({"name": "jobs.1", "module": "shop", "deployed": True, "state": state} | fields)


def explained(*queues: QueueInfo, runners: tuple[JobRunner, ...] = ()) -> tuple[list[str], list[str]]:
    problems, fixes = explain_deployments(a_status(job_runners=runners, job_queues=queues))
    return [problem.code for problem in problems], [text(fix) for fix in fixes]


def test_a_served_or_empty_queue_has_no_problem() -> None:
    assert explained(queue(5, 1, ("active",)), queue(), queue(0, 1, ("draining",))) == ([], [])


def test_waiting_jobs_without_a_job_runner_name_their_module_once() -> None:
    missing = {"shop:send": 2, "on_failure:shop:alert": 1}
    expected = (["jobs_without_runner"], ["zcluster deploy shop"])
    assert explained(queue(3, 0, (), **missing)) == expected
    assert explained(queue(3, 0, ("draining",), **missing)) == expected


def test_a_job_whose_runner_died_under_it_waits_too() -> None:
    assert explained(queue(0, 1)) == (["jobs_without_runner"], ["zcluster deploy MODULE"])


def test_a_function_name_never_becomes_an_option_of_the_fix() -> None:
    missing = {"--purge:x": 1}
    assert explained(queue(1, 0, ("active",), **missing)) == (["jobs_not_deployed"], ["zcluster deploy MODULE"])


def test_a_deployed_module_that_cannot_start_points_to_the_log() -> None:
    waiting = queue(1, 0, (), **{"shop:send": 1})
    assert explained(waiting, runners=(runner("starting"),)) == (["jobs_without_runner"], [])
    assert explained(waiting, runners=(runner("failed", error="no database"),)) == (
        ["job_runner_failed", "jobs_without_runner"],
        ["zcluster logs jobs"],
    )
    assert explained(runners=(runner("starting", quick_deaths=3, exit="SIGSEGV"),))[0] == ["job_runner_crashing"]
    assert explained(runners=(runner("failed", error="a refused deploy", deployed=False),)) == ([], [])
