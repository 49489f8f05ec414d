"""Track the objects that runners inherit from a fork of the program (the "fork" context), which need not be sent.

Just before the fork, the program surveys its globals. It records enough to detect later changes, and keeps the objects
that cannot be pickled: open files, locks, shared mappings, and classes without an importable name. A fork preserves
addresses, so both sides know these objects by their `id`. A global that changes later is sent as usual, with references
to any such objects inside it.
"""

import functools
import io
import mmap
import os
import sys
import types
import weakref
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final

from zcluster.host import platform
from zcluster.tasks.shipping.definitions import GlobalName
from zcluster.tasks.shipping.globals import pages
from zcluster.tasks.shipping.globals.changes import ChangeDetector, Snapshot
from zcluster.tasks.shipping.globals.contents import class_data
from zcluster.tasks.shipping.globals.lifetimes import can_hold_weakly
from zcluster.tasks.shipping.pickling import caches, classes, cloudpickle_internals
from zcluster.tasks.shipping.pickling.bytecode import analyze
from zcluster.tasks.shipping.pickling.modules import goes_by_value, has_borrowed_name, is_importable, module_name
from zcluster.tasks.shipping.pickling.pickler import ARGUMENT, Pickler
from zcluster.tasks.shipping.pickling.plain import Keep
from zcluster.tasks.shipping.pickling.rebuild import baselines, own_classes, refer
from zcluster.tasks.shipping.pickling.special_types import reduce_decorated
from zcluster.tasks.shipping.pickling.value_types import CLASS_CACHES, HEAP_TYPE, SENTINEL, is_module

_RESOURCES: Final = frozenset(("multiprocessing", "_multiprocessing", "_thread", "mmap", "socket", "ssl", "logging"))
_METHOD_PARTS: Final = ("__func__", "__wrapped__", "fget", "fset", "fdel", "func", "dispatcher")
_METHODS: Final = (classmethod, staticmethod, property, functools.cached_property, functools.partialmethod)

_by_address: Final[weakref.WeakValueDictionary[str, Inheritance]] = weakref.WeakValueDictionary()
_kept_in_child: Final[list[Inheritance]] = []
os.register_at_fork(before=lambda: _kept_in_child.extend(_by_address.values()), after_in_parent=_kept_in_child.clear)


def at(address: str) -> Inheritance:
    """Return the inheritance of the fork server at this address."""
    return _by_address[address]


def find(address: str, key: int) -> Any:
    """Return an inherited object. Pickles call this."""
    inheritance = _by_address[address]
    if key in inheritance.objects:
        return inheritance.objects[key]
    return inheritance.weak_objects[key]


