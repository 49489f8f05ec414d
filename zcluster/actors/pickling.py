"""Convert the arguments and results of an actor's calls to bytes and back.

Tasks send the program's globals separately, and a runner follows their changes. An actor has many callers, perhaps of
different programs, and its globals are part of its state. So these pickles stand alone, and change nothing in the
receiver: a function of a script takes along copies of the globals that it reads, and a class of a script is built only
by a receiver that does not have it yet.
"""

import builtins
import marshal
import pickle
import sys
import types
import weakref
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

from zcluster.client.shield import run_users_code
from zcluster.errors import Unpicklable
from zcluster.tasks.client.task_future import TaskFuture
from zcluster.tasks.protocol import Buffers
from zcluster.tasks.shipping import payload
from zcluster.tasks.shipping.globals.references import Scattered
from zcluster.tasks.shipping.inputs import Encoded, join
from zcluster.tasks.shipping.pickling import arrays, classes, cloudpickle_internals, rebuild
from zcluster.tasks.shipping.pickling.copies import copying
from zcluster.tasks.shipping.pickling.futures import collecting
from zcluster.tasks.shipping.pickling.pickler import VALUE, Pickler
from zcluster.tasks.shipping.pickling.plain import Keep

_SCATTERED: Final = rebuild.find_scattered.__name__.encode()
_class_pickles: Final[weakref.WeakKeyDictionary[type, bytes]] = weakref.WeakKeyDictionary()


Namespaces = dict[str, dict[str, Any]]
"""The private globals in one pickle, by module. Each is written empty, and is shared by the module's functions."""


def _reduce_value(namespaces: Namespaces, pickler: Pickler, value: Any) -> Any:
    """Reduce a part of an argument or result. A class is a pickle of its own, made once and read only if needed."""
    if type(value) is Scattered:
        return rebuild.load_definition, (value.definition,)
    if not issubclass(type(value), type):
        return _reduce_standalone(namespaces, pickler, value)
    if value not in _class_pickles:
        reduced = pickler.reduce(value)
        if not _is_made_by(rebuild.make_class, reduced):
            return reduced
        _class_pickles[value] = Pickler(VALUE, lenient=True, override=partial(_reduce_standalone, {})).dumps(value)
    return _find_class, (cloudpickle_internals.class_number(value), value.__name__, _class_pickles[value])


def _reduce_standalone(namespaces: Namespaces, pickler: Pickler, value: Any) -> Any:
    """Reduce a function together with the globals that it reads, and a class so that it replaces no earlier copy."""
    reduced = pickler.reduce(value)
    if _is_made_by(rebuild.make_class, reduced):
        return *reduced[:-1], _set_class_if_new
    if not _is_made_by(rebuild.make_function, reduced):
        return reduced
    (module, _), _, code, cells, reads = reduced[1]
    if not module.startswith("="):
        return reduced
    own = value.__globals__
    namespace = namespaces.setdefault(module, {key: own.get(key) for key in ("__name__", "__package__")})
    values = {read: own[read] for read in reads if read in own}
    return _make_function, (code, namespace, cells), (reduced[2], values), None, None, _set_function


def _is_made_by(make: object, reduced: Any) -> bool:
    return type(reduced) is tuple and reduced[0] is make


def has_bytecode(data: bytes, buffers: Sequence[Any] | None) -> bool:
    """Return whether a value has a function that only the same version of Python can unpickle."""
    name = _make_function.__name__.encode()
    return name in data or (buffers is not None and len(buffers) > 0 and name in bytes(buffers[0]))


# -- called while unpickling; running actors of 0.12.0 know these names ------------------------------------------------
def _make_function(code: bytes, namespace: dict[str, Any], cells: tuple[types.CellType, ...] | None) -> Any:
    namespace["__builtins__"] = builtins
    return types.FunctionType(marshal.loads(code), namespace, None, None, cells)


def _set_function(function: types.FunctionType, state: tuple[dict[str, Any], dict[str, Any]]) -> None:
    attributes, values = state
    function.__globals__.update(values)
    rebuild.set_function(function, attributes)


def _set_class_if_new(cls: type, state: Any) -> None:
    """Fill an unpickled class with its attributes, unless this process has received that class before."""
    if cls not in classes.received:
        rebuild.set_class(cls, state)
    elif rebuild.receiver is not None:
        rebuild.receiver.end_class()


