"""Key-value operations return the right results, refuse invalid input, and are unaffected by snapshot captures."""

from __future__ import annotations

import gc
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from zcluster.base.wire import (
    E_BAD_REQUEST,
    E_FULL,
    E_NOT_A_NUMBER,
    E_TOO_LARGE,
    OP_APPEND,
    OP_CAS,
    OP_DELETE,
    OP_GET,
    OP_INCREMENT,
    OP_LIST,
    OP_PUT,
    OP_REGISTER,
)
from zcluster.machines.kv import key_index, keymap, listings, state
from zcluster.machines.kv.store import KvStore
from zcluster.machines.service import NotNow


def make_store() -> KvStore:
    return KvStore(key_bytes_max=64, value_bytes_max=1024)


def one(store: KvStore, *op: Any) -> Any:
    (result,) = store.apply([list(op)])
    return result


def test_put_returns_global_revision() -> None:
    store = make_store()
    assert store.apply([[OP_PUT, "a", b"1"], [OP_PUT, "b", b"2"], [OP_PUT, "a", b"1"]]) == [1, 2, 3]


def test_get_returns_value_or_none() -> None:
    store = make_store()
    one(store, OP_PUT, "a", b"")
    assert store.query([[OP_GET, "a"], [OP_GET, "b"]]) == [b"", None]


def test_delete_returns_whether_key_existed() -> None:
    store = make_store()
    one(store, OP_PUT, "a", b"1")
    assert one(store, OP_DELETE, "a") is True
    assert store.revision == 2
    assert one(store, OP_DELETE, "a") is False
    assert store.revision == 2


@pytest.mark.parametrize(
    ("before", "expected", "new", "result", "after", "revision"),
    [
        (None, None, b"x", True, b"x", 1),
        (None, b"a", b"x", False, None, 0),
        (b"a", None, b"x", False, b"a", 1),
        (b"a", b"a", b"x", True, b"x", 2),
        (b"a", b"b", b"x", False, b"a", 1),
        (b"a", b"a", None, True, None, 2),
        (b"a", b"b", None, False, b"a", 1),
        (None, None, None, True, None, 0),
        (b"", None, b"x", False, b"", 1),
    ],
)
def test_cas(before: Any, expected: Any, new: Any, result: bool, after: Any, revision: int) -> None:
    store = make_store()
    if before is not None:
        one(store, OP_PUT, "k", before)
    assert one(store, OP_CAS, "k", expected, new) is result
    assert store.query([[OP_GET, "k"]]) == [after]
    assert store.revision == revision


def test_append_returns_new_value_and_creates_key() -> None:
    store = make_store()
    assert one(store, OP_APPEND, "k", b"ab") == b"ab"
    assert one(store, OP_APPEND, "k", b"c") == b"abc"
    assert store.revision == 2


def test_keys_and_values_at_their_limits() -> None:
    store = make_store()
    assert one(store, OP_PUT, "é" * 32, b"x" * 1024) == 1
    for op in (
        [OP_PUT, "é" * 33, b""],
        [OP_PUT, "k", b"x" * 1025],
        [OP_CAS, "k" * 65, None, b""],
        [OP_CAS, "k", None, b"x" * 1025],
        [OP_APPEND, "k" * 65, b""],
        [OP_APPEND, "é" * 32, b"x"],
    ):
        code, text = one(store, *op)
        assert code == E_TOO_LARGE
        assert "bytes_max is" in text
    assert store.revision == 1


