"""A signal handler may raise at any step of a call, as a test's time limit does. The call must then end."""

from __future__ import annotations

import subprocess
import sys

import pytest

import zcluster

PROGRAM = """
import faulthandler, sys, warnings
import zcluster
from zcluster.admin.cluster import Cluster

warnings.simplefilter("ignore")
sys.unraisablehook = lambda unraisable: None
cluster = Cluster(sys.argv[1])


class TimeIsUp(BaseException):
    pass


def interrupted(step):
    '''Raise where Python runs signal handlers, counting from the first use of a ZeroMQ socket.'''
    left = None

    def profile(frame, event, argument):
        nonlocal left
        if left is None and frame.f_code.co_name == "make_socket":
            left = step
        if left is not None and event in ("call", "c_return"):
            left -= 1
            if left < 0:
                raise TimeIsUp

    sys.setprofile(profile)
    try:
        CALL
    except TimeIsUp as error:
        return error
    finally:
        sys.setprofile(None)


errors = []
for step in range(150):
    faulthandler.dump_traceback_later(30, exit=True)
    errors.append(interrupted(step))  # the traceback keeps the frames' sockets open
print(sum(error is not None for error in errors))
"""
CALLS = {
    "partition": "cluster.partition(['n1'], ['n2'])",
    "wait": "cluster.wait_leader()",
    "supervisor": "cluster.start('n1')",
    "client": "zcluster.connect(sys.argv[1]).kv.put('key', b'value')",
}


@pytest.mark.medium(only=["partition"])
@pytest.mark.parametrize("call", CALLS)
def test_an_exception_at_any_step_of_connecting_ends_the_call_and_the_program(call):
    with zcluster.LocalCluster(nodes=2, workers=0) as cluster:
        command = [sys.executable, "-c", PROGRAM.replace("CALL", CALLS[call]), str(cluster.directory)]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert int(done.stdout) > 100
