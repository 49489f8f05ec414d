"""Send the code of the program's own modules, and import exactly that code in a runner.

A file may be saved while its program runs. So a runner does not read the file: it imports the code that the program
sent, and switches to other code only after the program has reloaded the module. `ImportedFiles` covers the remaining
modules, which a runner does read from disk.
"""

import ast
import collections
import functools
import importlib.util
import inspect
import marshal
import opcode
import sys
import types
import warnings
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from importlib.machinery import ExtensionFileLoader, ModuleSpec, SourceFileLoader
from typing import Any, Final, NamedTuple

from zcluster.host.guest.unfaked import open, os
from zcluster.tasks.shipping import script, waits
from zcluster.tasks.shipping.pickling.bytecode import CodeInfo, analyze, may_store, names_in, nested_code, uses
from zcluster.tasks.shipping.pickling.modules import MAIN_MODULES, goes_by_value
from zcluster.tasks.shipping.pickling.value_types import is_frozen, is_module, own_attributes
from zcluster.tasks.shipping.script import is_installed, is_own_file
from zcluster.tasks.shipping.setup.module_state import SlotPath, layers_of, mark_of
from zcluster.tasks.shipping.setup.writes import computed_from

PACKAGE_MODULES_MAX: Final = 300
"""A package with compiled extensions and more loaded modules is a library, even if it is installed as editable."""
_STORE_GLOBAL: Final = opcode.opmap["STORE_GLOBAL"]
_EMPTY_CONTAINERS: Final = [
    (name,) for name in ("dict", "list", "set", "defaultdict", "OrderedDict", "Counter", "deque")
]
_FILLS: Final = frozenset(("add", "append", "extend", "insert", "setdefault", "update"))
_PER_PROCESS: Final = frozenset(
    """getpid current_process worker_number uuid1 uuid4 urandom token_hex token_bytes token_urlsafe mkdtemp mkstemp
    TemporaryDirectory NamedTemporaryFile random randint getrandbits Random default_rng RandomState""".split()  # noqa: SIM905
)


class Source(NamedTuple):
    """Everything that is needed to import a module."""

    file: str
    package_path: list[str] | None
    code: bytes
    reloads: int = 0


