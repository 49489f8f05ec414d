"""The task calls of a client on an engine: `EnginePool` has those of `zcluster.tasks.client.pool.TaskPool`.

    submit --calls.pack--> Call --Engine.start--> the engine's worker: calls.run_call --Outcome--> EngineFuture

Arguments and results are pickled by us, not by the engine: so functions travel as they do in a cluster of ours, and
what cannot be pickled is told before anything is sent. Runs after a failure (`retries`, `backoff`) are submitted from
here; that a task is run again whose worker died is the engine's doing.
"""

from __future__ import annotations

import asyncio
import threading
import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator, Sized
from concurrent.futures import CancelledError, Future
from contextlib import suppress
from itertools import islice
from typing import Any, ClassVar, Final, ParamSpec, TypeVar, cast
from weakref import WeakSet

from zcluster.adapters.calls import Packed, Scattered, pack, unpack
from zcluster.errors import Closed, NotSupported, Unpicklable, WorkerDied
from zcluster.tasks.client.map import check_arguments
from zcluster.tasks.client.pool import change_options
from zcluster.tasks.client.progress import bar
from zcluster.tasks.protocol import DEFAULT, NO_RERUN, Options
from zcluster.tasks.shipping import payload

P = ParamSpec("P")
T = TypeVar("T")
Outcome = bytes | BaseException

AHEAD: Final = 16
"""Calls of a `map` that are on the way for each worker."""
PARTS: Final = 16
"""A long input is cut into so many parts for each worker, unless `chunksize` says otherwise."""


class Engine(ABC):
    """What Dask and Ray do in their own ways.

    Attributes:
        name: for messages.
        refused: option -> what to do instead.
        address: for other processes; empty: they cannot reach it.
    """

    name: ClassVar[str]
    refused: ClassVar[dict[str, str]]
    address: str

    @abstractmethod
    def start(self, call: Call, done: Callable[[Outcome], None]) -> Any:
        """Submit a call. `done` is called once, in any thread. Returns: the engine's own future, for `cancel`."""

    @abstractmethod
    def cancel(self, started: list[Any], running: bool) -> list[bool]:
        """Whether each was taken back. Raises: NotSupported."""

    @abstractmethod
    def scatter(self, value: Any) -> Any: ...

    @abstractmethod
    def workers(self) -> int: ...

    @abstractmethod
    def check_caller(self) -> None:
        """Raises: NotSupported, where a caller must not wait for tasks."""

    @abstractmethod
    def close(self) -> None: ...


class Call:
    """What an engine is given."""

    __slots__ = ("name", "options", "packed", "rerun")

    def __init__(self, packed: Packed, options: Options, rerun: bool, name: str) -> None:
        self.packed = packed
        self.options = options
        self.rerun = rerun
        self.name = name


class EngineFuture(Future[T]):
    """The future of a call. `cancel(running=True)` also ends a call that has begun, where the engine can."""

    def __init__(self, pool: EnginePool, call: Call) -> None:
        super().__init__()
        self._pool = pool
        self._call = call
        self._runs_left = call.options.retries
        self._pause = call.options.backoff_ns / 1e9
        self.started: Any = None

    def start(self) -> None:
        if self.done():
            return
        try:
            self.started = self._pool.engine.start(self._call, self._ended)
        except BaseException as error:
            self._settle(error)

    def _ended(self, outcome: Outcome) -> None:
        result, error = (None, outcome) if isinstance(outcome, BaseException) else unpack(outcome)
        if error is not None and self._runs_left > 0 and not isinstance(error, CancelledError | Closed | Unpicklable):
            self._runs_left -= 1
            pause, self._pause = self._pause, 2 * self._pause
            timer = threading.Timer(pause, self.start)
            timer.daemon = True
            timer.start()
        elif error is None:
            self._pool.forget(self)
            if self.set_running_or_notify_cancel_once():
                self.set_result(cast(T, result))
        else:
            self._settle(error)

    def _settle(self, error: BaseException) -> None:
        self._pool.forget(self)
        if isinstance(error, CancelledError):
            super().cancel()
        if self.set_running_or_notify_cancel_once():
            self.set_exception(error)

    def set_running_or_notify_cancel_once(self) -> bool:
        """Whether it still waits for a result."""
        with self._condition:
            return self._state in ("PENDING", "CANCELLED") and self.set_running_or_notify_cancel()

    def cancel(self, running: bool = False) -> bool:
        """Raises: NotSupported."""
        if not self.done():
            self._pool.cancel_calls([self], running)
        return self.cancelled()

    def result(self, timeout: float | None = None) -> T:
        if not self.done():
            self._pool.engine.check_caller()
        return super().result(timeout)


