"""Tasks on Dask: `dask://host:8786`; `dask://` starts a scheduler and workers on this machine.

What Dask does, and what is made of it (distributed/client.py, scheduler.py):

* Keys: a task with the key of another one is taken for the same and runs once. Each call gets a key of its own.
* Each `submit` is a graph, which costs the scheduler more than a short task. Calls of one moment go as one graph.
* A task whose worker dies is run again elsewhere; after `distributed.scheduler.allowed-failures` (3) further deaths it
  fails with KilledWorker: our WorkerDied.
* The scheduler knows of a task that it was sent to a worker, not whether it has begun. So only what was not sent is
  taken back, by a function that runs in the scheduler's loop, between two of its steps.
* Scattered data has no recipe, so it is lost with the worker that holds it. Large arguments and the values of
  `scatter` are results of tasks instead, which the scheduler computes again from the bytes that it keeps.
* A running task cannot be ended: it is a thread of its worker.
"""

from __future__ import annotations

import pickle
import threading
import time
import uuid
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import CancelledError
from itertools import compress, count, groupby
from queue import SimpleQueue
from typing import Any, Final, NamedTuple, TypeVar

from distributed import Client, KilledWorker, LocalCluster, get_worker
from distributed.client import FutureCancelledError

from zcluster.adapters.calls import dump_value, run_call
from zcluster.adapters.tasks import Call, Engine, Outcome
from zcluster.errors import Closed, Error, NotRunning, NotSupported, WorkerDied

CONNECT_S: Final = 10
GATHER_S: Final = 0.02
"""While several calls are under way, calls are submitted and results fetched so often."""

GRAPH_BYTES: Final = 4 << 20
"""Data in one graph: Dask warns above 10 MB (distributed.admin.large-graph-warning-threshold)."""
CALL_BYTES: Final = 500
"""About what a call adds to a graph beside its data."""
LOOPBACK_CLUSTER: Final[dict[str, Any]] = {
    "host": "127.0.0.1",
    "dashboard_address": "127.0.0.1:0",  # with None, the scheduler's HTTP server would still take port 8787
    "scheduler_kwargs": {"dashboard": False},
    "threads_per_worker": 1,
}

T = TypeVar("T")


class Unsent(NamedTuple):
    """A call that Dask does not know of yet."""

    key: str
    priority: int
    arguments: tuple[Any, ...]
    done: Callable[[Outcome], None]
    size_bytes: int


def graphs(calls: list[Unsent]) -> Iterator[list[Unsent]]:
    """Split calls into runs that one `Client.map` can submit."""
    for _, alike in groupby(calls, lambda call: (call.priority, len(call.arguments))):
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


def _take_all(waiting: deque[T]) -> list[T]:
    """Other threads may add more meanwhile."""
    return [waiting.popleft() for _ in range(len(waiting))]


def take_back(keys: list[str], client: str, dask_scheduler: Any) -> list[bool]:
    """In the scheduler: forget the tasks that no worker was sent. Returns: whether each is one of these."""
    taken = []
    for key in keys:
        task = dask_scheduler.tasks.get(key)
        is_held = task is not None and task.state in ("waiting", "queued", "no-worker", "released")
        if is_held:
            dask_scheduler.client_releases_keys(keys=[key], client=client)
        taken.append(is_held)
    return taken


