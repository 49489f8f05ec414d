"""The entry point for programs: `connect` returns a `Client`.

A client offers the key-value store (`kv`), tasks (`submit`, `map`) and the async form of both (`aio`). It opens its
connections on first use and is safe for many threads. A forked child opens connections of its own, and a pickled client
reconnects. It is composed of the systems that `connect` has chosen (`zcluster.adapters.systems`), and has no code for
any one of them. Starting clusters is the job of `zcluster.admin`.
"""

from __future__ import annotations

import os
import pickle
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterable, Iterator
from concurrent.futures import Future
from contextlib import ExitStack
from functools import cache, partial
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any, Literal, ParamSpec, TypeVar, Unpack, overload

from zcluster.adapters import adapter_for, check_stream_address, holds_streams, is_address, job_store
from zcluster.adapters.shared import with_shared_data
from zcluster.adapters.systems import ClusterSystem, System, Systems, cluster_system, running_cluster
from zcluster.base.default_cluster import DefaultCluster, default_cluster
from zcluster.base.internals import HidesInternals
from zcluster.client.shield import shielded, shielded_with_undo
from zcluster.config import STREAMS_VARIABLE, ClusterSpec, find_directory, has_ambiguous_store
from zcluster.errors import Closed, InvalidInput
from zcluster.host.guest import leaving, modules
from zcluster.system import fence
from zcluster.tasks.client.signatures import Inputs, typed_async_map, typed_map
from zcluster.tasks.options import TaskOptions, lists_options
from zcluster.transport import liveness

if TYPE_CHECKING:
    import asyncio

    from zcluster.actors.backend import ActorBackend
    from zcluster.actors.client import Actors, AsyncActors
    from zcluster.actors.handle import ActorHandle
    from zcluster.actors.items import Items
    from zcluster.client.kv.aio import AsyncKV
    from zcluster.client.kv.blocking import KV
    from zcluster.client.kv.lease import AsyncLease, Lease
    from zcluster.coordination.services import Registration, Services
    from zcluster.coordination.services_aio import AsyncRegistration, AsyncServices
    from zcluster.jobs.client.aio import AsyncJobs
    from zcluster.jobs.client.blocking import Jobs
    from zcluster.machines.streams.records import StreamInfo
    from zcluster.mapreduce.result import MapReduceResult
    from zcluster.services.backend import ServiceBackend
    from zcluster.services.handle import ServiceHandle
    from zcluster.streams.aio import AsyncStream
    from zcluster.streams.backend import StreamBackend
    from zcluster.streams.blocking import Stream
    from zcluster.tasks.client.aio import AsyncTasks
    from zcluster.tasks.client.backend import TaskFuture
    from zcluster.tasks.client.pool import TaskPool

P = ParamSpec("P")
T = TypeVar("T")
K = TypeVar("K")
F = TypeVar("F", bound=Future[Any])
Where = str | os.PathLike[str]


