"""Run one measurement in a process of its own, with a time limit, and remove whatever it leaves behind.

This process adopts all orphans among its descendants. So it finds every process that a measurement started, also a
detached one, and ends no other.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil

from benchmarks.loads import INPUTS_VARIABLE
from benchmarks.scorecard import Figures
from zcluster.config import shared_directories

ROOT = Path(__file__).resolve().parent.parent
STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
GRACE_S = 1.0
"""For processes that end by themselves, such as the one that removes the semaphores of `multiprocessing`."""
RAY_SETTINGS = {"RAY_USAGE_STATS_ENABLED": "0", "RAY_worker_niceness": "0"}  # by default, any load starves its workers


class Failed(Exception):
    """A measurement gave no figures. The message is one line."""


class TooSlow(Failed):
    """It reached its time limit."""


@contextmanager
def uninterrupted() -> Iterator[None]:
    """Delay Ctrl-C and its like until the block has ended."""
    before = signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def measure(arguments: list[str], limit_s: float, checkout: Path, inputs: Path, log: Path) -> Figures:
    """Run `python ARGUMENTS FILE` with the zcluster of `checkout`, and return the figures that it writes to FILE.

    Raises: Failed.
    """
    from zcluster.host.platform.linux import Descendants  # the pages can be written on any system

    Descendants().adopt()
    scratch = Path(tempfile.mkdtemp(prefix="zcb-"))  # short, because it holds sockets
    try:
        scratch.chmod(0o711)  # root runs PostgreSQL as another user
        # Without this file in HOME, Ray queries the clouds' metadata services even if its usage statistics are off.
        (scratch / "ray_bootstrap_config.yaml").write_text("{}")
        with _time_limit(limit_s), log.open("wb") as output:
            process = subprocess.Popen(
                [sys.executable, *arguments, scratch / "figures.json"],
                cwd=scratch,
                env=_environment(scratch, checkout, inputs),
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
            _wait(process)
        if process.returncode:
            lines = log.read_text(errors="replace").strip().splitlines()
            raise Failed(lines[-1][:200] if lines else f"exit code {process.returncode}")
        return json.loads((scratch / "figures.json").read_text(encoding="utf-8"))
    finally:
        with uninterrupted():
            _end_descendants()
            for sockets in scratch.glob("zcluster/*"):
                shutil.rmtree(shared_directories(scratch, sockets)[0], ignore_errors=True)
            shutil.rmtree(scratch, ignore_errors=True)


def _environment(scratch: Path, checkout: Path, inputs: Path) -> dict[str, str]:
    """Keep all files in `scratch`, and the user's settings out."""
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(("ZCLUSTER_", "RAY_"))}
    places = dict.fromkeys(("HOME", "TMPDIR", "RAY_TMPDIR", "XDG_CONFIG_HOME", "ZCLUSTER_SOCKETS"), str(scratch))
    own = {"ZCLUSTER_HOME": str(scratch / "home"), "PYTHONPATH": f"{checkout}:{ROOT}", INPUTS_VARIABLE: str(inputs)}
    own["XDG_CACHE_HOME"] = os.environ.get("XDG_CACHE_HOME") or str(Path.home() / ".cache")  # built peers stay there
    return inherited | places | own | RAY_SETTINGS


@contextmanager
def _time_limit(limit_s: float) -> Iterator[None]:
    """Raises: TooSlow."""

    def give_up(*_: object) -> None:
        raise TooSlow(f"no result within {limit_s:.0f} s")

    signal.signal(signal.SIGALRM, give_up)
    signal.setitimer(signal.ITIMER_REAL, limit_s)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)


def _wait(process: subprocess.Popen[bytes]) -> None:
    """Sleep until the process ends, and reap adopted ones meanwhile."""
    try:
        while (ended := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOWAIT).si_pid) != process.pid:
            os.waitpid(ended, 0)
    finally:
        process.kill()
        process.wait()


def _end_descendants() -> None:
    kill_at = time.monotonic() + GRACE_S
    with suppress(ChildProcessError):  # none is left
        while True:
            if os.waitpid(-1, os.WNOHANG)[0]:
                continue
            if time.monotonic() > kill_at:
                for process in psutil.Process().children(recursive=True):
                    with suppress(psutil.NoSuchProcess):
                        process.kill()
            time.sleep(0.01)
