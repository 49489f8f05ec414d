"""Large arguments and results as files in memory, which programs and homes map: sockets carry only their names.

    program: `ClientFiles.lend`  --a1-->  home: `HomeFiles.take`        arguments
    program: `ClientFiles.take`  <--r7.--  home: `HomeFiles.keep`       results

    /dev/shm/zcluster-UID-CLUSTER/          made by the router once all workers understand it; where /dev/shm is small
        CLIENT.PID.TICKS/                   it is run/shared in the cluster's directory (`config.shared_directories`)
            a1                              arguments of one call
            r7.PID.1                        what task 7 returned in that process
            s40000064.a1                    put away: nobody needs the data, and the next file gets the memory

Who removes a file, whatever dies:
  * All files belong to a client. It puts arguments away when their call has ended, and a result when the program has
    dropped it. Once a second, while tasks are on the way and once after that, it removes what was put away and all
    results of tasks that have ended: it has mapped them, or will never hear of them, since their process was killed or
    another one was quicker.
  * The router removes, once a second, the directories of clients whose process is gone.
  * Whoever removes the sockets of a cluster removes all of them (`run_files.remove_sockets`). A client that goes on
    writes again what its unfinished calls need.

A file is written before it is named to anybody, never changed after that, and mapped privately: what a task changes in
its arguments is its own. Its room is reserved first, for a mapping without memory behind it would end the process. If
there is none, or no directory, or one that is not ours, the data go through the sockets.

Threads: those of a client under the lock of its channel, except for `lend`.
"""

from __future__ import annotations

import fcntl
import itertools
import mmap
import os
import signal
import stat
import weakref
from collections.abc import Container, Sequence
from contextlib import suppress
from functools import cache
from typing import Any, Final

import msgspec

from zcluster.config import shared_directories
from zcluster.tasks.protocol import REFERENCE, SHARED_FILES
from zcluster.transport.liveness import start_ticks

SMALL_BYTES: Final = 1 << 30
"""Below it /dev/shm is left to others: containers often have 64 MiB."""
SPARED: Final = 8
"""This part of a file system is left free."""
LENT_BYTES_MAX: Final = 1 << 30
"""With more arguments on the way than this, a program waits before it submits further ones..."""
LENT_PER_WORKER: Final = 2
"""... unless the workers have fewer tasks than this."""
SPARE_BYTES_MIN: Final = 1 << 20
SPARE_BYTES_MAX: Final = 256 << 20
"""Files from this size on are used again, if those that wait for it are no more than that together."""
ALIGNMENT: Final = 64
"""Arrays are made of the parts of a file where they lie."""
MAPPINGS_MAX: Final = 512
"""A process that keeps this many files mapped reads further ones: the kernel limits its mappings (vm.max_map_count)."""

_mappings: Final[set[int]] = set()  # their addresses

Part = bytes | bytearray | memoryview
_encode: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder(tuple[str, list[int]]).decode


# -- one file ----------------------------------------------------------------------------------------------------------
def places(sizes: Sequence[int]) -> list[int]:
    """Where each part lies in a file, and the file's size."""
    found = [0]
    for size in sizes:
        found.append(found[-1] + size + -size % ALIGNMENT)
    return found


def write_parts(file: int, parts: Sequence[Part]) -> list[int]:
    """Returns: their sizes. Raises: OSError."""
    sizes = [len(part) for part in parts]
    for part, at in zip(parts, places(sizes), strict=False):
        view = memoryview(part)
        while view:
            written = os.pwrite(file, view, at)
            view, at = view[written:], at + written
    return sizes


def _reserve(file: int, size: int) -> None:
    """Raises: OSError, if it is too much."""
    found = os.fstatvfs(file)
    if found.f_bavail * found.f_frsize - size < found.f_blocks * found.f_frsize // SPARED:
        raise OSError("there is no room")
    os.posix_fallocate(file, 0, size)


