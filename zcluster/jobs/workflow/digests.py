"""Telling whether two calls of a step have the same function and arguments, also across processes.

Pickles would not do. They differ for equal values, and making one runs the program's code, such as a lazy query.
"""

import sys
from collections.abc import Iterable
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import partial
from hashlib import blake2b
from pathlib import PurePath
from types import BuiltinFunctionType, FunctionType, MethodDescriptorType, MethodType, ModuleType, NoneType
from typing import Any, Final

import msgspec

BYTES_MAX: Final = 1_000_000
PART_BYTES: Final = 100  # what each value counts besides its length
_NUMBERS: Final = (int, float, complex, Decimal)
_SHOWN_IN_FULL: Final = (*_NUMBERS, NoneType, range, date, time, timedelta, PurePath, type, MethodDescriptorType)


def of_call(call: partial[Any]) -> bytes:
    """Return the digest of a call. It is empty if the call is too large, or has a lambda or hidden state."""
    size_bytes = 0

    def digest(value: Any) -> bytes:
        nonlocal size_bytes
        kind = type(value)
        size_bytes += PART_BYTES + (len(value) if issubclass(kind, bytes | bytearray | str | list | tuple) else 0)
        if size_bytes > BYTES_MAX:
            raise ValueError
        if issubclass(kind, bytes | bytearray):
            data = value
        elif issubclass(kind, str):
            data = str.encode(value, errors="surrogatepass")
        elif issubclass(kind, _SHOWN_IN_FULL):
            data = repr(value).encode()
        elif kind in (dict, set, frozenset):
            data = b"".join(sorted(map(digest, value.items() if kind is dict else value)))
        else:
            data = b"".join(map(digest, _parts(value)))
        return blake2b(repr(kind).encode() + data, digest_size=16).digest()

    try:
        return digest(call)
    except Exception:  # also the RecursionError of a cycle
        return b""


def _parts(value: Any) -> Iterable[object]:
    """Return all that makes up a value, or raise ValueError. `isinstance` would wake a lazy proxy."""
    kind = type(value)
    if issubclass(kind, list | tuple):
        return list(value)
    if issubclass(kind, Enum):
        return [value.value]
    if issubclass(kind, msgspec.Struct):
        return msgspec.structs.astuple(value)
    if kind is partial:
        return value.func, value.args, value.keywords
    if kind is ModuleType:
        return [value.__name__]
    if kind in (MethodType, BuiltinFunctionType):
        return value.__self__, value.__qualname__
    name = getattr(value, "__qualname__", "") if callable(value) else ""
    if name and getattr(sys.modules.get(value.__module__), name, None) is value:
        return value.__module__, name
    if kind is FunctionType and value.__name__ != "<lambda>":
        cells = [cell.cell_contents for cell in value.__closure__ or ()]
        return value.__module__, name, cells, value.__defaults__, value.__kwdefaults__
    has_attributes = hasattr(kind, "__slots__") or hasattr(value, "__dict__")
    if not has_attributes or kind.__new__ is not vars(object)["__new__"]:
        raise ValueError
    return [object.__getstate__(value)]
