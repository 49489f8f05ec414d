"""A client's sockets, polled together.

A `Channel` shares one `SocketSet` among threads. A `LoopConnection` uses its set from a single thread.
"""

import select
from collections.abc import Sequence
from typing import Any, Final, Protocol, cast

import zmq

from zcluster.client.context import connect_dealer
from zcluster.transport.datagrams import ACCEPTED, DatagramLink, DatagramReceiver, LargeReceiver
from zcluster.transport.sockets import (
    MESSAGE_BYTES_MAX,
    SHARED_BYTES,
    Part,
    Security,
    is_readable,
    is_writable,
    receive_multipart,
    send_multipart,
)

DATAGRAMS_AFTER: Final = 8
"""The number of messages after which the client offers to switch to datagrams.

The delay saves a descriptor in a client that sends only a few messages.
"""
DESCRIPTORS_MAX: Final = 512
"""A program with this many open files (half of the usual limit) opens no datagram links or lanes."""
MESSAGES_PER_TURN: Final = 512
"""The maximum number of messages read from one socket at a time, so that the other sockets are not starved."""


class Poller(Protocol):
    """A `platform.Poller`, or an adapter that registers the descriptors with an event loop."""

    def register(self, fd: int, eventmask: int, /) -> None: ...

    def unregister(self, fd: int, /) -> None: ...


