"""A replica with a scripted core produces exactly the expected effects."""

from __future__ import annotations

import msgspec
import pytest

from tests.unit.node.scripted import META0, A, B, EchoMachine, ScriptedCore, effects, make, refusal, result
from zcluster.base import wire
from zcluster.base.types import (
    CHECKSUM,
    KIND_CONFIG,
    KIND_FRAMES,
    KIND_NOOP,
    NEVER,
    Configuration,
    Entry,
    History,
    SnapshotMeta,
    WriteBatch,
)
from zcluster.consensus.api import (
    AppendReply,
    AppendRequest,
    HeartbeatReply,
    InstallSnapshot,
    Load,
    Ready,
    VoteReply,
    VoteRequest,
)
from zcluster.errors import Busy, FormatTooNew, InvalidInput, NotLeader, StorageError, TooLarge
from zcluster.machines.host import ClusterMachine
from zcluster.machines.kv.state import StateLimits
from zcluster.node import requests
from zcluster.node.applier import APPLY_DELAY, Applied
from zcluster.node.effects import AfterPersistQueue, Effects
from zcluster.node.replica import Replica
from zcluster.node.requests import IN_FLIGHT_MAX
from zcluster.node.snapshots import RETRY_AFTER, WAITERS_MAX, CheckpointPolicy
from zcluster.transport.cached_reads.table import CELLS_OFFSET, ROW_BYTES, TABLE_BYTES, Column, highest_revision, row_of


def test_waiting_frames_share_one_entry() -> None:
    replica, core, machine = make()
    replica.client_message(A, wire.WRITE, 11, b"one", 0)
    replica.client_message(B, wire.WRITE, 5, b"two", 0)
    assert effects(replica) == {}
    assert core.told == [("propose", 1, [b"one", b"two"])]
    core.commit(b"one", b"two")
    assert effects(replica) == {"replies": [result(A, 11, b"ONE"), result(B, 5, b"TWO")]}
    assert machine.applied == [(1, 1, [b"one", b"two"])]


def test_frames_wait_while_window_is_full() -> None:
    replica, core, _ = make()
    for request in range(IN_FLIGHT_MAX + 3):
        replica.client_message(A, wire.WRITE, request, b"%d" % request, 0)
        effects(replica)
    assert len(core.told) == IN_FLIGHT_MAX
    core.told.clear()
    core.commit(b"0")
    effects(replica)
    assert core.told == [("propose", IN_FLIGHT_MAX + 1, [b"4", b"5", b"6"])]


def test_leader_with_lost_entries_accepts_writes() -> None:
    replica, core, _ = make()
    for request in range(IN_FLIGHT_MAX):
        replica.client_message(A, wire.WRITE, request, b"x", 0)
        effects(replica)
    core.term, core.last_index = 9, 0  # deposed, truncated, elected again
    core.told.clear()
    replica.client_message(A, wire.WRITE, 50, b"new", 0)
    effects(replica)
    assert core.told == [("propose", 1, [b"new"])]


def test_follower_redirects_writes_and_reads() -> None:
    replica, core, _ = make()
    core.is_leader, core.leader, core.term = False, 2, 4
    replica.client_message(A, wire.WRITE, 1, b"x", 0)
    replica.client_message(A, wire.READ, 2, wire.encode([wire.LINEARIZABLE, 0, []]), 0)
    out = effects(replica)
    assert sorted(out["replies"]) == sorted([refusal(A, 1, 2, 4), refusal(A, 2, 2, 4)])
    assert out["announce"] == (2, 4)


def test_overwritten_entry_is_redirected() -> None:
    replica, core, machine = make()
    replica.client_message(A, wire.WRITE, 1, b"mine", 0)
    effects(replica)
    core.is_leader, core.leader, core.term = False, 2, 4
    core.commit(b"theirs", term=4)
    out = effects(replica)
    assert out["replies"] == [refusal(A, 1, 2, 4)]
    assert machine.applied == [(1, 1, [b"theirs"])]


def test_noop_in_place_of_entry_redirects() -> None:
    replica, core, _ = make()
    replica.client_message(A, wire.WRITE, 1, b"mine", 0)
    effects(replica)
    core.readys.append(Ready(seq=0, committed=(Entry(1, 4, KIND_NOOP, b""),)))
    assert effects(replica)["replies"] == [refusal(A, 1, 1, 3)]


def test_busy_answers_everybody_and_clears_backlog() -> None:
    replica, core, _ = make()
    core.refuse = Busy("full")
    replica.client_message(A, wire.WRITE, 1, b"x", 0)
    [(client, head, body)] = effects(replica)["replies"]
    assert (client, head) == (A, wire.pack_head(wire.BUSY, 1))
    assert msgspec.msgpack.decode(body) == ["full"]
    core.refuse = None
    assert effects(replica) == {}


def test_messages_after_persist_leave_once_persisted() -> None:
    replica, core, _ = make()
    write = WriteBatch(seq=1, entries=())
    first, second = AppendReply(3, True, 1), AppendReply(3, True, 2)
    request = AppendRequest(3, 0, 0, 0)
    core.readys.append(Ready(seq=1, write=write, messages=[(2, request)], messages_after_persist=[(3, first)]))
    core.readys.append(Ready(seq=2, messages_after_persist=[(3, second)]))
    assert effects(replica) == {"messages": [(2, request)], "writes": [write]}
    replica.persisted(1, 0)
    assert effects(replica) == {"messages": [(3, first)]}
    replica.persisted(2, 0)
    assert effects(replica) == {"messages": [(3, second)]}
    core.readys.append(Ready(seq=2, messages_after_persist=[(3, second)]))
    assert effects(replica) == {"messages": [(3, second)]}


