"""A watcher hears every change once, in order, whatever happens in between."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.unit.node.shared_state import SECOND, A, B, Leader
from zcluster.base import wire
from zcluster.machines.host import ClusterMachine
from zcluster.machines.kv.history import ChangeHistory
from zcluster.machines.kv.state import StateLimits
from zcluster.machines.kv.store import Puts
from zcluster.node.kv import feeds, trail, watches
from zcluster.node.kv.watches import Watches, WatchRequest


def put(key: str, value: bytes = b"v") -> list[Any]:
    return [wire.OP_PUT, key, value]


def watch(leader: Leader, prefix: str, revision: int = 0, number: int = 1, client: bytes = A) -> list[Any]:
    """Returns: kind and content of the answers of that turn."""
    leader.ask(wire.WATCH, number, prefix, revision, True, client=client)
    return [answer[2:] for answer in leader.turn()]


def settled(leader: Leader) -> list[Any]:
    """Returns: the content of the answers of as many turns as it takes."""
    answers = leader.turn()
    while leader.replica.next_deadline() == 0:
        answers += leader.turn()
    return [content for _, _, kind, content in answers if kind == wire.RESULT]


def heard(leader: Leader, prefix: str, revision: int) -> list[Any]:
    leader.ask(wire.WATCH, 1, prefix, revision, True)
    return settled(leader)


def contents(leader: Leader) -> list[Any]:
    return [content for _, _, _, content in leader.turn()]


# -- changes -----------------------------------------------------------------------------------------------------------
def test_change_answers_those_who_watch_its_prefix() -> None:
    leader = Leader()
    for client, prefix in [(A, "user/"), (B, "user/"), (b"c", ""), (b"d", "user/a/b"), (b"e", "job/")]:
        assert watch(leader, prefix, client=client) == []
    leader.apply(put("user/a"), [wire.OP_DELETE, "user/a"], put("x"))
    user = [3, [1, "user/a", b"v", 2, "user/a", None]]
    everything = [3, [1, "user/a", b"v", 2, "user/a", None, 3, "x", b"v"]]
    answers = [(A, 1, wire.RESULT, user), (B, 2, wire.RESULT, user), (b"c", 3, wire.RESULT, everything)]
    assert sorted(leader.turn(), key=lambda answer: answer[1]) == answers
    assert leader.turn() == [], "a question has one answer"
    leader.apply(put("job/1"))
    assert leader.turn() == [(b"e", 5, wire.RESULT, [4, [4, "job/1", b"v"]])]


def test_watch_crosses_a_jump_but_does_not_begin_inside_it() -> None:
    leader = Leader(wire.JUMPS_SINCE)
    leader.apply(put("a"))
    leader.machine.kv.jump(2, 1000)
    leader.apply(put("b"))
    assert heard(leader, "", 0) == [[1001, [1, "a", b"v", 1001, "b", b"v"]]]
    for revision in (1, 1000):
        assert heard(leader, "", revision) == [[1001, [1001, "b", b"v"]]]
    for revision in (2, 999):
        assert heard(leader, "", revision) == [[1001, None]]


def test_same_prefix_shares_one_encoding() -> None:
    leader = Leader()
    for client in (A, B):
        watch(leader, "k", client=client)
    leader.apply(put("k"))
    (_, _, first), (_, _, second) = leader.replica.turn(0, 0).replies
    assert first is second


def test_many_watchers_are_answered_in_several_turns(monkeypatch: pytest.MonkeyPatch) -> None:
    """Heartbeats and writes wait for the end of a turn."""
    monkeypatch.setattr(watches, "ANSWERS_A_TURN", 2)
    leader = Leader()
    for number in range(5):
        watch(leader, "k", number=number)
    leader.apply(put("k"))
    answered = [len(leader.turn())]
    while leader.replica.next_deadline() == 0:
        answered.append(len(leader.turn()))
    assert answered == [2, 2, 1]


def test_writer_hears_of_its_change_before_watchers() -> None:
    leader = Leader()
    watch(leader, "")
    leader.replica.client_message(B, wire.WRITE, 7, wire.encode((5, 0, 0, [[wire.OP_REGISTER]])), 0)
    leader.turn()
    leader.core.commit_all()
    [(_, _, _, [session])] = leader.turn()
    leader.replica.client_message(B, wire.WRITE, 8, wire.encode((session, 1, 1, [put("k")])), 0)
    leader.turn()
    leader.core.commit_all()
    assert leader.turn() == [(B, 8, wire.RESULT, [1]), (A, 1, wire.RESULT, [1, [1, "k", b"v"]])]


def test_earlier_changes_are_answered_at_once() -> None:
    leader = Leader()
    leader.apply(put("a"), put("b"), put("a", b"2"))
    assert watch(leader, "a", 1) == [(wire.RESULT, [3, [3, "a", b"2"]])]
    assert watch(leader, "a", 3) == []


def test_answer_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(feeds, "ANSWER_CHANGES", 2)
    monkeypatch.setattr(feeds, "ANSWER_BYTES", 1000)
    leader = Leader()
    watch(leader, "")
    leader.apply(put("a"), put("b"), put("c"))
    assert contents(leader) == [[2, [1, "a", b"v", 2, "b", b"v"]]]
    watch(leader, "", 3)
    leader.apply(put("a", bytes(2000)), put("b"))
    assert contents(leader) == [[4, [4, "a", bytes(2000)]]]


def test_long_history_is_looked_through_in_slices(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watches, "LOOK_MAX", 10)
    leader = Leader()
    for _ in range(3):
        leader.apply(*(put("k") for _ in range(1000)))
    leader.apply(put("z"))
    assert watch(leader, "z", 0) == []
    assert watch(leader, "", 3000, number=2) == [(wire.RESULT, [3001, [3001, "z", b"v"]])], "a recent one need not wait"
    assert settled(leader) == [[3001, [3001, "z", b"v"]]]


# -- positions ---------------------------------------------------------------------------------------------------------
def small_history(leader: Leader) -> ClusterMachine:
    """Let the leader's history hold few changes: two blocks of 1,000."""
    machine = ClusterMachine(64, 1 << 20, 100, StateLimits(history_changes=1000, history_bytes=1 << 20))
    machine.upgrade(leader.machine.version)
    leader.install(machine)
    leader.turn()
    return machine


