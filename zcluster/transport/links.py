"""The sockets of a replica: links to its peers, and the one that it offers to clients.

    peers     PUSH -> PULL, one direction each: one socket to receive on, one to each peer
              frame 1   envelope: msgpack, the fields of `Envelope` as an array
              frame 2   body: the message, encoded by consensus
              beside it datagrams, if both are reached by ipc: [bytes of the envelope u16][envelope][body]
    clients   DEALER -> ROUTER: [kind, request][body], which stays opaque; or both as one datagram

Nobody is waited for. To a peer, what cannot leave at once is dropped. A client that does not read its answers loses
them and asks again, for its requests carry ids. Everything malformed is dropped. All of it is counted.

ZeroMQ's own threads take a hop at both ends of a connection. A datagram goes from one loop to the other: there and back
in a sixth of the time, for a sixth of the processor's. What has no room as one takes the connection.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Final, Generic, TypeVar

import msgspec
import zmq

from zcluster import wire
from zcluster.transport.datagrams import (
    BATCH_BYTES_MAX,
    DIRECT,
    KEEP_ORDER,
    SMALL_BYTES_MAX,
    DatagramSender,
    open_receiver,
)
from zcluster.transport.limits import Admission
from zcluster.transport.sockets import Inbox, Security, make_socket, send_multipart
from zcluster.types import Nanoseconds

MessageT = TypeVar("MessageT")

ENVELOPES_MAX: Final = 1024
ENVELOPE_BYTES_MAX: Final = 1024
PEER_MESSAGES_MAX: Final = 2_000
CLIENTS_MAX: Final = 10_000

ClientRequest = tuple[bytes, int, int, bytes]
"""(client identity, kind, request, body)"""


class Envelope(msgspec.Struct, frozen=True, array_like=True):
    """Who speaks to whom. That of a link never changes: the sender encodes it once, and the receiver looks it up by its
    bytes, one dictionary access a message."""

    protocol: int
    cluster_id: str
    sender: int
    incarnation: int
    receiver: int
    pid: int
    start_ticks: int
    version: int = 1
    """The newest cluster version that the sender knows; those who do not say know the first."""
    datagram_bytes: int = SMALL_BYTES_MAX
    """The largest body that the sender can receive as a datagram."""

    def is_for(self, me: Envelope) -> bool:
        """Whether it names the protocol, the cluster and the replica of `me`."""
        return (self.protocol, self.cluster_id, self.receiver) == (me.protocol, me.cluster_id, me.sender)


class _PeerLink:
    """The way to one peer. `envelope`: encoded."""

    __slots__ = ("_datagrams", "_endpoint", "_head", "_keep_until", "envelope", "socket")

    def __init__(
        self, socket: zmq.Socket[bytes], envelope: bytes, endpoint: str, datagrams: DatagramSender | None
    ) -> None:
        self.socket = socket
        self.envelope = envelope
        self._endpoint = endpoint + DIRECT
        self._head = len(envelope).to_bytes(2, "little") + envelope
        self._datagrams = datagrams
        self._keep_until: Nanoseconds = 0

    def send(self, body: bytes, datagram_bytes: int) -> None:
        """As a datagram, up to that size. Raises: zmq.Again."""
        if self._datagrams is not None and (not self._keep_until or time.monotonic_ns() >= self._keep_until):
            if len(body) <= datagram_bytes and self._datagrams.send(self._endpoint, self._head + body):
                self._keep_until = 0
                return
            self._keep_until = time.monotonic_ns() + KEEP_ORDER
        send_multipart(self.socket, (self.envelope, body))


class PeerLinks(Generic[MessageT]):
    """Links to all other replicas. Owned by the event loop's thread."""

    def __init__(
        self,
        context: zmq.Context[zmq.Socket[bytes]],
        *,
        bind: str,
        me: Envelope,
        decode: Callable[[bytes | memoryview], MessageT],
        security: Security | None = None,
    ) -> None:
        """`decode`: copies what it keeps."""
        self._context = context
        self._me = msgspec.structs.replace(me, datagram_bytes=BATCH_BYTES_MAX)
        self._decode = decode
        self._security = security
        self.inbound = make_socket(context, zmq.PULL, bind=bind, security=security, high_water=PEER_MESSAGES_MAX)
        self.inbox = Inbox(self.inbound)
        self.datagrams = open_receiver(bind + DIRECT)
        self._sender = DatagramSender() if self.datagrams is not None else None
        self._buffer = memoryview(bytearray(2 + ENVELOPE_BYTES_MAX + BATCH_BYTES_MAX))
        self._datagram_bytes: dict[int, int] = {}  # by replica, as the last process heard of it has said
        self._outbound: dict[int, _PeerLink] = {}
        self._known: dict[bytes, Envelope | None] = {}
        self.dropped = 0  # received, refused
        self.unsent = 0  # sent to nobody: no connection, or its queue is full

    def connect(self, peers: Mapping[int, str]) -> None:
        """Make the set of links equal to `peers` (replica id -> endpoint)."""
        for replica in self._outbound.keys() - peers.keys():
            self._outbound.pop(replica).socket.close()
        for replica, endpoint in peers.items():
            if replica not in self._outbound:
                socket = make_socket(
                    self._context, zmq.PUSH, connect=endpoint, security=self._security, high_water=PEER_MESSAGES_MAX
                )
                envelope = wire.encode(msgspec.structs.replace(self._me, receiver=replica))
                self._outbound[replica] = _PeerLink(socket, envelope, endpoint, self._sender)

    def send(self, replica: int, body: bytes) -> bool:
        link = self._outbound.get(replica)
        if link is None:
            return False
        try:
            link.send(body, self._datagram_bytes.get(replica, SMALL_BYTES_MAX))
        except zmq.Again:
            self.unsent += 1
            return False
        return True

    def receive(self, limit: int) -> list[tuple[Envelope, MessageT]]:
        """At most `limit` messages that are already here, in order of arrival."""
        received: list[tuple[Envelope, MessageT]] = []
        for parts in self.inbox.receive(limit):
            if len(parts) != 2:
                self.dropped += 1
            elif opened := self._open(*parts):
                received.append(opened)
        return received

    def receive_datagrams(self, limit: int) -> list[tuple[Envelope, MessageT]]:
        """The same for those that came as datagrams."""
        received: list[tuple[Envelope, MessageT]] = []
        while limit and self.datagrams is not None and (message := self.datagrams.receive_into(self._buffer)):
            limit -= 1
            end = 2 + int.from_bytes(message[:2], "little")
            if opened := self._open(message[2:end].tobytes(), message[end:]):
                received.append(opened)
        return received

    def _open(self, raw: bytes, body: bytes | memoryview) -> tuple[Envelope, MessageT] | None:
        """None: it is dropped."""
        envelope = self._known[raw] if raw in self._known else self._admit(raw)
        try:
            if envelope is not None:
                return envelope, self._decode(body)
        except wire.DecodeError:
            pass
        self.dropped += 1
        return None

    def _admit(self, raw: bytes) -> Envelope | None:
        """Judge an envelope seen for the first time and remember the verdict."""
        envelope: Envelope | None
        try:
            envelope = msgspec.msgpack.decode(raw, type=Envelope)
        except wire.DecodeError:
            envelope = None
        if envelope is not None and (not envelope.is_for(self._me) or envelope.sender == self._me.sender):
            envelope = None
        if len(self._known) >= ENVELOPES_MAX:
            self._known.clear()
            self._datagram_bytes.clear()
        if envelope is not None and self._sender is not None:
            self._datagram_bytes[envelope.sender] = min(envelope.datagram_bytes, self._sender.batch_bytes_max())
        if len(raw) <= ENVELOPE_BYTES_MAX:
            self._known[raw] = envelope
        return envelope

    def close(self) -> None:
        self.inbound.close()
        for link in self._outbound.values():
            link.socket.close()
        self._outbound.clear()
        if self.datagrams is not None:
            self.datagrams.close()
        if self._sender is not None:
            self._sender.close()


