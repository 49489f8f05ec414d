"""The place for actors in the router and the workers. `actor_hosting` fills it, and `__main__` joins the two.

Each construction of an actor has a process of its own, an *incarnation*. Both messages carry the sender's whole state
for one worker, so a lost or repeated message does no harm:

    router -> worker   HOST     [Placement, ...]   the incarnations that the worker is to have
    worker -> router   HOSTED   [Hosted, ...]      those that it has; one that has exited is listed until HOST omits it
"""

from __future__ import annotations

from typing import Final, Literal, Protocol

import msgspec

from zcluster.base.types import Nanoseconds


class ProcessId(msgspec.Struct, frozen=True):
    """A process. `ticks` is its start time, which guards against a reused pid."""

    pid: int
    ticks: int
    namespace: str = ""  # of the pid, if that may differ from the cluster's; see `transport.marks`


class Placement(msgspec.Struct, array_like=True, frozen=True):
    """An incarnation that a worker is to start, or with `end` to end. The worker never starts one twice."""

    id: str
    incarnation: int
    end: bool = False


Phase = Literal["constructing", "serving", "died", "raised", "evicted"]
CONSTRUCTING: Final = "constructing"
SERVING: Final = "serving"
DIED: Final = "died"  # in this phase and the next two, the process has exited
RAISED: Final = "raised"  # the constructor raised an exception
EVICTED: Final = "evicted"  # the worker ended it because the worker itself is stopping


class Hosted(msgspec.Struct, array_like=True, frozen=True):
    """A worker's report on one incarnation. The other fields mean the same as in the actor's record."""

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
    """The router's part in hosting actors. The loop calls `turn` from the time `due` on."""

    due: Nanoseconds

    def create(self, fields: object) -> str:
        """Register an actor. Return its id, or that of the actor that has its name.

        Raises:
            ValueError: The fields describe no valid actor.
        """

    def end(self, actor_id: str, cause: str) -> None:
        """End an actor for good."""

    def turn(self, now: Nanoseconds) -> None:
        """Act on the events since the last turn."""

    def close(self) -> None: ...


class WorkerActors(Protocol):
    """A worker's part in hosting actors. The loop calls `kill_overdue` from the time `kill_at` on."""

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
