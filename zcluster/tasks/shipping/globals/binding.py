"""Bind the program's globals in a runner: the receiving end of `variables`.

A context holds one definition for each global. When a task names another context than the task before it, the globals
whose definitions differ are bound again:

    def price(n): return n * rate      context 1 has rate = 2 and context 2 has rate = 3, so only `rate` is bound again

A global is first bound when a function that reads it is built, when its module is asked for it (`pickle` does that), or
before a task that uses reflection. A runner that is a fork of the program starts with the program's globals, and binds
only those that have changed since.

A task's change to a global lasts until the program assigns that name again. If the program changes the object in place
instead, the two changes are merged (`merging`). A global that the initializer has assigned stays the runner's own.
"""

from __future__ import annotations

import importlib
import io
import pickle
import sys
import types
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from zcluster.tasks.shipping.definitions import SERIAL_BYTES, GlobalName, Kind, UnpackedDefinition
from zcluster.tasks.shipping.globals import merging
from zcluster.tasks.shipping.pickling import markers, rebuild
from zcluster.tasks.shipping.pickling.lazy_imports import is_or_gives
from zcluster.tasks.shipping.pickling.modules import current_script, globals_of, is_importable, is_script, refilled
from zcluster.tasks.shipping.pickling.placeholders import REMEDY, Unavailable, is_unavailable, unavailable_class
from zcluster.tasks.shipping.pickling.rebuild import cell_content
from zcluster.tasks.shipping.pickling.value_types import ABSENT, PLAIN

if TYPE_CHECKING:
    from zcluster.tasks.shipping.globals.inherited import Inheritance

MERGED_BYTES_MAX: Final = 1 << 20
"""A larger global is merged only if there is an initializer, because merging needs a second copy."""
_PICKLE_HEAD_BYTES: Final = 200
"""A pickle names the function that builds its outermost object within this many bytes."""


class _BuiltFunction(NamedTuple):
    serial: int
    function: Any