class OwnModule:
    """A module as the program has loaded it.

    Attributes:
        is_sent: runners get its code. They read the file if a loader such as pytest's may have changed the code.
        defined: the names that its top level may assign.
        classes: the names of its class statements.
        rebound: the globals that its functions assign.
        outdated: its file changed before it was read, so `code` may lack functions that the program has.
    """

    def __init__(self, module: types.ModuleType, reloads: int) -> None:
        assert module.__spec__ is not None
        self.module = module
        self.spec = module.__spec__
        self.file = str(self.spec.origin)
        self.is_sent = type(self.spec.loader) in (SourceFileLoader, _Loader)
        self.code, self.outdated = self._loaded_code()
        path = vars(module).get("__path__")
        self.source = Source(self.file, None if path is None else list(path), marshal.dumps(self.code), reloads)
        self.defined = set(self.code.co_names)
        if ("*",) in self.code.co_consts:
            self.defined.update(vars(module))
        self._functions = list(nested_code(self.code))[1:]
        self._codes = set(self._functions if self.is_sent else self._running_code())
        self.classes = {code.co_qualname for code in self._functions if not code.co_flags & inspect.CO_NEWLOCALS}
        self.classes &= self.defined
        assigning = [code for code in self._functions if _STORE_GLOBAL in code.co_code[::2]]
        self.rebound = {name for code in assigning for name in analyze(code).stores}
        self._assigns: dict[str, bool] = {}
        self._initial: dict[SlotPath, dict[object, list[ast.expr]]] = {}
        self._first_ids: dict[SlotPath, dict[str, int]] = {}
        self._first_objects: dict[tuple[SlotPath, str], weakref.ref[Any] | int] = {}

    # -- what zcluster saw first --------------------------------------------------------------------------------------
    def changed_names(self, owner: SlotPath, values: dict[str, Any]) -> set[str]:
        """Return the attributes of the module or of a class that were rebound or added since the first such call."""
        ids = dict(zip(values, map(id, values.values()), strict=True))
        first = self._first_ids.setdefault(owner, ids)
        return {name for name, _ in ids.items() - first.items()}

    def has_changed(self, path: SlotPath, value: Any) -> bool:
        """Return whether an attribute is among the `changed_names`."""
        first = self._first_ids.get(path[:-1])
        return first is not None and first.get(str(path[-1])) != id(value)

    def is_first(self, path: SlotPath, mark: str, value: Any) -> bool:
        """Return whether no other object with this mark was seen here before, so that the import may have made it."""
        reference = weakref.ref(value) if type(value).__weakrefoffset__ else id(value)
        first = self._first_objects.setdefault((path, mark), reference)
        return first == id(value) if isinstance(first, int) else first() is value

    # -- what its code says -------------------------------------------------------------------------------------------
    def has_code(self, function: types.FunctionType) -> bool:
        """Return whether a function has the code that the module's file gives to a function of its name."""
        return function.__code__.co_qualname == function.__qualname__ and function.__code__ in self._codes

    def users_of(self, name: object) -> list[CodeInfo]:
        """Return the module's functions that use a name."""
        return [analyze(code) for code in self._users.get(name, ())]

    def assigns(self, name: str) -> bool:
        """Return whether the module's functions assign a global or an attribute of this name."""
        if name in self._users and name not in self._assigns:
            users = (analyze(code) for code in self._users[name] if may_store(code, name))
            self._assigns[name] = any(name in user.stores or name in user.stored_attributes for user in users)
        return self._assigns.get(name, False)

    @functools.cached_property
    def _users(self) -> dict[object, list[types.CodeType]]:
        users: dict[object, list[types.CodeType]] = {}
        for code in self._functions:
            for name in code.co_names if code.co_flags & inspect.CO_NEWLOCALS else ():
                users.setdefault(name, []).append(code)
        return users

    def functions_naming(self, names: set[str]) -> list[types.CodeType]:
        """Return the module's functions and methods that use one of the names, themselves or in an inner function."""
        return [code for code, used in self._names_by_function if not names.isdisjoint(used)]

    @functools.cached_property
    def _names_by_function(self) -> list[tuple[types.CodeType, set[str]]]:
        outer = [code for code in self._functions if "<locals>" not in code.co_qualname]
        return [(code, names_in(code)) for code in outer if code.co_flags & inspect.CO_NEWLOCALS]

    def writers_of(self, name: object) -> set[SlotPath]:
        """Return the paths of the module's functions that may assign or fill an attribute."""
        return {
            tuple(user.code.co_qualname.split("."))
            for user in self.users_of(name)
            if name in user.stores | user.stored_attributes or _fills_containers(user)
        }

    def containers_beside(self, path: SlotPath) -> tuple[str, ...]:
        """Return the global containers that the functions which use an attribute may fill."""
        names = {name for user in filter(_fills_containers, self.users_of(path[-1])) for name in user.loads}
        return tuple(sorted(name for name in names if issubclass(type(vars(self.module).get(name)), dict | list | set)))

    def peers_of(self, path: SlotPath) -> tuple[str, ...]:
        """Return the names by which the module may tell whether it has made an attribute's value yet."""
        peers = set(self.containers_beside(path)) - {path[-1]}
        users = self.users_of(path[-1])
        for user in users:
            stored = user.stores | user.stored_attributes
            if stored:
                callers = [caller for own in list(_known.values()) for caller in own.users_of(user.code.co_name)]
                if any(stored & one.tested for one in (user, *callers)):
                    peers |= stored
            peers |= user.tested & {path[-1]}
        return tuple(sorted(peers))

    def is_flag_of_outside_work(self, path: SlotPath, value: Any) -> bool:
        """Return whether an attribute is like `done` in `if not done: library.prepare(); done = True`."""
        if type(value) is not bool:
            return False
        name = path[-1]
        for user in self.users_of(name):
            is_stored = name in user.stores if len(path) == 1 else user.stores | user.stored_attributes == {name}
            if is_stored and name in user.tested:
                called = map(vars(self.module).get, user.loads.difference(path))
                if user.imports or any(is_module(one) or callable(one) for one in called):
                    return True
        return False

    def is_made_on_first_use(self, path: SlotPath) -> bool:
        """Return whether functions assign a global, and each of them tests it, as in `if rng is None: rng = ...`."""
        users = self.users_of(path[0])
        return path[0] in self.rebound and all(path[0] in user.tested for user in users if path[0] in user.stores)

    def starts_empty(self, path: SlotPath) -> bool:
        """Return whether the import gives an attribute only literals, or a value like `defaultdict(list)`."""
        if path[:-1] not in self._initial:
            body = self.tree.body
            for name in path[:-1]:
                body = next((node.body for node in body if isinstance(node, ast.ClassDef) and node.name == name), [])
            initial = self._initial[path[:-1]] = {}
            for name, value in script.assignments(script.unguarded(body)):
                initial.setdefault(name, []).append(value)
        values = self._initial[path[:-1]].get(path[-1], [])
        return bool(values) and all(map(_is_empty_or_literal, values))

    def _loaded_code(self) -> tuple[types.CodeType, bool]:
        """Return the module's code as it was imported, and whether only code that differs from it could be found.

        If the file may have been edited, the source and then the cached bytecode are compared with the live functions.
        """
        loader: Any = self.spec.loader if self.is_sent else SourceFileLoader(self.spec.name, self.file)
        with suppress(OSError, SyntaxError, ValueError), warnings.catch_warnings(action="ignore"):  # the import warned
            if not self.is_sent or type(loader) is _Loader or not script.may_be_edited(self.file):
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
            for _, layer in layers_of(value):
                if type(layer) is types.FunctionType and layer.__code__.co_filename == self.file:
                    yield layer.__code__

    @functools.cached_property
    def tree(self) -> ast.Module:
        """The module's syntax tree; empty if its file has become unreadable."""
        waits.reading.allow_stop()
        try:
            with open(self.file, "rb") as file:
                return script.parse(file.read(), self.file)
        except OSError, SyntaxError, ValueError:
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

    @functools.cached_property
    def hashed(self) -> set[str]:
        """The globals and attributes that the module computes from `hash` or `id`, which differ between processes."""
        sources = {"hash", "id"} - vars(self.module).keys()
        users = [code for code in (self.code, *self._functions) if not sources.isdisjoint(code.co_names)]
        is_used = any(sources & analyze(code).loads for code in users if code.co_name != "__hash__")
        return computed_from(sources, self.tree.body) if is_used else set()


