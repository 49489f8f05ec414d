"""What the tap notes about a node's messages, roles and log."""

from __future__ import annotations

from contextlib import closing

import msgspec
import pytest

from tests.unit.held_disk import HeldDisk
from tests.unit.node.recording import Recording
from zcluster.base import wire
from zcluster.base.types import KIND_FRAMES, KIND_NOOP, Configuration, Entry, HardState, SnapshotMeta, WriteBatch
from zcluster.consensus import api
from zcluster.node.loop import LoopInputs
from zcluster.node.tap import Tap, _span_of, find_discarded
from zcluster.storage.writer import Completion
from zcluster.system.message_notes import Note


def entry(index: int, epoch: int, data: bytes = b"old") -> Entry:
    return Entry(index, epoch, KIND_FRAMES, data)


@pytest.mark.parametrize(
    ("truncate_after", "new", "runs"),
    [
        (None, [entry(9, 3)], []),
        (5, [entry(6, 3)], [[6, 7], [8]]),
        (6, [], [[7], [8]]),
        (6, [entry(7, 1), entry(8, 2)], []),
        (None, [entry(5, 3), entry(6, 3)], []),
        (None, [entry(5, 3, b"new"), entry(6, 3), entry(7, 3, b"")], [[5], [7]]),
    ],
    ids=["appended", "conflict", "cut", "held-before-it-was-written", "only-the-ballot", "other-values"],
)
def test_discarded_entries_are_found(truncate_after: int | None, new: list[Entry], runs: list[list[int]]) -> None:
    held = {5: entry(5, 1), 6: entry(6, 1), 7: entry(7, 1), 8: entry(8, 2)}
    found = find_discarded(held, WriteBatch(1, truncate_after=truncate_after, entries=tuple(new)))
    assert [[old.index for old in run] for run in found] == runs


def test_the_writes_of_all_frames_and_entries_are_counted() -> None:
    frames = [msgspec.msgpack.encode(wire.Frame(1, 1, 0, [[1, b"key"]] * count)) for count in (1, 3)]
    batch = entry(1, 1, wire.encode_payload(wire.GROUP_FRAMES, 0, frames))
    others = [Entry(2, 1, KIND_NOOP, b""), entry(3, 1, wire.encode_version(0, 2))]
    assert _span_of([batch, *others, batch])["writes"] == 8
    assert _span_of([entry(1, 1, b"not a payload")])["writes"] is None


def test_a_reader_accepts_the_notes_of_older_and_newer_nodes() -> None:
    note = Note("n1", 1, "sent")
    fields = msgspec.to_builtins(note)
    assert msgspec.convert(fields[:11], Note) == msgspec.convert([*fields, "newer"], Note) == note


# -- a recording -------------------------------------------------------------------------------------------------------
META = SnapshotMeta(20, 3, Configuration((1, 2, 3)))
NOOP = Entry(7, 3, KIND_NOOP, b"")


class Node:
    """The core and the log writer, as far as the tap looks at them. Entries 5 and 6 are not committed."""

    def __init__(self):
        self.role, self.term, self.commit_index = "follower", 2, 4
        self.watcher = None

    def status(self):
        return api.Status(self.role, self.term, 2, self.commit_index, 6, 1, META.configuration, {})

    def uncommitted(self):
        return [entry(5, 1), entry(6, 2)]

    def completed(self):
        return Completion(seq=1, syncs=1)

    def watch(self, watcher):
        self.watcher = watcher


@pytest.fixture
def node():
    return Node()


@pytest.fixture
def recording(tmp_path):
    with closing(Recording(tmp_path)) as made:
        yield made


@pytest.fixture
def disk():
    return HeldDisk()


@pytest.fixture
def tap(tmp_path, node, recording, disk):
    made = Tap(tmp_path, "n1", 9, node, node, {2: "n2"}.get, {META: 1234}.get, disk)
    made.look()
    disk.deliver()
    assert recording.take("kind", "term", "number") == [("present", "follower", 2, 9)]
    yield made
    recording.path.unlink(missing_ok=True)
    made.look()
    disk.deliver()


