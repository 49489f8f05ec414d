"""Count and delete the keys under a prefix, also on a cluster whose nodes are too old to do that in one step."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final

from zcluster.errors import NotSupported

if TYPE_CHECKING:
    from zcluster.client.kv.blocking import KV

DELETED_AT_ONCE: Final = 1_000


def count_keys(kv: KV, prefix: str, *, timeout: float = 10) -> int:
    with suppress(NotSupported):
        return kv.count(prefix, timeout=timeout)
    return len(kv.list(prefix, timeout=timeout))


def delete_all(kv: KV, prefix: str, *, timeout: float = 10) -> int:
    """Delete the keys with a prefix, also on a cluster that is too old for `delete_prefix`. Return their number."""
    with suppress(NotSupported):
        return kv.delete_prefix(prefix, timeout=timeout)
    keys = list(kv.list(prefix, timeout=timeout))
    deleted = 0
    for start in range(0, len(keys), DELETED_AT_ONCE):
        with kv.pipeline(timeout=timeout) as pipeline:
            results = [pipeline.delete(key) for key in keys[start : start + DELETED_AT_ONCE]]
        deleted += sum(result.result() for result in results)
    return deleted
