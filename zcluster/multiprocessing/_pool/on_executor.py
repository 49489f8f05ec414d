"""A pool on the cluster, connection and program of an `Executor`: its workers, from their start to their release.

The task client is slow to import, so it and `sending` are imported while the first private cluster starts.
"""

from __future__ import annotations

import atexit
import multiprocessing
import os
import select
import sys
import threading
from collections.abc import Callable
from contextlib import ExitStack, nullcontext
from functools import partial
from importlib import import_module
from operator import index
from typing import TYPE_CHECKING, Any, Final

from zcluster.base.text.notices import notify
from zcluster.errors import Conflict, InitializerFailed, NotSupported
from zcluster.executor import _make_program, _open_pool
from zcluster.host.guest import leaving
from zcluster.host.guest.threads import wait_checking_signals
from zcluster.host.platform import peers
from zcluster.multiprocessing._pool.private import take_cluster
from zcluster.tasks.worker import startup

if TYPE_CHECKING:
    from zcluster.api import Client
    from zcluster.tasks.client.cluster import ClusterTaskBackend
    from zcluster.tasks.shipping.basic import BasicProgram
    from zcluster.tasks.worker.spawner import Spawner

LEAVING_S: Final = 0.1
"""How long a new pool waits for the private cluster of a pool that is ending."""
FINALIZERS_S: Final = 5.0
"""The longest wait for the pool's thread to drop the program's data, whose finalizers may wait for the joiner."""


