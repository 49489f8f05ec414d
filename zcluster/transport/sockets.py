"""Creating ZeroMQ sockets with safe options, and sending and receiving whole messages without blocking.

Every socket has linger 0, a bounded high-water mark and, on routers, ROUTER_MANDATORY. So no socket blocks at exit or
grows without bound. By default a socket also has IMMEDIATE (nothing is queued for a missing connection) and short
reconnect intervals. Only one thread at a time may use a socket.

The descriptor of a ZeroMQ socket is edge-triggered, and any use of the socket may consume the edge. So before a loop
sleeps on the descriptor, `is_readable` or `receive_multipart` must have found the socket empty after the last send or
receive. `Inbox` tracks whether this check is still needed.
"""

from __future__ import annotations

import importlib
import select
import time
import traceback
import weakref
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, cast

import zmq
from zmq.backend import Socket as RawSocket

from zcluster.base.permissions import share
from zcluster.config import ClusterSpec, command
from zcluster.errors import Corrupt, LimitReached
from zcluster.host import platform
from zcluster.host.guest.unfaked import read_bytes
from zcluster.transport.limits import check_context

if TYPE_CHECKING:
    from zmq.auth.thread import ThreadAuthenticator

HIGH_WATER_MESSAGES = 10_000
MESSAGE_BYTES_MAX = 128 << 20
RECONNECT_MS = 10
RECONNECT_MS_MAX = 200

made_sockets: Final[weakref.WeakValueDictionary[int, zmq.Socket[bytes]]] = weakref.WeakValueDictionary()
"""Every socket of `make_socket` that still exists, even if an exception has kept it from its caller."""


def open_context(sockets_max: int = 0) -> zmq.Context[zmq.Socket[bytes]]:
    """Create a ZeroMQ context, after checking for the descriptors and threads without which ZeroMQ would abort.

    Args:
        sockets_max: the maximum number of sockets. 0 keeps ZeroMQ's default of 1,023.

    Raises:
        LimitReached: There are too few free descriptors or threads.
    """
    check_context()
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    context.set(zmq.THREAD_NAME_PREFIX, platform.ZEROMQ_THREAD_PREFIX)
    if sockets_max:
        context.set(zmq.MAX_SOCKETS, sockets_max)
    return context


class SocketPoller(zmq.Poller):
    """A poller that also works while a test has frozen the clock at a date after 2038.

    Such a date overflows an integer in pyzmq.
    """

    def poll(self, timeout: int | None = None) -> list[tuple[Any, int]]:
        """Like `zmq.Poller.poll`, but with such a frozen clock it may return an empty list before the timeout."""
        try:
            return super().poll(timeout)
        except OverflowError:
            time.sleep(0.001)
        descriptors = select.poll()
        ready = []
        for watched, wanted in self.sockets:
            if isinstance(watched, int):
                descriptors.register(watched, select.POLLIN)
            elif events := watched.get(zmq.EVENTS) & wanted:
                ready.append((watched, events))
        return ready + [(descriptor, zmq.POLLIN) for descriptor, _ in descriptors.poll(0)]


class Security:
    """The CURVE keys of a cluster that uses tcp.

    A cluster that uses ipc has no keys, because the permissions of its directories protect its sockets.
    """

    def __init__(self, public: bytes, secret: bytes) -> None:
        self.public = public
        self.secret = secret

    @classmethod
    def load(cls, spec: ClusterSpec) -> Security | None:
        """Load the keys from `<cluster>/keys/cluster.key` (two lines in Z85). Return None if the cluster uses ipc.

        Raises:
            Corrupt: The key file is missing or unreadable, or does not hold a matching pair.
        """
        if spec.settings.transport == "ipc":
            return None
        path = Path(spec.directory) / "keys" / "cluster.key"
        try:
            public, secret = read_bytes(path).split()
            if zmq.curve_public(secret) != public:
                raise ValueError
        except OSError, ValueError, zmq.ZMQError:
            zcluster = command(spec.path)
            advice = (
                f"restore it. To get new keys instead, delete it, run `{zcluster} down` and `{zcluster} up`, and "
                "restart the programs that use the cluster"
            )
            raise Corrupt(path, 0, f"not the cluster's pair of keys; {advice}") from None
        return cls(public, secret)