class Inheritance:
    """The state of a program at its fork. Implements `pickler.InheritedObjects`.

    Attributes:
        objects: everything that a pickle may refer to, by `id`. `let_go` moves some to `weak_objects`.
        values, snapshots, serials: of the globals.
        initializer: (function, arguments), or None.
        surveying: the fork has not happened yet.
    """

    def __init__(self, address: str, initializer: tuple[Any, tuple[Any, ...]] | None) -> None:
        self.address = address
        self.initializer = initializer
        self.objects: dict[int, Any] = {}
        self.weak_objects: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
        self.values: dict[GlobalName, Any] = {}
        self.snapshots: dict[GlobalName, Snapshot] = {}
        self.serials: dict[GlobalName, int] = {}
        self.surveying = True
        self._opaque: set[int] = set()  # objects that are never written by value
        self._attributes: dict[int, dict[str, tuple[Any, ChangeDetector]]] = {}  # of the script's classes
        self._changed: dict[int, set[str]] = {}
        self._shared = platform.mapped_ranges(only_shared=True)
        self._classes = _classes_without_a_name()
        _by_address[address] = self

    # -- before the fork ----------------------------------------------------------------------------------------------
    def keep(self, value: Any, opaque: bool) -> tuple[Any, ...]:
        """Return a reduction that unpickles as this very object. Before the fork, also store it for `find`."""
        if self.surveying:
            self.objects[id(value)] = value
            if opaque:
                self._opaque.add(id(value))
        return find, (self.address, id(value))

    def is_opaque(self, value: Any) -> bool:
        """Return whether the object is a resource, or shared memory, that a copy cannot replace."""
        kind = type(value)
        package = str(kind.__module__).partition(".")[0]
        if self._was_opaque(value) or package in _RESOURCES:
            return True
        if package == "zcluster":
            return kind.__name__ != "Scattered"
        if issubclass(kind, io.IOBase):
            return kind not in (io.StringIO, io.BytesIO)
        address = _address(value)
        if self._shared is None:
            return bool(address) and _is_in_mmap(value)
        return bool(address) and any(one.start <= address < one.end for one in self._shared)

    def _was_opaque(self, value: Any) -> bool:
        key = id(value)
        return key in self._opaque and (key in self.objects or self.weak_objects.get(key) is value)

    def note_attribute(self, cls: type, name: str, detector: ChangeDetector) -> None:
        self._attributes.setdefault(id(cls), {})[name] = vars(cls)[name], detector

    def unsurveyed_classes(self) -> list[type]:
        """Return the program's unimportable classes that no global leads to directly, such as those in modules."""
        others = [cls for key, cls in self._classes.items() if key not in self._attributes]
        return [cls for cls in others if type(cls) is type and classes.is_defined_by_program(cls)]

    def surveyor(
        self, names: Mapping[int, GlobalName], keep: Keep | None, bytes_max: int | None = None, root: Any = None
    ) -> Pickler:
        """Return a pickler that writes a fingerprint of any value, and notes the script's functions and classes in it.

        A runner can unpickle the fingerprint, which gives a copy of the value as it was at the fork.

        Args:
            root: the value to survey even if it is a global, which would otherwise be written as a reference.
        """
        return Pickler(ARGUMENT, names, keep, bytes_max=bytes_max, override=functools.partial(self._survey, root))

    def _survey(self, root: Any, pickler: Pickler, value: Any) -> Any:
        """Return a surveyor's reduction of one object: a reference, its usual reduction, or else that of `keep`."""
        kind = type(value)
        if value is find or value is ignore or value is refer:
            return NotImplemented
        if value is not root and (name := pickler.name_of(value)) is not None:
            return pickler.refer(name)
        if kind is types.FunctionType or issubclass(kind, type):
            pickler.code.append(value)
            return self._survey_definition(pickler, value, value is root)
        if issubclass(kind, types.ModuleType):
            pickler.code.append(value)
            return self.keep(value, opaque=False)
        if not self.is_opaque(value):
            with suppress(Exception):
                reduced = pickler.reduce_instance(value)
                if type(reduced) is tuple:
                    return reduced
                if has_borrowed_name(value):
                    return reduce_decorated(value)
        return self.keep(value, opaque=kind is not types.BuiltinFunctionType)

    def _survey_definition(self, pickler: Pickler, value: Any, is_root: bool) -> Any:
        """Reduce a function or class by its `id`. For one of the script, add its parts, so that changes show."""
        reduced = self.keep(value, opaque=False)
        if is_importable(value):
            return reduced
        if type(value) is types.FunctionType:
            module = module_name(value.__globals__)
            if module.startswith("="):
                pickler.reads.update((GlobalName(module, read), None) for read in analyze(value.__code__).reads)
            pickler.functions.append(value)
            return *reduced, ChangeDetector().add_function(value), None, None, ignore
        data = None if is_root or not classes.is_defined_by_program(value) else class_data(value)
        if not goes_by_value(str(value.__module__)):
            return *reduced, data, None, None, ignore
        pickler.classes.append(value)
        parts = [part for attribute in vars(value).values() for part in _functions_in(attribute)]
        return *reduced, [*value.__bases__, type(value), *parts, data], None, None, ignore

    # -- after the fork ------------------------------------------------------------------------------------------------
    def let_go(self) -> None:
        """In a program that tracks no changes, let the inherited objects end when it drops them; see `lifetimes`."""
        self.values.clear()
        for key, value in self.objects.copy().items():
            if can_hold_weakly(value):
                self.weak_objects[key] = self.objects.pop(key)

    def reduction(self, value: Any) -> tuple[Any, ...] | None:
        """Return a reduction by `id` for an inherited object that cannot be copied, or None for any other."""
        return (find, (self.address, id(value))) if self._was_opaque(value) else None

    def has_class(self, cls: type) -> bool:
        return id(cls) in self._classes

    def changes_of(self, cls: type) -> tuple[dict[str, Any], list[str]]:
        """Return the attributes of a class that have ever differed since the fork: those set, and those deleted."""
        before = self._attributes.get(id(cls))
        if before is None:
            return {}, []
        now = {name: value for name, value in vars(cls).copy().items() if name not in CLASS_CACHES}
        changed = self._changed.setdefault(id(cls), set())
        changed |= now.keys() ^ before.keys()
        for name, (value, detector) in before.items():
            is_nested = issubclass(type(value), type) and value.__qualname__ == f"{cls.__qualname__}.{name}"
            has_changed_inside = any(self.changes_of(value)) if is_nested else not detector.all_unchanged()
            if now.get(name) is not value or has_changed_inside:
                changed.add(name)
        return {name: now[name] for name in sorted(changed) if name in now}, sorted(changed - now.keys())

    def enter(self) -> None:
        """Prepare a new runner: its results can refer to the inherited classes, which the program has too."""
        own_classes.clear()
        for cls in self._classes.values():
            classes.received[cls] = {}
            if id(cls) in self._attributes:
                classes.received[cls] = baselines(vars(cls))


