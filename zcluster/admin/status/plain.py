"""The base classes of status records, and their conversion to the values that JSON has.

A record's fields are its JSON, and `--json` fields are released: rename or remove none.
"""

import base64
import math
from collections.abc import Mapping
from datetime import date, time
from typing import Any, ClassVar, Self

import msgspec

from zcluster.errors import Conflict

Json = dict[str, Any]
"""A JSON object on its way to a terminal, a page or a user's program. Our own logic reads records instead."""


class Record(msgspec.Struct):
    """A record whose JSON may be flatter than its fields.

    The fields of each part that INLINED names appear among the record's own, and replace earlier ones of the same name.
    A part that is None adds nothing.
    """

    INLINED: ClassVar[tuple[str, ...]] = ()


class Reply(msgspec.Struct, kw_only=True):
    """A message from another process, which may be of another release.

    A field that some release does not send needs a default. The JSON of a reply is `sent`, the message as it came, so
    it has the fields that this release does not know, and lacks those that the sender did not know.
    """

    sent: Json = {}

    @classmethod
    def read(cls, sent: Mapping[str, Any]) -> Self:
        """Check and convert a decoded message.

        Raises:
            Conflict: A field is missing or has another type, as in a message from an incompatible release.
        """
        try:
            return msgspec.convert({**sent, **cls._read_parts(sent), "sent": sent}, cls)
        except msgspec.ValidationError as error:
            sender = sent.get("name", "the supervisor")
            raise Conflict(f"the status of {sender} cannot be read ({error}); use the zcluster that runs it") from None

    @classmethod
    def _read_parts(cls, sent: Mapping[str, Any]) -> Mapping[str, object]:
        """Return the fields that are replies themselves."""
        return {}


def plain(value: object) -> Any:
    """Convert a record, or a job's argument or result, to values that JSON has. Fields that are UNSET are left out.

    >>> plain({1: (b"hi", float("nan")), "day": date(2030, 1, 2)})
    {'1': ['aGk=', 'nan'], 'day': '2030-01-02'}
    """
    if isinstance(value, str | int | None):
        return value
    if isinstance(value, float):
        return value if math.isfinite(value) else str(value)
    if isinstance(value, Reply):
        return dict(value.sent)
    if isinstance(value, msgspec.Struct):
        return _plain_struct(value)
    if isinstance(value, Mapping):
        return {str(plain(key)): plain(item) for key, item in value.items()}
    if isinstance(value, tuple) and hasattr(value, "_asdict"):
        return plain(value._asdict())
    if isinstance(value, list | tuple):
        return [plain(item) for item in value]
    if isinstance(value, bytes):
        return base64.b64encode(value).decode()
    return value.isoformat() if isinstance(value, date | time) else str(value)


def _plain_struct(record: msgspec.Struct) -> Json:
    inlined = record.INLINED if isinstance(record, Record) else ()
    fields: Json = {}
    for name, value in zip(record.__struct_encode_fields__, msgspec.structs.astuple(record), strict=True):
        if name in inlined:
            fields |= plain(value) or {}
        elif value is not msgspec.UNSET:
            fields[name] = plain(value)
    return fields
