"""The loop's rules of order. Each test takes one replica of a simulated cluster, and drives its loop by hand."""

from __future__ import annotations

import errno
from types import SimpleNamespace

import pytest

from tests.crash.stream_cluster import StreamCluster
from zcluster.base import wire
from zcluster.base.types import KIND_FRAMES, MS, Entry, WriteBatch
from zcluster.consensus import engine_class
from zcluster.consensus.api import AppendRequest, Heartbeat
from zcluster.errors import StorageError
from zcluster.node.effects import Effects
from zcluster.node.loop import Loop, LoopInputs
from zcluster.sim.run import Case, Run

WRITE = (b"c9", wire.WRITE, 1, wire.encode((7, 0, 0, [(wire.OP_REGISTER,)])))
READ = (b"c9", wire.READ, 2, wire.encode((wire.EVENTUAL, 0, [(wire.OP_GET, "k")])))

both_turns = pytest.mark.parametrize("quick", [True, False], ids=["quick", "whole"])


class Driven:
    """`seen` lists what the loop has done: messages by their type, "reply" and "upkeep"."""

    def __init__(self, nodes=3, *, leads=True, **settings):
        self.cluster = cluster = StreamCluster(nodes=nodes, **settings).start()
        cluster.cluster.loop.poke(cluster.life(cluster.leader))  # a single leader logs its limits in its next turn
        cluster.sleep(100)
        self.life = cluster.life(cluster.leader if leads else cluster.followers[0])
        self.leader = SimpleNamespace(sender=cluster.leader, incarnation=1)
        self.loop, self.core, self.seen = self.life.loop, self.life.replica.core, []
        environment = self.loop._environment
        environment.send_messages = lambda messages: self.seen.extend({type(one).__name__ for _, one in messages})
        environment.send_replies = lambda replies: self.seen.extend("reply" for _ in replies)
        environment.observe = lambda *_: self.seen.append("upkeep")
        assert not self.loop.turn(self.inputs())
        self.seen.clear()

    def inputs(self, *requests, message=None, quick=False):
        self.loop.next_deadline()
        return LoopInputs(self.cluster.world.now, [(self.leader, message)] if message else [], requests, 0, quick)

    def next_entry(self):
        core, last = self.core, self.core.log.last_index
        entry = Entry(last + 1, core.term, KIND_FRAMES, wire.encode_payload(0, 0, [WRITE[3]]))
        return AppendRequest(core.term, last, core.term, core.commit_index, (entry,))

    def sync(self):
        self.seen.append("sync")
        self.life.writer.pump()
        self.loop.after_sync()


@both_turns
def test_write_is_answered_right_after_its_sync(quick):
    node = Driven(1)
    assert node.loop.turn(node.inputs(WRITE, quick=quick))
    node.sync()
    assert node.seen == ["sync", "reply"] + ["upkeep"] * (not quick)


@both_turns
def test_entry_is_acknowledged_right_after_its_sync(quick):
    node = Driven(leads=False)
    assert node.loop.turn(node.inputs(message=node.next_entry(), quick=quick))
    node.sync()
    assert node.seen == ["sync", "AppendReply"] + ["upkeep"] * (not quick)


@both_turns
def test_messages_and_finished_replies_leave_before_the_sync(quick):
    node = Driven()
    assert node.loop.turn(node.inputs(WRITE, READ, quick=quick))
    assert node.seen == ["AppendRequest", "reply"]


def test_turn_during_a_sync_answers_reads_and_no_write():
    node = Driven(1)
    assert node.loop.turn(node.inputs(WRITE))
    node.loop.turn_during_sync(node.inputs(READ))
    assert node.seen == ["reply", "upkeep"]
    assert node.loop.next_deadline(is_syncing=True) > node.cluster.world.now


@both_turns
def test_batch_that_the_sync_has_missed_is_due_at_once_and_not_answered(quick):
    node = Driven(1)
    assert node.loop.turn(node.inputs(WRITE, quick=quick))
    node.loop.after_sync()  # the writer's helper had the disk
    assert "reply" not in node.seen
    assert node.loop.next_deadline() == 0


@both_turns
def test_write_that_arrives_during_a_sync_waits_for_the_next(quick):
    node = Driven(1)
    assert node.loop.turn(node.inputs(WRITE, quick=quick))
    node.life.writer.pump()
    node.loop.turn_during_sync(node.inputs((b"c8", wire.WRITE, 1, wire.encode((8, 0, 0, [(wire.OP_REGISTER,)])))))
    node.loop.after_sync()
    assert (node.seen.count("reply"), node.core.commit_index) == (1, node.core.log.last_index - 1)
    node.sync()
    assert node.seen.count("reply") == 2


