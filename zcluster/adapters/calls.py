"""Calls on their way to an engine's workers, and what runs there.

Workers need zcluster, as they need every package that tasks use.
"""

from __future__ import annotations

import pickle
import threading
from functools import lru_cache, partial
from types import CodeType, FunctionType
from typing import Any
from weakref import WeakKeyDictionary

from zcluster.errors import NotSupported, Unpicklable
from zcluster.tasks.shipping import payload

Packed = tuple[bytes, list[Any]]
"""A call, and what the engine keeps for it already. Calls and their outcomes are plain bytes, which engines carry as
they are: anything else they search for futures and pickle once more, at a cost above that of all our own work."""

_here = threading.local()
"""`references`: while a call is pickled, those in it. `values`: while one is unpickled, what they stand for."""


class Scattered:
    """Stands for a value that the engine keeps, in the arguments of tasks."""

    def __init__(self, reference: Any) -> None:
        self._reference = reference

    def __reduce__(self) -> tuple[Any, ...]:
        references: list[Any] | None = getattr(_here, "references", None)
        if references is None:
            raise Unpicklable("what `scatter` gave can only be an argument of tasks")
        for place, known in enumerate(references):
            if known is self._reference:
                return _scattered_value, (place,)
        references.append(self._reference)
        return _scattered_value, (len(references) - 1,)


def _scattered_value(place: int) -> Any:
    return _here.values[place]


def _by_value(value: Any, keep: payload.Keep | None, lenient: bool) -> bytes:
    """Functions and classes of the script with their code, and the globals that they use."""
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
"""Functions that always give the same pickle."""


def _dump_function(function: Any) -> bytes:
    """What uses globals is pickled each time, for these may have changed."""
    known = _pickled.get(function) if type(function) is FunctionType else None
    if known is not None and known[0] is function.__code__:
        return known[1]
    data, segments = payload.dump(function, _by_value)
    if segments is not None:  # its globals are large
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


def pack(engine: str, function: Any, arguments: Any, keywords: dict[str, Any] | None) -> Packed:
    """`keywords` None: `arguments` are those of many calls. Raises: Unpicklable."""
    references: list[Any] = []
    _here.references = references
    try:
        called = _dump_function(function)
        # The calls of a part of `map` share no mutable argument, so each has a pickle of its own.
        dumped = [payload.dump(item, _by_value) for item in arguments] if keywords is None else arguments
        data, segments = payload.dump((dumped, keywords), _by_value)
    except NotSupported:
        raise
    except Exception as error:
        name = getattr(function, "__name__", type(function).__name__)
        culprit = payload.culprit(tuple(arguments), keywords or {}, _by_value)
        raise Unpicklable(f"{culprit} of {name}() cannot be pickled: {error}") from error
    finally:
        del _here.references
    return pickle.dumps((engine, called, data, segments), 5), references


def run_call(call: bytes, *values: Any) -> bytes:
    """Run what was packed; `values`: of its references. Returns: what `unpack` understands. Never raises."""
    return pickle.dumps(_run(values, *pickle.loads(call)), 5)


def unpack(outcome: bytes) -> tuple[Any, BaseException | None]:
    """(result, exception) of a call."""
    return payload.outcome(*pickle.loads(outcome))


def _run(
    values: tuple[Any, ...], engine: str, called: bytes, data: bytes, segments: payload.Segments
) -> tuple[int, bytes, payload.Segments]:
    _here.values = values
    try:
        function = _load_function(called)
        arguments, keywords = payload.load(data, segments)
        if keywords is None:
            arguments = [payload.load(*item) for item in arguments]
    except NotSupported as error:
        return payload.failed_call(error)
    except BaseException as error:
        failure = Unpicklable(
            f"a worker of {engine} cannot load this task: {type(error).__name__}: {error}. Install there what it needs"
        )
        failure.__cause__ = error
        return payload.failed_call(failure)
    finally:
        del _here.values
    if keywords is None:
        call = partial(payload.run_chunk, function, arguments, _by_value)
    else:
        call = partial(function, *arguments, **keywords)
    return payload.run_call(call, payload.NO_ARGUMENTS, None, 0, _by_value)
