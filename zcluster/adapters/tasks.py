"""The task backend for Dask and Ray. `TaskAdapter` is the part that each of them implements.

    AdapterBackend.submit --calls.pack--> Call --TaskAdapter.start--> worker: calls.run_call --Outcome--> AdapterFuture

Arguments and results are pickled here rather than by Dask or Ray. So functions travel as they do in a zcluster cluster,
and pickling errors are raised before anything is sent. Retries (`retries`, `backoff`) are submitted from here too.
Rerunning a task whose worker died is left to Dask or Ray.
"""

from __future__ import annotations

import asyncio
import threading
import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import AsyncGenerator, Callable, Iterator, Sized
from concurrent.futures import CancelledError, Future
from contextlib import suppress
from itertools import islice
from typing import Any, ClassVar, Final, TypeVar
from weakref import WeakSet

from zcluster.adapters.calls import Packed, Scattered, pack, unpack
from zcluster.errors import Closed, NotSupported, Unpicklable, WorkerDied
from zcluster.tasks.client.backend import MapRequest, TaskFuture
from zcluster.tasks.protocol import NO_RERUN, Options
from zcluster.tasks.shipping import payload
from zcluster.tasks.shipping.program import Program

T = TypeVar("T")
Outcome = bytes | BaseException

CHUNKS_IN_FLIGHT: Final = 16
"""The chunks of a `map` that are in flight per worker."""
CHUNKS_PER_WORKER: Final = 16
"""Without `chunksize`, an input of known length is split into this many chunks per worker."""


class TaskAdapter(ABC):
    """The operations that differ between Dask and Ray. `tasks.options` says which task options each supports.

    Attributes:
        name: the name in `TaskOption.backends` and in messages.
        always_reruns: if not empty, why `rerun=False` is not supported and what to do instead.
        address: for other processes; empty if they cannot connect.
    """

    name: ClassVar[str]
    always_reruns: ClassVar[str] = ""
    address: str

    @abstractmethod
    def start(self, call: Call, done: Callable[[Outcome], None]) -> Any:
        """Submit a call, and return a handle for `cancel`. `done` is called once, in any thread."""

    @abstractmethod
    def cancel(self, started: list[Any], running: bool) -> list[bool]:
        """Cancel calls by their handles, and return whether each was cancelled. Raises: NotSupported."""

    @abstractmethod
    def scatter(self, value: Any) -> Any: ...

    @abstractmethod
    def workers(self) -> int: ...

    @abstractmethod
    def check_caller(self) -> None:
        """Raise NotSupported if the calling thread must not wait for tasks."""

    @abstractmethod
    def close(self) -> None: ...


class Call:
    """A pickled call with its options, as an adapter receives it."""

    __slots__ = ("name", "options", "packed", "rerun")

    def __init__(self, packed: Packed, options: Options, rerun: bool, name: str) -> None:
        self.packed = packed
        self.options = options
        self.rerun = rerun
        self.name = name


class AdapterFuture(TaskFuture[T]):
    """The future of a call on Dask or Ray. It submits the retries of its call."""

    def __init__(self, backend: AdapterBackend, call: Call) -> None:
        super().__init__()
        self._backend = backend
        self._call = call
        self._runs_left = call.options.retries
        self._pause = call.options.backoff_ns / 1e9
        self.started: Any = None

    def start(self) -> None:
        if self.done():
            return
        try:
            self.started = self._backend.adapter.start(self._call, self._ended)
        except BaseException as error:
            self._settle(error)

    def _ended(self, outcome: Outcome) -> None:
        result: Any
        result, error = (None, outcome) if isinstance(outcome, BaseException) else unpack(outcome)
        if error is not None and self._runs_left > 0 and not isinstance(error, CancelledError | Closed | Unpicklable):
            self._runs_left -= 1
            pause, self._pause = self._pause, 2 * self._pause
            timer = threading.Timer(pause, self.start)
            timer.daemon = True
            timer.start()
        elif error is None:
            self._backend.forget(self)
            if self._begin_settling():
                self.set_result(result)
        else:
            self._settle(error)

    def _settle(self, error: BaseException) -> None:
        self._backend.forget(self)
        if isinstance(error, CancelledError):
            super().cancel()
        if self._begin_settling():
            self.set_exception(error)

    def _begin_settling(self) -> bool:
        """Return whether the future still needs a result. Notify the waiters of a cancelled one, once."""
        with self._condition:
            return self._state in ("PENDING", "CANCELLED") and self.set_running_or_notify_cancel()

    def cancel(self, running: bool = False) -> bool:
        if not self.done():
            self._backend.cancel_calls([self], running)
        return self.cancelled()

    def result(self, timeout: float | None = None) -> T:
        if not self.done():
            self._backend.adapter.check_caller()
        return super().result(timeout)


