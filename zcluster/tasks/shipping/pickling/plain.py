"""x"""

from __future__ import annotations

import io
import pickle
from collections.abc import Callable
from typing import Any

from zcluster.tasks.shipping.pickling import reducers

Keep = Callable[[pickle.PickleBuffer], bool]


def plain_pickle(value: Any) -> bytes:
    return pickle.dumps(value, 5)


def dump_plain(value: Any, keep: Keep | None, use: reducers.Use) -> bytes:
    table = reducers.tables().plain[use]
    if table is None:
        return pickle.dumps(value, 5, buffer_callback=keep)
    file = io.BytesIO()
    pickler = pickle.Pickler(file, 5, buffer_callback=keep)
    pickler.dispatch_table = table
    pickler.dump(value)
    return file.getvalue()


def is_being_changed(error: Exception) -> bool:
    """Was it raised because another thread has changed what was being read? Then it may work the next time."""
    return isinstance(error, RuntimeError) and "during iteration" in str(error)


class TooBig(Exception):
    """A pickle has grown beyond its limit."""


class BoundedFile(io.BytesIO):
    """A file that ends a pickler's work early, by raising TooBig."""

    def __init__(self, limit: int) -> None:
        super().__init__()
        self._limit = limit

    def write(self, data: Any) -> int:
        if self.tell() + memoryview(data).nbytes > self._limit:
            raise TooBig
        return super().write(data)


class Evaluated:
    """Pickles as what `function(*args)` gives where it is unpickled."""

    def __init__(self, function: Callable[..., Any], *args: Any) -> None:
        self._call = function, args

    def __reduce__(self) -> tuple[Callable[..., Any], tuple[Any, ...]]:
        return self._call
