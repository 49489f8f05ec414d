"""The record of an actor, its states and its addresses.

    STARTING --constructed--> RUNNING --its process dies--> RESTARTING --constructed--> RUNNING ...
        |                        |                              |
        '------------------------+------------------------------+--> ENDING --its process has exited--> DEAD
                                 '--it dies, and no restart is left-----------------------------------> DEAD

Each construction has a process of its own, an *incarnation*, numbered from 1.

An actor with a name and `restarts` is *dormant* if it is DEAD because it could not be constructed again. Its recipe
then stays on disk, and the next router tries again. Ending a dormant actor, or giving its name to another actor,
removes the recipe.
"""

from typing import Final, Literal

import msgspec

from zcluster.base.types import SECOND
from zcluster.tasks.hosting import ProcessId

State = Literal["starting", "running", "restarting", "ending", "dead"]
STARTING: Final = "starting"
RUNNING: Final = "running"
RESTARTING: Final = "restarting"
ENDING: Final = "ending"
DEAD: Final = "dead"

CLEANUP_NS: Final = 5 * SECOND
"""An actor that is ended has this long for its `finally` blocks and exit handlers. Then it is killed."""


class ActorRecord(msgspec.Struct, frozen=True, kw_only=True):
    """The router's knowledge of one actor."""

    id: str
    name: str = ""  # empty for an actor that ends with its creator
    class_name: str  # module:name
    methods: tuple[str, ...] = ()  # the names of the methods, for handles in programs that do not have the class
    creator: ProcessId
    created_at: float = 0.0  # as from time.time()
    restarts: int = 0  # the option `restarts`: how many times the actor is constructed again after a death
    deaths: int = 0  # the number of deaths that count against `restarts`
    state: State = STARTING
    incarnation: int = 1
    worker: str = ""  # empty while no worker has the actor
    worker_process: ProcessId | None = None
    pid: int = 0  # the incarnation's process, which leads a process group; 0 if there is none yet
    cause: str = ""  # why the actor was ended, or else why its last process died
    exception: bytes = b""  # the constructor's pickled exception, if that is why the actor is DEAD
    service: str = ""  # the name of the service, if the actor is a replica
    dormant: bool = False

    @property
    def is_kept(self) -> bool:
        """Whether the actor should come back when the cluster is started again after a stop."""
        return bool(self.name and self.restarts)

    @property
    def can_be_ended(self) -> bool:
        return self.alive or self.dormant

    @property
    def alive(self) -> bool:
        """Whether the actor takes calls, or will take them."""
        return self.state not in (ENDING, DEAD)

    @property
    def address(self) -> str:
        """Where a RUNNING actor accepts connections; see `peers`."""
        return address_of(self.id, self.pid)

    @property
    def label(self) -> str:
        """The phrase that names the actor in a message, such as "the actor 'counter'"."""
        if self.service:
            return replica_label(self.service)
        return f"the actor {self.name!r}" if self.name else f"the actor {self.class_name.partition(':')[2]} {self.id}"


def replica_label(service: str) -> str:
    return f"a replica of the service {service}"


def address_of(actor_id: str, pid: int) -> str:
    return f"\0zcluster-actor-{actor_id}-{pid}"


def socket_file_of(socket_directory: str, actor_id: str, pid: int) -> str:
    """Return an actor's second address, which other users and network namespaces can reach."""
    return f"{socket_directory}/actor-{actor_id}-{pid}"