class AdapterBackend:
    """An `AsyncTaskBackend` over a task adapter.

    Args:
        owner: for a sibling, the backend that closes the adapter.
    """

    def __init__(self, adapter: TaskAdapter, owner: AdapterBackend | None = None) -> None:
        self.adapter = adapter
        self.name = adapter.name
        self._owner: AdapterBackend = owner or self
        self._siblings: WeakSet[AdapterBackend] = WeakSet()
        self._unfinished: dict[AdapterFuture[Any], None] = {}
        self._all_finished = threading.Condition()
        self._closed = False

    def __str__(self) -> str:
        return self.name

    @property
    def address(self) -> str:
        if not self.adapter.address:
            raise NotSupported(f"this {self.name} was started for one program: other processes cannot connect to it")
        return self.adapter.address

    def count_workers(self) -> int:
        return self.adapter.workers()

    def sibling(self, program: Program | None) -> AdapterBackend:
        if program is not None:
            raise NotSupported(
                f"{self.name} supports no initializer, max_tasks_per_child or fork context: do the set-up in the task"
            )
        sibling = AdapterBackend(self.adapter, self._owner)
        self._owner._siblings.add(sibling)
        return sibling

    def warm_up(self) -> None:
        """Do nothing, because Dask and Ray manage their own workers."""

    def submit(
        self, function: Callable[..., T], args: tuple[Any, ...], kwargs: dict[str, Any], options: Options, flags: int
    ) -> AdapterFuture[T]:
        return self._start(function, args, kwargs, options, rerun=not flags & NO_RERUN)

    def submit_chunk(self, request: MapRequest, items: list[Any]) -> AdapterFuture[Any]:
        """Submit one task that makes a call for each tuple of arguments in `items`."""
        return self._start(request.function, items, None, request.options, rerun=True)

    def _start(
        self, function: Any, arguments: Any, keywords: dict[str, Any] | None, options: Options, rerun: bool
    ) -> AdapterFuture[Any]:
        if self._closed or self._owner._closed:
            raise Closed("this client is closed; make a new one with zcluster.connect()")
        if not rerun and self.adapter.always_reruns:
            raise NotSupported(f"{self.name} does not support rerun=False: {self.adapter.always_reruns}")
        packed = pack(self.name, function, arguments, keywords)
        name = options.name or getattr(function, "__name__", type(function).__name__)
        future: AdapterFuture[Any] = AdapterFuture(self, Call(packed, options, rerun, name))
        self._unfinished[future] = None
        future.start()
        return future

    def forget(self, future: AdapterFuture[Any]) -> None:
        """Stop tracking a call that has ended."""
        future.started = None
        self._unfinished.pop(future, None)
        if not self._unfinished:
            with self._all_finished:
                self._all_finished.notify_all()

    def failed_future(self, error: Exception) -> TaskFuture[Any]:
        future: TaskFuture[Any] = TaskFuture()
        future.set_exception(error)
        return future

    def map(self, request: MapRequest) -> AdapterMap:
        return AdapterMap(self, request)

    async def run(
        self, function: Callable[..., T], args: tuple[Any, ...], kwargs: dict[str, Any], options: Options, flags: int
    ) -> T:
        return await _wait_for(self.submit(function, args, kwargs, options, flags))

    async def map_async(self, request: MapRequest) -> AsyncGenerator[Any, None]:
        results = self.map(request).results()
        end = object()
        while (result := await asyncio.to_thread(next, results, end)) is not end:
            yield result

    def scatter(self, value: object) -> Scattered:
        return Scattered(self.adapter.scatter(value))

    def cancel_calls(self, futures: list[AdapterFuture[Any]], running: bool) -> None:
        """Cancel the given calls as far as the adapter can. Raises: NotSupported."""
        cancelled = self.adapter.cancel([future.started for future in futures], running)
        for future, is_cancelled in zip(futures, cancelled, strict=True):
            if is_cancelled:
                future._settle(CancelledError())

    def cancel(self, running: bool) -> None:
        self.cancel_calls(list(self._unfinished), running)

    def finish(self) -> None:
        with self._all_finished:
            self._all_finished.wait_for(lambda: not self._unfinished)

    def close(self, graceful: bool = False) -> None:
        if self._closed:
            return
        self._closed = True
        if self._owner is self:
            self.adapter.close()
        error = Closed("the client was closed before the task had ended")
        for backend in (self, *self._siblings):
            for future in list(backend._unfinished):
                future._settle(error)


