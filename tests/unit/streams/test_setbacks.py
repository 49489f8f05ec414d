"""The times of records, retention and reads by time, after the clock was wrong and has been corrected."""

from __future__ import annotations

import pytest

from tests.unit.streams.leader import Leader
from zcluster.errors import Compacted
from zcluster.machines.streams.records import time_of
from zcluster.machines.streams.setbacks import SETBACKS_MAX, Setback, corrected, with_pause

YEAR_S = 365 * 86_400
both_ways = pytest.mark.parametrize("error_s", [YEAR_S, -YEAR_S], ids=["ahead", "behind"])


def append_under_a_wrong_clock(leader: Leader, error_s: int) -> None:
    leader.clock_error_s = error_s
    leader.stream().append(b"wrong")
    leader.sleep(5)
    leader.take_over()
    leader.clock_error_s = 0


def values_since(leader: Leader, seconds_ago: int) -> list[bytes]:
    return [record.value for record in leader.stream().read(time_of(leader.wall_ms - 1000 * seconds_ago))]


@both_ways
def test_new_records_get_the_right_time_and_all_go_at_their_age(error_s: int) -> None:
    leader = Leader()
    stream = leader.stream()
    stream.configure(max_age=100)
    append_under_a_wrong_clock(leader, error_s)
    leader.sleep(20)
    stream.append(b"right")
    assert stream.fetch(1).records[0].time == time_of(leader.wall_ms)
    firsts = []
    for seconds in (74, 8, 17, 2):
        leader.take_over()
        leader.sleep(seconds)
        firsts.append(stream.info().first)
    assert firsts == [0, 1, 1, 2]


def test_clock_that_was_behind_does_not_change_the_age_of_earlier_records() -> None:
    leader = Leader()
    stream = leader.stream()
    stream.configure(max_age=100)
    stream.append(b"before")
    leader.sleep(50)
    append_under_a_wrong_clock(leader, -YEAR_S)
    assert values_since(leader, 60) == [b"before", b"wrong"]
    leader.sleep(44)
    assert stream.info().first == 0
    leader.sleep(2)
    assert stream.info().first == 1


@both_ways
def test_read_by_time_finds_the_records_on_both_sides(error_s: int) -> None:
    leader = Leader()
    stream = leader.stream()
    stream.append(b"before")
    append_under_a_wrong_clock(leader, error_s)
    for value in (b"first", b"second"):
        stream.append(value)
        leader.sleep(10)
    assert values_since(leader, 60) == [b"before", b"wrong", b"first", b"second"]
    assert values_since(leader, 15) == [b"second"]
    stream.trim(2)
    assert values_since(leader, 15) == [b"second"]
    with pytest.raises(Compacted):
        values_since(leader, 60)


def test_upgrade_frees_a_cluster_whose_log_time_is_stuck_in_the_future() -> None:
    leader = Leader(version=7)
    stream = leader.stream()
    stream.configure(max_age=100)
    append_under_a_wrong_clock(leader, YEAR_S)
    leader.sleep(200)
    assert (stream.info().first, leader.service.setbacks) == (0, ())
    leader.machine.upgrade(8)
    leader.sleep(102)
    assert stream.info().first == 1


@pytest.mark.medium
def test_many_small_setbacks_do_not_displace_a_large_one() -> None:
    leader = Leader()
    for error_s in [YEAR_S] + [10] * SETBACKS_MAX:
        append_under_a_wrong_clock(leader, error_s)
        leader.stream().append(b"right")
    assert len(leader.service.setbacks) == SETBACKS_MAX
    leader.sleep(200)
    leader.stream().configure(max_age=100)
    leader.sleep(101)
    assert leader.stream().info().first == leader.stream().info().end


def test_record_from_the_future_keeps_its_time_unless_a_setback_explains_it() -> None:
    setbacks = (Setback(from_ms=900, to_ms=500),)
    assert [corrected(setbacks, time_ms, now_ms=600) for time_ms in (900, 901)] == [500, 901]


def restore_after(leader: Leader, seconds: int) -> None:
    backup_ms = leader.wall_ms
    leader.clock_error_s += seconds
    leader.service.setbacks = with_pause(leader.service.setbacks, backup_ms, leader.wall_ms)
    leader.take_over()


def test_time_between_a_backup_and_its_restore_does_not_age_records() -> None:
    leader = Leader()
    stream = leader.stream()
    stream.configure(max_age=100)
    for _ in range(2):
        stream.append(b"")
        leader.sleep(30)
        restore_after(leader, YEAR_S)
    stream.append(b"")
    firsts = []
    for seconds in (38, 4, 26, 4, 26, 4):
        leader.sleep(seconds)
        firsts.append(stream.info().first)
    assert firsts == [0, 1, 1, 2, 2, 3]


def test_restored_records_keep_their_times_and_outlast_a_setback() -> None:
    leader = Leader()
    stream = leader.stream()
    stream.configure(max_age=100)
    stream.append(b"trimmed")
    leader.sleep(10)
    stream.trim(stream.append(b"kept"))
    restore_after(leader, YEAR_S)
    leader.clock_error_s -= 60
    leader.sleep(1)
    assert values_since(leader, YEAR_S - 55) == [b"kept"]
