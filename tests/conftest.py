"""Plugins, environment settings and hooks that apply to all tests."""

from __future__ import annotations

import gc
import os
import signal
import sys
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import get_native_id

import pytest
from _pytest.assertion.rewrite import AssertionRewritingHook
from hypothesis import HealthCheck, settings

pytest_plugins = [
    "tests.costs",
    "tests.hangs",
    "tests.isolation",
    "tests.parallel",
    "tests.sizes",
    "tests.skips",
    "tests.threads",
]
collect_ignore = ["libraries", "static"]  # unless they are named, as by `bin/test --libraries` and `bin/check`

# A shell's background jobs ignore SIGINT, and nohup ignores SIGHUP. The processes that tests signal would inherit that.
signal.signal(signal.SIGINT, signal.default_int_handler)
signal.signal(signal.SIGHUP, signal.SIG_DFL)

# Whoever runs the tests may want colours. What commands print is compared as plain text.
os.environ.pop("FORCE_COLOR", None)

# Tests put sockets into temporary directories, and the path of a socket may have only 103 bytes on macOS. TMPDIR takes
# half of them there.
if len(os.path.realpath(tempfile.gettempdir())) > len("/private/tmp"):
    tempfile.tempdir = os.environ["TMPDIR"] = os.path.realpath("/tmp")

# Many tests start pytest again, which would spend a second on importing plugins that no test uses.
os.environ.setdefault("PYTEST_ADDOPTS", "-p no:schemathesis -p no:huggingface_hub")

# No library that a test starts reports to its maker.
os.environ.update(
    DO_NOT_TRACK="1",
    HF_HUB_DISABLE_TELEMETRY="1",
    ORT_DISABLE_TELEMETRY="1",
    RAY_USAGE_STATS_ENABLED="0",
    SE_AVOID_STATS="true",
)

# No test is judged by the speed of the machine, and each run draws the same examples.
settings.register_profile(
    "repeatable", deadline=None, suppress_health_check=[HealthCheck.too_slow], derandomize=True, database=None
)
settings.load_profile("repeatable")

COMPUTING = [Path(__file__).parent / name for name in ("crash", "sim")]
"""Of these tests, none depends on the time of day."""
FAILED_EARLIER = pytest.StashKey[set[str]]()
PRELOADED = ("cloudpickle", "msgspec", "psutil")


def pytest_configure(config: pytest.Config) -> None:
    """Keep pytest from rewriting zcluster's own assertions, as it does in every package that has a plugin.

    Rewritten modules must be compiled a second time, and run more slowly. The runs of pytest that tests start on a
    user's project still rewrite them.
    """
    if isinstance(hook := config.pluginmanager.rewrite_hook, AssertionRewritingHook):
        hook._must_rewrite -= {name for name in hook._must_rewrite if name.partition(".")[0] == "zcluster"}
        hook._marked_for_rewrite_cache.clear()


def pytest_sessionstart(session: pytest.Session) -> None:
    gc.set_threshold(100_000)  # collecting tests makes objects that stay
    if record := session.config.pluginmanager.get_plugin("lfplugin"):
        session.stash[FAILED_EARLIER] = set(record.lastfailed)


@pytest.hookimpl(tryfirst=True)
def pytest_sessionfinish(session: pytest.Session) -> None:
    """The parts of plain `bin/test` share one record for `--lf`. Keep the failures that the others have added."""
    if record := session.config.pluginmanager.get_plugin("lfplugin"):
        stored = session.config.cache.get("cache/lastfailed", {})
        record.lastfailed.update(dict.fromkeys(stored.keys() - session.stash[FAILED_EARLIER], True))


def pytest_collection_finish() -> None:
    """Thousands of tests and their modules stay to the end: no collection of garbage needs to go through them."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(20_000)  # simulations take 7 % less


@pytest.fixture(scope="session", autouse=True)
def preload_only_dependencies() -> Iterator[None]:
    """Workers import the packages that their program's modules use. Here those modules are all the tests, whose tools
    would cost each worker a second."""
    from zcluster.tasks.shipping import description

    in_use = description.modules_in_use
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(description, "modules_in_use", lambda: [name for name in in_use() if name in PRELOADED])
        yield


@pytest.fixture(scope="module", autouse=True)
def forget_earlier_calls() -> None:
    """A task with inputs compares the data that every earlier call of the process has reached. With the calls of other
    test modules, a long chain of tasks could take minutes."""
    if (module := sys.modules.get("zcluster.tasks.shipping.program")) and (program := module.Program._current):
        program._setup._reached.clear()


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    """Where tests run side by side, those that only compute give way to those whose clusters keep time.

    They do so in a thread of low priority: a process could not have its own priority back. Only Linux gives each
    thread a priority.
    """
    if sys.platform != "linux" or "PYTEST_XDIST_WORKER" not in os.environ or pyfuncitem.path.parent not in COMPUTING:
        return None
    arguments = {name: pyfuncitem.funcargs[name] for name in pyfuncitem._fixtureinfo.argnames}
    with ThreadPoolExecutor(1) as pool:
        pool.submit(lambda: os.setpriority(os.PRIO_PROCESS, get_native_id(), 10)).result()
        pool.submit(pyfuncitem.obj, **arguments).result()
    return True
