"""Replicas compare their histories by content, ignore a peer that differs, and stop only for a quorum."""

from __future__ import annotations

import random

import msgspec
import pytest

from tests.unit.node.scripted import META0, EchoMachine, effects, make
from zcluster.base import wire
from zcluster.base.checksum import crc32
from zcluster.base.history import CHECKSUMS_MAX, extended, first_difference, history_of
from zcluster.base.types import KIND_FRAMES, KIND_NOOP, Divergence, Entry, SnapshotMeta, StoredEntry, WriteBatch
from zcluster.consensus import api
from zcluster.consensus.api import AppendRequest, Claim, Heartbeat, HeartbeatReply, InstallSnapshot, Ready
from zcluster.node.applier import Applied
from zcluster.node.histories import DivergenceDetector

TERM = 3


def log(letters, epoch=1):
    """A dash is a no-op, and any other character is a write of it."""
    return [
        Entry(index, epoch, KIND_NOOP, b"")
        if letter == "-"
        else Entry(index, epoch, KIND_FRAMES, wire.encode_payload(0, 1, [letter.encode()]))
        for index, letter in enumerate(letters, 1)
    ]


def history(letters):
    return extended(history_of(None), log(letters))


def checkpoint(letters):
    return SnapshotMeta(len(letters), 1, META0.configuration, history=history(letters))


def claim(applied, logged=None, sent_at=100):
    return Claim(history(applied), sent_at, logged and history(logged))


def heartbeat(sent, quorum_time=0, term=TERM):
    return Heartbeat(term, 1, 0, quorum_time, claim=sent)


def pre_vote(sent):
    return api.PreVoteRequest(TERM, 1, 1, claim=sent)


def after_applying(letters):
    return DivergenceDetector(Applied(EchoMachine(), checkpoint(letters)))


def quarantined(on_disk="-abcd"):
    """It had applied -abcd when it stopped for entry 4, and has no checkpoint."""
    applied = Applied(EchoMachine(), META0)
    histories = DivergenceDetector(applied)
    histories.recover(log(on_disk), 0, Divergence(4, history("-abcd")))
    return histories, applied


def admitted(histories, incarnation=1):
    kinds = {"entries": AppendRequest(TERM, 0, 0, 0), "vote": api.VoteReply(TERM, True)}
    return {name for name, message in kinds.items() if histories.admits(2, incarnation, message, TERM)}


def test_generated_forks_are_found_at_their_first_different_entry():
    draw = random.Random(1)

    def applied_history(letters):
        applied = Applied(EchoMachine(), META0)
        for entry in log(letters, epoch=draw.randrange(9)):
            applied.apply(entry)
            if draw.random() < 0.3:
                applied = Applied(EchoMachine(), applied.meta)
        return applied.history

    for _ in range(200):
        one = "-" + "".join(draw.choices("-abc", k=draw.randrange(12)))
        other = one[: draw.randrange(12)] + "-" + "".join(draw.choices("-xyz", k=draw.randrange(5)))
        expected = next((index for index, (a, b) in enumerate(zip(one, other, strict=False), 1) if a != b), 0)
        assert first_difference(applied_history(one), applied_history(other)) == expected, (one, other)


def test_forgotten_and_unknown_entries_raise_no_alarm():
    letters = "-a" * CHECKSUMS_MAX
    whole = history(letters)
    assert (whole.first, len(whole.checksums)) == (CHECKSUMS_MAX + 1, 13 * CHECKSUMS_MAX)
    for count in (1, 2, 140, 141):
        assert not first_difference(whole, history(letters[:count]))
        from_older_release = history_of(SnapshotMeta(count, 1, META0.configuration))
        assert not first_difference(whole, extended(from_older_release, log(letters)))


def test_entries_left_on_disk_have_the_same_history():
    stored = [StoredEntry(one.index, 1, one.kind, b"", len(one.data), crc32(one.data)) for one in log("-ab")]
    assert extended(history_of(None), stored) == history("-ab")


def test_message_with_a_cut_checksum_cannot_be_decoded():
    with pytest.raises(wire.DecodeError):
        msgspec.msgpack.decode(wire.encode([7, 1, 1, 0, 0, 0, False, 0, [[1, 1, b"cut"], 0]]), type=api.AnyMessage)


@pytest.mark.parametrize("kind", [Heartbeat, api.PreVoteRequest, api.VoteRequest, api.TrialPrepare, api.Prepare])
@pytest.mark.parametrize("box", ["messages", "messages_after_persist"])
def test_heartbeats_and_requests_for_votes_show_another_history(kind, box):
    sender, core, _ = make(applied=checkpoint("-ab-x"))
    core.leader = 0
    core.readys.append(Ready(seq=0, **{box: [(2, kind(TERM, 1, 1))]}))
    ((_, message),) = effects(sender)["messages"]
    for own, is_heard in (("-ab", True), ("-ab-xy", True), ("-abc", False), ("-ab-z", False)):
        receiver, core, _ = make(applied=checkpoint(own))
        receiver.peer_message(1, 1, message, 0)
        receiver.peer_message(1, 1, AppendRequest(TERM, 0, 0, 0), 0)
        assert len(core.told) == 2 * is_heard