def make_socket(
    context: zmq.Context[zmq.Socket[bytes]],
    kind: int,
    *,
    bind: str | None = None,
    connect: str | None = None,
    security: Security | None = None,
    high_water: int = HIGH_WATER_MESSAGES,
    message_bytes_max: int = MESSAGE_BYTES_MAX,
    probe: bool = False,
    reconnect: bool = True,
    reconnect_ms_max: int = RECONNECT_MS_MAX,
    immediate: bool = True,
) -> zmq.Socket[bytes]:
    """Return a bound or connected socket with the options that the module's docstring lists.

    Args:
        immediate: with False, messages are queued for a connection that has not been established yet.

    Raises:
        zmq.ZMQError: Binding or connecting failed, for example because the address is in use.
    """
    with _new_socket(context, kind) as socket:
        socket.linger = 0
        socket.sndhwm = socket.rcvhwm = high_water
        # This option affects only later connections, so it must be set before `connect`.
        socket.setsockopt(zmq.IMMEDIATE, int(immediate))
        socket.setsockopt(zmq.RECONNECT_IVL, RECONNECT_MS if reconnect else -1)
        socket.setsockopt(zmq.RECONNECT_IVL_MAX, reconnect_ms_max)
        socket.setsockopt(zmq.MAXMSGSIZE, message_bytes_max)
        if kind == zmq.ROUTER:
            socket.setsockopt(zmq.ROUTER_MANDATORY, 1)
        if probe:  # an empty message on each new connection tells a restarted ROUTER of this socket at once
            socket.setsockopt(zmq.PROBE_ROUTER, 1)
        if security is not None:
            socket.curve_publickey = security.public
            socket.curve_secretkey = security.secret
            if bind is not None:
                socket.curve_server = True
                socket.setsockopt(zmq.ZAP_DOMAIN, b"zcluster")
            else:
                socket.curve_serverkey = security.public
        if bind is not None:
            socket.bind(bind)
            if bind.startswith("ipc://"):
                share(bind.removeprefix("ipc://"))
        if connect is not None:
            socket.connect(connect)
    return socket


@contextmanager
def _new_socket(context: zmq.Context[zmq.Socket[bytes]], kind: int) -> Iterator[zmq.Socket[bytes]]:
    """Provide a socket, and close it after any exception, such as that of a signal handler.

    The traceback would keep it open otherwise, and ending its context would wait for ever.
    """
    socket = None
    try:
        socket = context.socket(kind)
        made_sockets[id(socket)] = socket
        yield socket
    except BaseException as error:
        if socket is None:
            traceback.clear_frames(error.__traceback__)  # only pyzmq's frames hold a socket that is half made
        else:
            socket.close()
        raise


def serve_authentication(
    context: zmq.Context[zmq.Socket[bytes]], security: Security | None
) -> ThreadAuthenticator | None:
    """Admit only holders of the cluster's own key (CURVE alone admits any peer that knows the server's public key).

    Return the running authenticator, which the caller must keep alive, or None for ipc.
    """
    if security is None:
        return None
    from zmq.auth.thread import ThreadAuthenticator

    public = security.public

    class ClusterKey:
        """Accepts one public key: the cluster's."""

        def callback(self, domain: str, key: bytes) -> bool:
            return key == public

    authenticator = ThreadAuthenticator(context)  # type: ignore[arg-type, unused-ignore]
    authenticator.start()
    authenticator.configure_curve_callback(domain="zcluster", credentials_provider=ClusterKey())
    return authenticator


# -- whole messages ---------------------------------------------------------------------------------------------------
# These functions call pyzmq's backend directly, with plain integers as flags. On hot paths, pyzmq's convenience layer
# costs more than the backend calls themselves.
SHARED_BYTES: Final = 512 << 10
"""From this size on, a zero-copy send of a message part is cheaper than a copy. pyzmq releases a zero-copy (*shared*)
part through another thread, which costs as much as copying several hundred KiB."""
NEVER_SHARED: Final = 1 << 62

