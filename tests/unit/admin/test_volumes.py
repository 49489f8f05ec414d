"""What a volume brings with it: `lost+found`, modes that Kubernetes has set, and a directory that cannot be renamed."""

from __future__ import annotations

import os
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from tests.polling import until
from zcluster import config
from zcluster.admin import directory
from zcluster.admin.restoring import recover
from zcluster.errors import Conflict, InvalidInput
from zcluster.system import fence
from zcluster.tasks import shared_files


def test_shared_files_become_private_again_after_fs_group(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shared_files, "SMALL_BYTES", 1 << 62)  # as in a container
    shared = tmp_path / "run" / "shared"
    shared.mkdir(parents=True)
    shared.chmod(0o2770)
    shared_files.make_directory(str(tmp_path), str(tmp_path))
    assert shared_files.find_directory(str(tmp_path), str(tmp_path)) == str(shared)


def test_sockets_become_private_again_after_fs_group(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(config.SOCKETS_VARIABLE, str(tmp_path))
    monkeypatch.setattr("zcluster.config.names.IPC_PATH_BYTES_MAX", 1000)
    sockets = config.socket_directory(tmp_path)
    for path in (sockets, sockets.parent):
        path.chmod(0o2770)
    assert config.socket_directory(tmp_path) == sockets
    assert [path.stat().st_mode & 0o7777 for path in (sockets, sockets.parent)] == [0o700] * 2
    sockets.chmod(0o777)
    with pytest.raises(InvalidInput, match="must belong to you alone"):
        config.socket_directory(tmp_path)


def test_lost_and_found_does_not_make_a_test_s_cluster_look_old(tmp_path: Path) -> None:
    (tmp_path / "lost+found").mkdir()
    began_ns = (tmp_path / "lost+found").stat().st_ctime_ns + 1
    description = tmp_path / "cluster.json"
    until(lambda: description.touch() or description.stat().st_ctime_ns > began_ns)
    assert not fence.existed_before(tmp_path, began_ns)


def test_recover_says_what_to_do_with_a_mount_point(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    spec = directory.create("c", config.Settings(), directory=tmp_path / "c")
    cluster: Any = SimpleNamespace(spec=spec, directory=spec.path, running=False)
    monkeypatch.setattr(os.path, "ismount", lambda path: path == spec.path)
    with pytest.raises(Conflict, match=r"is a mount point.*copy it to another directory"):
        recover.force_new(cluster, "n1")
