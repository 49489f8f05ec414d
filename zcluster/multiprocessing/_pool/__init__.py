"""`Pool`: `multiprocessing.Pool` on a cluster's workers. Matching the standard pool matters more than speed.

    __init__    the public class: its arguments and states
    requests    the tasks for each of its methods
    batching    many quick calls of an `imap` in one task
    loops       holding the calls of a loop of `apply_async` for a moment, so that they travel together
    shares      the fast path that sends such calls, and the chunks of a repeated small `map`, straight to the runners
    traffic     sending tasks in order, and delivering their `outcomes` to the `results`
    workers     starting and releasing the runners
    private     the private clusters, which consecutive pools reuse

The task client (`tasks.client`) is slow to import, so the modules that need it are imported while the first cluster
starts.
"""

from __future__ import annotations

import atexit
import multiprocessing
import multiprocessing.pool
import os
import warnings
import weakref
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from importlib import import_module
from multiprocessing.context import BaseContext
from multiprocessing.pool import AsyncResult, IMapIterator, MapResult
from multiprocessing.process import BaseProcess
from operator import call, index
from types import FunctionType, MethodType
from typing import TYPE_CHECKING, Any, Final, Self, TypeVar, cast

from zcluster import _keep_release
from zcluster.base.text.notices import notify
from zcluster.errors import Conflict
from zcluster.executor import _check_options, _make_program
from zcluster.multiprocessing._pool.private import PrivateCluster, layout, take_cluster
from zcluster.multiprocessing._pool.results import Callback, CallResult, ChunkResults, ResultIterator
from zcluster.tasks.worker import startup

if TYPE_CHECKING:
    from zcluster.api import Client
    from zcluster.multiprocessing._pool import requests, traffic, workers  # `_import_parts` binds these names

S = TypeVar("S")
T = TypeVar("T")


