"""The monotonic clock, out of the reach of libraries that fake time.

Deadlines and leases are compared between threads and between processes, so all of them must read the kernel's clock.
freezegun replaces the functions of `time`, and every global of any module that is one of them. These functions come
from a private instance of that built-in module. They are as fast, and are real even if time is frozen at this import.

`sleep` is not here, because gevent must be able to replace it. A test may set the time of day, so use `file_time` only
to tell the age of a file, or of another process's work.
"""

from collections.abc import Callable
from importlib.machinery import BuiltinImporter, ModuleSpec

_private = BuiltinImporter.create_module(ModuleSpec("time", None))
assert _private is not None
BuiltinImporter.exec_module(_private)

monotonic: Callable[[], float] = _private.monotonic
monotonic_ns: Callable[[], int] = _private.monotonic_ns
file_time: Callable[[], float] = _private.time
thread_time: Callable[[], float] = _private.thread_time
