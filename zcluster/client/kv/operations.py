"""Build the store's operations from a caller's arguments, and decode their results.

Invalid keys and values are rejected here without asking the cluster, using the cluster's own limits. The facades,
pipelines and transactions all go through `OperationBuilder`. An operation's version, read-only flag and result decoder
come from its row in the table of operations (`machines.kv.operations`).
"""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING, Any, Final

from zcluster.base import wire
from zcluster.base.operations import TABLE, Operation
from zcluster.base.wire import COUNTER_MAX, LIST_COUNT_MAX
from zcluster.client.kv.lease import HeldLease, live_lease_id, ttl_ms
from zcluster.client.requests import OP_BYTES, Op, text
from zcluster.config import Settings
from zcluster.errors import InvalidInput, TooLarge, WrongType
from zcluster.machines.kv.operations import Versioned

if TYPE_CHECKING:
    from zcluster.client.kv.backend import BaseBackend

__all__ = [
    "OperationBuilder",
    "Versioned",
    "build_call",
    "checked_range",
    "checked_revision",
    "checked_watch",
    "decode",
    "list_page",
    "take_page",
]

BOUND_LENGTH_MAX: Final = 100_000
"""The characters of a prefix or of `after`. That is above any `key_bytes_max`, and fits into a request."""


