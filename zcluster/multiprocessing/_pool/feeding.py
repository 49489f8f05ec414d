"""Send a pool's calls in the order of their submission, and read its inputs only a little ahead of the workers.

A *request* is one call of a method such as `map`: a generator that sends one task at each step. The calling thread runs
these steps itself, until the backend has no room. The rest goes to the *input thread*. So does a request that is behind
another, and one that is *lazy*, which means that its input may block.
"""

from __future__ import annotations

import queue
import threading
import time
from functools import partial
from itertools import batched

from zcluster.base.text.notices import notify
from zcluster.host.guest.threads import join_checking_signals
from zcluster.multiprocessing._pool.line import Line

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator
    from typing import Any

    from zcluster.multiprocessing._pool.backend import Backend
    from zcluster.multiprocessing._pool.results import CallResult, ChunkResults, Receiver, ResultIterator

FLIGHT_BYTES = 8 << 20
"""Once this many bytes are unfinished, further calls are pickled only when the workers need more."""
READ_AHEAD_BYTES = 64 << 10
"""Replaces FLIGHT_BYTES for a lazy request. It equals the capacity of the standard pool's pipe."""
INPUT_END_S = 1.0
"""How long `terminate` waits for an input that is in the middle of producing an item."""


class _Input:
    """The items or chunks of an iterable, until it ends or raises.

    Attributes:
        error: what the iterable has raised. The items of an incomplete chunk are then dropped, as in the standard pool.
    """

    def __init__(self, iterable: Iterable[Any], chunksize: int | None) -> None:
        self.error: BaseException | None = None
        self._iterable, self._chunksize = iterable, chunksize

    def __iter__(self) -> Iterator[Any]:
        try:
            items = self._iterable
            if self._chunksize is not None:
                items = batched(items, self._chunksize, strict=False)
            for item in items:  # noqa: UP028  # `yield from` would close the program's generator after `terminate`
                yield item
        except (Exception, SystemExit, KeyboardInterrupt) as error:
            if threading.current_thread() is threading.main_thread():  # it reads only lists, so a handler has raised
                raise
            self.error = error


class _Failure:
    """A receiver that turns the outcome of an empty task into an input's error, which thus comes in its turn."""

    may_batch = False
    carrier = b""

    def __init__(self, receiver: Receiver, error: BaseException) -> None:
        self._receiver, self._error = receiver, error

    def receive(self, index: int, outcomes: object) -> None:
        self._receiver.receive(index, [(False, self._error)])


