"""One tree for everything that can go wrong while operating.

`assert` is for our own bugs; these are for the world. Each message says what happened and what to do about it. The
command line turns `exit_code` into its own.
"""

from __future__ import annotations

from _pickle import PicklingError  # `pickle` itself takes longer to import
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, Self

if TYPE_CHECKING:
    from zcluster.status import ClusterStatus
    from zcluster.task_errors import InitializerFailed as InitializerFailed  # noqa: PLC0414
    from zcluster.task_errors import OverMemory as OverMemory  # noqa: PLC0414
    from zcluster.task_errors import TaskTimeout as TaskTimeout  # noqa: PLC0414
    from zcluster.task_errors import WorkerDied as WorkerDied  # noqa: PLC0414

TASK_ERRORS = ("InitializerFailed", "OverMemory", "TaskTimeout", "WorkerDied")
"""Importable from here as well; see `zcluster.task_errors`."""


class Error(Exception):
    """Base of all errors that zcluster raises on purpose. `status`: what was wrong with the cluster, if that is why."""

    exit_code: ClassVar[int] = 1
    status: ClusterStatus | None = None

    def because(self, status: ClusterStatus) -> Self:
        self.status = status
        return self


class _Refusal(Exception):
    """Why a replica refuses a change of the members or of the leader, for programs: `code`, `replicas` (ids), `facts`
    (numbers). `code` is empty where the text has to do."""

    def __init__(self, text: str = "", *, code: str = "", replicas: Iterable[int] = (), **facts: int) -> None:
        super().__init__(text)
        self.code = code
        self.replicas = tuple(replicas)
        self.facts = facts


class InvalidInput(_Refusal, Error, ValueError):
    """A value that can never work: bad name, unknown option, key too long."""

    exit_code = 2


class TooLarge(InvalidInput):
    """A key, value or frame above its limit. The limit and the setting's name are in the message."""


class PathTooLong(InvalidInput):
    """A socket path above the 107 bytes that the operating system allows for ipc."""


class WrongType(Error, TypeError):
    """A value of the wrong Python type: keys are `str`, values are `bytes`."""

    exit_code = 2


class Unpicklable(Error, TypeError, PicklingError):
    """A function, argument or result that cannot be serialized; the cause is chained."""

    exit_code = 2


class NotRunning(Error):
    """There is no such cluster, or it is stopped."""

    exit_code = 3


class Degraded(Error):
    """The cluster serves, but not all of it is up."""

    exit_code = 4


class NoQuorum(Error):
    """No majority of the nodes is reachable. On a write: it was certainly not applied."""

    exit_code = 5


class Conflict(Error):
    """The request contradicts what is running: other settings, a second supervisor, a change in progress."""

    exit_code = 6


class NotSupported(Error):
    """The cluster cannot do this yet, because some of its nodes run an older zcluster; nothing was changed."""

    exit_code = 6


class LeaseExpired(Error):
    """There is no such lease any more, and its keys went with it. Nothing was changed; take a new lease."""

    exit_code = 6


class Compacted(Error):
    """The history has not all changes that a watch asked for. Read what there is, then watch `since=revision`."""

    exit_code = 6

    def __init__(self, revision: int = 0) -> None:
        super().__init__(
            f"the cluster's history lacks changes since then: read the keys, then go on from revision {revision}"
        )
        self.revision = revision

    def __reduce__(self) -> tuple[type[Compacted], tuple[int]]:
        return Compacted, (self.revision,)


class Timeout(Error, TimeoutError):
    """Not done within the time given; nothing was changed."""

    exit_code = 7


class Unknown(Error):
    """A write whose outcome cannot be known: it may have been applied, or may still be."""

    exit_code = 7


class Busy(_Refusal, Error):
    """A bound was reached (queue, uncommitted bytes, sessions), or something else has to happen first. Retry later;
    nothing was changed."""

    exit_code = 7


class LimitReached(Busy):
    """A limit of the operating system (open files, threads) or a setting of the cluster (leases, watches, the quota).
    Nothing was changed; the message says how to raise it."""


class NotLeader(Error):
    """This replica does not lead. `leader` is its best guess (0: none known), `term` how fresh that is."""

    def __init__(self, leader: int = 0, term: int = 0) -> None:
        super().__init__(f"not the leader (leader: {leader or 'unknown'}, term {term})")
        self.leader = leader
        self.term = term


class Closed(Error):
    """The client, pool or cluster was closed."""


class StorageError(Error):
    """The disk refused: full, failed to sync, unreadable. A failed sync is never retried; the node stops."""


class Corrupt(StorageError):
    """A file whose content is damaged other than by a torn tail."""

    def __init__(self, path: Path | str, offset: int, what: str) -> None:
        super().__init__(f"{path}: damaged at byte {offset}: {what}")
        self.path = Path(path)
        self.offset = offset
        self.what = what

    def __reduce__(self) -> tuple[type[Corrupt], tuple[Path, int, str]]:
        return Corrupt, (self.path, self.offset, self.what)


class DamagedBackup(StorageError):
    """A backup file that is no longer what was written: cut off, changed, or never one."""

    exit_code = 8


class WrongCluster(StorageError):
    """A data directory that belongs to another cluster, replica or engine, or is missing for a known replica."""

    exit_code = 6


class QuorumChanged(WrongCluster):
    """A data directory made for another accept quorum than the description asks for."""


class FormatTooNew(StorageError):
    """A file written by a newer version of zcluster."""

    exit_code = 6


def __getattr__(name: str) -> Any:
    """Errors of tasks, loaded when first used."""
    if name not in TASK_ERRORS:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from zcluster import task_errors

    found = globals()[name] = getattr(task_errors, name)
    return found
