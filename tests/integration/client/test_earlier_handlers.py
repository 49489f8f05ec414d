"""Signal handlers that a program has installed before its first call."""

import subprocess
import sys


def test_wrapping_an_earlier_handler_keeps_what_a_c_library_has_put_in_front_of_it():
    program = """
import faulthandler, signal
from zcluster.client.shield import shielded
signal.signal(signal.SIGUSR1, lambda *_: print("handled"))
faulthandler.register(signal.SIGUSR1, chain=True)
shielded(lambda: (signal.raise_signal(signal.SIGUSR1), print("ended")))()
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert done.stdout.split() == ["ended", "handled"]
    assert "most recent call first" in done.stderr
