"""Pickle functions, classes and exceptions for a process that cannot import them.

`pickle` writes a function or class as a name to import. That is right for modules that both sides have as files. What
the script defines is written *by value* instead (`modules` says which other modules count as such). A function is
written as its code, its cells, and the names that it reads from its module. The receiver runs it in the module of the
same name, so all functions there share their globals.

    def price(n): return n * rate       rebuild.make_function(("=__main__", "price"), serial, code, cells, ("rate",))
                                        where `rate` is whatever the receiver's `__main__` has under that name

A decorator may replace such a function by an instance that pickles as its name, as `cachetools.cached` does. In a
global, that instance is written as its attributes. So is one that the script has put in the place of a library's
function.

There is one `Pickler`. Its `Style` holds the rules that depend on what is written and for whom:

    data = Pickler(ARGUMENT, names).dumps(value)
"""

import copyreg
import enum
import functools
import importlib
import inspect
import io
import linecache
import pickle
import sys
import types
from collections.abc import Callable, Iterator, Mapping
from contextlib import nullcontext, suppress
from typing import Any, Final, NamedTuple, Protocol

from zcluster.base.signatures import read_annotations
from zcluster.host.guest.unfaked import os
from zcluster.tasks.shipping.definitions import UNNAMED, GlobalName
from zcluster.tasks.shipping.pickling import (
    classes,
    cloudpickle_internals,
    generators,
    lazy_imports,
    markers,
    rebuild,
    reducers,
    special_types,
)
from zcluster.tasks.shipping.pickling.bytecode import analyze
from zcluster.tasks.shipping.pickling.futures import is_future, reduce_future
from zcluster.tasks.shipping.pickling.mocks import is_mock, reduce_mock
from zcluster.tasks.shipping.pickling.modules import (
    MAIN_MODULES,
    attribute,
    current_script,
    exported_method,
    globals_of,
    goes_by_value,
    has_borrowed_name,
    is_importable,
    is_made_by_task,
    is_script,
    module_name,
    name_in_modules,
    original_name,
    replaced,
)
from zcluster.tasks.shipping.pickling.placeholders import (
    REMEDY,
    Unavailable,
    UnavailableClass,
    reason_of,
    unavailable_class,
)
from zcluster.tasks.shipping.pickling.plain import BoundedFile, Keep, TooBig, is_being_changed
from zcluster.tasks.shipping.pickling.rebuild import (
    BASELINE_BYTES_MAX,
    Reference,
    cell_content,
    find_module,
    make_class,
    make_exception,
    make_function,
    make_global,
    new_cell,
    original,
    own_class,
    own_classes,
    patch_class,
    refer,
    set_class,
    set_function,
)
from zcluster.tasks.shipping.pickling.value_types import (
    CONTAINERS,
    HEAP_TYPE,
    PLAIN,
    has_identity,
    is_decorated_function,
    is_frozen,
    is_module,
    is_plain_instance,
    own_attributes,
)
from zcluster.tasks.shipping.script import is_own_file


@functools.cache
def _typed_lines(file: str) -> list[str]:
    """Return the program's source if it was given by `python -c`, or as a file on standard input."""
    text = ""
    if file == "<string>" and "-c" in sys.orig_argv[:-1]:
        text = sys.orig_argv[sys.orig_argv.index("-c") + 1]
    elif file == "<stdin>":
        with suppress(OSError):  # a pipe, or a terminal
            text = os.pread(0, os.fstat(0).st_size, 0).decode(errors="replace")
    return text.splitlines(keepends=True)


def _source(function: types.FunctionType) -> tuple[tuple[str, int, list[str]], ...]:
    """Return the lines of a function that the receiver cannot read from a file, as (file, first line, lines)."""
    code = function.__code__
    if os.path.exists(code.co_filename):
        return ()
    lines = linecache.getlines(code.co_filename, function.__globals__) or _typed_lines(code.co_filename)
    last = max((line or 0 for _, _, line in code.co_lines()), default=0)
    text = lines[code.co_firstlineno - 1 : last]
    if not text:
        return ()
    return ((code.co_filename, code.co_firstlineno - 1, text),)


