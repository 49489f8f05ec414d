"""A second service beside the store: routing, exactly-once, cluster versions and checkpoints."""

from __future__ import annotations

from typing import Any

import pytest

from tests.integration.services.tally import ADD, RING, TOTAL, Tally
from zcluster.base import wire
from zcluster.errors import FormatTooNew
from zcluster.machines.host import ClusterMachine
from zcluster.machines.kv.state import StateLimits
from zcluster.machines.service import Service

SESSION = 1 << 32 | 7


def new_machine(*others: Service, version: int = 4) -> ClusterMachine:
    machine = ClusterMachine(64, 1024, 10, StateLimits(delete_slice=2), others)
    machine.upgrade(version)
    machine.apply(1, 0, [wire.encode([7, 0, 0, [[wire.OP_REGISTER]]])])
    return machine


def write(machine: ClusterMachine, frame_id: int, *ops: list[Any]) -> Any:
    return wire.decode(machine.apply(frame_id + 1, 0, [wire.encode([SESSION, frame_id, 0, ops])])[0])


def read(machine: ClusterMachine, *ops: list[Any]) -> Any:
    return wire.decode(machine.query(list(ops)))


def test_frame_for_two_services_is_answered_in_order_and_applied_once() -> None:
    machine = new_machine(Tally())
    ops = [ADD.code, "n", 5], [wire.OP_PUT, "k", b"v"], [ADD.code, "n", 2], [wire.OP_GET, "k"]
    assert write(machine, 1, *ops) == write(machine, 1, *ops) == [5, 1, 7, b"v"]
    assert read(machine, [wire.OP_GET, "k"], [TOTAL.code, "n"]) == [b"v", 7]
    assert machine.figures().applied[ADD.code] == 2


def test_write_in_a_read_and_malformed_operations_are_refused() -> None:
    results = read(new_machine(Tally()), [ADD.code, "n", 5], [], [[ADD.code]], [109])
    assert [code for code, _ in results] == [wire.E_BAD_REQUEST] * 4


def test_only_leader_operations_need_no_session() -> None:
    machine = new_machine(Tally())
    assert write(machine, 0, [RING.code, 1]) == [None]
    assert write(machine, 0, [ADD.code, "n", 1])["code"] == wire.E_BAD_REQUEST


def test_long_operation_does_not_repeat_another_services_part_of_its_frame() -> None:
    machine = new_machine(Tally())
    write(machine, 1, *([wire.OP_PUT, f"k{number}", b""] for number in range(5)))
    assert write(machine, 2, [ADD.code, "n", 1], [wire.OP_DELETE_PREFIX, "k"]) == [1, 5]


def test_transaction_takes_only_the_operations_that_a_service_allows() -> None:
    machine = new_machine(Tally())
    steps = [[wire.OP_PUT, "k", b"v"], [ADD.code, "n", 1]]
    ((code, _),) = write(machine, 1, [wire.OP_TRANSACT, wire.encode([[], steps, []])])
    assert (code, read(machine, [wire.OP_GET, "k"], [TOTAL.code, "n"])) == (wire.E_BAD_REQUEST, [None, 0])


def test_service_leaves_no_trace_before_its_cluster_version() -> None:
    newer, older = new_machine(Tally(), version=3), new_machine(version=3)
    assert write(newer, 1, [ADD.code, "n", 1]) == write(older, 1, [ADD.code, "n", 1])
    assert newer.state_hash() == older.state_hash()
    assert list(newer.capture().chunks()) == list(older.capture().chunks())
    newer.restore(older.capture().chunks())
    newer.upgrade(4)
    assert write(newer, 2, [ADD.code, "n", 1]) == [1]


def test_state_of_a_service_is_in_checkpoint_hash_and_digest() -> None:
    machine, copy = new_machine(Tally()), new_machine(Tally())
    write(machine, 1, [ADD.code, "n", 5])
    copy.restore(machine.capture().chunks())
    assert read(copy, [TOTAL.code, "n"]) == [5]
    assert copy.state_hash() == machine.state_hash()
    copy.services["tally"].apply([[ADD.code, "n", 1]])
    assert copy.state_hash() != machine.state_hash()
    assert list(copy.capture().digest())[-1] != list(machine.capture().digest())[-1]


def test_checkpoint_of_a_missing_service_is_refused_and_changes_nothing() -> None:
    machine = new_machine()
    write(machine, 1, [wire.OP_PUT, "k", b"v"])
    before = machine.state_hash()
    with pytest.raises(FormatTooNew, match="service 'tally'"):
        machine.restore(new_machine(Tally()).capture().chunks())
    assert machine.state_hash() == before


def test_service_cannot_be_registered_twice() -> None:
    with pytest.raises(ValueError, match="twice"):
        new_machine(Tally(), Tally())
