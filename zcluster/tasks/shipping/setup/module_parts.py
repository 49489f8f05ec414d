"""The parts of a value that belong to each process, while the rest of it follows the program.

    ("stats", "rows")       the field `rows` of the field `stats`; a key of a dictionary counts as a field
    (None, "hits")          the field `hits` of every item of a dictionary. Items of lists have no stable key

The value's slot stays as it is. A second slot, whose path begins with OWN_PARTS, lists the parts.
"""

import io
import pickle
import types
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Any, Final, NamedTuple

from zcluster.tasks.shipping.globals import merging
from zcluster.tasks.shipping.pickling import rebuild
from zcluster.tasks.shipping.pickling.plain import plain_pickle
from zcluster.tasks.shipping.pickling.value_types import ABSENT, PLAIN, is_python_instance, own_attributes

OWN_PARTS: Final = "<own parts>"
Part = tuple[str | None, ...]
_Keys = tuple[Any, ...]
"""A part with a key in the place of each None."""


class OwnParts(NamedTuple):
    """What a runner keeps of one slot.

    Attributes:
        start: the pickle from which a runner takes the first value of each of the `parts`.
        watched: unless the program changes one of these, all other changes by tasks survive too. None if they never do.
    """

    parts: list[Part]
    start: bytes
    watched: list[Part] | None

    def dump(self) -> bytes:
        return plain_pickle(tuple(self))


def fields_of(value: Any) -> dict[Any, Any] | None:
    """Return the items of a dictionary, or the attributes of an object; None for any other value."""
    kind = type(value)
    if issubclass(kind, dict):
        return dict(dict.items(value))
    if kind in PLAIN or value is ABSENT or not is_python_instance(value):
        return None
    fields = dict(own_attributes(value))
    for member in [one for cls in kind.__mro__ for one in vars(cls).values()]:
        if type(member) is types.MemberDescriptorType and member.__name__ != "__dict__":
            with suppress(AttributeError):
                fields[member.__name__] = member.__get__(value)
    return fields


def find(value: Any, part: Part) -> dict[_Keys, Any]:
    """Return the values of a part. One that is ABSENT has a holder that lacks the last field."""
    return {keys: found for keys, _, found in _holders(value, part, ())}


def _holders(value: Any, part: Part, keys: _Keys) -> Iterator[tuple[_Keys, Any, Any]]:
    fields = fields_of(value)
    if fields is None:
        return
    for key in fields if part[0] is None else part[:1]:
        if part[1:]:
            yield from _holders(fields.get(key, ABSENT), part[1:], (*keys, key))
        else:
            yield (*keys, key), value, fields.get(key, ABSENT)


def without(value: Any, parts: Iterable[Part]) -> Any:
    """Return a stand-in for a value, whose pickle changes unless only these parts do."""
    parts = list(parts)
    fields = fields_of(value) if parts else None
    if fields is None:
        return value
    rest = {}
    for key, field in fields.items():
        inner = [part[1:] for part in parts if part[0] is None or (type(key) is str and part[0] == key)]
        if () not in inner:
            rest[key] = without(field, inner)
    return id(type(value)), rest


# -- in the program ----------------------------------------------------------------------------------------------------
class _Inert(dict[Any, Any]):
    """Stands in for any class or function of a pickle, and for its instances and results."""

    def __init__(self, *arguments: Any, **keywords: Any) -> None:
        self[None] = [arguments, keywords]

    def __new__(cls, *arguments: Any, **keywords: Any) -> _Inert:
        made = super().__new__(cls)
        made[None] = [arguments, keywords]
        return made

    def __hash__(self) -> int:  # type: ignore[override]
        return 0

    def __call__(self, *arguments: Any) -> _Inert:
        return _Inert(self, *arguments)

    def __setstate__(self, state: Any) -> None:
        for fields in state if type(state) is tuple else [state]:
            self.update(fields if type(fields) is dict else {(): state})

    def extend(self, items: Iterable[Any]) -> None:
        self[None] += items


class _InertUnpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> type[_Inert]:
        return _Inert

    def persistent_load(self, key: tuple[Any, Any]) -> Any:
        return super().persistent_load(key) if type(key[0]) is str else key[1]  # the copy of a shared object


def _load_inert(data: bytes) -> Any:
    return _InertUnpickler(io.BytesIO(data)).load()


def has_only_grown(before: bytes, after: bytes) -> bool:
    """Return whether the pickle of a dictionary or a set surely has all entries of an earlier one."""
    try:
        old, new = _load_inert(before), _load_inert(after)
        return bool(old <= new) if type(old) is set else all(key in new and new[key] == old[key] for key in old)
    except Exception:
        return False


def differs(part: Part, start: bytes, present: bytes) -> bool:
    """Return whether two pickles differ in a part, or may. This runs none of the code that they name."""
    try:
        before, after = (find(_load_inert(data), part) for data in (start, present))
        if not before or not after:
            return None not in part
        return any(before[keys] != after[keys] for keys in before.keys() & after.keys())
    except Exception:
        return True


# -- in a runner -------------------------------------------------------------------------------------------------------
def keep(described: bytes, ours: Any, base: Any, theirs: Any, kept: set[Part]) -> bool:
    """Put the runner's own parts into `theirs`, and return whether to merge the rest. See `merging` for the names.

    Args:
        described: see `OwnParts.dump`.
        base: ABSENT if `theirs` is a new object.
        kept: the parts of `ours` that are known to be its own. This adds the others.
    """
    own = OwnParts(*pickle.loads(described))
    merges = base is not ABSENT and own.watched is not None
    merges = merges and all(merging.alike(find(base, part), find(theirs, part)) for part in own.watched or ())
    start = rebuild.load(own.start) if own.parts and (base is ABSENT or not kept.issuperset(own.parts)) else ABSENT
    for part in own.parts:
        first, present, given = find(start, part), find(ours, part), find(base, part)
        for keys, holder, value in list(_holders(theirs, part, ())):
            value = first.get(keys, value)
            if keys in given and keys in present and (part in kept or merging.alike(given[keys], value)):
                value = present[keys]
            _put(holder, keys[-1], value)
        for keys, holder, _ in list(_holders(base, part, ())):
            _put(holder, keys[-1], present.get(keys, ABSENT))
    kept.update(own.parts)
    return merges


def _put(holder: Any, key: str, value: Any) -> None:
    with suppress(KeyError, AttributeError):
        if isinstance(holder, dict) and value is ABSENT:
            del holder[key]
        elif isinstance(holder, dict):
            holder[key] = value
        elif value is ABSENT:
            object.__delattr__(holder, key)
        else:
            object.__setattr__(holder, key, value)
