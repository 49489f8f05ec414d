"""A peer shares this replica's clock only if both can name theirs, and the names are equal."""

from __future__ import annotations

import time

import msgspec
import pytest

from zcluster.base import wire
from zcluster.host import platform
from zcluster.host.platform import clock
from zcluster.host.platform.clock_identity import clock_id
from zcluster.node.peers import DeathWatch
from zcluster.transport.links import Envelope


def envelope(*newer_fields):
    return msgspec.msgpack.decode(wire.encode([1, "c", 2, 1, 1, 1, 1, 8, *newer_fields]), type=Envelope)


def test_peer_must_name_the_same_clock():
    assert DeathWatch().shares_clock(envelope(0, clock_id()))
    assert not DeathWatch().shares_clock(envelope(0, clock_id() + "1"))
    assert not DeathWatch().shares_clock(envelope()), "the sender names no clock"


@pytest.mark.parametrize("faked", ["time.monotonic_ns", "zcluster.host.platform.clock_identity._is_interposed"])
def test_faked_clock_is_shared_with_nobody(faked, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(faked, lambda: 1)
        assert not DeathWatch().shares_clock(envelope(0, clock_id()))


def test_clock_of_another_boot_has_another_name(monkeypatch):
    before = clock_id()
    monkeypatch.setattr(platform, "boot_id", lambda: "another boot")
    assert clock_id() != before or not before


def test_clients_read_the_clock_of_the_nodes():
    assert time.monotonic_ns() <= clock.monotonic_ns() <= time.monotonic_ns()
    assert time.monotonic() <= clock.monotonic() <= time.monotonic()
