"""The receiving side of `pickler`: the functions that its pickles call in order to rebuild functions and classes.

The receiver is either the program, which loads results, or one of its runners, which loads definitions. In a runner,
`receiver` is told of each global that is built or read, so that it can bind globals just when they are needed.

A pickle that contains code or refers to a global names this module. `program` relies on that to recognize such pickles.
"""

import functools
import importlib
import io
import itertools
import linecache
import marshal
import pickle
import sys
import threading
import types
import weakref
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import Any, Final, Protocol

from zcluster.base.signatures import annotate
from zcluster.tasks.protocol import Definition
from zcluster.tasks.shipping.definitions import GlobalName, UnpackedDefinition
from zcluster.tasks.shipping.pickling import classes, cloudpickle_internals, markers
from zcluster.tasks.shipping.pickling.links import Links
from zcluster.tasks.shipping.pickling.modules import add_carried_globals, attribute, globals_of, is_script, originals
from zcluster.tasks.shipping.pickling.plain import BoundedFile
from zcluster.tasks.shipping.pickling.value_types import ABSENT, CONTAINERS, PLAIN, own_attributes

PlainName = tuple[str, str]
"""A `GlobalName` inside a pickle. A plain tuple is shorter, and the picklers pass over it at no cost."""
DECORATOR_PARTS_MAX: Final = 1000


class Receiver(Protocol):
    """Binds the globals of another program in this process. `globals.binding` implements it."""

    def made(self, name: GlobalName, serial: int, value: Any) -> Any:
        """Note that a global's object exists. It may be incomplete, but other objects can refer to it from here on.

        Returns:
            The value, or the object that was already made while the arguments for this one were loaded.
        """

    def need_now(self, name: GlobalName) -> Any:
        """Provide the global's object, even if the global is being bound.

        Returns:
            The program's data, although a task may have assigned the name. ABSENT if the name is to be looked up.
        """

    def need(self, names: Iterable[GlobalName]) -> None:
        """Bind these globals as the current context defines them, because they are about to be read."""

    def need_soon(self, names: Iterable[GlobalName]) -> None:
        """Bind these globals as soon as the class that is being built, if any, is complete."""

    def begin_class(self) -> None:
        """Note that a class is being built."""

    def end_class(self) -> None:
        """Note that the class that was begun last is complete."""

    def count_unfinished_classes(self) -> int:
        """Return how many classes are being built."""

    def drop_unfinished_classes(self, count: int = 0) -> None:
        """Keep only the first `count` of them, after a pickle has failed to load.

        The globals that have waited for the others are bound, since unrelated functions may have been built meanwhile.
        """

    def merged(self, ours: Any, base: Any, theirs: Any) -> Any:
        """Return the value for a class attribute that the program has sent again; see `globals.merging`."""

    def known_function(self, name: GlobalName, serial: int) -> types.FunctionType | None:
        """Return the function that an earlier definition of the same function built, or None."""

    def need_module(self, module: str) -> None:
        """Bind all globals of a module that is sent by value."""

    def need_all(self) -> None:
        """Bind all globals."""

    def scattered(self, key: bytes) -> Any:
        """Return a scattered value, always as the same object."""


receiver: Receiver | None = None
"""Set in a runner; None in the program."""
need_attribute: Callable[[str, str], None] | None = None
"""Set in a runner: brings an attribute of an imported module up to date, because a pickle is about to read it."""


class _Loading(threading.local):
    """The links of the pickle that the current thread is loading, if they are kept."""

    links: Links | None = None


loading: Final = _Loading()


def is_loading_past() -> bool:
    return loading.links is not None and loading.links.is_past


