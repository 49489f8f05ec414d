"""The processes and the connection behind a pool, from their start to their release."""

from __future__ import annotations

import os
import select
import sys
import threading
from collections.abc import Callable
from contextlib import ExitStack, nullcontext, suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from zcluster.base.text.notices import notify
from zcluster.client.shield import shielded, wait_checking_signals
from zcluster.errors import Conflict, InitializerFailed, NotSupported
from zcluster.executor import _open_pool
from zcluster.host.guest import leaving
from zcluster.host.platform import peers
from zcluster.multiprocessing._pool.private import PrivateCluster
from zcluster.multiprocessing._pool.results import Outcome
from zcluster.multiprocessing._pool.traffic import PoolFunction, PoolSubmitter, PoolTask
from zcluster.tasks.client.cluster import ClusterTaskBackend
from zcluster.tasks.client.retirement import retire
from zcluster.tasks.protocol import UNCOUNTED

if TYPE_CHECKING:
    from zcluster.api import Client
    from zcluster.tasks.shipping.basic import BasicProgram
    from zcluster.tasks.shipping.program import Program
    from zcluster.tasks.worker.spawned import Initializer
    from zcluster.tasks.worker.spawner import Spawner

LEAVING_S: Final = 0.1
FINALIZERS_S: Final = 5.0
"""The longest wait for the results thread to drop the program's data. The wait is bounded because dropping the data may
run a finalizer that waits for the joining thread, which would deadlock."""


