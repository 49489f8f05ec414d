"""Clusters on volumes, which have a `lost+found` at their top."""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
from pathlib import Path

import pytest

import zcluster
from tests.e2e.cli.commands import z, z_json
from zcluster.admin import lifecycle


def mount(place: Path) -> Path:
    """Make a directory look like the top of a volume. Return a file that `fsck` has found there."""
    found = place / "lost+found" / "#12"
    found.parent.mkdir(parents=True)
    found.write_text("saved")
    return found


@pytest.mark.medium
def test_volume_is_empty_for_up_and_restore_and_after_a_purge(private_home: Path, tmp_path: Path) -> None:
    volume, backup = private_home / "default", str(tmp_path / "backup.zb")
    found = [mount(private_home), mount(volume)]
    z("up", "-n", "1", "-w", "0")
    z("put", "k", "v")
    z("backup", backup)
    for _ in range(2):
        z("down", "--purge")
        assert (os.listdir(volume), lifecycle.clusters()) == (["lost+found"], [])
    z("restore", backup)
    assert z("get", "k").stdout == "v"
    z("down", "--purge")
    assert [path.read_text() for path in found] == ["saved"] * 2


def test_wipe_and_purge_keep_what_is_found_on_a_node_s_volume(private_home: Path) -> None:
    data = private_home / "default" / "data"
    found = [mount(data)]
    z("up", "-w", "0")
    z("put", "k", "v")
    z("stop", "n3")
    shutil.rmtree(data / "n3")
    found.append(mount(data / "n3"))
    z("start", "n3", "--wipe")
    assert z_json("status", "--wait", "60s")["state"] == "healthy"
    z("down", "--purge")
    assert sorted(path for path in private_home.rglob("*") if path.is_file()) == found


def test_wipe_names_the_link_that_it_replaces(private_home: Path, tmp_path: Path) -> None:
    link, disk = private_home / "default/data/n3", tmp_path / "disk"
    z("up", "-w", "0")
    z("stop", "n3")
    link.symlink_to(shutil.move(link, disk))
    files = sorted(disk.rglob("*"))
    warning = z("start", "n3", "--wipe").stderr
    assert f"{link} is a symbolic link" in warning and f"remain in {disk}" in warning
    assert not link.is_symlink() and sorted(disk.rglob("*")) == files
    z("down", "--purge")


def test_restore_and_recover_keep_the_data_on_a_linked_volume(private_home: Path, tmp_path: Path) -> None:
    link, volume = private_home / "default", tmp_path / "volume"
    with zcluster.LocalCluster(1, 0) as original, original.connect() as client:
        client.kv.put("k", b"v")
        original.backup(tmp_path / "backup")
    (volume / "shop").mkdir(parents=True)
    link.symlink_to(volume / "shop")
    try:
        z("restore", str(tmp_path / "backup"))
        z("down")
        kept = Path(z_json("recover", "--force-new", "n1", "--yes")["kept"])
        assert z("get", "k").stdout == "v"
        assert (link.resolve(), kept.parent) == (volume / "shop", volume)
        assert [one["cluster"] for one in lifecycle.clusters()] == ["default", kept.name]
    finally:
        z("down", "--all", "--purge")
    assert not list(volume.iterdir())


def test_recover_refuses_a_linked_node_and_its_advice_works(private_home: Path, tmp_path: Path) -> None:
    link = private_home / "default/data/n1"
    z("up", "-n", "1", "-w", "0")
    z("put", "k", "v")
    z("down")
    link.symlink_to(shutil.move(link, tmp_path / "disk"))
    *_, copy, recover = z("recover", "--force-new", "n1", "--yes", code=6).stderr.splitlines()
    place = str(tmp_path / "new")
    subprocess.run(shlex.split(copy.replace("DIRECTORY", place)), check=True)
    try:
        z("--yes", "-c", place, *recover.partition("DIRECTORY")[2].split())
        assert z("-c", place, "get", "k").stdout == "v"
    finally:
        z("-c", place, "down")