def test_stalled_disk_queues_no_repeated_replies() -> None:
    replica, core, _ = make()
    core.readys.append(Ready(seq=1, write=WriteBatch(seq=1)))
    for _ in range(500):
        core.readys.append(Ready(seq=1, messages_after_persist=[(3, AppendReply(3, True, 2))]))
        effects(replica)
    replica.persisted(1, 0)
    assert effects(replica) == {"messages": [(3, AppendReply(3, True, 2))]}


@pytest.mark.shows(mistake="a session expires by a local clock")
@pytest.mark.parametrize(("version", "expected_ms"), [(7, 9000), (8, 400)])
def test_log_time_follows_a_clock_that_was_set_back_from_version_8_on(version: int, expected_ms: int) -> None:
    replica, core, machine = make()
    machine.version = version
    core.commit(b"a", time_ms=9000)
    core.commit(b"b", time_ms=400)
    effects(replica)
    assert [time for _, time, _ in machine.applied] == [9000, expected_ms]


def test_log_time_waits_for_a_clock_that_is_slightly_behind() -> None:
    replica, core, machine = make()
    core.commit(b"a", time_ms=1000)
    core.commit(b"b", time_ms=400)
    core.commit(b"c", time_ms=1001)
    effects(replica)
    assert [time for _, time, _ in machine.applied] == [1000, 1000, 1001]


def test_reads_of_a_turn_share_a_barrier() -> None:
    replica, core, _ = make()
    read = wire.encode([wire.LINEARIZABLE, 0, ["x"]])
    replica.client_message(A, wire.READ, 1, read, 0)
    replica.client_message(B, wire.READ, 2, read, 0)
    replica.client_message(B, wire.READ, 3, wire.encode([wire.LEASE, 0, ["y"]]), 0)
    assert effects(replica) == {}
    assert core.told == [("barrier", 1, False), ("barrier", 2, True)]
    core.readys.append(Ready(seq=0, reads=[(1, 1), (2, 0)]))
    assert effects(replica) == {"replies": [result(B, 3, wire.encode([0, "y"]))]}
    core.commit(b"w")
    answer = wire.encode([1, "x"])
    assert effects(replica) == {"replies": [result(A, 1, answer), result(B, 2, answer)]}


def test_deferred_read_is_retried_and_blocks_nobody() -> None:
    replica, core, machine = make()
    machine.busy = True
    replica.client_message(A, wire.READ, 1, wire.encode([wire.LINEARIZABLE, 0, ["long"]]), 0)
    replica.client_message(A, wire.READ, 2, wire.encode([wire.LINEARIZABLE, 0, ["r"]]), 0)
    replica.client_message(B, wire.READ, 3, wire.encode([wire.EVENTUAL, 0, ["long"]]), 0)
    core.readys.append(Ready(seq=0, reads=((1, 0),)))
    assert effects(replica)["replies"] == [result(A, 2, wire.encode([0, "r"]))]
    assert replica.awaits_machine
    assert replica.next_deadline() == 0, "the loop must not sleep"
    assert effects(replica) == {}
    machine.busy = False
    answers = [result(B, 3, wire.encode([0, "long"])), result(A, 1, wire.encode([0, "long"]))]
    assert effects(replica)["replies"] == answers
    assert not replica.awaits_machine
    assert effects(replica) == {}


def test_long_log_is_applied_over_several_turns() -> None:
    """Heartbeats must not wait until all of it has been replayed."""
    replica, core, machine = make()
    for _ in range(10):
        core.commit(b"x" * 300_000)
    turns = 0
    while replica.applied.index < 10:
        before = len(machine.applied)
        effects(replica)
        assert 0 < len(machine.applied) - before <= 4
        turns += 1
        assert (replica.next_deadline() == 0) is (replica.applied.index < 10)
    assert turns == 3


def test_changes_start_from_committed_configuration() -> None:
    """A request that starts from an older one must not be taken for up to date because the log is still replayed."""
    replica, core, _ = make()
    replica.client_message(A, wire.MEMBERSHIP, 1, wire.encode(["remove", 3, 0]), 0)
    for _ in range(4):
        core.commit(b"x" * 300_000)
    changed = Entry(5, 3, KIND_CONFIG, msgspec.msgpack.encode(Configuration((1, 3, 4))))
    core.readys.append(Ready(seq=0, committed=(changed,), reads=((1, 0),)))
    assert "replies" not in effects(replica)
    assert effects(replica)["replies"][0][1] == wire.pack_head(wire.BUSY, 1)
    assert ("remove", 3) not in core.told


def test_reads_with_failed_barrier_are_redirected() -> None:
    replica, core, _ = make()
    replica.client_message(A, wire.READ, 1, wire.encode([wire.LINEARIZABLE, 0, []]), 0)
    effects(replica)
    core.readys.append(Ready(seq=0, reads_failed=[1]))
    assert effects(replica) == {"replies": [refusal(A, 1, 1, 3)]}


