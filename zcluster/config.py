"""Validated settings, the description of a cluster on disk, and where everything lies.

    $ZCLUSTER_HOME/<name>/            mode 0700; default home: $XDG_STATE_HOME/zcluster or ~/.local/state/zcluster
        cluster.json                  `ClusterSpec`: written at creation, replaced atomically when it changes
        deployments.json              the deployed job modules, if any (see zcluster.system.deployments)
        archive-servers.json          the server of an archive in S3 (see zcluster.archive.place)
        lock                          held (flock) by the supervisor
        keys/                         CURVE keys (tcp only), and the addresses of shared data (`up --kv`)
        run/<process>.json            one run file a living process
        logs/<process>.log
        data/<node>/                  the replica's store (see zcluster.storage)
    /tmp/zcluster-<uid>/<digest>/     sockets: short (an ipc path holds 107 bytes), mode 0700, one a cluster

A cluster with a `group` has other modes (see base.permissions), and keeps its sockets in run/sockets if they fit.

A cluster is its directory, by device and inode: whatever path leads there, it is the same one, also once it has been
renamed; a copy is another one. What `cluster.json` says of sockets and ports counts for the directory that it names as
its `place`, so a copy never reaches the original.

Process names: replicas are nodes (`n1`), workers `n1.w1`, the task router `router`, job runners `jobs.1`, the
HTTP gateway `gateway`, the archiver `archiver`, the supervisor `supervisor`.
"""

from __future__ import annotations

import codecs
import hashlib
import re
import shlex
import stat
from collections.abc import Mapping
from pathlib import Path, PosixPath
from typing import Any, Final, Literal, get_args

import msgspec

from zcluster import platform
from zcluster.base.permissions import GROUP_WRITES, owner_of, set_access, share, user_name
from zcluster.errors import FormatTooNew, InvalidInput, NoPermission, NotRunning, PathTooLong
from zcluster.guest.unfaked import open, os, read_bytes
from zcluster.text import engine_words as words
from zcluster.text.addresses import POSTGRES_PREFIXES, STORE_PREFIXES, hide_secrets, resembles_address

FORMAT: Final = 1
SHARED_DATA_FORMAT: Final = 2
"""The format of a cluster after `up --kv`. A release that would use the nodes' data instead cannot open it."""
IPC_PATH_BYTES_MAX: Final = platform.SOCKET_PATH_BYTES_MAX
DIRECTORY_VARIABLE: Final = "ZCLUSTER_DIRECTORY"
NAME_VARIABLE: Final = "ZCLUSTER_NAME"
STREAMS_VARIABLE: Final = "ZCLUSTER_STREAMS"
"""The address of NATS that goes with an address of etcd in $ZCLUSTER_NAME or on the command line."""
SOCKETS_VARIABLE: Final = "ZCLUSTER_SOCKETS"
"""Names the directory below which sockets lie."""
_INNER_SOCKETS: Final = "run/sockets"
_SOCKET_NAME_MAX: Final = "actor-0123456789ab-4194304"
Engine = Literal["raft", "paxos"]
Balance = Literal["round_robin", "random", "least_loaded", "power_of_two"]
"""The named balancing policies, of tasks and of services. Every other list of them is derived from this one."""
Transport = Literal["ipc", "tcp"]
Durability = Literal["fsync", "buffered", "none"] | str  # or "buffered:10ms" or "interval:10ms", with any number
BUFFERED_INTERVAL_MS: Final = 10  # of a plain "buffered"
ENGINES: Final[tuple[str, ...]] = get_args(Engine)
NAMED_BALANCERS: Final[tuple[str, ...]] = get_args(Balance)
AUTO_BALANCE: Final = "auto"
"""Places tasks for speed: it prefers warm workers, hands out short tasks in batches, and lends workers to clients."""
BALANCERS: Final = (AUTO_BALANCE, *NAMED_BALANCERS)
STORED_AUTO_BALANCE: Final = "round_robin"
"""The name of `auto` up to 0.6.0; see `to_stored`."""
_NAMED_MARK: Final = "balance_is_named"
FALLBACK_BALANCE: Final = "least_loaded"
"""Places the tasks for which a user's policy fails."""
TRANSPORTS: Final[tuple[str, ...]] = get_args(Transport)
NODES_MAX: Final = 9
WORKERS_MAX: Final = 64
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,63}\Z")