class AdapterMap:
    """One call of `map`. Items travel in chunks, but each call fails on its own, even if it kills its worker."""

    def __init__(self, backend: AdapterBackend, request: MapRequest) -> None:
        self._backend = backend
        self._request = request._replace(iterables=())  # `_items` alone keeps the inputs
        self._deadline = None if request.timeout is None else time.monotonic() + request.timeout
        iterables, buffersize = request.iterables, request.buffersize
        workers = max(1, backend.count_workers())
        length = min(len(iterable) if isinstance(iterable, Sized) else 0 for iterable in iterables)
        size = request.chunksize or max(1, length // (CHUNKS_PER_WORKER * workers))
        if request.options.retries:  # retries apply to each call
            size = 1
        self._in_flight_max = CHUNKS_IN_FLIGHT * workers if buffersize is None else max(1, buffersize // size)
        self._size = size if buffersize is None else min(size, buffersize)
        self._items: Iterator[tuple[Any, ...]] = zip(*iterables, strict=False)
        self._chunks: deque[tuple[list[Any], AdapterFuture[Any]]] = deque()
        self.items_done = 0
        self._submit_chunks(None if request.every and buffersize is None else self._in_flight_max)

    def _submit_chunks(self, limit: int | None) -> None:
        """Submit chunks until `limit` are in flight. None submits the whole input."""
        while limit is None or len(self._chunks) < limit:
            items = list(islice(self._items, self._size))
            if not items:
                return
            self._chunks.append((items, self._backend.submit_chunk(self._request, items)))

    def results(self) -> Iterator[Any]:
        try:
            while self._chunks:
                for value, error in self._outcomes(*self._chunks[0]):
                    self.items_done += 1
                    if error is not None:
                        raise error
                    yield value
                self._chunks.popleft()
                self._submit_chunks(self._in_flight_max)
        finally:
            self._chunks.clear()

    def _outcomes(self, items: list[Any], future: AdapterFuture[Any]) -> Iterator[tuple[Any, BaseException | None]]:
        """Yield the (result, error) of each item of a chunk."""
        left_s = None if self._deadline is None else max(0.0, self._deadline - time.monotonic())
        try:
            _, results, failures = future.result(left_s)
        except (WorkerDied, Unpicklable) as error:
            if len(items) == 1:
                yield None, error
                return
            for item in items:  # one at a time, because a worker's death may be blamed on all tasks that it held
                yield from self._outcomes([item], self._backend.submit_chunk(self._request, [item]))
            return
        for index, result in enumerate(results):
            yield result, payload.load_exception(failures[index]) if index in failures else None


async def _wait_for(future: Future[T]) -> T:
    """Await a future. Unlike `asyncio.wrap_future`, never cancel the call, which the adapter may not support."""
    loop = asyncio.get_running_loop()
    waiter: asyncio.Future[None] = loop.create_future()

    def wake() -> None:
        if not waiter.done():
            waiter.set_result(None)

    def on_done(_: Future[T]) -> None:
        with suppress(RuntimeError):  # the loop is closed
            loop.call_soon_threadsafe(wake)

    future.add_done_callback(on_done)
    await waiter
    return future.result(0)
