"""An archive's target in a directory.

An unmounted disk leaves no directory, or an empty one on the wrong disk. So only the command that sets the archive
creates the directory and its marker, and the archiver requires both.

An object is written under a temporary name, synced, and then named, in the same way as a backup file.
"""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from zcluster.admin.archive.format import Listed
from zcluster.errors import Conflict, StorageError
from zcluster.storage.backup_file import new_file, remove_leftovers
from zcluster.storage.disk import PosixDisk

PIECE_BYTES: Final = 1 << 20
MARKER: Final = ".zcluster-archive"
_INCOMING: Final = "incoming"
"""Temporary files are named after this, and lie in the root. So one listing finds those of killed writers."""


class DirectoryTarget:
    """See `Target`."""

    def __init__(self, root: Path, *, needs_marker: bool = False) -> None:
        self.address = str(root)
        self._root = root
        self._needs_marker = needs_marker
        self._disk = PosixDisk()
        self._may_have_leftovers = True

    def create(self, name: str, content: bytes | Path) -> bool:
        try:
            self._write(name, _pieces(content) if isinstance(content, Path) else [content], force=False)
        except Conflict:
            with self._translating("write", name):  # its writer may have been killed before this step
                self._disk.fsync_directory((self._root / name).parent)
            return False
        return True

    def replace(self, name: str, content: bytes) -> None:
        self._write(name, [content], force=True)

    def read(self, name: str) -> Iterator[bytes]:
        with self._translating("read", name), suppress(FileNotFoundError, NotADirectoryError):
            yield from _pieces(self._root / name)
            return
        raise FileNotFoundError(name)

    def children(self, folder: str = "") -> list[str]:
        with self._translating("list", folder), suppress(FileNotFoundError, NotADirectoryError):
            return [name for name in self._disk.listdir(self._root / folder) if not name.startswith(".")]
        return []

    def objects(self, folder: str, after: str = "") -> dict[str, Listed]:
        found = {}
        for name in self.children(folder):
            if name > after:
                with self._translating("list", folder), suppress(FileNotFoundError):
                    status = (self._root / folder / name).stat()
                    found[name] = Listed(status.st_size, str(status.st_mtime_ns))
        return found

    def delete(self, name: str) -> None:
        with self._translating("delete", name), suppress(FileNotFoundError):
            self._disk.unlink(self._root / name)

    def _write(self, name: str, pieces: Iterable[bytes], *, force: bool) -> None:
        disk, incoming = self._disk, self._root / _INCOMING
        with self._translating("write", name):
            self._make_folders(name)
            if self._may_have_leftovers:  # not before each write, since the root may hold many foreign files
                remove_leftovers(disk, incoming)
                self._may_have_leftovers = False
            with new_file(disk, self._root / name, force=force, beside=incoming) as (_, handle):
                offset = 0
                for piece in pieces:
                    if offset:  # a cluster on the same disk must not wait for the sync of a whole base
                        disk.fdatasync(handle)
                    disk.pwritev(handle, [piece], offset)
                    offset += len(piece)

    def _make_folders(self, name: str) -> None:
        folder = self._root
        for part in name.split("/")[:-1]:
            folder /= part
            with suppress(FileExistsError):
                folder.mkdir(mode=0o700)
                self._disk.fsync_directory(folder.parent)

    @contextmanager
    def _translating(self, action: str, name: str) -> Iterator[None]:
        """Require the root, and turn an OSError in the block into a StorageError that names `action`."""
        try:
            if not self._root.is_dir():
                raise StorageError(f"there is no directory {self._root}; check the path, and that its disk is mounted")
            if self._needs_marker and not (self._root / MARKER).exists():
                raise StorageError(
                    f"{self._root} has lost its file {MARKER}; check that its disk is mounted. If you have replaced "
                    "the directory, accept it by running `config set archive` with the same path"
                )
            yield
        except OSError as error:
            self._may_have_leftovers = True
            raise StorageError(f"cannot {action} {self._root / name}: {error.strerror or error}") from error


def _pieces(path: Path) -> Iterator[bytes]:
    with open(path, "rb") as file:
        while piece := file.read(PIECE_BYTES):
            yield piece
