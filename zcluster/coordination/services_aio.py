"""Service discovery for event loops: `client.aio.register` and `client.aio.services`."""

import asyncio
from collections.abc import AsyncIterator, Callable, Generator
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from typing import Any, Self

from zcluster.client.steps import next_state, run_async
from zcluster.coordination.arguments import HasKV
from zcluster.coordination.queue import path
from zcluster.coordination.services import Registration, read_instances
from zcluster.errors import Error, InvalidInput


class AsyncRegistration:
    """A `Registration` from `client.aio.register()`. `await` it, or use `async with`.

    A background thread renews the entry, so a busy event loop does not lose it.
    """

    def __init__(self, register: Callable[[], Registration]) -> None:
        self._register = register
        self._registration: Registration | None = None

    @property
    def name(self) -> str:
        """The name under which the instance is listed."""
        if self._registration is None:
            raise InvalidInput("this instance is not registered yet: `await` it, or use it with `async with`")
        return self._registration.name

    def __await__(self) -> Generator[Any, None, Self]:
        return self.__aenter__().__await__()

    async def __aenter__(self) -> Self:
        if self._registration is not None:
            return self
        registering = asyncio.ensure_future(asyncio.to_thread(self._register))
        try:
            self._registration = await asyncio.shield(registering)
        except asyncio.CancelledError:  # the thread goes on, so its entry must be removed
            with suppress(Error):
                unwanted = await registering
                await asyncio.to_thread(unwanted.close)
            raise
        return self

    async def close(self) -> None:
        """Remove the entry at once. If the cluster is unreachable, it expires with its ttl. Idempotent."""
        if self._registration is not None:
            # It may have to wait for a thread. A task would not do, because a shutdown cancels all tasks.
            closing = asyncio.get_running_loop().run_in_executor(None, copy_context().run, self._registration.close)
            await asyncio.shield(closing)

    async def __aexit__(self, *error: object) -> None:
        await self.close()


class AsyncServices(dict[str, str]):
    """A mapping from name to address of the instances that were alive when `client.aio.services()` asked."""

    def __init__(self, client: HasKV, prefix: str, instances: dict[str, str]) -> None:
        super().__init__(instances)
        self._client = client
        self._prefix = prefix

    async def watch(self) -> AsyncIterator[dict[str, str]]:
        """Yield the live instances now and after every change, without end."""
        read = partial(read_instances, self._prefix)
        instances = None
        while True:
            instances = await run_async(self._client.kv, next_state(self._prefix, read, instances))
            yield dict(instances)


async def find_services(client: HasKV, service: str) -> AsyncServices:
    """Return the live instances of `service`."""
    prefix = path("service", service)
    instances = await run_async(client.kv, read_instances(prefix))
    return AsyncServices(client, prefix, instances)