def _submodules(module: types.ModuleType, names: set[str]) -> Iterator[str]:
    """Yield the imported submodules that code with these names can reach, such as `xml.etree` through `xml`."""
    if "__path__" in vars(module):
        for name in names:
            submodule: Any = sys.modules.get(f"{module.__name__}.{name}")
            if is_module(submodule):
                yield submodule.__name__
                yield from _submodules(submodule, names)


def by_number(cls: type) -> tuple[Any, ...]:
    """Reduce a class that the receiver already has to its number."""
    return own_class, (cloudpickle_internals.class_number(cls), cls.__qualname__)


def reduce_exception(error: BaseException) -> Any:
    """Reduce an exception by its arguments and attributes, or return NotImplemented if it pickles itself."""
    cls = type(error)
    own = next(one for one in cls.__mro__ if "__reduce__" in vars(one) or "__reduce_ex__" in vars(one))
    if cls.__module__ == "builtins" or own.__module__ != "builtins":
        return NotImplemented
    reduced: Any = error.__reduce__()
    return (make_exception, (cls, reduced[1]), *reduced[2:])


def _reduce_method(method: types.MethodType) -> Any:
    """Reduce a bound method to a look-up in its object if that finds it, or else to its function and object."""
    name = getattr(method.__func__, "__name__", "")
    if getattr(method.__self__, name, None) == method:
        return getattr, (method.__self__, name)
    return types.MethodType, (method.__func__, method.__self__)


REDUCERS: Final[Mapping[type, Callable[[Any], Any]]] = {
    types.CellType: lambda _: (new_cell, ()),
    types.MethodType: _reduce_method,
    **special_types.REDUCERS,
}


_MULTIPROCESSING_MODULES: Final = frozenset(f"multiprocessing.{name}" for name in ("connection", "heap", "synchronize"))


def _multiprocessing_support() -> Any:
    """Return the module that pickles objects of `multiprocessing`, or None if the program cannot have any."""
    # This runs for each pickle, and `isdisjoint` would iterate over all modules.
    if not _MULTIPROCESSING_MODULES & sys.modules.keys():
        return None
    from zcluster.tasks.shipping.pickling import multiprocessing

    return multiprocessing


@functools.cache
def _reducers(of_globals: bool, shared: int) -> reducers.Table:
    """Return zcluster's reducers. `shared` is the number of those in `multiprocessing`, as a key for the cache."""
    own = dict(REDUCERS)
    if of_globals:
        own.update(special_types.GLOBAL_REDUCERS)
    of_multiprocessing: reducers.Table = {}
    if shared:
        of_multiprocessing = _multiprocessing_support().reducers()
    return of_multiprocessing | own


class _DispatchTable(reducers.Table):
    """A `ChainMap` would run Python code for each object. Pickling may import a module that registers a reducer."""

    __missing__ = staticmethod(copyreg.dispatch_table.__getitem__)


_CODE: Final = (types.FunctionType, types.BuiltinFunctionType, types.ModuleType, type)
_MADE_BY_IMPORT: Final = frozenset(("__builtins__", "__loader__", "__spec__", "__cached__"))


class Root(NamedTuple):
    """The global whose own value a pickler writes. Elsewhere that value would be written as a reference."""

    name: GlobalName
    serial: int  # see `rebuild.make_function`
    value: Any
    place: GlobalName = UNNAMED  # a module's attribute that the value will replace, so its name cannot stand for it


class InheritedObjects(Protocol):
    """Finds the objects that the receiver has from a fork. `globals.inherited` implements it."""

    surveying: bool

    def reduction(self, value: Any) -> tuple[Any, ...] | None: ...

    def has_class(self, cls: type) -> bool: ...

    def changes_of(self, cls: type) -> tuple[dict[str, Any], list[str]]: ...


class Style(NamedTuple):
    """The rules of a pickler.

    Attributes:
        use: selects the reducers for arrays and for registered types. Unless it is "result", the receiver shares the
            program's objects of `multiprocessing`.
        keeps_identity: refer to mutable data that is the value of a global, and skip pickling hooks, as a fork would.
            Otherwise such data is copied.
        receiver_has: tells the classes that the receiver already has, which are written as their numbers.
        carries_globals: a function that `exec` has made in a task, as for a named tuple, takes along what it reads.
    """

    use: reducers.Use = "result"
    keeps_identity: bool = False
    receiver_has: Callable[[type], bool] | None = None
    carries_globals: bool = False


