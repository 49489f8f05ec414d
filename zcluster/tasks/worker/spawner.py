"""Start a program's runners as `multiprocessing` processes, for `import_script=True`; see `spawned`.

    program: Spawner --Process.start--> a child for each worker: a fork, or a process that imports the script
    worker --request--> Spawner --the same request and descriptors--> that child, which becomes the worker's runner

A child is *unused* until its worker gets a task and therefore asks for a runner.

Workers send their requests to the spawner as they would to a fork server. Like the standard pool, the spawner replaces
a child only after the child has exited, because the child may hold a device or much memory. A request for a new runner
waits until the old child has exited.

If a child exits before it is ready, a replacement would exit too. The spawner then fails permanently, and kills the
other children. A child that dies from a signal may merely have been killed from outside, so the spawner tolerates a few
such deaths in a row.

Only a port with `cluster` uses "fork". The thread that calls `start` then forks the first children. As in the standard
pool, another thread forks a replacement from the program as it is then. Every fork closes the spawners' files.

One thread serves the requests and starts the replacements. From `serve` until `close`, only that thread changes
`_children`.
"""

import errno
import os
import socket
import sys
import threading
import weakref
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from importlib import import_module
from multiprocessing import reduction
from operator import getitem, methodcaller
from signal import SIGKILL
from typing import Any, Final

from zcluster import errors
from zcluster.base.text.notices import notify
from zcluster.client.shield import start_thread
from zcluster.config import ClusterSpec
from zcluster.host import platform
from zcluster.host.guest.children import FORK_SERVER_FAILED, KILLED_STARTS_MAX
from zcluster.host.platform import peers
from zcluster.host.platform.clock import monotonic
from zcluster.tasks import interrupt
from zcluster.tasks.running import worker_of
from zcluster.tasks.shipping.importing import ImportingProgram
from zcluster.tasks.shipping.pickling.plain import Evaluated
from zcluster.tasks.worker import runner, runner_start, spawned, startup, zygote
from zcluster.tasks.worker.runner_process import describe_exit
from zcluster.transport import liveness
from zcluster.transport.marks import own_id

_UNKNOWN_CODE: Final = 255
"""The exit code that `multiprocessing` reports for a fork server's child if another thread has read the real code."""


