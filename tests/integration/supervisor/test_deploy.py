"""A deploy's steps in the supervisor, with stand-ins for the processes. The tests write the job runners' reports."""

from __future__ import annotations

import errno
import os
import signal
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from zcluster.admin import directory
from zcluster.base.types import MS
from zcluster.config import ClusterSpec, make_settings
from zcluster.errors import Conflict, InvalidInput, Timeout
from zcluster.supervisor.children import Child, ChildProcesses
from zcluster.supervisor.deploy import Deployer
from zcluster.supervisor.restart import IMPORT_AGAIN_MS
from zcluster.system import deployments
from zcluster.system.deployments import Deployment, Report

pytestmark = pytest.mark.medium

SLEEP = ("-S", "-c", "import time; time.sleep(600)")
SHOP = Deployment(module="shop", directory="/")
IMPORTED = Report(functions=("shop:send",))


class Supervisor:
    """A fleet and its deployer. It also stands in for the control socket, and keeps the replies."""

    def __init__(self, spec: ClusterSpec) -> None:
        self.path = spec.path
        self.fleet = ChildProcesses(spec, owner=None, commands=dict.fromkeys(("jobs", "replica", "router"), SLEEP))
        requests: Any = self
        self.deployer = Deployer(self.fleet, requests, note=lambda event, child=None, **facts: None)
        self.replies: list[Any] = []
        self.client_waits = True

    def reply(self, client: bytes, answer: object) -> None:
        self.replies.append(answer)

    refuse = reply

    def progress(self, client: bytes, steps: object) -> bool:
        return self.client_waits

    def deploy(self, report: Report | None, timeout_s: float = 600, deployment: Deployment = SHOP) -> Child:
        self.deployer.deploy(b"client", deployment, timeout_s)
        candidate = self.fleet.job_runners()[-1]
        if report is not None:
            deployments.write_report(self.path, candidate.name, report)
        self.deployer.turn()
        return candidate

    def collect(self, child: Child) -> int | None:
        """Wait for a child's exit, and return its exit code."""
        assert child.process is not None and child.process.exited(60)
        self.fleet.collect(child, time.monotonic_ns())
        return child.exit_code

    def saved(self) -> list[str]:
        return [deployment.name for deployment in deployments.read(self.path)]


@pytest.fixture
def supervisor(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Supervisor]:
    monkeypatch.setenv("ZCLUSTER_HOME", str(tmp_path / "home"))
    monkeypatch.setenv("ZCLUSTER_SOCKETS", str(tmp_path))
    made = Supervisor(directory.create("c", make_settings(nodes=1, workers=0)))
    yield made
    made.fleet.stop_all(0)
    for child in made.fleet.living():
        made.collect(child)


def test_the_old_job_runner_retires_only_after_the_new_one_has_imported(supervisor: Supervisor) -> None:
    old = supervisor.deploy(IMPORTED)
    new = supervisor.deploy(None)
    assert supervisor.saved() == [old.name]
    with pytest.raises(Conflict, match="is being deployed"):
        supervisor.deploy(None)

    deployments.write_report(supervisor.path, new.name, IMPORTED)
    supervisor.deployer.turn()

    assert supervisor.saved() == [new.name]
    assert supervisor.fleet.describe_job_runner(old)["state"] == "retiring"
    assert supervisor.collect(old) == -deployments.RETIRE
    assert supervisor.fleet.job_runners() == [new]


