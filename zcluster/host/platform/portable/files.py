"""Files without names, durability, and marks."""

import errno
import struct
import sys
from contextlib import suppress
from typing import Final

from zcluster.host.guest.unfaked import fcntl, open, os
from zcluster.host.platform.common import MARK_FILES

DESCRIPTORS: Final = "/dev/fd"
"""The directory that lists this process's descriptors. A file that is opened through it may share its position."""
CAN_TELL_UNSHARED: Final = False
"""Whether `check_unshared` ever succeeds."""
_ZEROS_BYTES: Final = 1 << 20


def _create_unlinked(directory: str | os.PathLike[str], mode: int) -> int:
    path = f"{os.fspath(directory)}/.zcluster-{os.urandom(8).hex()}"
    file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, mode)
    with suppress(FileNotFoundError):
        os.unlink(path)
    return file


def _temporary_file(mode: int) -> int:
    with suppress(KeyError, FileNotFoundError, NotADirectoryError, PermissionError):
        return _create_unlinked(os.environ["TMPDIR"] or "/tmp", mode)
    return _create_unlinked("/tmp", mode)


def memory_file(name: str) -> int:
    """Return a new file without a name, which stays in memory if possible. `name` is for debugging.

    Raises:
        OSError: The file cannot be created.
    """
    return _temporary_file(0o600)


def unnamed_file(directory: str | os.PathLike[str]) -> int:
    """Return a new file without a name, on the file system of a directory.

    Raises:
        OSError: The file cannot be created there.
    """
    return _create_unlinked(directory, 0o600)


def read_umask() -> int:
    """Return the umask. `os.umask` reads it only by changing it, which other threads would notice."""
    file = _temporary_file(0o777)
    try:
        return ~os.fstat(file).st_mode & 0o777
    finally:
        os.close(file)


def inode_generation(file: int) -> int:
    """Return the number that tells a file from earlier ones with its inode number, or 0 if the system has none."""
    return 0


def reserve(file: int, size_bytes: int) -> None:
    """Allocate the space of an empty file.

    Raises:
        OSError: The space cannot be allocated, as on a full disk.
    """
    zeros, done = memoryview(bytes(min(size_bytes, _ZEROS_BYTES))), 0
    while done < size_bytes:
        done += os.pwrite(file, zeros[: size_bytes - done], done)


def sync(file: int) -> None:
    """Make a file or a directory durable, even against a loss of power.

    Raises:
        OSError: The sync has failed, so the data may be lost.
    """
    if sys.platform == "darwin":  # there fsync(2) leaves the data in the drive's cache
        try:
            fcntl.fcntl(file, fcntl.F_FULLFSYNC)
            return
        except OSError as error:  # after any other error the data may be lost, and fsync(2) would hide that
            if error.errno not in (errno.ENOTSUP, errno.ENOTTY, errno.EINVAL):
                raise
    os.fsync(file)


def sync_data(file: int) -> None:
    """Like `sync`, but the times of the file need not be durable."""
    sync(file)


def exchange(one: str | os.PathLike[str], other: str | os.PathLike[str]) -> None:
    """Swap two names of one file system atomically.

    Raises:
        OSError: The swap failed. The number is ENOSYS, EINVAL or ENOTSUP where the system has no such call.
    """
    if sys.platform != "darwin":
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))
    else:
        from zcluster.host.platform import libc

        rename_swap = 2
        libc.call("renamex_np", os.fsencode(one), os.fsencode(other), rename_swap)


def check_unshared(file: int) -> None:
    """Check that no other process has a file open or mapped.

    Raises:
        OSError: That is not certain. The portable implementation can never tell.
    """
    raise OSError(errno.ENOTSUP, os.strerror(errno.ENOTSUP))


class Marks:
    """One holder of numbered marks on a directory, which vanish with their process.

    A holder does not see its own marks, but those of other holders, also in the same process. A copy of the directory
    has none.

    POSIX record locks would not do: a process loses them when it closes any descriptor of the file. So a holder keeps
    one file locked with flock(2), and a mark is a hard link to it: `marks/MARK.HOLDER`.

    Raises:
        OSError: The directory cannot be opened.
    """

    def __init__(self, directory: str) -> None:
        self._directory = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
        self._name = os.urandom(8).hex()
        self._file = -1

    def _path(self, mark: int | str) -> str:
        return f"{MARK_FILES}/{mark}.{self._name}"

    def _hold(self) -> None:
        """Create and lock this holder's file, after removing the files of dead holders."""
        with suppress(FileExistsError):
            os.mkdir(MARK_FILES, dir_fd=self._directory)
        _remove_unheld(self._directory)
        while self._file < 0:
            file = os.open(self._path("holder"), os.O_RDWR | os.O_CREAT, 0o644, dir_fd=self._directory)
            try:
                fcntl.flock(file, fcntl.LOCK_EX)
                if os.fstat(file).st_nlink:  # or else another holder has removed it before it was locked
                    self._file = file
            finally:
                if self._file < 0:
                    os.close(file)

    def set(self, mark: int) -> None:
        if self._file < 0:
            self._hold()
        with suppress(FileExistsError):
            os.link(self._path("holder"), self._path(mark), src_dir_fd=self._directory, dst_dir_fd=self._directory)

    def clear(self, mark: int) -> None:
        with suppress(FileNotFoundError):
            os.unlink(self._path(mark), dir_fd=self._directory)

    def is_set(self, mark: int) -> bool:
        """Return whether another holder has this mark."""
        if sys.platform == "linux":  # a holder in Linux mode has a record lock on the directory
            question = struct.pack("hhqqi4x", fcntl.F_WRLCK, os.SEEK_SET, mark, 1, 0)
            with suppress(OSError):
                if struct.unpack_from("h", fcntl.fcntl(self._directory, fcntl.F_GETLK, question))[0] != fcntl.F_UNLCK:
                    return True
        return has_mark_file(self._directory, mark, self._name)

    def close(self, *, inherited: bool = False) -> None:
        """Drop all marks. `inherited`: this is a forked child, and the parent keeps them. Idempotent."""
        if self._file >= 0:
            os.close(self._file)
            if not inherited:
                with suppress(OSError):
                    _remove_unheld(self._directory)
        if self._directory >= 0:
            os.close(self._directory)
        self._file = self._directory = -1


def _names(directory: int) -> list[str]:
    try:
        marks = os.open(MARK_FILES, os.O_RDONLY | os.O_DIRECTORY, dir_fd=directory)
    except FileNotFoundError:
        return []
    try:
        return os.listdir(marks)
    finally:
        os.close(marks)


def _is_held(directory: int, name: str, *, or_remove: bool = False) -> bool:
    """Return whether a holder has this file locked. `or_remove`: remove the file if none has."""
    path = f"{MARK_FILES}/{name}"
    with suppress(FileNotFoundError), open(os.open(path, os.O_RDONLY, dir_fd=directory), "rb", buffering=0) as file:
        try:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
        if or_remove:
            os.unlink(path, dir_fd=directory)
    return False


def _remove_unheld(directory: int) -> None:
    for name in _names(directory):
        with suppress(PermissionError):
            _is_held(directory, name, or_remove=True)


def has_mark_file(directory: int, mark: int, except_holder: str = "") -> bool:
    """Return whether a holder in portable mode has this mark on an open directory."""
    prefix = f"{mark}."
    names = (name for name in _names(directory) if name.startswith(prefix) and name != prefix + except_holder)
    return any(_is_held(directory, name) for name in names)
