"""The task backend for Dask and Ray. `TaskAdapter` is the part that each of them implements.

    AdapterBackend.submit --calls.pack--> Call --TaskAdapter.start--> worker: calls.run_call --Outcome--> AdapterFuture

Arguments and results are pickled here rather than by Dask or Ray. So functions travel as they do in a zcluster cluster,
and pickling errors are raised before anything is sent. Retries (`retries`, `backoff`) are submitted from here too.
Rerunning a task whose worker died is left to Dask or Ray. `results` explains futures as arguments.
"""

from __future__ import annotations

import asyncio
import threading
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import AsyncGenerator, Callable, Iterator, Sized
from concurrent.futures import CancelledError, Future
from contextlib import suppress
from itertools import compress
from typing import TYPE_CHECKING, Any, ClassVar, Final, NamedTuple, TypeVar
from weakref import WeakSet

from zcluster.adapters.calls import Packed, Scattered, pack, unpack
from zcluster.adapters.notices import Difference, Notices
from zcluster.adapters.results import (
    CallbackThread,
    Keeper,
    Kept,
    ResultFuture,
    fetch_before_close,
    input_error,
    with_inputs,
)
from zcluster.errors import Closed, NotSupported, Unpicklable, WorkerDied
from zcluster.host.platform.clock import monotonic
from zcluster.tasks.client.backend import MapRequest, TaskFuture
from zcluster.tasks.client.chunks import Chunker
from zcluster.tasks.client.inputs import Dependencies, Ending
from zcluster.tasks.protocol import JOB_STORE, NO_RERUN, Options
from zcluster.tasks.shipping import payload
from zcluster.tasks.shipping.basic import BasicProgram

if TYPE_CHECKING:
    from zcluster.actors.backend import ActorBackend

