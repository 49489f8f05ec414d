"""Where the limits of a process's control groups are written down."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path


def cgroup_directories(process: Path, controller: str) -> Iterator[Path]:
    """The directories of a process's cgroups, version 1 or 2, and of their ancestors; each may hold a limit.

    Args:
        process: its directory in /proc.
        controller: "cpu" or "memory".
    """
    try:
        memberships, mounts = (os.fsdecode((process / name).read_bytes()) for name in ("cgroup", "mountinfo"))
    except OSError:
        return
    groups: dict[str, Path] = {}  # by the type of the file system
    for line in memberships.splitlines():
        controllers, _, path = line.partition(":")[2].partition(":")
        if path and (not controllers or controller in controllers.split(",")):
            groups["cgroup" if controllers else "cgroup2"] = Path(path)
    for line in mounts.splitlines():
        group = groups.get(line.partition(" - ")[2].partition(" ")[0])
        if group is not None:
            root, mount_point = map(Path, line.split()[3:5])
            inside = group.relative_to(root) if group.is_relative_to(root) else Path()
            yield from (mount_point / ancestor for ancestor in (inside, *inside.parents))