@pytest.mark.parametrize(
    "op",
    [
        [],
        [True],
        ["put", "a", b"b"],
        [None],
        [99, "a"],
        [OP_REGISTER],
        [OP_PUT],
        [OP_PUT, "a"],
        [OP_PUT, b"a", b"b"],
        [OP_PUT, "a", "b"],
        [OP_PUT, "a", None],
        [OP_PUT, "a", b"b", 1],
        [OP_GET],
        [OP_GET, 1],
        [OP_GET, "a", "b"],
        [OP_DELETE, None],
        [OP_DELETE],
        [OP_CAS, "a", b""],
        [OP_CAS, "a", 1, b""],
        [OP_CAS, "a", b"", "x"],
        [OP_CAS, 1, None, None],
        [OP_APPEND, "a", "b"],
        [OP_APPEND, "a"],
        [OP_LIST, "a"],
        [OP_LIST, "a", 1, 1],
        [OP_LIST, "a", None, 0],
        [OP_LIST, "a", None, True],
        [OP_LIST, "a", None, -1],
        [OP_LIST, 0, None, 5],
    ],
)
def test_garbage_is_result_and_changes_nothing(op: list[Any]) -> None:
    store = make_store()
    before, bad, after = store.apply([[OP_PUT, "k", b"1"], op, [OP_PUT, "k", b"2"]])
    assert bad[0] == E_BAD_REQUEST
    assert isinstance(bad[1], str)
    assert (before, after) == (1, 2)
    assert store.query([op])[0][0] == E_BAD_REQUEST


def test_query_refuses_operations_that_write() -> None:
    store = make_store()
    for op in ([OP_PUT, "a", b""], [OP_DELETE, "a"], [OP_CAS, "a", None, b""], [OP_APPEND, "a", b""]):
        assert store.query([op])[0][0] == E_BAD_REQUEST
    assert list(store.items()) == []


# -- list -------------------------------------------------------------------------------------------------------------
def listed(store: KvStore, prefix: str, count: int = 100) -> dict[str, bytes]:
    """All pages of a listing; checks that `more` tells the truth."""
    found: dict[str, bytes] = {}
    after = None
    while True:
        pairs, more = store.query([[OP_LIST, prefix, after, count]])[0]
        assert len(pairs) <= 2 * count
        found.update(zip(pairs[::2], pairs[1::2], strict=True))
        if not more:
            return found
        assert pairs
        after = pairs[-2]


def test_list_is_in_order_of_code_points() -> None:
    store = make_store()
    names = ["b", "a", "", "é", "z", "\U0001f600", "\ue000", "aa", "B"]
    for name in names:
        one(store, OP_PUT, name, name.encode())
    assert list(listed(store, "")) == sorted(names) == sorted(names, key=str.encode)
    assert list(listed(store, "a", count=1)) == ["a", "aa"]
    assert listed(store, "nothing") == {}


def test_list_is_cut_at_its_bounds_and_says_that_there_is_more() -> None:
    store = KvStore(64, 1 << 20)
    for i in range(5):
        one(store, OP_PUT, f"k{i}", b"x" * 400_000)
    pairs, more = store.query([[OP_LIST, "k", None, 100]])[0]
    assert (pairs[::2], more) == (["k0", "k1"], True)
    one(store, OP_PUT, "big", b"x" * (1 << 20))
    assert store.query([[OP_LIST, "b", None, 100]])[0] == [["big", b"x" * (1 << 20)], False]
    assert list(listed(store, "")) == ["big", "k0", "k1", "k2", "k3", "k4"]


@pytest.mark.medium
def test_reply_bytes_of_a_frame_are_bounded() -> None:
    store = KvStore(64, 4 << 20)
    one(store, OP_PUT, "k", b"x" * (4 << 20))
    results = store.query([[OP_GET, "k"]] * 5)
    assert [type(r) for r in results] == [bytes, bytes, list, list, list]
    assert results[2][0] == E_FULL
    results = store.apply([[OP_GET, "k"], [OP_GET, "k"], [OP_APPEND, "new", b""], [OP_PUT, "k", b""]])
    assert results[2][0] == E_FULL
    assert results[3] == 2


# -- captures ---------------------------------------------------------------------------------------------------------
def pairs_of(view: keymap.View) -> dict[str, bytes]:
    found: dict[str, bytes] = {}
    for chunk in view.pairs():
        found.update(zip(chunk[::2], chunk[1::2], strict=True))  # type: ignore[arg-type]
    return found