class EnginePool:
    """The workers of an engine. Safe for many threads."""

    def __init__(self, engine: Engine, origin: EnginePool | None = None) -> None:
        """`origin`: whose connection this is."""
        self.engine = engine
        self.chosen = DEFAULT
        self._root: EnginePool = self if origin is None else origin._root
        self._open: dict[EngineFuture[Any], None] = {}
        self._derived: WeakSet[EnginePool] = WeakSet()
        self._changed = threading.Condition()
        self._closed = False
        if origin is not None:
            self._root._derived.add(self)

    def options(self, **changes: Any) -> EnginePool:
        """Raises: InvalidInput; NotSupported, for what the engine has no equal of."""
        chosen = change_options(self.chosen, **changes)
        for option, value in changes.items():
            if value and option in self.engine.refused:
                raise NotSupported(f"{self.engine.name} has no {option!r} for tasks: {self.engine.refused[option]}")
        found = EnginePool(self.engine, self)
        found.chosen = chosen
        if changes:  # a view of this pool: its calls are waited for and cancelled with ours
            found._open, found._changed = self._open, self._changed
        return found

    @property
    def address(self) -> str:
        """For other processes. Raises: NotSupported."""
        if not self.engine.address:
            raise NotSupported(f"this {self.engine.name} was started for one program: others cannot connect to it")
        return self.engine.address

    def get_ready(self) -> None:
        """Nothing: the workers are the engine's."""

    def submit(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        """See TaskPool.submit."""
        return self.submit_call(function, args, kwargs, 0 if kwargs.pop("rerun", True) else NO_RERUN)

    def submit_call(
        self, function: Callable[..., T], args: tuple[Any, ...], kwargs: dict[str, Any], flags: int = 0
    ) -> Future[T]:
        return self._submit(function, args, kwargs, not flags & NO_RERUN)

    def _submit(
        self, function: Any, arguments: Any, keywords: dict[str, Any] | None, rerun: bool = True
    ) -> EngineFuture[Any]:
        if self._closed or self._root._closed:
            raise Closed("this client is closed; make a new one with zcluster.connect()")
        if not rerun and "rerun" in self.engine.refused:
            raise NotSupported(f"{self.engine.name} has no rerun=False: {self.engine.refused['rerun']}")
        packed = pack(self.engine.name, function, arguments, keywords)
        name = self.chosen.name or getattr(function, "__name__", type(function).__name__)
        future: EngineFuture[Any] = EngineFuture(self, Call(packed, self.chosen, rerun, name))
        self._open[future] = None
        future.start()
        return future

    def forget(self, future: EngineFuture[Any]) -> None:
        """It has ended."""
        future.started = None
        self._open.pop(future, None)
        if not self._open:
            with self._changed:
                self._changed.notify_all()

    def fail(self, error: Exception) -> Future[Any]:
        future: Future[Any] = Future()
        future.set_exception(error)
        return future

    def map(
        self,
        function: Callable[..., T],
        *iterables: Iterable[Any],
        timeout: float | None = None,
        chunksize: int | None = None,
        buffersize: int | None = None,
        every: bool = False,
        progress: bool = False,
    ) -> Iterator[T]:
        """See TaskPool.map."""
        check_arguments(iterables, chunksize, buffersize)
        give_up = None if timeout is None else time.monotonic() + timeout
        found = EngineMap(self, function, iterables, chunksize, buffersize, every)
        return found.results_with_progress(give_up) if progress else found.results(give_up)

    def scatter(self, value: T) -> T:
        return cast(T, Scattered(self.engine.scatter(value)))

    def cancel_calls(self, futures: list[EngineFuture[Any]], running: bool) -> None:
        """Raises: NotSupported."""
        taken = self.engine.cancel([future.started for future in futures], running)
        for future, is_taken in zip(futures, taken, strict=True):
            if is_taken:
                future._settle(CancelledError())

    def cancel(self, running: bool = False) -> None:
        """See TaskPool.cancel. Raises: NotSupported."""
        self.cancel_calls(list(self._open), running)

    def finish(self) -> None:
        """Wait until everything that was submitted here has ended."""
        with self._changed:
            self._changed.wait_for(lambda: not self._open)

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """See TaskPool.shutdown."""
        if cancel_futures:
            self.cancel()
        if wait:
            self.finish()
            self.close()

    def close(self) -> None:
        """The engine is closed with the pool that opened it. Idempotent."""
        if self._closed:
            return
        self._closed = True
        if self._root is self:
            self.engine.close()
        error = Closed("the client was closed before the task had ended")
        for pool in (self, *self._derived):
            for future in list(pool._open):
                future._settle(error)


class EngineMap:
    """One call of `map`: items travel in parts; each call fails for itself, also if it kills its worker."""

    def __init__(
        self,
        pool: EnginePool,
        function: Callable[..., Any],
        iterables: tuple[Iterable[Any], ...],
        chunksize: int | None,
        buffersize: int | None,
        every: bool,
    ) -> None:
        self._pool = pool
        self._function = function
        workers = max(1, pool.engine.workers())
        lengths = [len(iterable) for iterable in iterables if isinstance(iterable, Sized)]
        self.total = min(lengths) if len(lengths) == len(iterables) else None
        alone = pool.chosen.retries > 0  # these are for each call
        self._size = 1 if alone else chunksize or max(1, (self.total or 0) // (PARTS * workers))
        self._ahead = AHEAD * workers if buffersize is None else max(1, buffersize // self._size)
        self._size = self._size if buffersize is None else min(self._size, buffersize)
        self._items: Iterator[tuple[Any, ...]] = zip(*iterables, strict=False)
        self._parts: deque[tuple[list[Any], EngineFuture[Any]]] = deque()
        self.done = 0
        self._read(None if every and buffersize is None else self._ahead)

    def _read(self, most: int | None) -> None:
        """Submit parts until so many are on the way; None: all."""
        while most is None or len(self._parts) < most:
            items = list(islice(self._items, self._size))
            if not items:
                return
            self._parts.append((items, self._pool._submit(self._function, items, None)))

    def results(self, give_up: float | None) -> Iterator[Any]:
        try:
            while self._parts:
                items, future = self._parts[0]
                for value, error in self._outcomes(items, future, give_up):
                    self.done += 1
                    if error is not None:
                        raise error
                    yield value
                self._parts.popleft()
                self._read(self._ahead)
        finally:
            self._parts.clear()

    def _outcomes(
        self, items: list[Any], future: EngineFuture[Any], give_up: float | None
    ) -> Iterator[tuple[Any, BaseException | None]]:
        """(result, error) of each item."""
        try:
            _, results, failures = future.result(left(give_up))
        except (WorkerDied, Unpicklable) as error:
            if len(items) == 1:
                yield None, error
                return
            for item in items:  # one after the other: an engine may blame all tasks that a dead worker had
                yield from self._outcomes([item], self._pool._submit(self._function, [item], None), give_up)
            return
        for place, result in enumerate(results):
            yield result, payload.load_exception(failures[place]) if place in failures else None

    def results_with_progress(self, give_up: float | None) -> Iterator[Any]:
        with bar(lambda: self.done, self.total):
            yield from self.results(give_up)


def left(give_up: float | None) -> float | None:
    return None if give_up is None else max(0.0, give_up - time.monotonic())


class AsyncEngineTasks:
    """The same for coroutines; see `zcluster.tasks.client.aio.AsyncTasks`."""

    def __init__(self, pool: EnginePool) -> None:
        self._pool = pool

    def options(self, **changes: Any) -> AsyncEngineTasks:
        return AsyncEngineTasks(self._pool.options(**changes))

    async def submit(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        return await _wait_for(self._pool.submit(function, *args, **kwargs))

    async def map(
        self,
        function: Callable[..., T],
        *iterables: Iterable[Any],
        timeout: float | None = None,
        chunksize: int | None = None,
    ) -> AsyncGenerator[T, None]:
        results = self._pool.map(function, *iterables, timeout=timeout, chunksize=chunksize)
        end = object()
        while (result := await asyncio.to_thread(next, results, end)) is not end:
            yield cast(T, result)

    def scatter(self, value: T) -> T:
        return self._pool.scatter(value)

    def close(self) -> None:
        """It ends with the client."""


async def _wait_for(future: Future[T]) -> T:
    """Unlike `asyncio.wrap_future` it does not cancel the call: an engine may not be able to."""
    loop = asyncio.get_running_loop()
    waiter: asyncio.Future[None] = loop.create_future()

    def wake() -> None:
        if not waiter.done():
            waiter.set_result(None)

    def tell(_: Future[T]) -> None:
        with suppress(RuntimeError):  # the loop is closed
            loop.call_soon_threadsafe(wake)

    future.add_done_callback(tell)
    await waiter
    return future.result(0)
