"""A replica reports leader changes, the length of each outage, and the state of its log."""

from __future__ import annotations

import errno
import sys
import threading
from dataclasses import dataclass, field
from random import Random
from types import SimpleNamespace
from typing import Any, cast

import pytest

from zcluster.base.types import KIND_NOOP, MS, Configuration, Entry, HardState, ReplicaId
from zcluster.consensus.api import AppendRequest, CoreSettings, Recovered
from zcluster.consensus.paxos import Paxos
from zcluster.consensus.raft import Raft
from zcluster.events import EventLog
from zcluster.node import observe
from zcluster.node.histories import Contradiction
from zcluster.node.observe import EventRecorder, describe_log
from zcluster.node.replica import Replica
from zcluster.storage.writer import Completion


@dataclass
class Core:
    term: int = 1
    leader: int = 0
    role: str = "follower"
    commit_index: int = 0
    quorum_time: int = 0
    repair: bool = False

    @property
    def is_leader(self) -> bool:
        return self.leader == 2

    def status(self) -> Any:
        return SimpleNamespace(role=self.role, last_index=7, repair=self.repair)


@dataclass
class Told:
    """Node n2 (replica 2) with a core that the test turns; what it tells is kept."""

    core: Core = field(default_factory=Core)
    before: tuple[str, int | None] | None = None
    events: list[dict[str, Any]] = field(default_factory=list)
    leads: list[bool] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.replica = SimpleNamespace(core=self.core, applied=SimpleNamespace(epoch=1, configuration=Configuration()))
        self.replica.histories = SimpleNamespace(contradictions={})
        log = SimpleNamespace(record=lambda event, node, **facts: self.events.append({"event": event, **facts}))
        replica = cast(Replica, self.replica)
        self.recorder = EventRecorder(
            cast(EventLog, log),
            "n2",
            ReplicaId(2),
            replica,
            lambda r: f"n{r}",
            interruption=300 * MS,
            before=self.before,
            on_lead=self.leads.append,
        )

    def turn(
        self, ms: int, completion: Completion | None = None, *, stopped_ms: int = 0, **changes: Any
    ) -> list[dict[str, Any]]:
        """Returns: what is new."""
        for name, value in changes.items():
            setattr(self.replica.applied if name in ("epoch", "configuration") else self.core, name, value)
        before = len(self.events)
        self.recorder.observe(ms * MS, completion or Completion(), stopped_ms * MS)
        return self.events[before:]


@pytest.fixture
def told() -> Told:
    """n1 leads, and serves until 100 ms."""
    made = Told()
    made.turn(0, leader=1)
    made.turn(105, quorum_time=100 * MS)
    return made


@pytest.fixture
def leading(told: Told) -> Told:
    """n2 leads term 2 and serves until 300 ms; there are three voters."""
    told.replica.applied.configuration = Configuration(voters=(ReplicaId(1), ReplicaId(2), ReplicaId(3)))
    told.turn(200, term=2, leader=2, epoch=2)
    told.turn(300, quorum_time=250 * MS)
    return told


def test_outage_lasts_from_last_service_to_first_applied(told: Told) -> None:
    told.recorder.exited(ReplicaId(1), 110 * MS)
    assert told.events[-1] == {"event": "peer_exited", "peer": "n1"}
    assert told.turn(112, term=2, leader=0, role="candidate") == [{"event": "election", "term": 2}]
    assert told.turn(115, leader=2, role="leader") == []
    assert told.turn(118, epoch=2, commit_index=8) == [
        {"event": "leader", "term": 2, "previous": "n1", "without_service_ms": 18.0, "since_exit_ms": 8.0}
    ]
    assert told.turn(119) == []


def test_follower_measures_from_confirmed_round(told: Told) -> None:
    told.turn(290, quorum_time=150 * MS)
    (event,) = told.turn(900, term=2, leader=2, epoch=2)
    assert event["without_service_ms"] == 750.0


def test_messages_after_own_pause_may_be_old(told: Told) -> None:
    told.turn(900, stopped_ms=700, commit_index=9, quorum_time=150 * MS)
    (event,) = told.turn(1000, term=2, leader=2, epoch=2)
    assert event["without_service_ms"] == 850.0


def test_a_commit_is_service_too(told: Told) -> None:
    told.turn(150, commit_index=3)
    (event,) = told.turn(170, term=2, leader=2, epoch=2)
    assert event["without_service_ms"] == 20.0


def test_leader_without_majority_does_not_serve(told: Told) -> None:
    for ms in range(150, 700, 50):
        told.turn(ms)  # its heartbeats come, with nothing new in them
    (event,) = told.turn(705, term=2, leader=2, epoch=2)
    assert event == {"event": "leader", "term": 2, "previous": "n1", "without_service_ms": 605.0}


