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

import io
import operator
import pickle
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import CancelledError
from functools import partial
from types import CoroutineType
from typing import TYPE_CHECKING, Any, Final

import msgspec

from zcluster import errors
from zcluster.errors import Unpicklable
from zcluster.tasks.interrupt import Interrupted
from zcluster.tasks.protocol import (
    CHUNK,
    ENDED,
    INLINE_BYTES_MAX,
    KEYWORDS,
    OVER_MEMORY,
    RAISED,
    REFERENCE,
    RETURNED,
    TIMED_OUT,
    UNPREPARED,
)
from zcluster.tasks.shipping import coroutines, reducers

if TYPE_CHECKING:
    from zcluster.tasks.shared_files import RunnerFiles

_loads = pickle.loads
_dumps = pickle.dumps
Segments = list[bytes] | None
ATOMS: Final = frozenset((type(None), bool, int, float, str, bytes))
"""Immutable types that refer to nothing else."""
NO_ARGUMENTS: Final = _dumps((), 5)
_SIZED: Final = (str, bytes)
SHORT_MAX: Final = 4096
_RETURNED_NONE: Final = (RETURNED, _dumps(None, 5), None)
ALONE: Final = "alone"
"""Follows the items of a chunk that has one call."""
ONE_CALLABLE: Final = "one callable"
"""Follows the items of a chunk whose calls share one copy of a callable that carries data."""


# -- values -----------------------------------------------------------------------------------------------------------
Keep = Callable[[pickle.PickleBuffer], bool]
DumpByValue = Callable[[Any, Keep | None, bool], bytes]
"""Pickles what the receiver cannot import. If lenient, what cannot be pickled is replaced by something that says so."""
BY_NAME: Final = b"_main__"
"""In every pickle that names something of `__main__`, or of `__mp_main__`."""
_CONNECTION: Final = b"multiprocessing.connection"
"""Connections pickle as the bare number of a descriptor: the receiver's under that number is another one."""


def dump_by_value(value: Any, keep: Keep | None, lenient: bool) -> bytes:
    """Functions and classes of the script with their code."""
    from zcluster.tasks.shipping import pickler as byvalue

    file = io.BytesIO()
    byvalue.Pickler(file, {}, keep, lenient=lenient).dump(value)
    return file.getvalue()


def dump(value: Any, by_value: DumpByValue = dump_by_value) -> tuple[bytes, Segments]:
    """(pickle, None), or (b"", [pickle, buffer, ...]) when it is large. Raises: whatever pickling raises."""
    data, buffers = dump_parts(value, by_value)
    return (data, None) if buffers is None else (b"", [data, *map(bytes, buffers)])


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
        data = _dump_plain(value, keep_inline, "argument" if names else "result")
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


def _dump_plain(value: Any, keep: Keep, use: reducers.Use) -> bytes:
    table = reducers.tables().plain[use]
    if table is None:
        return _dumps(value, 5, buffer_callback=keep)
    file = io.BytesIO()
    pickler = pickle.Pickler(file, 5, buffer_callback=keep)
    pickler.dispatch_table = table
    pickler.dump(value)
    return file.getvalue()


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


class Pickled:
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


def load(data: bytes, segments: Sequence[Any] | None) -> Any:
    """What `dump` made. Raises: whatever unpickling raises."""
    if segments is None:
        return _loads(data)
    own = [bytearray(segment) if type(segment) is bytes else segment for segment in segments[1:]]
    return _loads(segments[0], buffers=own)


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


# -- one call ----------------------------------------------------------------------------------------------------------
def run_call(
    function: Callable[..., Any],
    data: bytes,
    segments: Segments,
    flags: int,
    dump_by_value: DumpByValue = dump_by_value,
    files: RunnerFiles | None = None,
    chunk_failures: list[bytes] | None = None,
    reload: Callable[[], Any] | None = None,
) -> tuple[int, bytes, Segments]:
    """Call it. Returns: (status, payload, segments). Never raises.

    Args:
        files: where arguments may be, and the result may go.
        chunk_failures: receives the failures of a chunk's calls, which the status does not show.
        reload: unpickles `function` again, if it carries data as a `partial` or a bound method does.
    """
    try:
        arguments: Any = () if data == NO_ARGUMENTS else _load_arguments(data, segments, files)
        if flags & CHUNK:
            if reload is not None and len(arguments) == 1:  # neither ALONE nor ONE_CALLABLE
                function = partial(_call_reloaded, reload)
            value: Any = run_chunk(function, arguments[0], dump_by_value, ALONE in arguments[1:])
            if chunk_failures is not None:
                chunk_failures += value[2].values()
        elif flags & KEYWORDS:
            value = function(*arguments[0], **arguments[1])
        else:
            value = function(*arguments)
        if type(value) is CoroutineType:
            value = coroutines.complete(value)
    except BaseException as error:
        return failed_call(error, dump_by_value)
    if value is None:
        return _RETURNED_NONE
    del arguments  # their memory may be needed for the result
    try:
        data, buffers = dump_parts(value, dump_by_value)
        if buffers is None:
            return RETURNED, data, None
        reference = None if files is None else files.keep([data, *buffers])
        return (RETURNED, b"", [data, *map(bytes, buffers)]) if reference is None else (RETURNED, reference, None)
    except BaseException as error:
        if flags & CHUNK:
            return RETURNED, *dump(_without_unpicklable(value, dump_by_value), dump_by_value)
        return failed_call(_unpicklable(value, error))


