"""Stored pickles name this module: a consistency that a program has pickled into the store."""

from zcluster.client.requests import Bounded, bounded

__all__ = ["Bounded", "bounded"]
