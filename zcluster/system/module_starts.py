"""Which deployed modules are starting or have failed to start, for the messages that say why work waits.

The store knows a module only once its job runner has announced itself. Until then, a client reads the cluster's files:
the deployments, each job runner's report, and a mark that outlasts the process of a failed start.

    <cluster>/run/jobs.N.failed     an empty file, kept by the supervisor while the last start of job runner N failed
"""

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Literal, NamedTuple

from zcluster.system import deployments, run_files
from zcluster.system.deployments import Declared, Deployment

StartState = Literal["starting", "failed"]


class ModuleStart(NamedTuple):
    """A deployed module that takes no work at present."""

    module: str
    state: StartState
    declared: Declared

    def reason(self, command: str = "zcluster") -> str:
        """Say why one of its jobs, services or consumers waits. `command`: how to call zcluster for this cluster."""
        if self.state == "starting":
            return f"its module {self.module} is starting"
        return f"its module {self.module} failed to start; see: {command} logs jobs"


class ModuleStarts(NamedTuple):
    """The modules of a cluster that take no work at present."""

    starts: tuple[ModuleStart, ...] = ()

    def of_function(self, function: str) -> ModuleStart | None:
        """Return the one that has this job function."""
        return self._first(lambda start: function in start.declared.functions)

    def of_module(self, module: str) -> ModuleStart | None:
        """Return the one that has this name, or has a job function from this module."""
        prefix = f"{module}:"
        return self._first(
            lambda start: start.module == module or any(name.startswith(prefix) for name in start.declared.functions)
        )

    def of_service(self, name: str) -> ModuleStart | None:
        return self._first(lambda start: name in start.declared.services)

    def of_consumer(self, stream: str, group: str) -> ModuleStart | None:
        name = f"{stream}/{group}"
        return self._first(lambda start: any(consumer.name == name for consumer in start.declared.consumers))

    def _first(self, matches: Callable[[ModuleStart], bool]) -> ModuleStart | None:
        return next(filter(matches, self.starts), None)


def read(directory: Path | str) -> ModuleStarts:
    """Return the modules that are starting or have failed to. A stopped cluster has none, nor has an empty `directory`.

    Call this before reading the store. In the other order, a module that gets ready in between is missing from both.
    """
    if not directory:
        return ModuleStarts()
    path = Path(directory)
    starts = tuple(filter(None, (_start_of(path, deployment) for deployment in deployments.read_valid(path))))
    if starts and run_files.read_run_file(path, "supervisor") is None:
        return ModuleStarts()
    return ModuleStarts(starts)


def _start_of(directory: Path, deployment: Deployment) -> ModuleStart | None:
    report = deployments.read_report(directory, deployment.name)
    if report is not None and not report.error:
        if report.serving and not report.retired:  # a deployed job runner retires only to be restarted
            return None
        return ModuleStart(deployment.module, "starting", report)
    if report is not None or _has_failed(directory, deployment.name):
        return ModuleStart(deployment.module, "failed", deployment.declared)
    return ModuleStart(deployment.module, "starting", deployment.declared)


def _failure_path(directory: Path, name: str) -> Path:
    return directory / "run" / f"{name}.failed"


def _has_failed(directory: Path, name: str) -> bool:
    try:
        return _failure_path(directory, name).exists()
    except OSError:
        return False


def record_outcome(directory: Path, name: str, *, has_failed: bool) -> None:
    """Record whether the last start of a job runner has failed. On a full disk, its module counts as starting."""
    with suppress(OSError):
        if has_failed:
            run_files.write_file(_failure_path(directory, name), b"")
        else:
            _failure_path(directory, name).unlink(missing_ok=True)
