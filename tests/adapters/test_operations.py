"""No part that interprets the store's operations can forget a row of their table. These tests need no server."""

from __future__ import annotations

import pytest

from tests.adapters.conftest import require
from zcluster.adapters.postgres import batches
from zcluster.base import wire
from zcluster.errors import NotSupported
from zcluster.machines.kv.operations import OPERATIONS
from zcluster.sim.checkers import applied
from zcluster.testing import recording

BY_LEADER = {code for code, row in OPERATIONS.rows.items() if row.by_leader}


def handled_by_postgres() -> set[int]:
    require("postgres")
    from zcluster.adapters.postgres.requests import LONE_READS

    ops = [(code, "key", None, 1) for code in OPERATIONS.rows if code != wire.OP_TRANSACT]
    batch = batches.Batch(batches.Needs(ops), [], 0, 0)
    return {*batch._handlers, *LONE_READS}


def handled_by_etcd() -> set[int]:
    require("etcd")
    from zcluster.adapters.etcd import calls

    in_read_steps = wire.OP_SCAN, wire.OP_TTL
    return {*calls._SINGLE, *in_read_steps}


def handled_by_recorder() -> set[int]:
    translated = wire.OP_LIST, wire.OP_SCAN, wire.OP_TRANSACT, wire.OP_RENEW
    return {*recording._KINDS, *recording._PREFIX_KINDS, *translated}


def handled_by_model() -> set[int]:
    return {*applied._EXECUTE, *applied.READS, *applied.LEADER_OPS}


UNSUPPORTED = {
    handled_by_postgres: BY_LEADER,
    handled_by_etcd: BY_LEADER,
    handled_by_recorder: BY_LEADER | {wire.OP_GRANT, wire.OP_REVOKE, wire.OP_TTL},
    handled_by_model: set(),
}


@pytest.mark.parametrize("handled", UNSUPPORTED)
def test_each_operation_is_handled_or_listed_as_unsupported(handled):
    assert OPERATIONS.rows.keys() - handled() == UNSUPPORTED[handled]


def test_postgres_refuses_only_the_operation_whose_rows_it_has_not_loaded(monkeypatch):
    monkeypatch.setattr(batches, "_READ_A_KEY", batches._READ_A_KEY - {wire.OP_DELETE})
    delete = wire.OP_DELETE, "key"
    ops = [delete, (wire.OP_TRANSACT, wire.encode([[], [delete], []])), (wire.OP_INCREMENT, "other", 1)]
    alone, in_transaction, other = batches.Batch(batches.Needs(ops), [], 0, 0).run(ops)
    assert alone[0] == in_transaction[0] == wire.E_BAD_REQUEST
    assert other == 1


def test_etcd_does_not_take_an_unknown_step_of_a_transaction_for_an_increment():
    require("etcd")
    from zcluster.adapters.etcd import calls

    with pytest.raises(NotSupported):
        calls._compute({"key": calls._Entry(b"1", 1)}, (wire.OP_TTL, "key", 1))
