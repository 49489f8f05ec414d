"""Replica links and the client socket drop and count invalid messages, and never block."""

from __future__ import annotations

import os
import select
import socket
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import msgspec
import pytest
import zmq

from zcluster.base import wire
from zcluster.config import ipc_endpoint
from zcluster.errors import PathTooLong
from zcluster.transport.datagrams import remove_abandoned
from zcluster.transport.links import ClientSocket, Envelope, PeerLinks
from zcluster.transport.liveness import start_ticks
from zcluster.transport.sockets import make_socket

WATCHDOG_MS = 10_000


def envelope(sender: int, receiver: int = 0, cluster: str = "c1", protocol: int = wire.PROTOCOL) -> Envelope:
    return Envelope(protocol, cluster, sender, 1, receiver, os.getpid(), start_ticks(os.getpid()) or 0)


opened: list[PeerLinks[int]] = []


@pytest.fixture(autouse=True)
def close_links() -> Iterator[None]:
    yield
    while opened:
        opened.pop().close()


def links(context: zmq.Context[zmq.Socket[bytes]], directory: Path, me: int) -> PeerLinks[int]:
    made = PeerLinks(
        context,
        bind=f"ipc://{directory}/p{me}",
        me=envelope(me),
        decode=msgspec.msgpack.Decoder(int).decode,
    )
    opened.append(made)
    return made


def send_when_connected(link: PeerLinks[int], replica: int, body: bytes) -> None:
    poller = zmq.Poller()
    socket = link._outbound[replica].socket
    poller.register(socket, zmq.POLLOUT)
    assert poller.poll(WATCHDOG_MS)
    assert link.send(replica, body)


def test_messages_arrive_with_their_sender(context: zmq.Context[zmq.Socket[bytes]], tmp_path: Path) -> None:
    a, b = links(context, tmp_path, 1), links(context, tmp_path, 2)
    a.connect({2: f"ipc://{tmp_path}/p2"})
    send_when_connected(a, 2, wire.encode(42))
    assert b.inbound.poll(WATCHDOG_MS)
    [(who, message)] = b.receive(10)
    assert (who.sender, who.incarnation, who.receiver, message) == (1, 1, 2, 42)


def test_a_replica_listens_to_its_peers_on_one_zeromq_socket(context, tmp_path):
    """A peer of cluster version 3 first tries a datagram socket beside it, and uses ZeroMQ if there is none."""
    links(context, tmp_path, 1)
    assert os.listdir(tmp_path) == ["p1"]


def test_the_longer_envelope_of_version_3_is_accepted(context, tmp_path):
    b = links(context, tmp_path, 2)
    older = make_socket(context, zmq.PUSH, connect=f"ipc://{tmp_path}/p2")
    assert older.poll(WATCHDOG_MS, zmq.POLLOUT)
    older.send_multipart([wire.encode([*msgspec.structs.astuple(envelope(1, receiver=2)), 384 << 10]), wire.encode(7)])
    assert b.inbound.poll(WATCHDOG_MS)
    assert b.receive(10) == [(envelope(1, receiver=2), 7)]
    older.close()


@pytest.mark.shows(mistake="a ROUTER drops silently what it cannot route")
def test_sending_to_nobody_drops_at_once(context: zmq.Context[zmq.Socket[bytes]], tmp_path: Path) -> None:
    a = links(context, tmp_path, 1)
    a.connect({2: f"ipc://{tmp_path}/nobody"})
    assert not a.send(2, b"x")
    assert not a.send(3, b"x")
    assert a.unsent == 1


@pytest.mark.parametrize(
    "parts",
    [
        [b"garbage"],
        [b"garbage", b"more"],
        [b"", b"", b""],
        [wire.encode(envelope(1, receiver=9)), wire.encode(1)],
        [wire.encode(envelope(1, receiver=2, cluster="other")), wire.encode(1)],
        [wire.encode(envelope(1, receiver=2, protocol=99)), wire.encode(1)],
        [wire.encode(envelope(2, receiver=2)), wire.encode(1)],
        [wire.encode(envelope(1, receiver=2)), b"\xc1 not a message"],
        [b"x" * 100_000, b"y"],
    ],
)
def test_foreign_messages_are_dropped_and_counted(
    context: zmq.Context[zmq.Socket[bytes]], tmp_path: Path, parts: list[bytes]
) -> None:
    b = links(context, tmp_path, 2)
    stranger = make_socket(context, zmq.PUSH, connect=f"ipc://{tmp_path}/p2")
    for message in (parts, parts, [wire.encode(envelope(1, receiver=2)), wire.encode(7)]):
        assert stranger.poll(WATCHDOG_MS, zmq.POLLOUT)
        stranger.send_multipart(message)
    received: list[int] = []
    while not received:
        assert b.inbound.poll(WATCHDOG_MS)
        received += [message for _, message in b.receive(10)]
    assert received == [7]
    assert b.dropped == 2


