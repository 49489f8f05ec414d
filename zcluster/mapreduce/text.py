"""The part files of Python jobs: a line for each key, with the key and the value as JSON and a tab between them."""

import dataclasses
import json
from collections.abc import Mapping, Sequence, Set
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from fractions import Fraction
from pathlib import PurePath
from typing import Any, Final
from uuid import UUID

from zcluster.errors import WrongType


def _simplified(value: Any) -> Any:
    """Convert a value that JSON lacks.

    Raises:
        TypeError: The value has no form in JSON.
    """
    kind = type(value)
    if isinstance(value, date | time):
        return value.isoformat()
    if isinstance(value, timedelta):
        return value.total_seconds()
    if isinstance(value, Enum):
        return value.value
    if isinstance(value, Decimal | Fraction | UUID | PurePath) or kind.__module__ == "ipaddress":
        return str(value)
    if dataclasses.is_dataclass(kind):
        return {field.name: getattr(value, field.name) for field in dataclasses.fields(kind)}
    if kind.__module__ == "numpy" and type(plain := value.tolist()) is not kind:
        return plain
    if isinstance(value, Mapping):
        return dict(value)
    if isinstance(value, Set):
        return sorted(value, key=_encode)
    if isinstance(value, Sequence) and not isinstance(value, bytes | bytearray | memoryview):
        return list(value)
    raise TypeError(f"JSON has no {kind.__name__}")


_encode: Final = json.JSONEncoder(ensure_ascii=False, default=_simplified).encode


def format_line(key: Any, value: Any) -> bytes:
    """Return the line of a part file for a key and its result: both as JSON, with a tab between.

    Raises:
        WrongType: The key or the result has no form in JSON.
    """
    try:
        line = f"{key if type(key) is int else _encode(key)}\t{value if type(value) is int else _encode(value)}\n"
    except (TypeError, ValueError) as error:
        raise WrongType(
            f"a key or its result cannot be written to the output directory ({error}): convert it to strings, numbers, "
            "lists or dictionaries, or leave out output= and write the result in a format of your own"
        ) from None
    return line.encode("utf-8", "backslashreplace")  # which is also JSON's escape for a lone surrogate
