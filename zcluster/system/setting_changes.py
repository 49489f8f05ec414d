"""How each setting of an existing cluster changes, and which changes are refused. Pure.

Every field of `config.Settings` is in exactly one of AT_ONCE, BY_RESTART, BY_SCALING, WHILE_STOPPED and NEVER.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import msgspec

from zcluster import config
from zcluster.config import ClusterSpec
from zcluster.errors import Conflict, InvalidInput

AT_ONCE: Final = frozenset(
    {
        *config.REPLAYED_LIMITS,
        "ttl_keys_max",
        "quota_bytes",
        "streams_max",
        "streams_bytes_max",
        "stream_segment_bytes",
        "record_bytes_max",
        "watchers_max",
        "receipts_bytes_max",
        "receipt_seconds",
        "upload_bytes_max",
        "preferred_leader",
    }
)
"""Running processes follow these. The leader writes those that decide results into the log."""

BY_RESTART: Final[Mapping[str, tuple[str, ...]]] = {
    "durability": ("replica",),
    "heartbeat_ms": ("replica",),
    "checkpoint_bytes": ("replica",),
    "checkpoint_seconds": ("replica",),
    "verify_seconds": ("replica",),
    "segment_bytes": ("replica",),
    "history_changes": ("replica",),
    "gateway": ("gateway",),
    "gateway_host": ("gateway",),
    "archive": ("archiver",),
    "archive_env_file": ("archiver",),
    "archive_keep_seconds": ("archiver",),
    "balance": ("router",),
    "queue_max": ("router",),
    "queue_order": ("router",),
    "abandoned_tasks": ("router",),
    "attempts_max": ("router", "jobs"),
    "job_lease_seconds": ("jobs",),
    "worker_memory_bytes": ("worker", "jobs"),
    "oom_score_adj": ("worker", "jobs"),
}
"""Setting -> the kinds of processes that read it at their start. Processes with different values can work together."""

BY_SCALING: Final = frozenset({"nodes", "workers"})

WHILE_STOPPED: Final = {
    "election_timeout_ms": "a leader's lease is safe only if all nodes have the same timeout",
    "transport": "processes with different kinds of sockets cannot reach each other",
    "group": "the sockets must be created again, and the members of the previous group disconnected",
}
"""Setting -> the reason why a running cluster cannot change it."""

NEVER: Final = {
    "engine": "the nodes' logs are those of one protocol",
    "accept_quorum": "another quorum might miss writes that were committed with this one",
}
"""Setting -> the reason why it is fixed."""

ONLY_RAISED: Final = frozenset({"key_bytes_max", "value_bytes_max", "record_bytes_max", "transaction_ops_max"})
"""With a lower value, stored keys could not be deleted, nor stored jobs, batches and dead letters be written again."""


def with_changes(spec: ClusterSpec, given: Mapping[str, Any]) -> ClusterSpec:
    """Return a cluster's description with new values of settings.

    Raises:
        InvalidInput: A value is invalid, alone or together with the other settings.
        Conflict: A limit that can only be raised would be lowered.
    """
    settings = config.make_settings(**{**msgspec.structs.asdict(spec.settings), **given})
    if given.get("preferred_leader"):
        check_preferred(settings, spec.nodes)
    for name in sorted(ONLY_RAISED):
        current, asked = getattr(spec.settings, name), getattr(settings, name)
        if asked < current:
            raise Conflict(
                f"{name} is {current}, not {asked}, and can only be raised: stored data and running programs may "
                f"rely on it. Keep {current}, or create another cluster with the lower value"
            )
    return spec.with_settings(settings)


def check_preferred(settings: config.Settings, nodes: tuple[config.NodeSpec, ...]) -> None:
    """Raise `InvalidInput` if the preferred leader is not one of the nodes."""
    names = [node.name for node in nodes]
    if settings.preferred_leader and settings.preferred_leader not in names:
        raise InvalidInput(f"preferred_leader is {settings.preferred_leader}, but the nodes are {', '.join(names)}")