def _classes_without_a_name() -> dict[int, type]:
    """Return, by id, all classes that cannot be imported, and number them."""
    unnamed = {}
    exported = functools.cache(_importable_globals)  # most classes are found here, much faster than by `is_importable`
    for cls in classes.all_classes():
        try:
            if not cls.__flags__ & HEAP_TYPE:
                continue
            home = exported(str(getattr(cls, "__module__", "")))
            if home.get(cls.__qualname__) is not cls and not is_importable(cls):
                cloudpickle_internals.class_number(cls)
                unnamed[id(cls)] = cls
        except Exception:
            pass  # a metaclass may make its classes unhashable
    return unnamed


def _importable_globals(name: str) -> dict[str, Any]:
    module = sys.modules.get(name)
    if not is_module(module) or goes_by_value(name):
        return {}
    return vars(module)


def _is_in_mmap(value: Any) -> bool:
    """Whether a buffer lies in an `mmap`, for a system that does not list the mappings."""
    while value is not None and not isinstance(value, mmap.mmap):
        if getattr(value, "mode", None) == "c":  # a private `numpy.memmap`
            return False
        if hasattr(value, "_wrapper"):  # of `multiprocessing.sharedctypes`
            return True
        value = value.obj if type(value) is memoryview else getattr(value, "base", getattr(value, "_b_base_", None))
    return value is not None


def _address(value: Any) -> int:
    """Return the address of the data of an array or a `ctypes` object, or 0 for other objects."""
    kind = type(value)
    if kind is memoryview:
        return pages.address_of(value) if value.contiguous else 0
    if "numpy" in sys.modules and issubclass(kind, sys.modules["numpy"].ndarray):
        return int(value.__array_interface__["data"][0])
    if type(kind).__module__ == "_ctypes":
        return int(sys.modules["ctypes"].addressof(value))
    return 0


def ignore(value: Any, state: Any) -> None:
    """Discard the state, which a surveyor writes only in order to detect its changes."""


def _functions_in(attribute: Any) -> list[Any]:
    """Return the functions, classes and sentinels that a class attribute is or wraps, such as a property's getter."""
    kind = type(attribute)
    if kind in (types.FunctionType, SENTINEL) or issubclass(kind, type):
        return [attribute]
    if kind not in (*_METHODS, functools._lru_cache_wrapper):
        return []
    return [one for name in _METHOD_PARTS for one in _functions_in(getattr(caches.watch(attribute), name, None))]
