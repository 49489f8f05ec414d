"""Arguments, results and exceptions as bytes, and a call from the one to the other.

    dump((1, "a"))        pickle, None
    dump(large_array)     b"", [pickle, buffer]
    load(*dump(value))    an equal value
    run_call(abs, ...)    arguments in, result or failure out; nothing escapes

Whatever a task raises is its result, `SystemExit` and `MemoryError` included; so is a result that cannot be pickled.

Buffers of 64 KiB and more (of NumPy arrays, for example) are carried beside the pickle, as segments or in a file (see
`shared_files`), and so are large `bytes` that are themselves an argument or the result. Buffers arrive writable.

Calls that travel in one chunk share nothing: their arguments are pickled separately (`Separate`), and each result is
pickled before the next call begins (`Pickled`). Immutable values need neither.

Not here: functions and what they need (see `program`), messages and sockets.
"""

from __future__ import annotations

import importlib
import io
import operator
import pickle
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import CancelledError
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import msgspec

from zcluster import errors
from zcluster.errors import Unpicklable
from zcluster.tasks.protocol import (
    ENDED,
    INLINE_BYTES_MAX,
    OVER_MEMORY,
    RAISED,
    RETURNED,
    TIMED_OUT,
    UNPREPARED,
)
from zcluster.tasks.shipping.pickling.plain import Keep as Keep  # noqa: PLC0414
from zcluster.tasks.shipping.pickling.plain import dump_plain

if TYPE_CHECKING:
    pass

_loads = pickle.loads
_dumps = pickle.dumps
Buffers = list[bytes] | None
"""x"""
ATOMS: Final = frozenset((type(None), bool, int, float, str, bytes))
"""Immutable types that refer to nothing else."""
NO_ARGUMENTS: Final = _dumps((), 5)
_SIZED: Final = (str, bytes)
SHORT_MAX: Final = 4096
ALONE: Final = "alone"
"""Follows the items of a chunk that has one call."""
ONE_CALLABLE: Final = "one callable"
"""Follows the items of a chunk whose calls share one copy of a callable that carries data."""


# -- values -----------------------------------------------------------------------------------------------------------
DumpByValue = Callable[[Any, Keep | None, bool], bytes]
"""Pickles what the receiver cannot import. If lenient, what cannot be pickled is replaced by something that says so."""
BY_NAME: Final = b"_main__"
"""In every pickle that names something of `__main__`, or of `__mp_main__`."""
_CONNECTION: Final = b"multiprocessing.connection"
"""Connections pickle as the bare number of a descriptor: the receiver's under that number is another one."""


def dump_by_value(value: Any, keep: Keep | None, lenient: bool) -> bytes:
    """Functions and classes of the script with their code."""
    from zcluster.tasks.shipping.pickling.pickler import Pickler

    file = io.BytesIO()
    Pickler(file, {}, keep, lenient=lenient).dump(value)
    return file.getvalue()


def dump(value: Any, by_value: DumpByValue = dump_by_value) -> tuple[bytes, Buffers]:
    """(pickle, None), or (b"", [pickle, buffer, ...]) when it is large. Raises: whatever pickling raises."""
    data, views = dump_parts(value, by_value)
    return (data, None) if views is None else (b"", [data, *map(bytes, views)])


def dump_parts(
    value: Any, by_value: DumpByValue = dump_by_value, names: bool = False
) -> tuple[bytes, list[memoryview] | None]:
    """(pickle, its buffers where they lie); None: it is small. Raises: whatever pickling raises.

    Args:
        names: the value is a call's arguments, and the receiver has what the pickle names of `__main__`.
    """
    kind = type(value)
    if kind is bytes:
        (value,) = set_apart((value,))
    if type(value) in ATOMS or (kind is tuple and ATOMS.issuperset(map(type, value))):
        data = _dumps(value, 5)
        return data, None if len(data) < INLINE_BYTES_MAX else []
    if kind is tuple and type(value[0]) is Separate:
        value[0].pickle_items(by_value)
    buffers: list[pickle.PickleBuffer] = []

    def keep_inline(buffer: pickle.PickleBuffer) -> bool:
        if buffer.raw().nbytes < INLINE_BYTES_MAX:
            return True
        buffers.append(buffer)
        return False

    try:
        data = dump_plain(value, keep_inline, "argument" if names else "result")
        whole = (names or data.find(BY_NAME) < 0) and data.find(_CONNECTION) < 0  # quicker than `in`
    except Exception:
        whole = False
    if not whole:  # what the receiver cannot import goes by value; a mere mention of the name does no harm
        buffers.clear()
        data = by_value(value, keep_inline, False)
    if not buffers and len(data) < INLINE_BYTES_MAX:
        return data, None
    return data, [buffer.raw() for buffer in buffers]