class OperationBuilder:
    """Checks arguments against a cluster's limits, and builds operations from them.

    `place` identifies the cluster; see `BaseBackend.place`.

    Before the builder refuses an argument as too large, it asks `backend` whether the limit has been raised.
    """

    def __init__(self, settings: Settings, place: str = "", backend: BaseBackend | None = None) -> None:
        self.place = place
        self._backend = backend
        self._use(settings)

    def _use(self, settings: Settings) -> None:
        self._key_bytes_max = settings.key_bytes_max
        self._short_key = settings.key_bytes_max // 4  # a character has at most four bytes
        self._value_bytes_max = settings.value_bytes_max
        self.transaction_ops_max = settings.transaction_ops_max

    def refresh_limits(self) -> None:
        """Reload the limits from the backend."""
        if self._backend is not None:
            self._use(self._backend.current_settings())

    def too_large(self, text: str, setting: str) -> TooLarge:
        """Return the error for an exceeded limit, with advice on how to increase the limit."""
        if self._backend is None:
            return TooLarge(text)
        return TooLarge(text + self._backend.how_to_raise(setting))

    def key(self, key: Any) -> str:
        """Return `key` as a plain str.

        Raises:
            WrongType: The key is not a str.
            InvalidInput: UTF-8 cannot encode it.
            TooLarge: It exceeds `key_bytes_max`.
        """
        if type(key) is str and len(key) <= self._short_key and key.isascii():
            return key
        plain = text(key, "a key")
        size_bytes = len(plain.encode())
        if size_bytes > self._key_bytes_max:
            self.refresh_limits()
        if size_bytes > self._key_bytes_max:
            refusal = f"the key has {size_bytes} bytes; key_bytes_max is {self._key_bytes_max}"
            raise self.too_large(refusal, "key_bytes_max")
        return plain

    def value(self, value: Any, what: str = "a value") -> bytes:
        """Return `value` as plain bytes.

        Raises:
            WrongType: The value is not bytes.
            TooLarge: It exceeds `value_bytes_max`.
        """
        if type(value) is not bytes:
            if not isinstance(value, bytes):
                raise WrongType(f"{what} must be bytes, not {type(value).__name__}")
            value = bytes(value)
        if len(value) > self._value_bytes_max:
            self.refresh_limits()
        if len(value) > self._value_bytes_max:
            refusal = f"{what} has {len(value)} bytes; value_bytes_max is {self._value_bytes_max}"
            raise self.too_large(refusal, "value_bytes_max")
        plain: bytes = value
        return plain

    # Each method below except `get_at_node` returns (operation, its approximate size in bytes). The most frequent ones
    # inline their checks.
    def put(self, key: str, value: bytes) -> tuple[Op, int]:
        if type(key) is not str or len(key) > self._short_key or not key.isascii():
            key = self.key(key)
        if type(value) is not bytes or len(value) > self._value_bytes_max:
            value = self.value(value)
        return (wire.OP_PUT, key, value), len(key) + len(value) + OP_BYTES

    def put_expiring(
        self,
        key: str,
        value: bytes,
        ttl: float | None,
        lease: HeldLease | None,
        being_granted: Collection[HeldLease] = (),
    ) -> tuple[Op, int]:
        """Build a `put` whose key expires after `ttl` seconds, or with the lease.

        `being_granted` has the leases that earlier operations of the same pipeline grant.

        Raises:
            LeaseExpired: The lease has ended.
        """
        key, value = self.key(key), self.value(value)
        size_bytes = len(key) + len(value) + 2 * OP_BYTES
        if lease is None:
            assert ttl is not None
            return (wire.OP_PUT_TTL, key, value, ttl_ms(ttl)), size_bytes
        if ttl is not None:
            raise InvalidInput("put: a ttl or a lease, not both: a lease has a ttl of its own")
        if lease in being_granted:
            return (wire.OP_PUT_LEASE, key, value, lease.id), size_bytes
        return (wire.OP_PUT_LEASE, key, value, live_lease_id(lease)), size_bytes

    def get(self, key: str) -> tuple[Op, int]:
        if type(key) is not str or len(key) > self._short_key or not key.isascii():
            key = self.key(key)
        return (wire.OP_GET, key), len(key) + OP_BYTES

    def get_at_node(self, key: str, meta: bool, consistency: object) -> Op:
        """Build the read for `get(node=...)`. Raise InvalidInput for any consistency but "eventual"."""
        if consistency not in (None, "eventual"):
            raise InvalidInput(f"a read from one node is eventual, not {consistency!r}; leave out the consistency")
        build = self.get_meta if meta else self.get
        return build(key)[0]

    def get_meta(self, key: str) -> tuple[Op, int]:
        key = self.key(key)
        return (wire.OP_GET_META, key), len(key) + OP_BYTES

    def delete(self, key: str) -> tuple[Op, int]:
        key = self.key(key)
        return (wire.OP_DELETE, key), len(key) + OP_BYTES

    def cas(self, key: str, expected: bytes | None, new: bytes | None) -> tuple[Op, int]:
        key = self.key(key)
        if expected is not None:
            expected = self.value(expected, "the expected value")
        if new is not None:
            new = self.value(new, "the new value")
        return (wire.OP_CAS, key, expected, new), len(key) + len(expected or b"") + len(new or b"") + OP_BYTES

    def append(self, key: str, data: bytes) -> tuple[Op, int]:
        key = self.key(key)
        data = self.value(data, "the appended data")
        return (wire.OP_APPEND, key, data), len(key) + len(data) + OP_BYTES

    def increment(self, key: str, by: int, ttl: float | None = None) -> tuple[Op, int]:
        if type(key) is not str or len(key) > self._short_key or not key.isascii():
            key = self.key(key)
        if type(by) is not int:
            if isinstance(by, bool) or not isinstance(by, int):
                raise WrongType(f"by must be a whole number, not {type(by).__name__}")
            by = int(by)
        if abs(by) > COUNTER_MAX:
            raise InvalidInput(f"by: {by} is too far from 0; at most {COUNTER_MAX}")
        if ttl is not None:
            return (wire.OP_INCREMENT_TTL, key, by, ttl_ms(ttl)), len(key) + 2 * OP_BYTES
        return (wire.OP_INCREMENT, key, by), len(key) + OP_BYTES

    def ttl(self, key: str) -> tuple[Op, int]:
        key = self.key(key)
        return (wire.OP_TTL, key), len(key) + OP_BYTES

    def renew(self, key: str, ttl: float | None) -> tuple[Op, int]:
        key = self.key(key)
        return (wire.OP_RENEW, key, None if ttl is None else ttl_ms(ttl)), len(key) + OP_BYTES

    def count(self, prefix: str) -> tuple[Op, int]:
        prefix = checked_bound(prefix)
        return (wire.OP_COUNT, prefix), len(prefix) + OP_BYTES

    def delete_prefix(self, prefix: str) -> tuple[Op, int]:
        prefix = checked_bound(prefix)
        return (wire.OP_DELETE_PREFIX, prefix), len(prefix) + OP_BYTES


