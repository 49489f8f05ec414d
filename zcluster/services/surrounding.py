"""Running a service's methods inside the hooks of `@around("services")`, and inside `commit_check`."""

import inspect
from collections.abc import AsyncGenerator, Callable, Generator
from contextlib import aclosing
from functools import wraps
from typing import Any

from zcluster.actors.handle import has_async_methods
from zcluster.errors import WrongType
from zcluster.jobs import hooks
from zcluster.jobs.databases.connections import uses_django
from zcluster.jobs.databases.watching import commit_check
from zcluster.tasks.shipping.calls import run_coroutine

Method = Callable[..., Any]


class Methods:
    """Looks up the methods of a replica's instance, each inside this process's hooks."""

    def __init__(self, instance: object, service: str) -> None:
        self._instance = instance
        self._service = service
        self._hooks = hooks.surrounding("services")
        self._has_loop = has_async_methods(type(instance))

    def get(self, name: str) -> Method:
        method: Method = getattr(self._instance, name)
        if not self._hooks and not uses_django():
            return method
        call = hooks.ServiceCall(self._service, name)

        def start_generator(*args: Any, **kwargs: Any) -> Any:
            return self._surround_items(call, method(*args, **kwargs))

        def run_plain(*args: Any, **kwargs: Any) -> Any:
            with commit_check(), hooks.within(self._hooks, call):
                result = method(*args, **kwargs)
                if inspect.iscoroutine(result):
                    result = run_coroutine(result)
            return self._surround_items(call, result)

        async def run_async(*args: Any, **kwargs: Any) -> Any:
            async with commit_check(), hooks.within_async(self._hooks, call):
                result = method(*args, **kwargs)
                if inspect.iscoroutine(result):
                    result = await result
            return self._surround_items(call, result)

        if inspect.isgeneratorfunction(method) or inspect.isasyncgenfunction(method):
            return wraps(method)(start_generator)
        return wraps(method)(run_async if self._has_loop else run_plain)

    def _surround_items(self, call: hooks.ServiceCall, result: Any) -> Any:
        """Put a generator inside the hooks, from its first item to its end. Return any other result as it is."""
        if inspect.isasyncgen(result):
            return self._iterate_async(call, result)
        if not inspect.isgenerator(result):
            return result
        if self._has_loop and any(inspect.isasyncgenfunction(hook) for _, hook in self._hooks):
            raise WrongType(
                f"{call.service}.{call.method}() is a plain generator on an event loop, so it cannot wait for an async "
                "hook of `around`; define the method with `async def`"
            )
        return self._iterate(call, result)

    def _iterate(self, call: hooks.ServiceCall, items: Generator[Any, Any, Any]) -> Generator[Any, Any, Any]:
        with commit_check(), hooks.within(self._hooks, call):
            return (yield from items)

    async def _iterate_async(self, call: hooks.ServiceCall, items: AsyncGenerator[Any, Any]) -> AsyncGenerator[Any]:
        async with commit_check(), hooks.within_async(self._hooks, call), aclosing(items):
            async for item in items:
                yield item
