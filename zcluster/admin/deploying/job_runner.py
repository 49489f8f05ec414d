"""The process of a deployed job runner. Its entry point is `zcluster.admin.job_runner`.

The process enters the deployment's directory and environment, loads its module (`job_program`), reports the outcome to
the supervisor (see `supervisor.deploy`) and runs its jobs, services and consumers until it gets a signal:

    SIGUSR1           retire: hand the work over, and exit when the work in hand is done
    SIGTERM, SIGINT   the same, but after the grace period that work is interrupted, and jobs are put back uncharged

`zcluster jobs run` shares the functions here. Scheduling is in `zcluster.jobs`.
"""

import atexit
import logging
import os
import queue
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from types import FrameType
from typing import Final, NoReturn

import msgspec
from msgspec.structs import asdict, replace

import zcluster
from zcluster.admin.deploying import known_import
from zcluster.admin.deploying.job_environment import JobEnvironment
from zcluster.admin.deploying.job_program import Start, load, log_to_stderr
from zcluster.api import new_client
from zcluster.apps.application import Application
from zcluster.base.text.escaping import escape_lines
from zcluster.config import load_spec, place_of
from zcluster.errors import Conflict, Error, InvalidInput
from zcluster.host import platform
from zcluster.jobs.processes import NotReady
from zcluster.system import deployments, log_streams
from zcluster.system.deployments import Deployment, Report
from zcluster.system.entry import check_arguments
from zcluster.tasks.protocol import OUTPUT_JOBS_LOG, PROTOCOL
from zcluster.transport import marks
from zcluster.transport.liveness import exit_with_owner

EXIT_S: Final = 3
"""The time that the module's own threads and exit handlers get at the end."""
THREADS_S: Final = 2
"""The part of EXIT_S for which the threads may hold up the exit handlers."""
POLL_S: Final = 0.02
REPORT_S: Final = 0.5

LOGGER: Final = logging.getLogger("zcluster.jobs")


class Signals:
    """Collects signals from its creation on, so that none is lost while a job runner starts. Main thread only."""

    def __init__(self, numbers: Iterable[int]) -> None:
        # `put` is safe in a signal handler. The class is looked up late, because a module may patch it for gevent.
        self._arrived: queue.SimpleQueue[int | None] = queue.SimpleQueue()
        for number in numbers:
            signal.signal(number, lambda arrived, frame: self._arrived.put(arrived))

    def until_end(self, runner: Application) -> Iterator[int]:
        """Yield each signal until the job runner has ended.

        Raises:
            Exception: The error that ended it, if any.
        """

        def wait_for_end() -> None:
            with suppress(BaseException):  # raised again below, in the caller's thread
                runner.wait()
            self._arrived.put(None)

        threading.Thread(target=wait_for_end, name="zcluster-job-runner-end", daemon=True).start()
        yield from iter(self._arrived.get, None)
        runner.wait()


def import_traceback(error: BaseException) -> str:
    """Return the traceback of the user's code behind a failed start, without the frames of the import machinery."""
    cause = error.__cause__ if isinstance(error, Error) and not isinstance(error, NotReady) else error
    if cause is None:
        return ""
    if isinstance(cause, NotReady):
        return cause.traceback
    described = traceback.TracebackException.from_exception(cause)
    ours = (os.path.dirname(zcluster.__file__) + os.sep, "<frozen ")
    described.stack[:] = [
        frame
        for frame in described.stack
        if not frame.filename.startswith(ours) and "/importlib/" not in frame.filename
    ]
    return "".join(described.format()) if described.stack or isinstance(cause, SyntaxError) else ""