def test_bounded_reads_are_served_within_their_bound() -> None:
    replica, core, _ = make()
    core.is_leader, core.leader = False, 2
    effects(replica)
    replica.client_message(A, wire.READ, 1, wire.encode([wire.EVENTUAL, 0, ["e"]]), 0)
    replica.client_message(A, wire.READ, 2, wire.encode([wire.BOUNDED, 10, ["b"]]), 0)
    replica.client_message(A, wire.READ, 3, wire.encode([wire.BOUNDED, 50, ["b"]]), 0)
    assert effects(replica)["replies"] == [result(A, 1, wire.encode([0, "e"])), refusal(A, 2, 2, 3)]
    core.commit(b"w")
    assert effects(replica) == {"replies": [result(A, 3, wire.encode([1, "b"]))]}


def test_leader_asks_a_quorum_for_a_read_beyond_its_bound() -> None:
    """An idle leader's last round can be older than the bound, and no other node could answer instead."""
    replica, core, _ = make()
    replica.client_message(A, wire.READ, 1, wire.encode([wire.BOUNDED, 10, ["b"]]), 0)
    assert "replies" not in effects(replica)
    core.readys.append(Ready(seq=0, reads=((1, 0),)))
    assert effects(replica)["replies"] == [result(A, 1, wire.encode([0, "b"]))]


@pytest.mark.parametrize(
    "body",
    [b"", b"\xc1", wire.encode([9, 0, []]), wire.encode([wire.BOUNDED, -1, []]), b"\x90", b"\x93\x00\x00\x91\xa1\xff"],
)
def test_garbage_reads_get_a_clear_refusal(body: bytes) -> None:
    replica, _, _ = make()
    replica.client_message(A, wire.READ, 1, body, 0)
    [(_, head, _)] = effects(replica)["replies"]
    assert head == wire.pack_head(wire.FAILED, 1)


def test_an_unknown_request_kind_is_refused() -> None:
    replica, _, _ = make()
    replica.client_message(A, 99, 1, b"", 0)
    [(_, head, body)] = effects(replica)["replies"]
    assert head == wire.pack_head(wire.FAILED, 1)
    assert msgspec.msgpack.decode(body) == [wire.E_BAD_REQUEST, "unknown request kind 99"]


def test_hello_names_leader_and_checks_protocol() -> None:
    replica, _, _ = make()
    replica.client_message(A, wire.HELLO, 1, wire.encode([wire.PROTOCOL, "c"]), 0)
    replica.client_message(A, wire.HELLO, 2, wire.encode([99, "c"]), 0)
    replica.client_message(A, wire.HELLO, 3, wire.encode([wire.PROTOCOL, "other"]), 0)
    replies = effects(replica)["replies"]
    assert replies[0] == (A, wire.pack_head(wire.LEADER, 1), wire.encode([1, 3]))
    assert replies[1][1] == wire.pack_head(wire.FAILED, 2)
    assert replies[2][1] == wire.pack_head(wire.FAILED, 3)


def test_death_certificate_is_verified() -> None:
    replica, core, _ = make()
    replica.peer_message(3, 1, VoteRequest(5, 0, 0, certificate=(2, 7)), 0)
    replica.peer_message(3, 1, VoteRequest(5, 0, 0, certificate=(2, 6)), 0)
    assert core.told == [("lost", 2, 7), ("step", 3, "VoteRequest"), ("step", 3, "VoteRequest")]


def test_snapshot_message_without_file_is_ignored() -> None:
    replica, core, _ = make()
    replica.peer_message(2, 1, InstallSnapshot(3, META0), 0)
    assert core.told == []


def test_installed_checkpoint_replaces_state() -> None:
    replica, core, _ = make()
    core.commit(b"old")
    effects(replica)
    meta = SnapshotMeta(10, 2, Configuration((1, 2, 3)), 5_000)
    core.readys.append(Ready(seq=1, write=WriteBatch(seq=1, snapshot=meta)))
    fresh = EchoMachine()
    replica.install(2, 1, InstallSnapshot(3, meta), fresh, 0)
    out = effects(replica)
    assert out["compacted"] == meta
    assert (replica.applied.index, replica.checkpoints.index, replica.applied.machine) == (10, 10, fresh)
    core.commit_index = 10
    core.commit(b"next", time_ms=4_500)
    effects(replica)
    assert fresh.applied == [(11, 5_000, [b"next"])]


def test_installed_checkpoint_is_published() -> None:
    replica, core, _ = make()
    table = bytearray(TABLE_BYTES)
    replica.publish_to(lambda: Column(memoryview(table), 0))
    received = ClusterMachine(4096, 4096, 10)
    received.upgrade(wire.VERSION)
    received.kv.apply([[wire.OP_PUT, "other", b""], [wire.OP_PUT, "key", b""]])
    meta = SnapshotMeta(10, 2, Configuration((1, 2, 3)))
    core.readys.append(Ready(seq=1, write=WriteBatch(seq=1, snapshot=meta)))
    replica.install(2, 1, InstallSnapshot(3, meta), received, 0)
    offset = row_of("key") * ROW_BYTES
    assert highest_revision(bytes(table[offset : offset + ROW_BYTES])) == 2


def test_sliced_deletion_shows_no_cell_before_its_end() -> None:
    machine = ClusterMachine(4096, 4096, 10, StateLimits(delete_slice=2))
    machine.upgrade(wire.VERSION)
    machine.kv.apply([[wire.OP_PUT, key, b""] for key in "abc"])
    session = machine.sessions.register(1)
    replica, core, _ = make()
    replica.applied.replace(machine, META0)
    table = bytearray(TABLE_BYTES)
    replica.publish_to(lambda: Column(memoryview(table), 0))
    core.commit(wire.encode([session, 1, 0, [[wire.OP_DELETE_PREFIX, ""]]]))
    effects(replica)
    assert (machine.kv.revision, replica.applied.index) == (5, 0)
    assert table[CELLS_OFFSET:] == bytes(TABLE_BYTES - CELLS_OFFSET)
    effects(replica)
    assert (machine.kv.revision, replica.applied.index) == (6, 1)
    assert table[CELLS_OFFSET:] != bytes(TABLE_BYTES - CELLS_OFFSET)