def _write(directory: str, name: str, parts: Sequence[Part]) -> bytes:
    """Make a file. Returns: what names it to others. Raises: OSError."""
    path = f"{directory}/{name}"
    size = places([len(part) for part in parts])[-1]
    file = _use_again(directory, path, size) if size >= SPARE_BYTES_MIN else -1
    try:
        if file < 0:
            file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
            _reserve(file, size)
        return REFERENCE + _encode((name, write_parts(file, parts)))
    except BaseException:
        if file >= 0:
            os.unlink(path)
        raise
    finally:
        if file >= 0:
            os.close(file)


def _map(directory: str, reference: bytes, put_away: bool = False) -> list[memoryview]:
    """The parts of a file, ours to change. Raises: OSError.

    put_away: when nobody here needs them any more.
    """
    name, sizes = _decode(memoryview(reference)[1:])
    found = places(sizes)
    file = os.open(f"{directory}/{name}", os.O_RDONLY | os.O_CLOEXEC)
    try:
        whole = private_copy(file, found[-1], f"{directory}/{name}" if put_away else "")
        os.stat(f"{directory}/{name}")  # see `_use_again`
    finally:
        os.close(file)
    return [whole[at : at + size] for at, size in zip(found, sizes, strict=False)]


# -- files that are used again -----------------------------------------------------------------------------------------
# To find memory for a file takes longer than to fill it. So what nobody needs any more is put away for a moment.
#
# That nobody has such a file open or mapped is the kernel's word: it grants a write lease. Who opens it by its former
# name at this moment looks afterwards whether it still has that name; it has lost it before the kernel was asked.
def _spares(directory: str) -> list[tuple[int, str]]:
    """(size, name). Raises: OSError."""
    return [(int(name[1:].partition(".")[0]), name) for name in os.listdir(directory) if name[0] == "s"]


def _put_away(path: str, owner: int) -> None:
    """For the next one that needs a file; or remove it. In a forked child of the owner: neither."""
    if owner != os.getpid():
        return
    directory, _, name = path.rpartition("/")
    with suppress(OSError):  # it was removed, with all others
        size = os.stat(path).st_size
        if size >= SPARE_BYTES_MIN and size + sum(other for other, _ in _spares(directory)) <= SPARE_BYTES_MAX:
            os.rename(path, f"{directory}/s{size}.{name}")
        else:
            os.unlink(path)


def _use_again(directory: str, path: str, size: int) -> int:
    """A file of about this size, with memory, that gets this name. Returns: its descriptor, or -1. Raises: OSError."""
    for spare, name in _spares(directory):
        if size <= spare <= 2 * size:
            file = -1
            try:
                os.rename(f"{directory}/{name}", path)
                file = os.open(path, os.O_RDWR | os.O_CLOEXEC)
                fcntl.fcntl(file, fcntl.F_SETSIG, signal.SIGURG)  # ignored; by default one that ends the process
                fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_WRLCK)
                fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_UNLCK)
                return file
            except OSError:  # somebody was quicker, or has it still
                with suppress(OSError):
                    os.unlink(path)
                if file >= 0:
                    os.close(file)
    return -1


@cache
def _library() -> Any:
    """The C library. Only programs with large data need the time for loading `ctypes`."""
    import ctypes

    found = ctypes.CDLL(None, use_errno=True)
    found.mmap.restype = ctypes.c_void_p
    found.mmap.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_long]
    found.munmap.argtypes = [ctypes.c_void_p, ctypes.c_size_t]
    return found


def private_copy(file: int, size: int, path: str = "") -> memoryview:
    """A file's content, ours to change: mapped if possible, else read. Raises: OSError.

    Args:
        path: a mapped file is put away under this name once the mapping is dropped; `sweep` removes one that was read.
    """
    if len(_mappings) < MAPPINGS_MAX:
        with suppress(OSError):
            return _map_privately(file, size, path)
    content, done = memoryview(bytearray(size)), 0
    while done < size and (count := os.preadv(file, [content[done:]], done)):
        done += count
    return content