def flood(leader: Leader, key: str = "other", value: bytes = b"v") -> None:
    """Replace the whole of a small history, within one turn."""
    for _ in range(5):
        leader.apply(*(put(key, value) for _ in range(1000 if len(value) < 1000 else 1)))


def test_quiet_watchers_of_a_client_share_one_message_of_progress() -> None:
    leader = Leader(watchers_max=1000)
    history = small_history(leader).kv.changes
    requests = [leader.ask(wire.WATCH, number, f"quiet/{number}", 0, True) for number in range(1000)]
    assert leader.turn() == []
    flood(leader)
    assert leader.turn() == [(A, 0, wire.PROGRESS, [history.last, requests])]
    flood(leader)
    assert leader.turn() == [], "progress takes a bounded share of the leader's time"
    leader.now = leader.replica.next_deadline()
    assert leader.turn() == [(A, 0, wire.PROGRESS, [history.last, requests])]


def test_watcher_that_is_too_far_behind_its_own_keys_is_told() -> None:
    leader = Leader()
    history = small_history(leader).kv.changes
    flood(leader, "k")
    assert heard(leader, "k", history.first - 1) == [[history.first, None]]
    assert not leader.watches.asked


def test_slow_watcher_costs_no_more_than_the_history() -> None:
    leader = Leader()
    history = small_history(leader).kv.changes
    watch(leader, "k")
    leader.apply(put("k"))
    leader.turn()
    flood(leader, "k")
    leader.turn()
    assert heard(leader, "k", 1) == [[history.first, None]]


@pytest.mark.parametrize("value", [b"v", bytes(1 << 20)], ids=["many", "large"])
def test_other_keys_do_not_push_changes_out_between_two_requests(value: bytes) -> None:
    leader = Leader()
    history = small_history(leader).kv.changes
    watch(leader, "k")
    leader.apply(put("k"))
    assert contents(leader) == [[1, [1, "k", b"v"]]]
    large = bytes(100_000)
    leader.apply(put("k", large), put("k"))
    flood(leader, value=value)
    assert history.first > 3
    assert heard(leader, "k", 1) == [[history.last, [2, "k", large, 3, "k", b"v"]]]


@pytest.mark.parametrize("value", [b"v", bytes(1 << 20)], ids=["many", "large"])
def test_new_leader_serves_a_revision_that_other_keys_have_pushed_out(value: bytes) -> None:
    leader = Leader()
    history = small_history(leader).kv.changes
    leader.core.is_leader = False
    large = bytes(100_000)
    leader.apply(put("k"), [wire.OP_DELETE, "k"], put("k", large))
    flood(leader, value=value)
    leader.turn()
    leader.core.is_leader = True
    assert history.first > 3
    assert heard(leader, "k", 0) == [[history.last, [1, "k", b"v", 2, "k", None, 3, "k", large]]]


