"""Pickle with the standard pickler, and helpers for any pickler. This module imports quickly."""

import io
import pickle
import threading
from collections.abc import Callable
from typing import Any

from zcluster.tasks.shipping.pickling import reducers

Keep = Callable[[pickle.PickleBuffer], bool]
"""A `buffer_callback` for `pickle`: returns whether to keep the buffer inside the pickle."""
Memo = dict[int, tuple[int, Any]]
"""The objects that a pickler takes as written already, each with a number, by `id`. Its pickle cannot be loaded."""


def plain_pickle(value: Any) -> bytes:
    return pickle.dumps(value, 5)


def dump_plain(value: Any, keep: Keep | None, use: reducers.Use, memo: Memo | None = None) -> bytes:
    """Pickle with the standard pickler and the reducers that apply to this use."""
    table = reducers.tables().plain[use]
    if table is None and memo is None:
        return pickle.dumps(value, 5, buffer_callback=keep)
    file = io.BytesIO()
    pickler = pickle.Pickler(file, 5, buffer_callback=keep)
    if table is not None:
        pickler.dispatch_table = table
    if memo is not None:
        pickler.memo = memo
    pickler.dump(value)
    return file.getvalue()


def is_being_changed(error: Exception) -> bool:
    """Return whether the error means that another thread changed what was being read, so that a retry may work."""
    return isinstance(error, RuntimeError) and "during iteration" in str(error)


def has_other_threads() -> bool:
    """Return whether another thread may run the program's code, and so change a value while it is pickled.

    A change between a pickle and the snapshot after it would never be sent. So such a value is then pickled again.
    """
    others = set(threading.enumerate()) - {threading.current_thread()}
    return any(thread.name not in ("zcluster-channel", "zcluster-guardian") for thread in others)


class TooBig(Exception):
    """A pickle has grown beyond its limit."""


class BoundedFile(io.BytesIO):
    """A file that stops a pickler early, by raising TooBig."""

    def __init__(self, limit: int) -> None:
        super().__init__()
        self._limit = limit

    def write(self, data: Any) -> int:
        if self.tell() + memoryview(data).nbytes > self._limit:
            raise TooBig
        return super().write(data)


class Evaluated:
    """Pickles as the result of calling `function(*args)` in the receiver."""

    def __init__(self, function: Callable[..., Any], *args: Any) -> None:
        self._call = function, args

    def __reduce__(self) -> tuple[Callable[..., Any], tuple[Any, ...]]:
        return self._call
