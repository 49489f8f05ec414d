"""The two ends of a lane."""

from __future__ import annotations

import errno
import os
import select
import socket
import tempfile
from contextlib import closing

import pytest

from tests.skips import linux_only
from zcluster.base import wire
from zcluster.transport.lanes import MESSAGE_BYTES_MAX, OPEN_FILES_PER_LANE, Lane, LaneListener, lane_path

pytestmark = linux_only("lanes")
LANES = 2


class Node:
    def __init__(self, directory):
        self.endpoint = f"ipc://{directory}/n1.client"
        self.listener = LaneListener(self.endpoint, LANES * OPEN_FILES_PER_LANE)

    def connect(self):
        lane = Lane(lane_path(self.endpoint))
        assert not lane.is_accepted()
        assert (self.listener.accept() is not None) == lane.is_accepted()
        return lane

    def requests(self):
        readable = select.poll()
        for descriptor in self.listener.descriptors():
            readable.register(descriptor, select.POLLIN)
        return self.listener.receive([descriptor for descriptor, _ in readable.poll(0)], [])

    def answer(self, request, body):
        client, _, number, _ = request
        assert self.listener.send([(client, wire.pack_head(wire.RESULT, number), body)]) == []


@pytest.fixture
def node():
    with tempfile.TemporaryDirectory(dir="/tmp") as directory:
        created = Node(directory)
        with closing(created.listener):
            yield created


def test_a_late_reply_is_not_taken_for_that_of_the_next_request(node):
    lane = node.connect()
    assert lane.exchange(wire.READ, b"first", 0) is None
    node.answer(*node.requests(), b"late")
    assert lane.exchange(wire.READ, b"second", 0) is None
    node.answer(*node.requests(), b"right")
    assert lane.receive()[wire.HEAD_BYTES :] == b"right"


def no_descriptor(*arguments):
    raise OSError(errno.EMFILE, "too many open files")


@pytest.mark.parametrize(("excess", "arrives"), [(0, True), (1, True), (16 << 20, True), (1, False)])
@pytest.mark.medium
def test_a_reply_arrives_whole_or_without_its_body(node, excess, arrives, monkeypatch):
    lane, body = node.connect(), os.urandom(MESSAGE_BYTES_MAX - wire.HEAD_BYTES + excess)
    if not arrives:
        monkeypatch.setattr("zcluster.host.platform.memory_file", no_descriptor)
    lane.exchange(wire.READ, b"", 0)
    node.answer(*node.requests(), body)
    assert (lane.receive() or lane.receive())[wire.HEAD_BYTES :] == (body if arrives else b"")


def test_a_full_node_refuses_a_lane_until_another_has_ended(node):
    first, _second, refused = (node.connect() for _ in range(LANES + 1))
    assert refused.has_ended
    first.close()
    assert node.requests() == []
    third = node.connect()
    third.exchange(wire.WRITE, b"x", 0)
    assert [body for *_, body in node.requests()] == [b"x"]


def test_a_node_without_a_free_descriptor_keeps_its_lanes_and_takes_no_more(node, monkeypatch):
    lane, waiting = node.connect(), Lane(lane_path(node.endpoint))
    monkeypatch.setattr(socket.socket, "accept", no_descriptor)
    assert node.listener.accept() is None
    assert (node.listener.fd, waiting.is_accepted(), waiting.has_ended) == (-1, False, True)
    lane.exchange(wire.WRITE, b"x", 0)
    assert len(node.requests()) == 1


def test_a_request_that_is_too_large_does_not_leave(node):
    lane = node.connect()
    assert (lane.exchange(wire.READ, bytes(MESSAGE_BYTES_MAX), 0), lane.is_unsent, lane.has_ended) == (b"", True, False)


@pytest.mark.parametrize(("kind", "size_bytes"), [(wire.FAULTS, 1), (wire.WRITE, MESSAGE_BYTES_MAX)])
def test_any_other_message_ends_the_lane(node, kind, size_bytes):
    lane = node.connect()
    lane._socket.send(wire.pack_head(kind, 1) + bytes(size_bytes))
    assert node.requests() == []
    assert (lane.receive(), len(node.listener)) == (b"", 0)


def test_a_cluster_on_tcp_has_no_lanes():
    with closing(LaneListener("tcp://127.0.0.1:5555", 1024)) as listener:
        assert listener.descriptors() == []
