"""A busy client sends requests as datagrams where it can, and uses its connection otherwise."""

from __future__ import annotations

import select
import tempfile
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest
import zmq

from zcluster.base import wire
from zcluster.client.socket_set import DATAGRAMS_AFTER, SocketSet
from zcluster.host import platform
from zcluster.transport.datagrams import DATAGRAM_BYTES_MAX
from zcluster.transport.links import ClientRequest, ClientSocket

TIMEOUT_S = 20
KEY = 7
SMALL = wire.pack_head(wire.READ, 1), b"small"
LARGE = wire.pack_head(wire.READ, 2), b"x" * DATAGRAM_BYTES_MAX


class World:
    """A node's socket for clients, and one client that has asked often enough."""

    def __init__(self, directory: str) -> None:
        self.directory = Path(directory)
        self.context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self.epoll = platform.open_poller()
        self.client = SocketSet(self.epoll, None, probe=True)
        self.node = self.bind()
        self.client.connect(KEY, self.endpoint)
        self.ask_often()

    @property
    def endpoint(self) -> str:
        return f"ipc://{self.directory}/n1.client"

    def bind(self) -> ClientSocket:
        return ClientSocket(self.context, bind=self.endpoint)

    def ask_often(self) -> None:
        """Until datagrams are agreed on."""
        sent = 0
        while sent < DATAGRAMS_AFTER:
            sent += self.client.send(KEY, SMALL)
            self.client.receive(KEY)
        while len(self.client._links) < 1 or not self.client._links[KEY].accepted:
            self.node.receive(100)
            self.hear(0.01)

    def ask(self, parts: tuple[bytes, bytes]) -> ClientRequest:
        """Send a request, and take it as the node does."""
        assert self.client.send(KEY, parts)
        datagrams = self.node.datagrams
        assert datagrams is not None
        while True:
            if not self.node.inbox.is_unread():
                assert any(select.select([datagrams.fileno(), self.node.inbox.fd], [], [], TIMEOUT_S))
            taken = self.node.receive_datagrams(1) or self.node.receive(1)
            if taken:
                return taken[0]

    def hear(self, timeout_s: float = TIMEOUT_S) -> list[list[bytes]]:
        """What has come to the client after a sleep."""
        if not self.client.unread:
            for descriptor, _ in self.epoll.poll(timeout_s):
                self.client.announced(descriptor)
        return [message for key in self.client.take_unread() for message in self.client.receive(key)]

    def close(self) -> None:
        self.client.close()
        self.epoll.close()
        self.node.close()
        self.context.term()


@pytest.fixture
def world() -> Iterator[World]:
    with tempfile.TemporaryDirectory(prefix="zcb-") as directory:
        one = World(directory)
        yield one
        one.close()


@pytest.mark.parametrize("question", [SMALL, LARGE])
@pytest.mark.parametrize("answer", [SMALL, LARGE])
def test_client_is_the_same_whichever_way_it_asks(
    world: World, question: tuple[bytes, bytes], answer: tuple[bytes, bytes]
) -> None:
    client, kind, request, body = world.ask(question)
    assert client in world.node.known
    assert (wire.pack_head(kind, request), body) == question
    world.node.send(client, *answer)
    heard: list[list[bytes]] = []
    while not heard:
        heard = world.hear()
    assert heard == [list(answer)]


def test_connection_serves_when_the_node_was_restarted(world: World) -> None:
    world.node.close()
    world.node = world.bind()
    taken: list[ClientRequest] = []
    while not taken:  # what is sent before the connection is made anew may be lost; clients ask again
        world.client.send(KEY, SMALL)
        world.client.receive(KEY)
        select.select([world.node.inbox.fd], [], [], 0.01)
        taken = world.node.receive(1)
    assert taken[0][3] == SMALL[1]
    assert KEY not in world.client._links
    world.ask_often()


def test_client_that_the_node_forgot_goes_back_to_its_connection(world: World) -> None:
    world.node._forget(next(iter(world.node.known)))
    assert world.client.send(KEY, SMALL)
    assert world.node.receive_datagrams(1) == []
    while KEY in world.client._links:
        world.hear()
    assert world.ask(SMALL)[3] == SMALL[1]


def test_nothing_is_left_of_a_closed_client(world: World) -> None:
    assert list(world.directory.glob("client-*"))
    world.client.remove(KEY)
    assert not list(world.directory.glob("client-*"))


def test_name_of_a_killed_client_is_removed(world: World) -> None:
    """By the node, when it has news for it."""
    link = world.client._links.pop(KEY)
    link._socket.close()
    world.client.remove(KEY)
    while world.node.known:
        world.node.announce(wire.pack_head(wire.LEADER, 0), b"news")
    assert not list(world.directory.glob("client-*"))


@pytest.mark.parametrize("name", [b"", b"../../etc/passwd", b"0" * 15, b"\xff" * 16])
def test_strange_names_are_refused(world: World, name: bytes) -> None:
    client = next(iter(world.node.known))
    before = dict(world.node._paths)
    world.node._take_name(client, 5, name)
    assert world.node._paths == before
    heard: list[list[bytes]] = []
    while not heard:
        heard = world.hear()
    assert heard[0][0] == wire.pack_head(wire.FAILED, 5)


def test_small_request_does_not_overtake_a_large_one(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zcluster.transport.datagrams.KEEP_ORDER", 1 << 60)
    assert world.client.send(KEY, LARGE)
    assert world.ask(SMALL)[3] == LARGE[1]


def test_sockets_close_after_an_interrupt_during_the_offer(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupt(*arguments):
        raise KeyboardInterrupt

    world.client._end_link(KEY)
    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(world.client, "_poller", SimpleNamespace(register=interrupt))
        world.client._offer_datagrams(KEY)
    world.client.remove(KEY)
    assert world.client.get(KEY) is None


@pytest.mark.parametrize(("prompt", "first_turn"), [(1 << 60, 1), (0, 2)])
def test_only_a_prompt_answer_to_the_latest_request_leaves_messages_for_the_next_turn(
    world: World, monkeypatch: pytest.MonkeyPatch, prompt: int, first_turn: int
) -> None:
    monkeypatch.setattr("zcluster.transport.datagrams.PROMPT", prompt)
    answers = [[wire.pack_head(wire.RESULT, number), b"answer"] for number in (11, 10)]
    for number in (10, 11):
        client, *_ = world.ask((wire.pack_head(wire.READ, number), b"question"))
    for answer in answers:
        world.node.send(client, *answer)
    heard: list[list[bytes]] = []
    while not heard:
        heard = world.hear()
    assert heard == answers[:first_turn]
    while len(heard) < len(answers):
        heard += world.hear()
    assert heard == answers


@pytest.mark.parametrize(("answered", "datagrams"), [(2, 0), (1, 1)])
def test_datagrams_resume_at_the_result_of_the_last_request_that_took_the_connection(
    world: World, monkeypatch: pytest.MonkeyPatch, answered: int, datagrams: int
) -> None:
    monkeypatch.setattr("zcluster.transport.datagrams.KEEP_ORDER", 1 << 60)
    world.ask(LARGE)
    client, *_ = world.ask(SMALL)
    world.node.send(client, wire.pack_head(wire.RESULT, answered), b"answer")
    while not world.hear():
        pass
    assert world.client.send(KEY, SMALL)
    assert len(world.node.receive_datagrams(10)) == datagrams
