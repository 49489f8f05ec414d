"""The messages between a caller and an actor, and the socket that carries them.

    caller -> actor   Hello      once; the actor refuses the calls of another protocol or version of Python
                      Request    a call
                      Cancel     take a call back. The answer is its Reply, or Started if that is too late
                      Recall     ask a service's replica to hand a call back, unless that has begun
    actor -> caller   Reply      the outcome of a call, with a status of `tasks.protocol`
                      Started    the call is running; sent only for slow calls

A call that returns a generator is answered differently (`sender`, `items`):

    actor -> caller   Streaming  the call has returned a generator. Its items follow, and a Reply ends them
                      Item
    caller -> actor   Taken      the consumer has taken items, so the generator may make more
                      Close      the consumer wants no more

    | length u32 | message: MessagePack | the buffers whose sizes the message lists |

Neither side ever blocks in a write, so two full socket buffers cannot deadlock. All connections of a process share one
`Channel`: a waiting thread does the I/O, or else the channel's background thread, also while a method runs.
"""

import select
import socket
import weakref
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from struct import Struct
from typing import Final, NamedTuple

import msgspec

from zcluster.base.permissions import share
from zcluster.base.types import NEVER
from zcluster.client.channel import Channel
from zcluster.host import platform
from zcluster.host.guest.unfaked import os
from zcluster.host.platform import peers
from zcluster.transport import liveness

PROTOCOL: Final = 1
AHEAD_ITEMS: Final = 32
AHEAD_BYTES: Final = 8 << 20
"""A generator pauses while so many of its items, or of their bytes, are not known to be taken."""
_LENGTH: Final = Struct("<I")
_READ_BYTES: Final = 64 << 10

Buffer = bytes | bytearray | memoryview


class Message(msgspec.Struct, array_like=True, gc=False):
    """The base of all messages."""


class Hello(Message, tag=0):
    protocol: int
    python: str
    pid: int
    takes_items: bool = False  # callers set both, because an actor of 0.12.0 reads them
    reports_unread: bool = False


AS_JSON: Final = "json"
AS_UPLOAD: Final = "upload"


class CallContext(msgspec.Struct, omit_defaults=True, gc=False):
    """The metadata that travels with a service's call, besides its arguments.

    It is encoded by name, and a replica skips unknown names. So a release may add a field with a default.

    Attributes:
        submitted_at_ns: when the call was made and had its inputs, on the monotonic clock; 0 if that is not known.
        http: AS_JSON or AS_UPLOAD in a call of the gateway, and else empty; see `services.http_calls`.
        trace: the carrier of the caller's span; see `zcluster.base.tracing`.
        charsets: for the arguments of an upload that are not in UTF-8, the charset of each part.
        files: those of these arguments that have a file; see `services.upload_parts`.
        ahead_bytes: the lead of a generator that the call returns.
    """

    submitted_at_ns: int = 0
    http: str = ""
    trace: bytes = b""
    charsets: dict[str, list[str]] | None = None
    files: list[str] | None = None
    ahead_bytes: int = AHEAD_BYTES


class Request(Message, tag=1, omit_defaults=True):
    """A call. Only the replicas of services read the last three fields.

    Attributes:
        number: unique in the calling process.
        is_alone: the call must not share a batch, because a replica has died during it.
        is_internal: the caller is a replica of the same release.
        context: None in the calls of actors.
    """

    number: int
    method: str
    data: bytes
    sizes: list[int]
    is_alone: bool = False
    is_internal: bool = False
    context: CallContext | None = None


class Cancel(Message, tag=2):
    number: int
    running: bool  # also cancel an async method that has started


class Reply(Message, tag=3):
    number: int
    status: int
    data: bytes
    sizes: list[int]


class Started(Message, tag=4):
    number: int
    is_async: bool  # so it can still be cancelled


class Streaming(Message, tag=5):
    number: int


class Item(Message, tag=6):
    number: int
    data: bytes
    sizes: list[int]


class Taken(Message, tag=7):
    number: int
    items: int
    size: int  # the sum of their `size_of`


class Close(Message, tag=8):
    number: int


class Recall(Message, tag=9):
    """Asks a replica to hand back a call that has not begun."""

    number: int


def size_of(message: Item | Reply) -> int:
    return len(message.data) + sum(message.sizes)


_encode: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder(
    Hello | Request | Cancel | Reply | Started | Streaming | Item | Taken | Close | Recall
).decode

_channels: dict[int, Channel] = {}
_sockets: weakref.WeakSet[socket.socket] = weakref.WeakSet()


def process_channel() -> Channel:
    """Return the channel that drives all actor connections of this process."""
    pid = os.getpid()
    channel = _channels.get(pid)
    if channel is None:
        created = Channel({}, None, lambda *_: None, lambda _: None, lambda: NEVER, quick=lambda: True)
        channel = _channels.setdefault(pid, created)  # no lock, which could be held across a fork
        if channel is not created:
            created.close()
    return channel


def has_process_channel() -> bool:
    return os.getpid() in _channels


def _after_fork() -> None:
    """Close the child's copies of the sockets, which would hide the parent's death from its peers."""
    for inherited in list(_sockets):
        inherited.close()


liveness.after_fork(_after_fork)


