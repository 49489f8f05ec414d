"""A leader waits for more frames only while that pays, and never for long."""

from __future__ import annotations

import os
import time
from contextlib import closing
from pathlib import Path

import pytest

from tests.unit.node.scripted import META0, A, B, ScriptedCore, effects, make, refusal
from zcluster.base import wire
from zcluster.base.types import MS, NEVER, Configuration, SnapshotMeta
from zcluster.node.gathering import GATHERED_BYTES_MAX, SLOW_SYNC, Gathering, GatheringLimits
from zcluster.node.replica import Replica
from zcluster.node.requests import IN_FLIGHT_MAX
from zcluster.node.poller import Poller
from zcluster.platform import Wakeup
from zcluster.platform.run_queue import RunQueue

LIMITS = GatheringLimits()
CROWD = [b"caller-%d" % number for number in range(40)]


def after_answers(callers: list[bytes] = CROWD, run_queue: int = 100) -> Gathering:
    gathering = Gathering(lambda: run_queue)
    gathering.answered([(caller, 1) for caller in callers], 0)
    return gathering


def leader_with_a_frame(applied: SnapshotMeta) -> tuple[Replica, ScriptedCore]:
    """Return a leader that has answered a crowd at time 0, and then got a frame of A."""
    replica, core, _ = make(applied=applied)
    replica.gathering = Gathering(lambda: 100)
    for caller in CROWD:
        replica.client_message(caller, wire.WRITE, 1, caller, 0)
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
    assert replica.next_deadline() == LIMITS.pause
    return replica, core


def test_frame_waits_for_a_crowd_that_lacks_processors() -> None:
    assert after_answers().holds(1, 100, 0)


def test_frame_does_not_wait_while_processors_are_free() -> None:
    assert not after_answers(run_queue=1).holds(1, 100, 0)


def test_frame_does_not_wait_for_a_few_clients_with_many_frames() -> None:
    assert not after_answers(CROWD[:3] * 10).holds(1, 100, 0)


def test_frame_does_not_wait_for_callers_that_stay_away() -> None:
    assert not after_answers().holds(1, 100, LIMITS.due_for)


@pytest.mark.parametrize(("frames", "size_bytes"), [(5 * len(CROWD), 100), (1, GATHERED_BYTES_MAX)])
def test_large_entry_does_not_wait(frames: int, size_bytes: int) -> None:
    assert not after_answers().holds(frames, size_bytes, 0)


def test_frame_does_not_wait_after_a_slow_sync() -> None:
    gathering = after_answers()
    gathering.last_sync = SLOW_SYNC
    assert not gathering.holds(1, 100, 0)


def test_pause_without_a_frame_ends_the_wait_for_good() -> None:
    gathering = after_answers()
    assert gathering.holds(1, 100, 0)
    assert gathering.holds(1, 100, LIMITS.pause - 1)
    assert not gathering.holds(1, 100, LIMITS.pause)
    assert not gathering.holds(2, 200, LIMITS.pause)


def test_trickle_of_frames_waits_no_longer_than_the_bound() -> None:
    gathering = after_answers()
    now, frames = 0, 1
    while gathering.holds(frames, 100, now):
        now = gathering.pause_ends
        frames += 1
    assert now == LIMITS.wait_max
    assert gathering.pause_ends == NEVER


def test_gathered_frames_share_an_entry_once_the_crowd_is_back() -> None:
    replica, core = holding_leader()
    for caller in CROWD:
        replica.client_message(caller, wire.WRITE, 2, caller, 1)
    effects(replica, LIMITS.pause)
    assert core.told == [("propose", 2, [b"held", *CROWD])]


def test_single_node_does_not_gather() -> None:
    _, core = leader_with_a_frame(SnapshotMeta(0, 0, Configuration((1,))))
    assert core.told == [("propose", 2, [b"held"])]


def test_deposed_leader_redirects_held_frames_at_once() -> None:
    replica, core = holding_leader()
    core.is_leader, core.leader, core.term = False, 2, 4
    assert effects(replica, 1)["replies"] == [refusal(A, 1, 2, 4)]
    assert replica.next_deadline() == NEVER


def test_stopping_cluster_refuses_held_frames() -> None:
    replica, core = holding_leader()
    replica.refuses_writes = True
    [(client, head, _)] = effects(replica, LIMITS.pause)["replies"]
    assert (client, head) == (A, wire.pack_head(wire.BUSY, 1))
    assert core.told == []


def test_frames_behind_a_slow_disk_leave_no_deadline_in_the_past() -> None:
    replica, core = holding_leader()
    core.last_index += IN_FLIGHT_MAX
    effects(replica, LIMITS.pause)
    replica.client_message(B, wire.WRITE, 1, b"behind", LIMITS.pause)
    effects(replica, LIMITS.pause)
    effects(replica, 2 * LIMITS.pause)
    now = 2 * LIMITS.pause
    while (due := replica.next_deadline()) < NEVER:
        assert now < due <= LIMITS.pause + LIMITS.follow_for + LIMITS.wait_max
        effects(replica, now := due)
    assert len(core.told) == 1


def test_input_does_not_end_a_pause_of_the_loop() -> None:
    with closing(Wakeup()) as wakeup, closing(Poller(lambda: ([], [wakeup.fd]))) as poller:
        wakeup.set()
        due = time.monotonic_ns() + 20 * MS
        ready, _ = poller.poll(due, pause=True)
        assert time.monotonic_ns() >= due
        assert wakeup.fd in ready


def test_run_queue_follows_its_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "cpu_count", lambda: 4)
    path = tmp_path / "loadavg"
    assert RunQueue(str(path)).length() == 0
    path.touch()
    with closing(RunQueue(str(path))) as run_queue:
        for content, length in [("0.2 0.1 0.1 14/80 112\n", 10), ("9 9 9 2/80 112\n", 0), ("", 0), ("a b c d", 0)]:
            path.write_text(content)
            assert run_queue.length() == length
