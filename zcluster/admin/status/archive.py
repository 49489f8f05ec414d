"""The part of a status that concerns the archive."""

from typing import Final

from msgspec import Struct

from zcluster.base.problems import Fix, Problem
from zcluster.base.text.formatting import age_text
from zcluster.system.deployments import ARCHIVER

PROMISED_S: Final = 10.0
SILENT_S: Final = 600.0
"""An archiver without an error gets this long for a write or its first base. A disk that hangs gives no error."""


class ArchiveStatus(Struct, kw_only=True):
    """A cluster's archive and its archiver.

    Attributes:
        state: of the archiver: `running`, `paused`, `down`, or `stopped` with the cluster.
        index: the last entry that can be restored; 0 until the first base is stored, and from a loss until the next
            one.
        lag_seconds: the age of the oldest write that is not archived, or 0. Without a leader, it is an upper bound.
        gaps: how many spans of time cannot be restored.
        error: the last error, until the archiver has overcome it.
    """

    target: str
    state: str
    index: int = 0
    lag_seconds: float = 0.0
    gaps: int = 0
    error: str | None = None
    pid: int | None = None
    restarts: int = 0

    @property
    def lag_text(self) -> str:
        if not self.lag_seconds:
            is_failing = self.error or self.state not in ("running", "stopped")
            return "not working" if is_failing else "up to date"
        return f"{age_text(max(1.0, self.lag_seconds))} behind"


def has_stopped_archiving(archive: ArchiveStatus | None) -> bool:
    """Return whether a write has waited too long for an archiver that fails. That makes a cluster degraded."""
    if archive is None:
        return False
    if archive.error or archive.state != "running":
        return archive.lag_seconds > PROMISED_S
    return archive.lag_seconds > SILENT_S


def explain_archive(archive: ArchiveStatus | None) -> tuple[list[Problem], list[Fix]]:
    """Return the problems of an archive that fails or is behind, and the fix."""
    if archive is None:
        return [], []
    problems = []
    if archive.lag_seconds > PROMISED_S or (archive.lag_seconds and archive.state == "stopped"):
        facts = {"seconds": archive.lag_seconds, "age": age_text(archive.lag_seconds)}
        problems.append(Problem("archive_behind", (), facts))
    reason, fix = archive.error, Fix("logs", (ARCHIVER,))
    if archive.state == "paused":
        reason, fix = "it is paused", Fix("resume", (ARCHIVER,))
    if reason:
        problems.append(Problem("archiver_failed", (), {"reason": reason}))
    return problems, [fix] if problems else []
