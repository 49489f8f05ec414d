"""Messages cross a socket pair whole and in order, however the bytes are divided."""

from __future__ import annotations

import os
import socket

import pytest

from zcluster.actors import connection
from zcluster.actors.connection import Cancel, Connection, Reply, process_channel


@pytest.mark.parametrize("read_bytes", [1, 7, 1 << 16])
def test_messages_cross_whole_and_in_order_before_the_end_is_reported(read_bytes: int, monkeypatch) -> None:
    monkeypatch.setattr(connection, "_READ_BYTES", read_bytes)
    channel, sockets = process_channel(), socket.socketpair()
    buffers = [b"head", b"", os.urandom(1 << 20), b"tail"]  # larger than the sockets' buffers
    messages = [(Cancel(1, False), None), (Reply(2, 0, b"", list(map(len, buffers))), buffers), (Cancel(3, True), None)]
    received: list[list[object]] = [[], []]
    with channel.lock:
        for own, log in zip(sockets, received, strict=True):
            end = Connection(channel, own, lambda *got, log=log: log.append(got), lambda log=log: log.append("closed"))
            assert all(end.send(*message) for message in messages)

    assert channel.wait(lambda: received == [messages, messages], 60)
    sockets[0].shutdown(socket.SHUT_RDWR)
    assert channel.wait(lambda: received == [[*messages, "closed"]] * 2, 60)
    with channel.lock:
        assert not end.send(Cancel(4, False))
