"""A jump of the revision keeps the history and records its gap, also through checkpoints."""

from __future__ import annotations

from random import Random

import pytest

from zcluster.base import wire
from zcluster.config import make_settings
from zcluster.machines.kv.history import GAPS_MAX, REVISION_BYTES
from zcluster.node.features import machine_for

SETTINGS = make_settings(history_changes=1000)


def new_machine(version=wire.VERSION):
    machine = machine_for(SETTINGS)
    machine.upgrade(version)
    return machine


def jump(machine, *arguments):
    (answer,) = machine.apply(machine.index + 1, 0, [wire.leader_frame([[wire.OP_JUMP, *arguments]])])
    return wire.decode(answer)


def reloaded(machine):
    copy = machine_for(SETTINGS)
    copy.restore(machine.capture().chunks())
    assert copy.state_hash() == machine.state_hash()
    return copy


@pytest.mark.parametrize("seed", range(4))
def test_history_has_every_recent_change_and_no_lost_revision(seed):
    draw, machine = Random(seed), new_machine()
    changes, values, reached = [], {}, {0}
    for term in range(1, 40):
        if draw.random() < 0.6:
            jump(machine, term, machine.kv.revision + draw.choice((1, 2, 30)))
            reached.add(machine.kv.revision)
        puts = [[wire.OP_PUT, f"k{draw.randrange(5)}", draw.randbytes(4)] for _ in range(draw.choice((0, 3, 120)))]
        for (_, key, value), revision in zip(puts, machine.kv.apply(puts), strict=True):
            changes.append((revision, key, value, values.get(key, b"")))
            values[key] = value
            reached.add(revision)
        if draw.random() < 0.3:
            machine = reloaded(machine)
        history = machine.kv.changes
        assert list(history.recent(history.first)) == [change[:3] for change in changes if change[0] > history.first]
        assert min(len(changes), 600) <= history.change_count <= 1400
    replaced = {number: old for block in history.blocks(0) for number, *_, old in block.records(0)}
    assert [replaced[change[0]][REVISION_BYTES:] for change in changes[-300:]] == [each[3] for each in changes[-300:]]
    assert {revision for revision in range(machine.kv.revision + 1) if not history.is_lost(revision)} == reached


def test_checkpoint_keeps_the_start_of_a_history_that_has_only_jumps():
    machine = new_machine()
    jump(machine, 2, 100)
    jump(machine, 3, 200)
    store = reloaded(machine).kv
    assert (store.changes.first, store.revision, store.jump_term) == (0, 200, 3)


def test_jump_never_lowers_the_revision():
    machine = new_machine()
    jump(machine, 2, 100)
    jump(machine, 3, 50)
    assert machine.kv.revision == 101


def test_oldest_gaps_are_joined_and_stay_lost():
    machine = new_machine()
    for term in range(1, GAPS_MAX + 3):
        jump(machine, term, 10 * term)
    history = machine.kv.changes
    assert len(history.gaps) == GAPS_MAX
    assert [revision for revision in range(51) if not history.is_lost(revision)] == [0, 30, 40, 50]


@pytest.mark.parametrize(
    ("version", "arguments"),
    [(8, (2, 100)), (9, (2,)), (9, (2, "100")), (9, (-1, 100)), (9, (2, 1 << 63)), (9, (True, 100))],
)
def test_jump_is_refused_in_an_older_version_and_with_wrong_arguments(version, arguments):
    machine = new_machine(version)
    assert jump(machine, *arguments)["code"] == wire.E_BAD_REQUEST
    assert machine.kv.revision == 0


def test_restored_cluster_counts_its_own_terms():
    machine = new_machine()
    jump(machine, 70, 100)
    machine.start_new_cluster("restored")
    assert machine.kv.jump_term == 0
