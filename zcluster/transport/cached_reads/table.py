"""The layout of the change table. Pure.

    row 0 .. KEY_ROWS - 1    the keys whose hash leads there
    row KEY_ROWS             all keys that start with LISTED_PREFIX, taken together
    cells                    the new values of recent changes; see `cells`

A row has one slot for each possible node, so every slot has a single writer and needs no lock. A slot holds the
revision of the last change that its node has applied to a key of the row. It never decreases.

The layout and the hash are part of cluster version 7: replicas and clients of different releases share one table.
"""

import struct
from array import array
from binascii import crc32
from collections.abc import Callable, Sequence
from typing import Final

from zcluster.transport.cached_reads.cells import CELL_BYTES, CELLS, encode_cell

SINCE_VERSION: Final = 7
"""The cluster version from which on every replica writes the table."""
KEY_ROWS: Final = 16_384
LISTED_ROW: Final = KEY_ROWS
ROWS: Final = KEY_ROWS + 1
COLUMNS: Final = 9
_ROW: Final = struct.Struct(f"={COLUMNS}Q")
ROW_BYTES: Final = _ROW.size
CELLS_OFFSET: Final = ROWS * ROW_BYTES
TABLE_BYTES: Final = CELLS_OFFSET + CELLS * CELL_BYTES
RETIRED: Final = (1 << 64) - 1
"""Fills a column of a table that a replica has left. It is higher than every revision."""
LISTED_PREFIX: Final = "zcluster/service/"
"""The keys of service discovery. Only listings of these keys can be kept as copies."""


def row_of(key: str) -> int:
    """Return the number of a key's row. It is the same in every process."""
    return crc32(key.encode()) % KEY_ROWS


def highest_revision(row: bytes) -> int:
    """Return the highest slot of a row. A row that was cut short counts as RETIRED."""
    if len(row) != ROW_BYTES:
        return RETIRED
    highest: int = max(_ROW.unpack(row))
    return highest


class Column:
    """The slots that one node writes, and its access to the cells.

    Args:
        table: The TABLE_BYTES of a table, writable.
        number: The node's column, from 0 to COLUMNS - 1.

    Attributes:
        fence: Makes earlier stores visible before later ones. None if the processor keeps their order anyway.
    """

    def __init__(self, table: memoryview, number: int) -> None:
        self._slots = table[:CELLS_OFFSET].cast("Q")[number::COLUMNS]
        self._cells = table[CELLS_OFFSET:]
        self.fence: Callable[[], None] | None = None

    def raise_keys(self, keys: Sequence[str], after_revision: int) -> None:
        """Enter the changes that follow a revision. `keys` has the key of each change, oldest first."""
        slots = self._slots
        revision = after_revision
        for key in keys:
            revision += 1
            slots[crc32(key.encode()) % KEY_ROWS] = revision  # `row_of`, without the cost of a call
        if LISTED_PREFIX in "".join(keys):  # a match inside a key costs readers only a round trip
            slots[LISTED_ROW] = revision

    def raise_all(self, revision: int) -> None:
        """Enter a revision for all keys at once."""
        self._slots[:] = array("Q", [revision]) * ROWS

    def write_cells(self, keys: Sequence[str], values: Sequence[bytes | None], after_revision: int) -> None:
        """Offer clients the small values of the changes that follow a revision. This shows them, as a reply does."""
        if self.fence is not None:
            self.fence()
        cells = self._cells
        revision = after_revision
        for key, value in zip(keys, values, strict=True):
            revision += 1
            cell = encode_cell(revision, key, value)
            if cell is not None:
                offset = revision % CELLS * CELL_BYTES  # `cell_offset`, without the cost of a call
                cells[offset : offset + len(cell)] = cell