# Roles of sockets. A replica binds three, the router two, the supervisor one.
PEER: Final = "peer"
CLIENT: Final = "client"
SNAPSHOT: Final = "snapshot"
WORKER: Final = "worker"
CONTROL: Final = "control"


class Settings(msgspec.Struct, frozen=True, kw_only=True):
    """Everything a user may choose at `up`. Build it with `make_settings`, which validates."""

    nodes: int = 3  # how many there are to be; `supervisor.plan` makes it so
    workers: int = 1  # per node
    engine: str = "raft"
    accept_quorum: int = 0  # Paxos: how many nodes accept a write before it counts (phase-2 quorum); 0: a majority
    durability: str = "fsync"
    balance: str = AUTO_BALANCE  # one of BALANCERS, or "module:function"
    transport: str = "ipc"
    group: str = ""  # the Unix group whose members may connect, by name or number; empty: only the owner may
    preferred_leader: str = ""  # a node's name: it leads whenever it can
    gateway: int = 0  # the port of the HTTP gateway; 0: there is none
    gateway_host: str = "127.0.0.1"
    upload_bytes_max: int = 32 << 20  # a file or form that the gateway passes to a service
    receipts_bytes_max: int = 0  # the gateway's receipts in the store; 0: half of the room that other data leaves
    receipt_seconds: int = 86_400  # how long an Idempotency-Key is remembered
    archive: str = ""  # an absolute path or s3://BUCKET/PREFIX that gets every write; empty: there is no archive
    archive_env_file: str = ""  # the absolute path of a file with the archive's AWS_* variables; empty: the shell's
    archive_keep_seconds: int = 7 * 86_400  # how far back the archive can be restored
    election_timeout_ms: int = 600
    heartbeat_ms: int = 150
    key_bytes_max: int = 4096
    value_bytes_max: int = 1 << 20
    checkpoint_bytes: int = 8 << 20  # log since the last checkpoint
    checkpoint_seconds: int = 300  # 0: by bytes only; nothing is written when nothing changed
    verify_seconds: int = 600  # how often the replicas' states are compared beside service; 0: only on request
    segment_bytes: int = 16 << 20
    sessions_max: int = 10_000
    transaction_ops_max: int = 1_000  # comparisons and operations of one transaction
    leases_max: int = 100_000  # before cluster version 6, also the limit of keys with a ttl
    ttl_keys_max: int = 0  # keys with a ttl of their own; 0: only the quota bounds them
    lease_keys_max: int = 10_000  # keys bound to one lease: they are deleted in one step
    history_changes: int = 100_000  # the last changes of keys, for watchers; also bounded by checkpoint_bytes
    watchers_max: int = 10_000
    quota_bytes: int = 0  # size of the store beyond which writes that add data are refused; 0: derived from memory
    streams_max: int = 1_000
    streams_bytes_max: int = 4 << 30  # size of all streams, on each node, beyond which appends are refused
    record_bytes_max: int = 1 << 20  # key and value of one record of a stream
    stream_segment_bytes: int = 4 << 20  # a stream's newest records move from memory to a file at this size
    queue_max: int = 100_000  # tasks waiting in the router; then `submit` blocks
    queue_order: str = "turns"  # of programs with equal priority; or "arrival"
    attempts_max: int = 3  # starts of one task whose worker died under it
    worker_memory_bytes: int = 0  # a task that makes its processes need more is ended; 0: no limit


REPLAYED_LIMITS: Final = (
    "key_bytes_max",
    "value_bytes_max",
    "sessions_max",
    "transaction_ops_max",
    "leases_max",
    "lease_keys_max",
)
"""The settings whose first values decide the results of a cluster's log, until an entry changes them.

In `cluster.json`, `settings` keeps these first values for good, and later ones are under `changed_limits`. Releases
before cluster version 6 ignore that field, so they too replay the log as it was first applied.
"""

