"""Send the code of the program's own modules, and import exactly that code in a runner.

A file may be saved while its program runs. So a runner does not read the file: it imports the code that the program
sent, and switches to other code only after the program has reloaded the module. `ImportedFiles` covers the remaining
modules, which a runner does read from disk.
"""

from __future__ import annotations

import ast
import collections
import functools
import importlib.util
import marshal
import opcode
import os
import sys
import types
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from importlib.machinery import ModuleSpec, SourceFileLoader
from typing import Any, Final, NamedTuple

from zcluster.shipping import script
from zcluster.shipping.pickling.bytecode import analyze, nested_code
from zcluster.shipping.pickling.modules import goes_by_value
from zcluster.shipping.script import is_installed

PACKAGE_MODULES_MAX: Final = 300
"""A package with more loaded modules counts as a library, even if it is installed as editable."""
_STORE_GLOBAL: Final = opcode.opmap["STORE_GLOBAL"]
_PER_PROCESS: Final = frozenset(
    """getpid current_process worker_number uuid1 uuid4 urandom token_hex token_bytes token_urlsafe mkdtemp mkstemp
    TemporaryDirectory NamedTemporaryFile random randint getrandbits Random default_rng RandomState""".split()  # noqa: SIM905
)


class Source(NamedTuple):
    """Everything that is needed to import a module."""

    file: str
    package_path: list[str] | None
    code: bytes


class OwnModule:
    """A module as the program has loaded it.

    Attributes:
        defined: the names that its top level mentions.
        rebound: the globals that its functions assign.
        outdated: its file changed before it was read, so `code` may lack functions that the program has.
    """

    def __init__(self, module: types.ModuleType) -> None:
        assert module.__spec__ is not None
        self.module = module
        self.spec = module.__spec__
        self.file = str(self.spec.origin)
        self.code, self.outdated = self._loaded_code()
        path = vars(module).get("__path__")
        self.source = Source(self.file, None if path is None else list(path), marshal.dumps(self.code))
        self.defined = set(self.code.co_names)
        self.assigning = [code for code in nested_code(self.code) if _STORE_GLOBAL in code.co_code[::2]]
        functions = [code for code in self.assigning if code is not self.code]
        self.rebound = {name for code in functions for name in analyze(code).stores}

    def _loaded_code(self) -> tuple[types.CodeType, bool]:
        """Return the module's code as it was imported, and whether only code that differs from it could be found.

        If the file may have been edited, the source and then the cached bytecode are compared with the live functions.
        """
        loader: Any = self.spec.loader
        with suppress(OSError, SyntaxError, ValueError):
            if type(loader) is _Loader or not script.may_be_edited(self.file):
                return loader.get_code(self.spec.name), False
        candidates = []
        with suppress(OSError, SyntaxError, ValueError):
            candidates.append(script.compile_quietly(loader.get_data(self.file), self.file))
        with suppress(OSError, ValueError, EOFError, TypeError):
            candidates.append(marshal.loads(loader.get_data(self.spec.cached)[16:]))
        for code in candidates:
            if set(nested_code(code)).issuperset(self._running_code()):
                return code, False
        return (candidates[0] if candidates else compile("", self.file, "exec")), True

    def _running_code(self) -> Iterator[types.CodeType]:
        values = list(vars(self.module).values())
        for cls in [value for value in values if issubclass(type(value), type)]:
            values += vars(cls).values()
        for value in values:
            yield from self.code_in(value)

    def code_in(self, value: Any) -> Iterator[types.CodeType]:
        """Yield the code from this module's file in a function, which may be decorated."""
        for _ in range(4):
            if type(value) is types.FunctionType and value.__code__.co_filename == self.file:
                yield value.__code__
            value = _unwrapped(value)

    @functools.cached_property
    def tree(self) -> ast.Module:
        """The module's syntax tree; empty if its file has become unreadable."""
        try:
            with open(self.file, "rb") as file:
                return script.parse(file.read(), self.file)
        except (OSError, SyntaxError, ValueError):
            return ast.Module([], [])

    def initial_values(self) -> dict[str, ast.expr]:
        """Return the expression that the top level assigns to each name."""
        return dict(script.assignments(script.unguarded(self.tree.body)))

    @functools.cached_property
    def per_process(self) -> set[str]:
        """The globals that are meant to differ between processes: ids, random values, temporary files."""
        names: set[str] = set()
        if not _PER_PROCESS.isdisjoint(self.defined):
            for name, value in self.initial_values().items():
                used = {part for node in ast.walk(value) for part in script.path_of(node)}
                if used & (_PER_PROCESS | names):
                    names.add(name)
        return names


def _unwrapped(value: Any) -> Any:
    if type(value) is property:
        return value.fget
    wrappers = (types.FunctionType, classmethod, staticmethod, functools._lru_cache_wrapper)
    return getattr(value, "__wrapped__", None) if type(value) in wrappers else None


class _Reloads:
    """An entry of `sys.meta_path` that finds nothing. It counts the reloads, so that a submit need not look for any."""

    def __init__(self) -> None:
        self.count = 0

    def find_spec(self, name: str, path: Sequence[str] | None = None, target: object = None) -> None:
        if name in _known:
            self.count += 1


reloads: Final = _Reloads()
_known: Final[dict[str, OwnModule]] = {}


