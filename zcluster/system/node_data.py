"""Erase the data of a node that is wiped or removed.

A node that has stopped for its history may hold the only copy of acknowledged writes, so its files are kept. They stay
inside its directory, which may be a mount point, and have the layout of a cluster that `recover` can read:

    data/n3/diverged-<replica id>/cluster.json
                                  data/n3/...

A symbolic link is only removed, because the disk that it leads to may be lost.
"""

import os
from contextlib import suppress
from pathlib import Path

import msgspec

from zcluster.config import ClusterSpec, save_spec, sync_directory
from zcluster.storage.disk import DIVERGED_PREFIX, DIVERGENCE
from zcluster.system.run_files import contents, remove_data, sync_removal


def place_of_kept_files(spec: ClusterSpec, node: str) -> Path | None:
    """Return where the node's files will be after `erase`, or None if it deletes them."""
    directory = spec.data_directory(node)
    if directory.is_symlink():
        return directory.parent / directory.readlink()
    if os.path.exists(directory / DIVERGENCE):
        return directory / f"{DIVERGED_PREFIX}{spec.replica_id(node)}"
    return None


def erase(spec: ClusterSpec, node: str) -> None:
    """Leave no data from which the node could start. After an interruption, call this again.

    Raises:
        OSError, StorageError: A file cannot be moved or removed.
    """
    directory = spec.data_directory(node)
    if directory.is_symlink() or not directory.is_dir():
        remove_data(spec.path, directory)
    elif place := place_of_kept_files(spec, node):
        _move_aside(spec, node, place)
    else:
        for name in _own_names(directory):
            remove_data(spec.path, directory / name)
            sync_removal(directory / name)
        with suppress(OSError):  # it is a mount point, or holds kept files
            directory.rmdir()
    sync_removal(directory)


def _own_names(directory: Path) -> set[str]:
    return {name for name in contents(directory) if not name.startswith(DIVERGED_PREFIX)}


def _move_aside(spec: ClusterSpec, node: str, place: Path) -> None:
    kept = msgspec.structs.replace(spec, directory=str(place))
    source, target = spec.data_directory(node), kept.data_directory(node)
    for directory in (place, target.parent, target):
        directory.mkdir(mode=0o700, exist_ok=True)
        sync_directory(directory.parent)
    save_spec(kept)
    for name in (*_own_names(source) - {DIVERGENCE}, DIVERGENCE):  # until the last is moved, a repetition erases none
        (source / name).rename(target / name)
        sync_directory(target)
        sync_directory(source)