# Phases of a node's life, each written down before the next one begins. Whether it votes is the log's business.
FRESH: Final = "fresh"  # joins later than the first ones; its store may still have to be made
JOINING: Final = "joining"  # its store was made; it has not been seen as a voter
MEMBER: Final = "member"
LEAVING: Final = "leaving"  # being removed for good: the next node with this name gets another replica id


class NodeSpec(msgspec.Struct, frozen=True):
    """A node that has, or is to have, processes."""

    name: str
    replica_id: int
    phase: str = MEMBER


class DueRestart(msgspec.Struct, frozen=True):
    """A process that was started before a setting changed, and reads that setting only at its start."""

    process: str
    pid: int
    setting: str


class ClusterSpec(msgspec.Struct, frozen=True, kw_only=True):
    """The contents of `cluster.json`. `directory` and `name` come from the file's current location, not from it."""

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


def ipc_endpoint(directory: str, name: str) -> str:
    path = f"{directory}/{name}"
    size_bytes = len(os.fsencode(path))
    if size_bytes > IPC_PATH_BYTES_MAX:
        raise PathTooLong(
            f"socket path {path} has {size_bytes} bytes; the system allows {IPC_PATH_BYTES_MAX}. "
            f"Set {SOCKETS_VARIABLE} to a shorter directory."
        )
    return f"ipc://{path}"


def gateway_url(host: str, port: int) -> str:
    """Return the URL of a gateway that listens on this address."""
    if ":" in host:
        return f"http://[{host}]:{port}"
    return f"http://{host}:{port}"


def parse_durability(text: str) -> tuple[str, int]:
    """Parse a durability setting into its mode and its interval in milliseconds, which is 0 for fsync and none.

    Raises:
        InvalidInput: The text has another form, or the interval is not between 1 ms and 60 s.
    """
    if text in ("fsync", "none"):
        return text, 0
    if text == "buffered":
        return text, BUFFERED_INTERVAL_MS
    match = re.fullmatch(r"(buffered|interval):(\d{1,6})(ms|s)?", text)
    if match:
        interval_ms = int(match[2]) * (1000 if match[3] == "s" else 1)
        if 1 <= interval_ms <= 60_000:
            return match[1], interval_ms
    raise InvalidInput(f"durability {text!r}: use fsync, buffered, none, buffered:10ms or interval:10ms (1 ms to 60 s)")


_RANGES: Final[dict[str, tuple[int, int]]] = {
    "nodes": (1, NODES_MAX),
    "workers": (0, WORKERS_MAX),
    "accept_quorum": (0, NODES_MAX),
    "gateway": (0, 65_535),
    "receipts_bytes_max": (0, 1 << 50),
    "receipt_seconds": (2, 28 * 86_400),
    "archive_keep_seconds": (1, 36_500 * 86_400),
    "election_timeout_ms": (100, 60_000),
    "heartbeat_ms": (5, 6_000),
    "key_bytes_max": (16, 65_536),
    "value_bytes_max": (1024, 16 << 20),
    "checkpoint_bytes": (4096, 1 << 40),
    "checkpoint_seconds": (0, 86_400),
    "verify_seconds": (0, 86_400),
    "segment_bytes": (64 << 10, 1 << 30),
    "sessions_max": (16, 1_000_000),
    "transaction_ops_max": (1, 16_384),
    "leases_max": (1, 1_000_000),
    "ttl_keys_max": (0, 1_000_000_000),
    "lease_keys_max": (1, 100_000),
    "history_changes": (16, 10_000_000),
    "upload_bytes_max": (1, 1 << 30),
    "watchers_max": (1, 1_000_000),
    "quota_bytes": (0, 1 << 50),
    "streams_max": (1, 10_000),
    "streams_bytes_max": (1024, 1 << 50),
    "record_bytes_max": (16, 15 << 20),
    "stream_segment_bytes": (128, 16 << 20),
    "queue_max": (1, 10_000_000),
    "attempts_max": (1, 100),
    "worker_memory_bytes": (0, 1 << 50),
}
_CHOICES: Final[dict[str, tuple[str, ...]]] = {
    "engine": ENGINES,
    "transport": TRANSPORTS,
    "queue_order": ("turns", "arrival"),
}


def highest_value(setting: str) -> int:
    """Return the highest value that a numeric setting may have."""
    return _RANGES[setting][1]


