"""The archive through a cluster's life: switching it on and off, its lag in a status, and every way to stop."""

from __future__ import annotations

import itertools
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import zcluster
from tests.e2e.archive.disaster import damage_object, progress_of, running, unmounted, wait_archived
from tests.e2e.archive.model import TIMEOUT_S, archived_state, now_ms
from tests.e2e.cli.commands import COMMAND, in_process, z, z_json
from tests.polling import until
from tests.unit.admin.archive.recorder import Recorder
from zcluster.admin import lifecycle
from zcluster.admin.archive.history import Moment
from zcluster.admin.backups.archive_base import report_damage, take_base
from zcluster.admin.cluster import Cluster
from zcluster.errors import Degraded, InvalidInput, NotRunning, StorageError
from zcluster.metrics.collect import collect
from zcluster.supervisor.children import ChildProcesses
from zcluster.system import archive_progress
from zcluster.system.control import DEFAULT_COMMANDS


@pytest.fixture
def archive(tmp_path: Path) -> Path:
    return tmp_path / "archive"


@pytest.fixture
def cluster(archive: Path) -> Iterator[Cluster]:
    with running("default", nodes=1, archive=archive) as cluster:
        yield cluster


def archived_keys(archive: Path) -> set[str]:
    return set(archived_state(Moment(str(archive)), archive.parent).keys)


def test_down_archives_every_write_although_a_client_goes_on(cluster: Cluster, archive: Path) -> None:
    acknowledged = set()

    def write() -> None:
        for number in itertools.count():
            try:
                client.kv.put(f"keys/{number}", b"", timeout=1)
                acknowledged.add(f"keys/{number}")
            except zcluster.Error:
                if not cluster.running:
                    return

    wait_archived(cluster)
    with cluster.connect() as client, ThreadPoolExecutor(1) as pool:
        writing = pool.submit(write)
        try:
            until(lambda: len(acknowledged) > 50)
        finally:
            cluster.down(TIMEOUT_S, purge=True)
        writing.result()
    assert acknowledged <= archived_keys(archive)


def test_lag_is_known_with_a_frozen_archiver_and_down_replaces_a_dead_one(cluster: Cluster, archive: Path) -> None:
    wait_archived(cluster)
    cluster.pause("archiver")
    assert cluster.status()["archive"]["lag_seconds"] == 0
    with pytest.raises(Degraded, match="resume archiver"):
        take_base(cluster)
    with cluster.connect() as client:
        began_ms = now_ms()
        client.kv.put("keys/old", b"")
        acknowledged_ms = now_ms()
        assert "resume archiver" in z("status").stdout
        client.kv.put("keys/new", b"")
    least_ms = now_ms() - acknowledged_ms
    samples = {sample.metric: sample.value for sample in collect(cluster)}
    assert least_ms <= round(samples["zcluster_archive_lag_seconds"] * 1000) <= now_ms() - began_ms + 1
    assert samples["zcluster_archive_up"] == 0

    for pid in (cluster.control.status().pid, cluster.identity("archiver").pid):
        os.kill(pid, signal.SIGKILL)
    cluster.down(TIMEOUT_S)
    assert archived_keys(archive) == {"keys/old", "keys/new"}
    assert cluster.status()["archive"]["lag_seconds"] == 0


SLOW_GIT = """#!{python}
import os, sys, time, psutil
if "zcluster.admin.archive" in psutil.Process().parent().cmdline() and not os.path.exists({asked!r}):
    os.mkdir({asked!r})
    time.sleep({seconds})
os.execv({git!r}, sys.argv)
"""


