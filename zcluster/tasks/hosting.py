"""The messages and interfaces by which the router and the workers host actors.

`actor_hosting` implements the interfaces, and each process's `__main__` passes the implementation to its loop.

Each construction of an actor has a process of its own, an *incarnation*. Both messages carry the sender's whole state
for one worker, so a lost or repeated message does no harm:

    router -> worker   HOST     [Placement, ...]   the incarnations that the worker should host
    worker -> router   HOSTED   [Hosted, ...]      the incarnations that it hosts. One that has exited stays listed
                                                   until HOST omits it
"""

from typing import Final, Literal, Protocol

import msgspec

from zcluster.base.types import Nanoseconds


class ProcessId(msgspec.Struct, frozen=True):
    """A process. `ticks` is its start time, which guards against a reused pid."""

    pid: int
    ticks: int
    namespace: str = ""  # the PID namespace of `pid`, if it may differ from the cluster's; see `transport.marks`


class Placement(msgspec.Struct, array_like=True, frozen=True):
    """An incarnation that a worker must start, or end if `end` is set. A worker never starts an incarnation twice."""

    id: str
    incarnation: int
    end: bool = False


Phase = Literal["constructing", "serving", "died", "raised", "evicted"]
CONSTRUCTING: Final = "constructing"
SERVING: Final = "serving"
DIED: Final = "died"  # in this phase and the next two, the process has exited
RAISED: Final = "raised"  # the constructor raised an exception
EVICTED: Final = "evicted"  # the worker ended the actor because the worker itself is stopping


class Hosted(msgspec.Struct, array_like=True, frozen=True):
    """A worker's report on one incarnation. All fields but `phase` mean the same as in `ActorRecord`."""

    id: str
    incarnation: int
    phase: Phase = CONSTRUCTING
    pid: int = 0
    cause: str = ""
    exception: bytes = b""

    @property
    def exited(self) -> bool:
        return self.phase not in (CONSTRUCTING, SERVING)


class RouterActors(Protocol):
    """The router's part in hosting actors. The router's loop calls `turn` once the time `due` is reached."""

    due: Nanoseconds

    def create(self, fields: object) -> str:
        """Register an actor, and return its id. If a living actor already has the name, return that actor's id.

        Raises:
            ValueError: The fields describe no valid actor.
        """

    def end(self, actor_id: str, cause: str) -> None:
        """End an actor permanently."""

    def turn(self, now: Nanoseconds) -> None:
        """Do the work of one loop iteration: act on the events since the previous call."""

    def close(self) -> None: ...


class WorkerActors(Protocol):
    """A worker's part in hosting actors. The worker's loop calls `kill_overdue` once the time `kill_at` is reached."""

    kill_at: Nanoseconds

    def host(self, placements: list[Placement]) -> None:
        """Handle HOST."""

    def report(self) -> None:
        """Send HOSTED."""

    def kill_overdue(self, now: Nanoseconds) -> None: ...

    def begin_stop(self) -> None:
        """Start the grace period of the actors that have one, because the worker has been asked to stop."""

    def evict_all(self) -> None:
        """End all actors, because the worker is stopping."""

    def has_processes(self) -> bool: ...

    def has_unacknowledged(self) -> bool: ...