def _pass_on_python(deployment: Deployment) -> None:
    """Let the commands that jobs run find this Python and import path, not those of the supervisor."""
    first = {"PYTHONPATH": list(deployment.paths), "PATH": []}
    is_virtual = sys.prefix != sys.base_prefix
    if is_virtual:
        os.environ["VIRTUAL_ENV"] = sys.prefix
    elif deployment.python:  # such as a conda environment
        os.environ.pop("VIRTUAL_ENV", None)
    if is_virtual or deployment.python:
        first["PATH"] = [os.path.dirname(sys.executable)]
    for name, entries in first.items():
        if entries:
            inherited = os.environ.get(name, os.defpath if name == "PATH" else "").split(os.pathsep)
            os.environ[name] = os.pathsep.join(dict.fromkeys(filter(None, [*entries, *inherited])))


def _enter(deployment: Deployment) -> list[str]:
    """Give this process the deployment's directory, import path and environment. Return warnings, or start again."""
    environment = JobEnvironment()
    try:
        os.chdir(deployment.directory)
    except OSError as error:
        raise InvalidInput(f"cannot enter {deployment.directory}: {error.strerror}") from None
    os.environ["PWD"] = deployment.directory
    sys.path[:0] = deployment.paths
    _pass_on_python(deployment)
    if deployment.env_file is None:
        return []
    return environment.use_file(Path(deployment.env_file), expand=deployment.expand_env)


def _wait_until_deployed(directory: Path, number: int) -> None:
    """Wait for the supervisor to commit the deploy. If it does not, it ends this process."""
    while not any(deployment.number == number for deployment in deployments.read_valid(directory)):
        time.sleep(POLL_S)


def _serve(application: Application, grace_s: float, update_report: Callable[..., None]) -> None:
    """Run the application until a signal has ended it, and keep its report to the supervisor up to date.

    Every signal makes it stop taking new work. SIGTERM and SIGINT also interrupt the work in hand after `grace_s`.
    """

    def keep_report_current() -> None:
        with suppress(Exception):  # the main thread raises it
            while not application.wait_ready(REPORT_S):
                update_report(consumers=application.consumers())
            update_report(serving=True, consumers=application.consumers())
            while application.consumers() and not application.wait(REPORT_S):
                update_report(consumers=application.consumers())

    def drain() -> None:
        application.drain()
        update_report(retired=True)

    signals = Signals([deployments.RETIRE, signal.SIGTERM, signal.SIGINT])
    application.start()
    threading.Thread(target=keep_report_current, name="zcluster-report", daemon=True).start()
    for number in signals.until_end(application):
        threading.Thread(target=drain, name="zcluster-drain", daemon=True).start()
        if number != deployments.RETIRE:
            interruption = threading.Timer(grace_s, application.stop, kwargs={"wait": False})
            interruption.daemon = True
            interruption.start()


def _report_failure(directory: Path, name: str, error: Exception, warnings: list[str]) -> None:
    """Log why the module could not start, and write that to the report that the supervisor reads."""
    message = str(error) if isinstance(error, Error) else f"{type(error).__name__}: {error}"
    report = Report(
        error=escape_lines(". ".join([message, *warnings])),
        traceback=escape_lines(import_traceback(error)),
        lacks_workers=isinstance(error, Conflict) and not load_spec(directory).settings.workers,
    )
    log_to_stderr()
    LOGGER.error("%s", f"{name}: {report.error}\n{report.traceback}".rstrip())
    deployments.write_report(directory, name, report)


