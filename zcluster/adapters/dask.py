"""The task adapter for Dask: `dask://host:8786`. A bare `dask://` starts a scheduler and workers on this machine.

The design follows from how Dask behaves (distributed/client.py, scheduler.py):

* Dask runs tasks with equal keys only once, so each call gets a unique key.
* Each `submit` creates a graph, which costs the scheduler more than a short task. Calls made close together are
  therefore sent as one graph.
* Dask reruns a task whose worker dies. After `distributed.scheduler.allowed-failures` (3) further deaths the task fails
  with KilledWorker, which becomes WorkerDied.
* The scheduler knows that it has sent a task to a worker, but not whether the task has started. So only unsent tasks
  are cancelled, by a function that runs between two steps of the scheduler's loop.
* Data that Dask scatters is lost with the worker that holds it. Large arguments and scattered values are therefore the
  results of tasks, which the scheduler can recompute from the bytes that it keeps.
* Dask reports the type of a result without being asked. That is how the program knows a large one, which it leaves on
  the worker. Dask computes such a result again if its worker dies.
* `Client.restart()` cancels the tasks of all clients, which stay usable. Such a task fails like one whose worker was
  stopped on purpose, so a job runs again without using up an attempt.
* A running task is a thread of its worker, and cannot be stopped.
* Beside its pool of threads, each worker has an executor with one thread (distributed/worker.py). Jobs that share the
  state of `on_start` run there.
* Dask's client closes itself when its scheduler has been away for CONNECT_S. The next call then makes a new one.
* `multiprocessing` starts the workers of `dask://`, so each runs the top level of the script again.

What a program can notice:

* A dying worker can fail tasks that were only queued on it, and Dask 2026.11 can lose one.
* The scheduler holds the arguments of unfinished tasks and the values of `scatter` in memory. `Client.restart()` drops
  them and the large results, which then raise WorkerDied.
* A job that is interrupted while the scheduler is absent uses up no retry.
* If the program has an `on_start`, each worker runs its jobs one at a time, with a warning, unless every job has
  `overlap`. As on Ray, the code after the hook's `yield` runs only if the worker exits normally.
* There are no actors. Dask's own share a worker's process with tasks, promise no order and have no names.
"""

import asyncio
import logging
import multiprocessing
import pickle
import threading
import time
import uuid
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import CancelledError, Future
from contextlib import contextmanager, nullcontext, suppress
from itertools import compress, count, groupby
from typing import Any, Final, NamedTuple, NoReturn

import dask
from distributed import Client, KilledWorker, LocalCluster, get_worker
from distributed.client import FutureCancelledError

from zcluster.adapters.calls import dump_value, kept_outcome, run_call
from zcluster.adapters.notices import Notices
from zcluster.adapters.results import CallbackThread, Kept
from zcluster.adapters.tasks import Call, Outcome, TaskAdapter
from zcluster.errors import Closed, Error, NotRunning, NotSupported, WorkerDied
from zcluster.tasks.options import DASK
from zcluster.tasks.protocol import ONE_THREAD, STOPPED_ON_PURPOSE

CONNECT_S: Final = 10
GATHER_S: Final = 0.02
"""The interval between batches of submissions and fetches while several calls are in flight."""

GRAPH_BYTES: Final = 4 << 20
"""The maximum data in one graph. Dask warns above 10 MB (distributed.admin.large-graph-warning-threshold)."""
CALL_BYTES: Final = 500
"""The approximate overhead of a call in a graph."""
LOOPBACK_CLUSTER: Final[dict[str, Any]] = {
    "host": "127.0.0.1",
    "dashboard_address": "127.0.0.1:0",  # with None, the scheduler's HTTP server would still take port 8787
    "scheduler_kwargs": {"dashboard": False},
    "threads_per_worker": 1,
}

GUARD_REMEDY: Final = (
    'each worker of dask:// runs the top level of your script again, so put its work under `if __name__ == "__main__":`'
)

ONE_THREAD_EXECUTOR: Final = "actor"
LOGGER: Final = logging.getLogger("zcluster.jobs")


class SchedulerAbsent(Closed, NotRunning):
    """A task was not sent, because no scheduler answers. Programs know this as Closed; a job runner waits."""


class SchedulerLost(Closed, WorkerDied):
    """The scheduler went away with a task, which may have run."""


class DaskNotStarted(NotRunning, RuntimeError):
    """The workers of `dask://` did not start. A program may catch it as Dask's own RuntimeError."""


