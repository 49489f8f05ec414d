"""Clusters made from archives: the stored sample of each format, and the manual's drills."""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

import zcluster
from tests.e2e.cli.commands import z, z_json
from tests.e2e.manual.pages import ROOT, blocks, paste
from tests.unit.admin.archive.recorder import Recorder
from zcluster.admin.archive.format import ARCHIVE_FORMAT
from zcluster.base.wire import OP_DELETE, OP_PUT
from zcluster.gateway.tokens import PREFIX
from zcluster.machines.streams.operations import CONFIGURE
from zcluster.storage.backup_file import open_backup
from zcluster.storage.disk import PosixDisk

ZCLUSTER = [sys.executable, "-m", "zcluster"]
RECORDS = [b"%03d" % number * 300 for number in range(100)]
BEFORE_THE_DELETION = {1: "2026-12-28T13:34:02+01:00"}
"""For each format, a time in its sample after which the invoices were deleted and ten records were trimmed."""


@pytest.mark.parametrize("number", range(1, ARCHIVE_FORMAT + 1))
def test_a_stored_archive_opens_whole(number: int, tmp_path: Path) -> None:
    subprocess.run(["tar", "xf", ROOT / f"tests/data/archive-format-{number}.tar.gz", "-C", tmp_path], check=True)
    archive = tmp_path / "archive"
    before = {path: path.stat().st_mtime_ns for path in archive.rglob("*")}
    try:
        subprocess.run([*ZCLUSTER, "restore", archive, "--at", BEFORE_THE_DELETION[number]], check=True)
        with zcluster.connect() as client:
            assert [client.kv.get(f"invoice/{invoice}") for invoice in range(3)] == [b"paid"] * 3
            assert 86_000 < client.kv.ttl("session") <= 86_400
            assert [record.value for record in client.stream("orders").read(0)] == RECORDS
    finally:
        subprocess.run([*ZCLUSTER, "--yes", "down", "--all", "--purge"], check=True)
    with zcluster.LocalCluster(nodes=1, workers=0, restore=archive) as latest, latest.connect() as client:
        assert not client.kv.list("invoice/")
        assert [record.value for record in client.stream("orders").read()] == RECORDS[10:]
        assert [job.info().state for job in client.jobs.list()] == ["waiting"]
    assert {path: path.stat().st_mtime_ns for path in archive.rglob("*")} == before


def test_a_stored_archive_whose_base_has_a_history_opens_whole(tmp_path: Path) -> None:
    subprocess.run(["tar", "xf", ROOT / "tests/data/archive-of-0.11.0.tar.gz", "-C", tmp_path], check=True)
    archive = tmp_path / "archive"
    (base,) = archive.rglob("*.zb")
    with open_backup(PosixDisk(), base) as backup:
        assert backup._checkpoint.meta.history is not None
    subprocess.run([*ZCLUSTER, "archive", archive, "--verify"], check=True)
    with zcluster.LocalCluster(workers=0, restore=archive) as cluster, cluster.connect() as client:
        client.kv.put("new", b"3")
        assert client.kv.list("") == {"in/base": b"1", "in/log": b"2", "new": b"3"}


@pytest.mark.medium(guide="backup.md")
def test_the_drills_bring_deleted_keys_and_a_lost_cluster_back(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    (tmp_path / "zcluster.toml").write_text("nodes = 1\nworkers = 0\n")
    _, *drills = blocks("docs/backup.md", "sh")  # the first block makes a backup file
    output, failed = paste(drills, tmp_path)
    assert failed == [], output
    assert "\nadmin" in output and "\npaid" in output


@pytest.fixture
def old_archive(tmp_path: Path) -> Recorder:
    """An archive of years ago. Its stream keeps records for an hour, and its last entry removes one of two tokens."""
    archive = Recorder(tmp_path / "archive")
    archive.write([CONFIGURE.code, "orders", 3_600_000, None, None])
    archive.write(*([OP_PUT, PREFIX + name, b"1"] for name in ("kept", "leaked")))
    archive.base()
    archive.work(5)
    archive.write([OP_DELETE, PREFIX + "leaked"])
    archive.log()
    return archive


@pytest.mark.medium
def test_a_restore_keeps_old_records_until_the_printed_trim_and_no_removed_token(old_archive: Recorder) -> None:
    before = str(old_archive.applied.index - 1)
    try:
        restored = z_json("restore", str(old_archive.root), "--index", before, "-n", "1", "-w", "0")
        with zcluster.connect() as client:
            assert list(client.kv.list(PREFIX)) == [PREFIX + "kept"]
            orders = client.stream("orders")
            orders.append(b"new")  # an append applies the retention
            assert (orders.info().first, orders.info().max_age) == (0, 3600)
            (trim,) = restored["trim_commands"]
            z(*shlex.split(trim[trim.index("streams trim") :]))
            assert [record.value for record in orders.read()] == [b"new"]
    finally:
        z("down", "--purge")


def test_a_private_cluster_keeps_old_records_and_no_removed_token(old_archive: Recorder, tmp_path: Path) -> None:
    with zcluster.LocalCluster(1, 0, restore=old_archive.root) as first, first.connect() as client:
        first.backup(tmp_path / "backup")
        client.kv.delete(PREFIX + "kept")
        with zcluster.LocalCluster(1, 0, restore=tmp_path / "backup") as second, second.connect() as again:
            again.stream("orders").append(b"new")
            assert (again.stream("orders").info().first, again.kv.list(PREFIX)) == (0, {})
