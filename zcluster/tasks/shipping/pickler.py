"""Functions, classes and exceptions as bytes, for a process that cannot import them.

`pickle` writes a function or class as a name, to be imported. That is right for modules that both sides have as files.
The script itself (`__main__`), modules made at run time and those that `cloudpickle.register_pickle_by_value` names are
known to one side only: what they define is written by value. A function is its code, its cells, and the names that it
reads from its module; the receiver runs it in the module of the same name, where all functions see the same globals.

    sender                                          receiver
    Pickler: code, attributes    ---bytes--->       make_function, make_class, ...
             and references                         refer: what its module has under that name

    def price(n): return n * rate       make_function(("=__main__", "price"), serial, code, cells, reads=("rate",))
                                        and `rate` is what the receiver's `__main__` has under that name

Who receives may be the program, which gets results, or one of its homes, which learns definitions. A `Home` is told
about each global that is made and each that is read, so that it can bring them in when they are needed.
"""

from __future__ import annotations

import builtins
import functools
import importlib
import io
import itertools
import linecache
import marshal
import os
import pickle
import struct
import sys
import types
import weakref
from collections import ChainMap
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import nullcontext, suppress
from typing import TYPE_CHECKING, Any, Final, Protocol

from zcluster.tasks.protocol import Definition
from zcluster.tasks.shipping import by_type, classes, cloud, merging, reducers
from zcluster.tasks.shipping.aliases import Aliases, has_identity
from zcluster.tasks.shipping.changes import PLAIN, Bounded, TooBig, is_being_changed, is_frozen
from zcluster.tasks.shipping.unavailable import REMEDY, Unavailable, UnavailableClass, reason_of, unavailable_class

if TYPE_CHECKING:
    from zcluster.tasks.shipping.exports import Exports
    from zcluster.tasks.shipping.inherited import Inheritance

# Older clients know these under this module's name.
Unavailable.__module__ = __name__
make_cached: Final = by_type.make_cached
_make_context_variable: Final = by_type.make_context_variable

Name = tuple[str, str]
"""(module, name) of a global. A module that goes by value has "=" before its name."""
MAIN: Final = "=__main__"
_MAIN_MODULES: Final = ("__main__", "__mp_main__")


class Runner(Protocol):
    """What runs the tasks of another program in this process; see `namespace`."""

    def made(self, name: Name, serial: int, value: Any) -> Any:
        """The global `name` exists, though it may not be complete: from now on others may refer to it.

        Returns: the value, or the one that was made while its own arguments were loaded.
        """

    def need_now(self, name: Name) -> None:
        """The object is needed, even if the global is being bound."""

    def need(self, names: Iterable[Name]) -> None:
        """They are about to be read."""

    def need_soon(self, names: Iterable[Name]) -> None:
        """They will be read once the class that is being built, if any, is complete."""

    def begin_class(self) -> None:
        """A class is being built."""

    def end_class(self) -> None:
        """The class that was begun last is complete."""

    def shared(self, token: int, copy: Any) -> Any:
        """Return the one object that several globals contain; see `aliases`."""

    def is_filled(self, cell: types.CellType) -> bool:
        """Return whether the cell is shared with a function that has arrived before."""

    def merged(self, ours: Any, base: Any, theirs: Any) -> Any:
        """Return the value for an attribute that the program has sent again; see `merging`."""

    def known_function(self, name: Name, serial: int) -> types.FunctionType | None:
        """The function that an earlier definition of the same function made."""

    def names_in(self, module: str) -> Iterable[str]:
        """Globals of a module that goes by value."""

    def need_all(self) -> None:
        """Everything is about to be looked at."""

    def scattered(self, key: bytes) -> Any:
        """A value that was sent ahead."""


runner: Runner | None = None


# -- modules ----------------------------------------------------------------------------------------------------------
_made_modules: dict[str, dict[str, Any]] = {}
"""Globals that no entry of `sys.modules` has, by name: see `module_name`. Those of other processes, and our own."""
_own_made: dict[str, dict[str, Any]] = {}
OWN_MADE_MAX: Final = 64
_numbers = itertools.count(1)
_MADE_HERE: Final = "__zcluster_made__"


def goes_by_value(name: str) -> bool:
    """Is what the module `name` defines unknown to other processes?"""
    if name in _MAIN_MODULES:
        return True
    module = sys.modules.get(name)
    if module is None or getattr(module, "__spec__", None) is None:
        return True
    return isinstance(module, types.ModuleType) and cloud.is_registered(module)


