"""Bind the program's globals in a runner: the receiving end of `variables`.

A context holds one definition for each global. When a task names another context than the task before it, the globals
whose definitions differ are bound again:

    def price(n): return n * rate      context 1 has rate = 2 and context 2 has rate = 3, so only `rate` is bound again

A global is first bound when a function that reads it is built, when its module is asked for it (`pickle` does that), or
before a task that uses reflection. A runner that is a fork of the program starts with the program's globals, and binds
only those that have changed since.

A task's change to a global lasts until the program assigns that name again. If the program changes the object in place
instead, the two changes are merged (`merging`). A global that the runner has not changed is simply replaced by the
program's. One that the initializer has assigned stays the runner's own.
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
from zcluster.tasks.shipping.pickling.links import Links, unmerged
from zcluster.tasks.shipping.pickling.modules import current_script, globals_of, is_importable, is_script, refilled
from zcluster.tasks.shipping.pickling.placeholders import REMEDY, Unavailable, is_unavailable, unavailable_class
from zcluster.tasks.shipping.pickling.value_types import ABSENT

if TYPE_CHECKING:
    from zcluster.tasks.shipping.globals.inherited import Inheritance

MERGED_BYTES_MAX: Final = 1 << 20
"""A larger global is merged only if there is an initializer, because merging needs a second copy."""
_PICKLE_HEAD_BYTES: Final = 200
"""A pickle names the function that builds its outermost object within this many bytes."""


class _BuiltFunction(NamedTuple):
    serial: int
    function: Any


class _Loaded(NamedTuple):
    """What a runner keeps of the pickle of a global.

    Attributes:
        base: the definition, if the next one is to be merged against it.
        origins: for each global that the pickle names, the `base` and the `links.named` that it had at that time.
    """

    base: UnpackedDefinition | None
    links: Links
    origins: dict[GlobalName, tuple[UnpackedDefinition, dict[GlobalName, Any]]]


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
        self._loaded: dict[GlobalName, _Loaded] = {}
        self._values: dict[GlobalName, Any] = {}  # the data that was bound, whatever tasks have assigned since
        self._initialized = False
        self._own: dict[str, str] = {}  # the variables that the initializer has assigned, each with its script
        self._deferred: list[list[GlobalName]] = []  # for each class being built: the globals that its methods read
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
        for table in (self._bound, self._functions, self._loaded, self._values):
            for name in [name for name in table if name.module in gone]:
                del table[name]

    def reset(self) -> None:
        """Forget everything that was bound, because the modules that held it are being replaced."""
        self._initialized = False
        for table in (self._bound, self._functions, self._scattered, self._loaded, self._values, self._own):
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

    def need_now(self, name: GlobalName) -> Any:
        """Bind a global. If it is being bound and has no object yet, try once to get one by loading it again."""
        # A class may be in the registry of its own base. The base exists by then, so a second load gets further.
        if name in self._binding and name not in self._made and name not in self._loaded_twice:
            self._loaded_twice.add(name)
            definition = self.current[name]
            if definition.kind in (Kind.GLOBAL, Kind.DATA) and b"make_" in _head(definition):
                rebuild.load(definition.data, Links())
        self.need((name,))
        if name in self._made:  # a cycle
            self._loaded[name].links.pinned.add(id(self._made[name]))
        return self._values.get(name, ABSENT)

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
        while len(self._deferred) > count:
            self.end_class()

    def made(self, name: GlobalName, serial: int, value: Any) -> Any:
        """Assign an object that is still being unpickled to its global, and return the object to use.

        Nothing is assigned while a mere copy is loaded. If a global is loaded twice, the first object wins.
        """
        if rebuild.is_loading_past():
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

    def merged(self, ours: Any, base: Any, theirs: Any) -> Any:
        links = rebuild.loading.links or Links()
        if merging.alike(base, ours, None, links.earlier):
            return theirs
        return merging.merge(ours, base, theirs, self.has_initializer, links)

    def scattered(self, key: bytes) -> Any:
        if key not in self._scattered:
            self._scattered[key] = pickle.loads(self._definitions[key].data)
        return self._scattered[key]

    # -- binding one global -------------------------------------------------------------------------------------------
    def _bind(self, definition: UnpackedDefinition) -> None:
        """Assign or delete one global as its definition says. A value that fails to load becomes a placeholder."""
        name, inheritance = definition.name, self._inheritance
        namespace, variable = globals_of(name.module), name.variable
        given = self._values.pop(name, ABSENT)
        if variable in self._own and is_script(name.module):
            with suppress(KeyError):  # a pool may serve many runs of a page
                own = globals_of(self._own[variable])[variable]
                if definition.kind == Kind.DATA and len(definition.blob) <= MERGED_BYTES_MAX:
                    with suppress(Exception):  # other globals may hold the program's object
                        self._load_global(definition, given)
                namespace[variable] = own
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
        name, inheritance, links = definition.name, self._inheritance, Links()
        previous = self._loaded.get(name)
        links.follow(previous.links if previous else Links(inheritance.values if inheritance else {}))
        mergeable = self.has_initializer or len(definition.blob) <= MERGED_BYTES_MAX
        is_base = definition.kind in (Kind.DATA, Kind.IMPORTED) and mergeable
        loaded = self._loaded[name] = _Loaded(definition if is_base else None, links, {})
        if definition.kind == Kind.IMPORTED:
            return self._load_imported(definition, previous.base if previous else None)
        base, in_place = ABSENT, False
        if definition.kind == Kind.DATA and ours is not ABSENT:
            in_place = inheritance is not None and inheritance.serials.get(name) == _serial(definition)
            with suppress(Exception):  # without a base, the program's value replaces ours
                if previous is not None and previous.base is not None and _serial(previous.base) == _serial(definition):
                    base = self._load_past(previous.base, previous)
                elif inheritance is not None and in_place and mergeable:
                    base = inheritance.snapshots[name].copy()
        value = rebuild.load(definition.data, links)
        links.foreign.discard(id(links.named.get(name)))  # a value that holds itself
        for other in (links.named.keys() & self._loaded.keys()) - {name}:
            origin, inner, _ = self._loaded[other]
            if origin is not None:
                loaded.origins[other] = origin, inner.named
            if id(links.named[other]) in links.pinned:  # a merge may look into it
                links.foreign |= inner.foreign
                links.pinned |= {*inner.pinned, *map(id, inner.tokens.values())}
        if base is ABSENT and definition.kind == Kind.DATA and id(value) not in links.foreign:
            unmerged.add(id(value))
        if base is not ABSENT and (in_place or not merging.alike(base, ours)):
            value = merging.merge(ours, base, value, self.has_initializer, links)
        if in_place:
            value = merging.refill_unless_shared(ours, value, links)  # a library may hold a reference to it
        if is_base and len(definition.blob) <= MERGED_BYTES_MAX:  # a task may assign the name to free a larger one
            self._values[name] = value
        return value

    def _load_past(self, base: UnpackedDefinition, previous: _Loaded) -> Any:
        """Return a global as it was last sent, with the objects that its references led to at that time.

        Another global's changes are merged under its own name. But if the program has since given that name to another
        object, as a loop does with its variable, they are merged here, which needs a copy of that global's past too.
        """
        named = dict(previous.links.named)
        for other, (origin, inner) in previous.origins.items():
            if origin.kind == Kind.DATA and _serial(self.current.get(other, origin)) != _serial(origin):
                named[other] = rebuild.load(origin.data, Links(inner))
                origin.release_pages()
        value = rebuild.load(base.data, Links(named))
        base.release_pages()
        return value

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
        if imported in refilled:
            return ours  # the state of its module brings the changes, which a second merge would repeat
        if previous is None and self._initialized:
            return ours  # it may already hold changes of the initializer
        try:
            if previous is not None and previous.kind == Kind.IMPORTED:
                previous_name, previous_content = pickle.loads(previous.data)
                if previous_name == imported and previous_content:
                    base = rebuild.load(previous_content, Links({}))
            theirs = rebuild.load(content)
        except Exception:
            if self._is_kept(imported):
                return ours
            raise
        keep_ours = self.has_initializer and base is not ours
        return merging.refill(ours, merging.merge(ours, base, theirs, keep_ours))


def _serial(definition: UnpackedDefinition) -> int:
    """Return the number that stays the same while the program changes an object in place; 0 if this is no data."""
    return int.from_bytes(definition.blob[-SERIAL_BYTES:]) if definition.kind == Kind.DATA else 0


def _head(definition: UnpackedDefinition) -> bytes:
    return bytes(definition.data[:_PICKLE_HEAD_BYTES])
