"""User code runs in a plain fork only where that is proven safe."""

from __future__ import annotations

import errno
import json
import os
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest

from tests.skips import linux_only
from zcluster.host import platform
from zcluster.tasks.worker import fork_safety

WAIT_S = 120
CHECK = """
import json, sys
from zcluster.tasks.worker import fork_safety
earlier = fork_safety.thread_ids()
exec(sys.argv[1])
print(json.dumps([len(fork_safety.thread_ids() - earlier), fork_safety.missing_threads(earlier)]))
"""
NATIVE = "the threads of a native library"
IMPORTS = {
    "a C thread": (
        "import ctypes; c = ctypes.CDLL(None); c.pthread_create(ctypes.byref(ctypes.c_void_p()), None, c.pause, None)",
        NATIVE,
    ),
    "a Python thread": (
        "import threading; threading.Thread(target=threading.Event().wait, name='uploader', daemon=True).start()",
        "the thread uploader",
    ),
    "a user's ZeroMQ": ("import zmq; kept = zmq.Context().socket(zmq.DEALER)", NATIVE),
    "a client's ZeroMQ": (
        "import zmq; from zcluster.transport import sockets; kept = sockets.open_context().socket(zmq.DEALER)",
        None,
    ),
    "OpenBLAS": ("import numpy, threadpoolctl; threadpoolctl.threadpool_limits(2)", None),
}
STARTED_BY_EXEC = """
import os, sys, zcluster

def has_started_python():
    return sys.modules["sitecustomize"].pid == os.getpid()

with zcluster.Executor(1) as pool:
    print(pool.submit(has_started_python).result())
"""


@linux_only("list of threads")
@pytest.mark.parametrize("name", IMPORTS)
def test_only_threads_that_a_fork_can_do_without_are_accepted(name: str) -> None:
    code, expected = IMPORTS[name]
    started, missing = json.loads(subprocess.check_output([sys.executable, "-c", CHECK, code], timeout=WAIT_S))
    assert started > 0
    if expected is None:
        assert missing == []
    else:
        (phrase,) = missing
        assert phrase.startswith(expected)


@pytest.mark.parametrize("failing", ["list_threads", "fork"])
def test_a_check_that_fails_counts_as_unsafe(monkeypatch: pytest.MonkeyPatch, failing: str) -> None:
    monkeypatch.setattr(fork_safety, "_python_threads", lambda earlier: [])
    monkeypatch.setattr(platform, "list_threads", lambda: [platform.Thread(-1, "blas", is_sleeping=True)])
    monkeypatch.setattr(platform, failing, Mock(side_effect=OSError(errno.ENOMEM, "no memory")))
    assert fork_safety.missing_threads() == ["threads that cannot be checked (no memory)"]


def test_a_task_runs_in_a_new_interpreter_in_portable_mode(tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text("import os\npid = os.getpid()\n")
    (tmp_path / "program.py").write_text(STARTED_BY_EXEC)
    variables = {"ZCLUSTER_PLATFORM": "portable", "ZCLUSTER_HOME": str(tmp_path / "home"), "PYTHONPATH": str(tmp_path)}
    printed = subprocess.check_output(
        [sys.executable, "program.py"], cwd=tmp_path, env=os.environ | variables, text=True, timeout=WAIT_S
    )
    assert printed == "True\n"
