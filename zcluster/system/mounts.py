"""The mount points in a directory, and the kind of file system that a path is on."""

import os
from pathlib import Path
from typing import Final

from zcluster.host.platform import mount_table

IN_MEMORY: Final = ("tmpfs", "ramfs")


def mount_points(directory: Path) -> list[Path]:
    """Return the mount points at and below a directory, relative to it. Unlike `os.path.ismount`, this sees binds.

    Raises:
        OSError: The mount table cannot be read.
    """
    place = directory.resolve()
    inside = [Path(name) for name in mount_table.read() if name.startswith(str(place))]
    return sorted(path.relative_to(place) for path in inside if path.is_relative_to(place) and os.path.lexists(path))


def is_mount_point(directory: Path) -> bool:
    """Return whether a directory is a mount point, which cannot be renamed. Without the table, a bind is missed."""
    try:
        return Path() in mount_points(directory)
    except OSError:
        return os.path.ismount(directory.resolve())


def file_system(path: Path) -> str:
    """Type of the file system that holds `path`; empty when unknown."""
    import psutil

    place = path.resolve()
    best, kind = Path("/"), ""
    for mount in psutil.disk_partitions(all=True):  # the later one of two on the same directory hides the first
        where = Path(mount.mountpoint)
        if place.is_relative_to(where) and where.is_relative_to(best):
            best, kind = where, mount.fstype
    return kind