class Addresses(NamedTuple):
    """Where a process accepts connections.

    Attributes:
        own: an address of `peers`, for the same user and network namespace.
        file: a socket file for all other outsiders of the cluster.
    """

    own: str
    file: str

    def listen(self, opened: ExitStack) -> list[socket.socket]:
        """Return non-blocking listeners: at `own`, and at `file` if that is possible.

        Raises:
            OSError: Listening at `own` has failed.
        """
        listeners = [opened.enter_context(peers.listen(self.own, stream=True))]
        with suppress(OSError):  # the path is too long, for example
            listeners.append(opened.enter_context(peers.listen(self.file, stream=True)))
            share(self.file)
        for listener in listeners:
            listener.setblocking(False)
            _sockets.add(listener)
        return listeners

    def connect(self) -> socket.socket:
        """Connect to the process at its own address, or else through its socket file.

        Raises:
            OSError: Neither address accepts a connection.
        """
        try:
            return peers.connect(self.own, stream=True)
        except ConnectionError, PermissionError:
            if not os.path.exists(self.file):
                raise
            return peers.connect_file(self.file)

    def remove_file(self) -> None:
        with suppress(OSError):
            os.unlink(self.file)


class Connection:
    """One end of a connection. All methods need the channel's lock, and the callbacks are called with it.

    Args:
        on_message: receives each message with its buffers, if it has any.
        on_closed: called once, after the last message of a peer that has gone.

    Attributes:
        unsent: what the socket has not accepted yet.
    """

    def __init__(
        self,
        channel: Channel,
        peer: socket.socket,
        on_message: Callable[[Message, list[bytearray] | None], None],
        on_closed: Callable[[], None],
    ) -> None:
        self.unsent: deque[memoryview] = deque()
        self._channel = channel
        self._socket = peer
        self._on_message = on_message
        self._on_closed = on_closed
        self._unread = bytearray()
        self._incomplete: tuple[Message, list[bytearray]] | None = None  # a message whose buffers are arriving
        self._unfilled: deque[memoryview] = deque()
        peer.setblocking(False)
        _sockets.add(peer)
        channel.watch(peer.fileno(), select.POLLIN, self._on_ready)

    def send(self, message: Message, buffers: Sequence[bytes] | None = None) -> bool:
        """Send a message, or queue it. Return False if the peer has gone and none of it was sent."""
        body = _encode(message)
        frame = _LENGTH.pack(len(body)) + body
        sent = 0
        if not self.unsent:
            try:
                sent = self._socket.send(frame, platform.SEND_FLAGS)
            except BlockingIOError:
                pass
            except OSError:
                return False
            if sent == len(frame) and not buffers:
                return True
            self._channel.watch(self._socket.fileno(), select.POLLIN | select.POLLOUT, self._on_ready)
        self.unsent.extend(memoryview(part) for part in (frame[sent:], *(buffers or ())) if part)
        return True

    def _on_ready(self, events: int) -> None:
        if events & select.POLLOUT:
            self._write()
        if events != select.POLLOUT:
            self._read()

    def _write(self) -> None:
        """Send as much of `unsent` as the socket accepts. Once it is empty, stop watching for room."""
        unsent = self.unsent
        try:
            while unsent:
                rest = unsent[0][self._socket.send(unsent[0], platform.SEND_FLAGS) :]
                if rest:
                    unsent[0] = rest
                else:
                    unsent.popleft()
        except BlockingIOError:
            return
        except OSError:  # the peer has gone, but its last messages must still be read
            unsent.clear()
        self._channel.watch(self._socket.fileno(), select.POLLIN, self._on_ready)

    def _read(self) -> None:
        """Read once. The descriptor signals again if there is more."""
        try:
            if self._unfilled:
                count = self._socket.recv_into(self._unfilled[0])
                self._mark_filled(count)
            else:
                data = self._socket.recv(_READ_BYTES)
                count = len(data)
                self._unread += data
        except BlockingIOError:
            return
        except OSError:
            count = 0
        if count:
            self._deliver()
        else:
            self.close()

    def close(self) -> None:
        """Close the socket without sending the rest, and call `on_closed`. Harmless when repeated."""
        if self._socket.fileno() < 0:
            return
        self._channel.unwatch(self._socket.fileno())
        self._socket.close()
        self.unsent.clear()
        self._on_closed()

    def _mark_filled(self, count: int) -> None:
        """Note that `count` more bytes of the first incomplete buffer have arrived."""
        rest = self._unfilled.popleft()[count:]
        if rest:
            self._unfilled.appendleft(rest)

    def _deliver(self) -> None:
        """Pass on the messages that are complete."""
        data, offset = memoryview(self._unread), 0
        while True:
            while self._unfilled and offset < len(data):
                part = data[offset : offset + len(self._unfilled[0])]
                self._unfilled[0][: len(part)] = part
                self._mark_filled(len(part))
                offset += len(part)
            if self._incomplete is not None and not self._unfilled:
                complete, self._incomplete = self._incomplete, None
                self._on_message(*complete)
            start = offset + _LENGTH.size
            if start > len(data) or (end := start + _LENGTH.unpack_from(data, offset)[0]) > len(data):
                break
            message, offset = _decode(data[start:end]), end
            if sizes := getattr(message, "sizes", None):
                buffers = [bytearray(size) for size in sizes]
                self._incomplete = message, buffers
                self._unfilled.extend(memoryview(buffer) for buffer in buffers if buffer)
            else:
                self._on_message(message, None)
        if offset:
            self._unread = self._unread[offset:]
