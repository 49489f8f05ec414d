"""Each file and directory of a running cluster, other than its data, is deleted. Then its processes crash."""

from __future__ import annotations

import os
import shutil
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

import zcluster
from tests.e2e.cli.commands import z, z_json
from tests.e2e.supervisor.conftest import kill_supervisor, pids, started_below, up_and_settled
from tests.polling import until
from zcluster import config
from zcluster.admin import access, lifecycle
from zcluster.admin.cluster import Cluster
from zcluster.errors import Corrupt
from zcluster.system import run_files

SOCKETS, SHARED = "sockets", "shared memory"
MADE_AGAIN = [
    *("logs", "logs/*.log", "logs/events.jsonl", "cluster.json", "deployments.json", "witness", "witness/*"),
    *("run", "run/*.json", "run/wishes", "run/*.task", "run/*.gate", "run/*.alive", "run/*.changes", "run/*.report"),
    *("run/seen", ".create", SOCKETS, f"{SOCKETS}/*", SHARED),
]
NOT_NEEDED = ["keys"]
MODULE = "import zcluster\n\n@zcluster.job\ndef double(number):\n    return 2 * number\n"


@pytest.fixture
def start(private_home: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(access, "RUN_FILE_S", 0.0)
    (tmp_path / "doubling.py").write_text(MODULE)

    def start(*, deploys: bool = True, **settings) -> Cluster:
        cluster = up_and_settled("default", settings)
        if deploys:
            z("deploy", "doubling", "--directory", str(tmp_path))
        cluster.status()
        return cluster

    yield start
    lifecycle.down("default", 0, purge=True)


def paths_of(spec: config.ClusterSpec, pattern: str) -> list[Path]:
    sockets = Path(spec.socket_directory)
    shared = Path(config.shared_directories(spec.path, sockets)[0])
    special = {SOCKETS: [sockets], f"{SOCKETS}/*": sockets.glob("*"), SHARED: [shared]}
    return [path for path in special.get(pattern, spec.path.glob(pattern)) if path.exists()]


def delete(paths: list[Path]) -> None:
    assert paths
    for path in paths:
        shutil.rmtree(path) if path.is_dir() else path.unlink()


def crash_children(cluster: Cluster, before: dict[str, int], names: list[str]) -> None:
    """Kill these, and wait for their successors. No command runs, because one might mend the cluster."""
    for name in names:
        os.kill(before[name], signal.SIGKILL)
    until(lambda: all(pids(cluster).get(name, before[name]) != before[name] for name in names))


def check_serving(cluster: Cluster) -> None:
    assert z_json("status", "--strict", "--wait", "60s")["state"] == "healthy"
    with cluster.connect() as client:
        client.kv.put("k", b"v", timeout=60)
        assert client.submit(len, bytes(4 << 20)).result(60) == 4 << 20


def test_the_sweep_leaves_out_no_file(start) -> None:
    spec = start().spec
    swept = {path for pattern in (*MADE_AGAIN, *NOT_NEEDED, "lock") for path in paths_of(spec, pattern)}
    assert {path for path in spec.path.rglob("*") if not path.is_relative_to(spec.path / "data")} <= swept


@pytest.mark.medium(only=["logs"])
@pytest.mark.parametrize("pattern", [*MADE_AGAIN, *NOT_NEEDED])
def test_cluster_outlasts_the_deletion_and_then_crashes(start, pattern: str) -> None:
    cluster = start()
    spec, before = cluster.spec, pids(cluster)
    delete(paths_of(spec, pattern))
    crash_children(cluster, before, ["n1", "router", "n2.w1"])
    if pattern in ("cluster.json", "deployments.json"):  # only this supervisor can write them
        until(lambda: paths_of(spec, pattern))
    with cluster.connect() as client:
        client.kv.put("k", b"v", timeout=60)
    until(lambda: run_files.is_supervised(spec.path))
    kill_supervisor(cluster)
    check_serving(cluster)
    until(lambda: [runner["state"] for runner in cluster.status()["job_runners"]] == ["running"])
    assert pattern in NOT_NEEDED or paths_of(spec, pattern)


@pytest.mark.parametrize("pattern", ["logs", "run", "run/*", "witness", "lock", SOCKETS])
def test_status_mends_a_cluster_whose_supervisor_has_died_first(start, pattern: str) -> None:
    cluster = start(deploys=False)
    kill_supervisor(cluster)
    delete(paths_of(cluster.spec, pattern))
    check_serving(cluster)


@pytest.mark.parametrize("pattern", ["run", "run/*"])
def test_down_stops_a_cluster_without_run_files(start, private_home: Path, pattern: str) -> None:
    delete(paths_of(start(deploys=False).spec, pattern))
    z("down")
    until(lambda: not started_below(private_home))


def test_new_run_directory_admits_the_group_and_keeps_a_node_down(start) -> None:
    cluster = start(deploys=False, group=str(os.getegid()))
    cluster.stop("n3")
    run, before = cluster.directory / "run", pids(cluster)
    mode = run.stat().st_mode
    delete([run])
    crash_children(cluster, before, ["n1"])
    assert run.stat().st_mode == mode
    cluster.wait_leader()  # under a short path, the sockets were in `run` too, and the supervisor must renew them
    kill_supervisor(cluster)
    cluster.wait_leader()
    assert not cluster.nodes["n3"].alive


def test_private_cluster_keeps_its_owner(private_home: Path) -> None:
    with zcluster.LocalCluster(nodes=1, workers=0) as cluster:
        owner = cluster.directory / "run/owner"
        content, before = owner.read_text(), pids(cluster)
        owner.unlink()
        crash_children(cluster, before, ["n1"])
        until(owner.exists)
        assert owner.read_text() == content


def test_without_its_lock_a_cluster_ends_and_nothing_is_made_again(start, private_home: Path) -> None:
    cluster = start(deploys=False)
    gone, before = [cluster.directory / name for name in ("lock", "logs")], pids(cluster)
    delete(gone)
    os.kill(before["n1"], signal.SIGKILL)
    until(lambda: not started_below(private_home))
    assert not any(path.exists() for path in gone)
    assert "zcluster up" in "".join(z_json("status", code=3)["fix"])
    z("up")
    check_serving(cluster)


def test_status_names_a_lost_description_and_the_remedy_works(start) -> None:
    cluster = start(deploys=False)
    z("put", "kept", "v")
    with paused_supervisor(cluster):  # else it might write the file before `status` looks
        delete([cluster.directory / "cluster.json"])
        said = z("status", code=3).stderr
    assert "has lost" in said and "cluster.json" in said and "zcluster down` writes the file again" in said
    z("down")
    z("up")
    assert z("get", "kept").stdout == "v"


@pytest.mark.parametrize("pattern", ["keys", "keys/cluster.key"])
def test_status_names_lost_keys_and_the_remedy_works(start, pattern: str) -> None:
    cluster = start(deploys=False, transport="tcp")
    z("put", "kept", "v")
    before = pids(cluster)
    delete(paths_of(cluster.spec, pattern))
    for has_crashed in (False, True):
        if has_crashed:
            for name in ("n1", "router", "n2.w1"):
                os.kill(before[name], signal.SIGKILL)
            kill_supervisor(cluster)
        said = z("status", code=Corrupt.exit_code).stderr
        assert "cluster.key" in said and "`zcluster down` and `zcluster up`" in said
    z("down")
    z("up")
    check_serving(cluster)
    assert z("get", "kept").stdout == "v"


@contextmanager
def paused_supervisor(cluster: Cluster) -> Iterator[None]:
    pid = cluster.identity("supervisor").pid
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)
