"""The settings and translations that the blocking and the async etcd backend share."""

import random
import warnings
from functools import cache
from itertools import chain
from typing import Any, Final

from zcluster.adapters.etcd import calls
from zcluster.base import wire
from zcluster.base.types import NO_REPLICA
from zcluster.client.requests import AtReplica, Consistency, Op, consistency_code
from zcluster.config import Settings
from zcluster.errors import NotSupported
from zcluster.transport import liveness

SETTINGS: Final = Settings(key_bytes_max=65_536, value_bytes_max=16 << 20, transaction_ops_max=16_384)
"""Generous limits for the facade's checks; etcd enforces its own."""
OPERATIONS_MAX: Final = 124
"""The operations that zcluster itself puts into one transaction. By default, etcd takes 128."""
QUEUED_WAITERS_MAX: Final = 16
"""Only this many waiters of one lock hold a lease at a time, because etcd needs a request for each renewal."""
UPDATES: Final = (wire.OP_APPEND, wire.OP_INCREMENT, wire.OP_INCREMENT_TTL)
"""Operations that etcd lacks; see `updates`."""

CHANCE: Final = random.SystemRandom()
"""Randomness for backoffs. The program's own generator may have the same seed in all its processes."""

_forks_at_first_use: int | None = None


def was_used() -> bool:
    """Return whether `check_fork` would refuse a fork of this process."""
    return _forks_at_first_use is not None


def check_fork() -> None:
    """Refuse to use gRPC on both sides of a fork, where its calls would hang.

    Raises:
        NotSupported: This process was forked after its parent had used etcd.
    """
    global _forks_at_first_use
    if _forks_at_first_use is None:
        _forks_at_first_use = liveness.forks
    if _forks_at_first_use != liveness.forks:
        raise NotSupported(
            "etcd cannot be reached from a process that was forked after its parent had used etcd: start it with "
            "multiprocessing.get_context('spawn'), or connect after the fork only"
        )


@cache
def warn_once_of_rounding() -> None:
    text = "zcluster rounded a ttl up: this cluster's data is in etcd, which takes whole seconds, by default from 2 on"
    warnings.warn(text, RuntimeWarning, stacklevel=1)


def is_serializable(consistency: Consistency | AtReplica) -> bool:
    """Return whether any node may answer from its own state.

    etcd's only other choice is a linearizable read, which also satisfies "lease" and `bounded`.

    Raises:
        InvalidInput: `consistency` is not a known level.
    """
    consistency_code(consistency)
    return consistency == "eventual"


def read_steps(op: Op, consistency: Consistency | AtReplica) -> calls.Calls[Any]:
    """Translate a read-only operation. A listing arrives as one page, because `calls.list_keys` pages by itself."""
    serializable = is_serializable(consistency)
    code = op[0]
    if code == wire.OP_GET:
        return (yield from calls.get(op[1], serializable))
    if code == wire.OP_GET_META:
        return (yield from calls.get_meta(op[1], serializable))
    if code == wire.OP_INDEX:
        return [None, (yield from calls.revision(serializable))]
    if code == wire.OP_TTL:
        seconds = yield from calls.ttl(op[1])
        return None if seconds is None else round(seconds * 1000)
    if code == wire.OP_SCAN and not op[-1]:
        return [(yield from calls.count(op[1], serializable)), None, 0, NO_REPLICA]
    if code in (wire.OP_LIST, wire.OP_SCAN):
        pairs = yield from calls.list_keys(op[1], op[2], op[3], serializable)
        page = list(chain.from_iterable(pairs.items()))
        return [page, False] if code == wire.OP_LIST else [page, None, 0, NO_REPLICA]
    return (yield from calls.execute(op))
