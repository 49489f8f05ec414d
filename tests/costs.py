"""A pytest plugin that watches what tests cost: unit tests start no process, and a run ends with its dearest tests.

A test's cost is the processor time of pytest's process and all its descendants, from set-up to teardown. So a shared
fixture counts for the first test that uses it. Plain `bin/test` leaves the unit tests out of the list.

Processor time limits the suite, and most of it goes into starting processes. A new test above 5 s says in its docstring
why it cannot be simulated. To keep a test cheap:

* Start the smallest cluster that shows the behaviour (`nodes=1`, `workers=0`), and share it among the tests of a module
  that break nothing.
* Wait for a state with `tests.polling`, and pace background load with `tests.depth.PACE_S`. A loop without a pause
  takes a whole processor.
* Call commands through `tests.e2e.cli.commands.z`, which runs most of them in the test's process.
* Take the count of a loop over seeds from `tests.depth.deep`, so that only a deep run is long.
"""

from __future__ import annotations

import multiprocessing.process
import os
import shlex
import subprocess
import sys
import time
from collections import Counter
from contextlib import suppress

import psutil
import pytest

from tests import reaper
from zcluster import version

STARTERS = (
    (os, "fork"),
    (os, "posix_spawn"),
    (os, "posix_spawnp"),
    (subprocess.Popen, "__init__"),
    (multiprocessing.process.BaseProcess, "start"),
)
UNIT = "tests/unit/"
BEGAN = pytest.StashKey[float]()
seconds_by_test: Counter[str] = Counter()

# Tests patch clocks and psutil, and some of those patches last until the teardown has ended.
process_time = time.process_time
Process = psutil.Process


def pytest_addoption(parser):
    parser.addoption("--dearest", type=int, default=10, metavar="N", help="list the N dearest tests at the end")


def refuse_process(*arguments, **keywords):
    pytest.fail("a test in tests/unit must not start a process; move it to tests/integration")


def tree_seconds() -> float:
    """Return the processor time that this process and its descendants, living or dead, have used so far."""
    has_reaper = os.environ.get(reaper.VARIABLE) == str(os.getppid())
    root = Process(os.getppid() if has_reaper else os.getpid())
    # A reading misses a process that is reaped after its parent was read. The other reading then has its time.
    return max(read_tree(root), read_tree(root))


def read_tree(root) -> float:
    seconds = 0.0
    for process in [root, *root.children(recursive=True)]:
        with suppress(psutil.Error):
            times = process.cpu_times()
            seconds += times.user + times.system + times.children_user + times.children_system
    return seconds


def used_seconds(item) -> float:
    """Listing the processes takes longer than most unit tests do."""
    return process_time() if item.nodeid.startswith(UNIT) else tree_seconds()


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_setupnodes(specs):
    for spec in specs:
        spec.python = shlex.join([sys.executable, reaper.__file__])


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item):
    item.stash[BEGAN] = used_seconds(item)
    with pytest.MonkeyPatch.context() as patch:
        if item.nodeid.startswith(UNIT):
            patch.setattr(version, "read", lambda: version.__version__)  # in a clone it would start git
            for owner, name in STARTERS:
                patch.setattr(owner, name, refuse_process)
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item, call):
    report = yield
    if call.when == "teardown":
        report.processor_seconds = used_seconds(item) - item.stash[BEGAN]
    return report


def pytest_runtest_logreport(report):
    if hasattr(report, "processor_seconds"):
        seconds_by_test[report.nodeid] = report.processor_seconds


def pytest_terminal_summary(terminalreporter, config):
    if dearest := seconds_by_test.most_common(config.option.dearest):
        terminalreporter.section(f"the dearest tests, of {seconds_by_test.total():.0f} s of processor time")
        for test, seconds in dearest:
            terminalreporter.line(f"{seconds:6.1f} s  {test}")
