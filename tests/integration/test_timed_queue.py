"""A wait for a wake-up ends in time."""

import subprocess
import sys

OUTLASTED = """
import signal, time
from zcluster.client.shield import ThreadWakeup
signal.signal(signal.SIGALRM, lambda *_: time.sleep(0.2))
signal.setitimer(signal.ITIMER_REAL, 0.03)
assert not ThreadWakeup().wait(0.1)
"""


def test_wait_ends_although_its_time_runs_out_between_two_tries():
    subprocess.run([sys.executable, "-c", OUTLASTED], check=True, timeout=60)
