"""Find the real objects that pyfakefs and freezegun have replaced.

Under pyfakefs, `sys.modules` and the globals of all modules hold fakes in place of `os`, `Path` and others. At its
end it restores the modules that were loaded before, and removes the later ones from `sys.modules` with their fakes.

zcluster never pauses pyfakefs. That would affect all threads, so a test could change real files.

A client works during and after a test that uses such a tool, even if the test is the first to import zcluster:
  * Under freezegun and time-machine, timeouts, leases and locks follow the real clock, as do the cluster's processes. A
    job's `delay` counts from the faked time. With `client.aio`, freezegun needs `real_asyncio=True`, or the event loop
    runs no timer and renews no lease.
  * Under pyfakefs, a client uses the cluster's real files, and tasks see the real file system. Starting or managing a
    cluster raises NotSupported. Do that between `fs.pause()` and `fs.resume()`, and likewise `map_reduce` and running
    jobs.
  * `modules` describes what happens after `patch.dict(sys.modules)`.
"""

from __future__ import annotations

import sys
from importlib import import_module
from types import MethodType, ModuleType

TYPE_CHECKING = False  # type checkers treat it as true; importing `typing` takes longer than this module
if TYPE_CHECKING:
    from typing import Any

_FAKED_MODULES = {
    "FakeFcntlModule": "fcntl",
    "FakeIoModule": "io",
    "FakeIoModule2": "_io",
    "FakeOsModule": "os",
    "FakePathlibModule": "pathlib",
    "FakeShutilModule": "shutil",
}
"""The module for which each class of pyfakefs stands."""


def real_type(kind: type) -> type:
    """Return `datetime` or `date` for freezegun's subclass of it, and any other class as it is."""
    if getattr(kind, "__module__", "") == "freezegun.api":
        return kind.__bases__[0]
    return kind


def real_date(value: Any) -> Any:
    """Return a `datetime` or a `date` as an instance of the real class, even if freezegun has made it."""
    if real_type(type(value)) is type(value):
        return value
    _, arguments = value.__reduce_ex__(5)
    return real_type(type(value))(*arguments)


def is_of_pyfakefs(value: object) -> bool:
    return str(type(value).__module__).startswith("pyfakefs.")


def current() -> object | None:
    """Return the fake file system that is in use, if there is one."""
    return getattr(getattr(open, "__self__", None), "filesystem", None)


def are_files_faked() -> bool:
    return current() is not None


def import_real(name: str) -> ModuleType:
    """Import a module, and return the real one even if pyfakefs has replaced it."""
    for finder in sys.meta_path:
        if is_of_pyfakefs(finder):
            real_modules: dict[str, ModuleType] = getattr(finder, "sysmodules", {})
            if name in real_modules:
                return real_modules[name]
    return import_module(name)


def replace_old_fakes(module: ModuleType) -> None:
    """Replace the fakes among a module's globals by what an import gives now: real objects, or a later test's fakes.

    `Path` becomes `PosixPath`. A later pyfakefs may overlook the module, and the real `Path()` fails under it.
    """
    namespace = vars(module)
    for name, value in list(namespace.items()):
        if is_of_pyfakefs(value):
            namespace[name] = _successor_of(value)
        elif issubclass(type(value), type) and getattr(value, "__module__", "") == "pyfakefs.fake_pathlib":
            namespace[name] = getattr(import_real("pathlib"), value.__name__.replace("FakePath", "PosixPath"), value)
        elif type(value) is MethodType and is_of_pyfakefs(value.__self__):
            namespace[name] = getattr(_successor_of(value.__self__), value.__name__)


def _successor_of(fake: object) -> object:
    pathlib = import_real("pathlib")
    kind = type(fake).__name__
    if kind in _FAKED_MODULES:
        return import_module(_FAKED_MODULES[kind])
    if kind == "FakePathModule":
        return import_module("os").path
    if kind == "FakePathlibPathModule":
        return pathlib.PosixPath
    if kind == "PosixPath":
        return pathlib.PosixPath(str(fake))
    return fake