def test_checkpoint_after_enough_bytes_answers_waiters() -> None:
    replica, core, _ = make(CheckpointPolicy(checkpoint_bytes=10, checkpoint_interval=0))
    core.commit(b"0123456789")
    meta, _ = effects(replica)["capture"]
    assert (meta.index, meta.epoch) == (1, 3)
    replica.client_message(A, wire.CHECKPOINT, 8, b"", 0)
    assert effects(replica) == {}
    replica.checkpoint_done(meta, None, 0)
    assert effects(replica) == {"compacted": meta, "replies": [result(A, 8, wire.encode([1]))]}
    assert ("compacted", 1) in core.told
    replica.client_message(A, wire.CHECKPOINT, 9, b"", 0)
    assert (effects(replica), replica.checkpoints.check_due) == ({}, 0)
    replica.checkpoints.begin_check()
    replica.checkpoint_checked(0, is_intact=True)
    assert effects(replica) == {"replies": [result(A, 9, wire.encode([1]))]}


def test_older_checkpoint_does_not_answer_request() -> None:
    """A capture begun before a write was acknowledged does not hold that write."""
    replica, core, _ = make(CheckpointPolicy(checkpoint_bytes=10, checkpoint_interval=0))
    core.commit(b"0123456789")
    first, _ = effects(replica)["capture"]
    core.commit(b"more")
    effects(replica)
    replica.client_message(A, wire.CHECKPOINT, 8, b"", 0)
    replica.checkpoint_done(first, None, 0)
    out = effects(replica)
    assert out.get("replies") is None
    second, _ = out["capture"]
    assert second.index == 2
    replica.checkpoint_done(second, None, 0)
    assert effects(replica)["replies"] == [result(A, 8, wire.encode([2]))]


def test_checkpoint_waits_for_covered_index() -> None:
    replica, core, _ = make()
    core.commit(b"x")
    replica.client_message(A, wire.CHECKPOINT, 8, wire.encode([2]), 0)
    assert effects(replica) == {}
    core.commit(b"y")
    meta, _ = effects(replica)["capture"]
    assert meta.index == 2
    replica.checkpoint_done(meta, None, 0)
    assert effects(replica)["replies"] == [result(A, 8, wire.encode([2]))]
    replica.client_message(B, wire.CHECKPOINT, 9, b"\xc1", 0)
    [(_, head, _)] = effects(replica)["replies"]
    assert head == wire.pack_head(wire.FAILED, 9)


def test_newcomer_without_members_writes_no_checkpoint() -> None:
    """The first members are in no entry; those that have it from its checkpoint would belong to nobody."""
    replica, core, _ = make(
        CheckpointPolicy(checkpoint_bytes=1, checkpoint_interval=0), applied=SnapshotMeta(0, 0, Configuration())
    )
    core.commit(b"0123456789")
    assert effects(replica) == {}
    replica.client_message(A, wire.CHECKPOINT, 8, b"", 0)
    assert effects(replica) == {}
    change = Entry(2, 3, KIND_CONFIG, wire.encode(Configuration((1, 2, 3), (4,))))
    core.readys.append(Ready(seq=0, committed=(change,)))
    meta, _ = effects(replica)["capture"]
    assert (meta.index, meta.configuration) == (2, Configuration((1, 2, 3), (4,), 2))
    replica.checkpoint_done(meta, None, 0)
    assert effects(replica)["replies"] == [result(A, 8, wire.encode([2]))]


@pytest.mark.parametrize("kind", [wire.CHECKPOINT, wire.VERIFY])
def test_checkpoint_or_digest_beyond_log_is_refused(kind: int) -> None:
    replica, core, _ = make()
    core.log_end = 1
    replica.client_message(A, kind, 7, wire.encode([2]), 0)
    ((client, head, body),) = replica.turn(0, 0).replies
    assert (client, wire.HEAD.unpack(head)[0]) == (A, wire.FAILED)
    assert "there is no entry 2" in str(wire.decode(body))


def test_failed_checkpoint_keeps_log() -> None:
    replica, core, _ = make()
    core.commit(b"x")
    effects(replica)
    replica.client_message(A, wire.CHECKPOINT, 8, b"", 0)
    meta, _ = effects(replica)["capture"]
    replica.checkpoint_done(meta, OSError("disk full"), 0)
    [(_, head, body)] = effects(replica)["replies"]
    assert head == wire.pack_head(wire.FAILED, 8)
    assert "disk full" in msgspec.msgpack.decode(body)[1]
    assert replica.checkpoints.index == 0


def test_failed_checkpoint_is_retried_later() -> None:
    """The disk is full: every turn would start a thread, write a lot, and fail again."""
    replica, core, _machine = make(CheckpointPolicy(checkpoint_bytes=10, checkpoint_interval=0))
    core.commit(b"x" * 100)
    meta, _view = effects(replica)["capture"]
    replica.checkpoint_done(meta, OSError("full"), 1_000)
    core.commit(b"x" * 100)
    assert "capture" not in effects(replica, now=1_000)
    assert replica.next_deadline() == 1_000 + RETRY_AFTER
    assert "capture" in effects(replica, now=1_000 + RETRY_AFTER)


