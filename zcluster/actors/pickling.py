"""Convert the arguments and results of an actor's calls to bytes and back.

Tasks send the program's globals separately, and a runner follows their changes. An actor has many callers, perhaps of
different programs, and its globals are part of its state. So these pickles stand alone, and change nothing in the
receiver: a function of a script takes along copies of the globals that it reads, and a class of a script is built only
by a receiver that does not have it yet.
"""

from __future__ import annotations

from collections.abc import Sequence
from concurrent.futures import Future
from typing import Any, Final, NamedTuple

from zcluster.errors import Unpicklable
from zcluster.tasks.protocol import Buffers
from zcluster.tasks.shipping import payload
from zcluster.tasks.shipping.globals.references import Scattered
from zcluster.tasks.shipping.inputs import join
from zcluster.tasks.shipping.pickling import rebuild
from zcluster.tasks.shipping.pickling.futures import collecting
from zcluster.tasks.shipping.pickling.pickler import ACTOR_CALL, Pickler
from zcluster.tasks.shipping.pickling.plain import Keep

_SCATTERED: Final = rebuild.find_scattered.__name__.encode()


class Arguments(NamedTuple):
    """The pickled arguments of a call, and the futures among them, whose results are still missing."""

    data: bytes
    buffers: Buffers
    inputs: Sequence[Future[Any]] = ()


def dump_standalone(value: Any, keep: Keep | None, lenient: bool) -> bytes:
    """Implement `payload.DumpByValue`."""
    return Pickler(ACTOR_CALL, keep=keep, lenient=lenient, override=_inline_scattered).dumps(value)


def _inline_scattered(_: Pickler, value: Any) -> Any:
    """Reduce a handle from `scatter` to its value, because an actor receives no definitions."""
    return (rebuild.load_definition, (value.definition,)) if type(value) is Scattered else None


def dump_arguments(method: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Arguments:
    """Pickle arguments as they are now: a tuple, or the list [args, kwargs]. Raises: Unpicklable."""
    data = None if kwargs else payload.dump_atoms(args)
    if data is not None:
        return Arguments(data, None)
    value = [payload.set_apart(args), kwargs] if kwargs else payload.set_apart(args)
    with collecting() as futures:
        try:
            data, buffers = payload.dump(value, dump_standalone)
            if _SCATTERED in (buffers[0] if buffers else data):
                data, buffers = b"", [dump_standalone(value, None, False)]
        except Exception as error:
            culprit = payload.culprit(args, kwargs, dump_standalone)
            raise Unpicklable(f"{culprit} of {method}() cannot be pickled: {error}") from error
    return Arguments(data, buffers, list(futures))


def add_inputs(method: str, arguments: Arguments) -> Arguments:
    """Return arguments that also hold the results of their futures, which have succeeded. Raises: Unpicklable."""
    try:
        results = [payload.dump(future.result(), dump_standalone) for future in arguments.inputs]
    except Exception as error:
        raise Unpicklable(f"the result of a future that was given to {method}() cannot be pickled: {error}") from error
    return Arguments(*join((arguments.data, arguments.buffers), results, dump_standalone, None))


def load_arguments(data: bytes, buffers: Sequence[Any] | None) -> tuple[Any, dict[str, Any]]:
    """Return (args, kwargs). Raises: any error of unpickling."""
    value = payload.load(data, buffers)
    return (value, {}) if type(value) is tuple else (value[0], value[1])
