"""Batch the quick calls of an `imap` into tasks, without changing what the program observes.

Each item other than an int or a float is pickled as soon as it is read, because the input may modify it afterwards. The
items wait in a queue only while the workers have enough tasks, so a slow input never delays an item that has already
been read. The items are sent as INDEPENDENT chunks, in which each call has its own outcome (see `tasks.cuts`).
"""

from __future__ import annotations

import pickle
from collections import deque
from collections.abc import Iterator
from copy import copy
from typing import Any, Final, NoReturn

import msgspec

from zcluster.errors import WorkerDied
from zcluster.multiprocessing._pool.results import ResultIterator
from zcluster.multiprocessing._pool.traffic import READ_AHEAD_BYTES, PoolFunction, PoolSubmitter, PoolTask, Request
from zcluster.tasks import protocol as p
from zcluster.tasks.client.cancellation import CancelRequest
from zcluster.tasks.client.chunks import CHUNK_NS, CHUNKS_PER_WORKER, size_for_duration
from zcluster.tasks.cuts import calls_of, start_of, with_calls
from zcluster.tasks.shipping import payload
from zcluster.tasks.worker.runner_protocol import PROGRESS_BYTES

RESULT_BYTES: Final = PROGRESS_BYTES // 2
"""The target size of a chunk's results, chosen so that they fit into the runner's shared memory."""


class Batcher:
    """The calls of one `imap`. `read` runs in the input thread, and the other methods need the channel's lock."""

    def __init__(self, traffic: PoolSubmitter, function: PoolFunction, results: ResultIterator) -> None:
        self.traffic = traffic
        self.function = function
        self.results = results
        self.in_flight = 0
        self._queue: deque[Any] = deque()
        self._sent = 0
        self._bytes_read = 0
        self._full_at = READ_AHEAD_BYTES  # reading pauses when `_bytes_read` reaches this value
        self._size = 1
        self._is_sending = False

    def read(self, items: Iterator[Any]) -> Request:
        """Send a call for each item. A large item, or one that the standard pickler refuses, is a task of its own."""
        traffic = self.traffic
        queue = self._queue
        sender = self.traffic.link.sender
        dump = traffic.program.standard_pickler or _refuse
        was_large = False
        self.function.try_to_prepare()  # otherwise `send` would pickle the function while it holds the lock
        for item in items:
            if type(item) is int or type(item) is float:
                self._bytes_read += item.__sizeof__()
                queue.append(item)
            elif not was_large and (data := _pickle_if_small(item, dump)) is not None:
                self._bytes_read += data.__sizeof__()
                queue.append(data)
            else:
                traffic.wait(lambda: not queue)
                task = PoolTask(traffic, self.function, self.results.receive, self._sent, p.IN_ORDER)
                self._sent += 1
                traffic.put(task, (item,))
                was_large = task.size_bytes >= p.INLINE_BYTES_MAX
                yield None
            if self.in_flight < sender.workers or self._bytes_read >= self._full_at:
                with traffic.link.channel.lock:
                    self.send()
                traffic.wait(lambda: self._bytes_read < self._full_at)
            if traffic.is_stopped:
                return
        traffic.wait(lambda: not queue)

    def send(self) -> None:
        """Send queued items as chunks until CHUNKS_PER_WORKER chunks per worker are in flight."""
        if self._is_sending:  # a reentrant call, because a chunk has failed inside `put`
            return
        self._is_sending = True
        queue = self._queue
        link = self.traffic.link
        while queue and self.in_flight < CHUNKS_PER_WORKER * link.sender.workers:
            # Update `_sent` before emptying the queue: the input thread waits for an empty queue without the lock, and
            # then reads `_sent`.
            count = min(self._size, len(queue))
            chunk = ImapChunk(self, self._sent, count)
            self.in_flight += 1
            self._sent += count
            items = [queue.popleft() for _ in range(count)]
            self._full_at += sum([item.__sizeof__() for item in items])
            self.traffic.put(chunk, (items,), gather=True)
        self._is_sending = False
        link.flush()

    def measure(self, duration_ns: int, calls: int, result_bytes: int) -> None:
        """Choose the size of the next chunks from the duration and result size of a finished chunk."""
        size_max = RESULT_BYTES * calls // result_bytes
        self._size = size_for_duration(CHUNK_NS, max(1, duration_ns) / calls, max(calls, self._size), size_max)


class ImapChunk(PoolTask):
    """Consecutive calls of an `imap`, from `index` on. It implements `Divisible`."""

    def __init__(self, batcher: Batcher, index: int, count: int) -> None:
        flags = with_calls(p.CHUNK | p.INDEPENDENT, 0, count)
        super().__init__(batcher.traffic, batcher.function, batcher.results.receive, index, flags)
        self._batcher = batcher
        self._delivered = 0

    def divide(self, cut: p.Cut) -> None:
        if cut.calls + sum(cut.lengths) != calls_of(self.flags):
            return  # the notice of an earlier split was lost, so the chunk's result will be rejected too
        link = self.traffic.link
        start = start_of(self.flags)
        offset = cut.calls
        self.flags = with_calls(self.flags | p.PART, start, cut.calls)
        for length in cut.lengths:
            part = link.calls[self.number + offset] = copy(self)
            part.number += offset
            part.index += offset
            part.flags = with_calls(self.flags, start + offset, length)
            part.size_bytes = part._delivered = 0
            self._batcher.in_flight += 1
            offset += length
            if self.traffic.is_stopped:
                link.cancellations.reclaim(part, lambda call: call.settle_cancelled(), CancelRequest(running=True))

    def repeat_singly(self) -> None:
        self.end(WorkerDied("the call's result was lost with the router; the call may have run"))

    def settle(self, status: int, data: bytes, buffers: p.Buffers) -> None:
        if status == p.PARTIAL:
            self.traffic.arrived.append((self, msgspec.msgpack.decode(data)))
            return
        if status != p.RETURNED:
            self.end((status, data, buffers))
            return
        result, error = payload.outcome(status, data, buffers)
        if error is not None:
            self.end(error)
            return
        duration_ns, outcomes = result
        self._batcher.measure(duration_ns, len(outcomes), len(data) or PROGRESS_BYTES)
        self.end(outcomes)

    def end(self, ending: Any) -> None:
        super().end(ending)
        self._batcher.in_flight -= 1
        self._batcher.send()

    def deliver(self, ending: Any) -> None:
        """Deliver the outcomes that have not been delivered yet.

        `ending` is either a list of the outcomes of the chunk's first calls, or one failure, which every call without
        an outcome gets.
        """
        endings = ending
        if type(ending) is not list:
            endings = [ending] * calls_of(self.flags)
        fresh = endings[self._delivered :]
        if fresh:
            outcomes = [(True, one) if type(one) in payload.ATOMS else self.traffic.decode(one) for one in fresh]
            self._batcher.results.receive(self.index + self._delivered, *outcomes)
            self._delivered = len(endings)


def _pickle_if_small(item: Any, dump: payload.DumpByValue) -> bytes | None:
    try:
        data, views = payload.dump_parts((item,), dump, True)
    except Exception:
        return None
    if views is not None or payload.depends_on_runner(data):
        return None
    return data


def _refuse(*_: object) -> NoReturn:
    raise pickle.PicklingError
