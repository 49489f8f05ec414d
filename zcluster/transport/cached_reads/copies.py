"""A client's copies of read results, and the rule that decides whether one is still valid. Pure.

    find  --> valid: the result
          --> outdated, and the new value is in a cell: that value
          --> else: prepare --> an ordinary linearizable read --> keep

There is no lock. Every step leaves the copies valid, so threads and signal handlers may use them at any moment.
"""

from collections.abc import Callable
from typing import Any, Final

import msgspec

from zcluster.base import wire
from zcluster.transport.cached_reads.cells import CELL_BYTES, cell_offset, decode_cell
from zcluster.transport.cached_reads.table import (
    CELLS_OFFSET,
    LISTED_PREFIX,
    LISTED_ROW,
    RETIRED,
    ROW_BYTES,
    highest_revision,
    row_of,
)

BYTES_MAX: Final = 32 << 20
"""The size of all copies of one client."""
COPY_BYTES: Final = 400
"""The memory that one copy takes, without its key and its value."""
PAIR_BYTES: Final = 100
"""The memory that one pair of a listing takes, without its key and its value."""

ReadOp = tuple[Any, ...]
"""A read-only operation, as `zcluster.base.wire` defines it."""
REVISION_READ: Final[ReadOp] = (wire.OP_INDEX,)
"""The read of the store's revision. A client makes it once under each table, before it can use the cells."""
ReadBytes = Callable[[int, int], bytes]
"""Returns this many bytes of the table from this offset on, or fewer if the table was cut short."""


class Copy(msgspec.Struct, gc=False):
    """The result of a read, with the state of its row before that read.

    Attributes:
        offset: The position of the row in the table.
        row: The row as it was when the copy was last found valid.
        revision: The result includes all changes up to this one.
        result: The result in the wire's form. It is shared, so nothing may change it.
    """

    offset: int
    row: bytes
    revision: int
    size_bytes: int = 0
    result: Any = None


class Copies:
    """The copies that were made under one table.

    They are kept in two generations. When the newer one has half of `bytes_max`, the older one is dropped. A copy that
    is used moves to the newer one, so those that are dropped have not been used lately.

    Attributes:
        needs_revision: Whether the next read that is sent should be preceded by a REVISION_READ.
    """

    def __init__(self, read_bytes: ReadBytes, bytes_max: int = BYTES_MAX) -> None:
        self._read_bytes = read_bytes
        self._generation_bytes_max = bytes_max // 2
        self._newer: dict[ReadOp, Copy] = {}
        self._older: dict[ReadOp, Copy] = {}
        self._newer_bytes = 0
        self._cells_after = RETIRED  # only the cells of later revisions may be used
        self.needs_revision = False

    def find(self, op: ReadOp) -> Copy | None:
        """Return the copy of a read's result if it is valid now, and otherwise None."""
        copy = self._newer.get(op)
        if copy is None:
            copy = self._older.pop(op, None)
            if copy is None:
                return None
            self._store(op, copy)
        row = self._read_bytes(ROW_BYTES, copy.offset)
        if row == copy.row:
            return copy
        revision = highest_revision(row)
        if revision > copy.revision:
            return self._renew_from_cell(op, Copy(copy.offset, row, revision))
        # Followers enter a change later than the leader, and that does not outdate a copy which includes it.
        if not self._is_steady(row, copy.offset):
            return None
        copy.row = row
        return copy

    def _renew_from_cell(self, op: ReadOp, copy: Copy) -> Copy | None:
        """Fill in and keep a new copy, if the last change of its row is that of its key, and has a cell."""
        if op[0] == wire.OP_LIST:
            return None
        if self._cells_after == RETIRED:
            self.needs_revision = True
        if copy.revision <= self._cells_after:
            return None
        change = decode_cell(self._read_bytes(CELL_BYTES, CELLS_OFFSET + cell_offset(copy.revision)))
        if change is None or change.revision != copy.revision or change.key != op[1]:
            return None
        if not self._is_steady(copy.row, copy.offset):  # the same transaction may have changed the key again
            return None
        if op[0] == wire.OP_GET:
            self.keep(op, copy, change.value)
        elif change.value is None:
            self.keep(op, copy, [0, None])
        else:
            self.keep(op, copy, [change.revision, change.value])
        return copy

    def keep_revision(self, result: list[int]) -> None:
        """Take the result of a linearizable REVISION_READ that was sent after the table had been opened.

        A replica that lags may write the cell of an old change into a new table, whose rows lack the changes that were
        made before it existed. So only cells after this revision are used.
        """
        _, self._cells_after = result
        self.needs_revision = False

    def prepare(self, op: ReadOp) -> Copy | None:
        """Look at the row of a read that is about to be sent.

        Returns:
            A copy without a result, for `keep`. None if the table cannot vouch for this read.
        """
        number = _row_of_read(op)
        if number is None:
            return None
        offset = number * ROW_BYTES
        row = self._read_bytes(ROW_BYTES, offset)
        revision = highest_revision(row)
        if revision == RETIRED or not self._is_steady(row, offset):
            return None
        return Copy(offset, row, revision)

    def keep(self, op: ReadOp, copy: Copy, result: Any) -> None:
        """Keep the result of a linearizable read that was sent after `prepare` had returned `copy`."""
        copy.result = result
        copy.size_bytes = COPY_BYTES + len(op[1]) + _result_bytes(op, result)
        if copy.size_bytes <= self._generation_bytes_max // 4:  # a larger one would push out too many others
            self._store(op, copy)

    def _store(self, op: ReadOp, copy: Copy) -> None:
        replaced = self._newer.get(op)
        added_bytes = copy.size_bytes
        if replaced is not None:
            added_bytes -= replaced.size_bytes
        if self._newer_bytes + added_bytes > self._generation_bytes_max:
            self._older = self._newer
            self._newer = {}
            self._newer_bytes = 0
            added_bytes = copy.size_bytes
        self._newer_bytes += added_bytes
        self._newer[op] = copy

    def _is_steady(self, row: bytes, offset: int) -> bool:
        """Return whether a second look shows the same row. A kernel need not copy a slot in one piece."""
        return self._read_bytes(ROW_BYTES, offset) == row


def _row_of_read(op: ReadOp) -> int | None:
    """Return the row that every change of a read's result raises, or None if there is no such row."""
    if op[0] in (wire.OP_GET, wire.OP_GET_META):
        return row_of(op[1])
    if op[0] == wire.OP_LIST and op[1].startswith(LISTED_PREFIX):
        return LISTED_ROW
    return None


def _result_bytes(op: ReadOp, result: Any) -> int:
    if op[0] == wire.OP_LIST:
        keys_and_values, _ = result
        return sum(map(len, keys_and_values)) + PAIR_BYTES * len(keys_and_values) // 2
    value = result
    if op[0] == wire.OP_GET_META:
        _, value = result
    return len(value or b"")