def test_checkpoint_waiters_are_bounded() -> None:
    replica, core, _machine = make()
    core.commit(b"x")
    for request in range(WAITERS_MAX + 1):
        replica.client_message(A, wire.CHECKPOINT, request, b"", 0)
    replies = effects(replica)["replies"]
    assert [reply[1] for reply in replies] == [wire.pack_head(wire.BUSY, WAITERS_MAX)]


def test_checkpoints_by_time_skip_when_nothing_changed() -> None:
    replica, core, _ = make(CheckpointPolicy(checkpoint_bytes=1 << 30, checkpoint_interval=1_000))
    assert effects(replica, now=1_000) == {}
    assert replica.next_deadline() == 2_000
    core.commit(b"x")
    assert effects(replica, now=1_500) == {}
    assert effects(replica, now=2_000)["capture"][0].index == 1


def verified(client: bytes, request: int, index: int, digest: str | None) -> tuple[bytes, bytes, bytes]:
    return result(client, request, wire.encode([index, digest]))


def test_mark_freezes_state_at_its_index() -> None:
    replica, core, machine = make()
    replica.client_message(A, wire.VERIFY, 8, wire.encode([1]), 0)
    assert effects(replica) == {}
    machine.marked = True
    core.commit(b"mark")
    index, _ = effects(replica)["digest"]
    assert index == 1
    replica.client_message(B, wire.VERIFY, 9, wire.encode([1]), 0)
    assert effects(replica) == {}
    replica.digest_done(1, "d1")
    assert effects(replica)["replies"] == [verified(A, 8, 1, "d1"), verified(B, 9, 1, "d1")]
    replica.client_message(A, wire.VERIFY, 10, wire.encode([1]), 0)
    assert effects(replica)["replies"] == [verified(A, 10, 1, "d1")]


def test_index_without_mark_has_no_digest() -> None:
    replica, core, _ = make()
    core.commit(b"x")
    effects(replica)
    replica.client_message(A, wire.VERIFY, 8, wire.encode([1]), 0)
    assert effects(replica)["replies"] == [verified(A, 8, 1, None)]
    replica.client_message(A, wire.VERIFY, 9, b"\xc1", 0)
    [(_, head, _)] = effects(replica)["replies"]
    assert head == wire.pack_head(wire.FAILED, 9)


def test_checkpoint_and_digest_never_overlap() -> None:
    replica, core, machine = make()
    core.commit(b"x")
    effects(replica)
    replica.client_message(A, wire.CHECKPOINT, 7, b"", 0)
    meta, _ = effects(replica)["capture"]
    machine.marked = True
    core.commit(b"mark")
    assert "digest" not in effects(replica)
    assert replica.digests.known == {2: None}
    replica.checkpoint_done(meta, None, 0)
    machine.marked = True
    core.commit(b"mark")
    assert "digest" in effects(replica)
    replica.client_message(A, wire.CHECKPOINT, 8, b"", 0)
    assert effects(replica) == {}
    assert not replica.capture_now(0)
    replica.digest_done(3, "d")
    assert effects(replica)["capture"][0].index == 3


def test_state_is_not_frozen_while_much_is_to_be_merged() -> None:
    replica, core, machine = make()
    machine.is_merging = machine.marked = True
    core.commit(b"mark")
    replica.client_message(A, wire.CHECKPOINT, 7, b"", 0)
    assert effects(replica) == {}
    assert replica.digests.known == {1: None}
    assert replica.awaits_machine and replica.next_deadline() == 0  # or an idle node would never go on
    machine.is_merging = False
    assert effects(replica)["capture"][0].index == 1
    assert not replica.awaits_machine and replica.next_deadline() > 0
    assert replica.checkpoints.awaited


@pytest.mark.parametrize("kind", [wire.CHECKPOINT, wire.VERIFY])
def test_routine_checkpoint_hurries_for_whoever_needs_its_end(kind: int) -> None:
    replica, core, _ = make(CheckpointPolicy(checkpoint_bytes=1, checkpoint_interval=0))
    core.commit(b"x")
    assert "capture" in effects(replica)
    assert not replica.checkpoints.awaited
    replica.client_message(A, kind, 7, wire.encode([1]), 0)
    assert replica.checkpoints.awaited


def busy_follower() -> tuple[Replica, ScriptedCore, EchoMachine]:
    """Has learned of two commits, at 1 and 2, each with the next entry; it has applied none."""
    replica, core, machine = make()
    core.is_leader = False
    for seq in (1, 2):
        core.commit(b"x")
        core.readys.append(Ready(seq=seq, write=WriteBatch(seq=seq), committed=core.readys.pop().committed))
        effects(replica, now=seq)
        replica.persisted(seq, seq)
        assert not replica.resume_turn(seq)
    assert machine.applied == []
    return replica, core, machine


def test_busy_follower_applies_a_delay_after_the_first_commit() -> None:
    replica, _, machine = busy_follower()
    assert replica.next_deadline() == 1 + APPLY_DELAY
    effects(replica, now=1 + APPLY_DELAY)
    assert (len(machine.applied), replica.next_deadline()) == (2, NEVER)


