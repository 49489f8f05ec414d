"""A member of a consumer group tells a stalled member from a dead one."""

import subprocess
import sys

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
