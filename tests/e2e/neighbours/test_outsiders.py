"""Other users and containers can use a cluster once they are admitted. The tests' user ids have no accounts."""

from __future__ import annotations

import json
import os
import shutil
import stat
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import pytest

import zcluster
from tests.polling import until
from zcluster.actors.control import list_actors
from zcluster.admin import lifecycle
from zcluster.config import load_spec

GROUP = 61_100
SEEN = f"19 {3 << 20} [1, 2, 1] True\n"
CONTAINER = ("unshare", "--pid", "--fork", "--kill-child", "--mount-proc", "--net")


class User(NamedTuple):
    id: int
    groups: tuple[int, ...] = ()


ROOT, OWNER, MEMBER, STRANGER = User(0), User(61_101, (GROUP,)), User(61_102, (GROUP,)), User(61_103)


class Machine:
    """A directory that all users can enter, with the owner's clusters in it. Everyone has the strictest umask."""

    def __init__(self, root: Path) -> None:
        self.root, self.home = root, root / "home"
        self.cluster = self.home / "default"
        self.home.mkdir()
        os.chown(self.home, OWNER.id, OWNER.id)
        shutil.copy(Path(__file__).with_name("outsider.py"), root)
        for path in (root, self.home, root / "outsider.py"):
            path.chmod(0o755)

    def start(self, user: User, *words: str, inside: Sequence[str] = (), **variables: str) -> subprocess.Popen[str]:
        inherited = {name: os.environ[name] for name in ("PATH", "PYTHONPATH") if name in os.environ}
        sockets = str(self.home / f".{user.id}")
        environment = inherited | {"ZCLUSTER_HOME": str(self.home), "ZCLUSTER_SOCKETS": sockets, "HOME": "/nowhere"}
        pipes: dict[str, Any] = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        return subprocess.Popen(
            [*inside, sys.executable, *words],
            user=user.id,
            group=user.id,
            extra_groups=user.groups,
            umask=0o077,
            env=environment | variables,
            cwd=self.root,
            text=True,
            **pipes,
        )

    def run(self, user: User, *words: str, code: int = 0, inside: Sequence[str] = (), **variables: str) -> str:
        with self.start(user, *words, inside=inside, **variables) as process:
            output, errors = process.communicate(timeout=120)
        assert process.returncode == code, output + errors
        return errors if code else output

    def z(self, user: User, line: str, code: int = 0, inside: Sequence[str] = (), **variables: str) -> str:
        return self.run(user, "-m", "zcluster", *line.split(), code=code, inside=inside, **variables)

    def supervisor(self) -> int:
        return int(json.loads((self.cluster / "run" / "supervisor.json").read_bytes())["pid"])


@pytest.fixture(scope="module")
def machine() -> Iterator[Machine]:
    if os.geteuid() != 0:
        pytest.skip("acting as other users needs root")
    with tempfile.TemporaryDirectory(prefix="z", dir="/tmp") as root:
        try:
            machine = Machine(Path(root))
            machine.run(OWNER, "-c", "import zcluster.api")
        except OSError, AssertionError:
            pytest.skip("other users cannot run this Python, or cannot read zcluster")
        try:
            machine.z(OWNER, f"up -n 1 --group {GROUP}")
            yield machine
        finally:
            machine.z(OWNER, "down --all --timeout 0")


@pytest.fixture(scope="module")
def container() -> Sequence[str]:
    if not shutil.which("unshare") or subprocess.run([*CONTAINER, "true"], capture_output=True, check=False).returncode:
        pytest.skip("namespaces cannot be created here")
    return CONTAINER


@pytest.mark.medium(guide="operations.md")
def test_a_group_is_admitted_and_can_be_shut_out_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ZCLUSTER_HOME", str(tmp_path))
    try:
        cluster, _ = lifecycle.up("web", {"nodes": 1, "workers": 0, "group": str(os.getegid())})
        socket = Path(cluster.spec.socket_directory, "n1.client")
        paths = [cluster.directory, cluster.directory / "data", socket]
        assert [path.stat().st_mode & 0o777 for path in paths] == [0o750, 0o700, 0o660]
        lifecycle.down("web")
        cluster, _ = lifecycle.up("web", {"group": ""})
        paths = [cluster.directory, cluster.directory / "run", Path(cluster.spec.socket_directory)]
        assert {stat.S_IMODE(path.stat().st_mode) for path in paths} == {0o700}
    finally:
        lifecycle.down("web", 0)


