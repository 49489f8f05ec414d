"""`Executor`: a drop-in for `concurrent.futures.Executor` whose workers are a cluster's.

With a name it uses a running cluster; without one it owns a private cluster of one node and `max_workers` workers,
which ends with it. In a worker process that cluster starts with the first call, because workers import modules that
create an executor and never use it there. The class lives here, above the facade, because it may start a cluster.

What was submitted is finished, as with every executor, also when nobody waits for it: after `shutdown(wait=False)`,
when the executor is forgotten, and when the program comes to its end. Only Ctrl-C ends the program at once.
"""

from __future__ import annotations

import concurrent.futures
import os
import sys
import threading
import warnings
import weakref
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from copy import copy
from functools import cached_property
from operator import index
from types import TracebackType
from typing import TYPE_CHECKING, Any, ParamSpec, SupportsIndex, TypeVar, Unpack, cast, overload

from zcluster.admin.local import LocalCluster
from zcluster.api import Client, MapOptions, TaskOptions, connect
from zcluster.config import WORKERS_MAX, ClusterSpec
from zcluster.errors import Closed, InvalidInput, NotSupported, Unpicklable, WrongType
from zcluster.system.processors import usable_processors
from zcluster.tasks.client.futures import TaskFuture
from zcluster.tasks.client.map import check_arguments
from zcluster.tasks.client.pool import TaskPool
from zcluster.tasks.client.submitting_map import submitting_map
from zcluster.tasks.protocol import Options
from zcluster.tasks.shipping.program import Program
from zcluster.tasks.worker import runner
from zcluster.tasks.worker.fork_server import ForkServer, wants_fork

if TYPE_CHECKING:
    from zcluster.adapters.tasks import EnginePool

P = ParamSpec("P")
T = TypeVar("T")
A = TypeVar("A")
B = TypeVar("B")
C = TypeVar("C")
D = TypeVar("D")

_TOO_MANY = (
    "max_workers is {}, but a private cluster has {} workers at most. For more, start a cluster of several nodes "
    "(zcluster up --nodes N --workers W) and pass its name"
)


