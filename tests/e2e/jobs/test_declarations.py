"""A function's options reach the jobs of programs that know only its name, whether or not its job runner is up."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import pairwise
from pathlib import Path

import pytest

import zcluster
from tests.e2e.cli.commands import z, z_json
from tests.polling import until

WAIT_S = 60
MODULE = """
import time
import zcluster

__zcluster_queues__ = ["urgent"]

@zcluster.job(queue=QUEUE, priority=7, hide_arguments=True)
def send(to):
    return to

@zcluster.job(queue=QUEUE)
def flow():
    run = zcluster.current_job()
    return run.enqueue("child", "postbox:send", run.receive("to")).result()

@zcluster.job(queue=QUEUE, concurrency=1)
def single():
    began = time.monotonic()
    time.sleep(0.05)
    return [began, time.monotonic()]
"""


@pytest.fixture(scope="module")
def cluster() -> Iterator[zcluster.LocalCluster]:
    with zcluster.LocalCluster(nodes=1, workers=2) as cluster:
        yield cluster


@pytest.fixture
def client(cluster: zcluster.LocalCluster) -> Iterator[zcluster.Client]:
    with cluster.connect() as client:
        yield client
        z("-c", str(cluster.directory), "undeploy", "postbox")
        client.kv.delete_prefix("zcluster/job")


@pytest.fixture
def deploy(cluster: zcluster.LocalCluster, tmp_path: Path) -> Callable[[str], None]:
    def deploy(queue: str) -> None:
        (tmp_path / "postbox.py").write_text(MODULE.replace("QUEUE", repr(queue)))
        z("-c", str(cluster.directory), "deploy", "postbox", "--directory", str(tmp_path))

    return deploy


def test_an_inserted_parameter_takes_no_argument_of_a_job_by_name(cluster, client, tmp_path: Path) -> None:
    def deploy_with(parameters: str) -> None:
        source = f"import zcluster\n@zcluster.job\ndef send({parameters}):\n    return locals()\n"
        (tmp_path / "postbox.py").write_text(source)
        z("-c", str(cluster.directory), "deploy", "postbox", "--directory", str(tmp_path))

    jobs = client.jobs
    jobs.schedule("early", "postbox:send", "undeclared", "123", cron="0 0 29 2 *")
    deploy_with("to, code: str")
    jobs.pause("default")
    jobs.enqueue("postbox:send", "name", "123")
    jobs.enqueue("postbox:send", "ahead", 1, "123")
    z("-c", str(cluster.directory), "jobs", "enqueue", "postbox:send", "shell", "123")
    jobs.schedule("often", "postbox:send", "schedule", "123", every=0.2)
    jobs.schedule("seldom", "postbox:send", "trigger", "123", cron="0 0 29 2 *")
    deploy_with("to, copies: int = 1, code: str = ''")
    jobs.run_schedule("seldom")
    jobs.run_schedule("early")
    until(lambda: len(jobs.describe("waiting")) == 6)
    waiting = jobs.describe("waiting")
    jobs.resume("default")
    for info in waiting:
        assert jobs.get(info.id).result(WAIT_S) == {"to": info.args[0], "copies": 1, "code": "123"}


def test_jobs_from_before_the_first_deploy_are_adopted_unless_their_queue_was_chosen(client, deploy) -> None:
    jobs = client.jobs
    chosen = jobs.options(queue="default", priority=9).enqueue("postbox:send", "eve")
    early = jobs.enqueue("postbox:send", "ada")
    jobs.schedule("often", "postbox:send", "bob", every=0.2)
    jobs.pause("mail")
    deploy("mail")
    until(lambda: len(jobs.describe("waiting")) == 3)  # the schedule has made a job
    assert "'mail' is paused" in early.info().waiting_for
    assert early.info().args == chosen.info().args == []
    jobs.resume("mail")
    assert early.result(WAIT_S) == "ada"
    until(lambda: len(jobs.describe("done")) > 2)
    assert {info.priority for info in jobs.describe("done")} == {7}
    assert "no job runner" in chosen.info().waiting_for
    until(lambda: jobs.queues()[0].undeployed == {"postbox:send": 1})

    jobs.unschedule("often")
    client.kv.delete_prefix("zcluster/jobs/default/job/")
    until(lambda: [queue.name for queue in jobs.queues()] == ["mail", "urgent"])


def test_declarations_outlast_an_undeploy_and_jobs_follow_a_new_queue(cluster, client, deploy) -> None:
    deploy("mail")
    flow = client.jobs.enqueue("postbox:flow")
    until(lambda: "signal" in flow.info().waiting_for)
    z("-c", str(cluster.directory), "undeploy", "postbox")
    typed = client.jobs.get(z_json("-c", str(cluster.directory), "jobs", "enqueue", "postbox:send", "ada")["id"])
    info = typed.info()
    assert (info.queue, info.priority, info.args) == ("mail", 7, [])
    assert client.jobs.schedule("rare", "postbox:send", "bob", cron="@yearly").queue == "mail"

    deploy("letters")
    flow.send("to", "eve")
    assert (typed.result(WAIT_S), flow.result(WAIT_S)) == ("ada", "eve")
    assert client.jobs.run_schedule("rare").result(WAIT_S) == "bob"
    assert client.jobs.enqueue("postbox:send", "ada").queue == "letters"


def test_concurrency_counts_the_runs_in_all_queues(client, deploy) -> None:
    jobs = [client.jobs.options(queue=queue).enqueue("postbox:single") for queue in (None, "mail", "urgent") * 5]
    deploy("mail")
    spans = [job.result(WAIT_S) for job in jobs]
    assert all(earlier[1] <= later[0] for earlier, later in pairwise(sorted(spans)))


def test_a_request_that_is_repeated_after_the_first_deploy_makes_no_second_job(client, deploy) -> None:
    def enqueue(**options: str) -> tuple[str, str]:
        job = client.jobs.options(delay=3600, **options).enqueue("postbox:send", "ada")
        return job.queue, job.id

    early = [enqueue(id="invoice"), enqueue(unique="reminder")]
    enqueue(id="chosen", queue="default")
    deploy("mail")
    assert [enqueue(id="invoice"), enqueue(unique="reminder")] == early
    assert enqueue(id="chosen") == ("mail", "chosen")