def main(arguments: list[str]) -> int:
    """Load a deployment's module, report the outcome, and run it until a signal. Return the exit code.

    A candidate of a deploy takes no work until the supervisor has committed the deploy.
    """
    check_arguments(arguments, "zcluster.admin.job_runner CLUSTER_DIRECTORY NAME DEPLOYMENT")
    directory, name = Path(arguments[0]), arguments[1]
    deployment = msgspec.json.decode(arguments[2], type=Deployment)
    log_streams.follow_renames(directory, name)
    exit_with_owner()
    started = Report(
        python=sys.executable, python_file=place_of(sys.executable), task_protocol=PROTOCOL, expands_env=True
    )
    is_deploy = not deployment.deployed_ms
    warnings: list[str] = []

    def report_progress(names: tuple[str, ...]) -> None:
        deployments.write_report(directory, name, Report(preparing=names, warnings=tuple(warnings)))

    def report_warnings(of_module: list[str]) -> None:
        warnings.extend(of_module)
        if is_deploy and warnings:
            report_progress(("first process with its on_start",))

    with ExitStack() as opened:
        try:
            platform.raise_oom_score(load_spec(directory).settings.oom_score_adj, is_parent=True)
            warnings = _enter(deployment)
            marks.hold(directory)
            known = None if is_deploy else known_import.take(directory, deployment)
            start = Start(is_deploy, known, report_warnings)
            contents, fork, _, known = load(
                load_spec(directory),
                deployment.module,
                deployment.workers,
                deployment.max_jobs,
                deployment.grace_s,
                start=start,
            )
            opened.callback(fork.close)
            fork.program.output_mode = OUTPUT_JOBS_LOG  # or `zcluster logs` would have each line twice
            application = Application(opened.enter_context(new_client(load_spec(directory))), contents, fork)
            if is_deploy:
                application.prepare(report_progress)
                warnings += application.backend_warnings()
        except Exception as error:
            _report_failure(directory, name, error, warnings)
            return 1
        reporter = deployments.Reporter(
            directory, name, replace(started, **asdict(application.declared()), warnings=tuple(warnings))
        )
        if is_deploy:
            _wait_until_deployed(directory, deployment.number)
        known_import.save(directory, deployment, known)
        LOGGER.info("%s runs %s from %s", name, contents.module.__name__, deployment.directory)
        for warning in warnings:
            LOGGER.warning("%s", escape_lines(warning))
        _serve(application, fork.grace_s, reporter.update)
    return 0


class _ExitLimit:
    """Ends this process after EXIT_S, even if the module's threads or exit handlers are still running.

    Python calls the exit handlers only after all threads have ended. If a thread outlasts THREADS_S, they are called
    here. Python removes the signal handler before it destroys the modules. If that last step takes too long, the alarm
    itself ends the process; see `supervisor.restart.is_requested_exit`.
    """

    def __init__(self, exit_code: int) -> None:
        self._exit_code = exit_code

    def start(self) -> None:
        atexit.register(self._note_end_of_threads)  # the latest handler is called first
        signal.signal(signal.SIGALRM, self._give_up_threads)
        signal.alarm(THREADS_S)

    def _note_end_of_threads(self) -> None:
        """Give the exit handlers the rest of EXIT_S. Runs as the first exit handler."""
        signal.signal(signal.SIGALRM, self._give_up_handlers)
        signal.alarm(signal.alarm(0) + EXIT_S - THREADS_S)

    def _give_up_threads(self, number: int, frame: FrameType | None) -> None:
        """Run the exit handlers and end the process. Called by the alarm if threads have outlasted THREADS_S."""
        others = [thread for thread in threading.enumerate() if thread is not threading.main_thread()]
        names = ", ".join(f"the thread {thread.name}" for thread in others if not thread.daemon)
        try:
            LOGGER.info("the job runner has stopped, and no longer waits for %s", escape_lines(names) or "its threads")
            atexit._run_exitfuncs()
            sys.stdout.flush()
        finally:
            os._exit(self._exit_code)

    def _give_up_handlers(self, number: int, frame: FrameType | None) -> None:
        """End the process. Called by the alarm if the exit handlers have outlasted EXIT_S."""
        try:
            LOGGER.info("the job runner has stopped, and no longer waits for the exit handlers of its module")
            sys.stdout.flush()
        finally:
            os._exit(self._exit_code)


def run_and_exit(arguments: list[str]) -> NoReturn:
    """Call `main`, and end the process within EXIT_S of its return."""
    status = 1
    try:
        status = main(arguments)
    finally:
        _ExitLimit(status).start()
    sys.exit(status)
