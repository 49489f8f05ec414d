"""`Pool`: the methods of `multiprocessing.Pool`. Matching the standard pool matters more than speed.

    __init__      the public classes: their arguments and states
    feeding       the tasks for each method, and the input thread
    results       the result objects, and the thread of the callbacks
    line          such a thread
    backend       what runs the tasks, which is one of the next two
    on_engine     a port's: the direct engine
    on_executor   all others: the cluster of an `Executor`
    sending       the tasks and outcomes on such a cluster
    private       the private clusters, which consecutive pools reuse

A port must start as quickly as the standard pool, so `on_executor` is imported only if it is needed.
"""

from __future__ import annotations

import multiprocessing
import multiprocessing.pool
import os
import sys
import threading
import warnings
import weakref
from functools import partial
from multiprocessing import util
from multiprocessing.process import BaseProcess
from operator import index

from zcluster.base.text.notices import notify
from zcluster.host.guest.modules import has_script
from zcluster.multiprocessing._pool.feeding import Feeder
from zcluster.multiprocessing._pool.results import Callbacks, CallResult, ChunkResults, ResultIterator

TYPE_CHECKING = False  # type checkers treat it as true; importing `typing` takes longer than this package
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping
    from multiprocessing.context import BaseContext
    from multiprocessing.pool import AsyncResult, IMapIterator, MapResult
    from typing import Any, TypeVar

    from zcluster.api import Client
    from zcluster.multiprocessing._pool.backend import Backend
    from zcluster.multiprocessing._pool.results import Callback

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
    * Quick calls are assigned to the workers in advance, round-robin. If one of them is slow, another worker may begin
      later calls before those that are queued behind the slow one are reassigned.
    * A call in a tight loop of `apply_async`, or of a quick `imap`, may wait up to 4 ms for the next calls.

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
    _is_exiting = staticmethod(sys.is_finalizing)  # a finalizer may end a pool after this module's globals are gone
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
        if processes is None and cluster is None:
            processes = os.process_cpu_count() or 1
        _check_arguments(processes, initializer, maxtasksperchild)
        self._cache: dict[int, object] = {}  # each result object stays here until it is ready
        self._maxtasksperchild = maxtasksperchild
        self._callbacks, self._feeder, self._owner = Callbacks("zcluster-pool-results"), Feeder(), os.getpid()
        new_process = partial(_new_process, weakref.proxy(self), self._ctx)
        setup = initializer, tuple(initargs) if initializer else (), maxtasksperchild and int(maxtasksperchild)
        imports = import_script and (self._is_port or self._ctx.get_start_method() != "fork") and has_script()
        backend: Backend
        if self._is_port and imports and (cluster, track_changes, import_script) == (None, False, True):
            from zcluster.multiprocessing._pool.on_engine import EngineBackend

            self._initializer, self._initargs = initializer, initargs
            backend = EngineBackend(index(processes or 0), new_process, setup, self._feeder.wake)
        else:
            from zcluster import _keep_release

            _keep_release()
            from zcluster.executor import _check_options
            from zcluster.multiprocessing._pool.on_executor import ExecutorBackend

            _check_options(None, None, track_changes, import_script)
            where: dict[str, Any] = {"cluster": cluster, "track_changes": track_changes, "imports": imports}
            backend = ExecutorBackend(processes, self._ctx, new_process, *setup, self._feeder.wake, **where)
        self._feeder.backend = backend
        self._processes, self._pool = processes or backend.count, backend.processes
        self._finalizer = util.Finalize(self, _finalize, (self._feeder, self._callbacks), exitpriority=15)
        self._state = "RUN"

    def _check_running(self) -> None:
        if self._state != "RUN":
            raise ValueError("Pool not running")
        if self._owner != os.getpid():
            raise ValueError("this Pool belongs to the parent process; create another one here")

    def apply_async(
        self,
        func: Callable[..., T],
        args: Iterable[Any] = (),
        kwds: Mapping[str, Any] = {},
        callback: Callable[[T], object] | None = None,
        error_callback: Callable[[BaseException], object] | None = None,
    ) -> AsyncResult[T]:
        """Submit one call. The callbacks of a pool run one at a time, in one thread."""
        self._check_running()
        result = CallResult(self, callback, error_callback)
        self._feeder.apply(result, func, args, kwds)
        return result

    def _map_async(
        self,
        func: Callable[..., T],
        iterable: Any,
        mapper: object,
        chunksize: int | None = None,
        callback: Callback = None,
        error_callback: Callback = None,
    ) -> MapResult[T]:
        """Submit a map, for the inherited `map`, `starmap` and their `_async` forms."""
        self._check_running()
        if not hasattr(iterable, "__len__"):
            iterable = list(iterable)
        length = len(iterable)
        if chunksize is None or not length:
            chunksize = -(-length // (4 * self._processes))
        elif chunksize < 1:
            notify(f"chunksize is {chunksize}, so the map makes no call, as in the standard pool. Pass 1 or more")
        result = ChunkResults(self, length, chunksize, callback, error_callback)
        if not result.ready():
            self._feeder.map(result, func, iterable, mapper is vars(multiprocessing.pool)["starmapstar"])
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
            chunksize: the number of calls in a task. In a port, quick calls need none.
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
        self._check_running()
        if chunksize is not None and chunksize < 1:
            raise ValueError(f"Chunksize must be 1+, not {chunksize!r}")
        if limit is not None and index(limit) < 1:
            raise ValueError(f"buffersize must be 1 or more, not {limit!r}")
        results, size = ResultIterator(self, is_ordered), chunksize or 1
        self._feeder.imap(results, func, items, size, limit and max(1, limit // size))
        if size == 1:
            return results
        return (result for chunk in results for result in chunk)  # type: ignore[return-value]  # as in the standard

    def close(self) -> None:
        """Accept no more calls. The workers are released when the last call has ended."""
        if self._state == "RUN":
            self._state = "CLOSE"
            if not self._is_exiting() and self._owner == os.getpid():
                self._feeder.close()

    def terminate(self) -> None:
        """Stop this pool's calls, and wait for a running callback. Unfinished results never become ready."""
        self._state = "TERMINATE"
        if not self._is_exiting() and self._finalizer.still_active() and self._owner == os.getpid():
            self._finalizer.cancel()
            _terminate(self._feeder, self._callbacks)

    def join(self) -> None:
        """After `close` or `terminate`, wait until the workers are released.

        Raises:
            ValueError: The pool is still running.
            RuntimeError: A callback has called this.
        """
        if self._state == "RUN":
            raise ValueError("Pool is still running")
        if self._is_exiting():
            return
        if self._callbacks.thread is threading.current_thread():
            raise RuntimeError("a callback cannot join its own pool")
        if self._owner == os.getpid():
            self._feeder.join()
            self._feeder.backend.join()
            self._callbacks.join()

    def _repopulate_pool(self) -> None:
        """Do nothing, because workers are replaced without this method, which needs the standard pool's queues."""

    def __repr__(self) -> str:
        return f"<zcluster.Pool state={self._state} pool_size={getattr(self, '_processes', 0)}>"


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
        standard = processes, initializer, initargs, maxtasksperchild, context
        super().__init__(*standard, cluster=cluster, track_changes=track_changes, import_script=import_script)


def _terminate(feeder: Feeder, callbacks: Callbacks) -> None:
    callbacks.is_stopped = True
    feeder.stop()
    try:
        feeder.backend.terminate()
    finally:
        feeder.join()
        callbacks.join()


def _finalize(feeder: Feeder, callbacks: Callbacks) -> None:
    """End a pool that is collected, or that is left at exit. As in the standard pool, its calls are stopped."""
    if not util.is_exiting():
        feeder.stop()
        feeder.backend.abandon()
        callbacks.end()
        return
    try:
        _terminate(feeder, callbacks)
    except Exception as error:  # such as a Conflict, and no caller is left to take it
        notify(str(error))


def _check_arguments(processes: int | None, initializer: object, maxtasksperchild: object) -> None:
    """Raise the same errors for invalid arguments as the standard pool does."""
    if processes is not None and processes < 1:
        raise ValueError("Number of processes must be at least 1")
    if maxtasksperchild is not None and (not isinstance(maxtasksperchild, int) or maxtasksperchild <= 0):
        raise ValueError("maxtasksperchild must be a positive int or None")
    if initializer is not None and not callable(initializer):
        raise TypeError("initializer must be a callable")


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