Part = bytes | bytearray | memoryview

_raw_send: Final[Any] = RawSocket.send
_raw_receive: Final[Any] = RawSocket.recv
_raw_get: Final[Any] = RawSocket.get
_DONTWAIT: Final = int(zmq.DONTWAIT)
_DONTWAIT_MORE: Final = int(zmq.DONTWAIT) | int(zmq.SNDMORE)
_EVENTS: Final = int(zmq.EVENTS)
_POLLIN: Final = int(zmq.POLLIN)
_POLLOUT: Final = int(zmq.POLLOUT)


def send_multipart(socket: zmq.Socket[bytes], parts: Sequence[Part], shared_bytes: int = NEVER_SHARED) -> None:
    """Send one message now.

    Args:
        shared_bytes: parts of at least this size are sent without a copy, so the caller must not modify them. pyzmq
            starts a thread to release such parts. If that thread cannot be started, the parts are copied.

    Raises:
        zmq.Again: The queue is full, or no peer is connected.
        zmq.ZMQError: EHOSTUNREACH on a ROUTER.
    """
    last = len(parts) - 1
    for i in range(last):
        _raw_send(socket, parts[i], _DONTWAIT_MORE, len(parts[i]) < shared_bytes or not _may_share())
    _raw_send(socket, parts[last], _DONTWAIT, len(parts[last]) < shared_bytes or not _may_share())


def prepare_sharing() -> None:
    """Import what `send_multipart` needs for its first large part, so that an event loop does not wait for the disk."""
    importlib.import_module("zmq.utils.garbage")


def _may_share() -> bool:
    """Return whether pyzmq's thread that releases zero-copy parts is running, or can be started.

    Starting it without enough free descriptors or threads would abort the process.
    """
    from zmq.utils.garbage import gc

    if gc.is_alive():
        return True
    try:
        check_context()
    except LimitReached:
        return False
    return True


def receive_multipart(socket: zmq.Socket[bytes]) -> list[bytes] | None:
    """Return one message that has already arrived, or None."""
    return _take(socket) if _raw_get(socket, _EVENTS) & _POLLIN else None


def _take(socket: zmq.Socket[bytes]) -> list[bytes]:
    """Receive one message. Reading `frame.more` costs half as much as asking the socket whether more frames follow.

    Raises:
        zmq.Again: No message is waiting.
    """
    frame = _raw_receive(socket, _DONTWAIT, False)
    parts = [frame.bytes]
    while frame.more:
        frame = _raw_receive(socket, _DONTWAIT, False)
        parts.append(frame.bytes)
    return parts


def is_readable(socket: zmq.Socket[bytes]) -> bool:
    """Return whether a message is waiting to be received."""
    return bool(_raw_get(socket, _EVENTS) & _POLLIN)


def is_writable(socket: zmq.Socket[bytes]) -> bool:
    """Return whether the socket has a connection whose send queue is not full."""
    return bool(_raw_get(socket, _EVENTS) & _POLLOUT)


class Inbox:
    """The receiving side of one socket. An event loop may sleep on `fd`, a plain descriptor, while nothing is unread.

    Attributes:
        used: the socket has been used since it was last found to have nothing to receive. Code that sends on the socket
            must set this to True.
    """

    __slots__ = ("_socket", "fd", "used")

    def __init__(self, socket: zmq.Socket[bytes]) -> None:
        self._socket = socket
        self.fd = cast(int, socket.get(zmq.FD))
        self.used = True

    def is_unread(self) -> bool:
        """Return whether a message is waiting that the edge-triggered descriptor may not signal."""
        if self.used:
            self.used = is_readable(self._socket)
        return self.used

    def receive(self, limit: int) -> list[list[bytes]]:
        """Return at most `limit` messages that have already arrived, in order."""
        messages: list[list[bytes]] = []
        self.used = True
        try:
            while len(messages) < limit:
                messages.append(_take(self._socket))
                if not _raw_get(self._socket, _EVENTS) & _POLLIN:
                    self.used = False
                    break
        except zmq.Again:
            self.used = False
        return messages