def test_keys_alone_prove_that_nothing_was_missed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(trail, "BLOCKS_BYTES_MAX", 0)
    leader = Leader()
    history = small_history(leader).kv.changes
    leader.apply(put("k", b"lost"), [wire.OP_DELETE, "k"])
    flood(leader)
    assert heard(leader, "k", 0) == [[history.first, None]], "the first value is gone"
    assert heard(leader, "k", 1) == [[history.last, [2, "k", None]]]
    assert heard(leader, "k", 2) == []
    leader.now += trail.KEEP
    leader.turn()
    assert heard(leader, "quiet", 2) == [[history.first, None]]


def test_trail_forgets_its_oldest_keys_beyond_its_bound(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(trail, "BLOCKS_BYTES_MAX", 0)
    monkeypatch.setattr(trail, "KEYS_BYTES_MAX", 10_000)  # the keys of one block
    leader = Leader()
    history = small_history(leader).kv.changes
    flood(leader)
    assert heard(leader, "quiet", 0) == [[history.first, None]]
    assert heard(leader, "quiet", history.first - 1) == []


def test_watcher_hears_more_deletions_than_the_history_holds() -> None:
    leader = Leader()
    small_history(leader)
    keys = [f"k{number}" for number in range(6000)]
    [*_, position] = leader.apply(*map(put, keys))
    assert heard(leader, "k", position) == []
    for start in range(0, len(keys), 1000):
        leader.apply(*([wire.OP_DELETE, key] for key in keys[start : start + 1000]))
    deleted, answers = [], settled(leader)
    while answers:
        [(position, changes)] = answers
        deleted += changes[1::3]
        answers = heard(leader, "k", position)
    assert deleted == keys


def test_feeds_of_slow_watchers_are_bounded_together(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watches, "FEEDS_BYTES_MAX", 50_000)
    leader = Leader()
    history = small_history(leader).kv.changes
    watch(leader, "k")
    leader.apply(put("k"), put("k", bytes(100_000)), put("k"))
    leader.turn()
    flood(leader)
    leader.turn()
    monkeypatch.setattr(trail, "BLOCKS_BYTES_MAX", 0)
    flood(leader)
    assert heard(leader, "k", 1) == [[history.first, None]]


@pytest.mark.parametrize(("bytes_max", "kept"), [(50_000, ["a"]), (10_000, [])])
def test_largest_feeds_are_dropped_first_and_only_down_to_the_bound(bytes_max, kept, monkeypatch) -> None:
    monkeypatch.setattr(watches, "FEEDS_BYTES_MAX", bytes_max)
    monkeypatch.setattr(trail, "BLOCKS_BYTES_MAX", 0)
    leader = Leader()
    small_history(leader)
    for number, prefix in enumerate("ab"):
        watch(leader, prefix, number=number)
    leader.apply(put("a", bytes(30_000)), put("b", bytes(40_000)), put("a"), put("b"))
    leader.turn()
    flood(leader)
    leader.turn()
    for number, prefix in enumerate("ab"):
        leader.ask(wire.WATCH, number, prefix, 0, True)
    assert [changes[1] for _, changes in settled(leader) if changes] == kept


def test_revision_beyond_the_last_is_judged_behind_a_barrier() -> None:
    """A new leader may not have applied everything; or the store was restored from an older backup."""
    leader = Leader()
    assert watch(leader, "", 2) == []
    assert watch(leader, "", 9, number=2) == []
    leader.apply(put("a"), put("b"))
    leader.core.confirm()
    assert leader.turn() == [(A, 2, wire.RESULT, [2, None])]
    leader.apply(put("c"))
    assert leader.turn() == [(A, 1, wire.RESULT, [3, [3, "c", b"v"]])]


# -- previous values ---------------------------------------------------------------------------------------------------
def with_previous(leader: Leader, revision: int = 0) -> list[Any]:
    """Returns: the one answer to a watch of all keys."""
    leader.ask(wire.WATCH_PREVIOUS, 1, "", revision, True)
    [answer] = settled(leader)
    return list(answer)


def test_previous_value_of_every_kind_of_write() -> None:
    leader = Leader(wire.VERSION)
    failing = wire.encode([[], [put("a", b"undone"), [wire.OP_INCREMENT, "a", 1]], []])
    leader.apply(put("a", b""), put("a", b"1"), [wire.OP_INCREMENT, "a", 1], [wire.OP_INCREMENT, "a", 1])
    leader.apply([wire.OP_TRANSACT, failing], [wire.OP_APPEND, "a", b"x"], [wire.OP_CAS, "a", b"3x", None])
    leader.machine.kv.apply(Puts([(wire.OP_PUT, "a", b"p"), (wire.OP_PUT, "a", b"q")]))
    leader.apply([wire.OP_DELETE_PREFIX, "a"])
    values = [b"", b"1", b"2", b"3", b"3x", None, b"p", b"q", None]
    _, changes = with_previous(leader)
    assert (changes[2::4], changes[3::4]) == (values, [None, *values[:-1]])


def restarted(leader: Leader) -> None:
    machine = ClusterMachine(64, 1 << 20, 100)
    machine.restore(leader.machine.capture().chunks())
    machine.upgrade(wire.VERSION)
    leader.install(machine)


def test_previous_values_survive_a_restart() -> None:
    leader = Leader(wire.VERSION)
    leader.apply(put("a", b"1"), put("a", b"2"))
    restarted(leader)
    assert with_previous(leader, 1) == [2, [2, "a", b"2", b"1"]]


def test_previous_value_that_an_older_checkpoint_lacks_is_not_made_up() -> None:
    leader = Leader(version=3)
    leader.apply(put("a", b"1"), put("a", b"2"))
    leader.ask(wire.WATCH_PREVIOUS, 1, "", 0, True)
    leader.turn()
    leader.core.confirm()
    assert [answer[2] for answer in leader.turn()] == [wire.FAILED]
    restarted(leader)
    leader.apply(put("a", b"3"))
    assert with_previous(leader, 1) == [2, None]
    assert with_previous(leader, 2) == [3, [3, "a", b"3", b"2"]]


def test_backfill_that_finds_nothing_older_leaves_its_feed_as_it_is() -> None:
    feed, older = feeds.Feed("k", False, 5), feeds.Feed("k", False, 7)
    feed.add((6, "k", b"stored", None))
    feed.prepend(older, 7)
    assert (feed.floor, feed.puts, [record[0] for record in feed.records]) == (5, 1, [6])


def test_deleted_values_do_not_swell_the_history() -> None:
    leader = Leader(wire.VERSION)
    history = small_history(leader).kv.changes
    leader.apply(*(put(f"k{number}", bytes(100_000)) for number in range(100)))
    leader.apply([wire.OP_DELETE_PREFIX, "k"])
    assert sum(len(wire.encode(row)) for row in history.capture(wire.VERSION)) <= 1 << 20


# -- questions ---------------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("prefix", ["k", "other"])
def test_repeated_question_takes_the_place_of_the_first(prefix: str) -> None:
    leader = Leader()
    watch(leader, "k")
    watch(leader, prefix)
    assert len(leader.watches.asked) == 1
    leader.apply(put("k"), put("other"))
    assert [request for _, request, _, _ in leader.turn()] == [2]


def test_overtaken_request_does_not_replace_a_newer_one() -> None:
    """A closed watch's request takes the connection, and its successor's, with the same number, a datagram."""
    leader = Leader()
    leader.replica.client_message(A, wire.WATCH, 8, wire.encode([1, "new", 0]), 0)
    leader.replica.client_message(A, wire.WATCH, 7, wire.encode([1, "closed", 0]), 0)
    leader.turn()
    leader.apply(put("new"))
    assert leader.turn() == [(A, 8, wire.RESULT, [1, [1, "new", b"v"]])]


def test_closed_watch_makes_room_at_once() -> None:
    leader = Leader(watchers_max=1)
    watch(leader, "k")
    leader.ask(wire.UNWATCH, [1, leader.request])
    assert watch(leader, "k", client=B) == []
    leader.apply(put("k"))
    assert [client for client, *_ in leader.turn()] == [B]


def test_closing_and_requests_may_overtake_each_other() -> None:
    leader = Leader()
    leader.replica.client_message(A, wire.UNWATCH, 0, wire.encode([[1, 7]]), 0)
    leader.replica.client_message(A, wire.WATCH, 7, wire.encode([1, "closed", 0]), 0)
    assert not leader.watches.asked
    leader.replica.client_message(A, wire.WATCH, 9, wire.encode([1, "new", 0]), 0)
    leader.replica.client_message(A, wire.UNWATCH, 0, wire.encode([[1, 8]]), 0)
    leader.apply(put("new"))
    assert leader.turn() == [(A, 9, wire.RESULT, [1, [1, "new", b"v"]])]


def test_only_the_latest_closed_watches_are_remembered() -> None:
    leader = Leader(watchers_max=2)
    leader.ask(wire.UNWATCH, [1, 100], [2, 100], [3, 100])
    for number in (1, 2, 3):
        watch(leader, "k", number=number)
    assert list(leader.watches.asked) == [(A, 1)]


def test_disconnected_client_loses_all_its_watches_and_no_other_does() -> None:
    leader = Leader()
    for client, number in ((A, 1), (B, 1), (A, 2)):
        watch(leader, "k", number=number, client=client)
    leader.watches.drop_clients({A})
    leader.apply(put("k"))
    assert [client for client, *_ in leader.turn()] == [B]


def test_closing_one_feed_of_a_prefix_leaves_the_other() -> None:
    leader = Leader(wire.VERSION)
    watch(leader, "k")
    request = leader.ask(wire.WATCH_PREVIOUS, 1, "k", 0, True, client=B)
    leader.ask(wire.UNWATCH, [1, request], client=B)
    leader.apply(put("k"))
    assert leader.turn() == [(A, 1, wire.RESULT, [1, [1, "k", b"v"]])]


def test_watch_that_is_closed_during_its_backfill_gets_no_answer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watches, "LOOK_MAX", 10)
    leader = Leader()
    leader.apply(put("k"), *(put("other") for _ in range(100)))
    leader.ask(wire.WATCH, 1, "k", 0, True, client=B)
    assert watch(leader, "k") == []
    leader.ask(wire.UNWATCH, [1, leader.request])
    assert settled(leader) == [[101, [1, "k", b"v"]]]


