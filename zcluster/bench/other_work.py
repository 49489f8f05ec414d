"""The processor time that other programs use during a measurement.

It is the difference between two readings of all visible processes. A process's time includes that of the children it
has reaped, so short-lived programs count too. Kernel threads do not count, because they do the measurement's disk I/O.
"""

from __future__ import annotations

import os
import time
from collections.abc import Collection, Mapping
from typing import Final, NamedTuple

import psutil

from zcluster.platform import allowed_processors
from zcluster.text.formatting import plural

SECONDS_MIN: Final = 1.0
"""Processor times are rounded to 10 ms, which is too coarse for a shorter measurement."""
BUSY_SHARE: Final = 0.1
"""The machine is busy if other programs use this share of the processors that the measurement may use."""
_KERNEL_PARENT: Final = "kthreadd"


class Usage(NamedTuple):
    name: str
    parent: int
    processor_s: float


def read_processes() -> dict[int, Usage]:
    """Return the usage of each process that this user may inspect, by its pid."""
    found = {}
    for process in psutil.process_iter(["name", "ppid", "cpu_times"]):
        times = process.info["cpu_times"]
        if times is not None:
            processor_s = times.user + times.system + times.children_user + times.children_system
            found[process.pid] = Usage(process.info["name"], process.info["ppid"], processor_s)
    return found


def seconds_of_others(processes: Mapping[int, Usage], own_pids: Collection[int]) -> float:
    """Add up the processor time of all processes but `own_pids`, their descendants and the kernel's threads."""
    others = dict(processes)
    generation = {pid for pid, usage in others.items() if pid in own_pids or usage.name == _KERNEL_PARENT}
    while generation:
        for pid in generation:
            del others[pid]
        generation = {pid for pid, usage in others.items() if usage.parent in generation}
    return sum(usage.processor_s for usage in others.values())


class OtherWork:
    """Measures from its creation on."""

    def __init__(self) -> None:
        self._before = read_processes()
        self._began = time.monotonic()

    def cores(self, cluster_pids: Collection[int] = ()) -> float | None:
        """Return the mean number of cores that other programs have used, or None if it is too early to tell.

        This process, `cluster_pids` and their descendants are part of the measurement.
        """
        elapsed_s = time.monotonic() - self._began
        if elapsed_s < SECONDS_MIN:
            return None
        own_pids = {os.getpid(), *cluster_pids}
        used_s = seconds_of_others(read_processes(), own_pids) - seconds_of_others(self._before, own_pids)
        return round(max(0.0, used_s / elapsed_s), 2)


def busy_warning(other_cores: float | None) -> str | None:
    """Return a warning if other programs have used enough cores to change a measurement."""
    if other_cores is None or other_cores < BUSY_SHARE * allowed_processors():
        return None
    cores = plural(allowed_processors(), "core")
    return (
        f"the machine was busy: other programs used {other_cores:.1f} of the {cores} during the measurement. "
        "The figures may be worse than on an idle machine; stop that work and measure again"
    )
