"""The key-value store's rows in the table of operations. `zcluster.base.wire` lists their arguments and results.

Clients import this module too, so it imports nothing else of the store.
"""

from typing import Any, Final, NamedTuple

from zcluster.base import wire
from zcluster.base.operations import Operation, declare

COUNTER_DIGITS_MAX: Final = 20


def is_counter(value: bytes) -> bool:
    """Return whether `value` is a plain decimal integer, which `increment` can continue from.

    >>> is_counter(b"-12"), is_counter(b"1_000"), is_counter(b"")
    (True, False, False)
    """
    return len(value) <= COUNTER_DIGITS_MAX and value.removeprefix(b"-").isdigit()


class Versioned(NamedTuple):
    """A key's value and the store revision that wrote it. A missing key has the value None and the revision 0."""

    value: bytes | None
    revision: int


def _versioned(result: list[Any]) -> Versioned:
    revision, value = result
    return Versioned(value, revision)


def _seconds(milliseconds: int | None) -> float | None:
    return None if milliseconds is None else milliseconds / 1000


OPERATIONS: Final = declare(
    "kv",
    range(10, 90),
    [
        Operation(wire.OP_PUT, "put"),
        Operation(wire.OP_GET, "get", read_only=True),
        Operation(wire.OP_DELETE, "delete"),
        Operation(wire.OP_CAS, "cas"),
        Operation(wire.OP_APPEND, "append"),
        Operation(wire.OP_LIST, "list", read_only=True),
        Operation(wire.OP_INCREMENT, "increment", version=2),
        Operation(wire.OP_GET_META, "get", version=3, read_only=True, decode=_versioned),
        Operation(wire.OP_TRANSACT, "transaction", version=3),
        Operation(wire.OP_GRANT, "grant", version=3),
        Operation(wire.OP_REVOKE, "revoke", version=3),
        Operation(wire.OP_PUT_LEASE, "put", version=3),
        Operation(wire.OP_PUT_TTL, "put", version=3),
        Operation(wire.OP_EXPIRE, "expire", version=3, by_leader=True),
        Operation(wire.OP_SCAN, "list", version=4, read_only=True),
        Operation(wire.OP_COUNT, "count", version=4, read_only=True),
        Operation(wire.OP_DELETE_PREFIX, "delete_prefix", version=4),
        Operation(wire.OP_TTL, "ttl", version=4, read_only=True, decode=_seconds),
        Operation(wire.OP_RENEW, "renew", version=4),
        Operation(wire.OP_INCREMENT_TTL, "increment", version=4),
        Operation(wire.OP_TICK, "tick", version=4, by_leader=True, in_metrics=False),
        Operation(wire.OP_IDLE, "idle", version=4, by_leader=True, in_metrics=False),
        Operation(wire.OP_RESUME, "resume", version=4, by_leader=True, in_metrics=False),
        Operation(wire.OP_QUOTA, "quota", version=4, by_leader=True, in_metrics=False),
        Operation(wire.OP_LIMITS, "limits", version=6, by_leader=True, in_metrics=False),
    ],
)
