"""A cluster's directory is created atomically, and only safe changes to it are allowed."""

from __future__ import annotations

import errno
import os
import shutil
import stat
import tempfile
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from zcluster import config
from zcluster.admin import directory, lifecycle
from zcluster.admin.cluster import Cluster
from zcluster.admin.settings import change_setting
from zcluster.client.lookup import why_silent
from zcluster.config import ClusterSpec, NodeSpec, load_spec, make_settings
from zcluster.errors import Conflict, FormatTooNew, InvalidInput, NotRunning, PathTooLong
from zcluster.host import platform
from zcluster.system import ports
from zcluster.system import process as system
from zcluster.system.ask import ask_status
from zcluster.transport.sockets import Security


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("ZCLUSTER_HOME", str(tmp_path / "home"))
    monkeypatch.setenv("ZCLUSTER_SOCKETS", str(tmp_path))
    return tmp_path / "home"


@pytest.fixture
def short_sockets(home: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """The sockets of a shared cluster need a shorter path than a test's directory may have."""
    with tempfile.TemporaryDirectory(dir="/tmp") as sockets:
        monkeypatch.setenv("ZCLUSTER_SOCKETS", sockets)
        yield


def test_creation_is_private_and_described(home: Path) -> None:
    spec = directory.create("one", make_settings(nodes=5))
    assert stat.S_IMODE((home / "one").stat().st_mode) == 0o700
    assert load_spec(home / "one") == spec
    description = home / "one" / "cluster.json"
    description.write_text(description.read_text(), encoding="utf-8-sig")  # as an editor on Windows saves it
    assert load_spec(home / "one") == spec
    assert [(n.name, n.replica_id) for n in spec.nodes] == [(f"n{i}", i) for i in range(1, 6)]
    assert not spec.created
    assert not Path(spec.socket_directory).exists(), "nobody would remove it with a cluster that was never started"
    assert directory.create("two", make_settings()).cluster_id != spec.cluster_id
    assert [name for name, _ in directory.find()] == ["one", "two"]


def test_every_new_directory_is_synced_into_its_parent(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    synced: list[int] = []
    monkeypatch.setattr(os, "fsync", lambda descriptor: synced.append(os.fstat(descriptor).st_ino))
    path = tmp_path / "new" / "newer" / "shop"
    directory.create("shop", make_settings(), directory=path)
    assert {each.stat().st_ino for each in (path, *path.parents[:3])} <= set(synced)


def test_create_overwrites_nothing(home: Path, tmp_path: Path) -> None:
    directory.create("one", make_settings())
    with pytest.raises(Conflict, match="already a cluster"):
        directory.create("one", make_settings())
    (tmp_path / "thesis").mkdir()
    (tmp_path / "thesis" / "chapter1").write_text("...")
    with pytest.raises(Conflict, match="other files"):
        directory.create("x", make_settings(), directory=tmp_path / "thesis")
    (home / "file").write_text("")
    with pytest.raises(InvalidInput, match="not a directory"):
        directory.create("file", make_settings())


def test_creation_cut_short_can_be_repeated(home: Path) -> None:
    (home / "one" / "run").mkdir(parents=True)
    (home / "one" / "data").mkdir()
    directory.create("one", make_settings())
    (home / "two" / "data" / "n1").mkdir(parents=True)
    with pytest.raises(Conflict, match="data"):
        directory.create("two", make_settings())


@pytest.mark.shows(mistake="an ipc path has 107 bytes")
def test_socket_path_too_long_is_said_early(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    deep = tmp_path / ("d" * 100)
    deep.mkdir()
    monkeypatch.setenv("ZCLUSTER_SOCKETS", str(deep))
    with pytest.raises(PathTooLong, match="107"):
        directory.create("one", make_settings())


def test_refused_creation_leaves_nothing(home: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(spec: object) -> None:
        raise OSError(28, "No space left on device", str(home / "one" / "cluster.tmp"))

    monkeypatch.setattr(directory, "save_spec", full)
    with pytest.raises(InvalidInput, match=r"No space left on device; free some space.*ZCLUSTER_HOME"):
        directory.create("one", make_settings())
    assert os.listdir(home) == []
    assert os.listdir(tmp_path / "zcluster") == []
    (home / "mine").mkdir()
    with pytest.raises(InvalidInput, match="No space"):
        directory.create("mine", make_settings())
    assert os.listdir(home / "mine") == []


def test_unwritable_home(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(path: Path, *arguments: object, **options: object) -> None:
        raise OSError(30, "Read-only file system", str(path))

    monkeypatch.setattr(Path, "mkdir", refuse)
    with pytest.raises(InvalidInput, match=r"cannot write .*one: Read-only file system.*zcluster doctor"):
        directory.create("one", make_settings())
    with pytest.raises(InvalidInput, match=r"cannot write .*home: Read-only file system"):
        directory.ephemeral_directory()


def test_find_damaged_and_newer_clusters(home: Path) -> None:
    for name in ("good", "damaged", "newer"):
        directory.create(name, make_settings())
    (home / "damaged" / "cluster.json").write_text("[]")
    newer = home / "newer" / "cluster.json"
    newer.write_text(newer.read_text().replace('"format": 1', '"format": 9'))
    (home / "no cluster").mkdir()
    found = dict(directory.find())
    assert sorted(found) == ["damaged", "good", "newer"]
    assert isinstance(found["good"], ClusterSpec)
    assert "is damaged" in str(found["damaged"])
    assert isinstance(found["newer"], FormatTooNew)


def test_accept_quorum_bounds() -> None:
    with pytest.raises(InvalidInput, match="requires the engine paxos; raft always uses majorities"):
        directory.create("one", make_settings(accept_quorum=2))
    with pytest.raises(InvalidInput, match="accept_quorum 4 needs at least 4 nodes, not 3"):
        directory.create("one", make_settings(engine="paxos", accept_quorum=4))
    with pytest.raises(InvalidInput, match="from 0 to 9"):
        make_settings(accept_quorum=10)
    assert not directory.config.cluster_directory("one").exists()
    spec = directory.create("one", make_settings(engine="paxos", nodes=5, accept_quorum=2))
    for given, said in (
        ({"accept_quorum": 4}, "accept_quorum is 2, not 4; to change that, move its data"),
        ({"accept_quorum": 0}, "accept_quorum is 2, not a majority; .* restore FILE --accept-quorum 0"),
    ):
        with pytest.raises(Conflict, match=said):
            directory.prepare_start(spec, given)
        with pytest.raises(Conflict, match=said):
            directory.refuse_differences(spec, directory.differences(spec.settings, given), running=True)
    assert directory.prepare_start(spec, {"accept_quorum": 2}).settings == spec.settings
    raft = directory.create("two", make_settings())
    with pytest.raises(InvalidInput, match="requires the engine paxos"):
        directory.prepare_start(raft, {"accept_quorum": 2})  # no restoring would help


def test_purged_copy_leaves_original_sockets(home: Path) -> None:
    """The one that `recover` has set aside is such a copy: the new cluster has its place, and its sockets."""
    spec = directory.create("one", make_settings())
    directory.prepare_start(spec, {})
    shutil.copytree(spec.path, home / "two")
    lifecycle.down("two", purge=True)
    assert os.listdir(home) == ["one"]
    assert Path(spec.socket_directory).is_dir()
    lifecycle.down("one", purge=True)
    assert not Path(spec.socket_directory).exists()


@pytest.mark.medium
def test_copy_has_own_sockets_and_ports(home: Path) -> None:
    for transport in ("ipc", "tcp"):
        spec = directory.create(transport, make_settings(transport=transport))
        shutil.copytree(spec.path, home / f"{transport}-copy")
        copy = load_spec(home / f"{transport}-copy")
        assert (copy.name, copy.cluster_id, copy.ports) == (f"{transport}-copy", spec.cluster_id, {})
        assert copy.socket_directory != spec.socket_directory
    with pytest.raises(NotRunning):
        copy.endpoint("n1", "client")
    started = directory.prepare_start(copy, {})
    assert (sorted(started.ports), load_spec(copy.path)) == (sorted(spec.ports), started)


def test_renamed_cluster_keeps_sockets(home: Path) -> None:
    spec = directory.create("one", make_settings())
    renamed = load_spec(spec.path.rename(home / "two"))
    assert (renamed.name, renamed.socket_directory) == ("two", spec.socket_directory)


def test_purge_linked_directory(home: Path, tmp_path: Path) -> None:
    directory.create("one", make_settings())
    shutil.move(home / "one", tmp_path / "disk")
    (home / "one").symlink_to(tmp_path / "disk")
    lifecycle.down("one", purge=True)
    assert (os.listdir(home), (tmp_path / "disk").exists()) == ([], False)


def fail_syncs(monkeypatch: pytest.MonkeyPatch, number: int) -> None:
    def sync(descriptor: int) -> None:
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(platform, "sync", sync)


def test_purge_frees_a_disk_that_cannot_sync(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    directory.create("one", make_settings())
    fail_syncs(monkeypatch, errno.ENOSPC)
    lifecycle.down("one", purge=True)
    assert os.listdir(home) == []


def test_forbidden_parents_are_left_out_but_failing_ones_are_not(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fail_syncs(monkeypatch, errno.EACCES)
    config.sync_parents(tmp_path)
    fail_syncs(monkeypatch, errno.EIO)
    with pytest.raises(OSError, match=os.strerror(errno.EIO)):
        config.sync_parents(tmp_path)


def test_unknown_node_is_silent() -> None:
    spec = directory.create("one", make_settings(transport="tcp"))
    assert ask_status(spec, ["n9"], timeout_s=0.01) == {}


@pytest.mark.shows(mistake="ports clash")
def test_tcp_gets_keys_and_ports_outside_the_ephemeral_range() -> None:
    spec = directory.create("one", make_settings(transport="tcp"))
    assert sorted(spec.ports) == sorted(ports.socket_names(spec))
    assert len(set(spec.ports.values())) == len(spec.ports) == 3 * 3 + 2 + 1
    low, high = platform.outgoing_ports()
    assert all(1024 <= port < 65536 and not low <= port <= high for port in spec.ports.values())
    key = spec.path / "keys" / "cluster.key"
    assert stat.S_IMODE(key.stat().st_mode) == 0o600
    security = Security.load(spec)
    assert security is not None
    assert len(security.public) == len(security.secret) == 40
    assert ports.allocate(spec) == spec.ports, "free ports are kept"


def test_only_safe_settings_of_a_stopped_cluster_change() -> None:
    spec = directory.create("one", make_settings())
    changed = directory.prepare_start(spec, {"balance": "random", "workers": 2, "nodes": 3})
    assert (changed.settings.balance, changed.settings.workers) == ("random", 2)
    assert load_spec(spec.path) == changed
    with pytest.raises(Conflict, match=r"nodes is 3, not 5; to change that: .* up, then .* scale 5"):
        directory.prepare_start(spec, {"nodes": 5, "balance": "random"})
    with pytest.raises(
        Conflict, match=r"engine is 'raft', not 'paxos'; to change that, move .* restore FILE --engine paxos"
    ):
        directory.prepare_start(spec, {"engine": "paxos"})
    with pytest.raises(Conflict, match=r"key_bytes_max is 4096, not 64, and can only be raised"):
        directory.prepare_start(spec, {"key_bytes_max": 64})
    with pytest.raises(InvalidInput):
        directory.prepare_start(spec, {"nodes": 0})


def test_running_cluster_is_compared_by_what_was_given() -> None:
    settings = make_settings(nodes=5)
    assert directory.differences(settings, {"nodes": 5}) == {}
    assert directory.differences(settings, {"workers": 2}) == {"workers": (1, 2)}
    spec = directory.create("one", settings)
    with pytest.raises(Conflict, match=r"is running.*workers is 1, not 2; to change that: .* scale --workers 2$"):
        directory.refuse_differences(spec, {"workers": (1, 2)}, running=True)
    with pytest.raises(
        Conflict, match=r"is running.*workers is 1, not 2; to change that: .* config set durability none"
    ):
        directory.refuse_differences(spec, {"workers": (1, 2), "durability": ("fsync", "none")}, running=True)


@pytest.mark.parametrize("running", [True, False])
@pytest.mark.parametrize("given", [{"engine": "paxos"}, {"engine": "paxos", "nodes": 5}])
def test_conflict_offers_another_name_and_a_purge(given: dict[str, object], running: bool) -> None:
    spec = directory.create("one", make_settings())
    with pytest.raises(Conflict, match=r"`-c NEW_NAME`.* with its data: zcluster -c one down --purge$"):
        directory.refuse_differences(spec, directory.differences(spec.settings, given), running=running)


@pytest.mark.parametrize("running", [True, False])
@pytest.mark.parametrize(
    ("given", "last"),
    [({"nodes": 5}, "scale 5"), ({"durability": "none"}, "config set durability none"), ({"transport": "tcp"}, "up")],
)
def test_conflict_that_can_be_mended_ends_with_its_command(given: dict[str, object], last: str, running: bool) -> None:
    spec = directory.create("one", make_settings())
    with pytest.raises(Conflict, match=rf"zcluster -c one {last}$"):
        directory.refuse_differences(spec, directory.differences(spec.settings, given), running=running)


def test_conflict_offers_no_purge_where_up_cannot_follow(tmp_path: Path) -> None:
    spec = directory.create("one", make_settings(), directory=tmp_path / "elsewhere" / "one")
    with pytest.raises(Conflict, match=r"`-c NEW_NAME` to give it another name$"):
        directory.prepare_start(spec, {"engine": "paxos"})


def test_change_of_a_setting_offers_no_purge() -> None:
    spec = directory.create("one", make_settings())
    with pytest.raises(Conflict, match=r"restore FILE --engine paxos \([^.]*\)$"):
        change_setting(Cluster(spec.path), "engine", "paxos", lambda name, seconds: None)


def test_private_directories_are_never_in_shared_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("ZCLUSTER_HOME")
    monkeypatch.setattr("tempfile.tempdir", "/dev/shm")
    path = directory.ephemeral_directory()
    try:
        assert path.parent == Path("/var/tmp")
        assert stat.S_IMODE(path.stat().st_mode) == 0o700
    finally:
        path.rmdir()


def test_leftovers_of_dead_owners_are_removed(home: Path) -> None:
    def make(owner: str) -> Path:
        path = directory.ephemeral_directory()
        directory.create(path.name, make_settings(), directory=path, ephemeral=True)
        (path / "run" / "owner").write_text(owner)
        os.utime(path / "run" / "owner", (0, 0))
        return path

    dead, alive = make(f"{os.getpid()}:1"), make(system.owner_text())
    kept = directory.ephemeral_directory()
    assert not dead.exists()
    assert alive.exists()
    assert kept.parent == home
    assert directory.find() == []
    spec = load_spec(alive)
    assert msgspec.structs.replace(spec, directory="").ephemeral


def test_ports_of_joining_node() -> None:
    spec = directory.create("one", make_settings(nodes=1, transport="tcp"))
    grown = msgspec.structs.replace(spec, nodes=(*spec.nodes, NodeSpec("n2", 2)))
    found = ports.add(grown, "n2")
    assert {name: found[name] for name in spec.ports} == spec.ports, "they are in use, by us"
    assert set(found) - set(spec.ports) == {"n2.peer", "n2.client", "n2.snapshot"}
    assert len(set(found.values())) == len(found)


def test_changing_the_group_replaces_the_keys_that_former_members_hold(short_sockets: None) -> None:
    shared = directory.create("one", make_settings(transport="tcp", group=str(os.getegid())))
    key_file = shared.path / "keys" / "cluster.key"
    with key_file.open("rb") as kept_open:
        old_keys = key_file.read_bytes()
        shared = directory.prepare_start(shared, {})
        assert key_file.read_bytes() == old_keys

        private = directory.prepare_start(shared, {"group": ""})

        assert Security.load(private).secret not in old_keys
        assert kept_open.read() == old_keys
    assert stat.S_IMODE(key_file.stat().st_mode) == 0o600
    assert "new keys" in why_silent(shared)