class _Unpickler(pickle.Unpickler):
    """Resolves the persistent ids in a global: (module, variable), (token, copy), or ((token, label), copy)."""

    def __init__(self, file: io.BytesIO) -> None:
        super().__init__(file)
        self._markers: dict[bytes, Any] = {}

    def persistent_load(self, key: tuple[Any, Any]) -> Any:
        if type(key[0]) is str:
            return refer(*key)
        if type(key[0]) is tuple:
            (token, label), copy = key
            if label not in self._markers:
                self._markers[label] = markers.resolve(label, self.persistent_load((token, copy)))
            return self._markers[label]
        return key[1] if loading.links is None else loading.links.shared(*key)

    def find_class(self, module: str, name: str) -> Any:
        links, key = loading.links, GlobalName(module, name)
        if links is not None and key in links.named:
            return links.named[key]
        if need_attribute is not None:
            need_attribute(module, name)
        classes.refuse_if_remade(module, name)
        found = super().find_class(module, name)
        return found if links is None else links.named.setdefault(key, found)


def load(data: bytes | memoryview, links: Links | None = None) -> Any:
    """Unpickle the output of `pickler.Pickler` in any style. Without `links`, its tokens have no effect."""
    count = 0 if receiver is None else receiver.count_unfinished_classes()
    outer, loading.links = loading.links, links
    try:
        return _Unpickler(io.BytesIO(data)).load()
    except BaseException:
        if receiver is not None:
            receiver.drop_unfinished_classes(count)
        raise
    finally:
        loading.links = outer


def load_definition(definition: Definition) -> Any:
    """Unpickle the data of a definition."""
    return load(UnpackedDefinition(definition).data)


# -- references --------------------------------------------------------------------------------------------------------
def refer(module: str, variable: str) -> Any:
    """Return the value of a global in this process."""
    name, links = GlobalName(module, variable), loading.links
    if links is not None and links.is_past and name in links.named:
        return links.named[name]
    value = ABSENT if receiver is None else receiver.need_now(name)
    if need_attribute is not None:
        need_attribute(module, variable)
    if value is ABSENT:
        namespace = globals_of(module)
        is_there = variable in namespace or module.startswith("=")
        # A module's `__getattr__` may create it on first use.
        value = namespace[variable] if is_there else getattr(sys.modules[module], variable)
    if links is not None:
        links.named[name] = links.borrow(value)
    return value


class Reference:
    """Pickles as the receiver's value of a global."""

    def __init__(self, name: GlobalName) -> None:
        self.name = name

    def __reduce__(self) -> Any:
        return refer, tuple(self.name)


def find_module(module: str) -> types.ModuleType:
    """Return a module that is sent by value, with all its globals bound."""
    namespace = globals_of(module)
    if receiver is not None:
        receiver.need_module(module)
    return sys.modules["__main__" if is_script(module) else namespace["__name__"]]


own_scattered: Final[weakref.WeakValueDictionary[bytes, Any]] = weakref.WeakValueDictionary()
"""The handles that this process has created, by the keys of their definitions."""


def find_scattered(key: bytes) -> Any:
    """Return the value behind a `Scattered` handle."""
    own = own_scattered.get(key)
    if own is not None:
        return load_definition(own.definition)
    assert receiver is not None
    return receiver.scattered(key)


def original(module: str, path: str, first_line: int = 0) -> Any:
    """Return a module's attribute as its import defined it, even if the program has replaced it.

    Args:
        first_line: of a function, which is then returned without the decorators that the import has put around it.
    """
    imported = importlib.import_module(module)
    name = GlobalName(module, path)
    found = originals[name] if name in originals else attribute(imported, path)
    if first_line:
        return _undecorated(found, path, first_line)
    if issubclass(type(found), type) and found.__qualname__ == path:
        return found
    # A decorator of the class, or a patch before a fork, has put another object under its name.
    hidden = [cls for cls in classes.all_classes() if cls.__qualname__ == path and cls.__module__ == module]
    return hidden[-1] if hidden else found


