"""Quick turns serve reads and writes, and put off the upkeep only while no client waits for it."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from tests.unit.node.scripted import META0, A, B, EchoMachine, ScriptedCore, effects, result
from zcluster.base import wire
from zcluster.base.types import MS, NEVER
from zcluster.node.duty import LeaderDuty, Stage
from zcluster.node.gathering import SMALL_FRAME_BYTES, Gathering, GatheringLimits
from zcluster.node.replica import QUICK_FOR, Replica
from zcluster.node.snapshots import CheckpointPolicy

READ = wire.encode([wire.LINEARIZABLE, 0, ["key"]])


class Duty(LeaderDuty):
    """Notes the times of its turns."""

    stage = Stage.LAST

    def __init__(self):
        super().__init__(SimpleNamespace(name="kv", files=SimpleNamespace(changed=False)))
        self.turns, self.due, self.has_waiters = [], NEVER, False

    def next_deadline(self):
        return self.due

    def turn(self, replica):
        self.turns.append(replica.now)

    def awaits_entries(self):
        return self.has_waiters

    def step_down(self):
        return ()


def leader(duty, applied=META0):
    core, policy = ScriptedCore(), CheckpointPolicy(checkpoint_bytes=1 << 30, checkpoint_interval=0)
    options = {"cluster_id": "c", "applied": applied, "now": 0, "verify_death": lambda *_: False}
    machine = EchoMachine()
    machine.services[duty.service.name] = duty.service
    replica = Replica(core, machine, policy, duties=[duty], quick_for=QUICK_FOR, **options)
    effects(replica)
    return replica, core


def write(replica, core, now):
    replica.client_message(A, wire.WRITE, 1, b"x", now)
    effects(replica, now)
    core.commit(b"x")
    assert effects(replica, now)["replies"] == [result(A, 1, b"X")]


def test_writes_are_answered_at_once_and_the_upkeep_follows_in_time():
    replica, core = leader(duty := Duty())
    write(replica, core, MS)
    assert duty.turns == [0]
    assert replica.next_deadline() == QUICK_FOR
    effects(replica, QUICK_FOR)
    assert duty.turns == [0, QUICK_FOR]
    assert replica.next_deadline() == NEVER, "an idle node does not wake up"


def test_a_leader_is_idle_only_without_a_write_in_flight():
    replica, core = leader(Duty())
    assert replica.is_idle_leader
    replica.client_message(A, wire.WRITE, 1, b"x", QUICK_FOR)
    effects(replica, QUICK_FOR)
    assert not replica.is_idle_leader
    core.commit(b"x")
    effects(replica, 2 * QUICK_FOR)
    assert replica.is_idle_leader


def test_a_watcher_gets_its_turn_with_the_entry():
    replica, core = leader(duty := Duty())
    duty.has_waiters = True
    write(replica, core, MS)
    assert duty.turns == [0, MS]
    assert replica.quick_until == QUICK_FOR, "watchers must not put off the whole turn for ever"


def test_quick_turns_end_at_a_dutys_deadline():
    duty = Duty()
    duty.due = 2 * MS
    replica, core = leader(duty)
    write(replica, core, MS)
    assert replica.next_deadline() == 2 * MS


def test_no_turn_is_quick_while_a_duty_holds_the_writes():
    duty = Duty()
    duty.holds_writes = True
    assert leader(duty)[0].quick_until == 0


def test_a_new_leader_is_announced_at_once():
    replica, core = leader(Duty())
    core.is_leader, core.leader, core.term = False, 2, 4
    assert effects(replica, MS)["announce"] == (2, 4)


@pytest.mark.parametrize(("index", "is_direct"), [(0, True), (1, False), (None, False)])
def test_only_a_read_whose_index_is_known_and_applied_needs_no_turn(index, is_direct):
    replica, core = leader(Duty())
    core.read_index = lambda now, lease: index
    assert replica.client_messages([(A, wire.READ, 1, READ)], MS) != is_direct
    assert bool(replica.take_replies()) == is_direct


@pytest.mark.parametrize("ending", ["commit", "time", "size"])
def test_small_frames_wait_for_the_entry_in_flight(ending):
    replica, core = leader(Duty())
    replica.gathering = Gathering()
    for client in (A, B):
        replica.client_message(client, wire.WRITE, 1, client, 0)
        effects(replica)
    assert core.told == [("propose", 1, [A])]
    now = 0
    if ending == "commit":
        core.commit(A)
        effects(replica)
        assert replica.next_deadline() == 0
    elif ending == "time":
        effects(replica, QUICK_FOR)
        now = replica.next_deadline()
        assert now == GatheringLimits().follow_for
    else:
        replica.client_message(A, wire.WRITE, 2, bytes(2 * SMALL_FRAME_BYTES), 0)
    effects(replica, now)
    assert core.told[1][2][0] == B
