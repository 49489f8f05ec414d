"""Comparing a value with its decoded copy, part by part. Stricter than `==`, which a class may define as it likes."""

import dataclasses
import math
from collections import defaultdict
from collections.abc import Sequence
from datetime import datetime, time
from decimal import Decimal
from itertools import repeat
from typing import Any, Final

import msgspec

from zcluster.host.guest import fakes

ATOMS: Final = frozenset({type(None), bool, int, float, str, bytes})


def is_model(value: object) -> bool:
    """Whether this is an instance of a pydantic model."""
    return hasattr(type(value), "model_validate") and hasattr(value, "model_dump")


def difference(value: Any, copy: Any, advice: str) -> str:
    """Describe the first difference between a value and its copy. Return "" if there is none.

    The text holds no string or number of the value, which may be a secret.
    """
    kind = type(value)
    if kind is not type(copy) and fakes.real_type(kind) is not fakes.real_type(type(copy)):
        if kind is int and type(copy) is float and value == copy:
            return ""
        return f"a {kind.__name__} becomes a {type(copy).__name__}. {advice}"
    if kind is defaultdict and value.default_factory is not None and copy.default_factory is None:
        return "a defaultdict loses its default factory. Use a dict"
    own, copied = (None, None) if kind in ATOMS else (parts(value), parts(copy))
    if own is None or copied is None:
        if _is_same(value, copy):
            return ""
        if kind is time:
            return "a time loses its time zone. Pass a datetime, or the name of the zone beside it"
        return f"a value of type {kind.__name__} changes, because a class converts, masks or leaves out a field"
    if len(own) != len(copied):
        return f"a {kind.__name__} loses some of its items"
    for position, found in enumerate(map(difference, own, copied, repeat(advice))):
        if found:
            names = _field_names(value)
            return f"{kind.__name__}.{names[position]}: {found}" if position < len(names) else found
    return ""


def _field_names(value: Any) -> Sequence[str]:
    """Return the names of the `parts` of a record. A collection has none."""
    if isinstance(value, list | tuple | dict | set | frozenset):
        return getattr(value, "_fields", ())
    if dataclasses.is_dataclass(value):
        return [field.name for field in dataclasses.fields(value)]
    if isinstance(value, msgspec.Struct):
        return value.__struct_fields__
    if hasattr(value, "__attrs_attrs__"):
        return [field.name for field in value.__attrs_attrs__]
    return [name for name, _ in parts(value) or ()]


def _is_same(value: Any, copy: Any) -> bool:
    """Compare two values of one type that have no parts. A datetime must keep its offset, and NaN equals NaN."""
    if isinstance(value, datetime):  # `==` is false between two zones during a repeated hour
        return (value.replace(tzinfo=None), value.utcoffset()) == (copy.replace(tzinfo=None), copy.utcoffset())
    if isinstance(value, time):
        return value == copy and (value.tzinfo is None) == (copy.tzinfo is None)
    if isinstance(value, Decimal):
        return str(value) == str(copy) or value == copy
    return bool(value == copy or (isinstance(value, float) and math.isnan(value) and math.isnan(copy)))


def parts(value: Any) -> Sequence[Any] | None:
    """Return the items or fields of a value in a fixed order, or None if it has none.

    Those of a pydantic model are pairs of a name and a value, and include its private attributes.
    """
    if isinstance(value, list | tuple):
        return value
    if isinstance(value, dict):
        return [*value, *value.values()]
    if isinstance(value, set | frozenset):
        return sorted(value, key=repr)
    if dataclasses.is_dataclass(value):
        return [getattr(value, field.name, None) for field in dataclasses.fields(value)]
    if isinstance(value, msgspec.Struct):
        return msgspec.structs.astuple(value)
    if hasattr(value, "__attrs_attrs__"):
        return [getattr(value, field.name, None) for field in value.__attrs_attrs__]
    if is_model(value):
        return [*model_fields(value).items(), *sorted((value.__pydantic_private__ or {}).items())]
    return None


def model_fields(model: Any) -> dict[str, Any]:
    """Return the declared and extra fields of a pydantic model. Its `__iter__` may be the user's own."""
    stored = vars(model)
    return {name: stored[name] for name in type(model).model_fields if name in stored} | (model.model_extra or {})
