"""A pause does not cost an idle replica its process."""

import os
import signal
import time

import zcluster
from zcluster.actors import control
from zcluster.admin.deploying.deploy import deploy

TIMEOUT_S = 2
MODULE = f"""
import os, zcluster

@zcluster.service(timeout={TIMEOUT_S})
class Till:
    def pid(self):
        return os.getpid()
"""


def test_a_silent_idle_replica_is_replaced_only_if_it_hangs_or_a_call_needs_it(tmp_path):
    (tmp_path / "till.py").write_text(MODULE)
    with zcluster.LocalCluster(nodes=1, workers=2) as cluster, cluster.connect() as client:
        deploy(cluster, "till", directory=tmp_path)
        till = client.service("Till", timeout=60)
        first = till.pid().result(60)
        (replica,) = control.list_actors(cluster.spec)
        for selector in ("all", replica.worker):
            cluster.pause(selector)
            time.sleep(3 * TIMEOUT_S)  # the subject
            cluster.resume(selector)
            assert till.pid().result(60) == first
        cluster.pause(replica.worker)
        second = till.pid().result(60)
        cluster.resume(replica.worker)
        os.kill(second, signal.SIGSTOP)
        assert len({first, second, till.pid().result(60)}) == 3
