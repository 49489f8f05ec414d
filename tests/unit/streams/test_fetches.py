"""The leader's answers to readers that wait."""

from __future__ import annotations

import pytest

from tests.unit.streams.leader import Leader
from zcluster import wire
from zcluster.errors import Busy
from zcluster.streams.operations import Fetch
from zcluster.types import NEVER


def fetch(leader: Leader, name: str, stream_id: int, offset: int, wait_ms: int = 1000) -> int:
    return leader.send(wire.encode(Fetch(name, stream_id, offset, None, wait_ms)))


def test_append_answers_the_readers_of_its_stream_alone() -> None:
    leader = Leader(stream_segment_bytes=128)
    leader.stream("a").configure()
    a, also_a, b, c = (fetch(leader, name, 0, 0) for name in "aabc")
    leader.kv.put("key", b"")
    assert leader.replies == {}
    leader.stream("a").append(b"x")
    assert set(leader.replies) == {a, also_a}
    leader.stream("b").append(bytes(200))  # sealed at once
    assert [leader.replies[number][:4] for number in (a, also_a, b)] == [[1, 0, 1, 0], [1, 0, 1, 0], [2, 0, 1, 0]]
    assert c not in leader.replies


def test_each_wait_ends_at_its_own_time_with_an_empty_page() -> None:
    leader = Leader()
    short, long = fetch(leader, "a", 0, 0, 100), fetch(leader, "a", 0, 0, 1000)
    leader.sleep(0.5)
    assert leader.replies == {short: [0, 0, 0, 0, b"", []]}
    leader.sleep(0.5)
    assert set(leader.replies) == {short, long}
    assert leader.fetches.next_deadline() == leader.upkeep.next_deadline() == NEVER


def test_reader_of_a_stream_that_was_emptied_waits_instead_of_spinning() -> None:
    leader = Leader()
    leader.stream().trim(leader.stream().append(b"") + 1)
    for offset, time_ms in [(1, None), (None, None), (None, 1 << 50)]:
        leader.send(wire.encode(Fetch("s", 1, offset, time_ms, 1000)))
    assert leader.replies == {}


def test_waiting_reader_learns_at_once_that_its_stream_was_deleted() -> None:
    leader = Leader()
    number = fetch(leader, "s", leader.stream().configure().id, 0)
    leader.stream().delete()
    assert leader.replies[number][3] is None


def test_only_a_follower_that_is_served_skips_the_read_barrier() -> None:
    """A new or deposed leader may lag, so its word that an offset is beyond the end, or is the end, proves nothing."""
    leader = Leader()
    leader.stream().append(b"")
    for stream_id, offset, wait_ms, barriers in [(1, 0, 9, 0), (1, 1, 9, 0), (1, 0, 0, 1), (1, 2, 9, 1), (2, 0, 9, 1)]:
        leader.barriers = 0
        fetch(leader, "s", stream_id, offset, wait_ms)
        assert leader.barriers == barriers


def test_waiting_readers_are_bounded_and_go_to_the_next_leader() -> None:
    leader = Leader(watchers_max=2)
    numbers = [fetch(leader, name, 0, 0) for name in "ab"]
    with pytest.raises(Busy, match="watchers_max"):
        fetch(leader, "c", 0, 0)
    assert [number for _, number in leader.fetches.step_down()] == numbers
    fetch(leader, "c", 0, 0)


@pytest.mark.parametrize("body", [b"", b"\xc1", wire.encode(["s", 0, -1, None, 0]), wire.encode(["s", 0, 0, 0, 9999])])
def test_malformed_request_is_refused(body: bytes) -> None:
    leader = Leader()
    number = leader.send(body)
    assert leader.replies[number][0] == wire.E_BAD_ARGUMENTS
