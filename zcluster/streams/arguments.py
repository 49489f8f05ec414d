"""Checks of the arguments of a stream's methods, which raise WrongType, InvalidInput or TooLarge."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime
from types import EllipsisType
from typing import TYPE_CHECKING, Any, Final

from zcluster.client.kv.pipeline import Operations
from zcluster.client.requests import text
from zcluster.errors import InvalidInput, TooLarge, WrongType
from zcluster.machines.streams.jumps import Bookmark
from zcluster.machines.streams.operations import NAME_BYTES_MAX, NUMBER_MAX, PAYLOAD_BYTES_MAX
from zcluster.machines.streams.records import NewRecords, RetentionChange

if TYPE_CHECKING:
    from zcluster.streams.backend import StreamBackend

SECONDS_MAX: Final = 1e12
VALUE_HEADER_BYTES: Final = 2
"""The least that encoding adds to a value."""

Item = bytes | tuple[str | None, bytes]
"""A record to append: a value, or a key and a value."""


def checked_name(name: object, what: str = "a stream's name") -> str:
    plain = text(name, what)
    if not plain or not plain.isprintable() or len(plain.encode()) > NAME_BYTES_MAX:
        raise InvalidInput(f"{what} must be printable text of 1 to {NAME_BYTES_MAX} bytes, not {plain[:300]!r}")
    return plain


def checked_number(number: object, what: str, least: int = 0) -> int:
    if isinstance(number, bool) or not isinstance(number, int):
        raise WrongType(f"{what} must be a whole number, not {type(number).__name__}")
    if not least <= number <= NUMBER_MAX:
        raise InvalidInput(f"{what} must be from {least} to {NUMBER_MAX}, not {number}")
    return int(number)


def checked_expect(expect: object) -> int | None:
    """Check the offset at which an append expects the stream to end, if one is given."""
    if expect is None:
        return None
    return checked_number(expect, "expect")


def checked_seconds(seconds: object, what: str) -> float:
    """Check a duration of 0 or more. Infinity becomes a very long time."""
    if isinstance(seconds, bool) or not isinstance(seconds, int | float):
        raise WrongType(f"{what} must be a number of seconds, not {type(seconds).__name__}")
    if not seconds >= 0:
        raise InvalidInput(f"{what} must be 0 or more seconds, not {seconds}")
    return min(seconds, SECONDS_MAX)


def checked_start(start: object) -> int | datetime | None:
    """Check where a read starts. A time without a time zone is local time, as for `datetime.timestamp`."""
    if start is None:
        return None
    if isinstance(start, datetime):
        try:
            if start.utcoffset() is None:
                return start.astimezone()
            return start
        except ValueError, OverflowError, OSError:
            raise InvalidInput(f"start: {start} cannot be read as local time; give it a time zone") from None
    if isinstance(start, bool) or not isinstance(start, int):
        raise WrongType(f"start must be an offset, a datetime or None, not {type(start).__name__}")
    return checked_number(start, "start")


def checked_position(position: str) -> Bookmark:
    bookmark = Bookmark.parse(position)
    if bookmark is None:
        raise InvalidInput(f"start: {position[:60]!r} is not a reader's `position`; pass an offset as an int")
    return bookmark


def checked_transaction(transaction: object) -> Operations:
    if not isinstance(transaction, Operations):
        raise WrongType(f"transaction must come from kv.transaction(), not be a {type(transaction).__name__}")
    return transaction


def checked_retention(
    max_age: float | EllipsisType | None, max_bytes: int | EllipsisType | None, until_consumed: bool | EllipsisType
) -> RetentionChange:
    """Check the arguments that change a stream's retention. `...` leaves a setting alone, and None lifts a limit."""
    change = RetentionChange()
    if max_age is not ...:
        change["max_age"] = None if max_age is None else checked_seconds(max_age, "max_age")
        if max_age == 0:
            raise InvalidInput("max_age must be above 0 seconds, or None for no limit")
    if max_bytes is not ...:
        change["max_bytes"] = None if max_bytes is None else checked_number(max_bytes, "max_bytes", least=1)
    if until_consumed is not ...:
        if type(until_consumed) is not bool:
            raise WrongType(f"until_consumed must be True or False, not {until_consumed!r}")
        change["until_consumed"] = until_consumed
    return change


