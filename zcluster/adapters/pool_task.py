"""The systems of a plain `connect()` in a task of a private pool, unless the pool's own store serves.

Tasks and unnamed actors stay on the pool. All that may outlast the pool goes to the cluster or address that the program
has named; see `base.default_cluster`. That one is opened at its first use, so a task that only submits tasks works
while it is stopped.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Literal

from zcluster.adapters import is_address
from zcluster.adapters.shared import with_shared_data
from zcluster.adapters.systems import System, Systems, running_cluster
from zcluster.base.text.addresses import hide_secrets
from zcluster.config import ambiguous_store, find_directory
from zcluster.errors import Closed
from zcluster.transport import liveness

if TYPE_CHECKING:
    from zcluster.actors.backend import ActorBackend, ActorInfo, ActorRef, DormantActor
    from zcluster.client.kv.aio import AsyncKV
    from zcluster.client.kv.blocking import KV
    from zcluster.services.backend import ServiceBackend
    from zcluster.streams.backend import StreamBackend
    from zcluster.tasks.client.aio import AsyncTasks
    from zcluster.tasks.client.pool import TaskPool
    from zcluster.tasks.protocol import Options


def systems_of_pool_task(pool: str, named: str) -> Systems:
    """Return the systems for a task of the cluster in the directory `pool`. If `named` is empty, they refuse data."""
    choice = _ProgramsChoice(named if not named or is_address(named) else str(find_directory(named).absolute()))
    return Systems(_Deferred(choice, "store"), _PoolTasks(choice, pool), _Deferred(choice, "streams"))


class _ProgramsChoice:
    """The connection to the directory or address that the program has named. A failed attempt is repeated."""

    def __init__(self, address: str) -> None:
        self.address = address
        self._systems: Systems | None = None
        self._actor_pools: dict[int, TaskPool] = {}  # these two have an entry for each process
        self._locks: dict[int, threading.RLock] = {}
        self._closed = False

    def _lock(self) -> threading.RLock:
        return self._locks.setdefault(liveness.forks, threading.RLock())

    def systems(self) -> Systems:
        with self._lock():
            if self._systems is None:
                self._systems = with_shared_data(Systems.only(self._connect()))
            return self._systems

    def _connect(self) -> System:
        if self._closed:
            raise Closed("this client is closed; make a new one with zcluster.connect()")
        if not self.address:
            raise ambiguous_store()
        if not is_address(self.address):
            return running_cluster(self.address)
        from zcluster.adapters.external import open_system

        return open_system(self.address)

    def actor_backend(self) -> ActorBackend:
        with self._lock():
            system = self.systems().tasks
            if liveness.forks not in self._actor_pools:
                self._actor_pools[liveness.forks] = system.open_pool()
            return system.actor_backend(self._actor_pools[liveness.forks])

    def close(self) -> None:
        self._closed = True
        if (pool := self._actor_pools.pop(liveness.forks, None)) is not None:
            pool.close()
        if self._systems is not None:
            self._systems.close()

    def __reduce__(self) -> tuple[type[_ProgramsChoice], tuple[str]]:
        return _ProgramsChoice, (self.address,)


class _Deferred(System):
    """One part of the program's choice."""

    spec: Any = property(lambda self: self._system().spec)  # plain attributes in other systems
    address: Any = property(lambda self: self._system().address)

    def __init__(self, choice: _ProgramsChoice, part: Literal["store", "tasks", "streams"]) -> None:
        self.name = repr(hide_secrets(choice.address)) if choice.address else "a private pool"
        self._choice = choice
        self._part = part

    def _system(self) -> System:
        system: System = getattr(self._choice.systems(), self._part)
        return system

    def open_kv(self) -> KV:
        return self._system().open_kv()

    def open_async_kv(self) -> AsyncKV:
        return self._system().open_async_kv()

    def service_backend(self, store: System) -> ServiceBackend:
        return self._system().service_backend(store)

    def stream_backend(self, kv: Callable[[], KV | AsyncKV], *, blocking: bool) -> StreamBackend:
        return self._system().stream_backend(kv, blocking=blocking)

    def is_connect_error(self, error: BaseException) -> bool:
        return self._system().is_connect_error(error)

    def close(self) -> None:
        self._choice.close()

    def __reduce__(self) -> tuple[Callable[..., System], tuple[Any, ...]]:
        return _Deferred, (self._choice, self._part)


class _PoolTasks(_Deferred):
    """Runs tasks and unnamed actors on the pool, and otherwise stands for the program's choice."""

    def __init__(self, choice: _ProgramsChoice, directory: str) -> None:
        super().__init__(choice, "tasks")
        self._directory = directory
        self._cluster: System | None = None

    def _pool(self) -> System:
        if self._cluster is None:
            opened = running_cluster(self._directory)
            self._cluster = self._cluster or opened
        return self._cluster

    def open_pool(self) -> TaskPool:
        return self._pool().open_pool()

    def open_async_tasks(self) -> AsyncTasks:
        return self._pool().open_async_tasks()

    def actor_backend(self, tasks: TaskPool | AsyncTasks) -> ActorBackend:
        return _ActorsByName(self._pool().actor_backend(tasks), self._choice.actor_backend)

    def end_actors(self, tasks: TaskPool | AsyncTasks) -> None:
        self._pool().end_actors(tasks)

    def __reduce__(self) -> tuple[Callable[..., System], tuple[Any, ...]]:
        return _PoolTasks, (self._choice, self._directory)


class _ActorsByName:
    """An `ActorBackend` that keeps unnamed actors on the pool, and named ones where the program finds them."""

    def __init__(self, unnamed: ActorBackend, named: Callable[[], ActorBackend]) -> None:
        self._unnamed = unnamed
        self._named = named

    def create(
        self, cls: type, args: tuple[Any, ...], kwargs: dict[str, Any], options: Options, methods: Sequence[str]
    ) -> ActorRef:
        return (self._named() if options.name else self._unnamed).create(cls, args, kwargs, options, methods)

    def find(self, name: str, options: Options) -> ActorRef | None:
        return self._named().find(name, options)

    def find_dormant(self, name: str) -> DormantActor | None:
        return self._named().find_dormant(name)

    def warn_if_outdated(self, actor: ActorRef) -> None:
        self._named().warn_if_outdated(actor)

    def describe(self) -> list[ActorInfo]:
        return self._named().describe() + self._unnamed.describe()

    def end(self, actor: ActorRef) -> bool:
        return (self._named() if actor.name else self._unnamed).end(actor)
