"""The state of the interpreter that a library might change, under the names of docs/limits.md."""

import _signal
import atexit
import copyreg
import gc
import logging
import os
import resource
import sys
import threading
import warnings
from pathlib import Path

_get_handler = _signal.getsignal
called = set()
"""The registering functions that zcluster has called, and the names of the threads that it has started."""


def record_calls():
    """Record the hooks that Python cannot list, and the threads, which may end before anyone looks."""
    for module, name in (
        (atexit, "register"),
        (os, "register_at_fork"),
        (sys, "addaudithook"),
        (threading, "_register_atexit"),
    ):
        _record(module, name)
    start = threading.Thread.start

    def start_and_record(thread):
        if _is_called_by_zcluster():
            called.add(thread.name)
        start(thread)

    threading.Thread.start = start_and_record


def _record(module, name):
    register = getattr(module, name)

    def register_and_record(*args, **kwargs):
        if _is_called_by_zcluster():
            called.add(f"{module.__name__}.{name}")
        return register(*args, **kwargs)

    setattr(module, name, register_and_record)


def _is_called_by_zcluster():
    return sys._getframe(2).f_globals["__name__"].startswith("zcluster")


def read_state():
    state = {
        "signal handlers": [_get_handler(number) for number in sorted(_signal.valid_signals())],
        "signal mask": _signal.pthread_sigmask(_signal.SIG_BLOCK, []),
        "os.environ": dict(os.environ),
        "working directory": os.getcwd(),
        "open files limit": resource.getrlimit(resource.RLIMIT_NOFILE),
        "sys.path": [*sys.path, *sys.path_hooks],
        "streams": (sys.stdin, sys.stdout, sys.stderr),
        "tracing": (sys.gettrace(), sys.getprofile(), sys.getswitchinterval(), sys.getrecursionlimit()),
        "gc": (gc.isenabled(), gc.get_threshold(), gc.get_freeze_count(), list(gc.callbacks)),
        "copyreg": dict(copyreg.dispatch_table),
        "warnings.filters": list(warnings.filters),
        "root logger": (logging.root.level, list(logging.root.handlers)),
        "NullHandler": list(logging.getLogger("zcluster").handlers),
    }
    for finder in sys.meta_path:
        state[type(finder).__module__] = True
    for thread in threading.enumerate():
        state[thread.name if type(thread) is threading.Thread else type(thread).__module__] = True
    # The names of zcluster's own ZeroMQ threads have a prefix.
    if any("/ZMQbg" in _read(path) for path in Path("/proc/self/task").glob("*/comm")):
        state["ZMQbg"] = True
    if " uw " in _read(Path("/proc/self/smaps")):
        state["userfaultfd"] = True
    return state


def _read(path):
    try:
        return path.read_text()
    except OSError:  # the thread has ended, or the system has no such file
        return ""


def read_functions():
    """Return the functions and classes of all loaded modules, and the methods of those classes."""
    functions = {}
    for module_name, module in list(sys.modules.items()):
        for name, value in list(vars(module).items()):
            if callable(value) and module_name != "__main__":
                functions[f"{module_name}.{name}"] = value
            if isinstance(value, type):
                for member, method in vars(value).items():
                    if callable(method):
                        functions[f"{module_name}.{name}.{member}"] = method
    return functions


class Baseline:
    def __init__(self):
        self._state = read_state()
        self._functions = read_functions()

    def changes(self):
        functions = read_functions()
        replaced = {name for name, function in self._functions.items() if functions.get(name) is not function}
        return replaced | {name for name, value in read_state().items() if self._state.get(name) != value}
