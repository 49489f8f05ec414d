"""A replica on Ray: an async actor that wraps the service's instance, forms its batches and answers probes.

An instance with async methods lives in the actor's event loop. Any other has a thread to itself, so that it finds no
running loop, and so that probes are answered while its methods run.
"""

from __future__ import annotations

import asyncio
import inspect
import os
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import msgspec

from zcluster.actors.handle import has_async_methods
from zcluster.services.backend import Blueprint, Meter, Question, Reading, no_such_method
from zcluster.services.batching import BatchedMethod, Item, Result, batched_methods
from zcluster.services.definition import public_methods
from zcluster.tasks.shipping.calls import run_coroutine


class HandedBack:
    """The result of a call that a draining replica has not accepted."""


class RayReplica:
    """The actor. Raises: the exception of the set-up or the constructor."""

    def __init__(self, blueprint: Blueprint) -> None:
        self._name = blueprint.name
        self._thread: ThreadPoolExecutor | None = ThreadPoolExecutor(1, "zcluster-replica")
        cls = self._thread.submit(blueprint.load).result()
        if has_async_methods(cls):
            self._thread = None
        self._instance = cls() if self._thread is None else self._thread.submit(cls).result()
        self._methods = public_methods(cls)
        self._collectors = {
            name: _Collector(method, partial(self._run_batch, name, method))
            for name, method in batched_methods(self._instance, self._methods).items()
        }
        self._meter = Meter()
        self._running: dict[object, tuple[int, str]] = {}  # the time of the start, and the method
        self._was_called = asyncio.Event()
        self._is_draining = False

    async def call(self, method: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        if self._is_draining:
            return HandedBack()
        arrived_at, has_failed = time.monotonic_ns(), True
        self._meter.arrived(arrived_at)
        self._was_called.set()
        try:
            if method not in self._methods:
                raise no_such_method(self._name, method, self._methods)
            if (collector := self._collectors.get(method)) is not None:
                value = await collector.answer(collector.method.item(args, kwargs))
            else:
                value = await self._run(method, partial(getattr(self._instance, method), *args, **kwargs))
            has_failed = False
            return value
        finally:
            self._meter.answered(arrived_at, has_failed)

    async def _run(self, method: str, function: Callable[[], Any]) -> Any:
        """Call a function where the instance lives, and await its result if that is a coroutine."""
        key = object()

        def start() -> Any:
            self._running[key] = time.monotonic_ns(), method
            return function()

        def run_plain() -> Result:  # an asyncio future cannot carry every exception
            try:
                value = start()
                return Result(run_coroutine(value) if inspect.iscoroutine(value) else value)
            except BaseException as error:
                return Result(error=error)

        try:
            if self._thread is not None:
                return _unwrap(await asyncio.wrap_future(self._thread.submit(run_plain)))
            value = start()
            return await value if inspect.iscoroutine(value) else value
        finally:
            self._running.pop(key, None)

    async def _run_batch(self, name: str, method: BatchedMethod, items: list[Item]) -> list[Result]:
        run = method.run_async if self._thread is None else method.run
        results: list[Result] = await self._run(name, partial(run, items))
        return results

    async def probe(self, question: Question) -> Reading:
        self._is_draining |= question == "drain"
        self._was_called.set()  # an earlier probe waits no longer
        if question == "when called" and not self._meter.load:
            self._was_called.clear()
            await self._was_called.wait()
        reading = self._meter.read(os.getpid())
        began_at, longest = min(list(self._running.values()), default=(reading.at_ns, ""))
        return msgspec.structs.replace(reading, longest_ns=reading.at_ns - began_at, longest=longest)


def _unwrap(result: Result) -> Any:
    if result.error is not None:
        raise result.error
    return result.value


class _Collector:
    """Forms the batches of one method, and has them run one after the other."""

    def __init__(self, method: BatchedMethod, run: Callable[[list[Item]], Awaitable[list[Result]]]) -> None:
        self.method = method
        self._run = run
        self._waiting: list[tuple[float, Item, asyncio.Future[Result]]] = []  # with the time of their arrival
        self._is_due = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    async def answer(self, item: Item) -> Any:
        result: asyncio.Future[Result] = asyncio.Future()
        self._waiting.append((time.monotonic(), item, result))
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._run_batches())
        if len(self._waiting) >= self.method.size:
            self._is_due.set()
        return _unwrap(await result)

    async def _run_batches(self) -> None:
        size, loop = self.method.size, asyncio.get_running_loop()
        while self._waiting:
            if len(self._waiting) < size:
                self._is_due.clear()
                timer = loop.call_later(self._waiting[0][0] + self.method.wait_s - time.monotonic(), self._is_due.set)
                await self._is_due.wait()
                timer.cancel()
            batch, self._waiting = self._waiting[:size], self._waiting[size:]
            for (_, _, future), result in zip(batch, await self._run([item for _, item, _ in batch]), strict=True):
                future.set_result(result)
            await asyncio.sleep(0)  # other calls get a turn, even if the method never awaits
