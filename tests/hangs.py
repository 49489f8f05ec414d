"""A pytest plugin: a test that hangs prints the stacks of all threads, and ends its process.

A parallel run then reports the test as crashed, and goes on in a new process. An exception would not do, because the
test's clean-up may wait for the same thing. Set-up, call and teardown each have the whole limit: pytest's own
`faulthandler_timeout` no longer watches a test that has failed.
"""

import faulthandler
import os

import pytest

from tests.depth import deep

QUICK_SECONDS_MAX = 300
SECONDS_MAX = deep(600)
STDERR = pytest.StashKey[int]()


def pytest_configure(config):
    config.stash[STDERR] = os.dup(2)  # during a test, pytest captures the original


def pytest_unconfigure(config):
    os.close(config.stash[STDERR])


def seconds_max(config) -> float:
    if seconds := os.environ.get("ZCLUSTER_TEST_SECONDS"):
        return float(seconds)
    if os.environ.get("ZCLUSTER_TEST_POINTS") == "all":  # one test then repeats its work for each file operation
        return 10 * SECONDS_MAX
    return QUICK_SECONDS_MAX if config.getoption("size", None) == "small" else SECONDS_MAX


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item):
    faulthandler.dump_traceback_later(seconds_max(item.config), file=item.config.stash[STDERR], exit=True)
    try:
        return (yield)
    finally:
        faulthandler.cancel_dump_traceback_later()


pytest_runtest_setup = pytest_runtest_call
pytest_runtest_teardown = pytest_runtest_call
