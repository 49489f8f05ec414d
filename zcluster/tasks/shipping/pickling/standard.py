"""Pickle as `multiprocessing` does: with its reducers, and with functions and classes only by name.

Two kinds of value travel differently. Arrays use out-of-band buffers, and arrive as writable copies. A descriptor in a
call stays with the program, because several runners may load one pickle; see this package's `multiprocessing`.
"""

import io
import pickle
import sys
from functools import partial
from typing import Any, Literal

from zcluster.tasks.shipping.pickling import reducers
from zcluster.tasks.shipping.pickling.plain import Keep


class StandardPickler:
    """A `payload.DumpByValue` that sends no code, and writes no placeholders."""

    def __init__(self, use: Literal["argument", "result"]) -> None:
        self._use = use
        self._cached: tuple[reducers.Tables | None, reducers.Table] = None, {}

    def __call__(self, value: Any, keep: Keep | None = None, lenient: bool = False) -> bytes:
        file = io.BytesIO()
        pickler = pickle.Pickler(file, 5, buffer_callback=keep)
        pickler.dispatch_table = self._table()
        pickler.dump(value)
        return file.getvalue()

    def _table(self) -> reducers.Table:
        registered = reducers.tables()
        source, table = self._cached
        if source is registered:
            return table
        table = registered.multiprocessing | registered.by_value[self._use]
        connection = getattr(sys.modules.get("multiprocessing.connection"), "Connection", None)
        if self._use == "argument" and connection in registered.multiprocessing:
            table[connection] = partial(reducers._reduce_for_task, registered.multiprocessing[connection])
        if registered.has_numpy:
            memmap = sys.modules["numpy"].memmap
            table[memmap] = registered.by_value["result"][memmap]
        self._cached = registered, table
        return table
