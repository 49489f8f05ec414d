"""Scripts that use a cluster beside the test's own process."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from zcluster.admin.cluster import Cluster

HOLD_WORKERS = """
client.submit(abs, 1).result()
futures = [client.submit(time.sleep, 3600) for _ in range(5)]
"""


@contextmanager
def other_program(cluster: Cluster, path: Path, code: str) -> Iterator[int]:
    """Run `code` with a `client`, and then yield the script's pid. The script ends in good order after the block."""
    start = f"import sys, threading, time, zcluster\nclient = zcluster.connect({str(cluster.directory)!r})"
    path.write_text(f"{start}\n{code}\nprint('ready', flush=True)\nsys.stdin.read()\n")
    with subprocess.Popen([sys.executable, path], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as script:
        assert script.stdout.readline() == "ready\n"
        yield script.pid
    assert script.returncode == 0
