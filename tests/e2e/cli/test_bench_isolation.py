"""`bench` touches nothing but the cluster that it measures."""

from __future__ import annotations

import json
import os
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

import zcluster
from tests.e2e.cli.commands import COMMAND
from tests.polling import until
from zcluster.bench.variants import start_private
from zcluster.config import Settings

AT_IMPORT = """import os
open(f"imported-by-{os.getpid()}", "x").close()  # a second import fails
client = zcluster.connect()
client.kv.increment("visits")
def connect(): return client
"""
MODULES = {
    "at import": AT_IMPORT,
    "kept": "import functools\n@functools.cache\ndef connect(): return zcluster.connect()",
    "lazy": "client = zcluster.LazyClient()\ndef connect(): return client",
}


@pytest.fixture(scope="module")
def running() -> Iterator[zcluster.LocalCluster]:
    with zcluster.LocalCluster(1, 1) as started:
        yield started


def bench(directory: Path, module: str, *options: str) -> None:
    (directory / "work.py").write_text(f"import zcluster\n{module}\ndef visit(): connect().kv.increment('visits')")
    words = ["bench", "tasks", "--function=work.py:visit", "--duration=0.3", "--warmup=0", "--callers=1", *options]
    subprocess.run([*COMMAND, *words], cwd=directory, check=True)


@pytest.mark.parametrize(
    ("client", "variable"),
    [
        ("at import", "ZCLUSTER_NAME"),
        ("kept", "ZCLUSTER_DIRECTORY"),
        pytest.param("lazy", "ZCLUSTER_NAME", marks=pytest.mark.deep),
    ],
)
def test_function_uses_each_temporary_cluster(
    running: zcluster.LocalCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, client: str, variable: str
) -> None:
    monkeypatch.setenv(variable, str(running.directory))
    with running.connect() as bystander:
        before = bystander.kv.get("visits")
        bench(tmp_path, MODULES[client], "--vary=workers=1", "--rounds=2")
        assert bystander.kv.get("visits") == before


def test_function_uses_the_chosen_cluster(
    running: zcluster.LocalCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("ZCLUSTER_NAME", "absent")
    bench(tmp_path, MODULES["at import"], "-c", str(running.directory))


def test_temporary_cluster_leaves_an_archive_and_a_port_alone(tmp_path: Path) -> None:
    archive = tmp_path / "archive"
    with socket.create_server(("127.0.0.1", 0)) as taken:
        settings = Settings(nodes=1, workers=0, archive=str(archive), gateway=taken.getsockname()[1])
        with start_private(settings):
            until(lambda: list(archive.glob("zcluster-bench-*/*/*")))
    assert list(archive.iterdir()) == []


def test_temporary_cluster_lives_beside_the_real_ones(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("ZCLUSTER_HOME")
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    with start_private(Settings(nodes=1, workers=0)) as cluster:
        assert cluster.directory.parent == tmp_path / "zcluster" and "ZCLUSTER_HOME" not in os.environ
    assert not cluster.directory.exists()


def test_restarted_cluster_takes_no_archive_from_the_settings(tmp_path: Path) -> None:
    (tmp_path / "zcluster.toml").write_text('archive = "archive"\nnodes = 1')
    words = "bench kv --engine raft --restart --requests 16 --warmup 0 --json"
    done = subprocess.run([*COMMAND, *words.split()], cwd=tmp_path, capture_output=True, check=True)
    printed = json.loads(done.stdout)
    assert printed["restart_ms"] > 0 and printed["settings"]["nodes"] == 1
    assert not (tmp_path / "archive").exists()


def test_gateway_takes_the_port_that_vary_names() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        words = f"bench kv --vary nodes=1 --vary gateway={port} --rounds 1 --duration 100ms"
        run = subprocess.run([*COMMAND, *words.split()], capture_output=True, text=True, timeout=120, check=False)
    assert run.returncode != 0 and str(port) in run.stderr