def test_replica_stops_only_if_a_quorum_goes_on_following_the_other_history():
    histories = after_applying("-abcd")
    assert not histories.admits(2, 1, heartbeat(claim("-ab-"), quorum_time=90), TERM)
    assert not histories.admits(2, 1, heartbeat(claim("-ab-", sent_at=200), quorum_time=100), TERM)
    assert not histories.must_stop and admitted(histories, incarnation=2) == {"entries", "vote"}
    histories.admits(2, 1, heartbeat(claim("-ab-", sent_at=300), quorum_time=200), TERM)
    assert histories.must_stop and histories.divergence == Divergence(4, history("-abcd"))


def test_contradicted_replica_writes_a_checkpoint():
    replica, core, _ = make()
    core.readys.append(Ready(seq=0, committed=log("-abc")))
    assert "capture" not in effects(replica)
    replica.peer_message(2, 1, pre_vote(claim("-ab-")), 0)
    assert effects(replica)["capture"][0].history == history("-abc")


def test_leader_with_another_uncommitted_log_is_ignored_until_it_follows():
    histories, other = after_applying("-abcd"), claim("-a", logged="-ab-xyz")
    assert histories.admits(2, 1, pre_vote(other), TERM)
    assert histories.admits(2, 1, heartbeat(other, term=TERM - 1), TERM), "a deposed leader's entries may have lost"
    assert not histories.admits(2, 1, heartbeat(other, quorum_time=200), TERM)
    assert not histories.must_stop and not admitted(histories)
    histories.admits(2, 1, HeartbeatReply(TERM, 1), TERM)
    assert admitted(histories) == {"entries", "vote"}


def test_peer_is_heard_again_once_another_leader_has_replaced_its_log():
    histories = after_applying("-abcd")
    assert not histories.admits(2, 1, heartbeat(claim("-a", logged="-ab-xyz")), TERM)
    histories.admits(2, 1, pre_vote(claim("-ab")), TERM)
    assert 2 in histories.contradictions, "it has not applied the entry that differed"
    histories.admits(2, 1, pre_vote(claim("-abc")), TERM)
    assert not histories.contradictions and admitted(histories) == {"entries", "vote"}


def test_replaced_log_is_no_longer_claimed():
    histories = after_applying("-a")
    histories.recover(log("-abc"), 2, None)
    histories.writes(WriteBatch(seq=1, entries=log("-abc-")[4:]))
    assert histories.with_claim(pre_vote(None), 100).claim == claim("-a", logged="-abc")
    histories.writes(WriteBatch(seq=2, entries=log("-ab-")[3:]))
    assert histories.with_claim(pre_vote(None), 100).claim == claim("-a")


def test_checkpoint_of_another_history_is_not_installed():
    replica, core, _ = make(applied=checkpoint("-abcd"))
    replica.install(2, 1, InstallSnapshot(TERM, checkpoint("-ab-xyz")), EchoMachine(), 0)
    effects(replica)
    assert not core.told and replica.histories.needs_storing
    assert replica.histories.admits_checkpoint(2, 1, checkpoint("-abcd-x"))


def test_checkpoint_that_the_core_passes_over_goes_once_the_log_contradicts_it():
    replica, core, _ = make(applied=checkpoint("-ab"))
    replica.install(2, 1, InstallSnapshot(TERM, checkpoint("-abcde")), EchoMachine(), 0)
    effects(replica)
    assert not replica.histories.needs_storing
    core.readys.append(Ready(seq=0, committed=log("-ab-")[3:]))
    effects(replica)
    assert replica.histories.needs_storing


@pytest.mark.parametrize(
    ("sent", "expected"),
    [
        (None, set()),
        (claim("-abcd-"), {"entries", "vote"}),
        (claim("-a", logged="-abcd"), {"entries", "vote"}),
        (claim("-ab"), {"vote"}),
        (claim("-a", logged="-abc-x"), {"vote"}),
        (claim("-ab-x"), set()),
        (claim("-a", logged="-ab-x"), set()),
        (claim("-ab" + "-x" * CHECKSUMS_MAX), set()),
    ],
)
def test_stopped_replica_compares_again_before_its_log_changes(sent, expected):
    histories, _ = quarantined()
    histories.admits(2, 1, pre_vote(sent), TERM)
    assert admitted(histories) == expected
    assert histories.admits_checkpoint(2, 1, SnapshotMeta(9, 1, META0.configuration)) == ("entries" in expected)


def test_quarantine_ends_under_a_leader_once_the_history_is_applied_again():
    histories, applied = quarantined()
    for entry in log("-abcd"):
        histories.end_turn(has_leader=True)
        assert histories.divergence is not None
        applied.apply(entry)
    histories.end_turn(has_leader=False)
    assert histories.divergence is not None
    histories.end_turn(has_leader=True)
    assert histories.divergence is None and histories.needs_storing


@pytest.mark.parametrize("on_disk", ["-ab", "-ab-x"])
def test_divergence_of_files_that_were_replaced_is_forgotten(on_disk):
    histories, _ = quarantined(on_disk)
    assert histories.divergence is None and histories.needs_storing