T = TypeVar("T")
Outcome = bytes | Kept | BaseException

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
        callbacks: the thread in which futures get their results, and dependants are submitted.
        keeper: holds the large results.
    """

    name: ClassVar[str]
    always_reruns: ClassVar[str] = ""
    address: str
    callbacks: CallbackThread
    keeper: Keeper
    notices: Notices

    @abstractmethod
    def start(self, call: Call, data: bytes, references: list[Any], done: Callable[[Outcome], None]) -> Any:
        """Submit `run_call(data, *references)`, and return a handle for `cancel`. `callbacks` calls `done` once."""

    @abstractmethod
    def cancel(self, started: list[Any], running: bool) -> list[bool]:
        """Cancel calls by their handles, and return whether each was cancelled.

        Raises:
            NotSupported: The system cannot cancel these calls in the way that `running` asks for.
        """

    @abstractmethod
    def scatter(self, value: Any) -> Any: ...  # stores the value in the system, and returns its reference there

    @abstractmethod
    def workers(self) -> int: ...  # how many tasks the system can run at once

    @abstractmethod
    def actors(self) -> ActorBackend:
        """Return the backend for actors.

        Raises:
            NotSupported: The system cannot host actors.
        """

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


class AdapterFuture(ResultFuture[T]):
    """The future of a call on Dask or Ray. It waits for the inputs of its call, and submits its retries.

    Attributes:
        call: None once the call has ended or must not start.
        started: the adapter's handle. None while the call waits in the program.
    """

    def __init__(self, backend: AdapterBackend, call: Call) -> None:
        self._backend = backend
        self._runs_left = call.options.retries
        self._pause = call.options.backoff_ns / 1e9
        self._may_be_input = call.packed.pickled.keep_large
        self._inputs: Dependencies | None = None
        self.call: Call | None = call
        self.started: Any = None

    def start_after(self, futures: list[Any]) -> None:
        """Start the call once these futures have results."""
        self._inputs = Dependencies(futures, self._on_inputs_ready)
        try:
            self._inputs.watch(futures, self._backend.adapter.callbacks.call)
        except Unpicklable as error:
            self.fail(error)

    def _on_inputs_ready(self, failure: Ending | None) -> None:
        if (error := input_error(failure)) is None:
            self.start()
        else:
            self.fail(error)

    def start(self) -> None:
        """Submit the call with the results of its inputs, unless it has ended. An error fails the future."""
        if (call := self.call) is None:
            return
        adapter = self._backend.adapter
        try:
            data, references = with_inputs(call.packed, adapter.keeper)
            with self._backend.starting:
                if self.call is not None:
                    self.started = adapter.start(call, data, references, self._ended)
        except BaseException as error:
            self.fail(error)

    def _ended(self, outcome: Outcome) -> None:
        """Settle the future with the outcome of a run, or start a timer for a retry if one is left."""
        if isinstance(outcome, Kept):
            with self._backend.starting:
                self._backend.kept.add(self)
            self.succeed(None, outcome)
            return
        result, error = (None, outcome) if isinstance(outcome, BaseException) else unpack(outcome)
        if isinstance(error, CancelledError) and error is not outcome:
            self._notify("a task that raises CancelledError counts as cancelled. Raise another exception")
        if error is None:
            self.succeed(result, outcome if self._may_be_input and isinstance(outcome, bytes) else None)
        elif self._runs_left > 0 and not isinstance(error, CancelledError | Closed | Unpicklable):
            with self._backend.starting:
                self.started = None
            self._runs_left -= 1
            pause, self._pause = self._pause, 2 * self._pause
            timer = threading.Timer(pause, self.start)
            timer.daemon = True
            timer.start()
        else:
            self.fail(error)

    def succeed(self, result: Any, outcome: bytes | Kept | None) -> None:
        self._release_call()
        super().succeed(result, outcome)
        self._backend.forget(self)

    def fail(self, error: BaseException) -> None:
        self._release_call()
        super().fail(error)
        self._backend.forget(self)

    def _release_call(self) -> None:
        self.call = self.started = None
        if self._inputs is not None:
            self._inputs.abandon()

    def cancel(self, running: bool = False) -> bool:
        if not self.done():
            self._backend.cancel_calls([self], running)
        return self.cancelled()

    def running(self) -> bool:
        if (call := self.call) is not None and not call.packed.pickled.store:  # a job runner asks too
            self._notify("running() is always False. Use done()")
        return False

    def _notify(self, text: str) -> None:
        self._backend.adapter.notices.give(Difference.FUTURES, text)

    def result(self, timeout: float | None = None) -> T:
        if not self.done():
            self._backend.adapter.check_caller()
        return super().result(timeout)


class AdapterBackend:
    """An `AsyncTaskBackend` over a task adapter.

    Args:
        owner: for a sibling, the backend that closes the adapter.

    Attributes:
        starting: held while a call starts or is cancelled, and while `kept` is used.
        kept: the futures whose results the adapter keeps.
    """

    def __init__(self, adapter: TaskAdapter, owner: AdapterBackend | None = None) -> None:
        self.adapter = adapter
        self.name = adapter.name
        self.always_reruns = bool(adapter.always_reruns)
        self._owner: AdapterBackend = owner or self
        self.starting: threading.RLock = threading.RLock() if owner is None else owner.starting
        self.kept: WeakSet[AdapterFuture[Any]] = WeakSet() if owner is None else owner.kept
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

    def sibling(self, program: BasicProgram | None) -> AdapterBackend:
        """Return a backend on the same adapter that tracks its own calls. Closing it leaves the adapter open."""
        if program is not None:
            raise NotSupported(
                f"{self.name} supports no initializer, max_tasks_per_child, fork context, import_script or "
                "track_changes=False: do the set-up in the task"
            )
        sibling = AdapterBackend(self.adapter, self._owner)
        self._owner._siblings.add(sibling)
        return sibling

    def actors(self) -> ActorBackend:
        """Return the backend for actors on the same system.

        Raises:
            NotSupported: The system cannot host actors.
            Closed: The client has been closed.
        """
        self._check_open()
        return self.adapter.actors()

    def _check_open(self) -> None:
        if self._closed or self._owner._closed:
            raise Closed("this client is closed; make a new one with zcluster.connect()")

    def warm_up(self) -> None:
        """Do nothing, because Dask and Ray manage their own workers."""

    def submit(
        self, function: Callable[..., T], args: tuple[Any, ...], kwargs: dict[str, Any], options: Options, flags: int
    ) -> AdapterFuture[T]:
        return self._submit(function, args, kwargs, options, flags, keep_large=True)

    def _submit(
        self,
        function: Callable[..., T],
        args: Any,
        kwargs: dict[str, Any],
        options: Options,
        flags: int,
        keep_large: bool,
    ) -> AdapterFuture[T]:
        rerun = self._may_rerun(flags)
        self.adapter.notices.examine_arguments([*args, *kwargs.values()])
        return self._start(function, pack(self.name, function, args, kwargs, keep_large), options, rerun)

    def _may_rerun(self, flags: int) -> bool:
        if flags & NO_RERUN and self.always_reruns:
            raise NotSupported(f"{self.name} does not support rerun=False: {self.adapter.always_reruns}")
        return not flags & NO_RERUN

    def submit_chunks(self, request: MapRequest, items: list[Any]) -> list[Chunk]:
        """Submit one task that makes a call for each tuple of arguments in `items`, or one each if any has a future."""
        packed = pack(self.name, request.function, items, None)
        if packed.futures and len(items) > 1:
            return [chunk for item in items for chunk in self.submit_chunks(request, [item])]
        if len(items) > 1 and request.chunksize is None:  # with it, a chunk has one copy, as in concurrent.futures
            packed = packed._replace(pickled=packed.pickled._replace(calls_share_function=False))
        return [Chunk(items, self._start(request.function, packed, request.options, self._may_rerun(request.flags)))]

    def _start(self, function: Any, packed: Packed, options: Options, rerun: bool) -> AdapterFuture[Any]:
        self._check_open()
        self.adapter.notices.examine(function, packed)
        packed = packed._replace(definitions=())  # a closure may hold far more than its pickle
        name = options.name or getattr(function, "__name__", type(function).__name__)
        if store := options.get(JOB_STORE):
            packed = packed._replace(pickled=packed.pickled._replace(store=bytes.fromhex(str(store))))
        future: AdapterFuture[Any] = AdapterFuture(self, Call(packed, options, rerun, name))
        self._unfinished[future] = None
        if packed.futures:
            future.start_after(packed.futures)
        else:
            future.start()
        return future

    def forget(self, future: AdapterFuture[Any]) -> None:
        """Stop tracking a call that has ended."""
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
        return await _wait_for(self._submit(function, args, kwargs, options, flags, keep_large=False))

    async def map_async(self, request: MapRequest) -> AsyncGenerator[Any]:
        results = self.map(request).results()
        end = object()
        while (result := await asyncio.to_thread(next, results, end)) is not end:
            yield result

    def scatter(self, value: object) -> Scattered:
        return Scattered(self.adapter.scatter(value))

    def cancel_calls(self, futures: list[AdapterFuture[Any]], running: bool) -> None:
        """Cancel the given calls as far as the adapter can.

        Raises:
            NotSupported: The adapter cannot cancel them in the way that `running` asks for.
        """
        with self.starting:
            handles = {future: future.started for future in futures}
            started = {future: handle for future, handle in handles.items() if handle is not None}
            cancelled = [future for future in futures if future not in started]
            if started:
                cancelled += compress(started, self.adapter.cancel(list(started.values()), running))
            for future in cancelled:
                future.call = None
        for future in cancelled:
            future.fail(CancelledError())

    def cancel(self, running: bool) -> None:
        self.cancel_calls(list(self._unfinished), running)

    def finish(self) -> None:
        """Wait until all calls of this backend have ended."""
        with self._all_finished:
            self._all_finished.wait_for(lambda: not self._unfinished)

    def close(self, graceful: bool = False) -> None:
        """Fail the unfinished calls with Closed. The owner first fetches kept results and closes the adapter."""
        if self._closed:
            return
        self._closed = True
        try:
            if self._owner is self:
                self._close_adapter()
        finally:
            error = Closed("the client was closed before the task had ended")
            for backend in (self, *self._siblings):
                for future in list(backend._unfinished):
                    future.fail(error)

    def _close_adapter(self) -> None:
        with self.starting:
            kept = list(self.kept)
        try:
            fetch_before_close(kept)
        finally:  # Ctrl-C ends only the fetching
            self.adapter.close()
            self.adapter.callbacks.close()


class Chunk(NamedTuple):
    """One task of a map, with the arguments of its calls."""

    items: list[Any]
    future: AdapterFuture[Any]


class AdapterMap:
    """One call of `map`. Items travel in chunks, but each call fails on its own, even if it kills its worker."""

    def __init__(self, backend: AdapterBackend, request: MapRequest) -> None:
        self._backend = backend
        self._request = request._replace(iterables=())  # `_unsent` alone keeps the inputs
        self._deadline = None if request.timeout is None else monotonic() + request.timeout
        iterables, buffersize = request.iterables, request.buffersize
        workers = max(1, backend.count_workers())
        length = min(len(iterable) if isinstance(iterable, Sized) else 0 for iterable in iterables)
        size = request.chunksize or max(1, length // (CHUNKS_PER_WORKER * workers))
        if request.options.retries:  # retries apply to each call
            size = 1
        self._in_flight_max = CHUNKS_IN_FLIGHT * workers if buffersize is None else max(1, buffersize // size)
        self._unsent = iter(Chunker(zip(*iterables, strict=False), min(size, buffersize or size)))
        self._chunks: deque[Chunk] = deque()
        self.items_done = 0
        self._submit_chunks(None if request.every and buffersize is None else self._in_flight_max)

    def _submit_chunks(self, limit: int | None) -> None:
        """Submit chunks until `limit` are in flight. None submits the whole input."""
        while (limit is None or len(self._chunks) < limit) and (items := next(self._unsent, None)):
            self._chunks += self._backend.submit_chunks(self._request, items)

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
        left_s = None if self._deadline is None else max(0.0, self._deadline - monotonic())
        try:
            _, results, failures = future.result(left_s)
        except (WorkerDied, Unpicklable) as error:
            if len(items) == 1:
                yield None, error
                return
            for item in items:  # one at a time, because a worker's death may be blamed on all tasks that it held
                yield from self._outcomes(*self._backend.submit_chunks(self._request, [item])[0])
            return
        for index, result in enumerate(results):
            yield result, payload.load_exception(failures[index]) if index in failures else None


async def _wait_for[T](future: Future[T]) -> T:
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
