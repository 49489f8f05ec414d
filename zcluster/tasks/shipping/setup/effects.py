"""Find in its bytecode which data of its library a function may change, so that `module_state` can send that data."""

import dis
import inspect
import itertools
import opcode
import re
import types
from collections.abc import Set
from typing import Any, Final

from zcluster.tasks.shipping.globals.variables import LIGHT_ITEMS_MAX, is_light
from zcluster.tasks.shipping.pickling.bytecode import analyze
from zcluster.tasks.shipping.pickling.modules import is_library, module_name
from zcluster.tasks.shipping.pickling.rebuild import cell_content
from zcluster.tasks.shipping.pickling.value_types import CONTAINERS, is_frozen, is_plain_instance
from zcluster.tasks.shipping.setup.scope import ModuleAttribute
from zcluster.tasks.shipping.setup.writes import MUTATORS

DEPTH_MAX: Final = 2
_STATELESS: Final = {"builtins", "collections", "copy", "functools", "itertools", "math", "operator", "re", "typing"}
_STORES: Final = frozenset(
    opcode.opmap[f"{action}_{place}"] for action in ("STORE", "DELETE") for place in ("SUBSCR", "ATTR", "GLOBAL")
)
_PROGRESS_FLAG: Final = re.compile(r"init|start|load|done|ready|setup|install|register", re.IGNORECASE)
"""Names of globals that may record that some work has been done."""


