"""Sockets between a program and its runners, and sockets that keep the boundaries of messages.

In Linux mode an address is abstract. It leaves no file behind, but it has no permissions either, so both ends check
the other's user. In portable mode it stands for a socket file in a private directory. A listener uses its own mode's
way, and `connect` tries both.
"""

import socket
import sys
from contextlib import ExitStack
from struct import Struct
from typing import Final

from zcluster.host.guest.unfaked import os
from zcluster.host.platform import PORTABLE, SOCK_SEQPACKET

_CREDENTIALS: Final = Struct("3i")  # pid, uid, gid
_BACKLOG: Final = 256
_SO_NOSIGPIPE: Final = 0x1022  # on macOS


def new_address(purpose: str) -> str:
    return f"\0zcluster-{purpose}-{os.getpid()}-{os.urandom(8).hex()}"


def message_pair() -> tuple[socket.socket, socket.socket]:
    """Return two connected sockets that keep the boundaries of messages.

    Raises:
        OSError: The sockets cannot be created.
    """
    if not PORTABLE:
        return socket.socketpair(socket.AF_UNIX, SOCK_SEQPACKET)
    one, other = socket.socketpair()
    return _with_messages(one), _with_messages(other)


def message_socket(descriptor: int) -> socket.socket:
    """Take over an end of a `message_pair` that another process has made, in whichever mode. The result blocks."""
    end = socket.socket(fileno=descriptor)
    end.setblocking(True)
    return _with_messages(end)


def listen(address: str, *, stream: bool = False) -> socket.socket:
    """Return a socket that listens at a `new_address` or a path, for messages or a `stream`.

    Raises:
        OSError: The socket cannot be created or bound, for example because the address is in use or too long.
    """
    with ExitStack() as on_error:
        listener: socket.socket
        if PORTABLE:
            from zcluster.host.platform.portable import sockets

            listener = on_error.enter_context(portable := sockets.Listener(socket.AF_UNIX))
            portable.has_messages = not stream
            if address[0] == "\0":
                sockets.bind(portable, address)
            else:
                listener.bind(address)
        else:
            listener = on_error.enter_context(socket.socket(socket.AF_UNIX, _kind(stream)))
            listener.bind(address)
        listener.setblocking(True)
        listener.listen(_BACKLOG)
        on_error.pop_all()
    return listener


def hand_over(listener: socket.socket, pid: int) -> None:
    """Say that a listener belongs to a forked child from now on: its address lasts until that process closes it."""
    if (transfer := getattr(listener, "hand_over", None)) is not None:
        transfer(pid)


def message_listener(descriptor: int) -> socket.socket:
    """Take over a socket from `listen`, for messages, that another process has made."""
    listener = socket.socket(fileno=descriptor)
    if listener.type == SOCK_SEQPACKET:
        return listener
    from zcluster.host.platform.portable.sockets import Listener

    portable = Listener(fileno=listener.detach())
    portable.has_messages = True
    return portable


def accept(listener: socket.socket, *, any_user: bool = False) -> socket.socket | None:
    """Return the next connection; None if it came from another user.

    `any_user` is for a socket file, whose permissions have decided already.

    Raises:
        OSError: No connection can be accepted. It is BlockingIOError if a non-blocking listener has none.
    """
    peer, _ = listener.accept()
    if not any_user and not _is_same_user(peer):
        peer.close()
        return None
    peer.setblocking(True)
    _never_signal(peer)
    return _with_messages(peer) if getattr(listener, "has_messages", False) else peer


def connect(address: str, *, stream: bool = False) -> socket.socket:
    """Connect to a `new_address` or a path.

    Raises:
        OSError: The address accepts no connection, or another user listens there.
    """
    try:
        return _connect(address, stream, portable=PORTABLE)
    except (ConnectionRefusedError, FileNotFoundError) as error:
        if address[0] != "\0":
            raise
        refusal: OSError = ConnectionRefusedError(*error.args)
    except OSError as error:  # a path at which the other mode listens, among others
        refusal = error
    if sys.platform == "linux":
        try:
            return _connect(address, stream, portable=not PORTABLE)
        except OSError:
            pass
    raise refusal


def connect_file(path: str) -> socket.socket:
    """Connect a stream to a socket file in a trusted directory, whichever user listens.

    Raises:
        OSError: The file is missing, not accessible, or has no listener.
    """
    return _connect(path, True, portable=False, any_user=True)


def _connect(address: str, stream: bool, *, portable: bool, any_user: bool = False) -> socket.socket:
    if portable and address[0] == "\0":
        from zcluster.host.platform.portable.sockets import path_of

        address = path_of(address)
    peer = socket.socket(socket.AF_UNIX, _kind(stream or portable))
    try:
        peer.setblocking(True)  # whatever the program has given to `socket.setdefaulttimeout`
        peer.connect(address)
        if not any_user and not _is_same_user(peer):
            raise PermissionError("the program belongs to another user")
    except OSError:
        peer.close()
        raise
    _never_signal(peer)
    return peer if stream else _with_messages(peer)


def _kind(stream: bool) -> int:
    return socket.SOCK_STREAM if stream else SOCK_SEQPACKET


def _with_messages(connection: socket.socket) -> socket.socket:
    """Return the socket as one that keeps message boundaries: itself, or a `MessageSocket` that takes it over."""
    if connection.type == SOCK_SEQPACKET:
        return connection
    from zcluster.host.platform.portable.sockets import MessageSocket

    _never_signal(connection)
    return MessageSocket.adopt(connection)


def _never_signal(connection: socket.socket) -> None:
    """On macOS, keep a write to a closed connection from raising SIGPIPE."""
    if sys.platform == "darwin":
        try:
            connection.setsockopt(socket.SOL_SOCKET, _SO_NOSIGPIPE, 1)
        except OSError:  # the peer has gone already
            pass


def _is_same_user(peer: socket.socket) -> bool:
    option = getattr(socket, "SO_PEERCRED", None)
    if option is None:  # then there are only socket files, and their directory is private
        return True
    _, user, _ = _CREDENTIALS.unpack(peer.getsockopt(socket.SOL_SOCKET, option, _CREDENTIALS.size))
    return bool(user == os.geteuid())