def _undecorated(outer: Any, path: str, first_line: int) -> Any:
    """Return the function with this name and line that a decorator's result holds, or else that result."""
    held = [outer]
    for one in itertools.islice(held, DECORATOR_PARTS_MAX):
        if type(one) is types.FunctionType:
            if (one.__code__.co_qualname, one.__code__.co_firstlineno) == (path, first_line):
                return one
            held += [*vars(one).values(), *(one.__closure__ or ())]
        elif type(one) is types.CellType:
            held += cell_content(one)
        elif not issubclass(type(one), type | types.ModuleType) and type(one) not in PLAIN:
            held += own_attributes(one).values()
            held += (getattr(one, name) for name in ("__wrapped__", "fget", "func") if hasattr(type(one), name))
    return outer


# -- functions ---------------------------------------------------------------------------------------------------------
def new_cell() -> types.CellType:
    return types.CellType()


def cell_content(cell: types.CellType) -> tuple[Any, ...]:
    """Return the content of a cell as a tuple of one item, or an empty tuple for an empty cell."""
    try:
        return (cell.cell_contents,)
    except ValueError:
        return ()


def make_function(
    plain_name: PlainName,
    serial: int,
    code: bytes,
    cells: tuple[types.CellType, ...] | None,
    reads: tuple[str, ...],
    holder: str = "",
) -> types.FunctionType:
    """Return a function without its attributes, which `set_function` adds.

    Args:
        plain_name: (module, "") unless the function is the value of a global.
        serial: of the global. A function with the serial of an earlier one is the same function, changed in place.
        reads: the globals of its module that it reads.
        holder: the module of the global, if that is not the function's own.
    """
    name, body = GlobalName(*plain_name), marshal.loads(code)
    function = receiver.known_function(name, serial) if receiver is not None and serial else None
    if function is not None and len(function.__code__.co_freevars) == len(body.co_freevars):
        function.__code__ = body
    else:
        function = types.FunctionType(body, globals_of(name.module), None, None, cells)
    if receiver is not None:
        if name.variable:
            receiver.made(name, serial, function)
        if holder:
            receiver.made(GlobalName(holder, name.variable), 0, function)
        receiver.need_soon([GlobalName(name.module, read) for read in reads])
    return function


def set_function(function: types.FunctionType, state: dict[str, Any]) -> None:
    """Complete a function from `make_function`: fill its cells, import its submodules, and set its attributes."""
    for cell, content in zip(function.__closure__ or (), state.pop("cells"), strict=True):
        if content and (loading.links is None or id(cell) not in loading.links.filled_cells):
            cell.cell_contents = content[0]
    for name in state.pop("imports"):
        with suppress(ImportError):  # the task fails only if it uses the module
            importlib.import_module(name)
    for file, first, text in state.pop("source"):
        _add_source(file, first, text)
    if "globals" in state:
        add_carried_globals(function.__globals__, state.pop("globals"))
    function.__dict__.clear()
    function.__dict__.update(state.pop("attributes"))
    for name, value in state.items():
        setattr(function, name, value)
    if annotations := state["__annotations__"]:
        function.__annotate__ = functools.partial(annotate, annotations)  # `singledispatch` and `wraps` read only this


_annotate: Final = annotate  # stored pickles of objects that wrap a function have this name


def _add_source(file: str, first: int, text: list[str]) -> None:
    """Let tracebacks show source lines that are in no file here."""
    lines = list(linecache.getlines(file))
    lines += ["\n"] * (first + len(text) - len(lines))
    lines[first : first + len(text)] = text
    linecache.cache[file] = (sum(map(len, lines)), None, lines, file)


# -- classes -----------------------------------------------------------------------------------------------------------
BASELINE_BYTES_MAX: Final = 1 << 20
own_classes: Final[weakref.WeakSet[type]] = weakref.WeakSet()
"""The classes that this process has defined, and sent by value."""


