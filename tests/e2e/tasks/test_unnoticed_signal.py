"""A signal's handler runs during a wait, even if the signal has not woken the main thread."""

import subprocess
import sys
from pathlib import Path

PROGRAM = Path(__file__).with_name("unnoticed_signal.py")


def test_signal_that_does_not_wake_the_main_thread_ends_each_wait():
    ended = subprocess.run([sys.executable, "-P", PROGRAM], check=False, capture_output=True, text=True, timeout=120)
    assert ended.stdout.splitlines() == ["get", "wait", "imap", "join", "result", "as_completed", "in line"]
    assert ended.returncode == 0, ended.stderr
