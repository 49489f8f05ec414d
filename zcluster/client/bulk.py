"""Delete all keys under a prefix, also on a cluster whose nodes are too old for `kv.delete_prefix`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from zcluster.client.kv import KV

DELETED_AT_ONCE: Final = 1_000


def delete_all(kv: KV, prefix: str, *, timeout: float = 10) -> int:
    """Returns: how many keys were deleted."""
    keys = list(kv.list(prefix, timeout=timeout))
    deleted = 0
    for start in range(0, len(keys), DELETED_AT_ONCE):
        with kv.pipeline(timeout=timeout) as pipeline:
            results = [pipeline.delete(key) for key in keys[start : start + DELETED_AT_ONCE]]
        deleted += sum(result.result() for result in results)
    return deleted
