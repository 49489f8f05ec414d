"""Tell whether values were changed since they were loaded, by comparing them with new copies from the same pickles.

`==` cannot tell: many classes lack it or compare only some fields, arrays return arrays, and NaN differs from itself.
"""

import io
import pickle
from collections.abc import Callable
from functools import cached_property
from sys import getrefcount
from types import FunctionType
from typing import Any

from zcluster.mapreduce.codec import Codec


class LoadedValues:
    """The unpickled values of one block, each until nothing else refers to it. Only then are its changes final.

    Attributes:
        size: the bytes of their pickles.
    """

    def __init__(self) -> None:
        self.size = 0
        self._values: dict[int, Any] = {}  # by position in the block
        self._own_references: dict[int, int] = {}  # a value with a cycle has more than others

    def unpack(self, packed: list[Any]) -> list[Any]:
        """Return the values of the block. Those that were not released are the same objects as before."""
        values = self._values
        new = [position for position, data in enumerate(packed) if type(data) is bytes and position not in values]
        values.update({position: pickle.loads(packed[position]) for position in new})
        self._own_references.update({position: getrefcount(values[position]) for position in new})
        self.size += sum(len(packed[position]) for position in new)
        return list(map(values.get, range(len(packed)), packed))

    def release(self, read_packed: Callable[[], list[Any]]) -> bool:
        """Forget the values to which nothing else refers, and return whether any of them was changed."""
        values = self._values
        unused = [position for position, own in self._own_references.items() if getrefcount(values[position]) <= own]
        if not unused:
            return False
        pickles = list(map(read_packed().__getitem__, unused))
        self.size -= sum(map(len, pickles))
        released = list(map(values.pop, unused))
        self._values = dict(values.items())  # a dictionary never shrinks
        self._own_references = {position: self._own_references[position] for position in values}
        return is_changed(released, list(map(pickle.loads, pickles)))


def is_changed(value: Any, original: Any) -> bool:
    """Return whether the content differs. The quick pickle is tried first, since equal ones settle the matter."""
    return all(_try(dumps, value) != _try(dumps, original) for dumps in (Codec().dumps, _content))


def _try(dumps: Callable[[Any], bytes], value: Any) -> bytes | None:
    try:
        return dumps(value)
    except Exception:
        return None


def _content(value: Any) -> bytes:
    file = io.BytesIO()
    _ContentPickler(file, 5).dump(value)
    return file.getvalue()


class _ContentPickler(pickle.Pickler):
    """Leaves out what may differ between equal values: shared strings, the order of sets, and cached properties."""

    def persistent_id(self, value: Any) -> Any:
        kind = type(value)
        if kind is str:
            return value.encode("utf-8", "surrogatepass")
        if isinstance(value, set | frozenset):
            return sorted(map(_content, value))
        if isinstance(value, type | FunctionType):  # it may have no importable name
            return value.__qualname__.encode()
        return None

    def reducer_override(self, value: Any) -> Any:
        kind = type(value)
        cached = {name for name in dir(kind) if isinstance(getattr(kind, name, None), cached_property)}
        if not cached:
            return NotImplemented
        return kind, (), {name: field for name, field in vars(value).items() if name not in cached}
