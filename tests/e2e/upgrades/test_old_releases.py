"""A running cluster of a release before 0.12.0 can be inspected and stopped. Whatever would change it is refused."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

import zcluster
from tests.e2e.cli.commands import z, z_json
from tests.e2e.releases import Installation, earlier_releases
from tests.polling import until
from zcluster.admin import lifecycle
from zcluster.admin.cluster import Cluster
from zcluster.system import process as system
from zcluster.version import is_too_old

WAIT_S = 120
OLD = [release for release in earlier_releases() if is_too_old(release.number)]
ADVICE = "zcluster down, then zcluster up"
CHANGES = (
    "up",
    "up --gateway 8750",
    "up --archive archive",
    "up --foreground",
    "restart",
    "restart n1",
    "restart router",
    "start",
    "stop n1",
    "scale 5",
    "scale --workers 2",
    "deploy shop",
    "deploy shop --foreground",
    "undeploy shop",
    "config set leases_max 5",
    "config set queue_max 5000",
    "config set archive archive",
    "archive --new-base",
    "gateway --port 0",
    "kill n1",
    "pause n1",
    "partition n1 --persist",
    "slow n1 5ms",
    "power-cut --yes",
    "messages -- true",
    "chaos --every 1s --for 1s",
)
NEWEST_AND_OLDEST = [OLD[0].number, OLD[-1].number]


@pytest.fixture(params=OLD, ids=lambda release: release.number)
def cluster(
    request: pytest.FixtureRequest, tmp_path: Path, private_home: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Cluster]:
    old = Installation(tmp_path / "old")
    old.install_release(request.param)
    monkeypatch.chdir(tmp_path)
    try:
        old.command("up", "--nodes", "3", "--workers", "1", "--wait", "2m")
        old.command("put", "key", "value")
        yield Cluster(private_home / "default")
    finally:
        lifecycle.down("default", 0, purge=True)


def fixes(code: int) -> list[str]:
    return list(z_json("status", code=code)["fix"])


def upgrade(cluster: Cluster) -> None:
    z("down")
    assert list(system.find_processes(cluster.directory)) == []
    z("up", "--wait", "2m")
    assert fixes(code=0) == []
    assert z("get", "key").stdout.strip() == "value"


@pytest.mark.deep(keep=NEWEST_AND_OLDEST)
@pytest.mark.medium(only=[OLD[0].number])
def test_every_change_is_refused_until_down_and_up(cluster: Cluster, tmp_path: Path) -> None:
    def observe() -> object:
        files = sorted(path.name for path in (*tmp_path.iterdir(), *cluster.directory.iterdir()))
        return files, cluster.spec, cluster.identity("supervisor"), cluster.control.processes(), cluster.conditions()

    assert fixes(code=0) == ["zcluster down", "zcluster up"]
    before = observe()
    for command in CHANGES:
        assert ADVICE in " ".join(z(*command.split(), code=6).stderr.split()), command
    node = cluster.nodes["n1"]
    for change in (cluster.up, node.restart, node.kill, node.pause, node.wipe, cluster.workers[0].kill):
        with pytest.raises(zcluster.NotSupported, match=ADVICE):
            change()
    assert observe() == before
    upgrade(cluster)


@pytest.mark.deep(keep=NEWEST_AND_OLDEST)
def test_a_revived_supervisor_starts_nothing_beside_old_processes(cluster: Cluster) -> None:
    for name in ("supervisor", "n3"):
        system.kill_pid(cluster.identity(name).pid)
        until(lambda name=name: cluster.identity(name) is None, WAIT_S)
    survivors = cluster.control.processes()

    assert cluster.status()["fix"] == ["zcluster down", "zcluster up"]

    failures = [event for event in cluster.events() if event["event"] == "start_failed"]
    assert [ADVICE in failure["reason"] for failure in failures] == [True]
    assert cluster.control.processes() == survivors
    z("start", "n3", code=6)
    upgrade(cluster)
