"""A client's side of the table's file: it opens the file, and drops its copies when another file takes the name.

Rows are read with `pread`, from the same pages that the replicas have mapped. A mapping would be a microsecond faster,
but would kill the program with SIGBUS if the file were cut short.
"""

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from zcluster.base.permissions import owner_of
from zcluster.host.guest.unfaked import os
from zcluster.host.platform.clock import monotonic_ns
from zcluster.transport import liveness
from zcluster.transport.cached_reads import table_file
from zcluster.transport.cached_reads.copies import REVISION_READ, Copies, Copy, ReadOp
from zcluster.transport.cached_reads.table import TABLE_BYTES
from zcluster.transport.cached_reads.table_file import CONFIRM_EVERY_NS, TRAILER_BYTES

Keep = Callable[[Any], None]
"""Takes the result of a read, to keep it as a copy."""


class _OpenTable:
    """One file and the copies that were made under it. The file is closed when the last thread has dropped this object.

    Raises:
        OSError: The file cannot be opened or read.
        ValueError: The file is not a table of this cluster's owner and this kernel.
    """

    _descriptor = -1

    def __init__(self, cluster: Path, cluster_id: str) -> None:
        self.cluster_id = cluster_id
        self.forks = liveness.forks
        self.confirmed_at = monotonic_ns()
        self._path = f"{cluster}/{table_file.relative_path(cluster_id)}"
        self._descriptor = os.open(self._path, os.O_RDONLY | table_file.OPEN_FLAGS)
        self._status = os.fstat(self._descriptor)
        if not table_file.is_table(self._status, owner_of(cluster)):
            raise ValueError("not a table")
        if os.pread(self._descriptor, TRAILER_BYTES, TABLE_BYTES) != table_file.trailer():
            raise ValueError("the table of another kernel")
        self.copies = Copies(partial(os.pread, self._descriptor))

    def confirm(self) -> bool:
        """Return whether the file still has the table's name, and if so trust it for a while longer."""
        now = monotonic_ns()
        try:
            status = os.stat(self._path)
        except OSError:
            return False
        if not table_file.is_still(status, self._status):
            return False
        self.confirmed_at = now
        return True

    def __del__(self, close: Callable[[int], None] = os.close) -> None:
        # A forked child may have closed its descriptors and reused their numbers. At exit, the module may be cleared.
        if self._descriptor >= 0 and liveness and self.forks == liveness.forks:
            close(self._descriptor)


class TableReader:
    """The copies of one client. Any thread may use them. A forked child starts without copies.

    Where the table is missing or unreadable, nothing is found and nothing is kept.
    """

    def __init__(self, cluster: Path) -> None:
        self._cluster = cluster
        self._table: _OpenTable | None = None
        self._closed = False

    def find(self, op: ReadOp) -> Copy | None:
        """Return the copy of a read's result if it is valid now, and otherwise None."""
        table = self._table
        if table is None:
            return None
        # A test library may have frozen the clock or set it back. Then every read confirms the name.
        is_recent = 0 < monotonic_ns() - table.confirmed_at < CONFIRM_EVERY_NS
        if table.forks == liveness.forks and (is_recent or table.confirm()):
            try:
                return table.copies.find(op)
            except OSError:
                pass
        self._table = None
        return None

    @property
    def needs_revision(self) -> bool:
        """See `Copies.needs_revision`."""
        table = self._table
        return table is not None and table.copies.needs_revision

    def prepare(self, op: ReadOp, cluster_id: str) -> Keep | None:
        """Look at the table before a linearizable read is sent to the cluster with this id.

        Returns:
            The function that keeps the read's result, or None if it cannot be kept.
        """
        table = self._table
        try:
            if table is None or table.cluster_id != cluster_id or table.forks != liveness.forks:
                table = self._open(cluster_id)
            if op == REVISION_READ:
                return table.copies.keep_revision
            copy = table.copies.prepare(op)
            if copy is None and not table.confirm():  # retired, and a new file may have the name already
                table = self._open(cluster_id)
                copy = table.copies.prepare(op)
        except OSError, ValueError:
            return None
        if copy is None:
            return None
        return partial(table.copies.keep, op, copy)

    def _open(self, cluster_id: str) -> _OpenTable:
        """Drop all copies, and open the file that has the table's name.

        Raises:
            OSError: The file cannot be opened or mapped.
            ValueError: The file holds no usable table.
        """
        self._table = None
        table = self._table = _OpenTable(self._cluster, cluster_id)
        if self._closed:  # checked last, because another thread may close the client meanwhile
            self._table = None
        return table

    def close(self) -> None:
        """Drop all copies, and keep no more."""
        self._closed = True
        self._table = None