@pytest.mark.parametrize("mishap", ["error", "exit", "timeout", "interrupt", "full disk"])
def test_a_failed_deploy_changes_nothing(supervisor: Supervisor, mishap: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def full_disk(*arguments: object) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    old = supervisor.deploy(IMPORTED)
    supervisor.client_waits = mishap != "interrupt"
    if mishap == "full disk":
        monkeypatch.setattr(deployments, "save", full_disk)
    report = {"error": Report(error="no"), "exit": None, "timeout": None}.get(mishap, IMPORTED)
    candidate = supervisor.deploy(report, timeout_s=0 if mishap == "timeout" else 600)
    if mishap == "exit":
        assert candidate.process is not None
        candidate.process.signal(signal.SIGKILL)
    assert supervisor.collect(candidate) == -signal.SIGKILL
    supervisor.deployer.turn()

    assert type(supervisor.replies[1]) is {"timeout": Timeout, "interrupt": Conflict}.get(mishap, InvalidInput)
    assert supervisor.saved() == [old.name]
    assert supervisor.fleet.job_runners() == [old]
    assert old.process is not None and not old.process.exited()


def test_a_deploy_that_times_out_names_the_slow_service(supervisor: Supervisor) -> None:
    supervisor.deploy(Report(preparing=("service Model",), warnings=("it imports again",)), timeout_s=0)
    assert "it imports again" in str(supervisor.replies[0])
    assert "starting the service Model took more than 0 s" in str(supervisor.replies[0])
    assert supervisor.saved() == []


def test_only_a_crash_counts_as_a_restart_and_towards_the_back_off(supervisor: Supervisor) -> None:
    runner = supervisor.deploy(IMPORTED)

    def counts_after_next_start() -> tuple[int, int]:
        supervisor.collect(runner)
        assert runner in supervisor.fleet.start_due(runner.restart_at or 0)
        return runner.restarts, runner.quick_deaths

    assert runner.process is not None
    runner.process.signal(signal.SIGKILL)
    assert counts_after_next_start() == (1, 1)
    supervisor.fleet.ask_to_stop(runner, None)
    assert counts_after_next_start() == (1, 0)
    supervisor.fleet.kill(runner, signal.SIGKILL)
    assert counts_after_next_start() == (2, 0)


def test_a_successor_keeps_the_deployed_job_runner_and_retires_a_candidate(supervisor: Supervisor) -> None:
    deployed, candidate = supervisor.deploy(IMPORTED), supervisor.deploy(None)
    successor = Supervisor(supervisor.fleet.spec)

    adopted = successor.fleet.adopt(time.monotonic_ns())

    assert [(child.name, successor.fleet.wanted(child)) for child in adopted] == [("jobs.1", True), ("jobs.2", False)]
    assert supervisor.collect(candidate) == -deployments.RETIRE
    assert deployed.process is not None and not deployed.process.exited()
    for child in adopted:
        assert child.process is not None
        child.process.close()


def test_a_module_that_no_longer_imports_is_reported_and_tried_again_later(supervisor: Supervisor) -> None:
    runner = supervisor.deploy(IMPORTED)
    deployments.write_report(supervisor.path, runner.name, Report(error="no database"))
    assert runner.process is not None
    runner.process.signal(signal.SIGKILL)
    before = time.monotonic_ns()
    supervisor.collect(runner)

    described = supervisor.fleet.describe_job_runner(runner)
    assert (described["state"], described["error"]) == ("failed", "no database")
    assert supervisor.fleet.wanted(runner) and (runner.restart_at or 0) >= before + IMPORT_AGAIN_MS * MS


def test_a_deployment_whose_python_is_gone_does_not_hold_up_the_nodes(supervisor: Supervisor) -> None:
    supervisor.fleet.use_deployments((msgspec.structs.replace(SHOP, python="/gone/bin/python", number=1),))
    assert [child.name for child in supervisor.fleet.start_due(0)] == ["n1", "router"]
    assert "/gone/bin/python" in supervisor.fleet.describe_job_runner(supervisor.fleet.children["jobs.1"])["error"]


def test_down_stops_the_nodes_after_the_job_runners(supervisor: Supervisor) -> None:
    runner = supervisor.deploy(IMPORTED)
    replica, _ = supervisor.fleet.start_due(0)

    supervisor.fleet.stop_all(600)

    assert not replica.asked_to_die
    assert supervisor.collect(runner) == -signal.SIGTERM
    assert supervisor.collect(replica) == -signal.SIGTERM


def test_a_deployment_that_an_earlier_release_stored_is_kept(supervisor: Supervisor) -> None:
    stored = {"module": "shop", "directory": "/", "paths": [], "python": "", "env_file": None}
    content = {"inode": supervisor.path.stat().st_ino, "deployments": [stored | {"number": 1, "deployed_ms": 5}]}
    (supervisor.path / deployments.FILE).write_bytes(msgspec.json.encode(content))
    assert deployments.read(supervisor.path) == (Deployment(module="shop", directory="/", number=1, deployed_ms=5),)


def test_the_record_has_the_declarations_however_many_they_are(supervisor: Supervisor) -> None:
    functions = tuple(f"shop:function_{number}" for number in range(20_000))  # too many for a command line
    child = supervisor.deploy(Report(functions=functions, services=("Model",)))
    assert deployments.read(supervisor.path)[0].declared == deployments.Declared(
        functions=functions, services=("Model",)
    )
    supervisor.fleet.kill(child, signal.SIGKILL)
    supervisor.collect(child)
    supervisor.fleet.start(child, time.monotonic_ns())
    assert supervisor.fleet.describe_job_runner(child)["services"] == ("Model",)


def test_a_shutdown_refuses_the_deploy_that_is_under_way(supervisor: Supervisor) -> None:
    candidate = supervisor.deploy(None)
    deployments.write_report(supervisor.path, candidate.name, IMPORTED)
    supervisor.fleet.stop_all(600)
    supervisor.deployer.turn()
    assert "is shutting down, so shop was not deployed" in str(supervisor.replies[0])
    assert supervisor.saved() == []


def test_a_service_may_be_deployed_again_but_not_by_another_module(supervisor: Supervisor) -> None:
    for _ in range(2):
        supervisor.deploy(Report(services=("Model",)))
    rival = supervisor.deploy(Report(services=("Model",)), deployment=Deployment(module="blog", directory="/"))
    assert "the service Model is already deployed with shop" in str(supervisor.replies[-1])
    assert supervisor.saved() == ["jobs.2"]
    assert supervisor.collect(rival) == -signal.SIGKILL


def test_undeploying_a_module_whose_job_runner_is_dead_frees_its_slot(supervisor: Supervisor) -> None:
    runner = supervisor.deploy(IMPORTED)
    supervisor.fleet.kill(runner, signal.SIGKILL)
    supervisor.collect(runner)
    supervisor.deployer.undeploy(b"client", ["shop"])
    assert supervisor.replies[-1] == {"modules": ["shop"], "retiring": []}
    assert (supervisor.saved(), supervisor.fleet.job_runners()) == ([], [])
