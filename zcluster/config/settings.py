"""The settings of a cluster, their validation and their stored form."""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final, Literal, get_args

import msgspec

from zcluster.errors import InvalidInput
from zcluster.guest.unfaked import os
from zcluster.text.addresses import resembles_address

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


class Settings(msgspec.Struct, frozen=True, kw_only=True):
    """Everything a user may choose at `up`. Build it with `make_settings`, which validates."""

    __module__ = "zcluster.config"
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
    abandoned_tasks: str = "stop"  # the running tasks of a closed client; or "spare"
    attempts_max: int = 3  # starts of one task whose worker died under it
    job_lease_seconds: int = 10  # a job runner that is silent for this long is replaced
    worker_memory_bytes: int = 0  # a task that makes its processes need more is ended; 0: no limit
    oom_score_adj: int = 1000  # of the processes that run users' code; 0: they keep the cluster's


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
    "job_lease_seconds": (1, 3_600),
    "worker_memory_bytes": (0, 1 << 50),
    "oom_score_adj": (0, 1000),
}
_CHOICES: Final[dict[str, tuple[str, ...]]] = {
    "engine": ENGINES,
    "transport": TRANSPORTS,
    "queue_order": ("turns", "arrival"),
    "abandoned_tasks": ("stop", "spare"),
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
