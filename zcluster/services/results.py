"""The results of users' code as JSON's types."""

import base64
import dataclasses
import sys
from collections.abc import Callable
from contextlib import suppress
from datetime import date, time, timedelta
from decimal import Decimal
from typing import Any, Final

import msgspec

from zcluster.jobs.packing import pack
from zcluster.jobs.values import decode_plain

JSON_ATOMS: Final = frozenset({type(None), bool, int, float, str})
Hook = Callable[[Any], Any]
"""Converts a value whose type msgspec does not know."""


class NoJsonForm(TypeError):
    """A value's type cannot be converted. The message names only that type."""


def jsonable(value: Any, hook: Hook | None = None) -> Any:
    """Convert a result of user code to JSON's types. Arrays become lists, and bytes become text or {"base64": ...}.

    Raises:
        TypeError, ValueError, RecursionError: The value has no such form.
    """
    if type(value) in JSON_ATOMS:
        return value
    if isinstance(value, list | tuple | set | frozenset):
        if JSON_ATOMS.issuperset(map(type, value)):
            return list(value)
        return [jsonable(item, hook) for item in value]
    if isinstance(value, dict):
        return {_key_text(key, hook): jsonable(item, hook) for key, item in value.items()}
    if isinstance(value, bytes | bytearray | memoryview):
        try:
            return bytes(value).decode()
        except UnicodeDecodeError:
            return {"base64": base64.b64encode(value).decode()}
    if hasattr(value, "tolist"):
        return jsonable(value.tolist(), hook)
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        # After msgspec has decoded an instance, it would leave out the fields that have taken their defaults.
        fields = {field.name: getattr(value, field.name, msgspec.UNSET) for field in dataclasses.fields(value)}
        return {name: jsonable(item, hook) for name, item in fields.items() if item is not msgspec.UNSET}
    return jsonable(msgspec.to_builtins(value, builtin_types=(bytes, bytearray), enc_hook=hook or _as_base))


def _as_base(value: Any) -> Any:
    """Also convert the subclasses of those types that msgspec takes only exactly."""
    if isinstance(value, date | time):
        is_missing = value != value  # noqa: PLR0124  # like NaN
        return None if is_missing else value.isoformat().replace("+00:00", "Z")
    if isinstance(value, timedelta):
        return timedelta.__pos__(value)  # a subclass may redefine the attributes
    if isinstance(value, Decimal):
        return Decimal(value)
    if type(value).__module__.startswith(("pydantic.", "pydantic_core")):  # such as a URL out of `model_dump()`
        return sys.modules["pydantic_core"].to_jsonable_python(value, fallback=str)
    return bytes(value) if isinstance(value, bytes | bytearray) else _unwrap(value)


def _unwrap(value: Any) -> Any:
    if hasattr(value, "tolist"):
        return value.tolist()
    if hasattr(value, "model_dump"):
        with suppress(TypeError):
            return jsonable(value.model_dump(), _unwrap)
        try:
            return value.model_dump(mode="json")  # only pydantic knows the form of some fields, such as a URL
        except TypeError, ValueError:
            with suppress(TypeError):
                return jsonable(value.model_dump())
            raise
    with suppress(TypeError):
        return decode_plain(pack(value))
    advice = "; to choose the status, return a zcluster.Response" if hasattr(value, "status_code") else ""
    raise NoJsonForm(f"a {type(value).__name__} has no form in JSON{advice}")


def _key_text(key: Any, hook: Hook | None) -> str:
    plain = jsonable(key, hook)
    if isinstance(plain, str):
        return plain
    return msgspec.json.encode(plain).decode()
