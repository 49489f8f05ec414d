"""A running cluster under the real logrotate, with the configuration that the manual shows."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

import zcluster
from tests.polling import until
from zcluster import events
from zcluster.admin.deploying.deploy import deploy
from zcluster.cli.observe.logs import Follower, log_files

LOGROTATE = shutil.which("logrotate", path=f"{os.environ['PATH']}:/usr/sbin")
MANUAL = Path(__file__).parents[3] / "docs" / "monitoring.md"
MODULE = """
import zcluster

@zcluster.job(overlap=2)
def say(text):
    print(text)
"""


def rotate(logs: Path, mode: str, folder: Path) -> None:
    (recipe,) = re.findall(r"```logrotate\n(.*?)```", MANUAL.read_text(), re.DOTALL)
    configuration = folder / "logrotate.conf"
    configuration.write_text(recipe.replace("create", mode).replace("/srv/zcluster/default/logs", str(logs)))
    configuration.chmod(0o600)
    subprocess.run([LOGROTATE, "--force", "--state", folder / "state", configuration], check=True)
    archives = list(logs.glob("*.gz"))
    assert archives
    for archive in archives:  # the next rotation has the same date
        archive.unlink()


@pytest.mark.skipif(not LOGROTATE, reason="logrotate is not installed")
def test_logs_go_on_after_each_kind_of_rotation(tmp_path):
    (tmp_path / "talker.py").write_text(MODULE)
    with zcluster.LocalCluster(nodes=1, workers=1) as cluster, cluster.connect() as client:
        deploy(cluster, "talker", directory=tmp_path)
        logs = cluster.directory / "logs"
        follower = Follower(log_files(cluster, []))
        followed = []

        def wait_for(process, text):
            path = logs / f"{process}.log"
            until(lambda: path.exists() and text in path.read_text())
            until(lambda: followed.extend(follower.poll()) or (process, text) in followed)

        for mode in ("copytruncate", "nocreate", "create"):
            rotate(logs, mode, tmp_path)
            client.submit(print, f"task after {mode}").result(60)
            wait_for("n1.w1", f"task after {mode}")
            job = client.jobs.enqueue("talker:say", f"job after {mode}")
            job.result(60)
            wait_for("jobs", f"job after {mode}")
            assert [line.text for line in job.output()] == [f"job after {mode}"]
        cluster.wait_leader().stop()
        assert (logs / "n1.log").read_text()
        assert "died" in [event["event"] for event in events.read(cluster.directory)]
