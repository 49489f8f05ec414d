"""The exceptions that zcluster raises, all derived from `Error`.

These report operating conditions and bad input; `assert` is for zcluster's own bugs. Each message says what happened
and what to do about it. The command line exits with the exception's `exit_code`.
"""

from __future__ import annotations

from _pickle import PicklingError  # `pickle` itself takes longer to import
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, Self

from zcluster import _import_on_use

if TYPE_CHECKING:
    from zcluster.base.problems import ClusterStatus
    from zcluster.task_errors import InitializerFailed as InitializerFailed  # noqa: PLC0414
    from zcluster.task_errors import OverMemory as OverMemory  # noqa: PLC0414
    from zcluster.task_errors import TaskTimeout as TaskTimeout  # noqa: PLC0414
    from zcluster.task_errors import WorkerDied as WorkerDied  # noqa: PLC0414

TASK_ERRORS = ("InitializerFailed", "OverMemory", "TaskTimeout", "WorkerDied")
"""Also importable from this module; see `zcluster.task_errors`."""


class Error(Exception):
    """The base class of all zcluster errors.

    Attributes:
        exit_code: the exit code of the command line for this error.
        status: the cluster's problems and their fixes, if they caused the error; else None.
    """

    exit_code: ClassVar[int] = 1
    status: ClusterStatus | None = None

    def because(self, status: ClusterStatus) -> Self:
        self.status = status
        return self


class _Refusal(Exception):
    """Machine-readable details of a replica's refusal to change the membership or the leader.

    Attributes:
        code: the reason; empty if there is only the message.
        replicas: the ids of the replicas concerned.
        facts: numbers that belong to the reason.
    """

    def __init__(self, text: str = "", *, code: str = "", replicas: Iterable[int] = (), **facts: int) -> None:
        super().__init__(text)
        self.code = code
        self.replicas = tuple(replicas)
        self.facts = facts


class InvalidInput(_Refusal, Error, ValueError):
    """An argument is invalid, so retrying cannot help: a bad name, an unknown option, a key that is too long."""

    exit_code = 2

    def __str__(self) -> str:
        """Leave out the middle of a message that quotes an absurdly long argument."""
        text = super().__str__()
        return text if len(text) <= 100_000 else f"{text[:400]} … {text[-400:]}"


class TooLarge(InvalidInput):
    """A key, value or frame exceeds its size limit. The message names the limit and its setting."""


class PathTooLong(InvalidInput):
    """A socket path exceeds the 107 bytes that the operating system allows for ipc."""


class NoPermission(InvalidInput):
    """The cluster belongs to another user or runs in another container, and is closed to this process or action."""


class WrongType(Error, TypeError):
    """An argument has the wrong Python type: keys are `str`, values are `bytes`."""

    exit_code = 2


class Unpicklable(Error, TypeError, PicklingError):
    """A function, argument or result cannot be serialized. The original exception is the `__cause__`."""

    exit_code = 2


class NotRunning(Error):
    """The cluster does not exist, or is stopped."""

    exit_code = 3
    _host_id = ""  # the id of the cluster whose shared server took no connection, if that is the cause


class Degraded(Error):
    """The cluster is available, but some of its processes are not."""

    exit_code = 4


class NoQuorum(Error):
    """No majority of the nodes is reachable. A write that raises this error was not applied."""

    exit_code = 5


class Conflict(Error):
    """The request conflicts with the cluster's state: different settings, a second supervisor, a change in progress."""

    exit_code = 6


class NotSupported(Error):
    """The cluster does not support this yet, because some nodes run an older zcluster. Nothing was changed."""

    exit_code = 6


class LeaseExpired(Error):
    """The lease has ended, and its keys were deleted. Nothing was changed; take a new lease."""

    exit_code = 6