class SocketSet:
    """DEALER sockets and datagram receivers by key, polled together.

    Only one thread may use the set at a time, and only in the process that created it.

        connect, listen --+
        send -------------+--> unread --a receive finds nothing more--> quiet: its descriptor will signal
        the poller -------+

    A ZeroMQ descriptor is edge-triggered (see `transport.sockets`), and a send may consume the edge. So a socket counts
    as `unread` from the moment a message may have arrived until a receive finds nothing, and the caller must read the
    unread sockets before it sleeps. Likewise, a key whose send failed is reported once when it is writable again.

    If a server is used often and accepts datagrams, small messages and their answers travel as datagrams
    (`transport.datagrams`). The ZeroMQ connection stays open, for all other messages and as the fallback.

    Attributes:
        unread: The keys to read before sleeping, even if the poller has not signalled their descriptors.
        blocked: The keys whose last send failed.
    """

    def __init__(
        self, poller: Poller, security: Security | None, *, probe: bool, message_bytes_max: int = MESSAGE_BYTES_MAX
    ) -> None:
        self._poller = poller
        self.unread: set[int] = set()
        self.blocked: set[int] = set()
        self._options: dict[str, Any] = {"security": security, "probe": probe, "message_bytes_max": message_bytes_max}
        self._sockets: dict[int, zmq.Socket[bytes]] = {}
        self._receivers: dict[int, DatagramReceiver] = {}
        self._keys: dict[int, int] = {}  # descriptor -> key
        self._endpoints: dict[int, str] = {}
        # ZeroMQ messages sent since connecting, or since an accepted datagram link ended.
        self._sent: dict[int, int] = {}
        self._links: dict[int, DatagramLink] = {}
        self._sockets_ready: set[int] = set()  # unread keys whose ZeroMQ socket may have messages
        self._datagrams_ready: set[int] = set()  # unread keys whose datagram link has messages

    def connect(self, key: int, endpoint: str) -> None:
        """Connect a key, closing its previous connection.

        Raises:
            LimitReached: The process has run out of descriptors, threads or ZeroMQ sockets.
            zmq.ZMQError: ZeroMQ cannot create the socket, or refuses the endpoint.
        """
        self.remove(key)
        socket = self._sockets[key] = connect_dealer(endpoint, **self._options)
        self._endpoints[key], self._sent[key] = endpoint, 0
        self._register(key, cast(int, socket.get(zmq.FD)))

    def use(self, security: Security | None) -> None:
        """Set the security keys for future connections."""
        self._options["security"] = security

    def listen(self, key: int, endpoint: str) -> None:
        """Receive datagrams at `endpoint` under this key.

        Raises:
            OSError: No descriptor is free, or the address is in use.
        """
        receiver = self._receivers[key] = LargeReceiver(endpoint)
        self._register(key, receiver.fileno())

    def _register(self, key: int, descriptor: int) -> None:
        self._poller.register(descriptor, select.POLLIN)
        self._keys[descriptor] = key
        self._mark_unread(key)  # messages may have arrived before the registration

    def _mark_unread(self, key: int) -> None:
        self.unread.add(key)
        self._sockets_ready.add(key)

    def mark_all_unread(self) -> None:
        for key in (*self._sockets, *self._receivers):
            self._mark_unread(key)

    def remove(self, key: int) -> None:
        """Close a key's socket, if it has one."""
        self._end_link(key)
        socket, receiver = self._sockets.pop(key, None), self._receivers.pop(key, None)
        self.blocked.discard(key)
        self.unread.discard(key)
        self._sockets_ready.discard(key)
        if socket is not None:
            self._unregister(cast(int, socket.get(zmq.FD)))
            socket.close(0)
        if receiver is not None:
            self._unregister(receiver.fileno())
            receiver.close()

    def _unregister(self, descriptor: int) -> None:
        if self._keys.pop(descriptor, None) is not None:
            self._poller.unregister(descriptor)

    def endpoint(self, key: int) -> str:
        """Return the address that a key was last connected to, or "" if there is none."""
        return self._endpoints.get(key, "")

    def get(self, key: int) -> zmq.Socket[bytes] | DatagramReceiver | None:
        """Return a key's socket, so that a caller can detect its replacement."""
        return self._sockets.get(key) or self._receivers.get(key)

    def send(self, key: int, parts: Sequence[Part]) -> bool:
        """Send one message without blocking. Return False if the key is not connected or its queue is full."""
        link = self._links.get(key)
        if link is not None and link.accepted:
            as_datagram = link.send(parts)
            if as_datagram:
                return True
            if as_datagram is None:
                self._end_link(key)
        socket = self._sockets.get(key)
        if socket is None:
            return False
        sent = True
        try:
            send_multipart(socket, parts, SHARED_BYTES)
            if self.blocked:
                self.blocked.discard(key)
        except zmq.Again:
            self.blocked.add(key)
            sent = False
        if sent:
            self._count_sent(key)
        if is_readable(socket) or (not sent and is_writable(socket)):
            self._mark_unread(key)  # the send may have consumed the edge that signalled this state
        return sent

    def _count_sent(self, key: int) -> None:
        """Count a ZeroMQ message, and offer datagrams at the threshold. A failed offer doubles the threshold."""
        self._sent[key] = count = self._sent[key] + 1
        link = self._links.get(key)
        if count >= DATAGRAMS_AFTER and count & (count - 1) == 0 and (link is None or not link.accepted):
            self._end_link(key)
            self._offer_datagrams(key)

    def _offer_datagrams(self, key: int) -> None:
        """Open a datagram link for a key and offer it to the server. Do nothing if that is not possible."""
        try:
            link = DatagramLink(self._endpoints[key])
        except OSError:  # nodes reached by tcp take no datagrams
            return
        if link.fd >= DESCRIPTORS_MAX:
            link.close()
            return
        self._links[key] = link
        self._poller.register(link.fd, select.POLLIN)
        self._keys[link.fd] = key  # set last, so that an interrupt cannot leave an unregistered descriptor in `_keys`
        try:
            send_multipart(self._sockets[key], link.offer())
        except zmq.Again:
            self._end_link(key)

    def _end_link(self, key: int) -> None:
        """Close a key's datagram link, if it has one."""
        link = self._links.pop(key, None)
        if link is not None:
            if link.accepted:
                self._sent[key] = 0
            self._datagrams_ready.discard(key)
            self._unregister(link.fd)
            link.close()

    def announced(self, descriptor: int) -> None:
        """Note that the poller has signalled a descriptor. Descriptors of other owners are ignored."""
        key = self._keys.get(descriptor)
        if key is None:
            return
        link = self._links.get(key)
        if link is not None and link.fd == descriptor:
            self.unread.add(key)
            self._datagrams_ready.add(key)
        else:
            self._mark_unread(key)

    def take_unread(self) -> set[int]:
        """Return the keys to `receive` from, and clear the set of unread keys."""
        unread, self.unread = self.unread, set()
        return unread

    def receive(self, key: int) -> list[list[bytes]]:
        """Return a key's pending messages. If MESSAGES_PER_TURN is reached, the rest is left for the next call."""
        messages: list[list[bytes]] = []
        if key in self._datagrams_ready:
            self._datagrams_ready.remove(key)  # the descriptor signals again if messages are left
            link = self._links[key]
            messages = link.receive_answers(MESSAGES_PER_TURN)
            if not link.accepted:
                link.accepted = [ACCEPTED] in [message[:1] for message in messages]
            elif messages and not messages[-1][0]:
                self._end_link(key)  # the server has forgotten this client
            if key not in self._sockets_ready:
                return messages
        self._sockets_ready.discard(key)
        socket = self._sockets.get(key)
        while (parts := self._receive_datagram(key) if socket is None else receive_multipart(socket)) is not None:
            messages.append(parts)
            if len(messages) >= MESSAGES_PER_TURN:
                self._mark_unread(key)
                break
        return messages

    def _receive_datagram(self, key: int) -> list[bytes] | None:
        receiver = self._receivers.get(key)
        datagram = receiver.receive() if receiver is not None else None
        return None if datagram is None else [datagram]

    def is_freed(self, key: int) -> bool:
        """Return True, once, when a key whose send failed is writable again."""
        if key not in self.blocked or not is_writable(self._sockets[key]):
            return False
        self.blocked.discard(key)
        return True

    def close(self) -> None:
        for key in (*self._sockets, *self._receivers):
            self.remove(key)