def test_busy_follower_applies_before_it_answers_a_read() -> None:
    replica, _, _ = busy_follower()
    replica.client_message(A, wire.READ, 7, wire.encode([wire.EVENTUAL, 0, []]), 3)
    assert effects(replica, now=3) == {"replies": [result(A, 7, wire.encode([2]))]}


def test_busy_follower_applies_when_it_leads() -> None:
    replica, core, machine = busy_follower()
    core.is_leader = True
    effects(replica, now=3)
    assert len(machine.applied) == 2


def test_commit_by_the_own_disk_needs_a_turn() -> None:
    replica, core, _ = make()
    replica.client_message(A, wire.WRITE, 7, b"x", 0)
    effects(replica)
    core.commit(b"x")
    assert replica.resume_turn(0)
    assert effects(replica) == {"replies": [result(A, 7, b"X")]}


def test_a_held_leader_sleeps_although_a_mark_is_due_and_writes_it_after_the_hold() -> None:
    replica, core, _ = make(digest_interval=1_000)
    core.commit(b"x")
    core.is_held = True
    effects(replica)
    effects(replica, now=2_000)
    assert (replica.next_deadline(), core.last_index) == (NEVER, 0)
    core.is_held = False
    effects(replica, now=2_000)
    assert core.told[-1] == ("propose", core.last_index, [wire.MARK_FRAME])


def test_leader_marks_periodically_if_written() -> None:
    replica, core, _ = make(digest_interval=1_000)
    assert replica.next_deadline() == NEVER, "nothing was written"
    core.commit(b"x")
    effects(replica)
    assert replica.next_deadline() == 1_000
    core.is_leader = False
    assert replica.next_deadline() == NEVER
    effects(replica, now=1_000)
    assert not [told for told in core.told if told[0] == "propose"]
    core.is_leader = True
    effects(replica, now=1_000)
    assert core.told[-1] == ("propose", core.last_index, [wire.MARK_FRAME])
    core.commit(wire.MARK_FRAME)
    effects(replica, now=1_000)
    assert replica.next_deadline() == NEVER, "its own mark is nothing new"


@pytest.mark.shows(mistake="an entry that an older version cannot read is skipped")
def test_an_unknown_entry_kind_stops_the_node() -> None:
    replica, core, _ = make()
    core.readys.append(Ready(seq=0, committed=(Entry(1, 3, 77, b""),)))
    with pytest.raises(FormatTooNew, match="kind 77"):
        effects(replica)


@pytest.mark.shows(mistake="apply fails on one replica and the log goes on there")
@pytest.mark.parametrize("error", [MemoryError, RecursionError, KeyError])
def test_error_in_apply_stops_node(monkeypatch: pytest.MonkeyPatch, error: type[Exception]) -> None:
    """What one replica alone cannot do must not be skipped: its state would differ from then on."""
    replica, core, machine = make()
    replica.client_message(A, wire.WRITE, 1, b"x", 0)
    effects(replica)

    def fail(index: int, log_time_ms: int, frames: list[bytes]) -> list[bytes]:
        raise error

    monkeypatch.setattr(machine, "apply", fail)
    core.commit(b"x")
    with pytest.raises(error):
        effects(replica)
    assert replica.applied.index == 0
    assert replica._out.replies == []


def test_oversized_backlog_becomes_several_entries() -> None:
    replica, core, _ = make()
    big = b"x" * 700_000
    for request in range(3):
        replica.client_message(A, wire.WRITE, request, big, 0)
    effects(replica)
    assert [len(frames) for _, _, frames in core.told] == [1, 1, 1]
    core.commit(big)
    core.commit(big)
    core.commit(big)
    replies = [*effects(replica)["replies"], *effects(replica)["replies"]]  # a turn applies about a megabyte
    assert [head for _, head, _ in replies] == [wire.pack_head(wire.RESULT, i) for i in range(3)]


# -- answers -----------------------------------------------------------------------------------------------------------
WHO = (b"client", 42)


def test_every_error_is_told_in_its_own_way() -> None:
    out = Effects()
    out.result(WHO, [7])
    out.refuse(WHO, NotLeader(2, 9))
    out.refuse(WHO, Busy("full"))
    out.refuse(WHO, InvalidInput("no such thing"))
    out.refuse(WHO, TooLarge("too much"))
    assert [(client, wire.HEAD.unpack(head), wire.decode(body)) for client, head, body in out.replies] == [
        (b"client", (wire.RESULT, 42), [7]),
        (b"client", (wire.NOT_LEADER, 42), [2, 9]),
        (b"client", (wire.BUSY, 42), ["full"]),
        (b"client", (wire.FAILED, 42), [wire.E_BAD_REQUEST, "no such thing"]),
        (b"client", (wire.FAILED, 42), [wire.E_BAD_REQUEST, "too much"]),
    ]


def test_refusal_names_nodes_and_keeps_its_fields() -> None:
    out = Effects({3: "n3", 17: "n2"}.get)
    out.refuse(WHO, Busy("replica 17 is 12 entries behind", code="behind", replicas=[17], entries=12))
    out.refuse(WHO, Busy("too few", code="too_few_answer", replicas=[3, 5]))
    out.refuse(WHO, InvalidInput("replica 3 is the last voter", code="last_voter", replicas=[3]))
    behind, too_few, last = [wire.decode(body) for _, _, body in out.replies]
    assert behind[1:] == ["behind", ["n2"], {"entries": 12}]
    assert too_few[1:] == ["too_few_answer", ["n3", "replica 5"], {}]
    assert last == [wire.E_BAD_REQUEST, "n3 is the last voter", "last_voter", ["n3"], {}]


