"""Single small messages between processes of this machine without a connection: Unix datagram sockets.

Whoever receives accepts nobody, so strangers cost it no descriptors: one is enough, however many send. ZeroMQ would
accept a connection from each, and ends the whole program when it finds no descriptor for the next one.

Beside a ZeroMQ connection they are its short cut: ZeroMQ's own threads take a hop at both ends, while a datagram goes
from one event loop to the other, there and back in a sixth of the time and of the processor's.

    replicas   each sends to the others as it likes (`links.PeerLinks`)
    clients    `DatagramLink` --offer, over the connection--> `links.ClientSocket` --accepted--> both sides may use it

Nothing is promised: a message that cannot be taken at once is not sent. Names are ZeroMQ's, `ipc://PATH`.

Who drops one of these without closing it loses its descriptor silently, as with ZeroMQ's sockets. The name stays: a
forked child drops what its parent still uses.
"""

from __future__ import annotations

import os
import re
import time
from _socket import AF_UNIX, SO_SNDBUF, SOCK_DGRAM, SOCK_NONBLOCK, SOL_SOCKET, socket  # `socket` is slow to import
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from zcluster import wire
from zcluster.types import MS, Nanoseconds

DATAGRAM_BYTES_MAX: Final = 64 << 10
"""What can be received."""
SMALL_BYTES_MAX: Final = 60 << 10
"""What is sent, besides an envelope."""
BATCH_BYTES_MAX: Final = 384 << 10
"""The same among replicas that say so: room for the entries that were held back from a follower."""
BATCHES_UNREAD: Final = 8
"""So many must fit into their sender's buffer."""
UNREAD_BYTES: Final = 2 << 20
"""Datagrams count against their sender's buffer until they are read, and the usual one has room for three large ones.
The system may grant less (net.core.wmem_max); who finds no room changes to the connection."""
KEEP_ORDER: Final[Nanoseconds] = 20 * MS
"""So long messages follow one that had to take the connection, and do not overtake it."""
DIRECT: Final = ".direct"
"""What a process adds to the endpoint of a ZeroMQ socket for the one that takes datagrams beside it."""
OFFER: Final = (1 << 64) - 1
"""The request number of an offer."""
ACCEPTED: Final = wire.pack_head(wire.RESULT, OFFER)
_NAME: Final = re.compile(rb"[0-9a-f]{16}")
_SCHEME: Final = "ipc://"


class _Datagrams:
    def __init__(self) -> None:
        self._socket = socket(AF_UNIX, SOCK_DGRAM | SOCK_NONBLOCK)
        self._socket.setsockopt(SOL_SOCKET, SO_SNDBUF, UNREAD_BYTES)

    def __del__(self) -> None:
        if (mine := getattr(self, "_socket", None)) is not None:
            mine.close()


class DatagramReceiver(_Datagrams):
    """Takes messages at an endpoint. `fileno` is readable, level-triggered, while there are any.

    Raises: OSError (no descriptor, the name is in use).
    """

    def __init__(self, endpoint: str) -> None:
        self._path = endpoint.removeprefix(_SCHEME)
        super().__init__()
        try:
            self._socket.bind(self._path)
        except OSError:
            self._socket.close()
            raise

    def fileno(self) -> int:
        return self._socket.fileno()

    def receive(self) -> bytes | None:
        """One message that is already here, or None."""
        try:
            return self._socket.recv(DATAGRAM_BYTES_MAX)
        except OSError:
            return None

    def receive_into(self, buffer: memoryview) -> memoryview | None:
        """The same, as the first part of `buffer`."""
        try:
            return buffer[: self._socket.recv_into(buffer)]
        except OSError:
            return None

    # -- with clients that have a `DatagramLink` ----------------------------------------------------------------------
    def receive_request(self) -> tuple[bytes, str] | None:
        """One message that is already here, and whom to answer."""
        try:
            message, client = self._socket.recvfrom(DATAGRAM_BYTES_MAX)
        except OSError:
            return None
        return message, client if type(client) is str else ""

    def answer(self, client: str, message: bytes) -> bool:
        """False: not sent."""
        if len(message) > SMALL_BYTES_MAX:
            return False
        try:
            self._socket.sendto(message, client)
        except OSError:
            return False
        return True

    def client_path(self, name: bytes) -> str | None:
        """Where the client of this name takes answers; None: that is no name."""
        return _client_path(self._path, name.decode()) if _NAME.fullmatch(name) else None

    def close(self) -> None:
        """Also removes the name. Idempotent."""
        if self._socket.fileno() >= 0:
            self._socket.close()
            with suppress(OSError):
                os.unlink(self._path)


def _client_path(server: str, name: str) -> str:
    return f"{os.path.dirname(server)}/client-{name}"


class DatagramLink(DatagramReceiver):
    """A client's datagrams to one server, and the answers; nobody else is heard.

    Attributes:
        accepted: the server has got the `offer`, and answered here.
    Raises: OSError. The server takes no datagrams, or there is no descriptor.
    """

    def __init__(self, server: str) -> None:
        """`server`: the endpoint of the connection."""
        path = server.removeprefix(_SCHEME) + DIRECT
        self._name = os.urandom(8).hex()
        self.accepted = False
        self._keep_until: Nanoseconds = 0
        super().__init__(_client_path(path, self._name))
        try:
            self._socket.connect(path)
        except OSError:
            self.close()
            raise

    def offer(self) -> tuple[bytes, bytes]:
        """What the server is to be told over the connection."""
        return wire.pack_head(wire.DATAGRAMS, OFFER), self._name.encode()

    def send(self, parts: Sequence[bytes | bytearray | memoryview]) -> bool | None:
        """False: it is to take the connection. None: nobody receives there any more."""
        now = time.monotonic_ns()
        if sum(map(len, parts)) <= SMALL_BYTES_MAX:
            if now < self._keep_until:
                return False
            try:
                self._socket.send(b"".join(parts))
                return True
            except BlockingIOError:
                pass
            except OSError:
                return None
        self._keep_until = now + KEEP_ORDER
        return False

    def receive_answers(self, limit: int) -> list[list[bytes]]:
        """At most `limit` messages that are already here: [head, body]. An empty head: the server knows this client no
        more."""
        messages: list[list[bytes]] = []
        while len(messages) < limit and (message := self.receive()) is not None:
            messages.append([message[: wire.HEAD_BYTES], message[wire.HEAD_BYTES :]])
        return messages


def open_receiver(endpoint: str) -> DatagramReceiver | None:
    """Take the name over from a process that was killed. None where datagrams are not possible: tcp, a name that is
    too long, no descriptor."""
    if not endpoint.startswith(_SCHEME):
        return None
    with suppress(OSError):
        os.unlink(endpoint.removeprefix(_SCHEME))
    try:
        return DatagramReceiver(endpoint)
    except OSError:
        return None


class DatagramSender(_Datagrams):
    """Sends to any number of endpoints. Raises: OSError (no descriptor)."""

    def batch_bytes_max(self) -> int:
        """How large messages may be, by the buffer that the system has granted."""
        return max(SMALL_BYTES_MAX, self._socket.getsockopt(SOL_SOCKET, SO_SNDBUF) // BATCHES_UNREAD)

    def send(self, endpoint: str, message: bytes) -> bool:
        """False: not sent. Nobody receives there, or has room for it."""
        try:
            self._socket.sendto(message, endpoint.removeprefix(_SCHEME))
        except OSError:
            return False
        return True

    def close(self) -> None:
        self._socket.close()
