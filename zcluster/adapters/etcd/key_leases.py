"""The leases that stand for the ttls of keys: their ids, and which of them a write has left without a key.

etcd keeps a lease until its time is over, also after its key was overwritten or deleted. So every write asks for the
keys that it replaces (`prev_kv`), and the writer revokes their leases. That removes no key: such a lease is granted for
one put of one key, and is never attached again once the key has left it.

    an id:   31 random bits | 24 bits of a checksum of these and the key | KEY_LEASE_MARK

The checksum keeps the leases of other programs, whose last byte may be the mark by chance, from being revoked.
"""

from collections.abc import Iterator
from typing import Any, Final

from zcluster.adapters.etcd import messages as m
from zcluster.base.checksum import crc32
from zcluster.client.lookup import random_number

KEY_LEASE_MARK: Final = 0x7A
"""The last byte of the id of a lease that is one key's ttl. The ids of `client.lease()` never have it."""
DELETED_VALUES_MAX: Final = 16
"""A transaction with more deletions does not ask for their values, which could be too large to arrive in time."""


def is_key_lease(lease: int) -> bool:
    return lease & 0xFF == KEY_LEASE_MARK


def new_key_lease(key: bytes) -> int:
    return _lease_id(key, random_number() >> 32)


def _lease_id(key: bytes, chance: int) -> int:
    return chance << 32 | crc32(b"%d %b" % (chance, key)) & ~0xFF | KEY_LEASE_MARK


def has_own_lease(pair: Any) -> bool:
    """Return whether the lease of a KeyValue was granted for this key alone."""
    return is_key_lease(pair.lease) and bool(pair.lease == _lease_id(pair.key, pair.lease >> 32))


def ask_for_previous(method: m.Method, message: Any, is_wanted: bool) -> None:
    """Set `prev_kv` in each put and deletion of a single key, unless it keeps the key's lease."""
    if method is m.TXN:
        for op in (*message.success, *message.failure):
            if op.HasField("request_put"):
                ask_for_previous(m.PUT, op.request_put, is_wanted)
            elif op.HasField("request_delete_range"):
                ask_for_previous(m.DELETE, op.request_delete_range, is_wanted)
    elif not (message.ignore_lease if method is m.PUT else message.range_end):
        message.prev_kv = is_wanted


def take_bulk_deletions(branch: Any) -> list[Any]:
    """Return the deletions of a branch whose leases must be read beforehand, and clear their `prev_kv`."""
    deletions = [op.request_delete_range for op in branch if op.HasField("request_delete_range")]
    if sum(not deletion.range_end for deletion in deletions) <= DELETED_VALUES_MAX:
        return [deletion for deletion in deletions if deletion.range_end]
    for deletion in deletions:
        deletion.prev_kv = False
    return deletions


def vacated_leases(method: m.Method, answer: Any) -> list[int]:
    """Return the leases that the keys of an answered write had for themselves, and have left."""
    return [pair.lease for pair in _previous_pairs(method, answer) if has_own_lease(pair)]


def _previous_pairs(method: m.Method, answer: Any) -> Iterator[Any]:
    if method is m.PUT:
        yield answer.prev_kv
    elif method is m.DELETE:
        yield from answer.prev_kvs
    else:
        for response in answer.responses:
            yield response.response_put.prev_kv
            yield from response.response_delete_range.prev_kvs
