"""A socket set finds every received message before it sleeps, even if a send consumed the edge-triggered event."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator

import pytest
import zmq

from zcluster.client import socket_set as module
from zcluster.client.socket_set import SocketSet
from zcluster.host import platform
from zcluster.transport.datagrams import DatagramSender
from zcluster.transport.sockets import MESSAGE_BYTES_MAX

TIMEOUT_MS = 20_000
KEY = 7


class World:
    """A socket set with one connection to a ROUTER that does what the test says."""

    def __init__(self, directory: str) -> None:
        self.directory = directory
        self.context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self.epoll = platform.open_poller()
        self.sockets = SocketSet(self.epoll, None, probe=True, message_bytes_max=MESSAGE_BYTES_MAX)
        self.peer = self.bind()
        self.sockets.connect(KEY, self.endpoint)
        while not self.peer.poll(1):  # its probe leaves when the connection, once made, is looked at
            self.sockets.receive(KEY)
        self.identity = self.from_set()[0]

    @property
    def endpoint(self) -> str:
        return f"ipc://{self.directory}/peer"

    def bind(self) -> zmq.Socket[bytes]:
        socket = self.context.socket(zmq.ROUTER)
        socket.linger = 0
        socket.setsockopt(zmq.ROUTER_MANDATORY, 1)  # nothing is dropped unsaid
        socket.bind(self.endpoint)
        return socket

    def from_set(self) -> list[bytes]:
        assert self.peer.poll(TIMEOUT_MS)
        return self.peer.recv_multipart()

    def sleep(self) -> None:
        """Sleep as a waiting thread does: never while a socket has unread messages."""
        if not self.sockets.unread:
            ready = self.epoll.poll(TIMEOUT_MS / 1000)
            assert ready, "nobody would have woken it"
            for descriptor, _ in ready:
                self.sockets.announced(descriptor)

    def take(self, count: int) -> list[list[bytes]]:
        """The next messages, slept for and received as a waiter does."""
        taken: list[list[bytes]] = []
        while len(taken) < count:
            self.sleep()
            for key in self.sockets.take_unread():
                taken += self.sockets.receive(key)
        return taken

    def close(self) -> None:
        self.sockets.close()
        self.epoll.close()
        self.peer.close()
        self.context.term()


@pytest.fixture
def world() -> Iterator[World]:
    with tempfile.TemporaryDirectory(prefix="zcb-") as directory:
        one = World(directory)
        yield one
        one.close()


@pytest.mark.medium
def test_sends_do_not_hide_messages(world: World) -> None:
    for i in range(200):
        world.peer.send_multipart([world.identity, b"%d" % i, b"second"])
        for _ in range(i % 3):  # each may take the announcement of what has just come
            world.sockets.send(KEY, [b"noise"])
            world.from_set()
        assert world.take(1) == [[b"%d" % i, b"second"]]


def test_full_batch_leaves_socket_unread(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "MESSAGES_PER_TURN", 2)
    for i in range(2):
        world.peer.send_multipart([world.identity, b"%d" % i])
        world.sockets.send(KEY, [b"seen %d" % i])
        world.from_set()
    got: list[list[bytes]] = []
    while len(got) < 2:
        got += world.sockets.receive(KEY)
    assert world.sockets.unread == {KEY}
    world.sockets.take_unread()
    assert world.sockets.receive(KEY) == []
    assert world.sockets.unread == set()


def test_freed_socket_is_reported_once(world: World) -> None:
    assert not world.sockets.is_freed(KEY), "nothing has failed"
    world.peer.close()
    until = 1_000_000
    while world.sockets.send(KEY, [b"x" * 1000]):  # until the connection is seen to be gone, or full
        until -= 1
        assert until
    assert not world.sockets.is_freed(KEY)
    world.peer = world.bind()
    while not world.sockets.is_freed(KEY):
        world.sleep()
        world.sockets.take_unread()
        world.sockets.receive(KEY)
    assert not world.sockets.is_freed(KEY)


def test_strangers_are_heard_where_it_listens(world: World) -> None:
    endpoint = f"ipc://{world.directory}/strangers"
    world.sockets.listen(8, endpoint)
    stranger = DatagramSender()
    assert stranger.send(endpoint, b"a")
    assert stranger.send(endpoint, b"b")
    assert world.take(2) == [[b"a"], [b"b"]]
    world.sockets.remove(8)
    assert not stranger.send(endpoint, b"c")
    stranger.close()
    assert not world.sockets.send(9, [b"x"]), "there is no such key"


def test_reconnected_key_is_another_socket(world: World) -> None:
    before = world.sockets.get(KEY)
    world.sockets.connect(KEY, world.endpoint)
    assert world.sockets.get(KEY) is not before
    assert before is not None and before.closed
    world.sockets.remove(KEY)
    world.sockets.remove(KEY)
    assert world.sockets.get(KEY) is None
    assert world.sockets.unread == set()
    assert world.sockets.receive(KEY) == []
    assert not world.sockets.is_freed(KEY)
