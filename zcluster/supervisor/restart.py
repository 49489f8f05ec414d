"""When a dead child starts again. Pure: times are handed in.

a death that was asked for     a node stays down until `start`; a worker or the router starts at once
exit 0 of a worker             a command such as `config set` has told it to finish: it starts at once
exit 75 of a worker            a user's module has changed: it asks for a fresh start, at once
exit 73                        a full disk: it starts again when there is room (`has_room`). A worker says so of what
                               keeps it from writing to the run directory; where there is room, that is any other death
exit 74 / 78 of a replica      its disk failed / its data are refused: it stays down; `start` tries again
a replica without memory       exit 71, or a crash of a library: it stays down; `start` tries again
the OOM killer ends a replica  a task may be to blame: it starts again a few times, with pauses, and then stays down
a job runner's failed import   it tries again every few seconds: a database that it needs may still be starting
anything else                  the first one at once; deaths soon after a start wait longer and longer, up to a cap
"""

from __future__ import annotations

import signal
from typing import Final, NamedTuple

from zcluster.base.backoff import backoff
from zcluster.base.exit_codes import (
    EXIT_CANNOT_WRITE,
    EXIT_DATA_REFUSED,
    EXIT_DISK_FAILED,
    EXIT_MEMORY,
    EXIT_MODULE_CHANGED,
)
from zcluster.base.problems import DISK_FULL, OUT_OF_MEMORY, Failure
from zcluster.system.deployments import JOBS, RETIRE

NO_ROOM: Final = ("No space left on device", "Disk quota exceeded")
"""How the system says that a disk is full."""

NO_MEMORY: Final = ("out of memory", "cannot allocate memory", "bad_alloc", "memoryerror")
"""The last words, in lower case, of ZeroMQ, the C and C++ libraries and Python when an allocation fails."""

ROOM_MS: Final = 1_000
"""Between two looks whether it has room again."""
FULL_AGAIN_MS: Final = 5_000
"""Before a replica is tried again that found no room where there seemed to be some."""
QUICK_DEATH_MS: Final = 5_000
"""Dying sooner than this after the start counts towards the back-off; living longer clears it."""
DELAY_MS_FIRST: Final = 50
DELAY_MS_MAX: Final = {
    "replica": 3_000,
    "worker": 1_000,
    "router": 1_000,
    "jobs": 1_000,
    "gateway": 1_000,
    "archiver": 5_000,
}
OOM_PAUSES_MS: Final = (1_000, 3_000, 10_000)
"""The pauses before the restarts of a replica that the OOM killer keeps ending."""
OOM_FORGOTTEN_MS: Final = 300_000
"""A replica that has lived this long gets all of those restarts again."""
IMPORT_AGAIN_MS: Final = 5_000
"""The pause before a job runner that could not import its modules, or could not be started, is tried again."""


class Evidence(NamedTuple):
    """The signs that a process has died from a lack of memory; see `oom`.

    `oom_kill`: the OOM killer has just struck in its cgroup. `near_limit`: it had a limit, and was using half of it
    when last sampled, or was too young to say.
    """

    oom_kill: bool = False
    near_limit: bool = False

    def blames_oom_killer(self, code: int | None) -> bool:
        return self.oom_kill and code in (-signal.SIGKILL, None)


def delay_ms(kind: str, quick_deaths: int) -> int:
    """Return the delay before a restart, which grows with the number of deaths in a row soon after a start.

    >>> [delay_ms("worker", n) for n in range(8)]
    [0, 50, 100, 200, 400, 800, 1000, 1000]
    """
    if quick_deaths == 0:
        return 0
    return backoff(DELAY_MS_FIRST, quick_deaths - 1, DELAY_MS_MAX[kind])


def asks_again(kind: str, code: int | None) -> bool:
    """Did the process end in order to be started afresh? No crash, so no back-off.

    >>> asks_again("worker", EXIT_MODULE_CHANGED), asks_again("replica", EXIT_MODULE_CHANGED)
    (True, False)
    """
    return kind == "worker" and code in (0, EXIT_MODULE_CHANGED)


