"""A pytest plugin that keeps the tests sorted by cost: unit tests start no process, and a run ends with its times."""

from __future__ import annotations

import multiprocessing.process
import os
import subprocess
from collections import Counter

import pytest

from zcluster import version

STARTERS = (
    (os, "fork"),
    (os, "posix_spawn"),
    (os, "posix_spawnp"),
    (subprocess.Popen, "__init__"),
    (multiprocessing.process.BaseProcess, "start"),
)
REPORT_FROM_SECONDS = 10
seconds_by_directory: Counter[str] = Counter()


def refuse_process(*arguments, **keywords):
    pytest.fail("a test in tests/unit must not start a process; move it to tests/integration")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item):
    with pytest.MonkeyPatch.context() as patch:
        if item.nodeid.startswith("tests/unit/"):
            patch.setattr(version, "read", lambda: version.__version__)  # in a clone it would start git
            for owner, name in STARTERS:
                patch.setattr(owner, name, refuse_process)
        return (yield)


def pytest_runtest_logreport(report):
    seconds_by_directory["/".join(report.nodeid.partition("::")[0].split("/")[:2])] += report.duration


def pytest_terminal_summary(terminalreporter):
    if seconds_by_directory.total() >= REPORT_FROM_SECONDS:
        terminalreporter.section("seconds by directory, summed over parallel tests")
        for directory, seconds in seconds_by_directory.most_common():
            terminalreporter.line(f"{seconds:7.0f}  {directory}")
