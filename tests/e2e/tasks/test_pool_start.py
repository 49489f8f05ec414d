"""A pool's private cluster starts early and is not awaited whole, which changes nothing but the speed."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
from pathlib import Path
from unittest import mock

import psutil
import pytest

import zcluster
from tests.polling import until
from zcluster.admin import for_tasks
from zcluster.config import load_spec
from zcluster.system import control, pool_clusters
from zcluster.transport.cached_reads import table_file


def hold_store(monkeypatch):
    """Make the replica of each new cluster wait for the file `go`."""
    node = str(Path(__file__).with_name("held_node.py"))
    monkeypatch.setattr(control, "COMMANDS", {**control.DEFAULT_COMMANDS, "replica": (node,)})
    monkeypatch.setattr(for_tasks, "USUAL_START_S", 60)


@pytest.fixture
def held_store(monkeypatch, private_home):
    """Yield an executor whose store is held, and the cluster's directory."""
    hold_store(monkeypatch)
    monkeypatch.setattr(for_tasks, "SYSTEM_DIRECTORIES", [private_home])
    with zcluster.Executor(1) as executor:
        yield executor, Path(executor.submit(os.getenv, "ZCLUSTER_DIRECTORY").result())


def release(directory, text=""):
    (directory / "new").write_text(text)
    (directory / "new").rename(directory / "go")


@pytest.mark.medium
def test_tasks_need_no_store_and_its_first_client_waits_for_it(held_store, monkeypatch):
    executor, directory = held_store
    monkeypatch.setattr(pool_clusters, "STORE_S", 60)
    assert executor.submit(abs, -1).result() == 1
    assert not load_spec(directory).created
    release(directory)
    with zcluster.connect(directory) as client:
        assert load_spec(directory).created
        client.kv.put("key", b"value")


def test_the_first_client_of_a_store_that_cannot_start_is_told_why(held_store):
    executor, directory = held_store
    release(directory, "the disk is read-only")
    until((directory / "run" / "n1.error").exists)
    with pytest.raises(zcluster.Degraded, match="the disk is read-only"):
        zcluster.connect(directory)
    assert executor.submit(abs, -1).result() == 1


@pytest.mark.parametrize("name", ["Pool", "Executor"])
def test_a_home_that_the_program_may_remove_is_quiet_once_its_pool_has_started(monkeypatch, private_home, name):
    def release_soon():
        until(lambda: any(private_home.glob("*/run/pool")))
        threading.Timer(0.6, release, [next(private_home.iterdir())]).start()

    hold_store(monkeypatch)
    monkeypatch.setattr(pool_clusters, "STORE_S", 60)
    monkeypatch.setattr(pool_clusters, "FIRST_ENTRY_S", 60)
    threading.Thread(target=release_soon).start()
    with getattr(zcluster, name)(1) as pool:
        assert list(pool.map(abs, [-1])) == [1]
        (directory,) = private_home.iterdir()
        assert list(directory.glob("run/*.changes"))  # the last file that a new store creates
        assert load_spec(directory).created


@pytest.mark.medium
def test_a_pool_in_a_directory_of_the_system_does_not_wait_for_its_store(monkeypatch, private_home):
    hold_store(monkeypatch)
    monkeypatch.setattr(for_tasks, "SYSTEM_DIRECTORIES", [private_home])
    with mock.patch.object(pool_clusters, "wait_for_last_file") as wait, zcluster.Pool(1) as pool:
        directory = Path(pool.apply(os.getenv, ["ZCLUSTER_DIRECTORY"]))
        assert not load_spec(directory).created
        release(directory)
    wait.assert_not_called()


def test_mocks_of_sleep_and_glob_do_not_see_the_wait_for_the_store(monkeypatch, held_store):
    spec = load_spec(held_store[1])
    monkeypatch.setattr(pool_clusters, "STORE_S", 0.05)
    monkeypatch.setattr(pool_clusters, "FIRST_ENTRY_S", 0.05)
    with mock.patch("time.sleep") as sleep, mock.patch("pathlib.Path.glob") as glob:
        pool_clusters.wait_for_last_file(spec)
    assert (sleep.call_count, glob.call_count) == (0, 0)


def test_a_cluster_that_is_closed_before_it_is_ready_leaves_nothing(private_home):
    children = set(psutil.Process().children())
    for_tasks.TaskCluster(1, 2, needs_zygote=True).close()
    assert set(psutil.Process().children()) <= children
    assert list(private_home.iterdir()) == []


@pytest.mark.parametrize("name", ["Pool", "Executor"])
def test_the_import_is_light_and_keeps_the_place_of_the_exit_handlers(name):
    program = Path(__file__).with_name("late_exit_handler.py")
    done = subprocess.run([sys.executable, program, name], capture_output=True, text=True, timeout=120, check=False)
    assert (done.stdout, done.stderr) == ("b'value'\n", "")


def test_the_wait_for_a_stores_last_file_outlasts_its_creation(monkeypatch, tmp_path):
    monkeypatch.setattr(pool_clusters, "FIRST_ENTRY_S", 60)
    table = tmp_path / table_file.relative_path("id")
    table.parent.mkdir()
    threading.Timer(0.05, table.touch).start()
    pool_clusters.wait_for_last_file(mock.Mock(created=True, path=tmp_path))
    assert table.exists()