KEYS = st.sampled_from(["", "a", "ab", "b", "ba", "c", "é"])
VALUES = st.binary(max_size=3)
MAYBE = st.none() | VALUES
OPS = st.one_of(
    st.tuples(st.just(OP_PUT), KEYS, VALUES),
    st.tuples(st.just(OP_DELETE), KEYS),
    st.tuples(st.just(OP_CAS), KEYS, MAYBE, MAYBE),
    st.tuples(st.just(OP_APPEND), KEYS, VALUES),
    st.tuples(st.just(OP_GET), KEYS),
    st.tuples(st.just(OP_LIST), KEYS, st.none() | KEYS, st.integers(1, 3)),
)
STEPS = st.lists(st.one_of(OPS.map(list), st.sampled_from(["capture", "close", "maintain"])), max_size=60)


def model_apply(model: dict[str, bytes], op: list[Any]) -> Any:
    """The same operations on a plain dict; None for a put (the revision is checked elsewhere)."""
    code, key = op[0], op[1]
    if code == OP_PUT:
        model[key] = op[2]
        return None
    if code == OP_GET:
        return model.get(key)
    if code == OP_DELETE:
        return model.pop(key, None) is not None
    if code == OP_APPEND:
        model[key] = model.get(key, b"") + op[2]
        return model[key]
    if code == OP_CAS:
        if model.get(key) != op[2]:
            return False
        model.pop(key, None)
        if op[3] is not None:
            model[key] = op[3]
        return True
    found = [k for k in sorted(model) if k.startswith(key) and (op[2] is None or k > op[2])]
    return [[x for k in found[: op[3]] for x in (k, model[k])], len(found) > op[3]]


@pytest.mark.medium
@settings(max_examples=200)
@given(STEPS)
def test_behaves_like_dict_whatever_is_captured_meanwhile(steps: list[Any]) -> None:
    store, model = make_store(), {}
    view: keymap.View | None = None
    frozen: dict[str, bytes] = {}
    for step in steps:
        if step == "capture":
            if view is None:
                view, frozen = store.freeze(), dict(model)
        elif step == "close":
            if view is not None:
                assert pairs_of(view) == frozen
                view.close()
                view = None
        elif step == "maintain":
            keymap.MERGE_SLICE, slice_ = 1, keymap.MERGE_SLICE  # type: ignore[misc]
            store.maintain()
            keymap.MERGE_SLICE = slice_  # type: ignore[misc]
        else:
            (result,) = store.apply([step])
            expected = model_apply(model, step)
            if step[0] != OP_PUT:
                assert result == expected
        assert len(store) == len(model)
    assert dict(store.items()) == model
    if view is not None:
        assert pairs_of(view) == frozen
        view.close()
    while store.maintain():
        pass
    assert dict(store.items()) == model
    assert store._map.base.keys() == model.keys(), "all is merged back"


@pytest.mark.medium
def test_overlay_is_merged_back_in_bounded_slices() -> None:
    store = make_store()
    store.apply([[OP_PUT, f"old{i}", b"v"] for i in range(5_000)])
    view = store.freeze()
    store.apply([[OP_PUT, f"k{i}", b"v"] for i in range(10_000)])
    store.apply([[OP_DELETE, f"old{i}"] for i in range(5_000)])
    while store.maintain():
        pass
    assert len(store._map.base) == 5_000, "the view is open"
    view.close()
    assert store.is_merging
    slices, before = 0, set(store._map.base)
    while store._map.overlay or store._map.tombstones:
        store.maintain()
        assert len(before ^ store._map.base.keys()) <= 2 * keymap.MERGE_SLICE
        slices, before = slices + 1, set(store._map.base)
    assert slices >= 7
    assert not store.is_merging
    assert store._map.base.keys() == {f"k{i}" for i in range(10_000)}


