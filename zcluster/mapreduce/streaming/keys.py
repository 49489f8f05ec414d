"""Keys and values in lines of bytes, and the options of KeyFieldBasedPartitioner and KeyFieldBasedComparator."""

import re
from collections.abc import Sequence
from decimal import Decimal
from typing import Any, Final, NamedTuple

from zcluster.errors import InvalidInput

Record = tuple[bytes, bytes]
"""A key and a value."""

_OPTION: Final = re.compile(
    r"""\s* (?: -(?P<flags>[nr]+)
              | -k\s* (?P<field>[1-9]\d{0,8}) (?:\.(?P<byte>[1-9]\d{0,8}))? (?P<start_flags>[nr]*)
                (?:, (?P<end_field>\d{1,9}) (?:\.(?P<end_byte>\d{1,9}))? (?P<end_flags>[nr]*))?
            ) (?:\s+|\Z)""",
    re.VERBOSE | re.ASCII,
)
_NUMBER: Final = re.compile(rb"-?(?:\d+(?:\.\d*)?|\.\d+)")
_COMPLEMENT: Final = bytes(range(255, -1, -1))


class LineFormat(NamedTuple):
    """The key of a line ends at its `key_fields`-th separator. A line with fewer is all key, and its value is empty."""

    separator: bytes = b"\t"
    key_fields: int = 1

    def parse(self, block: bytes) -> list[Record]:
        """Return the records of whole lines."""
        separator, count = self
        lines = block.split(b"\n")[:-1]
        if count == 1:
            return [line.partition(separator)[::2] for line in lines]
        split_lines = (line.split(separator, count) for line in lines)
        return [(separator.join(fields[:count]), b"".join(fields[count:])) for fields in split_lines]


def format_lines(records: Sequence[Record], separator: bytes) -> bytes:
    """Return a line for each record. As in Hadoop, the separator is written even if the value is empty."""
    return b"\n".join([*map(separator.join, records), b""])


class KeyPart(NamedTuple):
    """One `-k` option. Fields and bytes count from 1; an `end_field` or `end_byte` of 0 means the last."""

    field: int = 1
    byte: int = 1
    end_field: int = 0
    end_byte: int = 0
    flags: str = ""

    def cut(self, key: bytes, separator: bytes) -> bytes:
        """Return this part of a key; it is empty if the key is too short."""
        fields = key.split(separator)

        def offset(field: int) -> int:
            return sum(map(len, fields[: field - 1])) + (field - 1) * len(separator)

        end = len(key)
        if 0 < self.end_field <= len(fields):
            end = offset(self.end_field) + (self.end_byte or len(fields[self.end_field - 1]))
        return key[offset(self.field) + self.byte - 1 : end]

    def order(self, key: bytes, separator: bytes) -> Any:
        """Return a value that sorts as the flags demand. Text that is not a number counts as 0."""
        text = self.cut(key, separator)
        if "n" in self.flags:
            match = _NUMBER.match(text)
            number = Decimal(match[0].decode() if match else 0 if text else "-Infinity")
            return number.copy_negate() if "r" in self.flags else number
        if "r" in self.flags:  # the last character is above every byte, so a text sorts before its prefixes
            return text.translate(_COMPLEMENT).decode("latin-1") + "\u0100"
        return text


class KeyFields(NamedTuple):
    """The parts of a key that decide its partition or its order."""

    parts: tuple[KeyPart, ...]
    separator: bytes

    def select(self, record: Record) -> bytes:
        """Return the joined parts of a record's key, which choose its partition."""
        return b"".join([part.cut(record[0], self.separator) for part in self.parts])

    def order(self, record: Record) -> list[Any]:
        return [part.order(record[0], self.separator) for part in self.parts]


def parse_key_fields(options: str, separator: bytes) -> KeyFields:
    """Parse options like those of sort(1): `-k2,2nr -k1.3`, `-n`, `-r`.

    Raises:
        InvalidInput: An option is not of these forms.
    """
    parts = []
    common_flags = ""
    position = 0
    while options[position:].strip():
        option = _OPTION.match(options, position)
        if option is None:
            raise InvalidInput(
                f"cannot understand the key field options {options!r}; they are -n, -r and -kSTART[,END][n][r], "
                "where START and END are FIELD or FIELD.BYTE, counted from 1, with at most 9 digits"
            )
        if option["flags"]:
            common_flags += option["flags"]
        else:
            start = int(option["field"]), int(option["byte"] or 1)
            end = int(option["end_field"] or 0), int(option["end_byte"] or 0)
            parts.append(KeyPart(*start, *end, option["start_flags"] + (option["end_flags"] or "")))
        position = option.end()
    return KeyFields(tuple(part._replace(flags=part.flags or common_flags) for part in parts or [KeyPart()]), separator)