class Compacted(Error):
    """The changes that a watch needs, or the records that a reader asked for, are no longer kept.

    It is also raised for a position that a rollback has lost, as in a power cut under buffered writes.

    Attributes:
        revision: for a watch: read the keys, then watch `since=revision`.
        first, end: for a stream: the offset of its oldest record, and the offset that its next record will get.
    """

    exit_code = 6

    def __init__(self, revision: int = 0, text: str = "", first: int = 0, end: int = 0) -> None:
        super().__init__(
            text
            or "the cluster's history no longer has all requested changes, or a rollback has lost that revision: "
            f"read the keys again, then watch from revision {revision}"
        )
        self.revision, self.first, self.end = revision, first, end

    def __reduce__(self) -> tuple[type[Compacted], tuple[int, str, int, int]]:
        return Compacted, (self.revision, str(self), self.first, self.end)


class Timeout(Error, TimeoutError):
    """The operation did not finish within its time limit. Nothing was changed."""

    exit_code = 7


class Unknown(Error):
    """The outcome of a write is unknown: it may have been applied, or may be applied later."""

    exit_code = 7


class Busy(_Refusal, Error):
    """A bound was reached (queue, uncommitted bytes, sessions), or another operation must finish first.

    Nothing was changed; retry later.
    """

    exit_code = 7


class LimitReached(Busy):
    """A limit of the operating system (open files, threads) or of the cluster (leases, watches, quota) was reached.

    Nothing was changed. The message says how to raise the limit.
    """


class NotLeader(Error):
    """The replica is not the leader.

    Attributes:
        leader: the id of the replica that it believes to be the leader; 0 if it knows none.
        term: the term of that information.
    """

    def __init__(self, leader: int = 0, term: int = 0) -> None:
        super().__init__(f"not the leader (leader: {leader or 'unknown'}, term {term})")
        self.leader = leader
        self.term = term


class Closed(Error):
    """The client, pool or cluster was closed."""


class UnknownJob(Error, LookupError):
    """No job has this id: it was never enqueued, or it ended and is no longer kept."""

    exit_code = 9


class UnknownActor(Error, LookupError):
    """No living actor has this name."""

    exit_code = 9


class UnknownService(Error, LookupError):
    """No deployed module has a service of this name."""

    exit_code = 9


class CallCycle(Error):
    """A call of an actor was refused before it started, because the actor waits for it, directly or through others."""

    exit_code = 10


class ActorDied(Error):
    """The actor has ended, or its process died during the call. An exception of its constructor is the `__cause__`."""

    exit_code = 10


class JobFailed(Error):
    """A job has failed and has no retries left. The message ends with its traceback.

    Attributes:
        info: the job's `JobInfo`.
    """

    exit_code = 10

    def __init__(self, text: str = "", info: Any = None) -> None:
        super().__init__(text)
        self.info = info


class JobCancelled(JobFailed):
    """A job was cancelled, so it has no result."""


class Diverged(Error):
    """The copies of a replicated object differ, or would: one of its methods is not deterministic."""

    exit_code = 6


class StorageError(Error):
    """A disk operation failed: the disk is full, unreadable, or did not sync.

    A failed sync is never retried; the node stops.
    """


class Corrupt(StorageError):
    """A file is damaged in a way that an interrupted write (a torn tail) cannot explain."""

    def __init__(self, path: Path | str, offset: int, what: str) -> None:
        super().__init__(f"{path}: damaged at byte {offset}: {what}")
        self.path = Path(path)
        self.offset = offset
        self.what = what

    def __reduce__(self) -> tuple[type[Corrupt], tuple[Path, int, str]]:
        return Corrupt, (self.path, self.offset, self.what)


class DamagedBackup(StorageError):
    """A backup file is truncated, modified, or not a backup at all."""

    exit_code = 8


class WrongCluster(StorageError):
    """A data directory belongs to another cluster, replica or engine, or a known replica's data is missing."""

    exit_code = 6


class QuorumChanged(WrongCluster):
    """A data directory was created for a different accept quorum than cluster.json specifies."""


class FormatTooNew(StorageError):
    """A file was written by a newer version of zcluster."""

    exit_code = 6


if not TYPE_CHECKING:  # a type checker that saw `__getattr__` would accept any name
    __getattr__ = _import_on_use(__name__, dict.fromkeys(TASK_ERRORS, "zcluster.task_errors"))