def test_malformed_list_of_closed_watches_is_refused() -> None:
    leader = Leader()
    leader.ask(wire.UNWATCH, "all")
    [(_, _, kind, (code, _))] = leader.turn()
    assert (kind, code) == (wire.FAILED, wire.E_BAD_REQUEST)


def test_new_leader_is_asked_next() -> None:
    leader = Leader()
    watch(leader, "k")
    leader.core.is_leader, leader.core.leader, leader.core.term = False, 2, 4
    assert leader.turn() == [(A, 1, wire.NOT_LEADER, [2, 4])]
    assert watch(leader, "k") == [(wire.NOT_LEADER, [2, 4])]


def test_too_many_watchers_are_refused_until_silent_ones_are_dropped() -> None:
    leader = Leader(watchers_max=2)
    for number in (1, 2):
        assert watch(leader, "k", number=number) == []
    leader.now += watches.SILENT_MAX // 2
    assert watch(leader, "k", number=2) == []
    [(kind, (code, text))] = watch(leader, "k", number=3)
    assert (kind, code) == (wire.FAILED, wire.E_LIMIT)
    assert "watchers_max" in text
    leader.now += watches.SILENT_MAX // 2
    assert watch(leader, "k", number=3) == []
    assert [number for _, number in leader.watches.asked] == [2, 3]