def dump_atoms(args: tuple[Any, ...]) -> bytes | None:
    """The pickle of arguments that are numbers or short texts, which need nothing of the program; else None."""
    for one in args:
        if type(one) not in ATOMS or (type(one) in _SIZED and len(one) > SHORT_MAX):
            return None
    data = _dumps(args, 5)
    return data if len(data) < INLINE_BYTES_MAX else None


class Singles:
    """Items of a chunk that are one argument each. A tuple for each would take several times as long, on both sides."""

    def __init__(self, items: list[Any]) -> None:
        self.items = items

    def __iter__(self) -> Iterator[tuple[Any]]:
        return zip(self.items)


class Separate:
    """The arguments of a chunk's calls, each call's in a pickle of its own. Must be the task's first argument.

    Arrives as an iterator that unpickles one call's arguments at a time, and goes on after a failure.

    Args:
        bytes_max: the items behind the one that exceeds this size are left out; `count` tells how many were taken.
        beside: lists with a value for each call, which are pickled together and zipped in front of the items.
    """

    def __init__(self, items: list[Any], bytes_max: float, beside: Sequence[list[Any]] = ()) -> None:
        self.count = 0
        self._items = items
        self._bytes_max = bytes_max
        self._beside = beside
        self._pickles: list[bytes] = []
        self._buffers: dict[int, list[pickle.PickleBuffer]] = {}

    def pickle_items(self, by_value: DumpByValue) -> None:
        self._pickles, self._buffers, size = [], {}, 0
        for item in self._items:
            data, buffers = dump_parts(item, by_value, True)
            size += len(data)
            if buffers:
                self._buffers[len(self._pickles)] = list(map(pickle.PickleBuffer, buffers))
                size += sum(map(len, buffers))
            self._pickles.append(data)
            if size > self._bytes_max:
                break
        self.count = len(self._pickles)

    def __reduce__(self) -> tuple[Any, ...]:
        return _load_separately, (self._pickles, self._buffers, self._beside)


def _load_separately(pickles: list[bytes], buffers: dict[int, list[Any]], beside: Sequence[list[Any]]) -> Iterable[Any]:
    items: Iterable[Any] = map(_loads, pickles)
    if buffers:
        items = map(lambda data, at: _loads(data, buffers=buffers.get(at)), pickles, range(len(pickles)))
    return zip(*beside, items, strict=False) if beside else items


class PickledResult:
    """A result as it was when its call returned. Unpickles as that value, with the standard library alone."""

    __slots__ = ("_buffers", "_data")

    def __init__(self, value: Any, by_value: DumpByValue) -> None:
        self._data, buffers = dump_parts(value, by_value)
        self._buffers = [pickle.PickleBuffer(bytearray(buffer)) for buffer in buffers] if buffers else None

    def __reduce__(self) -> tuple[Any, ...]:
        if self._buffers:
            return operator.call, (partial(_loads, self._data, buffers=self._buffers),)
        return _loads, (self._data,)


def set_apart(args: tuple[Any, ...]) -> tuple[Any, ...]:
    """The same arguments, for pickling, with large `bytes` beside the pickle."""
    for one in args:
        if type(one) is bytes and len(one) >= INLINE_BYTES_MAX:
            return tuple(
                LargeBytes(one) if type(one) is bytes and len(one) >= INLINE_BYTES_MAX else one for one in args
            )
    return args


class LargeBytes:
    """Pickles as these bytes, which are not copied into the pickle."""

    def __init__(self, value: bytes) -> None:
        self._value = value

    def __reduce__(self) -> tuple[type[bytes], tuple[pickle.PickleBuffer]]:
        return bytes, (pickle.PickleBuffer(self._value),)


def load(data: bytes, buffers: Sequence[Any] | None) -> Any:
    """What `dump` made. Raises: whatever unpickling raises."""
    if buffers is None:
        return _loads(data)
    own = [bytearray(part) if type(part) is bytes else part for part in buffers[1:]]
    return _loads(buffers[0], buffers=own)


def culprit(args: tuple[Any, ...], kwargs: dict[str, Any], by_value: DumpByValue = dump_by_value) -> str:
    """Which argument it is that cannot be pickled."""
    for label, value in [*((f"argument {i + 1}", v) for i, v in enumerate(args)), *kwargs.items()]:
        try:
            dump(value, by_value)
        except Exception:
            return f"{label} ({type(value).__name__})"
    return "the arguments"


# -- exceptions -------------------------------------------------------------------------------------------------------
class RemoteTraceback(Exception):
    """The worker's traceback, as the cause of the exception that a task raised."""

    def __init__(self, text: str) -> None:
        super().__init__(text)
        self.text = text

    def __str__(self) -> str:
        return f"\n{self.text}"


_encode_failure = msgspec.msgpack.Encoder().encode
_decode_failure = msgspec.msgpack.Decoder(tuple[bytes | None, str, str]).decode
CHAIN_MAX: Final = 20
Links = list[tuple[int | None, int | None, bool]]
"""Of each exception: which one is its cause, which its context, and whether that one is hidden."""