@pytest.mark.parametrize(
    ("message", "facts"),
    [
        (api.AppendRequest(3, 6, 2, 4, (NOOP,)), (7, 7, "no-op")),
        (api.AppendRequest(3, 6, 2, 4), (None, 6, "empty")),
        (api.AppendReply(3, True, 7), (None, 7, "")),
        (api.AppendReply(3, False, 0, prev_index=6), (None, 6, "refused")),
        (api.Accept(3, 7, 4, (NOOP, entry(8, 3))), (7, 8, "")),
        (api.Accept(3, 7, 4), (None, 7, "empty")),
        (api.Accepted(3, 7), (None, 7, "")),
        (api.Accepted(3, 4, 7, 8, missing=True), (None, 8, "gap")),
        (api.PreVoteRequest(3, 6, 2), (None, 6, "")),
        (api.VoteRequest(3, 6, 2), (None, 6, "")),
        (api.TrialPrepare(3, 4, 6), (None, 6, "")),
        (api.PreVoteReply(3, True), (None, None, "granted")),
        (api.VoteReply(3, False), (None, None, "refused")),
        (api.TrialPromise(3, True, 2), (None, None, "granted")),
        (api.Prepare(3, 5), (5, None, "")),
        (api.Promised(3, True, 3, 5, (NOOP,)), (7, 7, "granted")),
        (api.Promised(3, False, 4, 5), (None, None, "refused")),
        (api.InstallSnapshot(3, META), (None, 20, "")),
        (api.TimeoutNow(3), (None, None, "")),
    ],
    ids=lambda value: type(value).__name__ if isinstance(value, api.Message) else value[2],
)
def test_note_of_a_message_has_its_indexes_and_its_outcome(tap, recording, message, facts):
    tap.messages([(2, message)])
    assert recording.take("kind", "peer", "term", "first", "last", "detail") == [
        ("sent", type(message).__name__, "n2", 3, *facts)
    ]


def test_request_and_reply_share_a_number_and_inspections_are_left_out(tap, recording):
    registration = wire.encode((5, 0, 0, [[wire.OP_REGISTER]]))
    requests = [
        (b"a", wire.WRITE, 1, registration),
        (b"b", wire.WRITE, 1, b"malformed"),
        (b"a", wire.STATUS, 2, b""),
        (b"a", wire.READ, wire.POLLS_FROM, b""),
    ]
    tap.inputs(LoopInputs(0, (), requests, 0, True))
    opening, malformed = recording.take("kind", "detail", "writes", "number")
    assert opening[:4] == ("request", "Write", "opens a session", 1)
    assert malformed[:4] == ("request", "Write", "", None)
    assert opening[4] != malformed[4]
    answers = [(b"b", wire.FAILED), (b"a", wire.PROGRESS), (b"a", wire.RESULT)]
    tap.replies([(client, wire.pack_head(kind, 1), b"") for client, kind in answers])
    assert recording.take("kind", "number") == [("reply", "Failed", malformed[4]), ("reply", "Result", opening[4])]


def test_overwritten_entries_are_noted_once_and_before_the_commit_of_their_successors(tap, node, recording):
    node.term, node.commit_index = 3, 5
    tap.batches([WriteBatch(2, HardState(3), truncate_after=4, entries=(entry(5, 3),))])
    assert recording.take("kind", "term", "first", "last") == [
        ("discard", "", 1, 5, 5),
        ("discard", "", 2, 6, 6),
        ("batch", "vote", 3, 5, 5),
        ("commit", "follower", 3, 5, 5),
    ]
    tap.batches([WriteBatch(3, truncate_after=5, entries=(entry(6, 3),))])
    tap.batches([WriteBatch(4, truncate_after=5)])
    assert recording.take("term", "last") == [("batch", 3, 6), ("discard", 3, 6), ("batch", 3, None)]


def test_received_checkpoint_is_noted_with_its_size(tap, recording):
    tap.message("received", 3, api.InstallSnapshot(3, META))
    tap.batches([WriteBatch(2, snapshot=META)])
    assert recording.take("peer", "last", "size_bytes")[:2] == [
        ("received", "replica 3", 20, 1234),
        ("install", "clients", 20, 1234),
    ]


def test_batch_is_noted_as_written_until_it_is_synced(tap, node, recording):
    node.watcher(Completion(seq=2, syncs=2, last_sync_ns=700), 2)
    assert recording.take("number", "took") == [("synced", 2, 700)]
    node.watcher(Completion(seq=3, syncs=2, last_sync_ns=700), 2)
    assert recording.take("number", "took") == [("written", 3, 0)]
    node.watcher(Completion(seq=4, syncs=2, last_sync_ns=700), 3)  # a full segment was synced
    assert recording.take("number", "took") == [("synced", 3, 0), ("written", 4, 0)]


def test_ended_recording_costs_nothing_and_a_resumed_node_joins_the_next(tap, node, recording, disk, tmp_path):
    recording.path.unlink()
    tap.look()
    disk.deliver()
    assert (tap.is_on, node.watcher) == (False, None)
    node.commit_index = 6
    with closing(Recording(tmp_path)) as following:
        tap.look_soon()
        assert tap.is_on
        tap.inputs(LoopInputs(0, (), [(b"a", wire.READ, 1, b"")], 0, True))
        tap.state()
        disk.deliver()
        noted = following.take()
        assert noted == [("present",), ("request",), ("present",)], "what was committed in between is no news"


def test_second_recording_does_not_take_a_commit_from_the_first(tap, node, recording, disk):
    node.commit_index = 6
    tap.look()
    disk.deliver()
    tap.state()
    assert recording.take("first", "last") == [("present", None, None), ("commit", 5, 6)]
