"""Dispatch tables with the reducers that take precedence when globals, arguments and results are pickled.

These are the reducers for `arrays`, and those that the program and its libraries have registered with `copyreg` or with
`multiprocessing`. The objects of `multiprocessing` itself are handled by this package's module of that name.
"""

import copyreg
import pickle
import socket
import sys
from collections.abc import Callable
from functools import partial
from typing import Any, Final, Literal, NamedTuple

from zcluster.tasks.shipping.pickling.copies import reduce_registered

Table = dict[type, Callable[[Any], Any]]
Use = Literal["global", "argument", "result"]

_COPYREG: Final[Table] = copyreg.dispatch_table
_NONE: Final[Table] = {}


class Tables(NamedTuple):
    """Dispatch tables for one state of the registries.

    Attributes:
        by_value: additions to the table of a by-value pickler.
        plain: the whole table of a plain pickler; None if `pickle.dumps` does the same.
    """

    copyreg: Table
    multiprocessing: Table
    has_numpy: bool
    by_value: dict[Use, Table]
    plain: dict[Use, Table | None]


_tables: Tables | None = None


def tables() -> Tables:
    """Return the tables for the reducers that are currently registered."""
    global _tables
    known = _tables
    registered, has_numpy = _multiprocessing_registry(), hasattr(sys.modules.get("numpy"), "memmap")
    if (
        known is None
        or known.copyreg != _COPYREG
        or known.multiprocessing != registered
        or known.has_numpy != has_numpy
    ):
        known = _tables = _make_tables(dict(_COPYREG), dict(registered), has_numpy)
    return known


def is_registered(kind: type) -> bool:
    """Return whether `copyreg` or `multiprocessing` has a reducer for this class."""
    return kind in _COPYREG or kind in _multiprocessing_registry()


def _multiprocessing_registry() -> Table:
    pickler = getattr(sys.modules.get("multiprocessing.reduction"), "ForkingPickler", None)
    return _NONE if pickler is None else pickler._extra_reducers


def _is_foreign(reducer: Callable[[Any], Any]) -> bool:
    """Return whether a reducer comes from a package other than `multiprocessing` and zcluster."""
    return str(getattr(reducer, "__module__", "")).partition(".")[0] not in ("multiprocessing", "zcluster")


def _needs_by_value(value: Any) -> Any:
    """Refuse to run a reducer of `multiprocessing` in a trial pickle, because it may hand out descriptors."""
    raise pickle.PicklingError(f"a {type(value).__name__} needs the reducers of multiprocessing")


def _reduce_for_task(reducer: Callable[[Any], Any], value: Any) -> Any:
    """Run a reducer as if a child were being spawned, so that it may hand descriptors to the task."""
    from zcluster.tasks.shipping.pickling import multiprocessing

    with multiprocessing.sending():
        return reducer(value)


def _make_tables(of_copyreg: Table, of_multiprocessing: Table, has_numpy: bool) -> Tables:
    foreign: Table = {
        kind: partial(reduce_registered, reducer)
        for kind, reducer in of_multiprocessing.items()
        if _is_foreign(reducer)
    }
    handed_over = {kind: reducer for kind, reducer in of_multiprocessing.items() if kind is socket.socket} | foreign
    additions: dict[Use, Table] = {
        "global": {},  # a child process inherits or recreates its globals: `multiprocessing` never reduces them
        "argument": {kind: partial(_reduce_for_task, reducer) for kind, reducer in handed_over.items()},
        "result": handed_over,
    }
    made = Tables(of_copyreg, of_multiprocessing, has_numpy, {}, {})
    for use, added in additions.items():
        ours = {kind: reducer for kind, reducer in _array_reducers(use, has_numpy).items() if kind not in of_copyreg}
        made.by_value[use] = ours | of_copyreg | added
        made.plain[use] = ours | of_copyreg | dict.fromkeys(foreign, _needs_by_value) if ours or foreign else None
    return made


def _array_reducers(use: Use, has_numpy: bool) -> Table:
    if not has_numpy:
        return _NONE
    from zcluster.tasks.shipping.pickling import arrays

    numpy = sys.modules["numpy"]
    reducer = {"global": arrays.reduce_global, "argument": arrays.reduce_argument, "result": arrays.reduce_result}[use]
    return {numpy.ndarray: reducer, numpy.memmap: reducer}
