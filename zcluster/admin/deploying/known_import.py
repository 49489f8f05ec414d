"""A job runner's record, for its successor, of a module that each process must import: `run/MODULE.import`.

With it, the successor's processes import the module while the successor does. The first import of some code must be
alone, because it may download a model or migrate a database. So the record holds only for unchanged files under the
same supervisor. Reading removes it, so a start that fails is followed by one whose import is alone.
"""

import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

import msgspec

from zcluster.system import run_files
from zcluster.system.deployments import Deployment
from zcluster.tasks.worker.spares import Purpose


class KnownImport(msgspec.Struct, frozen=True):
    """An import that has succeeded.

    Attributes:
        processes: those that a start needs at once.
        files: the time of the last change of each of the application's own files.
    """

    processes: tuple[Purpose, ...]
    files: dict[bytes, int]

    def is_current(self) -> bool:
        return change_times(self.files) == self.files


class _Saved(msgspec.Struct, frozen=True):
    known: KnownImport
    supervisor_pid: int
    deployment_number: int


def change_times(files: Iterable[str | bytes]) -> dict[bytes, int]:
    """Return when each file was last written or replaced. Missing files are left out."""
    times = {}
    for file in files:
        with suppress(OSError):
            times[os.fsencode(file)] = os.stat(file).st_ctime_ns
    return times


def save(directory: Path, deployment: Deployment, known: KnownImport | None) -> None:
    """Replace the record of a deployment's module. A failure only makes the next start slower."""
    path = _path(directory, deployment)
    with suppress(OSError):
        path.unlink(missing_ok=True)
        if known is not None:
            if deployment.env_file is not None:
                known = KnownImport(known.processes, known.files | change_times([deployment.env_file]))
            run_files.write_file(path, msgspec.msgpack.encode(_Saved(known, os.getppid(), deployment.number)))


def take(directory: Path, deployment: Deployment) -> KnownImport | None:
    """Remove the record of a deployment's module, and return it if it still holds."""
    path = _path(directory, deployment)
    try:
        saved = msgspec.msgpack.decode(path.read_bytes(), type=_Saved)
        path.unlink()
    except OSError, msgspec.MsgspecError:
        return None
    is_successor = (saved.supervisor_pid, saved.deployment_number) == (os.getppid(), deployment.number)
    return saved.known if is_successor and saved.known.is_current() else None


def _path(directory: Path, deployment: Deployment) -> Path:
    return directory / "run" / f"{deployment.module}.import"