def balance_name(given: str) -> str:
    """Return a built-in policy's name with underscores. Any other value is returned unchanged.

    >>> balance_name("power-of-two"), balance_name("my-policies:first")
    ('power_of_two', 'my-policies:first')
    """
    return next((name for name in BALANCERS if given == name.replace("_", "-")), given)


def _check_balance(balance: object) -> None:
    """Check the form of the setting. `tasks.balancing` checks that a user's policy exists.

    Raises:
        InvalidInput: It is neither a built-in policy nor a `module:function` that another process could import.
    """
    if balance in BALANCERS:
        return
    module, _, function = balance.partition(":") if isinstance(balance, str) else ("", "", "")
    if function and module.endswith(".py"):
        name = f"{os.path.basename(module).removesuffix('.py')}:{function}"
        raise InvalidInput(f"balance {balance!r} names a file; start from its directory, and name the module: {name}")
    if module == "__main__":
        raise InvalidInput(f"balance {balance!r}: another process imports the policy, so put it in a module of its own")
    if not all(part.isidentifier() for part in f"{module}.{function}".split(".")):
        raise InvalidInput(f"balance must be one of {', '.join(BALANCERS)}, or 'module:function', not {balance!r}")


def archive_address(given: object, base: Path | str = "") -> str:
    """Return the value of the setting `archive`. A relative path starts at `base`, or else at the working directory.

    Raises:
        InvalidInput: The value is neither a path nor an address of S3.

    >>> archive_address("s3://bucket/shop/"), archive_address("../shop", "/srv/app"), archive_address("")
    ('s3://bucket/shop', '/srv/shop', '')
    """
    text = os.fspath(given) if isinstance(given, os.PathLike) else given
    if not isinstance(text, str) or not text.isprintable():
        raise InvalidInput("archive must be a directory or s3://BUCKET/PREFIX, in printable characters")
    if not text or re.fullmatch(r"s3://[\w.-]+(/[^@?#]*)?", text):
        return text.rstrip("/")
    if resembles_address(text) or text.lower().startswith("s3:"):
        raise InvalidInput(
            "archive must be a directory or s3://BUCKET/PREFIX, without a login or options; credentials and the "
            "endpoint come from AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_ENDPOINT_URL"
        )
    if text.lower() in ("0", "off", "none", "false", "no"):
        raise InvalidInput(f"archive {text!r}: the empty text '' switches it off, and ./{text} is a directory")
    return str(os.path.abspath(os.path.join(base, os.path.expanduser(text))))


def archive_env_path(given: object, base: Path | str = "") -> str:
    """Return the value of the setting `archive_env_file`. A relative path starts as in `archive_address`."""
    text = os.fspath(given) if isinstance(given, os.PathLike) else given
    if not isinstance(text, str) or not text.isprintable() or re.match(r"(export )?AWS_\w+=", text):
        raise InvalidInput("archive_env_file must be the path of a file with NAME=value lines")
    return text and str(os.path.abspath(os.path.join(base, os.path.expanduser(text))))


PATH_SETTINGS: Final = {"archive": archive_address, "archive_env_file": archive_env_path}
"""Setting -> the function that checks its value, and makes a path absolute."""


