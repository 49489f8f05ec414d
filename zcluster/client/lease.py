"""Stored pickles name this module: `Lease`, among the globals of a stored function."""

from zcluster.client.kv.lease import AsyncLease, Lease

__all__ = ["AsyncLease", "Lease"]