class ClientSocket:
    """The socket that clients connect to. Owned by the event loop's thread.

    A client that has told its name may send datagrams, and is answered by them where they suffice. It is known by its
    connection all the same, so nobody else has to tell the two ways apart.
    """

    def __init__(
        self,
        context: zmq.Context[zmq.Socket[bytes]],
        *,
        bind: str,
        security: Security | None = None,
        admission: Admission | None = None,
    ) -> None:
        self.socket = make_socket(context, zmq.ROUTER, bind=bind, security=security)
        self.inbox = Inbox(self.socket)
        self.datagrams = open_receiver(bind + DIRECT)
        self.known: dict[bytes, None] = {}  # clients to tell about a change of leader; oldest first
        self.dropped = 0
        self.unsent = 0
        self._met = 0
        self._admission = admission
        self._unpack = wire.HEAD.unpack
        self._paths: dict[bytes, str] = {}  # where clients take datagrams
        self._clients: dict[str, bytes] = {}  # the same, the other way round

    def receive(self, limit: int) -> list[ClientRequest]:
        """At most `limit` requests that are already here, in order of arrival."""
        requests: list[ClientRequest] = []
        unpack, known = self._unpack, self.known
        for parts in self.inbox.receive(limit):
            if len(parts) == 2 and not parts[1]:  # a client's probe: it has just connected, and waits for news
                self._remember(parts[0])
                continue
            if len(parts) != 3 or len(parts[1]) != wire.HEAD_BYTES or len(parts[2]) > wire.FRAME_BYTES_MAX:
                self.dropped += 1
                continue
            client = parts[0]
            if client not in known:
                self._remember(client)
            kind, request = unpack(parts[1])
            if kind == wire.DATAGRAMS:
                self._take_name(client, request, parts[2])
            else:
                requests.append((client, kind, request, parts[2]))
        return requests

    def receive_datagrams(self, limit: int) -> list[ClientRequest]:
        """The same for those that came as datagrams."""
        requests: list[ClientRequest] = []
        while self.datagrams is not None and len(requests) < limit:
            received = self.datagrams.receive_request()
            if received is None:
                break
            message, path = received
            client = self._clients.get(path)
            if client is None or len(message) < wire.HEAD_BYTES:
                self.dropped += 1
                self.datagrams.answer(path, b"")  # it is to use its connection
                continue
            kind, request = self._unpack(message[: wire.HEAD_BYTES])
            requests.append((client, kind, request, message[wire.HEAD_BYTES :]))
        return requests

    def _take_name(self, client: bytes, request: int, name: bytes) -> None:
        path = self.datagrams.client_path(name) if self.datagrams is not None else None
        if path is None:
            self.send(client, wire.pack_head(wire.FAILED, request), wire.encode([wire.E_BAD_REQUEST, "no datagrams"]))
            return
        self._clients.pop(self._paths.get(client, ""), None)
        self._paths[client], self._clients[path] = path, client
        self.send(client, wire.pack_head(wire.RESULT, request), wire.encode([True]))

    def _remember(self, client: bytes) -> None:
        if len(self.known) >= CLIENTS_MAX:
            self._forget(next(iter(self.known)))
        self.known[client] = None
        self._met += 1
        if self._admission is not None:
            self._admission.look(self._met)

    def _forget(self, client: bytes) -> str:
        """Returns: where it took datagrams, if it did."""
        self.known.pop(client, None)
        path = self._paths.pop(client, "")
        self._clients.pop(path, None)
        return path

    def send(self, client: bytes, head: bytes, body: bytes) -> None:
        if not client:
            return  # the replica asked itself
        path = self._paths.get(client)
        if path is not None and self.datagrams is not None and self.datagrams.answer(path, head + body):
            return
        self.inbox.used = True
        try:
            send_multipart(self.socket, (client, head, body))
        except zmq.Again:
            self.unsent += 1
        except zmq.ZMQError as error:
            if error.errno != zmq.EHOSTUNREACH:
                raise
            self.unsent += 1
            path = self._forget(client)
            if path:  # a client that was killed leaves it behind
                with suppress(OSError):
                    os.unlink(path)

    def announce(self, head: bytes, body: bytes) -> None:
        """Tell every client that has ever written to us and is still connected."""
        for client in list(self.known):
            self.send(client, head, body)

    def close(self) -> None:
        self.socket.close()
        if self.datagrams is not None:
            self.datagrams.close()
