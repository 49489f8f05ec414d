"""Arguments, results and exceptions as bytes, and a call from the one to the other.

    dump((1, "a"))        pickle, None
    dump(large_array)     b"", [pickle, buffer]
    load(*dump(value))    an equal value
    run_call(abs, ...)    arguments in, result or failure out; nothing escapes

Whatever a task raises is its result, `SystemExit` and `MemoryError` included; so is a result that cannot be pickled.

Buffers of 64 KiB and more (of NumPy arrays, for example) are carried beside the pickle, as segments or in a file (see
`shared_files`), and so are large `bytes` that are themselves an argument or the result. Buffers arrive writable.

Not here: functions and what they need (see `program`), messages and sockets.
"""

from __future__ import annotations

import io
import pickle
import time
from collections.abc import Callable, Sequence
from concurrent.futures import CancelledError
from typing import TYPE_CHECKING, Any, Final

import msgspec

from zcluster import errors
from zcluster.errors import Unpicklable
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

if TYPE_CHECKING:
    from zcluster.tasks.shared_files import HomeFiles

_loads = pickle.loads
_dumps = pickle.dumps
Segments = list[bytes] | None
_SMALL: Final = frozenset((type(None), bool, float))
"""Values of these types need none of the precautions."""
NO_ARGUMENTS: Final = _dumps((), 5)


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
    from zcluster.tasks import byvalue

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
        names: the receiver has what the pickle names of `__main__`.
    """
    if type(value) in _SMALL:
        return _dumps(value, 5), None
    if type(value) is bytes:
        (value,) = set_apart((value,))
    buffers: list[pickle.PickleBuffer] = []

    def keep_inline(buffer: pickle.PickleBuffer) -> bool:
        if buffer.raw().nbytes < INLINE_BYTES_MAX:
            return True
        buffers.append(buffer)
        return False

    try:
        data = _dumps(value, 5, buffer_callback=keep_inline)
        whole = (names or BY_NAME not in data) and _CONNECTION not in data
    except Exception:
        whole = False
    if not whole:  # what the receiver cannot import goes by value; a mere mention of the name does no harm
        buffers.clear()
        data = by_value(value, keep_inline, False)
    if not buffers and len(data) < INLINE_BYTES_MAX:
        return data, None
    return data, [buffer.raw() for buffer in buffers]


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
    files: HomeFiles | None = None,
    chunk_failures: list[bytes] | None = None,
) -> tuple[int, bytes, Segments]:
    """Call it. Returns: (status, payload, segments). Never raises.

    Args:
        files: where arguments may be, and the result may go.
        chunk_failures: receives the failures of a chunk's calls, which the status does not show.
    """
    try:
        arguments = _load_arguments(data, segments, files)
        if flags & CHUNK:
            value: Any = run_chunk(function, arguments[0], dump_by_value)
            if chunk_failures is not None:
                chunk_failures += value[2].values()
        elif flags & KEYWORDS:
            value = function(*arguments[0], **arguments[1])
        else:
            value = function(*arguments)
    except BaseException as error:
        return failed_call(error, dump_by_value)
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


def _load_arguments(data: bytes, segments: Segments, files: HomeFiles | None) -> Any:
    found: Sequence[Any] | None = segments
    if files is not None and data.startswith(REFERENCE):
        found = files.take(data)
    return _loads(data) if found is None else _loads(found[0], buffers=found[1:])


def failed_call(error: BaseException, dump_by_value: DumpByValue = dump_by_value) -> tuple[int, bytes, Segments]:
    """The outcome of a task that raised `error`."""
    return RAISED, _failure(error, dump_by_value), None


def run_chunk(
    function: Callable[..., Any], items: list[tuple[Any, ...]], dump_by_value: DumpByValue
) -> tuple[int, list[Any], dict[int, bytes]]:
    """(nanoseconds, results, {place: failure}); None stands at the places of failures."""
    results: list[Any] = []
    failures: dict[int, bytes] = {}
    began = time.monotonic_ns()
    for arguments in items:
        try:
            results.append(function(*arguments))
        except BaseException as error:
            failures[len(results)] = _failure(error, dump_by_value)
            results.append(None)
    return time.monotonic_ns() - began, results, failures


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


def outcome(status: int, data: bytes, segments: Segments) -> tuple[Any, BaseException | None]:
    """(result, exception) of a task."""
    if status == RETURNED:
        try:
            return load(data, segments), None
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