class Workers:
    """The runners of one pool. This object does not refer to the pool, so that an unused pool can be collected.

    Attributes:
        count: the number of calls that can run at once.
        spawner: owns the runner processes if they import the script (`import_script`); otherwise None.
    """

    traffic: PoolSubmitter
    count: int
    spawner: Spawner | None = None
    _is_exiting = staticmethod(sys.is_finalizing)
    """Returns whether the interpreter is exiting. A finalizer may call this object's methods at that time, when an exit
    handler has already ended the pool, and this module's globals may be gone."""

    def __init__(self, cluster: PrivateCluster | str | os.PathLike[str] | Client) -> None:
        self.owner = os.getpid()
        self._cluster = cluster
        self._opened = ExitStack()
        self._releasing = threading.RLock()
        self._terminating: list[int] = []  # the threads that are stopping the calls
        self._is_reusable = False
        self._conflict: Conflict | None = None  # see `Program.close_pool`
        self._has_told_of_initializer = False
        self._thread = threading.Thread(target=self._serve, name="zcluster-pool-results", daemon=True)
        self._has_ended = threading.Event()
        # This callback runs last, so that the next pool finds either this pool or its idle cluster.
        self._opened.callback(open_pools.discard, self)
        leaving.note_opened(self)
        self._opened.callback(leaving.note_closed, self)
        if isinstance(cluster, PrivateCluster):
            self._opened.callback(self._leave, cluster)

    def __getstate__(self) -> dict[str, Any]:
        """Leave out the connection and its files if this object is pickled as part of the results thread.

        `Channel.__getstate__` gives the reason.
        """
        return {"_releasing": self._releasing}

    def _leave(self, cluster: PrivateCluster) -> None:
        if self._is_reusable:
            cluster.close_if_unused()
        else:
            cluster.close()

    def start(self, program: Program, count: int | None, forks: bool, new_process: Callable[[], Any]) -> None:
        """Snapshot the program's state, and arrange for its runners to start.

        The caller must call `release` after an error.
        """
        from zcluster.tasks.shipping.untracked import UntrackedProgram
        from zcluster.tasks.worker import identity
        from zcluster.tasks.worker.fork_server import ForkServer

        address = peers.new_address("pool")
        program.preparation = partial(identity.ask, address)
        is_private = isinstance(self._cluster, PrivateCluster)
        if forks:
            program.needs_no_template = is_private  # a private cluster can always reach the fork server
            self._opened.callback(ForkServer(program).close)
        if isinstance(program, UntrackedProgram):
            program.keep_state(in_worker=False)
        listener = self._opened.enter_context(peers.listen(address))
        listener.setblocking(False)
        backend = self._connect(program)
        available = self._open_traffic(backend, program, count)
        link = self.traffic.link
        first = iter([new_process() for _ in range(count or available)])
        streams = identity.copy_streams(self._opened) if is_private else {}
        answer = partial(identity.answer, listener, lambda: next(first, None) or new_process(), streams)
        with link.channel.lock:
            link.channel.watch(listener.fileno(), select.POLLIN, lambda _: answer())
        if self.count == available:
            backend.warm_up()
        self._begin_serving()

    def spawn(
        self,
        method: str,
        new_process: Callable[..., Any],
        initializer: Initializer,
        tasks_max: int | None,
        count: int | None,
    ) -> None:
        """Like `start`, but with runners that import the script. See `Spawner` for the arguments."""
        from zcluster.tasks.client.importing import start_runners
        from zcluster.tasks.worker.spawner import Spawner

        self.spawner = Spawner(method, new_process, initializer, tasks_max)
        program = self.spawner.program
        self._opened.callback(self.spawner.close)
        # Start the runners now: forks must precede the pool's threads, and others prepare while the cluster starts.
        if isinstance(self._cluster, PrivateCluster):
            self.spawner.start(self._cluster.spec)
        backend = self._connect(program)
        start_runners(self.spawner, backend)
        self._open_traffic(backend, program, count)
        self._begin_serving()
        if initializer[0] is not None:
            self._has_told_of_initializer = True  # the spawner itself reports a failed initializer
            # The empty tasks occupy the workers that are still initializing, so the router gives calls to those that
            # are ready.
            self.run_initializer()

    def _open_traffic(self, backend: ClusterTaskBackend, program: BasicProgram, count: int | None) -> int:
        """Open the connection, and set `traffic` and `count`. Return the number of the cluster's workers."""
        link = backend.open()
        if isinstance(self._cluster, PrivateCluster):
            link.own_files()
        else:
            session = link.session
            session.wait_to_submit(lambda: session.was_accepted or session.refused is not None)
            if session.refused is not None and not isinstance(session.refused, InitializerFailed):
                raise session.refused
        available = backend.count_workers()
        self.count = min(count or available, available)
        self.traffic = PoolSubmitter(link, program, self.count if self.count < available else None)
        if self.count < available:
            notify(
                f"the pool runs {count} of its calls at once, but on any of the cluster's {available} workers. Each "
                "has its own globals, and calls the initializer. Quick calls are slow, because none is sent ahead. To "
                "use all workers, leave out the number of processes"
            )
        return available

    def _begin_serving(self) -> None:
        open_pools.add(self)
        self._thread.start()

    def _connect(self, program: BasicProgram) -> ClusterTaskBackend:
        if isinstance(self._cluster, PrivateCluster):
            self._cluster.wait_ready()
            backend = ClusterTaskBackend(self._cluster.spec, program)
            self._opened.callback(backend.close)
            return backend
        pool, client = _open_pool(self._cluster, program)
        if client is not None:
            self._opened.callback(client.close)
        self._opened.callback(pool.close)
        if not isinstance(pool.backend, ClusterTaskBackend) or not pool.backend.count_workers():
            raise NotSupported("a Pool needs a zcluster cluster that has workers. For Dask or Ray, use Executor")
        return pool.backend

    @shielded
    def run_initializer(self) -> None:
        """Give each idle worker an empty task, because a runner calls the initializer before its first task."""
        function = PoolFunction(int, self.traffic.program)
        with self.traffic.link.channel.lock:  # send all in one message, or a quick worker could get two of the tasks
            for index in range(self.count):
                self.traffic.put(
                    PoolTask(self.traffic, function, self._on_initialized, index, UNCOUNTED), (), gather=True
                )
            self.traffic.link.flush()

    def _on_initialized(self, index: int, outcome: Outcome) -> None:
        if isinstance(outcome[1], InitializerFailed) and not self._has_told_of_initializer:
            self._has_told_of_initializer = True
            notify(f"the pool's calls will raise InitializerFailed, because {str(outcome[1]).rstrip()}")

    def _serve(self) -> None:
        """Deliver the results. Once a closed pool has delivered its last result, shut the runners down gracefully."""
        try:
            self.traffic.deliver_all()
            if not self.traffic.is_stopped:
                with self.spawner.finishing() if self.spawner else nullcontext():
                    retire(self.traffic.link, unlimited=True)
            self._stop()
            self.traffic.arrived.clear()
            if self._conflict is not None and not self._terminating and not self.traffic.is_joined:
                notify(str(self._conflict))  # the program may never ask
        finally:
            self._has_ended.set()
        self.traffic.program.discard()  # last, because it may run a finalizer that joins this pool

    def _join_thread(self, timeout: float | None = None) -> None:
        """Wait for the results thread to end.

        This first waits on an event, because before Python 3.13 an interrupted `Thread.join` makes all later joins
        return at once.

        Raises:
            RuntimeError: A callback has called this.
        """
        # A signal handler has interrupted `terminate`. Joining would deadlock, because the results thread needs
        # `_releasing`.
        if threading.get_ident() in self._terminating:
            return
        if self._thread is threading.current_thread():
            if not self._has_ended.is_set():
                raise RuntimeError("a callback cannot join its own pool")
        elif self.owner == os.getpid() and wait_checking_signals(self._has_ended.wait, timeout):
            self._thread.join(FINALIZERS_S)

    def close(self, is_joined: bool = False) -> None:
        if self._is_exiting():
            return
        self.traffic.is_closed = True
        self.traffic.is_joined |= is_joined
        self.traffic.wake()

    def join(self) -> None:
        """Wait until the workers are released.

        Raises:
            RuntimeError: A callback has called this.
        """
        if self._is_exiting():
            return
        self.close(is_joined=True)
        self._join_thread()
        self._raise_conflict()

    def _raise_conflict(self) -> None:
        """Raise what the release has found, in whichever thread that ran. Another exception under way comes first."""
        conflict, self._conflict = self._conflict, None
        if conflict is not None and sys.exception() is None:
            raise conflict
        if conflict is not None:
            notify(str(conflict))

    def wait_if_leaving(self) -> None:
        """If this pool is ending and has no calls left, wait briefly until it has released its private cluster."""
        is_leaving = self.traffic.is_stopped or (self.traffic.is_closed and self.traffic.link.is_idle())
        if is_leaving and self.owner == os.getpid() and isinstance(self._cluster, PrivateCluster):
            with suppress(RuntimeError):  # this was called from a callback
                self._join_thread(LEAVING_S)

    def abandon(self) -> None:
        """Let the results thread stop the calls. A finalizer may call this."""
        self.traffic.is_stopped = True
        self.traffic.wake()

    def terminate(self) -> None:
        """Stop the calls, release the workers, and wait for a running callback. Does nothing in a forked child."""
        if self._is_exiting() or self.owner != os.getpid():
            return
        self._terminating.append(threading.get_ident())
        try:
            self._stop()
        finally:
            self._terminating.remove(threading.get_ident())
        self.traffic.join_readers()
        with suppress(RuntimeError):  # `terminate` was called from a callback
            self._join_thread()
        self._raise_conflict()

    def _stop(self) -> None:
        with self._releasing:
            try:
                if self.spawner is not None:
                    self.spawner.terminate()
                if not self.traffic.link.closed:
                    self._is_reusable = self.traffic.stop()
                    retire(self.traffic.link, unlimited=False, briefly=True)
            finally:
                self.release()

    def release(self) -> None:
        try:
            self._opened.close()
        except Conflict as error:
            self._conflict = error


open_pools: Final[set[Workers]] = set()