def _is_made_at_run_time(cls: type) -> bool:
    return bool(cls.__flags__ & HEAP_TYPE) and not is_importable(cls)


ARGUMENT: Final = Style("argument")
"""The function and the arguments of a task."""
GLOBAL: Final = Style("global", keeps_identity=True)
"""The value of a global, or of a module's attribute. Only `rebuild.load` can read it."""
FINGERPRINT: Final = Style("global")
"""A global's value, only to be compared. It leaves out the content of a mapped file."""
RESULT: Final = Style(receiver_has=classes.received.__contains__, carries_globals=True)
"""A runner's result. Classes that came from the program go back as the program's own."""
LOCAL_RESULT: Final = Style(receiver_has=_is_made_at_run_time)
"""The result of a task that ran in the process that submitted it."""
VALUE: Final = Style()
"""A value or an exception for a receiver of which nothing is known."""


class Pickler(pickle.Pickler):
    """Writes one value, and by value all in it that the receiver cannot import.

    Args:
        names: the values to write as references to globals, by `id`.
        root: the global whose value is being written, if any.
        lenient: replace what cannot be pickled by a placeholder that raises when it is used.
        subject: what the errors of those placeholders call the whole value, such as "the global console".
        bytes_max: raise TooBig as soon as the pickle is longer.
        inheritance: finds the objects that the receiver has from a fork.
        find_name: returns the global by which to refer to an object, in place of `name_of`.
        tokens: the tokens of the objects that several globals contain, by `id`; see `globals.aliases`.
        override: returns each object's reduction in place of `reduce`, which it may call.

    Attributes:
        reads: the globals that the receiver will need.
        functions, classes: those that were written by value.
        code: all functions, classes and modules that it has met, and the names of the modules' objects.
        referred: the value of each global that was written as a reference.
        members: (class, path, value) of each attribute of a class that was written as a look-up.
        contents: the objects with an identity that were written, by `id`. Empty without `tokens`.
        generators: the random generators that were copied into a global, by `id`.
        look_alikes: the `id` of each marker that its pickle does not tell from another; see `markers`.
    """

    dispatch_table: Any

    def __init__(
        self,
        style: Style,
        names: Mapping[int, GlobalName] = types.MappingProxyType({}),
        keep: Keep | None = None,
        *,
        root: Root | None = None,
        lenient: bool = False,
        subject: str = "",
        bytes_max: int | None = None,
        inheritance: InheritedObjects | None = None,
        find_name: Callable[[Any], GlobalName | None] | None = None,
        tokens: Mapping[int, int] | None = None,
        override: Callable[[Pickler, Any], Any] | None = None,
    ) -> None:
        support = self._multiprocessing = _multiprocessing_support()
        self._registered = reducers.tables().by_value[style.use]
        own = _reducers(style.keeps_identity, 0 if support is None else support.count_reducers())
        self.dispatch_table = _DispatchTable(cloudpickle_internals.reducers() | own | self._registered)
        self._file = io.BytesIO() if bytes_max is None else BoundedFile(bytes_max)
        super().__init__(self._file, 5, buffer_callback=keep)
        self.reads: dict[GlobalName, None] = {}
        self.functions: list[types.FunctionType] = []
        self.classes: list[type] = []
        self.code: list[Any] = []
        self.referred: dict[GlobalName, Any] = {}
        self.members: dict[tuple[int, str], tuple[Any, str, Any]] = {}
        self.contents: dict[int, Any] = {}
        self.generators: dict[int, Any] = {}
        self.look_alikes: set[int] = set()
        self._kinds: dict[type, bool] = {}  # whether an instance may be a marker
        self._packages: set[str] = set()  # of those classes
        self._places: dict[int, list[markers.Place]] = {}  # empty until such an instance is met
        self._labels: dict[int, tuple[Any, bytes]] = {}
        self._style = style
        self._names = names
        self._root = root
        self._place = root.place if root else UNNAMED
        self._lenient = lenient
        self._subject = subject
        self._inheritance = inheritance
        self._tokens = tokens
        self._override = override
        self._numbered: list[type] = []  # the classes that were written as numbers because of `receiver_has`
        self._inside: set[int] = set()  # the classes that were written by value
        self._with_hooks: dict[str, list[str]] = {}  # the names of those, by each library whose hooks run for them
        self._patched: set[str] = set()  # the qualified names of the attributes that it sets in inherited classes
        self._hooked: dict[type, bool] = {}
        self._ordinary: set[type] = set()  # no rule for a kind of object applies to their instances
        self._tagged: Any = None
        if find_name is not None:
            self.name_of = find_name  # type: ignore[method-assign, assignment]

    def dumps(self, value: Any) -> bytes:
        """Return the value's pickle.

        Raises:
            TooBig: The pickle would exceed `bytes_max`.
            Exception: Any error of pickling.
        """
        style = self._style
        support = self._multiprocessing
        # The hooks are set only for this call: `pickle` calls one that exists for every object, and a lasting reference
        # from the pickler to itself would keep the data alive.
        if self._override is not None:
            self.reducer_override = functools.partial(self._override, self)  # type: ignore[method-assign]
        if style.keeps_identity:
            self.persistent_id = self._identify  # type: ignore[method-assign]
        try:
            with nullcontext() if support is None or style.use == "result" else support.sending():
                self.dump(value)
        finally:
            self.reducer_override = self.persistent_id = _no_hook  # type: ignore[method-assign, assignment]
        data = self._file.getvalue()
        if style.receiver_has is None:
            return data
        return classes.listing(self._numbered, self.classes) + data

    def reduce(self, value: Any) -> Any:
        """Return an object's reduction, or NotImplemented for that of the dispatch table or of the object itself."""
        kind = type(value)
        root = self._root
        if issubclass(kind, _CODE):
            self.code.append(value)
        elif kind is types.MethodType:
            self._note_method(value)
        if self._style.use == "global" and is_mock(value):
            return reduce_mock(value)
        if root is not None and value is root.value:
            self._root = None
            return self._global(root.name, root.serial, value)
        name = self.name_of(value)
        if name is not None:
            return self.refer(name)
        if self._inheritance is not None:
            inherited = self._inheritance.reduction(value)
            if inherited is not None:
                return inherited
        if replaced:
            name = original_name(value)
            if name is not None and not is_importable(value):
                return _reduce_original(name, value)
        if kind in self._ordinary:
            return NotImplemented
        if kind is types.FunctionType:
            return self._function(value, UNNAMED, 0)
        if issubclass(kind, type):
            return self._class(value, UNNAMED)
        if issubclass(kind, BaseException) and kind not in self._registered:
            return reduce_exception(value)
        if (module := name_in_modules(value)) is not None:
            return self._module(module, value)
        if kind is types.MethodType and id(value.__self__) in self._inside:  # its class has no attributes yet
            return types.MethodType, (value.__func__, value.__self__)
        if self._lenient:
            try:
                self.reduce_instance(value)
            except Exception as error:
                if is_being_changed(error) or isinstance(error, TooBig):
                    raise
                return self.placeholder(value, error)
        if is_future(value):
            return reduce_future(value)
        if self._style.use != "result" and is_decorated_function(value) and kind not in copyreg.dispatch_table:
            return self._decorated(value)
        if self._style.keeps_identity:
            return self._reduce_in_global(value)
        if not self._lenient and not issubclass(kind, types.ModuleType) and not callable(value):
            self._ordinary.add(kind)
        return NotImplemented

    reducer_override = reduce

    def placeholder(self, part: Any, reason: object) -> Any:
        """Reduce a part to a placeholder. Its error names the whole, since the user may never have seen the part."""
        whole = f"in {self._subject}" if self._subject else "of the program"
        return Unavailable, (f"a {type(part).__name__} {whole} is not available here: {reason}. {REMEDY}",)

    def name_of(self, value: Any) -> GlobalName | None:
        """Return the global by which to refer to the value, or None if the value itself must be written."""
        name = self._names.get(id(value))
        if name is None or globals_of(name.module).get(name.variable) is not value:
            return None
        if self._style.keeps_identity or is_frozen(value):
            return name
        return None

    def refer(self, name: GlobalName) -> Any:
        """Return the reduction to a global of the receiver."""
        if name.module.startswith("="):
            self.reads[name] = None
        else:
            self.code.append(name)
        self.referred[name] = globals_of(name.module).get(name.variable)
        return refer, tuple(name)

    def _reduce_in_global(self, value: Any) -> Any:
        """Reduce without the class's pickling hooks: a child process has its globals without pickling them."""
        kind = type(value)
        if kind in self._registered:
            return NotImplemented
        if issubclass(kind, BaseException):
            return reduce_exception(value)
        if self._inheritance is None and generators.is_generator(kind):
            shared = generators.reduce_shared(value)
            if shared is not NotImplemented:
                return shared
            self.generators[id(value)] = value
        if kind not in self._hooked:
            self._hooked[kind] = _has_pickling_hooks(value)
        if not self._hooked[kind]:
            return special_types.reduce_by_base(value)
        if any("__getstate__" in vars(cls) for cls in kind.__mro__[:-1]):
            try:
                pickle.dump(vars(value), BoundedFile(BASELINE_BYTES_MAX), 5)
            except Exception:  # the hook is there to leave out what is large, or cannot be pickled
                return NotImplemented
        return special_types.reduce_to_dictionary(value)

    def reduce_instance(self, value: Any) -> Any:
        """Return the reduction of an object that is no function or class.

        Raises:
            Exception: Any error of pickling.
        """
        if is_future(value):
            return reduce_future(value)
        if self._style.keeps_identity:
            reduced = self._reduce_in_global(value)
            if reduced is not NotImplemented:
                return reduced
        reducer = self.dispatch_table.get(type(value))
        if reducer is None:
            return value.__reduce_ex__(5)
        return reducer(value)

    def _global(self, name: GlobalName, serial: int, value: Any) -> Any:
        """Reduce the root: the value itself, which the receiver binds to its name before it builds the content."""
        if type(value) is types.FunctionType:
            if name.variable and is_importable(value):
                return NotImplemented
            if not name.variable or original_name(value) is None:
                return self._function(value, name, serial)
        if self._inheritance is not None:
            inherited = self._inheritance.reduction(value)
            if inherited is not None:
                return inherited
        if name.variable and replaced:
            known = original_name(value)
            if known is not None:
                return _reduce_original(known, value)
        if issubclass(type(value), type):
            if name.variable:
                return self._class(value, name)
            return self._class_by_value(value, name)
        if type(value) is types.ModuleType and goes_by_value(value.__name__):
            return self._module(value.__name__, value)
        if type(value) is not types.ModuleType and (module := name_in_modules(value)) is not None:
            return self._module(module, value)
        reduced = self.reduce_instance(value)
        if isinstance(reduced, str) and is_decorated_function(value):
            # A global that an own module had made would be that module's export, so the module refers to this one.
            is_given = bool(name.variable) and is_own_file(own_attributes(sys.modules.get(value.__module__)))
            if is_given or self._has_borrowed_name(value):
                reduced = special_types.reduce_decorated(value)
        if isinstance(reduced, str):  # a singleton, which names the very global that is being defined
            if not goes_by_value(type(value).__module__):
                return reduced
            reduced = object.__new__, (type(value),), getattr(value, "__dict__", None)
        if type(value) is types.ModuleType and (submodules := lazy_imports.waiting_in(value.__name__)):
            reduced = lazy_imports.declare, (f"import {value.__name__} as module", submodules)
        return (make_global, (tuple(name), *reduced[:2]), *reduced[2:])

    def _module(self, known_as: str, module: Any) -> Any:
        """Reduce a module to its import. One that is sent by value is a look-up, which needs all of its globals."""
        is_ordinary = type(module) is types.ModuleType
        if not goes_by_value(known_as):
            return NotImplemented if is_ordinary else (importlib.import_module, (known_as,))
        name = module_name(vars(module))
        if not is_script(name):
            if "#" in name:
                return NotImplemented
            self.reads.update(
                (GlobalName(name, variable), None) for variable in vars(module) if variable not in _MADE_BY_IMPORT
            )
        if is_ordinary:
            return find_module, (name,)
        return find_module, (name,), {"__class__": type(module)}, None, None, special_types.set_attributes

    # -- objects that several globals contain, or that a library holds ------------------------------------------------
    def _identify(self, value: Any, /) -> Any:
        """Return the persistent id of a container that is a global, of an object that has a token, or of a marker."""
        kind = type(value)
        is_immutable = kind in PLAIN or kind is tuple
        if is_immutable and (not self._places or id(value) not in self._places):
            return None
        if value is self._tagged:
            self._tagged = None
            return None
        is_root = self._root is not None and value is self._root.value
        token: Any = None
        if not is_immutable and not is_root:
            name = self.name_of(value)
            if name is not None:
                # The memo would lead from inside the root to its copy, although a runner may fill its own in place.
                is_container = kind in CONTAINERS or (kind.__module__ == "collections" and id(value) in self.contents)
                return self.refer(name)[1] if is_container else self._identify_named(value, name)
        own = value.value if kind is Contents else value
        if not is_immutable and self._tokens is not None and has_identity(own):
            self.contents[id(own)] = own
            token = self._tokens.get(id(own))
        if kind not in self._kinds:
            self._meet(kind)
        if id(value) in self._places and self._kinds[kind] and (label := self._label(value, is_root)):
            # NaN equals no other token.
            token = token or float("nan"), label
        if token is None:
            return None
        self._tagged = value  # it is written next, as a part of this persistent id
        return token, value

    def _identify_named(self, value: Any, name: GlobalName) -> Any:
        """Return the persistent id of a library's object that is written as its name, the first time that it is met."""
        if id(value) in self._labels:
            return None
        label = markers.label_by_name(value, tuple(name))
        self._labels[id(value)] = value, label
        return ((float("nan"), label), value) if label else None

    def _meet(self, kind: type) -> None:
        """Note whether instances of a class may be markers. Only the first such instance has the libraries indexed."""
        is_library = kind in (object, types.SimpleNamespace) or bool(kind.__flags__ & HEAP_TYPE)
        if issubclass(kind, type | enum.Enum) or generators.is_generator(kind) or kind in self.dispatch_table:
            is_library = False
        bases = [cls for cls in kind.__mro__[:-1] or [object] if is_library and not classes.is_defined_by_program(cls)]
        packages = {str(cls.__module__).partition(".")[0] for cls in bases} - {"zcluster"}
        self._kinds[kind] = kind in markers.DATA or bool(packages and bases[0] is kind)
        if packages:
            self._packages |= packages
            self._places = self._places or markers.index(len(sys.modules))

    def _label(self, value: Any, is_root: bool) -> bytes:
        """Return the label of an object that a library holds. Built-in data counts only after an object of it."""
        if id(value) not in self._labels:
            places = self._places[id(value)]
            if type(value) in markers.DATA:
                places = [place for place in places if place[0].partition(".")[0] in self._packages]
            if is_root:  # the set-up may be about to put it there
                places = [place for place in places if (place[0], ".".join(map(str, place[1:]))) not in replaced]
            self._labels[id(value)] = value, markers.make_label(value, places)
            if markers.has_look_alike(value, places):
                self.look_alikes.add(id(value))
        return self._labels[id(value)][1]

    # -- functions ----------------------------------------------------------------------------------------------------
    def _function(self, function: types.FunctionType, name: GlobalName, serial: int) -> Any:
        """Reduce a function by value, unless the receiver can find it. `serial` is 0 for any but the root."""
        if not serial:
            known_as = function.__module__, function.__qualname__
            is_patch = (known_as in replaced or known_as == self._place) and original_name(function) is None
            if function.__globals__ is vars(rebuild) or (is_importable(function) and not is_patch):
                return NotImplemented
            reduced = self._through_class(function)
            if reduced is not None:
                return reduced
        code = analyze(function.__code__)
        namespace = function.__globals__
        module = module_name(namespace)
        annotations = read_annotations(function, defers=True)
        named = [one for one in classes.names_in_annotations(annotations.values()) if one in namespace]
        reads = (*code.reads, *named) if module.startswith("=") else ()
        self.reads.update((GlobalName(module, read), None) for read in reads)
        self.functions.append(function)
        cells = function.__closure__ or ()
        contents = tuple(cell_content(cell) for cell in cells)
        reachable: list[Any] = [*map(namespace.get, code.reads), *(content[0] for content in contents if content)]
        imports: list[str] = []
        for value in reachable:
            if is_module(value):
                imports += _submodules(value, code.names)
        state = {
            "cells": tuple(tuple(map(_by_name_if_exported, content)) for content in contents),
            "imports": tuple(imports),
            "source": _source(function),
            "attributes": special_types.attributes_of(function),
            "__defaults__": function.__defaults__,
            "__kwdefaults__": function.__kwdefaults__,
            "__annotations__": annotations,
            "__doc__": function.__doc__,
            "__name__": function.__name__,
            "__qualname__": function.__qualname__,
            "__module__": function.__module__,
        }
        if getattr(function, "__type_params__", None):
            state["__type_params__"] = getattr(function, "__type_params__", ())
        if self._style.carries_globals and is_made_by_task(module):
            state["globals"] = {read: namespace[read] for read in reads if read in namespace}
        args: tuple[Any, ...] = ((module, name.variable), serial, code.bytes, function.__closure__, reads)
        if name.variable and name.module != module:
            args += (name.module,)
        return make_function, args, state, None, None, set_function

    def _decorated(self, value: Any) -> Any:
        """Reduce a decorator's instance. If it pickles as a name that no import defines, it travels like a function."""
        reduced = self.reduce_instance(value)
        if not isinstance(reduced, str) or not self._has_borrowed_name(value):
            return reduced
        name = self._names.get(id(value))
        if name is not None and globals_of(name.module).get(name.variable) is value:
            return self.refer(name)
        if (member := self._through_class(value)) is not None:
            return member
        return special_types.reduce_decorated(value) if self._style.use == "global" else reduced

    def _has_borrowed_name(self, value: Any) -> bool:
        attributes = own_attributes(value)
        return (attributes.get("__module__"), attributes.get("__qualname__")) == self._place or has_borrowed_name(value)

    def _through_class(self, value: Any) -> Any:
        """Reduce an attribute of a global class to a look-up there, unless this pickle is what puts it there."""
        first, _, path = value.__qualname__.partition(".")
        if not path or "<locals>" in path or value.__qualname__ in self._patched:
            return None
        module = sys.modules.get(value.__module__)
        owner = getattr(module, first, None)
        if id(owner) in self._names and id(owner) not in self._inside:
            with suppress(AttributeError):
                if attribute(owner, path) is value:
                    self.members[id(owner), path] = owner, path, value
                    return attribute, (owner, path)
        return None

    def _note_method(self, method: types.MethodType) -> None:
        """Note the attribute of the class through which the receiver will find a bound method.

        Only a function or a class method is looked up, because another descriptor may need an instance.
        """
        owner = method.__self__ if issubclass(type(method.__self__), type) else type(method.__self__)
        name = getattr(method.__func__, "__name__", "")
        found = inspect.getattr_static(owner, name, None)
        function = found.__func__ if type(found) is classmethod else found
        if function is method.__func__ and type(function) is types.FunctionType:
            self.members[id(owner), name] = owner, name, getattr(owner, name)

    # -- classes ------------------------------------------------------------------------------------------------------
    def _class(self, cls: type, name: GlobalName) -> Any:
        """Reduce a class to a reference if the receiver has it or can make it, or else by value."""
        if self._style.receiver_has is not None and self._style.receiver_has(cls):
            self._numbered.append(cls)
            return by_number(cls)
        if type(cls) is UnavailableClass:
            return unavailable_class, (cls.__name__, reason_of(cls))
        if is_importable(cls):
            return self._helper(cls) if self._with_hooks else NotImplemented
        if self._inheritance is not None and self._inheritance.has_class(cls):
            self.classes.append(cls)
            changes = self._inheritance.changes_of(cls)
            if any(changes):
                self._patched.update(f"{cls.__qualname__}.{changed}" for changed in changes[0])
                return (*by_number(cls), changes, None, None, patch_class)
            return by_number(cls)
        reduced: Any = special_types.derived_ctype(cls)
        if reduced is None and not name.variable:
            reduced = self._through_class(cls)
        if reduced is not None:
            return reduced
        if cls in special_types.UNNAMED_TYPES:
            return special_types.type_made_by, (special_types.UNNAMED_TYPES[cls],)
        if not cls.__flags__ & HEAP_TYPE:
            return cloudpickle_internals.builtin_type_reduction(cls)
        return self._class_by_value(cls, name)

    def _helper(self, cls: type) -> Any:
        """Reduce a class that a library's hook may have generated for one of this pickle's; see `classes`."""
        owners = self._with_hooks.get(cls.__module__.partition(".")[0], ())
        if not any(owner in cls.__name__ for owner in owners) or not classes.is_generated(cls):
            return NotImplemented
        if self._style.receiver_has is None:
            self.classes.append(cls)  # so that its changes are tracked
        args = cls.__module__, cls.__qualname__, cls.__bases__
        return classes.find_helper, args, classes.take_apart(cls).attributes, None, None, classes.fill_helper

    def _class_by_value(self, cls: type, name: GlobalName) -> Any:
        parts = classes.take_apart(cls)
        for package in classes.packages_with_hooks(type(cls), cls.__bases__):
            self._with_hooks.setdefault(package, []).append(cls.__name__)
        self.classes.append(cls)
        self._inside.add(id(cls))
        if cls not in classes.received:
            own_classes.add(cls)
        args = (*parts.args[:-1], self._annotation_reads(cls, parts.attributes.get("__annotations__", {})))
        state: Any = (parts.attributes, {}), parts.members
        return make_class, (tuple(name), parts.make, args), state, None, None, set_class

    def _annotation_reads(self, cls: type, annotations: dict[str, Any]) -> tuple[tuple[str, ...], ...] | None:
        """Note and return the script's globals that a class names in its annotations; None if there are none."""
        if cls.__module__ not in MAIN_MODULES:
            return None
        names = classes.names_in_annotations(annotations.values())
        module = self._names[id(cls)].module if id(cls) in self._names else current_script()
        reads = tuple(GlobalName(module, name) for name in names if name in globals_of(module))
        self.reads.update(dict.fromkeys(reads))
        return tuple(map(tuple, reads)) or None