def _find_class(number: str, name: str, data: bytes) -> Any:
    """Return this process's class with this number. Only if there is none, unpickle it from `data`."""
    known = cloudpickle_internals.numbered_classes()
    if number not in known and rebuild.receiver is not None:
        getattr(sys.modules["__main__"], name, None)  # a runner builds the classes of its program on first use
    cls = known.get(number)
    return pickle.loads(data) if cls is None else cls


# -- the interface ----------------------------------------------------------------------------------------------------
class Arguments(NamedTuple):
    """The pickled arguments of a call, and the futures among them, each with the function that pickles its result."""

    data: bytes
    buffers: Buffers
    inputs: Mapping[Future[Any], Callable[[], Encoded]] = types.MappingProxyType({})


def dump_standalone(value: Any, keep: Keep | None, lenient: bool) -> bytes:
    """Pickle a value with the code and globals of the script's functions. This is a `payload.DumpByValue`."""
    with copying():
        return Pickler(VALUE, keep=keep, lenient=lenient, override=partial(_reduce_value, {})).dumps(value)


def dump_arguments(method: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Arguments:
    """Pickle arguments as they are now: a tuple, or the list [args, kwargs].

    Raises:
        Unpicklable: An argument cannot be pickled. The message names it.
    """
    data = None if kwargs else payload.dump_atoms(args)
    if data is not None:
        return Arguments(data, None)
    with collecting() as futures, arrays.reducing_with(arrays.reduce_method_argument):
        data, buffers = run_users_code(_dump_objects, method, args, kwargs)
    return Arguments(data, buffers, {future: run_users_code(_pin_result, future) for future in futures})


def _dump_objects(method: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> tuple[bytes, Buffers]:
    value = [payload.set_apart(args), kwargs] if kwargs else payload.set_apart(args)
    try:
        data, buffers = payload.dump(value, dump_standalone)
        if _SCATTERED in (buffers[0] if buffers else data):
            return b"", [dump_standalone(value, None, False)]
    except Exception as error:
        culprit = payload.culprit(args, kwargs, dump_standalone)
        raise Unpicklable(f"{culprit} of {method}() cannot be pickled: {error}") from error
    return data, buffers


class _Pin:
    """The pickle of an input's result for one call.

    Args:
        first: the pin of the first call that has got the same pending future. Its pickle is shared.
    """

    def __init__(self, first: _Pin | None = None) -> None:
        self.pickles: list[Encoded] = []  # two threads may add one, and the earlier counts
        self._first = first

    def __call__(self, result: Any) -> None:
        if self.pickles:
            return
        if self._first is not None and self._first.pickles:
            data, buffers = self._first.pickles[0]
            if payload.HANDED_OVER not in (buffers[0] if buffers else data):  # a socket can be received only once
                self.pickles.append((data, buffers))
                return
        with suppress(Exception):  # `add_inputs` meets the same error, and fails the call with it
            self.pickles.append(payload.dump(result, dump_standalone))


def _pin_result(future: Future[Any]) -> Callable[[], Encoded]:
    """Return a function that pickles an input's result, without the changes that the caller makes from now on."""
    pin = _Pin()
    if isinstance(future, TaskFuture) and not future.done():
        pin = _Pin(next((earlier for earlier in future._before_use if isinstance(earlier, _Pin)), None))
        future._before_use += (pin,)
    if future.done() and not future.cancelled() and future.exception() is None:
        pin(future.result())
    return lambda: pin.pickles[0] if pin.pickles else payload.dump(future.result(), dump_standalone)


def add_inputs(method: str, arguments: Arguments) -> Arguments:
    """Return arguments that also hold the results of their futures, which have succeeded.

    Raises:
        Unpicklable: The result of a future cannot be pickled.
    """
    try:
        results = [dump_result() for dump_result in arguments.inputs.values()]
    except Exception as error:
        raise Unpicklable(f"the result of a future that was given to {method}() cannot be pickled: {error}") from error
    return Arguments(*join((arguments.data, arguments.buffers), results, dump_standalone, None))


def load_arguments(data: bytes, buffers: Sequence[Any] | None) -> tuple[Any, dict[str, Any]]:
    """Return (args, kwargs).

    Raises:
        Exception: Any error of unpickling.
    """
    value = payload.load(data, buffers)
    return (value, {}) if type(value) is tuple else (value[0], value[1])
