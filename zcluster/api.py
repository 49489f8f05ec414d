"""The facade: `connect` gives a `Client`; a client is key-value store (`kv`), tasks (`submit`, `map`) and both with
`async` (`aio`).

A client is cheap to make (nothing is opened before it is used), safe for many threads, survives a fork (the child opens
connections of its own) and pickles as a handle that reconnects. Not here: starting clusters (zcluster.admin).
"""

from __future__ import annotations

import concurrent.futures
import os
import sys
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Iterator
from concurrent.futures import Future
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any, Literal, ParamSpec, TypedDict, TypeVar, Unpack, cast, overload

from zcluster.config import ClusterSpec, cluster_directory, command, load_spec
from zcluster.errors import Closed, InvalidInput, NotRunning
from zcluster.system import fence
from zcluster.system.process import living
from zcluster.system.run_files import read_run_file
from zcluster.transport import liveness
from zcluster.transport.limits import CLIENT_DESCRIPTORS, check_descriptors

if TYPE_CHECKING:
    import asyncio

    from zcluster.client.kv.aio import AsyncKV
    from zcluster.client.kv.blocking import KV
    from zcluster.client.kv.lease import AsyncLease, Lease
    from zcluster.coordination.services import Registration, Services
    from zcluster.tasks.client.aio import AsyncTasks
    from zcluster.tasks.client.futures import TaskFuture
    from zcluster.tasks.client.pool import TaskPool

P = ParamSpec("P")
T = TypeVar("T")
A = TypeVar("A")
B = TypeVar("B")
C = TypeVar("C")
D = TypeVar("D")
F = TypeVar("F", bound=Future[Any])

DIRECTORY_VARIABLE = "ZCLUSTER_DIRECTORY"
NAME_VARIABLE = "ZCLUSTER_NAME"


class TaskOptions(TypedDict, total=False):
    """The keywords of `Client.options`, for type checkers."""

    timeout: float | None
    retries: int | None
    backoff: float | None
    priority: int | None
    name: str | None
    output: Literal["lines", "prefix", "log"] | None


class AsyncMapOptions(TypedDict, total=False):
    """The keywords of `AsyncClient.map`, for type checkers."""

    timeout: float | None
    chunksize: int | None


class MapOptions(AsyncMapOptions, total=False):
    """The keywords of `Client.map`, for type checkers."""

    buffersize: int | None
    progress: bool


def _outdated(spec: ClusterSpec, version: int) -> str:
    from zcluster.system.ask import outdated

    return outdated(spec, version)


