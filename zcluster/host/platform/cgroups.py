"""The limits and counters of control groups. Where the system has no such files, there are none."""

import math
import mmap
import os
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Final

SELF: Final = Path("/proc/self")
_LIMIT_FILES: Final = ("memory.max", "memory.high", "memory.limit_in_bytes")  # the last one in version 1


def cgroup_directories(process: Path, controller: str) -> Iterator[Path]:
    """The directories of a process's cgroups, version 1 or 2, and of their ancestors; each may hold a limit.

    Args:
        process: its directory in /proc.
        controller: "cpu", "memory" or "pids".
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


def cgroup_quotas(process: Path) -> Iterator[int]:
    """The quotas of a process's cgroups and their ancestors in processors, rounded up. `process` is below /proc."""
    for directory in cgroup_directories(process, "cpu"):
        for files in (("cpu.max",), ("cpu.cfs_quota_us", "cpu.cfs_period_us")):  # version 2, version 1
            with suppress(OSError, ValueError):  # no such controller, or the quota is "max"
                quota, period = (int(word) for name in files for word in (directory / name).read_text("utf-8").split())
                if quota > 0 and period > 0:
                    yield math.ceil(quota / period)


def cgroup_limits(process: Path) -> list[int]:
    """Memory limits in bytes of a process's cgroup and of those above it. `process`: its directory in /proc."""
    limits = []
    for directory in cgroup_directories(process, "memory"):
        for name in _LIMIT_FILES:
            with suppress(OSError, ValueError):  # no such file, or "max"
                limits.append(int((directory / name).read_bytes()))
    return limits


@cache
def is_killed_as_group(process: Path) -> bool:
    """Return whether the OOM killer ends a whole cgroup with this process, as Kubernetes has it end a container."""
    for directory in cgroup_directories(process, "memory"):
        with suppress(OSError):
            if (directory / "memory.oom.group").read_bytes().strip() == b"1":
                return True
    return False


def oom_counters(root: Path, pid: int) -> Iterator[Path]:
    """Yield the files that may count the OOM kills of a process, the most specific one first. `root`: of /proc."""
    mount = root / "sys/fs/cgroup"
    lines: list[str] = []
    with suppress(OSError):
        lines = (root / f"proc/{pid}/cgroup").read_text("utf-8", errors="replace").splitlines()
    for line in lines:
        _, controllers, group = line.split(":", 2)
        if not controllers:
            yield mount / group.lstrip("/") / "memory.events"
        elif "memory" in controllers.split(","):
            yield mount / "memory" / group.lstrip("/") / "memory.oom_control"
    yield root / "proc/vmstat"


def read_kills(counter: Path) -> int | None:
    """Return the number of OOM kills in a file from `oom_counters`, or None if it has no such count."""
    with suppress(OSError):
        for line in counter.read_text("utf-8").splitlines():
            if line.startswith("oom_kill "):
                return int(line.split()[1])
    return None


def limited_memory(root: Path, pid: int) -> dict[int, int]:
    """Bytes of a process's memory, by the resource limit that bounds them; zeros once it has exited."""
    import resource

    try:
        pages = (root / f"proc/{pid}/statm").read_text("utf-8").split()
    except OSError:
        return {}
    return {resource.RLIMIT_AS: int(pages[0]) * mmap.PAGESIZE, resource.RLIMIT_DATA: int(pages[5]) * mmap.PAGESIZE}


def near_thread_limits(needed: int) -> list[str]:
    """Describe the limits that may refuse this process `needed` more processes or threads."""
    import resource

    limits = []
    with suppress(OSError, ValueError, IndexError):
        of_all_users = int(Path("/proc/loadavg").read_text("utf-8").split()[3].partition("/")[2])
        limit, _ = resource.getrlimit(resource.RLIMIT_NPROC)
        if 0 <= limit < of_all_users + needed:
            limits.append(f"ulimit -u is {limit}")
    for directory in cgroup_directories(SELF, "pids"):
        with suppress(OSError, ValueError):  # no such controller, or "max"
            limit = int((directory / "pids.max").read_text("utf-8"))
            if limit < int((directory / "pids.current").read_text("utf-8")) + needed:
                limits.append(f"{directory}/pids.max (the container's limit, or systemd's TasksMax) is {limit}")
    return limits
