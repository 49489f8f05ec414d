"""The change table of a simulated cluster: its memory, and the life of its file.

Replicas and clients run the production code of `cached_reads` on this memory. This module stands in for the two
modules that handle the file, `cached_reads.writer` and `cached_reads.reader`, and follows their rules:

    a replica asks for its column    the file is created if it is missing, unless that is impossible
    a replica starts                 it retires and removes the file; clients learn of that only from the rows
    the file is deleted              clients notice at once, which stands for the time that real replicas wait for them
    the power fails                  the file is gone

A restored cluster has another file. Processes that run older code never touch the file.
"""

from zcluster.transport.cached_reads.table import RETIRED, TABLE_BYTES, Column


class Table:
    """The contents of one file.

    Attributes:
        is_deleted: The file has lost its name without being retired.
    """

    def __init__(self) -> None:
        self.is_deleted = False
        self._memory = memoryview(bytearray(TABLE_BYTES))

    def column(self, number: int) -> Column:
        return Column(self._memory, number)

    def read_bytes(self, size_bytes: int, offset: int) -> bytes:
        return bytes(self._memory[offset : offset + size_bytes])


class TableFile:
    """The name under which a cluster's replicas and clients find the table.

    Attributes:
        table: The table that has the name now, if any.
        can_be_created: False while a fault, such as a full disk, prevents a new file.
    """

    def __init__(self) -> None:
        self.table: Table | None = None
        self.can_be_created = True

    def delete(self) -> None:
        """Remove the file without retiring it, as another program or a power failure does."""
        if self.table is not None:
            self.table.is_deleted = True
            self.table = None


class SimulatedTableWriter:
    """The table's file, as one process sees it. Creating the writer retires and removes an earlier table.

    Args:
        column_number: The process's column. None means that all are taken, because a world may run more nodes than a
            real cluster can have. Such a process cannot write any table, and so removes it.
    """

    def __init__(self, file: TableFile, column_number: int | None) -> None:
        self.column_number = column_number
        self._file = file
        self._table: Table | None = None
        self._column: Column | None = None
        if column_number is None:
            file.delete()
        elif file.table is not None:
            file.table.column(column_number).raise_all(RETIRED)
            file.table = None

    def column(self) -> Column | None:
        """Return this process's column in the table that clients read now, or None if there is no table."""
        file = self._file
        if self.column_number is None:
            file.delete()
            return None
        if file.table is None and file.can_be_created:
            file.table = Table()
        if file.table is not self._table:
            self._table = file.table
            self._column = None
            if file.table is not None:
                self._column = file.table.column(self.column_number)
        return self._column