class Unguarded(SystemExit, RuntimeError):
    """Ends a starting worker without a traceback. A script may catch it as the RuntimeError of `multiprocessing`."""

    code = 1


class Unsent(NamedTuple):
    """A call that has not been sent to Dask yet."""

    key: str
    priority: int
    one_thread: bool
    arguments: tuple[Any, ...]
    done: Callable[[Outcome], None]
    size_bytes: int


def graphs(calls: list[Unsent]) -> Iterator[list[Unsent]]:
    """Split calls into runs that one `Client.map` can submit."""
    for _, alike in groupby(calls, lambda call: (call.priority, call.one_thread, len(call.arguments))):
        graph: list[Unsent] = []
        size_bytes = 0
        for call in alike:
            if graph and size_bytes + call.size_bytes > GRAPH_BYTES:
                yield graph
                graph, size_bytes = [], 0
            graph.append(call)
            size_bytes += call.size_bytes
        yield graph


def join_pieces(*pieces: bytes) -> bytes:
    return b"".join(pieces)


def _take_all[T](waiting: deque[T]) -> list[T]:
    """Remove and return the current items. Other threads may append more meanwhile."""
    return [waiting.popleft() for _ in range(len(waiting))]


def _scheduler_lost() -> SchedulerLost:
    return SchedulerLost(f"Dask has given up the task, because its scheduler has gone away or {STOPPED_ON_PURPOSE}")


def take_back(keys: list[str], client: str, dask_scheduler: Any) -> list[bool]:
    """Run in the scheduler: release the tasks not yet sent to a worker, and return which ones were released."""
    taken = []
    for key in keys:
        task = dask_scheduler.tasks.get(key)
        is_held = task is not None and task.state in ("waiting", "queued", "no-worker", "released")
        if is_held:
            dask_scheduler.client_releases_keys(keys=[key], client=client)
        taken.append(is_held)
    return taken


def _start_local_dask() -> LocalCluster:
    """Start a scheduler and workers. Only a worker can tell whether a guard, in whatever form, keeps it from here.

    Raises:
        NotRunning: The workers do not start.
    """
    is_worker = multiprocessing.current_process().name.startswith("Dask Worker")
    if is_worker and multiprocessing.parent_process() is None:  # it learns its parent after it has run the script
        raise Unguarded(GUARD_REMEDY)
    try:
        return LocalCluster(**LOOPBACK_CLUSTER)
    except RuntimeError as error:
        raise DaskNotStarted(f"Dask did not start ({error.__cause__ or error}): {GUARD_REMEDY}") from None


