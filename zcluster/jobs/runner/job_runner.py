"""`JobRunner`: the part of a program that runs the jobs of some functions, with one `QueueLoop` for each queue."""

from __future__ import annotations

import inspect
import os
import queue
import re
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from hashlib import blake2b
from types import ModuleType, TracebackType
from typing import TYPE_CHECKING, Final, Literal, Self

from msgspec.structs import replace

from zcluster.client.kv.lease import ttl_ms
from zcluster.config import ClusterSpec, Settings, command, load_spec
from zcluster.errors import Closed, Conflict, Error, InvalidInput, WrongType
from zcluster.host.guest.unfaked import read_bytes
from zcluster.host.platform.clock import monotonic
from zcluster.jobs import options
from zcluster.jobs.calls import quota
from zcluster.jobs.model import definition
from zcluster.jobs.model.definition import Function, JobSpec, required_spec
from zcluster.jobs.model.presence import Presence, runner_mark, site_of
from zcluster.jobs.model.records import FORMAT, HOOK_PREFIX, RunnerRecord
from zcluster.jobs.runner.board import Board
from zcluster.jobs.runner.discovery import Discovery
from zcluster.jobs.runner.launch import Fork, Launcher, Launchers
from zcluster.jobs.runner.loop import QueueLoop
from zcluster.jobs.runner.scheduler import Deployed, Scheduler
from zcluster.jobs.values import parameter_names
from zcluster.jobs.workflow import failure_hooks
from zcluster.jobs.workflow.journal import LOGGER
from zcluster.tasks.shipping.setup import own_modules
from zcluster.transport import liveness

if TYPE_CHECKING:
    from zcluster.jobs.model.interface import JobClient

Source = ModuleType | str | Function

START_S: Final = 2.0
STOP_S: Final = 5.0

_DEFINITION: Final = re.compile(rb"^[ \t]*(?:async[ \t]+def|def|class)[ \t]", re.MULTILINE)
_started: Final[set[JobRunner]] = set()


def _end_inherited() -> None:
    """In a forked child, count the parent's job runners as ended. The child has none of their threads to wait for."""
    while _started:
        runner = _started.pop()
        runner._ended = threading.Event()  # another thread may have held the lock of the inherited one
        runner._ended.set()


liveness.after_fork(_end_inherited)


class Code:
    """The job functions of the sources that were given to `Jobs.run`.

    Attributes:
        functions: by name.
        own: the names of those that a given module defines, or that were given singly.
        hooks: name -> the module whose hook provides that function.
        queues: those of the functions, and those that the modules name.

    Raises:
        InvalidInput: A module cannot be imported or names an invalid queue, or the sources have no job function.
        WrongType: A source is neither a module, its name, nor a job function.
        Conflict: Two job functions have the same name.
    """

    def __init__(self, sources: Iterable[Source]) -> None:
        self.modules: list[str] = []
        self.functions: dict[str, Function] = {}
        self.own: set[str] = set()
        self.hooks: dict[str, str] = {}
        self.queues: set[str] = set()
        for source in sources:
            if isinstance(source, str):
                self._add_module(definition.load_module(source))
            elif isinstance(source, ModuleType):
                self._add_module(source)
            else:
                definition.add_job(self.functions, source)
                self.own.add(required_spec(source).name)
        if not self.functions:
            where = f" in {', '.join(self.modules)}" if self.modules else ""
            raise InvalidInput(f"there is no job function{where}; decorate one with @zcluster.job")
        self.queues.update(required_spec(function).queue for function in self.functions.values())
        for hook in failure_hooks.job_functions():  # their jobs are in the queues of the failed ones
            self.functions[required_spec(hook).name] = hook

    def version(self) -> str:
        """Return a hash of the files of the program's own modules, and of the job functions' packages.

        Only imported modules count, and no source without a function or class, such as one host's settings. The hash
        depends neither on their directory nor on the version of Python.
        """
        packages = {(function.__module__ or "").partition(".")[0] for function in self.functions.values()}
        modules = {name: module for name, module in sys.modules.copy().items() if name.partition(".")[0] in packages}
        digest = blake2b(digest_size=6)
        for name, module in sorted((modules | own_modules.loaded()).items()):
            file = inspect.getattr_static(module, "__file__", None)  # a plain lookup would load a lazy module
            if isinstance(file, str) and name.partition(".")[0] != "zcluster":
                with suppress(OSError):
                    content = read_bytes(file)
                    if not file.endswith(".py") or _DEFINITION.search(content):
                        digest.update(name.encode() + b"\0" + content)
        return digest.hexdigest()

    def is_in_files(self) -> bool:
        """Return whether `version` covers all job functions. It misses those of a notebook, for example."""
        modules = [sys.modules.get(function.__module__) for function in self.functions.values()]
        return all(isinstance(inspect.getattr_static(module, "__file__", None), str) for module in modules)

    def _add_module(self, module: ModuleType) -> None:
        self.modules.append(definition.module_name(module.__name__))
        for name, function in definition.find_jobs(module).items():
            definition.add_job(self.functions, function)
            if function.__module__ == module.__name__:
                self.own.add(name)
        self.hooks.update(dict.fromkeys(definition.hooked_jobs(module), module.__name__))
        self.queues.update(map(options.checked_queue, vars(module).get(definition.QUEUES_ATTRIBUTE, ())))


