"""Clusters in a temporary directory outlast the cleaner of systemd. If one is removed all the same, its calls fail."""

from __future__ import annotations

import fcntl
import multiprocessing
import os
import shutil
import subprocess
import tempfile
import threading
from pathlib import Path

import psutil
import pytest

import zcluster
from tests.polling import until
from zcluster.admin import lifecycle
from zcluster.config import load_spec


@pytest.fixture
def temporary(monkeypatch):
    """Yield a directory with a short name, which gets all files and sockets of this test's clusters."""
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        monkeypatch.setenv("ZCLUSTER_HOME", f"{name}/home")
        monkeypatch.setenv("ZCLUSTER_SOCKETS", name)
        yield Path(name)


def is_locked(path):
    descriptor = os.open(path, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    finally:
        os.close(descriptor)
    return False


@pytest.mark.medium
def test_running_cluster_locks_its_directories_as_the_cleaner_asks(temporary):
    lifecycle.up("shop", {"nodes": 1, "workers": 0})
    spec = load_spec(temporary / "home" / "shop")
    try:
        assert is_locked(spec.directory) and is_locked(spec.socket_directory)
    finally:
        lifecycle.down("shop", 10)
    until(lambda: not is_locked(spec.directory))


@pytest.mark.skipif(not shutil.which("systemd-tmpfiles"), reason="needs systemd-tmpfiles")
def test_clusters_outlast_systemds_cleaner(temporary, tmp_path):
    (tmp_path / "clean.conf").write_text(f"d {temporary} - - - 0\n")  # an age of 0 makes every file old
    with (
        zcluster.Executor(1) as pool,
        zcluster.LocalCluster(nodes=1, workers=1) as cluster,
        cluster.connect() as client,
    ):
        pids = [pool.submit(os.getpid).result(), client.submit(os.getpid).result()]
        files = {path for path in temporary.rglob("*") if path.is_socket() or path.name in ("lock", "cluster.json")}
        (temporary / "old").touch()
        subprocess.run(["systemd-tmpfiles", "--clean", tmp_path / "clean.conf"], check=True)
        assert not (temporary / "old").exists()
        assert files <= set(temporary.rglob("*"))
        assert [pool.submit(os.getpid).result(), client.submit(os.getpid).result()] == pids


def block(started):
    started.touch()
    threading.Event().wait()


def remove(path):
    """Remove a directory in which processes may be creating files."""
    until(lambda: shutil.rmtree(path, ignore_errors=True) or not os.path.exists(path))


@pytest.mark.parametrize("imports", [False, True])
def test_executors_calls_fail_once_its_cluster_is_removed(private_home, tmp_path, imports):
    with zcluster.Executor(1, import_script=imports) as pool:
        pool.submit(int).result()
        futures = [pool.submit(block, tmp_path / "started"), pool.submit(int)]
        until((tmp_path / "started").exists)
        remove(private_home)
        for future in futures:
            with pytest.raises(zcluster.NotRunning, match="Create a new pool"):
                future.result(20)
        with pytest.raises(zcluster.NotRunning):
            pool.submit(int).result(20)


def test_calls_fail_if_only_the_lock_is_removed(private_home):
    with zcluster.Executor(1) as pool:
        pid = pool.submit(os.getpid).result()
        next(private_home.glob("*/lock")).unlink()
        until(lambda: not psutil.pid_exists(pid))
        with pytest.raises(zcluster.NotRunning):
            pool.submit(int).result(20)


@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_pools_calls_fail_once_its_cluster_is_removed(private_home, tmp_path, method):
    with zcluster.Pool(1, context=multiprocessing.get_context(method), import_script=True) as pool:
        running = pool.apply_async(block, [tmp_path / "started"])
        until((tmp_path / "started").exists)
        remove(private_home)
        for wait in (running.get, pool.map_async(abs, range(9)).get, pool.imap(abs, range(9)).next):
            with pytest.raises(zcluster.NotRunning):
                wait(20)
        pool.close()
        pool.join()
    with zcluster.Pool(1) as pool:
        assert pool.apply(abs, [-1]) == 1
