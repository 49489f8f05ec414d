"""The cells of the change table, which hold the new values of recent changes. Pure.

A client whose copy is outdated finds the revision of the change in its row, and the new value in that revision's cell.
That spares every reader of a key a round trip after every write. Cells are optional: a change may have none, and a
later change takes its cell. All replicas write the same cells, so a checksum tells whether one is whole.

    [checksum u32][length u32][MessagePack of the change]
"""

import struct
from binascii import crc32
from typing import Final, NamedTuple

import msgspec

CELLS: Final = 4096
CELL_BYTES: Final = 512
_HEAD: Final = struct.Struct("=II")


class Change(NamedTuple):
    """A change of a key. The value None stands for a deletion."""

    revision: int
    key: str
    value: bytes | None


_encode: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder(Change).decode


def cell_offset(revision: int) -> int:
    """Return the position of a revision's cell among all cells, in bytes."""
    return revision % CELLS * CELL_BYTES


def encode_cell(revision: int, key: str, value: bytes | None) -> bytes | None:
    """Return the start of a change's cell, or None if the change does not fit."""
    if value is not None and len(value) > CELL_BYTES:
        return None
    content = _encode((revision, key, value))
    if _HEAD.size + len(content) > CELL_BYTES:
        return None
    return _HEAD.pack(crc32(content), len(content)) + content


def decode_cell(cell: bytes) -> Change | None:
    """Return the change in a cell, or None if the cell is empty, cut short, or being written."""
    if len(cell) != CELL_BYTES:
        return None
    checksum, length = _HEAD.unpack_from(cell)
    content = cell[_HEAD.size : _HEAD.size + length]
    if crc32(content) != checksum:
        return None
    try:
        return _decode(content)
    except msgspec.MsgspecError, UnicodeDecodeError:
        return None