class ExecutorBackend:
    """A `Backend`. It does not refer to the pool, so that an unused pool can be collected."""

    _program: Any
    _spawner: Spawner | None = None
    _conflict: Conflict | None = None  # see `Program.close_pool`
    _is_reusable = _is_joined = False

    def __init__(
        self,
        count: int | None,
        context: Any,
        new_process: Callable[..., Any],
        initializer: Callable[..., object] | None,
        initargs: tuple[Any, ...],
        calls_max: int | None,
        on_room: Callable[[], None],
        *,
        cluster: str | os.PathLike[str] | Client | None,
        track_changes: bool,
        imports: bool,
    ) -> None:
        forks = context.get_start_method() == "fork"
        _check_process(imports and not forks)
        self._releasing = threading.RLock()
        self._terminating: list[int] = []  # the threads that are stopping the calls
        self._thread = threading.Thread(target=self._serve, name="zcluster-pool-results", daemon=True)
        self._has_ended = threading.Event()
        with ExitStack() as self._opened:
            self._opened.callback(_open_pools.discard, self)  # last, so the next pool finds this one or its cluster
            leaving.note_opened(self)
            self._opened.callback(leaving.note_closed, self)
            self._private = self._take_cluster(index(count or 0), not (forks or imports)) if cluster is None else None
            from zcluster.multiprocessing._pool.sending import PoolSender

            if imports:
                from zcluster.tasks.worker.spawner import Spawner

                self._spawner = Spawner(context.get_start_method(), new_process, (initializer, initargs), calls_max)
                self._opened.callback(self._spawner.close)
                backend = self._spawn(self._spawner, cluster, count)
            else:
                self._program = _make_program(initializer, initargs, calls_max, True, track_changes)
                backend = self._ship(forks, new_process, cluster, count)
            sender = self._sender = PoolSender(backend.open(), self._program, self.count, self._is_limited, on_room)
            self.prepare, self.send, self.send_chunk = sender.prepare, sender.send, sender.send_chunk
            self.has_room, self.attend, self.close = sender.has_room, sender.attend, sender.close
            if initializer is not None:
                sender.initialize(tells_of_failure=not imports)  # a spawner tells of it itself
            self.processes: list[Any] = [_UnknownProcess()] * (count or self.count)  # programs ask for its length
            if self._spawner is not None and len(self._spawner.processes) == len(self.processes):
                self.processes = self._spawner.processes
            self._thread.start()
            self._opened = self._opened.pop_all()
        _open_pools.add(self)

    def __getstate__(self) -> dict[str, Any]:
        """Leave out the connection if this is pickled as a part of its thread. `Channel.__getstate__` says why."""
        return {"_releasing": self._releasing}

    # -- the start ----------------------------------------------------------------------------------------------------
    def _take_cluster(self, count: int, needs_zygote: bool) -> Any:
        for earlier in _open_pools.copy():  # one that was closed or dropped without `join` may be about to end
            if earlier._private is not None and earlier._sender.is_ending():
                earlier._join_thread(LEAVING_S)
        cluster = take_cluster(count, needs_zygote)
        self._opened.callback(lambda: cluster.leave(self._is_reusable))
        return cluster

    def _spawn(self, spawner: Spawner, cluster: Any, count: int | None) -> ClusterTaskBackend:
        """Start runners that import the script."""
        from zcluster.tasks.client.importing import start_runners

        self._program = spawner.program
        if self._private is not None:  # now, so that they prepare while the cluster starts
            spawner.start(self._private.spec)
        backend = self._connect(self._program, cluster)
        start_runners(spawner, backend)
        self._count_workers(backend, count)
        return backend

    def _ship(self, forks: bool, new_process: Callable[[], Any], cluster: Any, count: int | None) -> ClusterTaskBackend:
        """Record the program's state, and arrange for runners that get it."""
        from zcluster.tasks.shipping.untracked import UntrackedProgram
        from zcluster.tasks.worker import identity, zygote
        from zcluster.tasks.worker.fork_server import ForkServer

        import_module("zcluster.tasks.shipping.pickling.multiprocessing")
        import_module("cloudpickle")
        zygote.import_for_runners()  # otherwise each fork of the program would have to import these modules
        program, address = self._program, peers.new_address("pool")
        program.preparation = partial(identity.ask, address)
        if forks:
            program.needs_no_template = self._private is not None  # such a cluster can always reach the fork server
            self._opened.callback(ForkServer(program).close)
        if isinstance(program, UntrackedProgram):
            program.keep_state(in_worker=False)
        listener = self._opened.enter_context(peers.listen(address))
        listener.setblocking(False)
        backend = self._connect(program, cluster)
        self._count_workers(backend, count)
        first = iter([new_process() for _ in range(count or self.count)])
        streams = {} if self._private is None else identity.copy_streams(self._opened)
        answer = partial(identity.answer, listener, lambda: next(first, None) or new_process(), streams)
        channel = backend.open().channel
        with channel.lock:
            channel.watch(listener.fileno(), select.POLLIN, lambda _: answer())
        if not self._is_limited:
            backend.warm_up()
        return backend

    def _connect(self, program: BasicProgram, cluster: Any) -> ClusterTaskBackend:
        from zcluster.tasks.client.cluster import ClusterTaskBackend

        if self._private is not None:
            self._private.wait_ready()
            backend = ClusterTaskBackend(self._private.spec, program)
            self._opened.callback(backend.close)
            return backend
        pool, client = _open_pool(cluster, program)
        if client is not None:
            self._opened.callback(client.close)
        self._opened.callback(pool.close)
        if not isinstance(pool.backend, ClusterTaskBackend) or not pool.backend.count_workers():
            raise NotSupported("a Pool needs a zcluster cluster that has workers. For Dask or Ray, use Executor")
        return pool.backend

    def _count_workers(self, backend: ClusterTaskBackend, count: int | None) -> None:
        """Open the connection, and set `count`."""
        session = backend.open().session
        if self._private is not None:
            backend.open().own_files()
        else:
            session.wait_to_submit(lambda: session.was_accepted or session.refused is not None)
            if session.refused is not None and not isinstance(session.refused, InitializerFailed):
                raise session.refused
        available = backend.count_workers()
        self.count = min(count or available, available)
        self._is_limited = self.count < available
        if self._is_limited:
            notify(
                f"the pool runs {count} of its calls at once, but on any of the cluster's {available} workers. Each "
                "has its own globals, and calls the initializer. Quick calls are slow, because none is sent ahead. To "
                "use all workers, leave out the number of processes"
            )

    # -- the end ------------------------------------------------------------------------------------------------------
    def _serve(self) -> None:
        """Deliver the outcomes. After the last one of a closed pool, shut the runners down gracefully."""
        try:
            self._sender.deliver_all()
            if not self._sender.is_stopped:
                with self._spawner.finishing() if self._spawner else nullcontext():
                    self._sender.retire(is_graceful=True)
            self._release()
            if self._conflict is not None and not self._terminating and not self._is_joined:
                notify(str(self._conflict))  # the program may never ask
        finally:
            self._has_ended.set()
        self._program.discard()  # last, because it may run a finalizer that joins this pool

    def _release(self) -> None:
        with self._releasing:
            try:
                with self._opened:
                    if self._spawner is not None:
                        self._spawner.terminate()
                    if not self._sender.link.closed:
                        self._is_reusable = self._sender.stop()
            except Conflict as error:
                self._conflict = error

    def abandon(self) -> None:
        self._sender.abandon()

    def terminate(self) -> None:
        self._terminating.append(threading.get_ident())
        try:
            self._release()
        finally:
            self._terminating.remove(threading.get_ident())
        self.join()

    def join(self) -> None:
        """Also raise a Conflict that the release has found, unless another exception is under way."""
        self._is_joined = True
        self._join_thread(None)
        conflict, self._conflict = self._conflict, None
        if conflict is not None and sys.exception() is None:
            raise conflict
        if conflict is not None:
            notify(str(conflict))

    def _join_thread(self, timeout: float | None) -> None:
        # A signal handler that has interrupted `terminate` must not wait, because the thread needs `_releasing`.
        may_wait = threading.get_ident() not in self._terminating and self._thread is not threading.current_thread()
        if may_wait and wait_checking_signals(self._has_ended.wait, timeout):
            self._thread.join(FINALIZERS_S)


_open_pools: Final[set[ExecutorBackend]] = set()
os.register_at_fork(after_in_child=_open_pools.clear)


@atexit.register
def _terminate_all() -> None:
    """Stop the pools before their connections and clusters end, which `multiprocessing` would do too late."""
    for backend in _open_pools.copy():
        try:
            backend.terminate()
        except Conflict as error:  # no caller is left to take it
            notify(str(error))


class _UnknownProcess:
    """A placeholder for a worker process in `Pool._pool`."""

    def __getattr__(self, name: str) -> Any:
        raise AttributeError(
            f"the items of zcluster.Pool._pool have no {name!r}, because workers are not children of the program. "
            "Let an initializer report os.getpid(), or catch WorkerDied"
        )


def _check_process(needs_guard: bool) -> None:
    """Refuse a pool in a daemonic process or a starting worker, as the standard does. Each worker might start more."""
    if multiprocessing.current_process().daemon:
        raise AssertionError("daemonic processes are not allowed to have children")
    if startup.is_template and not startup.worker_name:
        raise RuntimeError("a starting worker imports a module that creates a Pool. Create the pool in a function")
    if needs_guard:
        startup.check_guard()
