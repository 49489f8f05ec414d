"""`Forker` forks only where that is safe, and leaves no child behind when it cannot."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.skips import linux_only

PARENT = """
import os, random, sys, threading, time
from pathlib import Path
from zcluster.host import platform
from zcluster.system import forking, process

forking.FORKED_MODULES["child"] = ()
forking.COMMON_MODULES = ()
{before}
forker = forking.Forker([])
{after}

def start():
    environment = dict(os.environ, ROLE="child")
    return forker.fork("n1", "replica", ["-m", "child", "word"], environment=environment, log=Path("log"), alone=False)

forked = None
try:
    for child in (start(), start()):
        print(child and child.exited(60) and child.reap())
    os.wait()
except forking.Forked as raised:
    forked = raised
except ChildProcessError:
    print("no child is left")
if forked:
    forked.run()
"""
CHILD = """
import atexit, os, random, sys

if __name__ == "__main__":
    atexit.register(print, "at exit", os.environ["ROLE"], sys.argv[1:])
    print("random", random.random())
    raise LookupError("failed")
"""
OBSTACLES = {
    "a thread": {"after": "threading.Thread(target=time.sleep, args=[60], daemon=True).start()"},
    "a ZeroMQ context": {"after": "import zmq; socket = zmq.Context().socket(zmq.PAIR)"},
    "a hook's file": {"before": "file = open(os.devnull)"},
    "a file that an import opens": {"after": "Path('child/__init__.py').write_text('file = open(__file__)')"},
    "a failing import": {"after": "Path('child/__init__.py').write_text('raise ImportError')"},
    "a wish for own hash seeds": {"before": "os.environ['PYTHONHASHSEED'] = 'random'"},
    "gevent's patches": {"before": "sys.modules['gevent.monkey'] = sys"},
    "portable mode": {"before": "platform.PORTABLE = True"},
    "a kernel that refuses": {"after": "platform.relabel = lambda *arguments: os.close(-1)"},
    "an emulator's command line": {"after": "sys.orig_argv[0] = '/emulated/python'"},
    "a refused fork": {"after": "platform.fork = lambda: os.close(-1)"},
    "a hanging fork": {"after": "process.SETTLE_S = 0.05; os.register_at_fork(after_in_child=lambda: time.sleep(600))"},
}


def run_parent(directory: Path, before: str = "", after: str = "", python: str = sys.executable) -> list[str]:
    (directory / "child").mkdir()
    (directory / "child" / "__main__.py").write_text(CHILD)
    (directory / "child" / "__init__.py").touch()
    command = [python, "-W", "error::RuntimeWarning", "-c", PARENT.format(before=before, after=after)]
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONHASHSEED"}
    return subprocess.check_output(command, cwd=directory, env=environment, text=True, timeout=60).splitlines()


@linux_only("forks of the supervisor")
def test_a_fork_ends_as_an_interpreter_does_and_has_its_own_random_numbers(tmp_path: Path) -> None:
    assert run_parent(tmp_path, after="print('unflushed')") == ["unflushed", "1", "1", "no child is left"]
    log = (tmp_path / "log").read_text()
    assert log.count("LookupError: failed") == log.count("at exit child ['word']") == 2
    assert "unflushed" not in log and "Forked" not in log
    assert len({line for line in log.splitlines() if line.startswith("random")}) == 2


@linux_only("forks of the supervisor")
def test_an_interpreter_forks_under_another_spelling_of_its_path(tmp_path: Path) -> None:
    """A program that runs as `../.venv/bin/python` starts its supervisor by such a path."""
    python = tmp_path / os.path.relpath(sys.executable, tmp_path)
    assert run_parent(tmp_path, python=str(python)) == ["1", "1", "no child is left"]


@linux_only("forks of the supervisor")
def test_a_forked_worker_does_not_visit_all_modules(tmp_path: Path) -> None:
    """That would copy the pages that it shares. Without arguments, the worker exits with 2."""
    after = (
        "forker._import(['zcluster.tasks.worker.__main__']); from zcluster.host.guest import modules;"
        "modules._keep_package = lambda package: sys.exit(1); forking.Forked('zcluster.tasks.worker').run()"
    )
    with pytest.raises(subprocess.CalledProcessError) as ended:
        run_parent(tmp_path, after=after)
    assert ended.value.returncode == 2


@linux_only("forks of the supervisor")
@pytest.mark.parametrize("obstacle", OBSTACLES)
def test_an_unsafe_or_failed_fork_is_left_to_an_exec(tmp_path: Path, obstacle: str) -> None:
    assert run_parent(tmp_path, **OBSTACLES[obstacle]) == ["None", "None", "no child is left"]
    assert not (tmp_path / "log").exists()