def dump_exception(error: BaseException, by_value: DumpByValue = dump_by_value) -> bytes:
    """The exception if it survives pickling, its repr, and its traceback as text. Never raises."""
    import traceback

    try:
        text = "".join(traceback.format_exception(error))
    except Exception:
        text = f"(the traceback of {type(error).__name__} cannot be shown)\n"
    try:
        shown = repr(error)
    except Exception:
        shown = f"<{type(error).__name__} without a repr>"
    pickled = None
    for chain in (_chain(error), ([error], [(None, None, False)])):
        try:
            data = by_value(chain, None, True)
            if isinstance(_loads(data)[0][0], BaseException):
                pickled = data
                break
        except Exception:
            continue
    shown, text = (part.encode(errors="backslashreplace").decode() for part in (shown[:10_000], text[-100_000:]))
    return _encode_failure((pickled, shown, text))


def _chain(error: BaseException) -> tuple[list[BaseException], Links]:
    """The exception, its causes and contexts, and how they belong together."""
    found = [error]
    links: Links = []

    def place(other: BaseException | None) -> int | None:
        if other is None or len(found) >= CHAIN_MAX:
            return None
        for i, one in enumerate(found):
            if one is other:
                return i
        found.append(other)
        return len(found) - 1

    for one in found:  # which grows meanwhile
        links.append((place(one.__cause__), place(one.__context__), one.__suppress_context__))
    return found, links


def exception_texts(payload: bytes) -> tuple[str, str]:
    """Return the repr and the traceback that `dump_exception` has stored, without unpickling anything."""
    return _decode_failure(payload)[1:]


def load_exception(payload: bytes) -> BaseException:
    """The original exception, or `Unpicklable` which tells about it. The remote traceback is the last of its causes."""
    pickled, shown, text = _decode_failure(payload)
    error: BaseException | None = None
    if pickled is not None:
        try:
            error = _join(*_loads(pickled))
        except Exception:
            error = None
    if not isinstance(error, BaseException):
        error = Unpicklable(f"the task raised {shown}, which cannot be carried over to this process")
    last, seen = error, {id(error)}
    while last.__cause__ is not None and id(last.__cause__) not in seen:
        last = last.__cause__
        seen.add(id(last))
    last.__cause__ = RemoteTraceback(text)
    return error


def _join(errors: list[BaseException], links: Links) -> BaseException:
    for error, (cause, context, hidden) in zip(errors, links, strict=True):
        error.__cause__ = None if cause is None else errors[cause]
        error.__context__ = None if context is None else errors[context]
        error.__suppress_context__ = hidden
    return errors[0]


# -- what a caller gets -----------------------------------------------------------------------------------------------
_ERRORS: Final = {
    TIMED_OUT: "TaskTimeout",
    OVER_MEMORY: "OverMemory",
    UNPREPARED: "InitializerFailed",
}
"""Loaded when one is raised."""


HANDED_OVER: Final = b"multiprocessing."
"""In the pickle of a result that has a descriptor or shared memory of the worker, which may end before it is read."""
SEARCHED_BYTES_MAX: Final = 1 << 20


class Loaded(list[bytes]):
    """In the place of the segments of a result that had to be unpickled when it arrived."""

    def __init__(self, data: bytes, buffers: Buffers) -> None:
        self.outcome = outcome(RETURNED, data, buffers)


def load_if_urgent(data: bytes, buffers: Buffers) -> Buffers:
    """The segments of a result that has just arrived, or `Loaded`. Other results are unpickled when they are read."""
    pickled = bytes(buffers[0][:SEARCHED_BYTES_MAX]) if buffers else data
    return Loaded(data, buffers) if pickled.find(HANDED_OVER) >= 0 else buffers


def outcome(status: int, data: bytes, buffers: Buffers) -> tuple[Any, BaseException | None]:
    """(result, exception) of a task."""
    if type(buffers) is Loaded:
        return buffers.outcome
    if status == RETURNED:
        try:
            return _loads(data) if buffers is None else load(data, buffers), None
        except (Exception, SystemExit) as error:
            failure = Unpicklable(f"the result of the task cannot be unpickled here: {error}")
            failure.__cause__ = error
            return None, failure
    if status == RAISED:
        return None, load_exception(data)
    text = data.decode(errors="replace")
    if status == ENDED:
        return None, CancelledError(text)
    return None, getattr(errors, _ERRORS.get(status, "WorkerDied"))(text)


# Previous names.
Segments = Buffers

if TYPE_CHECKING:
    from zcluster.tasks.shipping.calls import failed_call as failed_call  # noqa: PLC0414
    from zcluster.tasks.shipping.calls import run_call as run_call  # noqa: PLC0414
    from zcluster.tasks.shipping.calls import run_chunk as run_chunk  # noqa: PLC0414
else:

    def __getattr__(name: str) -> Any:
        if name not in ("failed_call", "run_call", "run_chunk"):
            raise AttributeError(name)
        return getattr(importlib.import_module("zcluster.tasks.shipping.calls"), name)