@both_turns
def test_sync_does_not_cover_a_batch_that_was_submitted_while_it_ran(quick, monkeypatch):
    node = Driven(leads=False)
    writer, first_index = node.life.writer, node.core.log.last_index + 1
    assert node.loop.turn(node.inputs(message=node.next_entry(), quick=quick))
    unfinished = writer.completed()
    writer.pump()
    with monkeypatch.context() as during_the_sync:
        during_the_sync.setattr(writer, "completed", lambda: unfinished)
        node.loop.turn_during_sync(node.inputs(message=node.next_entry()))
    node.loop.after_sync()
    assert (node.core.unstable.durable_index, node.core.log.last_index) == (first_index, first_index + 1)
    node.sync()
    assert node.core.unstable.durable_index == first_index + 1


def test_buffered_write_of_a_quick_turn_is_synced_in_time():
    node = Driven(1, durability="buffered:1ms")
    assert node.loop.turn(node.inputs(WRITE, quick=True))
    node.sync()
    assert node.loop.next_deadline() == node.cluster.world.now + MS


@both_turns
def test_failed_sync_ends_the_loop_without_an_answer(quick):
    node = Driven(1)
    node.life.node.disk.fail("fdatasync", errno.EIO)
    assert node.loop.turn(node.inputs(WRITE, quick=quick))
    with pytest.raises(StorageError):
        node.sync()
    assert node.seen == ["sync"]


def test_waiting_heartbeat_comes_before_the_election_deadline():
    node = Driven(leads=False)
    node.cluster.world.now += 60_000 * MS
    node.loop.turn(node.inputs(message=Heartbeat(node.core.term, 0, 1)))
    assert node.seen == ["HeartbeatReply", "upkeep"]


def test_quick_turns_end_in_time_for_the_upkeep():
    node = Driven(1)
    node.loop.turn(node.inputs(READ, quick=True))
    node.cluster.world.now += 8 * MS
    node.loop.turn(node.inputs(READ, quick=True))
    assert node.seen == ["reply", "reply", "upkeep"]


@both_turns
@pytest.mark.parametrize(("part", "late_ms"), [("begin_turn", 500), ("resume_turn", 500), ("pump", 0)])
def test_hang_counts_in_each_part_of_a_turn_but_the_sync(quick, part, late_ms, monkeypatch):
    node = Driven(1)
    owner = type(node.life.writer if part == "pump" else node.life.replica)
    method, reported = getattr(owner, part), []

    def hang(*given):
        node.cluster.world.now += 500 * MS
        return method(*given)

    monkeypatch.setattr(owner, part, hang)
    monkeypatch.setattr(type(node.life.replica), "strained", lambda _, since, sync, late, now: reported.append(late))
    assert node.loop.turn(node.inputs(WRITE, quick=quick))
    node.sync()
    assert sum(reported) == late_ms * MS


def test_log_is_trimmed_after_the_batches_of_its_turn():
    node = Driven(1)
    node.life.writer.submit = lambda batch: node.seen.append("batch")
    node.life.writer.trim = lambda clear: node.seen.append("trim")
    out = Effects()
    out.writes, out.compacted = [WriteBatch(99)], node.life.replica.applied.meta
    node.loop._carry_out(out)
    assert node.seen == ["batch", "trim"]


@pytest.mark.parametrize("engine", ["raft", "paxos"])
def test_simulator_runs_every_kind_of_turn(engine, monkeypatch):
    ran = set()
    for name in ("_quick_turn", "turn_during_sync", "after_sync"):
        method = getattr(Loop, name)
        monkeypatch.setattr(Loop, name, lambda *given, method=method: ran.add(method) or method(*given))
    outcome = Run(Case(seed=1, core_class=engine_class(engine), storm=True, only=tuple(range(30)))).run()
    assert (outcome.property, outcome.detail, len(ran)) == ("", "", 3)


def test_pause_of_the_process_is_observed_before_the_sync():
    node, pauses = Driven(1), []
    node.loop._environment.observe = lambda now, completion, overslept: pauses.append(overslept)
    inputs = node.inputs(WRITE)
    inputs.overslept = 7
    assert node.loop.turn(inputs)
    assert pauses == [7]