class Binder:
    """The state of the program's globals in one runner. Implements `rebuild.Receiver`.

    Args:
        definitions: the runner's definition cache, by key.
        inheritance: set if the runner is a fork of the program.
        on_bound: called after each global has been bound.
        is_kept: see `applying.is_kept`.

    Attributes:
        current: the definition of each global in the current context.
        has_initializer: where both have changed the same data, the runner's version wins over the program's.
    """

    def __init__(
        self,
        definitions: Mapping[bytes, UnpackedDefinition],
        inheritance: Inheritance | None,
        on_bound: Callable[[], None],
        is_kept: Callable[[GlobalName], bool],
    ) -> None:
        self._is_kept = is_kept
        self.current: dict[GlobalName, UnpackedDefinition] = {}
        self.has_initializer = False
        self._definitions, self._inheritance, self._on_bound = definitions, inheritance, on_bound
        self._bound: dict[GlobalName, bytes] = {}  # the key of the definition that was bound last
        self._has_unbound = False  # `need_all` has work to do
        self._binding: set[GlobalName] = set()  # being bound at this moment
        self._made: dict[GlobalName, Any] = {}  # the objects of those, once they exist
        self._loaded_twice: set[GlobalName] = set()
        self._functions: dict[GlobalName, _BuiltFunction] = {}
        self._scattered: dict[bytes, Any] = {}
        self._merge_bases: dict[GlobalName, UnpackedDefinition] = {}  # the next definition is merged against these
        self._initialized = False
        self._own: dict[str, str] = {}  # the variables that the initializer has assigned, each with its script
        self._deferred: list[list[GlobalName]] = []  # for each class being built: the globals that its methods read
        self._tokens: dict[GlobalName, dict[int, Any]] = {}  # the shared objects in each global, by token
        self._loading: list[dict[int, Any] | None] = []  # the same for globals being loaded; None for a mere copy
        self._filled_cells: set[int] = set()
        if inheritance is not None:
            for name, value in inheritance.values.items():
                if type(value) is types.FunctionType and not is_importable(value):
                    self._functions[name] = _BuiltFunction(inheritance.serials[name], value)

    # -- called by `Namespace` ----------------------------------------------------------------------------------------
    def bind_changed(self) -> None:
        """Bind again each global that was bound before and has another definition in `current`."""
        bound, forked = self._bound, self._inheritance is not None
        self._has_unbound = True
        self.need([name for name, one in self.current.items() if forked or bound.get(name, one.key) != one.key])

    def is_bound(self, name: GlobalName) -> bool:
        return name in self._bound

    def is_binding(self) -> bool:
        return bool(self._binding)

    @contextmanager
    def initializing(self) -> Iterator[None]:
        """Make the globals that the block assigns the runner's own: the program's values never replace them."""
        self.need(
            [name for name, one in self.current.items() if one.kind == Kind.IMPORTED]
        )  # the block may change them
        scripts = {current_script(), *(name.module for name in self.current if is_script(name.module))}
        before = {script: dict(globals_of(script)) for script in scripts}
        bound = set(self._bound)
        yield
        self._initialized = True
        newly_bound = self._bound.keys() - bound
        for script in scripts:
            for variable, value in globals_of(script).copy().items():
                is_same = is_or_gives(variable, before[script].get(variable, ABSENT), value)
                if not is_same and (script, variable) not in newly_bound:
                    self._own[variable] = script

    def find_in_main(self, variable: str) -> Any:
        """Serve as `__main__.__getattr__`: bind a global that no task has needed yet.

        Raises:
            AttributeError: The program has sent no such global.
        """
        name = GlobalName(current_script(), variable)
        if name in self.current and name not in self._bound:
            self.need((name,))
            if variable in vars(sys.modules["__main__"]):
                return vars(sys.modules["__main__"])[variable]
        raise AttributeError(f"module '__main__' has no attribute {variable!r}")

    def function_names(self) -> dict[int, GlobalName]:
        """Return the names of the program's global functions, by the `id` of their copies in this process."""
        return {id(built.function): name for name, built in self._functions.items()}

    def forget_scattered(self, key: bytes) -> None:
        self._scattered.pop(key, None)

    def forget_modules(self, gone: set[str]) -> None:
        for table in (self._bound, self._functions, self._merge_bases, self._tokens):
            for name in [name for name in table if name.module in gone]:
                del table[name]

    def reset(self) -> None:
        """Forget everything that was bound, because the modules that held it are being replaced."""
        self._initialized = False
        for table in (self._bound, self._functions, self._scattered, self._merge_bases, self._tokens, self._own):
            table.clear()

    # -- called while unpickling; `rebuild.Receiver` documents each ---------------------------------------------------
    def need(self, names: Iterable[GlobalName]) -> None:
        """Bind each of these globals, unless its current definition is bound already or is being bound."""
        for name in names:
            definition = self.current.get(name)
            if definition is not None and self._bound.get(name) != definition.key and name not in self._binding:
                self._binding.add(name)
                try:
                    self._bind(definition)
                finally:
                    definition.release_pages()
                    self._binding.discard(name)
                    self._made.pop(name, None)
                    self._loaded_twice.discard(name)
                self._on_bound()

    def need_now(self, name: GlobalName) -> None:
        """Bind a global. If it is being bound and has no object yet, try once to get one by loading it again."""
        # A class may be in the registry of its own base. The base exists by then, so a second load gets further.
        if name in self._binding and name not in self._made and name not in self._loaded_twice:
            self._loaded_twice.add(name)
            definition = self.current[name]
            if definition.kind in (Kind.GLOBAL, Kind.DATA) and b"make_" in _head(definition):
                self._load(definition.data, {})
        self.need((name,))

    def need_soon(self, names: Iterable[GlobalName]) -> None:
        """Bind these globals now or, while a class is being built, at its `end_class`."""
        if self._deferred:
            self._deferred[-1] += names
        else:
            self.need(names)

    def need_module(self, module: str) -> None:
        self.need([name for name in self.current if name.module == module])

    def need_all(self) -> None:
        if self._has_unbound:
            self._has_unbound = False
            self.need(list(self.current))

    def begin_class(self) -> None:
        self._deferred.append([])

    def end_class(self) -> None:
        names = self._deferred.pop() if self._deferred else []
        outer, self._deferred = self._deferred, []
        try:
            self.need(names)
        finally:
            self._deferred = outer

    def count_unfinished_classes(self) -> int:
        return len(self._deferred)

    def drop_unfinished_classes(self, count: int = 0) -> None:
        del self._deferred[count:]

    def made(self, name: GlobalName, serial: int, value: Any) -> Any:
        """Assign an object that is still being unpickled to its global, and return the object to use.

        Nothing is assigned while a mere copy is loaded. If a global is loaded twice, the first object wins.
        """
        if self._loading and self._loading[-1] is None:
            return value
        if name in self._binding:  # a function is named with the module of its globals, which may be another
            value = self._made.setdefault(name, value)
            globals_of(name.module)[name.variable] = value
        if serial:
            self._functions[name] = _BuiltFunction(serial, value)
        return value

    def known_function(self, name: GlobalName, serial: int) -> types.FunctionType | None:
        built = self._functions.get(name)
        return built.function if built is not None and built.serial == serial else None

    def shared(self, token: int, copy: Any) -> Any:
        """Return the object that any global already has under this token, or else register and return `copy`."""
        own = self._loading[-1] if self._loading else None
        if own is None:
            return copy
        if token not in own:
            tables = (*self._tokens.values(), *self._loading)
            own[token] = next((table[token] for table in tables if table and token in table), copy)
        if own[token] is not copy and type(copy) is types.CellType and cell_content(own[token]):
            self._filled_cells.add(id(own[token]))
        return own[token]

    def is_filled(self, cell: types.CellType) -> bool:
        """Return whether `shared` has found this cell with content already, and clear that mark."""
        filled = id(cell) in self._filled_cells
        self._filled_cells.discard(id(cell))
        return filled

    def merged(self, ours: Any, base: Any, theirs: Any) -> Any:
        if type(theirs) not in PLAIN and any(theirs is one for one in vars(sys.modules["__main__"]).values()):
            return theirs  # a global, which is merged under its own name
        return merging.merge(ours, base, theirs, self.has_initializer)

    def scattered(self, key: bytes) -> Any:
        if key not in self._scattered:
            self._scattered[key] = pickle.loads(self._definitions[key].data)
        return self._scattered[key]

    # -- binding one global -------------------------------------------------------------------------------------------
    def _bind(self, definition: UnpackedDefinition) -> None:
        """Assign or delete one global as its definition says. A value that fails to load becomes a placeholder."""
        name, inheritance = definition.name, self._inheritance
        namespace, variable = globals_of(name.module), name.variable
        if variable in self._own and is_script(name.module):
            with suppress(KeyError):  # a pool may serve many runs of a page
                namespace[variable] = globals_of(self._own[variable])[variable]
        elif definition.kind == Kind.INHERITED:
            if inheritance is not None and self._bound.get(name, definition.key) != definition.key:
                namespace[variable] = inheritance.values[name]  # a late task of an earlier context
        elif definition.kind == Kind.LEFT_OUT:
            if variable in namespace and not is_unavailable(namespace[variable]):
                return  # the value from another context is better than a placeholder
            namespace[variable] = Unavailable(bytes(definition.data).decode())
        elif definition.kind == Kind.ABSENT:
            if name in self._bound or (inheritance is not None and name in inheritance.values):
                namespace.pop(variable, None)
        else:
            try:
                namespace[variable] = self._load_global(definition, namespace.get(variable, ABSENT))
            except Exception as error:
                reason = f"{variable} is not available here: {type(error).__name__}: {error}"
                reason += "" if REMEDY in reason else f". {REMEDY}"
                is_class = b"make_class" in _head(definition)
                namespace[variable] = unavailable_class(variable, reason) if is_class else Unavailable(reason)
        self._bound[name] = definition.key

    def _load_global(self, definition: UnpackedDefinition, ours: Any) -> Any:
        """Return the program's value, merged with `ours` if the program has changed the same object in place."""
        name, previous = definition.name, self._merge_bases.pop(definition.name, None)
        mergeable = self.has_initializer or len(definition.blob) <= MERGED_BYTES_MAX
        if definition.kind in (Kind.DATA, Kind.IMPORTED) and mergeable:
            self._merge_bases[name] = definition
        if definition.kind == Kind.IMPORTED:
            return self._load_imported(definition, previous)
        base, in_place = ABSENT, False
        if definition.kind == Kind.DATA and ours is not ABSENT:
            serial = definition.blob[-SERIAL_BYTES:]
            inheritance = self._inheritance
            in_place = inheritance is not None and inheritance.serials.get(name) == int.from_bytes(serial)
            with suppress(Exception):  # without a base, the program's value replaces ours
                if previous is not None and previous.kind == Kind.DATA and previous.blob[-SERIAL_BYTES:] == serial:
                    base = self._load(previous.data, None)
                    previous.release_pages()
                elif inheritance is not None and in_place and mergeable:
                    base = inheritance.snapshots[name].copy()
        tokens: dict[int, Any] = {}
        theirs = self._load(definition.data, tokens)
        self._tokens[name] = tokens
        if base is not ABSENT and (in_place or not merging.alike(base, ours)):
            theirs = merging.merge(ours, base, theirs, self.has_initializer)
        return merging.refill(ours, theirs) if in_place else theirs  # inherited objects may hold a reference to it

    def _load_imported(self, definition: UnpackedDefinition, previous: UnpackedDefinition | None) -> Any:
        """Return the object that an imported module holds, with the program's changes to its content."""
        file = io.BytesIO(definition.data)
        imported, content = pickle.load(file)
        ours = getattr(importlib.import_module(imported.module), imported.variable)
        if label := file.read():
            markers.resolve(label, ours)
        if not content:
            return ours
        globals_of(definition.name.module)[definition.name.variable] = base = ours
        if previous is None and (self._initialized or imported in refilled):
            return ours  # it may already hold changes of the initializer or of a task
        try:
            if previous is not None and previous.kind == Kind.IMPORTED:
                previous_name, previous_content = pickle.loads(previous.data)
                if previous_name == imported and previous_content:
                    base = self._load(previous_content, None)
            theirs = self._load(content, None)
        except Exception:
            if self._is_kept(imported):
                return ours
            raise
        keep_ours = self.has_initializer and base is not ours
        return merging.refill(ours, merging.merge(ours, base, theirs, keep_ours))

    def _load(self, data: bytes | memoryview, tokens: dict[int, Any] | None) -> Any:
        """Unpickle a global and collect its shared objects in `tokens`; with None, make a copy that binds no name."""
        self._loading.append(tokens)
        try:
            return rebuild.load(data)
        finally:
            self._loading.pop()


def _head(definition: UnpackedDefinition) -> bytes:
    return bytes(definition.data[:_PICKLE_HEAD_BYTES])