class Effects:
    """The state that a call of a library's function, or of a method of one of its objects, may change.

    Args:
        is_call: False for an assignment to an item of `target`.
        is_chain: the script goes on to use the call's result, with effects that are not known.

    Attributes:
        state: the mutable objects that its code refers to, by id, and the globals that it assigns, by name.
        places: where the library keeps those parts of the state that can be sent.
        writes: that code assigns, deletes or adds something, or is not written in Python.
        opaque: it runs compiled code of a library.
        delegates: it uses another package, which may keep state for it.
        changes_its_object: it assigns attributes of its object, as `logger.add` does and `logger.info` does not.
    """

    def __init__(self, target: ModuleAttribute, is_call: bool, is_chain: bool) -> None:
        self.state: set[int | str] = set()
        self.places: dict[int | str, ModuleAttribute] = {}
        self.opaque = is_chain
        self.delegates = False
        self.writes = False
        self.changes_its_object = False
        self._package = target.module.partition(".")[0]
        self._home: object = target.module
        try:
            if not is_call:
                self._add_call(dict.update, target)
            elif isinstance(target.owner.value, types.ModuleType) and type(target.value) is types.MethodType:
                # The module offers a method of its global object as a function.
                self._add_call(target.value, ModuleAttribute(target.module, (*target.path, "__self__")))
            else:
                self._add_call(target.value, target.owner)
        except Exception:  # a proxy among the library's globals, for example
            self.opaque = True

    def _add_call(self, function: Any, owner: ModuleAttribute) -> None:
        """Add the effects of the script's call. `owner` is the module or object that the function belongs to."""
        self.writes = isinstance(owner.value, types.FunctionType)  # as `patch.stopall` does
        self._home = getattr(function, "__module__", None) or id(owner.value)
        code = getattr(_unwrapped(function), "__code__", None)
        is_method = type(function) is types.MethodType and not is_frozen(function.__self__)
        self.changes_its_object = is_method and code is not None and opcode.opmap["STORE_ATTR"] in code.co_code[::2]
        if not isinstance(owner.value, types.ModuleType | types.FunctionType):
            self._add_object(owner.value, owner if _writes(_unwrapped(function)) else None)
        if type(owner.value) in CONTAINERS:
            self.writes = getattr(function, "__name__", "") in MUTATORS
        else:
            self._add_function(function, 0)

    def overlaps(self, other: Effects) -> bool:
        """Return whether both may change the same state. What a module's functions hide is taken to be shared."""
        hidden = self.opaque or other.opaque or not (self.state or other.state)
        return self is other or bool(self.state & other.state) or (hidden and self._home == other._home)

    def is_visible(self) -> bool:
        """Return whether `places` has all the state that the call is seen to touch."""
        return not (self.opaque or self.delegates) and self.state == self.places.keys()

    def plain_places(self) -> list[ModuleAttribute]:
        """Return the places that are safe to send whatever the call was for: registries and plain values."""
        return [
            place
            for key, place in self.places.items()
            if is_library(place.module) and (is_light(place.value, plain=True) or type(key) is int)
            if place.path[-1] != "__dict__"
            or all(is_frozen(one) or is_light(one, True) for one in place.value.values())
        ]

    def _add_function(self, function: Any, depth: int) -> None:
        """Add the effects of a function. At `depth` 0 the script calls it, at 1 that function does, and so on."""
        owner = getattr(function, "__self__", None)
        if not is_frozen(owner):
            self.state.add(id(owner))
        function = _unwrapped(function)
        package = str(getattr(function, "__module__", None) or "builtins").partition(".")[0]
        self.delegates |= package not in (self._package, *_STATELESS)
        if type(function) is not types.FunctionType:
            self.writes |= not depth or getattr(function, "__name__", "") in MUTATORS
            self.opaque |= not depth or is_library(package)
        elif not depth or package == self._package:
            self._add_code(function, depth)

    def _add_code(self, function: types.FunctionType, depth: int) -> None:
        """Add the globals that a Python function assigns, the objects that it reads, and the functions it calls."""
        module = module_name(function.__globals__)
        code = analyze(function.__code__)
        self.writes |= _writes(function)
        self.delegates |= not code.imports <= _STATELESS
        for name in code.stores:
            self.state.add(f"{module}.{name}")
            if depth < DEPTH_MAX and not _PROGRESS_FLAG.search(name):
                self.places[f"{module}.{name}"] = ModuleAttribute(module, (name,))
        read = [ModuleAttribute(module, (name,)) for name in code.reads if name not in code.stores]
        read += _default_classes(function, module)
        read += self._attributes_of(read, code.names)
        if depth < DEPTH_MAX:
            self._add_stored_attributes(function, module)
        referred: list[tuple[ModuleAttribute | None, Any]] = []
        for cell in function.__closure__ or ():
            referred += [(None, value) for value in cell_content(cell)]
        referred += [(place, place.value) for place in read]
        for place, value in referred:
            if callable(value) and not isinstance(value, type):
                if depth < DEPTH_MAX:
                    self._add_function(value, depth + 1)
                    if place and isinstance(getattr(value, "__self__", None), type) and _writes(_unwrapped(value)):
                        self._add_class_registries(place.owner, _unwrapped(value))
            elif not is_frozen(value):
                is_to_be_sent = depth < DEPTH_MAX and _writes(function)
                self._add_object(value, place if is_to_be_sent else None)

    def _attributes_of(self, read: list[ModuleAttribute], names: Set[str]) -> list[ModuleAttribute]:
        """Return the attributes with these names of the library's modules and classes, and of the classes in those."""
        found = []
        for holder in read:
            value = holder.value
            if not isinstance(value, types.ModuleType | type):
                continue
            package = _package_of(value)
            self.delegates |= package not in (self._package, *_STATELESS)
            if package == self._package:
                present: set[str] = set()
                for namespace in map(vars, getattr(value, "__mro__", [value])):
                    present.update(name for name in namespace if name in names)
                inner = [ModuleAttribute(holder.module, (*holder.path, name)) for name in sorted(present)]
                found += inner
                if isinstance(value, types.ModuleType):
                    found += self._attributes_of([one for one in inner if isinstance(one.value, type)], names)
        return found

    def _add_stored_attributes(self, function: types.FunctionType, module: str) -> None:
        """Add each `Holder.name` that the function assigns, if the holder is a module or a class of the library."""
        for load, store in itertools.pairwise(dis.get_instructions(function)):
            if (load.opname, store.opname) != ("LOAD_GLOBAL", "STORE_ATTR") or _PROGRESS_FLAG.fullmatch(store.argval):
                continue
            place = ModuleAttribute(module, (load.argval, store.argval))
            holder = place.owner.value
            if isinstance(holder, types.ModuleType | type) and _package_of(holder) == self._package:
                self.state.add(place.dotted)
                self.places[place.dotted] = place

    def _add_class_registries(self, cls: ModuleAttribute, method: Any) -> None:
        """Add the registries that a class method names, as `Loader.add_constructor` does `yaml_constructors`."""
        for name in getattr(getattr(method, "__code__", None), "co_names", ()):
            if type(vars(cls.value).get(name)) in CONTAINERS:
                self._add_object(vars(cls.value)[name], ModuleAttribute(cls.module, (*cls.path, name)))

    def _add_object(self, value: Any, place: ModuleAttribute | None) -> None:
        """Add a registry or a plain object, or the registries in a class. Without a `place`, it is not sent."""
        if isinstance(value, type):
            for name, attribute in vars(value).items():
                if name[:2] != "__" and type(attribute) in CONTAINERS:
                    self._add_object(attribute, place and ModuleAttribute(place.module, (*place.path, name)))
            return
        self.state.add(id(value))
        if place and type(value) in CONTAINERS:
            if len(value) <= LIGHT_ITEMS_MAX and "cache" not in place.dotted.lower():
                self.places[id(value)] = place
        elif place and is_plain_instance(value):
            self.places[id(value)] = ModuleAttribute(place.module, (*place.path, "__dict__"))


def _package_of(holder: types.ModuleType | type) -> str:
    return str(getattr(holder, "__module__", holder.__name__)).partition(".")[0]


def _default_classes(function: types.FunctionType, module: str) -> list[ModuleAttribute]:
    """Return the classes of its module that are defaults of a function's parameters."""
    classes = [value for value in function.__defaults__ or () if isinstance(value, type)]
    return [
        ModuleAttribute(module, (one.__name__,)) for one in classes if function.__globals__.get(one.__name__) is one
    ]


def _unwrapped(function: Any) -> Any:
    """Return the plain function behind a bound method and behind decorators."""
    return inspect.unwrap(getattr(function, "__func__", function))


def _writes(function: Any) -> bool:
    """Return whether a function may assign, delete or add something. Compiled code is assumed to."""
    if type(function) is not types.FunctionType:
        return True
    code = function.__code__
    return not _STORES.isdisjoint(code.co_code[::2]) or not {"setattr", *MUTATORS}.isdisjoint(code.co_names)
