"""The results of users' code as JSON's types."""

from __future__ import annotations

import base64
import dataclasses
from contextlib import suppress
from typing import Any, Final

import msgspec

from zcluster.jobs.packing import pack
from zcluster.jobs.values import decode_plain

JSON_ATOMS: Final = frozenset({type(None), bool, int, float, str})


def jsonable(value: Any) -> Any:
    """Convert a result of user code to JSON's types. Arrays become lists, and bytes become text or {"base64": ...}.

    Raises:
        TypeError, ValueError, RecursionError: The value has no such form.
    """
    if type(value) in JSON_ATOMS:
        return value
    if isinstance(value, list | tuple | set | frozenset):
        if JSON_ATOMS.issuperset(map(type, value)):
            return list(value)
        return [jsonable(item) for item in value]
    if isinstance(value, dict):
        return {_key_text(key): jsonable(item) for key, item in value.items()}
    if isinstance(value, bytes | bytearray | memoryview):
        try:
            return bytes(value).decode()
        except UnicodeDecodeError:
            return {"base64": base64.b64encode(value).decode()}
    if hasattr(value, "tolist"):
        return jsonable(value.tolist())
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        # After msgspec has decoded an instance, it would leave out the fields that have taken their defaults.
        fields = {field.name: getattr(value, field.name, msgspec.UNSET) for field in dataclasses.fields(value)}
        return {name: jsonable(item) for name, item in fields.items() if item is not msgspec.UNSET}
    return jsonable(msgspec.to_builtins(value, builtin_types=(bytes, bytearray), enc_hook=_unwrap))


def _unwrap(value: Any) -> Any:
    if hasattr(value, "tolist"):
        return value.tolist()
    if hasattr(value, "model_dump"):
        try:
            return jsonable(value.model_dump())
        except TypeError:  # only pydantic knows the form of some fields, such as a URL
            return value.model_dump(mode="json")
    with suppress(TypeError):
        return decode_plain(pack(value))
    advice = "; to choose the status, return a zcluster.Response" if hasattr(value, "status_code") else ""
    raise TypeError(f"a {type(value).__name__} has no form in JSON{advice}")


def _key_text(key: Any) -> str:
    plain = jsonable(key)
    if isinstance(plain, str):
        return plain
    return msgspec.json.encode(plain).decode()