class DaskEngine(Engine):
    name = "Dask"
    refused = {  # noqa: RUF012
        "timeout": "it cannot end a running task; limit the time inside the function",
        "output": "what tasks print is in the logs of its workers",
        "rerun": "it runs a task again whose worker has died; let the function look whether its work was done",
    }

    def __init__(self, address: str) -> None:
        """Raises: NotRunning; NotSupported, inside a task."""
        self.check_caller()
        self._cluster: LocalCluster | None = None
        where = address.partition("://")[2]
        if where:
            scheduler: Any = where if "://" in where else f"tcp://{where}"
        else:
            scheduler = self._cluster = LocalCluster(**LOOPBACK_CLUSTER)
        try:
            self._client = Client(scheduler, timeout=CONNECT_S, set_as_default=False)
        except (OSError, TimeoutError) as error:
            raise NotRunning(f"no Dask scheduler answers at {where}: start it, or correct the address") from error
        self.address = f"dask://{self._client.scheduler.address}"
        self._done: SimpleQueue[tuple[Callable[[Outcome], None], Outcome] | None] = SimpleQueue()
        self._unsent: deque[Unsent] = deque()
        self._ended: deque[Any] = deque()
        self._calls: dict[str, tuple[Any, Callable[[Outcome], None]]] = {}  # by key: Dask's future, whom to tell
        self._numbers = count(uuid.uuid4().int >> 1)
        self._sending = threading.Lock()
        self._news = threading.Event()
        self._closed = False
        for work in (self._exchange, self._deliver):
            threading.Thread(target=work, name="zcluster-dask", daemon=True).start()

    def start(self, call: Call, done: Callable[[Outcome], None]) -> Any:
        """Returns: its key."""
        packed, references = call.packed
        data, size_bytes = (packed, len(packed)) if len(packed) <= GRAPH_BYTES else (self._upload(packed), 0)
        key = f"{call.name}-{next(self._numbers):032x}"
        self._unsent.append(Unsent(key, call.options.priority, (data, *references), done, size_bytes + CALL_BYTES))
        self._news.set()
        return key

    def _upload(self, data: bytes) -> Any:
        """Return a Dask future of `data` that survives the death of any worker."""
        starts = range(0, len(data), GRAPH_BYTES)
        pieces = [self._client.submit(bytes, data[start : start + GRAPH_BYTES], pure=False) for start in starts]
        return pieces[0] if len(pieces) == 1 else self._client.submit(join_pieces, *pieces, pure=False)

    def _note_end(self, future: Any) -> None:
        self._ended.append(future)
        self._news.set()

    def _exchange(self) -> None:
        """Submit what waits and fetch what has ended, in a thread of its own: many cost little more than one."""
        while self._news.wait():
            self._news.clear()
            if self._closed:
                return
            busy = len(self._calls) > 1
            self._send()
            if self._ended:
                self._client.loop.add_callback(self._fetch, _take_all(self._ended))
            if busy:
                time.sleep(GATHER_S)

    def _send(self) -> None:
        with self._sending:
            for graph in graphs(_take_all(self._unsent)):
                keys, (priority, *_), arguments, dones, _ = zip(*graph, strict=True)
                columns = zip(*arguments, strict=True)
                try:
                    futures = self._client.map(run_call, *columns, key=list(keys), priority=priority, pure=False)
                except Exception as error:
                    for done in dones:
                        self._done.put((done, Closed(f"Dask did not take the task; connect again: {error}")))
                    continue
                for future, done in zip(futures, dones, strict=True):
                    self._calls[future.key] = future, done
                    future.add_done_callback(self._note_end)

    async def _fetch(self, batch: list[Any]) -> None:
        """In the client's loop: a result that was lost with its worker holds up no later ones."""
        finished = [future for future in batch if future.status == "finished"]
        others = [future for future in batch if future not in finished] if len(finished) < len(batch) else []
        try:
            results = await self._client.gather(finished, asynchronous=True)
        except Exception:
            others, finished, results = batch, [], []
        outcomes = list(zip(finished, results, strict=True))
        outcomes += [(future, await self._outcome(future)) for future in others]
        for future, outcome in outcomes:
            self._end(future.key, outcome)

    def _end(self, key: str, outcome: Outcome) -> None:
        """The first outcome of a call counts."""
        if (call := self._calls.pop(key, None)) is not None:
            future, done = call
            future.release()  # or a worker that dies would have it made again
            self._done.put((done, outcome))

    async def _outcome(self, future: Any) -> Outcome:
        try:
            found: Outcome = await self._client.gather(future, asynchronous=True)
            return found
        except KilledWorker as error:
            return WorkerDied(f"the task's workers died, one after the other: {error}")
        except FutureCancelledError as error:
            return Closed(f"Dask has given up the task: {error}")
        except Exception as error:
            return Error(f"Dask could not run the task: {type(error).__name__}: {error}")

    def _deliver(self) -> None:
        """In a thread of its own: what waits for a future may take its time, and must not hold up the loop."""
        while (ended := self._done.get()) is not None:
            done, outcome = ended
            done(outcome)
            del done, outcome, ended

    def cancel(self, started: list[Any], running: bool) -> list[bool]:
        self._send()
        keys = [key for key in started if key is not None]
        taken = self._client.run_on_scheduler(take_back, keys, self._client.id) if keys else []
        for key in compress(keys, taken):
            self._end(key, CancelledError())
        if running and not all(taken):
            raise NotSupported("Dask cannot end a task that a worker has: wait for it, or close the client")
        found = iter(taken)
        return [key is None or next(found) for key in started]

    def scatter(self, value: Any) -> Any:
        return self._client.submit(pickle.loads, self._upload(dump_value(value)), pure=False)

    def workers(self) -> int:
        return sum(self._client.nthreads().values())

    def check_caller(self) -> None:
        try:
            get_worker()
        except ValueError:
            return
        raise NotSupported(
            "a task on Dask cannot wait for others: its worker would stand still; use dask.distributed.worker_client"
        )

    def close(self) -> None:
        self._closed = True
        self._news.set()
        self._done.put(None)
        self._client.close()
        if self._cluster is not None:
            self._cluster.close()