def is_disk_full(kind: str, code: int | None, error_text: str | None) -> bool:
    """Return whether a full disk ended the process. It is then restarted only when there is room.

    Args:
        code: see `gives_up`; a replica of an older zcluster says 74 of every failure of its disk.
        error_text: what the replica has left in its error file. Empty: there was no room for a word.

    >>> is_disk_full("replica", 73, None), is_disk_full("replica", 74, ""), is_disk_full("worker", 73, None)
    (True, True, True)
    >>> is_disk_full("replica", 74, "StorageError: Input/output error"), is_disk_full("replica", None, "DiskFull: /d")
    (False, True)
    """
    if code == EXIT_CANNOT_WRITE:
        return True
    if kind != "replica" or code not in (EXIT_DISK_FAILED, None) or error_text is None:
        return False
    if not error_text or Failure.parse(error_text).code == DISK_FULL:
        return True
    return any(text in error_text for text in NO_ROOM)  # of an older zcluster


def memory_failure(code: int | None, last_words: str, evidence: Evidence) -> str | None:
    """Return the failure of a replica that has died for lack of memory, in the form of an error file; else None.

    Args:
        code: see `gives_up`.
        last_words: the end of what this run has written to its log.

    >>> memory_failure(-signal.SIGABRT, "FATAL ERROR: OUT OF MEMORY (src/yqueue.hpp:108)", Evidence())
    'OutOfMemory: it ran out of memory: an allocation failed'
    >>> memory_failure(-signal.SIGKILL, "", Evidence(near_limit=True)), memory_failure(1, "", Evidence(True, True))
    (None, None)
    """
    if evidence.blames_oom_killer(code):
        return f"{OUT_OF_MEMORY}: it ran out of memory: the kernel's OOM killer ended it"
    if evidence.near_limit and code == -signal.SIGSEGV:
        return f"{OUT_OF_MEMORY}: it probably ran out of memory: SIGSEGV close to its limit (ulimit -d, -v)"
    crashed = code not in (0, -signal.SIGKILL, -signal.SIGTERM, EXIT_CANNOT_WRITE, EXIT_DISK_FAILED, EXIT_DATA_REFUSED)
    if code == EXIT_MEMORY or (crashed and any(words in last_words.lower() for words in NO_MEMORY)):
        return f"{OUT_OF_MEMORY}: it ran out of memory: an allocation failed"
    return None


def gives_up(kind: str, code: int | None, error_text: str | None) -> bool:
    """Is this the death of a replica that must not be started again by itself?

    Args:
        code: exit code, None when unknown (an adopted process): then a reason it left in its error file decides.
    """
    if kind != "replica":
        return False
    return code in (EXIT_DISK_FAILED, EXIT_DATA_REFUSED) or (code is None and error_text is not None)


def known_exit(kind: str, code: int | None) -> str | None:
    """Return the agreed meaning of an exit code, which helps when a full disk has no room for a log.

    >>> known_exit("worker", EXIT_CANNOT_WRITE), known_exit("worker", 1)
    ('it cannot write to the run directory (exit 73); is the disk full?', None)
    >>> known_exit("replica", EXIT_CANNOT_WRITE)
    'disk full (exit 73)'
    """
    if kind == "replica" and code == EXIT_CANNOT_WRITE:
        return f"disk full (exit {code})"
    if kind == "worker" and code == EXIT_CANNOT_WRITE:
        return f"it cannot write to the run directory (exit {code}); is the disk full?"
    return None


def is_requested_exit(kind: str, code: int | None) -> bool:
    """Return whether a process that was asked to stop or retire has obeyed, although a signal has ended it.

    A process has no signal handlers yet during its imports, and none any more while Python shuts down. A job runner
    also limits its shutdown with an alarm.

    >>> is_requested_exit("jobs", -signal.SIGALRM), is_requested_exit("worker", -signal.SIGSEGV)
    (True, False)
    """
    if kind == JOBS:
        return code in (-signal.SIGTERM, -RETIRE, -signal.SIGALRM)
    return code == -signal.SIGTERM


def unwritten_reason(code: int | None) -> str:
    """Derive a replica's failure text from its exit code, for when it left none, as on a full disk.

    >>> unwritten_reason(EXIT_DATA_REFUSED)
    'Refused: exit 78; the log may say more'
    """
    if code in (EXIT_CANNOT_WRITE, None):
        return "StorageError: no space left"
    if code == EXIT_DISK_FAILED:
        return f"StorageError: exit {code}; the disk failed, or is full"
    return f"Refused: exit {code}; the log may say more"