@pytest.mark.shows(mistake="a ROUTER drops silently what it cannot route")
def test_client_socket_forgets_disconnected(context: zmq.Context[zmq.Socket[bytes]], tmp_path: Path) -> None:
    server = ClientSocket(context, bind=f"ipc://{tmp_path}/c")
    client = make_socket(context, zmq.DEALER, connect=f"ipc://{tmp_path}/c")
    for parts in ([b"bad"], [b"123456789", b"a", b"b"], [b"short", b"body"], [wire.pack_head(wire.READ, 5), b"body"]):
        assert client.poll(WATCHDOG_MS, zmq.POLLOUT)
        client.send_multipart(parts)
    requests = []
    while not requests:
        assert server.socket.poll(WATCHDOG_MS)
        requests += server.receive(10)
    [(identity, kind, request, body)] = requests
    assert (kind, request, body, server.dropped) == (wire.READ, 5, b"body", 3)
    server.announce(wire.pack_head(wire.LEADER, 0), b"news")
    assert client.poll(WATCHDOG_MS)
    assert client.recv_multipart() == [wire.pack_head(wire.LEADER, 0), b"news"]
    monitor = server.socket.get_monitor_socket(zmq.EVENT_DISCONNECTED)
    client.close()
    assert monitor.poll(WATCHDOG_MS)
    give_up = time.monotonic() + WATCHDOG_MS / 1000
    while identity in server.known:  # the router notices when it next looks at its connections
        server.send(identity, wire.pack_head(wire.RESULT, 5), b"late")
        assert time.monotonic() < give_up
    assert server.unsent == 1
    server.socket.disable_monitor()
    monitor.close()
    server.close()


def test_a_client_that_connects_later_gets_the_last_announcement(
    context: zmq.Context[zmq.Socket[bytes]], tmp_path: Path
) -> None:
    server, head = ClientSocket(context, bind=f"ipc://{tmp_path}/c"), wire.pack_head(wire.LEADER, 0)
    server.announce(head, b"old")
    server.announce(head, b"new")
    with make_socket(context, zmq.DEALER, connect=f"ipc://{tmp_path}/c", probe=True) as client:
        assert client.poll(WATCHDOG_MS, zmq.POLLOUT)
        while not server.known:
            assert server.socket.poll(WATCHDOG_MS)
            server.receive(10)
        assert client.poll(WATCHDOG_MS)
        assert client.recv_multipart() == [head, b"new"]
    server.close()


@pytest.mark.shows(mistake="an ipc path has 107 bytes")
def test_too_long_ipc_path_is_refused() -> None:
    with pytest.raises(PathTooLong, match="allows 107"):
        ipc_endpoint("/tmp/" + "x" * 110, "n1.peer")


def test_only_the_socket_files_of_ended_processes_are_removed() -> None:
    with tempfile.TemporaryDirectory(dir="/tmp") as directory, ExitStack() as opened:

        def bind(name: str, kind: int = socket.SOCK_DGRAM) -> socket.socket:
            bound = opened.enter_context(socket.socket(socket.AF_UNIX, kind))
            bound.bind(f"{directory}/{name}")
            os.utime(f"{directory}/{name}", (0, 0))
            return bound

        server = bind("server")
        bind("client-open")
        linked = bind("client-linked")
        linked.connect(server.getsockname())
        listener = bind("items-open", socket.SOCK_STREAM)
        listener.listen()
        bind("client-ended").close()
        bind("items-ended", socket.SOCK_STREAM).close()
        bind("n1.client").close()  # a node that starts again binds this name

        remove_abandoned(directory, ("client-", "items-"))

        assert sorted(os.listdir(directory)) == ["client-linked", "client-open", "items-open", "n1.client", "server"]
        assert select.select([listener], [], [], 0)[0] == []
        server.sendto(b"answer", linked.getsockname())
        assert linked.recv(10) == b"answer"
