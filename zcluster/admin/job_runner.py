"""`python -m zcluster.admin.job_runner CLUSTER_DIRECTORY NAME DEPLOYMENT`: the process of a deployed job runner.

The process enters the deployment's directory and environment, imports its module, and forks a copy of itself from which
the jobs' processes descend. It sets one up as a trial, reports the outcome to the supervisor (see `supervisor.deploy`)
and runs jobs until it gets a signal:

    SIGUSR1           retire: hand the queues over, and exit when the running jobs have ended
    SIGTERM, SIGINT   the same, but after the grace period the running jobs are interrupted and put back, uncharged

`zcluster jobs run` shares the functions here. Scheduling is in `zcluster.jobs`.
"""

from __future__ import annotations

import io
import logging
import os
import signal
import sys
import threading
import time
import traceback
from collections.abc import Iterable, Iterator, Mapping
from contextlib import closing, suppress
from pathlib import Path
from queue import SimpleQueue
from types import ModuleType
from typing import Final

import msgspec

from zcluster.api import new_client
from zcluster.config import ClusterSpec, load_spec
from zcluster.entry import check_arguments
from zcluster.errors import Error, InvalidInput
from zcluster.escaping import escape_lines
from zcluster.jobs.definition import load_module
from zcluster.jobs.launch import Fork
from zcluster.jobs.logs import use_default_handler
from zcluster.jobs.processes import NotReady
from zcluster.jobs.runner import Code, JobRunner, require_workers
from zcluster.system import deployments
from zcluster.system.deployments import Deployment, Report
from zcluster.system.inputs import read_env_file
from zcluster.transport.liveness import exit_with_owner

EXIT_S: Final = 3
"""The time that the module's own threads and exit handlers get at the end."""
POLL_S: Final = 0.02
_FORK_AWARE_THREADS: Final = ("zcluster", "owner-watch", "sentry", "Otel")
"""The beginnings of the names of threads that a fork does not need, or starts again by itself."""

LOGGER: Final = logging.getLogger("zcluster.jobs")


class Signals:
    """Collects signals from its creation on, so that none is lost while a job runner starts. Main thread only."""

    def __init__(self, numbers: Iterable[int]) -> None:
        self._arrived: SimpleQueue[int | None] = SimpleQueue()  # `put` is safe in a signal handler
        for number in numbers:
            signal.signal(number, lambda arrived, frame: self._arrived.put(arrived))

    def until_end(self, runner: JobRunner) -> Iterator[int]:
        """Yield each signal until the job runner has ended. Raises: the error that ended it, if any."""

        def wait_for_end() -> None:
            with suppress(BaseException):  # raised again below, in the caller's thread
                runner.wait()
            self._arrived.put(None)

        threading.Thread(target=wait_for_end, name="zcluster-job-runner-end", daemon=True).start()
        yield from iter(self._arrived.get, None)
        runner.wait()


def use_env_file(path: Path) -> None:
    """Add a file's variables to this process's environment, replacing those of the same name. Raises: InvalidInput."""
    variables = read_env_file(path)
    os.environ.update(variables)
    time.tzset()
    sys.path[:0] = [os.path.abspath(entry) for entry in variables.get("PYTHONPATH", "").split(os.pathsep) if entry]


def import_jobs(source: str) -> tuple[ModuleType, list[str]]:
    """Import a module, looking in the working directory first. Return it and the names of its jobs.

    Raises: InvalidInput, WrongType, Conflict.
    """
    sys.path.insert(0, os.getcwd())
    module = load_module(source)
    return module, sorted(Code([module]).functions)


def threads_left_behind() -> tuple[str, ...]:
    """Return the names of the threads that the module has started, and that the jobs' processes will not have."""
    others = (thread.name for thread in threading.enumerate() if thread is not threading.main_thread())
    return tuple(name for name in others if not name.startswith(_FORK_AWARE_THREADS))


def fork_program(
    spec: ClusterSpec, module: ModuleType, workers: Mapping[str, int], max_jobs: int, grace_s: float = 0
) -> Fork:
    """Fork the program as it is now, and check that its jobs can start. Raises: InvalidInput, Conflict, Timeout."""
    code = Code([module])
    if unknown := sorted(workers.keys() - code.queues):
        raise InvalidInput(
            f"workers are reserved for the queue {unknown[0]!r}, but the queues of {module.__name__} are "
            f"{', '.join(sorted(code.queues))}; correct the name, or end the reservation with --workers {unknown[0]}=0"
        )
    _close_django_connections()
    fork = Fork(code.functions, workers, max_jobs, grace_s)
    try:
        fork.check_start(spec)
    except BaseException as error:
        fork.close()
        if isinstance(error, NotReady):
            raise InvalidInput(f"the jobs of {module.__name__} cannot start: {error}") from error
        raise
    return fork


