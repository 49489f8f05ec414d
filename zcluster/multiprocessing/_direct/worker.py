"""A worker's loop.

The system call that takes a token writes it straight into the worker's page. So there is no moment at which a dead
worker holds a call without the program's knowing which. An outcome in the ring survives the worker too.
"""

from __future__ import annotations

import marshal
import mmap
import os
import select
import socket
import sys
from functools import partial
from importlib import import_module
from pickle import loads

from zcluster.host.guest import children, modules
from zcluster.host.guest.threads import now
from zcluster.host.primitives import IS_X86, die_at_hang_up, keep_order
from zcluster.multiprocessing._direct import wire
from zcluster.multiprocessing._direct.wire import (
    END,
    INLINE_BYTES,
    OUTCOME,
    PHASE,
    RING_BYTES,
    TAKEN,
    TICKET,
    WHERE,
    ValueFile,
)

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from multiprocessing.connection import Connection
    from typing import Any

    Setup = tuple[Callable[..., object] | None, Any, int | None]
    """The initializer, its arguments, and the number of calls after which a worker is replaced."""
    WrapError = Callable[[BaseException, Any], object]
    """Joins an error and its traceback for an executor. With None, a worker follows the rules of a `Pool`."""

number: int | None = None
"""In a worker, its place in the pool, from 0."""
_is_fork: list[None] = []
"""Not empty in a process that the worker's calls or initializer have forked."""


def main(files: Sequence[Connection[Any, Any]], place: int, wrap_error: WrapError | None, setup: Setup) -> None:
    """Be a worker. `files` are the socket, the pipe that wakes an idle worker, the shared memory and the lifeline."""
    global number
    number = place
    _is_fork.clear()
    os.register_at_fork(after_in_child=partial(_is_fork.append, None))
    children.stop_other_greenlets()
    modules.forget_unfinished()
    for file in files:
        os.set_inheritable(file.fileno(), False)
    die_at_hang_up(files[3].fileno())
    initializer, initargs, calls_max = setup
    try:
        if initializer is not None:
            initializer(*initargs)
    except BaseException:
        if wrap_error is None:
            raise
        import_module("logging").getLogger("concurrent.futures").critical("Exception in initializer:", exc_info=True)
        return
    _flush_streams()
    if _is_fork:
        return
    channel = socket.socket(fileno=files[0].fileno())
    channel.setblocking(False)
    try:
        _CallLoop(channel, files, place, wrap_error).serve(calls_max or -1)
    except BrokenPipeError:  # the pool was terminated, and SIGTERM has not ended this process
        pass
    finally:
        channel.detach()
    if tracing := sys.modules.get("zcluster.base.tracing"):
        tracing.flush()


def _flush_streams() -> None:
    """Write what a call has printed, or `terminate` would lose it."""
    for stream in sys.stdout, sys.stderr:
        try:
            stream.flush()
        except AttributeError, ValueError, OSError:  # it is missing, closed, or without a reader
            pass


class _CallLoop:
    def __init__(
        self, channel: socket.socket, files: Sequence[Connection[Any, Any]], place: int, wrap_error: WrapError | None
    ) -> None:
        self._place, self._wrap_error, self._is_executor = place, wrap_error, wrap_error is not None
        self._caught = BaseException if self._is_executor else Exception
        self._channel = channel
        self._alarm = files[1].fileno()
        self._memory = mmap.mmap(files[2].fileno(), 0, trackfd=False)
        self._cells, self._ring = wire.split_page(self._memory, place)

    def serve(self, calls_left: int) -> None:
        cells, receive = self._cells, self._channel.recvmsg_into
        token = [cells[: WHERE + 1].cast("B")]
        ring_at, is_announced = 0.0, True
        cells[PHASE] = wire.SERVING
        while calls_left:
            try:
                size, rights, _, _ = receive(token, wire.ONE_FILE, wire.RECEIVING)
            except BlockingIOError:
                if not is_announced:
                    ring_at, is_announced = self._ring_bell(), True
                os.read(self._alarm, 1)  # a write to a pipe wakes one reader, and a write to a socket would wake all
                continue
            if not size:
                return
            assert size == wire.TOKEN_BYTES
            self._publish(*self._call(rights))
            calls_left -= 1
            if is_announced := now() >= ring_at or not calls_left:
                ring_at = self._ring_bell()
        cells[PHASE] = wire.RETIRED

    def _call(self, rights: list[tuple[int, int, bytes]]) -> tuple[bool, bytes | ValueFile]:
        """Make the call of the last token, and return its pickled outcome."""
        where = self._cells[WHERE]
        data = self._memory[where >> 20 : (where >> 20) + (where & 0xFFFFF)]
        is_loaded = False
        try:
            if not data:
                function, args, keywords = wire.load_file(rights)
            elif data[0] == wire.PICKLE_START:
                function, args, keywords = loads(data)
            else:
                module, name, args = marshal.loads(data)
                function, keywords = getattr(sys.modules.get(module) or import_module(module), name), {}
            is_loaded = True
            value, is_success = function(*args, **keywords), True
            del function, args, keywords  # their memory may be needed for the result
        except self._caught as error:
            if _is_fork or (self._is_executor and not is_loaded):  # the standard executor breaks too
                raise
            value, is_success = self._with_traceback(error), False
        _flush_streams()
        if _is_fork:  # the call has forked, and the child has returned
            os._exit(0)
        try:
            return is_success, marshal.dumps(value) if type(value) in wire.NUMBERS else wire.dump(value)
        except self._caught as error:
            if self._is_executor:
                return False, wire.dump(self._with_traceback(error))
            return False, wire.dump(import_module("multiprocessing.pool").MaybeEncodingError(error, value))

    def _with_traceback(self, error: BaseException) -> Any:
        wrap = self._wrap_error or import_module("multiprocessing.pool").ExceptionWithTraceback
        return wrap(error, error.__traceback__)

    def _publish(self, is_success: bool, data: bytes | ValueFile) -> None:
        """Write an outcome to the ring. If it is large, or the ring is full, send it in a file."""
        cells, ring = self._cells, self._ring
        verdict, size, end = 2 * cells[TICKET] + is_success, len(data), cells[END]
        if size > INLINE_BYTES or size + OUTCOME.size > RING_BYTES - end + cells[TAKEN]:
            self._ring_bell(verdict, ValueFile([data]) if isinstance(data, bytes) else data)
            return
        assert type(data) is bytes
        data = OUTCOME.pack(verdict, size) + data
        start = end % RING_BYTES
        if not IS_X86:  # the program must have read what this overwrites
            keep_order()
        if (over := start + len(data) - RING_BYTES) <= 0:
            ring[start : start + len(data)] = data
        else:
            ring[start:], ring[:over] = data[:-over], data[-over:]
        if not IS_X86:
            keep_order()
        cells[END] = end + len(data)

    def _ring_bell(self, verdict: int = 0, file: ValueFile | None = None) -> float:
        """Wake the program, and return the time until which it will look without a further bell."""
        until = now() + wire.HOLD_S
        while True:
            try:
                wire.send(self._channel, wire.BELL.pack(self._place, self._cells[END], verdict), file)
                return until
            except BlockingIOError:
                poll = select.poll()
                poll.register(self._channel, select.POLLOUT)
                poll.poll()
