"""Stored pickles name this module."""

from zcluster.multiprocessing._pool import ImportingPool, Pool

__all__ = ["ImportingPool", "Pool"]