def _fills_containers(function: CodeInfo) -> bool:
    return not _FILLS.isdisjoint(function.names) or uses(function.code, "STORE_SUBSCR")


def _is_empty_or_literal(value: ast.expr) -> bool:
    if isinstance(value, ast.Call):
        return script.path_of(value.func)[-1:] in _EMPTY_CONTAINERS
    return isinstance(value, ast.Constant | ast.Dict | ast.List | ast.Set)


def is_own_function(value: Any) -> bool:
    """Return whether the value is a function that the user wrote, and no library or `dataclass` has generated."""
    if type(value) is not types.FunctionType or "__create_fn__" in value.__code__.co_qualname:
        return False
    if value.__globals__.get("__name__") in MAIN_MODULES:
        return True
    return is_own_file(value.__globals__) and not value.__code__.co_filename.startswith("<attrs")


def defines_class(cls: type) -> bool:
    """Return whether an own module has a class statement with this name, which may have run again since."""
    return cls.__module__ in _known and cls.__qualname__ in _known[cls.__module__].classes


def assigns(path: SlotPath) -> bool:
    """Return whether functions of the own modules may assign an attribute or a cell of this name."""
    name = path[-1]
    return isinstance(name, int) or any(own.assigns(name) for own in list(_known.values()) if own.is_sent)


class _Reloads:
    """An entry of `sys.meta_path` that finds nothing. It counts the reloads, so that a submit need not look for any."""

    def __init__(self) -> None:
        self.count = 0
        self._watched: set[str] = set()

    def watch(self, names: Iterable[str]) -> None:
        self._watched.update(names)
        if self._watched and self not in sys.meta_path:
            sys.meta_path.insert(1, self)  # at its end, pyfakefs removes the first entry

    def find_spec(self, name: str, path: Sequence[str] | None = None, target: object = None) -> None:
        if name in self._watched:
            self.count += 1


reloads: Final = _Reloads()
_known: Final[dict[str, OwnModule]] = {}


def known() -> Mapping[str, OwnModule]:
    """Return the modules that have been read so far."""
    return _known


