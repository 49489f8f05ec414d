"""Unix datagram sockets: a fast path for small messages between a client and the processes that serve it.

A datagram goes straight from one event loop to the other, whereas a ZeroMQ message passes through an I/O thread at
each end. A round trip takes about a sixth of the time and CPU. Replicas do not use datagrams among themselves.

    store   `DatagramLink` --offer, over the connection--> `links.ClientSocket` --accepted--> both sides may use it
    tasks   `DatagramSender` --> `DatagramReceiver`: direct results and loans

A receiver needs one descriptor for any number of senders. ZeroMQ would accept a connection from each sender, and it
aborts the program when it runs out of descriptors.

Delivery is not guaranteed: a message that the receiver cannot take at once is not sent. Addresses have ZeroMQ's form,
`ipc://PATH`. Garbage collection closes the descriptor silently, as with ZeroMQ's sockets. It does not remove the socket
file, because a forked child may drop an object that its parent still uses. `remove_abandoned` removes such files later.
"""

import errno
import re
import time
from _socket import SO_SNDBUF, SOL_SOCKET  # `socket` is slow to import
from collections.abc import Sequence
from contextlib import closing, suppress
from typing import Final

from zcluster.base import wire
from zcluster.base.permissions import share
from zcluster.base.types import MS, Nanoseconds
from zcluster.host import platform
from zcluster.host.guest.unfaked import os
from zcluster.host.platform.clock import monotonic_ns

DATAGRAM_BYTES_MAX: Final = 64 << 10
LARGE_BYTES_MAX: Final = 257 << 10
"""A `DatagramReceiver` takes datagrams of up to DATAGRAM_BYTES_MAX, and a `LargeReceiver` of up to LARGE_BYTES_MAX."""
SMALL_BYTES_MAX: Final = 60 << 10
"""The largest request or reply that a `DatagramLink` and its server exchange as a datagram."""
UNREAD_BYTES: Final = 2 << 20
"""The size of the send buffer. Datagrams count against it until they are read, and the default holds only three large
ones. The system may grant less (net.core.wmem_max); a sender with a full buffer falls back to its connection."""
KEEP_ORDER: Final[Nanoseconds] = 20 * MS
"""After a message had to be sent over the ZeroMQ connection, later messages also use the connection for this long, so
that no datagram overtakes it. The period ends early when the result of the last such message arrives, because the
server has then read all of them."""
PROMPT: Final[Nanoseconds] = 50 * MS
"""If an answer is read within this time after its request was sent, the client cannot have been stalled for long."""
DIRECT: Final = ".direct"
"""The suffix that turns the endpoint of a ZeroMQ socket into that of its datagram socket."""
OFFER: Final = (1 << 64) - 1
"""The request number of the message in which a client offers its datagram address to a server."""
ACCEPTED: Final = wire.pack_head(wire.RESULT, OFFER)
_NAME: Final = re.compile(rb"[0-9a-f]{16}")
BINDING_S: Final = 1.0
"""A socket file that is younger than this may belong to a `bind` that has not returned yet."""
_HEAD: Final = slice(wire.HEAD_BYTES)
_BODY: Final = slice(wire.HEAD_BYTES, None)
_NUMBER: Final = slice(1, wire.HEAD_BYTES)
_SCHEME: Final = "ipc://"


class _Datagrams:
    def __init__(self) -> None:
        self._socket = platform.datagram_socket()
        with suppress(OSError):  # Linux silently grants a smaller buffer, but macOS raises an error
            self._socket.setsockopt(SOL_SOCKET, SO_SNDBUF, UNREAD_BYTES)

    def __del__(self) -> None:
        if (mine := getattr(self, "_socket", None)) is not None:
            mine.close()


class DatagramReceiver(_Datagrams):
    """A socket that receives datagrams at an endpoint.

    `fileno` is level-triggered: it is readable as long as any datagram is waiting.

    Raises:
        OSError: No descriptor is free, or the name is in use.
    """

    def __init__(self, endpoint: str) -> None:
        self._path = endpoint.removeprefix(_SCHEME)
        super().__init__()
        try:
            self._socket.bind(self._path)
        except OSError:
            self._socket.close()
            raise
        share(self._path)

    def fileno(self) -> int:
        return self._socket.fileno()

    def receive(self) -> bytes | None:
        """Return one waiting message, or None."""
        try:
            return self._socket.recv(DATAGRAM_BYTES_MAX)
        except OSError:
            return None

    # -- with clients that have a `DatagramLink` ----------------------------------------------------------------------
    def receive_request(self) -> tuple[bytes, str] | None:
        """Return one waiting message and the address of its sender, or None."""
        try:
            message, client = self._socket.recvfrom(DATAGRAM_BYTES_MAX)
        except OSError:
            return None
        return message, client if type(client) is str else ""

    def answer(self, client: str, message: bytes) -> bool:
        """Send a reply, and return whether it was sent."""
        if len(message) > SMALL_BYTES_MAX:
            return False
        try:
            self._socket.sendto(message, client)
        except OSError:
            return False
        return True

    def client_path(self, name: bytes) -> str | None:
        """Return the address of the client with this name, or None if the name is malformed."""
        return _client_path(self._path, name.decode()) if _NAME.fullmatch(name) else None

    def close(self) -> None:
        """Close the socket and remove its file. Idempotent."""
        if self._socket.fileno() >= 0:
            self._socket.close()
            with suppress(OSError):
                os.unlink(self._path)


