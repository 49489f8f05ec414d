"""Detect that functions, classes and data have changed since they were pickled.

    detector = ChangeDetector()
    detector.add_function(price)
    detector.unchanged()         True until the function's code, defaults, cells or attributes change

A task must never see stale data, so the program checks at each submit, and the check has to be fast:

    names, code, defaults, cells, attributes    the same objects?     about 50 ns each
    small data that can change in place         the same pickle?      about 1 µs
    long containers of plain values             the same entries?     2 to 5 ms for 200,000 entries
    large buffers (arrays, data frames)         no page written?      see `pages`
    other big data                              the same pickle?

Big data is compared only for the functions that read it.

Invariant: what cannot be compared counts as changed, so at worst it is sent again.
"""

import enum
import pickle
import sys
import types
from collections.abc import Callable, Container, Mapping, Sized
from itertools import count, repeat
from operator import attrgetter, call, is_
from typing import Any, Final

from zcluster.tasks.shipping.globals.contents import mutable_objects
from zcluster.tasks.shipping.pickling.modules import has_borrowed_name, is_importable
from zcluster.tasks.shipping.pickling.plain import Keep, dump_plain, is_being_changed
from zcluster.tasks.shipping.pickling.special_types import reduce_decorated
from zcluster.tasks.shipping.pickling.value_types import ABSENT, PLAIN, has_identity

LONG_ENTRIES: Final = 1000
"""A container of plain values with more entries is compared without pickling it."""
BIG_BYTES: Final = 8 << 10
"""Data with a longer pickle is big."""
TRACKED_BYTES: Final = 64 << 10
"""A buffer of this size or more is not copied into a snapshot."""


# -- data that can change in place ------------------------------------------------------------------------------------
Fingerprint = Callable[[Any, Keep | None], bytes]
"""Returns equal bytes for equal content. Takes the value and a `buffer_callback` for `pickle`."""


class PickleSnapshot:
    """Remembers data by its pickle, and its large buffers by their pages.

    Args:
        checksum: see `pages.Memory`.
        closed: the `id` of each object that `dump` does not look into. None if `dump` accepts only the value itself.
    """

    __slots__ = ("_memory", "_pickled", "data", "dump", "value")

    def __init__(
        self, value: Any, dump: Fingerprint, checksum: bool = True, closed: Container[int] | None = None
    ) -> None:
        self.value = self._pickled = value
        if closed is not None and len(objects := mutable_objects([value], closed)) > has_identity(value):
            # These are written as short references into the value. So the pickle changes if one of them gives way to an
            # equal object, which a task can tell by `is`, or as a key of a dictionary.
            self._pickled = value, list(objects.values())
        self.dump = dump
        self.data, views = self._take()
        self._memory = []
        if views:
            from zcluster.tasks.shipping.globals.pages import Memory  # needs ctypes, which is slow to import

            self._memory = [Memory(view, checksum) for view in views]

    def _take(self) -> tuple[bytes, list[memoryview]]:
        views: list[memoryview] = []

        def keep_inline(buffer: pickle.PickleBuffer) -> bool:
            view = buffer.raw()
            if view.nbytes >= TRACKED_BYTES:
                views.append(view)
            return view.nbytes < TRACKED_BYTES

        value = self._pickled
        is_buffer = type(value) is bytearray or type(value).__module__ == "array"
        return self.dump(pickle.PickleBuffer(value) if is_buffer else value, keep_inline), views

    def unchanged(self) -> bool:
        if self.dump is _plain_fingerprint:
            return pickle.dumps(self._pickled, 5) == self.data
        data, views = self._take()
        return data == self.data and all(
            memory.unchanged(view) for memory, view in zip(self._memory, views, strict=True)
        )

    def copy(self) -> Any:
        """Return the value as it was.

        Raises:
            Exception: Any error of unpickling, and always if the value has large buffers.
        """
        loaded = pickle.loads(self.data)
        return loaded if self._pickled is self.value else loaded[0]

    @property
    def big(self) -> bool:
        return len(self.data) > BIG_BYTES or bool(self._memory)


class EntriesSnapshot:
    """Remembers the entries of a container of plain values."""

    __slots__ = ("_entries", "_keys", "_same_entries", "_same_keys", "value")
    big = True

    def __init__(self, value: Any) -> None:
        self.value = value
        self._keys = list(value)
        self._entries = list(value.values()) if type(value) is dict else []
        # Equality is enough for keys, because equal keys find the same entries.
        self._same_keys = _are_equal if type(value) is dict else _comparison(self._keys)
        self._same_entries = _comparison(self._entries)

    def unchanged(self) -> bool:
        value = self.value
        keys = value if type(value) is list else list(value)  # a copy takes ten times as long as comparing text
        if len(keys) != len(self._keys) or not self._same_keys(keys, self._keys):
            return False
        return type(value) is not dict or self._same_entries(list(value.values()), self._entries)

    def copy(self) -> Any:
        """Return the value as it was."""
        kind = type(self.value)
        return dict(zip(self._keys, self._entries, strict=True)) if kind is dict else kind(self._keys)