def loaded() -> dict[str, types.ModuleType]:
    """Return the modules from the user's source files, in the order in which their imports finished."""
    modules = sys.modules.copy()
    own = {name: module for name, module in modules.items() if _is_own(name, module)}
    for package, size in collections.Counter(name.partition(".")[0] for name in own).items():
        if size > PACKAGE_MODULES_MAX:
            members = {name for name in modules if name.partition(".")[0] == package}
            if any(type(own_attributes(modules[name]).get("__loader__")) is ExtensionFileLoader for name in members):
                own = {name: module for name, module in own.items() if name not in members}
    return own


def current(modules: dict[str, types.ModuleType] | None = None) -> dict[str, OwnModule]:
    """Return those of the `loaded` modules whose code is sent."""
    modules = loaded() if modules is None else modules
    sent = [
        name for name, module in modules.items() if type(vars(module)["__spec__"].loader) in (SourceFileLoader, _Loader)
    ]
    found = {}
    for name in sent:
        waits.reading.allow_stop()
        found[name] = read(name, modules[name])
    return found


def read(name: str, module: types.ModuleType) -> OwnModule:
    """Return one of the `loaded` modules, which is read again only after a reload."""
    known = _known.get(name)
    if known is None or known.spec is not module.__spec__:
        waits.reading.turn_to(name)
        _known[name] = OwnModule(module, 0 if known is None else known.source.reloads + 1)
        waits.reading.turn_to("")
    reloads.watch([name])
    return _known[name]


def note_objects() -> None:
    """Record the objects in the own modules, so that a replacement is noticed even if it precedes the first submit."""
    waits.reading.begin()
    for own in current().values():
        values = vars(own.module).copy()
        own.changed_names((), values)
        for name, value in values.items():
            if not is_frozen(value):
                own.is_first((name,), mark_of(value), value)


def _is_own(name: str, module: Any) -> bool:
    """Return whether a module is fully imported from a source file of the user, and is not sent by value."""
    spec = vars(module).get("__spec__") if is_module(module) else None
    origin = getattr(spec, "origin", None)
    if not isinstance(origin, str) or not origin.endswith(".py") or is_installed(origin):
        return False
    if getattr(spec, "name", None) != name or name in ("sitecustomize", "usercustomize"):
        return False
    return not is_being_imported(module) and not goes_by_value(name)


def is_being_imported(module: Any) -> bool:
    return bool(getattr(own_attributes(module).get("__spec__"), "_initializing", False))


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
            with self._importer.around_import(self.name):
                exec(self.get_code(self.name), vars(module))
        finally:
            self._importer.depth -= 1
        self._importer.on_import(self.name)


class Importer:
    """An entry of `sys.meta_path` that imports the program's modules from the code that was sent.

    Attributes:
        depth: how many of them are being imported at this moment.
        on_import: called with the name of each module after its code has run.
        around_import: gives the context in which that code runs.
    """

    def __init__(self, on_import: Callable[[str], None]) -> None:
        self.depth = 0
        self.on_import = on_import
        self.around_import: Callable[[str], AbstractContextManager[object]] = nullcontext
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

    def use(self, sources: dict[str, Source], changed_files: list[str], only_edited: bool = False) -> None:
        """Import from these sources from here on, and reload the modules that the program has reloaded.

        Args:
            changed_files: the files that have changed since this process imported them from disk.
            only_edited: skip a reload of the same code, which would drop what an initializer has put into the module.
        """
        before, self._sources = {**_inherited_sources(), **self._sources}, sources
        if sources and self not in sys.meta_path:
            sys.meta_path.insert(0, self)
        for name, source in sources.items():
            outdated = before[name] != source if name in before else source.file in changed_files
            if only_edited and name in before:
                outdated = before[name].code != source.code
            if outdated and name in sys.modules:
                module = sys.modules[name]
                loader = _Loader(name, source, self)
                module.__spec__, module.__loader__ = self._spec(name, source), loader
                loader.exec_module(module)


def _inherited_sources() -> dict[str, Source]:
    """Return the sources of the modules that this process has from a fork of the program, if any."""
    return {name: known.source for name, known in _known.items() if known.is_sent}


def _is_sent(module: Any) -> bool:
    """Return whether this process has the module's code from its program."""
    return type(getattr(module, "__loader__", None)) is _Loader or getattr(
        _known.get(getattr(module, "__name__", "")), "is_sent", False
    )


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
