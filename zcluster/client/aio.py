"""An alias of `zcluster.client.kv.aio`, kept for programs that import this path."""

from zcluster.client.kv.aio import AsyncKV

__all__ = ["AsyncKV"]
