"""Stored pickles name this module: each `Record`, `Page` and `StreamInfo`."""

from zcluster.machines.streams.records import Page, Record, StreamInfo

__all__ = ["Page", "Record", "StreamInfo"]
