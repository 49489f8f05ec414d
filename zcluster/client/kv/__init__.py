"""The client of the key-value store. In reading order:

blocking, aio           the facades `KV` and `AsyncKV`: the calls that programs make
operations              arguments -> checked operations; results -> values
backend                 the interface below the facades
cluster, cluster_aio    the backends of a zcluster cluster
pipeline, transaction   several operations in one frame, or in one atomic step
listing                 the pages of one listing (pure)
lease, watch            the objects that programs hold
standing                their keep-alives and long polls (pure)
bulk                    count and delete by prefix on clusters of any version
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from zcluster.client.kv.blocking import KV, Bounded, Consistency, bounded

__all__ = ["KV", "Bounded", "Consistency", "bounded"]

if not TYPE_CHECKING:

    def __getattr__(name: str) -> object:
        """Resolve the released names at first use, so that importing this package loads nothing else."""
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        from zcluster.client.kv import blocking

        return getattr(blocking, name)
