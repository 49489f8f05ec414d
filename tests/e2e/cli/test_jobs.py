"""The `jobs` commands and deployed job runners, on one cluster that the tests share."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

import psutil
import pytest

from tests.e2e.cli.commands import COMMAND, z, z_json
from tests.e2e.supervisor.conftest import kill_supervisor, started_below
from tests.polling import until
from zcluster.admin import lifecycle, operations
from zcluster.admin.cluster import Cluster
from zcluster.api import Client
from zcluster.errors import Timeout
from zcluster.metrics.serve import samples

WAIT_S = 120
SHOP = """
import os, pathlib, time
import zcluster

VERSION = {version!r}

@zcluster.job
def version(suffix="", times=1):
    print("printed by a job")
    return VERSION + suffix * times

@zcluster.job
def hold(name):
    with open(name + ".runs", "a") as runs:
        print(os.getpid(), file=runs)
    while not pathlib.Path(name + ".go").exists():
        time.sleep(0.02)
    return VERSION

@zcluster.job
def workflow():
    run = zcluster.current_job()
    before = run.step("before", version)
    run.receive("wake")
    return [before, VERSION]

@zcluster.job
def variable(name, *ignored):
    return os.environ[name]

@zcluster.job(cron="30 2 1 1 *", timezone="Europe/Berlin")
def yearly():
    pass
