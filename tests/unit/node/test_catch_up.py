"""A leader names the followers that answer but stand still, and no others."""

from __future__ import annotations

import pytest

from tests.crash.stream_cluster import StreamCluster
from zcluster.base import wire
from zcluster.base.types import SECOND
from zcluster.node.catch_up import CatchUpWatch
from zcluster.sim.world.process import core_of


class Watched:
    """A leader, and a follower whose progress the test sets. It begins 30 entries behind."""

    def __init__(self, engine: str) -> None:
        cluster = StreamCluster(engine).start()
        self.follower = cluster.followers[0]
        cluster.cluster.crash(self.follower)
        for _ in range(30):
            cluster.run(wire.OP_PUT, "k", b"v")
        life = cluster.life(cluster.leader)
        leadership = core_of(life).leadership
        assert leadership is not None
        self.progress = leadership.progress[self.follower]
        self.watch = CatchUpWatch(life.replica)
        self.now = cluster.world.now

    def is_stuck_after(self, seconds: int, *, answers: bool = True, fails: bool = False) -> bool:
        for _ in range(seconds):
            self.now += SECOND
            if answers:
                self.progress.active_at = self.now
            self.watch.sample(self.now)
            if fails:
                self.watch.transfer_failed(self.follower, self.now)
        return [stuck["replica_id"] for stuck in self.watch.describe(self.now)] == [self.follower]


@pytest.fixture(params=["raft", "paxos"])
def watched(request: pytest.FixtureRequest) -> Watched:
    return Watched(request.param)


def test_follower_is_stuck_until_it_makes_progress(watched: Watched) -> None:
    assert watched.is_stuck_after(11)
    for _ in range(5):
        watched.progress.match_index += 1
        assert not watched.is_stuck_after(9)


def test_time_of_silence_does_not_count(watched: Watched) -> None:
    assert not watched.is_stuck_after(60, answers=False)
    assert not watched.is_stuck_after(5)


def test_long_transfer_is_no_alarm_but_failing_ones_are(watched: Watched) -> None:
    watched.progress.become_snapshot(20, watched.now)
    assert not watched.is_stuck_after(4, fails=True)
    assert not watched.is_stuck_after(60)
    assert watched.is_stuck_after(11, fails=True)
