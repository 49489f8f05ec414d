"""Stored pickles name this module: a `Change` in a `Dict`, for example."""

from zcluster.client.kv.watch import AsyncWatch, Change, Watch

__all__ = ["AsyncWatch", "Change", "Watch"]
