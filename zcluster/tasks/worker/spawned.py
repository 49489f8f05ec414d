"""A runner that `multiprocessing` has started, from its first step to its exit. The program's side is `spawner`.

    before_script --> the standard library imports the script --> load_initializer --> main: initialize, wait for the
    after_fork ----------------------------------------------------------------------^       worker's request, run tasks

The runner writes a report to a pipe that the program reads: either READY, or the error that made its start fail. When
the pipe's reading end is closed, the runner's process group is killed. So no runner outlives its program, even while it
imports the script.
"""

import os
import signal
import sys
import traceback
from collections.abc import Callable
from multiprocessing.reduction import ForkingPickler
from types import TracebackType
from typing import Any, Final, NamedTuple, NoReturn

from zcluster.base import default_cluster, tracing
from zcluster.host import platform
from zcluster.host.guest import children, modules
from zcluster.host.platform import peers
from zcluster.tasks.forks import exit_fork
from zcluster.tasks.shipping.imported import ImportedNamespace
from zcluster.tasks.worker import runner, startup, zygote
from zcluster.transport import liveness

READY: Final = b"\0"
REPORT_BYTES_MAX: Final = 16_000
"""A report of this size fits into any pipe. It must fit, because the program reads it only after the runner's exit."""

Initializer = tuple[Callable[..., object] | None, tuple[Any, ...]]


class Post(NamedTuple):
    """The worker, cluster and program that a runner belongs to, and its maximum number of tasks."""

    worker: str
    environment: dict[str, str]  # variables that name the cluster
    tasks_max: int | None
    program: tuple[int, int, str]  # see `startup.program`


class _Report:
    """The runner's end of the report pipe. Until READY is sent, this object is installed as `sys.excepthook`.

    Attributes:
        failure: the text with which the report begins if the current step of the start fails.
    """

    def __init__(self, pipe: int) -> None:
        self.failure = "a worker cannot import the script"
        self._pipe = pipe
        self._pid = os.getpid()
        self._previous_hook, sys.excepthook = sys.excepthook, self

    def __call__(self, kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        if self._pid == os.getpid():
            self.fail(error)
        self._previous_hook(kind, error, trace)

    def fail(self, error: BaseException) -> NoReturn:
        text = "".join(traceback.format_exception(error)).rstrip().encode(errors="backslashreplace")
        os.write(self._pipe, f"{self.failure}:\n".encode() + text[-REPORT_BYTES_MAX:])
        runner.flush_output()
        os._exit(1)

    def succeed(self) -> None:
        self._pid = 0  # disable this hook, because a hook that the script has installed may still call it
        if sys.excepthook is self:
            sys.excepthook = self._previous_hook
        os.write(self._pipe, READY)


_report: _Report


def before_script(pipe: int) -> None:
    """Arrange for this process's group to be killed when the program closes the pipe, and report errors to the pipe.

    The process is already the leader of its own process group.
    """
    global _report
    os.set_inheritable(pipe, False)
    platform.kill_group_at_hang_up(pipe)
    _report = _Report(pipe)


def after_fork(pipe: int, requests: int, initializer: Initializer, post: Post) -> None:
    """Do `main` in a fork of the program, for which nothing is unpickled. This is the `target` of such a `Process`."""
    os.setsid()
    children.stop_other_greenlets()
    modules.forget_unfinished()
    before_script(pipe)
    main(requests, initializer, post)


def load_initializer(file: int) -> Initializer:
    """Unpickle the initializer and its arguments, while the standard library unpickles the `Process`."""
    _report.failure = "a worker cannot unpickle the initializer or its arguments"
    with open(file, "rb") as stream:
        stream.seek(0)
        initializer: Initializer = ForkingPickler.loads(stream.read())
    return initializer


def main(requests: int, initializer: Initializer, post: Post) -> None:
    """Run this process as a runner. This function is the `target` of the runner's `Process`."""
    directory = post.environment["ZCLUSTER_DIRECTORY"]
    if not default_cluster.is_pool(directory):  # otherwise tasks keep the program's variables, as in the standard pools
        default_cluster.enter_cluster(directory, post.environment["ZCLUSTER_NAME"])
    startup.join_worker(post.worker, directory, keep=True)
    startup.program = post.program
    runner.inside = True
    with peers.message_socket(requests) as connection:
        connection.set_inheritable(False)
        _initialize(*initializer)
        _report.succeed()
        received = zygote.receive_request(connection)
    if received is None:  # the pool has ended without a task for this worker
        return
    request, files = received
    for unused in (files.program, files.stdout, files.stderr):  # this process writes to the program's streams
        os.close(unused)
    startup.output_pipes = []
    platform.raise_oom_score(request.oom_score_adj)
    runner.enter(peers.message_socket(files.connection), files.record)
    namespace = ImportedNamespace(post.tasks_max)
    loop = runner.open_loop(namespace, files.cache, files.progress, request.environment, request.socket_directory)
    try:
        is_orderly = runner.serve(loop, files.progress, keep=True)
    except ConnectionError:  # the worker has died; the program learns of that when its calls fail
        is_orderly = False
    tracing.flush()
    if not is_orderly:
        runner.flush_output()
        signal.raise_signal(signal.SIGTERM)  # exit as after `Process.terminate`, so that exit handlers do not run
        os._exit(0)


def _initialize(function: Callable[..., object] | None, args: tuple[Any, ...]) -> None:
    """Call the initializer. After its error, exit."""
    if function is None:
        return
    forks = liveness.forks
    try:
        function(*args)
    except BaseException as error:
        if liveness.forks != forks:
            exit_fork(error)
        _report.failure = f"the initializer raised {type(error).__name__}"
        _report.fail(error)
    if liveness.forks != forks:
        exit_fork()
    runner.flush_output()
