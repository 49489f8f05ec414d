"""A command that is short of processor time does not blame the cluster."""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest
import zmq

import zcluster
from tests.e2e.cli.commands import z
from zcluster.admin import operations
from zcluster.admin.access import Access, Replies
from zcluster.client.kv.blocking import KV

LATE_S = 60


@pytest.fixture(scope="module")
def cluster() -> Iterator[zcluster.LocalCluster]:
    with zcluster.LocalCluster(nodes=1, workers=0) as started:
        yield started


@pytest.fixture
def late_wakeups(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make it seem that each wait for a reply has ended a minute late."""
    system_poll = zmq.Poller.poll
    system_clock = time.monotonic
    waits = []

    def poll(poller, timeout=None):
        waits.append(timeout)
        return system_poll(poller, LATE_S * 1000)  # what would have arrived in that minute is there

    monkeypatch.setattr(zmq.Poller, "poll", poll)
    for module in ("system.ask", "admin.operations", "admin.backups.backup"):
        monkeypatch.setattr(f"zcluster.{module}.monotonic", lambda: system_clock() + LATE_S * len(waits))


@pytest.mark.usefixtures("late_wakeups")
def test_a_command_that_wakes_late_still_hears_the_nodes(cluster: zcluster.LocalCluster, tmp_path: Path) -> None:
    assert cluster.status()["quorum"]
    cluster.backup(tmp_path / "backup")
    assert (tmp_path / "backup").exists()


def test_nodes_that_only_answer_late_are_no_lost_quorum(cluster: zcluster.LocalCluster, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(Access, "ask_status", lambda self, names: Replies({}))
    with pytest.raises(zcluster.Timeout, match="short of processor time"):
        cluster.backup(tmp_path / "backup", timeout=0.01)
    with pytest.raises(zcluster.Timeout, match="short of processor time"):
        operations.resolve(cluster, "leader")
    assert "short of processor time" in z("-c", str(cluster.directory), "jobs", code=7).stderr
    monkeypatch.setattr("zcluster.admin.cluster.ask", Mock(return_value={}))
    with pytest.raises(zcluster.Timeout):
        cluster.checkpoint()


def test_a_write_that_was_never_sent_is_no_lost_quorum(cluster: zcluster.LocalCluster, monkeypatch) -> None:
    monkeypatch.setattr(KV, "put", Mock(side_effect=zcluster.NoQuorum("no leader accepted the write in time")))
    assert "has a quorum" in z("-c", str(cluster.directory), "put", "key", "value", code=7).stderr


def test_a_quorum_that_is_lost_is_still_reported(cluster: zcluster.LocalCluster, tmp_path: Path) -> None:
    cluster.pause("n1")
    try:
        with pytest.raises(zcluster.NoQuorum, match="resume n1"):
            cluster.backup(tmp_path / "backup", timeout=0.01)
        z("-c", str(cluster.directory), "put", "key", "value", "--timeout", "0.1", code=5)
    finally:
        cluster.resume("n1")
