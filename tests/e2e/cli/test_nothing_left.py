"""A foreground cluster leaves no process, socket or file behind, however and whenever it ends."""

from __future__ import annotations

import os
import pty
import random
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from tests.depth import SEED, deep
from tests.polling import Polling, until
from zcluster.admin.directory import ephemeral_directory

GONE_S = 60.0
"""Everything has ended by then; a second where nobody else needs the processors."""
SCRIPT = """
import sys, time, zcluster
with zcluster.LocalCluster(nodes=3, workers=1) as cluster, cluster.connect() as client:
    client.kv.put("k", b"v")
    pending = client.submit(time.sleep, 600)
    print("ready", flush=True)
    pending.result()
"""
EXECUTOR = """
import time, zcluster
with zcluster.Executor(max_workers=2) as pool:
    pending = pool.submit(time.sleep, 600)
    print("ready", flush=True)
    pending.result()
"""
POOL = str(Path(__file__).with_name("busy_pool.py"))
POOLS = ["forked pool", "importing pool"]
PROGRAMS = {
    "script": ["-c", SCRIPT],
    "executor": ["-c", EXECUTOR],
    "demo": ["-m", "zcluster", "demo"],
    "forked pool": [POOL, "fork"],
    "importing pool": [POOL, "forkserver"],
    "forked port": [POOL, "fork", "port"],
    "importing port": [POOL, "forkserver", "port"],
}
SIGNALS = [signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGKILL]


@pytest.fixture
def place(monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Where temporary files, sockets and clusters lie; nothing else does. Short, because paths of sockets are."""
    with tempfile.TemporaryDirectory(prefix="zct-") as directory:
        path = Path(directory)
        for part in ("tmp", "run"):
            (path / part).mkdir(mode=0o700)
        monkeypatch.setenv("TMPDIR", str(path / "tmp"))
        monkeypatch.setattr(tempfile, "tempdir", None)  # what Python remembers of it
        monkeypatch.setenv("ZCLUSTER_SOCKETS", str(path / "run"))
        monkeypatch.delenv("ZCLUSTER_HOME")
        monkeypatch.setenv("XDG_STATE_HOME", str(path / "state"))
        yield path


def processes(place: Path) -> list[str]:
    """Those that were started there."""
    found = []
    for process in psutil.process_iter():
        try:
            if process.pid != os.getpid() and process.environ().get("TMPDIR") == str(place / "tmp"):
                found.append(f"{process.pid} {process.cmdline()}")
        except psutil.Error:
            continue
    return found


def left(place: Path) -> list[str]:
    """Processes and files."""
    found = processes(place)
    for directory, below, names in os.walk(place):
        below[:] = [name for name in below if not name.startswith("pymp-")]  # the standard fork server's socket
        private = [name for name in below if name.startswith("zcluster-private")]
        found += [os.path.join(directory, name) for name in [*names, *private]]
        if directory == str(place / "tmp"):
            found = [path for path in found if "zcluster" in path]  # not what Python tries a directory with
    return found + [str(path) for path in (place / "run").glob("zcluster/*")]


def wait_until_nothing_is_left(place: Path) -> None:
    polling = Polling(GONE_S)
    while found := left(place):
        polling.pause(found)


def wait_until_no_process_is_left(place: Path) -> None:
    polling = Polling(GONE_S)
    while found := processes(place):
        polling.pause(found)


def assert_swept_by_the_next(place: Path) -> None:
    """An owner that dies before any cleanup process exists may leave files. The next private cluster removes them."""
    wait_until_no_process_is_left(place)
    for found in (place / "tmp").glob("zcluster-*"):
        for path in [found, found / "run" / "owner"]:
            if path.exists():
                os.utime(path, (0, 0))
    ephemeral_directory().rmdir()
    wait_until_nothing_is_left(place)


def start(program: str) -> subprocess.Popen[bytes]:
    return subprocess.Popen(
        [sys.executable, "-P", *PROGRAMS[program]],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        start_new_session=True,
    )


@pytest.mark.parametrize(
    ("program", "number"), [*(("script", number) for number in SIGNALS), ("executor", signal.SIGINT)]
)
@pytest.mark.deep(keep=["script-9", "script-2", "executor-2"])
@pytest.mark.small(only=["script-9"], guide="cluster.md")
def test_a_signal_to_a_running_owner_leaves_nothing(program: str, number: signal.Signals, place: Path) -> None:
    with start(program) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == b"ready\n"
        process.send_signal(number)
        assert process.wait(GONE_S) != 0
    wait_until_nothing_is_left(place)


@pytest.mark.parametrize(("program", "number"), [*(("demo", number) for number in SIGNALS), ("script", signal.SIGTERM)])
def test_at_any_moment(program: str, number: signal.Signals, place: Path) -> None:
    """While it starts, most of all."""
    moment = random.Random(f"{SEED}/{program}/{number}").uniform(0.05, 1.5)
    print(f"{number.name} after {moment:.3f} s")
    with start(program) as process:
        try:
            process.wait(moment)
        except subprocess.TimeoutExpired:
            process.send_signal(number)
        assert process.stdout is not None
        process.stdout.read()
        process.wait(GONE_S)
    assert_swept_by_the_next(place)


@pytest.mark.parametrize("program", [*POOLS, "forked port", "importing port"])
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_a_signal_to_a_program_in_its_second_pool_leaves_nothing(program, number, place):
    with start(program) as process:
        assert process.stdout.readline() == b"ready\n"
        process.send_signal(number)
        assert process.wait(GONE_S) == -number
    wait_until_nothing_is_left(place)


@pytest.mark.medium(only=["0-9-forked pool", "0-2-importing pool"])
@pytest.mark.parametrize("program", ["executor", *POOLS])
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
@pytest.mark.parametrize("seed", range(deep(3)))
def test_a_signal_while_a_pool_starts_leaves_nothing(program, number, seed, place):
    moment = random.Random(f"{SEED}/{program}/{number}/{seed}").uniform(0, 0.3)
    with start(program) as process:
        until(lambda: list((place / "tmp").glob("zcluster-private-*")))
        time.sleep(moment)  # at any moment of the start
        process.send_signal(number)
        process.wait(GONE_S)
    assert_swept_by_the_next(place)


@pytest.mark.parametrize("program", ["script", "demo"])
@pytest.mark.deep(keep=["script"])
def test_closing_the_terminal_leaves_nothing(program: str, place: Path) -> None:
    pid, terminal = pty.fork()
    if pid == 0:
        os.execv(sys.executable, [sys.executable, "-P", *PROGRAMS[program]])
    assert os.read(terminal, 1)
    time.sleep(random.Random(SEED).uniform(0, 1))  # at any moment
    os.close(terminal)
    os.waitpid(pid, 0)
    assert_swept_by_the_next(place)


def test_when_owner_and_supervisor_are_killed_while_everything_starts(place: Path) -> None:
    draw = random.Random(SEED)
    for attempt in range(deep(3)):
        with start("script") as process:
            deadline = time.monotonic() + GONE_S
            while not (supervisors := supervisors_of(process.pid)):
                assert time.monotonic() < deadline
            time.sleep(draw.uniform(0, 0.4) if attempt % 3 else 0)  # at any moment
            process.kill()
            for supervisor in supervisors:
                supervisor.kill()
        assert_swept_by_the_next(place)


def supervisors_of(pid: int) -> list[psutil.Process]:
    try:
        return [p for p in psutil.Process(pid).children() if "zcluster.supervisor.main" in p.cmdline()]
    except psutil.Error:
        return []
