"""A leader waits for more frames only while that pays, and never for long."""

from __future__ import annotations

import time
from contextlib import closing

import pytest

from tests.unit.node.scripted import META0, A, B, ScriptedCore, effects, make, refusal
from zcluster.base import wire
from zcluster.base.types import MS, NEVER, Configuration, SnapshotMeta
from zcluster.host.platform import Wakeup
from zcluster.node.gathering import CLIENTS_MAX, GATHERED_BYTES_MAX, Gathering, GatheringLimits
from zcluster.node.poller import Poller
from zcluster.node.replica import Replica
from zcluster.node.requests import IN_FLIGHT_MAX

LIMITS = GatheringLimits()
CROWD = [b"caller-%d" % number for number in range(40)]
FEW = CROWD[:3]


def after_answers(callers: list[bytes], back_after: int = 0, writes: bool = True) -> Gathering:
    """Return the state after two entries of the same callers. The second took 1 ms, and was answered at 10 ms."""
    gathering = Gathering()
    waiters = [(caller, 1) for caller in callers]
    gathering.answered(waiters, 0)
    for caller in callers:
        gathering.returned(caller, back_after, writes)
    gathering.proposed(9 * MS)
    gathering.answered(waiters, 10 * MS)
    return gathering


def leader_with_a_frame(applied: SnapshotMeta) -> tuple[Replica, ScriptedCore]:
    """Return a leader that has answered a crowd twice at time 0, and then got a frame of A."""
    replica, core, _ = make(applied=applied)
    replica.gather_by(Gathering())
    for request in (0, 1):
        for caller in CROWD:
            replica.client_message(caller, wire.WRITE, request, caller, 0)
        effects(replica)
        core.commit(*CROWD)
        effects(replica)
    core.told.clear()
    replica.client_message(A, wire.WRITE, 1, b"held", 0)
    effects(replica)
    return replica, core


def holding_leader() -> tuple[Replica, ScriptedCore]:
    replica, core = leader_with_a_frame(META0)
    assert core.told == []
    assert replica.next_deadline() == LIMITS.pause_max
    return replica, core


def test_frame_waits_until_the_last_busy_writer_is_back() -> None:
    gathering = after_answers(FEW)
    held = []
    for frames, caller in enumerate(FEW, 1):
        gathering.returned(caller, 10 * MS, True)
        held.append(gathering.holds(False, frames, 100, 10 * MS))
        assert not gathering.is_pausing
    assert held == [True, True, False]


def test_single_writer_never_waits() -> None:
    gathering = after_answers([A])
    gathering.returned(A, 10 * MS, True)
    assert not gathering.holds(False, 1, 100, 10 * MS)


@pytest.mark.parametrize("habit", [{"back_after": 8 * MS}, {"writes": False}])
def test_frame_does_not_wait_for_callers_that_sleep_or_read(habit: dict) -> None:
    assert not after_answers(CROWD, **habit).holds(False, 1, 100, 10 * MS)


@pytest.mark.parametrize(
    ("callers", "frames", "size_bytes"), [(CROWD, 5 * len(CROWD), 100), (CROWD, 1, GATHERED_BYTES_MAX), (FEW, 1, 4096)]
)
def test_large_entry_does_not_wait(callers: list[bytes], frames: int, size_bytes: int) -> None:
    assert not after_answers(callers).holds(False, frames, size_bytes, 10 * MS)


@pytest.mark.parametrize(("callers", "bound"), [(FEW, MS + 3 * LIMITS.wait_per_writer), (CROWD, LIMITS.wait_max)])
def test_wait_for_writers_that_stay_away_is_bounded(callers: list[bytes], bound: int) -> None:
    gathering, now = after_answers(callers), 10 * MS
    while gathering.holds(False, 1, 100, now):
        assert gathering.due > now
        now = gathering.due
    assert (now, gathering.due, gathering.is_pausing) == (10 * MS + bound, NEVER, False)


def test_gathered_frames_share_an_entry_once_the_crowd_is_back() -> None:
    replica, core = holding_leader()
    for caller in CROWD:
        replica.client_message(caller, wire.WRITE, 2, caller, 1)
    effects(replica, LIMITS.pause_max)
    assert core.told == [("propose", 3, [b"held", *CROWD])]


def test_single_node_does_not_gather() -> None:
    _, core = leader_with_a_frame(SnapshotMeta(0, 0, Configuration((1,))))
    assert core.told == [("propose", 3, [b"held"])]


def test_deposed_leader_redirects_held_frames_at_once() -> None:
    replica, core = holding_leader()
    core.is_leader, core.leader, core.term = False, 2, 4
    assert effects(replica, 1)["replies"] == [refusal(A, 1, 2, 4)]
    assert replica.next_deadline() == NEVER


def test_stopping_cluster_refuses_held_frames() -> None:
    replica, core = holding_leader()
    replica.refuse_writes(True)
    [(client, head, _)] = effects(replica, LIMITS.pause_max)["replies"]
    assert (client, head) == (A, wire.pack_head(wire.BUSY, 1))
    assert core.told == []


def test_frames_behind_a_slow_disk_leave_no_deadline_in_the_past() -> None:
    replica, core = holding_leader()
    core.last_index += IN_FLIGHT_MAX
    effects(replica, LIMITS.wait_max)
    replica.client_message(B, wire.WRITE, 1, b"behind", LIMITS.wait_max)
    effects(replica, LIMITS.wait_max)
    effects(replica, 2 * LIMITS.wait_max)
    now = 2 * LIMITS.wait_max
    while (due := replica.next_deadline()) < NEVER:
        assert now < due <= LIMITS.wait_max + LIMITS.follow_for + LIMITS.wait_max
        effects(replica, now := due)
    assert len(core.told) == 1


def test_input_does_not_end_a_pause_of_the_loop() -> None:
    with closing(Wakeup()) as wakeup, closing(Poller(lambda: ([], [wakeup.fd]))) as poller:
        wakeup.set()
        due = time.monotonic_ns() + 20 * MS
        ready, _ = poller.poll(due, pause=True)
        assert time.monotonic_ns() >= due
        assert wakeup.fd in ready


def test_clients_that_never_return_are_forgotten() -> None:
    gathering = Gathering()
    gathering.answered([(b"%d" % number, 1) for number in range(CLIENTS_MAX + 1)], 0)
    gathering.answered([(A, 1)], MS)
    assert list(gathering._prompt_until) == [A]
