"""The leader's answers to readers that wait."""

from __future__ import annotations

import msgspec
import pytest

from tests.unit.streams.leader import Leader
from zcluster.base import wire
from zcluster.base.types import NEVER
from zcluster.errors import Busy, Closed, Compacted, InvalidInput
from zcluster.machines.kv.state import REPLY_BYTES_MAX
from zcluster.machines.streams.operations import LIST, VERSION, Fetch
from zcluster.node.streams.fetches import PAGE_BYTES, TURN_BYTES_MAX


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


@pytest.mark.parametrize(
    "body", [b"", b"\xc1", wire.encode(["s", 0, -1, None, 0]), wire.encode(["s", 0, 0, 0, 10_001])]
)
def test_malformed_request_is_refused(body: bytes) -> None:
    leader = Leader()
    number = leader.send(body)
    assert leader.replies[number][0] == wire.E_BAD_ARGUMENTS


@pytest.mark.parametrize("parked", [False, True])
def test_one_turn_sends_a_bounded_amount_to_a_crowd_of_readers(parked: bool) -> None:
    leader, pages = Leader(), TURN_BYTES_MAX // PAGE_BYTES
    if not parked:
        leader.stream().append(bytes(PAGE_BYTES))
    numbers = [fetch(leader, "s", 0, 0) for _ in range(pages + 5)]
    if parked:
        leader.stream().append(bytes(PAGE_BYTES))
    assert [leader.replies[number] for number in numbers[pages:]] == 5 * [["many readers are being served"]]
    assert fetch(leader, "s", 1, 1) not in leader.replies, "a reader at the end can still wait"
    leader.turn()
    assert leader.replies[fetch(leader, "s", 0, 0)] == leader.replies[numbers[0]]


@pytest.mark.medium
def test_crowd_of_listings_shares_the_work_and_gets_a_bounded_answer() -> None:
    leader = Leader()
    for number in range(100):
        leader.stream(f"{number:0255}").configure()
    assert leader.service.query([[LIST.code]])[0] is leader.service.query([[LIST.code]])[0]
    answer = leader.machine.query([[LIST.code]] * 500)
    assert len(answer) < 1.01 * REPLY_BYTES_MAX and wire.decode(answer)[-1][0] == wire.E_FULL
    leader.stream().configure()
    assert len(leader.read([LIST.code], "linearizable", 1)) == 101


@pytest.mark.parametrize("waiting", [False, True])
def test_reader_does_not_go_on_in_a_cluster_that_has_replaced_its_own(
    waiting: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupted(*_: object) -> None:
        raise Closed("the cluster was removed")

    leader = Leader()
    leader.stream().append(b"old")
    reader = leader.stream().read(follow=True)
    next(reader)
    leader.stream().append(b"new")
    monkeypatch.setattr(leader, "cluster_id", lambda: "another")
    if waiting:
        monkeypatch.setattr(leader, "ask", interrupted)
    for _ in range(2):
        with pytest.raises(Compacted, match="restored or replaced") as caught:
            next(reader)
        assert (caught.value.first, caught.value.end) == (0, 2)


def test_fetch_is_refused_before_the_cluster_version_of_streams() -> None:
    with pytest.raises(InvalidInput, match=f"cluster version {VERSION}"):
        fetch(Leader(VERSION - 1), "s", 0, 0)


def test_number_of_waiting_readers_is_reported_and_follows_a_changed_setting() -> None:
    leader = Leader(watchers_max=1)
    fetch(leader, "s", 0, 0)
    leader.fetches.configure(msgspec.structs.replace(leader.settings, watchers_max=2))
    fetch(leader, "s", 0, 0)
    with pytest.raises(Busy):
        fetch(leader, "s", 0, 0)
    assert leader.fetches.status() == {"stream_readers": 2}


def test_applied_append_asks_for_a_turn_only_while_a_reader_waits() -> None:
    leader = Leader()
    leader.stream().append(b"")
    assert not leader.fetches.awaits_entries()
    fetch(leader, "s", 0, 1)
    leader.turn()
    assert not leader.fetches.awaits_entries()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(leader, "turn", lambda: None)
        leader.stream().append(b"")
    assert leader.fetches.awaits_entries()


def test_readers_that_are_told_to_ask_again_do_not_get_that_as_a_page(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zcluster.node.streams.fetches.TURN_BYTES_MAX", 1)
    leader = Leader()
    first = fetch(leader, "s", 0, 0, 500)
    others = [fetch(leader, "s", 0, 0) for _ in range(2)]
    leader.stream().append(b"x")
    assert leader.replies[first][:4] == [1, 0, 1, 0]
    assert [leader.replies[number] for number in others] == [["many readers are being served"]] * 2
