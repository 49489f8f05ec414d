"""A pytest plugin: the threads that a unit test has released end before the next test begins.

Otherwise they could run into that test's patches, or add to its log and its lists of effects.
"""

import threading
import time

import pytest

WAIT_S = 10
ENDING = ("asyncio_", "ThreadPoolExecutor", "zcluster-archive", "zcluster-error-log", "zcluster-locks", "zcluster-step")
"""The beginnings of these threads' names. Other threads may stay idle until the process ends."""


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item):
    earlier = set(threading.enumerate())
    result = yield
    if item.nodeid.startswith("tests/unit/"):
        deadline = time.monotonic() + WAIT_S
        for thread in set(threading.enumerate()) - earlier:
            if thread.name.startswith(ENDING) and thread.is_alive():
                thread.join(max(0, deadline - time.monotonic()))
    return result
