"""Deployments: the modules for which the supervisor keeps a job runner alive, and the files that describe them.

    <cluster>/deployments.json      the deployments; replaced atomically, and kept by `down`
    <cluster>/run/jobs.N.report     written by job runner N: the progress and outcome of its start, and later changes

A copy of a cluster must not send the original's mail a second time. So a cluster that is restored or recovered has the
original's deployments only as *inactive* ones: nothing runs them, and the status names each until its module is
deployed or undeployed. The file names the inode of its directory, so the same holds for a copy of the directory.
No environment variables are stored, because they hold secrets.
"""

import signal
import threading
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from zcluster import config
from zcluster.errors import InvalidInput
from zcluster.system import run_files

JOBS: Final = "jobs"
"""The kind of a job runner's process, the selector for all of them, and the name of the log that they share."""
GATEWAY: Final = "gateway"
"""The name and the kind of the HTTP gateway's process, which reports on its start as a job runner does."""
ARCHIVER: Final = "archiver"
"""The name and the kind of the process that copies the log to the archive."""
FILE: Final = "deployments.json"
REPORT_LOOK_S: Final = 10.0
RETIRE: Final = signal.SIGUSR1
"""Tells a job runner to take no more jobs, and to exit when its running jobs have ended."""
GRACE_S: Final = 2.0
"""The default time that running jobs get after SIGTERM; a stopping worker gives any task as much."""


class ConsumerReport(msgspec.Struct, frozen=True, kw_only=True):
    """A consumer as its program sees it. The counts begin at 0 with each start of that program."""

    stream: str
    group: str
    function: str
    members: int  # as declared
    dead_letters: str | None = None  # the name of that stream
    running: int = 0
    restarts: int = 0  # of members
    failures: int = 0  # batches that were not committed
    last_error: str = ""
    problem: str = ""  # why it makes no progress, other than a blocking record
    warnings: tuple[str, ...] = ()  # about its commits since the deploy
    pace: str = ""  # how long its recent batches took, and why they failed

    @property
    def name(self) -> str:
        return f"{self.stream}/{self.group}"


class Declared(msgspec.Struct, frozen=True, kw_only=True):
    """The jobs, services and consumers of a module."""

    functions: tuple[str, ...] = ()
    services: tuple[str, ...] = ()
    consumers: tuple[ConsumerReport, ...] = ()

    def exclusive(self) -> set[str]:
        """Name what only one deployed module may have, such as "service Embedder"."""
        return {*(f"service {name}" for name in self.services), *(f"consumer {one.name}" for one in self.consumers)}


class Deployment(msgspec.Struct, frozen=True, kw_only=True):
    """An application's module, and the place to import it from."""

    module: str
    directory: str  # the working directory, which also comes first on the import path
    paths: tuple[str, ...] = ()  # further entries of the import path
    python: str = ""  # empty: the supervisor's
    env_file: str | None = None  # read at each start
    expand_env: bool = False  # replace ${NAME} in that file
    literal_env: bool = False  # the user has turned that off; up to 0.12.0, `expand_env` was off unless it was given
    workers: dict[str, int] = {}  # queue -> the processes that are reserved for it
    max_jobs: int = 0  # a process is replaced after this many runs; 0: never
    grace_s: float = GRACE_S
    # The supervisor fills in the rest.
    number: int = 0
    deployed_ms: int = 0  # wall clock; 0: a candidate, which is not deployed yet
    declared: Declared = Declared()  # at the deploy; empty if an earlier release has stored it

    @property
    def name(self) -> str:
        """The name of its process."""
        return f"{JOBS}.{self.number}"

    def deploy_arguments(self) -> tuple[str, ...]:
        """Return the arguments of `zcluster deploy` that repeat this deployment from any directory.

        >>> Deployment(module="shop", directory="/srv/shop", max_jobs=5).deploy_arguments()
        ('shop', '--directory', '/srv/shop', '--max-jobs', '5')
        """
        options = ["--directory", self.directory]
        for path in self.paths:
            if path != self.directory:
                options += ["--path", path]
        if self.python:
            options += ["--python", self.python]
        if self.env_file is not None:
            options += ["--env-file", self.env_file]
        if self.literal_env:
            options.append("--no-expand-env")
        for queue, count in self.workers.items():
            options += ["--workers", f"{queue}={count}"]
        if self.max_jobs:
            options += ["--max-jobs", str(self.max_jobs)]
        if self.grace_s != GRACE_S:
            options += ["--grace", f"{self.grace_s:g}s"]
        if self.module.startswith("-"):
            return (*options, "--", self.module)
        return (self.module, *options)


class Report(Declared, frozen=True, kw_only=True):
    """The outcome of a job runner's start: the names of its jobs, services and consumers, or an error."""

    preparing: tuple[str, ...] = ()  # if any, there is no outcome yet: these services and consumers are starting
    serving: bool = False  # all of them have taken over
    retired: bool = False  # its services and consumers take no new work
    warnings: tuple[str, ...] = ()
    error: str = ""
    traceback: str = ""
    lacks_workers: bool = False  # that is the error
    python: str = ""  # the job runner's `sys.executable`
    python_file: str = ""  # `config.place_of` that executable at the start, which an upgrade in place changes
    task_protocol: int = 0
    expands_env: bool = False  # job runners set it, because a supervisor of 0.12.0 refuses `expand_env` otherwise


class _File(msgspec.Struct, frozen=True):
    inode: int
    deployments: tuple[Deployment, ...]
    inactive: tuple[Deployment, ...] = ()


