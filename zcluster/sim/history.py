"""A released import path of `zcluster.checker.history`."""

from zcluster.checker.history import Operation, RecordedStore, Recorder, read_history, write_history

__all__ = ["Operation", "RecordedStore", "Recorder", "read_history", "write_history"]