class Client(metaclass=HidesInternals):
    """A connection to one cluster. Use it as a context manager, or call `close` when done.

    >>> with zcluster.connect() as client:                     # doctest: +SKIP
    ...     client.kv.put("k", b"v")
    ...     client.submit(pow, 2, 10).result()
    """

    _INTERNAL = ("actor_backend", "call_at_close", "cancel_at_close", "for_jobs", "service_backend", "stream_backend")

    def __init__(self, spec: ClusterSpec | Systems) -> None:
        self.systems = with_shared_data(spec if isinstance(spec, Systems) else Systems.only(ClusterSystem(spec)))
        self._forks = liveness.forks
        self._closed = False
        self._kv: KV | None = None
        self._pool: TaskPool | None = None
        self._aio: AsyncClient | None = None
        self._origin: Client | None = None  # set by `options`: the client that owns the connections
        self._options: dict[str, Any] = {}
        self._close_callbacks: dict[Callable[[], object], None] = {}  # an ordered set
        leaving.note_opened(self)

    @property
    def spec(self) -> ClusterSpec:
        """The description of the cluster.

        Raises:
            AttributeError: The client is one of an adapter's address.
        """
        system = self.systems.tasks
        if system.spec is None:
            raise AttributeError(f"a client of {system.name} has no `spec`: that describes a zcluster cluster")
        return system.spec

    @property
    def address(self) -> str:
        """The first argument of `connect` for this client: an adapter's address, or a cluster's directory."""
        return self.systems.tasks.address

    @property
    def kv(self) -> KV:
        """The replicated key-value store; see `zcluster.client.kv.blocking.KV`."""
        self._check_open()
        if self._origin is not None:
            return self._origin.kv
        if self._kv is None:
            opened = self.systems.store.open_kv()
            self._kv = self._kv or opened  # here and below: another thread may have been faster, and uses its own
        return self._kv

    def lease(self, ttl: float = 30, *, timeout: float = 10) -> Lease:
        """Create a lease that is renewed while this program lives. Keys put with it are deleted when it ends.

        See `zcluster.client.kv.blocking.KV.lease`.
        """
        return self.kv.lease(ttl, timeout=timeout)

    @shielded_with_undo(lambda _, registration: registration.close())
    def register(self, service: str, address: str, *, ttl: float = 10, name: str | None = None) -> Registration:
        """Register an instance of a service until this client or the returned registration is closed.

        See docs/store.md.

        Args:
            ttl: maximum number of seconds for which the instance stays listed after this program has died.
            name: replaces the instance of that name in this service. By default a unique name is chosen.
        """
        from zcluster.coordination.services import Registration

        return Registration(self._origin or self, service, address, ttl, name)

    def services(self, service: str) -> Services:
        """Return a mapping from name to address of a service's live instances. Its `watch()` follows changes."""
        from zcluster.coordination.services import Services

        return Services(self, service)

    @property
    @shielded  # like other calls that import at first use: a handler must not find a module half imported
    def jobs(self) -> Jobs:
        """Durable jobs: calls that are stored, and run even if this program ends. See docs/jobs.md."""
        self._check_open()
        return _jobs_type()(self, self.systems.directory)

    @shielded
    def stream(self, name: str) -> Stream:
        """Return the stream of this name, which its first append creates. See docs/streams.md."""
        from zcluster.streams.blocking import Stream

        return Stream(self, name)

    def streams(self, *, timeout: float = 10) -> list[StreamInfo]:
        """Describe all streams, in the order of their names."""
        from zcluster.client.steps import run

        return run(None, self.stream_backend.streams(timeout))

    @property
    def stream_backend(self) -> StreamBackend:
        """The backend behind `stream` and `streams`."""
        self._check_open()
        return self.systems.streams.stream_backend(lambda: self.kv, blocking=True)

    @property
    def aio(self) -> AsyncClient:
        """The async form of this client, for any event loop.

        For example `await client.aio.kv.put(...)`, `await client.aio.submit(...)` and
        `async for result in client.aio.map(...)`.
        """
        self._check_open()
        if self._aio is None:
            origin = self._origin
            opened = AsyncClient(self.systems) if origin is None else origin.aio.options(**self._options)
            self._aio = self._aio or opened
        return self._aio

    @property
    def pool(self) -> TaskPool:
        """The task pool behind `submit` and `map`."""
        self._check_open()
        if self._pool is None:
            if self._origin is not None:
                self._pool = self._origin.pool.options(**self._options)
            else:
                opened = self.systems.tasks.open_pool()
                self._pool = self._pool or opened
        return self._pool

    @overload  # a ParamSpec allows no further keyword, so the arguments are not checked here
    def submit(self, function: Callable[..., T], /, *args: Any, rerun: bool, **kwargs: Any) -> TaskFuture[T]: ...
    @overload  # nor can it express that a future may stand for an argument
    def submit(self, function: Callable[..., T], first: Inputs, /, *args: Any, **kwargs: Any) -> TaskFuture[T]: ...
    @overload
    def submit(
        self, function: Callable[..., T], first: Any, second: Inputs, /, *args: Any, **kwargs: Any
    ) -> TaskFuture[T]: ...
    @overload
    def submit(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> TaskFuture[T]: ...
    def submit(self, function: Callable[..., T], /, *args: Any, **kwargs: Any) -> TaskFuture[T]:
        """Run `function(*args, **kwargs)` on a worker, at least once, and return a future of the result.

        A future among the arguments, at any depth, stands for its result: the task starts when all of them are done,
        and fails or is cancelled if one of them is. The rules for such inputs are:

        * An input may come from another client or executor, or be any `concurrent.futures.Future` or asyncio future. If
          it is not a task's, its result passes through this program, and is pickled when it is done. A change that you
          make to it before the dependant has started may therefore reach the task.
        * The task gets a private copy of each input, and the same object twice for a future that occurs twice. It sees
          its other arguments and the globals as of the submit.
        * A future in a closure, a `partial`, a bound method's object, a global, a value for `scatter` or a task's
          result raises Unpicklable.
        * Type checkers accept futures in the first two arguments. Elsewhere, use `typing.cast`.
        * A task with a large input starts before the other tasks of its priority.
        * Tasks that wait for inputs are held by this program, outside `queue_max` and `zcluster tasks`. So `scatter`
          large data that many of them share.
        * While they hold 1 GiB of arguments, submitting another blocks until some have started. If one waits for a
          future that is not a task of this client, the call warns instead, because blocking could deadlock.

        The call blocks while the cluster's queue is full. The keyword `rerun=False` is not passed to the function: it
        makes the task start at most once. The future raises the function's exception, or WorkerDied.

        If the function forks, the future gets the parent's outcome. A child that returns or raises exits.

        Raises:
            Unpicklable: The code or an argument cannot be pickled.
        """
        return self.pool.submit(function, *args, **kwargs)

    @typed_map
    def map(
        self,
        function: Callable[..., T],
        *iterables: Iterable[Any],
        timeout: float | None = None,
        chunksize: int | None = None,
        buffersize: int | None = None,
        progress: bool = False,
    ) -> Iterator[T]:
        """Like the built-in `map`, but spread over all workers. Results are yielded in order, as they arrive.

        The calls travel in one of three ways:

        * With `chunksize=1`, or for a collection of up to 16 items for each worker, they go singly and in order.
          Neighbours get different workers, so they may wait for each other, unless another program's tasks are queued
          too.
        * With a larger `chunksize`, they go in chunks of that size, each of which stays on one worker.
        * Otherwise they go in chunks of about 8 ms, as far as earlier calls predict that. With many workers, those of a
          collection take up to 50 ms. If such a chunk turns out slow, or a call raises, its remaining calls return to
          the queue. See `zcluster.tasks.cuts`.

        In any map, a call may wait for earlier ones. A result or an error arrives when its chunk ends. A call should
        not add pickling hooks to the class of its result, since all results of the chunk may be pickled at its end. An
        item that holds a future is a task of its own, and only a few items are submitted ahead of the first unfinished
        one.

        The exact type of an input decides when it is read:

        * A list, tuple, range, str, bytes, dict, set or frozenset is read in the background. With `buffersize`, or in
          an async map, it is read like the next kind.
        * A view of a dict, a bytearray, memoryview, deque, defaultdict, Counter, OrderedDict, `array.array` or
          `numpy.ndarray` is read when you take a result. It is also read while you wait for one, until 16 MiB of later
          results are ready. So are `itertools.repeat` and `count`, if some input has an end. You may extend a list,
          bytearray or `array.array` while you take results: its end counts only once the map is at most 12 chunks for
          each worker ahead of you. But any item may be read while you wait, so pass `iter(items)` or `buffersize` if
          you overwrite or remove later items.
        * Any other input, such as a generator, is read on your thread when you take a result, and at most 12 chunks for
          each worker ahead. The blocking `map` reads that much before it returns, so a small `buffersize` brings the
          first result sooner.

        Without `chunksize`, an item of a slow generator waits about 8 ms at most for later ones. Finished results are
        yielded between reads, but not while a read blocks. While it blocks, only numbers, strings, bytes, None and
        tuples of them are sent, because the input could be changing other items. So the last dicts or objects of a
        burst wait for that read to return, unless `chunksize` is 1.

        Args:
            timeout: seconds for the whole map, after which TimeoutError is raised.
            chunksize: items per task. By default it is chosen from the measured time per item.
            buffersize: maximum number of items read ahead of the consumed results. For the default, see above.
            progress: show a progress bar in a terminal or a notebook.
        """
        return self.pool.map(
            function, *iterables, timeout=timeout, chunksize=chunksize, buffersize=buffersize, progress=progress
        )

    @shielded
    def iterate(
        self, function: Callable[..., Iterator[T] | AsyncIterator[T]], /, *args: Any, **kwargs: Any
    ) -> Items[T]:
        """Run a generator function as a task, and return an iterator that gets its items as they are made.

        The generator stays only a little ahead, and occupies its worker until it ends. Closing or dropping the iterator
        closes it. Arguments and options are as for `submit`, but a task that has sent an item is never run again.

        If the reader waits for other tasks, they need a second worker, and a stall gives a warning. The option
        `timeout` includes the pauses in which the generator waits for its reader. If the worker dies after the first
        item, the iterator raises WorkerDied.

        Raises:
            Unpicklable: The code or an argument cannot be pickled.
            NotSupported: The client is one of Dask or Ray.
        """
        from zcluster.actors.task_items import iterate

        return iterate(self.pool.backend, self.pool.task_options, function, args, kwargs)

    @overload
    def map_reduce(
        self,
        mapper: Callable[[Any], Iterable[tuple[K, Any]]],
        reducer: Callable[[K, Any], T],
        inputs: Iterable[Any],
        *,
        combine: Callable[[K, Any], Any] | None = None,
        fold: Callable[[Any, Any], Any] | None = None,
        partitions: int | None = None,
        output: Where | None = None,
        scratch: Where | None = None,
        progress: bool = False,
    ) -> MapReduceResult[K, T]: ...

    @overload
    def map_reduce(
        self,
        mapper: Callable[[Any], Iterable[tuple[K, T]]],
        reducer: Iterable[Any] | None = None,
        inputs: Iterable[Any] | None = None,
        *,
        fold: Callable[[Any, Any], Any],
        partitions: int | None = None,
        output: Where | None = None,
        scratch: Where | None = None,
        progress: bool = False,
    ) -> MapReduceResult[K, T]: ...

    def map_reduce(
        self,
        mapper: Callable[[Any], Iterable[tuple[K, Any]]],
        reducer: Callable[[K, Any], T] | Iterable[Any] | None = None,
        inputs: Iterable[Any] | None = None,
        *,
        combine: Callable[[K, Any], Any] | None = None,
        fold: Callable[[Any, Any], Any] | None = None,
        partitions: int | None = None,
        output: str | os.PathLike[str] | None = None,
        scratch: str | os.PathLike[str] | None = None,
        progress: bool = False,
    ) -> MapReduceResult[K, T]:
        """Map the inputs to pairs, group the values by key, and reduce each group. See docs/map-reduce.md.

        The call waits for the whole job, and reads the inputs only a little ahead of the workers. Its result iterates
        over (key, reduced value) in no particular order, as often as you like. A large result stays on disk until you
        close or drop it. The client's options apply to each task, and a task may call `map_reduce` itself. Cancelling
        `client.aio.map_reduce` stops the tasks.

        A key is None, a string, bytes, a number, a NumPy scalar, a date, time or duration, an enum member, a UUID, a
        path, an IP address or a class, which counts by its module and name. It may also be a tuple, frozenset or frozen
        dataclass of these. Subclasses work unless they define `__eq__`. Any other key raises WrongType, because two
        processes could not tell which keys are equal. You can mix these types. Equal keys form one group, as in a dict,
        and the reducer gets the first of them. All NaNs are one key. A value is copied when it is yielded.

        The first argument of a `fold` comes from earlier inputs, and a key's only value is its result. A fold may
        change its arguments, but must return the result, as `operator.iadd` does. Returning None for a mutable first
        argument, as `set.update` does, raises WrongType unless the second is None. Trial calls with numbers expose some
        folds that are not associative, but not all. The last digits of a sum of floats can differ between runs.

        `combine` gets neighbouring values inside a map task. It may also be called on its own results, or not at all.
        So it must return the kind of value that the mapper yields, and must not change what the reducer computes.

        In the files of `output`, tuples, sets and arrays become lists, dataclasses become objects, and enum members
        become their values. Durations become seconds, and NaN is written as `NaN`. Dates, decimals, UUIDs, paths and IP
        addresses become strings. Other types that JSON lacks, such as bytes, raise WrongType.

        Args:
            mapper: takes an item, and yields (key, value) pairs.
            reducer: takes a key and the sequence of its values in the order of the inputs, and returns a value.
                With `fold` it gets a list of the one folded value, and may be None or left out.
            inputs: any iterable, or `zcluster.lines(...)` or `zcluster.rows(...)`, which the workers read themselves.
            combine: like `reducer`, but replaces some of a key's values by one before the shuffle, any number of times.
            fold: an associative function that makes one value of two, in place of `combine`, as in
                `map_reduce(mapper, inputs, fold=operator.add)`. It may change its first argument and return it.
            partitions: the number of reduce tasks and of part files. By default at least two for each worker.
            output: a new directory for the results as text, which appears when it is complete.
            scratch: a directory for temporary files that all workers see. By default the system's.
            progress: show a progress bar in a terminal or a notebook.

        Raises:
            Exception: The first exception of a function, with a note that names the item or key.
            Conflict: `output` exists.
            StorageError: The scratch files or the output cannot be written.
            WrongType: `mapper` or `reducer` is not callable, or `inputs` is not iterable.
            InvalidInput: `partitions` is below 1, `fold` comes with `combine`, or an input file cannot be read.
            NotSupported: The reducer has changed values that are on disk, and reads them again.
            Unpicklable: The code or an argument cannot be pickled.
            WorkerDied: A task's worker died in each attempt.
        """
        from zcluster.mapreduce.client import map_reduce

        return map_reduce(self.pool, mapper, reducer, inputs, combine, fold, partitions, output, scratch, progress)

    def actor(self, cls: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> ActorHandle[T]:
        """Construct `cls(*args, **kwargs)` in a process of its own, and return a handle whose methods return futures.

        The call waits for futures among the arguments, but not for the constructor. The options `name`, `restarts`,
        `retries` and `output` apply; see docs/actors-and-services.md. `retries` belongs to the handle and its copies.

        A class of the script is sent once, with the globals as of this call. A named actor that comes back after `down`
        and `up` imports from its creator's environment, or from the cluster's once that is deleted. Ending such an
        actor, or creating another of its name, deletes its stored arguments.

        Raises:
            WrongType: `cls` is not a class.
            InvalidInput: The name is too long or not valid Unicode, or the class of a named actor cannot be imported.
            Unpicklable: The code or an argument cannot be pickled.
            NotSupported: The client's adapter lacks this feature.
            Conflict: An actor of another class has the name.
        """
        return self.actors.create(cls, *args, **kwargs)

    @property
    def actors(self) -> Actors:
        """The cluster's actors: `get(name)`, `list()` and `end(actor)`."""
        from zcluster.actors.client import Actors

        return Actors(self.actor_backend, self.pool.task_options)

    @property
    def actor_backend(self) -> ActorBackend:
        """The backend behind `actor` and `actors`."""
        return self.systems.tasks.actor_backend(self.pool)

    @shielded
    def service(self, service: str | type[T], *, timeout: float | None = None) -> ServiceHandle[T]:
        """Return a handle of a service, given by its name or class. Its methods return futures.

        The handle stands for the name: nothing is checked before its first call, and it outlasts deploys, `down` and
        `up`, and this client. The option `retries` of this client replaces the service's.
        See docs/actors-and-services.md.

        Args:
            timeout: seconds for which a call waits while the service has no replica. By default this client's option
                `timeout`, or else 60.

        Raises:
            InvalidInput: The name is malformed, or `timeout` is out of range.
            WrongType: `service` is neither a name nor the class of a service.
            NotSupported: The client's adapter lacks this feature.
        """
        from zcluster.services.handle import open_handle

        return open_handle(self.service_backend, service, timeout, self.pool.task_options)

    @property
    def service_backend(self) -> ServiceBackend:
        """The backend behind `service`."""
        return self.systems.tasks.service_backend(self.systems.store)

    @overload
    def options(self, **options: Unpack[TaskOptions]) -> Client: ...
    @overload  # only for editors that cannot expand `Unpack`, such as Jedi; a new option works without a line here
    def options(  # type: ignore[overload-cannot-match]
        self,
        *,
        timeout: float | None = None,
        retries: int | None = None,
        backoff: float | None = None,
        priority: int | None = None,
        name: str | None = None,
        output: Literal["lines", "prefix", "log"] | None = None,
    ) -> Client: ...
    @lists_options
    def options(self, **options: Unpack[TaskOptions]) -> Client:
        """Return a view of this client with other task options: `client.options(timeout=5, retries=2).submit(...)`.

        Options that are left out or None keep their values. The view shares this client's connections and ends with it.
        docs/tasks.md lists the options.

        Raises:
            InvalidInput: An option is out of range, such as a negative `retries`.
            WrongType: An option is unknown.
            NotSupported: Dask or Ray lacks the option.
        """
        view = Client(self.systems)
        leaving.forget(view)  # it ends with this client
        view._pool = self.pool.options(**options)
        view._origin = self
        view._options = {name: value for name, value in options.items() if value is not None}
        return view

    def for_jobs(self) -> Client:
        """Return the client to pickle for jobs. With a separate store, it needs no connection to Dask or Ray."""
        store, tasks, streams = self.systems
        return self if tasks is store or tasks.spec is not None else Client(Systems(store, store, streams))

    def scatter(self, value: T) -> T:
        """Send `value` to the workers once. The returned handle stands for it in the arguments of any task.

        >>> table = client.scatter(big)                             # doctest: +SKIP
        >>> client.map(look_up, [table] * 1000, range(1000))        # doctest: +SKIP
        """
        return self.pool.scatter(value)

    def gather(self, futures: Iterable[Future[T]]) -> list[T]:
        """Return the results in order, or raise the first exception in that order. Ctrl-C stops the tasks."""
        return self.systems.tasks.gather(futures)

    def as_completed(self, futures: Iterable[F], timeout: float | None = None) -> Iterator[F]:
        """Yield each future as soon as it is done.

        Raises:
            TimeoutError: Not all were done within `timeout` seconds.
        """
        from zcluster.tasks.client import completion

        return completion.as_completed(futures, timeout)

    def wait(
        self, futures: Iterable[F], timeout: float | None = None, return_when: str = "ALL_COMPLETED"
    ) -> tuple[set[F], set[F]]:
        """Wait until all are done, or earlier with FIRST_COMPLETED or FIRST_EXCEPTION. Return (done, not done)."""
        from zcluster.tasks.client import completion

        return completion.wait(futures, timeout, return_when)

    def close(self) -> None:
        """End this client's job runners, unnamed actors, locks and connections. Idempotent."""
        try:
            self._close_own_parts()
        finally:
            if self._origin is None and self._closed:
                self.systems.close()
                leaving.note_closed(self)

    def _close_own_parts(self) -> None:
        """Close everything but the systems, which an `AsyncClient` shares with its blocking helper."""
        if self._forks != liveness.forks:
            self._forget_parent()
        while callbacks := list(self._close_callbacks):  # a copy, because other threads may remove theirs
            for callback in reversed(callbacks):
                callback()
                self.cancel_at_close(callback)
        if self._origin is None and not self._closed:
            self._release_locks()
            if self._pool is not None:
                self.systems.tasks.end_actors(self._pool)
        self._closed = True
        with ExitStack() as closing:  # in reverse order. A pool may raise; see `Program.close_pool`
            for part in (self._aio, self._pool, self._kv):
                if part is not None and self._origin is None:
                    closing.callback(part.close)
            self._kv = self._pool = self._aio = None

    def _release_locks(self) -> None:
        async_kv = None if self._aio is None else self._aio._kv
        stores = [kv for kv in (self._kv, async_kv) if kv is not None and kv.has_locks]
        if stores:
            from zcluster.coordination.holdings import release_at_close

            release_at_close(stores, lambda: self.kv)

    def call_at_close(self, callback: Callable[[], object]) -> None:
        """Call `callback` when this client, or one that it is a view of, begins to close. For zcluster's own parts.

        The client is still usable then. The latest callback comes first, and a forked child inherits none. The
        callback must be idempotent.
        """
        self._check_open()
        self._close_callbacks[callback] = None
        if self._origin is not None:
            self._origin.call_at_close(callback)

    def cancel_at_close(self, callback: Callable[[], object]) -> None:
        """Undo `call_at_close`."""
        self._close_callbacks.pop(callback, None)
        if self._origin is not None:
            self._origin.cancel_at_close(callback)

    @property
    def closed(self) -> bool:
        """Whether `close` has been called."""
        return self._closed

    def _check_open(self) -> None:
        if self._closed:
            raise Closed("this client is closed; make a new one with zcluster.connect()")
        if self._forks != liveness.forks:
            self._forget_parent()
        if fence.may_hold():
            self.systems.check_fence()

    def _forget_parent(self) -> None:
        """In a forked child, drop the parent's connections, which the child must neither use nor close."""
        self._forks = liveness.forks
        self._kv = self._pool = self._aio = None
        self._close_callbacks = {}

    def __enter__(self) -> Client:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def __reduce__(self) -> tuple[Callable[..., Client], tuple[Any, ...]]:
        return _reconnect, (self.systems, self._all_options())

    def _all_options(self) -> dict[str, Any]:
        return self._options if self._origin is None else self._origin._all_options() | self._options

    def __repr__(self) -> str:
        store, tasks, streams = self.systems
        streams_note = "" if streams.name == store.name else f", with streams on {streams.name}"
        return f"<zcluster.Client of {tasks.name}{' (closed)' if self._closed else ''}{streams_note}>"

    def _repr_html_(self) -> str | None:
        from zcluster.base.text.notebook import client_form

        if self.systems.tasks.spec is None:
            return None  # a notebook then shows `repr`
        return client_form(self.spec.name, self.spec.directory, self._all_options(), self._closed)


class AsyncClient(metaclass=HidesInternals):
    """The type of `client.aio`. Works in any event loop, or in several in turn. Calls of one loop are batched."""

    _INTERNAL = ("actor_backend", "service_backend", "stream_backend")

    def __init__(self, systems: Systems) -> None:
        self.systems = systems
        self._kv: AsyncKV | None = None
        self._tasks: AsyncTasks | None = None
        self._registrar: Client | None = None  # a blocking client, whose thread keeps registrations alive
        self._origin: AsyncClient | None = None  # set by `options`: the client that owns the connections
        self._options: dict[str, Any] = {}

    @property
    def kv(self) -> AsyncKV:
        """Like `Client.kv`."""
        if fence.may_hold():
            self.systems.check_fence()
        if self._origin is not None:
            return self._origin.kv
        if self._kv is None:
            opened = self.systems.store.open_async_kv()
            self._kv = self._kv or opened  # as in `Client.kv`
        return self._kv

    def lease(self, ttl: float = 30, *, timeout: float = 10) -> AsyncLease:
        """Like `Client.lease`. Await the result, or use `async with client.aio.lease(ttl=10) as lease`."""
        return self.kv.lease(ttl, timeout=timeout)

    def register(self, service: str, address: str, *, ttl: float = 10, name: str | None = None) -> AsyncRegistration:
        """Like `Client.register`. Await the result, or use `async with client.aio.register(service, address)`."""
        from zcluster.coordination.services_aio import AsyncRegistration

        if self._origin is not None:
            return self._origin.register(service, address, ttl=ttl, name=name)
        if self._registrar is None:
            opened = Client(self.systems)
            leaving.forget(opened)
            self._registrar = self._registrar or opened
        return AsyncRegistration(partial(self._registrar.register, service, address, ttl=ttl, name=name))

    async def services(self, service: str) -> AsyncServices:
        """Like `Client.services`. The result's `watch()` is for `async for`."""
        from zcluster.coordination.services_aio import find_services

        return await find_services(self, service)

    @property
    def jobs(self) -> AsyncJobs:
        """Like `Client.jobs`."""
        return _async_jobs_type()(self, self.systems.directory)

    def stream(self, name: str) -> AsyncStream:
        """Like `Client.stream`."""
        from zcluster.streams.aio import AsyncStream

        return AsyncStream(self, name)

    async def streams(self, *, timeout: float = 10) -> list[StreamInfo]:
        """Like `Client.streams`."""
        from zcluster.client.steps import run_async

        return await run_async(None, self.stream_backend.streams(timeout))

    @property
    def stream_backend(self) -> StreamBackend:
        """Like `Client.stream_backend`."""
        return self.systems.streams.stream_backend(lambda: self.kv, blocking=False)

    @property
    def tasks(self) -> AsyncTasks:
        if self._tasks is None:
            if self._origin is not None:
                self._tasks = self._origin.tasks.options(**self._options)
            else:
                opened = self.systems.tasks.open_async_tasks()
                self._tasks = self._tasks or opened
        return self._tasks

    def options(self, **options: Unpack[TaskOptions]) -> AsyncClient:
        """Like `Client.options`."""
        view = AsyncClient(self.systems)
        view._tasks = self.tasks.options(**options)
        view._origin = self
        view._options = dict(options)
        return view

    @overload
    async def submit(self, function: Callable[..., T], /, *args: Any, rerun: bool, **kwargs: Any) -> T: ...
    @overload
    async def submit(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T: ...
    async def submit(self, function: Callable[..., T], /, *args: Any, **kwargs: Any) -> T:
        """Run `function(*args, **kwargs)` on a worker, and return its result or raise its exception."""
        return await self.tasks.submit(function, *args, **kwargs)

    @typed_async_map
    def map(
        self,
        function: Callable[..., T],
        *iterables: Iterable[Any],
        timeout: float | None = None,
        chunksize: int | None = None,
    ) -> AsyncGenerator[T]:
        """Like `Client.map`, for `async for`.

        Inputs may be endless, and `Client.map` says how far each kind is read ahead. A slow consumer can delay
        the remaining tasks, whereas `Client.map` keeps submitting the items of a list.
        """
        return self.tasks.map(function, *iterables, timeout=timeout, chunksize=chunksize)

    def iterate(
        self, function: Callable[..., Iterator[T] | AsyncIterator[T]], /, *args: Any, **kwargs: Any
    ) -> Items[T]:
        """Like `Client.iterate`. The iterator is the same: it also serves `async for`."""
        from zcluster.actors.task_items import iterate

        return iterate(self.tasks.backend, self.tasks.task_options, function, args, kwargs)

    @overload
    async def map_reduce(
        self,
        mapper: Callable[[Any], Iterable[tuple[K, Any]]],
        reducer: Callable[[K, Any], T],
        inputs: Iterable[Any],
        *,
        combine: Callable[[K, Any], Any] | None = None,
        fold: Callable[[Any, Any], Any] | None = None,
        partitions: int | None = None,
        output: Where | None = None,
        scratch: Where | None = None,
        progress: bool = False,
    ) -> MapReduceResult[K, T]: ...

    @overload
    async def map_reduce(
        self,
        mapper: Callable[[Any], Iterable[tuple[K, T]]],
        reducer: Iterable[Any] | None = None,
        inputs: Iterable[Any] | None = None,
        *,
        fold: Callable[[Any, Any], Any],
        partitions: int | None = None,
        output: Where | None = None,
        scratch: Where | None = None,
        progress: bool = False,
    ) -> MapReduceResult[K, T]: ...

    async def map_reduce(
        self,
        mapper: Callable[[Any], Iterable[tuple[K, Any]]],
        reducer: Callable[[K, Any], T] | Iterable[Any] | None = None,
        inputs: Iterable[Any] | None = None,
        *,
        combine: Callable[[K, Any], Any] | None = None,
        fold: Callable[[Any, Any], Any] | None = None,
        partitions: int | None = None,
        output: str | os.PathLike[str] | None = None,
        scratch: str | os.PathLike[str] | None = None,
        progress: bool = False,
    ) -> MapReduceResult[K, T]:
        """Like `Client.map_reduce`. Cancelling the coroutine stops the tasks and removes their files.

        The inputs are read in a thread. The result is the same: iterating over a large one reads local files. A
        function's StopIteration becomes the cause of a RuntimeError.
        """
        from zcluster.mapreduce.aio import drive_in_thread
        from zcluster.mapreduce.client import map_reduce

        def drive(pool: TaskPool) -> MapReduceResult[K, T]:
            return map_reduce(pool, mapper, reducer, inputs, combine, fold, partitions, output, scratch, progress)

        return await drive_in_thread(self.tasks, drive)

    async def actor(self, cls: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> ActorHandle[T]:
        """Like `Client.actor`. The handle is the same: its futures can be awaited."""
        return await self.actors.create(cls, *args, **kwargs)

    @property
    def actors(self) -> AsyncActors:
        """Like `Client.actors`."""
        from zcluster.actors.client import AsyncActors

        return AsyncActors(self.actor_backend, self.tasks.task_options)

    @property
    def actor_backend(self) -> ActorBackend:
        """Like `Client.actor_backend`."""
        return self.systems.tasks.actor_backend(self.tasks)

    def service(self, service: str | type[T], *, timeout: float | None = None) -> ServiceHandle[T]:
        """Like `Client.service`. The handle is the same: its futures can be awaited."""
        from zcluster.services.handle import open_handle

        return open_handle(self.service_backend, service, timeout, self.tasks.task_options)

    @property
    def service_backend(self) -> ServiceBackend:
        """Like `Client.service_backend`."""
        return self.systems.tasks.service_backend(self.systems.store)

    async def scatter(self, value: T) -> T:
        """Like `Client.scatter`."""
        return self.tasks.scatter(value)

    async def gather(self, awaitables: Iterable[Awaitable[T] | Future[T]]) -> list[T]:
        """Return the results in order. As soon as one fails, cancel the others and raise its exception."""
        from zcluster.tasks.client.aio import gather

        return await gather(awaitables)

    def as_completed(
        self, awaitables: Iterable[Awaitable[T] | Future[T]], timeout: float | None = None
    ) -> AsyncGenerator[asyncio.Future[T]]:
        """Yield a finished future for each awaitable as soon as it is done.

        Raises:
            TimeoutError: Not all were done within `timeout` seconds.
        """
        from zcluster.tasks.client.aio import as_completed

        return as_completed(awaitables, timeout)

    async def wait(
        self,
        awaitables: Iterable[Awaitable[T] | Future[T]],
        timeout: float | None = None,
        return_when: str = "ALL_COMPLETED",
    ) -> tuple[set[asyncio.Future[T]], set[asyncio.Future[T]]]:
        """Wait until all are done, or earlier with FIRST_COMPLETED or FIRST_EXCEPTION. Return (done, not done)."""
        from zcluster.tasks.client.aio import wait

        return await wait(awaitables, timeout, return_when)

    def close(self) -> None:
        """End the registrations, unnamed actors and connections of this async client. `Client.close` calls it."""
        if self._registrar is not None:
            self._registrar._close_own_parts()
            self._registrar = None
        if self._origin is None and self._tasks is not None:
            self.systems.tasks.end_actors(self._tasks)
        for part in (self._kv, self._tasks):
            if part is not None and self._origin is None:
                part.close()
        self._kv = self._tasks = None


def connect(
    name: str | os.PathLike[str] | None = None, *, kv: str | os.PathLike[str] | None = None, streams: str | None = None
) -> Client:
    """Return a client of a running cluster, or of PostgreSQL, Dask, Ray, etcd or NATS.

    Inside a task, the default of `name` depends on where the task runs, unless the task has set $ZCLUSTER_NAME itself:

    * In a port, such as `zcluster.multiprocessing`, it is the same as in the program.
    * On a named cluster or a `LocalCluster` it is that cluster, and inside a job the job's own store.
    * In a private `Pool` or `Executor`, tasks and unnamed actors stay on the pool. Keys, streams, jobs, named actors
      and services belong to the cluster that the program's $ZCLUSTER_NAME names, which is opened at their first use.
      Without that variable they belong to the pool, and end with it. But if the cluster "default" exists, they raise
      Conflict instead, because either may be meant.

    Args:
        name: a cluster's name, the path of its directory, or an adapter address such as "dask://host:8786" (see
            docs/several-hosts.md). The default is $ZCLUSTER_NAME, which takes the same forms, or else "default".
        kv: with a Dask or Ray address, the key-value store to use: a PostgreSQL or etcd address, or a cluster's name.
        streams: the address of NATS JetStream, which then holds the streams, such as "nats://host:4222". For an
            address in $ZCLUSTER_NAME, the default is $ZCLUSTER_STREAMS. PostgreSQL holds its own streams, and takes
            neither.

    Raises:
        NotRunning: The cluster does not exist or is stopped.
        InvalidInput: The name is not valid.
        LimitReached: This process has no file descriptors left.
    """
    modules.restore()
    with ExitStack() as on_failure:
        systems = _open_systems(name, kv, streams, on_failure)
        on_failure.pop_all()
    return Client(systems)


def _open_systems(name: Where | None, kv: Where | None, streams: str | None, on_failure: ExitStack) -> Systems:
    """Connect to the systems in the order of their speed, so that a wrong address shows soon: streams, store, tasks."""
    default = default_cluster() if name is None else DefaultCluster("")
    address = default.name if name is None else name
    takes_streams = name is None and streams is None and is_address(address) and not holds_streams(kv or address)
    if takes_streams and not job_store.current():
        streams = os.environ.get(STREAMS_VARIABLE) or None
    stream_system = None
    if streams is not None:
        check_stream_address(streams, kv or address)
        stream_system = _open_external(streams, on_failure)
    if name is None and kv is None and (of_job := job_store.current()):
        systems: Systems = pickle.loads(of_job).systems
        return systems._replace(streams=stream_system or systems.streams)
    adapter = adapter_for(str(address)) if is_address(address) else None
    if adapter is not None and adapter.part == "streams":
        example = f'zcluster.connect(…, streams="{adapter.example}")'
        raise InvalidInput(f"{adapter.name} holds only streams: name it as in {example}")
    store = None
    if kv is not None:
        if adapter is None or adapter.part != "tasks":
            subject = "a cluster" if adapter is None else adapter.name
            raise InvalidInput(f"kv= only goes with a dask:// or ray:// address; leave it out for {subject}")
        store = _open_systems(kv, None, None, on_failure).store
    if (default.pool and default.named) or has_ambiguous_store(default):
        from zcluster.adapters.pool_task import systems_of_pool_task

        main = systems_of_pool_task(default.pool, default.named)
    elif adapter is None:
        main = Systems.only(running_cluster(find_directory(address)))
    else:
        main = Systems.only(_open_external(str(address), on_failure))
    return Systems(store=store or main.store, tasks=main.tasks, streams=stream_system or store or main.streams)


def _open_external(address: str, on_failure: ExitStack) -> System:
    from zcluster.adapters.external import open_system

    fence.check_address(address)
    system = open_system(address)
    on_failure.callback(system.close)
    return system


def new_client(spec: ClusterSpec) -> Client:
    """Create a client of a cluster, without checking that it runs."""
    return Client(Systems.only(cluster_system(spec)))


@cache  # `client.jobs` is evaluated for each enqueue, and an import statement is slow even when the module is loaded
def _jobs_type() -> type[Jobs]:
    from zcluster.jobs.client.blocking import Jobs

    return Jobs


@cache
def _async_jobs_type() -> type[AsyncJobs]:
    from zcluster.jobs.client.aio import AsyncJobs

    return AsyncJobs


def _reconnect(systems: Systems | str, options: dict[str, Any] | None = None) -> Client:
    """Unpickle a client. Older pickles hold a cluster's directory instead of the systems."""
    client = Client(systems) if isinstance(systems, Systems) else connect(Path(systems))
    return client.options(**options) if options else client
