"""Scans, ranges, ttls and the quota: what cluster version 4 adds to the state machine."""

from __future__ import annotations

import random
from typing import Any

import pytest

from zcluster.base import wire
from zcluster.machines.host import ClusterMachine
from zcluster.machines.kv import listings, scans
from zcluster.machines.kv.quota import KEY_BYTES
from zcluster.machines.kv.state import StateLimits
from zcluster.machines.kv.store import KvStore, Puts
from zcluster.machines.service import Unfinished

LIMITS = StateLimits(leases_max=3, prefix_keys_max=8, page_keys=3, delete_slice=4)
SESSION = 1 << 32 | 7


def new_machine(version: int = 4) -> ClusterMachine:
    machine = ClusterMachine(64, 1024, 10, LIMITS)
    machine.upgrade(version)
    machine.apply(1, 0, [wire.encode((7, 0, 0, [[wire.OP_REGISTER]]))])
    return machine


def copy_of(machine: ClusterMachine) -> ClusterMachine:
    copy = ClusterMachine(64, 1024, 10, LIMITS)
    copy.restore(machine.capture().chunks())
    return copy


def run(store: KvStore, *op: Any) -> Any:
    """The result of one operation, or the code of its error in a tuple."""
    while True:
        try:
            [result] = store.apply([list(op)])
        except Unfinished:
            continue
        return (result[0],) if type(result) is list and type(result[1]) is str else result


def ask(store: KvStore, *op: Any) -> Any:
    store.maintain()
    return store.query([list(op)])[0]


def transact(store: KvStore, *ops: list[Any]) -> Any:
    return run(store, wire.OP_TRANSACT, wire.encode([[], ops, []]))


def fill(store: KvStore, prefix: str, count: int) -> None:
    store.apply([[wire.OP_PUT, f"{prefix}{number:02}", b"v"] for number in range(count)])


def change_something(store: KvStore, draw: random.Random) -> None:
    """One write of any kind, through each of the paths that the store has for it."""

    def key() -> str:
        return f"{draw.choice('ab')}{draw.randrange(30):02}"

    def value() -> bytes:
        return b"1" * draw.randrange(4)

    kind = draw.randrange(10)
    if kind == 0:
        store.apply(Puts((wire.OP_PUT, key(), value()) for _ in range(draw.randrange(1, 12))))
    elif kind == 1:
        store.apply([[wire.OP_INCREMENT, key(), 60]] * 3)
    elif kind == 2:
        run(store, wire.OP_DELETE_PREFIX, key()[:2])
    elif kind == 3:
        failing = [[wire.OP_PUT_LEASE, key(), b"", 99]] * draw.randrange(2)
        transact(store, [wire.OP_DELETE_PREFIX, key()[:2]], [wire.OP_APPEND, key(), value()], *failing)
    elif kind == 4:
        run(store, wire.OP_PUT_TTL, key(), value(), 1000)
    elif kind < 7:
        run(store, wire.OP_DELETE, key())
    else:
        run(store, wire.OP_PUT, key(), value())


# -- scans -------------------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("seed", range(40))
@pytest.mark.medium
def test_pages_show_one_revision_and_the_size_is_exact(seed: int) -> None:
    draw, store = random.Random(seed), new_machine().kv
    fill(store, "a", 30)
    for scan_id in range(8):
        view = store.freeze() if draw.random() < 0.5 else None
        after, limit, with_values = draw.choice([None, "a07"]), draw.choice([None, 7]), draw.random() < 0.7
        expected = [pair for pair in store.items() if pair[0].startswith("a") and pair[0] > (after or "")][:limit]
        pairs: list[Any] = []
        count, revision = 0, None
        while revision is None or after is not None:
            op = [wire.OP_SCAN, "a", after, limit and limit - count, scan_id, revision, with_values]
            for _ in range(2):  # the first answer may be lost
                content, after, revision = ask(store, *op)
                for _ in range(draw.randrange(6)):
                    change_something(store, draw)
                if after is None or op[5] is None or draw.random() < 0.5:
                    break
            if view is not None and draw.random() < 0.3:
                view.close()
            pairs += zip(content[::2], content[1::2], strict=True) if with_values else ()
            count += len(content) // 2 if with_values else content
        assert (pairs, count) == (expected if with_values else [], len(expected))
        assert store.usage.size_bytes == sum(len(key) + len(value) + KEY_BYTES for key, value in store.items())
        if view is not None:
            view.close()


