"""A mock of the wall clock for the processes that a test starts. The machine's clock does not change."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

YEAR_S = 365 * 86_400
SITE_CUSTOMIZE = """
import os, time

real_time_ns = time.time_ns
link = os.path.join(os.path.dirname(__file__), "error")
time.time_ns = lambda: real_time_ns() + int(os.readlink(link)) * 10**9
time.time = lambda: time.time_ns() / 1e9
"""


class WrongClock:
    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self._directory = directory
        directory.mkdir()
        (directory / "sitecustomize.py").write_text(SITE_CUSTOMIZE)
        self.set_error(0)
        monkeypatch.setenv("PYTHONPATH", str(directory), prepend=os.pathsep)

    def set_error(self, seconds: int) -> None:
        link = self._directory / "next"
        link.symlink_to(str(seconds))
        link.replace(self._directory / "error")