class Executor(concurrent.futures.Executor):
    """Runs calls on a cluster's workers, at least once each. Takes what ProcessPoolExecutor takes.

    Args:
        name: of a running cluster, or whatever else `connect` takes; None starts a private cluster. Or a client, whose
            workers and options are used then. Or `max_workers`.
        mp_context: with `multiprocessing.get_context("fork")` tasks run in forks of the program as it is now; with any
            other, or none, in clean processes.
        initializer: called with `initargs` in each process that runs these calls, before the first of them.
        max_workers: of the private cluster, which has WORKERS_MAX at most; default: one per processor that the
            affinity mask and the cgroup quota allow.
        max_tasks_per_child: a process makes room for a new one after so many calls.
    Raises: NotRunning, InvalidInput.
    """

    def __init__(
        self,
        name: str | os.PathLike[str] | Client | SupportsIndex | None = None,
        mp_context: object = None,
        initializer: Callable[..., object] | None = None,
        initargs: tuple[Any, ...] = (),
        *,
        max_workers: SupportsIndex | None = None,
        max_tasks_per_child: int | None = None,
    ) -> None:
        self._prepares = initializer, tuple(initargs), max_tasks_per_child
        program = self._choose_program(_make_program(*self._prepares, wants_fork(mp_context)))
        if name is not None and not isinstance(name, (str, os.PathLike, Client)):
            if max_workers is not None:
                raise InvalidInput(f"max_workers is given twice: {name!r} and {max_workers!r}")
            name, max_workers = None, name
        self._shut = False
        self._origin: Executor | None = None  # whose workers these are
        if name is None:
            self._max_workers = _worker_count(max_workers)  # other libraries ask for it
        elif max_workers is not None:
            raise InvalidInput("max_workers is for a private cluster; a named one has the workers it has")
        # First, so that the fork has none of the threads and connections that follow.
        fork_server = ForkServer(program) if program is not None and wants_fork(mp_context) else None
        try:
            pool = None
            if name is not None:
                pool, self._max_workers = _open_pool(name, program)
            self._resources = _Resources(pool, program, self._max_workers, fork_server)
            self._forgotten = weakref.finalize(self, self._resources.finish_later)
            self._forgotten.atexit = False
            if name is not None or not _in_worker():
                self._pool.get_ready()
        except BaseException:
            if fork_server is not None:
                fork_server.close()
            raise

    def _choose_program(self, usual: Program | None) -> Program | None:
        """For the joblib backend, whose workers are set up differently."""
        return usual

    @cached_property
    def _pool(self) -> TaskPool:
        return self._resources.open()

    def submit(self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> TaskFuture[T]:
        """As in concurrent.futures: every keyword is the function's, `rerun` too; what cannot be pickled is said by
        the future, so that a loop of submits goes on."""
        if self._shut or self._origin is not None or _program_ends:
            self._check_open()
        try:
            return self._pool.submit_call(fn, args, kwargs)
        except Unpicklable as error:
            return self._pool.fail(error)

    def _check_open(self) -> None:
        # These are the errors that code written for concurrent.futures expects.
        if self._shut or (self._origin is not None and self._origin._shut):
            raise RuntimeError("cannot schedule new futures after shutdown")
        if _program_ends:
            raise RuntimeError("cannot schedule new futures after interpreter shutdown")

    @overload  # type: ignore[override]  # stricter than the base class, which accepts any argument types
    def map(self, fn: Callable[[A], T], first: Iterable[A], /, **options: Unpack[MapOptions]) -> Iterator[T]: ...
    @overload
    def map(
        self, fn: Callable[[A, B], T], first: Iterable[A], second: Iterable[B], /, **options: Unpack[MapOptions]
    ) -> Iterator[T]: ...
    @overload
    def map(
        self,
        fn: Callable[[A, B, C], T],
        first: Iterable[A],
        second: Iterable[B],
        third: Iterable[C],
        /,
        **options: Unpack[MapOptions],
    ) -> Iterator[T]: ...
    @overload
    def map(
        self,
        fn: Callable[[A, B, C, D], T],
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
        fn: Callable[..., T],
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
        fn: Callable[..., T],
        *iterables: Iterable[Any],
        timeout: float | None = None,
        chunksize: int | None = None,
        buffersize: int | None = None,
        progress: bool = False,
    ) -> Iterator[T]:
        """As in concurrent.futures: every call is made, whether or not somebody takes the results.

        Args:
            timeout: seconds from now for all results; then TimeoutError is raised.
            chunksize: calls in one task; None: chosen by the time they take. Each call has its own arguments anyway.
            buffersize: read at most so many items ahead of the results that were taken; None: all of them, now.
            progress: show a progress bar while results are taken.
        """
        self._check_open()
        if not iterables:
            return iter(())
        check_arguments(iterables, chunksize, buffersize)
        _, _, calls_per_process = self._prepares
        if calls_per_process is not None:
            chunksize = 1  # a worker counts tasks
        if getattr(self.submit, "__func__", None) is not _OWN_SUBMIT:
            return submitting_map(self.submit, fn, iterables, timeout, chunksize or 1, buffersize, progress)
        return self._pool.map(
            fn,
            *iterables,
            timeout=timeout,
            chunksize=chunksize,
            buffersize=buffersize,
            every=True,
            progress=progress,
        )

    def scatter(self, value: T) -> T:
        """As `Client.scatter`."""
        self._check_open()
        return self._pool.scatter(value)

    def cancel(self, running: bool = False) -> None:
        """Cancel all calls that have not been started, or with `running` all."""
        self._resources.cancel(running)

    def options(self, **options: Unpack[TaskOptions]) -> Executor:
        """The same executor with other options for its calls: `executor.options(timeout=5, retries=2).submit(...)`.

        See `Client.options`. Only the executor itself releases the workers.
        """
        self._check_open()
        found = copy(self)
        found._pool = self._pool.options(**options)
        found._origin = self._origin or self
        return found

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """No more submits; the workers are released when all calls are done.

        Args:
            wait: return when that is so.
            cancel_futures: cancel the calls that have not been started.
        """
        self._shut = True
        if cancel_futures:
            self._resources.cancel()
        if self._origin is not None:
            if wait:
                self._resources.open().finish()
            return
        self._forgotten.detach()
        if wait:
            self._resources.finish()
        else:
            self._resources.finish_later()

    def terminate_workers(self) -> None:
        """Shut down at once: cancel all calls, the running ones too."""
        self._shut = True
        self._forgotten.detach()
        with suppress(Closed):
            self._resources.cancel(running=True)
        self._resources.end()

    kill_workers = terminate_workers

    def __reduce__(self) -> tuple[Callable[..., Executor], tuple[Any, ...]]:
        """In another process: an executor of its own for the same workers."""
        where = self._pool.spec.directory if type(self._pool) is TaskPool else cast("EnginePool", self._pool).address
        return _reopen, (where, *self._prepares, self._pool.chosen)

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Pending calls finish first, unless it was Ctrl-C that ended the block."""
        if kind is not None and issubclass(kind, KeyboardInterrupt):
            self._shut = True
            self._forgotten.detach()
            self._resources.interrupt()
        else:
            self.shutdown()


_OWN_SUBMIT = Executor.submit


def _reopen(
    directory: str,
    initializer: Callable[..., object] | None,
    initargs: tuple[Any, ...],
    tasks_max: int | None,
    chosen: Options,
) -> Executor:
    found = Executor(directory, None, initializer, initargs, max_tasks_per_child=tasks_max)
    found._pool.chosen = chosen
    return found


def _size(spec: ClusterSpec) -> int:
    return len(spec.nodes) * spec.settings.workers


def _open_pool(name: str | os.PathLike[str] | Client, program: Program | None) -> tuple[TaskPool, int]:
    """Returns: a pool of its own for the workers of a cluster or another engine, and how many these are."""
    client = name if isinstance(name, Client) else connect(name)
    theirs = client.pool
    if type(theirs) is not TaskPool:  # another engine's
        engine = cast("EnginePool", theirs).engine
        if program is not None:
            if client is not name:
                client.close()
            raise NotSupported(
                f"{engine.name} has no initializer, max_tasks_per_child or fork context: prepare in the task"
            )
        return (theirs.options() if client is name else theirs), engine.workers()
    pool = TaskPool(client.spec, program)
    pool.chosen = theirs.chosen
    return pool, _size(client.spec)


def count_workers(name: str | os.PathLike[str]) -> int:
    """The number of workers of a running cluster or of another engine. Raises: NotRunning."""
    with connect(name) as client:
        return _open_pool(client, None)[1]


def _in_worker() -> bool:
    """Whether this process runs tasks, imports modules for one that will, or is a child of `multiprocessing`."""
    if runner.inside or "ZCLUSTER_PROCESS" in os.environ:
        return True
    process = sys.modules.get("multiprocessing.process")
    return process is not None and bool(process.parent_process() or hasattr(process.current_process(), "_inheriting"))


def _worker_count(wanted: SupportsIndex | None) -> int:
    if wanted is None:
        return min(WORKERS_MAX, usable_processors())
    with suppress(TypeError):
        if not isinstance(wanted, bool) and index(wanted) >= 1:
            if index(wanted) > WORKERS_MAX:
                warnings.warn(_TOO_MANY.format(index(wanted), WORKERS_MAX), RuntimeWarning, stacklevel=3)
            return min(WORKERS_MAX, index(wanted))
    raise InvalidInput(f"max_workers must be a whole number greater than 0, not {wanted!r}")


def _make_program(
    initializer: Callable[..., object] | None, initargs: tuple[Any, ...], tasks_max: int | None, fork: bool
) -> Program | None:
    """None: the one of this process will do. Raises: WrongType, InvalidInput."""
    if initializer is not None and not callable(initializer):
        raise WrongType(f"initializer must be a function, not {initializer!r}")
    if tasks_max is not None and type(tasks_max) is not int:
        raise WrongType(f"max_tasks_per_child must be a whole number, not {tasks_max!r}")
    if tasks_max is not None and tasks_max < 1:
        raise InvalidInput("max_tasks_per_child must be at least 1")
    if initializer is None and tasks_max is None and not fork:
        return None
    return Program(initializer=initializer, initargs=tuple(initargs), tasks_max=tasks_max)


class _Resources:
    """What an executor's calls need: kept until all are done, also without the executor.

    Args:
        pool: of a running cluster. None: `open` starts a private cluster with `workers` workers for `program`.
    """

    def __init__(
        self, pool: TaskPool | None, program: Program | None, workers: int, fork_server: ForkServer | None
    ) -> None:
        self._pool = pool
        self._program = program
        self._workers = workers
        self._cluster: LocalCluster | None = None
        self._opening = threading.Lock()
        self._fork_server = fork_server
        if pool is not None or fork_server is not None:
            _in_use.add(self)

    def open(self) -> TaskPool:
        if self._pool is None:
            with self._opening:
                if self._pool is None:
                    self._cluster = LocalCluster(nodes=1, workers=self._workers)
                    self._pool = TaskPool(self._cluster.spec, self._program)
                    _in_use.add(self)
        return self._pool

    def cancel(self, running: bool = False) -> None:
        if self._pool is not None:
            self._pool.cancel(running)

    def finish(self) -> None:
        """Wait for all calls, then release the workers. Ctrl-C ends both."""
        try:
            with suppress(Closed):  # by another thread, which is through
                if self._pool is not None:
                    self._pool.shutdown()
        except KeyboardInterrupt:
            self.interrupt()
            raise
        finally:
            self.end()

    def finish_later(self) -> None:
        """The same in a thread. Should the program end before, that is waited for by `_finish_all`."""
        if self in _in_use:
            threading.Thread(target=self.finish, name="zcluster-executor", daemon=True).start()

    def interrupt(self) -> None:
        """End all calls, and release the workers."""
        try:
            with suppress(Closed):
                self.cancel(running=True)  # their `finally` blocks run
        finally:
            self.end()

    def end(self) -> None:
        """Release the workers now, whatever they do."""
        try:
            if self._pool is not None:
                self._pool.close()
        finally:
            if self._fork_server is not None:
                self._fork_server.close()
            if self._cluster is not None:
                self._cluster.close()
            _in_use.discard(self)


_in_use: set[_Resources] = set()
_program_ends = False


def _finish_all() -> None:
    """At the end of the program, while its threads still run: finish what was submitted."""
    global _program_ends
    _program_ends = True
    ended_by = getattr(sys, "last_value", None)  # what nobody has caught; at a prompt that was long ago
    interrupted = isinstance(ended_by, KeyboardInterrupt) and not hasattr(sys, "ps1")
    for resources in list(_in_use):
        try:
            if interrupted:
                resources.interrupt()
            else:
                resources.finish()
        except KeyboardInterrupt:
            interrupted = True


with suppress(RuntimeError):  # imported when the program ends already: nothing can be submitted any more
    threading._register_atexit(_finish_all)  # type: ignore[attr-defined]  # as concurrent.futures does; `atexit` is later
