"""The number of processors that this process may use."""

from __future__ import annotations

import math
import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from zcluster.cgroups import cgroup_directories


def usable_processors() -> int:
    """The processors of the affinity mask, or fewer if a cgroup has a lower quota. At least 1."""
    count = getattr(os, "process_cpu_count", None)  # from Python 3.13 on; honours PYTHON_CPU_COUNT
    allowed: int = (count and count()) or len(os.sched_getaffinity(0))
    return max(1, min([allowed, *cgroup_quotas(Path("/proc/self"))]))


def cgroup_quotas(process: Path) -> Iterator[int]:
    """The quotas of a process's cgroups and their ancestors in processors, rounded up. `process` is below /proc."""
    for directory in cgroup_directories(process, "cpu"):
        for files in (("cpu.max",), ("cpu.cfs_quota_us", "cpu.cfs_period_us")):  # version 2, version 1
            with suppress(OSError, ValueError):  # no such controller, or the quota is "max"
                quota, period = (int(word) for name in files for word in (directory / name).read_text().split())
                if quota > 0 and period > 0:
                    yield math.ceil(quota / period)
