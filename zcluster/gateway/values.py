"""Values as JSON: stored bytes, the arguments that callers send, and the results that they get. Pure."""

import base64
from typing import Any, Final

import msgspec
from msgspec import UNSET, UnsetType, field

from zcluster.gateway.problems import invalid
from zcluster.jobs.packing import MARK
from zcluster.services.http_calls import DEPTH_MAX
from zcluster.services.results import JSON_ATOMS, jsonable

__all__ = ["DEPTH_MAX", "Arguments", "Input", "WithValue", "check_plain", "decoded_bytes", "jsonable", "value_fields"]

_OBJECT_BYTES: Final = {b"[": 96, b"{": 200, b",": 40, b":": 48, b'"': 28}
"""About the most memory that each of these marks stands for in decoded JSON."""
_SHORT_BYTES: Final = 512


class Input(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """A part of a request. A misspelt field is an error."""


class WithValue(Input, kw_only=True):
    """Bytes in a request: text in `value`, or any bytes in `value_base64`."""

    value: str | UnsetType = UNSET
    value_base64: bytes | UnsetType = UNSET

    def data(self) -> bytes:
        """Return the bytes.

        Raises:
            Problem: Both fields are set, or neither.
        """
        if self.value is not UNSET and self.value_base64 is UNSET:
            return self.value.encode()
        if self.value is UNSET and self.value_base64 is not UNSET:
            return self.value_base64
        raise invalid("give either `value` or `value_base64`")


class Arguments(Input, kw_only=True):
    """The arguments of a call."""

    args: list[Any] = field(default_factory=list)
    kwargs: dict[str, Any] = field(default_factory=dict)


def value_fields(value: bytes | None) -> dict[str, Any]:
    """Return the field that carries stored bytes in an answer.

    >>> value_fields(b"tea"), value_fields(b"\\xff")
    ({'value': 'tea'}, {'value_base64': '/w=='})
    """
    if value is None:
        return {"value": None}
    try:
        return {"value": value.decode()}
    except UnicodeDecodeError:
        return {"value_base64": base64.b64encode(value).decode()}


def decoded_bytes(text: bytes) -> int:
    """Estimate the memory that JSON takes once it is decoded, without decoding it. Marks in strings count too."""
    if len(text) <= _SHORT_BYTES:
        return 100 * len(text)
    width = 1 if text.isascii() and b"\\u" not in text else 4  # one wide character widens its whole string
    return width * len(text) + sum(size_bytes * text.count(mark) for mark, size_bytes in _OBJECT_BYTES.items())


def check_plain(*values: Any) -> None:
    """Refuse JSON that is nested too deeply, or that has the key by which stored jobs mark their own notes.

    Raises:
        Problem: The value has a reserved key, or is nested too deeply.
    """
    level = list(values)
    for _ in range(DEPTH_MAX + 1):
        inner: list[Any] = []
        for value in level:
            if type(value) is list:
                inner.extend(value)
            elif type(value) is dict:
                if MARK in value:
                    raise invalid(f"the key {MARK!r} is reserved")
                inner.extend(value.values())
        if JSON_ATOMS.issuperset(map(type, inner)):
            return
        level = inner
    raise invalid(f"a value is nested more than {DEPTH_MAX} levels deep")