def make_class(plain_name: PlainName, make: Callable[..., type], args: tuple[Any, ...]) -> type:
    """Return the class that came before under the same number, or a new one without attributes: see `set_class`.

    The last of `args` is None, or the globals that the annotations of the class name.
    """
    name, cls = GlobalName(*plain_name), classes.build(make, args)
    if receiver is None and "__pydantic_validator__" in vars(cls) and cls not in classes.received:
        own_classes.add(cls)  # a `Page[int]` that the program has made too keeps its attributes
    if receiver is not None:
        if name.variable:
            receiver.made(name, 0, cls)
        receiver.begin_class()
        receiver.need_soon([GlobalName(*read) for read in args[-1] or ()])
    return cls


def set_class(cls: Any, state: tuple[tuple[dict[str, Any], Any], dict[str, dict[str, Any]]]) -> None:
    """Give a class its attributes, and delete those that only an earlier definition had."""
    (attributes, _), members = state
    # The class may be newer if it has come back to its owner, or is in the copy of an earlier value.
    if cls not in own_classes and not (is_loading_past() and cls in classes.received):
        before = classes.received.get(cls, {})
        _update_class(cls, attributes, before.keys() - attributes.keys())
        for name, own in members.items():
            vars(cls.__members__[name]).update(own)
    if receiver is not None:
        receiver.end_class()


def patch_class(cls: type, changes: tuple[dict[str, Any], list[str]]) -> None:
    """Apply the changes that the program has made to an inherited class."""
    if receiver is not None and not is_loading_past():
        _update_class(cls, *changes)


def _update_class(cls: type, attributes: dict[str, Any], removed: Iterable[str]) -> None:
    """Set the program's attributes, keeping the data that tasks and the initializer have put into them."""
    before, removed = classes.received.get(cls, {}), set(removed)
    classes.received[cls] = {name: before[name] for name in before.keys() - removed} | baselines(attributes)
    merged = dict(attributes)
    for name in attributes.keys() & before.keys() & vars(cls).keys():
        if before[name] is not None and receiver is not None:
            with suppress(Exception):
                merged[name] = receiver.merged(vars(cls)[name], pickle.loads(before[name]), attributes[name])
    classes.fill(cls, merged, removed)


def baselines(attributes: Mapping[str, Any]) -> dict[str, bytes | None]:
    """Return the pickle of each attribute that is plain data, and None for the others."""
    pickles: dict[str, bytes | None] = dict.fromkeys(attributes)
    for name, value in attributes.items():
        is_internal = name.startswith(("__", "_abc_"))
        if receiver is not None and not is_internal and (type(value) in PLAIN or type(value) in CONTAINERS):
            with suppress(Exception):
                pickle.dump(value, file := BoundedFile(BASELINE_BYTES_MAX), 5)
                pickles[name] = file.getvalue()
    return pickles


def own_class(number: str, name: str) -> type:
    """Return the class that this process knows under that number.

    Raises:
        LookupError: The class no longer exists.
    """
    cls = cloudpickle_internals.numbered_classes().get(number)
    if cls is None:
        raise LookupError(f"the class {name} no longer exists in this process")
    return cls


# -- other values ------------------------------------------------------------------------------------------------------
def make_global(plain_name: PlainName, make: Callable[..., Any], args: tuple[Any, ...]) -> Any:
    """Build the value of a global, and let other objects refer to it before it is complete."""
    name, value = GlobalName(*plain_name), make(*args)
    return value if receiver is None or not name.variable else receiver.made(name, 0, value)


_lasting: Final[list[Any]] = []


def make_lasting(make: Callable[..., Any], args: tuple[Any, ...]) -> Any:
    """Build an object that is never dropped, because its `__del__` may release what the program's original holds."""
    _lasting.append(make(*args))
    return _lasting[-1]


def make_exception(cls: type[BaseException], args: tuple[Any, ...]) -> BaseException:
    """Build an exception with these `args` without calling its own `__init__`, which may take other arguments."""
    error = cls.__new__(cls, *args)
    with suppress(TypeError):
        vars(_builtin_base(cls))["__init__"](error, *args)
    return error


def _builtin_base(cls: type[BaseException]) -> type[BaseException]:
    return next(one for one in cls.__mro__ if one.__module__ == "builtins" and "__init__" in vars(one))
