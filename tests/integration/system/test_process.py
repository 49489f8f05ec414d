"""The launcher identifies and signals single processes, and sets up their descriptors and logs."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from tests.polling import until
from tests.skips import needs_proc
from zcluster.errors import Conflict, Error
from zcluster.host import platform
from zcluster.system import process as system
from zcluster.system import run_files
from zcluster.transport.liveness import ProcessWatch

SLEEPER = "import signal\nwhile True: signal.pause()"
LEAVES_A_GROUP = """
import os, signal, subprocess
if not os.fork():
    os.setsid()
    os.write(1, b"%d %d" % (os.getpid(), subprocess.Popen(["/bin/sleep", "600"], env={}).pid))
    os._exit(0)
signal.pause()
"""


def spawn(tmp_path: Path, *arguments: str, **variables: str) -> system.Process:
    environment = system.child_environment(ZCLUSTER_DIRECTORY=str(tmp_path), **variables)
    return system.spawn("n1.w1", "worker", arguments, environment=environment, log=tmp_path / "log")


def wait_for_output(tmp_path: Path) -> str:
    """Return the log of a spawned process as soon as it is not empty."""
    log = tmp_path / "log"
    until(log.read_text)
    return log.read_text()


def end(process: system.Process) -> int | None:
    process.signal(signal.SIGKILL)
    assert process.exited(10)
    return process.reap()


def test_child_leads_a_session_and_inherits_nothing(tmp_path: Path) -> None:
    code = (
        "import os, json, signal; print(json.dumps([os.getsid(0) == os.getpgid(0) == os.getpid(),"
        " sorted(os.listdir('/dev/fd'), key=int)[:-1], os.path.samestat(os.fstat(0), os.stat(os.devnull)),"
        " signal.getsignal(signal.SIGINT) is signal.default_int_handler,"
        " sorted(signal.pthread_sigmask(signal.SIG_BLOCK, []))]))"
    )
    read_end, write_end = os.pipe()
    os.set_inheritable(write_end, True)
    before = signal.signal(signal.SIGINT, signal.SIG_IGN)
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    try:
        child = spawn(tmp_path, "-c", code)
        os.close(write_end)
        assert child.exited(10)
        assert child.reap() == 0
        assert os.read(read_end, 1) == b"", "the pipe must have no writer left"
    finally:
        signal.signal(signal.SIGINT, before)
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        os.close(read_end)
    assert json.loads((tmp_path / "log").read_text()) == [True, ["0", "1", "2"], True, True, []]


def test_frozen_program_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "frozen", True, raising=False)
    with pytest.raises(Error, match="frozen program"):
        spawn(tmp_path, "-c", "")


def test_zombie_is_dead(tmp_path: Path) -> None:
    child = spawn(tmp_path, "-c", "pass")
    assert child.exited(10)
    stat = system.read_stat(child.pid)
    assert stat is not None
    assert stat.dead
    assert system.living(child.identity) is None
    assert system.Process.adopt(child.identity) is None
    assert child.reap() == 0


def test_reused_pid_is_another_process(tmp_path: Path) -> None:
    child = spawn(tmp_path, "-c", SLEEPER)
    try:
        assert system.living(child.identity) is not None
        for stranger in (
            msgspec.structs.replace(child.identity, start_ticks=child.identity.start_ticks - 1),
            msgspec.structs.replace(child.identity, boot_id="another boot"),
            msgspec.structs.replace(child.identity, run_id="another run"),
        ):
            assert system.living(stranger) is None
            assert system.Process.adopt(stranger) is None
    finally:
        assert end(child) == -signal.SIGKILL


@needs_proc
def test_thread_id_is_no_process(tmp_path: Path) -> None:
    """/proc has an entry for it, and kill(2) would end the process whose thread it is."""
    code = "import threading as t; i = t.Thread(target=t.Event().wait); i.start(); print(i.native_id, flush=True)"
    child = spawn(tmp_path, "-c", code)
    try:
        thread = int(wait_for_output(tmp_path))
        assert Path(f"/proc/{thread}/stat").exists()
        assert system.read_stat(thread) is None
        assert system.open_owner(f"{thread}:1") is None
        assert ProcessWatch(thread, 1).dead
        system.kill_pid(thread)
        assert not child.exited(0.05)
    finally:
        end(child)


def test_spawned_child_is_recognized(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Exec ends the wait of `posix_spawn` a moment before the environment can be read."""
    read, unreadable = system.read_environment, [{}, {}]
    monkeypatch.setattr(system, "read_environment", lambda pid: unreadable.pop() if unreadable else read(pid))
    child = system.spawn("n1", "replica", ["-c", SLEEPER], environment={}, log=tmp_path / "log")
    try:
        assert system.living(child.identity) is not None
    finally:
        end(child)


def test_wait_paused(monkeypatch: pytest.MonkeyPatch) -> None:
    """In the middle of a slow sync, say."""
    now = 0.0

    def sleep(seconds: float) -> None:
        nonlocal now
        now += seconds

    monkeypatch.setattr(system, "time", SimpleNamespace(sleep=sleep))
    monkeypatch.setattr(system, "monotonic", lambda: now)
    process: Any = SimpleNamespace(stat=lambda: SimpleNamespace(paused=now > 2))
    system.wait_paused(process, paused=True)
    assert now > 2
    process = SimpleNamespace(stat=lambda: SimpleNamespace(paused=False))
    system.wait_paused(process, paused=True)  # not for ever


