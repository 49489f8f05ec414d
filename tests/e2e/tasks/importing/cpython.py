"""Run CPython's own tests of both standard pools on the ports.

    python -m tests.e2e.tasks.importing.cpython METHOD [WORD ...]

METHOD is a start method, and the words choose tests by their names. The exit code is 0 if exactly the tests in EXPECTED
fail. Many builds of Python leave these tests out, so no test of pytest runs this. For such a build, put the folder
`test` of CPython's `Lib`, from the same release, into a directory on PYTHONPATH.
"""

import concurrent.futures
import faulthandler
import importlib
import multiprocessing.pool
import os
import sys
import tempfile
import unittest
from functools import cache
from pathlib import Path
from types import SimpleNamespace

import zcluster.futures
import zcluster.multiprocessing.pool

HANG_S = 120
EXECUTOR_MODULES = ["as_completed", "deadlock", "init", "process_pool", "shutdown", "wait"]
POOL_CLASSES = [
    "WithProcessesTestPool",
    "WithProcessesTestPoolWorkerErrors",
    "WithProcessesTestPoolWorkerLifetime",
    "TestInitializers",
    "TestStdinBadfiledescriptor",
    "TestPoolNotLeakOnFailure",
]
EXPECTED = {
    "test_kill_workers": "it expects a call of the private `_force_shutdown`; see `the_executor_ends_its_workers`",
    "test_python_finalization_error": "it refuses the executor's second thread, and the port needs only one",
    "test_terminate_workers": "it expects a call of the private `_force_shutdown`; see `the_executor_ends_its_workers`",
}
"""The tests that fail, each with its reason."""


def swap_classes_in_programs():
    """Let the programs that the tests start use the ports too."""
    from test.support import script_helper

    run_python = script_helper.assert_python_ok

    def run_as_script(*arguments, **variables):
        """Without a script, a port would not use its engine."""
        at = arguments.index("-c")
        program = arguments[at + 1].replace("from concurrent.futures import", "from zcluster.futures import")
        program = program.replace("from multiprocessing import Pool", "from zcluster.multiprocessing import Pool")
        with tempfile.TemporaryDirectory() as directory:
            (script := Path(directory, "program.py")).write_text(program)
            return run_python(
                *arguments[:at], script, *arguments[at + 2 :], PYTHONPATH=os.pathsep.join(sys.path), **variables
            )

    script_helper.assert_python_ok = run_as_script


def add_private_attributes():
    """Some tests wait for the standard executor's two threads. Let them wait for the port's only one."""
    port = zcluster.futures.ProcessPoolExecutor
    port._executor_manager_thread = property(lambda executor: executor._ProcessPoolExecutor__executor.thread)
    port._call_queue = SimpleNamespace(join_thread=lambda: None)


@cache
def pool_classes():
    found = {"__name__": "__main__"}
    importlib.import_module("test._test_multiprocessing").install_tests_in_module_dict(found, sys.argv[1])
    return found


def __getattr__(name):
    """Some calls are methods of a test's class, which pickle looks up in this module, also in a worker."""
    if name not in POOL_CLASSES:
        raise AttributeError(name)
    return pool_classes()[name]


def classes(method):
    yield from (__getattr__(name) for name in POOL_CLASSES)
    for name in EXECUTOR_MODULES:
        module = importlib.import_module(f"test.test_concurrent_futures.test_{name}")
        for kind in vars(module).values():
            if isinstance(kind, type) and issubclass(kind, unittest.TestCase) and getattr(kind, "ctx", "") == method:
                assert kind.executor_type is zcluster.futures.ProcessPoolExecutor
                yield kind


def name_of(test):
    return getattr(test, "test_case", test).id().rpartition(".")[2]


class Result(unittest.TextTestResult):
    def startTest(self, test):  # noqa: N802
        faulthandler.dump_traceback_later(HANG_S, exit=True, file=sys.__stderr__)
        super().startTest(test)


def main(method, *words):
    multiprocessing.set_start_method(method)
    swap_classes_in_programs()
    add_private_attributes()
    tests = [test for kind in classes(method) for test in unittest.defaultTestLoader.loadTestsFromTestCase(kind)]
    tests = [test for test in tests if not words or any(word in test.id() for word in words)]
    multiprocessing.set_forkserver_preload([name for name in sys.modules if name.startswith(("test.", "zcluster."))])
    result = unittest.TextTestRunner(verbosity=2, resultclass=Result).run(unittest.TestSuite(tests))
    faulthandler.cancel_dump_traceback_later()
    failed = {name_of(test) for test, _ in result.failures + result.errors}
    skipped = {name_of(test) for test, _ in result.skipped}
    expected = EXPECTED.keys() & set(map(name_of, tests)) - skipped
    for name in sorted(failed | expected):
        print(f"{name} {'fails' if name in failed else 'PASSES'}: {EXPECTED.get(name, 'NOT EXPECTED')}")
    print(f"{result.testsRun} tests: {len(failed)} failed, {len(result.skipped)} skipped by CPython")
    return int(failed != expected)


# Some tests make a pool in a child, which imports this module too.
concurrent.futures.ProcessPoolExecutor = zcluster.futures.ProcessPoolExecutor
multiprocessing.pool.Pool = zcluster.multiprocessing.pool.Pool  # the contexts look it up at each call

if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