class Pool(multiprocessing.pool.Pool):
    """Replaces `multiprocessing.Pool`, with its methods, chunks, result objects and exceptions. No call runs twice.

    It differs from the standard pool in the ways listed below. A program that works on the standard pool can have its
    exact results from `zcluster.multiprocessing`, which lists far fewer differences.

    Where the standard pool hangs or fails:

    * A call whose process dies, or that raises SystemExit, fails with WorkerDied, and so does the rest of its chunk.
      The first such loss also prints a notice. If the cluster's worker or router dies or is stopped, calls that had not
      begun may also fail with WorkerDied.
    * A result that cannot be unpickled raises Unpicklable. After an initializer's exception, all calls raise
      InitializerFailed. If a callback raises, the exception is printed, and the result object still becomes ready.
    * Lambdas, local functions and a notebook's functions can be called and passed, but lambdas cannot be returned.

    What a call sees:

    * Calls see the program as it was when the pool was created, also in a replacement worker. But they do see globals
      that are created later, and functions and classes that are redefined. They also see a new function that a factory
      has returned and that is assigned to an existing global.
    * With "spawn" or "forkserver", the workers do not run the script again. So calls also see the effects of the code
      under its `__main__` guard. `Executor`'s limits on unpicklable globals and on the setup of libraries apply. The
      data of modules that are not installed is also copied from the program, so an initializer may find its work
      already done. All workers get the same values from the script's top level, such as a process id or an object with
      a random generator, and a `random.seed` in the script does not affect the workers. Create such values, and set
      seeds, in an initializer.
    * NumPy arrays and `SharedMemory` are passed in the same way as with `Executor`. So a `numpy.memmap` argument
      arrives read-only; pass `numpy.array(values)` for a copy. A global or an initializer's argument shares its file.
    * Without `chunksize`, `imap` sends consecutive quick calls to one worker as a batch. So a call must not wait for
      another call of that `imap`, and the input is read further ahead. `chunksize=1` turns the batching off.
    * After maps whose chunks took under a millisecond, the next map's chunks are assigned to the workers in advance,
      round-robin. If one of these chunks is slow, another worker may begin later chunks before the chunks that are
      queued behind the slow one are reassigned. The same holds for a loop of quick `apply_async` calls.
    * A call in a tight loop of `apply_async` may wait up to 4 ms for the next calls, or until the program asks for a
      result. Callbacks then come in groups, one worker's calls at a time.

    Processes:

    * `terminate` raises SystemExit in running calls instead of sending SIGTERM, so their `finally` blocks run, for a
      second at most. The code after a bare `except` also runs. A worker that exits runs the `atexit` handlers that its
      calls have registered, and kills their background processes.
    * Workers are not children of the program. `active_children()` and `os.times()` may not include them, and Ctrl-C
      reaches only the program. Without "fork", signals that the program ignores are not ignored in the workers.
    * A forked worker inherits about 400 MB of unused address space, which counts against `RLIMIT_AS`.
    * Some values that globals had when the pool was created are kept alive until the pool ends: lists, tuples,
      dictionaries, functions, and objects that the workers share, such as locks.
    * A worker is replaced only when a call needs it. More than 64 workers are divided among at most nine nodes of equal
      size, so the pool may have fewer workers than requested, and then prints a notice.
    * A private cluster keeps running for three seconds after its pool has ended, so that the next pool can reuse it.
      Pools that use the same cluster share its store and, without "fork", its hash seed.
    * Output is written line by line, and log records go to the program's handlers. With `cluster`, or if `sys.stdout`
      was replaced before the pool was created, lines go to the program's current stream. Printed lines are never
      dropped: on a private cluster, the call waits for the reader.
    * Of the private attributes, `_processes`, `_state`, `_cache` and the length of `_pool` work. The `istarmap` recipe
      needs others, and fails; instead, give `imap` a lambda that unpacks the arguments.

    Args:
        processes: the number of workers. With `cluster`, it only limits how many calls run at once. A limit below the
            cluster's number of workers prints a notice, and makes quick calls much slower than with the standard pool.
        context: by default that of `multiprocessing`. With "fork", the workers are forks of the program.
        cluster: the name of a running cluster, or a client. None uses a private cluster.
        track_changes: with True, calls see the program as it is at their submission, as with `Executor`.
        import_script: with True, the workers of "spawn" and "forkserver" are the standard library's own processes,
            which import the script, as in `zcluster.multiprocessing`. The option changes nothing with "fork", or
            without a script, as in a notebook.

    Raises:
        ValueError: `processes` or `maxtasksperchild` is below 1, or both `track_changes` and `import_script` are True.
        NotRunning: The cluster does not exist or is not running.
        NotSupported: The cluster has no workers, or is a Dask or Ray cluster.
        Conflict: The cluster runs another release, or another version of Python.
        Unpicklable: Without "fork", the initializer or its arguments cannot be pickled.
    """

    _state = "INIT"
    _is_port = False

    def __init__(
        self,
        processes: int | None = None,
        initializer: Callable[..., object] | None = None,
        initargs: Iterable[Any] = (),
        maxtasksperchild: int | None = None,
        context: BaseContext | None = None,
        *,
        cluster: str | os.PathLike[str] | Client | None = None,
        track_changes: bool = False,
        import_script: bool = False,
    ) -> None:
        self._ctx = context or multiprocessing.get_context()
        forks = self._ctx.get_start_method() == "fork"
        if processes is None and cluster is None:
            processes = getattr(os, "process_cpu_count", os.cpu_count)() or 1
        _check_arguments(processes, initializer, maxtasksperchild)
        _check_options(None, None, track_changes, import_script)
        _check_process()
        imports = import_script and (self._is_port or not forks) and startup.has_script()
        if imports and not forks:
            startup.check_guard()
        self._cache: dict[int, object] = {}  # each result object stays here until it is ready
        self._maxtasksperchild = maxtasksperchild
        self._tracks_changes = track_changes
        place = _private_cluster(index(processes or 0), forks, imports) if cluster is None else cluster
        _import_parts(imports)
        self._workers = workers.Workers(place)
        try:
            if not initializer:
                initargs = ()
            calls_max = maxtasksperchild and int(maxtasksperchild)
            new_process = partial(_new_process, weakref.proxy(self), self._ctx)
            if imports:
                method = self._ctx.get_start_method()
                self._workers.spawn(method, new_process, (initializer, tuple(initargs)), calls_max, processes)
            else:
                program = _make_program(initializer, tuple(initargs), calls_max, True, track_changes)
                assert program is not None
                self._workers.start(program, processes, forks, new_process)
                if initializer is not None:
                    self._workers.run_initializer()
        except BaseException:
            self._workers.release()
            raise
        self._traffic = self._workers.traffic
        self._traffic.may_share = not maxtasksperchild
        self._processes = processes or self._workers.count
        self._pool: list[Any] = [_UnknownProcess()] * self._processes  # some programs call `len(pool._pool)`
        if self._workers.spawner is not None and len(self._workers.spawner.processes) == self._processes:
            self._pool = self._workers.spawner.processes
        self._state = "RUN"
        weakref.finalize(self, self._workers.abandon).atexit = False

    def _check_running(self) -> None:
        if self._state != "RUN":
            raise ValueError("Pool not running")
        if self._workers.owner != os.getpid():
            raise ValueError("this Pool belongs to the parent process; create another one here")

    def _function(self, func: Callable[..., Any]) -> traffic.PoolFunction:
        """Check that the pool is running, and wrap `func` for sending.

        A plain function is pickled now. Any other callable may carry much data, so, like arguments, it is pickled only
        when its first task is sent, unless `track_changes` is set.
        """
        self._check_running()
        function = traffic.PoolFunction(func, self._traffic.program)
        if type(func) is FunctionType or self._tracks_changes:
            function.try_to_prepare()
        return function

    def apply(self, func: Callable[..., T], args: Iterable[Any] = (), kwds: Mapping[str, Any] = {}) -> T:
        """Make one call, and return its result."""
        # `apply_async` was overridden, and the standard pool's `apply` would call the override.
        if getattr(self.apply_async, "__func__", None) is not _OWN_APPLY_ASYNC:
            return self.apply_async(func, args, kwds).get()
        result = self.__apply(func, args, kwds, None, None, not self._maxtasksperchild)
        self._traffic.attend(result)
        return cast("T", result.get())

    def apply_async(
        self,
        func: Callable[..., T],
        args: Iterable[Any] = (),
        kwds: Mapping[str, Any] = {},
        callback: Callable[[T], object] | None = None,
        error_callback: Callable[[BaseException], object] | None = None,
    ) -> AsyncResult[T]:
        """Submit one call. The callbacks of a pool run one at a time, in one thread."""
        return self.__apply(func, args, kwds, callback, error_callback, False)

    def __apply(
        self, func: Any, args: Any, kwds: Any, callback: Callback, error_callback: Callback, is_awaited: bool
    ) -> CallResult:
        # The data of a partial or a bound method is sent faster as an argument than as the function.
        if type(func) in (partial, MethodType) and type(args) in (tuple, list):
            args = (func, *args)
            func = call
        self._check_running()
        function = self._traffic.function_of_call(func, self._function)
        result = CallResult(self, callback, error_callback)
        requests.apply(self._traffic, function, args, kwds, result, is_awaited)
        return result

    def map(self, func: Callable[[S], T], iterable: Iterable[S], chunksize: int | None = None) -> list[T]:
        """Return the results in order.

        The calls of a chunk are pickled together, so they share any common argument objects. A chunk stops at its first
        exception.
        """
        return self._map(func, iterable, False, chunksize, None).get()

    def starmap(
        self, func: Callable[..., T], iterable: Iterable[Iterable[Any]], chunksize: int | None = None
    ) -> list[T]:
        """Like `map`, but each item holds the arguments of a call."""
        return self._map(func, iterable, True, chunksize, None).get()

    def map_async(
        self,
        func: Callable[[S], T],
        iterable: Iterable[S],
        chunksize: int | None = None,
        callback: Callable[[list[T]], object] | None = None,
        error_callback: Callable[[BaseException], object] | None = None,
    ) -> MapResult[T]:
        """Like `map`, without waiting."""
        return self._map(func, iterable, False, chunksize, (callback, error_callback))

    def starmap_async(
        self,
        func: Callable[..., T],
        iterable: Iterable[Iterable[Any]],
        chunksize: int | None = None,
        callback: Callable[[list[T]], object] | None = None,
        error_callback: Callable[[BaseException], object] | None = None,
    ) -> MapResult[T]:
        """Like `starmap`, without waiting."""
        return self._map(func, iterable, True, chunksize, (callback, error_callback))

    def _map(
        self,
        func: Callable[..., T],
        iterable: Any,
        are_tuples: bool,
        chunksize: int | None,
        callbacks: tuple[Callback, Callback] | None,
    ) -> MapResult[T]:
        """Submit a map. `callbacks` is None if the caller waits for it."""
        function = self._function(func)
        if not hasattr(iterable, "__len__"):
            iterable = list(iterable)
        length = len(iterable)
        if chunksize is None or not length:
            chunksize = -(-length // (4 * self._processes))
        elif chunksize < 1:
            notify(f"chunksize is {chunksize}, so the map makes no call, as in the standard pool. Pass 1 or more")
        result = ChunkResults(self, length, chunksize, *callbacks or (None, None))
        is_awaited = callbacks is None
        request = requests.map_chunks(self._traffic, function, iterable, are_tuples, result, is_awaited)
        self._traffic.submit(request, requests.is_lazy(iterable, is_awaited))
        self._traffic.attend(result)
        return result

    def imap(
        self,
        func: Callable[[S], T],
        iterable: Iterable[S],
        chunksize: int | None = None,
        *,
        buffersize: int | None = None,
    ) -> IMapIterator[T]:
        """Return an iterator of the results, in order. A thread reads the input even if no result is consumed.

        Args:
            chunksize: the number of calls in a task. By default, quick calls are sent in batches, but each call still
                has its own result or exception.
            buffersize: read at most this many items ahead of the consumed results, or one chunk if that is more. `join`
                lifts the limit. With `buffersize`, calls that are submitted after this `imap` may start before its
                calls.
        """
        return self._imap(func, iterable, chunksize, buffersize, is_ordered=True)

    def imap_unordered(
        self,
        func: Callable[[S], T],
        iterable: Iterable[S],
        chunksize: int | None = None,
        *,
        buffersize: int | None = None,
    ) -> IMapIterator[T]:
        """Like `imap`, but in the order in which the results arrive."""
        return self._imap(func, iterable, chunksize, buffersize, is_ordered=False)

    def _imap(
        self, func: Callable[[S], T], items: Iterable[S], chunksize: int | None, limit: int | None, is_ordered: bool
    ) -> IMapIterator[T]:
        function = self._function(func)
        if chunksize is not None and chunksize < 1:
            raise ValueError(f"Chunksize must be 1+, not {chunksize!r}")
        if limit is not None and index(limit) < 1:
            raise ValueError(f"buffersize must be 1 or more, not {limit!r}")
        if chunksize is None and (self._maxtasksperchild or not self._traffic.may_batch()):
            chunksize = 1
        results = ResultIterator(self, is_ordered)
        request = requests.imap(self._traffic, function, items, chunksize, results, limit)
        if limit:
            request = requests.beside_the_line(self._traffic, request)
        self._traffic.submit(request, is_lazy=True)
        if chunksize in (None, 1):
            return results
        return cast("IMapIterator[T]", (result for chunk in results for result in chunk))  # as the standard pool does

    def close(self) -> None:
        """Accept no more calls. The workers are released when the last call has ended."""
        if self._state == "RUN":
            self._state = "CLOSE"
            self._workers.close()

    def terminate(self) -> None:
        """Stop this pool's calls, and wait for a running callback. Unfinished results never become ready."""
        self._state = "TERMINATE"
        self._workers.terminate()

    def join(self) -> None:
        """After `close` or `terminate`, wait until the workers are released.

        Raises:
            ValueError: The pool is still running.
        """
        if self._state == "RUN":
            raise ValueError("Pool is still running")
        self._workers.join()

    def _repopulate_pool(self) -> None:
        """Do nothing, because workers are replaced without this method.

        The inherited method would fail, since it needs the standard pool's queues.
        """

    def __enter__(self) -> Self:
        self._check_running()
        return self

    def __repr__(self) -> str:
        return f"<zcluster.Pool state={self._state} pool_size={getattr(self, '_processes', 0)}>"


_OWN_APPLY_ASYNC: Final = Pool.apply_async


class ImportingPool(Pool):
    """`zcluster.multiprocessing.pool.Pool`: `import_script` is True by default, and holds with "fork" too."""

    _is_port = True

    def __init__(
        self,
        processes: int | None = None,
        initializer: Callable[..., object] | None = None,
        initargs: Iterable[Any] = (),
        maxtasksperchild: int | None = None,
        context: BaseContext | None = None,
        *,
        cluster: str | os.PathLike[str] | Client | None = None,
        track_changes: bool = False,
        import_script: bool = True,
    ) -> None:
        _keep_release()  # not done at import: each worker may import this class, and needs no snapshot of the sources
        standard = processes, initializer, initargs, maxtasksperchild, context
        super().__init__(*standard, cluster=cluster, track_changes=track_changes, import_script=import_script)


class _UnknownProcess:
    """A placeholder for a worker process in `Pool._pool`."""

    def __getattr__(self, name: str) -> Any:
        raise AttributeError(
            f"the items of zcluster.Pool._pool have no {name!r}, because workers are not children of the program. "
            "Let an initializer report os.getpid(), or catch WorkerDied"
        )


def _import_parts(imports_script: bool) -> None:
    import_module("zcluster.multiprocessing._pool.requests")
    import_module("zcluster.multiprocessing._pool.workers")
    if imports_script:
        return
    import_module("zcluster.tasks.shipping.untracked")
    # Every other pool needs this module and cloudpickle.
    import_module("zcluster.tasks.shipping.pickling.multiprocessing")
    import_module("cloudpickle")
    # Otherwise each fork of the program would have to import these modules.
    import_module("zcluster.tasks.worker.zygote").import_for_runners()


def _open_pools() -> set[workers.Workers]:
    if "workers" not in globals():  # `_import_parts` has not run, so no pool was created
        return set()
    return workers.open_pools.copy()


@atexit.register
def _terminate_all() -> None:
    """Terminate all pools at exit without waiting for their calls, as the standard pool does.

    `atexit` handlers that the program registers after importing this module run before this one.
    """
    for one in _open_pools():
        try:
            one.terminate()
        except Conflict as error:  # no caller is left to take it
            notify(str(error))


def _check_arguments(processes: int | None, initializer: object, maxtasksperchild: object) -> None:
    """Raise the same errors for invalid arguments as the standard pool does."""
    if processes is not None and processes < 1:
        raise ValueError("Number of processes must be at least 1")
    if maxtasksperchild is not None and (not isinstance(maxtasksperchild, int) or maxtasksperchild <= 0):
        raise ValueError("maxtasksperchild must be a positive int or None")
    if initializer is not None and not callable(initializer):
        raise TypeError("initializer must be a callable")


def _check_process() -> None:
    """Refuse to create a pool in a daemonic process or a starting worker, as the standard pool does.

    Otherwise each worker of the new pool might create yet another pool.
    """
    if multiprocessing.current_process().daemon:
        raise AssertionError("daemonic processes are not allowed to have children")
    if startup.is_template and not startup.worker_name:
        raise RuntimeError("a starting worker imports a module that creates a Pool. Create the pool in a function")


def _private_cluster(processes: int, forks: bool, imports_script: bool) -> PrivateCluster:
    nodes, each = layout(processes)
    if nodes * each < processes:
        notify(f"the pool has {nodes * each} workers instead of {processes}: {nodes} equal nodes of {each}")
    for earlier in _open_pools():  # a pool that was closed or dropped without `join` may be about to free its cluster
        earlier.wait_if_leaving()
    cluster = take_cluster(processes, needs_zygote=not (forks or imports_script))
    try:
        _import_parts(imports_script)
    except BaseException:
        cluster.close()
        raise
    return cluster


def _new_process(pool: Any, context: Any, **target: Any) -> Any:
    """Return the `Process` that the standard pool would start next. A subclass or a context may choose its class.

    Without `target`, the process is never started, and a runner only copies its attributes, such as its name.
    """
    try:
        process = pool.Process(context, **target)
    except ReferenceError:  # the pool has been collected
        process = context.Process(**target)
    process.name = process.name.replace("Process", "PoolWorker")
    process.daemon = True
    if not target and getattr(type(process), "run", None) is not BaseProcess.run:
        text = f"the pool's workers do not call {type(process).__name__}.run; move its code to an initializer"
        warnings.warn(text, RuntimeWarning, stacklevel=1)
    return process
