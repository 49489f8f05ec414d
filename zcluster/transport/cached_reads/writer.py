"""A replica's side of the table's file: it replaces the file at its start, and then follows the file's name.

The rule is that a replica shows a change only after it has entered it into the file that has the name, or has seen
that no file has the name. Without a file, as on a full disk, clients make ordinary reads. Each batch of writes
then waits CONFIRM_EVERY_NS, because a file of another replica may have come and gone since the last look.
"""

import mmap
import os
import stat
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NamedTuple

from zcluster.base.types import SECOND, Nanoseconds
from zcluster.config import ClusterSpec
from zcluster.errors import StorageError
from zcluster.host import platform
from zcluster.host.platform.clock import monotonic_ns
from zcluster.transport.cached_reads import table_file
from zcluster.transport.cached_reads.table import (
    CELLS_OFFSET,
    COLUMNS,
    RETIRED,
    ROW_BYTES,
    TABLE_BYTES,
    Column,
    highest_revision,
)
from zcluster.transport.cached_reads.table_file import CONFIRM_EVERY_NS, FILE_BYTES

CREATE_EVERY_NS: Final[Nanoseconds] = SECOND
"""The pause after a failure to create the file."""


class _Mapped(NamedTuple):
    """A table in this process's memory. Dropping the record unmaps it."""

    status: os.stat_result
    memory: mmap.mmap
    column: Column


class TableWriter:
    """The table's file, as one run of one replica sees it. Create it while holding the node's data directory.

    Args:
        log: Writes a line to the node's log.

    Raises:
        StorageError: An earlier table cannot be removed.
    """

    def __init__(self, spec: ClusterSpec, node: str, log: Callable[[str], None]) -> None:
        self._column_number = int(node.removeprefix("n")) - 1
        assert 0 <= self._column_number < COLUMNS, f"the change table has no column for {node}"
        self._cluster = spec.path
        self._directory = os.open(spec.path, os.O_RDONLY | os.O_DIRECTORY)  # it stays ours if it is renamed
        self._path = table_file.relative_path(spec.cluster_id)
        self._log = log
        self._mapped: _Mapped | None = None
        self._create_at: Nanoseconds = 0
        if self._stat() is not None:
            with suppress(OSError, ValueError):
                self._mapped = self._map()
            self._leave()
            self._remove()

    def column(self) -> Column | None:
        """Return this node's column in the table that clients read now, or None if there is no table.

        Raises:
            StorageError: A table exists that can be neither written nor removed.
        """
        status = self._stat()
        mapped = self._mapped
        if mapped is not None and status is not None and table_file.is_still(status, mapped.status):
            return mapped.column
        self._leave()
        if status is None:
            self._create()
        self._mapped = self._map_or_remove()
        time.sleep(CONFIRM_EVERY_NS / SECOND)  # until no client trusts a file that has lost the name
        if self._mapped is None:
            return None
        return self._mapped.column

    def _stat(self) -> os.stat_result | None:
        """Return the status of the file that has the table's name, or None if there is none."""
        try:
            return os.stat(self._path, dir_fd=self._directory, follow_symlinks=False)
        except FileNotFoundError, NotADirectoryError:
            return None
        except OSError as error:
            raise self._unusable(error) from None

    def _map(self) -> _Mapped:
        """Map the file that has the table's name.

        Raises:
            OSError: It cannot be opened or mapped.
            ValueError: It is not a table, or a replica has retired it.
        """
        descriptor = os.open(self._path, os.O_RDWR | table_file.OPEN_FLAGS, dir_fd=self._directory)
        try:
            status = os.fstat(descriptor)
            if not table_file.is_table(status, os.geteuid()):
                raise ValueError("it has the wrong size, kind or owner")
            if highest_revision(os.pread(descriptor, ROW_BYTES, CELLS_OFFSET - ROW_BYTES)) == RETIRED:
                raise ValueError("a node has left it")
            memory = mmap.mmap(descriptor, FILE_BYTES)
        finally:
            os.close(descriptor)
        column = Column(memoryview(memory)[:TABLE_BYTES], self._column_number)
        if platform.REORDERS_STORES:
            column.fence = platform.fence
        return _Mapped(status, memory, column)

    def _map_or_remove(self) -> _Mapped | None:
        """Map the file that has the table's name. Remove one that cannot be mapped, so that no client relies on it."""
        try:
            return self._map()
        except FileNotFoundError, NotADirectoryError:
            return None
        except (OSError, ValueError) as error:
            if self._stat() is not None:
                self._log(f"removing {self._path}, which cannot be used: {error}")
                self._remove()
            return None

    def _leave(self) -> None:
        """Retire the mapped table, which ends all copies that were made under it."""
        mapped = self._mapped
        self._mapped = None
        if mapped is not None and mapped.memory.size() >= FILE_BYTES:  # a store beyond the end would raise SIGBUS
            mapped.column.raise_all(RETIRED)

    def _remove(self) -> None:
        try:
            os.unlink(self._path, dir_fd=self._directory)
        except FileNotFoundError:
            return
        except OSError as error:
            raise self._unusable(error) from None

    def _create(self) -> None:
        """Give a new table the name, unless another replica is faster. The file appears complete or not at all."""
        now = monotonic_ns()
        if now < self._create_at:
            return
        directory = self._directory
        temporary = f"{self._path}.{self._column_number}"
        try:
            with suppress(FileNotFoundError):  # left by a run that was killed here
                os.unlink(temporary, dir_fd=directory)
            self._write_empty_table(temporary)
            with suppress(FileExistsError):
                os.link(temporary, self._path, src_dir_fd=directory, dst_dir_fd=directory)
        except OSError as error:
            if not self._create_at:
                self._log(f"writes and cached reads are slower until {self._path} can be created: {error}")
            self._create_at = now + CREATE_EVERY_NS
        finally:
            with suppress(OSError):
                os.unlink(temporary, dir_fd=directory)

    def _write_empty_table(self, path: str) -> None:
        group_reads = os.stat("run", dir_fd=self._directory).st_mode & stat.S_IRGRP
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=self._directory)
        try:
            os.fchmod(descriptor, 0o600 | group_reads)
            platform.reserve(descriptor, FILE_BYTES)  # a store into a hole would raise SIGBUS on a full disk
            os.pwrite(descriptor, table_file.trailer(), TABLE_BYTES)
        finally:
            os.close(descriptor)

    def _unusable(self, error: OSError) -> StorageError:
        return StorageError(
            f"{self._cluster / self._path}: {error.strerror or error}. Clients would read outdated values through this "
            "file; remove it, and check the permissions of its directory"
        )
