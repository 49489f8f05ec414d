"""zcluster works on Python builds that lack pidfds, memfds and `setsid` in `posix_spawn`, such as conda's."""

import os
import select
import signal
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest

from tests.skips import needs_proc
from zcluster.host import platform

LACKING = """
import os, signal
for name in ("pidfd_open", "memfd_create", "MFD_CLOEXEC", "pidfd_send_signal"):
    vars(os).pop(name, None), vars(signal).pop(name, None)
import fcntl, resource, time
for name in "CLOCK_BOOTTIME O_TMPFILE prlimit F_OFD_SETLK F_OFD_GETLK F_SETPIPE_SZ F_GETPIPE_SZ".split():
    for module in (fcntl, os, resource, time):
        vars(module).pop(name, None)
def refuse(*arguments, **options):
    raise NotImplementedError
os.posix_spawn = refuse
"""
PROGRAM = """
import os, zcluster
with zcluster.LocalCluster(nodes=1, workers=1) as cluster, cluster.connect() as client:
    client.kv.put("k", b"v")
    cluster.restart("n1")
    print(client.kv.get("k"), client.submit(lambda: hasattr(os, "pidfd_open")).result(60))
"""


@pytest.fixture(params=["complete", "lacking"])
def python(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param == "lacking":
        for name in ("os.pidfd_open", "os.memfd_create", "signal.pidfd_send_signal"):
            monkeypatch.delattr(name, raising=False)
        monkeypatch.setattr(os, "posix_spawn", Mock(side_effect=NotImplementedError))


def test_pidfd_signals_and_tells_of_the_exit(python: None) -> None:
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
        pidfd = platform.open_process(child.pid)
        poller = select.poll()
        poller.register(pidfd, select.POLLIN)
        assert not poller.poll(0) and not os.get_inheritable(pidfd)
        platform.signal_process(pidfd, signal.SIGKILL)
        assert child.wait() == -signal.SIGKILL and platform.has_exited(pidfd) and poller.poll(0)
    with pytest.raises(ProcessLookupError):
        platform.signal_process(pidfd, 0)
    os.close(pidfd)


def test_memfd_holds_bytes(python: None) -> None:
    file = platform.memory_file("notes")
    os.write(file, b"kept")
    assert os.pread(file, 9, 0) == b"kept" and not os.get_inheritable(file)
    os.close(file)


@needs_proc
def test_program_begins_in_its_own_session_with_default_signals(python: None, tmp_path: Path) -> None:
    output = tmp_path / "größe"
    actions = [(os.POSIX_SPAWN_OPEN, 1, str(output), os.O_WRONLY | os.O_CREAT, 0o600), (os.POSIX_SPAWN_CLOSE, 0)]
    before = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
    try:
        pid = platform.spawn_session(["/bin/cat", "/proc/self/status", "/proc/self/environ"], {"A": "ä=b"}, actions)
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
    assert os.getsid(pid) == pid and os.waitpid(pid, 0) == (pid, 0)
    *lines, environment = output.read_text().splitlines()
    status = dict(line.split(":", 1) for line in lines)
    assert int(status["SigBlk"], 16) == 0
    assert not int(status["SigIgn"], 16) & 1 << signal.SIGPIPE - 1, "Python ignores this one"
    assert environment == "A=ä=b\0"


def test_missing_program_is_an_error(python: None, tmp_path: Path) -> None:
    with pytest.raises(FileNotFoundError):
        platform.spawn_session([str(tmp_path / "gone")], {}, [])


def test_cluster_serves_where_python_lacks_them(tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text(LACKING)
    environment = os.environ | {"PYTHONPATH": str(tmp_path), "ZCLUSTER_HOME": str(tmp_path / "home")}
    done = subprocess.run([sys.executable, "-c", PROGRAM], env=environment, capture_output=True, text=True, check=False)
    assert done.stdout == "b'v' False\n", done.stderr