def test_idle_watch_does_not_wake_the_loop() -> None:
    leader = Leader()
    watch(leader, "k")
    assert leader.replica.next_deadline() > 3600 * SECOND


# -- against a model ---------------------------------------------------------------------------------------------------
KEYS = ["", "a", "ab", "abc", "b"]
STEPS = st.lists(st.one_of(st.sampled_from(KEYS), st.tuples(st.integers(0, 3), st.booleans())), max_size=80)


@settings(deadline=None)
@given(st.lists(st.sampled_from([*KEYS, "abcd"]), min_size=4, max_size=4), STEPS)
def test_every_change_once_and_in_order(prefixes: list[str], steps: list[Any]) -> None:
    """Four clients watch, forget answers and ask again; in the end each has heard exactly what concerns it."""
    history, now = ChangeHistory(changes_max=100), 0
    served = Watches(10, history)
    heard: list[list[Any]] = [[] for _ in prefixes]
    positions = [0] * len(prefixes)
    waits = [False] * len(prefixes)
    changes = []
    for step in [*steps, *((client, True) for client in range(4) for _ in range(3))]:
        if isinstance(step, str):
            changes.append((len(changes) + 1, step, b"v"))
            history.latest += (step, bytes(8) + b"v")
            history.settle()
        elif not waits[step[0]] or step[1]:
            client = step[0]
            assert served.ask(WatchRequest((b"", client), client, prefixes[client], positions[client], now))
            waits[client] = True
        served.follow(history, now)
        for (_, client), _, body in served.answers(now):
            up_to, found = wire.decode(body)
            waits[client] = False
            if isinstance(step, str) and len(changes) % 3 == 0:
                continue  # lost on the way
            positions[client] = up_to
            heard[client] += zip(found[::3], found[1::3], found[2::3], strict=True)
    for prefix, client_heard in zip(prefixes, heard, strict=True):
        assert client_heard == [change for change in changes if change[1].startswith(prefix)]
