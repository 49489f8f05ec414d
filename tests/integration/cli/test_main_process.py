"""The command line as a process: imports, signals, closed and full streams."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

import zcluster
from tests.skips import needs_full_device


def zcluster_process(*arguments: str, **options: object) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-P", "-W", "error", "-m", "zcluster", *arguments]
    return subprocess.run(command, capture_output=True, text=True, check=False, **options)  # type: ignore[call-overload, no-any-return]


@pytest.mark.shows(mistake="slow imports")
def test_help_imports_nothing_heavy() -> None:
    code = (
        "import sys; from zcluster.cli.main import root\n"
        "try: root.main(['--help'])\n"
        "except SystemExit: pass\n"
        "heavy = {'zmq', 'msgspec', 'rich', 'asyncio', 'zcluster.admin', 'zcluster.api'} & set(sys.modules)\n"
        "sys.exit(f'imported {heavy}' if heavy else 0)"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")


def test_ctrl_c_during_import() -> None:
    code = (
        "import os, runpy, signal, sys\n"
        "class Reader:\n"
        "    def find_spec(self, name, path, target=None):\n"
        "        if name == 'click': os.kill(os.getpid(), signal.SIGINT)\n"
        "sys.meta_path.insert(0, Reader())\n"
        "runpy.run_module('zcluster', run_name='__main__')"
    )
    done = subprocess.run([sys.executable, "-c", code, "status"], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout, done.stderr) == (130, "", "")


def test_version_without_click() -> None:
    done = zcluster_process("--version")
    assert (done.returncode, done.stdout, done.stderr) == (0, f"zcluster {zcluster.__version__}\n", "")


def test_closed_reader() -> None:
    command = f"{sys.executable} -P -m zcluster --help | true; exit ${{PIPESTATUS[0]}}"
    done = subprocess.run(["bash", "-c", command], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.parametrize("unbuffered", ["", "1"])
@pytest.mark.parametrize("asked", ["--help", "version"])
@needs_full_device
def test_full_disk_behind_stdout(unbuffered: str, asked: str) -> None:
    environment = {**os.environ, "PYTHONUNBUFFERED": unbuffered}
    with open("/dev/full", "w") as full:
        command = [sys.executable, "-P", "-m", "zcluster", asked]
        done = subprocess.run(command, stdout=full, stderr=subprocess.PIPE, text=True, check=False, env=environment)
    assert (done.returncode, done.stderr) == (1, "error: No space left on device\nSee: zcluster doctor\n")


@pytest.mark.parametrize("unbuffered", ["", "1"])
@needs_full_device
def test_json_error_onto_full_disk(unbuffered: str) -> None:
    environment = {**os.environ, "PYTHONUNBUFFERED": unbuffered}
    with open("/dev/full", "w") as full:
        command = [sys.executable, "-P", "-m", "zcluster", "status", "-c", "a b", "--json"]
        done = subprocess.run(command, stdout=full, stderr=subprocess.PIPE, text=True, check=False, env=environment)
    assert (done.returncode, done.stderr) == (2, "")


@pytest.mark.parametrize("closed", ["<&-", ">&-", "2>&-", "<&- >&- 2>&-"])
def test_closed_standard_streams(closed: str) -> None:
    command = f"{sys.executable} -P -m zcluster version {closed}"
    done = subprocess.run(["bash", "-c", command], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")
