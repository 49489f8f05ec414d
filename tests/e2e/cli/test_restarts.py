"""Commands that restart processes report success only when these work again, and fail no job with `rerun=False`."""

from __future__ import annotations

import json
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

import zcluster
from tests.e2e.cli.commands import COMMAND, z, z_json
from tests.polling import until
from zcluster.admin.settings import change_setting
from zcluster.system import deployments

WAIT_S = 120
SHOP = """
import os, pathlib, sys, time
import zcluster

DATABASE = os.environ["DATABASE"]
if DATABASE == "crash":
    os._exit(3)

@zcluster.job(rerun=False)
def charge():
    pathlib.Path("begun").touch()
    while not os.path.exists("go"):
        time.sleep(0.02)
    return "charged"

@zcluster.job
def environment():
    return [DATABASE, sys.flags.hash_randomization, os.environ["PATH"].count("/shop/bin")]

@zcluster.service
class Prices:
    def __init__(self):
        assert DATABASE != "empty", "no prices"

    def database(self):
        return DATABASE
"""
SLOW_WORKERS = """
import sys, time

if "zcluster.tasks.worker" in sys.orig_argv:
    time.sleep(2)
"""


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[zcluster.LocalCluster]:
    """The cluster that commands choose. The current directory has the module `shop` and its environment file."""
    monkeypatch.chdir(tmp_path)
    Path("shop.py").write_text(SHOP)
    Path(".env").write_text("DATABASE=old")
    with zcluster.LocalCluster(nodes=1, workers=1, data_dir=tmp_path / "data") as cluster:
        monkeypatch.setenv("ZCLUSTER_DIRECTORY", str(cluster.directory))
        yield cluster


def test_restart_jobs_succeeds_only_when_the_module_runs_again(cluster: zcluster.LocalCluster) -> None:
    pid = z_json("deploy", "shop", "--env-file", ".env")["pid"]
    Path(".env").write_text("DATABASE new")
    assert "line 1" in z("restart", "jobs", code=2).stderr
    assert cluster.status()["job_runners"][0]["pid"] == pid

    for line, cause in [("DATABASE=empty", "no prices"), ("DATABASE=crash", "exit 3"), ("DATABSE=new", "KeyError")]:
        Path(".env").write_text(line)
        said = z("restart", "jobs", code=4).stderr
        assert cause in said and "✓" not in said
    z("start", "jobs", code=4)

    Path(".env").write_text("DATABASE=new")
    assert z_json("restart", "jobs")["restarted"] == ["jobs.1"]
    assert z_json("apps")["apps"][0]["state"] == "running"
    with cluster.connect() as client:
        assert client.service("Prices").database().result(WAIT_S) == "new"


def test_commands_report_what_became_of_other_processes(cluster: zcluster.LocalCluster) -> None:
    z("restart", "router", "n1.w1")
    assert cluster.status()["state"] == "healthy"
    assert "starts it again at once" in z("stop", "router").stderr
    z("stop", "n1")
    assert "its node is down" in z("restart", "n1.w1", code=6).stderr
    shutil.rmtree(cluster.spec.data_directory("n1"))
    assert "n1 cannot start" in z("start", "n1", code=4).stderr


def test_a_node_counts_as_started_when_its_workers_are_back(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "sitecustomize.py").write_text(SLOW_WORKERS)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=":")
    with zcluster.LocalCluster(nodes=1, workers=1) as cluster:
        for commands in (["restart"], ["stop", "start"]):
            for command in commands:
                z("-c", str(cluster.directory), command, "n1")
            router = cluster.ask_status(["router"]).router
            assert router is not None and len(router.workers) == 1


@pytest.mark.parametrize(("setting", "value"), [("attempts_max", 5), ("worker_memory_bytes", 1 << 32)])
def test_a_setting_waits_for_a_job_that_must_not_run_twice(
    cluster: zcluster.LocalCluster, setting: str, value: int
) -> None:
    z("deploy", "shop", "--env-file", ".env")
    with cluster.connect() as client:
        job = client.jobs.enqueue("shop:charge")
        until(Path("begun").exists)
        change = change_setting(cluster, setting, value, lambda name, seconds: None, lambda work: Path("go").touch())
        assert job.result(WAIT_S) == "charged"
    assert "jobs.1" in change.restarted
    assert cluster.status()["problems"] == []


@pytest.mark.parametrize(("command", "options"), [("restart jobs", "--workers default=1"), ("stop n1", "")])
def test_a_command_says_that_it_interrupts_a_job_that_must_not_run_twice(
    cluster: zcluster.LocalCluster, command: str, options: str
) -> None:
    z("deploy", "shop", "--env-file", ".env", *options.split())
    z("jobs", "enqueue", "shop:charge")
    until(Path("begun").exists)
    assert "rerun=False" in z(*command.split()).stderr


def test_a_removed_worker_waits_for_a_job_that_must_not_run_twice(cluster: zcluster.LocalCluster) -> None:
    def release_job(step: str) -> None:
        if "must not run twice" in step:
            Path("go").touch()

    z("deploy", "shop", "--env-file", ".env")
    with cluster.connect() as client:
        job = client.jobs.enqueue("shop:charge")
        until(Path("begun").exists)
        cluster.scale_workers(0, progress=release_job)
        assert job.result(WAIT_S) == "charged"


def test_an_env_file_applies_from_the_start_of_python(cluster: zcluster.LocalCluster) -> None:
    Path(".env").write_text("ROOT=data\nDATABASE=${ROOT}/db\nPYTHONHASHSEED=0\nPATH=/shop/bin:${PATH}\n")
    options = ("shop", "--env-file", ".env")
    with cluster.connect() as client:

        def environment() -> object:
            return client.jobs.enqueue("shop:environment").result(WAIT_S)

        with subprocess.Popen([*COMMAND, "jobs", "run", *options]) as foreground:
            try:
                assert environment() == ["data/db", 0, 1]
            finally:
                foreground.terminate()
        assert z_json("deploy", *options)["warnings"] == []
        assert environment() == ["data/db", 0, 1]
        z("deploy", "shop", "--no-expand-env")
        assert "--no-expand-env" in z("deploy", "shop").stderr
        assert environment() == ["${ROOT}/db", 0, 1]


def test_a_deployment_of_0_12_0_expands_its_env_file_from_its_next_deploy_on(cluster: zcluster.LocalCluster) -> None:
    Path(".env").write_text("ROOT=data\nDATABASE=${ROOT}/db\n")
    z("deploy", "shop", "--env-file", ".env", "--no-expand-env")
    cluster.close()
    stored = json.loads((cluster.directory / deployments.FILE).read_text())
    assert stored["deployments"][0].pop("literal_env")
    (cluster.directory / deployments.FILE).write_text(json.dumps(stored))
    with zcluster.LocalCluster(data_dir=cluster.directory) as again, again.connect() as client:
        assert client.jobs.enqueue("shop:environment").result(WAIT_S)[0] == "${ROOT}/db"
        z("deploy", "shop")
        assert client.jobs.enqueue("shop:environment").result(WAIT_S)[0] == "data/db"