def _read_file(directory: Path) -> _File:
    """Return the content of a cluster's file of deployments.

    Raises:
        InvalidInput: If the file is damaged.
    """
    path = directory / FILE
    try:
        return msgspec.json.decode(path.read_bytes(), type=_File)
    except FileNotFoundError:
        return _File(0, ())
    except (OSError, msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise InvalidInput(f"{path} cannot be read ({error})") from None


def _is_copy(saved: _File, directory: Path) -> bool:
    """Whether the file was written for another directory, judged by the inode that it records."""
    try:
        return saved.inode != directory.stat().st_ino
    except OSError:
        return True


def read(directory: Path) -> tuple[Deployment, ...]:
    """Return a cluster's deployments.

    Raises:
        InvalidInput: If the file is damaged or belongs to another directory.
    """
    saved = _read_file(directory)
    if saved.deployments and _is_copy(saved, directory):
        modules = ", ".join(deployment.module for deployment in saved.deployments)
        raise InvalidInput(f"this cluster is a copy of the one to which {modules} was deployed")
    return saved.deployments


def read_valid(directory: Path) -> tuple[Deployment, ...]:
    """Like `read`, but return no deployments instead of raising if the file is damaged or belongs to a copy."""
    try:
        return read(directory)
    except InvalidInput:
        return ()


def read_inactive(directory: Path) -> tuple[Deployment, ...]:
    """Return the deployments of the cluster that this one was restored, recovered or copied from.

    Those whose modules have been deployed or undeployed here since are left out. A damaged file has none.
    """
    try:
        saved = _read_file(directory)
    except InvalidInput:
        return ()
    if _is_copy(saved, directory):
        return (*saved.deployments, *saved.inactive)
    return saved.inactive


def read_all(directory: Path) -> tuple[Deployment, ...]:
    """Return a cluster's active and inactive deployments."""
    return (*read_valid(directory), *read_inactive(directory))


def save(directory: Path, deployments: Iterable[Deployment], inactive: Iterable[Deployment] = ()) -> None:
    """Replace a cluster's active and inactive deployments durably.

    Raises:
        OSError: `deployments.json` cannot be written.
    """
    content = msgspec.json.encode(_File(directory.stat().st_ino, tuple(deployments), tuple(inactive)))
    config.write_durably(directory / FILE, msgspec.json.format(content, indent=2))


def change(
    directory: Path, current: Iterable[Deployment], modules: Collection[str], new: Iterable[Deployment] = ()
) -> tuple[Deployment, ...]:
    """Remove the active and inactive deployments of some modules and add new ones, in one durable step.

    Args:
        current: the active deployments.
        modules: the modules to remove. They include those of `new`.

    Returns:
        The active deployments afterwards.

    Raises:
        OSError: `deployments.json` cannot be written.
    """
    kept = [deployment for deployment in current if deployment.module not in modules]
    inactive = [deployment for deployment in read_inactive(directory) if deployment.module not in modules]
    active = (*kept, *new)
    save(directory, active, inactive)
    return active


def is_job_runner(process_name: str) -> bool:
    return process_name.startswith(f"{JOBS}.")


def extra_grace_s(deployments: Iterable[Deployment]) -> float:
    """Return how much longer than usual it may take to stop a job runner or a worker."""
    return max([0.0, *(deployment.grace_s - GRACE_S for deployment in deployments)])


def select(deployments: Sequence[Deployment], modules: Collection[str]) -> list[Deployment]:
    """Return the deployments of these modules, or all if none is named.

    Raises:
        InvalidInput: One of the modules is not among the deployments.
    """
    deployed = [deployment.module for deployment in deployments]
    for module in modules:
        if module not in deployed:
            raise InvalidInput(f"{module} is not deployed; deployed modules: {', '.join(deployed) or 'none'}")
    return [deployment for deployment in deployments if not modules or deployment.module in modules]


def report_path(directory: Path, name: str) -> Path:
    return directory / "run" / f"{name}.report"


def write_report(directory: Path, name: str, report: Report) -> None:
    """Write a job runner's report to its file in the cluster's directory.

    Raises:
        OSError: The file cannot be written.
    """
    run_files.write_file(report_path(directory, name), msgspec.json.encode(report))


class Reporter:
    """Keeps the report of this process up to date, and writes it again if it is deleted. For any thread.

    Raises:
        OSError: The first report cannot be written.
    """

    def __init__(self, directory: Path, name: str, report: Report) -> None:
        self._directory, self._name = directory, name
        self._report = self._written = report
        self._lock = threading.Lock()
        write_report(directory, name, report)
        threading.Thread(target=self._watch, name="zcluster-report-file", daemon=True).start()

    def update(self, **changes: object) -> None:
        with self._lock, suppress(OSError):  # a full disk must not end the application
            self._report = msgspec.structs.replace(self._report, **changes)
            if self._report != self._written or not report_path(self._directory, self._name).exists():
                write_report(self._directory, self._name, self._report)
                self._written = self._report

    def _watch(self) -> None:
        while not threading.Event().wait(REPORT_LOOK_S):
            self.update()


def read_report(directory: Path, name: str) -> Report | None:
    """Return the report of a job runner, or None while its start has no outcome."""
    report = _read_report(directory, name)
    return None if report is None or report.preparing else report


def read_progress(directory: Path, name: str) -> Report:
    """Return a job runner's report even if its start has no outcome yet. It is empty during the import."""
    return _read_report(directory, name) or Report()


def _read_report(directory: Path, name: str) -> Report | None:
    try:
        return msgspec.json.decode(report_path(directory, name).read_bytes(), type=Report)
    except OSError, msgspec.MsgspecError:
        return None


def declared_now(directory: Path, deployment: Deployment) -> Declared:
    """Return what a deployment's program reports to run, or else what the module declared when it was deployed."""
    report = read_report(directory, deployment.name)
    return deployment.declared if report is None or report.error else report
