"""A plain object becomes a machine that can be measured, compared with other replicas, and restored."""

from __future__ import annotations

import pytest

from zcluster.base import wire
from zcluster.errors import FormatTooNew
from zcluster.machines.api import Figures
from zcluster.machines.plain import PlainMachine


class Total:
    def __init__(self):
        self.total = 0

    def apply(self, op):
        self.total += op[0]

    def query(self, op):
        return self.total

    def dump(self):
        return self.total

    def load(self, state):
        self.total = state


def after_adding(number):
    machine = PlainMachine(Total)
    (body,) = machine.apply(1, 0, [wire.encode([7, 0, 0, [[wire.OP_REGISTER]]])])
    machine.apply(2, 0, [wire.encode([*wire.decode(body), 1, 1, [[number]]])])
    return machine


def test_figures_count_the_sessions():
    assert after_adding(5).figures() == Figures({}, {}, 0, 1)


def test_digest_tells_states_apart_and_survives_a_restore():
    restored = PlainMachine(Total)
    restored.restore(after_adding(5).capture().chunks())
    five, six, again = (
        list(machine.capture().digest())[-1] for machine in (after_adding(5), after_adding(6), restored)
    )
    assert five == again != six


def test_snapshot_of_a_newer_version_is_refused_and_changes_nothing():
    header, *rest = after_adding(5).capture().chunks()
    machine = after_adding(6)
    with pytest.raises(FormatTooNew, match="upgrade it"):
        machine.restore(iter([wire.encode([wire.VERSION + 1, *wire.decode(header)[1:]]), *rest]))
    assert machine.state_hash() == after_adding(6).state_hash()
