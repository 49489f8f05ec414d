"""Clusters on volumes, which have a `lost+found` at their top."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import pytest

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
