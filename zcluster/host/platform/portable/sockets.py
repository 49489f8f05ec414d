"""Socket files in place of abstract addresses, and stream sockets in place of SOCK_SEQPACKET.

    a cell, CELL_BYTES long    | size: u32 | the message, or nothing if it is in a file | zeros |

Several processes may read or write one end of a connection, and any of them may be killed at any moment. So each
message is one cell of a fixed size, which is small enough for kernels to write and read it whole or not at all (on
macOS: below the socket's low-water mark). A longer message travels in an unlinked file that is attached to its cell.
"""

import array
import atexit
import errno
import select
import socket
import stat
from collections.abc import Iterable
from contextlib import suppress
from hashlib import blake2b
from typing import Any, Final

from zcluster.host.guest.unfaked import open, os
from zcluster.host.platform import common
from zcluster.host.platform.common import Life
from zcluster.host.platform.portable.files import memory_file
from zcluster.host.platform.portable.polling import SEND_FLAGS
from zcluster.host.platform.portable.processes import life

CELL_BYTES: Final = 1024
BUFFER_BYTES: Final = 256 * CELL_BYTES
"""macOS gives a socket only 8 KiB by default."""
_SIZE_BYTES: Final = 4
_INLINE_MAX: Final = CELL_BYTES - _SIZE_BYTES
_ATTACHED_BYTES: Final = socket.CMSG_SPACE(16 * array.array("i").itemsize)

_Ancillary = list[tuple[int, int, bytes]]


class MessageSocket(socket.socket):
    """A stream socket whose methods keep the boundaries of messages, and whose only ancillary data is descriptors."""

    __slots__ = ()

    @classmethod
    def adopt(cls, stream: socket.socket) -> MessageSocket:
        """Take over a connected stream socket. The result blocks."""
        adopted = cls(fileno=stream.detach())
        adopted.setblocking(True)
        for option in (socket.SO_SNDBUF, socket.SO_RCVBUF):
            with suppress(OSError):
                adopted.setsockopt(socket.SOL_SOCKET, option, BUFFER_BYTES)
        return adopted

    def send(self, data: Any, flags: int = 0, /) -> int:
        return self.sendmsg([data], (), flags)

    def sendmsg(self, buffers: Iterable[Any], ancdata: Iterable[Any] = (), flags: int = 0, _: Any = None, /) -> int:
        if flags & socket.MSG_DONTWAIT and not self._has_room(timeout_ms=0):  # macOS ignores that flag when it sends
            raise BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN))
        message = b"".join(buffers)
        size, attached = len(message), _descriptors(ancdata)
        if size <= _INLINE_MAX:
            self._send_cell(size, message, attached, flags)
            return size
        with open(memory_file("zcluster-message"), "wb") as file:
            file.write(message)
            file.flush()
            self._send_cell(size, b"", [*attached, file.fileno()], flags)
        return size

    def _send_cell(self, size: int, inline: bytes, attached: list[int], flags: int) -> None:
        cell = (size.to_bytes(_SIZE_BYTES, "little") + inline).ljust(CELL_BYTES, b"\0")
        if self._send_when_there_is_room(cell, attached, flags) != CELL_BYTES:
            self.shutdown(socket.SHUT_RDWR)
            raise ConnectionAbortedError(errno.ECONNABORTED, "the system has sent only a part of a message")

    def _send_when_there_is_room(self, cell: bytes, attached: list[int], flags: int) -> int:
        """If a socket is full, macOS refuses a message with descriptors as too long, instead of waiting for room."""
        while True:
            try:
                return super().sendmsg([cell], _rights(attached), flags | SEND_FLAGS)
            except OSError as error:
                if error.errno != errno.EMSGSIZE or not attached:
                    raise
            if flags & socket.MSG_DONTWAIT or not self.getblocking():
                raise BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN))
            self._has_room(timeout_ms=None)

    def _has_room(self, timeout_ms: int | None) -> bool:
        poller = select.poll()
        poller.register(self, select.POLLOUT)
        return bool(poller.poll(timeout_ms))

    def recv(self, bufsize: int, flags: int = 0, /) -> bytes:
        return self.recvmsg(bufsize, 0, flags)[0]

    def recvmsg(self, bufsize: int, ancbufsize: int = 0, flags: int = 0, /) -> tuple[bytes, _Ancillary, int, Any]:
        cell, ancillary, _, _ = super().recvmsg(CELL_BYTES, _ATTACHED_BYTES, flags)
        attached = _descriptors(ancillary)
        for descriptor in attached:
            os.set_inheritable(descriptor, False)
        if len(cell) < CELL_BYTES:  # the end of the connection
            return b"", [], 0, None
        size = int.from_bytes(cell[:_SIZE_BYTES], "little")
        if size <= _INLINE_MAX:
            return cell[_SIZE_BYTES : _SIZE_BYTES + size], _rights(attached), 0, None
        if not attached:
            raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
        with open(attached.pop(), "rb", buffering=0) as file:
            return os.pread(file.fileno(), size, 0), _rights(attached), 0, None


