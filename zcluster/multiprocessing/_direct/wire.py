"""The messages and the shared memory between a program and its workers.

    shared memory   | a page for each worker: its cells, and its ring of outcomes | blocks with the pickles of calls |
    a token         two words: the call's ticket, and `start << 20 | size` of its pickle; the size 0 means a file
    an outcome      OUTCOME, and its pickle. Its *verdict* is `2 * ticket + is_success`
    a bell          BELL: a worker's place, the end of its ring, and the verdict of an outcome in a file, or 0

A plain value, or a named function of plain values, is marshalled instead, which takes a fifth of the time.

A large pickle travels in a file without a name, whose descriptor accompanies the token or the bell. So nothing needs
cleaning up after a crash.
"""

from __future__ import annotations

import io
import marshal
import mmap
import os
import pickle
import socket
import sys
import threading
from array import array
from contextlib import suppress
from multiprocessing import parent_process
from multiprocessing.reduction import ForkingPickler
from operator import methodcaller
from struct import Struct
from types import BuiltinFunctionType, FunctionType

from zcluster.host.guest.children import name_the_remedy
from zcluster.host.primitives import new_file

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from typing import Any

TICKET, WHERE, END, TAKEN, PHASE = range(5)
"""The cells of a page. The first two hold the last token. END and TAKEN count the ring's written and read bytes."""
STARTING, SERVING, RETIRED = range(3)
PAGE_BYTES = 1 << 20
RING_BYTES = PAGE_BYTES - 64
BLOCK_BYTES = 512 << 10
INLINE_BYTES = 256 << 10
"""A larger pickle travels in a file, whose fresh pages cost more than a copy."""
MAPPED_BYTES = 1 << 20
"""A smaller buffer is copied, because a process may have only about 65,000 mappings."""
HOLD_S = 0.002
"""For so long after a bell, a worker that has further calls rings no other. The program looks after that time."""
TOKEN_BYTES = 16
OUTCOME = Struct("qq")
BELL = Struct("qqq")
ONE_FILE = socket.CMSG_SPACE(4)
RECEIVING: int = getattr(socket, "MSG_CMSG_CLOEXEC", 0)
_SENDING: int = getattr(socket, "MSG_NOSIGNAL", 0)
PICKLE_START = pickle.PROTO[0]
"""The first byte of a pickle, and of nothing that is marshalled."""
NUMBERS = frozenset({int, float, bool, type(None)})
_TEXTS = frozenset({str, bytes})
_FUNCTIONS = frozenset({FunctionType, BuiltinFunctionType})


def split_page(memory: mmap.mmap, place: int) -> tuple[memoryview, memoryview]:
    """Return a worker's cells and its ring."""
    page = memoryview(memory)[place * PAGE_BYTES : (place + 1) * PAGE_BYTES]
    return page[:-RING_BYTES].cast("q"), page[-RING_BYTES:]


def send(channel: socket.socket, data: bytes, file: ValueFile | None = None) -> None:
    """Send all of at most 2,048 bytes, or raise BlockingIOError. No kernel splits so short a write to a socket."""
    rights = [] if file is None else [(socket.SOL_SOCKET, socket.SCM_RIGHTS, array("i", [file.fileno()]))]
    sent = channel.sendmsg([data], rights, _SENDING)
    assert sent == len(data)


class _Parts(list["Any"]):
    write = list.append


def _is_pickler_replaced() -> bool:
    """Return whether the program has given `multiprocessing` another pickler, such as dill."""
    return ForkingPickler.dumps.__module__ != "multiprocessing.reduction"


class _Foreign(bytes):
    """The output of the program's replacement pickler. It unpickles as the original value."""

    def __reduce__(self) -> tuple[Any, ...]:
        return methodcaller("loads", bytes(self)), (ForkingPickler,)


def dump(value: Any) -> bytes | ValueFile:
    """Pickle a value by the rules of `multiprocessing`. From MAPPED_BYTES on, the result is a file."""
    if type(value) in _TEXTS and value.__sizeof__() < 4096:
        return marshal.dumps(value)
    if _is_pickler_replaced():
        return pickle.dumps(_Foreign(ForkingPickler.dumps(value)))
    parts, buffers = _Parts(), list[memoryview]()

    def is_inline(buffer: pickle.PickleBuffer) -> bool:
        if (view := buffer.raw()).nbytes >= MAPPED_BYTES:
            buffers.append(view)
        return view.nbytes < MAPPED_BYTES

    ForkingPickler(parts, 5, True, is_inline).dump(value)
    if len(parts) == 1 and not buffers:  # the pickler writes at least twice for each large string or frame
        return bytes(parts[0])
    views = [pickle.PickleBuffer(part).raw() for part in parts]
    return ValueFile(views, buffers) if buffers or sum(map(len, views)) >= MAPPED_BYTES else b"".join(views)


