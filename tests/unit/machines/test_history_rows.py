"""The history in checkpoints: replaced values come back whole, and are not written twice."""

from __future__ import annotations

from random import Random

import pytest

from zcluster.base import wire
from zcluster.machines.kv.history import ChangeHistory
from zcluster.machines.kv.state import StateLimits
from zcluster.machines.kv.store import KvStore


def records(history):
    return [record for block in history.blocks(history.first) for record in block.records(history.first)]


def reloaded(history):
    copy = ChangeHistory(changes_max=history.changes_max)
    for row in history.capture(wire.VERSION):
        copy.load(wire.decode(wire.encode(row)))
    return copy


@pytest.mark.parametrize("changes_max", [40, 100_000])
def test_replaced_values_survive_a_checkpoint(changes_max):
    store, draw = KvStore(64, 1024, StateLimits(history_changes=changes_max)), Random(1)
    store.set_version(wire.VERSION)
    for _ in range(2_500):
        key = f"k{draw.randrange(30)}"
        store.apply([[wire.OP_DELETE, key] if draw.random() < 0.2 else [wire.OP_PUT, key, draw.randbytes(3)[1:]]])
    assert records(reloaded(store.changes)) == records(store.changes)


def test_overwritten_values_are_written_once():
    store = KvStore(64, 1024)
    store.set_version(wire.VERSION)
    for _ in range(100):
        store.apply([[wire.OP_PUT, "k", bytes(1000)]])
    assert len(wire.encode(list(store.changes.capture(wire.VERSION)))) < 110 * 1000


def test_replaced_value_whose_change_has_left_the_history_is_unknown():
    history = ChangeHistory()
    history.load([5, "k", b"sixth", "k", b"seventh", [3, 6]])
    assert [replaced for *_, replaced in records(history)] == [None, b"sixth"]
