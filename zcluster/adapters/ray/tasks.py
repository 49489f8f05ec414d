"""The task adapter for Ray: `ray://host:10001`, a cluster's client server. A bare `ray://` starts Ray on this machine.

The design follows from how Ray behaves (ray/_private/worker.py, ray/_common/ray_option_utils.py, ray/exceptions.py):

* `ray.init` applies to the whole process. If the program has called it, that Ray is used and left running. Otherwise
  the program's clients share one Ray, and the last client to close shuts it down.
* Ray gives up a lost connection after 30 s, and most of its functions then start a Ray on this machine
  (ray/_private/auto_init_hook.py). So each call is preceded by `SharedRay.reconnect` or `ray.is_initialized`.
* `max_retries` (3) counts only deaths of a task's worker, unless `retry_exceptions` is set. The task then fails with
  WorkerCrashedError, which becomes WorkerDied. `rerun=False` sets it to 0, so that the task starts at most once.
  Kills by Ray's memory monitor count against `task_oom_retries` instead, which is unlimited unless `max_retries` is 0.
* `ray.cancel` removes a queued task and interrupts a running one, and cannot be limited to the former. With
  `force=True` it kills the worker that runs the task, and no other task is lost.
* A task has two return values: the outcome, and the place for a large one, which the program fetches only on demand.
* Ray's callbacks run in a thread that must not call Ray, so they are passed on to a thread of the adapter.
* A local Ray started here has usage statistics turned off. Its API server would still ask the clouds' metadata services
  where it runs (ray/dashboard/modules/usage_stats/usage_stats_head.py), and no setting prevents that. Without the
  dashboard, that process serves only the statistics, and Ray tolerates its absence. So it is not started.
"""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final
from unittest import mock

import ray
from ray.util.client import num_connected_contexts

from zcluster.adapters.notices import Notices
from zcluster.adapters.ray import run_task
from zcluster.adapters.ray.results import OBJECT_STORE, translate
from zcluster.adapters.results import CallbackThread, Kept
from zcluster.adapters.tasks import Call, Outcome, TaskAdapter
from zcluster.errors import Closed, Conflict, NotRunning, NotSupported
from zcluster.host.platform.clock import monotonic
from zcluster.tasks.options import RAY

if TYPE_CHECKING:
    from zcluster.adapters.ray.actors.backend import RayActors

Done = Callable[[Outcome], None]

GATHER_FROM: Final = 16
"""With fewer tasks in flight, each outcome is reported at once."""
GATHER_MAX: Final = 2_000
"""A bound on the gathered tasks, because each `ray.wait` examines all of them."""
GATHER_SECONDS: Final = 0.05
RECONNECT_PAUSE_S: Final = 5
"""Calls fail at once for so long after an attempt to reconnect, because each failed attempt takes half a minute."""


class RayAbsent(Closed, NotRunning, ConnectionError):
    """A call was not sent, because no Ray answers. Programs catch Closed or ConnectionError; a job runner waits."""