def checked_record(key: object, value: object, backend: StreamBackend) -> NewRecords:
    """Check one record's key, value and size, and return it as a batch of one."""
    plain_key, plain_value = _checked_pair(key, value, backend)
    if plain_key is None:
        return NewRecords(None, [plain_value])
    return NewRecords([plain_key], [plain_value])


def checked_records(records: Iterable[Item], backend: StreamBackend) -> NewRecords:
    """Check a batch, and stop reading it once it is certainly too large for one append.

    The usual batches, lists of plain values or plain pairs, take no Python code for each record.
    """
    if isinstance(records, str | bytes | bytearray | Mapping) or not isinstance(records, Iterable):
        raise WrongType(f"append_all takes a list of values or of (key, value) pairs, not {type(records).__name__}")
    bytes_max = backend.record_bytes_max
    if isinstance(records, list | tuple):
        plain = _plain_batch(records, bytes_max)
        if plain is not None:
            return plain
    keys: list[str | None] = []
    values: list[bytes] = []
    size_bytes = 0
    for item in records:
        if type(item) is bytes and len(item) <= bytes_max:
            key = None
            value = item
        elif isinstance(item, tuple) and len(item) == 2:
            key, value = _checked_pair(item[0], item[1], backend)
        else:
            key, value = _checked_pair(None, item, backend)
        size_bytes += VALUE_HEADER_BYTES + len(value) + len(key or "")
        if size_bytes > PAYLOAD_BYTES_MAX and values:
            raise TooLarge(
                f"one append holds at most {PAYLOAD_BYTES_MAX} bytes, and the first {len(values) + 1} of these records "
                "exceed that; nothing was appended. Split them among several calls"
            )
        keys.append(key)
        values.append(value)
    if keys.count(None) == len(keys):
        return NewRecords(None, values)
    return NewRecords(keys, values)


def _plain_batch(items: Sequence[Any], bytes_max: int) -> NewRecords | None:
    """Return a batch of plain values or plain pairs that is within the limits, or None for any other."""
    room_bytes = PAYLOAD_BYTES_MAX - VALUE_HEADER_BYTES * len(items)
    types = set(map(type, items))
    if types <= {bytes} and max(map(len, items), default=0) <= bytes_max and sum(map(len, items)) <= room_bytes:
        return NewRecords(None, list(items))
    if types == {tuple} and room_bytes >= 0 and set(map(len, items)) == {2}:
        keys, values = map(list, zip(*items, strict=True))
        if _are_plain(keys, values, bytes_max) and sum(map(len, keys)) + sum(map(len, values)) <= room_bytes:
            return NewRecords(keys, values)
    return None


def _are_plain(keys: list[Any], values: list[Any], bytes_max: int) -> bool:
    """Return whether all keys are ASCII strings, all values are bytes, and no record can exceed `bytes_max`."""
    if set(map(type, keys)) != {str} or set(map(type, values)) != {bytes} or not all(map(str.isascii, keys)):
        return False
    return max(map(len, keys)) + max(map(len, values)) <= bytes_max


def _checked_pair(key: object, value: object, backend: StreamBackend) -> tuple[str | None, bytes]:
    if not isinstance(value, bytes):
        raise WrongType(f"a record's value must be bytes, not {type(value).__name__}")
    plain_key = None
    size_bytes = len(value)
    if key is not None:
        plain_key = text(key, "a record's key")
        size_bytes += len(plain_key.encode())
    if size_bytes > backend.record_bytes_max:
        backend.check_record_size(size_bytes)
    return plain_key, bytes(value)
