"""`map`: many small calls in few tasks.

Items are cut into chunks whose size follows the measured time an item takes: about CHUNK_NS of work each, never more
than a fair part of what is left, so that the workers finish together. A few chunks per worker are on the way at a time;
where the caller wants small chunks, as many as are worth AHEAD_NS, refilled many at once, since they travel together.
Plain sequences go on being submitted while nobody looks; other iterables, and those of a coroutine, are read by the
consumer, as it goes, and never far ahead of it.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import CancelledError
from itertools import chain, islice, repeat
from typing import Any, Final, cast

from zcluster.errors import Error, InvalidInput, Unpicklable, WrongType
from zcluster.tasks.client.connection import NOT_READY, Link
from zcluster.tasks.client.futures import cancel_calls, wait_for
from zcluster.tasks.client.progress import bar
from zcluster.tasks.protocol import CHUNK, DEFAULT, LOST, OVER_MEMORY, RETURNED, Options
from zcluster.tasks.shipping import payload
from zcluster.tasks.shipping.program import Program
from zcluster.types import MS

CHUNK_NS: Final = 8 * MS
ITEMS_MAX: Final = 32_768
CHUNK_BYTES: Final = 4 << 20
FIXED_CHUNK_BYTES: Final = 256 << 20
"""A chunk ends early when its arguments exceed this: each call has its own copy, also of what `repeat` gives to all."""
CHUNK_COST_NS: Final = 20_000
"""What a chunk costs beside its items, about."""
GROWTH: Final = 16
"""A chunk is at most this many times the largest before it: the first measurements are the worst."""
CHUNKS_PER_WORKER: Final = 3
SINGLE_PER_WORKER: Final = 16
"""Where each call travels by itself, and how long it takes is not measured."""
CHUNKS_PER_WORKER_MAX: Final = 256
AHEAD_NS: Final = 16 * MS
"""Work that is on the way for each worker, if the chunks are so small that it takes many."""
UNREAD: Final = 4
"""Where the consumer reads the input: chunks that it has not got to yet, for each that should be on the way. Enough for
the workers to go on while a long task holds up the order."""
_PLAIN: Final = (list, tuple, range, str, bytes, dict, set, frozenset)


Results = tuple[list[Any], dict[int, Any]]
"""(results, failures by their place among them); a failure is an exception, or bytes: see `payload.dump_exception`."""


class Chunk:
    """Some consecutive items of a map. Each of its calls fails for itself alone; should workers die under it, the calls
    are made again one by one, so that only the guilty one is lost.

    Attributes:
        count: how many of the items it has taken; fewer than all only if they are large.
    """

    number = 0
    sent = False
    claim: Callable[[Any], None] | None = None

    def __init__(self, owner: Map, items: list[Any], whole: Chunk | None = None) -> None:
        self.ready = owner.ready
        self.flags = CHUNK if owner.together else 0
        self.items = items  # until it is done
        self.count = len(items)
        self.owner = owner
        self.parts: list[Chunk] = []
        self._parts_open = 0
        self._whole = whole
        self._state: tuple[int, bytes, payload.Segments] | BaseException | None = None
        self._decoded: Results | None = None
        self.payload: bytes = b""
        self.segments: payload.Segments = None
        try:
            arguments = owner.arguments_for(items)
            self.ready, self.payload, self.segments = owner.program.add_arguments(
                owner.ready, arguments, {}, owner.files
            )
            if arguments and type(arguments[0]) is payload.Separate:
                self.count = arguments[0].count
                self.items = items[: self.count]
        except Unpicklable as error:
            if len(items) > 1:
                raise
            self._state = error

    def done(self) -> bool:
        return self._state is not None

    # -- the end, with the channel's lock -----------------------------------------------------------------------------
    def settle(self, status: int, data: bytes, segments: payload.Segments) -> None:
        if status in (LOST, OVER_MEMORY) and self.count > 1:
            self.ready, self.payload, self.segments = NOT_READY, b"", None
            self.parts = [Chunk(self.owner, [item], self) for item in self.items]
            self._parts_open = len(self.parts)
            self.owner.put_parts(self.parts)
        else:
            self._end((status, data, segments))

    def settle_error(self, error: BaseException) -> None:
        self._end(error)

    def settle_cancelled(self) -> None:
        self._end(CancelledError())

    def started(self) -> None:
        pass

    def _end(self, state: tuple[int, bytes, payload.Segments] | BaseException) -> None:
        if self._state is not None:
            return
        self._state = state
        self.ready, self.items, self.payload, self.segments = NOT_READY, [], b"", None
        whole = self._whole
        if whole is None:
            self.owner.chunk_done(self)
            return
        whole._parts_open -= 1
        if not whole._parts_open:
            whole._end((RETURNED, b"", None))

    # -- what came of it ----------------------------------------------------------------------------------------------
    def open(self) -> Results:
        if self._decoded is None:
            self._decoded = self._open()
        return self._decoded

    def _open(self) -> Results:
        if self.parts:
            opened = [part.open() for part in self.parts]
            failures = {place: failed[0] for place, (_, failed) in enumerate(opened) if failed}
            return [results[0] for results, _ in opened], failures
        assert self._state is not None
        value: Any = None
        if isinstance(self._state, BaseException):
            error: BaseException | None = self._state
        else:
            value, error = payload.outcome(*self._state)
        if error is not None:
            return [None] * self.count, {0: error}
        if not self.flags & CHUNK:
            return [value], {}
        nanoseconds, results, failures = value
        self.owner.measured(nanoseconds, len(results))
        return results, failures


def check_arguments(iterables: tuple[Iterable[Any], ...], chunksize: int | None, buffersize: int | None = None) -> None:
    """Raises: InvalidInput, WrongType."""
    for name, value in (("chunksize", chunksize), ("buffersize", buffersize)):
        if value is not None and not isinstance(value, int):
            raise WrongType(f"{name} must be a whole number or None, not {value!r}")
        if value is not None and value < 1:
            raise InvalidInput(f"{name} must be at least 1")
    if not iterables:
        raise InvalidInput("map() needs at least one iterable")


class Map:
    """One call of `map`. Iterate over `results()` once; a coroutine does the same steps itself.

    Args:
        every: make every call, whether or not somebody takes the results: the inputs are read here and now.
        buffersize: read at most so many items ahead of the results that were taken.
        wake: for a coroutine: called, on any thread and with the lock, when a chunk is done.
    """

    pool: Any = None
    """Whose it is, which must live as long."""

    def __init__(
        self,
        link: Link,
        program: Program,
        function: Callable[..., Any],
        iterables: tuple[Iterable[Any], ...],
        timeout: float | None,
        chunksize: int | None,
        *,
        every: bool = False,
        buffersize: int | None = None,
        wake: Callable[[], None] | None = None,
        options: Options = DEFAULT,
    ) -> None:
        self.program = program
        self.ready = program.prepare(function, options)
        self.together = not (options.timeout_ns or options.retries)  # else these are for each call
        self.single = self.together and len(iterables) == 1  # then an item is the argument, else a tuple of them
        self._wake = wake
        self._link, self.files = link, link.files
        self._fixed = chunksize if self.together else 1
        self._give_up = None if timeout is None else time.monotonic() + timeout
        self._buffersize = buffersize
        self._only_ranges = all(type(iterable) is range for iterable in iterables)
        if every and buffersize is None and not self._only_ranges:
            iterables = (list(iterables[0] if self.single else zip(*iterables, strict=False)),)
            self._items: Iterator[Any] = iter(iterables[0])
        else:
            self._items = iter(iterables[0]) if self.single else zip(*iterables, strict=False)
        plain = all(type(iterable) in _PLAIN for iterable in iterables)
        self._eager = plain and wake is None and buffersize is None
        self._left = min(map(len, iterables)) if plain else None  # type: ignore[arg-type]
        self._exhausted = False
        self._put_back: list[Any] = []  # read, but too large for the chunk that they were read for
        self._chunks: deque[Chunk] = deque()
        self._unread = 0  # items in them
        self._on_the_way = 0
        self._item_ns: float | None = None
        self._largest = 1
        self._failure: BaseException | None = None
        self.items_done = 0
        self.pump()

    # -- cutting ------------------------------------------------------------------------------------------------------
    def measured(self, nanoseconds: int, items: int) -> None:
        if items:
            each = max(1.0, nanoseconds / items)
            self._item_ns = each if self._item_ns is None else (self._item_ns + each) / 2

    def _size(self) -> int:
        if self._fixed is not None:
            return self._fixed
        size = 1
        if self._item_ns is not None:
            size = max(1, min(int(CHUNK_NS / self._item_ns), GROWTH * self._largest, ITEMS_MAX))
        for items in (self._left, self._buffersize):
            if items is not None:
                # Finer parts balance the end better, but are not worth their messages if all the rest is little work.
                is_little = self._item_ns is not None and items * self._item_ns < CHUNK_NS and self._buffersize is None
                size = min(size, max(1, items // (self._link.workers * (1 if is_little else 2))))
        return size

    def arguments_for(self, items: list[Any]) -> tuple[Any, ...]:
        """The arguments of the task that makes the calls for these items; see `payload.run_call`."""
        if not self.together:
            return cast(tuple[Any, ...], items[0])
        if len(items) == 1:
            return [payload.set_apart((items[0],) if self.single else items[0])], payload.ALONE
        calls: Any = payload.Singles(items) if self.single else items
        values = items if self.single else chain.from_iterable(items)
        if not self._only_ranges and not payload.ATOMS.issuperset(map(type, values)):
            bytes_max = CHUNK_BYTES if self._fixed is None else FIXED_CHUNK_BYTES
            calls = payload.Separate(list(zip(items)) if self.single else items, bytes_max)
        # With `chunksize` a callable is unpickled once for each chunk, as in concurrent.futures: it may be large.
        return (calls,) if self._fixed is None else (calls, payload.ONE_CALLABLE)

    def _enough(self) -> int:
        """Chunks that should be on the way."""
        each = CHUNKS_PER_WORKER if self.together else SINGLE_PER_WORKER
        if self._fixed is not None and self._item_ns is not None:
            chunk_ns = self._item_ns * self._fixed + CHUNK_COST_NS
            each = max(each, min(int(AHEAD_NS / chunk_ns), CHUNKS_PER_WORKER_MAX))
        return each * self._link.workers

    def pump(self) -> None:
        """Put chunks until enough are on the way; only when half of them are back, so that many travel together."""
        enough = self._enough()
        if self._on_the_way > enough // 2 and self._on_the_way > CHUNKS_PER_WORKER * self._link.workers:
            return
        with self._link.channel.lock:
            while not self._exhausted and self._on_the_way < enough:
                if self._on_the_way and self._link.is_loaded():
                    break
                size = self._size()
                if self._buffersize is not None:
                    size = min(size, self._buffersize - self._unread)
                if size <= 0 or (not self._eager and len(self._chunks) >= UNREAD * enough):
                    break
                self._largest = max(self._largest, size)
                self._read(size)
            self._link.flush()

    def _read(self, size: int) -> None:
        """Put the next items; if there are none, or fewer because the user's iterable fails, that was all."""
        items = self._put_back[:size]
        del self._put_back[:size]
        try:
            items.extend(islice(self._items, size - len(items)))  # what came before a failure stays in the list
        except Exception as error:
            self._items, self._failure = iter(()), error
        self._exhausted = not items
        try:
            chunks = self._pickled(items)
            taken = sum(chunk.count for chunk in chunks)
            self._put_back[:0] = items[taken:]
            del items[taken:]
            for chunk in chunks:
                if not chunk.done():
                    self._link.put(chunk, gather=True)
                    self._on_the_way += 1
                self._chunks.append(chunk)
                self._unread += chunk.count
        except Exception as error:  # a closed pool
            self._exhausted, self._failure = True, error
        if self._left is not None:
            self._left -= len(items)

    def _pickled(self, items: list[Any]) -> list[Chunk]:
        """One chunk; if an item cannot be pickled, one for each, and that one fails."""
        if not items:
            return []
        try:
            return [Chunk(self, items)]
        except Unpicklable:
            return [Chunk(self, [item]) for item in items]

    def put_parts(self, parts: list[Chunk]) -> None:
        """Needs the lock."""
        for part in parts:
            try:
                self._link.put(part, gather=True)
            except Error as error:  # closed meanwhile
                part.settle_error(error)
        self._link.flush()

    def chunk_done(self, chunk: Chunk) -> None:
        self._on_the_way -= 1
        self.items_done += chunk.count
        if self._eager and not self._exhausted:
            if self._item_ns is None or chunk.count >= self._largest:
                chunk.open()
            self.pump()
        if self._wake is not None:
            self._wake()

    # -- results ------------------------------------------------------------------------------------------------------
    def results(self) -> Iterator[Any]:
        running = False
        try:
            while (chunk := self.next_chunk()) is not None:
                if not wait_for(self._link, chunk, self.left_s()):
                    raise TimeoutError()
                del chunk  # who takes a result may want its memory back before the next one
                results, failure = self.take()
                results.reverse()
                yield from map(results.pop, repeat(-1, len(results)))
                if failure is not None:
                    raise failure
        except KeyboardInterrupt:
            running = True
            raise
        finally:
            self.end(running)

    def results_with_progress(self, total: int | None) -> Iterator[Any]:
        """The same below a progress bar."""
        with bar(lambda: self.items_done, total):
            yield from self.results()

    def next_chunk(self) -> Chunk | None:
        """To be waited for. None: that was all. Raises: what ended the input, after all that came before."""
        if not self._eager:
            self.pump()
        if self._chunks:
            return self._chunks[0]
        if self._failure is not None:
            raise self._failure
        return None

    def take(self) -> tuple[list[Any], BaseException | None]:
        """Results of the next chunk, which is done, up to the first failure, and that."""
        chunk = self._chunks.popleft()
        self._unread -= chunk.count
        results, failures = chunk.open()
        if not failures:
            return results, None
        first = min(failures)
        failure = failures[first]
        return results[:first], payload.load_exception(failure) if isinstance(failure, bytes) else failure

    def left_s(self) -> float | None:
        return None if self._give_up is None else max(0.0, self._give_up - time.monotonic())

    def cancel(self) -> None:
        """What has not been read yet is not to be done either. Needs the lock."""
        if not self._exhausted:
            self._exhausted, self._failure = True, CancelledError()

    def end(self, running: bool = False) -> None:
        """Nobody wants the rest; with `running`, not even what workers have begun with."""
        self._exhausted = True
        if running and self._chunks and not self._link.closed:
            calls = [part for chunk in self._chunks for part in chunk.parts or (chunk,)]
            self._chunks.clear()
            cancel_calls(self._link, calls, running=True)
        if self._chunks and not self._link.closed:
            with self._link.channel.lock:
                for chunk in self._chunks:
                    for part in chunk.parts or (chunk,):
                        self._link.claim(part, lambda _: None)  # taken back, and that is all
            self._chunks.clear()