def _map_privately(file: int, size: int, path: str) -> memoryview:
    """As `mmap.mmap`, which would keep a descriptor for as long as a program has the data. Raises: OSError."""
    import ctypes

    library = _library()
    address = library.mmap(None, size, mmap.PROT_READ | mmap.PROT_WRITE, mmap.MAP_PRIVATE, file, 0)
    if address == ctypes.c_void_p(-1).value:
        raise OSError(ctypes.get_errno(), "cannot map a file")
    _mappings.add(address)
    region = (ctypes.c_char * size).from_address(address)
    weakref.finalize(region, _unmap, address, size, path, os.getpid()).atexit = False
    return memoryview(region).cast("B")


def _unmap(address: int, size: int, path: str, owner: int) -> None:
    _mappings.discard(address)
    _library().munmap(address, size)
    if path:
        _put_away(path, owner)


# -- the directory of a cluster ----------------------------------------------------------------------------------------
def _is_ours(path: str) -> bool:
    """Whether it is a directory that nobody else can write to."""
    try:
        found = os.lstat(path)
    except OSError:
        return False
    return stat.S_ISDIR(found.st_mode) and found.st_uid == os.geteuid() and not found.st_mode & 0o077


def find_directory(cluster: str, sockets: str) -> str | None:
    """That of a cluster, by its own directory and that of its sockets. None: its data go through the sockets."""
    return next((path for path in shared_directories(cluster, sockets) if _is_ours(path)), None)


def make_directory(cluster: str, sockets: str) -> None:
    """For the router, when all workers understand references."""
    if find_directory(cluster, sockets) is not None:
        return
    in_memory, on_disk = shared_directories(cluster, sockets)
    with suppress(OSError):
        found = os.statvfs(os.path.dirname(in_memory))
        small = found.f_blocks * found.f_frsize < SMALL_BYTES
        os.mkdir(on_disk if small else in_memory, 0o700)


def remove_directory(cluster: str, sockets: str) -> None:
    """When the router ends, if no client is here: a supervisor of an older zcluster does not know of it."""
    for path in shared_directories(cluster, sockets):
        with suppress(OSError):
            os.rmdir(path)


def sweep(cluster: str, sockets: str, connected: Container[int]) -> None:
    """Remove what clients have left whose process is gone."""
    directory = find_directory(cluster, sockets)
    names: list[str] = []
    with suppress(OSError):
        names = os.listdir(directory) if directory is not None else []
    for name in names:
        with suppress(ValueError):  # it is not one of ours
            client, pid, ticks = name.split(".")
            if int(client, 16) not in connected and start_ticks(int(pid)) != int(ticks):
                _remove(f"{directory}/{name}")


def _remove(directory: str) -> None:
    """With its files. What appears meanwhile stays, and the directory with it."""
    with suppress(OSError):
        for name in os.listdir(directory):
            os.unlink(f"{directory}/{name}")
        os.rmdir(directory)


# -- a client's side ---------------------------------------------------------------------------------------------------
class Lent(list[bytes]):
    """Arguments on their way, as segments of a call. There are none if the data are in a file, which lives as long."""

    def __init__(self, files: ClientFiles, parts: Sequence[Part]) -> None:
        super().__init__()
        self._path = ""
        self._mapped: list[memoryview] = []
        self._key = next(files.keys)
        files.lent[self._key] = sum(map(len, parts))
        weakref.finalize(self, files.lent.pop, self._key, None).atexit = False

    def write(self, directory: str, parts: Sequence[Part]) -> bytes:
        """Returns: the payload of the call. Raises: OSError."""
        name = f"a{self._key}"
        payload = _write(directory, name, parts)
        self._path = f"{directory}/{name}"
        weakref.finalize(self, _put_away, self._path, os.getpid()).atexit = False
        self._mapped = _map(directory, payload)
        return payload

    def read(self) -> list[Any]:
        """The data, also when the file was removed."""
        return self._mapped or self

    def is_lost(self) -> bool:
        return bool(self._path) and not os.path.exists(self._path)


