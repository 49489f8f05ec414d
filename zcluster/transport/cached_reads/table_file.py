"""The file that holds a cluster's change table.

    <cluster>/run/CLUSTER_ID.changes    the table, and after it the boot id of the kernel that has it in memory

The file is never synced, and `down` removes it. Its owner writes it, and the cluster's group may only read it.
"""

import stat
from typing import Final

from zcluster.base.types import MS, Nanoseconds
from zcluster.host import platform
from zcluster.host.guest.unfaked import os
from zcluster.transport.cached_reads.table import TABLE_BYTES

TRAILER_BYTES: Final = 64
FILE_BYTES: Final = TABLE_BYTES + TRAILER_BYTES
CONFIRM_EVERY_NS: Final[Nanoseconds] = 2 * MS
"""A client trusts a file for this long after it has seen it under its name. Part of cluster version 7."""
OPEN_FLAGS: Final = os.O_NOFOLLOW | os.O_NONBLOCK  # neither a link nor a pipe may stand in for the file


def relative_path(cluster_id: str) -> str:
    """Return the file's path inside the cluster's directory."""
    return f"run/{cluster_id}.changes"


def trailer() -> bytes:
    """Return the end of a file that was created under this kernel.

    Another kernel, such as that of a virtual machine with the same directory mounted, sees changes of the file late.
    """
    return platform.boot_id().encode()[:TRAILER_BYTES].ljust(TRAILER_BYTES)


def is_table(status: os.stat_result, owner: int | None) -> bool:
    """Return whether a file has the form of a table, and belongs to the cluster's owner."""
    return stat.S_ISREG(status.st_mode) and status.st_size == FILE_BYTES and status.st_uid == owner


def is_still(status: os.stat_result, opened: os.stat_result) -> bool:
    """Return whether the file under the table's name is the one that was opened, and has kept its size."""
    return status.st_ino == opened.st_ino and status.st_dev == opened.st_dev and status.st_size == FILE_BYTES
