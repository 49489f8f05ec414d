"""An alias of `zcluster.client.kv.watch`, kept for programs that import this path."""

from zcluster.client.kv.watch import AsyncWatch, Change, Watch

__all__ = ["AsyncWatch", "Change", "Watch"]