class ClientFiles:
    """Those of one client of a cluster.

    Attributes:
        flag: for tasks: their results may come as files.
        lent: sizes of arguments that are on their way.
    """

    def __init__(self, client: int) -> None:
        self.flag = 0
        self.lent: dict[int, int] = {}
        self._client = client
        self.keys = itertools.count(1)
        self._directory = ""

    def open(self, cluster: str, sockets: str) -> None:
        """There is a router: is there a directory?"""
        self.flag, self._directory = 0, ""
        found = find_directory(cluster, sockets)
        if found is not None:
            own = f"{found}/{self._client:x}.{os.getpid()}.{start_ticks(os.getpid())}"
            with suppress(OSError):
                with suppress(FileExistsError):
                    os.mkdir(own, 0o700)
                self.flag, self._directory = SHARED_FILES, own

    def lend(self, parts: Sequence[Part]) -> tuple[bytes, Lent]:
        """(payload, segments) of a call with these data: a pickle and its buffers."""
        lent = Lent(self, parts)
        if self._directory:
            with suppress(OSError):
                return lent.write(self._directory, parts), lent
        lent.extend(map(bytes, parts))
        return b"", lent

    def renew(self, payload: bytes, segments: Any) -> tuple[bytes, Any]:
        """The same for a call that is submitted again: its file may have been removed, with all of the cluster's."""
        return self.lend(segments.read()) if isinstance(segments, Lent) and segments.is_lost() else (payload, segments)

    def is_much(self, calls: int, workers: int) -> bool:
        """So much is on the way that further calls should wait."""
        return calls >= LENT_PER_WORKER * workers and sum(self.lent.values()) >= LENT_BYTES_MAX

    def take(self, reference: bytes) -> list[Any]:
        """The parts of a result. Raises: OSError."""
        return _map(self._directory, reference, put_away=True)

    def sweep(self, unfinished: Container[int]) -> None:
        """Remove results of tasks that have ended, and what was put away."""
        if self._directory:
            with suppress(OSError):
                for name in os.listdir(self._directory):
                    if name[0] == "s" or (name[0] == "r" and int(name[1:].partition(".")[0]) not in unfinished):
                        os.unlink(f"{self._directory}/{name}")

    def close(self) -> None:
        if self._directory:
            _remove(self._directory)


# -- a home's side -----------------------------------------------------------------------------------------------------
class RunnerFiles:
    """For the tasks of one home, one after the other."""

    def __init__(self, cluster: str, sockets: str) -> None:
        self._where = cluster, sockets
        self._client = self._number = 0
        self._directory: str | None = None
        self._results = itertools.count(1)

    def of(self, client: int, number: int) -> RunnerFiles:
        """For this task."""
        if client != self._client:
            self._client, self._directory = client, None
        self._number = number
        return self

    def _find(self) -> str:
        """The client's directory. Raises: OSError."""
        if self._directory is None:
            directory = find_directory(*self._where) or ""
            start = f"{self._client:x}."
            name = next((name for name in os.listdir(directory) if name.startswith(start)), None)
            if name is None:
                raise FileNotFoundError(f"{directory}/{start}*")
            self._directory = f"{directory}/{name}"
        return self._directory

    def take(self, reference: bytes) -> list[Any]:
        """The parts of the arguments. Raises: OSError, when the client is gone."""
        return _map(self._find(), reference)

    def keep(self, parts: Sequence[Part]) -> bytes | None:
        """What names the result; None: there is no room."""
        with suppress(OSError):
            return _write(self._find(), f"r{self._number}.{os.getpid()}.{next(self._results)}", parts)
        return None
