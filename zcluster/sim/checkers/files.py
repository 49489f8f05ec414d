"""Invariants of the files that services own, judged from the bytes on the nodes' disks.

A node repairs missing files from its peers, which would hide a file that it has lost by its own mistake. So:

    at each start   every file that the checkpoint names is on the disk and intact, unless a fault has damaged it
    at the end      every node has repaired the files of its state, and has deleted all others
"""

import zlib

from zcluster.base.owned_files import OwnedFile
from zcluster.sim.world import Violation
from zcluster.sim.world.process import Life
from zcluster.storage.files import FILES, file_name


def _state_files(life: Life) -> dict[str, OwnedFile]:
    """Return the files that a process's state names, by path."""
    services = life.replica.applied.machine.services.values()
    return {str(life.store.directory / FILES / file_name(file)): file for service in services for file in service.files}


def _is_intact(life: Life, path: str, file: OwnedFile) -> bool:
    inode = life.node.disk.current.get(path)
    return inode is not None and zlib.crc32(inode.current[: file.size_bytes]) == file.checksum


def check_started(life: Life) -> None:
    """Check a process whose state is still that of its checkpoint.

    Raises:
        Violation: A file that the checkpoint names is lost, although no fault has damaged it.
    """
    for path, file in _state_files(life).items():
        if path not in life.node.damaged_files and not _is_intact(life, path, file):
            raise Violation("files", f"{life.node.name} has lost {path}, which its checkpoint names")


def untidy_files(life: Life) -> list[str]:
    """Return the paths that a process has yet to write, repair or delete."""
    named = _state_files(life)
    unused = [path for path in life.node.disk.current if path.endswith(".dat") and path not in named]
    return unused + [path for path, file in named.items() if not _is_intact(life, path, file)]
