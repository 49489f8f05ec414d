"""Retention by age, size and consumption."""

from __future__ import annotations

import msgspec
import pytest

from tests.unit.streams.leader import Leader
from zcluster.errors import LimitReached
from zcluster.machines.streams.operations import RELEASE

both_places = pytest.mark.parametrize("segment_bytes", [4 << 20, 1000], ids=["tail", "segments"])


def hold(leader: Leader, group: str, partition: int, offset: int) -> int:
    """Note a group's commit, and return the stream's first offset."""
    transaction = leader.kv.transaction()
    leader.stream_backend.hold(transaction, "s", leader.stream().info().id, group, partition, offset)
    transaction.commit()
    return leader.stream().info().first


def test_configure_changes_only_what_it_names() -> None:
    stream = Leader().stream()
    stream.configure(max_age=1.5)
    assert stream.configure(max_bytes=10)[-3:] == (1.5, 10, False)
    assert stream.configure(max_age=None, until_consumed=True)[-3:] == (None, 10, True)
    assert stream.configure(max_bytes=None) == stream.info()


@both_places
def test_records_go_at_their_age_without_further_writes(segment_bytes: int) -> None:
    leader = Leader(stream_segment_bytes=segment_bytes)
    stream = leader.stream()
    stream.configure(max_age=100)
    for _ in range(10):
        stream.append(bytes(200))
        leader.sleep(10)
    leader.sleep(25)
    assert stream.info().first == 3
    index = leader.applied_index
    leader.sleep(200)
    assert (stream.info()[2:5], leader.contents) == ((10, 10, 0), {})
    assert leader.applied_index - index == 7, "the leader writes only when a record is due"
    leader.take_over()
    assert stream.append(b"") == 10, "an empty stream remembers its end"


@both_places
def test_restart_neither_hastens_nor_delays_the_end_of_a_record(segment_bytes: int) -> None:
    leader = Leader(stream_segment_bytes=segment_bytes)
    stream = leader.stream()
    stream.configure(max_age=100)
    stream.append(bytes(2000))
    leader.sleep(90)
    leader.take_over()
    leader.sleep(9)
    assert stream.info().first == 0
    leader.sleep(2)
    assert stream.info().first == 1


@pytest.mark.medium
def test_small_segment_has_a_small_row() -> None:
    leader = Leader(stream_segment_bytes=16_000)
    for number in range(64 * 34):  # 64 tails of 1,000 bytes each reach the bound on all tails
        leader.sleep(1)
        leader.stream(f"s{number % 64}").append(b"x")
    span_counts = {len(row.spans) for stream in leader.service.streams.values() for row in stream.segments}
    assert span_counts and max(span_counts) <= 3


def test_new_leader_removes_what_grew_old_while_the_cluster_was_down() -> None:
    leader = Leader()
    leader.stream().configure(max_age=100)
    leader.stream().append(b"")
    leader.now += 101 * 10**9
    leader.take_over()
    assert leader.stream().info().first == 1


def test_old_batch_does_not_shield_itself_behind_a_new_record_of_its_segment() -> None:
    leader = Leader(stream_segment_bytes=10_000)
    stream = leader.stream()
    stream.append(b"old")
    leader.sleep(90)
    stream.append(bytes(10_000))
    assert stream.configure(max_age=80).first == 1


@both_places
def test_size_stays_within_max_bytes_and_the_newest_append_stays(segment_bytes: int) -> None:
    leader = Leader(stream_segment_bytes=segment_bytes)
    stream = leader.stream()
    stream.configure(max_bytes=3000)
    for number in range(100):
        stream.append(bytes(71))  # 100 bytes as it is stored
        assert stream.info().size_bytes == min(3000, 100 * (number + 1))
    assert len(leader.contents) <= 4
    stream.append(bytes(5000))
    assert [record.offset for record in stream.read()] == [100]