def test_kill_reaches_stopped_group(tmp_path: Path) -> None:
    code = (
        "import os, signal, subprocess, sys\n"
        f"child = subprocess.Popen([sys.executable, '-c', {SLEEPER!r}])\n"
        "print(child.pid, flush=True)\n" + SLEEPER
    )
    child = spawn(tmp_path, "-c", code)
    grandchild_pid = int(wait_for_output(tmp_path))
    grandchild = platform.open_process(grandchild_pid)
    child.signal(signal.SIGSTOP)
    system.wait_paused(child, paused=True)
    assert end(child) == -signal.SIGKILL
    assert system.readable(grandchild, 10)
    os.close(grandchild)


@pytest.mark.shows(mistake="orphans after SIGKILL")
def test_crash_of_the_leader_takes_its_group_along(tmp_path: Path) -> None:
    code = (
        "import subprocess, sys\n"
        f"print(subprocess.Popen([sys.executable, '-c', {SLEEPER!r}]).pid, flush=True)\n"
        "import os; os._exit(3)"
    )
    child = spawn(tmp_path, "-c", code)
    assert child.exited(10)
    grandchild = platform.open_process(int((tmp_path / "log").read_text()))
    assert child.reap() == 3
    assert system.readable(grandchild, 10)
    os.close(grandchild)


def test_adopted_process_has_no_exit_code(tmp_path: Path) -> None:
    child = spawn(tmp_path, "-c", SLEEPER)
    adopted = system.Process.adopt(child.identity)
    assert adopted is not None
    adopted.signal(signal.SIGKILL)
    assert adopted.exited(10)
    assert adopted.reap() is None
    assert child.reap() == -signal.SIGKILL
    assert [system.describe_exit(code) for code in (None, 3, -9, -64)] == ["unknown", "exit 3", "SIGKILL", "SIGRTMAX"]


def test_find_processes_of_cluster(tmp_path: Path) -> None:
    child = spawn(tmp_path, "-c", SLEEPER, ZCLUSTER_PROCESS="n1.w1")
    try:
        ((pid, variables),) = system.find_processes(tmp_path)
        assert pid == child.pid
        assert variables["ZCLUSTER_PROCESS"] == "n1.w1"
        assert variables["ZCLUSTER_RUN_ID"] == child.identity.run_id
    finally:
        end(child)


def test_find_processes_includes_one_that_dies_when_another_is_killed(tmp_path: Path) -> None:
    children = [spawn(tmp_path, "-c", SLEEPER) for _ in range(2)]
    found = set()
    try:
        for pid, _ in system.find_processes(tmp_path):
            found.add(pid)
            for child in children:
                child.signal(signal.SIGKILL)
                assert child.exited(10)
        assert found == {child.pid for child in children}
    finally:
        for child in children:
            end(child)


def test_kill_all_ends_the_group_of_a_child_that_was_not_reaped(tmp_path: Path) -> None:
    parent = spawn(tmp_path, "-c", LEAVES_A_GROUP)
    try:
        child, grandchild = map(int, wait_for_output(tmp_path).split())
        until(lambda: system.read_stat(child).dead, 10)
        system.kill_all(tmp_path)
        until(lambda: (stat := system.read_stat(grandchild)) is None or stat.dead, 10)
    finally:
        end(parent)


def test_owner_is_watched_by_pid_and_start(tmp_path: Path) -> None:
    child = spawn(tmp_path, "-c", SLEEPER)
    text = system.owner_text(child.pid)
    descriptor = system.open_owner(text)
    assert descriptor is not None
    assert not system.readable(descriptor)
    assert system.open_owner(f"{child.pid}:1") is None
    end(child)
    assert system.readable(descriptor)
    assert system.open_owner(text) is None
    os.close(descriptor)


def test_lock_is_exclusive_and_not_inherited(tmp_path: Path) -> None:
    held = run_files.lock(tmp_path / "lock")
    child = spawn(tmp_path, "-c", SLEEPER)
    try:
        with pytest.raises(Conflict, match="another supervisor"):
            run_files.lock(tmp_path / "lock")
        run_files.unlock(held)
        run_files.unlock(run_files.lock(tmp_path / "lock"))
    finally:
        end(child)


def test_child_import_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "zmq.py").write_text("raise SystemExit('shadowed')")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", "lib")
    monkeypatch.setenv("ZCLUSTER_OWNER", "1:1")
    environment = system.child_environment()
    assert environment["PYTHONPATH"].split(os.pathsep)[0] == str(tmp_path / "lib")
    assert "ZCLUSTER_OWNER" not in environment
    child = spawn(tmp_path, "-c", "import zmq, zcluster.base.wire")
    assert child.exited(10)
    assert child.reap() == 0, (tmp_path / "log").read_text()


def test_require_platform(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "platform", "win32")
    with pytest.raises(Exception, match=r"this is win32.*WSL2"):
        system.require_platform()


@pytest.mark.shows(mistake="slow imports")
def test_supervisor_import_is_cheap(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("COVERAGE_PROCESS_START", raising=False)  # coverage.py imports multiprocessing
    code = (
        "import sys, zcluster.supervisor.main; print([m for m in ('asyncio', 'subprocess', 'click', 'rich', 'psutil',"
        " 'cloudpickle', 'zmq', 'multiprocessing') if m in sys.modules])"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout.strip() == "[]"
