"""Forwards to `zcluster.node.kv.feeds`."""

from zcluster.node.kv.feeds import Feed

__all__ = ["Feed"]