def test_run_of_puts_replaces_values_that_are_still_being_merged(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(keymap, "MERGE_SLICE", 1)
    pairs = keymap.KeyMap({}, [])
    view = pairs.freeze(None, 0)
    pairs.store_all("abc", [b"old"] * 3)
    view.close()
    assert pairs.drain(0)
    assert pairs.store_all("aad", [b"new", b"newer", b"first"]) == [b"old", b"new", b""]
    assert pairs_of(pairs.freeze(None, 0)) == {"a": b"newer", "b": b"old", "c": b"old", "d": b"first"}


def test_keys_deleted_during_a_capture_are_missing_from_the_next(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(keymap, "MERGE_SLICE", 1)
    pairs = keymap.KeyMap(dict.fromkeys("abcd", b"v"), [list("abcd")])
    view = pairs.freeze(None, 0)
    for key in "abc":
        pairs.remove(key)
    view.close()
    assert pairs_of(pairs.freeze(None, 0)) == {"d": b"v"}


def test_capture_does_not_look_at_keys() -> None:
    """O(1): the view shares the dict instead of copying it."""
    store = make_store()
    store.apply([[OP_PUT, f"k{i}", b"v"] for i in range(1000)])
    view = store.freeze()
    assert view._base is store._map.base
    view.close()


def test_map_is_invisible_to_garbage_collector() -> None:
    store = make_store()
    store.apply([[OP_PUT, f"k{i}", b"v"] for i in range(1000)])
    gc.collect()
    assert not any(map(gc.is_tracked, [*store._map.base, *store._map.base.values()]))
    assert gc.is_tracked(store._map.base) == gc.is_tracked({})  # since Python 3.14 every dict is


# -- listings of large maps ------------------------------------------------------------------------------------------
def patiently(store: KvStore, *op: Any) -> Any:
    """The answer to a query, which may be put off until enough was maintained."""
    while True:
        try:
            return store.query([list(op)])[0]
        except NotNow:
            assert store.maintain() or store._listings._listed == 0


@pytest.mark.medium
def test_listing_waits_for_index_and_then_is_complete() -> None:
    store = make_store()
    for start in range(0, 20_000, 5_000):
        store.apply([[OP_PUT, f"{i * 7919 % 20_000:05}", b"v"] for i in range(start, start + 5_000)])
    with pytest.raises(NotNow):
        store.query([[OP_LIST, "", None, 5]])
    assert patiently(store, OP_LIST, "01", "01500", 3) == [["01501", b"v", "01502", b"v", "01503", b"v"], True]
    found, after, more = [], None, True
    while more:
        pairs, more = patiently(store, OP_LIST, "", after, 10_000)
        found += pairs[::2]
        after = pairs[-2]
    assert found == [f"{i:05}" for i in range(20_000)]


@pytest.mark.medium
def test_one_turn_lists_bounded_number_of_keys() -> None:
    store = make_store()
    store.apply([[OP_PUT, f"{i:05}", b"v"] for i in range(10_000)])
    while store.maintain():
        pass
    listed = 0
    with pytest.raises(NotNow):
        while True:
            listed += len(store.query([[OP_LIST, "", None, 10_000]])[0][0]) // 2
    assert 0 < listed <= 2 * state.PAGE_KEYS
    store.maintain()
    assert store.query([[OP_LIST, "", None, 1]]) == [[["00000", b"v"], True]]


@pytest.mark.medium
def test_listing_catches_up_while_keys_come_faster_than_slice() -> None:
    store = make_store()
    key = iter(range(10_000_000))
    for _ in range(5):
        store.apply([[OP_PUT, f"{next(key) * 7919 % 1_000_000:06}", b""] for _ in range(10_000)])
    for _ in range(100):
        try:
            assert store.query([[OP_LIST, "", None, 1]])[0][0][0] == "000000"
            return
        except NotNow:
            new = [f"{next(key) * 7919 % 1_000_000:06}" for _ in range(3_000)]
            store.apply([[OP_PUT, key, b""] for key in new])
            store.apply([[OP_DELETE, key] for key in new])
            store.maintain()
    raise AssertionError("never answered")


@pytest.mark.medium
def test_listing_in_frame_that_writes_is_answered_at_once() -> None:
    store = make_store()
    store.apply([[OP_PUT, f"{i * 7919 % 20_000:05}", b""] for i in range(20_000)])
    put, page = store.apply([[OP_PUT, "00000x", b""], [OP_LIST, "0000", None, 3]])
    assert (put, page) == (20_001, [["00000", b"", "00000x", b"", "00001", b""], True])


@pytest.mark.parametrize("maintained", [False, True])
@pytest.mark.medium
def test_listing_in_frame_that_writes_where_keys_come_and_go(maintained: bool) -> None:
    """An exception would end every replica, again and again."""
    store = make_store()
    for number in range(3_000):
        _, one, gone = store.apply(
            [[OP_PUT, f"lock/{number}", b""], [OP_LIST, "lock/", None, 9], [OP_DELETE, f"lock/{number}"]]
        )
        assert (one, gone) == ([[f"lock/{number}", b""], False], True)
        if maintained:
            store.maintain()
        if number % 50:
            store.apply([[OP_PUT, f"other/{number}", b""], [OP_DELETE, f"other/{number}"]])


@pytest.mark.medium
def test_few_keys_are_left_to_pass_after_most_were_deleted() -> None:
    store = make_store()
    store.apply([[OP_PUT, f"{i * 7919 % 20_000:05}", b""] for i in range(20_000)])
    while store.maintain():
        pass
    store.apply([[OP_DELETE, f"{i:05}"] for i in range(20_000) if i % 1_000])
    assert store.query([[OP_LIST, "07", None, 9]]) == [[["07000", b""], False]], "few of them lie in its way"
    with pytest.raises(NotNow):
        store.query([[OP_LIST, "", None, 20]])
    while store.maintain():
        pass
    store.maintain()
    assert len(patiently(store, OP_LIST, "", None, 10_000)[0]) == 40
    assert store._listings._listed < 2_000


@pytest.mark.medium
@settings(max_examples=200)
@given(STEPS, st.integers(1, 3))
def test_index_agrees_with_sorting(steps: list[Any], lag: int) -> None:
    """With tiny buckets and slices, so that a few keys do what many do."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(key_index, "BUCKET_KEYS_MAX", 2)
        patch.setattr(key_index, "TIDY_COST", 1)
        for module, name in ((listings, "INDEX_SLICE"), (listings, "INDEX_LAG_MAX"), (keymap, "MERGE_SLICE")):
            patch.setattr(module, name, lag)
        store, view = make_store(), None
        model: dict[str, bytes] = {}
        for step in steps:
            if step == "capture":
                view = view or store.freeze()
            elif step == "close":
                if view is not None:
                    view.close()
                    view = None
            elif step == "maintain":
                store.maintain()
            elif step[0] == OP_LIST:
                assert patiently(store, *step) == model_apply(model, step)
            else:
                store.apply([step])
                model_apply(model, step)
        pairs, more = patiently(store, OP_LIST, "", None, 100)
        assert (pairs[::2], more) == (sorted(model), False)


@pytest.mark.parametrize(
    ("before", "by", "result", "after"),
    [
        (None, 5, 5, b"5"),
        (b"7", -9, -2, b"-2"),
        (b"0", 0, 0, b"0"),
        (b"007", 1, 8, b"8"),
        (b"9223372036854775806", 1, (1 << 63) - 1, b"9223372036854775807"),
        (b"9223372036854775807", 1, E_NOT_A_NUMBER, b"9223372036854775807"),
        (b"", 1, E_NOT_A_NUMBER, b""),
        (b"1.5", 1, E_NOT_A_NUMBER, b"1.5"),
        (b" 1", 1, E_NOT_A_NUMBER, b" 1"),
        ("٣".encode(), 1, E_NOT_A_NUMBER, "٣".encode()),
        (b"1" * 30, 1, E_NOT_A_NUMBER, b"1" * 30),
    ],
)
def test_increment(before: bytes | None, by: int, result: int, after: bytes) -> None:
    store = KvStore(64, 1 << 20)
    store.set_version(2)
    if before is not None:
        store.apply([[OP_PUT, "n", before]])
    revision = store.revision
    (found,) = store.apply([[OP_INCREMENT, "n", by]])
    assert (found[0] if isinstance(found, list) else found) == result
    assert store.query([[OP_GET, "n"]]) == [after]
    assert store.revision - revision == (not isinstance(found, list))