# -- messages that wait for the disk -----------------------------------------------------------------------------------
def test_messages_leave_in_order_after_persist() -> None:
    queue = AfterPersistQueue()
    queue.add(1, [(2, VoteReply(3, True, False)), (3, AppendReply(3, True, 1))])
    queue.add(2, [(3, AppendReply(3, True, 2))])
    assert queue.persisted(0) == []
    assert queue.persisted(1) == [(2, VoteReply(3, True, False)), (3, AppendReply(3, True, 1))]
    assert queue.persisted(1) == []
    assert queue.persisted(9) == [(3, AppendReply(3, True, 2))]
    assert len(queue) == 0


def test_stalled_disk_keeps_newest_message_per_kind() -> None:
    queue = AfterPersistQueue()
    for number in range(1000):
        queue.add(7, [(2, AppendReply(3, True, 40)), (2, HeartbeatReply(3, number)), (3, VoteReply(3, False, False))])
    assert len(queue) == 3
    assert queue.persisted(7) == [
        (2, AppendReply(3, True, 40)),
        (2, HeartbeatReply(3, 999)),
        (3, VoteReply(3, False, False)),
    ]


def test_late_smaller_acknowledgement_is_dropped() -> None:
    queue = AfterPersistQueue()
    queue.add(1, [(2, AppendReply(3, True, 9)), (2, AppendReply(3, True, 5))])
    assert queue.persisted(1) == [(2, AppendReply(3, True, 9))]


@pytest.mark.parametrize("later", [AppendReply(4, True, 5), AppendReply(3, False, 0, 9, 2, 4)])
def test_new_term_or_rejection_replaces_acknowledgement(later: AppendReply) -> None:
    queue = AfterPersistQueue()
    queue.add(1, [(2, AppendReply(3, True, 9))])
    queue.add(1, [(2, later)])
    assert queue.persisted(1) == [(2, later)]


def test_message_of_persisted_write_leaves_at_once() -> None:
    queue = AfterPersistQueue()
    message = (2, AppendReply(3, True, 1))
    assert list(queue.add(1, [message])) == []
    assert queue.persisted(1) == [message]
    assert list(queue.add(1, [message])) == [message]
    assert list(queue.add(2, [message])) == []
    assert len(queue) == 1


# -- what is applied ---------------------------------------------------------------------------------------------------
MEMBERS = Configuration((1, 2, 3))


def frames(index: int, *bodies: bytes, time_ms: int = 10, term: int = 1, group: int = 0) -> Entry:
    return Entry(index, term, KIND_FRAMES, wire.encode_payload(group, time_ms, list(bodies)))


def make_applied(meta: SnapshotMeta | None = None) -> tuple[Applied, EchoMachine]:
    machine = EchoMachine()
    return Applied(machine, meta or SnapshotMeta(0, 0, MEMBERS)), machine


def test_entries_advance_index_and_return_results() -> None:
    applied, machine = make_applied()
    assert list(applied.apply(frames(1, b"a", b"b"))) == [b"A", b"B"]
    assert list(applied.apply(Entry(2, 4, KIND_NOOP, b""))) == []
    assert machine.applied == [(1, 10, [b"a", b"b"])]
    assert applied.meta == SnapshotMeta(2, 4, MEMBERS, 10, History(1, 2, CHECKSUM.pack(2, KIND_NOOP, 0)))


def test_applying_continues_from_the_checkpoint() -> None:
    applied, machine = make_applied(SnapshotMeta(7, 3, MEMBERS, 500))
    applied.apply(frames(8, b"a", time_ms=20, term=5))
    assert machine.applied == [(8, 500, [b"a"])], "log time goes on from the checkpoint"
    assert applied.meta == SnapshotMeta(8, 5, MEMBERS, 500, History(9, 8))


@pytest.mark.parametrize("index", [1, 2, 4])
def test_no_entry_is_applied_twice_or_left_out(index: int) -> None:
    applied, machine = make_applied(SnapshotMeta(2, 1, MEMBERS))
    with pytest.raises(AssertionError, match=f"entry {index} after 2"):
        applied.apply(frames(index, b"x"))
    assert machine.applied == []


def test_configuration_has_index_of_its_entry() -> None:
    applied, _ = make_applied()
    grown = Configuration((1, 2, 3), (4,))
    applied.apply(Entry(1, 1, KIND_CONFIG, msgspec.msgpack.encode(grown)))
    assert applied.configuration == Configuration((1, 2, 3), (4,), 1)
    before = applied.configuration
    applied.apply(frames(2, b"x"))
    assert applied.configuration is before


@pytest.mark.parametrize(
    ("entry", "why"),
    [
        (Entry(1, 1, 77, b""), "has kind 77"),
        (Entry(1, 1, KIND_FRAMES, b"\xc1"), "cannot be read"),
        (Entry(1, 1, KIND_CONFIG, b"\xc1"), "cannot be read"),
        (frames(1, b"x", group=2), "is for group 2"),
    ],
)
def test_unknown_entry_is_never_skipped(entry: Entry, why: str) -> None:
    applied, machine = make_applied()
    with pytest.raises(FormatTooNew, match=f"entry 1 {why}.*newer zcluster"):
        applied.apply(entry)
    assert (applied.index, machine.applied) == (0, [])


