"""A replica finds its peers, and an injected network fault ends with the process that it targets."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from zcluster.base import wire
from zcluster.base.types import MS, NEVER, Configuration
from zcluster.config import ClusterSpec, NodeSpec, make_settings
from zcluster.node.peers import REFRESH_EVERY, AddressBook, InjectedFaults
from zcluster.transport.faults import Order, Rule
from zcluster.transport.links import Envelope
from zcluster.transport.liveness import start_ticks

# -- addresses ---------------------------------------------------------------------------------------------------------
N1, N2 = NodeSpec("n1", 1), NodeSpec("n2", 2)


@pytest.fixture
def spec(tmp_path: Path) -> ClusterSpec:
    return ClusterSpec(
        format=1,
        name="c",
        cluster_id="c",
        directory=str(tmp_path),
        socket_directory="/tmp",
        settings=make_settings(),
        nodes=(N1,),
    )


def test_known_members_need_no_refresh(spec: ClusterSpec) -> None:
    book = AddressBook(spec, "n1", 1)
    book.expect(Configuration((1,)))
    assert book.refresh_at == NEVER


def test_unknown_member_is_looked_up_until_found(spec: ClusterSpec) -> None:
    book = AddressBook(spec, "n1", 1)
    book.expect(Configuration((1,), (2,)))
    assert book.refresh_at == 0
    book.begin_refresh(7)
    assert book.adopt(spec), "it was read, although it does not help yet"
    assert book.refresh_at == 7 + REFRESH_EVERY
    assert book.adopt(msgspec.structs.replace(spec, nodes=(N1, N2)))
    assert (book.refresh_at, book.spec.nodes) == (NEVER, (N1, N2))


def test_former_member_is_not_looked_up(spec: ClusterSpec) -> None:
    book = AddressBook(spec, "n1", 1)
    book.expect(Configuration((1,), (2,)))
    book.expect(Configuration((1,)))
    assert book.refresh_at == NEVER


def test_description_without_this_replica_is_ignored(spec: ClusterSpec) -> None:
    """It was removed, and has not been told yet: who it knew it can still tell that it goes."""
    book = AddressBook(spec, "n1", 1)
    book.expect(Configuration((1, 2)))
    book.begin_refresh(9)
    assert not book.adopt(msgspec.structs.replace(spec, nodes=(NodeSpec("n1", 5), N2)))
    assert (book.spec, book.refresh_at) == (spec, 9 + REFRESH_EVERY)


# -- faults ------------------------------------------------------------------------------------------------------------
NAMES = {11: "n1", 12: "n2"}


@pytest.fixture
def ended() -> list[tuple[str, int]]:
    """What was told of the end of rules."""
    return []


@pytest.fixture
def network(ended: list[tuple[str, int]]) -> Iterator[InjectedFaults[str]]:
    """The network of replica 11, which is node n1."""
    me = Envelope(1, "c-1", 11, 1, 0, 1, 1)
    made: InjectedFaults[str] = InjectedFaults(
        me, lambda peer, body: None, NAMES.get, lambda code, why, left: ended.append((code, left))
    )
    yield made
    made.close()


@pytest.fixture
def peer() -> Iterator[subprocess.Popen[bytes]]:
    """A process that waits for its end."""
    process = subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE)
    yield process
    process.kill()
    process.communicate()


def cut(pid: int, ticks: int) -> bytes:
    return wire.encode(Order(("cut",), (Rule("cut", "in", 12, pid=pid, start_ticks=ticks),)))


def test_order_is_answered_with_rules_in_force(network: InjectedFaults[str]) -> None:
    order = Order((), (Rule("slow", "out", until=900 * MS, delay=5 * MS), Rule("cut", "in", 12), Rule("cut", "in", 77)))
    kind, rules = network.order(wire.encode(order), 400 * MS)
    assert kind == wire.RESULT
    assert [(r["kind"], r["peer"], r["delay_ms"], r["seconds_left"]) for r in rules] == [
        ("slow", None, 5.0, 0.5),
        ("cut", "n2", 0.0, None),
        ("cut", "replica 77", 0.0, None),
    ]
    assert network.describe(900 * MS) == rules[1:]  # over, though nobody has looked since


def test_expired_rule_is_reported(network: InjectedFaults[str], ended: list[tuple[str, int]]) -> None:
    network.order(wire.encode(Order((), (Rule("cut", "in", 12, until=900 * MS), Rule("slow", "out")))), 400 * MS)
    network.faults.inward((), 899 * MS)
    assert ended == []
    network.faults.inward((), 900 * MS)
    assert ended == [("expired", 1)]
    network.order(wire.encode(Order(("slow",))), 950 * MS)
    assert len(ended) == 1, "that was asked for"


def test_end_of_rule_about_dead_process_is_reported(
    network: InjectedFaults[str], ended: list[tuple[str, int]], peer: subprocess.Popen[bytes]
) -> None:
    network.order(cut(peer.pid, start_ticks(peer.pid) or 0), 0)
    peer.kill()
    peer.wait()
    network.forget_dead(5)
    network.forget_dead(6)
    assert ended == [("peer_exited", 0)]


def test_a_member_that_came_later_has_its_name(network: InjectedFaults[str], monkeypatch: pytest.MonkeyPatch) -> None:
    network.order(wire.encode(Order((), (Rule("cut", "in", 13),))), 0)
    monkeypatch.setitem(NAMES, 13, "n3")
    assert [rule["peer"] for rule in network.describe(0)] == ["n3"]


def test_nonsense_is_refused_and_changes_nothing(network: InjectedFaults[str]) -> None:
    kind, content = network.order(b"\x93nonsense", 0)
    assert (kind, content[0]) == (wire.FAILED, wire.E_BAD_REQUEST)
    assert not network.faults.active


def test_rule_ends_with_its_process(network: InjectedFaults[str], peer: subprocess.Popen[bytes]) -> None:
    network.order(cut(peer.pid, start_ticks(peer.pid) or 0), 0)
    network.forget_dead(0)
    assert network.faults.is_cut(12)
    assert len(network.descriptors()) == 1
    peer.kill()
    peer.wait()
    network.forget_dead(0)
    assert not network.faults.active
    assert network.descriptors() == []


def test_rule_about_dead_process_never_holds(network: InjectedFaults[str], peer: subprocess.Popen[bytes]) -> None:
    network.order(cut(peer.pid, (start_ticks(peer.pid) or 0) + 1), 0)  # the pid is another one's by now
    assert not network.faults.active


def test_healing_lets_go_of_the_processes(network: InjectedFaults[str], peer: subprocess.Popen[bytes]) -> None:
    network.order(cut(peer.pid, start_ticks(peer.pid) or 0), 0)
    network.order(wire.encode(Order(("cut",))), 0)
    assert network.descriptors() == []
