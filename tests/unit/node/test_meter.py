"""A node counts each request once and only the operations that it served, and its counters never decrease."""

from __future__ import annotations

from typing import Any

from zcluster.base import wire
from zcluster.base.types import MS
from zcluster.machines.host import ClusterMachine
from zcluster.node import meter
from zcluster.node.meter import Meter

READ = wire.encode([wire.EVENTUAL, 0, []])


def new_machine() -> ClusterMachine:
    return ClusterMachine(key_bytes_max=64, value_bytes_max=1024, sessions_max=16)


def apply(machine: ClusterMachine, *ops: list[Any]) -> None:
    """In a session of its own."""
    (answer,) = machine.apply(machine.index + 1, 1, [wire.encode([machine.index + 7, 0, 0, [[wire.OP_REGISTER]]])])
    machine.apply(machine.index + 1, 1, [wire.encode([wire.decode(answer)[0], 1, 1, list(ops)])])


def reply(client: bytes, request: int, kind: int = wire.RESULT) -> tuple[bytes, bytes, bytes]:
    return client, wire.pack_head(kind, request), b""


def count(found: dict[str, Any], request: str) -> int:
    return int(sum(found["requests"][request]["counts"]))


def test_time_from_request_to_answer_by_kind() -> None:
    found = Meter()
    found.asked([(b"a", wire.WRITE, 1, b""), (b"b", wire.READ, 1, READ), (b"c", wire.WATCH, 1, b"")], 10 * MS)
    found.answered([reply(b"a", 1), reply(b"c", 1)], 13 * MS)
    found.answered([reply(b"b", 1), reply(b"b", 1)], 14 * MS)
    told = found.describe(new_machine())
    assert (count(told, "write"), count(told, "read_eventual"), count(told, "read")) == (1, 1, 0)
    assert told["requests"]["write"]["sum_ns"] == 3 * MS


def test_refusals_are_no_answers() -> None:
    found = Meter()
    found.asked([(b"a", wire.WRITE, 1, b""), (b"a", wire.READ, 2, b"")], 0)
    found.answered([reply(b"a", 1, wire.NOT_LEADER), reply(b"a", 2, wire.FAILED)], MS)
    told = found.describe(new_machine())
    assert count(told, "write") == 0
    assert told["refused"] == {"not_leader": 1, "busy": 0, "failed": 0}  # nonsense is of no kind


def test_requests_without_an_answer_take_no_room_for_ever() -> None:
    found = Meter()
    for number in range(meter.ASKED_MAX + 10):
        found.asked([(b"a", wire.WRITE, number, b"")], 0)
    assert len(found._asked) < meter.ASKED_MAX


def test_operations_are_counted_by_the_node_that_leads() -> None:
    """Every node applies them; and a restarted one those of its log."""
    found, machine = Meter(), new_machine()
    apply(machine, [wire.OP_PUT, "k", b"0"])
    found.leads(True, machine)
    apply(machine, [wire.OP_PUT, "k", b"1"], [wire.OP_INCREMENT, "k", 1], [99], [wire.OP_PUT, "j", b"1"])
    assert found.describe(machine)["operations"]["put"] == 2
    apply(machine, [wire.OP_PUT, "k", b"2"])
    found.leads(False, machine)
    apply(machine, [wire.OP_PUT, "k", b"3"])
    machine.query([[wire.OP_GET, "k"], [wire.OP_GET, "k"]])
    assert found.describe(machine)["operations"] == {"put": 3, "get": 2}


def test_counts_do_not_fall_when_a_checkpoint_replaces_the_machine() -> None:
    found, machine = Meter(), new_machine()
    machine.query([[wire.OP_GET, "k"]] * 3)
    assert found.describe(machine)["operations"] == {"get": 3}
    other = new_machine()
    other.query([[wire.OP_GET, "k"]])
    assert found.describe(other)["operations"] == {"get": 4}


def test_keep_alive_is_timed_apart_from_writes() -> None:
    found = Meter()
    found.asked([(b"a", wire.KEEP_ALIVE, 1, b"")], 10 * MS)
    found.answered([reply(b"a", 1)], 13 * MS)
    told = found.describe(new_machine())
    assert (count(told, "keep_alive"), told["requests"]["keep_alive"]["sum_ns"], count(told, "write")) == (1, 3 * MS, 0)
