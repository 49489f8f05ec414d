"""A cluster's processes end even if the clean-up meets them while they start, or while they are slow to die."""

from __future__ import annotations

import subprocess
import sys
import tempfile

from zcluster.tasks.worker import zygote

DIES_IN_THE_SPAWN = """
import os, sys
from zcluster import platform
from zcluster.tasks.worker import zygote

spawn = platform.spawn_session
platform.spawn_session = lambda *arguments: spawn(*arguments) and os._exit(9)
zygote.connect(sys.argv[1])
"""


def test_zygote_ends_if_its_worker_dies_while_starting_it() -> None:
    """The zygote inherits the pipes, so `run` waits for it too."""
    with tempfile.TemporaryDirectory() as sockets:  # the path must be short
        command = [sys.executable, "-c", DIES_IN_THE_SPAWN, f"{sockets}/z"]
        worker = subprocess.run(command, capture_output=True, check=False, timeout=zygote.IDLE_S / 2)
    assert (worker.returncode, worker.stderr) == (9, b"")