@both_places
def test_until_consumed_removes_what_every_partition_of_every_group_has_passed(segment_bytes: int) -> None:
    leader = Leader(stream_segment_bytes=segment_bytes)
    stream = leader.stream()
    stream.configure(until_consumed=True)
    stream.append_all([bytes(200)] * 10)
    assert [hold(leader, *holder, 0) for holder in [("a", 0), ("a", 1), ("b", 0)]] == [0, 0, 0]
    leader.take_over()
    assert [hold(leader, "a", 0, 9), hold(leader, "b", 0, 4), hold(leader, "a", 1, 7)] == [0, 0, 4]
    transaction = leader.kv.transaction()
    leader.stream_backend.release(transaction, "s", "b")
    transaction.commit()
    assert stream.info().first == 7


def test_until_consumed_keeps_unread_records_beyond_their_age_and_size() -> None:
    leader = Leader()
    stream = leader.stream()
    stream.configure(max_age=10, max_bytes=100, until_consumed=True)
    for _ in range(5):
        stream.append(bytes(200))
    leader.sleep(20)
    assert stream.info().first == 0, "no group has read them"
    assert hold(leader, "a", 0, 2) == 2
    stream.append(b"young")
    assert hold(leader, "a", 0, 6) == 5, "consumed, but within both limits"


def test_hold_of_a_deleted_stream_does_not_reach_its_successor() -> None:
    leader = Leader()
    stream = leader.stream()
    old_id = stream.configure().id
    stream.delete()
    stream.configure(until_consumed=True)
    stream.append(b"unread")
    transaction = leader.kv.transaction()
    leader.stream_backend.hold(transaction, "s", old_id, "a", 0, 1)
    transaction.commit()
    assert stream.info().first == 0


@pytest.mark.parametrize(("group", "partition"), [("other", 0), ("group", 1)])
def test_hold_beyond_the_bounds_is_refused_and_keeps_nothing(group, partition, monkeypatch) -> None:
    monkeypatch.setattr("zcluster.machines.streams.service.GROUPS_MAX", 1)
    monkeypatch.setattr("zcluster.machines.streams.service.PARTITIONS_MAX", 1)
    leader = Leader()
    leader.stream().configure(until_consumed=True)
    leader.stream().append_all([b"a", b"b"])
    assert hold(leader, "group", 0, 1) == 1
    with pytest.raises(LimitReached, match="delete a group"):
        hold(leader, group, partition, 1)
    assert hold(leader, "group", 0, 2) == 2


def test_release_does_not_create_a_stream() -> None:
    leader = Leader()
    assert leader.run_all([[RELEASE.code, "s", "group"]]) == [None]
    assert not leader.stream().info().exists


def test_changed_limits_are_in_force_once_they_are_logged() -> None:
    leader = Leader(streams_max=1, streams_bytes_max=1 << 30, stream_segment_bytes=1000)
    leader.stream().append(b"x")
    leader.upkeep.configure(msgspec.structs.replace(leader.settings, streams_max=2))
    assert leader.upkeep.limits() == {"streams_max": 1, "streams_bytes_max": 1 << 30, "stream_segment_bytes": 1000}
    leader.turn()
    leader.stream("second").configure()
    assert leader.upkeep.status() == {
        "streams": 2,
        "streams_bytes": leader.stream().info().size_bytes,
        "streams_bytes_max": 1 << 30,
    }


@pytest.mark.parametrize("how", ["refused", "deposed"])
def test_limits_are_proposed_again_only_if_their_proposal_may_be_lost(how: str) -> None:
    leader = Leader()
    upkeep = leader.upkeep
    upkeep.configure(msgspec.structs.replace(leader.settings, streams_max=2))
    ((frame, done),) = upkeep.turn(leader).proposals
    if how == "refused":
        done(None)
    else:
        done(leader.applied_index + 1)
        assert upkeep.turn(leader) is None
        upkeep.step_down()
    assert [again for again, _ in upkeep.turn(leader).proposals] == [frame]
