"""Pickle calls for Dask and Ray, and run them on the workers there.

Those workers need zcluster installed, like every other package that the tasks use.
"""

from __future__ import annotations

import pickle
import threading
from functools import lru_cache, partial
from types import CodeType, FunctionType
from typing import Any
from weakref import WeakKeyDictionary

from zcluster.errors import NotSupported, Unpicklable
from zcluster.tasks.protocol import Buffers
from zcluster.tasks.shipping import calls, payload
from zcluster.tasks.shipping.pickling.plain import Keep

Packed = tuple[bytes, list[Any]]
"""A pickled call, and the references to the scattered values that it uses. Calls and outcomes are plain bytes because
Dask and Ray search any other object for futures and pickle it again, which costs more than all the work done here."""

_thread_state = threading.local()
"""Holds `references` while a call is pickled, and their `values` while a call is unpickled."""


class Scattered:
    """A handle in the arguments of tasks that stands for a value stored in Dask or Ray."""

    def __init__(self, reference: Any) -> None:
        self._reference = reference

    def __reduce__(self) -> tuple[Any, ...]:
        references: list[Any] | None = getattr(_thread_state, "references", None)
        if references is None:
            raise Unpicklable("a handle from scatter() can only be pickled as an argument of a task")
        for index, known in enumerate(references):
            if known is self._reference:
                return _scattered_value, (index,)
        references.append(self._reference)
        return _scattered_value, (len(references) - 1,)


def _scattered_value(index: int) -> Any:
    return _thread_state.values[index]


def _by_value(value: Any, keep: Keep | None, lenient: bool) -> bytes:
    """Pickle the script's functions and classes with their code and the globals that they use."""
    import cloudpickle

    data: bytes = cloudpickle.dumps(value, protocol=5, buffer_callback=keep)
    return data


def dump_value(value: Any) -> bytes:
    """Pickle a value for `scatter`. Raises: Unpicklable."""
    try:
        return _by_value(value, None, False)
    except Exception as error:
        raise Unpicklable(f"the value to scatter (a {type(value).__name__}) cannot be pickled: {error}") from error


_pickled: WeakKeyDictionary[FunctionType, tuple[CodeType, bytes]] = WeakKeyDictionary()
"""A cache for functions whose pickle cannot change."""


def _dump_function(function: Any) -> bytes:
    """Pickle a function. One that uses globals is pickled every time, because they may have changed."""
    known = _pickled.get(function) if type(function) is FunctionType else None
    if known is not None and known[0] is function.__code__:
        return known[1]
    data, buffers = payload.dump(function, _by_value)
    if buffers is not None:  # its globals are large
        data = _by_value(function, None, False)
    if type(function) is FunctionType and _is_constant(function):
        _pickled[function] = function.__code__, data
    return data


def _is_constant(function: FunctionType) -> bool:
    code = function.__code__
    plain = not (function.__closure__ or function.__defaults__ or function.__kwdefaults__ or function.__dict__)
    inner = any(isinstance(constant, CodeType) for constant in code.co_consts)
    return plain and not inner and function.__globals__.keys().isdisjoint(code.co_names)


@lru_cache(maxsize=256)
def _load_function(data: bytes) -> Any:
    return pickle.loads(data)


def pack(system: str, function: Any, arguments: Any, keywords: dict[str, Any] | None) -> Packed:
    """Pickle a call. If `keywords` is None, `arguments` is a list of argument tuples. Raises: Unpicklable."""
    references: list[Any] = []
    _thread_state.references = references
    try:
        pickled_function = _dump_function(function)
        # The calls of a chunk must share no mutable argument, so each has a pickle of its own.
        dumped = [payload.dump(item, _by_value) for item in arguments] if keywords is None else arguments
        data, buffers = payload.dump((dumped, keywords), _by_value)
    except NotSupported:
        raise
    except Exception as error:
        name = getattr(function, "__name__", type(function).__name__)
        culprit = payload.culprit(tuple(arguments), keywords or {}, _by_value)
        raise Unpicklable(f"{culprit} of {name}() cannot be pickled: {error}") from error
    finally:
        del _thread_state.references
    return pickle.dumps((system, pickled_function, data, buffers), 5), references


def run_call(call: bytes, *values: Any) -> bytes:
    """Run a packed call with the values of its references, and return the outcome for `unpack`. Never raises."""
    return pickle.dumps(tuple(_run(values, *pickle.loads(call))), 5)


def unpack(outcome: bytes) -> tuple[Any, BaseException | None]:
    """Return the (result, exception) of a call."""
    return payload.outcome(*pickle.loads(outcome))


def _run(values: tuple[Any, ...], system: str, pickled_function: bytes, data: bytes, buffers: Buffers) -> calls.Outcome:
    _thread_state.values = values
    try:
        function = _load_function(pickled_function)
        arguments, keywords = payload.load(data, buffers)
        if keywords is None:
            arguments = [payload.load(*item) for item in arguments]
    except NotSupported as error:
        return calls.failed_call(error)
    except BaseException as error:
        failure = Unpicklable(
            f"a worker of {system} cannot load this task: {type(error).__name__}: {error}. Install its imports there"
        )
        failure.__cause__ = error
        return calls.failed_call(failure)
    finally:
        del _thread_state.values
    if keywords is None:
        call = partial(calls.run_chunk, function, arguments, _by_value)
    else:
        call = partial(function, *arguments, **keywords)
    return calls.run_call(call, payload.NO_ARGUMENTS, None, 0, _by_value)