def test_a_page_is_cut_at_about_a_mebibyte() -> None:
    store = KvStore(64, 1 << 20)
    store.set_version(4)
    store.apply([[wire.OP_PUT, key, bytes(600_000)] for key in "abc"])
    pairs, cursor, _ = ask(store, wire.OP_SCAN, "", None, None, 1, None, True)
    assert (pairs[::2], cursor) == (["a", "b"], "b")


@pytest.mark.medium
def test_writers_do_not_outrun_a_scan() -> None:
    store = KvStore(64, 64, StateLimits(page_keys=100))
    store.set_version(4)
    store.apply([[wire.OP_PUT, f"{number:09}", b""] for number in range(500)])
    count, cursor, revision = ask(store, wire.OP_SCAN, "", None, None, 1, None, False)
    for _ in range(3):
        store.apply([[wire.OP_PUT, f"{store.revision + number:09}", b""] for number in range(7_000)])
        while store.maintain():
            pass
        more, cursor, _ = ask(store, wire.OP_SCAN, "", cursor, None, 1, revision, False)
        count += more
        if cursor is None:
            break
    assert (count, cursor) == (500, None)


def test_a_complete_scan_is_closed() -> None:
    store = new_machine().kv
    fill(store, "a", 5)
    _, cursor, revision = ask(store, wire.OP_SCAN, "a", None, None, 1, None, True)
    assert ask(store, wire.OP_SCAN, "a", cursor, None, 1, revision, True)[1] is None
    assert not store.scans


def test_a_scan_stays_when_only_the_repetition_of_a_page_reaches_the_end() -> None:
    store = new_machine().kv
    fill(store, "a", 8)
    _, cursor, revision = ask(store, wire.OP_SCAN, "a", None, None, 1, None, True)
    _, second_cursor, _ = ask(store, wire.OP_SCAN, "a", cursor, None, 1, revision, True)
    fill(store, "b", 8)  # pages grow with the writes
    assert ask(store, wire.OP_SCAN, "a", cursor, None, 1, revision, True)[1] is None
    assert ask(store, wire.OP_SCAN, "a", second_cursor, None, 1, revision, True)[0][::2] == ["a06", "a07"]


def test_an_abandoned_scan_is_closed() -> None:
    machine = new_machine()
    fill(machine.kv, "a", 10)
    _, cursor, revision = ask(machine.kv, wire.OP_SCAN, "a", None, None, 1, None, True)
    machine.apply(2, 10**9, [])
    assert machine.kv.scans, "a long quiet time before the first write does not count"
    machine.apply(3, 10**9 + scans.IDLE_MS_MAX + 1, [])
    assert ask(machine.kv, wire.OP_SCAN, "a", cursor, None, 1, revision, True)[0] == wire.E_NO_SCAN


def test_the_scan_that_has_rested_longest_gives_way_to_a_new_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scans, "SCANS_MAX", 2)
    store = new_machine().kv
    fill(store, "a", 20)
    for scan_id in (1, 2):
        _, cursor, revision = ask(store, wire.OP_SCAN, "a", None, None, scan_id, None, True)
    _, further, _ = ask(store, wire.OP_SCAN, "a", cursor, None, 1, revision, True)
    ask(store, wire.OP_SCAN, "a", None, None, 3, None, True)
    assert ask(store, wire.OP_SCAN, "a", cursor, None, 2, revision, True)[0] == wire.E_NO_SCAN
    assert ask(store, wire.OP_SCAN, "a", further, None, 1, revision, True)[0][::2] == ["a06", "a07", "a08"]


