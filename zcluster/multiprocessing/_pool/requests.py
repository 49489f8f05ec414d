"""Turn each call of a pool's methods into a request for `PoolSubmitter` that sends the standard pool's tasks."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator
from typing import Any, Final

from zcluster.base.text.notices import notify
from zcluster.client.shield import noting_handlers, shielded
from zcluster.host.platform.clock import monotonic_ns
from zcluster.multiprocessing._pool.batching import Batcher
from zcluster.multiprocessing._pool.results import CallResult, ChunkResults, ResultIterator
from zcluster.multiprocessing._pool.shares import SmallMap
from zcluster.multiprocessing._pool.traffic import PoolFunction, PoolSubmitter, PoolTask, Request
from zcluster.tasks.client.chunks import Chunker
from zcluster.tasks.protocol import CHUNK, IN_ORDER, SHARE_CHUNKS_MAX, WANTS_LOAN

COLLECTIONS: Final = (list, tuple, range)
"""Iterating over these types never blocks."""
ARRAY_ROWS_MAX: Final = 1024
ARRAY_BYTES_MAX: Final = 1 << 20


def is_lazy(iterable: Iterable[Any], is_awaited: bool) -> bool:
    """Return whether the input of a map must be read by the pool's input thread, rather than by the caller."""
    return type(iterable) not in COLLECTIONS and not (is_awaited and _is_small_array(iterable))


def _is_small_array(iterable: Any) -> bool:
    """Return whether this is a small NumPy array whose rows can be pickled without running the program's code."""
    if type(iterable) is not getattr(sys.modules.get("numpy"), "ndarray", None) or iterable.dtype.hasobject:
        return False
    return bool(len(iterable) <= ARRAY_ROWS_MAX and iterable.nbytes <= ARRAY_BYTES_MAX)


class Input:
    """The items or chunks of an iterable, until it ends or raises.

    Attributes:
        count: the number of items or chunks yielded so far.
        error: the exception that the iterable raised, if any. The items of an incomplete chunk are then dropped, as in
            the standard pool.
    """

    def __init__(self, iterable: Iterable[Any], chunksize: int | None) -> None:
        self.count = 0
        self.error: BaseException | None = None
        self._iterable = iterable
        self._chunksize = chunksize

    def __iter__(self) -> Iterator[Any]:
        try:
            items = iter(self._iterable)
            if self._chunksize is not None:
                items = iter(Chunker(items, self._chunksize))
            for item in items:
                self.count += 1
                yield item
        except (Exception, SystemExit, KeyboardInterrupt) as error:
            self.error = error


@shielded
def apply(
    traffic: PoolSubmitter, function: PoolFunction, args: Any, kwds: Any, result: CallResult, is_awaited: bool
) -> None:
    """Send one call, or queue it as a request if it cannot be sent now.

    `is_awaited` means that the caller will wait for the result with `PoolSubmitter.attend`.
    """
    task = PoolTask(traffic, function, result.receive, 0, IN_ORDER)
    called_at = monotonic_ns()
    if not traffic.is_free():
        traffic.submit(map(traffic.put, [task], [args], [kwds]))
    elif not traffic.maybe_pickle(task, args, kwds):
        return
    elif not is_awaited and traffic.may_share and traffic.tasks_max is None:
        traffic.loop.send(task, called_at)
    else:
        if not traffic.link.calls:
            task.flags |= WANTS_LOAN
            if is_awaited:
                traffic.maybe_make_lone(result)
        traffic.send(task, gather=False)