class DaskAdapter(TaskAdapter):
    name = DASK
    always_reruns = "it reruns a task whose worker has died; let the function check whether its work was done"

    def __init__(self, address: str) -> None:
        """Connect to Dask's scheduler, or start a local Dask cluster if the address has no host.

        Raises:
            NotRunning: No scheduler answers, or the local workers do not start.
            NotSupported: The caller is a task.
        """
        self.check_caller()
        self._cluster: LocalCluster | None = None
        where = address.partition("://")[2]
        if where:
            scheduler: Any = where if "://" in where else f"tcp://{where}"
        else:
            scheduler = self._cluster = _start_local_dask()
        self._scheduler = scheduler
        self._client = self._connect()
        self._threads = 1
        self._reconnecting = threading.Lock()
        self._has_counted_threads = False
        self.address = f"dask://{self._client.scheduler.address}"
        self.callbacks = CallbackThread()
        self.keeper = self
        self.notices = Notices(DASK, shows_output=not where)
        self._unsent: deque[Unsent] = deque()
        self._ended: deque[Any] = deque()
        self._calls: dict[str, tuple[Any, Callable[[Outcome], None]]] = {}  # by key: Dask's future and the callback
        self._numbers = count(uuid.uuid4().int >> 1)
        self._sending = threading.Lock()
        self._has_work = threading.Event()
        self._closed = False
        threading.Thread(target=self._exchange, name="zcluster-dask", daemon=True).start()

    def _connect(self) -> Client:
        try:
            return Client(self._scheduler, timeout=CONNECT_S, set_as_default=False)
        except (OSError, TimeoutError) as error:
            where = str(self._scheduler).removeprefix("tcp://")
            raise NotRunning(f"no Dask scheduler answers at {where}: start it, or correct the address") from error

    def _connected(self) -> Client:
        """Return Dask's client, or a new one if it has given up its scheduler.

        Raises:
            SchedulerAbsent: The scheduler is still away.
        """
        with self._reconnecting:
            earlier = self._client
            while earlier.status in ("connecting", "closing"):
                time.sleep(GATHER_S)
            if earlier.status == "running" or self._closed or self._cluster is not None:
                return earlier
            for key in list(self._calls):
                self._end(key, _scheduler_lost())
            try:
                self._client = self._connect()
            except NotRunning as error:
                raise SchedulerAbsent(str(error)) from None
            earlier.close()
            if self._closed:
                self._client.close()
            return self._client

    def start(self, call: Call, data: bytes, references: list[Any], done: Callable[[Outcome], None]) -> Any:
        """Queue a call, and return its key."""
        sent, size_bytes = (data, len(data)) if len(data) <= GRAPH_BYTES else (self._upload(data), 0)
        key = f"{call.name}-{next(self._numbers):032x}"
        one_thread = bool(call.options.get(ONE_THREAD))
        self._unsent.append(
            Unsent(key, call.options.priority, one_thread, (sent, *references), done, size_bytes + CALL_BYTES)
        )
        self._has_work.set()
        return key

    def _upload(self, data: bytes) -> Any:
        """Return a Dask future of `data` that survives the death of any worker."""
        client = self._connected()
        starts = range(0, len(data), GRAPH_BYTES)
        pieces = [client.submit(bytes, data[start : start + GRAPH_BYTES], pure=False) for start in starts]
        return pieces[0] if len(pieces) == 1 else client.submit(join_pieces, *pieces, pure=False)

    def _note_end(self, future: Any) -> None:
        self._ended.append(future)
        self._has_work.set()

    def _exchange(self) -> None:
        """Submit queued calls and fetch results in batches, which cost little more than one call. Runs in a thread."""
        while self._has_work.wait():
            self._has_work.clear()
            if self._closed:
                return
            busy = len(self._calls) > 1
            self._send()
            if self._ended:
                self._client.loop.add_callback(self._fetch, _take_all(self._ended))
            if busy:
                time.sleep(GATHER_S)

    def _send(self) -> None:
        """Submit all queued calls to Dask. Those that it does not take fail with Closed."""
        with self._sending:
            if not self._unsent:
                return
            try:
                client = self._connected()
            except Exception as error:
                self._refuse(_take_all(self._unsent), error)
                return
            for graph in graphs(_take_all(self._unsent)):
                try:
                    futures = self._submit(client, graph)
                except Exception as error:
                    self._refuse(graph, error)
                    continue
                for future, call in zip(futures, graph, strict=True):
                    self._calls[future.key] = future, call.done
                    future.add_done_callback(self._note_end)

    def _refuse(self, calls: list[Unsent], reason: Exception) -> None:
        kind = Closed if self._closed or self._cluster is not None else SchedulerAbsent
        for call in calls:
            self.callbacks.call(call.done, kind(f"Dask did not take the task: {reason}"))

    def _submit(self, client: Client, graph: list[Unsent]) -> list[Any]:
        keys = [call.key for call in graph]
        columns = zip(*(call.arguments for call in graph), strict=True)
        if graph[0].one_thread:
            self._warn_of_idle_threads(client)
        with dask.annotate(executor=ONE_THREAD_EXECUTOR) if graph[0].one_thread else nullcontext():
            return list(client.map(run_call, *columns, key=keys, priority=graph[0].priority, pure=False))

    def _warn_of_idle_threads(self, client: Client) -> None:
        """Look once at the workers, as soon as there are any."""
        if self._has_counted_threads:
            return
        threads = max(client.nthreads().values(), default=0)
        self._has_counted_threads = threads > 0
        if threads > 1:
            LOGGER.warning(
                "a Dask worker has %d threads, but runs one job at a time, because jobs would share the state of "
                "on_start. Start workers with --nthreads 1 --nworkers %d, or give every job overlap= if that state is "
                "safe for threads",
                threads,
                threads,
            )

    async def _fetch(self, batch: list[Any]) -> None:
        """Fetch results in the Dask client's loop, so that a result lost with its worker does not delay later ones."""
        for future in batch:
            if future.status == "finished" and future.type is list:
                self._end(future.key, Kept(self, future))
        batch = [future for future in batch if future.key in self._calls]
        finished = [future for future in batch if future.status == "finished"]
        others = [future for future in batch if future.status != "finished"]
        try:
            results = await self._client.gather(finished, asynchronous=True)
        except Exception:
            others, finished, results = batch, [], []
        outcomes = list(zip(finished, results, strict=True))
        outcomes += [(future, await self._outcome(future)) for future in others]
        for future, outcome in outcomes:
            self._end(future.key, outcome[0] if isinstance(outcome, list) else outcome)

    def _end(self, key: str, outcome: Outcome) -> None:
        """Deliver the first outcome of a call, and ignore any later one."""
        if (call := self._calls.pop(key, None)) is not None:
            future, done = call
            if not isinstance(outcome, Kept):
                future.release()  # otherwise Dask would recompute it when its worker dies
            self.callbacks.call(done, outcome)

    def fetch(self, reference: Any) -> Future[bytes | BaseException]:
        """Implement `Keeper`."""
        if self._closed or self._client.status == "closed":  # Dask closes its clients at exit
            raise Closed("the client was closed before it had this large result")
        return asyncio.run_coroutine_threadsafe(self._outcome(reference), self._client.loop.asyncio_loop)

    async def _outcome(self, future: Any) -> bytes | BaseException:
        """Fetch the pickled outcome of a Dask future. A failure of Dask is returned as an error, not raised."""
        try:
            return kept_outcome(await self._client.gather(future, asynchronous=True))
        except KilledWorker as error:
            return WorkerDied(f"every worker that ran the task died: {error}")
        except FutureCancelledError as error:
            return await self._explain_cancellation(error)
        except Exception as error:
            if self._client.status != "running":
                return _scheduler_lost()
            return Error(f"Dask could not run the task: {type(error).__name__}: {error}")

    async def _explain_cancellation(self, error: FutureCancelledError) -> Error:
        while self._client.status == "connecting":  # Dask tries for CONNECT_S to reach a scheduler that it has lost
            await asyncio.sleep(GATHER_S)
        if self._closed:
            return Closed(f"Dask has given up the task: {error}")
        if self._client.status != "running":
            return _scheduler_lost()
        if error.reason == "lost dependencies":
            return WorkerDied("Dask has lost an argument of the task in a restart; scatter or compute it again")
        return WorkerDied(
            f"Dask has dropped the task, as it does in a restart ({error.reason}): it {STOPPED_ON_PURPOSE}"
        )

    def cancel(self, started: list[Any], running: bool) -> list[bool]:
        """Take back the tasks that no worker has yet. With `running`, raise NotSupported if any other remains."""
        with self._asking_the_scheduler():
            self._send()
            taken: list[bool] = self._client.run_on_scheduler(take_back, started, self._client.id)
        for key in compress(started, taken):
            self._end(key, CancelledError())
        if running and not all(taken):
            raise NotSupported("Dask cannot stop a task that was sent to a worker: wait for it, or close the client")
        return taken

    def scatter(self, value: Any) -> Any:
        return self._connected().submit(pickle.loads, self._upload(dump_value(value)), pure=False)

    def workers(self) -> int:
        """Return the number of threads of all Dask workers, or the last one known while the scheduler is away."""
        with suppress(SchedulerAbsent), self._asking_the_scheduler():
            self._threads = sum(self._client.nthreads().values())
        return self._threads

    @contextmanager
    def _asking_the_scheduler(self) -> Iterator[None]:
        """Raise SchedulerAbsent in place of the various errors of a client that has lost its scheduler."""
        try:
            if self._client.status == "running":
                yield
                return
        except Exception as error:
            if self._client.status == "running" and not isinstance(error, OSError):
                raise
        raise SchedulerAbsent(f"no Dask scheduler answers at {self.address}; try again when it runs")

    def actors(self) -> NoReturn:
        raise NotSupported(
            "Dask cannot host zcluster's actors: its own have no process of their own, no promised order of calls and "
            "no names. Use Ray or a zcluster cluster, or Dask's client with submit(Class, actor=True)"
        )

    def check_caller(self) -> None:
        """Raise NotSupported inside a task on a Dask worker."""
        try:
            get_worker()
        except ValueError:
            return
        raise NotSupported(
            "a task on Dask cannot wait for other tasks, which would block its worker; use distributed.worker_client"
        )

    def close(self) -> None:
        self._closed = True
        self._has_work.set()
        self._client.close()
        if self._cluster is not None:
            self._cluster.close()