class _Inherited:
    """Pickles as a descriptor that the starting child inherits."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor

    def __reduce__(self) -> tuple[Any, ...]:
        return methodcaller("detach"), (reduction.DupFd(self._descriptor),)


class _PickledToFile:
    """Pickles the initializer into a file, instead of into the pipe that `Process.start` writes to.

    With a large initializer, `Process.start` would hang on that pipe if the child's import failed.
    """

    def __init__(self, initializer: spawned.Initializer, file: int) -> None:
        self._initializer = initializer
        self._file = file

    def __reduce__(self) -> tuple[Any, ...]:
        with open(self._file, "wb", closefd=False) as stream:
            reduction.dump(self._initializer, stream)
        return spawned.load_initializer, (_Inherited(self._file),)


class _StartingName(str):
    """The name of a process during its start, which is used to run code in the child before the script is imported.

    The name is the only value from zcluster that a child unpickles before that import. Unpickling it makes the child
    leave the program's session and call `spawned.before_script`, and then yields the plain name.
    """

    process: Any
    report: int

    def __reduce__(self) -> tuple[Any, ...]:
        self.process.name = name = str(self)  # restore the plain name, because the `Process` is pickled next
        steps = (
            Evaluated(os.setsid),  # Ctrl-C should reach only the program, which then ends its tasks
            Evaluated(setattr, Evaluated(import_module, "sys"), "path", runner_start.IMPORT_PATH),
            Evaluated(spawned.before_script, _Inherited(self.report)),
        )
        return getitem, ((*steps, name), -1)


class _Child:
    """A started process, with the program's ends of its socket and its pipe.

    Attributes:
        exit: a descriptor that becomes readable when the process has exited.
        files: the descriptors that are closed once the process has been reaped.

    Raises:
        Exception: The process cannot be started, or its arguments cannot be pickled.
    """

    def __init__(
        self, new_process: Callable[..., Any], forks: bool, initializer: spawned.Initializer, post: spawned.Post
    ) -> None:
        self.worker = post.worker
        self.is_used = False
        self.is_killed = False
        self.reaped = threading.Event()
        with ExitStack() as for_child, ExitStack() as kept:
            kept.callback(self.reaped.set)
            self.requests, requests = peers.message_pair()
            kept.enter_context(self.requests)
            for_child.enter_context(requests)
            self.report, report = os.pipe()
            for_child.callback(os.close, report)
            _hold(self.report, kept)
            if forks:
                runner.flush_output()  # otherwise the child would write the C library's buffered text again
                process = new_process(target=spawned.after_fork, args=(report, requests.fileno(), initializer, post))
            else:
                file = platform.memory_file("zcluster-initializer")
                for_child.callback(os.close, file)
                arguments = _Inherited(requests.fileno()), _PickledToFile(initializer, file), post
                process = new_process(target=spawned.main, args=arguments)
                name = process.name = _StartingName(process.name)
                name.process, name.report = process, report
            process.start()
            self.process = process
            self.pid: int = process.pid
            try:
                self.exit = platform.open_process(self.pid)
            except ProcessLookupError:  # the fork server has already reaped the child
                self.exit = os.dup(process.sentinel)
            self.files = kept.pop_all()

    def has_reported(self) -> bool:
        return platform.readable(self.report)

    def kill(self) -> None:
        self.is_killed = True
        zygote.kill_child(self.pid)

    def reap(self) -> tuple[int, bytes]:
        """Kill the rest of the process group. Return the exit code and the report."""
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(self.pid, SIGKILL)
        self.process.join()
        code = self.process.exitcode  # None if the program has reaped the child itself
        report = os.read(self.report, 2 * spawned.REPORT_BYTES_MAX) if self.has_reported() else b""
        return -SIGKILL if code is None else code, report


_pipes: Final[set[int]] = set()
_spawners: Final[weakref.WeakSet[Spawner]] = weakref.WeakSet()


def _hold(pipe: int, files: ExitStack) -> None:
    """Keep an end of a pipe open until `files` is closed, but not in a fork of the program."""
    files.callback(os.close, pipe)
    _pipes.add(pipe)
    files.callback(_pipes.discard, pipe)


def _close_inherited() -> None:
    """In a fork, close the files whose peers wait for their end. A child, for one, would outlive the program."""
    while _pipes:
        os.close(_pipes.pop())
    for spawner in list(_spawners):
        spawner.close_sockets()


liveness.after_fork(_close_inherited)


class Spawner(zygote.Forker):
    """The child processes of one pool. Only the process that created the spawner can end them.

    Args:
        method: the start method.
        new_process: returns a `Process` of the program's context, given `target` and `args`.

    Attributes:
        program: pickles the calls. Its definition tells the workers to ask this spawner for runners.
        processes: the latest `Process` of each worker.
    """

    def __init__(
        self, method: str, new_process: Callable[..., Any], initializer: spawned.Initializer, tasks_max: int | None
    ) -> None:
        super().__init__(inherits=True)
        self.forks = method == "fork"
        self._address = peers.new_address("spawn")
        self.program = ImportingProgram(self._address)
        self.processes: list[Any] = []
        self._has_fork_server = method == "forkserver"
        self._new_child = partial(_Child, new_process, self.forks)
        self._initializer = initializer
        self._listener: socket.socket | None = None
        self._tasks_max = tasks_max
        self._environment: dict[str, str] = {}
        self._workers: list[str] = []
        self._children: dict[int, _Child] = {}  # by pid
        self._requests: list[tuple[zygote.Request, zygote.Descriptors]] = []
        self._killed_starts = 0
        self._failure: errors.Error | None = None
        self._on_failure: Callable[[errors.Error], None] = lambda _: None
        self._opened = ExitStack()
        self._opened.callback(self._end_all)
        self._closing = threading.RLock()
        self._is_open = True
        # Whether exited children are replaced at once; if not, a child is started only for a request.
        self._replaces = True
        self._kill_at = 0.0  # set by `terminate`
        _spawners.add(self)

    # -- for the program's threads ------------------------------------------------------------------------------------
    def start(self, spec: ClusterSpec) -> None:
        """Start a child for each worker of the cluster that has no child yet. The caller must `close` after an error.

        Raises:
            InitializerFailed: The fork server cannot import the script.
            Exception: A process cannot be started, or the initializer or its arguments cannot be pickled.
        """
        self._environment = {"ZCLUSTER_DIRECTORY": spec.directory, "ZCLUSTER_NAME": spec.name}
        for node in spec.nodes:
            for worker in spec.worker_names(node.name):
                if worker not in self._workers:
                    self._start_child(worker)

    def discard_children(self) -> None:
        """Undo `start`, before `serve`."""
        self._end_all()
        self._workers.clear()
        self.processes.clear()

    def serve(self, on_failure: Callable[[errors.Error], None]) -> None:
        """Start the spawner's thread.

        The thread calls `on_failure` at most once, with the `InitializerFailed` error that all calls must fail with.
        """
        self._on_failure = on_failure
        listener = self._listener = self._opened.enter_context(peers.listen(self._address))
        stop = platform.Wakeup()
        self._opened.callback(stop.close)
        self._reactor.watch(listener.fileno(), partial(self._accept, listener))
        self._reactor.watch(stop.fd, stop.clear)
        thread = threading.Thread(target=self._serve, name="zcluster-spawner", daemon=True)
        start_thread(thread)
        self._opened.callback(thread.join)
        self._opened.callback(stop.set)

    @contextmanager
    def finishing(self) -> Iterator[None]:
        """Let the unused children exit cleanly while the `with` block retires the runners, and then wait for them."""
        self._replaces = False
        unused = [child for child in self._own_children() if not child.is_used]
        for child in unused:
            with suppress(OSError):  # the child has already been reaped
                child.requests.shutdown(socket.SHUT_WR)
        yield
        for child in unused:
            child.reaped.wait()

    def terminate(self) -> None:
        """Send SIGTERM to the children that no worker can end, because they are unused or not ready yet."""
        self._replaces = False
        self._kill_at = monotonic() + interrupt.GRACE_NS / 1e9
        for child in self._own_children():
            if not (child.is_used and child.has_reported()):
                child.process.terminate()

    def close(self) -> None:
        """Kill and reap the children. After `terminate`, they first get a grace period of one second. Idempotent."""
        if os.getpid() != self._pid:
            return
        with self._closing:
            self._is_open = False
            self._opened.close()
            self._initializer = None, ()  # reference cycles would keep its locks and queues until a collection
            failure, self._failure = self._failure, None
        raised = sys.exception() or getattr(sys, "last_value", None)
        if failure is not None and not (failure.__traceback__ or type(raised) is type(failure)):
            # Warn here, because many programs never read their results, and so would not see the error.
            notify(f"the pool has failed, because {str(failure).rstrip('.')}")

    def fail(self, text: str) -> None:
        """Start no further child, report the failure, and end the children. Only the first call has an effect."""
        if self._failure is None:
            self._failure = errors.InitializerFailed(text)
            self._on_failure(self._failure)
            for child in self._own_children():
                child.kill()

    def close_sockets(self) -> None:
        """Close the connections to the workers, and the requests that wait."""
        while self._requests:
            self._requests.pop()[1].close()
        for end in (*self._runners, self._listener):
            if end is not None:
                end.close()

    def _own_children(self) -> list[_Child]:
        return list(self._children.values()) if os.getpid() == self._pid else []

    # -- starting -----------------------------------------------------------------------------------------------------
    def _serve(self) -> None:
        while self._is_open:
            self._reactor.wait(None)
            for request, descriptors in self._requests.copy():
                child = self._child_of(worker_of(descriptors.record))
                if child is not None and child.is_used:
                    continue
                self._requests.remove((request, descriptors))
                if self._failure is None:
                    self._serve_request(request, descriptors)
                else:
                    descriptors.close()  # the worker finds that its runner has not started
            with suppress(OSError):  # the worker's next request tries again
                for worker in self._workers:
                    if self._replaces and self._child_of(worker) is None:
                        self._replace(worker)

    def _child_of(self, worker: str) -> _Child | None:
        return next((child for child in self._children.values() if child.worker == worker), None)

    def _start_child(self, worker: str) -> _Child:
        try:
            if self._has_fork_server:
                startup.preload_in_fork_server(spawned.__name__)
            post = spawned.Post(worker, self._environment, self._tasks_max, own_id())
            child = self._new_child(self._initializer, post)
        except EOFError, ConnectionError:
            if not self._has_fork_server:
                raise
            raise errors.InitializerFailed(FORK_SERVER_FAILED) from None
        self._children[child.pid] = child
        self._reactor.watch(child.exit, partial(self._on_unused_exit, child))
        if worker in self._workers:
            self.processes[self._workers.index(worker)] = child.process
        else:
            self._workers.append(worker)
            self.processes.append(child.process)
        return child

    def _replace(self, worker: str) -> _Child | None:
        """Start another child, unless the spawner has failed.

        Raises:
            OSError: The system refuses to create a process at the moment.
        """
        try:
            return self._start_child(worker) if self._failure is None and self._is_open else None
        except OSError:
            raise
        except Exception as error:
            self.fail(f"no further worker can be started: {error}")
            return None

    def _accept(self, listener: socket.socket) -> None:
        with suppress(OSError):  # the worker then finds that its runner has not started
            if (worker := peers.accept(listener)) is not None:
                self._reactor.watch(worker.fileno(), partial(self._receive, worker))

    def _receive(self, worker: socket.socket) -> None:
        self._reactor.unwatch(worker.fileno())
        # A TypeError means that this process was at its limit of open files and could not receive the descriptors.
        with worker, suppress(OSError, TypeError):
            if (received := zygote.receive_request(worker)) is not None:
                self._requests.append(received)

    def _start_runner(
        self, request: zygote.Request, end: socket.socket, descriptors: zygote.Descriptors
    ) -> tuple[int, int]:
        """Pass the request on to the worker's child."""
        worker = worker_of(descriptors.record)
        child = self._child_of(worker) or self._replace(worker)
        if child is None:
            raise OSError(errno.ECANCELED, "the pool has failed")
        # A worker treats closed pipes as a failed start, and requests another runner. Keep one pipe open, so that the
        # worker cannot do so before `_reap` has decided whether the spawner has failed.
        _hold(os.dup(descriptors.stdout), child.files)
        with suppress(ConnectionError):  # the child has just died, which is reported as the runner's exit
            zygote.request_runner(child.requests, request, descriptors)
        child.is_used = True
        return child.pid, child.exit

    # -- ending -------------------------------------------------------------------------------------------------------
    def _on_unused_exit(self, child: _Child) -> None:
        self._reactor.unwatch(child.exit)
        os.close(child.exit)
        self._reap(child.pid)

    def _on_worker_gone(self, pid: int, end: socket.socket) -> None:
        self._reactor.unwatch(end.fileno())
        self._children[pid].kill()

    def _reap(self, pid: int) -> int:
        child = self._children.pop(pid)
        with child.files:
            code, report = child.reap()
            if report.startswith(spawned.READY):
                self._killed_starts = 0
            elif not self._kill_at and (report or not child.is_killed):
                self._judge_failed_start(code, report)
        return code

    def _judge_failed_start(self, code: int, report: bytes) -> None:
        self._killed_starts += 1
        has_exited = code >= 0 and not (self._has_fork_server and code == _UNKNOWN_CODE)
        if report:
            self.fail(report.decode(errors="replace"))
        elif has_exited or self._killed_starts >= len(self._workers) + KILLED_STARTS_MAX:
            self.fail(f"a worker has ended ({describe_exit(code)}) in the script's import or in the initializer")

    def _end_all(self) -> None:
        while self._children:
            _, child = self._children.popitem()
            with child.files:
                if not platform.readable(child.exit, max(0.0, self._kill_at - monotonic())):
                    child.kill()
                self._reactor.unwatch(child.exit)
                os.close(child.exit)
                child.reap()
        self.close_sockets()