def map_chunks(
    traffic: PoolSubmitter,
    function: PoolFunction,
    iterable: Iterable[Any],
    are_tuples: bool,
    result: ChunkResults,
    is_awaited: bool,
) -> Request:
    """Send the chunks of a map, as many as `result` expects.

    `is_awaited` means that the caller will wait for the result with `PoolSubmitter.attend`. Only such a caller gets
    a signal handler's exception at once. For any other caller, the result raises that exception.
    """
    expected = result._number_left
    if not expected:
        return
    chunks = Input(iterable, result._chunksize)
    gather = not is_lazy(iterable, is_awaited)
    is_small = expected <= SHARE_CHUNKS_MAX * traffic.link.sender.workers and traffic.tasks_max is None
    is_lone = is_awaited and traffic.may_share and gather and is_small and traffic.maybe_make_lone(result)
    small = SmallMap(traffic) if is_lone else None
    flags = CHUNK | IN_ORDER | (WANTS_LOAN if small else 0)
    caught = Exception if type(iterable) in COLLECTIONS else BaseException  # Ctrl-C may end a `__reduce__` that hangs
    try:
        for index, chunk in enumerate(chunks):
            if index == expected:
                notify("the input of a map has more items than its len(), and the rest gets no calls. Pass a list")
                return
            task = PoolTask(traffic, function, result.receive, index, flags)
            if not is_awaited:
                traffic.put(task, (chunk, are_tuples), gather=gather)
            elif (error := _try_to_put(small or traffic, task, (chunk, are_tuples), gather, caught)) is not None:
                yield error
                (small or traffic).put(task, (chunk, are_tuples), gather=gather)
            yield None
    finally:
        if small is not None:
            small.deal()
    for index in range(chunks.count, expected):
        _fail_in_turn(traffic, result, index, chunks.error or ValueError("the input has fewer items than its len()"))
        yield None


def _try_to_put(
    target: SmallMap | PoolSubmitter, task: PoolTask, args: Any, gather: bool, caught: type[BaseException]
) -> BaseException | None:
    """Pickle and send a chunk. If a signal handler raises an exception during the pickling, return the exception."""
    try:
        with noting_handlers():
            target.put(task, args, gather=gather)
    except caught as interruption:
        if task.kept is not None:  # it is pickled, and may have been sent
            raise
        return interruption
    return None


def imap(
    traffic: PoolSubmitter,
    function: PoolFunction,
    iterable: Iterable[Any],
    chunksize: int | None,
    result: ResultIterator,
    buffersize: int | None,
) -> Request:
    """Send the tasks of an `imap` or `imap_unordered`. Without `chunksize`, quick calls share a task."""
    source = Input(iterable, None if chunksize == 1 else chunksize)
    items = iter(source)
    if buffersize:
        items = _bounded(traffic, source, result, max(1, buffersize // (chunksize or 1)))
    if chunksize is None:
        yield from Batcher(traffic, function, result).read(items)
    elif chunksize == 1:
        for index, item in enumerate(items):
            traffic.put(PoolTask(traffic, function, result.receive, index, IN_ORDER), (item,))
            yield None
    else:
        for index, chunk in enumerate(items):
            traffic.put(PoolTask(traffic, function, result.receive, index, CHUNK | IN_ORDER), (chunk, False))
            yield None
    if source.error is not None:
        _fail_in_turn(traffic, result, source.count, source.error)
    if not traffic.is_stopped:
        result.end_at(source.count + (source.error is not None))


def _fail_in_turn(
    traffic: PoolSubmitter, result: ChunkResults | ResultIterator, index: int, error: BaseException
) -> None:
    """Deliver the input's exception in order after the earlier calls, by sending an empty task in its position."""
    function = PoolFunction(int, traffic.program)
    traffic.put(PoolTask(traffic, function, lambda *_: result.receive(index, (False, error)), index, IN_ORDER), ())


def beside_the_line(traffic: PoolSubmitter, request: Request) -> Request:
    """Run a request on its own thread, outside the queue of requests.

    The thread starts when the request reaches the front of the queue. A request with `buffersize` waits for its
    consumer, which may be waiting for later calls, so it would deadlock if it blocked the queue.
    """
    traffic.start_reader(lambda: traffic.complete(request, is_lazy=True))
    yield from ()


def _bounded(traffic: PoolSubmitter, source: Input, results: ResultIterator, size: int) -> Iterator[Any]:
    """Yield the items, at most `size` ahead of the consumer."""

    def may_read() -> bool:
        results.on_consumed = traffic.wake
        return source.count < results.consumed + size or traffic.is_joined

    for item in source:
        yield item
        if source.count >= results.consumed + size:
            traffic.wait(may_read)
        if traffic.is_stopped:
            return
