"""What the stores for threads and for event loops have in common."""

from __future__ import annotations

import random
from typing import Final

from zcluster.client.requests import Consistency, OperationBuilder, consistency_code
from zcluster.config import Settings
from zcluster.errors import NotSupported
from zcluster.transport import liveness

BUILDER: Final = OperationBuilder(
    Settings(key_bytes_max=65_536, value_bytes_max=16 << 20, transaction_ops_max=16_384)  # etcd has limits of its own
)

CHANCE: Final = random.SystemRandom()
"""For backoffs; the program's own generator may be seeded alike in all of its processes."""

_forks_at_first_use: int | None = None


def check_fork() -> None:
    """gRPC cannot be used before and after a fork: calls would hang. Raises: NotSupported."""
    global _forks_at_first_use
    if _forks_at_first_use is None:
        _forks_at_first_use = liveness.forks
    if _forks_at_first_use != liveness.forks:
        raise NotSupported(
            "etcd cannot be reached from a process that was forked after its parent had used etcd: start it with "
            "multiprocessing.get_context('spawn'), or connect after the fork only"
        )


def is_serializable(consistency: Consistency) -> bool:
    """Whether any node may answer with what it has. etcd has nothing between that and a linearizable read, which keeps
    the promises of "lease" and of `bounded` as well. Raises: InvalidInput."""
    consistency_code(consistency)
    return consistency == "eventual"