"""


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    home = tmp_path_factory.mktemp("home")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("ZCLUSTER_HOME", str(home))
        cluster, _ = lifecycle.up("default", {"nodes": 1, "workers": 2, "attempts_max": 2}, WAIT_S)
    yield cluster
    cluster.down(purge=True)
    assert started_below(home) == []


@pytest.fixture
def client(shared: Cluster, private_home: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Client]:
    """A client of the shared cluster, which has no jobs. The current directory is a release of the module `shop`."""
    monkeypatch.setenv("ZCLUSTER_HOME", str(shared.directory.parent))
    monkeypatch.chdir(release(tmp_path, "v1"))
    with shared.connect() as connected:
        yield connected
        z("jobs", "undeploy")
        until(lambda: not shared.control.call("status")["job_runners"])
        connected.kv.delete_prefix(operations.JOBS_PREFIX)


def release(parent: Path, version: str) -> Path:
    (parent / version).mkdir()
    (parent / version / "shop.py").write_text(SHOP.format(version=version))
    return parent / version


def runs_of(name: Path, at_least: int = 0) -> list[int]:
    """Return the pids of the runs of `hold(name)`, once it has had `at_least` of them."""
    path = name.with_suffix(".runs")
    until(lambda: path.exists() and len(path.read_text().split()) >= at_least)
    return [int(pid) for pid in path.read_text().split()]


def problems() -> list[str]:
    return [problem["code"] for problem in z_json("status")["problem_details"]]


def test_jobs_wait_for_their_function_and_status_says_so(client: Client, shared: Cluster) -> None:
    assert "No jobs" in z("jobs").stdout
    job = client.jobs.get(z_json("jobs", "enqueue", "shop:version", "!", "--keyword", "times=2")["id"])
    shown = z("status").stdout
    assert "queue default has no job runner; waiting jobs: 1" in shown and " deploy shop" in shown

    assert "shop:version" in z_json("jobs", "deploy", "shop")["functions"]
    assert job.result(WAIT_S) == "v1!!"
    assert problems() == []
    until(lambda: "printed by a job" in z("logs", "jobs").stdout)

    assert "no job runner has shop:verison" in z("jobs", "enqueue", "shop:verison", "--id", "typo").stderr
    until(lambda: problems() == ["jobs_not_deployed"])
    with pytest.raises(Timeout, match="shop:verison"):
        client.jobs.get("typo").result(0.1)
    (schedule,) = z_json("jobs")["queues"][0]["schedules"]
    assert datetime.fromtimestamp(schedule["next_at"], UTC).strftime("%m-%d %H:%M") == "01-01 01:30"
    assert "shop:yearly" in z("jobs").stdout
    metrics = {(sample["name"], sample["labels"].get("state")): sample["value"] for sample in samples(shared)}
    assert metrics["zcluster_jobs", "done"] == metrics["zcluster_jobs_undeployed", None] == 1
    assert metrics["zcluster_job_deployment_up", None] == 1


def test_a_deploy_interrupts_nothing_and_a_broken_one_changes_nothing(client: Client, tmp_path: Path) -> None:
    old = z_json("jobs", "deploy", "shop")
    long_job, sleeper = client.jobs.enqueue("shop:hold", str(tmp_path / "long")), client.jobs.enqueue("shop:workflow")
    runs_of(tmp_path / "long", 1)
    until(lambda: sleeper.info().steps and sleeper.info().state == "waiting")

    os.chdir(release(tmp_path, "broken"))
    Path("shop.py").write_text("import zcluster\nraise KeyError('DATABASE_URL')\n")
    error = z_json("jobs", "deploy", "shop", code=2)["error"]["message"]
    assert "KeyError: 'DATABASE_URL'" in error and 'shop.py", line 2' in error
    assert z("jobs", "enqueue", "shop:version", "--wait").stdout == "v1\n"

    os.chdir(release(tmp_path, "v2"))
    new = z_json("jobs", "deploy", "shop.py")
    assert (new["module"], new["retiring"], new["serving"]) == ("shop", [old["pid"]], True)
    assert client.jobs.enqueue("shop:version").result(WAIT_S) == "v2"
    sleeper.send("wake", True)
    assert sleeper.result(WAIT_S) == ["v1", "v2"]
    assert [runner["state"] for runner in z_json("jobs")["job_runners"]] == ["retiring", "running"]

    (tmp_path / "long.go").touch()
    assert long_job.result(WAIT_S) == "v1"
    assert len(runs_of(tmp_path / "long")) == 1
    until(lambda: not psutil.pid_exists(old["pid"]))


@pytest.mark.small(guide="jobs.md")
def test_a_job_outlives_its_job_runner_the_supervisor_and_down(client: Client, shared: Cluster, tmp_path: Path) -> None:
    name = tmp_path / "long"
    deployed = z_json("jobs", "deploy", "shop")
    job = client.jobs.enqueue("shop:hold", str(name))
    runs_of(name, 1)

    kill_supervisor(shared)
    assert [runner["pid"] for runner in z_json("jobs")["job_runners"]] == [deployed["pid"]]
    z("kill", "jobs")
    first, _ = runs_of(name, 2)
    assert not psutil.pid_exists(first) or psutil.Process(first).status() == psutil.STATUS_ZOMBIE

    shared.down(WAIT_S)  # attempts_max is 2, so the job would fail if this counted as a second crash
    assert started_below(shared.directory.parent) == []
    assert os.listdir(shared.directory / "run") == []
    lifecycle.up("default", {}, WAIT_S)
    runs_of(name, 3)
    name.with_suffix(".go").touch()
    assert job.result(WAIT_S) == "v1"


def test_a_failed_job_is_shown_retried_and_cancelled(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("A_SECRET", "hunter2")
    warning = z("jobs", "deploy", "absent", code=2).stderr
    assert "--env-file: A_SECRET" in warning and "hunter2" not in warning
    Path(".env").write_text("SECRET='hunter2'\n")
    z("jobs", "deploy", "shop", "--env-file", ".env")
    assert z_json("jobs", "enqueue", "shop:variable", "SECRET", "--wait")["result"] == "hunter2"
    assert b"hunter2" not in (Path(client.spec.directory) / "deployments.json").read_bytes()
    odd = client.jobs.options(id="odd").enqueue("shop:variable", "LATER\x1b[2J", b"\xff", float("inf"))
    assert odd.wait(WAIT_S).state == "failed"
    assert "KeyError" in z("jobs", "enqueue", "shop:variable", "LATER", "--id", "later", "--wait", code=10).stderr

    assert [job["id"] for job in z_json("jobs", "list", "failed")["jobs"]] == ["odd", "later"]
    assert z_json("jobs", "show", "odd")["args"] == ["LATER\x1b[2J", "/w==", "inf"]
    shown = z("jobs", "show", "odd").stdout + z("jobs", "list").stdout
    assert "return os.environ[name]" in shown and "\x1b" not in shown
    z("jobs", "show", "absent", code=9)
    z("jobs", "cancel", "odd", "absent", code=9)
    assert z_json("jobs", "cancel", "odd") == {"version": 1, "cancelled": ["odd"], "unchanged": {}}

    Path(".env").write_text("LATER=there\n")
    z("jobs", "deploy", "shop")  # keeps the file
    assert z_json("jobs", "retry", "--all")["retried"] == ["later"]
    assert client.jobs.get("later").result(WAIT_S) == "there"
    assert z_json("jobs", "retry", "later", code=6)["unchanged"] == {"later": "done"}
    z("jobs", "undeploy", "other", code=2)
    assert z_json("jobs", "undeploy", "shop")["undeployed"] == ["shop"]


def test_run_finishes_its_jobs_at_the_first_signal_and_returns_them_at_the_second(
    client: Client, tmp_path: Path
) -> None:
    finished, returned = (client.jobs.enqueue("shop:hold", str(tmp_path / name)) for name in ("a", "b"))
    command = [*COMMAND, "jobs", "run", "shop", "--json"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None and process.stderr is not None
        try:
            runs_of(tmp_path / "a", 1), runs_of(tmp_path / "b", 1)
            process.send_signal(signal.SIGTERM)
            assert any("Waiting for 2 running jobs" in line for line in process.stderr)
            (tmp_path / "a.go").touch()
            assert finished.result(WAIT_S) == "v1"
            process.send_signal(signal.SIGINT)
            assert process.wait(WAIT_S) == 0
        finally:
            process.kill()
        assert json.loads(process.stdout.read())["module"] == "shop"
    assert (returned.info().state, returned.info().failures) == ("waiting", 0)


def test_a_restored_or_copied_cluster_starts_no_job_runner(client: Client, shared: Cluster, tmp_path: Path) -> None:
    z("jobs", "deploy", "shop")
    client.jobs.options(id="mail", delay=3600).enqueue("shop:version")
    z("backup", "shop.zb")
    z("-c", "restored", "restore", "shop.zb", "--workers", "0")
    restored = Cluster(shared.directory.with_name("restored"))
    try:
        assert z_json("-c", "restored", "jobs", "show", "mail")["state"] == "waiting"
        status = restored.status()
        assert status["job_runners"] == []
        codes = [problem["code"] for problem in status["problem_details"]]
        assert codes == ["job_deployment_inactive", "jobs_without_runner", "job_schedule_not_deployed"]

        restored.down()
        shutil.copy(shared.directory / "deployments.json", restored.directory)  # as `cp -r` would
        status = lifecycle.up("restored", {}, WAIT_S)[0].status()
        assert status["job_runners"] == [] and "is a copy" in status["problems"][0]
    finally:
        restored.down(purge=True)