def module_name(namespace: dict[str, Any]) -> str:
    """What others call the module whose globals these are."""
    if namespace is vars(sys.modules["__main__"]):
        return MAIN
    name = str(namespace.get("__name__"))
    module = sys.modules.get(name)
    if module is not None and getattr(module, "__dict__", None) is namespace:
        return f"={name}" if goes_by_value(name) else name
    for known, globals_ in itertools.chain(reversed(_own_made.items()), _made_modules.items()):
        if globals_ is namespace:
            return known
    made = f"={name}#{os.getpid()}.{next(_numbers)}"
    _own_made[made] = namespace
    return made


def forget_old_modules() -> set[str]:
    """Programs that make functions by `exec` may make a module for each. Returns: which were forgotten, if there were
    many; their functions get another one when they are pickled again."""
    if len(_own_made) <= OWN_MADE_MAX:
        return set()
    forgotten = list(_own_made)[: -OWN_MADE_MAX // 2]
    for name in forgotten:
        del _own_made[name]
    return set(forgotten)


def globals_of(module: str) -> dict[str, Any]:
    """The globals of a module by that name, which is imported or made if need be. Raises: ImportError."""
    if module == MAIN:
        return vars(sys.modules["__main__"])
    if not module.startswith("="):
        return vars(importlib.import_module(module))
    found = _own_made.get(module, _made_modules.get(module))
    if found is None:
        name, _, anonymous = module[1:].partition("#")
        if not anonymous and name in sys.modules:
            return vars(sys.modules[name])
        made = new_module(name)
        if anonymous:
            found = _made_modules[module] = vars(made)
        else:
            sys.modules[name] = made
            vars(made)[_MADE_HERE] = True
            parent, _, last = name.rpartition(".")
            if parent in sys.modules:
                setattr(sys.modules[parent], last, made)
            found = vars(made)
    return found


def new_module(name: str) -> types.ModuleType:
    made = types.ModuleType(name)
    vars(made)["__builtins__"] = builtins
    return made


def forget_all() -> None:
    """Let everything that came by value be made anew when it comes again."""
    for name in [name for name, module in sys.modules.items() if vars(module).get(_MADE_HERE)]:
        del sys.modules[name]
    _made_modules.clear()
    cloud.forget_numbers()


def refer(module: str, name: str) -> Any:
    """What the module has under that name."""
    if runner is not None:
        runner.need_now((module, name))
    return globals_of(module)[name]


class Reference:
    """Pickles as what a module has under a name."""

    def __init__(self, name: Name) -> None:
        self.name = name

    def __reduce__(self) -> Any:
        return refer, self.name


def registered_modules() -> Iterator[str]:
    """Loaded modules that were registered to go by value."""
    for registered in cloud.registered_names():
        for name in list(sys.modules):
            if (name == registered or name.startswith(f"{registered}.")) and name not in _MAIN_MODULES:
                yield f"={name}"


def find_module(module: str) -> types.ModuleType:
    """A module that goes by value, as an object."""
    namespace = globals_of(module)
    if runner is not None:
        runner.need([(module, name) for name in runner.names_in(module)])
    return sys.modules["__main__" if module == MAIN else namespace["__name__"]]


own_scattered: Final[weakref.WeakValueDictionary[bytes, Any]] = weakref.WeakValueDictionary()
"""Handles of this process by the keys of their definitions."""


def find_scattered(key: bytes) -> Any:
    """The value behind a handle."""
    own = own_scattered.get(key)
    if own is not None:
        return load_definition(own.definition)
    assert runner is not None
    return runner.scattered(key)


# -- functions and classes that the program has replaced in their modules ----------------------------------------------
replaced: Final[set[Name]] = set()
"""In the program: (module, qualified name) of the attributes that the script assigns."""
originals: Final[dict[Name, Any]] = {}
"""In a home: their values after the import."""


def original_name(value: Any) -> Name | None:
    """Return the name under which an import defines this function or class, even if it has been replaced there."""
    kind = type(value)
    if kind is types.FunctionType:
        if value.__code__.co_qualname != value.__qualname__:
            return None  # a wrapper, which has only copied the name
    elif kind is not types.BuiltinFunctionType and not issubclass(kind, type):
        return None
    name = (value.__module__, value.__qualname__)
    return name if is_importable(value) or (name in replaced and not goes_by_value(name[0])) else None


def original(module: str, path: str) -> Any:
    imported = importlib.import_module(module)
    return originals[module, path] if (module, path) in originals else attribute(imported, path)


# -- functions --------------------------------------------------------------------------------------------------------
def new_cell() -> types.CellType:
    return types.CellType()


def make_function(
    name: Name, serial: int, code: bytes, cells: tuple[types.CellType, ...] | None, reads: tuple[str, ...]
) -> types.FunctionType:
    """A function without its attributes, which `set_function` adds.

    Args:
        name: (module, "") unless it is the value of a global.
        serial: of a global: functions with the same number are one function that was changed.
        reads: globals of its module.
    """
    body = marshal.loads(code)
    function = runner.known_function(name, serial) if runner is not None and serial else None
    if function is not None and len(function.__code__.co_freevars) == len(body.co_freevars):
        function.__code__ = body
    else:
        function = types.FunctionType(body, globals_of(name[0]), None, None, cells)
    if runner is not None:
        if name[1]:
            runner.made(name, serial, function)
        runner.need_soon([(name[0], read) for read in reads])
    return function


def set_function(function: types.FunctionType, state: dict[str, Any]) -> None:
    for cell, content in zip(function.__closure__ or (), state.pop("cells"), strict=True):
        if content and not (runner is not None and runner.is_filled(cell)):
            cell.cell_contents = content[0]
    for name in state.pop("imports"):
        with suppress(ImportError):  # then it is missing where it is used
            importlib.import_module(name)
    for file, first, text in state.pop("source"):
        _add_source(file, first, text)
    function.__dict__.clear()
    function.__dict__.update(state.pop("attributes"))
    for name, value in state.items():
        setattr(function, name, value)


def _add_source(file: str, first: int, text: list[str]) -> None:
    """Let tracebacks show lines of something that is no file here."""
    lines = list(linecache.getlines(file))
    lines += ["\n"] * (first + len(text) - len(lines))
    lines[first : first + len(text)] = text
    linecache.cache[file] = (sum(map(len, lines)), None, lines, file)


@functools.cache
def _typed_lines(file: str) -> list[str]:
    """The program itself where it came by `python -c`, or from a file as standard input."""
    text = ""
    if file == "<string>" and "-c" in sys.orig_argv[:-1]:
        text = sys.orig_argv[sys.orig_argv.index("-c") + 1]
    elif file == "<stdin>":
        with suppress(OSError):  # a pipe, or a terminal
            text = os.pread(0, os.fstat(0).st_size, 0).decode(errors="replace")
    return text.splitlines(keepends=True)


def _source(function: types.FunctionType) -> tuple[tuple[str, int, list[str]], ...]:
    """Lines of a function that the receiver cannot read from a file."""
    code = function.__code__
    if os.path.exists(code.co_filename):
        return ()
    lines = linecache.getlines(code.co_filename, function.__globals__) or _typed_lines(code.co_filename)
    last = max((line or 0 for _, _, line in code.co_lines()), default=0)
    text = lines[code.co_firstlineno - 1 : last]
    return ((code.co_filename, code.co_firstlineno - 1, text),) if text else ()


class Code:
    """What a code object, with those inside it, mentions.

    Attributes:
        reads: the globals that it loads or stores.
        names: the names of globals and attributes.
    """

    def __init__(self, code: types.CodeType) -> None:
        self.code = code
        self.bytes = marshal.dumps(code)
        self.reads: dict[str, None] = {}
        self.loads: set[str] = set()
        self.stores: set[str] = set()
        self.strings: list[str] = []
        self.imports: set[str] = set()
        self.names: set[str] = set()
        self._look_into(code)

    def _look_into(self, code: types.CodeType) -> None:
        import dis

        self.names.update(code.co_names)
        for instruction in dis.get_instructions(code):
            operation, name = instruction.opname, instruction.argval
            if operation in ("LOAD_GLOBAL", "LOAD_NAME", "DELETE_GLOBAL", "LOAD_FROM_DICT_OR_GLOBALS"):
                self.reads[name] = None
                self.loads.add(name)
            elif operation == "STORE_GLOBAL":
                self.reads[name] = None
                self.stores.add(name)
            elif operation == "IMPORT_NAME":
                self.imports.add(name)
        for constant in code.co_consts:
            if isinstance(constant, types.CodeType):
                self._look_into(constant)
            elif isinstance(constant, str | tuple):
                self.strings += [
                    one for one in (constant if type(constant) is tuple else [constant]) if type(one) is str
                ]


_codes: dict[int, Code] = {}
CODES_MAX: Final = 10_000


def look_into(code: types.CodeType) -> Code:
    """`Code` of it, made once."""
    found = _codes.get(id(code))
    if found is None or found.code is not code:
        if len(_codes) >= CODES_MAX:
            _codes.clear()
        found = _codes[id(code)] = Code(code)
    return found


def _submodules(module: types.ModuleType, names: set[str]) -> Iterator[str]:
    """Imported submodules that a function can reach through `module`: `xml.etree` where it says xml and etree."""
    if hasattr(module, "__path__"):
        for name in names:
            found = sys.modules.get(f"{module.__name__}.{name}")
            if isinstance(found, types.ModuleType):
                yield found.__name__
                yield from _submodules(found, names)


# -- classes ----------------------------------------------------------------------------------------------------------
BASELINE_BYTES_MAX: Final = 1 << 20
own_classes: Final[weakref.WeakSet[type]] = weakref.WeakSet()
"""The classes that this process has defined, and sent by value."""


def make_class(name: Name, make: Callable[..., type], args: tuple[Any, ...]) -> type:
    """Return the class that came before under the same number, or a new one without attributes: see `set_class`.

    The last of `args` is None, or the globals that the annotations of the class name.
    """
    cls = classes.build(make, args)
    if runner is not None:
        if name[1]:
            runner.made(name, 0, cls)
        runner.begin_class()
        runner.need_soon(args[-1] or ())
    return cls


def set_class(cls: Any, state: tuple[tuple[dict[str, Any], Any], dict[str, dict[str, Any]]]) -> None:
    """Give a class its attributes, and delete those that only an earlier definition had."""
    (attributes, _), members = state
    if cls not in own_classes:  # otherwise it has come back, and may be newer here
        before = classes.received.get(cls, {})
        _update_class(cls, attributes, before.keys() - attributes.keys())
        for name, own in members.items():
            vars(cls.__members__[name]).update(own)
    if runner is not None:
        runner.end_class()


def patch_class(cls: type, changes: tuple[dict[str, Any], list[str]]) -> None:
    """Apply the changes that the program has made to an inherited class."""
    if runner is not None:
        _update_class(cls, *changes)


def _update_class(cls: type, attributes: dict[str, Any], removed: Iterable[str]) -> None:
    """Keep the data that tasks and the initializer have put into the attributes."""
    before, removed = classes.received.get(cls, {}), set(removed)
    classes.received[cls] = {name: before[name] for name in before.keys() - removed} | baselines(attributes)
    merged = dict(attributes)
    for name in attributes.keys() & before.keys() & vars(cls).keys():
        if before[name] is not None and runner is not None:
            with suppress(Exception):
                merged[name] = runner.merged(vars(cls)[name], pickle.loads(before[name]), attributes[name])
    classes.fill(cls, merged, removed)


def baselines(attributes: Mapping[str, Any]) -> dict[str, bytes | None]:
    """Return the pickle of each attribute that is plain data, and None for the others."""
    pickles: dict[str, bytes | None] = dict.fromkeys(attributes)
    for name, value in attributes.items():
        if runner is not None and name[:2] != "__" and (type(value) in PLAIN or type(value) in CONTAINERS):
            with suppress(Exception):
                pickle.dump(value, file := Bounded(BASELINE_BYTES_MAX), 5)
                pickles[name] = file.getvalue()
    return pickles


def own_class(number: str, name: str) -> type:
    """Return the class that this process knows under that number."""
    cls = cloud.numbered_classes().get(number)
    if cls is None:
        raise LookupError(f"the class {name} does not exist here any more")
    return cls


def by_number(cls: type) -> tuple[Any, ...]:
    """Return the reduction of a class that the receiver has."""
    return own_class, (cloud.class_number(cls), cls.__qualname__)


# -- other values -----------------------------------------------------------------------------------------------------
def make_global(name: Name, make: Callable[..., Any], args: tuple[Any, ...]) -> Any:
    """The value of a global that others may refer to before it is complete."""
    value = make(*args)
    return value if runner is None or not name[1] else runner.made(name, 0, value)


def make_exception(cls: type[BaseException], args: tuple[Any, ...]) -> BaseException:
    """An exception with these `args`, without its own `__init__`, which may want others."""
    error = cls.__new__(cls, *args)
    with suppress(TypeError):
        vars(_builtin_base(cls))["__init__"](error, *args)
    return error


def _builtin_base(cls: type[BaseException]) -> type[BaseException]:
    return next(one for one in cls.__mro__ if one.__module__ == "builtins" and "__init__" in vars(one))


def reduce_exception(error: BaseException) -> Any:
    """How to pickle it: its own way if it has one, or by its arguments and attributes."""
    cls = type(error)
    own = next(one for one in cls.__mro__ if "__reduce__" in vars(one) or "__reduce_ex__" in vars(one))
    if cls.__module__ == "builtins" or own.__module__ != "builtins":
        return NotImplemented
    reduced: Any = error.__reduce__()
    return (make_exception, (cls, reduced[1]), *reduced[2:])


def _reduce_method(method: types.MethodType) -> Any:
    name = getattr(method.__func__, "__name__", "")
    if getattr(method.__self__, name, None) == method:
        return getattr, (method.__self__, name)
    return types.MethodType, (method.__func__, method.__self__)


REDUCERS: Final[Mapping[type, Callable[[Any], Any]]] = {
    types.CellType: lambda _: (new_cell, ()),
    types.MethodType: _reduce_method,
    **by_type.REDUCERS,
}


# -- writing ----------------------------------------------------------------------------------------------------------
def attribute(owner: Any, path: str) -> Any:
    for name in path.split("."):
        owner = getattr(owner, name)
    return owner


def is_importable(value: Any) -> bool:
    """Can other processes import this function or class by its name?"""
    module, path = getattr(value, "__module__", None), getattr(value, "__qualname__", "<locals>")
    if not isinstance(module, str) or "<locals>" in path or goes_by_value(module):
        return False
    if type(value) is types.FunctionType and value.__globals__ is vars(sys.modules["__main__"]):
        return False  # a wrapper that the script has put in the place of a module's function
    try:
        return attribute(sys.modules[module], path) is value
    except AttributeError:
        return False


_OWN_GLOBALS: Final = globals()


_SHARED_BY: Final = frozenset(f"multiprocessing.{name}" for name in ("connection", "heap", "synchronize"))


def _sharing() -> Any:
    """The module for objects of `multiprocessing`, if there can be any."""
    if not _SHARED_BY & sys.modules.keys():  # asked for each pickle: `isdisjoint` would go through all modules
        return None
    from zcluster.tasks.shipping import multiprocessing as sharing

    return sharing


@functools.cache
def _reducers(of_globals: bool, shared: int) -> ChainMap[type, Callable[[Any], Any]]:
    """`shared`: changes when there are more of `sharing`."""
    own = {**REDUCERS, **by_type.GLOBAL_REDUCERS} if of_globals else dict(REDUCERS)
    return ChainMap(own, _sharing().reducers() if shared else {}, cloud.reducers())


class Pickler(pickle.Pickler):
    """Writes by value what the receiver cannot import.

    Args:
        names: id -> name, of values that are written as a reference to a global.
        root: the name of the global whose value is being written: that one is not.
        lenient: replace what cannot be pickled by something that says so when it is used.
    Attributes:
        reads: globals that the receiver will need.
        functions, classes: what was written by value.
        referred: the value of each global that was written as a reference.
        exports: finds the objects that are written as a reference to an imported module.
        inheritance: the objects that the receiver has from a fork.
    """

    _shares_data = False
    """Data is copied, as arguments are, though it may be the value of a global as well."""
    _use: reducers.Use = "result"
    exports: Exports | None = None
    inheritance: Inheritance | None = None
    dispatch_table: Any

    def __init__(
        self,
        file: Any,
        names: Mapping[int, Name],
        buffer_callback: Callable[[pickle.PickleBuffer], Any] | None = None,
        *,
        root: tuple[Name, int, Any] | None = None,
        lenient: bool = False,
    ) -> None:
        sharing = _sharing()
        self._registered = reducers.tables().by_value[self._use]
        own = _reducers(self._shares_data, 0 if sharing is None else sharing.count_reducers())
        self.dispatch_table = own.new_child(self._registered)
        super().__init__(file, 5, buffer_callback=buffer_callback)
        self.reads: dict[Name, None] = {}
        self.functions: list[types.FunctionType] = []
        self.classes: list[type] = []
        self.referred: dict[Name, Any] = {}
        self._names = names
        self._root = root
        self._lenient = lenient
        self._inside: set[int] = set()
        self._hooked: dict[type, bool] = {}

    def reducer_override(self, value: Any) -> Any:
        kind = type(value)
        root = self._root
        if root is not None and value is root[2]:
            self._root = None
            return self._global(root[0], root[1], value)
        name = self._name_of(value)
        if name is not None:
            return self._refer(name)
        if self.inheritance is not None and (inherited := self.inheritance.reduction(value)) is not None:
            return inherited
        if replaced and (name := original_name(value)) is not None and not is_importable(value):
            return original, name
        if kind is types.FunctionType:
            return self._function(value, ("", ""), 0)
        if issubclass(kind, type):
            return self._class(value, ("", ""))
        if issubclass(kind, BaseException) and kind not in self._registered:
            return reduce_exception(value)
        if kind is types.ModuleType and goes_by_value(value.__name__):
            return self._module(value)
        if kind is types.MethodType and id(value.__self__) in self._inside:  # its class has no attributes yet
            return types.MethodType, (value.__func__, value.__self__)
        if self._lenient:
            try:
                self._reduce(value)
            except Exception as error:
                if is_being_changed(error) or isinstance(error, TooBig):
                    raise
                reason = f"a {kind.__name__} of the program is not available here: {error}. {REMEDY}"
                return Unavailable, (reason,)
        return self._reduce_in_global(value) if self._shares_data else NotImplemented

    def _name_of(self, value: Any) -> Name | None:
        name = self._names.get(id(value))
        if name is None or globals_of(name[0]).get(name[1]) is not value:
            return None if self.exports is None else self.exports.name_of(value)
        return name if self._shares_data or is_frozen(value) else None

    def _refer(self, name: Name) -> Any:
        if name[0][0] == "=":
            self.reads[name] = None
            self.referred[name] = globals_of(name[0]).get(name[1])
        return refer, name

    def _reduce_in_global(self, value: Any) -> Any:
        """A child process does not pickle its globals, so the pickling hooks of their classes must not alter them."""
        kind = type(value)
        if kind in self._registered:
            return NotImplemented
        if issubclass(kind, BaseException):
            return reduce_exception(value)
        if kind not in self._hooked:
            self._hooked[kind] = _has_pickling_hooks(value)
        if not self._hooked[kind]:
            return by_type.reduce_by_base(value)
        if any("__getstate__" in vars(cls) for cls in kind.__mro__[:-1]):
            try:
                pickle.dump(vars(value), Bounded(BASELINE_BYTES_MAX), 5)
            except Exception:  # the hook is there to leave out what is large, or cannot be pickled
                return NotImplemented
        return by_type.reduce_to_dictionary(value)

    def _reduce(self, value: Any) -> Any:
        if self._shares_data and (reduced := self._reduce_in_global(value)) is not NotImplemented:
            return reduced
        reducer = self.dispatch_table.get(type(value))
        return reducer(value) if reducer is not None else value.__reduce_ex__(5)

    def _global(self, name: Name, serial: int, value: Any) -> Any:
        if type(value) is types.FunctionType:
            if name[1] and is_importable(value):
                return NotImplemented
            if not name[1] or original_name(value) is None:
                return self._function(value, name, serial)
        if self.inheritance is not None and (inherited := self.inheritance.reduction(value)) is not None:
            return inherited
        if name[1] and replaced and (known := original_name(value)) is not None:
            return original, known
        if issubclass(type(value), type):
            return self._class(value, name) if name[1] else self._class_by_value(value, name)
        if type(value) is types.ModuleType and goes_by_value(value.__name__):
            return self._module(value)
        reduced = self._reduce(value)
        if isinstance(reduced, str):  # a singleton, which names the very global that is being defined
            if not goes_by_value(type(value).__module__):
                return reduced
            reduced = object.__new__, (type(value),), getattr(value, "__dict__", None)
        return (make_global, (name, *reduced[:2]), *reduced[2:])

    def _module(self, module: types.ModuleType) -> Any:
        name = module_name(vars(module))
        if "#" in name:
            return NotImplemented
        if name != MAIN:
            self.reads.update(((name, variable), None) for variable in vars(module) if variable not in _MADE_BY_IMPORT)
        return find_module, (name,)

    # -- functions ----------------------------------------------------------------------------------------------------
    def _function(self, function: types.FunctionType, name: Name, serial: int) -> Any:
        if not serial:
            if function.__globals__ is _OWN_GLOBALS or is_importable(function):
                return NotImplemented
            found = self._through_class(function)
            if found is not None:
                return found
        code = look_into(function.__code__)
        namespace = function.__globals__
        module = module_name(namespace)
        annotations = by_type.annotations_of(function)
        named = [one for one in classes.names_in_annotations(annotations.values()) if one in namespace]
        reads = (*code.reads, *named) if module.startswith("=") else ()
        self.reads.update(((module, read), None) for read in reads)
        self.functions.append(function)
        cells = function.__closure__ or ()
        contents = tuple(cell_content(cell) for cell in cells)
        reachable = [*(namespace.get(read) for read in code.reads), *(content[0] for content in contents if content)]
        state = {
            "cells": tuple(tuple(map(_by_name_if_exported, content)) for content in contents),
            "imports": tuple(s for m in reachable if type(m) is types.ModuleType for s in _submodules(m, code.names)),
            "source": _source(function),
            "attributes": by_type.attributes_of(function),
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
        args = ((module, name[1]), serial, code.bytes, function.__closure__, reads)
        return make_function, args, state, None, None, set_function

    def _through_class(self, value: Any) -> Any:
        """What a global class has as an attribute is found there, unless that class is just being written."""
        first, _, path = value.__qualname__.partition(".")
        if not path or "<locals>" in path:
            return None
        module = sys.modules.get(value.__module__)
        owner = getattr(module, first, None)
        if id(owner) in self._names and id(owner) not in self._inside:
            with suppress(AttributeError):
                if attribute(owner, path) is value:
                    return attribute, (owner, path)
        return None

    # -- classes ------------------------------------------------------------------------------------------------------
    def _class(self, cls: type, name: Name) -> Any:
        if type(cls) is UnavailableClass:
            return unavailable_class, (cls.__name__, reason_of(cls))
        if is_importable(cls):
            return NotImplemented
        if self.inheritance is not None and self.inheritance.has_class(cls):
            self.classes.append(cls)
            changes = self.inheritance.changes_of(cls)
            return (*by_number(cls), changes, None, None, patch_class) if any(changes) else by_number(cls)
        reduced = by_type.derived_ctype(cls) or (None if name[1] else self._through_class(cls))
        if reduced is not None:
            return reduced
        if cls in by_type.UNNAMED_TYPES:
            return by_type.type_made_by, (by_type.UNNAMED_TYPES[cls],)
        if not cls.__flags__ & _HEAP_TYPE:
            return cloud.builtin_type_reduction(cls)
        return self._class_by_value(cls, name)

    def _class_by_value(self, cls: type, name: Name) -> Any:
        parts = classes.take_apart(cls)
        self.classes.append(cls)
        self._inside.add(id(cls))
        if cls not in classes.received:
            own_classes.add(cls)
        args = (*parts.args[:-1], self._annotation_reads(cls, parts.attributes.get("__annotations__", {})))
        return make_class, (name, parts.make, args), ((parts.attributes, {}), parts.members), None, None, set_class

    def _annotation_reads(self, cls: type, annotations: dict[str, Any]) -> tuple[Name, ...] | None:
        if cls.__module__ not in _MAIN_MODULES:
            return None
        names = classes.names_in_annotations(annotations.values())
        reads = tuple((MAIN, name) for name in names if name in globals_of(MAIN))
        self.reads.update(dict.fromkeys(reads))
        return reads or None


_HEAP_TYPE: Final = 1 << 9
_MADE_BY_IMPORT: Final = frozenset(("__builtins__", "__loader__", "__spec__", "__cached__"))
_METHODS: Final = (types.MethodType, types.BuiltinMethodType)


def _has_pickling_hooks(value: Any) -> bool:
    """Return whether it is a plain instance of one of the program's classes that interferes with pickling."""
    kind = type(value)
    own = {name for cls in kind.__mro__[:-1] for name in vars(cls)}
    if own & {"__reduce__", "__reduce_ex__"} or not own & {"__getstate__", "__getattr__", "__new__"}:
        return False
    if "__setstate__" in own and "__getstate__" not in own:
        return False
    return all(map(classes.is_programs, kind.__mro__[:-1])) and merging.is_plain_instance(value)


def exported_method(method: Any) -> Name | None:
    """Return the name under which the module of an instance's class offers this bound method, as `random.random`."""
    if type(method) not in _METHODS or isinstance(method.__self__, type | types.ModuleType):
        return None
    module, name = str(type(method.__self__).__module__), getattr(method, "__name__", "")
    return None if goes_by_value(module) or vars(sys.modules[module]).get(name) is not method else (module, name)


def _by_name_if_exported(value: Any) -> Any:
    name = exported_method(value)
    return value if name is None else Reference(name)


def cell_content(cell: types.CellType) -> tuple[Any, ...]:
    """(what the cell holds,), or nothing."""
    try:
        return (cell.cell_contents,)
    except ValueError:
        return ()


class TaskPickler(Pickler):
    """For tasks: they share the program's objects of `multiprocessing`."""

    _use: reducers.Use = "argument"

    def dump(self, value: Any) -> None:
        sharing = _sharing()
        with nullcontext() if sharing is None else sharing.sending():
            super().dump(value)


class GlobalPickler(TaskPickler):
    """For the value of a global: objects that other globals hold as well stay the same object.

    Attributes:
        aliases: set by a caller that wants `contents`, and tokens for shared objects.
        contents: by id, the objects with an identity that were written.
    """

    _shares_data = True
    _use = "global"

    aliases: Aliases | None = None
    contents: dict[int, Any]
    _tagged: Any = None

    def dump(self, value: Any) -> None:
        self.contents = {id(value): value}
        super().dump(value)
        del self.contents[id(value)]

    def persistent_id(self, value: Any) -> Any:
        kind = type(value)
        if kind in PLAIN or kind is tuple or (self._root is not None and value is self._root[2]):
            return None
        if value is self._tagged:
            self._tagged = None
            return None
        name = self._name_of(value)
        if name is not None:
            return self._refer(name)[1] if kind in CONTAINERS else None
        if self.aliases is None or not has_identity(value):
            return None
        self.contents[id(value)] = value
        token = self.aliases.tokens.get(id(value))
        if token is None:
            return None
        self._tagged = value  # the next object to be written, as a part of this id
        return token, value


CONTAINERS: Final = frozenset((dict, list, set, bytearray))


class Contents:
    """A list, dictionary or set that is written as the value of a global."""

    def __init__(self, value: Any) -> None:
        self.value = value

    def __reduce__(self) -> Any:
        value = self.value
        if type(value) is dict:
            return dict, (), None, None, iter(value.copy().items())
        if type(value) is list:
            return list, (), None, iter(value.copy())
        return type(value), (value.copy(),)


class Unpickler(pickle.Unpickler):
    """Reads what `GlobalPickler` wrote."""

    def persistent_load(self, key: tuple[Any, Any]) -> Any:
        if type(key[0]) is str:
            return refer(*key)
        return key[1] if runner is None else runner.shared(*key)


class LocalPickler(Pickler):
    """For a receiver that has the classes: the program to which a home answers, or this process itself."""

    def _class(self, cls: type, name: Name) -> Any:
        return by_number(cls) if cls.__flags__ & _HEAP_TYPE and not is_importable(cls) else super()._class(cls, name)


def dump_for_here(value: Any, keep: Callable[[pickle.PickleBuffer], Any] | None, lenient: bool) -> bytes:
    """See `payload.DumpByValue`."""
    file = io.BytesIO()
    LocalPickler(file, {}, keep, lenient=lenient).dump(value)
    return file.getvalue()


# -- definitions ------------------------------------------------------------------------------------------------------
# What a program sends to its homes, one definition each:
#
#     | kind u8 | length of module u16 | length of name u16 | module | name | a pickle, or text |
#
# Module and name are those of a global, else empty. The router keeps definitions by their keys and never looks inside.
GLOBAL: Final = 0  # the value of a global
ABSENT: Final = 1  # a global that the program does not have (any more)
LEFT_OUT: Final = 2  # a global that the program has, and did not send; the text says why
FUNCTION: Final = 3  # what a task calls: unpickled once
FRESH: Final = 4  # the same, unpickled for each call: it carries data as arguments do
SCATTERED: Final = 5  # a value that was sent ahead
SURROUNDINGS: Final = 6  # what has changed since the program was introduced
INITIALIZER: Final = 7  # (function, arguments) to be called before the first task
DATA: Final = 8  # as GLOBAL, then 8 bytes that stay the same while the program changes one object in place
IMPORTED: Final = 9  # a global that is an object of an imported module: its name there, and perhaps its content
INHERITED: Final = 10  # a global that has not changed since the fork
SET_UP: Final = 11  # a part of the program's set-up; see `preparation`
EAGER: Final = 12  # the globals that tasks may find without naming them, in the order of their definition
OF_GLOBALS: Final = frozenset((GLOBAL, ABSENT, LEFT_OUT, DATA, IMPORTED, INHERITED))
SERIAL_BYTES: Final = 8
LOG_CODE: Final = 32  # the filters and formatters of `logging`; see `logs`

_HEAD: Final = struct.Struct("<BHH")


def pack(kind: int, name: Name, data: bytes) -> bytes:
    module, variable = name[0].encode(), name[1].encode()
    return b"".join((_HEAD.pack(kind, len(module), len(variable)), module, variable, data))


def unpack(blob: bytes) -> tuple[int, Name, int]:
    """(kind, name, where the data begins)."""
    kind, module_length, name_length = _HEAD.unpack_from(blob)
    middle = _HEAD.size + module_length
    end = middle + name_length
    return kind, (blob[_HEAD.size : middle].decode(), blob[middle:end].decode()), end


class Unpacked:
    """A definition that was taken apart."""

    __slots__ = ("begin", "blob", "key", "kind", "name")

    def __init__(self, definition: Definition) -> None:
        self.key = definition.key
        self.blob = definition.blob
        self.kind, self.name, self.begin = unpack(definition.blob)

    @property
    def data(self) -> memoryview:
        return memoryview(self.blob)[self.begin :]


def load(known: Unpacked) -> Any:
    return Unpickler(io.BytesIO(known.data)).load()


def load_definition(definition: Definition) -> Any:
    """What a definition stands for, in the process that made it."""
    return load(Unpacked(definition))