def _are_equal(new: list[Any], old: list[Any]) -> bool:
    """Compare by equality, which is fast because it skips identical objects."""
    return new == old


def _are_identical(new: list[Any], old: list[Any]) -> bool:
    return all(map(is_, new, old))


def _comparison(values: list[Any]) -> Callable[[list[Any], list[Any]], bool]:
    """Choose equality for strings, and identity for numbers, because a number may equal one of another type."""
    return _are_equal if _TEXT.issuperset(map(type, values)) else _are_identical


_TEXT: Final = frozenset((str, bytes, type(None)))
Snapshot = PickleSnapshot | EntriesSnapshot


def is_long_and_plain(value: Any) -> bool:
    """Return whether the value is a long container whose entries are all immutable plain values."""
    if type(value) not in (dict, list, set) or len(value) <= LONG_ENTRIES:
        return False
    return PLAIN.issuperset(map(type, value)) and (
        type(value) is not dict or PLAIN.issuperset(map(type, value.values()))
    )


def _plain_fingerprint(value: Any, keep: Keep | None) -> bytes:
    return pickle.dumps(value, 5, buffer_callback=keep)


def _array_fingerprint(value: Any, keep: Keep | None) -> bytes:
    """Pickle without the content of mapped files, because the runners map the same files."""
    return dump_plain(value, keep, "global")


def snapshot(value: Any, by_value: Fingerprint) -> Snapshot:
    """Return the fastest kind of snapshot that suits the value.

    Raises:
        Exception: Any error of pickling.
    """
    if is_long_and_plain(value):
        return EntriesSnapshot(value)
    if has_borrowed_name(value):
        return PickleSnapshot(value, lambda one, keep: by_value(reduce_decorated(one)[2], keep))
    try:
        taken = PickleSnapshot(value, _array_fingerprint, closed=())
    except Exception as error:
        if is_being_changed(error):
            raise
        return PickleSnapshot(value, by_value, closed=())
    has_arrays = b"zcluster" in taken.data or b"numpy" in taken.data
    if not taken.big and not has_arrays and taken.data == pickle.dumps(taken._pickled, 5):
        taken.dump = _plain_fingerprint  # faster
    return taken


# -- everything that a definition was made from ------------------------------------------------------------------------
_PARTS: Final = (attrgetter("__code__"), attrgetter("__defaults__"), attrgetter("__kwdefaults__"))
_get_attributes: Final = attrgetter("__dict__")
_get_content: Final = attrgetter("cell_contents")
_get_specification: Final = attrgetter("__spec__")
_absent: Final = repeat(ABSENT)


