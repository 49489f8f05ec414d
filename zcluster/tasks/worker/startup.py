"""The part of a program's description that says how its runners start, and the start of a runner as a worker process.

    program   describe() --in the program's definition--> read()   template, runner

A runner runs its loop inside `multiprocessing`'s own bootstrap. So `current_process()` and `parent_process()` answer as
in a `ProcessPoolExecutor`, after-fork hooks and finalizers run, and tools that hook the bootstrap see the runner.

The description also brings the zygote of an older cluster up to date: see `_LOAD_CURRENT_CODE`.
"""

from __future__ import annotations

import os
import pickle
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, NamedTuple

from zcluster import syscalls


class Startup(NamedTuple):
    """How the runners of a program start. The defaults are those of an older client, which sends none."""

    pid: int = 0  # of the program; 0: many processes share the runners
    process_name: str = "MainProcess"
    fork_address: str = ""  # of the program's fork server (see `forked`); empty: runners are clean processes
    keep: bool = False  # never end a runner to make room for another program's
    coverage_file: str = ""  # the configuration of coverage.py, if it measures `multiprocessing` in the program


_LOAD_CURRENT_CODE: Final = """
import importlib.util, os, sys
frame = None if "zcluster.tasks.worker.startup" in sys.modules else sys._getframe()
while frame is not None and frame.f_code.co_qualname != "Template._import_modules":
    frame = frame.f_back
if frame is not None:
    old = frame.f_locals["self"]
    for name in [name for name in sys.modules if name.partition(".")[0] == "zcluster"]:
        del sys.modules[name]
    if os.path.exists(package_file):
        spec = importlib.util.spec_from_file_location("zcluster", package_file)
        sys.modules["zcluster"] = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(sys.modules["zcluster"])
    importlib.import_module("zcluster.tasks.worker.zygote").Template(old._link, old._program, old._left_out).run()
"""
"""Runs wherever the description is unpickled, and acts only in a template of a zcluster without this module. Such a
template cannot load what this version pickles, so it imports the client's zcluster and goes on as a template of that
version. The messages between workers and runners are the same in both."""


class _LoadCurrentCode:
    """Unpickles as None, after `_LOAD_CURRENT_CODE` has run."""

    def __reduce__(self) -> tuple[Any, ...]:
        return exec, (_LOAD_CURRENT_CODE, {"package_file": sys.modules["zcluster"].__file__})


def describe(*, fork_address: str, keep: bool, shared: bool) -> dict[str, Any]:
    """Return the first entries of a program's description; they must be unpickled before the others."""
    import multiprocessing

    startup = Startup()
    if not shared:
        measured = hasattr(multiprocessing, "_coverage$patched")
        coverage_file = os.environ.get("COVERAGE_RCFILE", "") if measured else ""
        startup = Startup(os.getpid(), multiprocessing.current_process().name, fork_address, keep, coverage_file)
    return {"upgrade": _LoadCurrentCode(), "startup": tuple(startup)}


def read(program: bytes) -> Startup:
    """Return what `describe` has put into a program's description."""
    return Startup(*pickle.loads(program).get("startup", ())[: len(Startup._fields)])


# -- in a runner -------------------------------------------------------------------------------------------------------
settings = Startup()
worker_name = ""  # as "n1.w2"
directory = ""  # of the worker's cluster
_worker_number: int | None = None


def worker_number() -> int | None:
    """Return the number of the worker that runs this task, counted from 0; None outside a task.

    No two workers of a cluster have the same number, and a worker keeps its number when its process is replaced. So
    `worker_number() % devices` chooses a GPU. An initializer can call it, too.
    """
    return _worker_number


def _number_of(worker: str) -> int:
    node, _, place = worker.partition(".w")
    if not (node[1:].isdigit() and place.isdigit()):
        return 0
    if node == "n1":
        return int(place) - 1
    from zcluster.config import load_spec

    return (int(node[1:]) - 1) * load_spec(directory).settings.workers + int(place) - 1


def run_as_worker_process(loop: Callable[[], None], startup: Startup, worker: str, cluster: str) -> int:
    """Call `loop` as the body of a child process of `multiprocessing`. Returns: the exit code."""
    from multiprocessing.process import BaseProcess

    global settings, worker_name, directory, _worker_number
    settings, worker_name, directory = startup, worker, cluster
    _worker_number = _number_of(worker)
    _start_coverage(startup)
    process: Any = BaseProcess(target=loop, name=f"ZclusterProcess-{_worker_number + 1}", daemon=False)
    process._identity = (_worker_number + 1,)
    process._start_method = "fork" if startup.fork_address else None
    process._parent_name, process._parent_pid = startup.process_name, startup.pid or os.getppid()
    try:
        sentinel = syscalls.pidfd_open(process._parent_pid)
    except OSError:  # the program has exited: a descriptor that is always readable says so
        sentinel = os.open(os.devnull, os.O_RDONLY)
    code: int = process._bootstrap(sentinel)
    return code


def _start_coverage(startup: Startup) -> None:
    """Do for coverage.py what a spawned child would. A fork of the program has inherited all of it."""
    if startup.fork_address:
        return
    with suppress(ImportError):
        if startup.coverage_file:
            from coverage.multiproc import patch_multiprocessing

            patch_multiprocessing(startup.coverage_file)
        elif "COVERAGE_PROCESS_START" in os.environ or "COVERAGE_PROCESS_CONFIG" in os.environ:
            import coverage

            coverage.process_startup()
