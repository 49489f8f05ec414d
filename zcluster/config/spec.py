"""The description of one cluster: its settings, its nodes and their addresses. `files` saves and loads it."""

from pathlib import Path, PosixPath
from typing import Final

import msgspec

from zcluster.base.text import engine_words as words
from zcluster.config.names import command, ipc_endpoint
from zcluster.config.settings import REPLAYED_LIMITS, Settings
from zcluster.errors import InvalidInput, NotRunning

FORMAT: Final = 1
SHARED_DATA_FORMAT: Final = 2
"""The format of a cluster after `up --kv`. A release that would use the nodes' data instead cannot open it."""

# Roles of sockets. A replica binds three, the router two, the supervisor one.
PEER: Final = "peer"
CLIENT: Final = "client"
SNAPSHOT: Final = "snapshot"
WORKER: Final = "worker"
CONTROL: Final = "control"

# Phases of a node's life, each written down before the next one begins. Whether it votes is the log's business.
FRESH: Final = "fresh"  # joins later than the first ones; its store may still have to be made
JOINING: Final = "joining"  # its store was made; it has not been seen as a voter
MEMBER: Final = "member"
LEAVING: Final = "leaving"  # being removed for good: the next node with this name gets another replica id


class NodeSpec(msgspec.Struct, frozen=True):
    """A node that has, or is to have, processes."""

    __module__ = "zcluster.config"
    name: str
    replica_id: int
    phase: str = MEMBER


class DueRestart(msgspec.Struct, frozen=True):
    """A process that was started before a setting changed, and reads that setting only at its start."""

    __module__ = "zcluster.config"
    process: str
    pid: int
    setting: str


class ClusterSpec(msgspec.Struct, frozen=True, kw_only=True):
    """The contents of `cluster.json`. `directory` and `name` come from the file's current location, not from it."""

    __module__ = "zcluster.config"
    format: int
    name: str
    cluster_id: str
    settings: Settings
    nodes: tuple[NodeSpec, ...]
    socket_directory: str
    ports: dict[str, int] = {}  # tcp only: "process.role" -> port on 127.0.0.1
    place: str = (
        ""  # the directory that has these sockets and ports, see `place_of`; empty: written by an older zcluster
    )
    replica_ids_used: int = 0  # the highest one ever given to a node, at least; none is given twice
    created: bool = False  # True once every replica's store exists: from then on a missing one is an error
    balance_paths: tuple[str, ...] = ()  # where to look for the module of a user's balancing policy
    worker_numbers: dict[str, int] = {}  # the exceptions that scaling has made; see `worker_number`
    initial_limits: dict[str, int] = {}  # the first values of those REPLAYED_LIMITS that have changed since
    due_restarts: tuple[DueRestart, ...] = ()  # an entry counts for as long as its pid runs
    ephemeral: bool = False
    directory: str = ""

    @property
    def initial_settings(self) -> Settings:
        """The settings for a state machine that is to apply the cluster's log; see `REPLAYED_LIMITS`."""
        return msgspec.structs.replace(self.settings, **self.initial_limits)

    def with_settings(self, settings: Settings) -> ClusterSpec:
        """Return the description with other settings, and with the same `initial_settings` for the log."""
        initial = {name: getattr(self.initial_settings, name) for name in REPLAYED_LIMITS}
        changed = {name: value for name, value in initial.items() if value != getattr(settings, name)}
        return msgspec.structs.replace(self, settings=settings, initial_limits=changed)

    @property
    def shares_data(self) -> bool:
        """Whether the data is on servers, after `up --kv`. The nodes then hold only the records of services."""
        return self.format == SHARED_DATA_FORMAT

    @property
    def path(self) -> Path:
        return PosixPath(self.directory)  # `Path()` fails on a client's thread while pyfakefs starts or ends

    @property
    def leader_word(self) -> str:
        """The engine's own word for the leader."""
        return words.leader_word(self.settings.engine)

    def data_directory(self, node: str) -> Path:
        return self.path / "data" / node

    def node(self, name: str) -> NodeSpec:
        """Return the node with this name. Raise `InvalidInput` if there is none."""
        for spec in self.nodes:
            if spec.name == name:
                return spec
        raise InvalidInput(
            f"cluster {self.name!r} has no node {name!r}; it has {', '.join(n.name for n in self.nodes)}"
        )

    def replica_id(self, node: str) -> int:
        """Return the replica id of a node. Raise `InvalidInput` if there is no such node."""
        return self.node(node).replica_id

    def node_name(self, replica_id: int) -> str | None:
        return next((n.name for n in self.nodes if n.replica_id == replica_id), None)

    def preferred_replica(self) -> int:
        """The replica id of the preferred leader; 0 if there is none, or that node was removed."""
        return next((n.replica_id for n in self.nodes if n.name == self.settings.preferred_leader), 0)

    def worker_names(self, node: str) -> list[str]:
        return [f"{node}.w{i + 1}" for i in range(self.settings.workers)]

    def worker_number(self, worker: str) -> int:
        """Return a worker's number. They count from 0, node after node, unless scaling has rearranged the workers."""
        node, _, index = worker.partition(".w")
        return self.worker_numbers.get(worker, (int(node[1:]) - 1) * self.settings.workers + int(index) - 1)

    def endpoint(self, process: str, role: str) -> str:
        """Return the ZeroMQ address of a bound socket, such as endpoint("n1", PEER).

        Raises:
            PathTooLong: The socket's path is too long for the operating system.
            KeyError: With TCP, there is no such process.
            NotRunning: With TCP, the cluster is a copy that was never started.
        """
        if self.settings.transport == "tcp":
            if not self.ports:
                raise NotRunning(f"cluster {self.name!r} is not running; start it: {command(self.path)} up")
            return f"tcp://127.0.0.1:{self.ports[f'{process}.{role}']}"
        if self.shares_data and role == CLIENT and process != "router":
            role = "host"  # a program that connected before `up --kv` must not reach the hidden data
        return ipc_endpoint(self.socket_directory, f"{process}.{role}")