def make_settings(**values: Any) -> Settings:
    """Settings from keyword values; everything is checked here and nowhere else.

    Raises:
        InvalidInput: A setting is unknown or out of range, or the heartbeat is too slow for the election timeout.
    """
    unknown = sorted(set(values) - set(Settings.__struct_fields__))
    if unknown:
        raise InvalidInput(f"unknown setting {unknown[0]!r}; known: {', '.join(Settings.__struct_fields__)}")
    if "balance" in values:
        values["balance"] = balance_name(values["balance"])
    for name, value in values.items():
        if name in _RANGES:
            low, high = _RANGES[name]
            if type(value) is not int or not low <= value <= high:
                raise InvalidInput(f"{name} must be a whole number from {low} to {high}, not {value!r}")
        elif name in _CHOICES and value not in _CHOICES[name]:
            raise InvalidInput(f"{name} must be one of {', '.join(_CHOICES[name])}, not {value!r}")
        elif name == "balance":
            _check_balance(value)
        elif name == "durability":
            if not isinstance(value, str):
                raise InvalidInput(f"durability must be text such as 'fsync', not {value!r}")
            parse_durability(value)
        elif name == "group" and not (isinstance(value, str) and value.isprintable()):
            raise InvalidInput(f"group must be the name or number of a Unix group, as text, not {value!r}")
        elif name == "gateway_host" and not (isinstance(value, str) and re.fullmatch(r"[\w.:%-]{1,253}", value)):
            raise InvalidInput(f"gateway_host must be an address of this machine, such as 0.0.0.0, not {value!r}")
        elif name == "preferred_leader" and not (isinstance(value, str) and re.fullmatch(r"(n[1-9]\d{0,4})?", value)):
            raise InvalidInput(f"preferred_leader must be the name of a node, such as n1, not {value!r}")
    values |= {name: absolute(values[name]) for name, absolute in PATH_SETTINGS.items() if name in values}
    settings = Settings(**values)
    if settings.heartbeat_ms * 3 > settings.election_timeout_ms:
        raise InvalidInput("heartbeat_ms must be at most a third of election_timeout_ms")
    return settings


def to_stored(settings: Settings) -> dict[str, Any]:
    """Return settings as `cluster.json` and backups hold them.

    Up to 0.6.0, the default was called `round_robin` and did what `auto` does. So `auto` is stored under that name,
    which all releases run alike, and the named policy has a mark.
    """
    stored = msgspec.structs.asdict(settings)
    if settings.balance == STORED_AUTO_BALANCE:
        stored[_NAMED_MARK] = True
    elif settings.balance == AUTO_BALANCE:
        stored["balance"] = STORED_AUTO_BALANCE
    return stored