def test_a_page_that_passes_many_new_keys_ends_early_and_the_scan_goes_on(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listings, "GONE_MAX", 0)
    monkeypatch.setattr(listings, "SKIP_KEYS_MAX", 0)
    store = new_machine().kv
    fill(store, "a", 4)
    pairs, cursor, revision = ask(store, wire.OP_SCAN, "a", None, None, 1, None, True)
    fill(store, "a02-", 30)
    pages = [pairs[::2]]
    while cursor is not None:
        pairs, cursor, _ = ask(store, wire.OP_SCAN, "a", cursor, None, 1, revision, True)
        pages.append(pairs[::2])
    assert pages[:2] == [["a00", "a01", "a02"], []]
    assert [key for page in pages[2:] for key in page] == ["a03"]


# -- ranges ------------------------------------------------------------------------------------------------------------
def test_a_long_deletion_is_one_step_for_readers_and_applied_once() -> None:
    machine = new_machine()
    fill(machine.kv, "a", 10)
    fill(machine.kv, "b", 1)
    frames = [
        wire.encode((SESSION, 1, 1, [[wire.OP_INCREMENT, "n", 1]])),
        wire.encode((SESSION, 2, 1, [[wire.OP_DELETE_PREFIX, "a"]])),
        wire.encode((SESSION, 3, 1, [[wire.OP_PUT, "a00", b"later"]])),
    ]
    for _ in range(2):
        with pytest.raises(Unfinished):
            machine.apply(2, 0, frames)
        assert machine.query([[wire.OP_GET, "a09"]]) is None
    answers = machine.apply(2, 0, frames)
    assert list(map(wire.decode, answers)) == [[1], [10], [23]]
    assert machine.apply(3, 0, frames) == answers
    assert dict(machine.kv.items()) == {"a00": b"later", "b00": b"v", "n": b"1"}
    assert list(machine.kv.changes.recent(12))[:10] == [(13 + number, f"a{number:02}", None) for number in range(10)]
    assert machine.figures().applied[wire.OP_DELETE_PREFIX] == 1


def test_deleted_keys_leave_their_leases() -> None:
    store = new_machine().kv
    store.apply([[wire.OP_GRANT, 5, 1000], [wire.OP_PUT_LEASE, "a1", b"", 5], [wire.OP_PUT_TTL, "a2", b"", 1000]])
    assert run(store, wire.OP_DELETE_PREFIX, "a") == 2
    assert (store.leases.owner, list(store.leases.ttls), store.leases.undated) == ({}, [5], {})


@pytest.mark.parametrize("code", [wire.OP_COUNT, wire.OP_DELETE_PREFIX])
def test_ranges_beside_other_operations_are_bounded(code: int) -> None:
    store = new_machine().kv
    fill(store, "a", 9)
    assert store.apply([[code, "a"], [wire.OP_GET, "a00"]])[0][0] == wire.E_TOO_LARGE
    assert transact(store, [code, "a"]) == (wire.E_TOO_LARGE,)
    assert len(store) == 9
    assert transact(store, [wire.OP_DELETE, "a00"], [code, "a"]) == [True, [True, 8]]


@pytest.mark.medium
def test_one_frame_passes_a_bounded_number_of_keys() -> None:
    store = KvStore(64, 64)
    store.set_version(4)
    fill(store, "a", 5_000)
    results = store.apply([[wire.OP_COUNT, "a"]] * 21)
    assert results[:20] == [5_000] * 20
    assert results[20][0] == wire.E_FULL


@pytest.mark.parametrize("prefix", ["a\x00", "a\xff", "a\ud7ff", "a\U0010ffff", "\U0010ffff"])
def test_a_prefix_with_an_extreme_last_character_takes_no_neighbours(prefix: str) -> None:
    store = new_machine().kv
    others = ["", "a", "a\x01", "a\u0100", "a\ue000", "b"]
    store.apply([[wire.OP_PUT, key, b""] for key in (*others, prefix, f"{prefix}x")])
    assert run(store, wire.OP_COUNT, prefix) == run(store, wire.OP_DELETE_PREFIX, prefix) == 2
    assert ask(store, wire.OP_LIST, "", None, 9)[0][::2] == others