class SharedRay:
    """Counts the clients that use the Ray which one of them has initialized."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._clients: set[RayAdapter] = set()
        self._address = ""
        self._next_attempt_at = 0.0

    def join(self, client: RayAdapter, address: str) -> None:
        """Initialize Ray unless the program has.

        Raises:
            NotRunning: No Ray answers at the address.
            Conflict: If other clients use another Ray.
        """
        with self._lock:
            if not ray.is_initialized():
                if self._clients:  # their Ray is lost, or the program has shut it down
                    _shut_down()
                self._clients.clear()
                _initialize(address)
                self._address = address
            elif not self._clients:
                return  # the program's own
            elif address != self._address:
                raise Conflict(
                    f"a program has one Ray, and this one uses {self._address}: close its clients before you connect "
                    f"to {address}"
                )
            self._clients.add(client)

    def reconnect(self, client: RayAdapter) -> None:
        """Connect again if Ray has given up the connection.

        Raises:
            RayAbsent: Ray is still away.
            Closed: The connection was not made for this client, and RAY_ADDRESS does not say where Ray is.
        """
        with self._lock:
            if ray.is_initialized():
                return
            if client not in self._clients:
                has_address = os.environ.get("RAY_ADDRESS", "") not in ("", "local")
                if has_address or not client.uses_client_server:  # no local Ray replaces a lost connection
                    OBJECT_STORE.lose_all()
                    return  # the call initializes Ray, as the program's own calls would
                raise Closed("this client has lost its Ray; call ray.shutdown(), and connect as you did at first")
            if monotonic() >= self._next_attempt_at:
                _shut_down()
                with suppress(NotRunning):
                    _initialize(self._address)
                    return
                self._next_attempt_at = monotonic() + RECONNECT_PAUSE_S
            raise RayAbsent(f"no Ray answers at {self._address}; try again when it runs")

    def leave(self, client: RayAdapter) -> bool:
        """Remove a client, and shut Ray down if it was the last of those counted. Return whether Ray was shut down."""
        with self._lock:
            is_last = self._clients == {client}
            self._clients.discard(client)
            if is_last:
                _shut_down()
            return is_last


def _shut_down() -> None:
    if (channel := sys.modules.get("zcluster.adapters.ray.actors.channel")) is not None:
        channel.end_channels()
    OBJECT_STORE.lose_all()
    ray.shutdown()


def _initialize(address: str) -> None:
    try:
        if address.partition("://")[2]:
            ray.init(address)
        else:
            _start_local_ray()
    except (ConnectionError, TimeoutError) as error:
        raise NotRunning(f"no Ray answers at {address}: start it, or correct the address") from error


def _start_local_ray() -> None:
    node = getattr(sys.modules.get("ray._private.node"), "Node", None)
    if not hasattr(node, "start_api_server"):
        raise NotSupported(
            f"zcluster cannot keep Ray {ray.__version__} from contacting metadata addresses; call ray.init() first"
        )
    os.environ.setdefault("RAY_USAGE_STATS_ENABLED", "0")
    with mock.patch.object(node, "start_api_server"):
        ray.init("local", include_dashboard=False, _node_ip_address="127.0.0.1", logging_level="warning")


_shared: Final = SharedRay()


class Collector:
    """Reports the outcome of each task exactly once.

    `ObjectRef.future()` adds a sixth to the time of a short task. So when many tasks are in flight, a thread fetches
    all that end within GATHER_SECONDS in one batch. If none ends in that time, the tasks are not short: each gets its
    own future, and the thread exits.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._single: set[Any] = set()
        self._gathered: dict[Any, Done] = {}  # the thread runs as long as there are any
        self._in_ray = threading.RLock()  # Ray must not be shut down under a call
        self._closed = False

    def add(self, reference: Any, done: Done) -> None:
        with self._lock:
            count = len(self._gathered)
            if count < GATHER_MAX and count + len(self._single) >= GATHER_FROM:
                self._gathered[reference] = done
                if not count:
                    threading.Thread(target=self._run, name="zcluster-ray", daemon=True).start()
                return
        self._follow(reference, done)

    def close(self) -> list[Any]:
        """Stop collecting, and return the references of the unfinished tasks."""
        self._closed = True
        with self._in_ray, self._lock:
            return [*self._single.copy(), *self._gathered]

    def _follow(self, reference: Any, done: Done) -> None:
        """Report one task's outcome through a future of its own, outside the batches."""

        def report(ended: Future[Any]) -> None:
            self._single.discard(reference)
            if self._closed:  # the backend fails the future with Closed
                return
            error = ended.exception()
            done(ended.result() if error is None else translate(error))

        try:
            future = reference.future()
        except Exception as error:
            done(translate(error))
        else:
            self._single.add(reference)
            future.add_done_callback(report)

    def _run(self) -> None:
        more = True
        while more:
            with self._in_ray:
                if self._closed:
                    return
                references, outcomes = self._fetch()
                with self._lock:
                    callbacks = [self._gathered.pop(reference) for reference in references]
                    more = bool(self._gathered)
                if not outcomes:
                    for reference, done in zip(references, callbacks, strict=True):
                        self._follow(reference, done)
            for done, outcome in zip(callbacks, outcomes, strict=False):
                done(outcome)

    def _fetch(self) -> tuple[list[Any], list[bytes]]:
        """Return finished tasks and their outcomes, or the tasks to follow one by one and no outcomes."""
        with self._lock:
            references = list(self._gathered)
        if not ray.is_initialized():
            return references, []
        try:
            ended, _ = ray.wait(references, num_returns=len(references), timeout=GATHER_SECONDS)
            return (ended, ray.get(ended)) if ended and ray.is_initialized() else (references, [])
        except Exception:  # Ray could not run one of them; its future tells which, and why
            return references, []