def from_stored(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Reverse `to_stored`. Settings that only a newer release knows are left out."""
    known = {name: value for name, value in stored.items() if name in Settings.__struct_fields__}
    if known.get("balance") == STORED_AUTO_BALANCE and not stored.get(_NAMED_MARK):
        known["balance"] = AUTO_BALANCE
    known.setdefault("queue_order", "arrival")  # the only order up to 0.7.0
    return known


def check_accept_quorum(settings: Settings) -> None:
    """Whether the settings of a cluster go together: each by itself is sound.

    Raises:
        InvalidInput: `accept_quorum` is set without Paxos, or exceeds the number of nodes.
    """
    if settings.accept_quorum and settings.engine != "paxos":
        raise InvalidInput(
            f"accept_quorum {settings.accept_quorum} requires the engine paxos; {settings.engine} always uses "
            "majorities. Omit it, or choose --engine paxos"
        )
    if settings.accept_quorum > settings.nodes:
        raise InvalidInput(
            f"accept_quorum {settings.accept_quorum} needs at least {settings.accept_quorum} nodes, not "
            f"{settings.nodes}"
        )


def with_fitting_quorum(settings: Settings) -> Settings:
    """Return `settings` with majority quorums if its accept quorum does not fit its engine or its number of nodes.

    This is for settings that were taken from another cluster.
    """
    try:
        check_accept_quorum(settings)
    except InvalidInput:
        return msgspec.structs.replace(settings, accept_quorum=0)
    return settings


def check_name(name: str) -> str:
    """A cluster name is a file name of at most 64 plain characters.

    Raises:
        InvalidInput: The name is too long, has other characters, or does not begin with a letter or digit.
    """
    if not isinstance(name, str) or not _NAME.match(name):
        if isinstance(name, str) and ("@" in name or "=" in name):
            name = hide_secrets(name)
        raise InvalidInput(
            f"cluster name {name!r}: use at most 64 letters, digits, '-', '_' and '.', starting with a letter or digit"
        )
    return name


def user_directory() -> Path:
    """Return the user's home directory. A container's user may have none; then it is `/`, as Docker has it."""
    try:
        return Path.home()
    except RuntimeError:
        return Path("/")


def home() -> Path:
    """Return the directory of all clusters: $ZCLUSTER_HOME, $XDG_STATE_HOME/zcluster or ~/.local/state/zcluster."""
    if explicit := os.environ.get("ZCLUSTER_HOME"):
        return Path(explicit).expanduser().absolute()
    state = os.environ.get("XDG_STATE_HOME")
    return (Path(state) if state else user_directory() / ".local" / "state").absolute() / "zcluster"


def program() -> str:
    """Return the command that starts zcluster, for advice in messages. It is a path if the shell would not find it."""
    import shutil

    called = os.environ.get("ZCLUSTER_COMMAND")  # set by bin/zcluster
    return shlex.quote(called) if called and shutil.which("zcluster") is None else "zcluster"


def command(directory: Path, called: str | None = None) -> str:
    """Return the zcluster command that addresses the cluster in a directory. `called` replaces `program()`."""
    directory, called = directory.absolute(), called or program()
    if directory.parent != home():
        return f"{called} -c {shlex.quote(str(directory))}"
    return called if directory.name == "default" else f"{called} -c {directory.name}"


def cluster_directory(name: str) -> Path:
    return home() / check_name(name)


def find_directory(name: str | os.PathLike[str] | None) -> Path:
    """Return the directory of a cluster given by name, by path or by the environment; see `connect`.

    Raises:
        InvalidInput: The name is not valid, or is an address.
    """
    if name is None:
        inside = os.environ.get(DIRECTORY_VARIABLE)
        if inside:
            return Path(inside)
        name = os.environ.get(NAME_VARIABLE) or "default"
    if isinstance(name, str | Path) and resembles_address(str(name)) and not os.path.isdir(name):
        raise _not_a_cluster(str(name))
    if isinstance(name, os.PathLike) or (isinstance(name, str) and os.sep in name):
        return Path(os.path.expanduser(name))
    if not isinstance(name, str):
        raise InvalidInput(f"the name of a cluster must be a string or a path, not {name!r}")
    return cluster_directory(name)


def _not_a_cluster(address: str) -> InvalidInput:
    shown = hide_secrets(address)
    if address.startswith(STORE_PREFIXES):
        flags = "--kv postgresql://…" if address.startswith(POSTGRES_PREFIXES) else "--kv etcd://… --streams nats://…"
        return InvalidInput(
            f"{shown} holds only data, and this needs the nodes or workers of a cluster: give a cluster's name. "
            f"To start one on that data: {program()} -c NAME up {flags}"
        )
    return InvalidInput(
        f"{shown} is not the name or directory of a cluster. Commands for data also take "
        "-c postgresql://HOST/DATABASE, or -c etcd://HOST:PORT with --streams nats://HOST:PORT for streams"
    )


def place_of(directory: Path | str) -> str:
    """Identify a directory regardless of its name, as "DEVICE:INODE"; empty if it does not exist."""
    try:
        info = os.stat(directory)
    except OSError:
        return ""
    return f"{info.st_dev}:{info.st_ino}"


def socket_directory(cluster_directory: Path, group: str = "") -> Path:
    """Create and return a short directory for the sockets of one cluster, open to its owner and its `group`.

    Raises:
        PathTooLong: A socket path is too long for the operating system.
        InvalidInput: It belongs to another user.
        OSError: None of the possible directories can be created.
    """
    refusals: list[Exception] = []
    paths = _socket_directories(cluster_directory)
    if group:  # inside the cluster, they reach other containers with its volume
        outside = [path.parent.with_name(f"{path.parent.name}-groups") / path.name for path in paths]
        paths = [cluster_directory.absolute() / _INNER_SOCKETS, *outside]
    for path in paths:
        try:
            ipc_endpoint(str(path), _SOCKET_NAME_MAX if group else "supervisor.control")
            make_socket_directory(path, group)
        except (PathTooLong, InvalidInput, OSError) as error:
            refusals.append(error)
        else:
            return path
    raise refusals[0]


def _socket_directories(cluster_directory: Path) -> list[Path]:
    """Return the candidate directories for a cluster's sockets, best first.

    XDG_RUNTIME_DIR ends with the user's last session and TMPDIR may end with a shell, and clusters outlive both, so
    neither is used. Cleaners of /tmp spare sockets that have a listener.
    """
    own = _digest(place_of(cluster_directory) or cluster_directory.absolute())
    if explicit := os.environ.get(SOCKETS_VARIABLE):
        return [Path(explicit).absolute() / "zcluster" / own]
    bases = ("/tmp", "/var/tmp", os.environ.get("TMPDIR") or "/tmp")
    return [Path(base).absolute() / f"zcluster-{os.getuid()}" / own for base in bases]


def shared_directories(cluster_directory: Path | str, sockets: Path | str) -> tuple[str, str]:
    """Return the directories for large arguments and results, in memory and on disk. `sockets`: the socket folder."""
    in_memory = f"{platform.SHARED_MEMORY}/zcluster-{os.getuid()}-{_digest(str(sockets))}"
    return in_memory, f"{cluster_directory}/run/shared"


def old_socket_directories(cluster_directory: Path) -> list[Path]:
    """Return the socket directories that an older zcluster has left behind."""
    name = _digest(cluster_directory.absolute())
    places = [Path(os.environ.get("TMPDIR") or "/tmp") / f"zcluster-{os.getuid()}" / name]
    if runtime := os.environ.get("XDG_RUNTIME_DIR"):
        places.append(Path(runtime) / "zcluster" / name)
    return [place for place in places if place.is_dir()]


def _digest(what: str | Path) -> str:
    return hashlib.sha256(os.fsencode(what)).hexdigest()[:12]


def owns_sockets(cluster_directory: Path, sockets: Path | str) -> bool:
    """Whether this is, or was, its `socket_directory`; the description of a copy may name that of the original."""
    return Path(sockets) == cluster_directory.absolute() / _INNER_SOCKETS or Path(sockets).name in (
        _socket_directories(cluster_directory)[0].name,
        _digest(cluster_directory.absolute()),  # of an older zcluster
    )


def make_socket_directory(directory: Path, group: str) -> None:
    """Create a socket directory for the owner and a group, if any.

    Raises:
        InvalidInput: The directory or its parent belongs to another user.
        OSError: The directory cannot be created, or its permissions cannot be set.
    """
    if not group:
        make_private(directory)
        return
    for part in (directory.parent, directory):
        part.mkdir(mode=0o700, parents=True, exist_ok=True)
        if part.lstat().st_uid != os.getuid():
            raise InvalidInput(f"{part} must belong to you; remove it or set {SOCKETS_VARIABLE}")
    if not directory.match(_INNER_SOCKETS):
        directory.parent.chmod(0o711)  # it holds the directories of clusters with different groups
    set_access(directory, group, GROUP_WRITES)


def make_private(directory: Path) -> None:
    """Create a socket directory and its parent with mode 0700.

    Raises:
        InvalidInput: If another user owns them.
    """
    for part in (directory.parent, directory):
        part.mkdir(mode=0o700, parents=True, exist_ok=True)
        info = part.stat()
        if info.st_uid != os.getuid() or stat.S_IMODE(info.st_mode) & 0o077:
            raise InvalidInput(f"{part} must belong to you alone (mode 0700); remove it or set {SOCKETS_VARIABLE}")


def is_saved(spec: ClusterSpec) -> bool:
    """Whether `cluster.json` says exactly this."""
    return (spec.path / "cluster.json").read_bytes() == _encode(spec)


def _encode(spec: ClusterSpec) -> bytes:
    stored = msgspec.to_builtins(spec)
    initial_limits = stored.pop("initial_limits")
    stored["changed_limits"] = {name: getattr(spec.settings, name) for name in initial_limits}
    stored["settings"] = to_stored(spec.initial_settings)
    return msgspec.json.format(msgspec.json.encode(stored), indent=2)


def _decode(text: str) -> ClusterSpec:
    """Reverse `_encode`.

    Raises:
        msgspec.MsgspecError: The data is malformed.
        TypeError: `changed_limits` names an unknown setting.
    """
    spec = msgspec.json.decode(text, type=ClusterSpec)
    stored = msgspec.json.decode(text)
    initial = msgspec.convert(from_stored(stored["settings"]), Settings)
    changed_limits = msgspec.convert(stored.get("changed_limits", {}), dict[str, int])
    return msgspec.structs.replace(spec, settings=initial).with_settings(
        msgspec.structs.replace(initial, **changed_limits)
    )


def decode_text(raw: bytes) -> str:
    """Decode a file that people edit, and turn all of its line endings into newlines.

    The encoding is UTF-8, unless a byte-order mark names another one. Editors on Windows write such marks.

    Raises:
        UnicodeDecodeError: The bytes are not valid in that encoding.

    >>> decode_text("\ufeffnodes = 5".encode()), decode_text("nodes = 5".encode("utf-16"))
    ('nodes = 5', 'nodes = 5')
    """
    text = raw.decode("utf-16" if raw.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) else "utf-8-sig")
    return text.replace("\r\n", "\n").replace("\r", "\n")


def save_spec(spec: ClusterSpec) -> None:
    """Replace `cluster.json` atomically and durably."""
    write_durably(spec.path / "cluster.json", _encode(spec))


def write_durably(path: Path, content: bytes) -> None:
    """Replace a file atomically, and sync it and its directory.

    Raises:
        OSError: The file cannot be written, renamed or synced.
    """
    temporary = path.with_suffix(".tmp")
    with open(temporary, "wb") as file:
        file.write(content)
        file.flush()
        platform.sync(file.fileno())
    share(temporary, keep_owner=True)
    os.replace(temporary, path)
    sync_directory(path.parent)


def sync_directory(directory: Path) -> None:
    """Make the names in a directory durable.

    Raises:
        OSError: The directory cannot be opened or synced.
    """
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        platform.sync(descriptor)
    finally:
        os.close(descriptor)


def load_spec(directory: Path | str) -> ClusterSpec:
    """Read `cluster.json`.

    Raises:
        NotRunning: No such cluster.
        FormatTooNew: A newer zcluster wrote the file.
        InvalidInput: Damaged, or not ours.
    """
    path = PosixPath(directory) / "cluster.json"
    try:
        raw = read_bytes(path)
    except (FileNotFoundError, NotADirectoryError):
        place = Path(directory).absolute()
        advice = (
            f"start it: {command(place)} up" if place.parent == home() else (f"list the named clusters: {program()} ls")
        )
        raise NotRunning(f"there is no cluster {place.name!r} in {place.parent}; {advice}") from None
    except PermissionError as error:
        owner = owner_of(Path(directory))
        whose = "another user" if owner in (None, os.geteuid()) else f"user {user_name(owner)}"
        raise NoPermission(
            f"cannot read {path}: {error.strerror}; it belongs to {whose} or is protected. Its owner can admit a Unix "
            "group with `up --group GROUP`. To create your own clusters, set ZCLUSTER_HOME to another directory"
        ) from None
    try:
        text = decode_text(raw)
        if int(msgspec.json.decode(text).get("format", 0)) > SHARED_DATA_FORMAT:
            raise FormatTooNew(f"{path} was written by a newer zcluster; upgrade zcluster to use this cluster")
        spec = _decode(text)
    except (msgspec.MsgspecError, AttributeError, TypeError, ValueError, OverflowError, RecursionError) as error:
        raise InvalidInput(
            f"{path} is damaged ({error}); restore it from a copy, or discard the cluster with its data: "
            f"{command(Path(directory))} down --purge"
        ) from None
    return _as_it_lies(spec, PosixPath(directory).absolute())


def _as_it_lies(spec: ClusterSpec, directory: Path) -> ClusterSpec:
    """A description as it counts for the directory that it was found in, which may have been renamed, or be a copy."""
    written_for = spec.place or place_of(spec.directory)  # an older zcluster has noted only the path
    has_its_name = directory.parent == home() or Path(spec.directory).name == spec.name
    renamed = has_its_name and not spec.ephemeral and _NAME.match(directory.name)
    spec = msgspec.structs.replace(spec, name=directory.name if renamed else spec.name, directory=str(directory))
    if written_for in ("", place_of(directory)):
        if spec.socket_directory.endswith(f"/{_INNER_SOCKETS}") and not os.path.exists(spec.socket_directory):
            return msgspec.structs.replace(spec, socket_directory=str(directory / _INNER_SOCKETS))  # mounted elsewhere
        return spec
    sockets = str(_socket_directories(directory)[0])
    return msgspec.structs.replace(spec, socket_directory=sockets, ports={}, place="", ephemeral=False)
