"""The kind of file system that a path is on."""

from __future__ import annotations

from pathlib import Path
from typing import Final

IN_MEMORY: Final = ("tmpfs", "ramfs")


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
