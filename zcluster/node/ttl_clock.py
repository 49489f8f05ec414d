"""Forwards to `zcluster.node.kv.ttl_clock`."""

from zcluster.node.kv.ttl_clock import TtlClock

__all__ = ["TtlClock"]