def build_call(operation: Operation, arguments: tuple[object, ...]) -> tuple[Op, int]:
    """Build an operation of any service, and return it with its size.

    Raises:
        WrongType: `operation` is not an `Operation`, or MessagePack cannot encode the arguments.
        InvalidInput: The operation is not declared, or only the leader may propose it.
        TooLarge: It would fill more than half a frame.
    """
    if not isinstance(operation, Operation):
        raise WrongType(f"call() takes a zcluster.base.operations.Operation, not {type(operation).__name__}")
    if TABLE.get(operation.code) != operation:
        raise InvalidInput(f"{operation.name!r} is not in the table of operations; add it with operations.declare()")
    if operation.by_leader:
        raise InvalidInput(f"only the cluster's leader may propose {operation.name!r}")
    try:
        # Encoding and decoding copies mutable arguments. It also makes a bad argument fail here, and not later in a
        # frame that other callers share.
        encoded = wire.encode((operation.code, *arguments))
        op: Op = wire.decode(encoded)
    except (TypeError, ValueError, OverflowError, *wire.DecodeError) as error:
        raise WrongType(f"the arguments of {operation.name!r} cannot be sent as MessagePack: {error}") from None
    if len(encoded) > wire.FRAME_BYTES_MAX // 2:
        raise TooLarge(f"{operation.name!r} has {len(encoded)} bytes; the limit is {wire.FRAME_BYTES_MAX // 2}")
    return op, len(encoded)


def decode(op: Op, result: Any) -> Any:
    """Convert an operation's successful result into the value that its caller gets."""
    decoder = TABLE[op[0]].decode
    if decoder is None:
        return result
    return decoder(result)


def checked_revision(revision: Any) -> int:
    """Check a revision."""
    if type(revision) is not int or not 0 <= revision < 1 << 63:
        raise InvalidInput(f"a revision is a non-negative whole number, not {revision!r}")
    return revision


def checked_bound(bound: Any, what: str = "a prefix") -> str:
    """Check a text that selects keys."""
    plain = text(bound, what)
    if len(plain) > BOUND_LENGTH_MAX:
        raise TooLarge(f"{what} has at most {BOUND_LENGTH_MAX:,} characters, not {len(plain):,}; no key is that long")
    return plain


def checked_watch(prefix: Any, since: Any, previous: Any) -> tuple[str, int | None, bool]:
    """Check the arguments of a watch."""
    if type(previous) is not bool:
        raise WrongType(f"previous must be True or False, not {previous!r}")
    prefix = checked_bound(prefix)
    if since is not None:
        since = checked_revision(since)
    return prefix, since, previous


def checked_range(prefix: Any, after: Any, limit: Any) -> tuple[str, str | None, int | None]:
    """Check the arguments of a listing."""
    if limit is not None:
        if isinstance(limit, bool) or not isinstance(limit, int):
            raise WrongType(f"limit must be a whole number or None, not {type(limit).__name__}")
        if limit < 0:
            raise InvalidInput(f"limit: 0 or more keys, or None for all, not {limit}")
        limit = min(int(limit), COUNTER_MAX)
    prefix = checked_bound(prefix)
    if after is not None:
        after = checked_bound(after, "after")
    return prefix, after, limit


def list_page(prefix: str, after: str | None, limit: int | None = None) -> Op:
    """Build the request for one page of a listing. The cluster limits a page to about 1 MiB."""
    count = LIST_COUNT_MAX
    if limit is not None:
        count = max(1, min(limit, LIST_COUNT_MAX))
    return (wire.OP_LIST, prefix, after, count)


def take_page(listed: dict[str, bytes], page: list[Any]) -> str | None:
    """Add a page, [[key, value, ...], more], to `listed`. Return the key to continue after, or None at the end."""
    pairs, more = page
    listed.update(zip(pairs[::2], pairs[1::2], strict=True))
    if not more or not pairs:
        return None
    last_key: str = pairs[-2]
    return last_key
