"""A replica acts on a signal whichever of its threads receives it."""

import os
import re
import signal
from pathlib import Path

import zcluster
from tests.polling import until
from tests.skips import linux_only


def accepts(thread: Path, number: int) -> bool:
    blocked = int(re.search(r"SigBlk:\s*(\w+)", (thread / "status").read_text())[1], 16)
    return not blocked & 1 << (number - 1)


@linux_only("signal for one thread")
def test_an_idle_replica_stops_if_another_thread_receives_the_signal() -> None:
    """The kernel chooses another thread when a second signal follows at once, as the supervisor's SIGCONT does."""
    with zcluster.LocalCluster(nodes=1, workers=0) as cluster:
        pid = cluster.nodes["n1"].pid
        others = [thread for thread in Path(f"/proc/{pid}/task").iterdir() if thread.name != str(pid)]
        receiver = next(thread for thread in others if accepts(thread, signal.SIGTERM))
        until(lambda: "sleeping" in Path(f"/proc/{pid}/status").read_text())
        os.kill(int(receiver.name), signal.SIGTERM)
        until(lambda: "stopping" in (cluster.directory / "logs" / "n1.log").read_text())
