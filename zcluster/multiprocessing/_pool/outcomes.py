"""Decode the outcomes of tasks into the values and exceptions that `multiprocessing.Pool` would give."""

from __future__ import annotations

import io
import pickle
import sys
from functools import cache
from multiprocessing import pool
from typing import Any

from zcluster.errors import Unpicklable, WorkerDied
from zcluster.multiprocessing._pool.results import Outcome
from zcluster.tasks.protocol import RAISED, RETURNED, Buffers
from zcluster.tasks.shipping import payload


@cache
def _numpy_builders() -> set[tuple[str, str]]:
    """Return the names by which the pickles of NumPy's scalars and arrays build them. NumPy must be imported."""
    numpy = sys.modules["numpy"]
    samples = numpy.float64(0), numpy.zeros(4), numpy.zeros(4)[::2]
    builders = numpy.dtype, numpy.ndarray, *(sample.__reduce_ex__(5)[0] for sample in samples)
    return {(builder.__module__, builder.__name__) for builder in builders}


class _PlainUnpickler(pickle.Unpickler):
    """Refuses every class and function that could run the program's code, or import a module."""

    def find_class(self, module: str, name: str) -> Any:
        if "numpy" not in sys.modules or (module, name) not in _numpy_builders():
            raise pickle.UnpicklingError
        return super().find_class(module, name)


def decode_plain(status: int, data: bytes, buffers: Buffers) -> Outcome | None:
    """Unpickle a small result that consists of built-in values and of NumPy data. Otherwise return None."""
    if status != RETURNED or buffers is not None:
        return None
    try:
        return True, _PlainUnpickler(io.BytesIO(data)).load()
    except Exception:
        return None


def decode(status: int, data: bytes, buffers: Buffers) -> Outcome:
    """Unpickle an outcome. As in the standard pool, an exception's `__cause__` is the remote traceback as text."""
    value, error = payload.outcome(status, data, buffers)
    if error is None:
        return True, value
    if status == RAISED:
        shown, traceback = payload.exception_texts(data)
        encoding_error = vars(pool)["MaybeEncodingError"]
        if isinstance(error, encoding_error):
            error.__cause__ = error.__context__ = None
            return False, error
        # The call's own exception could not be pickled, and Unpicklable has replaced it.
        if type(error) is Unpicklable and not shown.startswith("Unpicklable("):
            error = encoding_error(error, shown)
        elif not isinstance(error, Exception):  # a SystemExit would end the program silently
            error = WorkerDied(f"the call raised {shown}, which ends a worker. Return, or raise an Exception instead")
        error.__cause__ = vars(pool)["RemoteTraceback"](f'\n"""\n{traceback}"""')
        error.__context__ = None
    return False, error


def standard_error(error: Exception) -> BaseException:
    """Return the pickler's own exception for a call that cannot be pickled."""
    if isinstance(error, Unpicklable) and error.__cause__ is not None:
        return error.__cause__
    return error
