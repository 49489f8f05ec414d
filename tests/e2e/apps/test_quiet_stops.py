"""A job runner that is replaced, undeployed, restarted or shut down leaves no record that looks like a crash."""

from __future__ import annotations

from pathlib import Path

import pytest

import zcluster
from tests.polling import until
from zcluster import events
from zcluster.admin.deploying.deploy import deploy, undeploy

PARTS = """
import atexit, os, pathlib, threading, time, zcluster

@zcluster.job
def work() -> None: ...

@zcluster.service(name=__name__)
class Model:
    def answer(self): ...

@zcluster.consumer("orders", group=__name__)
def bill(batch): ...
"""
MODULES = {
    "with_thread": """
threading.Thread(target=threading.Event().wait, name="poller").start()
atexit.register(print, "the exit handler has run")
""",
    "with_destructor": """
class Pool:
    def __del__(self, sleep=time.sleep):
        sleep(60)

time.pool = Pool()
""",
    "with_slow_import": """
while os.path.exists("hold"):
    pathlib.Path("held").touch()
    time.sleep(0.05)
""",
}


def test_requested_stops_are_not_reported_as_crashes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    with zcluster.LocalCluster(nodes=1, workers=1) as cluster:
        names = {}
        for module, source in MODULES.items():
            Path(f"{module}.py").write_text(PARTS + source)
            names[module] = deploy(cluster, module)["name"]

        def reasons(module: str) -> list[str]:
            deaths = [event for event in events.read(cluster.directory) if event["event"] == "died"]
            return [event["reason"] for event in deaths if event["process"] == names[module]]

        undeploy(cluster, ["with_thread", "with_destructor"])
        assert cluster.restart("jobs") == [names["with_slow_import"]]  # the other two are still retiring
        Path("hold").touch()
        cluster.stop(names["with_slow_import"])
        until(Path("held").exists)
        Path("held").unlink()
        cluster.stop(names["with_slow_import"])
        until(Path("held").exists)
        undeploy(cluster)
        until(lambda: not cluster.status()["job_runners"])

        assert reasons("with_thread") == ["exit 0"]
        assert reasons("with_destructor") == ["stopped on request"]
        assert reasons("with_slow_import")[2:] == ["stopped on request"] * 2
        log = (cluster.directory / "logs" / "jobs.log").read_text()
        assert "no longer waits for the thread poller" in log
        assert "the exit handler has run" in log
        assert "Traceback" not in log and "ERROR" not in log
