"""Evidence that a process which died without an error message had run out of memory.

SIGKILL   The kernel names the victim of its OOM killer only in the kernel log, which takes privileges to read. But it
          also counts the OOM kills of each cgroup. A process that dies just after the count of its cgroup has risen is
          assumed to be the victim.
SIGSEGV   Some libraries use the result of a failed allocation without checking it. Allocations fail under `ulimit -d`
          or `-v`. So a process that crashes while it is close to such a limit is assumed to have run out of memory.
"""

import resource
from contextlib import suppress
from pathlib import Path
from typing import Final

from zcluster.base.types import MS, NEVER, Nanoseconds
from zcluster.host import platform
from zcluster.host.platform import cgroups
from zcluster.supervisor.restart import Evidence

SAMPLE_EVERY: Final[Nanoseconds] = 2_000 * MS
DYING: Final[Nanoseconds] = 3_000 * MS
"""A large process may take this long to exit after the kernel has counted its OOM kill."""


class _Sample:
    """The latest memory readings of one process.

    `counter` is the file that counts the OOM kills of the process's cgroup, and `kills` is the count that was last
    read. `used` maps each resource limit to the bytes that count against it. A death before `suspect_until` is
    attributed to the OOM killer.
    """

    def __init__(self, now: Nanoseconds) -> None:
        self.added_at = now
        self.counter: Path | None = None
        self.kills = 0
        self.suspect_until: Nanoseconds = 0
        self.used: dict[int, int] = {}

    def has_risen(self) -> bool:
        """Whether the cgroup's count of OOM kills has risen since the last sample."""
        return self.counter is not None and (cgroups.read_kills(self.counter) or 0) > self.kills


class MemorySamples:
    """Periodically samples the memory use and the OOM kill counts of the processes that were added.

    `due` is the time of the next sample. `root` is the directory that contains /proc and /sys.
    """

    def __init__(self, root: Path = Path("/")) -> None:
        self.due: Nanoseconds = NEVER
        self._root = root
        self._samples: dict[int, _Sample] = {}

    def add(self, pid: int, now: Nanoseconds) -> None:
        self._samples[pid] = _Sample(now)
        self._sample(pid, now)
        self.due = min(self.due, now + SAMPLE_EVERY)

    def sample(self, now: Nanoseconds) -> None:
        if now >= self.due:
            for pid in self._samples:
                self._sample(pid, now)
            self.due = now + SAMPLE_EVERY if self._samples else NEVER

    def remove(self, pid: int, now: Nanoseconds) -> Evidence:
        """Stop sampling a process that has died but is not reaped yet. Return the signs that it ran out of memory."""
        last = self._samples.pop(pid, None)
        if last is None:
            return Evidence()
        young, near_limit = now - last.added_at < 2 * SAMPLE_EVERY, False
        with suppress(OSError):
            for kind, used in last.used.items():
                limit = platform.soft_limit_of(pid, kind)
                near_limit |= limit != resource.RLIM_INFINITY and (young or 2 * used >= limit)
        return Evidence(now < last.suspect_until or last.has_risen(), near_limit)

    def _sample(self, pid: int, now: Nanoseconds) -> None:
        """Read a process's memory use and its cgroup's count of OOM kills. A risen count sets `suspect_until`."""
        last = self._samples[pid]
        for kind, used in cgroups.limited_memory(self._root, pid).items():
            last.used[kind] = used or last.used.get(kind, 0)
        if last.has_risen():
            last.suspect_until = now + DYING
        # Look up the counter each time, because a process can move to another cgroup.
        for counter in cgroups.oom_counters(self._root, pid):
            if (kills := cgroups.read_kills(counter)) is not None:
                last.counter, last.kills = counter, kills
                return