def _descriptors(ancillary: Iterable[Any]) -> list[int]:
    return [descriptor for _, _, data in ancillary for descriptor in array.array("i", bytes(data))]


def _rights(descriptors: list[int]) -> _Ancillary:
    return [(socket.SOL_SOCKET, socket.SCM_RIGHTS, array.array("i", descriptors).tobytes())] if descriptors else []


# -- socket files ------------------------------------------------------------------------------------------------------
class Listener(socket.socket):
    """A listening stream socket. `has_messages`: its connections are to be `MessageSocket`s."""

    has_messages = False
    path = ""
    pid = 0

    def hand_over(self, pid: int) -> None:
        """Make the process `pid` the owner of the socket file, which then outlasts this process's `close`."""
        with suppress(FileNotFoundError):
            os.rename(_note_of(self.path, self.pid), _note_of(self.path, pid))
        self.pid = pid

    def close(self) -> None:
        if self.path and self.pid == os.getpid():
            _remove(self.path, _note_of(self.path, self.pid))
            self.path = ""
        super().close()


def path_of(address: str) -> str:
    """Return the socket file that stands for an abstract address.

    The directory is the same for all processes of a user, whatever their environment.

    Raises:
        OSError: Raised unless its directory is private.
    """
    directory = _directory()
    status = os.lstat(directory)
    if not stat.S_ISDIR(status.st_mode) or status.st_uid != os.geteuid() or status.st_mode & 0o077:
        raise PermissionError(errno.EACCES, "it is not a private directory of this user; remove it", directory)
    return f"{directory}/{blake2b(address.encode(), digest_size=12).hexdigest()}"


def _directory() -> str:
    return f"/tmp/zcluster-{os.geteuid()}-peers"


def _note_of(path: str, pid: int) -> str:
    """Return the name of an empty file that says whose socket this is, for the case that its process is killed."""
    return f"{path}.{common.pid_namespace()}.{pid}"


def bind(listener: Listener, address: str) -> None:
    """Bind to the file of an abstract address, and remove the files of dead processes.

    Raises:
        OSError: The directory is not private, or the socket file cannot be created.
    """
    with suppress(FileExistsError):
        os.mkdir(_directory(), 0o700)
    path = path_of(address)
    _sweep()
    os.close(os.open(_note_of(path, os.getpid()), os.O_WRONLY | os.O_CREAT, 0o600))
    listener.bind(path)
    listener.path, listener.pid = path, os.getpid()


def _sweep(*, own: bool = False) -> None:
    """Remove the socket files of dead processes, or with `own` those of this process instead."""
    directory = _directory()
    with suppress(FileNotFoundError, PermissionError):
        for note in os.listdir(directory):
            with suppress(ValueError):  # a socket
                name, namespace, pid = note.split(".")
                is_own = (namespace, int(pid)) == (common.pid_namespace(), os.getpid())
                if is_own if own else life(int(pid), None, namespace) is Life.DEAD:
                    _remove(f"{directory}/{name}", f"{directory}/{note}")


def _remove(*paths: str) -> None:
    for path in paths:
        with suppress(OSError):
            os.unlink(path)


atexit.register(_sweep, own=True)
