"""What an operator sees of a deployed module: its log, its error tracker, its counts and its problems."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import zcluster
from tests.e2e.cli.commands import in_process, z
from tests.polling import until
from zcluster.cli.dashboard.records import Search, list_jobs
from zcluster.metrics.serve import samples

WAIT_S = 120
FAILURES = 8
SHOP = """
import contextlib, json, logging, sys, time, types
import zcluster

tags = {}

@contextlib.contextmanager
def scope():
    yield types.SimpleNamespace(set_tags=tags.update, clear_breadcrumbs=lambda: None)
    tags.clear()

def capture_exception(error):
    with open("errors", "a") as file:
        print(json.dumps([tags["job_id"], type(error).__name__, "customer" in tags]), file=file)

client = types.SimpleNamespace(get_integration=lambda name: None)
sys.modules["sentry_sdk"] = types.SimpleNamespace(
    isolation_scope=scope, new_scope=scope, capture_exception=capture_exception, get_client=lambda: client, flush=bool
)

@zcluster.job(retries=1)
def charge(number):
    logging.getLogger("shop").info("charging %d", number)
    if number == 0:
        tags["customer"] = "ada"
    raise ValueError("no such customer")

@zcluster.job(timeout=0.5)
def slow():
    time.sleep(3600)

@zcluster.job(every=1)
def hung():
    time.sleep(3600)
"""


@pytest.fixture(scope="module")
def place(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("shop")


@pytest.fixture(scope="module")
def cluster(place: Path) -> Iterator[zcluster.LocalCluster]:
    (place / "shop.py").write_text(SHOP)
    with zcluster.LocalCluster(nodes=1, workers=2) as made, made.connect() as client:
        z("-c", str(made.directory), "jobs", "deploy", "shop", cwd=place)
        jobs = [client.jobs.options(id=f"order-{n}").enqueue("shop:charge", n) for n in range(FAILURES)]
        for job in [*jobs, client.jobs.options(id="slow").enqueue("shop:slow")]:
            assert job.wait(WAIT_S).state == "failed"
        yield made


def output(cluster: zcluster.LocalCluster, *words: str) -> str:
    return in_process("-c", str(cluster.directory), *words).stdout


def test_each_final_failure_is_reported_once_with_its_own_tags(cluster: zcluster.LocalCluster, place: Path) -> None:
    until(lambda: '"slow"' in (place / "errors").read_text(), WAIT_S)
    errors = sorted(map(json.loads, (place / "errors").read_text().splitlines()))
    raised = [[f"order-{n}", "ValueError", n == 0] for n in range(FAILURES)]
    assert errors == [*raised, ["slow", "TaskTimeout", False]]


def test_log_lines_carry_the_id_of_their_job(cluster: zcluster.LocalCluster) -> None:
    line = "INFO shop [job order-3]: charging 3"
    until(lambda: output(cluster, "logs", "jobs", "-n", "10000").count(line) == 2, WAIT_S)
    until(lambda: "ERROR zcluster.jobs: job 'slow' (shop:slow)" in output(cluster, "logs", "jobs", "-n", "10000"))


@pytest.mark.medium(guide="jobs.md")
def test_metrics_commands_and_dashboard_agree(cluster: zcluster.LocalCluster) -> None:
    def metric(name: str, **labels: str) -> Any:
        wanted = (labels | {"function": "shop:charge"}).items()
        return sum(one["value"] for one in samples(cluster) if one["name"] == name and wanted <= one["labels"].items())

    until(lambda: metric("zcluster_job_function_ended_total", state="failed") == FAILURES, WAIT_S)
    assert metric("zcluster_job_function_retries_total") == metric("zcluster_job_wait_seconds_count") == FAILURES
    assert metric("zcluster_job_run_seconds_count") == 2 * FAILURES
    for command in ("top", "tasks"):
        functions = {one["function"]: one for one in json.loads(output(cluster, command, "--json"))["job_functions"]}
        assert functions["shop:charge"]["counts"]["failed"] == FAILURES
    assert len(list_jobs(cluster.directory, Search(function="shop:charge", state="failed"))["jobs"]) == FAILURES
    assert [job["id"] for job in list_jobs(cluster.directory, Search(id="sl"))["jobs"]] == ["slow"]
    assert list_jobs(cluster.directory, Search(id="order-", state="done"))["jobs"] == []


def test_schedule_held_up_by_a_hung_job_is_a_problem(cluster: zcluster.LocalCluster) -> None:
    until(lambda: "the schedule shop:hung is held up" in output(cluster, "status"), WAIT_S)
