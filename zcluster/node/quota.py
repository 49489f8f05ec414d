"""Forwards to `zcluster.node.kv.quota`."""
