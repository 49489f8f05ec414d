"""The conventions by which commands, the supervisor and the replicas support the archiver."""

import os
import signal
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from zcluster.config import ClusterSpec, sync_directory, write_durably
from zcluster.system import archive_progress, run_files

REFUSE_WRITES: Final = signal.SIGUSR1
"""Tells a replica that the cluster is stopping. One that has no handler yet dies, and acknowledges nothing either."""
ACCEPT_WRITES: Final = signal.SIGUSR2
COMPLETE_FILE: Final = "archive.complete"
"""In a stopped cluster's directory: holds the address of an archive that has all of the cluster's writes."""
OFF_FILE: Final = "archive.off"
"""In a cluster's directory: a command has left the cluster without an archive, so it takes none from the settings."""


def s3_variables(environment: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in environment.items() if name.startswith("AWS_")}


def mark_off(directory: Path) -> None:
    """Write OFF_FILE, or raise InvalidInput."""
    try:
        write_durably(directory / OFF_FILE, b"")
    except OSError as error:
        raise run_files.unwritable(directory, error) from None


def is_switched_off(directory: Path) -> bool:
    """Whether a cluster without an archive is so on purpose. Up to 0.12.0, only an archiver's report shows that."""
    return (directory / OFF_FILE).exists() or any(directory.glob("archive-*.json"))


def mark_complete(spec: ClusterSpec) -> None:
    with suppress(OSError):  # without the mark, `down` warns
        write_durably(spec.path / COMPLETE_FILE, os.fsencode(spec.settings.archive))


def clear_complete(spec: ClusterSpec) -> None:
    with suppress(OSError):  # on a read-only disk, the cluster takes no writes either
        (spec.path / COMPLETE_FILE).unlink()
        sync_directory(spec.path)


def is_complete(spec: ClusterSpec) -> bool:
    """Whether the cluster's last run has ended with all of its writes in the archive."""
    try:
        return (spec.path / COMPLETE_FILE).read_bytes() == os.fsencode(spec.settings.archive)
    except OSError:
        return False


def describe_incomplete(spec: ClusterSpec) -> str | None:
    """Return a warning if a stopped cluster has an archive that is not known to hold all of its writes."""
    if not spec.settings.archive or is_complete(spec):
        return None
    progress = archive_progress.read(spec.path, spec.settings.archive)
    reason = f" (its archiver's last error: {progress.error})" if progress is not None and progress.error else ""
    return f"the last writes of cluster {spec.name!r} may NOT be in its archive {spec.settings.archive}{reason}"
