"""A checksum of a value that is equal in all processes that hold an equal value.

A pickle will not do: its bytes depend on the order of sets, and on which equal strings happen to be one object. This
walk follows the pickle protocol too, so it covers what a snapshot stores. Digests are stored, and so is their weight's
effect on where copies compare them: a change here makes existing objects raise Diverged. The few standard types whose
pickle differs between versions of Python have a fixed form here, which format 1 did not have.
"""

import copyreg
import marshal
import typing
from collections.abc import Iterable
from enum import Enum, Flag
from hashlib import blake2b
from ipaddress import IPv6Address
from pathlib import PurePath
from types import BuiltinFunctionType, FunctionType, UnionType
from typing import Any, Final, NamedTuple

ATOMS: Final = frozenset({type(None), bool, int, float, complex, str, bytes})
BYTES_PER_WEIGHT: Final = 16
WEIGHT_PER_CALL: Final = 8
"""The share of a large state's checksum that one call pays for."""
_RANGE_ITERATOR: Final = type(iter(range(0)))
_UNIONS: Final = (UnionType, type(typing.Optional[int]))  # noqa: UP045
_MARSHAL_VERSION: Final = 2
"""The last version that writes equal values alike, without back references."""
_NODE_WEIGHT: Final = 16
_WEIGHT_MAX: Final = 1 << 20
_DEPTH_MAX: Final = 100
"""Deeper parts are left out, so that the result never depends on how much stack the caller has left."""


class Digest(NamedTuple):
    """A checksum. `weight` estimates the work of computing it, in units of one short string or number."""

    checksum: bytes
    weight: int


_CUT: Final = Digest(b"", 0)


class Walk:
    """One pass over a value.

    Attributes:
        has_sentinel: The value holds a bare `object()`, which no copy can equal.
        has_fixed_form: It holds a type whose digest was another in format 1.
        is_partial: Some of it was left out.
    """

    def __init__(self, unnamed: type | None = None) -> None:
        """The name of the class `unnamed` does not count, so that it can be renamed."""
        self._unnamed = unnamed
        self._seen: dict[int, tuple[Digest, object]] = {}  # holds each value, so that its id is not used again
        self._depth = 0
        self.has_sentinel = self.has_fixed_form = self.is_partial = False

    def digest(self, value: Any) -> Digest:
        """Return the digest of a value. A value that occurs again is computed once, and a cycle is cut."""
        seen = self._seen.get(id(value))
        if seen is not None:
            return seen[0]
        if self._depth >= _DEPTH_MAX:
            self.is_partial = True
            return _CUT
        self._seen[id(value)] = _CUT, value  # ends a cycle
        self._depth += 1
        digest = self._digest_new(value)
        self._depth -= 1
        self._seen[id(value)] = digest, value
        return digest

    def sets(self) -> list[set[Any]]:
        """The mutable sets that the walk has passed."""
        return [value for _, value in self._seen.values() if type(value) is set]

    def _digest_new(self, value: Any) -> Digest:
        """Compute the digest of a value that this walk has not met yet, from the parts that its type has."""
        kind = type(value)
        if kind is dict:
            return self._combine("dict", [*value, *value.values()])
        if kind is list or kind is tuple:
            return self._combine(kind.__name__, value)
        if isinstance(value, set | frozenset):
            members = _members(value)
            self.is_partial |= members is not value
            return self._combine("set", members, ordered=False)
        if kind in ATOMS:
            return self._combine("atom", [value])
        if isinstance(value, type | FunctionType | BuiltinFunctionType):
            return self._combine("name", ["" if value is self._unnamed else value.__name__])
        self.has_sentinel |= kind is object
        parts = _fixed_form(value)
        if parts is not None:
            self.has_fixed_form = True
        else:
            parts = _parts(value)
        if parts is None:  # it cannot be pickled, so only its class counts
            self.is_partial = True
            parts = [kind]
        return self._combine("object", parts)

    def _combine(self, tag: str, values: Iterable[Any], *, ordered: bool = True) -> Digest:
        """Hash a tag and some parts into one digest. Atoms count as they are, and other parts by their digests."""
        items = list(values)
        weight = _NODE_WEIGHT
        if not ATOMS.issuperset(map(type, items)):
            for index, item in enumerate(items):
                if type(item) not in ATOMS:
                    digest = self.digest(item)
                    items[index] = (digest.checksum,)
                    weight += digest.weight
        if not ordered:
            items = sorted(marshal.dumps(item, _MARSHAL_VERSION) for item in items)
        data = marshal.dumps((tag, items), _MARSHAL_VERSION)
        return Digest(blake2b(data, digest_size=8).digest(), min(weight + len(data) // BYTES_PER_WEIGHT, _WEIGHT_MAX))


def _members(members: set[Any] | frozenset[Any]) -> Iterable[Any]:
    """Return the members of a set, with each object that hashes by its address replaced by its class.

    Such objects come in another order in each process, and through cycles that order would change the digest.
    """
    kinds: set[Any] = set(map(type, members)) - ATOMS
    by_address = {kind for kind in kinds if kind.__hash__ is object.__hash__}
    if not by_address:
        return members
    return [type(member) if type(member) in by_address else member for member in members]


def _fixed_form(value: Any) -> list[Any] | None:
    """Return the parts of a value whose pickle depends on the version of Python, and None for any other value."""
    kind = type(value)
    if isinstance(value, Enum):
        return [kind, value._value_ if isinstance(value, Flag) else value._name_]
    if isinstance(value, PurePath | IPv6Address):
        return [kind, str(value)]
    if isinstance(value, AttributeError):
        return [kind, value.args, vars(value)]
    if kind is _RANGE_ITERATOR:
        _, (numbers,), position = value.__reduce__()
        rest = numbers[position:]
        return [kind, len(rest), *rest[:2]]
    if kind in _UNIONS:
        return ["union", *value.__args__]
    return None


def _reduce(value: object) -> Any:
    """Return the recipe from which pickle would rebuild a value, as `__reduce_ex__` does."""
    reducer = copyreg.dispatch_table.get(type(value))
    if reducer is None:
        return value.__reduce_ex__(4)
    return reducer(value)


def _cannot_be_pickled(value: object) -> bool:
    """Try `_reduce` a second time, to tell a value that cannot be pickled from an interruption of the first try."""
    try:
        _reduce(value)
    except MemoryError, RecursionError:
        raise
    except Exception:
        return True
    return False


def _parts(value: object) -> list[Any] | None:
    """The values from which pickle would rebuild an object, or None if it cannot be pickled."""
    try:
        reduced = _reduce(value)
    except Exception:
        if _cannot_be_pickled(value):  # an interruption does not come again
            return None
        raise
    if isinstance(reduced, str):
        return [reduced]
    make, arguments, state, items, pairs = (*reduced, None, None, None)[:5]
    parts = [make, *(arguments or ())]
    if type(state) is dict and all(type(name) is str for name in state):  # the order of attributes means nothing
        for name in sorted(state):
            parts += (name, state[name])
    else:
        parts.append(state)
    parts.extend(items or ())
    for pair in pairs or ():
        parts.extend(pair)
    return parts


def digest_of(state: object) -> Digest:
    """The digest of a replicated object's state.

    >>> digest_of({"a", "b"}) == digest_of({"b", "a"}), digest_of([1]) == digest_of([1.0])
    (True, False)
    """
    return Walk(type(state)).digest(state)
