"""Sockets between a program and its runners, at abstract addresses.

Such an address leaves no file behind, but it has no permissions either. So both ends check the other's user.
"""

from __future__ import annotations

import os
import socket
from struct import Struct
from typing import Final

_CREDENTIALS: Final = Struct("3i")  # pid, uid, gid


def new_address(purpose: str) -> str:
    return f"\0zcluster-{purpose}-{os.getpid()}-{os.urandom(8).hex()}"


def listen(address: str, kind: socket.SocketKind = socket.SOCK_SEQPACKET) -> socket.socket:
    """Return a socket that listens at `address`. Raises: OSError."""
    listener = _new_socket(kind)
    try:
        listener.bind(address)
        listener.listen(256)
    except OSError:
        listener.close()
        raise
    return listener


def accept(listener: socket.socket) -> socket.socket | None:
    """Return the next connection; None if it came from another user. Raises: OSError."""
    peer, _ = listener.accept()
    if not _is_same_user(peer):
        peer.close()
        return None
    peer.setblocking(True)
    return peer


def connect(address: str, kind: socket.SocketKind = socket.SOCK_SEQPACKET) -> socket.socket:
    """Connect to `address`. Raises: OSError, also if another user listens there."""
    peer = _new_socket(kind)
    try:
        peer.connect(address)
        if not _is_same_user(peer):
            raise PermissionError("the program belongs to another user")
    except OSError:
        peer.close()
        raise
    return peer


def _new_socket(kind: socket.SocketKind) -> socket.socket:
    created = socket.socket(socket.AF_UNIX, kind)
    created.setblocking(True)  # whatever the program has given to `socket.setdefaulttimeout`
    return created


def _is_same_user(peer: socket.socket) -> bool:
    _, user, _ = _CREDENTIALS.unpack(peer.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size))
    return bool(user == os.geteuid())