class LargeReceiver(DatagramReceiver):
    """Receives datagrams of up to LARGE_BYTES_MAX into a reused buffer.

    Copying a datagram out of that buffer is faster than allocating the maximum size for each datagram.
    """

    def __init__(self, endpoint: str) -> None:
        super().__init__(endpoint)
        self._buffer = memoryview(bytearray(LARGE_BYTES_MAX))

    def receive(self) -> bytes | None:
        try:
            return self._buffer[: self._socket.recv_into(self._buffer)].tobytes()
        except OSError:
            return None


def _client_path(server: str, name: str) -> str:
    return f"{os.path.dirname(server)}/client-{name}"


def _result_head(request_head: bytes | bytearray | memoryview) -> bytes:
    return bytes([wire.RESULT]) + request_head[_NUMBER]


class DatagramLink(DatagramReceiver):
    """A client's datagram socket, connected to one server: it receives from no other sender.

    Attributes:
        accepted: the server has received the `offer`, and has confirmed it on this socket.
        fd: the descriptor, until `close`.

    Raises:
        OSError: The server accepts no datagrams, or no descriptor is free.
    """

    def __init__(self, server: str) -> None:
        """Connect to the datagram socket of the server whose ZeroMQ endpoint is `server`."""
        path = server.removeprefix(_SCHEME) + DIRECT
        self._name = os.urandom(8).hex()
        self.accepted = False
        self._keep_until: Nanoseconds = 0
        self._keep_until_head = b""  # the head of the result that ends the KEEP_ORDER period early
        self._latest_number = b""  # the request number of the last datagram, as in its head
        self._prompt_until: Nanoseconds = 0
        super().__init__(_client_path(path, self._name))
        self.fd = self.fileno()
        try:
            self._socket.connect(path)
        except OSError:
            self.close()
            raise

    def offer(self) -> tuple[bytes, bytes]:
        """Return the message that registers this socket with the server. Send it over the ZeroMQ connection."""
        return wire.pack_head(wire.DATAGRAMS, OFFER), self._name.encode()

    def send(self, parts: Sequence[bytes | bytearray | memoryview]) -> bool | None:
        """Return True if the message was sent, False if it must go through ZeroMQ, and None if the server is gone."""
        now = monotonic_ns()
        size_bytes = 0
        for part in parts:
            size_bytes += len(part)
        if size_bytes <= SMALL_BYTES_MAX:
            if now < self._keep_until:
                self._keep_until_head = _result_head(parts[0])
                return False
            try:
                self._socket.send(message := b"".join(parts))
                self._latest_number, self._prompt_until = message[_NUMBER], now + PROMPT
                return True
            except BlockingIOError:
                pass
            except OSError as error:
                if error.errno not in (errno.ENOBUFS, errno.EMSGSIZE):  # macOS reports a full buffer with these errors
                    return None
        self._keep_until = now + KEEP_ORDER
        self._keep_until_head = _result_head(parts[0])
        return False

    def receive_answers(self, limit: int) -> list[list[bytes]]:
        """Return at most `limit` waiting messages as [head, body].

        An empty head means that the server has forgotten this client.

        Reading stops at the answer to the latest request if it comes within PROMPT. This saves a client with only one
        request in flight a system call that would find nothing. If the client was stalled for longer, reading continues
        up to `limit`, so that no request times out while its answer is waiting in the socket.
        """
        messages: list[list[bytes]] = []
        while len(messages) < limit and (message := self.receive()) is not None:
            messages.append([message[_HEAD], message[_BODY]])
            if self._keep_until and message[_HEAD] == self._keep_until_head:
                self._keep_until = 0
            if message[_NUMBER] == self._latest_number and monotonic_ns() < self._prompt_until:
                break
        return messages


def open_receiver(endpoint: str) -> DatagramReceiver | None:
    """Bind to `endpoint`, replacing the socket file of a killed process.

    Return None where datagrams are not possible: with tcp, with a path that is too long, or without a free descriptor.
    """
    if not endpoint.startswith(_SCHEME):
        return None
    with suppress(OSError):
        os.unlink(endpoint.removeprefix(_SCHEME))
    try:
        return DatagramReceiver(endpoint)
    except OSError:
        return None


def remove_abandoned(directory: str, prefixes: tuple[str, ...]) -> None:
    """Remove the socket files that no process has open any more.

    The kernel refuses a datagram connection (ECONNREFUSED) only if no socket is bound to the file. So this test is
    exact, also for processes in other containers. It does not disturb a listening socket, because connecting to a
    socket of another type fails with a different error.

    Args:
        directory: a cluster's directory of sockets.
        prefixes: only files whose names start with one of these are examined. Such a name must never be bound a second
            time.
    """
    with suppress(OSError):
        for name in os.listdir(directory):
            if name.startswith(prefixes) and _is_abandoned(f"{directory}/{name}"):
                with suppress(OSError):
                    os.unlink(f"{directory}/{name}")


def _is_abandoned(path: str) -> bool:
    try:
        if abs(time.time() - os.lstat(path).st_mtime) < BINDING_S:
            return False
        with closing(platform.datagram_socket()) as probe:
            probe.connect(path)
    except ConnectionRefusedError:
        return True
    except OSError:  # the socket is in use, or its state cannot be determined
        return False
    return False


class DatagramSender(_Datagrams):
    """Sends to any number of endpoints.

    Raises:
        OSError: No descriptor is free.
    """

    def send(self, endpoint: str, message: bytes) -> bool:
        """Send a message. Return False if the receiver is missing or its queue is full."""
        try:
            self._socket.sendto(message, endpoint.removeprefix(_SCHEME))
        except OSError:
            return False
        return True

    def close(self) -> None:
        self._socket.close()