class RayAdapter(TaskAdapter):
    name = RAY

    def __init__(self, address: str) -> None:
        """Connect to Ray, or start it on this machine if the address has no host.

        Raises:
            NotRunning: No Ray answers.
            Conflict: Other clients of this program use another Ray.
            NotSupported: The caller is a task.
        """
        self.check_caller()
        where = address.partition("://")[2]
        self.address = address if where else ""
        _shared.join(self, address)
        self.uses_client_server = bool(num_connected_contexts())
        self._prepared: dict[tuple[str, bool], Any] = {}
        self._processors = 1
        self._collector = Collector()
        self.callbacks = CallbackThread()
        self.keeper = OBJECT_STORE
        self.notices = Notices(RAY, shows_output=True)
        self._actors: RayActors | None = None
        self._lock = threading.Lock()

    @contextmanager
    def _connected(self) -> Iterator[None]:
        """Reconnect if necessary, and raise RayAbsent if a call in the block finds the connection lost."""
        if not ray.is_initialized():
            _shared.reconnect(self)
        try:
            yield
        except ConnectionError as error:
            raise RayAbsent("the connection to Ray was lost; try again when it is back") from error

    def start(self, call: Call, data: bytes, references: list[Any], done: Done) -> Any:
        key = call.name, call.rerun
        prepared = self._prepared.get(key)
        if prepared is None:
            options = {"name": call.name, "num_returns": 2} | ({} if call.rerun else {"max_retries": 0})
            prepared = self._prepared[key] = ray.remote(**options)(run_task)  # `.options()` costs at each call
        with self._connected():
            OBJECT_STORE.check(references)
            reference, large = prepared.remote(data, *references)
        self._collector.add(reference, partial(self._report, done, large))
        return reference

    def _report(self, done: Done, large: Any, outcome: Outcome) -> None:
        """Pass an outcome to `done` in the callback thread. An empty one means that Ray keeps it as `large`."""
        self.callbacks.call(done, Kept(OBJECT_STORE, OBJECT_STORE.note(large)) if outcome == b"" else outcome)

    def cancel(self, started: list[Any], running: bool) -> list[bool]:
        if not running:
            raise NotSupported(
                "Ray cannot cancel a task without stopping it if it runs: use cancel(running=True), or let it go on"
            )
        for reference in started:
            with self._connected():
                ray.cancel(reference, force=True)
        return [True] * len(started)

    def scatter(self, value: Any) -> Any:
        with self._connected():
            return OBJECT_STORE.note(ray.put(value))

    def workers(self) -> int:
        """Return the number of CPUs in Ray's cluster, or the last one known while Ray is away."""
        with suppress(RayAbsent), self._connected():
            self._processors = int(ray.cluster_resources().get("CPU", 1))
        return self._processors

    def actors(self) -> RayActors:
        from zcluster.adapters.ray.actors.backend import RayActors

        with self._lock:
            if self._actors is None:
                self._actors = RayActors(self._connected, self.notices)
            return self._actors

    def check_caller(self) -> None:
        """Raise NotSupported inside a worker process of Ray."""
        if os.environ.get("RAY_JOB_ID") and ray.get_runtime_context().worker.mode == ray.WORKER_MODE:
            raise NotSupported(
                "a task on Ray cannot wait for other tasks, which would block its CPU; use ray.remote and ray.get"
            )

    def close(self) -> None:
        if self._actors is not None:
            self._actors.close()
        unfinished = self._collector.close()
        if not _shared.leave(self) and ray.is_initialized():
            self.cancel(unfinished, running=True)  # they would take the processors of the clients that remain
