"""An alias of `zcluster.client.kv.lease`, kept for programs that import this path."""

from zcluster.client.kv.lease import AsyncLease, Lease

__all__ = ["AsyncLease", "Lease"]