def _close_django_connections() -> None:
    """Close what the import has opened, or all processes would talk to the database over the same sockets."""
    if (conf := sys.modules.get("django.conf")) is None or not conf.settings.configured:  # Sentry merely imports it
        return
    db, cache = sys.modules.get("django.db"), sys.modules.get("django.core.cache")
    for connection in () if db is None else db.connections.all(initialized_only=True):
        connection.close()
        if connection.alias in getattr(connection, "_connection_pools", ()):
            connection.close_pool()
    if cache is not None:
        cache.caches.close_all()


def log_to_stderr() -> None:
    """Show log records with a time that `zcluster logs` can sort by, unless the module has set up logging itself."""
    use_default_handler()
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(line_buffering=True)


def import_traceback(error: BaseException) -> str:
    """Return the traceback of the user's code behind a failed start, without the frames of the import machinery."""
    cause = error.__cause__ if isinstance(error, Error) else error
    if cause is None:
        return ""
    if isinstance(cause, NotReady):
        return cause.traceback
    described = traceback.TracebackException.from_exception(cause)
    ours = (os.path.dirname(os.path.dirname(__file__)) + os.sep, "<frozen ")
    described.stack[:] = [
        frame
        for frame in described.stack
        if not frame.filename.startswith(ours) and "/importlib/" not in frame.filename
    ]
    return "".join(described.format()) if described.stack or isinstance(cause, SyntaxError) else ""


def _pass_on_python(paths: Iterable[str]) -> None:
    """Let the commands that jobs run find this virtual environment and import path, not those of the supervisor."""
    first = {"PYTHONPATH": list(paths), "PATH": []}
    if sys.prefix != sys.base_prefix:
        os.environ["VIRTUAL_ENV"], first["PATH"] = sys.prefix, [os.path.dirname(sys.executable)]
    for name, entries in first.items():
        if entries:
            inherited = os.environ.get(name, os.defpath if name == "PATH" else "").split(os.pathsep)
            os.environ[name] = os.pathsep.join(dict.fromkeys(filter(None, [*entries, *inherited])))


def _load(deployment: Deployment) -> tuple[ModuleType, list[str]]:
    try:
        os.chdir(deployment.directory)
    except OSError as error:
        raise InvalidInput(f"cannot enter {deployment.directory}: {error.strerror}") from None
    os.environ["PWD"] = deployment.directory
    sys.path[:0] = deployment.paths
    _pass_on_python(deployment.paths)
    if deployment.env_file is not None:
        use_env_file(Path(deployment.env_file))
    return import_jobs(deployment.module)


def _wait_until_deployed(directory: Path, number: int) -> None:
    """Wait for the supervisor to commit the deploy. If it does not, it ends this process."""
    while not any(deployment.number == number for deployment in deployments.read_valid(directory)):
        time.sleep(POLL_S)


def _serve(directory: Path, module: ModuleType, fork: Fork) -> None:
    signals = Signals([deployments.RETIRE, signal.SIGTERM, signal.SIGINT])
    with new_client(load_spec(directory)) as client:
        runner = JobRunner(client, [module], (), False, fork)
        for number in signals.until_end(runner):
            runner.drain()
            if number != deployments.RETIRE:
                interruption = threading.Timer(fork.grace_s, runner.stop, kwargs={"wait": False})
                interruption.daemon = True
                interruption.start()


def main(arguments: list[str]) -> int:
    check_arguments(arguments, "zcluster.admin.job_runner CLUSTER_DIRECTORY NAME DEPLOYMENT")
    directory, name = Path(arguments[0]), arguments[1]
    deployment = msgspec.json.decode(arguments[2], type=Deployment)
    exit_with_owner()
    try:
        require_workers(spec := load_spec(directory))
        module, functions = _load(deployment)
        log_to_stderr()
        threads = threads_left_behind()
        fork = fork_program(spec, module, deployment.workers, deployment.max_jobs, deployment.grace_s)
    except Exception as error:
        message = str(error) if isinstance(error, Error) else f"{type(error).__name__}: {error}"
        report = Report(error=escape_lines(message), traceback=escape_lines(import_traceback(error)))
        log_to_stderr()
        LOGGER.error("%s", f"{name}: {report.error}\n{report.traceback}".rstrip())
        deployments.write_report(directory, name, report)
        return 1
    with closing(fork):
        deployments.write_report(directory, name, Report(functions=tuple(functions), threads=threads))
        if not deployment.deployed_ms:
            _wait_until_deployed(directory, deployment.number)
        LOGGER.info("%s runs %s from %s", name, module.__name__, deployment.directory)
        _serve(directory, module, fork)
    return 0


if __name__ == "__main__":
    try:
        sys.exit(main(sys.argv[1:]))
    finally:  # a thread that the module has started must not keep a finished job runner alive
        signal.signal(signal.SIGALRM, signal.SIG_DFL)
        signal.alarm(EXIT_S)