class Client:
    """A connection to one cluster. Use it as a context manager, or call `close` when done.

    >>> with zcluster.connect() as client:                     # doctest: +SKIP
    ...     client.kv.put("k", b"v")
    ...     client.submit(pow, 2, 10).result()
    """

    def __init__(self, spec: ClusterSpec) -> None:
        self.spec = spec
        self._forks = liveness.forks
        self._closed = False
        self._kv: KV | None = None
        self._pool: TaskPool | None = None
        self._aio: AsyncClient | None = None
        self._origin: Client | None = None  # whose connections these are
        self._options: dict[str, Any] = {}
        self._registrations: list[Registration] = []

    @property
    def kv(self) -> KV:
        """The replicated key-value store; see `zcluster.client.kv.blocking.KV`."""
        self._check_open()
        if self._origin is not None:
            return self._origin.kv
        if self._kv is None:
            from zcluster.client.kv.blocking import KV

            self._kv = KV(self.spec, outdated=_outdated)
        return self._kv

    def lease(self, ttl: float = 30, *, timeout: float = 10) -> Lease:
        """Keys that are put with it live as long as this program; see `zcluster.client.kv.blocking.KV.lease`."""
        return self.kv.lease(ttl, timeout=timeout)

    def register(self, service: str, address: str, *, ttl: float = 10, name: str | None = None) -> Registration:
        """Offer a service at an address, until this client or what is returned is closed. See docs/coordination.md.

        Args:
            ttl: so many seconds the others see it at most when this program has died.
            name: takes the place of who has that name in this service; None: one of its own.
        """
        from zcluster.coordination.services import Registration

        registration = Registration(self, service, address, ttl, name)
        (self._origin or self)._registrations.append(registration)
        return registration

    def services(self, service: str) -> Services:
        """Name -> address of those who offer it and live; its `watch()` goes on with every change."""
        from zcluster.coordination.services import Services

        return Services(self, service)

    @property
    def aio(self) -> AsyncClient:
        """The same with `async`, in any event loop: `await client.aio.kv.put(...)`, `await client.aio.submit(...)`,
        `async for result in client.aio.map(...)`."""
        self._check_open()
        if self._aio is None:
            self._aio = AsyncClient(self.spec) if self._origin is None else self._origin.aio.options(**self._options)
        return self._aio

    @property
    def pool(self) -> TaskPool:
        """The workers; `submit` and `map` are its methods."""
        self._check_open()
        if self._pool is None:
            from zcluster.tasks.client.pool import TaskPool

            if self._origin is not None:
                self._pool = self._origin.pool.options(**self._options)
            else:
                self._pool = TaskPool(self.spec)
        return self._pool

    @overload  # a ParamSpec allows no further keyword, so the arguments are not checked here
    def submit(self, function: Callable[..., T], /, *args: Any, rerun: bool, **kwargs: Any) -> TaskFuture[T]: ...
    @overload
    def submit(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> TaskFuture[T]: ...
    def submit(self, function: Callable[..., T], /, *args: Any, **kwargs: Any) -> TaskFuture[T]:
        """Run `function(*args, **kwargs)` on a worker, at least once. Blocks while the cluster's queue is full.

        The keyword `rerun=False` is not passed to the function: the task is then started at most once.

        Raises: Unpicklable. The future raises what the function raised, or WorkerDied.
        """
        return self.pool.submit(function, *args, **kwargs)

    @overload
    def map(self, function: Callable[[A], T], first: Iterable[A], /, **options: Unpack[MapOptions]) -> Iterator[T]: ...
    @overload
    def map(
        self, function: Callable[[A, B], T], first: Iterable[A], second: Iterable[B], /, **options: Unpack[MapOptions]
    ) -> Iterator[T]: ...
    @overload
    def map(
        self,
        function: Callable[[A, B, C], T],
        first: Iterable[A],
        second: Iterable[B],
        third: Iterable[C],
        /,
        **options: Unpack[MapOptions],
    ) -> Iterator[T]: ...
    @overload
    def map(
        self,
        function: Callable[[A, B, C, D], T],
        first: Iterable[A],
        second: Iterable[B],
        third: Iterable[C],
        fourth: Iterable[D],
        /,
        **options: Unpack[MapOptions],
    ) -> Iterator[T]: ...
    @overload
    def map(
        self,
        function: Callable[..., T],
        first: Iterable[Any],
        second: Iterable[Any],
        third: Iterable[Any],
        fourth: Iterable[Any],
        fifth: Iterable[Any],
        /,
        *more: Iterable[Any],
        **options: Unpack[MapOptions],
    ) -> Iterator[T]: ...
    def map(
        self,
        function: Callable[..., T],
        *iterables: Iterable[Any],
        timeout: float | None = None,
        chunksize: int | None = None,
        buffersize: int | None = None,
        progress: bool = False,
    ) -> Iterator[T]:
        """Like the built-in `map`, over all workers; results in order, as they arrive.

        Args:
            timeout: in seconds, for the whole.
            chunksize: items a task; chosen automatically by default.
            buffersize: items that are read, at most, before their results are taken; by default a few for each worker.
            progress: show a progress bar, in a terminal or a notebook.
        """
        return self.pool.map(
            function, *iterables, timeout=timeout, chunksize=chunksize, buffersize=buffersize, progress=progress
        )

    def options(
        self,
        *,
        timeout: float | None = None,
        retries: int | None = None,
        backoff: float | None = None,
        priority: int | None = None,
        name: str | None = None,
        output: Literal["lines", "prefix", "log"] | None = None,
    ) -> Client:
        """This client with other options for its tasks: `client.options(timeout=5, retries=2).submit(...)`.

        What is left out stays as it is. The connections are this client's, and end with it.

        Args:
            timeout: seconds that a task may run; it is then ended, and raises TaskTimeout. 0: no limit.
            retries: so often a task is run again that raised an exception, took too long or lost its worker.
            backoff: seconds before the first of these runs; doubled for each further one.
            priority: tasks with a higher one are started first.
            name: for `zcluster tasks`, instead of the function's.
            output: of what tasks print: "lines" as it is, "prefix" behind the worker's name, "log" only in the logs.
        Raises: InvalidInput.
        """
        changes = {
            "timeout": timeout,
            "retries": retries,
            "backoff": backoff,
            "priority": priority,
            "name": name,
            "output": output,
        }
        found = Client(self.spec)
        found._origin = self
        found._options = {field: value for field, value in changes.items() if value is not None}
        assert found.pool  # bad ones are told here
        return found

    def scatter(self, value: T) -> T:
        """Send `value` to the workers ahead. What is returned stands for it in the arguments of any number of tasks.

        >>> table = client.scatter(big)                             # doctest: +SKIP
        >>> client.map(look_up, [table] * 1000, range(1000))        # doctest: +SKIP
        """
        return self.pool.scatter(value)

    def gather(self, futures: Iterable[Future[T]]) -> list[T]:
        """The results of all, in order. Raises what the first one that failed has raised; Ctrl-C ends the tasks."""
        from zcluster.tasks.client.futures import gather

        return gather(futures)

    def as_completed(self, futures: Iterable[F], timeout: float | None = None) -> Iterator[F]:
        """The futures in the order in which they are done. Raises: TimeoutError."""
        return cast("Iterator[F]", concurrent.futures.as_completed(futures, timeout))

    def wait(
        self, futures: Iterable[F], timeout: float | None = None, return_when: str = "ALL_COMPLETED"
    ) -> tuple[set[F], set[F]]:
        """(done, not done), when all are done, or with FIRST_COMPLETED or FIRST_EXCEPTION sooner."""
        return cast("tuple[set[F], set[F]]", concurrent.futures.wait(futures, timeout, return_when))

    def close(self) -> None:
        """Release this client's locks and close its connections. Idempotent; silent."""
        holdings = sys.modules.get("zcluster.coordination.holdings")  # not imported: no lock was ever used
        if holdings is not None and not self._closed and self._origin is None:
            holdings.release_at_close((self._kv, self._aio and self._aio._kv), lambda: self.kv)
        self._closed = True
        for part in (*self._registrations, self._kv, self._pool, self._aio):
            if part is not None and self._forks == liveness.forks and self._origin is None:
                part.close()
        self._registrations.clear()
        self._kv = self._pool = self._aio = None

    @property
    def closed(self) -> bool:
        return self._closed

    def _check_open(self) -> None:
        if self._closed:
            raise Closed("this client is closed; make a new one with zcluster.connect()")
        if self._forks != liveness.forks:  # what the parent opened is the parent's
            self._forks = liveness.forks
            self._kv = self._pool = self._aio = None
            self._registrations = []

    def __enter__(self) -> Client:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def __reduce__(self) -> tuple[Callable[..., Client], tuple[Any, ...]]:
        return _reconnect, (self.spec.directory, self._all_options())

    def _all_options(self) -> dict[str, Any]:
        return self._options if self._origin is None else self._origin._all_options() | self._options

    def __repr__(self) -> str:
        return f"<zcluster.Client of {self.spec.name!r}{' (closed)' if self._closed else ''}>"

    def _repr_html_(self) -> str:
        from zcluster.notebook import client_form

        return client_form(self.spec.name, self.spec.directory, self._all_options(), self._closed)


class AsyncClient:
    """`client.aio`: works in any event loop, also in several in turn; many callers in one loop share frames."""

    def __init__(self, spec: ClusterSpec) -> None:
        self._spec = spec
        self._kv: AsyncKV | None = None
        self._tasks: AsyncTasks | None = None
        self._origin: AsyncClient | None = None  # whose connections these are
        self._options: dict[str, Any] = {}

    @property
    def kv(self) -> AsyncKV:
        if self._origin is not None:
            return self._origin.kv
        if self._kv is None:
            from zcluster.client.kv.aio import AsyncKV

            self._kv = AsyncKV(self._spec, outdated=_outdated)
        return self._kv

    def lease(self, ttl: float = 30, *, timeout: float = 10) -> AsyncLease:
        """As `Client.lease`: `async with client.aio.lease(ttl=10) as lease: ...`, or `await` it."""
        return self.kv.lease(ttl, timeout=timeout)

    @property
    def tasks(self) -> AsyncTasks:
        if self._tasks is None:
            from zcluster.tasks.client.aio import AsyncTasks

            if self._origin is not None:
                self._tasks = self._origin.tasks.options(**self._options)
            else:
                self._tasks = AsyncTasks(self._spec)
        return self._tasks

    def options(self, **options: Unpack[TaskOptions]) -> AsyncClient:
        """As `Client.options`."""
        found = AsyncClient(self._spec)
        found._origin = self
        found._options = dict(options)
        assert found.tasks  # bad ones are told here
        return found

    @overload
    async def submit(self, function: Callable[..., T], /, *args: Any, rerun: bool, **kwargs: Any) -> T: ...
    @overload
    async def submit(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T: ...
    async def submit(self, function: Callable[..., T], /, *args: Any, **kwargs: Any) -> T:
        """Run `function` on a worker and give its result, or raise what it raised."""
        return await self.tasks.submit(function, *args, **kwargs)

    @overload
    def map(
        self, function: Callable[[A], T], first: Iterable[A], /, **options: Unpack[AsyncMapOptions]
    ) -> AsyncGenerator[T, None]: ...
    @overload
    def map(
        self,
        function: Callable[[A, B], T],
        first: Iterable[A],
        second: Iterable[B],
        /,
        **options: Unpack[AsyncMapOptions],
    ) -> AsyncGenerator[T, None]: ...
    @overload
    def map(
        self,
        function: Callable[[A, B, C], T],
        first: Iterable[A],
        second: Iterable[B],
        third: Iterable[C],
        /,
        **options: Unpack[AsyncMapOptions],
    ) -> AsyncGenerator[T, None]: ...
    @overload
    def map(
        self,
        function: Callable[[A, B, C, D], T],
        first: Iterable[A],
        second: Iterable[B],
        third: Iterable[C],
        fourth: Iterable[D],
        /,
        **options: Unpack[AsyncMapOptions],
    ) -> AsyncGenerator[T, None]: ...
    @overload
    def map(
        self,
        function: Callable[..., T],
        first: Iterable[Any],
        second: Iterable[Any],
        third: Iterable[Any],
        fourth: Iterable[Any],
        fifth: Iterable[Any],
        /,
        *more: Iterable[Any],
        **options: Unpack[AsyncMapOptions],
    ) -> AsyncGenerator[T, None]: ...
    def map(
        self,
        function: Callable[..., T],
        *iterables: Iterable[Any],
        timeout: float | None = None,
        chunksize: int | None = None,
    ) -> AsyncGenerator[T, None]:
        """`Client.map` for `async for`: results in order, as they arrive. Inputs are read a little ahead of the results
        that are taken, so there may be any number of them: who takes time over each result holds the rest back, while
        `Client.map` goes on submitting a list."""
        return self.tasks.map(function, *iterables, timeout=timeout, chunksize=chunksize)

    async def scatter(self, value: T) -> T:
        """As `Client.scatter`."""
        return self.tasks.scatter(value)

    async def gather(self, awaitables: Iterable[Awaitable[T] | Future[T]]) -> list[T]:
        """The results of all, in order. Raises what the first one that fails raises; the others are cancelled."""
        from zcluster.tasks.client.aio import gather

        return await gather(awaitables)

    def as_completed(
        self, awaitables: Iterable[Awaitable[T] | Future[T]], timeout: float | None = None
    ) -> AsyncGenerator[asyncio.Future[T], None]:
        """For `async for`: each as soon as it is done, as a future that has its result. Raises: TimeoutError."""
        from zcluster.tasks.client.aio import as_completed

        return as_completed(awaitables, timeout)

    async def wait(
        self,
        awaitables: Iterable[Awaitable[T] | Future[T]],
        timeout: float | None = None,
        return_when: str = "ALL_COMPLETED",
    ) -> tuple[set[asyncio.Future[T]], set[asyncio.Future[T]]]:
        """(done, not done), when all are done, or with FIRST_COMPLETED or FIRST_EXCEPTION sooner."""
        from zcluster.tasks.client.aio import wait

        return await wait(awaitables, timeout, return_when)

    def close(self) -> None:
        for part in (self._kv, self._tasks):
            if part is not None and self._origin is None:
                part.close()
        self._kv = self._tasks = None


def connect(name: str | os.PathLike[str] | None = None, *, kv: str | os.PathLike[str] | None = None) -> Client:
    """A client of a running cluster.

    Args:
        name: of the cluster, or a path to its directory. None: inside a task the task's own cluster, else
            $ZCLUSTER_NAME, a name or a path as well, else "default". Or the address of another engine, such as
            "dask://host:8786": docs/engines.md.
        kv: with an engine that only runs tasks: the address or name of what keeps its keys.
    Raises: NotRunning (no such cluster, or stopped), InvalidInput (bad name), LimitReached (no descriptors left).
    """
    address = os.environ.get(NAME_VARIABLE) if name is None and not os.environ.get(DIRECTORY_VARIABLE) else name
    if isinstance(address, str) and "://" in address:
        from zcluster.adapters.client import connect_engine

        return connect_engine(address, kv)
    if kv is not None:
        raise InvalidInput("kv is for other engines, such as dask://; a cluster has its own")
    check_descriptors(CLIENT_DESCRIPTORS)
    directory = find_directory(name)
    spec = load_spec(directory)
    if not is_running(spec):
        raise NotRunning(f"cluster {spec.name!r} is not running; start it: {command(spec.path)} up")
    return new_client(spec)


def new_client(spec: ClusterSpec) -> Client:
    """$ZCLUSTER_CLIENT, as `module:function`, may say who makes clients: so tests see what a program does with them."""
    fence.check(spec.directory)
    maker = os.environ.get("ZCLUSTER_CLIENT")
    if not maker:
        return Client(spec)
    from importlib import import_module

    module, _, function = maker.partition(":")
    try:
        make = getattr(import_module(module), function)
    except (ImportError, AttributeError, ValueError) as error:
        raise InvalidInput(f"ZCLUSTER_CLIENT={maker}: {error}; unset it") from None
    found: Client = make(spec)
    return found


def find_directory(name: str | os.PathLike[str] | None) -> Path:
    """Directory of a cluster by name, path, or environment (see `connect`)."""
    if name is None:
        inside = os.environ.get(DIRECTORY_VARIABLE)
        if inside:
            return Path(inside)
        name = os.environ.get(NAME_VARIABLE) or "default"
    if isinstance(name, os.PathLike) or (isinstance(name, str) and os.sep in name):
        return Path(os.path.expanduser(name))
    if not isinstance(name, str):
        raise InvalidInput(f"a cluster is named by text or a path, not {name!r}")
    return cluster_directory(name)


def is_running(spec: ClusterSpec) -> bool:
    """Whether any replica process of the cluster is alive, by its run file."""
    found = (read_run_file(spec.path, node.name) for node in spec.nodes)
    return any(identity is not None and living(identity) is not None for identity in found)


def _reconnect(directory: str, options: dict[str, Any] | None = None) -> Client:
    client = connect(Path(directory))
    return client.options(**options) if options else client