def _has_pickling_hooks(value: Any) -> bool:
    """Return whether the value is a plain instance of a class of the program that customizes its pickling."""
    kind = type(value)
    own: set[str] = set()
    for cls in kind.__mro__[:-1]:
        own.update(vars(cls))
    if own & {"__reduce__", "__reduce_ex__"} or not own & {"__getstate__", "__getattr__", "__new__"}:
        return False
    if "__setstate__" in own and "__getstate__" not in own:
        return False
    return all(map(classes.is_defined_by_program, kind.__mro__[:-1])) and is_plain_instance(value)


def _reduce_original(name: GlobalName, value: Any) -> Any:
    return original, (*name, value.__code__.co_firstlineno if type(value) is types.FunctionType else 0)


def _by_name_if_exported(value: Any) -> Any:
    """Replace a method that its module offers as a function, such as `random.random`, by a reference."""
    name = exported_method(value)
    if name is None:
        return value
    return Reference(name)


def _no_hook(value: Any, /) -> Any:
    raise AssertionError("a pickler writes only one value")


class Contents:
    """Wraps the container that is the value of a global, since `pickle` has no hook for built-in containers."""

    def __init__(self, value: Any) -> None:
        self.value = value

    def __reduce__(self) -> Any:
        value = self.value
        if type(value) is dict:
            return dict, (), None, None, iter(value.copy().items())
        if type(value) is list:
            return list, (), None, iter(value.copy())
        if type(value) is set:  # empty at first, since a member may refer to it
            return set, (), list(value), None, None, set.update
        return type(value), (value.copy(),)
