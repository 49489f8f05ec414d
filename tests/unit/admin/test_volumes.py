"""What a volume brings with it: `lost+found`, modes that Kubernetes has set, and a directory that cannot be renamed."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from tests.polling import until
from zcluster import config
from zcluster.admin import directory
from zcluster.admin.restoring import recover
from zcluster.errors import Conflict, InvalidInput, StorageError
from zcluster.host.platform import mount_table
from zcluster.system import fence, mounts, node_data, run_files
from zcluster.tasks import shared_files

Mount = Callable[[Path], Path]


@pytest.fixture
def mount(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Mount:
    """A function that lists a directory in a made-up mount table, and returns a file in it."""
    table = tmp_path / "mounts"
    table.write_text("/dev/root / ext4 rw 0 0\n")
    monkeypatch.setattr(mount_table, "TABLE", table)
    monkeypatch.setattr(mount_table, "PORTABLE", False)

    def add(place: Path) -> Path:
        place.mkdir(parents=True, exist_ok=True)
        name = "".join(f"\\{ord(letter):03o}" if letter in " \t\n\\" else letter for letter in str(place.resolve()))
        table.write_bytes(table.read_bytes() + os.fsencode(f"volume {name} xfs rw 0 0\n"))
        (place / "file").write_text("data")
        return place / "file"

    return add


def create(path: Path) -> config.ClusterSpec:
    return directory.create("c", config.Settings(), directory=path)


def tree(path: Path) -> list[str]:
    return sorted(str(one.relative_to(path)) for one in path.rglob("*"))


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


@pytest.mark.parametrize("part", [".", "data", "data/n1"])
def test_recover_refuses_to_leave_a_mount_point_behind(tmp_path: Path, mount: Mount, part: str) -> None:
    spec = directory.create("c", config.Settings(), directory=tmp_path / "c")
    (tmp_path / "link").symlink_to(spec.path)
    mount(spec.path / part)
    for path in (spec.path, tmp_path / "link"):
        cluster: Any = SimpleNamespace(spec=spec, directory=path, running=False)
        with pytest.raises(Conflict, match=r"is a mount point.*Recover a copy"):
            recover.force_new(cluster, "n1")


@pytest.mark.parametrize("name", ["a b", "a\tb\nc", "a\\040b", "ä"])
def test_mount_table_is_read_with_its_escapes_and_through_links(tmp_path: Path, mount: Mount, name: str) -> None:
    mount(tmp_path / name / "data")
    mount(tmp_path / f"{name}2")
    (tmp_path / "link").symlink_to(name)
    assert mounts.mount_points(tmp_path / name) == mounts.mount_points(tmp_path / "link") == [Path("data")]


@pytest.mark.parametrize("part", [".", "logs", "actors", "data", "data/n2", "data/n2/wal"])
def test_purge_empties_its_own_mount_points_and_a_new_cluster_can_use_them(
    tmp_path: Path, mount: Mount, part: str
) -> None:
    path = create(tmp_path / "c").path
    mount(path / part)
    run_files.remove_cluster(path)
    left = sorted({part, *map(str, Path(part).parents)} - {"."})
    assert path.is_dir() and tree(path) == left
    directory.remove_unfinished(path)
    assert path.is_dir() and tree(path) == left
    create(path)


@pytest.mark.parametrize("part", ["backups", "backups/data", "data/n1/old", "data/photos", "logs/nginx"])
def test_purge_stops_at_another_volume_before_it_removes_anything(tmp_path: Path, mount: Mount, part: str) -> None:
    path = create(tmp_path / "c").path
    mount(path / part)
    before = tree(path)
    with pytest.raises(StorageError, match=f"another volume is mounted at {path / part};"):
        run_files.remove_cluster(path)
    assert tree(path) == before


def test_purge_passes_over_another_volume_with_lost_and_found(tmp_path: Path, mount: Mount) -> None:
    path = create(tmp_path / "c").path
    mount(path / "backups")
    (path / "backups/lost+found").mkdir()
    run_files.remove_cluster(path)
    assert tree(path) == ["backups", "backups/file", "backups/lost+found"]


def test_wipe_spares_another_volume_behind_a_link(tmp_path: Path, mount: Mount) -> None:
    spec = create(tmp_path / "c")
    (spec.path / "data").rename(tmp_path / "disk")
    (spec.path / "data").symlink_to(tmp_path / "disk")
    file = mount(tmp_path / "disk/n1/old")
    with pytest.raises(StorageError, match="another volume"):
        node_data.erase(spec, "n1")
    assert file.exists()


@pytest.mark.parametrize("damage", [Path.unlink, lambda table: table.write_text("")], ids=["missing", "empty"])
def test_nothing_is_purged_without_the_mount_table(tmp_path: Path, mount: Mount, damage: Any) -> None:
    path = create(tmp_path / "c").path
    damage(mount_table.TABLE)
    before = tree(path)
    with pytest.raises(StorageError, match=r"the mount table cannot be read.*delete it yourself"):
        run_files.remove_cluster(path)
    assert tree(path) == before


def test_portable_mode_purges_without_proc(tmp_path: Path, mount: Mount, monkeypatch: pytest.MonkeyPatch) -> None:
    path = create(tmp_path / "c").path
    mount_table.TABLE.unlink()
    monkeypatch.setattr(mount_table, "PORTABLE", True)
    run_files.remove_cluster(path)
    assert not path.exists()


def test_a_node_s_files_or_link_are_no_emptied_mount_point(tmp_path: Path) -> None:
    (tmp_path / "a/data/n1/wal").mkdir(parents=True)
    (tmp_path / "a/data/n1/wal/proof").touch()
    (tmp_path / "b/data").mkdir(parents=True)
    (tmp_path / "empty").mkdir()
    (tmp_path / "b/data/n1").symlink_to(tmp_path / "empty")
    for name in "ab":
        with pytest.raises(Conflict, match=r"other files \(data"):
            create(tmp_path / name)
        with pytest.raises(Conflict, match="were not removed"):
            directory.remove_unfinished(tmp_path / name)
