"""The processor time that other programs use during a measurement.

It is the difference between two readings of all visible processes. A process's time includes that of the children it
has reaped, so short-lived programs count too. These do not count:

* Kernel threads, because they do the measurement's disk I/O.
* The orphans that init reaps. A cluster leaves some when it ends, and init then gets the time of their whole lives.
* Work on processors that the measurement may not use. A process counts by the share of its processors that are ours.
"""

import os
import time
from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import Final, NamedTuple

import psutil

from zcluster.base.text.formatting import plural
from zcluster.host.platform import affinity, allowed_processors

SECONDS_MIN: Final = 1.0
"""Processor times are rounded to 10 ms, which is too coarse for a shorter measurement."""
BUSY_SHARE: Final = 0.1
"""The machine is busy if other programs use this share of the processors that the measurement may use."""
_KERNEL_PARENT: Final = "kthreadd"
_SESSION_INIT: Final = "systemd"


class Usage(NamedTuple):
    name: str
    parent: int
    processor_s: float
    share: float = 1.0
    is_init: bool = False


def read_processes() -> dict[int, Usage]:
    """Return the usage of each process that this user may inspect, by its pid."""
    found = {}
    ours = affinity()
    for process in psutil.process_iter(["name", "ppid", "cpu_times"]):
        name, times = process.info["name"], process.info["cpu_times"]
        if times is None:
            continue
        is_init = process.pid == 1 or name == _SESSION_INIT
        processor_s = times.user + times.system
        if not is_init:
            processor_s += times.children_user + times.children_system
        theirs = ours
        with suppress(OSError):
            theirs = affinity(process.pid) or ours
        share = len(theirs & ours) / len(theirs)
        found[process.pid] = Usage(name, process.info["ppid"], processor_s, share, is_init)
    return found


def seconds_of_others(before: Mapping[int, Usage], after: Mapping[int, Usage], own_pids: Collection[int]) -> float:
    """Return the time that all but `own_pids`, their descendants and the kernel have used between two readings."""
    used = {pid: usage.processor_s for pid, usage in after.items()}
    for pid, usage in before.items():
        heir = pid  # who has this time now: the process, or the ancestor that has reaped it
        while heir in before and heir not in after:
            heir = before[heir].parent
        if heir == pid or (heir in after and not after[heir].is_init):
            used[heir] -= usage.processor_s
    generation = {pid for pid, usage in after.items() if pid in own_pids or usage.name == _KERNEL_PARENT}
    while generation:
        for pid in generation:
            del used[pid]
        generation = {pid for pid in used if after[pid].parent in generation}
    return sum(max(0, seconds) * after[pid].share for pid, seconds in used.items())


class OtherWork:
    """Measures from its creation on."""

    def __init__(self) -> None:
        self._began = time.monotonic()
        self._before = read_processes()

    def cores(self, cluster_pids: Collection[int] = ()) -> float | None:
        """Return the mean number of cores that other programs have used, or None if it is too early to tell.

        This process, `cluster_pids` and their descendants are part of the measurement.
        """
        if time.monotonic() - self._began < SECONDS_MIN:
            return None
        used_s = seconds_of_others(self._before, read_processes(), {os.getpid(), *cluster_pids})
        cores = used_s / (time.monotonic() - self._began)
        return round(min(cores, allowed_processors()), 2)  # a reading can miss a process that is being reaped


def busy_warning(other_cores: float | None) -> str | None:
    """Return a warning if other programs have used enough cores to change a measurement."""
    if other_cores is None or other_cores < BUSY_SHARE * allowed_processors():
        return None
    cores = plural(allowed_processors(), "core")
    return (
        f"the machine was busy: other programs used {other_cores:.1f} of the {cores} during the measurement. "
        "The figures may be worse than on an idle machine; stop that work and measure again"
    )
