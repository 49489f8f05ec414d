"""The files of a replica whose log has diverged from its cluster's; `node.histories` has the rules.

<directory>/diverged.json   a `Divergence`: written before the replica stops, and removed when it has rejoined
"""

from contextlib import suppress
from pathlib import Path

import msgspec

from zcluster.base import wire
from zcluster.base.history import first_difference, history_of
from zcluster.base.types import Divergence, History
from zcluster.errors import Corrupt, StorageError
from zcluster.storage.checkpoint import CheckpointReader, list_checkpoints, replace_file, set_aside
from zcluster.storage.disk import DIVERGENCE, Disk


def read_divergence(disk: Disk, directory: Path) -> Divergence | None:
    """Return the divergence that has stopped the replica of a data directory, or None if none is recorded.

    Raises:
        Corrupt: The file cannot be parsed.
        OSError: The file cannot be read.
    """
    path = directory / DIVERGENCE
    if not disk.exists(path):
        return None
    try:
        return msgspec.json.decode(disk.read(path), type=Divergence)
    except wire.DecodeError as error:
        advice = "the node may hold writes that the others lack, so copy its directory before you delete this file"
        raise Corrupt(path, 0, f"unreadable ({error}); {advice}") from error


def store_divergence(disk: Disk, directory: Path, divergence: Divergence | None) -> None:
    """Write `diverged.json` durably, or remove that file if `divergence` is None."""
    path = directory / DIVERGENCE
    if divergence is not None:
        replace_file(disk, path, [msgspec.json.encode(divergence)])
    elif disk.exists(path):
        disk.unlink(path)
        disk.fsync_directory(directory)


def set_foreign_checkpoints_aside(disk: Disk, checkpoints: Path, history: History) -> None:
    """Set aside the received checkpoints that contradict `history`, so that the replica does not start from one."""
    for info in list_checkpoints(disk, checkpoints):
        with suppress(StorageError), CheckpointReader(disk, info.path) as checkpoint:  # recovery deals with damage
            if first_difference(history, history_of(checkpoint.meta)):
                set_aside(disk, info.path)