# -- ttls --------------------------------------------------------------------------------------------------------------
def test_renew_outdates_an_expiry_and_changes_nothing_else() -> None:
    store = new_machine().kv
    run(store, wire.OP_PUT_TTL, "k", b"v", 1000)
    _, serial = store.leases.ttls["k"]
    assert run(store, wire.OP_RENEW, "k", None) is True
    assert run(store, wire.OP_EXPIRE, "k", serial) is False
    assert (store.revision, ask(store, wire.OP_TTL, "k")) == (1, 1000)
    assert run(store, wire.OP_RENEW, "k", 5000) is True
    assert ask(store, wire.OP_TTL, "k") == 5000
    assert run(store, wire.OP_RENEW, "absent", 5000) is False


def test_serials_of_version_4_differ_from_earlier_revisions() -> None:
    machine = new_machine(3)
    run(machine.kv, wire.OP_PUT_TTL, "k", b"v", 1000)
    machine.upgrade(4)
    run(machine.kv, wire.OP_RENEW, "k", None)
    assert run(machine.kv, wire.OP_EXPIRE, "k", 1) is False


def test_renew_refuses_what_it_cannot_mean() -> None:
    store = new_machine().kv
    store.apply([[wire.OP_GRANT, 5, 1000], [wire.OP_PUT_LEASE, "leased", b"", 5], [wire.OP_PUT, "plain", b""]])
    assert run(store, wire.OP_RENEW, "leased", 9000) == run(store, wire.OP_RENEW, "plain", None)
    assert run(store, wire.OP_RENEW, "plain", None) == (wire.E_BAD_ARGUMENTS,)
    assert [ask(store, wire.OP_TTL, key) for key in ("leased", "plain", "absent")] == [1000, None, None]


def test_increment_starts_a_ttl_only_once() -> None:
    store = new_machine().kv
    assert run(store, wire.OP_INCREMENT_TTL, "n", 1, 1000) == 1
    started = store.leases.ttls["n"]
    assert run(store, wire.OP_INCREMENT_TTL, "n", 1, 9000) == 2
    assert store.leases.ttls["n"] is started
    run(store, wire.OP_PUT, "text", b"x")
    assert run(store, wire.OP_INCREMENT_TTL, "text", 1, 1000) == (wire.E_NOT_A_NUMBER,)
    assert ask(store, wire.OP_TTL, "text") is None


def test_progress_survives_checkpoints_and_failed_transactions() -> None:
    machine = new_machine()
    store = machine.kv
    store.apply([[wire.OP_PUT_TTL, "old", b"", 9000], [wire.OP_PUT_TTL, "new", b"", 9000]])
    store.apply([[wire.OP_GRANT, 5, 9000], [wire.OP_GRANT, 6, 9000], [wire.OP_IDLE, 5]])
    store.apply([[wire.OP_TICK, 0, 500, 1], [wire.OP_TICK, 500, 2500, 1], [wire.OP_IDLE, 6]])
    run(store, wire.OP_TICK, 500, 8000, 2)  # of a deposed leader
    assert transact(store, [wire.OP_RENEW, "old", None], [wire.OP_RENEW, "new", 0]) == (wire.E_BAD_ARGUMENTS,)
    copy = copy_of(machine)
    assert copy.state_hash() == machine.state_hash()
    for leases in (machine.kv.leases, copy.kv.leases):
        assert [leases.recorded_ms(lease) for lease in ("old", "new", 5, 6)] == [7000, 9000, 7000, 9000]
        assert (set(leases.undated), leases.starts) == ({"new", 6}, 2)


@pytest.mark.parametrize(("version", "granted"), [(3, (wire.E_LIMIT,)), (4, 1000)])
def test_keys_with_a_ttl_leave_room_for_leases(version: int, granted: Any) -> None:
    store = new_machine(version).kv
    results = [run(store, wire.OP_PUT_TTL, key, b"", 1000) for key in "abcd"]
    assert results == [1, 2, 3, (wire.E_LIMIT,)]
    assert run(store, wire.OP_GRANT, 5, 1000) == granted


