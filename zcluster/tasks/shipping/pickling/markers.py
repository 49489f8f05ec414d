"""Keep the identity of the objects that installed libraries hold in their modules and classes.

A library may compare such a *marker* with `is`, and a copy then fails the test in silence. So inside a global, the copy
goes with a label: the places that hold the object, and a digest of its state. A runner takes the object that its own
library holds there if that has the same class and state. Otherwise it keeps the copy.

Tasks get a copy in these cases:
  * The object has another state in the runner, or cannot be told from another object there. Each runner gives a notice,
    unless the class defines `==`.
  * It is missing in the runner. That gives a notice only if the object has no attributes.

In these cases they get a copy without a notice:
  * The object is above 64 KiB, or the library keeps it only inside a function, another object, or a container other
    than a dictionary, list or tuple of up to 1,000 entries that is an attribute of a module or a class.
  * It is a string, a float or a built-in container that follows no object of its library in the global.
  * It is a bare `object()` that the script assigns to the library. If a call of the library stores it in place of
    another, tasks get that other one.
  * It is in an argument, a result, a scattered value, or a submitted closure or bound method, as with `pickle`.

An object that the script names goes by that name, and is never copied: tasks get the runner's own, after the repeated
set-up. Its label only shows whether the program's changes are missing. If a global holds it, also by `from ... import`,
and its attributes differ when that global is sent, a notice says so. The remedy is to change a copy instead.
"""

import _thread
import functools
import importlib
import pickle
import sys
import types
from collections.abc import Mapping
from contextlib import suppress
from hashlib import blake2b
from typing import Any, Final, NamedTuple

from zcluster.base.text.notices import notify
from zcluster.tasks.shipping import script
from zcluster.tasks.shipping.pickling.modules import goes_by_value
from zcluster.tasks.shipping.pickling.plain import BoundedFile
from zcluster.tasks.shipping.pickling.value_types import ABSENT, PLAIN, is_module, is_plain_instance, own_attributes

Place = tuple[Any, ...]  # the name of a module, those of any classes, that of an attribute, and any key or index
STATE_BYTES_MAX: Final = 64 << 10
ENTRIES_MAX: Final = 1000
DATA: Final = frozenset((str, bytes, float, tuple, frozenset, list, dict, set))
_CODE: Final = (types.FunctionType, types.BuiltinFunctionType, types.MethodDescriptorType, types.GetSetDescriptorType)
_NEVER: Final = (PLAIN - DATA) | {*_CODE, types.ModuleType, property, classmethod, staticmethod}
_SEARCHED: Final = (dict, list, tuple)
_NEVER_AS_ENTRY: Final = _NEVER | DATA | {type}

adopted: Final[dict[int, Any]] = {}  # in a runner: the instances that have taken the place of a copy, by `id`
doubts: Final[dict[Place, Any]] = {}  # in a runner: the copies for `report_doubts`; a _State if only a name came
_reported: Final[set[Place]] = set()


class _State(NamedTuple):
    names: list[str]
    digest: bytes


@functools.lru_cache(maxsize=4)
def index(module_count: int, package: str = "") -> dict[int, list[Place]]:
    """Return the places of the objects of one library or of all, by `id`. `module_count` is a key for the cache."""
    places: dict[int, list[Place]] = {}

    def add(path: Place, holder: Any) -> None:
        for name, value in vars(holder).copy().items():
            kind = type(value)
            if kind in _NEVER or name[-2:] == "__" or (kind in (str, bytes, tuple) and not value):
                continue
            if not issubclass(kind, type):
                places.setdefault(id(value), []).append((*path, name))
                if kind in _SEARCHED and len(value) <= ENTRIES_MAX:
                    for key, entry in value.copy().items() if kind is dict else enumerate(tuple(value)):
                        if type(entry) not in _NEVER_AS_ENTRY and type(key) in (str, int):
                            places.setdefault(id(entry), []).append((*path, name, key))
            elif value.__module__ == path[0] and value.__qualname__ == ".".join((*path[1:], name)):
                add((*path, name), value)

    for name, module in sys.modules.copy().items():
        if package in ("", name.partition(".")[0]) and _is_library(name):
            with suppress(Exception):  # a metaclass may make its classes unhashable
                add((name,), module)
    return places


def held_at(place: Place) -> Any:
    """Return the object at a place, or ABSENT."""
    found: Any = sys.modules.get(place[0])
    for name in place[1:]:
        try:
            found = (found if type(found) in _SEARCHED else vars(found))[name]
        except LookupError, TypeError:
            return ABSENT
    return found


