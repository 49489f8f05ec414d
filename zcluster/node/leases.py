"""Forwards to `zcluster.node.kv.leases`."""

from zcluster.node.kv.leases import LeaseClock

__all__ = ["LeaseClock"]
