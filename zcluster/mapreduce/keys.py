"""Encode a key as bytes, so that equal keys have the same encoding in every process and unequal ones do not.

The encoding selects the partition and sorts the shuffle, so keys need no order of their own. Neither `hash` nor a
pickle would do: the hash of a string differs between processes, and equal objects can have different pickles.

The encoder is chosen by the class that defines the key's `==`. A subclass that inherits it, such as a named tuple or an
`IntEnum`, is therefore encoded like its base. A class with an unknown `==` is refused, because its groups could split.
The one departure from `==` is that all NaNs are one key.
"""

import dataclasses
from collections.abc import Callable, Iterable
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum, Flag
from fractions import Fraction
from functools import lru_cache, partial
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from pathlib import PurePath, PureWindowsPath
from typing import Any, Final
from uuid import UUID

from zcluster.errors import WrongType

Encoder = Callable[[Any], bytes]
_MICROSECOND: Final = timedelta(microseconds=1)
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)


def encode_key(key: Any) -> bytes:
    """Encode a key. A string is its UTF-8; everything else starts with 0xff, which UTF-8 lacks.

    Raises:
        WrongType: The key or a part of it is mutable, or its class has an unknown `==`.
    """
    kind = type(key)
    if kind is str:
        return key.encode("utf-8", "surrogatepass")  # type: ignore[no-any-return]
    if kind is int:
        return b"\xffi%x" % key
    return _encoder_of(kind)(key)  # type: ignore[arg-type]


def _joined(tag: bytes, parts: Iterable[bytes]) -> bytes:
    return b"\xff" + tag + b"".join([b"%d:%b" % (len(part), part) for part in parts])


def _tagged(tag: bytes, *parts: Any) -> bytes:
    return _joined(tag, map(encode_key, parts))


def _real(number: Any) -> bytes:
    try:
        numerator, denominator = number.as_integer_ratio()
    except ValueError:
        return b"\xffnan"
    except OverflowError:
        return b"\xff+inf" if number > 0 else b"\xff-inf"
    return b"\xffi%x" % numerator if denominator == 1 else b"\xffi%x/%x" % (numerator, denominator)


def _complex(number: Any) -> bytes:
    return _tagged(b"c", number.real, number.imag) if number.imag else _real(number.real)


def _datetime(moment: datetime) -> bytes:
    offset = moment.utcoffset()
    if offset is None:
        return b"\xffD" + datetime.isoformat(moment).encode()
    if moment.replace(fold=1 - moment.fold).utcoffset() != offset:
        # While clocks change, a time equals the same wall-clock time in its own zone, and nothing in other zones.
        return _tagged(b"F", moment.replace(tzinfo=None), str(moment.tzinfo))
    return b"\xffU%x" % ((moment - _EPOCH) // _MICROSECOND)


def _time(clock: time) -> bytes:
    offset = clock.utcoffset()
    since_midnight = timedelta(0, clock.second, clock.microsecond, 0, clock.minute, clock.hour)
    return _tagged(b"t", since_midnight - (offset or timedelta()), offset is None)


def _enum(member: Enum) -> bytes:
    return _tagged(b"e", type(member), member.value if isinstance(member, Flag) else member.name)


def _dataclass(names: tuple[str, ...], key: Any) -> bytes:
    return _tagged(b"o", type(key), *[getattr(key, name) for name in names])


def _numpy_scalar(scalar: Any) -> bytes:
    kind = scalar.dtype.kind
    if kind in "fc":
        return _complex(scalar)
    if kind in "mM":
        rounded = scalar.astype(f"{kind}8[us]")
        if rounded.item() is None:
            return b"\xffnat"
        if rounded == scalar:
            return encode_key(rounded.item())
        return _tagged(b"N" + kind.encode(), int(scalar.astype(f"{kind}8[ns]").astype("i8")))
    return encode_key(scalar.item())


def _refuse(key: Any) -> bytes:
    name = type(key).__name__
    if isinstance(key, list | set | dict | bytearray):
        advice = "it is mutable; use a tuple, a frozenset or bytes"
    elif dataclasses.is_dataclass(key):
        advice = "declare it with @dataclass(frozen=True), and without an __eq__ of its own"
    else:
        advice = "other processes cannot tell which of them are equal; use a string, a number or a tuple of its fields"
    raise WrongType(f"a {name} cannot be a key or a part of one: {advice}")


def _definer_of_equality(kind: type) -> type:
    return next(base for base in kind.__mro__ if "__eq__" in vars(base))


_ENCODERS: Final[dict[type, Encoder]] = {
    str: lambda key: str.encode(key, "utf-8", "surrogatepass"),
    bytes: lambda key: b"\xffb" + key,
    int: lambda key: b"\xffi%x" % int.__int__(key),
    float: _real,
    Decimal: _real,
    Fraction: _real,
    complex: _complex,
    tuple: lambda key: _joined(b"(", map(encode_key, key)),
    frozenset: lambda key: _joined(b"{", sorted(map(encode_key, key))),
    date: lambda key: b"\xffd%x" % key.toordinal(),
    datetime: _datetime,
    time: _time,
    timedelta: lambda key: b"\xffs%x" % (key // _MICROSECOND),
    UUID: lambda key: b"\xffu" + key.bytes,
    PurePath: lambda key: (
        _tagged(b"W", str(key).lower()) if isinstance(key, PureWindowsPath) else _tagged(b"p", str(key))
    ),
    **{
        _definer_of_equality(kind): lambda key: _tagged(b"a", str(key))
        for kind in (IPv4Address, IPv6Address, IPv4Network, IPv6Network)
    },
}


@lru_cache(maxsize=256)
def _encoder_of(kind: type) -> Encoder:
    if kind is type(None):
        return lambda key: b"\xff0"
    definer = _definer_of_equality(kind)
    if definer in _ENCODERS:
        return _ENCODERS[definer]
    if definer is object and issubclass(kind, Enum):
        return _enum
    if definer is object and issubclass(kind, type):
        return lambda key: _tagged(b"C", key.__module__, key.__qualname__)
    if definer.__module__ == "numpy" and any(base.__name__ == "generic" for base in kind.__mro__):
        return _numpy_scalar
    if _has_generated_equality(definer):
        return partial(_dataclass, tuple(field.name for field in dataclasses.fields(definer) if field.compare))
    return _refuse


def _has_generated_equality(kind: type) -> bool:
    """Return whether this is a frozen dataclass whose `__eq__` was written by the decorator."""
    parameters = vars(kind).get("__dataclass_params__")
    code = getattr(kind.__eq__, "__code__", None)
    if parameters is None or code is None or not parameters.frozen:
        return False
    return bool(code.co_filename.startswith("<") and code.co_qualname.startswith("__create_fn__"))