class JobRunner:
    """Runs jobs in background threads until it is stopped. Create one with `client.jobs.run`.

    As a context manager, it stops at the end of the block. It also stops when its client is closed.

    Attributes:
        id: appears in `JobInfo.runner` and `RunnerInfo.id`.
        functions: the names of its job functions.
        queues: the names of the queues that it serves.
        ready: set once it has registered in all of them.
    """

    def __init__(
        self,
        client: JobClient,
        sources: Iterable[Source],
        queues: Iterable[str],
        skip_delays: bool,
        fork: Fork | None = None,
        lease: float | None = None,
    ) -> None:
        if isinstance(queues, str):
            raise WrongType(f"queues must be a list of names, such as [{queues!r}]")
        code = Code(sources)
        self.id = os.urandom(6).hex()
        self.functions = sorted(name for name in code.functions if not name.startswith(HOOK_PREFIX))
        self.queues = sorted(code.queues.union(map(options.checked_queue, queues)))
        self.ready = threading.Event()
        self._client = client
        self._spec: ClusterSpec | None = client.systems.tasks.spec
        self._store_spec: ClusterSpec | None = client.systems.store.spec
        self._settings = Settings() if self._spec is None else self._spec.settings
        self._lease_s = self._settings.job_lease_seconds if lease is None else ttl_ms(lease) / 1000
        self._workers = 1
        if self._spec is not None:
            require_workers(self._spec)
        self._requests: queue.SimpleQueue[Literal["stop", "loop began", "loop ended"]] = queue.SimpleQueue()
        self._ended = threading.Event()
        self._error: BaseException | None = None
        self._presence: Presence | None = None
        directory = ""  # stays empty unless marks of presence can be kept
        if self._spec is not None:
            self._presence = Presence.open(self._spec.directory)
            if self._presence is not None:
                directory = self._spec.directory
        self._site = self._version = ""
        if self._spec is not None and self._store_spec is None:  # other hosts may use the same store
            self._site = site_of(self._spec.directory)
        if self._site or code.is_in_files():
            self._version = code.version()
        provided = {name: (module, name) for name, module in code.hooks.items()}
        self._launchers = Launchers(client, self.id, {**code.functions, **provided}, directory, fork)
        self._queue_launchers: dict[str, dict[str, Launcher]] = {}  # an adopter that returns reuses them
        self._board = Board()
        self._served = [self._new_loop(code, skip_delays, name) for name in self.queues]
        specs = {name: required_spec(function) for name, function in code.functions.items()}
        start_adopter = partial(self._start_adopter, code, skip_delays)
        names = {name: parameter_names(function) for name, function in code.functions.items()}
        self._discovery = Discovery(
            client.kv, specs, code.modules, code.own, names, self.queues, directory, self._board, start_adopter
        )
        if self._presence is not None:
            self._presence.set(runner_mark(self.id))
        _started.add(self)
        client.call_at_close(self.stop)
        threading.Thread(target=self._supervise, name="zcluster-jobs", daemon=True).start()

    @property
    def _loops(self) -> list[QueueLoop]:
        return [*self._served, *self._discovery.adopters.values()]

    def _start_adopter(self, code: Code, skip_delays: bool, name: str, adopts: frozenset[str]) -> QueueLoop:
        """Start a loop in a queue that the job runner does not serve; see `adoption`."""
        loop = self._new_loop(code, skip_delays, name, adopts)
        self._requests.put("loop began")
        self._start_loop(loop)
        return loop

    def _new_loop(self, code: Code, skip_delays: bool, name: str, adopts: frozenset[str] = frozenset()) -> QueueLoop:
        """Build the scheduler, the launchers and the loop of the queue `name`."""
        specs = {name: required_spec(function) for name, function in code.functions.items()}
        identity = RunnerRecord(
            FORMAT,
            time.time_ns(),
            os.getpid(),
            socket.gethostname(),
            tuple(code.modules),
            {spec.name: (spec.queue, spec.priority) for spec in specs.values()},
            present=self._presence is not None and not self._site,
            site=self._site,
            version=self._version,
            imported=frozenset(specs.keys() - code.own),
        )
        if name not in self.queues:
            identity = replace(identity, functions={}, adopts=adopts)
        if self._spec is None:
            specs = {function: _for_adapter(spec) for function, spec in specs.items()}
        scheduler = Scheduler(
            name,
            self.id,
            identity,
            {spec.name: Deployed.of(spec, name) for spec in specs.values()},
            workers=1,
            operations_max=self._client.kv.backend.operations_max(),
            attempts_max=self._settings.attempts_max,
            skip_delays=skip_delays,
        )
        reserved = self._launchers.reserved(name)
        count_workers = (lambda: reserved) if reserved else self._count_workers
        if name not in self._queue_launchers:
            self._queue_launchers[name] = self._launchers.for_queue(name, specs, count_workers)
        launchers = self._queue_launchers[name]
        return QueueLoop(
            self._client.kv, scheduler, launchers, self._presence, count_workers, self._board, self._lease_s
        )

    def _count_workers(self) -> int:
        """Return the number of workers, which `scale` may have changed, or else the last one known."""
        with suppress(Error, OSError):
            if self._spec is None:
                self._workers = self._client.pool.backend.count_workers()
            else:
                spec = load_spec(self._spec.path)
                self._workers = spec.settings.nodes * spec.settings.workers
        return self._workers

    # -- threads ------------------------------------------------------------------------------------------------------
    def _supervise(self) -> None:
        """Start the loops, carry out `stop`, and clean up when all loops have ended."""
        alive = len(self._loops)
        give_up_at = None
        for loop in self._loops:
            self._start_loop(loop)
        threading.Thread(target=self._run_discovery, name="zcluster-jobs-discovery", daemon=True).start()
        if self._store_spec is not None:
            threading.Thread(
                target=self._watch_fill, args=(self._store_spec,), name="zcluster-jobs-quota", daemon=True
            ).start()
        while alive:
            try:
                request = self._requests.get(timeout=self._next_timeout(give_up_at))
            except queue.Empty:
                if give_up_at is not None:
                    break
                if self._discovery.has_begun and all(loop.registered.is_set() for loop in self._served):
                    self.ready.set()
                continue
            if request == "loop began":
                alive += 1
            elif request == "loop ended":
                alive -= 1
            if give_up_at is None and (request == "stop" or self._error is not None):
                give_up_at = monotonic() + STOP_S
                self._discovery.stop()
                for loop in self._loops:
                    threading.Thread(target=loop.interrupt, name="zcluster-cancel", daemon=True).start()
        self._discovery.stop()
        for loop in self._loops:
            loop.abandon()
        self._launchers.close()
        if self._presence is not None:
            self._presence.clear(runner_mark(self.id))
        _started.discard(self)
        self._client.cancel_at_close(self.stop)
        self._ended.set()

    def _watch_fill(self, spec: ClusterSpec) -> None:
        """Tell the loops how full the store is, until the job runner ends. This runs on a thread of its own."""
        for fill in quota.measure_fill(spec, lambda: sum(loop.commits for loop in self._loops), self._ended):
            for loop in self._loops:
                loop.store_filled(fill)

    def _next_timeout(self, give_up_at: float | None) -> float | None:
        """Return how long `_supervise` may wait for a request. Until the job runner is ready, it polls the loops."""
        if give_up_at is not None:
            return max(0.0, give_up_at - monotonic())
        if self.ready.is_set():
            return None
        return 0.005

    def _start_loop(self, loop: QueueLoop) -> None:
        threading.Thread(target=self._run_loop, args=(loop,), name="zcluster-jobs-queue", daemon=True).start()

    def _run_discovery(self) -> None:
        """Run the discovery on this thread. Its error stops the job runner, as that of a loop does."""
        try:
            self._discovery.run()
        except BaseException as error:
            self._note_error(error)
            self._requests.put("stop")

    def _note_error(self, error: BaseException) -> None:
        if not isinstance(error, Closed):
            LOGGER.error("a job runner has stopped because of an error", exc_info=error)
        self._error = self._error or error

    def _run_loop(self, loop: QueueLoop) -> None:
        """Run a queue's loop on this thread. Keep the first error of any loop, and tell `_supervise` of the end."""
        try:
            loop.run()
        except BaseException as error:
            self._note_error(error)
        finally:
            self._requests.put("loop ended")

    # -- control ------------------------------------------------------------------------------------------------------
    @property
    def running(self) -> int:
        """The number of jobs that it is running."""
        return sum(loop.running for loop in self._loops)

    def drain(self) -> None:
        """Hand over to other job runners at once, and end when the running jobs have. Safe in a signal handler."""
        self._discovery.stop()
        for loop in self._loops:
            loop.drain()

    def stop(self, wait: bool = True) -> None:
        """Interrupt the running jobs, put them back without charging an attempt, and end within five seconds.

        Args:
            wait: return only after the end. With False, the call is safe in a signal handler.
        """
        self._requests.put("stop")
        if wait:
            self._ended.wait()

    def wait(self, timeout: float | None = None) -> bool:
        """Wait until the job runner has ended, and return whether it has.

        Raises:
            Exception: The error that caused the end, if there was one.
        """
        has_ended = self._ended.wait(timeout)
        if has_ended and self._error is not None:
            raise self._error
        return has_ended

    def wait_idle(self, timeout: float | None = None) -> bool:
        """Wait until none of its jobs is running or ready to start, and return whether that happened in time."""
        deadline = None if timeout is None else monotonic() + timeout
        if not self._wait_for(self._discovery.search_now(), deadline, lambda: self._discovery.is_stopped):
            return False
        while True:
            progress = self._progress()
            for loop in self._loops:
                idle = threading.Event()
                loop.notify_when_idle(idle)
                if not self._wait_for(idle, deadline, partial(self._has_left, loop)):
                    return False
            if len(self._loops) == 1 or progress == self._progress():
                return True

    def _progress(self) -> list[int]:
        """Return counts that change whenever one loop may have given work to another."""
        return [self._board.changes, *(loop.commits for loop in self._loops)]

    def _has_left(self, loop: QueueLoop) -> bool:
        return loop.has_ended and loop not in self._served

    def skip_delays(self) -> None:
        """End every delay, back-off, sleep and timeout of `receive` that is pending now. For tests."""
        for loop in self._loops:
            done = threading.Event()
            loop.skip_delays(done)
            self._wait_for(done, None, partial(self._has_left, loop))

    def wait_ready(self, timeout: float | None = START_S) -> bool:
        """Wait for `ready`, and return whether it is set.

        Raises:
            Exception: The error that ended the job runner.
        """
        deadline = None if timeout is None else monotonic() + timeout
        return self._wait_for(self.ready, deadline)

    def _wait_for(
        self, event: threading.Event, deadline: float | None, is_moot: Callable[[], bool] = lambda: False
    ) -> bool:
        """Wait for an event until a monotonic deadline, and return whether it is set or `is_moot`.

        Raises:
            Closed: The job runner has ended. If an error has ended it, that error is raised instead.
        """
        while True:
            poll_s = 0.1
            if deadline is not None:
                poll_s = min(poll_s, max(0.0, deadline - monotonic()))
            if event.wait(poll_s):
                return True
            if self.wait(0):
                raise Closed("this job runner has ended; start another with client.jobs.run()")
            if is_moot():
                return True
            if deadline is not None and monotonic() >= deadline:
                return False

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.stop()
        if kind is None and not isinstance(self._error, Closed):
            self.wait()

    def __repr__(self) -> str:
        return f"<zcluster.JobRunner {self.id} of {', '.join(self.queues)}{' (ended)' if self._ended.is_set() else ''}>"


def require_workers(spec: ClusterSpec) -> None:
    """Check that a cluster has workers. Without any, the jobs that are claimed would never start.

    Raises:
        Conflict: The cluster has no workers.
    """
    if not load_spec(spec.path).settings.workers:
        add = f"add some: {command(spec.path)} scale --workers 1"
        raise Conflict(f"cluster {spec.name!r} has no workers, so it cannot run jobs; {add}")


def _for_adapter(spec: JobSpec) -> JobSpec:
    """Adapt a function's options to Dask and Ray, where each run takes a worker and nothing has a timeout.

    A failure hook loses its timeout. A timeout that the user has set stays, so that the launcher refuses it.
    """
    if spec.name.startswith(HOOK_PREFIX):
        return spec._replace(overlap=1, timeout=0)
    return spec._replace(overlap=1)