class Feeder:
    """It does not refer to the pool, so that an unused pool can be collected.

    Attributes:
        is_joined: the program waits in `join`, so `buffersize` no longer limits the reading of inputs.
    """

    backend: Backend

    def __init__(self) -> None:
        self.is_joined = self.is_stopped = False
        self._line = Line("zcluster-pool-input")
        self._bounded: set[threading.Thread] = set()
        self._callers: list[None] = []  # an item for each thread that is submitting; `append` and `pop` are atomic
        self._waiting: dict[queue.SimpleQueue[None], Callable[[], bool]] = {}

    # -- requests -----------------------------------------------------------------------------------------------------
    def apply(self, result: CallResult, function: Callable[..., Any], args: Any, keywords: Any) -> None:
        self._callers.append(None)
        try:
            function = self.backend.prepare(function)
            if not self._line.jobs and self.backend.has_room(FLIGHT_BYTES):
                self.backend.send(result, 0, function, args, keywords)
            else:
                request = map(self.backend.send, [result], [0], [function], [args], [keywords])
                self._line.add(partial(self._complete, request, FLIGHT_BYTES))
        finally:
            self._callers.pop()

    def map(self, result: ChunkResults, function: Callable[..., Any], items: Iterable[Any], are_tuples: bool) -> None:
        function = self.backend.prepare(function)
        if type(items) not in (list, tuple, range):
            self._line.add(partial(self._complete, self._map(result, function, items, are_tuples), READ_AHEAD_BYTES))
            return
        request = self._map(result, function, items, are_tuples)
        result.may_batch, has_ended = True, False
        self._callers.append(None)
        try:
            while not (has_ended or self._line.jobs) and self.backend.has_room(FLIGHT_BYTES):
                has_ended = bool(next(request, True))
        except BaseException:  # from a signal handler; as in the standard pool, the calls are still made
            request = self._map(result, function, items, are_tuples)
            raise
        finally:
            result.may_batch = False
            if not has_ended:
                self._line.add(partial(self._complete, request, FLIGHT_BYTES))
            self._callers.pop()
            self.backend.attend(lambda: True)

    def _map(
        self, result: ChunkResults, function: Callable[..., Any], items: Iterable[Any], are_tuples: bool
    ) -> Iterator[None]:
        expected, count = result.length, 0
        chunks = _Input(items, result._chunksize)
        for count, chunk in enumerate(chunks, 1):
            if count > expected:
                notify("the input of a map has more items than its len(), and the rest gets no calls. Pass a list")
                return
            if count > result.sent:
                result.sent = count
                self.backend.send_chunk(result, count - 1, function, chunk, are_tuples)
                yield
        for index in range(count, expected):
            self._fail_in_turn(result, index, chunks.error or ValueError("the input has fewer items than its len()"))
            yield

    def imap(
        self, result: ResultIterator, function: Callable[..., Any], items: Iterable[Any], size: int, ahead: int | None
    ) -> None:
        """Send chunks of `size` items, or single calls for 1. At most `ahead` of them are not yet consumed."""
        function = self.backend.prepare(function)
        job = partial(self._complete, self._imap(result, function, items, size, ahead), READ_AHEAD_BYTES)
        if ahead is not None:  # it waits for its consumer, which may wait for later calls, so it must leave the line
            result.on_consumed = self.wake
            job = partial(self._start_bounded, job)
        self._line.add(job)

    def _imap(
        self, result: ResultIterator, function: Callable[..., Any], items: Iterable[Any], size: int, ahead: int | None
    ) -> Iterator[None]:
        source, count = _Input(items, None if size == 1 else size), 0
        for count, item in enumerate(source, 1):
            if size == 1:
                self.backend.send(result, count - 1, function, (item,), {})
            else:
                self.backend.send_chunk(result, count - 1, function, item, False)
            if ahead is not None:
                self._wait(lambda: count < result.consumed + ahead or self.is_joined)  # noqa: B023
            yield
        if source.error is not None:
            self._fail_in_turn(result, count, source.error)
        result.end_at(count + (source.error is not None))

    def _fail_in_turn(self, result: Receiver, index: int, error: BaseException) -> None:
        self.backend.send(_Failure(result, error), index, self.backend.prepare(int), (), {})  # type: ignore[arg-type]

    # -- the input threads --------------------------------------------------------------------------------------------
    def _complete(self, request: Iterator[None], bytes_max: int) -> None:
        has_room = self.backend.has_room
        while True:
            if not has_room(bytes_max):
                self._wait(partial(has_room, bytes_max // 2))
            if self.is_stopped or next(request, True):
                return

    def _start_bounded(self, job: Callable[[], None]) -> None:
        def run() -> None:
            try:
                job()
            finally:
                self._bounded.discard(thread)

        thread = threading.Thread(target=run, name="zcluster-pool-input", daemon=True)
        self._bounded.add(thread)
        thread.start()

    def _wait(self, is_due: Callable[[], bool]) -> None:
        bell: queue.SimpleQueue[None] = queue.SimpleQueue()
        self._waiting[bell] = is_due
        while not (self.is_stopped or is_due()):
            bell.get()
        del self._waiting[bell]

    def wake(self) -> None:
        """Let the input threads go on if they can. It takes no lock, so any thread may call it at any time."""
        if self._waiting:
            for bell, is_due in self._waiting.copy().items():
                if self.is_stopped or is_due():
                    bell.put(None)

    # -- the end ------------------------------------------------------------------------------------------------------
    def close(self) -> None:
        """Close the backend after the last request."""
        if self._callers or self._line.jobs or self._bounded:
            self._line.add(self._close_last)
        else:
            self.backend.close()
        self._line.end()

    def _close_last(self) -> None:
        for thread in self._bounded.copy():
            thread.join()
        if self.is_stopped:
            return
        if self._callers or len(self._line.jobs) > 1:  # another thread has submitted just before the `close`
            time.sleep(0.001)
            self._line.add(self._close_last)
        else:
            self.backend.close()

    def stop(self) -> None:
        self.is_stopped = True
        self.wake()
        self._line.end()

    def join(self) -> None:
        """Wait for the input threads. After `stop`, wait only briefly, since an input may block for ever."""
        self.is_joined = True
        self.wake()
        self._line.join(INPUT_END_S if self.is_stopped else None)
        for thread in self._bounded.copy():
            join_checking_signals(thread, INPUT_END_S)