def dump_call(function: Any, args: Any, keywords: Any) -> bytes | ValueFile:
    """Like `dump`. A function of plain values travels as its module, its name and those values."""
    if type(function) in _FUNCTIONS and type(args) is tuple and not keywords and not _is_pickler_replaced():
        for value in args:
            if type(value) not in NUMBERS and (type(value) not in _TEXTS or len(value) > 1024):
                break
        else:
            module, name = function.__module__, function.__qualname__
            if getattr(sys.modules.get(module), name, None) is function:
                return marshal.dumps((module, name, args))
    try:
        return dump((function, args, keywords))
    except Exception as error:
        name_the_remedy(error)
        raise


class ValueFile(io.FileIO):
    """The number of parts, their sizes, and the parts: a pickle and its buffers. Each begins at a multiple of 64.

    If no file can hold them, as on a full disk or under `ulimit -f`, this is a pipe into which a thread writes them.
    """

    def __init__(self, pickled: Sequence[bytes | memoryview], buffers: Sequence[memoryview] = ()) -> None:
        sizes = array("q", [len(buffers) + 1, sum(map(len, pickled)), *map(len, buffers)])
        self._size = sum(sizes)
        pieces: list[bytes | memoryview] = [sizes.tobytes(), bytes(-8 * len(sizes) % 64), *pickled]
        for earlier_size, buffer in zip(sizes[1:], buffers, strict=False):
            pieces += bytes(-earlier_size % 64), buffer
        try:
            super().__init__(new_file(), "r+")
            _write_all(self, pieces)
            self.seek(0)
        except OSError:
            self.close()
            reader, writer = os.pipe()
            super().__init__(reader, "r")
            is_call = (
                parent_process() is None
            )  # a call may never be read, but a worker must not exit before a result is
            threading.Thread(target=_feed, args=(writer, b"".join(pieces)), daemon=is_call).start()

    def __len__(self) -> int:
        return self._size

    def __del__(self) -> None:
        self.close()  # without a ResourceWarning


def _write_all(file: io.FileIO, pieces: Sequence[bytes | memoryview]) -> None:
    for piece in pieces:
        rest = memoryview(piece)
        while rest:
            rest = rest[file.write(rest) :]


def _feed(pipe: int, data: bytes) -> None:
    with io.FileIO(pipe, "w") as file, suppress(BrokenPipeError):  # the call was dropped
        _write_all(file, [data])


def load_file(rights: list[tuple[int, int, bytes]]) -> Any:
    """Unpickle the `ValueFile` that came with a message, and close it."""
    if not rights or not rights[0][2]:
        raise OSError("a large value was lost, because this process has too many open files. Raise `ulimit -n`")
    parts: list[Any] = []
    with io.BufferedReader(io.FileIO(array("i", rights[0][2])[0]), 4096) as file:
        sizes = array("q", file.read(8 * array("q", file.read(8))[0]))
        start = 8 * len(sizes) + 8
        mapped_min = max(MAPPED_BYTES, sum(sizes) // 4)  # a buffer's mapping keeps the whole file alive
        for size in sizes:
            start += len(file.read(-start % 64))
            if size >= (mapped_min if parts else INLINE_BYTES) and file.seekable():
                skip = start % mmap.PAGESIZE  # it is private, so that a fork's writes stay its own
                mapping = mmap.mmap(file.fileno(), skip + size, mmap.MAP_PRIVATE, offset=start - skip, trackfd=False)
                parts.append(memoryview(mapping)[skip:])
                file.seek(start + size)
            else:
                parts.append(bytearray(size))
                if file.readinto(parts[-1]) < size:
                    raise EOFError("its sender has died")
            start += size
    return pickle.loads(parts[0], buffers=parts[1:]) if parts[0][0] == PICKLE_START else marshal.loads(parts[0])


def current_carrier() -> bytes:
    """Like `tracing.current_carrier`, whose module is slow to import."""
    if "opentelemetry.sdk.trace" not in sys.modules:
        return b""
    from zcluster.base import tracing

    return tracing.current_carrier()


def call_in_span(carrier: bytes, named: object, function: Callable[..., Any], args: Any, keywords: Any) -> Any:
    """In a worker, make a call that was submitted inside a span. Its own span has the name of `named`."""
    from zcluster.base import tracing

    tracing.use_environment()
    if (spans := tracing.active()) is None:
        return function(*args, **keywords)
    with spans.run_task(named, carrier):
        return function(*args, **keywords)