class ChangeDetector:
    """Remembers the objects that some definitions were made from. Add them, then call `unchanged` at each submit.

    Attributes:
        small, big: the snapshots of mutable data.
    """

    __slots__ = (
        "_getters",
        "_holders",
        "_keys",
        "_mappings",
        "_names",
        "_values",
        "_without_attributes",
        "big",
        "small",
    )

    def __init__(self) -> None:
        # Plain tuples and parallel lists, so that `unchanged` can compare without a Python call for each object.
        self._names: list[tuple[Callable[[str, object], Any], list[str], list[Any]]] = []
        self._getters: list[Callable[[Any], Any]] = []
        self._holders: list[Any] = []
        self._values: list[Any] = []
        self._without_attributes: list[types.FunctionType] = []
        self._mappings: list[tuple[Mapping[str, Any], list[str], list[Any]]] = []
        self._keys: list[tuple[dict[str, Any], list[str]]] = []
        self.small: list[Snapshot] = []
        self.big: list[Snapshot] = []

    def __bool__(self) -> bool:
        """Return whether there is anything to compare."""
        return bool(self._names or self._getters or self._mappings or self.small or self.big)

    def add_names(self, namespace: dict[str, Any], names: list[str], values: list[Any]) -> None:
        """Track the values of globals. ABSENT stands for a global that does not exist."""
        self._names.append((namespace.get, names, values))

    def add_keys(self, namespace: dict[str, Any]) -> None:
        """Count it as a change when a global is added or deleted."""
        self._keys.append((namespace, list(namespace)))

    def keys_unchanged(self) -> bool:
        return all(list(namespace) == keys for namespace, keys in self._keys)

    def add_function(self, function: types.FunctionType) -> list[Any]:
        """Track the parts of a function. Return the values that it holds."""
        held: list[Any] = []
        for get in _PARTS:
            self.add_part(get, function, get(function))
        for cell in function.__closure__ or ():
            try:
                held.append(cell.cell_contents)
                self.add_part(_get_content, cell, cell.cell_contents)
            except ValueError:
                pass  # the cell is empty
        if function.__kwdefaults__:
            self.add_mapping(function.__kwdefaults__)
        if function.__dict__:
            self.add_mapping(function.__dict__)
            held += function.__dict__.values()
        else:
            self._without_attributes.append(function)
        return [*held, *(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()]

    def add_class(self, cls: type) -> list[Any]:
        """Track the attributes of a class. Return the values that it holds."""
        self.add_mapping(vars(cls))
        if isinstance(cls, enum.EnumType):
            return []
        return [value for name, value in vars(cls).items() if name[:2] != "__" and name not in _CREATED_BY_PYTHON]

    def add_module(self, module: types.ModuleType) -> None:
        """Track reloads of a module that the runner imports. `importlib.reload` gives it a new `__spec__`."""
        self.add_part(_get_specification, module, getattr(module, "__spec__", None))

    def add_code(self, function: types.FunctionType) -> None:
        self.add_part(_PARTS[0], function, function.__code__)

    def add_importable(self, value: Any) -> None:
        """Require a function or class to stay under its name."""
        namespace = vars(sys.modules[value.__module__])
        name = value.__qualname__
        if namespace.get(name) is value:
            self.add_part(namespace.get, name, value)
        else:
            self.add_part(is_importable, value, True)

    def add_mapping(self, mapping: Mapping[str, Any], content: Mapping[str, Any] | None = None) -> None:
        """Track the keys and values of a mapping. `content` is a copy from the moment at which it was read."""
        content = dict(mapping) if content is None else content
        self._mappings.append((mapping, list(content), list(content.values())))

    def add_absent(self, mapping: dict[str, Any], content: Mapping[str, Any], names: set[str]) -> None:
        """Count it as a change when a mapping gets one of these names that its copy `content` lacks."""
        if len(names) > len(content):
            self.add_part(frozenset(content).issuperset, mapping, True)
        elif absent := names - content.keys():
            self.add_part(mapping.keys().isdisjoint, absent, True)

    def add_length(self, container: Sized) -> None:
        length = len(container)
        self.add_part(lambda one: len(one) == length, container, True)

    def add_snapshot(self, taken: Snapshot) -> None:
        (self.big if taken.big else self.small).append(taken)

    def snapshot_of(self, *values: Any) -> Snapshot | None:
        """Return the snapshot of one of these values, if there is any."""
        return next((taken for taken in (*self.small, *self.big) for value in values if taken.value is value), None)

    def remove_snapshot(self, taken: Snapshot) -> None:
        (self.big if taken.big else self.small).remove(taken)

    def add(self, other: ChangeDetector) -> None:
        """Track everything that `other` tracks."""
        self._names += other._names
        self._getters += other._getters
        self._holders += other._holders
        self._values += other._values
        self._without_attributes += other._without_attributes
        self._mappings += other._mappings
        self.small += other.small
        self.big += other.big

    def add_part(self, getter: Callable[[Any], Any], holder: Any, value: Any) -> None:
        """Require `getter(holder)` to stay the object `value`."""
        self._getters.append(getter)
        self._holders.append(holder)
        self._values.append(value)

    def drop_repeats(self) -> None:
        """Compare each part only once, although many of the detectors that were added may track it."""
        keys = zip(self._getters, map(id, self._holders), map(id, self._values), strict=True)
        kept = dict(zip(keys, count())).values()
        self._getters, self._holders, self._values = (
            list(map(parts.__getitem__, kept)) for parts in (self._getters, self._holders, self._values)
        )
        self._without_attributes = list(set(self._without_attributes))
        self._mappings = list({id(one): one for one in self._mappings}.values())
        self.small, self.big = list(dict.fromkeys(self.small)), list(dict.fromkeys(self.big))

    def has_part_of(self, holder: Any) -> bool:
        return any(one is holder for one in self._holders)

    def unchanged(self) -> bool:
        """Return whether nothing has changed, apart from big data: see `all_unchanged`."""
        try:
            for get, names, values in self._names:
                if not all(map(is_, map(get, names, _absent), values)):
                    return False
            if self._getters and not all(map(is_, map(call, self._getters, self._holders), self._values)):
                return False
            if self._without_attributes and any(map(_get_attributes, self._without_attributes)):
                return False
            for mapping, keys, entries in self._mappings:
                if list(mapping) != keys or not all(map(is_, mapping.values(), entries)):
                    return False
            for taken in self.small:
                if not taken.unchanged():
                    return False
            return not self._keys or self.keys_unchanged()
        except Exception:  # another thread is changing the data, or it has become unpicklable
            return False

    def all_unchanged(self) -> bool:
        return self.unchanged() and (not self.big or all_unchanged(self.big))


def all_unchanged(snapshots: list[Snapshot]) -> bool:
    try:
        return all(taken.unchanged() for taken in snapshots)
    except Exception:  # another thread is changing the data, or it has become unpicklable
        return False


_CREATED_BY_PYTHON: Final = frozenset(
    ("_abc_impl", "_field_defaults", "_fields", "_is_protocol", "_is_runtime_protocol")
)
