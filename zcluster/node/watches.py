"""Forwards to `zcluster.node.kv.watches`."""