def test_down_while_git_is_asked_for_the_version_is_no_upgrade(
    cluster: Cluster, archive: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    wait_archived(cluster)
    cluster.down(TIMEOUT_S)
    git, asked = tmp_path / "git", tmp_path / "asked"
    git.write_text(SLOW_GIT.format(python=sys.executable, asked=str(asked), seconds=TIMEOUT_S, git=shutil.which("git")))
    git.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    lifecycle.up("default", {}, TIMEOUT_S, measured=False)
    until(asked.exists, TIMEOUT_S)
    z("put", "keys/last", "1")
    cluster.down(TIMEOUT_S)
    assert archived_keys(archive) == {"keys/last"}
    assert len(list(archive.rglob("*.zb"))) == 1


def test_purge_keeps_writes_that_could_not_be_archived(cluster: Cluster, archive: Path) -> None:
    wait_archived(cluster)
    with unmounted(archive):
        z("put", "keys/late", "1")
        refused = in_process("down", "--purge", "--yes", "--timeout", "1s")
        assert (refused.returncode, "may NOT be in its archive" in refused.stderr) == (4, True)
        assert [problem["code"] for problem in cluster.status()["problem_details"]][:2] == ["stopped", "archive_behind"]
        lifecycle.up("default", {"archive": archive}, TIMEOUT_S)
    cluster.down(TIMEOUT_S, purge=True)
    assert archived_keys(archive) == {"keys/late"}


@pytest.mark.medium
def test_restore_refuses_the_latest_state_while_the_stopped_original_has_later_writes(
    cluster: Cluster, archive: Path
) -> None:
    z("put", "keys/early", "1")
    wait_archived(cluster)
    with unmounted(archive):
        z("put", "keys/late", "1")
        z("down", "--timeout", "1s", code=4)
    refused = z("-c", "other", "restore", str(archive), code=8)
    assert "may NOT be in its archive" in refused.stderr
    index = refused.stderr.split("--index")[1].split()[0]
    try:
        z("-c", "other", "restore", str(archive), "--index", index)
        assert z("-c", "other", "keys").stdout.split() == ["keys/early"]
    finally:
        lifecycle.down("other", purge=True)
    lifecycle.up("default", {}, TIMEOUT_S)


def test_a_base_is_taken_on_request_after_a_report_of_damage_and_before_a_purge(
    cluster: Cluster, archive: Path
) -> None:
    z("put", "keys/a", "1")
    first = take_base(cluster, timeout=TIMEOUT_S)
    assert list(archive.glob(f"{first.history}/base/{first.entry:020}-*"))
    with unmounted(archive), pytest.raises(StorageError, match="mounted"):
        take_base(cluster, timeout=TIMEOUT_S)
    take_base(cluster, timeout=TIMEOUT_S)

    damage_object(str(archive), "base", "flip")
    assert not report_damage(cluster, "another/history", "a base is damaged")
    assert report_damage(cluster, first.history, "a base is damaged")
    number = archive_progress.read_request(cluster.directory, str(archive)).number
    until(lambda: progress_of(cluster).served_request == number, TIMEOUT_S)
    assert "a known loss" in z("archive", "--verify").stdout

    z("put", "keys/b", "1")
    z("archive", "--new-base")
    for base in archive.glob("*/*/base/*"):
        base.unlink()
    cluster.down(TIMEOUT_S)
    assert archived_keys(archive) == {"keys/a", "keys/b"}
    with pytest.raises(NotRunning, match="stopped"):
        take_base(cluster)
    assert not cluster.status()["archive"]["lag_seconds"]
    assert report_damage(cluster, first.history, "a log is damaged") and cluster.status()["archive"]["lag_seconds"]


def test_a_change_warns_if_the_previous_archive_lacks_writes(cluster: Cluster, archive: Path) -> None:
    wait_archived(cluster)
    with unmounted(archive):
        z("put", "keys/late", "1")
        changed = in_process("config", "set", "archive", f"{archive}-2")
    assert f"may NOT be in the previous archive {archive} (" in changed.stderr
    cluster.down(TIMEOUT_S)
    assert "may NOT" not in in_process("config", "set", "archive", str(archive)).stderr
    assert f"may NOT be in the previous archive {archive} (" in z("up", "--archive", "").stderr


def test_a_private_cluster_changes_its_archive_and_completes_it_on_closing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.chdir(tmp_path)
    with zcluster.LocalCluster(nodes=1, workers=0, archive="first") as cluster, cluster.connect() as client:
        monkeypatch.setenv("ZCLUSTER_NAME", str(cluster.directory))
        wait_archived(cluster)
        client.kv.put("keys/a", b"")
        switched_off = in_process("config", "set", "archive", "")
        assert (switched_off.returncode, "may NOT" in switched_off.stderr) == (0, False)
        assert (cluster.identity("archiver"), cluster.status()["archive"]) == (None, None)
        with pytest.raises(InvalidInput, match="has no archive"):
            take_base(cluster)
        assert in_process("config", "set", "archive", "second").returncode == 0
        client.kv.put("keys/b", b"")
    assert "archive" not in caplog.text
    assert archived_keys(tmp_path / "first") == {"keys/a"}
    assert archived_keys(tmp_path / "second") == {"keys/a", "keys/b"}


@pytest.mark.parametrize("name", ["SIGTERM", "SIGINT"])
@pytest.mark.deep(keep=["SIGTERM"])
def test_a_signal_to_the_foreground_completes_the_archive(cluster: Cluster, archive: Path, name: str) -> None:
    with subprocess.Popen([*COMMAND, "up", "-f"], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as up:
        try:
            assert any("Running in the foreground" in line for line in up.stdout)
            z("put", "keys/last", "1")
        finally:
            up.send_signal(signal.Signals[name])
        assert "the data is kept" in up.stdout.read()
    assert archived_keys(archive) == {"keys/last"}


def test_the_next_supervisor_undoes_an_interrupted_stop(cluster: Cluster) -> None:
    supervisor = cluster.control.ensure()
    supervisor.signal(signal.SIGKILL)
    assert supervisor.exited(TIMEOUT_S)
    supervisor.close()
    dying = ChildProcesses(cluster.spec, owner=None, commands=DEFAULT_COMMANDS)
    adopted = dying.adopt(time.monotonic_ns())
    dying.stop_all(TIMEOUT_S)  # it never collects the archiver, and so never stops the replica
    for child in adopted:
        child.process.close()
    with cluster.connect() as client:
        with pytest.raises(zcluster.Error):
            client.kv.put("refused", b"", timeout=0.2)
        cluster.control.ensure().close()
        client.kv.put("accepted", b"", timeout=TIMEOUT_S)


@pytest.mark.parametrize("is_running", [False, True], ids=["stopped", "running"])
def test_up_takes_the_archive_of_the_settings_until_it_is_switched_off(
    archive: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_running: bool
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("zcluster.toml").write_text('archive = ""')
    try:
        z("up", "-n", "1", "-w", "0")
        z("put", "keys/early", "1")
        if not is_running:
            z("down")
        Path("zcluster.toml").write_text('archive = "archive"\ndurability = "none"')
        report = z_json("up")
        assert (report["archive"], report["archive_changed"]) == (str(archive), is_running)
        assert (report["durability"], report["unused_settings"]) == ("fsync", ["durability"])
        z("config", "set", "archive", "")
        assert archived_keys(archive) == {"keys/early"}
        assert z_json("up")["archive"] is None
    finally:
        z("down", "--timeout", "0")


@pytest.mark.parametrize(
    ("name", "command", "takes_it"),
    [
        ("shop", ["restore", "archive"], True),
        ("drill", ["restore", "archive"], False),
        ("other", ["up", "--archive", ""], False),
    ],
    ids=["restore", "drill", "flag"],
)
def test_a_drill_and_a_flag_keep_the_archive_of_the_settings_away(
    archive: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, command: list[str], takes_it: bool
) -> None:
    Recorder(archive).base()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("ZCLUSTER_NAME", name)
    monkeypatch.setenv("ZCLUSTER_ARCHIVE", str(archive))
    try:
        assert z_json(*command, "-n", "1", "-w", "0")["archive"] is None
        z("down")
        assert z_json("--yes", "recover", "--force-new", "n1")["archive"] is None
        assert bool(z_json("up")["archive"]) == takes_it
    finally:
        z("down", "--timeout", "0")


def test_a_private_cluster_with_an_incomplete_archive_is_removed_unless_its_data_is_kept(tmp_path: Path) -> None:
    with zcluster.LocalCluster(1, 0, archive=tmp_path / "archive") as temporary:
        temporary.down(0, purge=True)
    with zcluster.LocalCluster(1, 0, archive=tmp_path / "archive", data_dir=tmp_path / "kept") as kept:
        with pytest.raises(Degraded, match="may NOT be in its archive"):
            kept.down(0, purge=True)
        assert (temporary.directory.exists(), kept.directory.exists()) == (False, True)
        kept.down(purge=True, accept_loss=True)
    assert not kept.directory.exists()
