"""A member of a consumer group tells a stalled member from a dead one."""

import shutil
import subprocess
import sys

import pytest

from zcluster.host.platform import Life
from zcluster.streams.groups import blame
from zcluster.system import process


def test_the_kernel_tells_whether_a_member_lives():
    host = blame.Host()
    machine = host.consumer.partition("/")[0]
    with subprocess.Popen([sys.executable, "-S", "-c", "import sys; sys.stdin.read()"], stdin=subprocess.PIPE) as child:
        owner = process.owner_text(child.pid)
        names = [f"{machine}/{owner}/1", f"{machine}/{owner}0/1", f"elsewhere/{owner}/1", ""]
        assert list(map(host.is_alive, names)) == [True, False, False, False]
    assert not host.is_alive(names[0])


CONTAINER = ["unshare", "--user", "--map-root-user", "--pid", "--fork", "--kill-child", "--mount-proc"]
MEMBER = """
import sys
from zcluster.streams.groups.blame import Host
host = Host(sys.argv[1])
host.show_life()
print(host.consumer, flush=True)
sys.stdin.read()
"""


def test_a_member_in_another_container_is_seen_by_its_mark(tmp_path):
    if not shutil.which("unshare") or subprocess.run([*CONTAINER, "true"], capture_output=True, check=False).returncode:
        pytest.skip("this system allows no PID namespaces")
    (tmp_path / "run").mkdir()
    host, pipe = blame.Host(str(tmp_path)), subprocess.PIPE
    with subprocess.Popen([*CONTAINER, sys.executable, "-c", MEMBER, tmp_path], stdin=pipe, stdout=pipe) as child:
        name = child.stdout.readline().decode().strip()
        assert name.partition("/")[0] != host.consumer.partition("/")[0]
        assert host.is_alive(name)
        assert blame.Host().life_of_process(name) is Life.UNKNOWN
    assert host.life_of_process(name) is Life.DEAD


def test_a_member_without_a_mark_is_not_proven_dead(tmp_path):
    host = blame.Host(str(tmp_path))
    boot = host.consumer.partition("/")[0].rpartition("-")[0]
    names = [f"{boot}-1/1:1/1", "00000000-1/1:1/1", f"{boot}-1/{'9' * 30}:1/1", ""]
    assert set(map(host.life_of_process, names)) == {Life.UNKNOWN}