class _StatePickler(pickle.Pickler):
    """Writes equal bytes for equal states in any process. The result cannot be loaded."""

    def __init__(self, file: BoundedFile, is_named: bool) -> None:
        super().__init__(file, 5)
        self._ignored = script.GENERATORS if is_named else ()  # each process has its own
        self.fast = True  # the memo would tell equal strings apart
        self._seen: dict[int, tuple[int, Any]] = {}

    def persistent_id(self, value: Any) -> Any:
        kind = type(value)
        if kind in PLAIN or kind is tuple:
            return None
        if id(value) in self._seen:
            return self._seen[id(value)][0]
        self._seen[id(value)] = len(self._seen), value
        if kind in (set, frozenset):
            return kind, sorted(value, key=repr)
        if kind is types.FunctionType:
            cells = [cell.cell_contents for cell in value.__closure__ or ()]
            return value.__module__, value.__qualname__, value.__code__.co_firstlineno, value.__defaults__, cells
        if issubclass(kind, type | types.ModuleType):
            return repr(value)
        return kind.__name__ if kind in (_thread.LockType, _thread.RLock) or kind.__name__ in self._ignored else None


def _digest(value: Any, names: list[str], is_named: bool = False) -> bytes | None:
    """Return a digest of an object's class and state; None if that is large or cannot be pickled.

    A cached property counts if it is among `names`, the attributes that the object has in the program.
    """
    kind = type(value)
    file = BoundedFile(STATE_BYTES_MAX)
    try:
        if is_plain_instance(value):
            stored = {name for name in vars(value) if not hasattr(getattr(kind, name, None), "__get__")}
            for name in set(names) - vars(value).keys():
                getattr(value, name)
            value = kind, [(name, vars(value)[name]) for name in sorted(stored.union(names))]
        _StatePickler(file, is_named).dump(value)
    except Exception:
        return None
    return blake2b(file.getvalue(), digest_size=16).digest()


def make_label(value: Any, places: list[Place], is_named: bool = False) -> bytes:
    """Return the label of an object that `index` has found at these places; empty if it is only to be copied."""
    places = [place for place in places if held_at(place) is value]
    names = list(own_attributes(value))
    return pickle.dumps((places, names, digest), 5) if places and (digest := _digest(value, names, is_named)) else b""


def label_by_name(value: Any, place: Place) -> bytes:
    """Return the label of an object that goes by its name; empty unless a pickle would be its attributes."""
    return make_label(value, [place], is_named=True) if _pickles_attributes(value) and _is_library(place[0]) else b""


def _is_library(name: str) -> bool:
    module = sys.modules.get(name)
    if name.partition(".")[0] in ("zcluster", "builtins") or not is_module(module):
        return False
    return not goes_by_value(name) and not script.is_own_file(vars(module))


def _pickles_attributes(value: Any) -> bool:
    kind: Any = type(value)
    has_own_reduction = kind.__reduce__ is not object.__reduce__ or kind.__reduce_ex__ is not object.__reduce_ex__
    return is_plain_instance(value) and not has_own_reduction and not issubclass(kind, Mapping)


def resolve(label: bytes, copy: Any) -> Any:
    """Return the one object of this process that fits the label, or else the copy."""
    places, names, digest = pickle.loads(label)
    doubts.pop(places[0], None)
    if held_at(places[0]) is copy:
        if _pickles_attributes(copy) and _digest(copy, names, is_named=True) != digest:
            doubts[places[0]] = _State(names, digest)
        return copy
    fitting: dict[int, Any] = {}
    for place in places:
        if not fitting:
            with suppress(Exception):
                importlib.import_module(place[0])
        own = held_at(place)
        if own is not ABSENT and id(own) not in fitting and _digest(own, names) == digest:
            # If its first place is another, the program has put a look-alike here: all `object()` have one state.
            homes = index(len(sys.modules), place[0].partition(".")[0]).get(id(own), [place])
            if homes[0] in places:
                fitting[id(own)] = own
    if len(fitting) != 1:
        doubts[places[0]] = copy
        return copy
    if type(copy) not in DATA:
        adopted.update(fitting)
    return fitting.popitem()[1]


def has_look_alike(value: Any, places: list[Place]) -> bool:
    """Return whether another marker may have the same pickle: any `object()`, or one of its class beside it."""
    beside = (one for place in places for one in list(getattr(held_at(place[:-1]), "__dict__", {}).values()))
    siblings = (type(one) is type(value) and one is not value for one in beside)
    return type(value) is object or (_is_stateless(value) and any(siblings))


def _is_stateless(value: Any) -> bool:
    return (type(value).__basicsize__ == object.__basicsize__ or is_plain_instance(value)) and not own_attributes(value)


def report_doubts() -> None:
    """Give a notice, once, of each copy that may be a marker, unless the set-up has put it in its place meanwhile."""
    while doubts:
        place, copy = doubts.popitem()
        own = held_at(place)
        kind: Any = type(copy)
        if own is copy or place in _reported:
            continue
        if kind is _State and _digest(own, copy.names, is_named=True) != copy.digest:  # the task may have filled caches
            effect = "Tasks get the runner's own. If you have changed it, change a copy, or do so in an initializer"
        elif kind.__eq__ is object.__eq__ and (type(own) is kind or _is_stateless(copy)):
            effect = (
                "Tasks get a copy, which the library will not know by `is` or `==`. If it must, make the global in an "
                "initializer"
            )
        else:
            continue
        _reported.add(place)
        notify(
            f"a global holds {'.'.join(map(str, place))}, which differs between the program and its runner. {effect}"
        )