# -- the quota ---------------------------------------------------------------------------------------------------------
@pytest.fixture
def full() -> ClusterMachine:
    """A store above its quota, as after a lower one was set."""
    machine = new_machine()
    machine.kv.apply([[wire.OP_GRANT, 5, 1000], [wire.OP_PUT, "k", b"12345"], [wire.OP_PUT, "n", b"9"]])
    run(machine.kv, wire.OP_QUOTA, 100)
    return copy_of(machine)


@pytest.mark.parametrize(
    "op",
    [
        [wire.OP_PUT, "new", b""],
        [wire.OP_PUT, "k", b"123456"],
        [wire.OP_PUT_TTL, "new", b"", 1000],
        [wire.OP_PUT_LEASE, "new", b"", 5],
        [wire.OP_CAS, "new", None, b""],
        [wire.OP_APPEND, "k", b"6"],
        [wire.OP_INCREMENT, "n", 1],
        [wire.OP_INCREMENT_TTL, "new", 1, 1000],
        [wire.OP_TRANSACT, wire.encode([[], [[wire.OP_DELETE, "n"], [wire.OP_PUT, "new", b""]], []])],
    ],
)
def test_a_full_store_refuses_growth(full: ClusterMachine, op: list[Any]) -> None:
    before = full.state_hash(), full.kv.usage.size_bytes
    assert run(full.kv, *op) == (wire.E_LIMIT,)
    assert (full.state_hash(), full.kv.usage.size_bytes) == before


def test_a_full_store_takes_what_does_not_grow(full: ClusterMachine) -> None:
    store = full.kv
    assert run(store, wire.OP_PUT, "k", b"54321") == 3
    assert transact(store, [wire.OP_PUT, "j", b"54321"], [wire.OP_DELETE, "k"]) == [True, [4, True]]
    assert store.apply([[wire.OP_INCREMENT, "n", -1]] * 2) == [8, 7]
    assert store.apply([[wire.OP_RENEW, "n", 1000], [wire.OP_REVOKE, 5], [wire.OP_DELETE, "j"]]) == [True] * 3


def test_a_run_of_puts_stops_exactly_at_the_quota() -> None:
    store = new_machine().kv
    run(store, wire.OP_QUOTA, 2 * (KEY_BYTES + 2))
    results = store.apply(Puts((wire.OP_PUT, key, b"v") for key in "abca"))
    assert [result if type(result) is int else "refused" for result in results] == [1, 2, "refused", 3]


# -- before version 4 --------------------------------------------------------------------------------------------------
def test_version_3_knows_none_of_it() -> None:
    machine = new_machine(3)
    for code in range(wire.OP_SCAN, wire.OP_QUOTA + 1):
        assert run(machine.kv, code, "a") == (wire.E_BAD_REQUEST,)
        assert ask(machine.kv, code, "a")[0] == wire.E_BAD_REQUEST
        [answer] = machine.apply(2, 0, [wire.leader_frame([[code, 5]])])
        assert wire.decode(answer)["code"] == wire.E_BAD_REQUEST
    assert transact(machine.kv, [wire.OP_LIST, "", None, 1]) == (wire.E_BAD_REQUEST,)


# -- refusals ----------------------------------------------------------------------------------------------------------

LONG_KEY = "k" * 65


