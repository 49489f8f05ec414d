"""Keep each module of zcluster loaded once.

At their end, `patch.dict(sys.modules)` and pyfakefs remove the modules that were imported meanwhile. zcluster imports
on first use, and a client outlives the test. A second copy of a module would have other classes, locks and registries
than that client, and the first copy could no longer be pickled by name.

So the removed modules are put back, at the next import of one of them or the next call of a client. That includes the
libraries that they were the first to import. A library that the program removes on its own stays removed.

The import hook of `release.moved` calls `find_spec`.
"""

from __future__ import annotations

import atexit
import os
import sys
from _thread import get_ident
from importlib.machinery import ModuleSpec
from types import ModuleType

import zcluster
from zcluster.host.guest import fakes

TYPE_CHECKING = False  # type checkers treat it as true; importing `typing` takes longer than this module
if TYPE_CHECKING:
    from collections.abc import Sequence
    from typing import Any

_UNKNOWN = "<unknown>"
newest = _UNKNOWN
"""The module that was added last. While `sys.modules` has this name, `restore` has nothing to do."""

_last_fakes: object = None
"""The result of `fakes.current` when `newest` was set."""
_kept: dict[str, ModuleType] = {}
_importers: dict[str, str] = {}
"""For each kept module of a library, the module of zcluster whose import has loaded it."""
_importing_threads: set[int] = set()
_searches: set[tuple[int, str]] = set()
"""The (thread, module name) for which `find_spec` is asking the other finders."""

atexit.register(_kept.clear)  # Python empties a module that is still referred to, before finalizers that need it


def restore() -> None:
    """Put the removed modules back into `sys.modules`, and rid them of the fakes of a pyfakefs that has ended."""
    if sys.is_finalizing() or newest in sys.modules:
        return
    _keep_package(zcluster)
    removed = [name for name in list(_kept) if _is_removed(name)]
    for name in removed:
        sys.modules.setdefault(name, _kept[name])
    if "pyfakefs" in sys.modules and (removed or fakes.current() is not _last_fakes):
        for module in list(_kept.values()):
            fakes.replace_old_fakes(module)
    last_own = next(name for name in reversed(list(sys.modules)) if name in _kept and _is_own(name))
    _set_newest(last_own)


def has_script() -> bool:
    """Return whether `__main__` has a file or a module name. A notebook, a prompt and `python -c` have neither."""
    from multiprocessing import current_process

    if hasattr(current_process(), "_inheriting"):  # this new process is still importing the script
        return True
    main = sys.modules["__main__"]
    if (name := getattr(getattr(main, "__spec__", None), "name", None)) is not None:
        return not (hasattr(sys, "ps1") and name.endswith(".__main__"))  # some prompts run as a package's `__main__`
    return os.path.basename(getattr(main, "__file__", None) or "<stdin>") != "<stdin>"


def forget_unfinished() -> None:
    """In a fork, undo the imports that other threads had begun. The next import of such a module would wait for ever.

    A client imports on first use, so its thread may well be importing when a pool forks.
    """
    locks = sys.modules["_frozen_importlib"]._module_locks
    for name, reference in list(locks.items()):
        lock = reference()
        if lock is not None and lock.owner not in (None, get_ident()):
            del locks[name]
            if getattr(getattr(sys.modules.get(name), "__spec__", None), "_initializing", False):
                del sys.modules[name]
    _importing_threads.intersection_update([get_ident()])
    _searches.clear()


def _set_newest(name: str) -> None:
    global newest, _last_fakes
    _last_fakes = fakes.current()
    if fakes.are_files_faked():
        newest = _UNKNOWN  # so that `restore` notices the end of pyfakefs
    else:
        newest = name


def _is_own(name: str) -> bool:
    return name == "zcluster" or name.startswith("zcluster.")


def _is_removed(name: str) -> bool:
    if name.endswith(".__main__"):  # a fork of the supervisor removes its entry point, to run it again
        return False
    return name in _kept and name not in sys.modules and _importers.get(name, name) not in sys.modules


def _keep_package(package: ModuleType) -> None:
    """Keep the modules whose import began before the hook was there. A complete one is an attribute of its parent."""
    _kept.setdefault(package.__name__, package)
    if "__path__" in vars(package):
        for name, value in list(vars(package).items()):
            if type(value) is ModuleType and value.__name__ == f"{package.__name__}.{name}":
                _keep_package(value)


def _keep_imported(importer: str, names: set[str]) -> None:
    """Keep the modules that have appeared during the import of `importer`."""
    for name in names:
        module = sys.modules.get(name)
        if type(module) is not ModuleType or getattr(vars(module).get("__spec__"), "_initializing", False):
            continue  # another thread is importing it, and may fail
        if not _is_own(name):
            _importers[name] = importer
        _kept[name] = module


# Packages import `typing` before the hook is there, and msgspec refuses the annotations of a second copy.
_keep_imported(__name__, {"typing"})


def find_spec(name: str, path: Sequence[str] | None, target: ModuleType | None) -> ModuleSpec | None:
    """Find a removed module, or a new one of zcluster, which is then kept. Return None for all others."""
    search = (get_ident(), name)
    if target is not None or search in _searches:
        return None
    if _is_own(name) and newest not in sys.modules:
        _keep_package(zcluster)
    if _is_removed(name):
        return _spec_of_removed(name)
    if not _is_own(name) or get_ident() in _importing_threads:
        return None
    try:
        _searches.add(search)
        spec = _ask_finders(name, path)
    finally:
        _searches.discard(search)
    if spec is not None and spec.loader is not None:
        loader: Any = _KeepingLoader(spec)
        spec.loader = loader
    return spec


def _ask_finders(name: str, path: Sequence[str] | None) -> ModuleSpec | None:
    for finder in list(sys.meta_path):
        if hasattr(finder, "find_spec") and (spec := finder.find_spec(name, path, None)) is not None:
            return spec
    return None


def _spec_of_removed(name: str) -> ModuleSpec:
    namespace = vars(_kept[name])
    loader: Any = _RestoringLoader()
    spec = ModuleSpec(name, loader, origin=namespace.get("__file__"))
    spec.submodule_search_locations = namespace.get("__path__")
    return spec


class _RestoringLoader:
    """Puts the removed module in place of the empty one that Python makes, and all others with it."""

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        global newest
        del sys.modules[module.__name__]
        newest = _UNKNOWN
        restore()
        sys.modules[module.__name__] = _kept[module.__name__]


class _KeepingLoader:
    """Stands in for the loader of a thread's outermost import of zcluster, and keeps all that this import loads."""

    def __init__(self, spec: ModuleSpec) -> None:
        self._spec = spec
        self._loader: Any = spec.loader

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_loader"), name)

    def exec_module(self, module: ModuleType) -> None:
        name = self._spec.name
        module.__loader__ = self._spec.loader = self._loader
        restore()
        loaded_before = set(sys.modules)
        try:
            _importing_threads.add(get_ident())
            self._loader.exec_module(module)
        finally:
            _importing_threads.discard(get_ident())
        if name in sys.modules:
            _kept[name] = sys.modules[name]
            _keep_imported(name, set(sys.modules) - loaded_before)
            _set_newest(name)
