"""The file in which the archiver reports how far it has come. It outlasts `down`, and is never ahead of the archive.

Each target has its own, so the last report about a previous archive can still be read after a change.
"""

from __future__ import annotations

import hashlib
from contextlib import suppress
from pathlib import Path

import msgspec

from zcluster.base.types import Index
from zcluster.system.run_files import write_file


class ArchiveProgress(msgspec.Struct, frozen=True, kw_only=True):
    """What can be restored from `target`. Times are milliseconds of the wall clock.

    Attributes:
        history: CLUSTER_ID/RUN.
        started_ms: when this history was begun.
        index: every write up to this entry can be restored; 0 until the history has a base.
        complete_ms: every write that was acknowledged before this time can be restored; 0 until there is a base.
        gaps: how many spans of time within the history cannot be restored.
        error: what keeps the archiver from its work, or empty.
    """

    target: str
    history: str = ""
    started_ms: int = 0
    index: Index = 0
    complete_ms: int = 0
    gaps: int = 0
    error: str = ""


def target_id(target: str) -> str:
    """Return a short name for an address, for use in the names of files."""
    return hashlib.sha256(target.encode()).hexdigest()[:16]


def _path(directory: Path, target: str) -> Path:
    return directory / f"archive-{target_id(target)}.json"


def read(directory: Path, target: str) -> ArchiveProgress | None:
    """Return the last report about this target, or None."""
    try:
        return msgspec.json.decode(_path(directory, target).read_bytes(), type=ArchiveProgress)
    except (OSError, ValueError):
        return None


def write(directory: Path, progress: ArchiveProgress) -> None:
    """Replace the report. On a full disk the older one stays."""
    with suppress(OSError):
        write_file(_path(directory, progress.target), msgspec.json.encode(progress))