def current() -> dict[str, OwnModule]:
    """Return the program's own modules, in the order in which their imports finished."""
    modules = {name: module for name, module in sys.modules.copy().items() if _is_own(name, module)}
    sizes = collections.Counter(name.partition(".")[0] for name in modules)
    own = {}
    for name, module in modules.items():
        if sizes[name.partition(".")[0]] <= PACKAGE_MODULES_MAX:
            known = _known.get(name)
            if known is None or known.spec is not module.__spec__:
                _known[name] = OwnModule(module)
                if known is not None and known.code == _known[name].code:
                    _known[name].source = known.source
            own[name] = _known[name]
    if own and reloads not in sys.meta_path:
        sys.meta_path.insert(0, reloads)
    return own


def _is_own(name: str, module: Any) -> bool:
    """Return whether a module is fully imported from a source file of the user, and is not sent by value."""
    spec = vars(module).get("__spec__") if type(module) is types.ModuleType else None
    if spec is None or type(getattr(spec, "loader", None)) not in (SourceFileLoader, _Loader) or spec.name != name:
        return False
    if is_installed(spec.origin) or name in ("sitecustomize", "usercustomize"):
        return False
    return not getattr(spec, "_initializing", False) and not goes_by_value(name)


# -- in a runner -------------------------------------------------------------------------------------------------------
class _Loader(SourceFileLoader):
    def __init__(self, name: str, source: Source, importer: Importer) -> None:
        super().__init__(name, source.file)
        self.source = source
        self._importer = importer

    def get_code(self, fullname: str) -> types.CodeType:
        code: types.CodeType = marshal.loads(self.source.code)
        return code

    def exec_module(self, module: types.ModuleType) -> None:
        self._importer.depth += 1
        try:
            exec(self.get_code(self.name), vars(module))
        finally:
            self._importer.depth -= 1
        self._importer.on_import(self.name)


class Importer:
    """An entry of `sys.meta_path` that imports the program's modules from the code that was sent.

    Attributes:
        depth: how many of them are being imported at this moment.
        on_import: called with the name of each module after its code has run.
    """

    def __init__(self, on_import: Callable[[str], None]) -> None:
        self.depth = 0
        self.on_import = on_import
        self._sources: dict[str, Source] = {}

    def find_spec(self, name: str, path: Sequence[str] | None = None, target: object = None) -> ModuleSpec | None:
        source = self._sources.get(name)
        if source is None or target is not None:  # a task that reloads a module asks for the file
            return None
        return self._spec(name, source)

    def _spec(self, name: str, source: Source) -> ModuleSpec | None:
        loader = _Loader(name, source, self)
        return importlib.util.spec_from_file_location(
            name, source.file, loader=loader, submodule_search_locations=source.package_path
        )

    def use(self, sources: dict[str, Source], changed_files: list[str]) -> None:
        """Import from these sources from here on, and reload the modules that the program has reloaded.

        Args:
            changed_files: the files that have changed since this process imported them from disk.
        """
        before, self._sources = {**_inherited_sources(), **self._sources}, sources
        if sources and self not in sys.meta_path:
            sys.meta_path.insert(0, self)
        for name, source in sources.items():
            outdated = before[name].code != source.code if name in before else source.file in changed_files
            if outdated and name in sys.modules:
                module = sys.modules[name]
                loader = _Loader(name, source, self)
                module.__spec__, module.__loader__ = self._spec(name, source), loader
                loader.exec_module(module)


def _inherited_sources() -> dict[str, Source]:
    """Return the sources of the modules that this process has from a fork of the program, if any."""
    return {name: known.source for name, known in _known.items()}


def _is_sent(module: Any) -> bool:
    """Return whether this process has the module's code from its program."""
    return type(getattr(module, "__loader__", None)) is _Loader or getattr(module, "__name__", "") in _known


class _ImportedFile(NamedTuple):
    path: str
    modified_ns: int


class ImportedFiles:
    """Detects edits of the files from which this process has imported a user's modules.

    Modules of the interpreter, of installed packages and of zcluster are ignored: there are many, and they do not
    change under a running cluster. A module whose code the program has sent never counts as edited.
    """

    def __init__(self) -> None:
        self._seen: dict[str, _ImportedFile | None] = dict.fromkeys(sys.modules)

    def note_new(self) -> None:
        """Record the modification times of new modules. Call it soon after imports: earlier edits are missed."""
        if len(sys.modules) == len(self._seen):
            return
        for name, module in list(sys.modules.items()):
            if name not in self._seen:
                self._seen[name] = _imported_file(getattr(module, "__file__", None))

    def edited(self) -> list[str]:
        """Return the files that have changed since they were imported."""
        self.note_new()
        files = [file for name, file in self._seen.items() if file and not _is_sent(sys.modules.get(name))]
        return [file.path for file in files if _modified_ns(file.path) not in (file.modified_ns, 0)]

    def forget(self) -> list[str]:
        """Forget the user's modules, and return their names."""
        names = [name for name, file in self._seen.items() if file is not None]
        for name in names:
            del self._seen[name]
        return names


def _imported_file(file: object) -> _ImportedFile | None:
    if not isinstance(file, str):
        return None
    path = os.path.realpath(file)
    if is_installed(path):
        return None
    modified_ns = _modified_ns(path)
    return _ImportedFile(path, modified_ns) if modified_ns else None


def _modified_ns(path: str) -> int:
    """Return the modification time of a file, or 0 if it is gone."""
    try:
        return os.stat(path).st_mtime_ns
    except OSError:
        return 0