def test_leader_that_never_served_does_not_end_outage(told: Told) -> None:
    told.turn(700, term=2, leader=2)
    assert told.turn(1400, leader=0) == [{"event": "stepped_down", "term": 2, "unserved_ms": 1300.0}]
    (event,) = told.turn(1500, term=3, leader=2, epoch=3, commit_index=9)
    assert (event["previous"], event["without_service_ms"]) == ("n2", 1400.0)


def test_commits_without_leader_are_no_service(told: Told) -> None:
    told.turn(700, term=2, leader=0)
    told.turn(800, commit_index=5)
    (event,) = told.turn(900, term=3, leader=2, epoch=3)
    assert event["without_service_ms"] == 800.0


def test_new_leader_counts_from_first_sight() -> None:
    told = Told()
    told.turn(50, leader=1)
    (event,) = told.turn(70, term=2, leader=2, epoch=2)
    assert event["without_service_ms"] == 20.0


def test_the_first_leader_measures_nothing() -> None:
    told = Told()
    assert told.turn(5, leader=2, epoch=1) == [{"event": "leader", "term": 1, "previous": None}]


def test_new_process_continues_recorded_outage() -> None:
    told = Told(before=("n3", 20 * MS))
    (event,) = told.turn(500, term=2, leader=2, epoch=2)
    assert (event["previous"], event["without_service_ms"]) == ("n3", 480.0)
    told = Told(before=("n3", None))
    assert told.turn(500, term=2, leader=2, epoch=2) == [{"event": "leader", "term": 2, "previous": "n3"}]


def test_follower_records_no_leader_events(told: Told) -> None:
    assert told.turn(200, term=2, leader=0) == []
    assert told.turn(205, leader=3) == []
    assert told.turn(900, quorum_time=880 * MS) == []


def test_same_leader_resumes_after_losing_followers(leading: Told) -> None:
    assert leading.turn(900, leader=0) == [{"event": "stepped_down", "term": 2, "unserved_ms": 600.0}]
    leading.turn(1000, term=3, role="candidate")
    (event,) = leading.turn(1010, leader=2, epoch=3)
    assert (event["previous"], event["without_service_ms"]) == ("n2", 710.0)


def test_resuming_leader_reports_time_without_service(leading: Told) -> None:
    assert leading.turn(599, quorum_time=590 * MS) == []
    assert leading.turn(1000, quorum_time=990 * MS) == [
        {"event": "leader", "term": 2, "resumed": True, "without_service_ms": 401.0}
    ]
    assert leading.turn(1100, quorum_time=1090 * MS) == []


def test_stopped_leader_reports_short_pause(leading: Told) -> None:
    assert leading.turn(480, stopped_ms=120) == []
    assert leading.turn(500, quorum_time=490 * MS) == [
        {"event": "leader", "term": 2, "resumed": True, "without_service_ms": 200.0}
    ]
    assert leading.turn(600, quorum_time=590 * MS) == []


def test_only_voter_serves_without_confirmation() -> None:
    told = Told()
    told.replica.applied.configuration = Configuration(voters=(ReplicaId(2),))
    told.turn(10, leader=2, epoch=1)
    assert told.turn(9000, commit_index=4) == []
    assert told.turn(9900, stopped_ms=700) == [
        {"event": "leader", "term": 1, "resumed": True, "without_service_ms": 700.0}
    ]


def test_only_the_leader_tells_of_members(told: Told) -> None:
    one = Configuration(voters=(ReplicaId(1), ReplicaId(2)), learners=(ReplicaId(3),))
    assert told.turn(200, configuration=one) == []
    told.turn(300, term=2, leader=2, epoch=2)
    two = Configuration(voters=(ReplicaId(1), ReplicaId(2), ReplicaId(3)))
    assert told.turn(400, configuration=two) == [{"event": "membership", "voters": ["n1", "n2", "n3"], "learners": []}]


def test_slow_syncs_are_recorded_once_a_second(told: Told) -> None:
    def sync(count: int, ms: int) -> Completion:
        return Completion(syncs=count, last_sync_ns=ms * MS)

    assert told.turn(2000, sync(1, 99)) == []
    assert told.turn(2001, sync(2, 250)) == [{"event": "slow_sync", "ms": 250}]
    assert told.turn(2002, sync(2, 250)) == []
    assert told.turn(2500, sync(3, 300)) == []
    assert told.turn(3100, sync(4, 300)) == [{"event": "slow_sync", "ms": 300}]


