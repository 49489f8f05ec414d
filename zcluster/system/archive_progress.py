"""The file in which the archiver reports how far it has come. It outlasts `down`, and is never ahead of the archive.

Each target has its own, so the last report about a previous archive can still be read after a change. A
command asks for a base through a second file, and finds the answer in the report.
"""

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
        served_request: the number of the last `BaseRequest` that has got its base. None in a stored report of 0.6.0.
        failed_request: the number of the last one for which attempts have failed. The archiver goes on trying.
        base_index: of the newest base.
    """

    target: str
    history: str = ""
    started_ms: int = 0
    index: Index = 0
    complete_ms: int = 0
    gaps: int = 0
    error: str = ""
    served_request: int | None = None
    failed_request: int = 0
    base_index: Index = 0


class BaseRequest(msgspec.Struct, frozen=True, kw_only=True):
    """Asks for a base. A higher number replaces a lower one. With `damage`, all objects are read back, too."""

    number: int = 0
    damage: str = ""


def target_id(target: str) -> str:
    """Return a short name for an address, for use in the names of files."""
    return hashlib.sha256(target.encode()).hexdigest()[:16]


def _path(directory: Path, target: str) -> Path:
    return directory / f"archive-{target_id(target)}.json"


def read(directory: Path, target: str) -> ArchiveProgress | None:
    """Return the last report about this target, or None."""
    try:
        return msgspec.json.decode(_path(directory, target).read_bytes(), type=ArchiveProgress)
    except OSError, ValueError:
        return None


def write(directory: Path, progress: ArchiveProgress) -> None:
    """Replace the report. On a full disk the older one stays."""
    with suppress(OSError):
        write_file(_path(directory, progress.target), msgspec.json.encode(progress))


def _request_path(directory: Path, target: str) -> Path:
    return _path(directory, target).with_suffix(".request")


def read_request(directory: Path, target: str) -> BaseRequest:
    try:
        return msgspec.json.decode(_request_path(directory, target).read_bytes(), type=BaseRequest)
    except OSError, ValueError:
        return BaseRequest()


def add_request(directory: Path, target: str, damage: str = "") -> int:
    """Ask for a base, and return the request's number. Commands that ask at the same time may share one.

    Raises:
        OSError: The file cannot be written.
    """
    earlier = read_request(directory, target)
    progress = read(directory, target) or ArchiveProgress(target=target)
    served = progress.served_request or 0
    number = max(earlier.number, served, progress.failed_request) + 1
    request = BaseRequest(number=number, damage=damage or (earlier.damage if earlier.number > served else ""))
    write_file(_request_path(directory, target), msgspec.json.encode(request))
    return number