def test_failed_apply_does_not_advance(monkeypatch: pytest.MonkeyPatch) -> None:
    applied, machine = make_applied()

    def fail(index: int, log_time_ms: int, frames: list[bytes]) -> list[bytes]:
        raise MemoryError

    monkeypatch.setattr(machine, "apply", fail)
    with pytest.raises(MemoryError):
        applied.apply(frames(1, b"x"))
    assert (applied.index, applied.epoch) == (0, 0)


def test_a_checkpoint_replaces_all_of_it() -> None:
    applied, _ = make_applied()
    applied.apply(frames(1, b"x", time_ms=90))
    other, meta = EchoMachine(), SnapshotMeta(9, 2, Configuration((1, 2)), 60, History(1, 9))
    applied.replace(other, meta)
    assert (applied.machine, applied.meta) == (other, meta)


# -- cluster versions --------------------------------------------------------------------------------------------------
def outdated(voters: tuple[int, ...]) -> tuple[Replica, ScriptedCore, ClusterMachine]:
    """The leader of a cluster whose version is still 1."""
    core, machine = ScriptedCore(), ClusterMachine(64, 1024, 16)
    meta = SnapshotMeta(0, 0, Configuration(voters))
    replica = Replica(
        core,
        machine,
        CheckpointPolicy(checkpoint_bytes=1 << 30, checkpoint_interval=0),
        cluster_id="c",
        applied=meta,
        now=0,
        verify_death=lambda r, i: False,
    )
    return replica, core, machine


def proposed(core: ScriptedCore) -> list[list[bytes]]:
    return [told[2] for told in core.told if told[0] == "propose"]


def test_version_is_raised_once_every_member_knows_it() -> None:
    replica, core, machine = outdated((1, 2, 3))
    replica.versions = {2: wire.VERSION}
    effects(replica)
    assert proposed(core) == []  # the third has not said anything: it may run older code
    replica.versions[3] = 1
    effects(replica)
    assert proposed(core) == []
    replica.versions[3] = wire.VERSION
    effects(replica)
    effects(replica)
    assert proposed(core) == [[wire.encode(wire.VERSION)]]  # once
    core.commit_index += 1
    entry = Entry(core.commit_index, core.term, KIND_FRAMES, wire.encode_version(1, wire.VERSION))
    core.readys.append(Ready(seq=0, committed=(entry,)))
    effects(replica)
    assert machine.version == wire.VERSION
    effects(replica)
    assert len(proposed(core)) == 1


def test_version_is_raised_again_by_the_next_leader() -> None:
    """The first entry may have been lost with its leader."""
    replica, core, _ = outdated((1,))
    effects(replica)
    core.term += 1
    effects(replica)
    assert len(proposed(core)) == 2


def test_newer_version_than_this_code_knows_stops_the_node() -> None:
    applied, _ = make_applied()
    entry = Entry(1, 1, KIND_FRAMES, wire.encode_version(1, wire.VERSION + 1))
    with pytest.raises(FormatTooNew, match="entry 1 begins cluster version"):
        applied.apply(entry)
    assert applied.index == 0


# -- bounds and refusals -----------------------------------------------------------------------------------------------
def busy(client: bytes, request: int, reason: str) -> tuple[bytes, bytes, bytes]:
    return client, wire.pack_head(wire.BUSY, request), wire.encode([reason])


def test_stopping_cluster_refuses_writes_until_the_stop_is_called_off() -> None:
    replica, core, _ = make()
    replica.refuse_writes(True)
    replica.client_message(A, wire.WRITE, 1, b"refused", 0)
    assert effects(replica) == {"replies": [busy(A, 1, "the cluster is stopping")]}
    replica.refuse_writes(False)
    replica.client_message(A, wire.WRITE, 2, b"taken", 0)
    effects(replica)
    assert core.told == [("propose", 1, [b"taken"])]


def test_waiting_writes_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(requests, "BACKLOG_FRAMES_MAX", 2)
    replica, core, _ = make()
    for number, frame in enumerate([b"a", b"b", b"c"]):
        replica.client_message(A, wire.WRITE, number, frame, 0)
    assert effects(replica) == {"replies": [busy(A, 2, "too many writes are waiting")]}
    assert core.told == [("propose", 1, [b"a", b"b"])]


def test_frame_above_the_size_of_an_entry_is_proposed_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(requests, "ENTRY_BYTES_SOFT_MAX", 4)
    replica, core, _ = make()
    replica.client_message(A, wire.WRITE, 1, b"too large", 0)
    effects(replica)
    assert core.told == [("propose", 1, [b"too large"])]


def test_waiting_reads_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(requests, "READS_WAITING_MAX", 2)
    replica, _, _ = make()
    for number in range(3):
        replica.client_message(A, wire.READ, number, wire.encode([wire.LINEARIZABLE, 0, []]), 0)
    assert effects(replica) == {"replies": [busy(A, 2, "too many reads are waiting")]}


def test_requests_for_digests_are_bounded() -> None:
    replica, _, _ = make()
    for number in range(WAITERS_MAX + 1):
        replica.client_message(A, wire.VERIFY, number, wire.encode([5]), 0)
    assert effects(replica)["replies"] == [busy(A, WAITERS_MAX, "too many requests are waiting for digests")]


def test_replica_stops_if_its_files_hold_other_entries_than_it_wrote() -> None:
    replica, core, _ = make()
    core.loaded = lambda load, entries: False
    with pytest.raises(StorageError, match="other entries from 4 on"):
        replica.loaded(Load(4, 5), [Entry(4, 9, KIND_NOOP, b"")])
