"""The default quota: derived from the memory that the machine, the cgroup and the process's own limits allow."""

from __future__ import annotations

import os
import resource
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

REPLICA_BYTES: Final = 96 << 20
"""Memory that a replica needs whatever it stores: the interpreter, buffers, the history, a short log."""
COPIES: Final = 4
"""Besides its keys a replica holds a log of up to the same size, and the values that are overwritten while a checkpoint
is written. The fourth part is left to workers and other programs."""
QUOTA_BYTES_MIN: Final = 8 << 20
_LIMIT_FILES: Final = {"cgroup2": ("memory.max", "memory.high"), "cgroup": ("memory.limit_in_bytes",)}


def default_quota(replicas: int) -> int:
    """The quota in bytes for this many replicas that share this process's machine and cgroup."""
    machine_bytes = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    shared_bytes = min([machine_bytes, *cgroup_limits(Path("/proc/self"))])
    soft_limits = (resource.getrlimit(kind)[0] for kind in (resource.RLIMIT_DATA, resource.RLIMIT_AS))
    own_limits = [limit for limit in soft_limits if limit != resource.RLIM_INFINITY]
    return quota_for(min([shared_bytes // replicas, *own_limits]))


def quota_for(memory_bytes: int) -> int:
    """The quota of a replica that may use this much memory, in whole MiB.

    >>> quota_for(8 << 30) >> 20, quota_for(0) >> 20
    (2024, 8)
    """
    return max(QUOTA_BYTES_MIN, (memory_bytes - REPLICA_BYTES) // COPIES >> 20 << 20)


def cgroup_limits(process: Path) -> list[int]:
    """Memory limits in bytes of a process's cgroup and of those above it. `process`: its directory in /proc."""
    limits = []
    with suppress(OSError, ValueError):  # no cgroups
        for path in _limit_files(process):
            with suppress(OSError, ValueError):  # no memory controller here, or "max"
                limits.append(int(path.read_bytes()))
    return limits


def _limit_files(process: Path) -> Iterator[Path]:
    groups = {}
    for line in os.fsdecode((process / "cgroup").read_bytes()).splitlines():
        _, controllers, group = line.split(":", 2)
        if not controllers or "memory" in controllers.split(","):
            groups["cgroup" if controllers else "cgroup2"] = Path(group)
    for line in os.fsdecode((process / "mountinfo").read_bytes()).splitlines():
        mount, _, source = line.partition(" - ")
        kind = source.partition(" ")[0]
        if kind not in groups or (kind == "cgroup" and "memory" not in source.rpartition(" ")[2].split(",")):
            continue
        root, mount_point = mount.split(" ")[3:5]
        below = groups[kind].relative_to(root) if groups[kind].is_relative_to(root) else Path()
        for directory in (below, *below.parents):
            for name in _LIMIT_FILES[kind]:
                yield Path(mount_point, directory, name)