def _call_reloaded(reload: Callable[[], Any], *arguments: Any) -> Any:
    return reload()(*arguments)


def _load_arguments(data: bytes, segments: Segments, files: RunnerFiles | None) -> Any:
    if files is not None and data.startswith(REFERENCE):
        segments = files.take(data)
    return _loads(data) if segments is None else load(data, segments)


def failed_call(error: BaseException, dump_by_value: DumpByValue = dump_by_value) -> tuple[int, bytes, Segments]:
    """The outcome of a task that raised `error`."""
    return RAISED, _failure(error, dump_by_value), None


def run_chunk(
    function: Callable[..., Any], items: Iterable[tuple[Any, ...]], dump_by_value: DumpByValue, alone: bool = False
) -> tuple[int, list[Any], dict[int, bytes]]:
    """(nanoseconds, results, {place: failure}); None stands at the places of failures.

    Args:
        alone: there is only one call, so no other can change its result.
    """
    results: list[Any] = []
    failures: dict[int, bytes] = {}
    began, atoms = time.monotonic_ns(), ATOMS
    remaining = iter(items.items if isinstance(items, Singles) else items)
    while True:
        try:
            if isinstance(items, Singles):
                for argument in remaining:
                    value = function(argument)
                    results.append(value if type(value) in atoms else _preserve(value, dump_by_value, alone))
            for arguments in remaining:  # may unpickle them, which is part of the call
                value = function(*arguments)
                results.append(value if type(value) in atoms else _preserve(value, dump_by_value, alone))
            return time.monotonic_ns() - began, results, failures
        except Interrupted:
            raise
        except BaseException as error:
            failures[len(results)] = _failure(error, dump_by_value)
            results.append(None)


def _preserve(value: Any, dump_by_value: DumpByValue, alone: bool) -> Any:
    """A result that later calls of the chunk cannot change. Raises: Unpicklable; what a coroutine raises."""
    if type(value) is CoroutineType:
        value = coroutines.complete(value)
    if alone or (type(value) is tuple and ATOMS.issuperset(map(type, value))):
        return value
    try:
        return Pickled(value, dump_by_value)
    except Exception as error:
        raise _unpicklable(value, error) from error


def _without_unpicklable(
    chunk: tuple[int, list[Any], dict[int, bytes]], dump_by_value: DumpByValue
) -> tuple[int, list[Any], dict[int, bytes]]:
    """Some result of a chunk cannot be pickled: that one fails, the others do not."""
    nanoseconds, results, failures = chunk
    for place, value in enumerate(results):
        try:
            dump(value, dump_by_value)
        except BaseException as error:
            failures[place] = _failure(_unpicklable(value, error), dump_by_value)
            results[place] = None
    return nanoseconds, results, failures


def _unpicklable(value: Any, error: BaseException) -> Unpicklable:
    failure = Unpicklable(f"the result of the task (a {type(value).__name__}) cannot be pickled: {error}")
    failure.__cause__ = error
    return failure


def _failure(error: BaseException, dump_by_value: DumpByValue) -> bytes:
    # The first frame of the traceback is ours and says nothing to the user.
    if error.__traceback__ is not None and error.__traceback__.tb_next is not None:
        error.__traceback__ = error.__traceback__.tb_next
    return dump_exception(error, dump_by_value)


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

    def __init__(self, data: bytes, segments: Segments) -> None:
        self.outcome = outcome(RETURNED, data, segments)


def load_if_urgent(data: bytes, segments: Segments) -> Segments:
    """The segments of a result that has just arrived, or `Loaded`. Other results are unpickled when they are read."""
    pickled = bytes(segments[0][:SEARCHED_BYTES_MAX]) if segments else data
    return Loaded(data, segments) if pickled.find(HANDED_OVER) >= 0 else segments


def outcome(status: int, data: bytes, segments: Segments) -> tuple[Any, BaseException | None]:
    """(result, exception) of a task."""
    if type(segments) is Loaded:
        return segments.outcome
    if status == RETURNED:
        try:
            return _loads(data) if segments is None else load(data, segments), None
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