@pytest.mark.parametrize(
    ("op", "code"),
    [
        ([wire.OP_GRANT, 0, 1000], wire.E_BAD_ARGUMENTS),
        ([wire.OP_GRANT, 2, 0], wire.E_BAD_ARGUMENTS),
        ([wire.OP_PUT_LEASE, "k", "text", 1], wire.E_BAD_ARGUMENTS),
        ([wire.OP_PUT_TTL, "k", b"v", -1], wire.E_BAD_ARGUMENTS),
        ([wire.OP_INCREMENT_TTL, "k", 1, 0], wire.E_BAD_ARGUMENTS),
        ([wire.OP_TICK, 5, 5, 0], wire.E_BAD_ARGUMENTS),
        ([wire.OP_IDLE, "1"], wire.E_BAD_ARGUMENTS),
        ([wire.OP_REVOKE, True], wire.E_BAD_ARGUMENTS),
        ([wire.OP_EXPIRE, 1], wire.E_BAD_ARGUMENTS),
        ([wire.OP_QUOTA, -1], wire.E_BAD_ARGUMENTS),
        ([wire.OP_GET_META, 5], wire.E_BAD_ARGUMENTS),
        ([wire.OP_COUNT, None], wire.E_BAD_ARGUMENTS),
        ([wire.OP_DELETE_PREFIX, b""], wire.E_BAD_ARGUMENTS),
        ([wire.OP_TRANSACT, wire.encode([[["k", "text"]], [], [[wire.OP_DELETE, "k"]]])], wire.E_BAD_ARGUMENTS),
        ([wire.OP_PUT_LEASE, "k", bytes(1025), 1], wire.E_TOO_LARGE),
        ([wire.OP_PUT_TTL, LONG_KEY, b"v", 1000], wire.E_TOO_LARGE),
        ([wire.OP_INCREMENT, LONG_KEY, 1], wire.E_TOO_LARGE),
        ([wire.OP_INCREMENT_TTL, LONG_KEY, 1, 1000], wire.E_TOO_LARGE),
    ],
)
def test_a_malformed_or_oversized_write_is_refused_and_changes_nothing(op: list[Any], code: int) -> None:
    machine = new_machine()
    machine.kv.apply([[wire.OP_GRANT, 1, 1000], [wire.OP_PUT_LEASE, "k", b"1", 1]])
    before = machine.state_hash()
    assert (run(machine.kv, *op), machine.state_hash()) == ((code,), before)


@pytest.mark.parametrize(
    "op",
    [[wire.OP_TTL, 5], [wire.OP_SCAN, "a", None, None, 1, None], [wire.OP_SCAN, "a", None, 0, 1, None, True]],
)
def test_a_malformed_read_is_refused(op: list[Any]) -> None:
    assert ask(new_machine().kv, *op)[0] == wire.E_BAD_ARGUMENTS


def test_a_read_counts_the_keys_with_a_prefix() -> None:
    store = new_machine().kv
    fill(store, "a", 5)
    fill(store, "b", 2)
    assert store.query([[wire.OP_COUNT, "a"], [wire.OP_COUNT, "c"]]) == [5, 0]


def test_listings_end_when_their_answer_is_full(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listings, "REPLY_BYTES_MAX", 4)
    store = new_machine().kv
    fill(store, "a", 1)
    first, second = store.query([[wire.OP_LIST, "a", None, 10]] * 2)
    assert (first, second[0]) == ([["a00", b"v"], False], wire.E_FULL)


@pytest.mark.parametrize("op", [[wire.OP_INCREMENT_TTL, "plain", 1, 1000], [wire.OP_RENEW, "plain", 1000]])
def test_no_key_gets_a_ttl_beyond_the_limit(op: list[Any]) -> None:
    store = KvStore(64, 64, StateLimits(leases_max=1))
    store.set_version(4)
    store.apply([[wire.OP_PUT_TTL, "timed", b"1", 1000], [wire.OP_PUT, "plain", b"1"]])
    assert run(store, *op) == (wire.E_LIMIT,)
    assert store.query([[wire.OP_GET, "plain"], [wire.OP_TTL, "plain"]]) == [b"1", None]
    run(store, wire.OP_DELETE, "timed")
    run(store, *op)
    assert ask(store, wire.OP_TTL, "plain") == 1000


def test_a_late_mark_of_an_ended_lease_leaves_no_trace() -> None:
    machine = new_machine()
    machine.kv.apply([[wire.OP_GRANT, 1, 1000], [wire.OP_REVOKE, 1], [wire.OP_IDLE, 1], [wire.OP_GRANT, 1, 1000]])
    assert not machine.kv.leases.is_idle(1)
