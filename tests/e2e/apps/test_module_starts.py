"""Work that waits for a deployed module is told whether that module is starting, has failed to, or does not exist."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

import zcluster
from tests.e2e.cli.commands import z, z_json
from tests.polling import until
from zcluster.admin.deploying.deploy import deploy
from zcluster.admin.status import trends
from zcluster.api import Client
from zcluster.errors import Timeout
from zcluster.gateway import services as gateway_services
from zcluster.jobs.calls import overview
from zcluster.system import module_starts

WAIT_S = 120
STARTING = "its module mail is starting"
FAILED = "its module mail failed to start"
MAIL = """
import os, time
import zcluster
from letters import send

while os.path.exists("hold"):
    time.sleep(0.01)
if os.path.exists("raise"):
    raise OSError("no mail server")
if os.path.exists("die"):
    os._exit(3)

@zcluster.service
class Spelling:
    def check(self):
        return True

@zcluster.consumer("inbox", group="sorting")
def sort(batch):
    pass
"""
JOB = "import zcluster\n\n@zcluster.job\ndef send():\n    return 'sent'\n"


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[zcluster.LocalCluster]:
    """The deployed module `mail` has its job from another module, `letters`."""
    monkeypatch.chdir(tmp_path)
    Path("mail.py").write_text(MAIL)
    Path("letters.py").write_text(JOB)
    Path("other.py").write_text(JOB)
    with zcluster.LocalCluster(nodes=1, workers=1) as made:
        monkeypatch.setenv("ZCLUSTER_NAME", str(made.spec.directory))
        deploy(made, "mail", timeout=WAIT_S)
        yield made


def crash(cluster: zcluster.LocalCluster) -> None:
    """Kill the job runner of `mail`, and wait until the next one is importing."""

    def pid() -> int | None:
        return next(runner.pid for runner in cluster.control.status().job_runners if runner.module == "mail")

    killed = pid()
    assert killed is not None
    os.kill(killed, signal.SIGKILL)
    until(lambda: pid() not in (None, killed))


def job_problems() -> set[tuple[str, str | None, int]]:
    """Return the code, the module's state and the number of jobs of each problem about waiting jobs."""
    found = [problem for problem in z_json("status")["problem_details"] if problem["code"].startswith("jobs_")]
    return {(one["code"], one["facts"].get("module_state"), one["facts"]["waiting"]) for one in found}


def assert_everything_says(reason: str, cluster: zcluster.LocalCluster, client: Client, job_id: str) -> None:
    with pytest.raises(Timeout, match=reason):
        client.jobs.get(job_id).result(0.05)
    assert reason in z("jobs", "show", job_id).stdout
    assert reason in z("jobs", "list").stdout
    assert reason in z("jobs", "schedule", "daily", "letters:send", "--every", "24h").stderr
    state = reason.removeprefix("its module mail ")
    assert f"waits for the module mail, which {state}; waiting jobs: 1" in z("status").stdout
    assert f"for the module mail, which {state}" in client.jobs.queues()[0].problems[0]
    assert not [fix for fix in z_json("status")["fix"] if "deploy letters" in fix]

    def service_error() -> BaseException | None:
        return client.service("Spelling", timeout=0.2).check().exception(WAIT_S)

    until(lambda: reason in str(service_error()))  # the records of the dead process last until their lease ends
    start = module_starts.read(cluster.spec.directory).of_service("Spelling")
    assert reason in str(gateway_services._problem(Timeout(""), "Spelling", "check", start=start))
    until(lambda: reason in trends.read_groups(client, WAIT_S)["inbox", "sorting"].reason)


def test_starting_failed_and_never_deployed_are_told_apart(
    cluster: zcluster.LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    with cluster.connect() as client:
        client.stream("inbox").append(b"a letter")
        until(lambda: ("inbox", "sorting") in trends.read_groups(client, WAIT_S))
        Path("hold").touch()
        crash(cluster)
        assert f"The job waits, because {STARTING}" in z("jobs", "enqueue", "letters:send", "--id", "first").stderr
        assert_everything_says(STARTING, cluster, client, "first")
        assert job_problems() == {("jobs_without_runner", "starting", 1)}
        with monkeypatch.context() as large_queue:
            large_queue.setattr(overview, "EXACT_MAX", 0)
            (queue,) = client.jobs.queues()
            assert not queue.exact
            assert queue.problems == ["1 job waits in queue 'default' for the module mail, which is starting"]

        assert "no job runner has letters:sned" in z("jobs", "enqueue", "letters:sned", "--id", "typo").stderr
        assert "has no job runner" in client.jobs.get("typo").info().waiting_for
        assert job_problems() == {("jobs_without_runner", "starting", 1), ("jobs_without_runner", None, 1)}
        deploy(cluster, "other", timeout=WAIT_S)  # now the queue has a job runner
        assert job_problems() == {("jobs_not_deployed", "starting", 1), ("jobs_not_deployed", None, 1)}
        client.jobs.get("typo").cancel()

        Path("raise").touch()
        Path("hold").unlink()
        until(lambda: FAILED in client.jobs.get("first").info().waiting_for)
        Path("hold").touch()  # the next attempt does not hide the failure
        assert_everything_says(FAILED, cluster, client, "first")
        assert job_problems() == {("jobs_not_deployed", "failed", 1)}

        Path("raise").unlink()
        Path("hold").unlink()
        assert client.jobs.get("first").result(WAIT_S) == "sent"
        until(lambda: not module_starts.read(cluster.spec.directory).starts)

        Path("hold").touch()
        crash(cluster)
        second = client.jobs.enqueue("letters:send")
        assert second.info().waiting_for == STARTING  # the earlier failure is forgotten
        Path("die").touch()
        Path("hold").unlink()
        until(lambda: FAILED in second.info().waiting_for)

        Path("die").unlink()
        deploy(cluster, "mail", timeout=WAIT_S)
        assert second.result(WAIT_S) == "sent"
        assert not module_starts.read(cluster.spec.directory).starts
