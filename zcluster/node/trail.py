"""Forwards to `zcluster.node.kv.trail`."""
