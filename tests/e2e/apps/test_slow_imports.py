"""A module that cannot be forked is imported by each process, and those imports overlap wherever that is safe."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

import zcluster
from tests.polling import until
from tests.skips import linux_only
from zcluster.admin.deploying.deploy import deploy

pytestmark = linux_only("spares")

WAIT_S = 120
MODULE = """
import os, sys, threading, time
import zcluster

background = threading.Thread(target=threading.Event().wait, name="loader", daemon=True)
background.start()
sys.path.append("added by the import")
with open("imports", "a") as file:
    print(os.getpid(), file=file)
while os.path.exists("hold") and not os.path.exists(f"release.{os.getpid()}"):
    time.sleep(0.01)
if os.path.exists(f"fail.{os.getpid()}"):
    raise OSError("the weights are unreadable")

@zcluster.service(retries=1)
class Model:
    def __init__(self):
        while not os.path.exists("warned"):
            time.sleep(0.01)

    def pid(self):
        assert background.is_alive() and "added by the import" in sys.path
        return os.getpid()

@zcluster.job
def report():
    return background.is_alive()
"""


def importers() -> list[int]:
    return [int(line) for line in Path("imports").read_text().split()]


def runner_pid(cluster: zcluster.LocalCluster) -> int:
    pid = cluster.control.status().job_runners[0].pid
    assert pid is not None
    return pid


def crash_and_hold_imports(cluster: zcluster.LocalCluster) -> None:
    Path("imports").write_text("")
    Path("hold").touch()
    os.kill(runner_pid(cluster), signal.SIGKILL)


def replica_pid(cluster: zcluster.LocalCluster) -> int:
    Path("hold").unlink()
    with cluster.connect() as client:
        return int(client.service("Model", timeout=WAIT_S).pid().result(WAIT_S))


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[zcluster.LocalCluster]:
    """The deploy can end only after its warning has arrived."""
    monkeypatch.chdir(tmp_path)
    Path("slow_app.py").write_text(MODULE)
    with zcluster.LocalCluster(nodes=1, workers=1) as made:
        deploy(made, "slow_app", timeout=WAIT_S, on_warning=Path("warned").write_text)
        yield made


def test_a_deploy_imports_twice_and_later_starts_overlap_their_imports(cluster: zcluster.LocalCluster) -> None:
    assert "loader" in Path("warned").read_text()
    assert len(importers()) == 2

    crash_and_hold_imports(cluster)
    until(lambda: len(importers()) == 3)  # the job runner, the jobs' trial and the replica
    assert replica_pid(cluster) in importers()
    assert len(importers()) == 3

    Path("slow_app.py").write_text(MODULE + "EDITED = True\n")
    crash_and_hold_imports(cluster)
    until(importers)
    first = runner_pid(cluster)
    assert importers() == [first]  # the first import of new code is alone
    Path(f"release.{first}").touch()
    until(lambda: len(importers()) == 3)
    assert replica_pid(cluster) in importers()[1:3]
    with cluster.connect() as client:
        assert client.jobs.enqueue("slow_app:report").result(WAIT_S) is True


@pytest.mark.parametrize("mishap", ["killed", "raised"])
@pytest.mark.deep(keep=["killed"])
def test_a_start_outlasts_the_loss_of_its_spares(cluster: zcluster.LocalCluster, mishap: str) -> None:
    crash_and_hold_imports(cluster)
    until(lambda: len(importers()) == 3)
    spares = set(importers()) - {runner_pid(cluster)}
    for pid in spares:
        if mishap == "killed":
            os.kill(pid, signal.SIGKILL)
        else:
            Path(f"fail.{pid}").touch()
    assert replica_pid(cluster) not in spares