def test_a_repair_is_told_when_it_is_done(told: Told) -> None:
    told.core.repair = True
    told.recorder.started(4, "segment 3 at 17")
    assert told.events[-1] == {
        "event": "replica_started",
        "incarnation": 4,
        "last_index": 7,
        "damage": "segment 3 at 17",
    }
    assert told.turn(10) == []
    assert told.turn(20, repair=False) == [{"event": "repaired"}]


def test_changes_of_leader_and_time_without_service_are_counted(leading: Told) -> None:
    before = leading.recorder.metrics()
    assert (before["leader_changes"], before["unserved_ns"]) == (1, 100 * MS)
    leading.turn(900, quorum_time=890 * MS)  # the same one goes on
    found = leading.recorder.metrics()
    assert (found["leader_changes"], found["unserved_ns"]) == (1, 700 * MS)


def test_syncs_that_were_not_seen_one_by_one_count_as_the_last(told: Told) -> None:
    told.turn(200, Completion(syncs=3, last_sync_ns=2 * MS))
    assert told.recorder.metrics()["syncs"]["sum_ns"] == 6 * MS


def test_end_of_the_log_by_terms() -> None:
    core = Raft(ReplicaId(2), 1, CoreSettings(), recovered([1, 1, 2, 2, 2, 4]), Random(1), 0)
    replica = cast(Replica, SimpleNamespace(core=core))
    assert describe_log(replica, Completion(), 100) == {
        "log": {"first": 1, "last": 6, "durable": 6, "runs": [[1, 2, 1], [3, 5, 2], [6, 6, 4]]}
    }
    assert describe_log(replica, Completion(), 2)["log"]["runs"] == [[5, 5, 2], [6, 6, 4]]


def test_entry_is_not_durable_while_its_write_is_under_way() -> None:
    core = Raft(ReplicaId(2), 1, CoreSettings(), recovered([1, 1]), Random(1), 0)
    core.step(1, 1, AppendRequest(1, 2, 1, 0, (Entry(3, 1, KIND_NOOP, b""),)), 0)
    seq, replica = core.ready().write.seq, cast(Replica, SimpleNamespace(core=core))
    assert describe_log(replica, Completion(seq=seq - 1), 1)["log"]["durable"] == 2
    assert describe_log(replica, Completion(seq=seq), 1)["log"]["durable"] == 3


def test_slots_that_hold_nothing_are_left_out() -> None:
    hole = recovered([1, 1, 0, 3])
    core = Paxos(ReplicaId(2), 1, CoreSettings(), hole, Random(1), 0)
    log = describe_log(cast(Replica, SimpleNamespace(core=core)), Completion(), 100)["log"]
    assert (log["last"], log["runs"]) == (4, [[1, 2, 1], [4, 4, 3]])


def recovered(terms: list[int]) -> Recovered:
    """0: nothing at that index."""
    configuration = Configuration(voters=(ReplicaId(1), ReplicaId(2), ReplicaId(3)))
    entries = [Entry(index, term, KIND_NOOP, b"") for index, term in enumerate(terms, 1) if term]
    return Recovered(hard_state=HardState(max(terms)), entries=entries, configuration=configuration)


def test_counting_begins_at_the_leaders_own_noop_and_not_after_the_turn(told: Told) -> None:
    told.replica.applied.on_noop(1)
    told.turn(200, term=2, leader=2)
    told.replica.applied.on_noop(1)
    assert told.leads == []
    told.replica.applied.on_noop(2)
    assert told.leads == [True]


def test_each_contradiction_of_a_peer_is_one_event(told: Told) -> None:
    for ms, index in ((200, 4), (300, 9)):
        told.replica.histories.contradictions[3] = Contradiction(1, index, 0, is_committed=True)
        assert told.turn(ms) == [{"event": "history_differs", "peer": "n3", "index": index}]
        assert told.turn(ms + 1) == []


def test_log_lines_wait_for_a_stalled_disk_in_a_thread_and_all_arrive(monkeypatch: pytest.MonkeyPatch) -> None:
    written, disk_works = [], threading.Event()
    with monkeypatch.context() as patch:
        patch.setattr(sys, "stderr", SimpleNamespace(write=written.append, flush=lambda: disk_works.wait(60)))
        with observe.log_in_background():
            for number in range(100):
                observe.log("n2", str(number))
            disk_works.set()
    assert [line.split()[-1] for line in "".join(written).splitlines()] == [str(number) for number in range(100)]
    assert len(written) <= 2


def test_full_disk_does_not_stop_a_node_over_its_log(monkeypatch: pytest.MonkeyPatch) -> None:
    lines = []

    def flush() -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr(sys, "stderr", SimpleNamespace(write=lines.append, flush=flush))
        observe.log("n2", "stopping")
    assert [line.split(" ", 1)[1] for line in lines] == ["n2 stopping\n"]