@pytest.mark.parametrize("group", ["no such group", "-1", "9" * 20, "a\0b"])
def test_a_bad_group_creates_nothing(group: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ZCLUSTER_HOME", str(tmp_path))
    with pytest.raises(zcluster.InvalidInput, match="Unix group"):
        lifecycle.up("web", {"group": group})
    assert not (tmp_path / "web").exists()


def test_a_member_uses_every_feature_but_cannot_manage(machine: Machine) -> None:
    assert machine.run(MEMBER, "outsider.py", "default") == SEEN
    assert json.loads(machine.z(MEMBER, "status --json"))["leader"] == "n1"
    for line in ("down", "logs"):
        assert "only the owner can" in machine.z(MEMBER, line, code=2)


def test_a_member_has_cached_reads_but_cannot_write_their_table(machine: Machine) -> None:
    program = (
        "import zcluster; from zcluster.client.kv.cluster import ClusterBackend; kv = zcluster.connect().kv;"
        "kv.put('flag', b'on'); kv.get('flag', consistency='cached'); ClusterBackend._connected = None;"
        "print(kv.get('flag', consistency='cached'))"
    )
    assert machine.run(MEMBER, "-c", program) == "b'on'\n"
    (table,) = machine.cluster.glob("run/*.changes")
    assert "PermissionError" in machine.run(MEMBER, "-c", f"open({str(table)!r}, 'r+b')", code=1)
    assert "PermissionError" in machine.run(STRANGER, "-c", f"open({str(table)!r}, 'rb')", code=1)


def test_a_user_outside_the_group_is_locked_out(machine: Machine) -> None:
    assert "--group" in machine.z(STRANGER, "get outsider", code=2)
    assert json.loads(machine.z(STRANGER, "ls --json"))["clusters"][0]["state"] == "no permission"
    socket = f"{load_spec(machine.cluster).socket_directory}/n1.client"
    program = f"import socket; socket.socket(socket.AF_UNIX).connect({socket!r})"
    assert "PermissionError" in machine.run(STRANGER, "-c", program, code=1)


def test_root_leaves_nothing_that_locks_the_owner_out(machine: Machine) -> None:
    machine.z(OWNER, "-c private up -n 1 -w 0")
    assert "Permission denied" in machine.z(MEMBER, "-c private get key", code=2)
    machine.z(ROOT, "-c private put key value")
    machine.z(ROOT, "-c private status")
    assert f"sudo -u '#{OWNER.id}'" in machine.z(ROOT, "-c private down", code=2)
    assert "without sudo" in machine.z(ROOT, "-c new up", code=2, SUDO_UID=str(OWNER.id))
    assert {path.lstat().st_uid for path in (machine.home / "private").rglob("*")} == {OWNER.id}
    machine.z(OWNER, "-c private down")
    assert "only the owner can start it" in machine.z(ROOT, "-c private up", code=2)


def test_a_container_uses_every_feature_and_its_death_is_noticed(machine: Machine, container: Sequence[str]) -> None:
    spec = load_spec(machine.cluster)
    until(lambda: not list_actors(spec))
    with machine.start(ROOT, "outsider.py", "default", inside=container) as outsider:
        try:
            assert outsider.stdout is not None and outsider.stdout.readline() == SEEN, outsider.communicate()
            assert len(list_actors(spec)) == 2
        finally:
            outsider.kill()
    until(lambda: not list_actors(spec))
    until(lambda: not list(Path(spec.socket_directory).glob("actor-*")))


def test_a_container_never_starts_a_second_supervisor(machine: Machine, container: Sequence[str]) -> None:
    inside = (*container, "setpriv", f"--reuid={OWNER.id}", f"--regid={GROUP}", "--clear-groups")
    first = machine.supervisor()
    assert "already running" in machine.z(ROOT, "up", inside=inside)
    os.kill(first, 9)
    assert "another container" in machine.z(ROOT, "status", code=2, inside=inside)
    assert machine.supervisor() == first
    machine.z(OWNER, "status")
    assert machine.supervisor() != first


def test_a_cluster_starts_again_after_its_container_was_killed(machine: Machine, container: Sequence[str]) -> None:
    inside = (*container, "setpriv", f"--reuid={OWNER.id}", f"--regid={GROUP}", "--clear-groups")
    machine.z(ROOT, "-c killed up -n 1 -w 0", inside=inside)  # its processes die with the namespace's first one
    assert (machine.home / "killed" / "run" / "n1.json").exists()
    assert not json.loads(machine.z(OWNER, "-c killed up --json"))["already_running"]
